//! The TLS flags of one kind of port: `--cert-file` and its relatives for clients, or `--peer-cert-file` and
//! its relatives for peers.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{SupportedProtocolVersion, version};

use crate::{Ciphers, Error};

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

impl Version {
    /// Parses the name of a version; none if it is empty.
    ///
    /// # Errors
    /// The name is unknown. The message is etcd's, and for TLS 1.0 and 1.1 it adds that they are insecure.
    pub fn parse(name: &str) -> Result<Option<Version>, Error> {
        match name {
            "" => Ok(None),
            "TLS1.2" => Ok(Some(Version::Tls12)),
            "TLS1.3" => Ok(Some(Version::Tls13)),
            _ => {
                let old =
                    if matches!(name, "TLS1.0" | "TLS1.1") { "; older versions are insecure" } else { "" };
                Err(Error::Settings(format!(
                    "unexpected TLS version {name:?} (must be one of: TLS1.2, TLS1.3){old}"
                )))
            }
        }
    }
}

/// The enabled versions, from the lowest to the highest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// `--tls-min-version`.
    pub min: Version,
    /// `--tls-max-version`.
    pub max: Version,
}

impl Default for Versions {
    fn default() -> Versions {
        Versions { min: Version::Tls12, max: Version::Tls13 }
    }
}

impl Versions {
    pub(crate) fn list(self) -> Vec<&'static SupportedProtocolVersion> {
        [(Version::Tls13, &version::TLS13), (Version::Tls12, &version::TLS12)]
            .into_iter()
            .filter(|(version, _)| (self.min..=self.max).contains(version))
            .map(|(_, known)| known)
            .collect()
    }
}

/// The certificates of this side, and the rules for those of the other side. Most fields correspond to one
/// flag for the client ports, and to a similar flag that begins with `--peer-` for the peer ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// `--cert-file`: the certificate and its chain.
    pub cert_file: Option<PathBuf>,
    /// `--key-file`.
    pub key_file: Option<PathBuf>,
    /// `--client-cert-file`: the certificate for outgoing connections, in place of `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    /// `--client-key-file`.
    pub client_key_file: Option<PathBuf>,
    /// `--trusted-ca-file`: the trusted CAs; by default the system's.
    pub trusted_ca_file: Option<PathBuf>,
    /// `--client-cert-auth`: whether clients need a certificate. They also need one if there is a
    /// `trusted_ca_file`.
    pub client_cert_auth: bool,
    /// `--client-crl-file`: the revoked serial numbers.
    pub crl_file: Option<PathBuf>,
    /// `--peer-cert-allowed-cn`: the certificate of the other side must have one of these common names.
    pub allowed_cns: Vec<String>,
    /// `--client-cert-allowed-hostname`: the certificate of the other side must have one of these names or
    /// addresses.
    pub allowed_hostnames: Vec<String>,
    /// Whether a client must connect from an address that its certificate names. Peers must, unless
    /// `--peer-skip-client-san-verification` is given.
    pub check_addresses: bool,
    /// Whether all sides have certificates made by [`crate::self_signed`], which are not checked.
    pub self_signed: bool,
    /// `--cipher-suites`.
    pub ciphers: Ciphers,
    /// `--tls-min-version` and `--tls-max-version`.
    pub versions: Versions,
}

impl Settings {
    /// Whether there is no certificate.
    pub fn is_empty(&self) -> bool {
        self.cert_file.is_none() && self.key_file.is_none()
    }

    /// Whether clients need a certificate.
    pub fn requires_client_cert(&self) -> bool {
        self.trusted_ca_file.is_some() || self.client_cert_auth
    }

    /// Checks for contradictions.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let name =
            |file: &Option<PathBuf>| file.as_ref().map_or(String::new(), |file| file.display().to_string());
        let refuse = |words: String| Err(Error::Settings(words));
        if self.cert_file.is_none() || self.key_file.is_none() {
            let key = name(&self.key_file);
            let cert = name(&self.cert_file);
            return refuse(format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"));
        }
        if self.client_cert_file.is_some() != self.client_key_file.is_some() {
            let key = name(&self.client_key_file);
            let cert = name(&self.client_cert_file);
            return refuse(format!(
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
            ));
        }
        if !self.allowed_cns.is_empty() && !self.allowed_hostnames.is_empty() {
            return refuse(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={}, hostnames={})",
                go_list(&self.allowed_cns),
                go_list(&self.allowed_hostnames)
            ));
        }
        Ok(())
    }

    /// The cryptographic algorithms for rustls, limited to the enabled cipher suites. As in Go, the
    /// post-quantum key exchange is preferred.
    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        #[expect(deprecated, reason = "it lacks the post-quantum key exchange, which is added below")]
        let mut provider = rustls::crypto::ring::default_provider();
        // These are rustls's suites, without rustls's limit on the number of records that one TLS 1.2
        // connection may send.
        provider.cipher_suites.clone_from(&crate::record_limit::SUITES);
        provider.cipher_suites.retain(|suite| self.ciphers.allow(suite));
        provider.kx_groups = crate::key_exchange::GROUPS.to_vec();
        Arc::new(provider)
    }
}

/// A list of words as Go shows one with `%q`.
fn go_list(words: &[String]) -> String {
    let words: Vec<String> = words.iter().map(|word| format!("{word:?}")).collect();
    format!("[{}]", words.join(" "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn versions_have_etcds_names() {
        assert_eq!(Version::parse("").unwrap(), None);
        assert_eq!(Version::parse("TLS1.3").unwrap(), Some(Version::Tls13));
        let words = Version::parse("TLS1.4").unwrap_err().to_string();
        assert_eq!(words, "unexpected TLS version \"TLS1.4\" (must be one of: TLS1.2, TLS1.3)");
        assert!(Version::parse("TLS1.1").unwrap_err().to_string().ends_with("older versions are insecure"));
        let only = |min, max| Versions { min, max }.list().len();
        assert_eq!(only(Version::Tls12, Version::Tls12), 1);
        assert_eq!(only(Version::Tls12, Version::Tls13), 2);
    }

    #[test]
    fn contradictory_settings_are_refused_with_etcds_message() {
        let pair =
            Settings { cert_file: Some("c".into()), key_file: Some("k".into()), ..Settings::default() };
        pair.check().unwrap();
        let words = |settings: Settings| settings.check().unwrap_err().to_string();
        assert_eq!(
            words(Settings { key_file: None, ..pair.clone() }),
            "KeyFile and CertFile must both be present[key: , cert: c]"
        );
        assert_eq!(
            words(Settings { client_cert_file: Some("x".into()), ..pair.clone() }),
            "ClientKeyFile and ClientCertFile must both be present or both absent: key: , cert: x]"
        );
        let both = Settings {
            allowed_cns: vec!["a".into(), "b".into()],
            allowed_hostnames: vec!["h".into()],
            ..pair
        };
        assert_eq!(
            words(both),
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\" \"b\"], hostnames=[\"h\"])"
        );
    }
}
