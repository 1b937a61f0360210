//! Moves the leadership to the member that reaches the most voters, and that reaches a quorum fastest. A
//! leader without the key of the backups moves the leadership to a member that has the key.
//!
//! The leader *polls* the voters for their measurements, and gives their [`ranking`](super::ranking) to Raft.
//! In this module, a *successor* is the next leader. Raft chooses every successor by that ranking: when the
//! leader stops, is removed, or has a stalled disk or damaged data, and for the transfers that this module
//! starts.
//!
//! The *key of the backups* is `--backup-key-file`. A link's quality is `Bad`, `Unsteady` (bad some seconds
//! ago), `Uncertain` (new, or with a recent lost probe) or `Good`, from worst to best. A leader's *patience*
//! is the number of consecutive polls in which another voter must be much faster before it gets the
//! leadership. An *escape* is a transfer that a bad link causes. A leader passes a patience and the number of
//! recent escapes to its successor in an *appointment*.

use std::time::Duration;

use api::etcdserverpb::AlarmType;
use futures_util::future::join_all;
use parking_lot::Mutex;
use peer::Quality;
use raft::{FlowKind, NodeId};
use tokio::sync::Notify;

use super::ranking::{Escapes, Gains, INTERVAL, Patience, Report, VoterPoll};
use crate::calls::placement::{self, Appointment};
use crate::capabilities::CapabilityError;
use crate::local::alarmed_members;
use crate::{MembershipHost, RepairHost, membership};

/// A member lags if it has not applied a committed entry after so many heartbeats.
const LAG_HEARTBEATS: u32 = 5;

/// The number of heartbeat intervals for which a poll waits for a member behind a bad link.
const BAD_LINK_HEARTBEATS: u32 = 3;

/// The time after which a link that was bad counts as repaired.
const LINK_REPAIRED_AFTER: Duration = Duration::from_secs(60);

/// The number of recent WAL syncs whose durations are kept.
const SYNC_SAMPLES: usize = 16;

/// The inputs of the placement that other threads provide.
#[derive(Default)]
pub struct Placement {
    /// The number of WAL syncs so far, and a ring buffer with the durations of the last ones.
    syncs: Mutex<(usize, [Option<Duration>; SYNC_SAMPLES])>,
    /// The appointment that the previous leader has sent.
    pub(crate) appointment: Mutex<Option<Appointment>>,
    /// The voters that reached no quorum at the last poll, or lacked the key of the backups. They are skipped
    /// as preferred leaders, since they would have to resign again.
    pub(super) cut_off: Mutex<Vec<u64>>,
    /// Notified when a link is bad, which starts a poll at once.
    bad_link: Notify,
}

impl Placement {
    /// Records the duration of a WAL sync.
    pub fn synced(&self, took: Duration) {
        let (count, times) = &mut *self.syncs.lock();
        times[*count % SYNC_SAMPLES] = Some(took);
        *count = count.wrapping_add(1);
    }
}

/// The quality of the links to the other voters.
fn links(host: &impl MembershipHost) -> impl Iterator<Item = (u64, Quality)> {
    host.cluster().voters().into_iter().filter(|id| *id != host.id()).map(|id| (id, host.link_quality(id)))
}

/// Starts a poll if this member leads and has a bad link. The clock thread calls it at each tick, so that an
/// idle leader needs no timer for its links.
pub(super) fn tick(host: &impl MembershipHost) {
    if links(host).map(|(_, quality)| quality).min() == Some(Quality::Bad) && host.raft().is_leader() {
        host.leadership().placement.bad_link.notify_waiters();
    }
}

