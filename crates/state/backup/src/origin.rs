//! The digest that identifies a restored state, and the amount by which a restore raises its revision.

use apply::Shared;

use crate::manifest::digest;
use crate::planted::{Fault, is_planted};

/// Identifies a state by its revisions, keys, leases, users and alarms. The digest does not depend on the
/// file or the route that the state came from. Members compare their digests, and may have been restored by
/// different releases of Cairn, so the computation must never change.
///
/// # Errors
/// The store cannot be read.
pub fn state_digest(state: &Shared) -> Result<String, mvcc::ReadError> {
    // Each row has the checksum of its value, so the values need not be read again.
    let keys = state.store.hash_kv_with(0, backend::LongValues::Unread)?;
    let (leases, alarms) = (state.lessor.lock().stored(), state.alarms.get());
    let mut numbers =
        vec![keys.hash.into(), keys.revision, keys.compact_revision, state.auth.revision().cast_signed()];
    numbers.extend([state.auth.is_enabled(), alarms.no_space(), alarms.corrupt()].map(i64::from));
    numbers.extend(leases.iter().flat_map(|lease| [lease.id.0, lease.ttl]));
    if is_planted(Fault::IgnoresRestoredState) {
        numbers.clear();
    }
    let bytes: Vec<u8> = numbers.into_iter().flat_map(i64::to_le_bytes).collect();
    Ok(digest(&bytes)[..16].to_owned())
}

/// The default amount by which a restore of `revision` raises the revision. `highest` is the highest revision
/// in any backup.
///
/// The amount is a multiple of a billion, and the raised revision exceeds `highest` by at least half a
/// billion, which allows for writes that reached no backup. The rounding makes restores on several machines
/// agree even if `highest` grows a little in between.
pub fn default_bump(revision: i64, highest: i64) -> u64 {
    const STEP: u64 = 1_000_000_000;
    // How far the restored revision is below the highest one.
    let behind = u64::try_from(highest.saturating_sub(revision)).unwrap_or(0);
    (behind.saturating_add(STEP / 2) / STEP + 1).saturating_mul(STEP)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;
    use std::time::Duration;

    use api::etcdserverpb::alarm_request::AlarmAction;
    use api::etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest, LeaseGrantRequest, RequestHeader};
    use apply::{Machine, Options};
    use backend::{Backend, Storage};
    use prost::Message as _;
    use raft::{Entry, EntryKind, Index, Term};

    use super::*;

    #[test]
    fn states_with_the_same_revision_and_keys_have_different_digests() {
        let lease = |id, ttl| InternalRaftRequest {
            lease_grant: Some(LeaseGrantRequest { ttl, id }),
            ..InternalRaftRequest::default()
        };
        let alarm = |alarm: AlarmType| InternalRaftRequest {
            alarm: Some(AlarmRequest {
                action: AlarmAction::Activate.into(),
                member_id: 1,
                alarm: alarm.into(),
            }),
            ..InternalRaftRequest::default()
        };
        let digest_after = |request| {
            let backend = Backend::open(Storage::memory(), backend::Options::default()).unwrap();
            let (mut machine, shared) = Machine::open(backend, Options::default()).unwrap();
            let header = Some(RequestHeader { id: 1, ..RequestHeader::default() });
            let data = InternalRaftRequest { header, ..request }.encode_to_vec().into();
            let entry = Entry { term: Term(1), index: Index(1), kind: EntryKind::Normal, data };
            machine.apply(&entry, Duration::ZERO).unwrap();
            state_digest(&shared).unwrap()
        };
        let requests =
            [lease(1, 60), lease(2, 60), lease(1, 90), alarm(AlarmType::Nospace), alarm(AlarmType::Corrupt)];
        assert_eq!(BTreeSet::from(requests.map(digest_after)).len(), 5);
    }
}
