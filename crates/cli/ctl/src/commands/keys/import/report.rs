//! What `import` prints about its keys.
//!
//! The actions are shared with `undo`. In an import, `PutBack` creates a key, `AlreadyDone` means that a key
//! needs no change, `Expired` skips a key that had a lease in the imported file, and `Spared` skips
//! Kubernetes' compaction counter.

use super::Decision;
use crate::base::human;
use crate::base::output::Printer;
use crate::writing::plan::Action;

/// The actions that skip a key of the file although the user can get that key imported. Each row has the
/// action, the reason, and the advice on how to import such keys.
const SHORTFALLS: [(Action, &str, &str); 4] = [
    (
        Action::Expired,
        "had a lease",
        "add --ttl to grant a new lease, or --without-lease to make such keys permanent",
    ),
    (
        Action::Leased,
        "in use with a live lease",
        "add --include-leased to change such keys too, and also --without-lease to remove a lease that they \
         lack in the file",
    ),
    (Action::WrittenLater, "changed after the plan was made", "import again to overwrite such keys"),
    (Action::TooLarge, "too large for a transaction", "raise --max-request-bytes"),
];

/// Prints the line of a key.
pub(super) fn line(key: &[u8], action: Action, is_json: bool, out: &mut Printer) {
    let (verb, reason) = match action {
        Action::PutBack => ("create", None),
        Action::Change => ("change", None),
        Action::Lock => ("leave out", Some("lock or election")),
        Action::Spared => ("leave out", Some("Kubernetes' compaction counter")),
        _ => ("leave out", SHORTFALLS.iter().find(|row| row.0 == action).map(|row| row.1)),
    };
    if is_json {
        out.text("{\"action\":\"").text(verb).text("\",\"key\":").base64(key);
        reason.inspect(|why| write!(out, ",\"reason\":\"{why}\""));
        return out.text("}").end_line();
    }
    write!(out, "{verb:<9}  ");
    human::print_key(key, out);
    reason.inspect(|why| write!(out, "  ({why})"));
    out.end_line();
}

pub(super) fn count(decisions: &[Decision], action: Action) -> usize {
    decisions.iter().filter(|decision| decision.action == action).count()
}

/// The line that counts the created, changed and unchanged keys. Unless `is_written`, it says what would be
/// done.
pub(super) fn summary(decisions: &[Decision], is_written: bool) -> String {
    let [created, changed, same] = [Action::PutBack, Action::Change, Action::AlreadyDone]
        .map(|action| human::number(count(decisions, action) as i64));
    let mood = if is_written { "" } else { "would be " };
    format!("{created} {mood}created, {changed} {mood}changed, {same} unchanged.\n")
}

/// Describes the keys that are skipped by one of the [`SHORTFALLS`]. Returns `None` if there are none.
pub(super) fn shortfall(decisions: &[Decision]) -> Option<String> {
    let part = |(action, why, advice): (Action, &str, &str)| match count(decisions, action) {
        0 => None,
        keys => Some(format!("{} {why} ({advice})", human::count(keys, "key", "keys"))),
    };
    let parts: Vec<String> = SHORTFALLS.into_iter().filter_map(part).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}
