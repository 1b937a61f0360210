//! Encryption of objects with a key file.
//!
//! Objects are encrypted with AES-256-GCM in chunks, so that a large object needs little memory. Each object
//! has its own key, which HKDF derives from the key file and a random salt, so nonces can count from zero.
//! The last chunk is marked, so a truncated object fails to decrypt:
//!
//! ```text
//! "CAIRNENC" 1 salt(32) | chunk 0 (64 KiB) tag(16) | chunk 1 tag | … | last chunk tag
//! nonce of a chunk: its number (11 bytes), then 1 for the last and 0 for the others
//! ```

use std::path::Path;

use apply::backups::KeyFlag;
use bytes::{Buf as _, Bytes, BytesMut};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::error::Error;
use crate::manifest::hex;

const MAGIC: &[u8; 9] = b"CAIRNENC\x01";
/// The size of the salt. Like the following sizes, it is in bytes.
const SALT: usize = 32;
/// The size of the header: the magic bytes and the salt.
const HEAD: usize = MAGIC.len() + SALT;
/// The size of the plaintext of a chunk.
const CHUNK: usize = 64 << 10;
/// The size of a chunk's authentication tag.
const TAG: usize = 16;

/// The minimum length of a key file. A shorter key could be guessed.
const SHORTEST_KEY: usize = 32;

/// The contents of a key file.
#[derive(Clone)]
pub(crate) struct Key(Vec<u8>);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(…)")
    }
}

/// The word that turns encryption off if it is the first item in a list of key files.
const NONE: &str = "none";

/// The keys of a cluster's backups. The first key encrypts new objects, and any of the keys can decrypt.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    list: Vec<Key>,
    /// True if the operator has turned encryption off, so that the keys only decrypt.
    is_off: bool,
    /// The name of an unknown setting that is probably a misspelled `--backup-key-file`.
    pub(crate) misspelled: Option<String>,
}

impl Keys {
    /// Reads a comma-separated list of key files. It may be empty, or begin with `none`.
    ///
    /// # Errors
    /// A file is missing or too short.
    pub fn read(files: &str) -> Result<Keys, Error> {
        // The name of a single file may contain a comma.
        let files = if Path::new(files).exists() { vec![files] } else { files.split(',').collect() };
        let (is_off, files) = match &files[..] {
            [""] => return Ok(Keys::default()),
            [NONE, files @ ..] => (true, files),
            files => (false, files),
        };
        let list = files.iter().map(|file| Key::read(Path::new(file))).collect::<Result<_, _>>()?;
        Ok(Keys { list, is_off, misspelled: None })
    }

    /// The keys of a member that has the unknown setting `name`, which is probably a misspelled
    /// `--backup-key-file`. Such a member writes no backups.
    pub fn misspelled(name: &str) -> Keys {
        Keys { misspelled: Some(name.to_owned()), ..Keys::default() }
    }

    #[cfg(test)]
    pub(crate) fn of(keys: impl IntoIterator<Item = [u8; SHORTEST_KEY]>) -> Keys {
        Keys { list: keys.into_iter().map(|key| Key(key.to_vec())).collect(), ..Keys::default() }
    }

    /// Whether new objects are encrypted.
    pub fn encrypts(&self) -> bool {
        self.first().is_some()
    }

    /// How `--backup-key-file` is set, in the form that the cluster's record stores.
    pub fn flag(&self) -> KeyFlag {
        match self {
            Keys { is_off: true, .. } => KeyFlag::Off,
            Keys { misspelled: Some(_), .. } => KeyFlag::Misspelled,
            _ if self.encrypts() => KeyFlag::Key,
            _ => KeyFlag::Unset,
        }
    }

    /// The key that encrypts new objects.
    pub(crate) fn first(&self) -> Option<&Key> {
        self.list.first().filter(|_| !self.is_off)
    }

