//! Log lines in the format of etcd's client: JSON on standard error.

use chrono::{SecondsFormat, Utc};
use go_compat::json_string;

/// The value of a field.
#[derive(Clone, Copy)]
pub(crate) enum Field<'a> {
    /// A string.
    Text(&'a str),
    /// A number.
    Number(u64),
}

/// Logs a warning.
pub(crate) fn warn(logger: &str, message: &str, fields: &[(&str, Field<'_>)]) {
    write("warn", logger, message, fields);
}

/// Logs an event.
pub(crate) fn info(message: &str, fields: &[(&str, Field<'_>)]) {
    write("info", "", message, fields);
}

/// Writes a line.
pub(crate) fn write(level: &str, logger: &str, message: &str, fields: &[(&str, Field<'_>)]) {
    let time = Utc::now().to_rfc3339_opts(SecondsFormat::Micros, true);
    let mut line = format!("{{\"level\":\"{level}\",\"ts\":\"{time}\"");
    if !logger.is_empty() {
        line += &format!(",\"logger\":{}", json_string(logger));
    }
    line += &format!(",\"msg\":{}", json_string(message));
    for (name, value) in fields {
        let value = match value {
            Field::Text(text) => json_string(text),
            Field::Number(number) => number.to_string(),
        };
        line += &format!(",{}:{value}", json_string(name));
    }
    eprintln!("{line}}}");
}
