//! The folders of `cairn cert` and `cairn init`, and access to their files.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

/// The files of a machine that come from the CAs. A running server reloads them. Other code relies on this
/// order: the two CAs, the certificates with their keys, and the two revocation lists, and within each of
/// these three groups, the files for clients before those for peers.
pub(crate) const ISSUED: [&str; 8] =
    ["ca.crt", "peer-ca.crt", "server.crt", "server.key", "peer.crt", "peer.key", "ca.crl", "peer-ca.crl"];
/// The file with the settings that all machines share.
pub(crate) const SHARED: &str = "cluster.env";

/// The mode of a file that only its owner may read.
pub(crate) const PRIVATE: u32 = 0o600;
/// The mode of a file that everyone may read.
pub(crate) const PUBLIC: u32 = 0o644;

/// Returns the cluster folder that `certs` belongs to, if `certs` is the `certs` directory of one.
pub(crate) fn cluster_of(certs: &Path) -> Option<PathBuf> {
    // The path is tried both as given and in its canonical form, because `certs` may be `.` or a symbolic
    // link.
    let spellings = [certs.to_owned(), certs.canonicalize().ok()?];
    let mut above = spellings.iter().filter(|path| path.ends_with("certs")).filter_map(|path| path.parent());
    let dir = above.find(|dir| dir.join(SHARED).exists())?;
    Some(if dir == Path::new("") { ".".into() } else { dir.to_owned() })
}

/// The machines' own subdirectories of the cluster folder that `certs` belongs to, including those of
/// machines that are no longer listed.
pub(crate) fn machines(certs: &Path) -> Vec<PathBuf> {
    cluster_of(certs).iter().flat_map(|dir| entries(dir)).filter(|folder| is_machine(folder)).collect()
}

pub(crate) fn is_machine(folder: &Path) -> bool {
    ["cairn.env", "peer.key"].iter().all(|name| folder.join(name).exists())
}

pub(crate) fn create(dir: &Path, mode: u32) -> Result<(), String> {
    DirBuilder::new().recursive(true).mode(mode).create(dir).map_err(|error| file_error(dir, &error))
}

pub(crate) fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Whether a file is a certificate or a revocation list, which everyone may read.
pub(crate) fn is_public(name: &str) -> bool {
    ISSUED.contains(&name) && !name.ends_with(".key")
}

/// Whether a file is a revocation list.
pub(crate) fn is_list(name: &str) -> bool {
    ISSUED[6..].contains(&name)
}

/// Returns `words` random 64-bit words, as one hexadecimal string.
pub(crate) fn random(words: usize) -> Result<String, String> {
    let hex = (0..words).map(|_| getrandom::u64().map(|word| format!("{word:016x}")));
    hex.collect::<Result<_, _>>()
        .map_err(|error| format!("cannot get random numbers from the operating system: {error}"))
}

pub(crate) fn digest(bytes: &[u8]) -> String {
    base16ct::lower::encode_string(&Sha256::digest(bytes))
}

pub(crate) fn bytes(file: &Path) -> Result<Vec<u8>, String> {
    fs::read(file).map_err(|error| file_error(file, &error))
}

/// The contents of a directory's files by name, without hidden files and editors' backup copies.
pub(crate) fn all(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let named = entries(dir).filter_map(|path| Some((path.file_name()?.to_str()?.to_owned(), path)));
    let wanted =
        named.filter(|(name, path)| path.is_file() && !name.starts_with('.') && !name.ends_with('~'));
    wanted.map(|(name, path)| Ok((name, bytes(&path)?))).collect()
}

/// Reads a text file in UTF-8 or UTF-16, with either kind of line ending. A missing file counts as empty.
pub(crate) fn read(file: &Path) -> Result<String, String> {
    let bytes = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        bytes => bytes.map_err(|error| file_error(file, &error))?,
    };
    // `decode` switches to UTF-16 at a byte order mark. Its third result is true if the bytes are malformed.
    match encoding_rs::UTF_8.decode(&bytes) {
        (text, _, false) => Ok(text.replace("\r\n", "\n")),
        (_, encoding, true) => {
            Err(format!("{} is not {}; save the file as UTF-8", file.display(), encoding.name()))
        }
    }
}

/// Replaces a file atomically, unless it already has these contents.
pub(crate) fn write(
    dir: &Path,
    name: &str,
    text: &(impl AsRef<[u8]> + ?Sized),
    mode: u32,
) -> Result<(), String> {
    let path = dir.join(name);
    if fs::read(&path).is_ok_and(|bytes| bytes == text.as_ref()) {
        return Ok(());
    }
    let replace = || -> io::Result<()> {
        fs::create_dir_all(dir)?;
        let mut file = tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(dir)?;
        file.write_all(text.as_ref())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        Ok(())
    };
    replace().map_err(|error| file_error(&path, &error))
}

fn file_error(path: &Path, error: &io::Error) -> String {
    format!("{}: {}", path.display(), go_compat::system_words(error))
}
