//! Decides what `undo` does to each key. `import` uses the same steps and actions. Nothing here sends a
//! request.

use std::collections::BTreeSet;

use api::cairnpb::Difference;
use api::mvccpb::KeyValue;
use api::tenants::is_compaction_counter;
use api::undo::is_lock;
use bytes::Bytes;
use prost::Message as _;

use crate::connection::differences::{self, is_same};

/// What happens to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The key is missing, and is created again.
    PutBack,
    /// The key exists, and gets the wanted value.
    Change,
    /// The key exists now, but not in the wanted state, and is deleted.
    Delete,
    /// Skipped: the key belongs to a lock or an election. Deleting it would let in a second holder, and
    /// putting it back would block the lock.
    Lock,
    /// Skipped: the key is a Kubernetes Lease or Event. Their writers keep them current, and an old Lease can
    /// give an election two leaders.
    Spared,
    /// Skipped: the wanted version is a Kubernetes object that was already being deleted, and no earlier
    /// version is left.
    Terminating,
    /// Skipped: the key holds an encrypted Kubernetes object that has changed, either by an ordinary update
    /// or by a mark for deletion. Encryption hides which of the two it was.
    MaybeMarked,
    /// Skipped: the key has a live lease, or would get one. Some clients build locks and elections from such
    /// keys, under any name.
    Leased,
    /// Skipped: the key's lease is gone, so the restored key would never expire.
    Expired,
    /// Skipped: the key was written after revision `seen`.
    WrittenLater,
    /// The key was written after revision `seen`, and already has the wanted state, probably from an
    /// interrupted run.
    AlreadyDone,
    /// Skipped: the transaction that compares and writes the key is larger than the members accept.
    TooLarge,
}

impl Action {
    pub(crate) fn writes(self) -> bool {
        matches!(self, Action::PutBack | Action::Change | Action::Delete)
    }
}

/// The planned action for one key that differs from its wanted state.
pub(crate) struct Step {
    pub(crate) key: Bytes,
    pub(crate) action: Action,
    /// The version to restore; `None` if the key did not exist, and is to be deleted.
    pub(crate) wanted: Option<KeyValue>,
    /// The key's `mod_revision` when the plan was made; 0 if it did not exist then.
    pub(crate) seen: i64,
    /// The bytes that the write adds to the size of the key's tenants.
    pub(crate) growth: i64,
    /// The size of the version that the write replaces, which watchers may request as `prev_kv`.
    pub(crate) replaced: u32,
    /// Whether the key is written without the lease that it has or had.
    pub(crate) loses_lease: bool,
    /// Whether the key was deleted after the wanted version, even if it has been created again.
    pub(crate) revives: bool,
    /// Set if the wanted version was a Kubernetes object that was already being deleted, so that `wanted` got
    /// the value from before the deletion began. It is the revision of that earlier value.
    pub(crate) earlier: Option<i64>,
    /// The step's place in the order of writing. Lower stages are written first, and no request has steps of
    /// two stages.
    pub(crate) stage: usize,
}

impl Step {
    pub(crate) fn new(key: Bytes, action: Action, wanted: Option<KeyValue>, seen: i64) -> Step {
        Step {
            key,
            action,
            wanted,
            seen,
            growth: 0,
            replaced: 0,
            loses_lease: false,
            revives: false,
            earlier: None,
            stage: 0,
        }
    }

    /// Whether `found`, the key's present version, already equals the wanted state.
    pub(crate) fn is_reached_by(&self, found: Option<&KeyValue>) -> bool {
        match (found, &self.wanted) {
            (Some(found), Some(wanted)) => is_same(found, wanted),
            (found, wanted) => found.is_none() && wanted.is_none(),
        }
    }

    /// Cancels the write, because the key has changed to `found` since the plan was made.
    pub(crate) fn mark_written_later(&mut self, found: Option<&KeyValue>) {
        self.action = if self.is_reached_by(found) { Action::AlreadyDone } else { Action::WrittenLater };
    }
}

