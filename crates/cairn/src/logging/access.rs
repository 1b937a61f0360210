//! The access log (`--access-log`): one JSON object per line, in an output that is separate from the server
//! log.
//!
//! ```text
//! {"ts":"2026-12-22T14:05:00.123456Z","method":"/etcdserverpb.KV/Put","op":"put","key":"/a","revision":7,"code":"OK",
//!  "remote":"10.0.0.7:41522","user-agent":"grpc-go/1.71.1","user":"ann","duration":"1.2ms"}
//! ```
//!
//! Fields have the names that etcd's log uses, where it has them. A request with one operation has that
//! operation's fields at the top level, and a request with several has a list. Operations that do not fit
//! into one line continue in further lines, so none is omitted.
//!
//! | Field | Contains |
//! |---|---|
//! | `op` | `put`, `delete`, `range` or `watch`; missing if the request names keys, but has executed no operation on them |
//! | `key`, `range_end`, `deleted` | the key or range, and the number of deleted keys; missing if the request was refused before it was decoded |
//! | `ops`, `keys` | the executed operations of a transaction, or the keys that it names if it has executed none |
//! | `forwarded-for`, `common-name` | the header of a proxy, and the name in the client's certificate |
//! | `lease` | the lease that was granted or revoked; the leader logs an expiry with the method `lease-expired` |
//! | `request` | a request that neither reads nor writes keys, such as `auth_user_add:<name:ann>` |
//!
//! A line that cannot be written is dropped and counted, and the server log reports that at most once a
//! minute.

use std::fmt::{Display, Write as _};
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use server::{AccessCounts, AccessEntry, AccessLevel, AccessLog, KeyOperation, OperationKind};

use super::line::{json, timestamp};
use super::queue::Queue;
use super::{JOURNAL, Journal};

/// The most bytes of lines that are queued for a slow disk. Further lines are dropped.
const QUEUE_BYTES: usize = 8 * 1024 * 1024;

/// The most operations in one line.
const OPERATIONS: usize = 256;

/// The most bytes of a key that are logged.
const KEY_BYTES: usize = 4_096;

/// The shortest interval between two warnings in the server log that lines were dropped.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long lines wait for `logrotate` to create the new file after it has renamed the old one.
const ROTATION_WAIT: Duration = Duration::from_millis(500);

/// The mode of a new access log file: only the owner may read it.
const MODE: u32 = 0o600;

/// The queue of access log lines. It is flushed before the process exits.
static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Opens the access log; None if `output` is empty.
///
/// # Errors
/// The output cannot be opened.
pub(crate) fn open(output: &str, level: AccessLevel) -> Result<Option<AccessLog>, String> {
    if output.is_empty() {
        return Ok(None);
    }
    let counts = Arc::new(AccessCounts::default());
    let target = Target::open(output).map_err(|error| {
        format!("couldn't open --access-log {output:?}: {}", go_compat::system_words(&error))
    })?;
    let loss = Arc::new(Loss {
        counts: Arc::clone(&counts),
        next_warning: AtomicU64::new(0),
        began: Instant::now(),
    });
    let writer = Writer { target, loss: Arc::clone(&loss) };
    // The access log gets no line about dropped lines, since `Loss` reports them in the server log.
    let queue = Queue::start(vec![Box::new(writer)], QUEUE_BYTES, |_| String::new());
    if QUEUE.set(queue).is_err() {
        return Err("the access log was opened twice".to_owned());
    }
    let write = move |entry: &AccessEntry<'_>| {
        if let Some(queue) = QUEUE.get() {
            lines(entry, SystemTime::now(), |line| {
                if !queue.push(line) {
                    loss.add(1, "the disk is too slow");
                }
            });
        }
    };
    Ok(Some(AccessLog { level, write: Arc::new(write), counts }))
}

/// Writes the queued lines, before the process exits.
pub(super) fn drain() {
    if let Some(queue) = QUEUE.get() {
        queue.drain();
    }
}

/// A JSON object under construction. Empty texts and zero numbers are omitted.
struct Object(String);

impl Object {
    fn new() -> Self {
        Self("{".to_owned())
    }

    fn raw(&mut self, name: &str, value: impl Display) {
        let comma = if self.0.len() > 1 { "," } else { "" };
        let _ = write!(self.0, "{comma}\"{name}\":{value}");
    }

