//! Cipher suites by the names that Go gives them.

use std::fmt;

use rustls::SupportedCipherSuite;
use rustls::crypto::ring::cipher_suite as ring;

use crate::Error;

/// The supported suites of TLS 1.2, each under all of Go's names.
const SUITES: [(&str, &SupportedCipherSuite); 8] = [
    ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", &ring::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", &ring::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", &ring::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", &ring::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", &ring::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", &ring::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", &ring::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", &ring::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
];

/// The suites of TLS 1.3. As in Go they are always enabled, whether they are listed or not.
const TLS13_SUITES: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Suites that Go supports and Cairn does not, because they are unsafe.
const WEAK: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// `--cipher-suites`: the enabled suites of TLS 1.2; all if none is named.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Ciphers(Vec<String>);

impl Ciphers {
    /// The suites with these names. If the list has a supported suite of TLS 1.2, its weak suites are ignored
    /// instead of refused, because widely copied lists contain weak suites.
    ///
    /// # Errors
    /// A name is unknown (with etcd's message), or the list has a weak suite and no supported suite of TLS
    /// 1.2.
    pub fn new(names: Vec<String>) -> Result<Ciphers, Error> {
        let has_supported_suite = names.iter().any(|name| SUITES.iter().any(|(known, _)| known == name));
        for name in &names {
            let name = name.as_str();
            if WEAK.contains(&name) {
                if has_supported_suite {
                    continue;
                }
                return Err(Error::Settings(format!(
                    "TLS cipher suite {name:?} is not supported by Cairn. Remove it from the list of cipher \
                     suites. Cairn supports the TLS 1.3 suites, and the TLS 1.2 suites with ECDHE and \
                     AES-GCM or ChaCha20-Poly1305"
                )));
            }
            if !TLS13_SUITES.contains(&name) && !SUITES.iter().any(|(known, _)| *known == name) {
                return Err(Error::Settings(format!("unexpected TLS cipher suite {name:?}")));
            }
        }
        Ok(Ciphers(names))
    }

    /// Whether the list names no suite, so that all are enabled.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The weak suites that were named and are ignored.
    pub(crate) fn weak(&self) -> Vec<&str> {
        self.0.iter().map(String::as_str).filter(|name| WEAK.contains(name)).collect()
    }

    /// The names, as given.
    pub fn names(&self) -> &[String] {
        &self.0
    }

    /// Whether `suite` is enabled.
    pub(crate) fn allow(&self, suite: &SupportedCipherSuite) -> bool {
        self.0.is_empty()
            || suite.tls13().is_some()
            || SUITES.iter().any(|(name, known)| *known == suite && self.0.iter().any(|given| given == name))
    }
}

impl fmt::Debug for Ciphers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn named(names: &[&str]) -> Result<Ciphers, String> {
        Ciphers::new(names.iter().map(|name| (*name).to_owned()).collect()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_list_of_suites_restricts_tls_1_2_only() {
        let all = &*crate::record_limit::SUITES;
        let left = |names: &[&str]| {
            let ciphers = named(names).unwrap();
            let left = all.iter().filter(|suite| ciphers.allow(suite));
            left.map(|suite| format!("{:?}", suite.suite())).collect::<Vec<String>>()
        };
        assert_eq!(left(&[]).len(), 9);
        let newer = left(&["TLS_AES_128_GCM_SHA256"]);
        assert_eq!(newer.len(), 3, "{newer:?}");
        let both = left(&["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]);
        assert_eq!(both.len(), 5, "{both:?}");
        assert!(both.contains(&"TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256".to_owned()), "{both:?}");
    }

    #[test]
    fn unknown_suites_are_refused() {
        assert_eq!(named(&["TLS_X"]).unwrap_err(), "unexpected TLS cipher suite \"TLS_X\"");
        for weak in WEAK {
            let words = named(&["TLS_AES_128_GCM_SHA256", weak]).unwrap_err();
            assert!(words.contains(weak) && words.contains("not supported by Cairn"), "{words}");
            let beside = named(&[weak, "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]).unwrap();
            assert_eq!(beside.weak(), [weak]);
        }
    }
}
