//! Compares `HashKV` with etcd's for the same history.
//!
//! Each file of `tests/etcd/` is a history. The values behind the arrows are the answers of etcd 3.7.4: ids
//! of leases, and hashes. With `UPDATE_GOLDEN=1` the test runs the histories on the etcd in
//! `CAIRN_ETCD_BIN_DIR`, and rewrites the answers.
//!
//! ```text
//! put KEY VALUE [lease=NAME]      delete KEY [END]      txn OP; OP; ...
//! grant NAME -> ID                revoke NAME           compact REVISION
//! hash [REVISION] -> HASH COMPACT_REVISION
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::common::{Disk, seal};
use bytes::Bytes;
use mvcc::{KeyRange, ProgressState, ReadError, Store, WriteTxn, Writer};

#[test]
fn hashes_are_those_of_etcd() {
    let mut files: Vec<PathBuf> = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    assert!(files.len() >= 3);
    for file in files {
        let script = std::fs::read_to_string(&file).unwrap();
        if let (Some(bin), Ok(_)) = (testkit::etcd_directory(), std::env::var("UPDATE_GOLDEN")) {
            std::fs::write(&file, real::record(&bin, &script)).unwrap();
            continue;
        }
        let mut ours = Ours::new();
        let replayed: String = script.lines().map(|line| ours.run(line) + "\n").collect();
        assert_eq!(replayed, script, "{}", file.display());
        assert!(script.matches("hash").count() > 3, "{} proves something", file.display());
    }
}

#[test]
fn the_hashes_of_the_last_ten_compactions_are_kept() {
    let mut ours = Ours::new();
    for revision in 2..=20 {
        ours.run("put a 1");
        ours.compact(revision);
    }
    let kept = Vec::from_iter(ours.store.compacted_hashes().iter().map(|hash| hash.revision));
    assert_eq!(kept, Vec::from_iter(11..=20));
}

/// Every revision is hashed after every step. A second store has the same history, and one more key from its
/// first revision on.
#[test]
fn hashes_of_one_history_never_contradict_each_other() {
    let mut changed_hashes = 0;
    for seed in 0..40 {
        let mut random = testkit::Random::new(seed);
        let mut ours = Ours::new();
        let mut damaged = Ours::new();
        ours.run("put a 1");
        damaged.run("txn put a 1; put extra 1");
        let mut taken = Vec::new();
        for _ in 0..16 {
            let compacted = ours.store.compact_revision().max(1);
            let current = ours.store.current_revision();
            let line = match random.below(5) {
                0 | 1 if compacted < current => {
                    format!("compact {}", (current - random.below(2)).max(compacted + 1))
                }
                0..=3 => "delete a c".to_owned(),
                _ => format!("put {} 1", random.pick(&["a", "b"])),
            };
            ours.run(&line);
            damaged.run(&line);
            taken.extend((0..=current).filter_map(|revision| ours.store.hash_kv(revision).ok()));
            assert!(
                ours.store.hash_kv(0).unwrap().contradicts(&damaged.store.hash_kv(0).unwrap()),
                "seed {seed}"
            );
        }
        for (one, other) in taken.iter().flat_map(|one| taken.iter().map(move |other| (one, other))) {
            assert!(!one.contradicts(other), "seed {seed}: {one:?} {other:?}");
            let span = |hash: &mvcc::HashKv| (hash.compact_revision, hash.revision);
            changed_hashes += usize::from(span(one) == span(other) && one.hash != other.hash);
        }
    }
    assert!(changed_hashes > 0, "no compaction has changed a hash");
}

