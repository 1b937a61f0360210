//! The server log, in etcd's format.
//!
//! All crates log through `tracing`. Events are written as etcd's logging library zap writes them
//! (`line.rs`): as JSON with `level`, `ts`, `caller`, `msg` and the event's fields, or in columns with
//! `--log-format=console`. A separate thread writes (`queue.rs`), so that a stopped terminal or a full pipe
//! does not block the server.
//!
//! If standard error is a terminal and `--log-format` is not given, the lines have a human-readable format
//! instead (`human_format.rs`).
//!
//! * A field whose `Debug` output is a list of JSON values, such as `?urls` for a `Vec<String>`, becomes a
//!   JSON list. A `SystemTime` becomes a time like `ts`.
//! * The targets [`FATAL`] and [`PANIC`] turn an error event into a line of that level.
//! * Events of dependencies are written only at level warn and above.

pub(crate) mod access;
mod human_format;
mod journal;
mod line;
mod queue;
mod rotate;
pub(crate) mod waiting;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::time::SystemTime;

use settings::logging::JOURNAL;
pub(crate) use settings::logging::{Format, Options};
use settings::note::{Level, Note};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use journal::Journal;
use line::Line;
use queue::Queue;
use rotate::Rotating;

/// The target of events before the process exits with an error.
pub(crate) const FATAL: &str = "fatal";
/// The target of events for panics.
pub(crate) const PANIC: &str = "panic";

/// The maximum size of the lines that wait in the queue while an output is slow, in bytes. Further lines are
/// dropped.
const QUEUE_BYTES: usize = 8 * 1024 * 1024;

/// The format to use. Without `--log-format`, it depends on whether the lines go to a terminal.
fn effective_format(options: &Options) -> Format {
    let is_terminal = options.outputs == ["stderr"] && tty::stderr().is_terminal();
    let is_coloured = tty::stderr().has_colours();
    options.format.unwrap_or(if is_terminal { Format::HumanReadable { is_coloured } } else { Format::Json })
}

/// Opens all outputs of the log.
fn open(options: &Options, format: Format) -> Result<Vec<Box<dyn Write + Send>>, String> {
    let open = |output: &String| -> Result<Box<dyn Write + Send>, String> {
        match output.as_str() {
            // Human-readable lines are already escaped. Escaping them again would destroy their colour codes.
            "stderr" if matches!(format, Format::HumanReadable { .. }) => {
                Ok(Box::new(tty::stderr().unescaped()))
            }
            "stderr" => Ok(Box::new(tty::stderr())),
            "stdout" => Ok(Box::new(tty::stdout())),
            JOURNAL => match Journal::open() {
                Ok(journal) => Ok(Box::new(journal)),
                Err(error) => Err(format!("can't find journal ({})", go_compat::system_words(&error))),
            },
            path => match open_file(options, Path::new(path)) {
                Ok(file) => Ok(file),
                Err(error) => {
                    let message = go_compat::system_words(&error);
                    Err(format!("couldn't open sink {path:?}: open {path}: {message}"))
                }
            },
        }
    };
    options.outputs.iter().map(open).collect()
}

fn open_file(options: &Options, path: &Path) -> io::Result<Box<dyn Write + Send>> {
    // Pipes and devices have no size and must not be renamed.
    let is_file = std::fs::metadata(path).map_or(true, |metadata| metadata.is_file());
    match &options.rotation {
        Some(rules) if is_file => Ok(Box::new(Rotating::open(path, rules.clone())?)),
        _ => Ok(Box::new(OpenOptions::new().append(true).create(true).open(path)?)),
    }
}

/// The log of this process. `tracing` has one global subscriber, and there is one panic hook.
static LOG: OnceLock<Log> = OnceLock::new();

struct Log {
    level: Level,
    format: Format,
    queue: Queue,
}

