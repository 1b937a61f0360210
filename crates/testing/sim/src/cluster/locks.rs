//! Runs in which clients compete for a lock and in an election, while members and links fail.
//!
//! Calls are canceled at any moment, and a session may call at two members at once. Checked against the
//! history of the keys:
//!
//! - A call returns only with the oldest key below its name, and observers see only such keys, in order.
//! - The key of a call that has returned stays until its session releases it, or its lease ends.
//! - Without faults, the key of a canceled call is deleted soon, and calls succeed.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api::Method;
use api::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, MemberListRequest};
use api::mvccpb::KeyValue;
use api::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest};
use api::v3lockpb::{LockRequest, UnlockRequest};
use bytes::Bytes;
use clock::Clock;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use service::locks::{self, election};
use service::{Error, cluster, leases};

use super::Plan;
use super::checks::{Checked, Checks, Violation, ensure};
use super::env::Env;
use super::event::Event;
use super::lock_host::LockMember;
use super::plan::{Fault, MILLISECOND, SECOND, Time};
use super::request_handler::admit_root;
use super::sim_thread::Thread;
use super::world::World;
use crate::Random;

const LOCK: Bytes = Bytes::from_static(b"mutex");
const ELECTION: Bytes = Bytes::from_static(b"office");

/// The time to live of a session, in seconds. No client renews it.
const TTL: i64 = 6;

pub(crate) fn run(seed: u64) -> Checked {
    use Fault::{
        Compaction, Delay, Loss, OneWayPartition, Partition, Pause, ProcessKill, SlowApply, Transfer,
    };
    let mut random = Random::new(seed ^ 0x10c4_5eed);
    let plan = Plan {
        fault_interval: 4 * SECOND,
        faults: vec![
            Loss,
            Delay,
            Partition,
            OneWayPartition,
            ProcessKill,
            Pause,
            SlowApply,
            Transfer,
            Compaction,
        ],
        authentication: random.one_in(2),
        watchers: 1,
        shards: 1 + random.below(8) as usize,
        ..Plan::quiet(seed, [1, 3, 3, 5][random.below(4) as usize])
    };
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.env.queue.at(5 * SECOND, Event::Fault);
    let mut lease = 0;
    let lag = random.below(2) * random.below(200 * MILLISECOND);
    world.env.shard_wait = random.below(2) * random.below(100 * MILLISECOND);
    while world.env.now() < 30 * SECOND {
        world.run_for(random.below(600 * MILLISECOND))?;
        // Calls at this member learn late what calls of the same session have done elsewhere.
        world.env.apply_delay[0] = lag;
        lease += 1;
        start(&mut world, Session { lease, is_calm: false });
    }

    world.faults().end();
    world.env.shard_wait = 0;
    world.run_for(20 * SECOND)?;
    let before = world.env.released.len();
    for lease in lease + 1..lease + 10 {
        start(&mut world, Session { lease, is_calm: true });
        world.run_for(random.below(600 * MILLISECOND))?;
    }
    world.clients_stopped = true;
    world.run_for(15 * SECOND)?;
    ensure!(world.env.released.len() > before, "no call has got its lock since faults ended");
    world.verifier().check_final_state()
}

/// A lease, with which one or two calls wait. Even leases ask for the lock, and odd ones campaign.
#[derive(Clone, Copy)]
struct Session {
    lease: i64,
    /// Faults have ended long ago, and the session makes one call.
    is_calm: bool,
}

/// Starts a session, and now and then its second call, or another client.
fn start(world: &mut World, session: Session) {
    world.run_at_any_member(async move |thread| _ = session.begin(thread).await);
    match world.env.random.below(8) {
        0..4 if !session.is_calm => world.run_at_any_member(async move |thread| {
            pause(thread, 300 * MILLISECOND).await;
            let _ = session.compete(thread).await;
        }),
        4 => world.run_at_any_member(async |thread| {
            _ = clock::timeout(thread, Duration::from_secs(3), observe(thread)).await
        }),
        5 => world.run_at_any_member(async |thread| _ = read_leader(thread).await),
        _ => {}
    }
}

