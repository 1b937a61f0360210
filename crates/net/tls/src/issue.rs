//! Creates the CAs, certificates and revocation lists of `cairn cert` and `cairn init`.
//!
//! Peer certificates have a CA of their own, so that no client's certificate can pass for a member's.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
};
use time::{Duration, OffsetDateTime};

use crate::certificate::Certificate;
use crate::{Error, Issued, Serial, material};

/// The lifetime of a CA.
const CA_LIFETIME: Duration = Duration::days(3650);
/// Certificates are backdated by this much, since the clock of a machine may be behind.
const CLOCK_LAG: Duration = Duration::hours(1);
/// Cairn 0.4.0 and earlier appended this to the name of a CA.
const OLD_SUFFIX: &str = ", for trying out";

/// The party for which a certificate is issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder<'a> {
    /// A member's client port, with these names and addresses.
    Server(&'a [String]),
    /// A member's peer port, with these names and addresses.
    Peer(&'a [String]),
    /// A client, with the name of its user.
    Client(&'a str),
}

impl Holder<'_> {
    /// The CA that signs for this holder: the base name of its files, and its common name.
    pub fn ca_names(&self) -> (&'static str, &'static str) {
        match self {
            Holder::Server(_) | Holder::Client(_) => ("ca", "Cairn's clients and servers"),
            Holder::Peer(_) => ("peer-ca", "Cairn's members"),
        }
    }
}

/// Issues certificates.
#[derive(Clone, Copy, Debug)]
pub struct Signer<'a> {
    /// The folder of the CAs.
    pub ca_dir: &'a Path,
    /// The lifetime of a certificate.
    pub days: u16,
}

impl Signer<'_> {
    /// Creates `NAME.crt` and `NAME.key` in `dir`, and the CA if it does not exist yet. Returns the new
    /// files. An existing file is an error unless `replace` is set, and a CA is never replaced. `record` is
    /// called with the new certificate before its files are written.
    ///
    /// # Errors
    /// A name is invalid or reserved, or a file cannot be written.
    pub fn issue(
        &self,
        dir: &Path,
        name: &str,
        holder: Holder<'_>,
        replace: bool,
        record: impl FnOnce(Issued) -> Result<(), Error>,
    ) -> Result<Vec<PathBuf>, Error> {
        // `files[0]` is the certificate, and `files[1]` the key.
        let files = [dir.join(format!("{name}.crt")), dir.join(format!("{name}.key"))];
        // The file names of both CAs are reserved, whichever CA signs this certificate. The comparison
        // ignores case, because some file systems do.
        let cas = [Holder::Server(&[]), Holder::Peer(&[])].map(|holder| holder.ca_names().0);
        if cas.iter().any(|ca| ca.eq_ignore_ascii_case(name)) {
            let message = "this name is reserved for the CA, which is created with the first certificate: choose another name";
            return Err(Error::content(&files[0], message));
        }
        if let Some(existing) = files.iter().find(|file| !replace && file.exists()) {
            return Err(Error::file(existing, io::ErrorKind::AlreadyExists.into()));
        }
        let generation_error = |error: rcgen::Error| Error::content(&files[0], error.to_string());
        let (hosts, common_name) = match holder {
            Holder::Server(hosts) | Holder::Peer(hosts) => (hosts, None),
            Holder::Client(user) => (&[][..], Some(user)),
        };
        let mut params = CertificateParams::new(hosts).map_err(generation_error)?;
        params.distinguished_name = match common_name {
            Some(user) => name_with(DnType::CommonName, user),
            // A member's certificate gets no common name. A member also presents its certificate as a client,
            // and a common name would authenticate it as the user of that name.
            None => name_with(DnType::OrganizationName, "Cairn"),
        };
        set_validity(&mut params, Duration::days(self.days.into()));
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if common_name.is_none() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        fs::create_dir_all(dir).map_err(|error| Error::file(dir, error))?;
        let (issuer, mut created_files) = load_or_create_ca(self.ca_dir, holder)?;
        let key = KeyPair::generate().map_err(generation_error)?;
        let certificate = params.signed_by(&key, &issuer).map_err(generation_error)?;
        record(Issued(Certificate::read(certificate.der()).map_err(Error::Settings)?))?;
        write(&files[1], &key.serialize_pem(), 0o600, replace)?;
        write(&files[0], &certificate.pem(), 0o644, replace)?;
        created_files.extend(files);
        Ok(created_files)
    }
}

