//! Whether a member is healthy, by etcd's criteria.

use std::sync::Arc;

use api::etcdserverpb::AlarmType;
use mvcc::{KeyRange, RangeQuery};
use serde::Serialize;
use server::Member;

/// The response of `/health`.
#[derive(Serialize)]
pub(crate) struct Health {
    health: &'static str,
    reason: String,
}

impl Health {
    pub(crate) fn is_good(&self) -> bool {
        self.health == "true"
    }
}

/// A member is healthy if it has no alarm besides the `excluded` ones, knows a leader, and can read. With
/// `serializable` the leader is not checked, and the read is local.
pub(crate) async fn check(member: &Arc<Member>, excluded: &[String], serializable: bool) -> Health {
    let reason = match alarm(member, excluded) {
        Some(reason) => reason.to_owned(),
        None if !serializable && member.raft().leader() == 0 => "RAFT NO LEADER".to_owned(),
        None => match read(member, serializable).await {
            Ok(()) => String::new(),
            Err(error) => format!("RANGE ERROR:{error}"),
        },
    };
    let counter =
        if reason.is_empty() { &member.metrics().health_success } else { &member.metrics().health_failures };
    counter.inc();
    Health { health: if reason.is_empty() { "true" } else { "false" }, reason }
}

/// The reason text for the first active alarm that is not `excluded`.
fn alarm(member: &Member, excluded: &[String]) -> Option<&'static str> {
    // The type `None` selects all alarms.
    member.alarms().get(AlarmType::None.into()).find_map(|alarm| {
        let kind = AlarmType::try_from(alarm.alarm).unwrap_or(AlarmType::None);
        // Cairn's own alarm `REPAIR_BLOCKED` means that a damaged member cannot start its automatic repair.
        // It is ignored: it stops no requests, and a failed probe would restart healthy members.
        if alarm.alarm == apply::REPAIR_BLOCKED || excluded.iter().any(|name| name == kind.as_str_name()) {
            return None;
        }
        Some(match kind {
            AlarmType::Nospace => "ALARM NOSPACE",
            AlarmType::Corrupt => "ALARM CORRUPT",
            AlarmType::None => "ALARM UNKNOWN",
        })
    })
}

/// Reads one key, serializable or linearizable.
pub(crate) async fn read(member: &Arc<Member>, serializable: bool) -> Result<(), String> {
    if !serializable {
        // `reason` is `Some` while the gate refuses requests. Only linearizable checks fail then. Liveness
        // probes read serializably, and failing them would cause a restart, which does not open the gate.
        if let Some(reason) = member.gate().reason() {
            return Err(reason);
        }
        // A hanging disk is checked separately. Reads may succeed with the quorum of the other members, while
        // writes through this member would hang.
        if let Some(waited) = member.disk_silence() {
            return Err(format!("the disk of the write-ahead log has not responded for {waited:.1?}"));
        }
        // Waits until this member has applied all committed entries. On a replica, its lag explains a failure
        // better than the error does.
        member
            .linearize()
            .await
            .map_err(|error| server::replica_lag_reason(member).unwrap_or_else(|| error.to_string()))?;
        // A cluster has a successor once a replica was promoted to a new cluster that replaces it. The old
        // cluster is then *fenced*: it refuses writes.
        if member.cluster().lineage.successor().is_some() {
            return Err(apply::Rejection::Fenced.to_string());
        }
    }
    let mut query = RangeQuery::new(KeyRange::all());
    query.keys_only = true;
    query.limit = 1;
    member.store().range(&query).map(|_| ()).map_err(|error| error.to_string())
}
