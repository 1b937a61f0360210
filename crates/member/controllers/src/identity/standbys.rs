//! Fences a cluster whose standby has replaced it in a failover.
//!
//! Each member stores the URLs of its replicas in the file `standbys`, and probes the replicas that have
//! stopped reporting. This file treats every replica as a standby. A promoted replica responds to the probe
//! with the failover that its operator has declared ([`backup::Failover`]). The fence is the same as in a
//! planned promotion ([`apply::Lineage`]), so `cairn replica promote --revert` lifts it, and the lineage
//! keeps it from being raised twice for one failover.

use std::collections::BTreeMap;
use std::time::Duration;

use apply::{ChangeFence, FenceAction};
use backup::Failover;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::controller::{Conflict, evaluate, update};
use super::{Evidence, IdentityDecision, IdentityHost, outdated};
use crate::calls::keep_history;
use crate::calls::members::{Description, query};
use crate::capabilities::{self, CapabilityError};
use crate::{Latch, Signing};

/// A standby is silent once its report is a second late.
const SILENT_AFTER: Duration = crate::calls::standbys::INTERVAL.saturating_add(Duration::from_secs(1));

/// A standby is forgotten after it has been silent for a week while this process has served.
const FORGET_AFTER: Duration = Duration::from_secs(7 * 24 * 3_600);

const MAX_STANDBYS: usize = 256;

/// The reports of the standbys. `reported` is written to the file `standbys` whenever its set of URLs
/// changes.
#[derive(Default)]
struct Standbys {
    /// By peer URL: when the replica last reported that it follows this cluster, in milliseconds since 1970.
    reported: BTreeMap<String, u64>,
    /// By peer URL: when this process received the last report, on its monotonic clock.
    received: BTreeMap<String, Duration>,
}

impl Standbys {
    fn note(&mut self, url: String, unix_millis: u64, now: Duration) {
        self.reported.insert(url.clone(), unix_millis);
        self.received.insert(url, now);
        if self.reported.len() > MAX_STANDBYS {
            let oldest = self.reported.values().copied().min();
            self.reported.retain(|_, at| Some(*at) != oldest);
            self.received.retain(|url, _| self.reported.contains_key(url));
        }
    }

    /// Returns the URLs of the silent standbys, which may have been promoted. First forgets those that have
    /// been silent for [`FORGET_AFTER`]. A standby without a report to this process counts as silent since
    /// `serves_since`, the time at which the process began to serve.
    fn silent(&mut self, now: Duration, serves_since: Option<Duration>) -> Vec<String> {
        let age = |at: Option<Duration>| at.map(|at| now.saturating_sub(at));
        self.reported
            .retain(|url, _| age(self.received.get(url).copied().or(serves_since)) < Some(FORGET_AFTER));
        self.received.retain(|url, _| self.reported.contains_key(url));
        let is_silent =
            |url: &&String| age(self.received.get(*url).copied()).is_none_or(|age| age > SILENT_AFTER);
        self.reported.keys().filter(is_silent).cloned().collect()
    }
}

/// What a running member knows about its standbys.
#[derive(Default)]
pub(super) struct SharedStandbys {
    state: Mutex<Standbys>,
    /// Set once any standby is known.
    any: Latch,
    /// The peer URL of a standby that has replaced this cluster, while the fence is still missing.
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

