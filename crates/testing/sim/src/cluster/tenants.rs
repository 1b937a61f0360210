//! Kept history and tenants: members ask for another `--keep-history` at each start, an administrator changes
//! tenants and their users, and those users compact and read old revisions at any member.
//!
//! Checked against [`super::floors`]:
//!
//! - A read succeeds only at or above its caller's floor when it began, and returns the version of its
//!   revision. For a watch and a serializable range that is the floor at their member.
//! - A read or a compaction is refused only because of its caller's own floor.
//! - A member's own compaction passes no floor before [`LONGEST_AGO`], never the highest, and keeps
//!   `--keep-history`.

use std::time::Duration;

use api::Method;
use api::authpb::Permission;
use api::authpb::permission::Type;
use api::cairnpb::ChangeTenantRequest;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleGrantPermissionRequest, CompactionRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest, WatchCreateRequest,
};
use api::mvccpb::KeyValue;
use api::raft_request::Command;
use apply::{Body, Rejection};
use auth::{ROOT_ROLE, ROOT_USER};
use bytes::Bytes;
use prost::Message as _;
use service::watches::{self, HubStream as _};
use service::{Call, Credentials, Error, access, kv, range, users};

use super::authentication::add_user;
use super::checks::{Checked, Violation, ensure};
use super::env::Env;
use super::event::Event;
use super::floors::{FloorCounts, Floors, LONGEST_AGO, USERS};
use super::plan::{MILLISECOND, Plan, SECOND, Time};
use super::request_handler::{admit, admit_root};
use super::sim_thread::Thread;
use super::streams::Stream;
use super::world::World;

/// The role of all users but root. It may read and write all keys of a run.
const ROLE: &str = "tenants";

/// The key that is read at old revisions. The other clients write it.
const KEY: Bytes = Bytes::from_static(b"k1");

/// The longest pause between two requests.
const PAUSE: Time = 300 * MILLISECOND;

/// A short storm of all faults, with tenants.
pub(crate) fn run(seed: u64) -> Result<FloorCounts, Violation> {
    let plan = Plan {
        tenants: true,
        retention: seed.is_multiple_of(3).then(|| Duration::from_secs(8)),
        fault_time: 50 * SECOND,
        fault_interval: 2 * SECOND,
        think_time: SECOND / 2,
        ..Plan::from_seed(seed)
    };
    let mut world = World::with_plan(plan, seed);
    world.run()?;
    Ok(world.env.floor_counts)
}

impl World {
    /// Sends a random request to a random member.
    pub(crate) fn step_tenants(&mut self) {
        if self.clients_stopped {
            return;
        }
        let Env { random, queue, checks, .. } = &mut *self.env;
        queue.after(random.below(PAUSE), Event::Tenants);
        let choice = random.below(24);
        let is_enabled = checks.permissions.current().is_auth_enabled;
        let [user, other] = [(); 2].map(|()| USERS[random.below(USERS.len() as u64) as usize]);
        let recent = (checks.revision() - random.below(30) as i64).max(1);
        let near_a_floor = (checks.floors.current().of(other) + random.below(5) as i64 - 3).max(1);
        self.run_at_any_member(async move |thread| {
            // A member that has not enabled authentication yet treats all callers like root.
            let user = if thread.member.shared().auth.is_enabled() { user } else { ROOT_USER };
            let read = Read { user, revision: near_a_floor, wants_kept_history: false };
            // The log shows what the administrator's requests have done.
            let _ = match choice {
                0..4 if !is_enabled => enable(thread).await,
                0 => change_tenant(thread, other).await,
                1..6 => compact(thread, user, recent).await,
                6..10 => read.range(thread, false).await,
                10..12 => read.range(thread, true).await,
                12..14 => Read { wants_kept_history: true, ..read }.range(thread, false).await,
                14..17 => read.txn(thread, false).await,
                17..20 => read.txn(thread, true).await,
                _ => read.watch(thread).await,
            };
        });
    }
}