/// The flags and the leases that decide the action for a key.
#[derive(Default)]
pub(crate) struct Rules {
    /// The leases that exist.
    pub(crate) leases: BTreeSet<i64>,
    /// `--without-lease`: a key whose lease is gone is restored without a lease, instead of being skipped.
    pub(crate) without_lease: bool,
    /// `--include-leased`: keys with a live lease are written too.
    pub(crate) include_leased: bool,
    /// The keys that `--overwrite` names. They are written even if they belong to a lock or have a live
    /// lease.
    pub(crate) named: BTreeSet<Bytes>,
    /// Whether the undo is for a single key (`--exact`). If that is a lock's key, of the form `NAME/LEASE`,
    /// it may be written: `log` never prints an undo command for a lock, so the user has chosen the key
    /// deliberately. Other keys with a lease stay protected, because for those `log` prints commands with
    /// `--exact`, which a user may merely paste.
    pub(crate) is_exact: bool,
}

impl Rules {
    /// Plans the step for one key. An undo compares backwards in time: `difference.before` is the current
    /// version, at revision `seen`, and `difference.after` is the wanted version. Returns `None` if only
    /// their revisions differ. Also returns `None` for Kubernetes' compaction counter, because an API server
    /// panics if that key vanishes.
    pub(crate) fn step(&self, difference: Difference) -> Option<Step> {
        let Difference { before: now, after: mut wanted } = difference;
        let key =
            now.as_ref().or(wanted.as_ref()).filter(|pair| !is_compaction_counter(&pair.key))?.key.clone();
        let [current_lease, wanted_lease] =
            [&now, &wanted].map(|pair| pair.as_ref().map_or(0, |pair| pair.lease));
        let is_lease_gone = wanted_lease != 0 && !self.leases.contains(&wanted_lease);
        if let Some(wanted) = wanted.as_mut().filter(|_| is_lease_gone && self.without_lease) {
            wanted.lease = 0;
        }
        let is_lock = is_lock(&key, current_lease) || is_lock(&key, wanted_lease);
        let is_protected = !(self.named.contains(&key) || self.is_exact && is_lock);
        let is_leased = self.leases.contains(&current_lease) || self.leases.contains(&wanted_lease);
        let action = match (&now, &wanted) {
            (Some(now), Some(wanted)) if is_same(now, wanted) => return None,
            _ if is_protected && is_lock => Action::Lock,
            _ if is_protected && is_leased && !self.include_leased => Action::Leased,
            _ if is_lease_gone && !self.without_lease => Action::Expired,
            (None, _) => Action::PutBack,
            (Some(_), Some(_)) => Action::Change,
            (Some(_), None) => Action::Delete,
        };
        let [created, wanted_created] =
            [&now, &wanted].map(|pair| pair.as_ref().map(|pair| pair.create_revision));
        let [size, wanted_size] =
            [&now, &wanted].map(|pair| pair.as_ref().map_or(0, KeyValue::encoded_len) as i64);
        let step = Step::new(key, action, wanted, now.map_or(0, |now| now.mod_revision));
        Some(Step {
            growth: wanted_size - size,
            replaced: size as u32,
            loses_lease: is_lease_gone && self.without_lease,
            revives: created != wanted_created,
            ..step
        })
    }

    /// Applies the rules again after a lease has expired.
    pub(crate) fn expire(&self, steps: &mut [Step]) {
        for step in steps.iter_mut().filter(|step| step.action.writes()) {
            let is_lease_gone =
                |wanted: &&mut KeyValue| wanted.lease != 0 && !self.leases.contains(&wanted.lease);
            match step.wanted.as_mut().filter(is_lease_gone) {
                Some(wanted) if self.without_lease => (wanted.lease, step.loses_lease) = (0, true),
                Some(_) => step.action = Action::Expired,
                None => {}
            }
        }
    }
}

