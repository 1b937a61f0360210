//! The flags for TLS.

use tls::{Ciphers, Settings, Version, Versions};

use super::{Source, file};
use crate::flags::Given;
use crate::invalid::Invalid;

/// TLS for clients and for peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Security {
    /// TLS for the client ports: `--cert-file` and the related flags.
    pub client: Settings,
    /// TLS for the peer ports: `--peer-cert-file` and the related flags.
    pub peer: Settings,
    /// `--auto-tls`: create a self-signed certificate for clients if none is given.
    pub auto_client: bool,
    /// `--peer-auto-tls`: create a self-signed certificate for peers if none is given.
    pub auto_peer: bool,
    /// True if a client of `--listen-metrics-urls` must connect from an address in its certificate. Only a
    /// configuration file can disable it (`client-transport-security.skip-client-san-verification`).
    pub check_metrics_addresses: bool,
    /// `--self-signed-cert-validity`, in years.
    pub validity: u64,
}

impl Security {
    /// Reads the TLS flags.
    ///
    /// # Errors
    /// A TLS version or a cipher suite is unknown, or the flags contradict each other.
    pub(crate) fn new(given: &Given, source: Source) -> Result<Security, Invalid> {
        let min = Version::parse(&given.text("tls-min-version")).map_err(Invalid::of("tls-min-version"))?;
        let max = Version::parse(&given.text("tls-max-version")).map_err(Invalid::of("tls-max-version"))?;
        if let (Some(min_version), Some(max_version)) = (min, max)
            && min_version > max_version
        {
            return Err(Invalid::new(
                ["tls-min-version", "tls-max-version"],
                format!(
                    "min version ({}) is greater than max version ({})",
                    given.text("tls-min-version"),
                    given.text("tls-max-version")
                ),
            ));
        }
        let ciphers = Ciphers::new(list(given, "cipher-suites")).map_err(Invalid::of("cipher-suites"))?;
        if min == Some(Version::Tls13) && !ciphers.is_empty() {
            return Err(Invalid::new(
                ["cipher-suites", "tls-min-version"],
                "cipher suites cannot be configured when only TLS1.3 is enabled",
            ));
        }
        let default = Versions::default();
        let versions = Versions { min: min.unwrap_or(default.min), max: max.unwrap_or(default.max) };
        let common = Settings { ciphers, versions, ..Settings::default() };
        let client = Settings {
            crl_file: file(given, "client-crl-file"),
            allowed_cns: list(given, "client-cert-allowed-cn"),
            allowed_hostnames: list(given, "client-cert-allowed-hostname"),
            ..read_prefixed_flags(given, "", &common)
        };
        let peer = Settings {
            crl_file: file(given, "peer-crl-file"),
            allowed_cns: list(given, "peer-cert-allowed-cn"),
            allowed_hostnames: list(given, "peer-cert-allowed-hostname"),
            check_addresses: !given.bool("peer-skip-client-san-verification"),
            ..read_prefixed_flags(given, "peer-", &common)
        };
        // In a configuration file, a validity of 0 means the default of one year.
        let min_validity = if source == Source::File { 1 } else { 0 };
        Ok(Security {
            client,
            peer,
            auto_client: given.bool("auto-tls"),
            auto_peer: given.bool("peer-auto-tls"),
            check_metrics_addresses: !given.bool("client-skip-client-san-verification"),
            validity: given.unsigned("self-signed-cert-validity").max(min_validity),
        })
    }
}

/// Reads the flags that exist both for clients and for peers. `prefix` is empty or `peer-`.
fn read_prefixed_flags(given: &Given, prefix: &str, common: &Settings) -> Settings {
    let file = |name: &str| file(given, &format!("{prefix}{name}"));
    Settings {
        cert_file: file("cert-file"),
        key_file: file("key-file"),
        client_cert_file: file("client-cert-file"),
        client_key_file: file("client-key-file"),
        trusted_ca_file: file("trusted-ca-file"),
        client_cert_auth: given.bool(&format!("{prefix}client-cert-auth")),
        ..common.clone()
    }
}

fn list(given: &Given, name: &str) -> Vec<String> {
    given.words(name).into_iter().filter(|word| !word.is_empty()).collect()
}
