//! Formats a line of the server log as etcd's logging library zap does, as JSON or as `--log-format=console`:
//!
//! ```text
//! {"level":"info","ts":"2026-11-20T05:46:02.123456Z","caller":"server/run.rs:42","msg":"…","name":"default"}
//! 2026-11-20T05:46:02.123456Z    info    server/run.rs:42    …    {"name": "default"}
//! ```
//!
//! In the second format, tabs separate the columns. A third, human-readable format is left to `human_format`.

use std::fmt::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat};
use serde_json::Value;
use settings::note::Level;

use super::{Format, human_format};

/// The third-party crates, whose events below level warn are not written.
const FOREIGN: [&str; 11] =
    ["axum", "h2", "hyper", "hyper_util", "mio", "object_store", "redb", "rustls", "tokio", "tonic", "tower"];

/// True if the target of a `tracing` event, which is a module path, lies in one of the [`FOREIGN`] crates.
pub(super) fn is_foreign(target: &str) -> bool {
    let krate = target.split("::").next().unwrap_or_default();
    FOREIGN.contains(&krate)
}

/// A line under construction.
pub(super) struct Line {
    format: Format,
    level: Level,
    at: SystemTime,
    /// The formatted level, time and caller, which precede the message.
    head: String,
    message: String,
    /// The fields, as JSON without the braces.
    fields: String,
    /// The fields, if the line has the human-readable format.
    unformatted_fields: Vec<(String, Value)>,
}

impl Line {
    /// Begins a line. `file` is the path of the source file as in `file!()`.
    pub(super) fn new(format: Format, level: Level, at: SystemTime, file: &str, line: u32) -> Line {
        let name = level.name();
        let time = timestamp(at);
        let caller = format!("{}:{line}", short(file));
        let head = match format {
            Format::Json => {
                format!("{{\"level\":\"{name}\",\"ts\":\"{time}\",\"caller\":{},\"msg\":", json(&caller))
            }
            Format::Console => format!("{time}\t{name}\t{caller}\t"),
            Format::HumanReadable { .. } => String::new(),
        };
        Line {
            format,
            level,
            at,
            head,
            message: String::new(),
            fields: String::new(),
            unformatted_fields: Vec::new(),
        }
    }

    /// Sets the message.
    pub(super) fn message(&mut self, message: &str) {
        message.clone_into(&mut self.message);
    }

    /// Adds a text field. A field named `message` sets the line's message, since `tracing` passes the message
    /// under that name.
    pub(super) fn text(&mut self, name: &str, value: &str) {
        if name == "message" {
            self.message(value);
        } else {
            self.field(name, value.into());
        }
    }

    /// Adds a field.
    pub(super) fn field(&mut self, name: &str, value: Value) {
        let (colon, comma) = match self.format {
            Format::Json => (":", ","),
            Format::Console => (": ", ", "),
            Format::HumanReadable { .. } => return self.unformatted_fields.push((name.to_owned(), value)),
        };
        if !self.fields.is_empty() {
            self.fields.push_str(comma);
        }
        self.fields.push_str(&json(name));
        self.fields.push_str(colon);
        match value {
            Value::Array(items) => {
                let items: Vec<String> = items.iter().map(Value::to_string).collect();
                let _ = write!(self.fields, "[{}]", items.join(comma));
            }
            value => {
                let _ = write!(self.fields, "{value}");
            }
        }
    }

    /// The complete line, with its newline.
    pub(super) fn end(self) -> String {
        let Line { format, level, at, mut head, message, fields, unformatted_fields } = self;
        match format {
            Format::Json => {
                head.push_str(&json(&message));
                if !fields.is_empty() {
                    head.push(',');
                    head.push_str(&fields);
                }
                head.push_str("}\n");
            }
            Format::Console => {
                head.push_str(&message.replace('\n', "\\n"));
                if !fields.is_empty() {
                    let _ = write!(head, "\t{{{fields}}}");
                }
                head.push('\n');
            }
            Format::HumanReadable { is_coloured } => {
                return human_format::line(level, at, &message, &unformatted_fields, is_coloured);
            }
        }
        head
    }
}

/// Quotes a text as a JSON string, and also escapes the characters that are unsafe on a terminal.
pub(super) fn json(text: &str) -> String {
    let quoted = Value::from(text).to_string();
    if !quoted.contains(is_unsafe) {
        return quoted;
    }
    let escaped =
        |char: char| if is_unsafe(char) { format!("\\u{:04x}", u32::from(char)) } else { char.into() };
    quoted.chars().map(escaped).collect()
}

