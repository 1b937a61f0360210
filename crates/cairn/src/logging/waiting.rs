//! Remembers what the process is waiting for before it serves. `/readyz`, `cairn status` and
//! `systemctl status` report it.
//!
//! The reason is the last log event whose message begins with `waiting`, with the event's field `reason` or
//! `error`. Events count regardless of `--log-level`. So code that logs a wait need not report it in any
//! other way.

use std::fmt::Debug;
use std::sync::{Mutex, PoisonError};

use tracing::Event;
use tracing::field::{Field, Visit};

static LAST: Mutex<Option<String>> = Mutex::new(None);

/// Why the process does not serve yet.
pub(crate) fn reason() -> String {
    let last = LAST.lock().unwrap_or_else(PoisonError::into_inner).clone();
    last.unwrap_or_else(|| "starting".to_owned())
}

/// If `event` reports a wait, remembers its text and sends it to systemd.
pub(super) fn observe(event: &Event<'_>) {
    let mut wait = Wait(None);
    event.record(&mut wait);
    if let Some(text) = &wait.0 {
        crate::systemd::waiting(text);
        *LAST.lock().unwrap_or_else(PoisonError::into_inner) = wait.0;
    }
}

/// Collects the text of an event, if the event reports a wait. This relies on `tracing` visiting the message
/// before the other fields.
struct Wait(Option<String>);

impl Visit for Wait {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match (field.name(), &mut self.0) {
            ("message", text) => {
                *text = Some(format!("{value:?}")).filter(|text| text.starts_with("waiting "))
            }
            ("reason" | "error", Some(text)) => *text += &format!(": {value:?}"),
            _ => {}
        }
    }
}