#[test]
fn revisions_pass_32_and_53_bits() {
    for limit in [1_i64 << 31, 1 << 32, 1 << 53] {
        let mut ours = Ours::new();
        ours.run("put a 1");
        let compacted = backend::row_key(limit - 3, 0).to_vec();
        ours.seal(vec![backend::TableOp::put(
            backend::Table::Meta,
            b"finishedCompactRev".to_vec(),
            compacted,
        )]);
        let restart = |ours: &mut Ours| {
            ours.backend.flush_all().unwrap();
            (ours.store, ours.writer, _) = Store::open(ours.backend.clone()).unwrap();
        };
        restart(&mut ours);
        (0..5).for_each(|_| drop(ours.run("put a 2")));
        ours.compact(limit - 1);
        restart(&mut ours);
        for (revision, version) in (limit - 1..=limit + 2).zip(3..) {
            let query = mvcc::RangeQuery { revision, ..mvcc::RangeQuery::new(KeyRange::all()) };
            let found = ours.store.range(&query).unwrap().records[0].decode();
            assert_eq!((found.create_revision, found.mod_revision, found.version), (2, revision, version));
        }
    }
}

struct Ours {
    backend: backend::Backend,
    store: Store,
    writer: Writer,
    leases: BTreeMap<String, i64>,
    index: u64,
}

impl Ours {
    fn new() -> Ours {
        let backend = Disk::default().open();
        let (store, writer, _) = Store::open(backend.clone()).unwrap();
        Ours { backend, store, writer, leases: BTreeMap::new(), index: 0 }
    }

    /// Runs one line and returns it with the answer.
    fn run(&mut self, line: &str) -> String {
        let (command, output) = line.split_once(" -> ").unwrap_or((line, ""));
        let words: Vec<&str> = command.split_whitespace().collect();
        match words[..] {
            [] | ["#", ..] => {}
            ["grant", name] => _ = self.leases.insert(name.into(), output.parse().unwrap()),
            ["revoke", name] => self.revoke(name),
            ["compact", revision] => self.compact(revision.parse().unwrap()),
            ["hash", ref revision @ ..] => {
                let revision = revision.first().map_or(0, |revision| revision.parse().unwrap());
                let answer = match self.store.hash_kv(revision) {
                    Ok(output) => format!("{} {}", output.hash, output.compact_revision),
                    Err(ReadError::Compacted { .. }) => "compacted".into(),
                    Err(error) => format!("{error}"),
                };
                return format!("{command} -> {answer}");
            }
            _ => {
                let mut txn = self.writer.begin();
                let ops = command.strip_prefix("txn ").unwrap_or(command);
                ops.split(';').for_each(|op| change(&mut txn, &self.leases, op));
                txn.commit();
                self.seal(Vec::new());
            }
        }
        line.to_string()
    }

    fn seal(&mut self, ops: Vec<backend::TableOp>) {
        self.index += 1;
        seal(&self.backend, self.index, ops);
        // Part of the history is in redb, part in the write buffer.
        if self.index.is_multiple_of(5) {
            self.backend.flush_all().unwrap();
        }
    }

    fn revoke(&mut self, name: &str) {
        let lease = self.leases[name];
        let all = self.store.range(&mvcc::RangeQuery::new(KeyRange::all())).unwrap();
        let attached = all.records.iter().map(mvcc::Record::decode).filter(|kv| kv.lease == lease);
        let mut txn = self.writer.begin();
        attached.for_each(|kv| _ = txn.delete_range(&KeyRange::Key(kv.key), |_, _| ()));
        txn.commit();
        self.seal(Vec::new());
    }

    /// The hash does not depend on the progress of the physical compaction.
    fn compact(&mut self, revision: i64) {
        let op = self.writer.schedule_compaction(revision).unwrap();
        self.seal(vec![op]);
        // As the server does before the first row is removed.
        self.store.hash_before_compaction().unwrap();
        let before = self.store.hash_kv(0).unwrap();
        while self.store.compact_step(1).unwrap().state == ProgressState::More {
            assert_eq!(self.store.hash_kv(0).unwrap(), before, "in the middle of compaction {revision}");
        }
        self.backend.flush_all().unwrap();
        assert_eq!(self.store.hash_kv(0).unwrap(), before, "after compaction {revision}");
        let reopened = Store::open(self.backend.clone()).unwrap().0;
        assert_eq!(reopened.hash_kv(0).unwrap(), before, "after a restart");
    }
}

