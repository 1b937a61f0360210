//! Moves the leadership to the member that reaches the most voters, and its quorum fastest. A leader without the key of the
//! backups moves it to a member that has the key.
//!
//! The leader surveys the voters, and gives their [`ranking`](super::ranking) to Raft, which chooses every successor by it: at a stop
//! or a removal, for a stalled disk or damaged data, and for the moves that this module starts.

use std::time::Duration;

use api::etcdserverpb::AlarmType;
use futures_util::future::join_all;
use parking_lot::Mutex;
use peer::Quality;
use raft::{FlowKind, NodeId};
use tokio::sync::Notify;

use super::ranking::{Escapes, Gains, INTERVAL, Patience, Report, Survey};
use crate::calls::placement::{self, Appointment};
use crate::capabilities::Obstacle;
use crate::local::alarmed_members;
use crate::{MembershipHost, RepairHost, membership};

/// A member lags if it has not applied a committed entry after so many heartbeats.
const LAG_HEARTBEATS: u32 = 5;

/// The heartbeats for which a survey waits for a member behind a bad link.
const BAD_LINK_HEARTBEATS: u32 = 3;

/// The time after which a link that was bad counts as repaired.
const REPAIRED: Duration = Duration::from_secs(60);

const SYNC_SAMPLES: usize = 16;

/// The inputs of the placement that other threads provide.
#[derive(Default)]
pub struct Placement {
    /// The number of the WAL's syncs, and the times of the last ones.
    syncs: Mutex<(usize, [Option<Duration>; SYNC_SAMPLES])>,
    /// From this member's predecessor.
    pub(crate) appointment: Mutex<Option<Appointment>>,
    /// The voters that reached no quorum at the last survey, or lacked the key of the backups. As preferred leaders, they would have
    /// to resign again.
    pub(super) cut_off: Mutex<Vec<u64>>,
    /// Starts a survey at once.
    bad_link: Notify,
}

impl Placement {
    /// Notes a sync of the WAL.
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

/// Called at each tick of the clock thread, so that an idle leader needs no timer for its links.
pub(super) fn tick(host: &impl MembershipHost) {
    if links(host).map(|(_, quality)| quality).min() == Some(Quality::Bad) && host.raft().is_leader() {
        host.leadership().placement.bad_link.notify_waiters();
    }
}

/// This member's report. The leader also knows how far the members are that have gone down.
pub(crate) fn report(host: &impl RepairHost) -> Report {
    let (raft, state, micros) = (host.raft(), host.leadership(), |time: Duration| time.as_micros() as u64);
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
        sync: syncs.into_iter().flatten().min().map_or(0, micros),
        round_trips: others.into_iter().filter_map(|id| Some((id, micros(host.round_trip(id)?)))).collect(),
        links: links(host).collect(),
        backups: Some(host.settings().backups.as_ref().map(Into::into).unwrap_or_default()),
    }
}

