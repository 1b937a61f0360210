//! The commands of the scripts in `tests/golden`.
//!
//! ```text
//! put a=1 lease=7    delete a    delete a..c    get a..c rev=3 limit=2 sort=mod:desc keys-only    count a..c
//! begin; put ...; get ...; commit (or drop)    history 2..5    hash    compact 4    begin-from    sweep    flush    reopen
//! ```
//! `a..c` is a range, `a..` every key from `a` on, `..` all. A compaction is logical until `sweep`.

use std::fmt::Write;

use crate::common::{Disk, seal};
use backend::Backend;
use bytes::Bytes;
use mvcc::{
    CompactError, KeyRange, ProgressState, RangeQuery, RangeResult, ReadError, Record, SortOrder, SortTarget,
    Store, WriteTxn, Writer,
};

#[test]
fn golden_scripts() {
    testkit::golden::blocks(Machine::new, Machine::script);
}

struct Machine {
    disk: Disk,
    backend: Backend,
    store: Store,
    writer: Writer,
    index: u64,
    output: String,
}

impl Machine {
    fn new() -> Machine {
        let disk = Disk::default();
        let backend = disk.open();
        let (store, writer, _) = Store::open(backend.clone()).unwrap();
        Machine { disk, backend, store, writer, index: 0, output: String::new() }
    }

    fn script(&mut self, commands: &str) -> String {
        let mut commands = commands.split(['\n', ';']).map(str::trim);
        while let Some(command) = commands.next() {
            let words: Vec<&str> = command.split_whitespace().collect();
            match words[0] {
                "begin" => {
                    let inner: Vec<&str> =
                        commands.by_ref().take_while(|c| !["commit", "drop"].contains(c)).collect();
                    self.transaction(&inner);
                }
                "put" | "delete" => self.transaction(&[command]),
                "get" | "count" => {
                    let output = self.store.range(&query(&words));
                    answer(&mut self.output, output);
                }
                _ => self.other(&words),
            }
        }
        std::mem::take(&mut self.output)
    }

    fn transaction(&mut self, commands: &[&str]) {
        let mut txn = self.writer.begin();
        commands.iter().for_each(|command| change(&mut txn, command, &mut self.output));
        txn.commit();
        self.seal(Vec::new());
    }

    fn other(&mut self, words: &[&str]) {
        match *words {
            ["history", revisions] => {
                let (from, to) = revisions.split_once("..").unwrap();
                let output = self.store.history(
                    from.parse().unwrap(),
                    to.parse().unwrap_or(i64::MAX),
                    usize::MAX,
                    &mut |_| true,
                );
                match output {
                    Ok(history) => {
                        for event in history.events.iter() {
                            let kind = if event.tombstone { "delete" } else { "put" };
                            let key = String::from_utf8_lossy(&event.key);
                            writeln!(self.output, "{} {kind} {key}", event.revision).unwrap();
                        }
                    }
                    Err(error) => refuse(&mut self.output, error),
                }
            }
            ["begin-from"] => match self.store.hash_before_compaction().unwrap() {
                Some(output) => writeln!(
                    self.output,
                    "begins from {:08x} rev={} compact={}",
                    output.hash, output.revision, output.compact_revision
                )
                .unwrap(),
                None => writeln!(self.output, "nothing to begin from").unwrap(),
            },
            ["hash"] => {
                let output = self.store.hash_kv(0).unwrap();
                writeln!(
                    self.output,
                    "hash {:08x} rev={} compact={}",
                    output.hash, output.revision, output.compact_revision
                )
                .unwrap();
            }
            ["compact", revision] => match self.writer.schedule_compaction(revision.parse().unwrap()) {
                Ok(op) => self.seal(vec![op]),
                Err(CompactError::Compacted { .. }) => self.output += "error: compacted already\n",
                Err(CompactError::Future { .. }) => self.output += "error: a future revision\n",
            },
            ["sweep"] => {
                let mut rows = 0;
                loop {
                    let progress = self.store.compact_step(10).unwrap();
                    rows += progress.rows;
                    if progress.state == ProgressState::Done {
                        break;
                    }
                }
                writeln!(self.output, "{rows} rows removed").unwrap();
            }
            ["flush"] => _ = self.backend.flush_all().unwrap(),
            ["reopen"] => {
                self.backend.flush_all().unwrap();
                self.disk = self.disk.image();
                self.backend = self.disk.open();
                let opened;
                (self.store, self.writer, opened) = Store::open(self.backend.clone()).unwrap();
                let current = self.store.current_revision();
                let compact = self.store.compact_revision();
                writeln!(
                    self.output,
                    "rev={current} compact={compact} keys={} rows={} leases={}",
                    opened.keys,
                    opened.rows,
                    opened.leases.len()
                )
                .unwrap();
            }
            _ => panic!("what is {words:?}?"),
        }
    }