/// Creates the users, and enables authentication. Several of these may run at once.
async fn enable(thread: &Thread<'_>) -> Result<(), Error> {
    for user in USERS {
        add_user(thread, user, if user == ROOT_USER { ROOT_ROLE } else { ROLE }, "password").await?;
    }
    let permission = Permission { perm_type: Type::Readwrite.into(), key: "a".into(), range_end: "z".into() };
    let request = AuthRoleGrantPermissionRequest { name: ROLE.to_owned(), perm: Some(permission) };
    let call = admit_root(thread, Method::RoleGrantPermission).await?;
    users::role_grant_permission(thread, &call, request).await?;
    let call = admit_root(thread, Method::AuthEnable).await?;
    users::enable(thread, &call, AuthEnableRequest {}).await.map(drop)
}

/// Removes one of two tenants, or sets it with this user, with none in place of root, or with the one that it
/// has.
async fn change_tenant(thread: &Thread<'_>, user: &str) -> Result<(), Error> {
    let request = thread.env(|Env { random, .. }| {
        let name = format!("t{}", random.below(2));
        ChangeTenantRequest {
            prefix: Some(format!("{name}/").into()),
            name,
            quota: Some(10_000 + random.below(10_000) as i64),
            user: (!random.one_in(6)).then(|| if user == ROOT_USER { "" } else { user }.to_owned()),
            write_rate: random.one_in(4).then(|| 10_000 * random.below(2) as i64),
            remove: random.one_in(4),
        }
    });
    let _ = controllers::tenants::change(thread, request).await;
    Ok(())
}

/// Admits a call with the client certificate of a user.
async fn admit_user(thread: &Thread<'_>, method: Method, user: &str) -> Result<Call, Error> {
    admit(thread, method, Credentials { token: None, common_name: Some(user.to_owned()) }).await
}

/// Whether a compaction succeeds or is refused as compacted, its caller's floor has reached its revision.
async fn compact(thread: &Thread<'_>, user: &str, revision: i64) -> Result<(), Error> {
    let request = CompactionRequest { revision, physical: thread.env(|env| env.random.one_in(3)) };
    let mut call = admit_user(thread, Method::Compact, user).await?;
    call.wants_kept_history = thread.env(|env| env.random.one_in(2));
    let result = kv::compact(thread, &call, request).await;
    if let Ok(_) | Err(Error::Rejected(Rejection::Compacted)) = result {
        check(thread, |env| {
            let floor = env.checks.floors.current().of(user);
            ensure!(floor >= revision, "{user} gets {result:?} for {request:?}, and has the floor {floor}");
            Ok(())
        });
    }
    Ok(())
}

/// A read at an old revision.
#[derive(Clone, Copy, Debug)]
struct Read {
    user: &'static str,
    revision: i64,
    wants_kept_history: bool,
}

impl Read {
    fn request(self, serializable: bool) -> RangeRequest {
        RangeRequest { key: KEY, revision: self.revision, serializable, ..RangeRequest::default() }
    }

    async fn range(self, thread: &Thread<'_>, serializable: bool) -> Result<(), Error> {
        let began = if serializable { thread.member.applied_index() } else { last_applied(thread) };
        let mut call = admit_user(thread, Method::Range, self.user).await?;
        call.wants_kept_history = self.wants_kept_history;
        let found = range::range_whole(thread, &call, &self.request(serializable)).await;
        check(thread, |env| self.check_result(env, "range", began, found.map(|response| response.kvs)));
        Ok(())
    }

    async fn txn(self, thread: &Thread<'_>, writes: bool) -> Result<(), Error> {
        let began = last_applied(thread);
        let put = Request::RequestPut(PutRequest { key: "t0/written".into(), ..PutRequest::default() });
        let requests = [Request::RequestRange(self.request(false))].into_iter().chain(writes.then_some(put));
        let success = requests.map(|request| RequestOp { request: Some(request) }).collect();
        let call = admit_user(thread, Method::Txn, self.user).await?;
        let reply = kv::decoded_txn(thread, &call, TxnRequest { success, ..TxnRequest::default() }).await;
        let body = async { reply?.into_whole(thread, &call).await };
        let found = body.await.and_then(|body| {
            let Body::Txn(mut txn) = body else { return Err(Error::UnexpectedReply) };
            match txn.responses.swap_remove(0).response {
                Some(Response::ResponseRange(range)) => Ok(range.kvs),
                _ => Err(Error::UnexpectedReply),
            }
        });
        check(thread, |env| self.check_result(env, "transaction", began, found));
        Ok(())
    }

