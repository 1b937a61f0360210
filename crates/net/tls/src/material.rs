//! Reads certificates, keys, trusted CAs and revocation lists from files.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use signing::PrivateKey;
use signing::der::{self, BITS, CONTEXT_0, INTEGER, SEQUENCE, Value, magnitude};
use signing::pem::{self, Block, Kind};

use crate::Error;
use crate::certificate::Certificate;
use crate::key::Key;
use crate::trust::Trust;

/// Files with the system's trusted CAs, of which the first that has any certificate is used (Go's list for
/// Linux).
const SYSTEM_ROOTS: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Folders with a file for each CA (Go's list for Linux).
const SYSTEM_FOLDERS: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    fs::read(path).map_err(|error| Error::file(path, error))
}

/// The certificates of a file, each with its error if it cannot be read.
pub(crate) fn certificates(path: &Path) -> Result<Vec<Result<Certificate, String>>, Error> {
    let file = read(path)?;
    let blocks = pem::blocks(&file);
    let found: Vec<Result<Certificate, String>> = blocks
        .iter()
        .filter(|block| block.kind == Kind::Certificate)
        .map(|block| Certificate::read(block.der.as_ref().ok_or("the PEM block is damaged")?))
        .collect();
    if !found.is_empty() {
        return Ok(found);
    }
    // A file without PEM blocks may be a single certificate in DER.
    if file.first() == Some(&SEQUENCE)
        && let Ok(certificate) = Certificate::read(&file)
    {
        return Ok(vec![Ok(certificate)]);
    }
    const NO_PEM_DATA: &str = "tls: failed to find any PEM data in certificate input";
    // `Kind::Locked` is an encrypted private key.
    let is_key = |block: &Block| matches!(block.kind, Kind::PrivateKey | Kind::Locked);
    Err(Error::content(
        path,
        match blocks.first() {
            // Go's message.
            Some(block) if is_key(block) => {
                "tls: failed to find certificate PEM data in certificate input, but did \
                                         find a private key; PEM inputs may have been switched"
                    .to_owned()
            }
            Some(Block { kind: Kind::Pkcs7, .. }) => pem::PKCS7.to_owned(),
            Some(Block { kind, .. }) => {
                format!(
                    "tls: failed to find certificate PEM data in certificate input: the file contains {kind}"
                )
            }
            _ => pem::explain(&file).map_or(NO_PEM_DATA.to_owned(), |why| format!("{NO_PEM_DATA}: {why}")),
        },
    ))
}

/// The common names in the certificates of a file. Certificates without a common name are skipped.
///
/// # Errors
/// The file cannot be read, or has no certificate.
pub fn common_names(file: &Path) -> Result<Vec<String>, Error> {
    let names = certificates(file)?.into_iter().flatten().map(|certificate| certificate.common_name);
    Ok(names.filter(|name| !name.is_empty()).collect())
}

/// Loads a certificate with its chain and its key. Also returns the reason if signing with that key is
/// unsafe. If the files have several keys or certificates, the first key that matches a certificate is used,
/// and that certificate moves to the front of the chain.
pub(crate) fn pair(cert: &Path, key: &Path) -> Result<(Arc<CertifiedKey>, Option<String>), Error> {
    let mut chain = Vec::new();
    for (place, certificate) in certificates(cert)?.into_iter().enumerate() {
        // An unreadable certificate is an error and is not skipped, because most clients reject an incomplete
        // chain.
        let unreadable = |why| {
            Error::content(cert, format!("certificate {} in the file cannot be parsed: {why}", place + 1))
        };
        chain.push(certificate.map_err(unreadable)?);
    }
    let mut failure = None;
    let private_keys =
        PrivateKey::read_all(&read(key)?).map_err(|why| Error::content(key, format!("tls: {why}")))?;
    for private_key in private_keys {
        match private_key {
            Ok(private_key) => {
                if let Some(place) =
                    chain.iter().position(|certificate| certificate.key == *private_key.public())
                {
                    if let Some(weakness) = private_key.weakness() {
                        tracing::warn!(path = %key.display(), "{weakness}");
                    }
                    let weakness = private_key.weakness().map(|why| format!("{}: {why}", key.display()));
                    chain[..=place].rotate_right(1);
                    let chain = chain.into_iter().map(|certificate| certificate.der).collect();
                    return Ok((
                        Arc::new(CertifiedKey::new(chain, Arc::new(Key::new(private_key)))),
                        weakness,
                    ));
                }
                failure.get_or_insert("tls: private key does not match public key".to_owned());
            }
            Err(why) => drop(failure.get_or_insert(why.to_string())),
        }
    }
    Err(Error::content(key, failure.unwrap_or_default()))
}

/// The CAs in `file`, or the system's CAs if no file is given. Unreadable certificates are skipped.
pub(crate) fn trusted_cas(file: Option<&Path>) -> Result<Trust, Error> {
    let Some(file) = file else { return Ok(Trust::new(system_roots())) };
    let mut roots = Vec::new();
    let mut failure = None;
    for (place, certificate) in certificates(file)?.into_iter().enumerate() {
        match certificate {
            Ok(certificate) => roots.push(certificate),
            Err(why) => {
                let why = format!("certificate {} in the file cannot be parsed: {why}", place + 1);
                tracing::warn!(path = %file.display(), error = why, "ignoring an invalid certificate in the \
                    trusted CA file");
                failure.get_or_insert(why);
            }
        }
    }
    match failure {
        Some(why) if roots.is_empty() => Err(Error::content(file, why)),
        _ => Ok(Trust::new(roots)),
    }
}

