//! The problems of a full or nearly full quota, each with the operator's next step. The step depends on what
//! fills the quota, and changes as the operator proceeds.

use api::binary_size;
use api::cairnpb::Problem;
use api::etcdserverpb::AlarmType;
use api::problems::{self, Kind};
use controllers::CompactionHost;
use controllers::compaction::quota::{ROOM, WARN, percent};
use mvcc::KeyRange;
use server::Member;

use super::name;

/// An upper bound of the bytes that a row occupies in the database in addition to its record.
const ROW_OVERHEAD: u64 = 64;

/// The problem for the `NOSPACE` alarm of the member named `who`. All members have the same data, so the
/// advice follows from this member's database.
pub(super) fn reached(member: &Member, who: &str) -> Problem {
    let problem =
        Kind::QuotaReached.advise(format!("Member {who} has reached its quota, and writes are refused."));
    // `ROOM` is the percentage of the quota below which a member clears its alarm.
    let has_room = member.quota() == 0 || percent(member.backend().size_in_use(), member.quota()) < ROOM;
    // `counts_as_full` is true while `cairn dev` simulates a full database. The default next step is then
    // kept.
    if member.counts_as_full() {
        problem
    } else if has_room {
        problem.instead(resumption(member)).run("cairn alarm disarm")
    } else {
        make_room(member, problem, ROOM)
    }
}

/// Explains how writes resume once there is room. Each member clears only its own alarm, and any alarm stops
/// all writes, so all alarms are considered.
fn resumption(member: &Member) -> String {
    let cluster = member.cluster();
    let alarms = member.alarms();
    // Removed members are ignored, because any member clears their alarms. A replica ignores all members,
    // because it has no connections that show their state.
    let is_peer =
        |id: &u64| *id != member.id() && cluster.members.contains_key(id) && !member.replication.is_replica();
    let peers: Vec<u64> =
        alarms.get(AlarmType::Nospace.into()).map(|alarm| alarm.member_id).filter(is_peer).collect();
    // An alarm for member ID 0 was raised by a client, and no member clears it.
    if alarms.get(AlarmType::Nospace.into()).any(|alarm| alarm.member_id == 0) {
        "The database has free space, but a client has raised the alarm. It stays until `cairn alarm disarm`."
            .to_owned()
    } else if let Some(id) = peers.iter().copied().find(|id| member.peers().runs_etcd(*id)) {
        let who = name(member, id);
        format!(
            "Member {who} runs etcd, which never clears its alarm by itself. After a compaction, defragment {who}, \
             and run `cairn alarm disarm`."
        )
    } else if let Some(id) = peers.iter().copied().find(|id| member.active_since(*id).is_none()) {
        let who = name(member, id);
        format!(
            "The database has free space again, but member {who} is down or unreachable, so it cannot clear its \
             alarm. Start or reconnect {who}, or run `cairn alarm disarm`."
        )
    } else {
        "The database has free space again, so writes resume within a minute, or at once after `cairn alarm disarm`."
            .to_owned()
    }
}

pub(super) fn nearly_reached(member: &Member) -> Option<Problem> {
    problems::of_quota(member.backend().size_in_use(), member.quota()).map(|one| make_room(member, one, WARN))
}

/// Gives a problem the step that brings the database below `goal` percent of its quota.
fn make_room(member: &Member, problem: Problem, goal: u64) -> Problem {
    let store = member.store();
    let cluster = member.cluster();
    let revision = store.current_revision();
    let compacted = store.compact_revision();
    // While space is short, the store is compacted up to the highest floor of any client, regardless of the
    // other floors and of --keep-history. If that floor is at the current revision, such a compaction is
    // about to run.
    let follows_floor = compacted < revision && cluster.tenancy.highest_floor() >= revision;
    let sizes = store.sizes(&KeyRange::all());
    // Removed rows leave the index at once, but the size in use falls only with the next flush. `rows` is the
    // most bytes that the rows in the index can occupy. If that is below half of the size in use, and changes
    // are buffered, the flush is still to come.
    let rows = sizes.version_bytes + sizes.versions * ROW_OVERHEAD;
    let awaits_flush = member.backend().buffered_bytes() > 0 && rows < member.backend().size_in_use() / 2;
    // `is_due` is true while the last compaction still has rows to remove.
    if follows_floor || member.compaction().is_due(compacted) || compacted == revision && awaits_flush {
        return problem
            .instead("A compaction is freeing space. Check again in a moment.")
            .run("cairn status");
    }
    // A compaction keeps only the current versions (`sizes.bytes`) of all versions (`sizes.version_bytes`).
    // The usage falls by about the same ratio, since old and current versions have about the same overhead.
    let used = percent(member.backend().size_in_use(), member.quota());
    let compaction_suffices = used.saturating_mul(sizes.bytes) < goal.saturating_mul(sizes.version_bytes);
    if compacted < revision && compaction_suffices {
        let old = binary_size(sizes.old_bytes());
        let command = format!("cairn compact {revision}");
        // With tenants or kept history, a client's compaction only raises its floor.
        let effect = match cluster.tenancy.defers_compaction() {
            true => format!(
                "frees up to {old} of old versions, including as much kept history and tenant history as needed"
            ),
            false => format!("frees {old} by removing all old versions"),
        };
        return problem.instead(format!("Run `{command}`, which {effect}.")).run(command);
    }
    let step = format!(
        "A compaction alone would not bring the database below {goal}% of its quota. Find large prefixes \
         with `cairn du`, delete keys and compact; or raise --quota-backend-bytes."
    );
    problem.instead(step).by_setting()
}