    /// Whether one of the keys has this id.
    pub(crate) fn has(&self, id: &str) -> bool {
        self.list.iter().any(|key| key.id() == id)
    }

    /// Begins to decrypt the object `name`. `id` is the key that the manifest names. If it is `None`, all
    /// keys are tried. An object that is not encrypted passes unchanged.
    pub(crate) fn decryptor(&self, name: &str, id: Option<&str>) -> Result<Decryptor, Error> {
        let fits = |key: &&Key| id.is_none_or(|id| key.id() == id);
        let file_keys: Vec<Key> = self.list.iter().filter(fits).cloned().collect();
        if let Some(id) = id.filter(|_| file_keys.is_empty()) {
            let given: Vec<String> = self.list.iter().map(Key::id).collect();
            let given = match given.is_empty() {
                true => {
                    "pass the key's file with --key-file, or to a server with --backup-key-file".to_owned()
                }
                false => {
                    format!(
                        "--key-file or --backup-key-file has only {}. Pass the right key file (spaces in \
                         the file are part of the key)",
                        given.join(", ")
                    )
                }
            };
            return Err(Error::Key(format!("{name} is encrypted with the key {id}; {given}")));
        }
        let name = name.to_owned();
        let waiting = BytesMut::new();
        Ok(Decryptor { file_keys, is_key_known: id.is_some(), name, stage: Stage::Head, chunk: 0, waiting })
    }
}

impl Key {
    /// Reads a key file: at least 32 bytes, of any kind. A newline at its end does not count.
    ///
    /// # Errors
    /// The file cannot be read, or is too short. The message never includes the file's contents.
    fn read(file: &Path) -> Result<Key, Error> {
        let wrong = |why: String| {
            Error::Settings(format!("cannot use the backup key file {}: {why}", file.display()))
        };
        let mut bytes = std::fs::read(file).map_err(|error| wrong(error.to_string()))?;
        while bytes.last().is_some_and(|last| matches!(last, b'\n' | b'\r')) {
            bytes.pop();
        }
        if bytes.len() < SHORTEST_KEY {
            return Err(wrong(format!(
                "the key has {} bytes, but needs at least {SHORTEST_KEY}",
                bytes.len()
            )));
        }
        Ok(Key(bytes))
    }

    /// Identifies the key in manifests and messages without revealing it.
    pub(crate) fn id(&self) -> String {
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &self.0);
        hex(&ring::hmac::sign(&key, b"cairn backup key id").as_ref()[..8])
    }

    /// Derives the key of the object with this salt.
    fn of_object(&self, salt: &[u8]) -> Result<LessSafeKey, Error> {
        let secret = Salt::new(HKDF_SHA256, salt).extract(&self.0);
        let key = secret.expand(&[b"cairn backup"], &AES_256_GCM).map(UnboundKey::from);
        key.map(LessSafeKey::new)
            .map_err(|_| Error::Local("cannot derive the encryption key of a backup file".to_owned()))
    }

    /// The size of an object of `size` bytes once it is encrypted.
    pub(crate) fn encrypted_size(size: u64) -> u64 {
        HEAD as u64 + size + size.div_ceil(CHUNK as u64).max(1) * TAG as u64
    }

    /// Begins to encrypt an object.
    pub(crate) fn encryptor(&self) -> Result<Encryptor, Error> {
        let mut salt = [0; SALT];
        SystemRandom::new().fill(&mut salt).map_err(|_| {
            Error::Local("cannot encrypt the backup: the system's random number generator failed".to_owned())
        })?;
        let mut ready = BytesMut::from(&MAGIC[..]);
        ready.extend_from_slice(&salt);
        Ok(Encryptor { key: self.of_object(&salt)?, chunk: 0, waiting: BytesMut::new(), ready })
    }
}

