//! Remembers what the process waits for, for `/readyz`, `cairn status` and `systemctl status` before it serves.
//!
//! That is the last event whose message begins with `waiting`, with its field `reason` or `error`,
//! whatever `--log-level` is. So a wait that is logged needs no other report.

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

pub(super) fn observe(event: &Event<'_>) {
    let mut wait = Wait(None);
    event.record(&mut wait);
    if let Some(text) = &wait.0 {
        crate::systemd::waiting(text);
        *LAST.lock().unwrap_or_else(PoisonError::into_inner) = wait.0;
    }
}

/// The text of an event that reports a wait. The message is the first field.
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