/// The system's CAs, found as Go finds them: those of the first bundle file that has any, and those of all
/// folders.
fn system_roots() -> Vec<Certificate> {
    let file_from_env = std::env::var_os("SSL_CERT_FILE");
    let files = file_from_env.iter().map(Path::new).chain(SYSTEM_ROOTS.map(Path::new));
    let read = files.filter_map(|file| certificates(file).ok());
    let mut read = read.map(|found| found.into_iter().flatten().collect::<Vec<Certificate>>());
    let mut roots = read.find(|certificates| !certificates.is_empty()).unwrap_or_default();
    match std::env::var_os("SSL_CERT_DIR").filter(|folders| !folders.is_empty()) {
        Some(folders) => std::env::split_paths(&folders).for_each(|folder| add_folder(&mut roots, &folder)),
        None => SYSTEM_FOLDERS.iter().for_each(|folder| add_folder(&mut roots, Path::new(folder))),
    }
    roots
}

/// Adds the CAs of all files in a folder, without duplicates. Most folders have each CA twice: in its own
/// file, and in a bundle.
fn add_folder(roots: &mut Vec<Certificate>, folder: &Path) {
    let mut known: HashSet<Vec<u8>> = roots.iter().map(|root| root.der.to_vec()).collect();
    // Skip symbolic links that point to a file in the same folder, since that file is read under its own
    // name.
    let is_local_symlink = |path: &Path| fs::read_link(path).is_ok_and(|to| to.components().count() == 1);
    let files = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    for file in files.filter(|path| !is_local_symlink(path)).filter_map(|path| fs::read(path).ok()) {
        let blocks = pem::blocks(&file).into_iter().filter(|block| block.kind == Kind::Certificate);
        for der in blocks.filter_map(|block| block.der) {
            if !known.contains(&der)
                && let Ok(certificate) = Certificate::read(&der)
            {
                roots.push(certificate);
                known.insert(der);
            }
        }
    }
}

/// The serial numbers of revoked certificates, without leading zeros.
#[derive(Debug, Default)]
pub(crate) struct Revoked(pub(crate) HashSet<Vec<u8>>);

impl Revoked {
    /// Reads the revocation lists of a file. The file may be in DER, as for etcd, or in PEM. Each list may be
    /// of version 1 or 2.
    pub(crate) fn read(path: &Path) -> Result<Revoked, Error> {
        let malformed = "x509: malformed crl: the file is damaged, or is not a certificate revocation list";
        Revoked::parse(&read(path)?).ok_or_else(|| Error::content(path, malformed))
    }

    pub(crate) fn parse(file: &[u8]) -> Option<Revoked> {
        let lists = pem::blocks(file).into_iter().filter(|block| block.kind == Kind::RevocationList);
        let mut lists: Vec<Vec<u8>> = lists.map(|block| block.der.unwrap_or_default()).collect();
        if lists.is_empty() {
            lists.push(file.to_vec());
        }
        let mut revoked = HashSet::new();
        for list in lists {
            // A file may have the lists of several CAs.
            for one in der::values(&list).filter(|all| !all.is_empty())? {
                revoked.extend(serials(one)?);
            }
        }
        Some(Revoked(revoked))
    }

    /// Whether a serial number without leading zeros is revoked.
    pub(crate) fn has(&self, serial: &[u8]) -> bool {
        self.0.contains(serial)
    }
}

/// The serial numbers of a revocation list of version 1 or 2. None if it is malformed.
fn serials(list: Value<'_>) -> Option<Vec<Vec<u8>>> {
    const TIME_TAGS: [u8; 2] = [0x17, 0x18];
    let values = der::inside(list.contents).filter(|_| list.tag == SEQUENCE)?;
    let [(SEQUENCE, signed), (SEQUENCE, _), (BITS, _)] = values.as_slice() else { return None };
    let signed = der::inside(signed)?;
    // The version field is absent in version 1.
    let signed = signed.strip_prefix(&[(INTEGER, &[1][..])]).unwrap_or(&signed);
    // The signature algorithm, the issuer and `thisUpdate` come first. Then follow, each optional:
    // `nextUpdate`, the revoked certificates, and extensions.
    let [(SEQUENCE, _), (SEQUENCE, _), (this_update_tag, _), rest @ ..] = signed else { return None };
    let rest = if rest.first().is_some_and(|(tag, _)| TIME_TAGS.contains(tag)) { &rest[1..] } else { rest };
    let revoked = match rest {
        [(SEQUENCE, revoked)] | [(SEQUENCE, revoked), (CONTEXT_0, _)] => der::inside(revoked)?,
        [] | [(CONTEXT_0, _)] => Vec::new(),
        _ => return None,
    };
    let serial = |(tag, entry): (u8, &[u8])| match der::inside(entry)?.first()? {
        (INTEGER, serial) if tag == SEQUENCE => Some(magnitude(serial).to_vec()),
        _ => None,
    };
    TIME_TAGS.contains(this_update_tag).then(|| revoked.into_iter().map(serial).collect())?
}