fn nonce(chunk: u64, is_last: bool) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[3..11].copy_from_slice(&chunk.to_be_bytes());
    bytes[11] = u8::from(is_last);
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts an object piece by piece.
pub(crate) struct Encryptor {
    key: LessSafeKey,
    /// The number of the next chunk.
    chunk: u64,
    /// The input that is not encrypted yet.
    waiting: BytesMut,
    /// The output that the caller has not taken yet.
    ready: BytesMut,
}

impl Encryptor {
    /// Adds plain bytes. [`Encryptor::take`] returns the chunks that are encrypted so far.
    pub(crate) fn add(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.waiting.extend_from_slice(bytes);
        // Which chunk is the last is known only at the end, so a full chunk waits until another byte follows
        // it.
        while self.waiting.len() > CHUNK {
            let chunk = self.waiting.split_to(CHUNK);
            self.encrypt(chunk, false)?;
        }
        Ok(())
    }

    pub(crate) fn take(&mut self) -> Bytes {
        self.ready.split().freeze()
    }

    /// Encrypts the last chunk, and returns all remaining output.
    pub(crate) fn end(mut self) -> Result<Bytes, Error> {
        let last = self.waiting.split();
        self.encrypt(last, true)?;
        Ok(self.ready.freeze())
    }

    fn encrypt(&mut self, mut chunk: BytesMut, is_last: bool) -> Result<(), Error> {
        let tag = self.key.seal_in_place_separate_tag(nonce(self.chunk, is_last), Aad::empty(), &mut chunk);
        let tag = tag.map_err(|_| Error::Local("cannot encrypt a chunk of the backup".to_owned()))?;
        self.ready.extend_from_slice(&chunk);
        self.ready.extend_from_slice(tag.as_ref());
        self.chunk += 1;
        Ok(())
    }
}

/// Decrypts an object piece by piece.
pub(crate) struct Decryptor {
    /// The key files from which the object's key may be derived.
    file_keys: Vec<Key>,
    /// Whether the manifest names the key, so that a failure means damage.
    is_key_known: bool,
    name: String,
    stage: Stage,
    /// The number of the next chunk.
    chunk: u64,
    /// The input that is not decrypted yet.
    waiting: BytesMut,
}

enum Stage {
    /// The header has not arrived yet.
    Head,
    /// The object is not encrypted.
    Plain,
    /// The object is encrypted with one of these keys. After the first chunk, only the right key remains.
    Sealed(Vec<LessSafeKey>),
}

impl Decryptor {
    /// Adds bytes, and returns those that can be decrypted now.
    pub(crate) fn add(&mut self, bytes: Bytes) -> Result<Bytes, Error> {
        if matches!(self.stage, Stage::Plain) {
            return Ok(bytes);
        }
        self.waiting.extend_from_slice(&bytes);
        if matches!(self.stage, Stage::Head) && self.waiting.len() >= HEAD {
            self.stage = self.read_head()?;
        }
        let mut plaintext = BytesMut::new();
        match self.stage {
            Stage::Head => {}
            Stage::Plain => plaintext = self.waiting.split(),
            Stage::Sealed(_) => {
                // The nonce depends on whether a chunk is the last one. So a chunk is decrypted here only
                // once a further byte shows that it is not the last.
                while self.waiting.len() > CHUNK + TAG {
                    let chunk = self.waiting.split_to(CHUNK + TAG);
                    plaintext.extend_from_slice(&self.decrypt(&chunk, false)?);
                }
            }
        }
        Ok(plaintext.freeze())
    }

    /// Decrypts the last chunk, and returns the remaining bytes.
    pub(crate) fn end(mut self) -> Result<Bytes, Error> {
        let last = self.waiting.split();
        match self.stage {
            Stage::Head | Stage::Plain => Ok(last.freeze()),
            Stage::Sealed(_) => self.decrypt(&last, true),
        }
    }