/// Surveys the voters when this member becomes the leader, and then periodically. While a link is bad or a member is unfit, one survey
/// follows the other.
pub(crate) async fn run(host: &impl RepairHost) {
    let mut leader = host.leadership().watch_leader();
    let mut tenure = Tenure::default();
    loop {
        let leads = *leader.borrow_and_update() == host.id();
        if leads && !host.raft().is_alone() {
            if tenure.term != host.raft().term() {
                tenure = Tenure { term: host.raft().term(), syncs: tenure.syncs, ..Tenure::default() };
            }
            tenure.review(host).await;
            if tenure.is_alert {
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

/// What a leader keeps between the surveys of a term.
#[derive(Default)]
struct Tenure {
    term: u64,
    /// The number of the interval of the last regular survey, and the WAL's syncs until then.
    interval: Option<u64>,
    syncs: usize,
    gains: Gains,
    escapes: Escapes,
    is_alert: bool,
    /// The bad links that the leader has had throughout its term. An operator who chose it has accepted those.
    accepted_faults: usize,
    /// When it last had as many. A fault may come and go.
    accepted_at: Duration,
    /// The end of the log at the last survey.
    last_index: u64,
    /// The consecutive regular surveys in which another voter had the key of the backups, and this one did not.
    surveys_without_key: u64,
}

impl Tenure {
    async fn review(&mut self, host: &impl RepairHost) {
        let (survey, is_mixed) = self.survey(host).await;
        let ranking: Vec<NodeId> = survey.ranking().into_iter().map(NodeId).collect();
        host.engine().inbox().call(move |raft| raft.rank_successors(&ranking));

        let faults = survey.voters.len() - survey.reach(host.id(), Quality::Doubtful);
        self.is_alert = faults > 0 || survey.reports.values().any(|report| !report.is_fit);
        if !host.settings().preferred_leaders.is_empty() {
            let is_cut_off =
                |id: &u64| !is_mixed && !survey.reports.contains_key(id) || !survey.reaches_quorum(*id);
            let cut_off: Vec<u64> =
                survey.voters.iter().copied().filter(|id| *id != host.id()).filter(is_cut_off).collect();
            self.is_alert |= !cut_off.is_empty();
            let without_key = survey.voters.iter().copied().filter(|id| survey.lacks_key(*id));
            *host.leadership().placement.cut_off.lock() = cut_off.into_iter().chain(without_key).collect();
        }
        let appointment = host.leadership().placement.appointment.lock().take_if(|one| one.term == self.term);
        if let Some(Appointment { patience, escapes, .. }) = appointment {
            self.gains.patience = self.gains.patience.max(patience);
            self.escapes.count = escapes;
        }
        if self.interval.is_none() || host.now() - self.accepted_at >= REPAIRED {
            self.accepted_faults = faults;
        }
        if faults >= self.accepted_faults {
            self.accepted_at = host.now();
        }
        let better = self.escapes.add(&survey, host.now());
        self.leave_bad_link(host, &survey, better, faults).await;

        let interval = host.now().as_secs() / INTERVAL.as_secs();
        if self.interval.replace(interval) != Some(interval) {
            (self.syncs, _) = *host.leadership().placement.syncs.lock();
            let faster = self.gains.add(&survey);
            self.surveys_without_key =
                if survey.lacks_key(host.id()) { self.surveys_without_key + 1 } else { 0 };
            // Writes wait during a transfer, so the attempts back off.
            if self.surveys_without_key > 1 && self.surveys_without_key.is_power_of_two() {
                move_to_key_holder(host, &survey).await;
            } else if !faster.is_empty() && !is_mixed && self.may_move(host) {
                // A member of etcd would not have said that the operator chose this leader.
                self.move_to_faster(host, &survey, faster).await;
            }
        }
    }

    /// Transfers the leadership over a good link. A leader that commits nothing, because it has no such link to a quorum, resigns.
    async fn leave_bad_link(
        &mut self,
        host: &impl RepairHost,
        survey: &Survey,
        mut better: Vec<u64>,
        faults: usize,
    ) {
        let status = host.raft_status();
        let is_stuck = status.hard_state.commit.0 < std::mem::replace(&mut self.last_index, status.last.0)
            && !survey.reaches_quorum(host.id());
        let is_chosen = self.gains.patience == Patience::UNLIMITED;
        let may_move = !(is_chosen && faults <= self.accepted_faults) && self.may_move(host);
        better.retain(|id| is_stuck || may_move && survey.link(host.id(), *id) == Quality::Good);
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
            // The successor may be distant, and returns the leadership soon after the link has healed.
            Ok(()) => placement::appoint(host, to, Patience::FIRST, self.escapes.count).await,
            Err(error) => tracing::warn!(%error, "leadership transfer failed"),
        }
    }

    async fn move_to_faster(&mut self, host: &impl RepairHost, survey: &Survey, faster: Vec<u64>) {
        let Some(to) = successor(host, faster) else { return };
        tracing::info!(
            "local-member-id" = format!("{:x}", host.id()),
            "transferee-member-id" = format!("{to:x}"),
            "local-commit-time" = ?survey.commit_time(host.id()).unwrap_or_default(),
            "local-sync-time" = ?Duration::from_micros(survey.reports[&host.id()].sync),
            "transferee-commit-time" = ?survey.commit_time(to).unwrap_or_default(),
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

    /// Also returns whether a voter runs etcd, or a release that sends no reports.
    async fn survey(&self, host: &impl RepairHost) -> (Survey, bool) {
        // The check for lag costs a wake-up, and only a move needs it.
        let mut committed = 0;
        if self.is_alert || !self.gains.is_empty() {
            committed = host.raft().committed();
            host.sleep(LAG_HEARTBEATS * host.settings().heartbeat).await;
        }
        let (cluster, leader) = (host.cluster(), host.id());
        let mut connected = cluster.voters();
        connected.retain(|id| membership::uptime(host, *id).is_some());
        let others = connected.iter().filter(|id| **id != leader).filter_map(|id| cluster.members.get(id));
        let responses = join_all(others.map(|other| request(host, other))).await;
        let is_mixed = responses.iter().any(|response| matches!(response, Err(Obstacle::TooOld(_))));
        let reports = responses.into_iter().flatten().chain([report(host)]);
        let reports =
            reports.map(|one| (one.member, Report { is_fit: one.is_fit && one.applied >= committed, ..one }));
        let (syncs, _) = *host.leadership().placement.syncs.lock();
        let is_idle = self.syncs == syncs;
        (
            Survey { leader, voters: cluster.voters(), connected, reports: reports.collect(), is_idle },
            is_mixed,
        )
    }

    fn may_move(&self, host: &impl RepairHost) -> bool {
        let (settings, status) = (host.settings(), host.raft_status());
        settings.leader_placement
            && !settings.preferred_leaders.iter().any(|name| name.trim() == settings.name)
            && (status.hard_state.term.0, status.transferee) == (self.term, None)
            // The next leader would have to send it again.
            && status.peers.iter().all(|peer| peer.flow != FlowKind::Snapshot)
    }
}

/// Lets the backups go on, whichever leader the operator or the latencies would choose.
async fn move_to_key_holder(host: &impl RepairHost, survey: &Survey) {
    let holders = survey.key_holders().filter(|id| survey.link(host.id(), *id) >= Quality::Doubtful);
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

fn successor(host: &impl MembershipHost, candidates: Vec<u64>) -> Option<u64> {
    Some(host.successor(&candidates.into_iter().map(NodeId).collect::<Vec<_>>())?.0)
}

/// Asks a member for its report, without waiting long for one behind a bad link.
async fn request(host: &impl MembershipHost, other: &apply::Member) -> Result<Report, Obstacle> {
    let give_up = async {
        loop {
            host.sleep(BAD_LINK_HEARTBEATS * host.settings().heartbeat).await;
            if host.link_quality(other.id) <= Quality::Unsteady {
                return Err(Obstacle::Silent(other.name.clone()));
            }
        }
    };
    clock::race(placement::request(host, other), give_up).await
}
