//! Fences a cluster whose standby has replaced it in a failover.
//!
//! Each member keeps in the file `standbys` where its replicas are, and asks those that have stopped reporting. A promoted one
//! presents what its operator meant ([`backup::Failover`]). The fence is that of a planned promotion ([`apply::Lineage`]), so
//! `cairn replica promote --revert` lifts it, and the lineage keeps it from being raised twice for one failover.

use std::collections::BTreeMap;
use std::time::Duration;

use apply::{ChangeFence, FenceAction};
use backup::Failover;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::duty::{Conflict, judge, update};
use super::{Evidence, IdentityHost, Verdict, outdated};
use crate::calls::keep_history;
use crate::calls::members::{Description, ask};
use crate::capabilities::{self, Obstacle};
use crate::{Latch, Signing};

/// A standby is silent once its report is a second late.
const SILENT: Duration = crate::calls::standbys::INTERVAL.saturating_add(Duration::from_secs(1));

/// A standby that has been silent for a week while this process has served is gone.
const FORGET: Duration = Duration::from_secs(7 * 24 * 3_600);

const MAX_STANDBYS: usize = 256;

/// The reports of the standbys. `reported` is stored when its URLs change.
#[derive(Default)]
struct Standbys {
    /// By peer URL: when the replica last reported that it follows this cluster, in milliseconds since 1970.
    reported: BTreeMap<String, u64>,
    /// The reports by the clock of this process, as far as it has received them itself.
    heard: BTreeMap<String, Duration>,
}

impl Standbys {
    fn note(&mut self, url: String, unix_millis: u64, now: Duration) {
        self.reported.insert(url.clone(), unix_millis);
        self.heard.insert(url, now);
        if self.reported.len() > MAX_STANDBYS {
            let oldest = self.reported.values().copied().min();
            self.reported.retain(|_, at| Some(*at) != oldest);
            self.heard.retain(|url, _| self.reported.contains_key(url));
        }
    }

    /// Forgets the standbys that are gone, and returns those that may have been promoted.
    fn silent(&mut self, now: Duration, serves_since: Option<Duration>) -> Vec<String> {
        let age = |at: Option<Duration>| at.map(|at| now.saturating_sub(at));
        self.reported.retain(|url, _| age(self.heard.get(url).copied().or(serves_since)) < Some(FORGET));
        self.heard.retain(|url, _| self.reported.contains_key(url));
        let is_silent = |url: &&String| age(self.heard.get(*url).copied()).is_none_or(|age| age > SILENT);
        self.reported.keys().filter(is_silent).cloned().collect()
    }
}

/// What a running member knows about its standbys.
#[derive(Default)]
pub(super) struct SharedStandbys {
    state: Mutex<Standbys>,
    any: Latch,
    pub(super) replaced_by: Mutex<Option<String>>,
    /// The URLs in the file. Locked during a write.
    stored: tokio::sync::Mutex<Vec<String>>,
}

impl SharedStandbys {
    pub(super) fn new(stored: Option<datadir::Standbys>) -> SharedStandbys {
        let mut shared = SharedStandbys::default();
        if let Some(datadir::Standbys { reported }) = stored {
            shared.stored.get_mut().extend(reported.keys().cloned());
            shared.state.get_mut().reported = reported;
            shared.any.set();
        }
        shared
    }

    pub(super) async fn wait_for_any(&self) {
        self.any.wait().await;
    }

    /// After a failure, the next call tries again.
    async fn store_changes(&self, host: &impl IdentityHost) {
        let mut stored = self.stored.lock().await;
        let changed = {
            let state = self.state.lock();
            state.reported.keys().ne(stored.iter()).then(|| state.reported.clone())
        };
        let Some(reported) = changed else { return };
        let urls = reported.keys().cloned().collect();
        if update(host, |state| state.peers.standbys = Some(datadir::Standbys { reported })).await.is_ok() {
            *stored = urls;
        }
    }
}

/// Notes that a replica at these peer URLs follows this cluster.
pub async fn note_standby(host: &impl IdentityHost, urls: Vec<String>) {
    let standbys = &host.shared_identity().standbys;
    urls.into_iter().for_each(|url| standbys.state.lock().note(url, host.unix_millis(), host.now()));
    standbys.any.set();
    standbys.store_changes(host).await;
}