    fn read_head(&mut self) -> Result<Stage, Error> {
        if !self.waiting.starts_with(MAGIC) {
            return Ok(Stage::Plain);
        }
        if self.file_keys.is_empty() {
            return Err(Error::Key(format!(
                "{} is encrypted; pass the key with --key-file, or to a server with --backup-key-file",
                self.name
            )));
        }
        let keys = self.file_keys.iter().map(|key| key.of_object(&self.waiting[MAGIC.len()..HEAD]));
        let keys = keys.collect::<Result<_, _>>()?;
        self.waiting.advance(HEAD);
        Ok(Stage::Sealed(keys))
    }

    fn decrypt(&mut self, chunk: &[u8], is_last: bool) -> Result<Bytes, Error> {
        if let Stage::Sealed(keys) = &mut self.stage {
            while let Some(key) = keys.last() {
                let mut plaintext = chunk.to_vec();
                if let Ok(plain) = key.open_in_place(nonce(self.chunk, is_last), Aad::empty(), &mut plaintext)
                {
                    let length = plain.len();
                    plaintext.truncate(length);
                    // This key is the right one, so drop the untried keys.
                    keys.drain(..keys.len() - 1);
                    self.chunk += 1;
                    return Ok(plaintext.into());
                }
                keys.pop();
            }
        }
        // If the manifest names the key, or the key has decrypted an earlier chunk, the failure means damage.
        if self.is_key_known || self.chunk > 0 {
            return Err(Error::damaged(&self.name, "the encrypted file was truncated or modified"));
        }
        Err(Error::Key(format!(
            "{} cannot be decrypted: the key is wrong, or the backup file is damaged. Check --key-file, or \
             a server's --backup-key-file",
            self.name
        )))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn seal(key: &Key, bytes: &[u8]) -> Vec<u8> {
        let mut encryptor = key.encryptor().unwrap();
        encryptor.add(bytes).unwrap();
        encryptor.end().unwrap().into()
    }

    fn opened(key: &Key, sealed: &[u8], step: usize) -> Result<Vec<u8>, Error> {
        let keys = Keys { list: vec![Key(vec![1; 32]), key.clone(), Key(vec![2; 32])], ..Keys::default() };
        let mut decryptor = keys.decryptor("x", None)?;
        let mut plaintext = Vec::new();
        for piece in sealed.chunks(step) {
            plaintext.extend_from_slice(&decryptor.add(Bytes::copy_from_slice(piece))?);
        }
        plaintext.extend_from_slice(&decryptor.end()?);
        Ok(plaintext)
    }

    #[test]
    fn objects_of_any_size_are_read_back_and_changed_ones_are_refused() {
        let key = Key(vec![7; 32]);
        let other = Key(vec![8; 32]);
        for size in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK] {
            let plain: Vec<u8> = (0..size).map(|at| at as u8).collect();
            let mut sealed = seal(&key, &plain);
            assert_eq!(sealed.len() as u64, Key::encrypted_size(size as u64), "{size}");
            assert_eq!(opened(&key, &sealed, 10_007).unwrap(), plain);
            assert!(opened(&other, &sealed, 10_007).is_err());
            assert!(opened(&key, &sealed[..sealed.len() - 1], 10_007).is_err());
            let at = sealed.len() / 2;
            sealed[at] ^= 1;
            assert!(opened(&key, &sealed, 10_007).is_err());
        }
        let sealed = seal(&key, &vec![1; 2 * CHUNK]);
        assert!(opened(&key, &sealed[..HEAD + CHUNK + TAG], 999).is_err(), "cut between two chunks");
    }

    #[test]
    fn short_key_files_are_refused_without_their_contents() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, "0123456789012345678901234567890\n").unwrap();
        let error = Key::read(&file).unwrap_err().to_string();
        assert!(error.contains("31 bytes") && !error.contains("0123"), "{error}");
        std::fs::write(&file, "01234567890123456789012345678901\r\n").unwrap();
        assert_eq!(Key::read(&file).unwrap().0.len(), 32);
    }
}