/// Creates a revocation list that is signed by the CA of `holder`, from serial numbers and the times of their
/// revocation. The list never expires, and is in DER, since etcd reads nothing else.
///
/// # Errors
/// The CA cannot be read.
pub fn revocation_list(
    ca_dir: &Path,
    holder: Holder<'_>,
    revoked: &[(Serial, i64)],
) -> Result<Vec<u8>, Error> {
    let now = OffsetDateTime::from(SystemTime::now());
    let entry = |(serial, time): &(Serial, i64)| RevokedCertParams {
        serial_number: serial.0.clone().into(),
        revocation_time: OffsetDateTime::from_unix_timestamp((*time).max(0)).unwrap_or(now),
        reason_code: None,
        invalidity_date: None,
    };
    let params = CertificateRevocationListParams {
        this_update: now - CLOCK_LAG,
        next_update: rcgen::date_time_ymd(9999, 12, 31),
        crl_number: u64::try_from(now.unix_timestamp_nanos()).unwrap_or_default().into(),
        issuing_distribution_point: None,
        revoked_certs: revoked.iter().map(entry).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = params.signed_by(&load_or_create_ca(ca_dir, holder)?.0);
    Ok(list.map_err(|error| Error::content(ca_dir, error))?.der().to_vec())
}

/// Loads the CA of `holder` from `dir`, or creates it. Also returns the files that it has created.
fn load_or_create_ca(
    dir: &Path,
    holder: Holder<'_>,
) -> Result<(Issuer<'static, KeyPair>, Vec<PathBuf>), Error> {
    let (file, common_name) = holder.ca_names();
    let files = [dir.join(format!("{file}.crt")), dir.join(format!("{file}.key"))];
    let generation_error = |error: rcgen::Error| Error::content(&files[1], error.to_string());
    let mut params = CertificateParams::default();
    params.distinguished_name = name_with(DnType::CommonName, common_name);
    set_validity(&mut params, CA_LIFETIME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    if files.iter().any(|file| file.exists()) {
        // Loading fails unless both the certificate and the key exist and match.
        let (pair, _) = material::pair(&files[0], &files[1])?;
        // While a CA is being replaced, its file has two certificates. `material::pair` puts the one that
        // matches the key first, and that one signs.
        let name = pair.cert.first().and_then(|der| Some(Certificate::read(der).ok()?.common_name));
        let Some(name) = name.as_ref().filter(|name| name.trim_end_matches(OLD_SUFFIX) == common_name) else {
            let message = "this CA was not created by Cairn for this kind of certificate. Choose another \
                         directory, or issue the certificate with the tool that created the CA";
            return Err(Error::content(&files[0], message));
        };
        params.distinguished_name = name_with(DnType::CommonName, name);
        let pem = fs::read_to_string(&files[1]).map_err(|error| Error::file(&files[1], error))?;
        return Ok((Issuer::new(params, KeyPair::from_pem(&pem).map_err(generation_error)?), Vec::new()));
    }
    let key = KeyPair::generate().map_err(generation_error)?;
    let certificate = params.self_signed(&key).map_err(generation_error)?;
    write(&files[1], &key.serialize_pem(), 0o600, false)?;
    write(&files[0], &certificate.pem(), 0o644, false)?;
    Ok((Issuer::new(params, key), files.into()))
}

fn name_with(kind: DnType, name: &str) -> DistinguishedName {
    let mut whole = DistinguishedName::new();
    whole.push(kind, name);
    whole
}

fn set_validity(params: &mut CertificateParams, length: Duration) {
    let now = OffsetDateTime::from(SystemTime::now());
    params.not_before = now - CLOCK_LAG;
    params.not_after = now + length;
}

/// Writes a new file with this mode. With `replace`, the old file is unlinked instead of overwritten, so a
/// process that has it open can still read it.
fn write(path: &Path, pem: &str, mode: u32, replace: bool) -> Result<(), Error> {
    let written = || {
        if replace && path.exists() {
            fs::remove_file(path)?;
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(pem.as_bytes())
    };
    written().map_err(|error| Error::file(path, error))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn files_are_created_once_and_keys_are_private() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("certs");
        let signer = Signer { ca_dir: &dir, days: 1 };
        let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let names = |created_files: Vec<PathBuf>| -> Vec<String> {
            created_files.iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect()
        };
        let server = names(signer.issue(&dir, "server", Holder::Server(&hosts), false, |_| Ok(())).unwrap());
        assert_eq!(server, ["ca.crt", "ca.key", "server.crt", "server.key"]);
        assert_eq!(
            names(signer.issue(&dir, "ann", Holder::Client("ann"), false, |_| Ok(())).unwrap()),
            ["ann.crt", "ann.key"]
        );
        assert_eq!(
            names(signer.issue(&dir, "peer", Holder::Peer(&hosts), false, |_| Ok(())).unwrap()).len(),
            4
        );
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            let is_key = path.extension().unwrap() == "key";
            assert_eq!(mode & 0o077 == 0, is_key, "{path:?} has {mode:o}");
        }
        let before = fs::read(dir.join("ann.key")).unwrap();
        let refused =
            signer.issue(&dir, "ann", Holder::Client("ann"), false, |_| Ok(())).unwrap_err().to_string();
        assert!(refused.contains("ann.crt"), "{refused}");
        assert_eq!(fs::read(dir.join("ann.key")).unwrap(), before);
        signer.issue(&dir, "ann", Holder::Client("ann"), true, |_| Ok(())).unwrap();
        assert_ne!(fs::read(dir.join("ann.key")).unwrap(), before);
        // A CA that Cairn has not created is left alone.
        fs::copy(dir.join("ann.crt"), dir.join("ca.crt")).unwrap();
        fs::copy(dir.join("ann.key"), dir.join("ca.key")).unwrap();
        assert!(signer.issue(&dir, "bob", Holder::Client("bob"), false, |_| Ok(())).is_err());
    }
}
