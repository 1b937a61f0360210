//! The flags that select the cluster, the state or the keys that one of Cairn's own commands works on.
//!
//! The flag parser treats an empty value like a flag that was left out, and keeps only the last value of a
//! repeated flag. With a selecting flag, a command would then silently work on other keys than intended, so
//! both cases are refused.

use go_compat::flags::Flags;

use super::failure::Failure;

/// The flags that must not be empty. An empty value usually comes from an unset shell variable.
const NEVER_EMPTY: [&str; 19] = [
    "at",
    "backup-cluster",
    "backup-url",
    "cluster",
    "crd",
    "exclude",
    "from",
    "keep",
    "kind",
    "namespace",
    "only",
    "plan",
    "seen",
    "since",
    "tenant",
    "timeline",
    "to",
    "until",
    "written",
];

/// The flags that accept only one value. A user may try to repeat them, because similar flags (`--kind` and
/// `--exclude`) can be repeated.
const SINGLE: [&str; 3] = ["crd", "namespace", "tenant"];

/// Refuses a selecting flag that is empty, or that has several values although only one would count.
pub(crate) fn check(flags: &Flags) -> Result<(), Failure> {
    if let Some(flag) = NEVER_EMPTY.into_iter().find(|flag| flags.each(flag).contains(&"")) {
        return Err(Failure::args(format!("--{flag} is empty: give it a value, or leave it out")));
    }
    // `each` returns all values of a repeated flag, and `text` only the last one.
    let has_several = |flag: &&str| flags.each(flag).iter().any(|value| *value != flags.text(flag));
    match SINGLE.into_iter().find(has_several) {
        Some(flag) => {
            Err(Failure::args(format!("--{flag} accepts one name: run the command once for each name")))
        }
        None => Ok(()),
    }
}
