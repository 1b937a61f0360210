//! Compares written and read pairs with a map, with sizes from zero to several MiB. `KEEP=directory` keeps
//! the files, for bbolt's own `check`.

use bolt::{MAX_KEY, PAGE, REVISIONS, Reader, Scan, Writer, digest};
use std::collections::BTreeMap;
use std::io::{Cursor, Write};
use testkit::Random;

type Model = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

fn bytes(random: &mut Random, length: usize) -> Vec<u8> {
    let mut bytes = random.next_u64().to_le_bytes().repeat(length / 8 + 1);
    bytes.truncate(length);
    bytes
}

/// A random length, mostly short, sometimes near `limit` or the size of a page.
fn any_length(random: &mut Random, limit: usize) -> usize {
    let length = match random.below(10) {
        0 => 0,
        1..=5 => random.below(64),
        6 => PAGE - 100 + random.below(200),
        7 => random.below(PAGE / 2),
        8 => random.below(limit / 16),
        _ => limit - random.below(limit / 4),
    };
    length.min(limit)
}

fn model(random: &mut Random) -> Model {
    let mut model = Model::new();
    let largest_key = [16, 300, 3000, MAX_KEY][random.below(4)];
    let largest_value = [32, 300, 5000, 70_000, 4 << 20][random.below(5)];
    // A bucket has about 100 kB or three of the largest pairs.
    let most = (1 + 1_000_000 / (largest_key + largest_value)).clamp(4, 2000);
    for _ in 0..random.below(6) {
        let length = 1 + random.below(20);
        let bucket = model.entry(bytes(random, length)).or_default();
        for _ in 0..random.below(most) {
            let key = any_length(random, largest_key).max(1);
            let value = any_length(random, largest_value);
            bucket.insert(bytes(random, key), bytes(random, value));
        }
    }
    model
}

fn put_all<F: Write>(model: &Model, writer: &mut Writer<F>) {
    for (bucket, pairs) in model {
        writer.bucket(bucket).unwrap();
        for (key, value) in pairs {
            writer.put(bucket, key, value).unwrap();
        }
    }
}

fn write(model: &Model) -> Vec<u8> {
    let mut writer = Writer::create(Cursor::new(Vec::new())).unwrap();
    put_all(model, &mut writer);
    writer.finish().unwrap().into_inner()
}

/// Writes the same pairs to a sink that cannot seek.
fn stream(model: &Model) -> Vec<u8> {
    let mut writer = Writer::measure(std::io::sink()).unwrap();
    put_all(model, &mut writer);
    let (_, layout) = writer.end().unwrap();
    let mut writer = Writer::stream(Vec::new(), &layout).unwrap();
    put_all(model, &mut writer);
    let (file, written) = writer.end().unwrap();
    assert_eq!((written, layout.size()), (layout, file.len() as u64));
    file
}

fn read(file: &[u8]) -> Model {
    let mut reader = Reader::open(Cursor::new(file)).unwrap();
    let names: Vec<Vec<u8>> = reader.buckets().map(<[u8]>::to_vec).collect();
    let mut model = Model::new();
    for name in names {
        let bucket = model.entry(name.clone()).or_default();
        let mut pairs = reader.pairs(&name).unwrap();
        while let Some((key, value)) = pairs.next().unwrap() {
            assert!(bucket.last_key_value().is_none_or(|(last, _)| &last[..] < key));
            bucket.insert(key.to_vec(), value.to_vec());
        }
    }
    model
}

#[test]
fn written_pairs_are_read_back() {
    testkit::seeds::each(0..200, |seed| {
        let model = model(&mut Random::new(seed));
        let mut file = write(&model);
        assert_eq!(file.len() % PAGE, 0);
        assert!(read(&file) == model);
        assert!(stream(&model) == file);
        if let Some(directory) = std::env::var_os("KEEP") {
            std::fs::write(std::path::Path::new(&directory).join(format!("{seed}.db")), &file).unwrap();
        }
        if file.len() > 300_000 {
            return;
        }
        let size = file.len();
        let mut with_digest = Cursor::new(std::mem::take(&mut file));
        digest::append(&mut with_digest).unwrap();
        assert_eq!(digest::verify(&mut with_digest).unwrap(), size as u64);
        let file = with_digest.into_inner();
        assert!(digest::is_present(file.len() as u64) && !digest::is_present(size as u64));
        assert_eq!(Reader::open(Cursor::new(&file)).unwrap().size(), size as u64);
        assert!(read(&file) == model);
    });
}

#[test]
fn many_small_pairs_are_read_back() {
    let mut writer = Writer::create(Cursor::new(Vec::new())).unwrap();
    for n in 0..200_000u64 {
        writer.put(b"key", &n.to_be_bytes(), b"a value of some bytes").unwrap();
    }
    let file = writer.finish().unwrap().into_inner();
    let mut reader = Reader::open(Cursor::new(&file)).unwrap();
    let mut next = 0u64;
    let count = |key: &[u8], value: &[u8]| {
        assert_eq!((key, value), (&next.to_be_bytes()[..], &b"a value of some bytes"[..]));
        next += 1;
        Ok::<_, bolt::Error>(())
    };
    reader.for_each(b"key", count).unwrap();
    assert_eq!(next, 200_000);
}

fn scan(mut file: &[u8], random: &mut Random) -> Result<Model, bolt::Error> {
    let mut scan = Scan::default();
    let mut found = Model::new();
    let mut visit = |bucket: &[u8], key: &[u8], value: &[u8]| {
        let pairs = found.entry(bucket.to_vec()).or_default();
        assert!(pairs.last_key_value().is_none_or(|(last, _)| **last < *key));
        pairs.insert(key.to_vec(), value.to_vec());
        Ok::<_, bolt::Error>(())
    };
    while !file.is_empty() {
        let piece;
        (piece, file) = file.split_at(any_length(random, 100_000).min(file.len()));
        scan.add(piece, &mut visit)?;
    }
    scan.finish(&mut visit).map(|()| found)
}

#[test]
fn a_scan_finds_all_pairs_in_pieces_of_any_size_and_survives_damage() {
    let shapes = [(0, 32), (3, 32), (40, 32), (600, 5000), (8, 2 << 20)];
    for (seed, (rows, largest)) in (0..15).zip(shapes.into_iter().cycle()) {
        let mut random = Random::new(seed);
        let mut model = model(&mut random);
        for main in 0..rows {
            let key = [&u64::to_be_bytes(main)[..], b"_", &[0; 8], &b"t"[..random.below(2)]].concat();
            let length = any_length(&mut random, largest);
            model.entry(REVISIONS.to_vec()).or_default().insert(key, bytes(&mut random, length));
        }
        let mut file = write(&model);
        model.retain(|_, pairs| !pairs.is_empty());
        assert!(scan(&file, &mut random).unwrap() == model, "seed {seed}");
        assert!(scan(&file[..file.len() - 1], &mut random).is_err(), "seed {seed}");
        for _ in 0..4 {
            let at = random.below(file.len() / PAGE) * PAGE + random.below(48);
            file[at] ^= 1 << random.below(8);
            let _ = scan(&file, &mut random);
        }
    }
}
