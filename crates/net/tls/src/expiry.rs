//! When the certificates in the files of a port expire.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use crate::certificate::Certificate;
use crate::reload::Reloading;
use crate::{Error, Settings, material};

/// The certificate of a file that expires first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The file.
    pub file: PathBuf,
    /// Whether the file has the trusted CAs.
    pub is_ca: bool,
    /// The certificate's common name; can be empty.
    pub common_name: String,
    /// The last second of its validity, since 1970.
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

/// The certificate files of [`Settings`]. They are read again when they change.
#[derive(Clone)]
pub struct CertificateFiles(Arc<Reloading<Files>>);

impl fmt::Debug for CertificateFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateFiles")
    }
}

struct Files {
    /// Each certificate file with its chain.
    own: Vec<(PathBuf, Vec<Certificate>)>,
    trusted: Option<(PathBuf, Vec<Certificate>)>,
}

impl CertificateFiles {
    /// The files of these settings. Nothing is read yet.
    pub fn of(settings: &Settings) -> CertificateFiles {
        let own: Vec<PathBuf> =
            [&settings.cert_file, &settings.client_cert_file].into_iter().flatten().cloned().collect();
        let trusted = settings.trusted_ca_file.clone();
        let all = own.iter().chain(&trusted).cloned().collect();
        let read = |file: &PathBuf| -> Result<(PathBuf, Vec<Certificate>), Error> {
            Ok((file.clone(), material::certificates(file)?.into_iter().flatten().collect()))
        };
        CertificateFiles(Arc::new(Reloading::new(all, move || {
            let own = own.iter().map(read).collect::<Result<_, _>>()?;
            Ok(Files { own, trusted: trusted.as_ref().map(read).transpose()? })
        })))
    }

    /// The first expiry in each file. `now` is in seconds since 1970.
    pub fn expiries(&self, now: i64) -> Vec<Expiry> {
        let Ok(files) = self.0.now_or_before() else { return Vec::new() };
        let first = |file: &PathBuf, is_ca, certificates: Vec<&Certificate>| {
            let first = certificates.into_iter().min_by_key(|certificate| certificate.not_after)?;
            let (file, common_name) = (file.clone(), first.common_name.clone());
            Some(Expiry { file, is_ca, common_name, time: first.not_after })
        };
        let own = files.own.iter().map(|(file, chain)| first(file, false, chain.iter().collect()));
        let trusted = files.trusted.iter().map(|(file, all)| {
            first(file, true, all.iter().filter(|ca| files.is_needed(ca, all, now)).collect())
        });
        own.chain(trusted).flatten().collect()
    }
}

impl Files {
    /// False for a CA that was renewed with the same key, and for an expired one that is only left over in a bundle.
    fn is_needed(&self, ca: &Certificate, bundle: &[Certificate], now: i64) -> bool {
        let is_renewed = bundle.iter().any(|other| other.is_same_as(ca) && other.not_after > ca.not_after);
        let is_left_over = ca.not_after < now && bundle.iter().any(|other| other.not_after >= now);
        let mut own = self.own.iter().flat_map(|(_, chain)| chain);
        !is_renewed
            && (!is_left_over || own.any(|own| own.issuer == ca.subject && own.is_signed_by(ca).is_ok()))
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
        let (cert_file, trusted_ca_file) = (Some(own), Some(trusted.clone()));
        let files = CertificateFiles::of(&Settings { cert_file, trusted_ca_file, ..Settings::default() });
        for (bundle, expected) in [
            (vec![ca("a", 0, 700), ca("b", 1, 600)], 600),
            (vec![ca("a", 0, 600), ca("a", 0, 700)], 700),
            (vec![ca("a", 0, 600), ca("a", 1, 700)], 600),
            (vec![ca("a", 0, 700), ca("b", 1, 400)], 700),
            (vec![ca("a", 0, 400), ca("b", 1, 700)], 400),
            (vec![ca("b", 1, 300)], 300),
        ] {
            let new = directory.path().join("new");
            std::fs::write(&new, bundle.concat()).unwrap();
            std::fs::rename(&new, &trusted).unwrap();
            let found: Vec<_> = files.expiries(500).iter().map(|one| (one.is_ca, one.time)).collect();
            assert_eq!(found, [(false, 800), (true, expected)]);
        }
    }
}