/// This member's measurements. A leader also includes its last round-trip times to members that are down.
pub(crate) fn report(host: &impl RepairHost) -> Report {
    let raft = host.raft();
    let state = host.leadership();
    let micros = |time: Duration| time.as_micros() as u64;
    let is_serving = host.phases().published.is_set() && !host.phases().stopping.is_set();
    let is_damaged = host.damage().is_some()
        || raft.is_recovering()
        || alarmed_members(host, AlarmType::Corrupt).contains(&host.id());
    let mut others = host.cluster().voters();
    others.retain(|id| *id != host.id() && (raft.is_leader() || host.connected_for(*id).is_some()));
    let (_, syncs) = *state.placement.syncs.lock();
    Report {
        member: host.id(),
        is_fit: is_serving && !is_damaged && !super::stall(host).is_unfit,
        applied: raft.applied(),
        // The shortest recent WAL sync.
        sync: syncs.into_iter().flatten().min().map_or(0, micros),
        round_trips: others.into_iter().filter_map(|id| Some((id, micros(host.round_trip(id)?)))).collect(),
        links: links(host).collect(),
        backups: Some(host.settings().backups.as_ref().map(Into::into).unwrap_or_default()),
    }
}

/// Polls the voters when this member becomes the leader, and then periodically. While a link is bad or a
/// member is unfit, each poll follows the last one at once.
pub(crate) async fn run(host: &impl RepairHost) {
    let mut leader = host.leadership().watch_leader();
    let mut term_state = TermState::default();
    loop {
        let leads = *leader.borrow_and_update() == host.id();
        if leads && !host.raft().is_alone() {
            if term_state.term != host.raft().term() {
                term_state =
                    TermState { term: host.raft().term(), syncs: term_state.syncs, ..TermState::default() };
            }
            term_state.review(host).await;
            if term_state.is_alert {
                continue;
            }
        }
        let news = clock::race(
            async { _ = leader.changed().await },
            host.leadership().placement.bad_link.notified(),
        );
        clock::race(news, crate::sleep_until_aligned_tick(host, INTERVAL)).await;
    }
}

/// What a leader keeps between the polls of one term.
#[derive(Default)]
struct TermState {
    term: u64,
    /// The number of the [`INTERVAL`] in which the last regular poll ran. `syncs` is the count of WAL syncs
    /// at that time.
    interval: Option<u64>,
    syncs: usize,
    /// Decides on transfers to a voter that would commit faster.
    gains: Gains,
    /// Decides on transfers away from a bad link.
    escapes: Escapes,
    /// True while a link is bad or a member is unfit, so that the next poll follows at once.
    is_alert: bool,
    /// The number of bad links that the leader has had throughout its term. An operator who chose this leader
    /// has accepted them.
    accepted_faults: usize,
    /// When the leader last had at least `accepted_faults` bad links. A link may fail intermittently, so
    /// `accepted_faults` is lowered only [`LINK_REPAIRED_AFTER`] later.
    accepted_at: Duration,
    /// The last index of the log at the last poll.
    last_index: u64,
    /// The number of consecutive regular polls in which another voter had the key of the backups, and this
    /// member did not.
    polls_without_key: u64,
}