    fn text(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.raw(name, json(value));
        }
    }

    fn number(&mut self, name: &str, value: i64) {
        if value != 0 {
            self.raw(name, value);
        }
    }

    /// Adds a key as text, truncated after [`KEY_BYTES`]. A shorter key that is not UTF-8 is encoded in
    /// base64, and the field's name gets the suffix `-base64`.
    fn key(&mut self, name: &str, key: &[u8]) {
        let shown = &key[..key.len().min(KEY_BYTES)];
        match std::str::from_utf8(shown) {
            Ok(text) if shown.len() == key.len() => self.text(name, text),
            _ if shown.len() < key.len() => self.text(name, &(String::from_utf8_lossy(shown) + "…")),
            _ => self.raw(&format!("{name}-base64"), json(&BASE64_STANDARD.encode(key))),
        }
    }

    /// Adds the fields of an operation. Its revision is omitted if it equals `entry_revision`, which the line
    /// already has.
    fn operation(&mut self, operation: &KeyOperation, entry_revision: i64) {
        let KeyOperation { kind, key, range_end, deleted, revision, .. } = operation;
        self.text(
            "op",
            match kind {
                OperationKind::Range => "range",
                OperationKind::Put => "put",
                OperationKind::Delete => "delete",
                OperationKind::Watch => "watch",
                // The request names this key, but has executed no operation on it.
                OperationKind::Named => "",
            },
        );
        self.key("key", key);
        self.key("range_end", range_end);
        if *kind == OperationKind::Delete {
            self.raw("deleted", deleted);
        }
        if *revision != entry_revision {
            self.number("revision", *revision);
        }
    }

    fn end(self) -> String {
        self.0 + "}"
    }
}

/// Formats an entry as one or more lines, and passes each to `push`.
fn lines(entry: &AccessEntry<'_>, now: SystemTime, push: impl Fn(String)) {
    let mut parts = entry.operations.chunks(OPERATIONS);
    let mut part = parts.next().unwrap_or_default();
    loop {
        push(line(entry, part, now));
        match parts.next() {
            Some(next) => part = next,
            None => return,
        }
    }
}

fn line(entry: &AccessEntry<'_>, operations: &[KeyOperation], now: SystemTime) -> String {
    let mut line = Object::new();
    line.text("ts", &timestamp(now));
    line.text("method", entry.method);
    match operations {
        [] => {}
        [one] => line.operation(one, entry.revision),
        several => {
            let object = |operation| {
                let mut object = Object::new();
                object.operation(operation, entry.revision);
                object.end()
            };
            let name = if several[0].kind == OperationKind::Named { "keys" } else { "ops" };
            line.raw(name, format_args!("[{}]", several.iter().map(object).collect::<Vec<_>>().join(",")));
        }
    }
    if entry.lease != 0 {
        line.text("lease", &format!("{:016x}", entry.lease));
    }
    line.number("revision", entry.revision);
    line.text("request", entry.request);
    line.text("code", entry.code);
    line.text("error", entry.error);
    line.text("remote", &entry.remote.map(|remote| remote.to_string()).unwrap_or_default());
    line.text("forwarded-for", entry.forwarded_for);
    line.text("user-agent", entry.user_agent);
    line.text("common-name", entry.common_name);
    line.text("user", entry.user);
    line.text("duration", &go_compat::show_duration(entry.took));
    line.end() + "\n"
}

/// Counts the lines that are dropped, and warns of them in the server log.
struct Loss {
    counts: Arc<AccessCounts>,
    began: Instant,
    /// The earliest time for the next warning, in seconds after `began`.
    next_warning: AtomicU64,
}

impl Loss {
    fn add(&self, lines: u64, why: &str) {
        let lost = self.counts.lost.fetch_add(lines, Ordering::Relaxed) + lines;
        *self.counts.last_loss.lock() = Some(Instant::now());
        let now = self.began.elapsed().as_secs();
        if now >= self.next_warning.load(Ordering::Relaxed) {
            self.next_warning.store(now + WARNING_INTERVAL.as_secs(), Ordering::Relaxed);
            tracing::warn!(
                lost,
                error = why,
                "dropping access log lines that cannot be written; requests are still served"
            );
        }
    }
}