    /// Watches until the first events or the cancellation. `watchers` checks the events themselves.
    async fn watch(self, thread: &Thread<'_>) -> Result<(), Error> {
        let call = admit_user(thread, Method::Watch, self.user).await?;
        let began = thread.member.applied_index();
        let stream = Stream::open(thread, thread.shard());
        let request =
            WatchCreateRequest { key: KEY, start_revision: self.revision, ..WatchCreateRequest::default() };
        watches::create(thread, &stream, access::identify(thread, &call), &request, |_| true);
        let receive = async {
            while let Some(frame) = std::future::poll_fn(|context| stream.poll_next(context)).await {
                let response = frame.to_message();
                if response.compact_revision != 0 {
                    return check(thread, |env| {
                        let floor = self.floor(env.checks.floors.current());
                        ensure!(
                            (self.revision + 1..=floor).contains(&response.compact_revision),
                            "the watch {self:?} with the floor {floor} gets {response:?}"
                        );
                        Ok(())
                    });
                } else if !response.events.is_empty() {
                    return check(thread, |env| self.check_served(env, "watch", began));
                }
            }
        };
        clock::timeout(thread, Duration::from_secs(2), receive).await;
        stream.close();
        Ok(())
    }

    fn floor(self, floors: &Floors) -> i64 {
        if self.wants_kept_history && self.user == ROOT_USER {
            floors.compacted
        } else {
            floors.of(self.user)
        }
    }

    /// Checks the result of a read that must know the log up to the entry `began`.
    fn check_result(
        self,
        env: &mut Env,
        kind: &str,
        began: u64,
        found: Result<Vec<KeyValue>, Error>,
    ) -> Checked {
        match found {
            Ok(found) => {
                let expected = env.checks.version_before(&KEY, self.revision + 1);
                ensure!(found.first() == expected, "the {kind} {self:?} finds {found:?}, not {expected:?}");
                self.check_served(env, kind, began)
            }
            Err(Error::Rejected(Rejection::Compacted)) => {
                let floors = env.checks.floors.current();
                let floor = self.floor(floors);
                ensure!(self.revision < floor, "the {kind} {self:?} is refused, and its floor is {floor}");
                env.floor_counts.hidden += u64::from(self.revision >= floors.compacted);
                Ok(())
            }
            Err(_) => Ok(()),
        }
    }

    fn check_served(self, env: &mut Env, kind: &str, began: u64) -> Checked {
        let floors = env.checks.floors.at(began);
        let floor = self.floor(floors);
        ensure!(self.revision >= floor, "the {kind} {self:?} reads below its floor {floor} of entry {began}");
        env.floor_counts.spared += u64::from(self.revision < floors.highest());
        Ok(())
    }
}

/// Checks a command that a duty of this member proposes, if it is a real compaction.
pub(crate) fn check_proposal<C: Command>(thread: &Thread<'_>, command: &C) {
    if C::FIELD != CompactionRequest::FIELD {
        return;
    }
    let request = CompactionRequest::decode(&*command.encode_to_vec()).expect("it has the field of one");
    let id = thread.member.id;
    let revision = request.revision;
    let tenancy = &thread.member.shared().cluster.get().tenancy;
    check(thread, |env| {
        // Automatic compaction is real while no history is kept.
        if env.plan.retention.is_some() && !tenancy.defers_compaction() {
            return Ok(());
        }
        let floors = env.checks.floors.current();
        let now = env.now();
        if env.plan.quota.is_some() {
            ensure!(
                revision <= floors.highest(),
                "member {id} compacts to {revision}, beyond all of {floors:?}"
            );
            return Ok(());
        }
        let ago = |time| env.checks.revision_ago(now, time).unwrap_or(-1);
        let most = floors.highest().min(floors.lowest().max(ago(LONGEST_AGO)));
        ensure!(revision <= most, "member {id} compacts to {revision}, beyond {most} with {floors:?}");
        let kept = tenancy.keep_history();
        ensure!(revision <= ago(kept), "member {id} compacts to {revision}, within the last {kept:?}");
        env.floor_counts.expired += 1;
        Ok(())
    });
}

/// The last entry that any member has applied.
fn last_applied(thread: &Thread<'_>) -> u64 {
    thread.env(|env| env.checks.last())
}

fn check(thread: &Thread<'_>, check: impl FnOnce(&mut Env) -> Checked) {
    thread.env(|env| {
        let checked = check(env);
        env.check(checked);
    });
}
