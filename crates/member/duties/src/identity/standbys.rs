//! Stops the members of a lost region that returns after its standby was promoted.
//!
//! A promoted standby cannot tell an emergency from a drill behind a firewall. The old members can: they know whether they had a
//! leader at that moment. So each keeps in the file `standbys` where its replicas are, and when it had no leader. After such an
//! outage it asks every replica that has not reported since. Only ages are compared between machines, so their clocks may differ.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use datadir::{DataDir, StateFile};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::duty::{Conflict, judge, store};
use super::{Evidence, IdentityHost, Verdict, machines, outdated};
use crate::calls::members::ask;
use crate::{Latch, Signing};

/// How often a member notes that it has a leader.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often it writes that to its disk: when a standby has just fallen silent, and at least.
const STORE_MILLIS: u64 = 5_000;
const IDLE_STORE_MILLIS: u64 = 600_000;

/// A standby is silent once its report is a second late.
const SILENT_MILLIS: u64 = crate::calls::standbys::INTERVAL.as_millis() as u64 + 1_000;

/// A standby that has been silent for a week beside a working cluster is gone.
const FORGET_MILLIS: u64 = 7 * 24 * 3_600_000;

const MAX_STANDBYS: usize = 256;
const MAX_OUTAGES: usize = 16;

/// A time in which a member was down or had no leader, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// When it was last known to have a leader.
    pub from: u64,
    /// When it had one again, or the present.
    pub to: u64,
}

/// The contents of the file.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Standbys {
    /// By peer URL: when the replica last reported that it follows this cluster.
    reported: BTreeMap<String, u64>,
    had_leader_at: u64,
    outages: Vec<Outage>,
    /// This process has had a leader.
    #[serde(skip)]
    has_resumed: bool,
}

impl Standbys {
    /// Notes the state at `now`. An election of up to `tolerance` is no outage; a restart always is one.
    fn advance(&mut self, now: u64, has_leader: bool, tolerance: u64) {
        let from = self.had_leader_at;
        if !self.reported.is_empty() && (!self.has_resumed || now.saturating_sub(from) > tolerance) {
            self.outages.retain(|outage| outage.from != from);
            self.outages.sort_by_key(|outage| std::cmp::Reverse(outage.to.saturating_sub(outage.from)));
            self.outages.truncate(MAX_OUTAGES - 1);
            self.outages.push(Outage { from, to: now });
        }
        if has_leader {
            self.had_leader_at = now;
            self.has_resumed = true;
            self.outages.retain(|outage| now.saturating_sub(outage.to) < FORGET_MILLIS);
            let outages = &self.outages;
            self.reported.retain(|_, at| now.saturating_sub(*at) < FORGET_MILLIS || is_suspect(*at, outages));
        }
    }

    fn note(&mut self, url: String, now: u64) {
        self.reported.insert(url, now);
        if self.reported.len() > MAX_STANDBYS {
            let oldest = self.reported.values().copied().min();
            self.reported.retain(|_, at| Some(*at) != oldest);
        }
    }

    /// Whether the file, which has `stored`, is to be replaced. After a crash, the outage counts from the stored time. That it
    /// begins too early matters only if a standby was promoted meanwhile, and one that still reports was not. A promotion
    /// makes a standby silent, and most that stay silent are gone, so the interval doubles with each write.
    fn is_due(&self, stored: &Standbys) -> bool {
        let now = self.had_leader_at;
        let age = now.abs_diff(stored.had_leader_at);
        let has_news = self.outages != stored.outages
            || self.reported.keys().ne(stored.reported.keys())
            || self
                .reported
                .values()
                .any(|at| (SILENT_MILLIS + 1..=age.saturating_mul(2)).contains(&now.abs_diff(*at)));
        if has_news { age >= STORE_MILLIS } else { age >= IDLE_STORE_MILLIS && !self.reported.is_empty() }
    }

    /// The standbys that may have been promoted during an outage.
    fn suspects(&self) -> Vec<String> {
        let suspects = self.reported.iter().filter(|(_, at)| is_suspect(**at, &self.outages));
        suspects.map(|(url, _)| url.clone()).collect()
    }
}

fn is_suspect(reported: u64, outages: &[Outage]) -> bool {
    outages.iter().any(|outage| outage.to > reported && outage.from.saturating_sub(reported) < FORGET_MILLIS)
}

/// What a running member knows about its standbys.
#[derive(Default)]
pub(super) struct SharedStandbys {
    state: Mutex<Standbys>,
    any: Latch,
    /// What this process has last written to the file. Locked during a write.
    stored: tokio::sync::Mutex<Standbys>,
}

