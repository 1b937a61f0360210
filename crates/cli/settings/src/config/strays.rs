//! Ignores variables and configuration keys that have the name of one of Cairn's own flags only by
//! coincidence.
//!
//! etcd ignores those names, so start scripts use variables such as `ETCD_CLUSTER_SIZE` for their own
//! purposes. If such a setting cannot have any effect in Cairn, it is dropped with a warning instead of
//! preventing the start. On the command line it is still an error, as it is in etcd.

use crate::flags::{self, FLAGS, Given, Value};
use crate::note::{Ignored, Level, Note};

/// The environment without the variables that cannot have any effect. They are dropped before their values
/// are parsed, so an invalid value causes no error.
pub(super) fn without_variables(
    env: &[(String, String)],
    given: &Given,
    notes: &mut Vec<Note>,
) -> Vec<(String, String)> {
    let of_variable = |flag: &str| {
        let variable = flags::variable(flag);
        let found = env.iter().find(|(name, value)| *name == variable && !value.is_empty());
        found.map(|(_, value)| value.clone())
    };
    let setting = |flag: &str| text(given, flag).or_else(|| of_variable(flag));
    let mut kept = env.to_vec();
    for flag in FLAGS.iter().filter(|flag| of_variable(flag.name).is_some()) {
        if let Some(reason) = reason(flag.name, &setting) {
            let variable = flag.variable();
            kept.retain(|(name, _)| *name != variable);
            notes.push(warning(&variable, reason));
        }
    }
    kept
}

/// Removes the keys that cannot have any effect from the settings of a configuration file.
pub(super) fn remove_keys(given: &mut Given, notes: &mut Vec<Note>) {
    let all = given.clone();
    for name in all.names() {
        if let Some(reason) = reason(name, &|flag| text(&all, flag)) {
            given.remove(name);
            notes.push(warning(name, reason));
        }
    }
}

/// The warning about a variable or key.
fn warning(name: &str, reason: &'static str) -> Note {
    let note = Note::new(Level::Warn, "ignoring a setting that has no effect");
    let ignored = Some(Ignored { setting: name.to_owned(), reason: Some(reason) });
    Note { ignored, ..note.text("setting", name).text("reason", reason) }
}

/// Why `flag` cannot have any effect, or `None` if it can. `setting` returns the values of the flags that are
/// set.
fn reason(flag: &str, setting: &dyn Fn(&str) -> Option<String>) -> Option<&'static str> {
    let is_set = |flag: &str| setting(flag).is_some();
    // A `join` with several hosts, or with a cluster size of 1, names all initial members. Such a value is
    // meant for Cairn, and ignoring it could create a second cluster.
    let is_list = setting("join").is_some_and(|join| join.contains(','));
    let is_complete = is_list || setting("cluster-size").is_some_and(|size| size == "1");
    let has_members = ["initial-cluster", "discovery-srv", "discovery-endpoints"].into_iter().any(is_set);
    let joins = is_set("join") && (is_complete || !has_members);
    match flag {
        "join" if is_set("join") && !joins => {
            Some("the members are already set by --initial-cluster or discovery")
        }
        "cluster-size" if !joins => Some("--join is not used"),
        "access-log-level" if !is_set("access-log") => Some("--access-log is not given"),
        "backup-url" => None,
        _ if flag.starts_with("backup-") && !is_set("backup-url") => {
            Some("--backup-url is not given, so Cairn writes no backups")
        }
        _ => None,
    }
}

/// The value of a text, list or number flag as text; `None` if the flag has its default or is empty.
fn text(given: &Given, name: &str) -> Option<String> {
    let flag = given.changed().find(|flag| flag.name == name)?;
    match given.value(flag) {
        Value::Text(text) if !text.is_empty() => Some(text),
        Value::Number(number) => Some(number.to_string()),
        Value::Words(words) => Some(words.join(",")),
        _ => None,
    }
}
