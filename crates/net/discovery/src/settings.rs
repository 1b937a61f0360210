//! The settings for a discovery service.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// The settings for a discovery service. Each field is the flag `--discovery-…` of the same name, or the key
/// of `discovery-config` in the configuration file.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    /// The token of the cluster.
    pub token: String,
    /// URLs (`http`, `https`, `unix`, `unixs`), or `host:port`.
    pub endpoints: Vec<String>,
    /// How long connecting may take, with handshake and login; zero for no limit.
    pub dial_timeout: Duration,
    /// The time limit of a response.
    pub request_timeout: Duration,
    /// The idle time after which a connection with calls is pinged; zero for never.
    pub keepalive_time: Duration,
    /// The time limit of the response to a ping; zero for gRPC's default.
    pub keepalive_timeout: Duration,
    /// The longest request, in bytes.
    pub max_request_bytes: usize,
    /// The longest response, in bytes.
    pub max_recv_bytes: usize,
    /// Whether `host:port` is used without TLS.
    pub insecure_transport: bool,
    /// Whether the service's certificate is not checked.
    pub insecure_skip_tls_verify: bool,
    /// The client's certificate.
    pub cert: Option<PathBuf>,
    /// The client's private key.
    pub key: Option<PathBuf>,
    /// The trusted CAs; by default the system's.
    pub cacert: Option<PathBuf>,
    /// The name that the service's certificate must have; by default the host's.
    pub server_name: Option<String>,
    /// The user to log in as. It is used only if `password` is not empty.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// An authentication token, which is used instead of a login with `user`.
    pub auth_token: String,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            token: String::new(),
            endpoints: Vec::new(),
            dial_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(5),
            keepalive_time: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
            max_request_bytes: 2 << 20,
            max_recv_bytes: i32::MAX as usize,
            insecure_transport: true,
            insecure_skip_tls_verify: false,
            cert: None,
            key: None,
            cacert: None,
            server_name: None,
            user: String::new(),
            password: String::new(),
            auth_token: String::new(),
        }
    }
}

impl Settings {
    pub(crate) fn dial_limit(&self) -> Duration {
        // A day stands for "no limit". Unlike `Duration::MAX`, it can be added to an instant without
        // overflow.
        const NO_LIMIT: Duration = Duration::from_secs(24 * 3600);
        if self.dial_timeout.is_zero() { NO_LIMIT } else { self.dial_timeout }
    }

    pub(crate) fn keepalive_limit(&self) -> Duration {
        const GRPC_DEFAULT: Duration = Duration::from_secs(20);
        if self.keepalive_timeout.is_zero() { GRPC_DEFAULT } else { self.keepalive_timeout }
    }

    /// The user name for logs. If `user` has the form `name:password`, the password is left out.
    pub fn shown_user(&self) -> &str {
        self.user.split(':').next().unwrap_or_default()
    }

    /// The endpoints for logs, without any credentials in their URLs.
    pub fn shown_endpoints(&self) -> Vec<String> {
        self.endpoints.iter().map(|endpoint| api::secrets::place(endpoint)).collect()
    }
}

/// Prints the settings without the password and `auth_token`.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hidden = |text: &str| if text.is_empty() { "" } else { "***" };
        f.debug_struct("Settings")
            .field("token", &self.token)
            .field("endpoints", &self.shown_endpoints())
            .field("dial_timeout", &self.dial_timeout)
            .field("request_timeout", &self.request_timeout)
            .field("keepalive_time", &self.keepalive_time)
            .field("keepalive_timeout", &self.keepalive_timeout)
            .field("max_request_bytes", &self.max_request_bytes)
            .field("max_recv_bytes", &self.max_recv_bytes)
            .field("insecure_transport", &self.insecure_transport)
            .field("insecure_skip_tls_verify", &self.insecure_skip_tls_verify)
            .field("cert", &self.cert)
            .field("key", &self.key)
            .field("cacert", &self.cacert)
            .field("server_name", &self.server_name)
            .field("user", &self.shown_user())
            .field("password", &hidden(&self.password))
            .field("auth_token", &hidden(&self.auth_token))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_printed_without_secrets() {
        let endpoints =
            ["https://ann:hunter2@host:2379", "ann:hunter2@host:2379", "http://a:hunter2@b@host:1", "host:1"];
        let settings = Settings {
            endpoints: endpoints.map(str::to_owned).to_vec(),
            user: "ann:hunter2".to_owned(),
            password: "hunter2".to_owned(),
            auth_token: "hunter2".to_owned(),
            ..Settings::default()
        };
        let shown = format!("{settings:?} {:#?}", settings.shown_endpoints());
        assert!(!shown.contains("hunter2") && shown.contains("https://***@host:2379"), "{shown}");
        assert_eq!(settings.shown_endpoints()[3], "host:1");
    }
}
