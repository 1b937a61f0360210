//! Flags of etcd 3.4 to 3.6 that 3.7 has renamed or removed. Cairn still accepts them, with a warning.

use super::{Flag, Given, Kind, Value, find};
use crate::config::gates;
use crate::note::{Level, Note};

/// What etcd 3.7 has in place of a removed flag.
#[derive(Clone, Copy)]
pub(crate) enum Retired {
    /// A flag with another name.
    Renamed(&'static Flag),
    /// A feature gate.
    Gate(&'static str),
    /// `--log-level=debug`, which replaces the removed flag `--debug`.
    Debug,
    /// The feature was removed without a replacement. The first field is the kind of the flag's value. The
    /// second is the only accepted value, which leaves the feature off; it is `None` if every value is
    /// accepted.
    Gone(Kind, Option<&'static str>),
}

/// The removed flags that have become feature gates, each with its gate.
const GATES: [(&str, &str); 6] = [
    ("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    ("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    ("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    ("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    ("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
    ("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
];

/// The flags that were removed without a replacement, with the fields of [`Retired::Gone`].
const GONE: [(&str, Kind, Option<&str>); 10] = [
    ("enable-v2", Kind::Bool, Some("false")),
    ("experimental-enable-v2v3", Kind::Text, Some("")),
    ("log-package-levels", Kind::Text, None),
    ("next-cluster-version-compatible", Kind::Bool, None),
    ("proxy", Kind::Text, Some("off")),
    ("proxy-dial-timeout", Kind::Text, None),
    ("proxy-failure-wait", Kind::Text, None),
    ("proxy-read-timeout", Kind::Text, None),
    ("proxy-refresh-interval", Kind::Text, None),
    ("proxy-write-timeout", Kind::Text, None),
];

impl Retired {
    /// Finds a removed flag by its name.
    pub(crate) fn find(name: &str) -> Option<Retired> {
        let gate = GATES.iter().find(|(old, _)| *old == name).map(|(_, gate)| Retired::Gate(gate));
        let gone =
            || GONE.iter().find(|(old, ..)| *old == name).map(|(_, kind, only)| Retired::Gone(*kind, *only));
        let renamed = || {
            let replacement =
                if name == "log-output" { "log-outputs" } else { name.strip_prefix("experimental-")? };
            // This `find` looks up the table of all flags. `is_gone` is true for a flag in that table that
            // etcd rejects.
            find(replacement).filter(|flag| !flag.is_gone()).map(Retired::Renamed)
        };
        let debug = || (name == "debug").then_some(Retired::Debug);
        gate.or_else(gone).or_else(renamed).or_else(debug)
    }

    /// The kind of the removed flag's value.
    pub(crate) fn kind(self) -> Kind {
        match self {
            Retired::Renamed(flag) => flag.kind,
            Retired::Gate(_) | Retired::Debug => Kind::Bool,
            Retired::Gone(kind, _) => kind,
        }
    }

    /// The flag that replaces the removed one.
    pub(crate) fn flag(self) -> Option<&'static Flag> {
        match self {
            Retired::Renamed(flag) => Some(flag),
            Retired::Gate(_) => find("feature-gates"),
            Retired::Debug => find("log-level"),
            Retired::Gone(..) => None,
        }
    }

    /// True if the replacement was given too.
    pub(crate) fn is_given(self, given: &Given) -> bool {
        match self {
            Retired::Gate(gate) => gates::parse(&given.text("feature-gates"))
                .is_ok_and(|switched| switched.iter().any(|(other, _)| *other == gate)),
            _ => self.flag().is_some_and(|flag| given.has(flag.name)),
        }
    }

    /// True if `value` requests a removed feature.
    pub(crate) fn requests_removed_feature(self, value: &str) -> bool {
        matches!(self, Retired::Gone(_, Some(only)) if only != value)
    }

    /// Translates `value` of the removed flag, and sets the replacing flag in `given`.
    ///
    /// # Errors
    /// What is wrong with the value.
    pub(crate) fn set(self, given: &mut Given, value: &str) -> Result<(), String> {
        let value = match (self, self.kind().parse(value)?) {
            (Retired::Gate(gate), Value::Bool(on)) => Value::Text(format!("{gate}={on}")),
            (Retired::Debug, Value::Bool(true)) => Value::Text("debug".to_owned()),
            (Retired::Renamed(_), value) => value,
            _ => return Ok(()),
        };
        if let Some(flag) = self.flag() {
            given.set(flag, value);
        }
        Ok(())
    }

    /// The warning about the flag, which was given as `name`.
    pub(crate) fn note(self, name: &str) -> Note {
        let replacement = match self {
            Retired::Renamed(flag) => format!("Cairn treats it as --{}", flag.name),
            Retired::Gate(gate) => format!("Cairn treats it as the feature gate {gate}"),
            Retired::Debug => "Cairn treats the value true as --log-level=debug".to_owned(),
            Retired::Gone(..) => "it has no effect".to_owned(),
        };
        Note::new(Level::Warn, &format!("{name} does not exist in etcd 3.7; {replacement}"))
    }
}

/// etcd's warning for a flag that version 3.8 will remove.
pub(crate) fn deprecation(name: &str) -> Option<&'static str> {
    match name {
        "max-snapshots" => Some("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
        "v2-deprecation" => Some(
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, \
             ignoring user input.",
        ),
        _ => None,
    }
}