fn change(txn: &mut WriteTxn<'_>, leases: &BTreeMap<String, i64>, op: &str) {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    match op.split_whitespace().collect::<Vec<_>>()[..] {
        ["put", key, value] => _ = txn.put(bytes(key), bytes(value), 0),
        ["put", key, value, lease] => {
            let lease = leases[lease.strip_prefix("lease=").unwrap()];
            _ = txn.put(bytes(key), bytes(value), lease);
        }
        ["delete", key] => _ = txn.delete_range(&KeyRange::Key(bytes(key)), |_, _| ()),
        ["delete", key, end] => _ = txn.delete_range(&KeyRange::range(bytes(key), bytes(end)), |_, _| ()),
        _ => panic!("what is {op:?}?"),
    }
}

/// Runs the same lines on etcd.
mod real {
    use std::collections::BTreeMap;
    use std::io::Write;
    use std::path::Path;
    use std::process::Stdio;

    struct Etcd {
        etcd: testkit::Etcd,
        leases: BTreeMap<String, i64>,
    }

    pub(super) fn record(bin: &Path, script: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let etcd = testkit::Etcd::start(bin, dir.path()).unwrap();
        let mut etcd = Etcd { etcd, leases: BTreeMap::new() };
        script.lines().map(|line| etcd.run(line) + "\n").collect()
    }

    impl Etcd {
        fn ctl(&self, args: &[&str], input: &str) -> (String, bool) {
            let mut command = self.etcd.etcdctl();
            command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
            let mut child = command.spawn().unwrap();
            child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
            let output = child.wait_with_output().unwrap();
            (String::from_utf8(output.stdout).unwrap(), output.status.success())
        }

        fn run(&mut self, line: &str) -> String {
            let command = line.split(" -> ").next().unwrap();
            let words: Vec<&str> = command.split_whitespace().collect();
            match words[..] {
                [] | ["#", ..] => return line.into(),
                ["grant", name] => {
                    let output = self.ctl(&["lease", "grant", "3600"], "").0;
                    let id = i64::from_str_radix(output.split_whitespace().nth(1).unwrap(), 16).unwrap();
                    self.leases.insert(name.into(), id);
                    return format!("{command} -> {id}");
                }
                ["revoke", name] => {
                    let id = format!("{:x}", self.leases[name]);
                    assert!(self.ctl(&["lease", "revoke", &id], "").1);
                }
                ["compact", revision] => {
                    assert!(self.ctl(&["compact", "--physical", revision], "").1, "{line}");
                }
                ["hash", ref revision @ ..] => {
                    let rev = format!("--rev={}", revision.first().unwrap_or(&"0"));
                    let (output, done) = self.ctl(&["endpoint", "hashkv", &rev, "-w", "json"], "");
                    let number = |name: &str| {
                        let from = output.find(&format!("\"{name}\":")).unwrap() + name.len() + 3;
                        output[from..].split([',', '}']).next().unwrap().to_string()
                    };
                    if !done || !output.contains("\"hash\"") {
                        return format!("{command} -> compacted");
                    }
                    return format!("{command} -> {} {}", number("hash"), number("compact_revision"));
                }
                _ => {
                    let ops = command.strip_prefix("txn ").unwrap_or(command);
                    let ops: Vec<String> = ops.split(';').map(|op| self.op(op)).collect();
                    let (_, done) = self.ctl(&["txn"], &format!("\n{}\n\n\n", ops.join("\n")));
                    assert!(done, "{line}");
                }
            }
            line.into()
        }

        fn op(&self, op: &str) -> String {
            match op.split_whitespace().collect::<Vec<_>>()[..] {
                ["put", key, value, lease] => {
                    let lease = self.leases[lease.strip_prefix("lease=").unwrap()];
                    format!("put --lease={lease:x} {key} {value}")
                }
                ["delete", ref words @ ..] => format!("del {}", words.join(" ")),
                _ => op.trim().to_string(),
            }
        }
    }
}