impl Session {
    fn name(self) -> Bytes {
        if self.lease % 2 == 0 { LOCK } else { ELECTION }
    }

    fn key(self) -> Bytes {
        key_of(&self.name(), self.lease)
    }

    async fn begin(self, thread: &Thread<'_>) -> Result<(), Error> {
        let request = LeaseGrantRequest { id: self.lease, ttl: TTL };
        leases::grant(thread, &admit_root(thread, Method::LeaseGrant).await?, request).await?;
        if self.lease % 4 == 0 {
            self.read_lease(thread).await?;
        }
        self.compete(thread).await
    }

    /// A lease that was granted has a time to live and is listed until it ends. So is each member.
    async fn read_lease(self, thread: &Thread<'_>) -> Result<(), Error> {
        let call = admit_root(thread, Method::LeaseTimeToLive).await?;
        let request = LeaseTimeToLiveRequest { id: self.lease, keys: true };
        let left = leases::time_to_live(thread, &call, request).await?.response;
        let call = admit_root(thread, Method::LeaseLeases).await?;
        let listed = leases::list(thread, &call, LeaseLeasesRequest {}).await?.response.leases;
        let call = admit_root(thread, Method::MemberList).await?;
        let members =
            cluster::member_list(thread, &call, MemberListRequest { linearizable: true }).await?.members;
        check(thread, |env| {
            let is_known =
                left.granted_ttl == TTL && left.ttl <= TTL && listed.iter().any(|one| one.id == self.lease);
            ensure!(
                is_known || env.checks.ended.contains_key(&self.lease),
                "{left:?} and {listed:?} for a new lease"
            );
            ensure!(members.len() == env.plan.members, "the member list is {members:?}");
            Ok(())
        });
        Ok(())
    }

    /// Waits for the lock until the call is canceled, holds it for a while, and releases it.
    async fn compete(self, thread: &Thread<'_>) -> Result<(), Error> {
        let host = LockMember::on(thread);
        // Some calls are canceled while they write their key.
        let limit = thread.env(|env| match env.random.one_in(4) {
            true => env.random.below(10 * MILLISECOND),
            false => env.random.below(2 * SECOND),
        });
        let Some(acquired) = clock::timeout(
            thread,
            Duration::from_micros(limit),
            acquire(thread, &host, &self.name(), self.lease),
        )
        .await
        else {
            if self.is_calm {
                Clock::sleep(thread, Duration::from_secs(1)).await;
                check(thread, |env| {
                    ensure!(
                        current(&env.checks, &self.key()).is_none(),
                        "a canceled call has left {:?}",
                        self.key()
                    );
                    Ok(())
                });
            }
            return Ok(());
        };
        let rev = acquired?;
        pause(thread, 700 * MILLISECOND).await;
        check(thread, |env| {
            let exists = current(&env.checks, &self.key()).is_some_and(|pair| pair.create_revision == rev);
            let may_be_gone = !env.released.insert(self.lease) || env.checks.ended.contains_key(&self.lease);
            ensure!(exists || may_be_gone, "the key {:?} was deleted while it held the lock", self.key());
            Ok(())
        });
        if self.name() == LOCK {
            let call = admit_root(thread, Method::Unlock).await?;
            return locks::unlock(&host, &call, UnlockRequest { key: self.key() }).await.map(drop);
        }
        let leader = Some(LeaderKey { name: ELECTION, key: self.key(), rev, lease: self.lease });
        let request = ProclaimRequest { leader: leader.clone(), value: "proclaimed".into() };
        let header =
            election::proclaim(&host, &admit_root(thread, Method::Proclaim).await?, request).await?.header;
        check(thread, |env| {
            check_holder(&env.checks, &ELECTION, &self.key(), header.unwrap_or_default().revision)
        });
        election::resign(&host, &admit_root(thread, Method::Resign).await?, ResignRequest { leader })
            .await
            .map(drop)
    }
}

pub(super) fn key_of(name: &Bytes, lease: i64) -> Bytes {
    [name, api::undo::lock_suffix(lease).as_bytes()].concat().into()
}