/// Characters that JSON allows unescaped, but that control a terminal, break a line or reverse the direction
/// of text.
fn is_unsafe(char: char) -> bool {
    matches!(char, '\u{7f}'..='\u{9f}' | '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Shortens a source path: `crates/member/server/src/run.rs` becomes `server/run.rs`. Paths of dependencies
/// are cut to their last two parts, as zap does.
fn short(file: &str) -> String {
    let parts: Vec<&str> = file.split(['/', '\\']).collect();
    let own = parts.iter().rposition(|part| *part == "crates").map(|at| &parts[at + 1..]);
    // Most crates are in `crates/LAYER/CRATE`, where the layer is a folder such as `member`. The layer is
    // omitted.
    let own = own.map(|own| if own.get(2) == Some(&"src") { &own[1..] } else { own });
    let kept: Vec<&str> = own.unwrap_or(&parts).iter().copied().filter(|part| *part != "src").collect();
    kept[if own.is_some() { 0 } else { kept.len().saturating_sub(2) }..].join("/")
}

/// Formats a time in UTC with microseconds: `2026-11-20T05:46:02.123456Z`. A time that is out of range
/// becomes the start of 1970.
pub(super) fn timestamp(at: SystemTime) -> String {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let second = i64::try_from(since.as_secs()).ok();
    let time = second.and_then(|second| DateTime::from_timestamp(second, since.subsec_nanos()));
    time.unwrap_or_default().to_rfc3339_opts(SecondsFormat::Micros, true)
}

/// Parses the `Debug` output of a `SystemTime`.
pub(super) fn time_of(text: &str) -> Option<SystemTime> {
    let (seconds, nanos) = text.strip_prefix("SystemTime { tv_sec: ")?.split_once(", tv_nsec: ")?;
    let seconds = seconds.parse().ok()?;
    let nanos = nanos.strip_suffix(" }")?.parse().ok()?;
    UNIX_EPOCH.checked_add(Duration::new(seconds, nanos))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(format: Format) -> Line {
        let at = UNIX_EPOCH + Duration::from_micros(1_795_153_562_123_456);
        Line::new(format, Level::Info, at, "crates/member/server/src/run.rs", 42)
    }

    #[test]
    fn a_json_line_has_zaps_keys_in_zaps_order() {
        let mut line = line(Format::Json);
        line.message("a \"quoted\"\nmessage");
        line.text("name", "default");
        line.field("args", serde_json::json!(["a", "b"]));
        line.field("count", 3.into());
        assert_eq!(
            line.end(),
            concat!(
                r#"{"level":"info","ts":"2026-11-20T05:46:02.123456Z","caller":"server/run.rs:42","#,
                r#""msg":"a \"quoted\"\nmessage","name":"default","args":["a","b"],"count":3}"#,
                "\n"
            )
        );
    }

    #[test]
    fn a_console_line_has_tabs_and_its_fields_last() {
        let mut with = line(Format::Console);
        with.message("started");
        with.text("name", "default");
        with.field("args", serde_json::json!(["a", "b"]));
        let expected = "2026-11-20T05:46:02.123456Z\tinfo\tserver/run.rs:42\tstarted\t\
                        {\"name\": \"default\", \"args\": [\"a\", \"b\"]}\n";
        assert_eq!(with.end(), expected);

        let mut bare = line(Format::Console);
        bare.message("two\nlines");
        assert_eq!(bare.end(), "2026-11-20T05:46:02.123456Z\tinfo\tserver/run.rs:42\ttwo\\nlines\n");
    }

    #[test]
    fn times_are_recognised_by_their_form() {
        let now = SystemTime::now();
        assert_eq!(time_of(&format!("{now:?}")), Some(now));
        assert_eq!(time_of("SystemTime { tv_sec: x, tv_nsec: 1 }"), None);
        assert_eq!(time_of("5ms"), None);
        let far = time_of("SystemTime { tv_sec: 9000000000000000000, tv_nsec: 0 }").map(timestamp);
        assert_eq!(far.as_deref(), Some("1970-01-01T00:00:00.000000Z"));
    }

    #[test]
    fn callers_name_the_crate() {
        assert_eq!(short("crates/disk/wal/src/segment/writer.rs"), "wal/segment/writer.rs");
        assert_eq!(short("/home/x/crates/cairn/src/main.rs"), "cairn/main.rs");
        assert_eq!(short("/registry/tonic-0.14.9/src/server.rs"), "tonic-0.14.9/server.rs");
    }

    #[test]
    fn own_crates_do_not_count_as_dependencies() {
        assert!(is_foreign("h2::codec::framed_read"));
        assert!(is_foreign("hyper"));
        assert!(!is_foreign("server::run"));
        assert!(!is_foreign("h2o"));
    }
}