/// The index of the step for the key of `difference`. `steps` must be sorted by key.
pub(crate) fn position(steps: &[Step], difference: &Difference) -> Option<usize> {
    let key = differences::key(difference)?;
    steps.binary_search_by(|step| step.key.cmp(key)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lease 7 and lease 9 exist, and lease 8 is gone.
    fn action(
        key: &'static str,
        now: Option<(&'static str, i64)>,
        was: Option<(&'static str, i64)>,
        flag: &str,
    ) -> Option<Action> {
        let pair = |(value, lease): (&'static str, i64)| KeyValue {
            key: key.into(),
            value: value.into(),
            lease,
            ..KeyValue::default()
        };
        let rules = Rules {
            leases: BTreeSet::from([7, 9]),
            without_lease: flag.contains("without-lease"),
            include_leased: flag.contains("include-leased"),
            is_exact: flag.contains("exact"),
            named: flag.contains("named").then(|| key.into()).into_iter().collect(),
        };
        rules.step(Difference { before: now.map(pair), after: was.map(pair) }).map(|step| step.action)
    }

    #[test]
    fn each_difference_has_its_action() {
        for (now, was, flag, expected) in [
            (None, Some(("a", 0)), "", Some(Action::PutBack)),
            (None, Some(("a", 7)), "include-leased", Some(Action::PutBack)),
            (Some(("b", 0)), Some(("a", 0)), "", Some(Action::Change)),
            (Some(("a", 7)), Some(("a", 7)), "", None),
            (Some(("b", 0)), None, "", Some(Action::Delete)),
            (None, Some(("a", 8)), "", Some(Action::Expired)),
            (None, Some(("a", 8)), "without-lease", Some(Action::PutBack)),
            (Some(("a", 0)), Some(("a", 8)), "without-lease", None),
            (Some(("a", 7)), None, "", Some(Action::Leased)),
            (Some(("b", 7)), Some(("a", 9)), "", Some(Action::Leased)),
            (Some(("b", 7)), Some(("a", 8)), "without-lease", Some(Action::Leased)),
            (Some(("a", 7)), Some(("a", 0)), "include-leased", Some(Action::Change)),
            (Some(("a", 7)), None, "named", Some(Action::Delete)),
            (Some(("a", 7)), None, "exact", Some(Action::Leased)),
        ] {
            assert_eq!(action("k", now, was, flag), expected, "{now:?} to {was:?} with {flag:?}");
        }
    }

    /// Any key with a live lease can be a lock that is taken by a put if the key is absent.
    #[test]
    fn keys_with_live_leases_are_written_only_with_a_flag() {
        let states = |value| [None, Some((value, 0)), Some((value, 7)), Some((value, 8)), Some((value, 9))];
        let is_live = |state: Option<(&str, i64)>| matches!(state, Some((_, 7 | 9)));
        for (now, was) in states("new").into_iter().flat_map(|now| states("old").map(|was| (now, was))) {
            if is_live(now) || is_live(was) {
                for flag in ["", "exact", "without-lease", "exact without-lease"] {
                    assert_eq!(action("k", now, was, flag), Some(Action::Leased), "{now:?} {was:?} {flag}");
                }
                for flag in ["named without-lease", "include-leased without-lease"] {
                    assert!(action("k", now, was, flag).is_some_and(Action::writes));
                }
            }
        }
    }

    #[test]
    fn a_lock_key_is_written_only_if_it_is_named() {
        for (key, lease) in [("lock/7", 7), ("lock/8", 8)] {
            let old = Some(("old", lease));
            let new = Some(("new", lease));
            for (now, was) in [(new, None), (None, old), (new, old)] {
                for flag in ["", "without-lease", "include-leased", "without-lease include-leased"] {
                    assert_eq!(
                        action(key, now, was, flag),
                        Some(Action::Lock),
                        "{now:?} to {was:?} with {flag:?}"
                    );
                }
                for flag in ["named without-lease", "exact without-lease"] {
                    assert!(action(key, now, was, flag).is_some_and(Action::writes));
                }
            }
        }
        assert_eq!(action("order/7", Some(("a", 0)), None, ""), Some(Action::Delete));
    }
}
