//! Cairn reads a file that etcd wrote, and etcd reads one that Cairn wrote.
//!
//! Needs etcd, etcdctl and etcdutl in `CAIRN_ETCD_BIN_DIR`.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use bolt::{Error, Reader, Writer, digest};
use testkit::{Etcd, etcd_binaries, output};

/// The bytes of field `wanted` in a protobuf message.
fn field(mut message: &[u8], wanted: u64) -> Vec<u8> {
    let number = |message: &mut &[u8]| {
        let mut value = 0u64;
        let mut shift = 0;
        loop {
            let byte = message[0];
            *message = &message[1..];
            value |= u64::from(byte & 0x7f) << shift;
            shift += 7;
            if byte < 0x80 {
                return value;
            }
        }
    };
    while !message.is_empty() {
        let tag = number(&mut message);
        let length = number(&mut message);
        if tag & 7 == 2 {
            let (bytes, rest) = message.split_at(length as usize);
            if tag >> 3 == wanted {
                return bytes.to_vec();
            }
            message = rest;
        }
    }
    Vec::new()
}

/// The live keys in the bucket `key`, which holds every version.
fn live<F: std::io::Read + std::io::Seek>(reader: &mut Reader<F>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut newest = std::collections::BTreeMap::new();
    let note = |revision: &[u8], record: &[u8]| {
        let key = field(record, 1);
        let value = field(record, 5);
        // The key of a tombstone has one more byte.
        newest.insert(key, (revision.len() == 17).then_some(value));
        Ok::<_, Error>(())
    };
    reader.for_each(b"key", note).unwrap();
    newest.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

#[test]
#[ignore = "needs etcd"]
fn a_file_of_etcd_is_read() {
    let binaries = etcd_binaries();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let saved = directory.path().join("saved.db");
    let etcd = Etcd::start(&binaries, &data).unwrap();
    let large = "v".repeat(100_000);
    for n in 0..120 {
        etcd.ctl(&["put", &format!("key{:03}", n * 7 % 120), &format!("value {n}")]);
    }
    for n in 0..5 {
        etcd.ctl(&["put", &format!("large{n}"), &large[..20_000 * n + 1]]);
    }
    etcd.ctl(&["del", "key05", "--prefix"]);
    etcd.ctl(&["put", "empty", ""]);
    etcd.ctl(&["snapshot", "save", saved.to_str().unwrap()]);
    let listed = etcd.ctl(&["get", "", "--prefix"]);
    let hash = etcd.ctl(&["endpoint", "hashkv", "--write-out", "json"]);
    drop(etcd);

    // A pair is printed on two lines; the values of these keys have no newline.
    let lines: Vec<&[u8]> = listed.lines().map(str::as_bytes).collect();
    let expected: Vec<_> = lines.chunks(2).map(|pair| (pair[0].to_vec(), pair[1].to_vec())).collect();
    assert_eq!(expected.len(), 110 + 5 + 1);

    let mut file = File::open(&saved).unwrap();
    let size = digest::verify(&mut file).unwrap();
    let mut reader = Reader::open(file).unwrap();
    assert_eq!(reader.size(), size);
    assert_eq!(live(&mut reader), expected);

    // The file of the stopped member has free pages, whose list is not stored.
    let mut reader = Reader::open(File::open(data.join("member/snap/db")).unwrap()).unwrap();
    assert_eq!(live(&mut reader), expected);
    let buckets: Vec<_> = reader.buckets().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
    let all = "alarm auth authRoles authUsers cluster key lease members members_removed meta";
    assert_eq!(buckets.join(" "), all);
    let mut index = Vec::new();
    let note = |key: &[u8], value: &[u8]| {
        if key == b"consistent_index" {
            index = value.to_vec();
        }
        Ok::<_, Error>(())
    };
    reader.for_each(b"meta", note).unwrap();
    assert_eq!(index.len(), 8);
    assert!(hash.contains("hash"), "{hash}");

    // A copy written by Cairn has the same hash in etcdutl, which covers buckets, keys and values.
    let copy = directory.path().join("copy.db");
    let mut writer = Writer::create(File::create(&copy).unwrap()).unwrap();
    let mut reader = Reader::open(File::open(&saved).unwrap()).unwrap();
    let buckets: Vec<_> = reader.buckets().map(<[u8]>::to_vec).collect();
    for bucket in buckets {
        writer.bucket(&bucket).unwrap();
        reader.for_each(&bucket, |key, value| writer.put(&bucket, key, value)).unwrap();
    }
    writer.finish().unwrap();
    let mut file = fs::OpenOptions::new().read(true).write(true).open(&copy).unwrap();
    digest::append(&mut file).unwrap();
    let [theirs, ours] = [&saved, &copy].map(|path| status(&binaries, path));
    assert_eq!(theirs[..3], ours[..3], "hash, revision, keys");

    // A member starts with the copy.
    let restored = directory.path().join("restored");
    let arguments = ["snapshot", "restore", copy.to_str().unwrap(), "--data-dir", restored.to_str().unwrap()];
    output(Command::new(binaries.join("etcdutl")).args(arguments));
    let etcd = Etcd::start(&binaries, &restored).unwrap();
    assert_eq!(etcd.ctl(&["get", "", "--prefix"]), listed);
    etcd.ctl(&["put", "one more", "1"]);
    etcd.ctl(&["del", "key", "--prefix"]);
    etcd.ctl(&["defrag"]);
    assert_eq!(etcd.ctl(&["get", "one more", "--print-value-only"]), "1\n");
}

/// The output of `etcdutl snapshot status`: hash, revision, keys, size.
fn status(binaries: &Path, file: &Path) -> Vec<String> {
    let printed = output(Command::new(binaries.join("etcdutl")).args(["snapshot", "status"]).arg(file));
    printed.trim().split(", ").map(str::to_owned).collect()
}

/// Encodes a protobuf field of bytes.
fn bytes_field(message: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    message.push(number << 3 | 2);
    let mut length = bytes.len();
    while length >= 0x80 {
        message.push(length as u8 | 0x80);
        length >>= 7;
    }
    message.push(length as u8);
    message.extend_from_slice(bytes);
}

/// Enough keys for three levels of pages, with values around the size of a page.
#[test]
#[ignore = "needs etcd"]
fn etcd_reads_a_file_of_cairn() {
    let binaries = etcd_binaries();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("ours.db");
    let file = fs::OpenOptions::new().read(true).write(true).create_new(true).open(&path).unwrap();
    let mut writer = Writer::create(file).unwrap();
    let keys = 60_000u64;
    for n in 0..keys {
        // A revision: main, `_`, sub.
        let revision = [&(n + 2).to_be_bytes()[..], b"_", &[0; 8]].concat();
        let size = if n % 100 == 0 { n as usize % 12_000 } else { n as usize % 50 };
        let mut record = Vec::new();
        bytes_field(&mut record, 1, format!("key{n:06}").as_bytes());
        let version = n as u8 % 0x7f + 1;
        record.extend_from_slice(&[0x10, version, 0x18, version, 0x20, 1]);
        bytes_field(&mut record, 5, &vec![b'v'; size]);
        writer.put(b"key", &revision, &record).unwrap();
    }
    writer.put(b"meta", b"consistent_index", &7u64.to_be_bytes()).unwrap();
    let mut file = writer.finish().unwrap();
    digest::append(&mut file).unwrap();
    drop(file);

    let status = status(&binaries, &path);
    assert_eq!(status[1..3], [(keys + 1).to_string(), keys.to_string()], "revision, keys");
    let restored = directory.path().join("restored");
    let arguments = ["snapshot", "restore", path.to_str().unwrap(), "--data-dir", restored.to_str().unwrap()];
    output(Command::new(binaries.join("etcdutl")).args(arguments));
    let etcd = Etcd::start(&binaries, &restored).unwrap();
    let listed = etcd.ctl(&["get", "", "--prefix", "--keys-only"]);
    assert_eq!(listed.lines().filter(|line| !line.is_empty()).count() as u64, keys);
    let value = etcd.ctl(&["get", "key011900", "--print-value-only"]);
    assert_eq!(value.trim_end().len(), 11_900);
    etcd.ctl(&["del", "key0", "--prefix"]);
    etcd.ctl(&["put", "key0", "again"]);
    etcd.ctl(&["compaction", &(keys + 2).to_string()]);
    etcd.ctl(&["defrag"]);
    assert_eq!(etcd.ctl(&["get", "", "--prefix", "--print-value-only"]), "again\n");
}
