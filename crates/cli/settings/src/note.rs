//! Log messages as values, which are written once the log is started. The configuration decides where and how
//! to log, but reading the configuration already produces messages.

use std::panic::Location;

use serde_json::Value;

/// Log levels, lowest first, with the names of zap, etcd's logging library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Details for debugging.
    Debug,
    /// Normal operation.
    Info,
    /// Unusual, but no error.
    Warn,
    /// An operation failed.
    Error,
    /// A bug.
    Panic,
    /// The process exits.
    Fatal,
}

impl Level {
    /// The name in log lines.
    pub fn name(self) -> &'static str {
        match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Panic => "panic",
            Level::Fatal => "fatal",
        }
    }

    /// Parses `--log-level`. An empty text means info.
    ///
    /// # Errors
    /// zap's message.
    pub fn parse(text: &str) -> Result<Level, String> {
        match text.to_ascii_lowercase().as_str() {
            "debug" => Ok(Level::Debug),
            "info" | "" => Ok(Level::Info),
            "warn" => Ok(Level::Warn),
            "error" => Ok(Level::Error),
            "dpanic" | "panic" => Ok(Level::Panic),
            "fatal" => Ok(Level::Fatal),
            _ => Err(format!("unrecognized level: {text:?}")),
        }
    }
}

/// A log message.
#[derive(Clone, Debug)]
pub struct Note {
    /// The log level.
    pub level: Level,
    /// The text.
    pub message: String,
    /// The fields, in order.
    pub fields: Vec<(&'static str, Value)>,
    /// The source location.
    pub at: &'static Location<'static>,
    /// Set if the message is about a variable or key that is ignored.
    pub ignored: Option<Ignored>,
}

/// A variable, or a key of the configuration file, that has no effect.
#[derive(Clone, Debug)]
pub struct Ignored {
    /// The name of the variable or key.
    pub setting: String,
    /// Why it has no effect; `None` if the name is unknown.
    pub reason: Option<&'static str>,
}

impl Note {
    /// A message without fields.
    #[track_caller]
    pub fn new(level: Level, message: &str) -> Note {
        Note { level, message: message.to_owned(), fields: Vec::new(), at: Location::caller(), ignored: None }
    }

    /// Adds a field.
    pub fn with(mut self, name: &'static str, value: impl Into<Value>) -> Note {
        self.fields.push((name, value.into()));
        self
    }

    /// Adds a field with text.
    pub fn text(self, name: &'static str, value: &str) -> Note {
        self.with(name, value)
    }
}