/// Asks the standbys that may have been promoted, and fences the cluster if one has replaced it.
pub(super) async fn check(host: &impl IdentityHost, limit: Duration) -> Option<Conflict> {
    let shared = host.shared_identity();
    let silent = shared.standbys.state.lock().silent(host.now(), shared.serves_since.get().copied());
    let responses = join_all(silent.iter().map(|url| ask(host, url, Signing::Signed, limit))).await;
    let mut conflict = None;
    for (url, response) in silent.iter().zip(responses) {
        if let Some(theirs) = response
            && let Some(failover) = theirs.origin.failover
        {
            conflict = give_way(host, url, &theirs, failover).await.or(conflict);
        }
    }
    if conflict.is_none() {
        *shared.standbys.replaced_by.lock() = None;
    }
    host.follow_failover();
    shared.standbys.store_changes(host).await;
    conflict
}

/// Raises the fence that `failover` calls for. Returns a conflict for as long as that is missing.
async fn give_way(
    host: &impl IdentityHost,
    url: &str,
    theirs: &Description,
    failover: Failover,
) -> Option<Conflict> {
    let verdict = |is_current| judge(host, Evidence::Failover { failover, is_current });
    if verdict(false) == Verdict::Admit {
        return None;
    }
    // The fence needs a quorum, and writes must not get ahead of it when one returns.
    *host.shared_identity().standbys.replaced_by.lock() = Some(url.to_owned());
    host.follow_failover();
    let replaced = format!("the standby at {url} has replaced this cluster in a failover");
    let advice = format!(
        "To make this machine a replica of the new cluster, move {} away (it may have writes that the \
         standby lacks), and start it with --replica-of {}",
        host.shared_identity().dir.root().display(),
        tty::shell::quoted(url)
    );
    let is_current = host.raft().leader() != 0 && host.linearize().await.is_ok();
    // Read before the verdict, so that a revert after it voids the command.
    let cluster = host.cluster();
    if let Verdict::Stop(_) = verdict(is_current) {
        // A member that does not respond must not keep two clusters writing.
        let mut others = keep_history::request_all(host).await.into_iter();
        if let Some(Err(Obstacle::TooOld(name))) = others.find(|it| matches!(it, Err(Obstacle::TooOld(_)))) {
            let reason = format!(
                "{replaced}, and member {name} runs etcd, which cannot be fenced: stop that member. {advice}"
            );
            return Some(Conflict::Lost(outdated::refuse_starts(host, &reason)));
        }
        let id = theirs.standing.as_ref().map_or(0, |standing| standing.id);
        let promoted = theirs.known.members.iter().find(|member| member.id == id);
        let raise = ChangeFence {
            action: FenceAction::Raise.into(),
            number: cluster.lineage.fence_number,
            replica: id,
            name: promoted.map_or_else(|| url.to_owned(), capabilities::name),
            members: cluster.members.keys().copied().collect(),
            failover: failover.successor.unwrap_or_default(),
            ..ChangeFence::default()
        };
        if host.commit(raise, None).await.is_ok() && verdict(false) == Verdict::Admit {
            tracing::error!(reason = format!("{replaced}. {advice}"), "fenced this cluster");
        }
    }
    (verdict(false) != Verdict::Admit).then(|| {
        Conflict::Undecided(format!(
            "{replaced}. {advice}. To use this cluster instead, start its other members, and run `cairn \
             replica promote --revert`"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_silent_standby_is_asked_until_this_process_has_served_for_a_week_without_it() {
        let stored = r#"{"reported":{"a":100,"b":100},"had_leader_at":100,"outages":[{"from":1,"to":2}]}"#;
        let stored: datadir::Standbys = serde_json::from_str(stored).expect("the file of release 0.7.0");
        let mut state = Standbys { reported: stored.reported, heard: BTreeMap::new() };
        let start = 5 * FORGET;
        assert_eq!(state.silent(start, None), ["a", "b"], "however long the member was down");
        state.note("a".to_owned(), 200, start + SECOND);
        assert_eq!(Vec::from_iter(state.reported.values().copied()), [200, 100]);
        assert_eq!(state.silent(start + SECOND + SILENT, Some(start)), ["b"]);
        assert_eq!(state.silent(start + FORGET - SECOND, Some(start)), ["a", "b"]);
        assert_eq!(state.silent(start + FORGET, Some(start)), ["a"]);
        assert!(state.silent(start + FORGET + SECOND, Some(start)).is_empty());
        assert!(state.reported.is_empty() && state.heard.is_empty());
    }

    #[test]
    fn the_standbys_that_reported_last_are_kept() {
        let mut state = Standbys::default();
        (0..MAX_STANDBYS as u64 + 10).for_each(|at| state.note(at.to_string(), at, SECOND));
        assert_eq!((state.reported.len(), state.reported.values().min()), (MAX_STANDBYS, Some(&10)));
        assert_eq!(state.heard.len(), MAX_STANDBYS);
    }
}
