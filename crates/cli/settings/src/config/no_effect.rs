//! Finds flags that have no effect because of the value of another flag. A starting member logs each such
//! flag with the reason.

use super::gates;
use crate::flags::Given;

/// Why a flag that was given has no effect; None if it has one.
pub(super) fn reason(name: &str, given: &Given) -> Option<&'static str> {
    let is_off = |switch: &str| !given.bool(switch);
    let (has_no_effect, reason) = match name {
        "log-rotation-config-json" => (is_off("enable-log-rotation"), "--enable-log-rotation is not given"),
        "json-cert-users" => (is_off("client-cert-auth"), "--client-cert-auth is not given"),
        "access-log-level" => (given.text("access-log").is_empty(), "--access-log is not given"),
        "distributed-tracing-address"
        | "distributed-tracing-service-name"
        | "distributed-tracing-instance-id"
        | "distributed-tracing-sampling-rate" => {
            (is_off("enable-distributed-tracing"), "--enable-distributed-tracing is not given")
        }
        "auto-compaction-mode" => (
            matches!(given.text("auto-compaction-retention").as_str(), "" | "0"),
            "--auto-compaction-retention is not given, so all history is kept",
        ),
        "auth-token-ttl" => (
            given.text("auth-token") != "simple",
            "it applies only to simple tokens; for JWT, set the ttl option in --auth-token",
        ),
        "compact-hash-check-time" => (
            !gates::is_on(&given.text("feature-gates"), "CompactHashCheck"),
            "the feature gate CompactHashCheck is off",
        ),
        "self-signed-cert-validity" => {
            (is_off("auto-tls") && is_off("peer-auto-tls"), "neither --auto-tls nor --peer-auto-tls is given")
        }
        "discovery-user" | "discovery-password" | "discovery-cert" | "discovery-key" | "discovery-cacert" => {
            (given.words("discovery-endpoints").is_empty(), "--discovery-endpoints is not given")
        }
        "trusted-ca-file" | "client-crl-file" | "client-cert-allowed-hostname" => {
            let ports = ["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls"];
            let has_tls = ports.into_iter().flat_map(|port| given.urls(port)).any(|url| url.is_secure());
            (!has_tls, "clients are served without TLS, at http or unix URLs")
        }
        _ => return None,
    };
    has_no_effect.then_some(reason)
}