/// Starts the log, for `tracing` events and panics.
///
/// # Errors
/// No thread can be started, an output cannot be opened, or the log is already started.
pub(crate) fn start(options: &Options) -> Result<(), String> {
    // Check that threads can be started at all. The log is written by a thread, so without this check the
    // process would fail with no message.
    std::thread::Builder::new().spawn(|| ()).map(|probe| drop(probe.join())).map_err(|error| {
        format!(
            "cannot start a thread: {error}; check the limit of processes (ulimit -u, pids.max, TasksMax=) and that the \
             seccomp profile allows clone3, which Docker before 20.10.10 does not"
        )
    })?;
    let level = options.level;
    let format = effective_format(options);
    let outputs = open(options, format)?;
    let log = Log { level, format, queue: Queue::start(outputs, QUEUE_BYTES, dropped) };
    if LOG.set(log).is_err() {
        return Err("the log was started twice".to_owned());
    }
    let layer = ToLog { level, format, sink: push };
    let subscriber = tracing_subscriber::registry().with(layer);
    tracing::subscriber::set_global_default(subscriber).map_err(|error| error.to_string())?;
    std::panic::set_hook(Box::new(|panic| {
        let payload = panic.payload();
        let text = payload.downcast_ref::<&str>().copied();
        let message =
            text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("panic");
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        let backtrace = Backtrace::capture();
        let stacktrace = match backtrace.status() {
            BacktraceStatus::Captured => backtrace.to_string(),
            _ => String::new(),
        };
        tracing::error!(target: PANIC, at = place, thread, stacktrace, "{message}");
    }));
    Ok(())
}

/// The log line that reports how many lines were dropped.
fn dropped(lines: u64) -> String {
    let message = "log lines were dropped: the output of the server log is too slow; check its disk, or the \
        program that reads it";
    format_note(&Note::new(Level::Warn, message).with("dropped", lines), Format::Json, SystemTime::now())
}

fn push(line: String) {
    if let Some(log) = LOG.get() {
        log.queue.push(line);
    }
}

/// Writes a [`Note`], which may have been created before the log was started.
pub(crate) fn note(note: &Note) {
    if let Some(log) = LOG.get().filter(|log| note.level >= log.level) {
        log.queue.push(format_note(note, log.format, SystemTime::now()));
    }
}

/// Writes `text` as it is, but only if the log has the human-readable format.
pub(crate) fn if_human_readable(text: impl FnOnce() -> String) {
    if let Some(log) = LOG.get().filter(|log| matches!(log.format, Format::HumanReadable { .. })) {
        log.queue.push(text());
    }
}

fn format_note(note: &Note, format: Format, at: SystemTime) -> String {
    let mut line = Line::new(format, note.level, at, note.at.file(), note.at.line());
    line.message(&note.message);
    for (name, value) in &note.fields {
        line.field(name, value.clone());
    }
    line.end()
}

/// A guard that flushes the log when it is dropped, and gives up after some seconds without progress. `main`
/// holds one, so a panic flushes the log too.
pub(crate) struct Finish;

impl Drop for Finish {
    fn drop(&mut self) {
        // The access log is separate from the server log, and is flushed first.
        access::drain();
        if let Some(log) = LOG.get() {
            log.queue.drain();
        }
    }
}

/// Writes `tracing` events to the log.
struct ToLog<F> {
    level: Level,
    format: Format,
    sink: F,
}

impl<S: Subscriber, F: Fn(String) + 'static> Layer<S> for ToLog<F> {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        let level = level_of(metadata);
        // Events of level info are enabled even if they are not written, because the module `waiting` reads
        // them.
        (level >= self.level || level >= Level::Info)
            && (level >= Level::Warn || !line::is_foreign(metadata.target()))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match self.level {
            Level::Debug => LevelFilter::DEBUG,
            _ => LevelFilter::INFO,
        })
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        // Some of Cairn's own events state what a starting member waits for. `waiting` remembers the last
        // such event, so that `/readyz` and systemd can show it.
        if !line::is_foreign(metadata.target()) {
            waiting::observe(event);
        }
        if level_of(metadata) < self.level {
            return;
        }
        let file = metadata.file().unwrap_or_default();
        let number = metadata.line().unwrap_or_default();
        let mut line = Line::new(self.format, level_of(metadata), SystemTime::now(), file, number);
        event.record(&mut Fields(&mut line));
        (self.sink)(line.end());
    }
}

fn level_of(metadata: &Metadata<'_>) -> Level {
    match (*metadata.level(), metadata.target()) {
        (tracing::Level::ERROR, FATAL) => Level::Fatal,
        (tracing::Level::ERROR, PANIC) => Level::Panic,
        (tracing::Level::ERROR, _) => Level::Error,
        (tracing::Level::WARN, _) => Level::Warn,
        (tracing::Level::INFO, _) => Level::Info,
        _ => Level::Debug,
    }
}

