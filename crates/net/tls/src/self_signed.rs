//! `--auto-tls`: creates a self-signed certificate, for encryption without a CA.

use std::fs::{DirBuilder, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P384_SHA384,
};
use time::OffsetDateTime;

use crate::{Error, Settings};

/// A year as in etcd: 365 days.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns settings that use the certificate and the key in `dir`. If either file is missing, both are
/// created. The new certificate names `hosts`, and is valid for `years`.
///
/// # Errors
/// The files cannot be created.
pub fn self_signed(dir: &Path, hosts: &[String], years: u64) -> Result<Settings, Error> {
    if years == 0 {
        // etcd's message.
        return Err(Error::Settings(
            "selfSignedCertValidity is invalid,it should be greater than 0".to_owned(),
        ));
    }
    let cert = dir.join("cert.pem");
    let key = dir.join("key.pem");
    if !(cert.exists() && key.exists()) {
        // The directory is private, because it holds a key.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(|error| Error::file(dir, error))?;
        let generation_error = |error: rcgen::Error| {
            Error::content(dir, format!("cannot generate a self-signed certificate: {error}"))
        };
        let private_key = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).map_err(generation_error)?;
        let params = params(hosts, years).map_err(|message| Error::content(dir, message))?;
        tracing::warn!(
            "certificate-validity-bound-not-after" = %params.not_after,
            "automatically generate certificates"
        );
        let certificate = params.self_signed(&private_key).map_err(generation_error)?;
        write(&cert, &certificate.pem(), 0o644)?;
        tracing::info!(path = %cert.display(), "created cert file");
        write(&key, &private_key.serialize_pem(), 0o600)?;
        tracing::info!(path = %key.display(), "created key file");
    }
    Ok(Settings {
        client_cert_file: Some(cert.clone()),
        client_key_file: Some(key.clone()),
        cert_file: Some(cert),
        key_file: Some(key),
        self_signed: true,
        ..Settings::default()
    })
}

fn params(hosts: &[String], years: u64) -> Result<CertificateParams, String> {
    let mut params = CertificateParams::new(hosts.to_vec()).map_err(|error| error.to_string())?;
    let now = SystemTime::now();
    let length = u32::try_from(years).ok().and_then(|years| YEAR.checked_mul(years));
    let end = length.and_then(|length| now.checked_add(length));
    // The end of the year 9999, the latest that a certificate can have.
    const LATEST_EXPIRY: i64 = 253_402_300_799;
    let end = end.and_then(|end| end.duration_since(SystemTime::UNIX_EPOCH).ok()).map(|end| end.as_secs());
    let end = end.and_then(|end| i64::try_from(end).ok()).filter(|end| *end <= LATEST_EXPIRY);
    let end =
        end.ok_or("the certificate would expire after the year 9999; lower --self-signed-cert-validity")?;
    params.not_before = OffsetDateTime::from(now);
    params.not_after = OffsetDateTime::from_unix_timestamp(end).map_err(|error| error.to_string())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyEncipherment, KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

fn write(path: &Path, pem: &str, mode: u32) -> Result<(), Error> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)
        .and_then(|mut file| file.write_all(pem.as_bytes()))
        .map_err(|error| Error::file(path, error))
}