/// Where lines go.
enum Target {
    /// A regular file, which `logrotate` may rename and replace. `is_detached` is set while `path` cannot be
    /// opened.
    File { path: PathBuf, file: File, is_detached: bool },
    /// An output that is not rotated: a standard stream, the journal, a pipe or a device.
    Stream(Box<dyn Write + Send>),
}

impl Target {
    fn open(output: &str) -> io::Result<Self> {
        Ok(match output {
            "stderr" => Self::Stream(Box::new(tty::stderr())),
            "stdout" => Self::Stream(Box::new(tty::stdout())),
            JOURNAL => Self::Stream(Box::new(Journal::open()?)),
            path => {
                let file = append(Path::new(path))?;
                match file.metadata()?.is_file() {
                    true => Self::File { path: path.into(), file, is_detached: false },
                    false => Self::Stream(Box::new(file)),
                }
            }
        })
    }

    /// Reopens the path if it no longer refers to the open file. If that fails, the old file stays in use.
    ///
    /// `logrotate` with `create` renames the file and then creates a new one at the path. If another process
    /// has created a file there in between, `logrotate` moves that file aside. So this function creates a
    /// missing file only after `wait`. Meanwhile lines stay in the queue and are not written to the renamed
    /// file, which may be about to be compressed.
    fn follow_name(&mut self, wait: Duration) {
        let Self::File { path, file, is_detached } = self else { return };
        let id = |metadata: io::Result<std::fs::Metadata>| metadata.map(|file| (file.dev(), file.ino())).ok();
        if id(std::fs::metadata(&*path)) == id(file.metadata()) {
            return;
        }
        // If the path could not be opened the last time either, do not wait again.
        let until = Instant::now() + if *is_detached { Duration::ZERO } else { wait };
        let opened = loop {
            match OpenOptions::new().append(true).open(&*path) {
                Err(_) if Instant::now() < until => std::thread::sleep(Duration::from_millis(2)),
                Err(_) => break append(path),
                opened => break opened,
            }
        };
        *is_detached = opened.is_err();
        if let Ok(new) = opened {
            *file = new;
        }
    }

    /// Writes lines. Returns the number of bytes written, and the error if the write has stopped early. A
    /// partly written line is then truncated from the file again.
    fn write(&mut self, lines: &[u8]) -> (usize, io::Result<()>) {
        let mut written = 0;
        while written < lines.len() {
            let result = match self {
                Self::File { file, .. } => file.write(&lines[written..]),
                Self::Stream(stream) => stream.write(&lines[written..]),
            };
            match result {
                Ok(0) => return (written, Err(ErrorKind::WriteZero.into())),
                Ok(bytes) => written += bytes,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    let whole =
                        lines[..written].iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
                    if let Self::File { file, .. } = self
                        && let Ok(metadata) = file.metadata()
                    {
                        let _ = file.set_len(metadata.len().saturating_sub((written - whole) as u64));
                    }
                    return (whole, Err(error));
                }
            }
        }
        (written, Ok(()))
    }
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(MODE).open(path)
}