/// Locks with an even lease, and campaigns with an odd one. Returns the revision at which the holder's key
/// was created.
pub(super) async fn acquire(
    thread: &Thread<'_>,
    host: &Arc<LockMember>,
    name: &Bytes,
    lease: i64,
) -> Result<i64, Error> {
    let key = key_of(name, lease);
    let held_at = if lease % 2 == 0 {
        let call = admit_root(thread, Method::Lock).await?;
        let response = locks::lock(host, &call, LockRequest { name: name.clone(), lease }).await?;
        response.header.unwrap_or_default().revision
    } else {
        let call = admit_root(thread, Method::Campaign).await?;
        let request = CampaignRequest { name: name.clone(), lease, value: Bytes::new() };
        let created = election::campaign(host, &call, request).await?.leader.unwrap_or_default().rev;
        // The header is that of the write, which may be long before the election.
        thread.env(|env| last_revision_of(&env.checks, &key, created))
    };
    check(thread, |env| check_holder(&env.checks, name, &key, held_at));
    Ok(thread.env(|env| env.checks.version_before(&key, held_at + 1).map_or(0, |pair| pair.create_revision)))
}

/// Follows the leaders of the election.
async fn observe(thread: &Thread<'_>) -> Result<(), Error> {
    let call = admit_root(thread, Method::Observe).await?;
    let batches = election::observe(&LockMember::on(thread), &call, LeaderRequest { name: ELECTION })?;
    let mut leaders =
        pin!(batches.map_ok(|(batch, _)| stream::iter(batch).map(Ok::<_, Error>)).try_flatten());
    let mut last = (0, 0);
    while let Some(response) = leaders.next().await {
        let leader = response?.kv.unwrap_or_default();
        let position = (leader.create_revision, leader.mod_revision);
        check(thread, |Env { checks, .. }| {
            ensure!(last <= position, "an observer sees {leader:?} after the revisions {last:?}");
            check_holder(checks, &ELECTION, &leader.key, last_revision_of(checks, &leader.key, position.0))
        });
        last = position;
    }
    Ok(())
}

async fn read_leader(thread: &Thread<'_>) -> Result<(), Error> {
    let began = thread.env(|env| env.checks.revision());
    let call = admit_root(thread, Method::Leader).await?;
    let (response, _) =
        election::leader(&LockMember::on(thread), &call, LeaderRequest { name: ELECTION }).await?;
    let revision = response.header.unwrap_or_default().revision;
    let key = response.kv.unwrap_or_default().key;
    check(thread, |env| {
        ensure!(
            revision >= began,
            "the leader is read at revision {revision}, in a call that began at {began}"
        );
        check_holder(&env.checks, &ELECTION, &key, revision)
    });
    Ok(())
}

pub(super) async fn pause(thread: &Thread<'_>, below: Time) {
    Clock::sleep(thread, Duration::from_micros(thread.env(|env| env.random.below(below)))).await;
}

pub(super) fn check(thread: &Thread<'_>, invariant: impl FnOnce(&mut Env) -> Result<(), Violation>) {
    thread.env(|env| {
        let checked = invariant(env);
        env.check(checked);
    });
}

pub(super) fn current<'a>(checks: &'a Checks, key: &Bytes) -> Option<&'a KeyValue> {
    checks.version_before(key, i64::MAX)
}

/// The last revision at which a key exists that was created at `created`.
fn last_revision_of(checks: &Checks, key: &Bytes, created: i64) -> i64 {
    let mut versions = checks.versions.get(key).into_iter().flatten();
    let deletion = versions.find(|(revision, pair)| *revision > created && pair.is_none());
    deletion.map_or(checks.revision(), |(revision, _)| revision - 1)
}

/// At this revision, `key` is the oldest one below `name`.
pub(super) fn check_holder(checks: &Checks, name: &Bytes, key: &Bytes, revision: i64) -> Checked {
    let keys = checks.versions.keys().filter(|key| key.starts_with(name));
    let oldest = keys
        .filter_map(|key| checks.version_before(key, revision + 1))
        .min_by_key(|pair| pair.create_revision);
    ensure!(
        oldest.is_some_and(|oldest| oldest.key == key),
        "{key:?} has the lock at revision {revision}, where the oldest key is {oldest:?}"
    );
    Ok(())
}
