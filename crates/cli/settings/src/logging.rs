//! The level, format and outputs of the server log.

mod rules;

use crate::flags::Given;
use crate::invalid::Invalid;
use crate::note::Level;
pub use rules::Rules;

/// The output for systemd's journal.
pub const JOURNAL: &str = "systemd/journal";

/// The settings of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The lowest level that is written.
    pub level: Level,
    /// The format of lines. `None` selects the human-readable format on a terminal, and JSON otherwise.
    pub format: Option<Format>,
    /// The outputs: `stderr`, `stdout` and paths of files, or `systemd/journal` alone.
    pub outputs: Vec<String>,
    /// When to rotate the log file; None for never.
    pub rotation: Option<Rules>,
}

/// The format of lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A JSON object.
    Json,
    /// Columns separated by tabs, with the fields as JSON in the last one.
    Console,
    /// Short human-readable lines for a terminal.
    HumanReadable {
        /// Whether the lines may have colours.
        is_coloured: bool,
    },
}

impl Default for Options {
    /// The settings with which etcd logs before it has read its configuration.
    fn default() -> Options {
        Options { level: Level::Info, format: None, outputs: vec!["stderr".to_owned()], rotation: None }
    }
}

impl Options {
    /// Reads the flags.
    ///
    /// # Errors
    /// etcd's message for an unsupported setting.
    pub fn new(given: &Given) -> Result<Options, Invalid> {
        match given.text("logger").as_str() {
            "zap" => {}
            "capnslog" => return Err(Invalid::new(["logger"], "--logger=capnslog is removed in v3.5")),
            other => return Err(Invalid::new(["logger"], format!("unknown logger option {other:?}"))),
        }
        let mut outputs = given.words("log-outputs");
        if outputs.len() > 1 && outputs.iter().any(|output| output == "default") {
            return Err(Invalid::new(
                ["log-outputs"],
                "multi logoutput for \"default\" is not supported yet",
            ));
        }
        if outputs.is_empty() {
            outputs = vec!["default".to_owned()];
        }
        let rotation =
            match given.bool("enable-log-rotation") {
                true => Some(Rules::new(&outputs, &given.text("log-rotation-config-json")).map_err(
                    |message| Invalid::new(["log-rotation-config-json", "enable-log-rotation"], message),
                )?),
                false => None,
            };
        if outputs.len() > 1 && outputs.iter().any(|output| output == JOURNAL) {
            // etcd's message has the list in Go's format: quoted items, separated by spaces.
            let outputs = outputs.iter().map(|output| format!("{output:?}")).collect::<Vec<_>>().join(" ");
            return Err(Invalid::new(
                ["log-outputs"],
                format!(
                    "running with systemd/journal but other '--log-outputs' values ([{outputs}]) are configured with \
                 'default'; override 'default' value with something else"
                ),
            ));
        }
        if outputs == ["default"] {
            outputs = vec!["stderr".to_owned()];
        }
        // As in etcd, `/dev/null` replaces all other outputs.
        if outputs.iter().any(|output| output == "/dev/null") {
            outputs = vec!["/dev/null".to_owned()];
        }
        let level = Level::parse(&given.text("log-level")).map_err(Invalid::of("log-level"))?;
        let format = match given.text("log-format").as_str() {
            "json" | "" if !given.has("log-format") => None,
            "json" | "" => Some(Format::Json),
            "console" => Some(Format::Console),
            other => {
                return Err(Invalid::new(
                    ["log-format"],
                    format!("unknown log format: {other}, supported values json, console"),
                ));
            }
        };
        Ok(Options { level, format, outputs, rotation })
    }
}