/// Writes lines, and counts how many were written and dropped. It never returns an error, because the queue's
/// thread could not handle one.
struct Writer {
    target: Target,
    loss: Arc<Loss>,
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let lines = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.target.follow_name(ROTATION_WAIT);
        let (written, result) = self.target.write(bytes);
        self.loss.counts.written.fetch_add(lines(&bytes[..written]), Ordering::Relaxed);
        if let Err(error) = result {
            self.loss.add(lines(&bytes[written..]), &go_compat::system_words(&error));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::RefCell;

    use super::*;

    fn written(entry: &AccessEntry<'_>) -> Vec<String> {
        let got = RefCell::new(Vec::new());
        lines(entry, SystemTime::UNIX_EPOCH, |line| got.borrow_mut().push(line));
        got.into_inner()
    }

    fn delete(key: impl Into<Vec<u8>>) -> KeyOperation {
        KeyOperation { deleted: 1, ..KeyOperation::on(OperationKind::Delete, key.into().into()) }
    }

    #[test]
    fn a_line_has_user_and_operation_and_omits_empty_fields() {
        let put = KeyOperation::on(OperationKind::Put, "/a\"b".into());
        let entry = AccessEntry {
            method: "/etcdserverpb.KV/Put",
            took: Duration::from_micros(1_250),
            remote: Some("10.0.0.7:41522".parse().unwrap()),
            user_agent: "grpc-go/1.71.1",
            user: "ann",
            operations: &[put],
            revision: 7,
            code: "OK",
            ..AccessEntry::default()
        };
        assert_eq!(
            written(&entry),
            [concat!(
                r#"{"ts":"1970-01-01T00:00:00.000000Z","method":"/etcdserverpb.KV/Put","op":"put","key":"/a\"b","#,
                r#""revision":7,"code":"OK","remote":"10.0.0.7:41522","user-agent":"grpc-go/1.71.1","#,
                r#""user":"ann","duration":"1.25ms"}"#,
                "\n"
            )]
        );
    }

    #[test]
    fn many_operations_are_split_over_several_lines() {
        let operations: Vec<KeyOperation> = (0..600).map(|number| delete(format!("k{number}"))).collect();
        let lines = written(&AccessEntry { operations: &operations, lease: 26, ..AccessEntry::default() });
        let values: Vec<serde_json::Value> =
            lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect();
        let keys = values.iter().flat_map(|line| line["ops"].as_array().unwrap()).map(|op| &op["key"]);
        assert!(keys.eq((0..600).map(|number| format!("k{number}")).collect::<Vec<_>>().iter()));
        assert!(values.len() == 3 && values.iter().all(|line| line["lease"] == "000000000000001a"));
    }

    #[test]
    fn binary_keys_are_encoded_and_long_keys_are_truncated() {
        let operations = [delete([0xff, 0]), delete("x".repeat(5_000))];
        let line = written(&AccessEntry { operations: &operations, ..AccessEntry::default() }).remove(0);
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(line["ops"][0]["key-base64"], "/wA=");
        assert_eq!(line["ops"][1]["key"].as_str().unwrap().chars().count(), KEY_BYTES + 1);
    }

    #[test]
    fn keys_without_an_executed_operation_are_logged_as_keys() {
        let operations = ["a", "b"].map(|key| KeyOperation::on(OperationKind::Named, key.into()));
        let line = written(&AccessEntry { operations: &operations, ..AccessEntry::default() }).remove(0);
        assert!(line.contains(r#""keys":[{"key":"a"},{"key":"b"}]"#) && !line.contains("ops"), "{line}");
    }

    fn writer(path: &Path) -> Writer {
        let loss = Loss { counts: Arc::default(), next_warning: AtomicU64::new(0), began: Instant::now() };
        Writer { target: Target::open(path.to_str().unwrap()).unwrap(), loss: Arc::new(loss) }
    }

    #[test]
    fn logging_continues_after_a_rename_or_a_truncation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.log");
        let old = directory.path().join("a.log.1");
        let mut log = writer(&path);
        log.write_all(b"1\n").unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, MODE);
        std::fs::rename(&path, &old).unwrap();
        log.write_all(b"2\n").unwrap();
        // As `copytruncate` does.
        std::fs::copy(&path, &old).unwrap();
        File::options().write(true).open(&path).unwrap().set_len(0).unwrap();
        log.write_all(b"3\n").unwrap();
        assert_eq!(std::fs::read_to_string(&old).unwrap(), "2\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "3\n");
        assert_eq!(log.loss.counts.written.load(Ordering::Relaxed), 3);
    }

    #[test]
    fn logrotate_gets_to_create_the_new_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.log");
        let mut target = writer(&path).target;
        for round in 0..50 {
            std::fs::rename(&path, directory.path().join("a.log.1")).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    target.follow_name(Duration::from_secs(60));
                    target.write(b"line\n").1.unwrap();
                });
                (0..round * 20).for_each(|_| assert!(!path.exists()));
                File::create_new(&path).unwrap();
            });
            assert_eq!(std::fs::read_to_string(&path).unwrap(), "line\n");
        }
    }

    #[test]
    fn characters_that_control_a_terminal_are_escaped() {
        let key = "a\u{1b}\u{7f}\u{9b}\u{202e}\u{2028}\u{2066}b";
        let entry = AccessEntry { operations: &[delete(key)], user_agent: key, ..AccessEntry::default() };
        let line = written(&entry).remove(0);
        assert!(line.trim_end().bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{line:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&line).unwrap()["key"], key);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn lines_dropped_on_a_full_disk_are_counted() {
        let mut log = writer(Path::new("/dev/full"));
        log.write_all(b"1\n2\n3\n").unwrap();
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        assert_eq!((count(&log.loss.counts.written), count(&log.loss.counts.lost)), (0, 3));
    }
}
