//! Compares the data of a replica with the cluster's.
//!
//! The source of a replica may itself be damaged, so the reference is the hash on which a majority of the
//! voters agrees. A member caches the last such hash, and each replica hashes its own store at that revision.
//! So any number of replicas costs the members little.

use std::sync::Arc;
use std::time::Duration;

use controllers::CorruptionHost;
use controllers::calls::hashes::{HashError, request_within};
use futures_util::future::join_all;
use mvcc::HashKv;
use parking_lot::Mutex;
use replica::Upstream;
use replica::wire::{Call, Hash, Reason, Refusal};
use tokio::time::{sleep, timeout};

use super::source::unavailable;
use crate::member::Member;

/// The interval of a replica's checks without `--corrupt-check-time`.
const INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The pause before a request is repeated to a process that is behind or busy. `ATTEMPTS` limits the requests
/// to a member.
const PAUSE: Duration = Duration::from_millis(200);
const ATTEMPTS: usize = 5;
/// A check without a result is repeated after this time, plus ten times its duration.
const RETRY: Duration = Duration::from_secs(2);

/// The last hash of the cluster that this member has obtained.
#[derive(Default)]
pub(crate) struct ClusterHash {
    last: Mutex<Option<MajorityHash>>,
    /// Held while the hashes of the voters are collected.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy)]
struct MajorityHash {
    /// When the collection of the hashes began, on the member's clock.
    began: Duration,
    hash: HashKv,
    /// Whether this member's own hash agrees with the majority's.
    is_own: bool,
}

impl ClusterHash {
    /// Whether this member's data have diverged from those of a majority of the voters.
    pub(super) fn is_diverged(&self) -> bool {
        self.last.lock().is_some_and(|last| !last.is_own)
    }

