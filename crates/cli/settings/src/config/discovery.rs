//! The flags for discovery: how a new cluster finds its members.

use discovery::Settings;

use super::{Source, default_cluster, file};
use crate::flags::Given;
use crate::invalid::Invalid;

/// SRV records or a discovery service. If both are empty, `--initial-cluster` names the members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discovery {
    /// `--discovery-srv`: the domain of the SRV records; may be empty.
    pub srv: String,
    /// `--discovery-srv-name`: the suffix of the records' names.
    pub srv_name: String,
    /// The discovery service, if it has endpoints.
    pub service: Settings,
}

impl Discovery {
    /// Reads the discovery flags.
    ///
    /// # Errors
    /// etcd's message if several ways to find the members are given, or one of them incompletely.
    pub(crate) fn new(given: &Given, source: Source) -> Result<Discovery, Invalid> {
        // `discovery-fallback: proxy` is accepted in a configuration file, because etcd ignores the key
        // there, and its old sample files have it.
        if source == Source::CommandLine && given.text("discovery-fallback") == "proxy" {
            return Err(Invalid::new(
                ["discovery-fallback"],
                "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
            ));
        }
        // If a configuration file sets `initial-cluster` to its default value, the flag counts as not given.
        let names_members = given.has("initial-cluster") && !given.text("initial-cluster").is_empty();
        let names_members = names_members
            && (source == Source::CommandLine || given.text("initial-cluster") != default_cluster());
        let srv = given.text("discovery-srv");
        let mut endpoints = given.words("discovery-endpoints");
        // As in etcd, an empty value on the command line is one empty endpoint, which is refused below.
        if endpoints.is_empty() && source == Source::CommandLine && given.has("discovery-endpoints") {
            endpoints.push(String::new());
        }
        if [names_members, !srv.is_empty(), !endpoints.is_empty()].iter().filter(|place| **place).count() > 1
        {
            return Err(Invalid::new(
                ["discovery-srv", "discovery-endpoints"],
                "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                        \"discovery-endpoints\" or \"discovery-srv\"",
            ));
        }
        let token = given.text("discovery-token");
        if token.is_empty() != endpoints.is_empty() {
            return Err(Invalid::new(
                ["discovery-token", "discovery-endpoints"],
                "both --discovery-token and --discovery-endpoints must be set",
            ));
        }
        if endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
            return Err(Invalid::new(
                ["discovery-endpoints"],
                "--discovery-endpoints must not contain empty endpoints",
            ));
        }
        let service = Settings { token, endpoints, ..service(given)? };
        Ok(Discovery { srv, srv_name: given.text("discovery-srv-name"), service })
    }

    /// Whether the default of `--initial-cluster` stays in force. SRV records and a discovery service clear
    /// that default. As in etcd, so does `--discovery-srv-name` alone, on a command line without
    /// `--initial-cluster`.
    pub(crate) fn keeps_default_cluster(&self, given: &Given, source: Source) -> bool {
        let is_cluster_unset = source == Source::CommandLine && !given.has("initial-cluster");
        let suffix_alone = is_cluster_unset && !self.srv_name.is_empty();
        self.srv.is_empty() && self.service.endpoints.is_empty() && !suffix_alone
    }
}

/// The client settings for the discovery service.
fn service(given: &Given) -> Result<Settings, Invalid> {
    let default = Settings::default();
    let bytes = |name: &str, default: usize| match given.number(name) {
        ..=0 => default,
        bytes => usize::try_from(bytes).unwrap_or(usize::MAX),
    };
    let (user, password) = user(given.text("discovery-user"), given.text("discovery-password"));
    let max_request_bytes = bytes("discovery-max-request-bytes", default.max_request_bytes);
    let max_recv_bytes = bytes("discovery-max-recv-bytes", default.max_recv_bytes);
    // The two limits are compared as they were given, without their defaults. A receive limit of 0 skips the
    // comparison.
    let [send, recv] =
        ["discovery-max-request-bytes", "discovery-max-recv-bytes"].map(|name| given.number(name));
    if recv > 0 && send > recv {
        return Err(Invalid::new(
            ["discovery-max-recv-bytes"],
            format!("gRPC message recv limit ({recv} bytes) must be greater than send limit ({send} bytes)"),
        ));
    }
    Ok(Settings {
        dial_timeout: given.duration("discovery-dial-timeout")?,
        request_timeout: given.duration("discovery-request-timeout")?,
        keepalive_time: given.duration("discovery-keepalive-time")?,
        keepalive_timeout: given.duration("discovery-keepalive-timeout")?,
        max_request_bytes,
        max_recv_bytes,
        insecure_transport: given.bool("discovery-insecure-transport"),
        insecure_skip_tls_verify: given.bool("discovery-insecure-skip-tls-verify"),
        cert: file(given, "discovery-cert"),
        key: file(given, "discovery-key"),
        cacert: file(given, "discovery-cacert"),
        server_name: Some(given.text("discovery-server-name")).filter(|name| !name.is_empty()),
        user,
        password,
        auth_token: given.text("discovery-auth-token"),
        ..default
    })
}

/// Splits `name:password`, unless a password is given separately.
fn user(user: String, password: String) -> (String, String) {
    match user.split_once(':') {
        Some((name, rest)) if password.is_empty() => (name.to_owned(), rest.to_owned()),
        _ => (user, password),
    }
}