    fn seal(&mut self, ops: Vec<backend::TableOp>) {
        self.index += 1;
        seal(&self.backend, self.index, ops);
    }
}

fn change(txn: &mut WriteTxn<'_>, command: &str, output: &mut String) {
    let words: Vec<&str> = command.split_whitespace().collect();
    match words[..] {
        ["put", pair, ref rest @ ..] => {
            let (key, value) = pair.split_once('=').unwrap();
            let lease =
                rest.first().map_or(0, |lease| lease.strip_prefix("lease=").unwrap().parse().unwrap());
            txn.put(bytes(key), bytes(value), lease);
        }
        ["delete", keys] => {
            if txn.delete_range(&range(keys), |_, _| ()) == 0 {
                *output += "nothing to delete\n";
            }
        }
        ["get" | "count", ..] => answer(output, txn.range(&query(&words))),
        _ => panic!("what is {command:?} in a transaction?"),
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn range(text: &str) -> KeyRange {
    match text.split_once("..") {
        None => KeyRange::Key(bytes(text)),
        Some(("", "")) => KeyRange::all(),
        Some((start, "")) => KeyRange::From(bytes(start)),
        Some((start, end)) => KeyRange::range(bytes(start), bytes(end)),
    }
}

fn query(words: &[&str]) -> RangeQuery {
    let mut query = RangeQuery::new(range(words[1]));
    query.count_only = words[0] == "count";
    for option in &words[2..] {
        let (name, value) = option.split_once('=').unwrap_or((option, "0"));
        match name {
            "rev" => query.revision = value.parse().unwrap(),
            "limit" => query.limit = value.parse().unwrap(),
            "keys-only" => query.keys_only = true,
            "min-mod" => query.min_mod_revision = value.parse().unwrap(),
            "max-mod" => query.max_mod_revision = value.parse().unwrap(),
            "min-create" => query.min_create_revision = value.parse().unwrap(),
            "max-create" => query.max_create_revision = value.parse().unwrap(),
            "sort" => {
                let (target, order) = value.split_once(':').unwrap();
                let target = match target {
                    "key" => SortTarget::Key,
                    "version" => SortTarget::Version,
                    "create" => SortTarget::Create,
                    "mod" => SortTarget::Mod,
                    "value" => SortTarget::Value,
                    _ => panic!("sort by {target}?"),
                };
                let order = match order {
                    "none" => SortOrder::None,
                    "asc" => SortOrder::Ascend,
                    "desc" => SortOrder::Descend,
                    _ => panic!("sort {order}?"),
                };
                query.sort = Some((target, order));
            }
            _ => panic!("what is {option}?"),
        }
    }
    query
}

fn answer(output: &mut String, result: Result<RangeResult, ReadError>) {
    let result = match result {
        Ok(result) => result,
        Err(error) => return refuse(output, error),
    };
    for kv in result.records.iter().map(Record::decode) {
        let key = String::from_utf8_lossy(&kv.key);
        let value = String::from_utf8_lossy(&kv.value);
        write!(
            output,
            "{key}={value} create={} mod={} version={}",
            kv.create_revision, kv.mod_revision, kv.version
        )
        .unwrap();
        if kv.lease != 0 {
            write!(output, " lease={}", kv.lease).unwrap();
        }
        output.push('\n');
    }
    let more = if result.more { " and more" } else { "" };
    writeln!(output, "{} of {}{more} at {}", result.records.len(), result.count, result.revision).unwrap();
}

fn refuse(output: &mut String, error: ReadError) {
    *output += match error {
        ReadError::Compacted { .. } => "error: required revision has been compacted\n",
        ReadError::Future { .. } => "error: required revision is a future revision\n",
        ReadError::Storage(error) => panic!("{error}"),
    };
}
