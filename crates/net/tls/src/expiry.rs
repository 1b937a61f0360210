//! Finds out when the certificates of a server or a client expire, so that operators can be warned.

use std::fmt;
use std::path::PathBuf;

use rustls::sign::CertifiedKey;

use crate::certificate::Certificate;
use crate::verify::Rules;
use crate::{Settings, material};

/// The earliest expiry among the certificates in one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The file.
    pub file: PathBuf,
    /// Whether the file has the trusted CAs.
    pub is_ca: bool,
    /// The certificate's common name; can be empty.
    pub common_name: String,
    /// The last second of the certificate's validity, as Unix time.
    pub time: i64,
}

impl fmt::Display for Expiry {
    /// For example `CA certificate "etcd-ca" in /etc/etcd/ca.crt`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_ca { "CA certificate" } else { "certificate" })?;
        if !self.common_name.is_empty() {
            write!(f, " {:?}", self.common_name)?;
        }
        write!(f, " in {}", self.file.display())
    }
}

/// The certificates of one server or client: its own chain and its trusted CAs, each with its file.
#[derive(Debug)]
pub struct CertificateFiles {
    own: Option<(PathBuf, Vec<Certificate>)>,
    trusted: Option<(PathBuf, Vec<Certificate>)>,
}

impl CertificateFiles {
    /// Reads the files now. A [`crate::Server`] or a [`crate::Client`] may still use their earlier contents.
    pub fn of(settings: &Settings) -> CertificateFiles {
        let read = |file: &Option<PathBuf>| {
            Some((
                file.clone()?,
                material::certificates(file.as_ref()?).ok()?.into_iter().flatten().collect(),
            ))
        };
        CertificateFiles { own: read(&settings.cert_file), trusted: read(&settings.trusted_ca_file) }
    }

    /// The certificates that handshakes currently use: the chain of `pair`, and the trusted CAs in `rules`,
    /// the rules for verifying the other side.
    pub(crate) fn in_use(
        settings: &Settings,
        pair: Option<(&PathBuf, &CertifiedKey)>,
        rules: Option<&Rules>,
    ) -> CertificateFiles {
        let chain = |pair: &CertifiedKey| pair.cert.iter().flat_map(|der| Certificate::read(der)).collect();
        let roots =
            |rules: &Rules| rules.trust.roots.iter().flat_map(|ca| Certificate::read(&ca.der)).collect();
        CertificateFiles {
            own: pair.map(|(file, pair)| (file.clone(), chain(pair))),
            trusted: settings.trusted_ca_file.clone().zip(rules).map(|(file, rules)| (file, roots(rules))),
        }
    }

    /// The first expiry in each file. `now` is in seconds since 1970.
    pub fn expiries(&self, now: i64) -> Vec<Expiry> {
        let first = |file: &PathBuf, is_ca, certificates: Vec<&Certificate>| {
            let first = certificates.into_iter().min_by_key(|certificate| certificate.not_after)?;
            let file = file.clone();
            let common_name = first.common_name.clone();
            Some(Expiry { file, is_ca, common_name, time: first.not_after })
        };
        let own = self.own.iter().map(|(file, chain)| first(file, false, chain.iter().collect()));
        let trusted = self.trusted.iter().map(|(file, all)| {
            first(file, true, all.iter().filter(|ca| self.expiry_matters(ca, all, now)).collect())
        });
        own.chain(trusted).flatten().collect()
    }

    /// Whether the expiry of a CA in a bundle matters. It does not if the bundle has a renewal with the same
    /// key. It also does not matter if the CA is obsolete: it has expired already, the bundle has another CA
    /// that has not, and it has signed no certificate of this side's own chain.
    fn expiry_matters(&self, ca: &Certificate, bundle: &[Certificate], now: i64) -> bool {
        let is_renewed = bundle.iter().any(|other| other.is_same_as(ca) && other.not_after > ca.not_after);
        let is_obsolete = ca.not_after < now && bundle.iter().any(|other| other.not_after >= now);
        let mut own = self.own.iter().flat_map(|(_, chain)| chain);
        !is_renewed
            && (!is_obsolete || own.any(|own| own.issuer == ca.subject && own.is_signed_by(ca).is_ok()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
    use time::OffsetDateTime;

    use super::*;

    fn params(name: &str, end: i64) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = OffsetDateTime::from_unix_timestamp(end).unwrap();
        params
    }

    #[test]
    fn the_first_expiry_of_each_file_is_found_except_for_replaced_cas() {
        let directory = tempfile::tempdir().unwrap();
        let [own, trusted] = ["own", "trusted"].map(|name| directory.path().join(name));
        let keys = [(); 3].map(|()| KeyPair::generate().unwrap());
        let ca = |name, key: usize, end| params(name, end).self_signed(&keys[key]).unwrap().pem();
        let leaf = params("leaf", 900).signed_by(&keys[2], &Issuer::new(params("a", 0), &keys[0])).unwrap();
        std::fs::write(&own, leaf.pem() + &ca("intermediate", 1, 800)).unwrap();
        let cert_file = Some(own);
        let trusted_ca_file = Some(trusted.clone());
        let settings = Settings { cert_file, trusted_ca_file, ..Settings::default() };
        for (bundle, expected) in [
            (vec![ca("a", 0, 700), ca("b", 1, 600)], 600),
            (vec![ca("a", 0, 600), ca("a", 0, 700)], 700),
            (vec![ca("a", 0, 600), ca("a", 1, 700)], 600),
            (vec![ca("a", 0, 700), ca("b", 1, 400)], 700),
            (vec![ca("a", 0, 400), ca("b", 1, 700)], 400),
            (vec![ca("b", 1, 300)], 300),
        ] {
            std::fs::write(&trusted, bundle.concat()).unwrap();
            let files = CertificateFiles::of(&settings);
            let found: Vec<_> = files.expiries(500).iter().map(|one| (one.is_ca, one.time)).collect();
            assert_eq!(found, [(false, 800), (true, expected)]);
        }
    }
}
