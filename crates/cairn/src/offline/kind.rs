//! Recognizes files that are passed as a snapshot but are something else, such as an archive, so that the
//! error can name the remedy.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::error::Error;

/// How many bytes are read from the start of a file. They must include a tar archive's magic number, at
/// offset 257.
const START_BYTES: u64 = 512;

/// The position and the value of the magic number in bbolt's first page.
const BBOLT: (usize, [u8; 4]) = (16, 0xed0c_daed_u32.to_le_bytes());

/// For each kind of file: the magic number at its start, its description, and the advice for getting a
/// snapshot.
const KINDS: [(&[u8], &str, &str); 18] = [
    (b"\x1f\x8b", "is compressed with gzip", "unpack it with `gunzip` first"),
    (b"BZh", "is compressed with bzip2", "unpack it with `bunzip2` first"),
    (b"\xfd7zXZ\0", "is compressed with xz", "unpack it with `unxz` first"),
    (b"\x28\xb5\x2f\xfd", "is compressed with zstd", "unpack it with `unzstd` first"),
    (b"\x04\x22\x4d\x18", "is compressed with lz4", "unpack it with `unlz4` first"),
    (b"LZIP", "is compressed with lzip", "unpack it with `lzip -d` first"),
    (b"\x5d\0\0", "is compressed with lzma", "unpack it with `unlzma` first"),
    (b"\x89LZO\0", "is compressed with lzop", "unpack it with `lzop -d` first"),
    (b"\x1f\x9d", "is compressed with compress", "unpack it with `uncompress` first"),
    (b"\xff\x06\0\0sNaPpY", "is compressed with snappy", "unpack it first"),
    (b"PK\x03\x04", "is a zip archive", "extract the snapshot file with `unzip` first"),
    (b"7z\xbc\xaf\x27\x1c", "is a 7z archive", "extract the snapshot file with `7z x` first"),
    (b"Rar!\x1a\x07", "is a rar archive", "extract the snapshot file with `unrar x` first"),
    (b"Salted__", "is encrypted with openssl", "decrypt it with `openssl enc -d` first"),
    (b"age-encryption.org/", "is encrypted with age", "decrypt it with `age -d` first"),
    (b"-----BEGIN AGE", "is encrypted with age", "decrypt it with `age -d` first"),
    (b"-----BEGIN PGP", "is encrypted with gpg", "decrypt it with `gpg -d` first"),
    (b"SQLite format 3\0", "is a SQLite database", "pass a snapshot file written by `etcdctl snapshot save`"),
];

/// True for the database of a Cairn member.
pub(crate) fn is_cairn_database(file: &File) -> bool {
    let mut start = [0; 4];
    file.read_exact_at(&mut start, 0).is_ok() && start == *b"redb"
}

/// Rejects a file that is certainly not a bbolt database. A file of an unknown kind is accepted, and fails
/// later when it is parsed.
pub(crate) fn check(path: &Path, mut file: &File) -> Result<(), Error> {
    let mut start = Vec::new();
    let read = file.take(START_BYTES).read_to_end(&mut start).and_then(|_| file.rewind());
    read.map_err(Error::io("read", path))?;
    match foreign(&start) {
        Some((what, hint)) => Err(Error::Kind { path: path.to_owned(), what, hint }),
        None => Ok(()),
    }
}

/// Describes a file that is not a bbolt database by its first bytes, with the advice for getting a snapshot.
/// Returns `None` if the file may be a bbolt database.
fn foreign(start: &[u8]) -> Option<(&'static str, &'static str)> {
    let (at, magic) = BBOLT;
    if start.get(at..at + magic.len()) == Some(&magic) {
        return None;
    }
    if start.is_empty() {
        return Some(("is empty", "pass a snapshot file written by `etcdctl snapshot save`"));
    }
    if let Some((_, what, hint)) = KINDS.iter().find(|(magic, ..)| start.starts_with(magic)) {
        return Some((what, hint));
    }
    if start.get(257..262) == Some(b"ustar") {
        return Some(("is a tar archive", "extract the snapshot file with `tar -x` first"));
    }
    describe_text(start)
}

/// The kind of a text file and the advice for it; `None` if the bytes are binary.
fn describe_text(start: &[u8]) -> Option<(&'static str, &'static str)> {
    let (text, ..) = encoding_rs::UTF_8.decode(start);
    // The last character may be incomplete.
    let text = text.strip_suffix(char::REPLACEMENT_CHARACTER).unwrap_or(&text);
    let is_binary = |letter: char| {
        letter == char::REPLACEMENT_CHARACTER || letter.is_control() && !letter.is_whitespace()
    };
    if text.contains(is_binary) {
        return None;
    }
    let text = text.trim_start().to_lowercase();
    let download =
        "a download probably returned an error response instead of the snapshot; check the file's contents";
    Some(match text.as_bytes() {
        _ if text.starts_with("<!doctype html") || text.starts_with("<html") => ("is a web page", download),
        [b'<', ..] => ("is an XML document", download),
        [b'{' | b'[', ..] => ("is a JSON document", download),
        _ => ("is text", "pass a snapshot file written by `etcdctl snapshot save`"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_name_the_kind_of_file() {
        let mut tar = vec![0; 512];
        tar[..4].copy_from_slice(b"a.db");
        tar[257..262].copy_from_slice(b"ustar");
        let cases: [(&[u8], &str); 12] = [
            (b"\x1f\x8b\x08\0", "is compressed with gzip"),
            (b"BZh91AY&SY", "is compressed with bzip2"),
            (b"\xfd7zXZ\0\0", "is compressed with xz"),
            (b"\x28\xb5\x2f\xfd\x04", "is compressed with zstd"),
            (&tar, "is a tar archive"),
            (b"PK\x03\x04\x14", "is a zip archive"),
            (b"\xef\xbb\xbf\n<!DOCTYPE html><p>Sign in", "is a web page"),
            (b"<HTML lang=en>", "is a web page"),
            (b"<?xml version=\"1.0\"?><Error>", "is an XML document"),
            (b"{\"message\":\"Not Found\"}", "is a JSON document"),
            ("version https://git-lfs.github.com/spec/v1 \u{e9}".as_bytes(), "is text"),
            (b"", "is empty"),
        ];
        for (start, what) in cases {
            assert_eq!(foreign(start).map(|found| found.0), Some(what), "{start:?}");
        }
    }

    #[test]
    fn files_that_may_be_databases_are_read() {
        let mut page = vec![0; 512];
        page[16..20].copy_from_slice(&BBOLT.1);
        assert_eq!(foreign(&page), None);
        assert_eq!(foreign(&[0; 512]), None);
        // A database with a damaged beginning.
        page[..2].copy_from_slice(b"\x1f\x8b");
        assert_eq!(foreign(&page), None);
    }
}
