//! Reads database files made of arbitrary bytes, for fuzz targets and for the tests that replay their corpus.
//!
//! Random bytes never contain a meta page with a valid checksum. So half of the inputs get valid meta pages
//! and page ids.

use std::io::Cursor;

use crate::page::{HEADER, Header, META_PAGE, Meta, NO_FREE_LIST};
use crate::{Reader, Writer, digest};

/// Reads a file made from `input`, whose first byte selects whether it gets valid meta pages.
///
/// # Panics
/// If the result violates what [`Reader`] documents.
pub fn database(input: &[u8]) {
    match input.split_first() {
        Some((mode, rest)) if mode % 2 == 0 => file(rest),
        Some((_, rest)) => pages(rest),
        None => {}
    }
}

/// Checks a file that consists of `bytes`.
fn file(bytes: &[u8]) {
    let _ = digest::verify(&mut Cursor::new(bytes));
    check(bytes);
}

/// Checks a file with pages of 1 KiB made of `bytes`, with valid meta pages and page ids. The first byte
/// selects the root page.
fn pages(bytes: &[u8]) {
    const PAGE: usize = 1024;
    let Some((&root, bytes)) = bytes.split_first() else { return };
    let mut file = vec![0; 2 * PAGE];
    file.extend_from_slice(bytes);
    file.resize(file.len().next_multiple_of(PAGE), 0);
    for (id, page) in file.chunks_mut(PAGE).enumerate() {
        page[..8].copy_from_slice(&(id as u64).to_le_bytes());
    }
    let pages = (file.len() / PAGE) as u64;
    for id in 0..2 {
        let header = Header { id, flags: META_PAGE, count: 0, overflow: 0 };
        let root = u64::from(root) % pages;
        let meta = Meta { page_size: PAGE as u32, root, free_list: NO_FREE_LIST, pages, transaction: id };
        let at = id as usize * PAGE;
        file[at..at + HEADER].copy_from_slice(&header.encode());
        let meta = meta.encode();
        file[at + HEADER..at + HEADER + meta.len()].copy_from_slice(&meta);
    }
    check(&file);
}

/// Checks that a readable file returns pairs in order, not more bytes than it has, and that a copy returns
/// the same.
fn check(bytes: &[u8]) {
    let Some(found) = all(bytes) else { return };
    let size: usize =
        found.iter().flat_map(|(_, pairs)| pairs).map(|(key, value)| key.len() + value.len()).sum();
    assert!(size <= bytes.len(), "{size} bytes out of {}", bytes.len());
    let mut copy = Writer::create(Cursor::new(Vec::new())).expect("memory can be written");
    for (bucket, pairs) in &found {
        assert!(pairs.is_sorted_by(|one, other| one.0 < other.0), "out of order");
        copy.bucket(bucket).expect("what was read can be written");
        for (key, value) in pairs {
            copy.put(bucket, key, value).expect("what was read can be written");
        }
    }
    let copy = copy.finish().expect("memory can be written").into_inner();
    assert_eq!(all(&copy), Some(found));
}

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// Every bucket with its pairs, if the whole file can be read.
fn all(bytes: &[u8]) -> Option<Vec<(Vec<u8>, Pairs)>> {
    let mut reader = Reader::open(Cursor::new(bytes)).ok()?;
    let names: Vec<Vec<u8>> = reader.buckets().map(<[u8]>::to_vec).collect();
    let mut found = Vec::new();
    for name in names {
        let mut pairs = Pairs::new();
        let mut left = reader.pairs(&name).ok()?;
        while let Some((key, value)) = left.next().ok()? {
            pairs.push((key.to_vec(), value.to_vec()));
        }
        found.push((name, pairs));
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    /// Replays the fuzzer's corpus, see tests/simulation/fuzz.
    #[test]
    fn files_of_the_corpus_are_read_or_refused() {
        testkit::corpus("bolt", super::database);
    }
}