impl SharedStandbys {
    pub(super) fn load(dir: &DataDir) -> SharedStandbys {
        let shared = SharedStandbys::default();
        match dir.read(StateFile::Standbys) {
            Ok(Some(stored)) => {
                *shared.state.lock() = stored;
                shared.any.set();
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "ignoring the unreadable file that lists the standbys; check the disk")
            }
        }
        shared
    }

    pub(super) async fn wait_for_any(&self) {
        self.any.wait().await;
    }

    /// Calls `work` with the state at this moment.
    fn with<T>(&self, host: &impl IdentityHost, work: impl FnOnce(&mut Standbys) -> T) -> T {
        let tolerance = 2 * INTERVAL + 2 * host.settings().election_timeout;
        let mut state = self.state.lock();
        state.advance(host.unix_millis(), host.raft().leader() != 0, tolerance.as_millis() as u64);
        work(&mut state)
    }

    pub(super) fn outages(&self, host: &impl IdentityHost) -> Vec<Outage> {
        self.with(host, |state| state.outages.clone())
    }

    /// After a failure, the next outage counts as longer than it was.
    async fn store_if(&self, host: &impl IdentityHost, is_due: fn(&Standbys, &Standbys) -> bool) {
        let mut stored = self.stored.lock().await;
        if let Some(state) = self.with(host, |state| is_due(state, &stored).then(|| state.clone()))
            && store(host, StateFile::Standbys, state.clone()).await.is_ok()
        {
            *stored = state;
        }
    }
}

/// The peer URLs of the replicas that have reported to the member in `dir`, if it can tell.
pub fn standby_urls(dir: &DataDir) -> Vec<String> {
    SharedStandbys::load(dir).state.into_inner().reported.into_keys().collect()
}

/// Notes that a replica at these peer URLs follows this cluster. Returns false if the member has no leader.
pub async fn note_standby(host: &impl IdentityHost, urls: Vec<String>) -> bool {
    if host.raft().leader() == 0 {
        return false;
    }
    let standbys = &host.shared_identity().standbys;
    let is_new = standbys.with(host, |state| {
        let is_new = urls.iter().any(|url| !state.reported.contains_key(url));
        urls.into_iter().for_each(|url| state.note(url, host.unix_millis()));
        is_new
    });
    standbys.any.set();
    if is_new {
        standbys.store_if(host, |_, _| true).await;
    }
    true
}

/// Records when a member that stops last had a leader. Blocks the calling thread for the write.
pub async fn note_stop(host: &impl IdentityHost) {
    let shared = host.shared_identity();
    let _only_writer = shared.standbys.stored.lock().await;
    let state = shared.standbys.with(host, |state| state.clone());
    if state.has_resumed
        && !state.reported.is_empty()
        && let Err(error) = shared.dir.write(StateFile::Standbys, &state)
    {
        tracing::warn!(%error, "cannot record the time of this stop; check the disk");
    }
}

/// Keeps the file up to date, for as long as there are standbys.
pub(super) async fn monitor(host: &impl IdentityHost) -> Infallible {
    let standbys = &host.shared_identity().standbys;
    standbys.wait_for_any().await;
    let sample = async {
        loop {
            standbys.with(host, |_| ());
            crate::sleep_until_aligned_tick(host, INTERVAL).await;
        }
    };
    // Apart from the samples, so that a slow disk is no outage.
    let write = async {
        // A later loss of the leader is written too, once.
        host.leadership().wait_for_leader().await;
        loop {
            standbys.store_if(host, Standbys::is_due).await;
            crate::sleep_until_aligned_tick(host, INTERVAL).await;
        }
    };
    clock::race(sample, write).await
}

/// Asks the standbys that may have been promoted, and if one was, the other members.
pub(super) async fn check(host: &impl IdentityHost, limit: Duration) -> Option<Conflict> {
    let suspects = host.shared_identity().standbys.with(host, |state| state.suspects());
    // The moment of a promotion, by this member's wall clock.
    let promoted_at = async |url: &String| {
        let response = ask(host, url, Signing::Signed, limit).await?;
        let failover = response.origin.failover?;
        let age = response.standing?.clock.saturating_sub(failover.at);
        Some((failover.predecessor, host.unix_millis().saturating_sub(age)))
    };
    let promotions = join_all(suspects.iter().map(promoted_at)).await;
    let mut conflict = None;
    for (url, promotion) in suspects.iter().zip(promotions) {
        let Some((predecessor, at)) = promotion else { continue };
        let witness = |standing: Option<super::Standing>| {
            standing.is_some_and(|it| it.was_out(host.unix_millis().saturating_sub(at)))
        };
        let mut was_out = BTreeMap::from([(host.id(), witness(machines::describe(host).standing))]);
        if judge(host, Evidence::Failover { predecessor, was_out: &was_out }) == Verdict::Admit {
            continue;
        }
        let cluster = host.cluster();
        let others = cluster.members.values().filter(|other| other.id != host.id());
        let urls = others.flat_map(|other| other.peer_urls.iter().map(|url| (other.id, url)));
        let testify = async |(id, url): (u64, &String)| {
            let response = ask(host, url, Signing::Signed, limit).await?;
            // An emptied machine may have joined the promoted cluster.
            let is_member = response.standing.as_ref().is_none_or(|standing| standing.id == id);
            is_member.then(|| (id, witness(response.standing)))
        };
        was_out.extend(join_all(urls.map(testify)).await.into_iter().flatten());
        let promoted =
            format!("the standby cluster at {url} was promoted while this member was down or had no leader");
        let advice = format!(
            "move {} away (it may have writes that the standby lacks), and start this machine with --replica-of {}",
            host.shared_identity().dir.root().display(),
            tty::shell::quoted(url)
        );
        match judge(host, Evidence::Failover { predecessor, was_out: &was_out }) {
            Verdict::Admit => {}
            Verdict::Stop(_) => {
                let reason = format!(
                    "{promoted}, so it has replaced this cluster. To make this machine a replica of the \
                     new cluster, {advice}"
                );
                return Some(Conflict::Lost(outdated::refuse_starts(host, &reason)));
            }
            _ => {
                let reason = format!(
                    "{promoted}. If that promotion was only a test, start the other members of this \
                     cluster. Otherwise {advice}"
                );
                conflict = Some(Conflict::Undecided(reason));
            }
        }
    }
    conflict
}