/// Adds the fields of an event to a line.
struct Fields<'a>(&'a mut Line);

impl Visit for Fields<'_> {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.0.field(field.name(), value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.field(field.name(), value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.field(field.name(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.field(field.name(), value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.text(field.name(), value);
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.0.text(field.name(), &value.to_string());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let text = format!("{value:?}");
        // A `SystemTime` and a list are recognized by their `Debug` output.
        if let Some(at) = line::time_of(&text) {
            return self.0.text(field.name(), &line::timestamp(at));
        }
        match text.starts_with('[').then(|| serde_json::from_str(&text)) {
            Some(Ok(list)) => self.0.field(field.name(), list),
            _ => self.0.text(field.name(), &text),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::{Arc, Mutex};

    use super::*;

    /// The lines that `events` write, without time and location.
    fn lines(level: Level, events: impl FnOnce()) -> Vec<String> {
        let got = Arc::new(Mutex::new(Vec::new()));
        let sink = {
            let got = Arc::clone(&got);
            move |line: String| got.lock().unwrap().push(line)
        };
        let layer = ToLog { level, format: Format::Json, sink };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), events);
        let lines = got.lock().unwrap();
        lines
            .iter()
            .map(|line| {
                let (head, rest) = line.split_once(",\"ts\":\"").unwrap();
                let (caller, rest) = rest.split_once("\"caller\":\"").unwrap().1.split_once("\",").unwrap();
                assert!(caller.starts_with("cairn/logging.rs:"), "{line}");
                format!("{head} {}", rest.trim_end())
            })
            .collect()
    }

    #[test]
    fn events_become_lines_of_etcds_shape() {
        let urls = vec!["http://a:1".to_owned(), "http://b:1".to_owned()];
        let error = io::Error::other("broken");
        let lines = lines(Level::Info, || {
            tracing::info!("member-id" = %"8e9e", took = ?std::time::Duration::from_millis(5), "started");
            tracing::warn!(?urls, count = 3, part = 0.5, ready = true, "list");
            tracing::error!(error = &error as &dyn std::error::Error, "failed");
            tracing::error!(target: FATAL, "gone");
            tracing::error!(target: PANIC, "bug");
            tracing::debug!("not asked for");
        });
        assert_eq!(
            lines,
            [
                r#"{"level":"info" "msg":"started","member-id":"8e9e","took":"5ms"}"#,
                r#"{"level":"warn" "msg":"list","urls":["http://a:1","http://b:1"],"count":3,"part":0.5,"ready":true}"#,
                r#"{"level":"error" "msg":"failed","error":"broken"}"#,
                r#"{"level":"fatal" "msg":"gone"}"#,
                r#"{"level":"panic" "msg":"bug"}"#,
            ]
        );
    }

    #[test]
    fn events_below_the_log_level_are_not_written() {
        let log = |level| {
            lines(level, || {
                tracing::debug!("1");
                tracing::info!("2");
                tracing::warn!("3");
                tracing::error!("4");
                tracing::error!(target: PANIC, "5");
                tracing::error!(target: FATAL, "6");
            })
            .len()
        };
        let levels = [Level::Debug, Level::Info, Level::Warn, Level::Error, Level::Panic, Level::Fatal];
        assert_eq!(levels.map(log), [6, 5, 4, 3, 2, 1]);
    }

    #[test]
    fn only_warnings_of_dependencies_are_logged() {
        let lines = lines(Level::Debug, || {
            tracing::debug!(target: "h2::codec", "a frame");
            tracing::info!(target: "hyper", "a connection");
            tracing::warn!(target: "tonic", "something odd");
            tracing::debug!(target: "server::run", "ours");
        });
        assert_eq!(lines, [r#"{"level":"warn" "msg":"something odd"}"#, r#"{"level":"debug" "msg":"ours"}"#]);
    }

    #[test]
    fn notes_become_lines_too() {
        let at = SystemTime::UNIX_EPOCH;
        let note = Note::new(Level::Warn, "odd").text("key", "a").with("list", vec!["b"]);
        let line = format_note(&note, Format::Json, at);
        assert!(line.starts_with(
            r#"{"level":"warn","ts":"1970-01-01T00:00:00.000000Z","caller":"cairn/logging.rs:"#
        ));
        assert!(line.ends_with("\"msg\":\"odd\",\"key\":\"a\",\"list\":[\"b\"]}\n"), "{line}");
    }
}
