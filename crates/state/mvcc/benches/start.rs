//! Measures a start: `cargo bench -p mvcc --bench start -- [keys] [bytes of a value]`.
//!
//! Fills a store, drops its file from the page cache, and opens it in a new process. Prints time, memory and
//! bytes read from the disk.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::time::Instant;

use backend::{Backend, Options, Seal, Storage};
use bytes::Bytes;
use mvcc::Store;

/// The server's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    // Cargo adds `--bench`.
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if let [what, path] = &arguments[..]
        && what == "open"
    {
        return open(Path::new(path));
    }
    let number = |at: usize, otherwise| arguments.get(at).map_or(otherwise, |number| number.parse().unwrap());
    let keys = number(0, 1_000_000);
    let length = number(1, 2_000);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    fill(&path, keys as u64, length);
    for _ in 0..2 {
        forget(&path);
        let me = std::env::current_exe().unwrap();
        assert!(std::process::Command::new(me).arg("open").arg(&path).status().unwrap().success());
    }
}

fn fill(path: &Path, keys: u64, length: usize) {
    let began = Instant::now();
    let backend = Backend::open(Storage::File(path.to_owned()), Options::default()).unwrap();
    let (_, mut writer, _) = Store::open(backend.clone()).unwrap();
    let value = Bytes::from(vec![7; length]);
    for batch in 0..keys.div_ceil(100) {
        let mut txn = writer.begin();
        for number in batch * 100..(batch * 100 + 100).min(keys) {
            // In random order, like the names of pods.
            let name = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24;
            txn.put(format!("/registry/pods/default/{name:010x}").into(), value.clone(), 0);
        }
        txn.commit();
        backend.seal(Seal { index: batch + 1, term: 1, ..Seal::default() });
        while backend.buffered_bytes() > Options::default().flush_bytes {
            backend.flush().unwrap();
        }
    }
    backend.flush_all().unwrap();
    println!("{keys} keys with values of {length} bytes: filled in {:.1?}", began.elapsed());
}

/// Drops the file from the page cache, as after a reboot.
fn forget(path: &Path) {
    let file = std::fs::File::open(path).unwrap();
    file.sync_all().unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
}

fn open(path: &Path) {
    let size = std::fs::metadata(path).unwrap().len();
    let began = Instant::now();
    let backend = Backend::open(Storage::File(path.to_owned()), Options::default()).unwrap();
    let found = began.elapsed();
    let (_store, _writer, opened) = Store::open(backend).unwrap();
    let took = began.elapsed();
    let proc = |file: &str, name: &str| {
        let text = std::fs::read_to_string(format!("/proc/self/{file}")).unwrap();
        let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap().to_owned();
        line.split_whitespace().next().unwrap().parse::<f64>().unwrap()
    };
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let ticks: f64 =
        stat.split_whitespace().skip(13).take(2).map(|ticks| ticks.parse::<f64>().unwrap()).sum();
    let keys = opened.keys as f64;
    println!(
        "opened in {took:.2?} ({found:.2?} for redb), {:.2} s of CPU time; read {:.1} MB of {:.0}; {:.0} MB of memory, \
         {:.0} at most: {:.0} bytes a key",
        ticks / 100.0,
        proc("io", "read_bytes:") / 1e6,
        size as f64 / 1e6,
        proc("status", "VmRSS:") / 1e3,
        proc("status", "VmHWM:") / 1e3,
        proc("status", "VmHWM:") * 1024.0 / keys,
    );
}
