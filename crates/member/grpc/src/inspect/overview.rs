//! Builds the overview of a member or replica, which `cairn status`, the console and the metrics show: its
//! figures, and the problems that follow from them.

use std::time::{SystemTime, UNIX_EPOCH};

use api::cairnpb::{Backup, Fence, OverviewResponse, Peer};
use api::etcdserverpb::AlarmType;
use api::problems::Kind;
use raft::NodeId;
use server::{ETCD_VERSION, Member};

use super::problems;

/// Reads what the member knows of itself and of the others.
pub(super) fn of(member: &Member) -> OverviewResponse {
    let leases = member.lessor().lock().len() as i64;
    OverviewResponse { leases, ..with_problems(member, member.raft().is_leader()) }
}

/// The metrics in Prometheus' format, with the problems of the overview. It takes neither Raft's lock nor
/// that of the leases.
pub fn scrape(member: &Member, caller: api::access::Caller) -> Vec<u8> {
    server::scrape(member, &with_problems(member, false).problems, caller)
}

/// Updates the problems that this replica reports to its source.
pub(crate) fn examine_replica(member: &Member) {
    let overview = figures(member, false);
    // The number of entries of `--client-crl-file` that are in use.
    let revoked = overview.certificates.as_ref().and_then(|all| all.revoked);
    server::standby::report(member, problems::of_replica(member, &overview), revoked);
}

/// The figures together with their problems. `with_progress` adds each peer's matched index, which needs
/// Raft's lock.
fn with_problems(member: &Member, with_progress: bool) -> OverviewResponse {
    let mut overview = figures(member, with_progress);
    overview.problems = problems::of(member, &overview);
    // `advice` and `blocked_tasks` repeat the problems as plain texts, for clients that do not read
    // `problems`.
    overview.advice = overview.problems.iter().map(|one| one.text.clone()).collect();
    let tasks =
        overview.problems.iter().filter(|one| one.is(Kind::TaskBlocked) || one.is(Kind::TaskPanicked));
    overview.blocked_tasks = tasks.map(|one| one.text.clone()).collect();
    overview
}

fn figures(member: &Member, with_progress: bool) -> OverviewResponse {
    let raft = member.raft();
    let store = member.store();
    let backend = member.backend();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    OverviewResponse {
        header: Some(member.header(0)),
        name: member.config().duties.name.clone(),
        cairn_version: env!("CARGO_PKG_VERSION").to_owned(),
        etcd_version: ETCD_VERSION.to_owned(),
        // `member.now()` is the time for which the member has run.
        started: signed(now.saturating_sub(member.now()).as_secs()),
        leader: raft.leader(),
        is_learner: member.is_learner(),
        committed_index: raft.committed(),
        applied_index: raft.applied(),
        db_size: signed(backend.size()),
        db_size_in_use: signed(backend.file().bytes_in_use()),
        quota: signed(member.quota()),
        disk_free: signed(server::disk_free(member).unwrap_or(0)),
        keys: signed(store.live_keys()),
        compact_revision: store.compact_revision().max(0),
        watchers: member.metrics().watchers.get(),
        connections: member.metrics().client_connections.get(),
        // The type `None` selects the alarms of all types.
        alarms: member.alarms().get(AlarmType::None.into()).collect(),
        backup: backup(member),
        peers: peers(member, with_progress),
        clock: i64::try_from(now.as_millis()).unwrap_or(i64::MAX),
        log_sync_p99: member.recent.sync_p99(member.now()).as_secs_f64(),
        budget: Some(super::budget::of(member)),
        certificates: Some(server::certificates(member)),
        is_damaged: member.damage().is_some(),
        is_replica: member.replication.is_replica(),
        replicas: server::replicas(member),
        fence: member.cluster().lineage.fence.clone().map(|fence| Fence {
            replica_id: fence.replica,
            replica_name: fence.name,
            // A fence is final once the cluster has handed over to the replica.
            is_final: fence.successor.is_some(),
            is_failover: fence.is_failover,
        }),
        history: server::kept_history(member),
        tenants: service::tenants::list(member),
        // A random number that identifies this run of the process.
        process: member.peers().process(),
        lists_problems: true,
        auth_revision: member.auth().revision(),
        client_settings: member.client_settings(),
        ..OverviewResponse::default()
    }
}

/// The status of the scheduled backups, which only the leader knows. Other members report only whether
/// backups are encrypted.
fn backup(member: &Member) -> Option<Backup> {
    let is_encrypted = Some(member.config().backup.as_ref()?.keys.encrypts());
    if !member.raft().is_leader() {
        return Some(Backup { is_encrypted, ..Backup::default() });
    }
    let status = member.scheduled_backups.status();
    let oldest = status.oldest.unwrap_or_default();
    let newest = status.newest.unwrap_or_default();
    Some(Backup {
        time: newest.time,
        revision: newest.revision,
        size: status.full.map_or(0, |(_, bytes)| i64::try_from(bytes).unwrap_or(i64::MAX)),
        error: status.problem().unwrap_or_default(),
        oldest_time: oldest.time,
        oldest_revision: oldest.revision,
        drill_time: status.drilled.unwrap_or(0),
        is_encrypted,
        has_drill_failed: status.drill_error.is_some(),
    })
}

fn peers(member: &Member, with_progress: bool) -> Vec<Peer> {
    let progress = if with_progress { member.raft_status().peers } else { Vec::new() };
    let matched =
        |id: u64| progress.iter().find(|peer| peer.id == NodeId(id)).map_or(0, |peer| peer.matched.0);
    let cluster = member.cluster();
    let others = cluster.members.keys().filter(|id| **id != member.id() && !member.replication.is_replica());
    others
        .map(|&id| Peer {
            id,
            is_connected: member.active_since(id).is_some(),
            matched_index: matched(id),
            dial_failure: member.peers().dial_failure(id).unwrap_or_default(),
            // Whether the peer is the new member that replaces a damaged one in an unfinished repair.
            is_repair_successor: cluster
                .unfinished_repair()
                .is_some_and(|(_, repair)| repair.successor == id),
            lacks_secret: member.peers().lacks_secret(id),
            round_trip_microseconds: member.peers().round_trip(id).map_or(0, |time| time.as_micros() as i64),
            has_bad_link: member.active_since(id).is_some() && member.has_bad_link(id),
            disconnected_since: member.peers().disconnected_since(id).map_or(0, |since| {
                UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(since.elapsed()).as_secs() as i64
            }),
        })
        .collect()
}
