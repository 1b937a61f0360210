//! What a restore leaves in the data directory about the state that it restored.

use std::collections::BTreeSet;

use apply::Shared;
use datadir::{DataDir, StateFile};
use serde::{Deserialize, Serialize};

use crate::manifest::{Parent, digest};
use crate::planted::{Fault, is_planted};

/// Where a restored cluster comes from. Members that join it copy this; members of other clusters have the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The timeline and the entry, if the state came from scheduled backups.
    pub parent: Option<Parent>,
    /// The [`state_digest`] of the restored state. Members with different digests refuse each other.
    pub state: Option<String>,
    /// The revision after the restore.
    #[serde(default)]
    pub revision: i64,
    /// The members that were to be restored too, and that have not shown that they were.
    #[serde(default)]
    pub unconfirmed: BTreeSet<u64>,
    /// Set if the state is that of a standby which has replaced its source without a handover. A copy has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
}

/// The promotion of a standby that replaces its cluster without a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The incarnation of that cluster.
    pub predecessor: u64,
    /// When the promotion began, in milliseconds since 1970. Release 0.8.0 cannot read an origin without it.
    pub at: u64,
    /// The new incarnation. Release 0.7.0 stores none, and did not ask its operator: its promotion may have been a drill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<u64>,
}

impl Origin {
    /// Reads the origin of a member.
    ///
    /// # Errors
    /// The file exists, but is damaged or cannot be read.
    pub fn read(dir: &DataDir) -> Result<Origin, datadir::Error> {
        Ok(dir.read(StateFile::Origin)?.unwrap_or_default())
    }

    /// Replaces the file atomically and durably.
    ///
    /// # Errors
    /// The disk failed.
    pub fn write(&self, dir: &DataDir) -> Result<(), datadir::Error> {
        dir.write(StateFile::Origin, self)
    }
}

/// Identifies a state by its revisions, keys, leases, users and alarms. It does not depend on the file or the route that it came
/// from. Members that different releases have restored compare it, so it must never change.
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

/// How much a restore of `revision` raises revisions by default: a multiple of a billion that passes `highest` by at least half a
/// billion, which allows for writes that reached no backup. It stays the same while `highest` grows a little, so that restores on
/// several machines agree.
pub fn default_bump(revision: i64, highest: i64) -> u64 {
    const STEP: u64 = 1_000_000_000;
    let behind = u64::try_from(highest.saturating_sub(revision)).unwrap_or(0);
    (behind.saturating_add(STEP / 2) / STEP + 1).saturating_mul(STEP)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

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