impl TermState {
    /// Polls the voters once, gives their ranking to Raft, and transfers the leadership if another voter
    /// should lead.
    async fn review(&mut self, host: &impl RepairHost) {
        let (poll, is_mixed) = self.poll(host).await;
        let ranking: Vec<NodeId> = poll.ranking().into_iter().map(NodeId).collect();
        host.engine().inbox().call(move |raft| raft.rank_successors(&ranking));

        // The number of voters to which this leader has a bad or unsteady link.
        let faults = poll.voters.len() - poll.reach(host.id(), Quality::Uncertain);
        self.is_alert = faults > 0 || poll.reports.values().any(|report| !report.is_fit);
        if !host.settings().preferred_leaders.is_empty() {
            let is_cut_off =
                |id: &u64| !is_mixed && !poll.reports.contains_key(id) || !poll.reaches_quorum(*id);
            let cut_off: Vec<u64> =
                poll.voters.iter().copied().filter(|id| *id != host.id()).filter(is_cut_off).collect();
            self.is_alert |= !cut_off.is_empty();
            let without_key = poll.voters.iter().copied().filter(|id| poll.lacks_key(*id));
            *host.leadership().placement.cut_off.lock() = cut_off.into_iter().chain(without_key).collect();
        }
        let appointment = host.leadership().placement.appointment.lock().take_if(|one| one.term == self.term);
        if let Some(Appointment { patience, escapes, .. }) = appointment {
            self.gains.patience = self.gains.patience.max(patience);
            self.escapes.count = escapes;
        }
        if self.interval.is_none() || host.now() - self.accepted_at >= LINK_REPAIRED_AFTER {
            self.accepted_faults = faults;
        }
        if faults >= self.accepted_faults {
            self.accepted_at = host.now();
        }
        let better = self.escapes.add(&poll, host.now());
        self.leave_bad_link(host, &poll, better, faults).await;

        let interval = host.now().as_secs() / INTERVAL.as_secs();
        // Only the first poll in each interval is a regular one. The extra polls during a fault do not count
        // towards the patience.
        if self.interval.replace(interval) != Some(interval) {
            (self.syncs, _) = *host.leadership().placement.syncs.lock();
            let faster = self.gains.add(&poll);
            self.polls_without_key = if poll.lacks_key(host.id()) { self.polls_without_key + 1 } else { 0 };
            // Writes wait during a transfer, so the attempts to move to a key holder back off: they come
            // after 2, 4, 8, … polls.
            if self.polls_without_key > 1 && self.polls_without_key.is_power_of_two() {
                move_to_key_holder(host, &poll).await;
            } else if !faster.is_empty() && !is_mixed && self.may_move(host) {
                // There is no transfer for latency while a member runs etcd. An etcd leader sends no
                // appointment, so this leader could not know that the operator has chosen it.
                self.move_to_faster(host, &poll, faster).await;
            }
        }
    }

    /// Transfers the leadership to one of `better`, the members that reach more voters than this leader, if
    /// the link to that member is good. A leader that commits nothing, because it reaches no quorum, resigns
    /// in favour of such a member whatever the link's quality.
    async fn leave_bad_link(
        &mut self,
        host: &impl RepairHost,
        poll: &VoterPoll,
        mut better: Vec<u64>,
        faults: usize,
    ) {
        let status = host.raft_status();
        // Entries that were in the log at the previous poll are still not committed.
        let is_stuck = status.hard_state.commit.0 < std::mem::replace(&mut self.last_index, status.last.0)
            && !poll.reaches_quorum(host.id());
        // Only a leader that the operator has chosen has unlimited patience.
        let is_chosen = self.gains.patience == Patience::UNLIMITED;
        let may_move = !(is_chosen && faults <= self.accepted_faults) && self.may_move(host);
        better.retain(|id| is_stuck || may_move && poll.link(host.id(), *id) == Quality::Good);
        let Some(to) = successor(host, better).filter(|_| host.settings().leader_placement) else { return };
        tracing::warn!(
            "local-member-id" = format!("{:x}", host.id()),
            "transferee-member-id" = format!("{to:x}"),
            "moving the leadership to a member that reaches more voters"
        );
        self.escapes.back_off();
        if is_stuck {
            host.engine().inbox().call(move |raft| raft.resign(NodeId(to)));
        }
        match membership::transfer(host, to).await {
            // The successor may be far from its quorum. So it gets the least patience (`FIRST`), and passes
            // the leadership to a faster member soon after the link has healed.
            Ok(()) => placement::appoint(host, to, Patience::FIRST, self.escapes.count).await,
            Err(error) => tracing::warn!(%error, "leadership transfer failed"),
        }
    }

    async fn move_to_faster(&mut self, host: &impl RepairHost, poll: &VoterPoll, faster: Vec<u64>) {
        let Some(to) = successor(host, faster) else { return };
        tracing::info!(
            "local-member-id" = format!("{:x}", host.id()),
            "transferee-member-id" = format!("{to:x}"),
            "local-commit-time" = ?poll.commit_time(host.id()).unwrap_or_default(),
            "local-sync-time" = ?Duration::from_micros(poll.reports[&host.id()].sync),
            "transferee-commit-time" = ?poll.commit_time(to).unwrap_or_default(),
            "moving the leadership to a member that reaches a quorum faster"
        );
        match membership::transfer(host, to).await {
            Ok(()) => {
                placement::appoint(host, to, self.gains.patience.after_move(), self.escapes.count).await
            }
            Err(error) => {
                tracing::warn!(%error, "leadership transfer failed");
                self.gains.back_off();
            }
        }
    }

