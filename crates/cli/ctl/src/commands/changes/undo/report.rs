//! What `undo` prints about its steps.

use go_compat::json_string;

use super::blockers::Blockers;
use crate::base::human;
use crate::base::output::Printer;
use crate::writing::plan::{Action, Step};

fn verb(action: Action) -> &'static str {
    match action {
        Action::PutBack => "put back",
        Action::Change => "change",
        Action::Delete => "delete",
        Action::Expired | Action::Terminating | Action::TooLarge => "leave out",
        Action::Lock
        | Action::Spared
        | Action::Leased
        | Action::MaybeMarked
        | Action::WrittenLater
        | Action::AlreadyDone => "leave as is",
    }
}

/// The remark on a step's line: the reason why its key is left alone, or a warning about a key that is
/// written.
fn reason(step: &Step, blockers: &Blockers) -> Option<String> {
    // A blocker is a reason why Kubernetes could not use the object that the step writes.
    if let Some(reason) = blockers.reason(&step.key).filter(|_| step.action.writes()) {
        return Some(reason);
    }
    Some(match step.action {
        Action::PutBack | Action::Change if step.loses_lease => "will never expire; may be a lock".to_owned(),
        Action::PutBack | Action::Change => {
            // `earlier` is set only if the step writes a version from before the object's mark. Otherwise the
            // step has no remark.
            format!("as at revision {}, before its deletion began", step.earlier?)
        }
        Action::Delete | Action::AlreadyDone => return None,
        Action::Spared => "Lease or Event".to_owned(),
        Action::Terminating => "was already being deleted".to_owned(),
        Action::MaybeMarked => "encrypted and changed; may be marked for deletion".to_owned(),
        Action::Lock => "lock or election".to_owned(),
        Action::Leased => "has or had a live lease; may be a lock".to_owned(),
        Action::Expired => {
            format!(
                "its lease {:016x} is gone; may be a lock",
                step.wanted.as_ref().map_or(0, |to_restore| to_restore.lease)
            )
        }
        Action::WrittenLater => "written later".to_owned(),
        Action::TooLarge => "too large for a transaction".to_owned(),
    })
}

/// Prints the line of a step.
pub(super) fn plain(step: &Step, blockers: &Blockers, out: &mut Printer) {
    write!(out, "{:<11}  ", verb(step.action));
    human::print_key(&step.key, out);
    reason(step, blockers).inspect(|why| write!(out, "  ({why})"));
    out.end_line();
}

/// Prints the JSON line of a step. `common` has the fields that all lines share.
pub(super) fn json(step: &Step, blockers: &Blockers, common: &str, out: &mut Printer) {
    out.text("{\"action\":\"").text(verb(step.action)).text("\",\"key\":").base64(&step.key);
    reason(step, blockers).inspect(|why| write!(out, ",\"reason\":{}", json_string(why)));
    out.text(",").text(common).text("}").end_line();
}

fn count(steps: &[Step], action: Action) -> usize {
    steps.iter().filter(|step| step.action == action).count()
}

/// Summarizes how many keys are written, or would be, and how many are left alone.
pub(super) fn summary(steps: &[Step], to: i64, is_written: bool) -> String {
    let [back, changed, deleted] =
        [Action::PutBack, Action::Change, Action::Delete].map(|action| count(steps, action));
    let mut text = match (back + changed + deleted, is_written) {
        (0, _) if shortfall(steps, 0).is_some() => format!("To revision {to}: no key can be put back.\n"),
        (0, _) => format!("Nothing to undo: no key needs to be written to return to revision {to}.\n"),
        (_, true) => format!("To revision {to}: {back} put back, {changed} changed, {deleted} deleted.\n"),
        (_, false) => format!(
            "To revision {to}: {back} would be put back, {changed} changed, {deleted} deleted. Nothing is \
             written yet.\n"
        ),
    };
    if let unleased @ 1.. = steps.iter().filter(|step| step.action.writes() && step.loses_lease).count() {
        let keys = human::count(unleased, "key", "keys");
        text += &format!(
            "{keys} that had a lease will never expire. Any lock among them stays locked until you delete \
             its key.\n"
        );
    }
    if let done @ 1.. = count(steps, Action::AlreadyDone) {
        text += &format!("{} already undone.\n", human::count(done, "key was", "keys were"));
    }
    if let locks @ 1.. = count(steps, Action::Lock) {
        let locks = human::count(locks, "key of a lock or election is", "keys of locks and elections are");
        text += &format!("{locks} left alone; to undo such a key, add --overwrite KEY.\n");
    }
    if let spared @ 1.. = count(steps, Action::Spared) {
        let spared = human::count(spared, "Lease or Event is", "Leases and Events are");
        text +=
            &format!("{spared} left alone; to undo Kubernetes Leases or Events, select them with --kind.\n");
    }
    text
}

/// Describes the selected keys that are not undone, and what to do about them. Returns `None` if there are
/// none.
pub(super) fn shortfall(steps: &[Step], seen: i64) -> Option<String> {
    let later =
        format!("written after revision {seen} and left as is (to undo such a key too, add --overwrite KEY)");
    let kinds = [
        (
            Action::Expired,
            ["key is", "keys are"],
            "left out because the lease is gone (--without-lease restores such keys permanently, so a lock \
             would never be released)",
        ),
        (
            Action::Leased,
            ["key with a live lease is", "keys with live leases are"],
            "left as is, because clients use such keys as locks (add --include-leased to undo all of them, \
             or --overwrite KEY for one)",
        ),
        (
            Action::Terminating,
            ["object is", "objects are"],
            "left out because the version to restore is marked for deletion, so Kubernetes would delete it \
             again (choose an earlier --to; --overwrite KEY writes it with its deletionTimestamp)",
        ),
        (
            Action::MaybeMarked,
            ["encrypted object has", "encrypted objects have"],
            "changed and may be marked for deletion (if kubectl shows a deletionTimestamp on such an object, \
             add --overwrite KEY)",
        ),
        (Action::WrittenLater, ["key was", "keys were"], &later),
        (
            Action::TooLarge,
            ["key is", "keys are"],
            "too large for a transaction (--overwrite KEY writes such a key without checking for later \
             writes; if that fails too, raise --max-request-bytes)",
        ),
    ];
    let part = |(action, [one, many], what): (Action, [&str; 2], &str)| match count(steps, action) {
        0 => None,
        number => Some(format!("{} {what}", human::count(number, one, many))),
    };
    let parts: Vec<String> = kinds.into_iter().filter_map(part).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}