impl super::Standing {
    /// Whether the member was down or had no leader so many milliseconds ago.
    fn was_out(&self, ago: u64) -> bool {
        let then = self.clock.saturating_sub(ago);
        self.outages.iter().any(|outage| (outage.from..=outage.to).contains(&then))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_a_standby() -> Standbys {
        let mut state = Standbys::default();
        state.advance(100, true, 10);
        state.note("a".to_owned(), 100);
        state
    }

    #[test]
    fn an_election_is_no_outage_and_a_restart_is_one() {
        let mut state = with_a_standby();
        state.advance(105, false, 10);
        state.advance(110, true, 10);
        assert!(state.suspects().is_empty());
        state.has_resumed = false;
        state.advance(111, false, 10);
        state.advance(112, true, 10);
        assert_eq!(state.outages, [Outage { from: 110, to: 112 }]);
        assert_eq!(state.suspects(), ["a"]);
        state.note("a".to_owned(), 113);
        assert!(state.suspects().is_empty(), "it still follows");
    }

    #[test]
    fn a_long_outage_outlasts_many_restarts_and_is_forgotten_a_week_after_its_end() {
        let mut state = with_a_standby();
        let end = 5 * FORGET_MILLIS;
        for restart in 0..100 {
            state.advance(end + 20 * restart, true, 10);
        }
        assert_eq!(state.outages.len(), MAX_OUTAGES);
        assert_eq!(state.suspects(), ["a"]);
        state.advance(end + FORGET_MILLIS, true, 10);
        assert!(state.reported.is_empty());
    }

    #[test]
    fn the_file_is_written_often_only_when_a_standby_falls_silent() {
        let (mut state, mut stored) = (with_a_standby(), with_a_standby());
        let mut writes = |seconds: std::ops::RangeInclusive<u64>, reports: bool| -> Vec<u64> {
            let is_written = |second: &u64| {
                let now = 100 + 1_000 * second;
                state.advance(now, true, 4_000);
                let is_due = state.is_due(&stored);
                if is_due {
                    stored = state.clone();
                }
                if reports && second.is_multiple_of(5) {
                    state.note("a".to_owned(), now);
                }
                is_due
            };
            seconds.filter(is_written).collect()
        };
        assert_eq!(writes(1..=1_500, true), [600, 1_200]);
        assert_eq!(writes(1_501..=1_520, false), [1_507, 1_514], "it may have been promoted");
        assert_eq!(writes(1_521..=3_600, false), [1_528, 1_556, 1_612, 1_724, 1_948, 2_396, 2_996, 3_596]);
        let forgotten = 1_500 + FORGET_MILLIS / 1_000;
        assert_eq!(writes(3_601..=forgotten + 3_600, false).last(), Some(&forgotten));
        assert!(stored.reported.is_empty());
    }

    #[test]
    fn the_loss_of_the_leader_is_written_once() {
        let mut state = with_a_standby();
        state.advance(1_000_000, true, u64::MAX);
        let mut stored = state.clone();
        state.advance(1_100_000, true, u64::MAX);
        for (now, is_due) in [(1_101_000, false), (1_105_000, true), (9_000_000, false)] {
            state.advance(now, false, 4_000);
            assert_eq!(state.is_due(&stored), is_due, "{now}");
            if is_due {
                stored = state.clone();
            }
        }
    }

    #[test]
    fn the_standbys_that_reported_last_are_kept() {
        let mut state = Standbys::default();
        (0..MAX_STANDBYS as u64 + 10).for_each(|at| state.note(at.to_string(), at));
        assert_eq!((state.reported.len(), state.reported.values().min()), (MAX_STANDBYS, Some(&10)));
    }
}
