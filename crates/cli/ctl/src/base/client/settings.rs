//! The settings of the client: global flags, environment variables and SRV records.

use std::path::PathBuf;

use client::{FailedAttempt, Settings};
use discovery::Resolver;
use go_compat::flags::Flags;
use tls::Client as Tls;

use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::log::{self, Field};
use crate::base::password;

/// The default maximum size of a request.
const MAX_REQUEST: usize = 2 * 1024 * 1024;

/// The settings for TLS.
#[derive(Default)]
pub(crate) struct TlsFlags<'a> {
    pub(crate) cert: &'a str,
    pub(crate) key: &'a str,
    pub(crate) cacert: &'a str,
    pub(crate) server_name: &'a str,
    pub(crate) insecure_transport: bool,
    pub(crate) skip_verify: bool,
}

impl<'a> TlsFlags<'a> {
    /// Reads the global flags.
    fn of(flags: &'a Flags) -> TlsFlags<'a> {
        TlsFlags {
            cert: flags.text("cert"),
            key: flags.text("key"),
            cacert: flags.text("cacert"),
            server_name: if flags.is_set("insecure-discovery") { "" } else { flags.text("discovery-srv") },
            insecure_transport: flags.is_set("insecure-transport"),
            skip_verify: flags.is_set("insecure-skip-tls-verify"),
        }
    }

    /// Loads the TLS files. Returns the TLS client, and whether endpoints without a scheme use TLS.
    ///
    /// # Errors
    /// A file is missing or invalid.
    pub(crate) fn read(&self) -> Result<(Tls, bool), Failure> {
        let has_tls_flags =
            [self.cert, self.key, self.cacert, self.server_name].iter().any(|text| !text.is_empty());
        let file = |name: &str| (!name.is_empty()).then(|| PathBuf::from(name));
        let settings = tls::Settings {
            cert_file: file(self.cert),
            key_file: file(self.key),
            trusted_ca_file: file(self.cacert),
            // With `self_signed`, the server's certificate is not verified.
            self_signed: self.skip_verify,
            ..tls::Settings::default()
        };
        let client = Tls::new(settings).map_err(|error| match error {
            tls::Error::File { path, error } => {
                Failure::args(format!("open {}: {}", path.display(), go_compat::system_words(&error)))
            }
            error => Failure::args(error),
        })?;
        let client = match self.server_name {
            "" => client,
            // The server's certificate must be valid for this name instead of the endpoint's host.
            name => client.expecting(name.to_owned()),
        };
        Ok((
            // The protocols that the handshake offers (ALPN).
            client.speaking(&tls::COMMAND_PROTOCOLS),
            has_tls_flags || !self.insecure_transport || self.skip_verify,
        ))
    }
}

/// Reads the global flags and the environment variables.
///
/// # Errors
/// Flags and variables contradict each other, or a file is invalid.
pub(crate) async fn read(Call { flags, path, .. }: &mut Call) -> Result<Settings, Failure> {
    let is_etcdctl = path.first().is_some_and(|root| root.name() == "etcdctl");
    environment(flags, is_etcdctl)?;
    if flags.is_set("debug") {
        let mut known = flags.known().to_vec();
        known.sort_by_key(|flag| flag.name);
        for flag in known.iter().filter(|flag| crate::base::flags::is_global(flag)) {
            let secret = api::secrets::is_secret(flag.name, flags.text(flag.name));
            let value = if secret && flags.is_given(flag.name) { "********" } else { flags.text(flag.name) };
            eprintln!("{}={value}", variable(flag.name));
        }
    }
    let mut endpoints = endpoints(flags).await?;
    if !is_etcdctl {
        endpoints.iter_mut().for_each(|endpoint| *endpoint = without_login(endpoint));
    }
    for name in ["cert", "key", "cacert"] {
        if flags.is_given(name) && flags.text(name).is_empty() {
            return Err(Failure::args(format!("empty string is passed to --{name} option")));
        }
    }
    let size = |name: &str, default_size| match usize::try_from(flags.int(name)) {
        Ok(0) | Err(_) => default_size,
        Ok(size) => size,
    };
    let send = flags.int("max-request-bytes");
    let recv = flags.int("max-recv-bytes");
    let (user, password) = user(flags.text("user"), flags.text("password"), "Password: ", flags)?;
    let (tls, secure) = TlsFlags::of(flags).read()?;
    if recv > 0 && send > recv {
        return Err(Failure::new(
            crate::base::failure::BAD_CONNECTION,
            format!("gRPC message recv limit ({recv} bytes) must be greater than send limit ({send} bytes)"),
        ));
    }
    Ok(Settings {
        endpoints,
        dial_timeout: flags.duration("dial-timeout"),
        keepalive_time: flags.duration("keepalive-time"),
        keepalive_timeout: flags.duration("keepalive-timeout"),
        max_request_bytes: size("max-request-bytes", MAX_REQUEST),
        max_recv_bytes: size("max-recv-bytes", i32::MAX as usize),
        tls,
        secure,
        user,
        password,
        token: flags.text("auth-jwt-token").to_owned(),
        is_command: !is_etcdctl,
        report,
        ..Settings::default()
    })
}

/// Logs a failed attempt, as etcd's client does.
fn report(failed: &FailedAttempt<'_>) {
    let fields = [
        ("target", Field::Text(failed.endpoint)),
        ("method", Field::Text(failed.method)),
        ("attempt", Field::Number(failed.attempt as u64)),
        ("error", Field::Text(failed.error)),
    ];
    log::warn("etcd-client", "retrying of unary invoker failed", &fields);
}

/// Returns the name and the password in the value of `--user`. Prompts for a missing password.
///
/// # Errors
/// The password cannot be read.
pub(crate) fn user(
    user: &str,
    password: &str,
    prompt: &str,
    flags: &Flags,
) -> Result<(String, String), Failure> {
    if user.is_empty() || !flags.text("auth-jwt-token").is_empty() {
        return Ok(Default::default());
    }
    if !password.is_empty() {
        return Ok((user.to_owned(), password.to_owned()));
    }
    if let Some((name, password)) = user.split_once(':') {
        return Ok((name.to_owned(), password.to_owned()));
    }
    Ok((user.to_owned(), password::prompt(prompt).map_err(|error| Failure::new(ERROR, error))?))
}

/// Environment variables that have no flag. Two are for `watch`, and `ETCDCTL_API` selected the API version
/// in old releases and is still set by scripts.
const WITHOUT_FLAG: [&str; 3] = ["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];

/// The environment variable for the flag `name`.
fn variable(name: &str) -> String {
    format!("ETCDCTL_{}", name.to_ascii_uppercase().replace('-', "_"))
}

/// Sets flags that are not on the command line from environment variables.
///
/// # Errors
/// The program is `etcdctl`, and a flag is set both on the command line and in the environment. etcd's
/// etcdctl refuses that too.
pub(crate) fn environment(flags: &mut Flags, is_etcdctl: bool) -> Result<(), Failure> {
    // The flags that an environment variable can set.
    let known: Vec<_> =
        flags.known().iter().copied().filter(|flag| crate::base::flags::is_inherited(flag)).collect();
    let names_cluster = flags.known().iter().any(|flag| flag.name == "cluster" && !flag.is_switch())
        && flags.is_given("cluster")
        && flags.is_given("endpoints");
    let replaces_login = flags.is_given("user")
        && std::env::var_os("ETCDCTL_USER")
            .is_some_and(|user| !user.is_empty() && user != flags.text("user"));
    for (name, value) in std::env::vars_os() {
        let (Some(name), value) = (name.to_str(), value.to_string_lossy()) else { continue };
        if !name.starts_with("ETCDCTL_") || value.is_empty() {
            continue;
        }
        match known.iter().find(|flag| variable(flag.name) == name) {
            // A printed command names its cluster with `--cluster` and `--endpoints`. It must reach that
            // cluster in any shell, so ETCDCTL_DISCOVERY_SRV, which would override the endpoints, is ignored.
            Some(flag) if names_cluster && flag.name == "discovery-srv" => {}
            // Under the name `cairn`, the command line overrides the environment.
            Some(flag) if !is_etcdctl && flags.is_given(flag.name) => {}
            Some(flag) if flags.is_given(flag.name) => {
                let message = "conflicting environment variable is shadowed by corresponding command-line flag \
                             (either unset environment variable or disable flag))";
                log::write("fatal", "", message, &[("environment-variable", Field::Text(name))]);
                return Err(Failure::reported(ERROR));
            }
            // `--user` names another user than ETCDCTL_USER, so the password in the environment is not this
            // user's.
            Some(flag) if replaces_login && flag.name == "password" => {}
            Some(flag) => {
                if let Err(error) = flags.set(flag, &value) {
                    log::warn("", &error.to_string(), &[("environment-variable", Field::Text(name))]);
                }
            }
            None if WITHOUT_FLAG.contains(&name) => {}
            None => {
                // The value is not logged: the variable may be a misspelled one for a password.
                log::warn(
                    "",
                    "unrecognized environment variable",
                    &[("environment-variable", Field::Text(name))],
                );
            }
        }
    }
    Ok(())
}

/// Removes the user and the password from an endpoint's URL. No connection uses them, and commands print
/// their endpoints.
pub(crate) fn without_login(endpoint: &str) -> String {
    let (scheme, rest) = endpoint.split_at(endpoint.find("://").map_or(0, |at| at + 3));
    let is_socket = ["unix:", "unixs:"].iter().any(|start| endpoint.trim_start().starts_with(start));
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.trim().parse::<u16>().is_ok());
    // If `authority` has no port, a `/`, `?` or `#` in the password may have cut it short, so the whole
    // `rest` is searched for the `@`.
    match if has_port { authority } else { rest }.rfind('@') {
        Some(at) if !is_socket => format!("{scheme}{}", &rest[at + 1..]),
        _ => endpoint.to_owned(),
    }
}

/// `--endpoints`, or the endpoints in SRV records.
async fn endpoints(flags: &Flags) -> Result<Vec<String>, Failure> {
    let domain = flags.text("discovery-srv");
    if domain.is_empty() {
        return Ok(flags.words("endpoints"));
    }
    let suffix = flags.text("discovery-srv-name");
    let found = discovery::client_endpoints(&Resolver::system(), domain, suffix).await;
    let found = found.map_err(|error| Failure::new(ERROR, error.to_string()))?;
    let mut found: Vec<String> = found.into_iter().map(|endpoint| endpoint.url).collect();
    if !flags.is_set("insecure-discovery") {
        found.retain(|endpoint| {
            let is_secure = !endpoint.starts_with("http://");
            if !is_secure {
                eprintln!("ignoring discovered insecure endpoint {endpoint:?}");
            }
            is_secure
        });
    }
    if found.is_empty() { Ok(flags.words("endpoints")) } else { Ok(found) }
}

#[cfg(test)]
#[test]
fn only_the_login_is_removed_from_an_endpoint() {
    for place in ["a:1", "[::1]:2379", "a:1/path"] {
        for scheme in ["", "https://"] {
            for login in ["", "ann@", "ann:secret@", "ann:se/cr?et@", "ann@b:se@cret@"] {
                assert_eq!(without_login(&format!("{scheme}{login}{place}")), format!("{scheme}{place}"));
            }
        }
    }
    for endpoint in ["unix:///run/a@b", "unixs:a@b:1", "http://a:1/b@c"] {
        assert_eq!(without_login(endpoint), endpoint);
    }
}

#[cfg(test)]
#[test]
fn the_client_version_matches_the_api_version() {
    assert!(api::ETCD_VERSION.starts_with(&format!("{}.", client::VERSION)));
}