    /// Writes the file if the set of URLs has changed. After a failure, the next call retries.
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

/// Records that a replica at these peer URLs follows this cluster.
pub async fn note_standby(host: &impl IdentityHost, urls: Vec<String>) {
    let standbys = &host.shared_identity().standbys;
    urls.into_iter().for_each(|url| standbys.state.lock().note(url, host.unix_millis(), host.now()));
    standbys.any.set();
    standbys.store_changes(host).await;
}

/// Probes the standbys that may have been promoted, and fences the cluster if one of them has replaced it.
pub(super) async fn check(host: &impl IdentityHost, limit: Duration) -> Option<Conflict> {
    let shared = host.shared_identity();
    let silent = shared.standbys.state.lock().silent(host.now(), shared.serves_since.get().copied());
    let responses = join_all(silent.iter().map(|url| query(host, url, Signing::Signed, limit))).await;
    let mut conflict = None;
    for (url, response) in silent.iter().zip(responses) {
        if let Some(theirs) = response
            && let Some(failover) = theirs.origin.failover
        {
            conflict = raise_fence(host, url, &theirs, failover).await.or(conflict);
        }
    }
    // `follow_failover` makes this member refuse clients if `replaced_by` is set, and serve them again
    // otherwise.
    if conflict.is_none() {
        *shared.standbys.replaced_by.lock() = None;
    }
    host.follow_failover();
    shared.standbys.store_changes(host).await;
    conflict
}

/// Raises the fence that `failover` requires. Returns a conflict for as long as the fence is missing.
async fn raise_fence(
    host: &impl IdentityHost,
    url: &str,
    theirs: &Description,
    failover: Failover,
) -> Option<Conflict> {
    // `Admit` means that this failover needs no fence, or has one already. `is_current` is true if this
    // member has just applied all committed entries.
    let decision = |is_current| evaluate(host, Evidence::Failover { failover, is_current });
    if decision(false) == IdentityDecision::Admit {
        return None;
    }
    // The fence needs a quorum. Clients are refused from now on, so that no write gets ahead of the fence
    // when a quorum returns.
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
    // Lifting a fence increments the fence number, and a proposal with an old number has no effect. The
    // number is read before the decision, so that this proposal cannot undo a later `--revert`.
    let cluster = host.cluster();
    if let IdentityDecision::Stop(_) = decision(is_current) {
        // etcd cannot be fenced, so a member that is known to run etcd prevents the fence. A member that does
        // not respond does not prevent it, or both clusters would continue to accept writes. The request for
        // `--keep-history` is sent only to find out which members run etcd.
        let mut others = keep_history::request_all(host).await.into_iter();
        if let Some(Err(CapabilityError::RunsEtcd(name))) =
            others.find(|it| matches!(it, Err(CapabilityError::RunsEtcd(_))))
        {
            let reason = format!(
                "{replaced}, and member {name} runs etcd, which cannot be fenced: stop that member. {advice}"
            );
            return Some(Conflict::Lost(outdated::refuse_starts(host, &reason)));
        }
        let id = theirs.status.as_ref().map_or(0, |status| status.id);
        let promoted = theirs.cluster_info.members.iter().find(|member| member.id == id);
        let raise = ChangeFence {
            action: FenceAction::Raise.into(),
            number: cluster.lineage.fence_number,
            replica: id,
            name: promoted.map_or_else(|| url.to_owned(), capabilities::name),
            members: cluster.members.keys().copied().collect(),
            failover: failover.successor.unwrap_or_default(),
            ..ChangeFence::default()
        };
        if host.commit(raise, None).await.is_ok() && decision(false) == IdentityDecision::Admit {
            tracing::error!(reason = format!("{replaced}. {advice}"), "fenced this cluster");
        }
    }
    (decision(false) != IdentityDecision::Admit).then(|| {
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
    fn a_silent_standby_is_probed_for_a_week() {
        let stored = r#"{"reported":{"a":100,"b":100},"had_leader_at":100,"outages":[{"from":1,"to":2}]}"#;
        let stored: datadir::Standbys = serde_json::from_str(stored).expect("the file of release 0.7.0");
        let mut state = Standbys { reported: stored.reported, received: BTreeMap::new() };
        let start = 5 * FORGET_AFTER;
        assert_eq!(state.silent(start, None), ["a", "b"], "however long the member was down");
        state.note("a".to_owned(), 200, start + SECOND);
        assert_eq!(Vec::from_iter(state.reported.values().copied()), [200, 100]);
        assert_eq!(state.silent(start + SECOND + SILENT_AFTER, Some(start)), ["b"]);
        assert_eq!(state.silent(start + FORGET_AFTER - SECOND, Some(start)), ["a", "b"]);
        assert_eq!(state.silent(start + FORGET_AFTER, Some(start)), ["a"]);
        assert!(state.silent(start + FORGET_AFTER + SECOND, Some(start)).is_empty());
        assert!(state.reported.is_empty() && state.received.is_empty());
    }

    #[test]
    fn the_standbys_that_reported_last_are_kept() {
        let mut state = Standbys::default();
        (0..MAX_STANDBYS as u64 + 10).for_each(|at| state.note(at.to_string(), at, SECOND));
        assert_eq!((state.reported.len(), state.reported.values().min()), (MAX_STANDBYS, Some(&10)));
        assert_eq!(state.received.len(), MAX_STANDBYS);
    }
}