    /// Drops the cached hash, after this process has got new data.
    pub(crate) fn forget(&self) {
        *self.last.lock() = None;
    }
}

/// The revision at which to request a hash. If `revision` is the compacted revision, the result is 0, which
/// means the current revision. A request for the compacted revision itself gives no comparable hashes: the
/// processes that have run that compaction return the hash from before it, and the others do not.
fn revision_to_request(revision: i64, compact_revision: i64) -> i64 {
    if revision == compact_revision { 0 } else { revision }
}

/// The hash on which a majority of the voters agrees, at most `age` old. The computation continues if the
/// future is dropped.
pub(super) async fn of_cluster(member: &Member, age: Duration) -> Result<Hash, Refusal> {
    let since = member.now().saturating_sub(age);
    let member = member.this().ok_or_else(|| unavailable("is stopping"))?;
    let cached = move |member: &Member| {
        let last = (*member.replication.cluster_hash.last.lock())?;
        (last.began >= since && last.hash.compact_revision == member.store().compact_revision())
            .then_some(last)
    };
    let shared = Arc::clone(&member);
    let agreed = tokio::spawn(async move {
        let state = &shared.replication.cluster_hash;
        let _turn = state
            .turn
            .try_lock()
            .map_err(|_| Refusal::new(Reason::Busy, "is busy computing the hash of its data"))?;
        if let Some(agreed) = cached(&shared) {
            return Ok(agreed);
        }
        let agreed = find_majority_hash(&shared)
            .await
            .map_err(|why| unavailable(format!("cannot determine the hash of the cluster's data: {why}")))?;
        *state.last.lock() = Some(agreed);
        Ok::<_, Refusal>(agreed)
    });
    let HashKv { hash, revision, compact_revision, is_ambiguous } =
        agreed.await.map_err(|_| unavailable("is stopping"))??.hash;
    // The checksums of users, roles, leases and members, by Raft index. The hash covers only keys.
    let states = member.shared().sums.states().into_iter().map(|mark| (mark.index, mark.sum)).collect();
    Ok(Hash {
        hash,
        revision,
        compact_revision,
        state_format: apply::STATE_FORMAT,
        states,
        is_unambiguous: !is_ambiguous,
    })
}

async fn find_majority_hash(member: &Member) -> Result<MajorityHash, String> {
    let began = member.now();
    let cluster = member.cluster();
    let own = member.hash_kv(0).await.map_err(|error| error.to_string())?;
    let limit = controllers::calls::hashes::time_limit(member) + 4 * (member.now() - began);
    let voters = cluster.voters();
    let revision = revision_to_request(own.revision, own.compact_revision);
    let mut requests = Vec::new();
    for id in &voters {
        requests.push(hash_of(member, &cluster.members[id], (own, revision), limit));
    }
    let hashes: Vec<HashKv> = join_all(requests).await.into_iter().flatten().collect();
    // After this read round, this member has applied all that the others had when they responded.
    member.linearize().await.map_err(|error| error.to_string())?;
    let store = member.store();
    if store.compact_revision() != own.compact_revision
        || revision == 0 && store.current_revision() != own.revision
    {
        return Err("its data changed while the hashes were collected".to_owned());
    }
    let hash = majority(&hashes, voters.len())
        // The majority's hash is useless if it neither confirms nor contradicts this member's, as when both
        // are ambiguous or they cover different revisions.
        .filter(|hash| hash.confirms(&own) || hash.contradicts(&own))
        .ok_or("no majority of the voters returned the same hash")?;
    let is_own = hash.confirms(&own);
    if !is_own {
        tracing::error!(
            revision = own.revision,
            "this member's data differs from that of a majority of the voters, so it has stopped serving \
             replicas; run `cairn status`"
        );
        // Requests a corruption check of this member.
        controllers::corruption::suspect(member);
    }
    Ok(MajorityHash { began, hash, is_own })
}

/// Requests the hash of the voter `other` at `revision`. `own` is this member's hash. Returns `None` if the
/// voter gives no hash that covers the same revisions as `own`.
async fn hash_of(
    member: &Member,
    other: &apply::Member,
    (own, revision): (HashKv, i64),
    limit: Duration,
) -> Option<HashKv> {
    if other.id == member.id() {
        return Some(own);
    }
    for url in &other.peer_urls {
        for _ in 0..ATTEMPTS {
            match request_within(
                member,
                (url, other.id),
                CorruptionHost::first_state(member),
                revision,
                limit,
            )
            .await
            {
                Ok(found)
                    if found.compact_revision == own.compact_revision
                        && found.current_revision >= own.revision =>
                {
                    return Some(found.at(own.revision));
                }
                Ok(_) | Err(HashError::Future) => sleep(PAUSE).await,
                Err(_) => break,
            }
        }
    }
    None
}

/// The hash that a majority of the voters has returned. A hash is *ambiguous* if a store with the same
/// history could return another one, as for a compacted store without keys. An unambiguous hash is preferred
/// to an ambiguous one that agrees with it.
fn majority(hashes: &[HashKv], voters: usize) -> Option<HashKv> {
    let has_majority =
        |hash: &&HashKv| 2 * hashes.iter().filter(|other| other.confirms(hash)).count() > voters;
    hashes.iter().filter(has_majority).min_by_key(|hash| hash.is_ambiguous).copied()
}

/// The result of a replica's check.
pub(super) enum Comparison {
    /// The data are equal at this revision.
    Equal(i64),
    /// The data differ. The replica has stopped serving, and fetches the data again.
    Differs,
    /// The comparison has no result, for this reason.
    Unknown(String),
}

/// Checks the data of this replica at its start, and then regularly. Never returns.
pub(super) async fn monitor(member: &Member, upstream: &Upstream) {
    let interval =
        Some(member.config().duties.corrupt_check).filter(|time| !time.is_zero()).unwrap_or(INTERVAL);
    member.phases.published.wait().await;
    loop {
        let began = member.now();
        match compare(member, upstream, interval).await {
            Comparison::Unknown(_) => sleep(interval.min(RETRY + 10 * (member.now() - began))).await,
            _ => sleep(interval).await,
        }
    }
}

/// Compares the data of this replica with a hash of the cluster that is at most `age` old.
pub(super) async fn compare(member: &Member, upstream: &Upstream, age: Duration) -> Comparison {
    let mut comparison = compare_once(member, upstream, age).await;
    // A compaction between the two hashes leaves a comparison without a result, so it is tried once more.
    if matches!(comparison, Comparison::Unknown(_)) {
        sleep(PAUSE).await;
        comparison = compare_once(member, upstream, age).await;
    }
    if matches!(comparison, Comparison::Differs) {
        tracing::error!(
            "this replica's data differs from the cluster's; the replica stops serving clients, and fetches \
             the data again"
        );
        // Closes the client ports.
        member.replication.closing.set();
        let differs_from = Some(member.cluster().lineage.incarnation);
        match super::change_record(member, move |record| record.differs_from = differs_from).await {
            Ok(()) => drop(member.replication.restart.set()),
            Err(error) => member.repairs.note_damage(format!(
                "the data differs from the cluster's, and the data directory cannot be updated to fetch it \
                 again: {error}"
            )),
        }
    }
    comparison
}

async fn compare_once(member: &Member, upstream: &Upstream, age: Duration) -> Comparison {
    let began = member.now();
    let cluster = loop {
        let age = u64::try_from(age.saturating_add(member.now() - began).as_millis()).unwrap_or(u64::MAX);
        match replica::call(member, upstream, Call::Hash(age)).await.map(|response| response.hash) {
            Ok(Some(hash)) => break hash,
            Ok(None) => return Comparison::Unknown("the source sent no hash".to_owned()),
            Err(error) if error.reason() == Some(Reason::Busy) => sleep(PAUSE).await,
            Err(error) => return Comparison::Unknown(format!("the source {error}")),
        }
    };
    let caught_up = async {
        member.replication.feed.wait_for(upstream.read_index().await?).await;
        Some(())
    };
    if !matches!(timeout(member.config().request_timeout(), caught_up).await, Ok(Some(()))) {
        return Comparison::Unknown("this replica is behind the cluster".to_owned());
    }
    // A mark is the checksum of users, roles, leases and members at a Raft index.
    let differs = |mark: &apply::Mark| cluster.states.get(&mark.index).is_some_and(|sum| *sum != mark.sum);
    if cluster.state_format == apply::STATE_FORMAT && member.shared().sums.states().iter().any(differs) {
        return Comparison::Differs;
    }
    let Hash { hash, revision, compact_revision, is_unambiguous, .. } = cluster;
    let agreed =
        HashKv { hash, revision, compact_revision, is_ambiguous: compact_revision > 0 && !is_unambiguous };
    match member.hash_kv(revision_to_request(revision, compact_revision)).await {
        Ok(own) if own.confirms(&agreed) => Comparison::Equal(own.revision),
        Ok(own) if own.contradicts(&agreed) => Comparison::Differs,
        Ok(_) => {
            Comparison::Unknown("a compaction ran during the comparison, or the store has no keys".to_owned())
        }
        Err(error) => Comparison::Unknown(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_more_than_half_of_all_voters_make_the_hash_of_the_cluster() {
        let kv = |hash: &u32| HashKv { hash: *hash, compact_revision: 2, revision: 9, is_ambiguous: false };
        let of_etcd = HashKv { is_ambiguous: true, ..kv(&1) };
        assert_eq!(majority(&[of_etcd, kv(&1), of_etcd], 3), Some(kv(&1)));
        let majority =
            |hashes: &[u32], voters| Some(majority(&Vec::from_iter(hashes.iter().map(kv)), voters)?.hash);
        assert_eq!(majority(&[7, 1, 1], 3), Some(1));
        assert_eq!(majority(&[1], 1), Some(1));
        assert_eq!([majority(&[7, 1], 3), majority(&[1], 2), majority(&[1, 1, 7], 5)], [None; 3]);
    }
}