    /// Collects the reports of all connected voters. Also returns whether a voter runs etcd, or a release
    /// that sends no reports.
    async fn poll(&self, host: &impl RepairHost) -> (VoterPoll, bool) {
        // A voter counts as unfit if it has not applied the present commit index after a short wait. That
        // wait costs a wake-up, so it happens only when a transfer is likely.
        let mut committed = 0;
        if self.is_alert || !self.gains.is_empty() {
            committed = host.raft().committed();
            host.sleep(LAG_HEARTBEATS * host.settings().heartbeat).await;
        }
        let cluster = host.cluster();
        let leader = host.id();
        let mut connected = cluster.voters();
        connected.retain(|id| membership::uptime(host, *id).is_some());
        let others = connected.iter().filter(|id| **id != leader).filter_map(|id| cluster.members.get(id));
        let responses = join_all(others.map(|other| request(host, other))).await;
        let is_mixed = responses.iter().any(|response| matches!(response, Err(CapabilityError::RunsEtcd(_))));
        let reports = responses.into_iter().flatten().chain([report(host)]);
        let reports =
            reports.map(|one| (one.member, Report { is_fit: one.is_fit && one.applied >= committed, ..one }));
        let (syncs, _) = *host.leadership().placement.syncs.lock();
        let is_idle = self.syncs == syncs;
        (
            VoterPoll { leader, voters: cluster.voters(), connected, reports: reports.collect(), is_idle },
            is_mixed,
        )
    }

    /// Whether an optional transfer may start: placement is enabled, this member is not a preferred leader,
    /// and no other transfer runs.
    fn may_move(&self, host: &impl RepairHost) -> bool {
        let settings = host.settings();
        let status = host.raft_status();
        settings.leader_placement
            && !settings.preferred_leaders.iter().any(|name| name.trim() == settings.name)
            && (status.hard_state.term.0, status.transferee) == (self.term, None)
            // No snapshot may be in transit, since the next leader would have to send it again.
            && status.peers.iter().all(|peer| peer.flow != FlowKind::Snapshot)
    }
}

/// Transfers the leadership to a voter with the key of the backups, so that backups continue. This overrides
/// the operator's choice and the latencies.
async fn move_to_key_holder(host: &impl RepairHost, poll: &VoterPoll) {
    let holders = poll.key_holders().filter(|id| poll.link(host.id(), *id) >= Quality::Uncertain);
    let Some(to) = successor(host, holders.collect()).filter(|_| !planted::is("leader-without-key-stays"))
    else {
        return;
    };
    tracing::warn!(
        "local-member-id" = format!("{:x}", host.id()),
        "transferee-member-id" = format!("{to:x}"),
        "moving the leadership to a member that has --backup-key-file, which this member lacks"
    );
    if let Err(error) = membership::transfer(host, to).await {
        tracing::warn!(%error, "leadership transfer failed");
    }
}

/// The best of the `candidates` according to Raft.
fn successor(host: &impl MembershipHost, candidates: Vec<u64>) -> Option<u64> {
    Some(host.successor(&candidates.into_iter().map(NodeId).collect::<Vec<_>>())?.0)
}

/// Asks a member for its report, without waiting long for one behind a bad link.
async fn request(host: &impl MembershipHost, other: &apply::Member) -> Result<Report, CapabilityError> {
    let give_up = async {
        loop {
            host.sleep(BAD_LINK_HEARTBEATS * host.settings().heartbeat).await;
            if host.link_quality(other.id) <= Quality::Unsteady {
                return Err(CapabilityError::Silent(other.name.clone()));
            }
        }
    };
    clock::race(placement::request(host, other), give_up).await
}
