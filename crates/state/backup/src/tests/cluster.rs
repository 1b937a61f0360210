//! A cluster without a network: one state machine and its log, of which each member has its own view and its
//! own clock.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use api::authpb::Permission;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest,
    AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, CompactionRequest, Compare, DeleteRangeRequest,
    InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestHeader, RequestOp,
    TxnRequest,
};
use api::key_range::KeyRange;
use api::mvccpb::KeyValue;
use apply::backups::{Change, Flags};
use apply::{Machine, Options, Published, Shared, StateChange, snapshot};
use backend::{Backend, Seal, Storage};
use bytes::Bytes;
use futures_util::FutureExt as _;
use mvcc::{HashKv, RangeQuery};
use parking_lot::Mutex;
use prost::Message as _;
use raft::{Entry, EntryKind, Index, Term};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::{
    Archive, Control, DataOrigin, Error, Job, Moment, PendingFull, Plan, Route, Source, TimeIndex, Unsaved,
};

/// The time at which tests begin, in seconds since 1970.
pub(super) const EPOCH: i64 = 1_700_000_000;

/// A seeded generator that tasks share.
pub(super) struct Dice(AtomicU64);

impl Dice {
    pub(super) fn new(seed: u64) -> Dice {
        Dice(seed.wrapping_mul(0x2545_f491_4f6c_dd1d).into())
    }

    pub(super) fn next(&self) -> u64 {
        let mut mixed = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Relaxed);
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    pub(super) fn below(&self, limit: u64) -> u64 {
        self.next() % limit
    }

    pub(super) fn pick<'a, T>(&self, among: &'a [T]) -> Option<&'a T> {
        among.get(self.below(among.len().max(1) as u64) as usize)
    }
}

/// What a restore must bring back.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct State {
    pub(super) revision: i64,
    pub(super) keys: Vec<KeyValue>,
    hash: HashKv,
    /// With their times to live.
    leases: Vec<(i64, i64)>,
    /// Whether it is on, and its revision.
    authentication: (bool, u64),
    /// With their passwords and roles.
    users: Vec<(String, Option<Bytes>, Vec<String>)>,
    roles: Vec<(String, Vec<Permission>)>,
    alarms: Vec<AlarmMember>,
    tenancy: apply::tenancy::Tenancy,
}

impl State {
    pub(super) fn of(shared: &Shared) -> State {
        let mut leases =
            Vec::from_iter(shared.lessor.lock().stored().iter().map(|lease| (lease.id.0, lease.ttl)));
        leases.sort_unstable();
        let (users, roles) = shared.auth.read(|store| {
            let user =
                |name: String| (name.clone(), store.password_hash(&name), store.user_roles(&name).unwrap());
            let role = |name: String| (name.clone(), store.role_permissions(&name).unwrap());
            (store.users().into_iter().map(user).collect(), store.roles().into_iter().map(role).collect())
        });
        let keys = shared.store.range(&RangeQuery::new(KeyRange::all())).unwrap();
        let keys = keys.records.iter().map(mvcc::Record::decode).collect();
        State {
            revision: shared.store.current_revision(),
            keys,
            hash: shared.store.hash_kv(0).unwrap(),
            leases,
            authentication: (shared.auth.is_enabled(), shared.auth.revision()),
            users,
            roles,
            alarms: shared.alarms.get().get(AlarmType::None.into()).collect(),
            tenancy: shared.cluster.get().tenancy.clone(),
        }
    }
}

/// Opens an etcd snapshot as a restore does.
pub(super) fn open_snapshot(file: &Path) -> Shared {
    let mut body = Cursor::new(std::fs::read(file).unwrap());
    bolt::digest::verify(&mut body).unwrap();
    body.set_position(0);
    let backend =
        Backend::open(Storage::File(file.with_extension("redb")), backend::Options::default()).unwrap();
    apply::restore(&backend, body, &[apply::Member { id: 1, ..apply::Member::default() }], None).unwrap();
    Machine::open(backend, Options::default()).unwrap().1
}

/// A directory in memory where the system has one: these tests sync thousands of files.
pub(super) fn scratch() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { tempfile::tempdir_in(memory).unwrap() } else { tempfile::tempdir().unwrap() }
}

pub(super) struct Cluster {
    /// The lowest byte of the random numbers of its members, so that a test can tell whose timeline an id is.
    pub(super) number: u8,
    inner: Mutex<Inner>,
    began: Instant,
    dice: Dice,
    backend: Backend,
    views: [View; 3],
    pub(super) fails_fulls: AtomicBool,
    pub(super) skips_drills: AtomicBool,
    /// How many drills were started.
    pub(super) drills: AtomicU64,
    /// The jobs that were completed, in order.
    pub(super) completed: Mutex<Vec<Job>>,
    /// The jobs that were postponed since their last completion, with the reason.
    pub(super) postponed: Mutex<BTreeMap<Job, String>>,
}

/// What one member knows.
#[derive(Default)]
struct View {
    moments: TimeIndex,
    /// The term in which it believes to lead; 0 if it does not.
    leads: AtomicU64,
    is_paused: AtomicBool,
    clock_offset: AtomicI64,
    /// The entries that its log on disk no longer has.
    dropped: AtomicU64,
}

struct Inner {
    machine: Machine,
    shared: Shared,
    log: Vec<Entry>,
    /// The state after each entry, and the true time of that.
    states: Vec<(State, i64)>,
    logged: u64,
    term: u64,
    leader: usize,
}

impl Cluster {
    /// A new cluster whose member 0 leads. `began` is the instant of [`EPOCH`].
    pub(super) fn new(seed: u64, number: u8, began: Instant) -> Arc<Cluster> {
        let cluster = Cluster::empty(seed, number, began);
        cluster.elect(0);
        cluster.write();
        cluster
    }

    /// A cluster that is started from a copy of this one's disks.
    pub(super) fn cloned(&self, seed: u64, number: u8) -> Arc<Cluster> {
        let clone = self.without_leader(seed, number);
        clone.elect(0);
        clone
    }

    /// The members of a cluster that has this one's log up to now, and gets no more entries.
    pub(super) fn without_leader(&self, seed: u64, number: u8) -> Arc<Cluster> {
        let clone = Cluster::empty(seed, number, self.began);
        let log = self.inner.lock().log.clone();
        log.into_iter().for_each(|entry| clone.append(entry));
        clone.inner.lock().term = self.inner.lock().term;
        clone
    }

    fn empty(seed: u64, number: u8, began: Instant) -> Arc<Cluster> {
        let backend = Backend::open(Storage::memory(), backend::Options::default()).unwrap();
        let (machine, shared) = Machine::open(backend.clone(), Options::default()).unwrap();
        let inner = Inner { machine, shared, log: vec![], states: vec![], logged: 0, term: 0, leader: 0 };
        let dice = Dice::new(seed << 8 | u64::from(number));
        let cluster = Arc::new(Cluster {
            number,
            inner: inner.into(),
            began,
            dice,
            backend,
            views: Default::default(),
            fails_fulls: false.into(),
            skips_drills: false.into(),
            drills: 0.into(),
            completed: Mutex::default(),
            postponed: Mutex::default(),
        });
        let ticking = Arc::downgrade(&cluster);
        tokio::spawn(async move {
            while ticking.upgrade().map(|cluster| cluster.tick()).is_some() {
                sleep(Duration::from_millis(500)).await;
            }
        });
        cluster
    }

    /// The true time.
    pub(super) fn time(&self) -> i64 {
        EPOCH + self.began.elapsed().as_secs() as i64
    }

    fn tick(&self) {
        let inner = self.inner.lock();
        for view in self.views.iter().filter(|view| !view.is_paused.load(Relaxed)) {
            let time = self.time() + view.clock_offset.load(Relaxed);
            view.moments.sample(time);
            view.moments.applied(inner.log.len() as u64, inner.shared.store.current_revision());
            view.moments.catch_up(time);
            if view.leads.load(Relaxed) != inner.term {
                view.leads.store(0, Relaxed);
            }
        }
    }

    pub(super) fn leader(&self) -> usize {
        self.inner.lock().leader
    }

    /// Begins a term. A paused leader goes on believing that it leads.
    pub(super) fn elect(&self, leader: usize) {
        self.views[leader].is_paused.store(false, Relaxed);
        let mut inner = self.inner.lock();
        (inner.term, inner.leader) = (inner.term + 1, leader);
        self.views[leader].leads.store(inner.term, Relaxed);
        drop(inner);
        self.propose(Vec::new());
    }

    pub(super) fn pause(&self, member: usize, is_paused: bool) {
        self.views[member].is_paused.store(is_paused, Relaxed);
    }

    pub(super) fn set_clock(&self, member: usize, offset: i64) {
        self.views[member].clock_offset.store(offset, Relaxed);
    }

    pub(super) fn fail_full_backups(&self) {
        self.fails_fulls.store(true, Relaxed);
    }

    /// The logs on all disks lose all that was applied.
    pub(super) fn drop_log(&self) {
        (0..3).for_each(|member| self.drop_log_of(member));
    }

    /// A member is replaced by one that begins with a snapshot.
    pub(super) fn drop_log_of(&self, member: usize) {
        self.views[member].dropped.store(self.index(), Relaxed);
    }

    /// Whether the log of any member has the entries after `index`.
    pub(super) fn has_log_after(&self, index: u64) -> bool {
        self.views.iter().any(|view| view.dropped.load(Relaxed) <= index)
    }

    /// Commits the flags of a member, as its start does.
    pub(super) fn record_flags(&self, member: usize, archive: &Archive, plan: &Plan) {
        let flags =
            Flags { key: archive.keys.flag(), retention: plan.retention.map(|kept| kept.to_string()) };
        self.record(&Change::Flags(member as u64, flags));
    }

    pub(super) fn record(&self, change: &Change) {
        self.propose(api::raft_request::encode(self.dice.next(), &StateChange::from(change)));
    }

    /// A cluster that a promotion makes of this one's state. Unlike a real one, it keeps the indexes and the
    /// revisions.
    pub(super) fn promoted(&self, seed: u64, number: u8, is_copy: bool) -> Arc<Cluster> {
        let promoted = self.without_leader(seed, number);
        let mut inner = promoted.inner.lock();
        let (index, term) = inner.machine.applied();
        let ops = vec![inner.shared.cluster.get().backups.clone().promoted(is_copy).row()];
        promoted.backend.seal(Seal {
            index: index.0,
            term: term.0,
            conf_state: None,
            last_request: None,
            ops,
        });
        promoted.backend.flush_all().unwrap();
        (inner.machine, inner.shared) = Machine::open(promoted.backend.clone(), Options::default()).unwrap();
        drop(inner);
        promoted.elect(0);
        promoted
    }

    pub(super) async fn write_for(&self, seconds: u64) {
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            (0..self.dice.below(4)).for_each(|_| self.write());
            sleep(Duration::from_millis(500 + self.dice.below(4_000))).await;
        }
    }

    /// Commits a random request. Values are not text, and transactions depend on the values of other keys.
    pub(super) fn write(&self) {
        let dice = &self.dice;
        let key = || Bytes::from(format!("key{}", dice.below(12)));
        let value =
            || Bytes::from(vec![0xfd + dice.below(3) as u8; if dice.below(40) == 0 { 5_000 } else { 8 }]);
        let put = |lease| PutRequest { key: key(), value: value(), lease, ..PutRequest::default() };
        let delete = || DeleteRangeRequest { key: key(), ..DeleteRangeRequest::default() };
        let lease = dice.below(4) as i64 + 1;
        let mut request = InternalRaftRequest::default();
        match dice.below(30) {
            0 => {
                request.compaction =
                    Some(CompactionRequest { revision: self.last().revision - 5, physical: false })
            }
            1..3 => request.lease_grant = Some(LeaseGrantRequest { ttl: 1, id: lease }),
            3 => request.lease_revoke = Some(LeaseRevokeRequest { id: lease }),
            4..8 => request.put = Some(put(lease)),
            8..11 => request.delete_range = Some(delete()),
            11..18 => {
                let target = CompareTarget::Value.into();
                let target_union = Some(TargetUnion::Value(value()));
                let compare = vec![Compare { key: key(), target, target_union, ..Compare::default() }];
                let success = vec![RequestOp { request: Some(Request::RequestPut(put(0))) }];
                let failure = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete())) }];
                request.txn = Some(TxnRequest { compare, success, failure });
            }
            _ => request.put = Some(put(0)),
        }
        self.commit(request);
    }

    /// Commits a random request that raises no revision: about users, roles, leases, alarms or a compaction.
    /// Many are rejected.
    pub(super) fn administer(&self) {
        let dice = &self.dice;
        let mut request = InternalRaftRequest::default();
        let name = (*dice.pick(&["root", "root", "ann"]).unwrap()).to_owned();
        let hashed_password = ["b25l", "dHdv"][dice.below(2) as usize].to_owned();
        let revision = self.last().revision - dice.below(3) as i64;
        // An alarm stops writes, so it does not last long.
        let raised = self.last().alarms.first().copied().filter(|_| dice.below(3) > 0);
        match if raised.is_some() { 0 } else { dice.below(18) } {
            0 => {
                let alarm = [AlarmType::Nospace, AlarmType::Corrupt][dice.below(2) as usize].into();
                let AlarmMember { member_id, alarm } = raised.unwrap_or(AlarmMember { member_id: 2, alarm });
                let action = if raised.is_some() { AlarmAction::Deactivate } else { AlarmAction::Activate };
                request.alarm = Some(AlarmRequest { action: action.into(), member_id, alarm });
            }
            1..4 => {
                request.auth_user_add =
                    Some(AuthUserAddRequest { name, hashed_password, ..Default::default() })
            }
            4 => request.auth_user_delete = Some(AuthUserDeleteRequest { name }),
            5 => {
                request.auth_user_change_password =
                    Some(AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() })
            }
            6 | 7 => request.auth_role_add = Some(AuthRoleAddRequest { name }),
            8 => request.auth_role_delete = Some(AuthRoleDeleteRequest { role: name }),
            9 | 10 => {
                request.auth_user_grant_role =
                    Some(AuthUserGrantRoleRequest { user: name.clone(), role: name })
            }
            11 => {
                let perm =
                    Some(Permission { key: format!("key{}", dice.below(3)).into(), ..Permission::default() });
                request.auth_role_grant_permission = Some(AuthRoleGrantPermissionRequest { name, perm });
            }
            12 | 13 => request.auth_enable = Some(AuthEnableRequest {}),
            14 => request.auth_disable = Some(AuthDisableRequest {}),
            15 => request.lease_grant = Some(LeaseGrantRequest { ttl: 60, id: 5 + dice.below(2) as i64 }),
            16 => request.lease_revoke = Some(LeaseRevokeRequest { id: 5 + dice.below(2) as i64 }),
            _ => request.compaction = Some(CompactionRequest { revision, physical: false }),
        }
        self.commit(request);
    }

    /// Commits a request of the user `root`.
    pub(super) fn commit(&self, request: InternalRaftRequest) {
        let mut header = RequestHeader { id: self.dice.next(), ..RequestHeader::default() };
        if let (true, revision) = self.last().authentication {
            (header.username, header.auth_revision) = ("root".to_owned(), revision);
        }
        self.propose(InternalRaftRequest { header: Some(header), ..request }.encode_to_vec());
    }

    pub(super) fn propose(&self, data: Vec<u8>) {
        let index = Index(self.index() + 1);
        let term = Term(self.inner.lock().term);
        self.append(Entry { term, index, kind: EntryKind::Normal, data: data.into() });
    }

    fn append(&self, entry: Entry) {
        let mut inner = self.inner.lock();
        inner.machine.apply(&entry, Duration::ZERO).unwrap();
        inner.machine.seal();
        let state = State::of(&inner.shared);
        for view in self.views.iter().filter(|view| !view.is_paused.load(Relaxed)) {
            view.moments.applied(entry.index.0, state.revision);
        }
        inner.logged += entry.size() as u64;
        inner.log.push(entry);
        inner.states.push((state, self.time()));
    }

    /// Removes the rows of the last compaction from the database, as a member's compactor does.
    pub(super) fn finish_compaction(&self) {
        let store = self.inner.lock().shared.store.clone();
        while store.compact_step(1_000).unwrap().state == mvcc::ProgressState::More {}
    }

    /// The index of the last entry.
    pub(super) fn index(&self) -> u64 {
        self.inner.lock().log.len() as u64
    }

    pub(super) fn state(&self, index: u64) -> Option<State> {
        Some(self.inner.lock().states.get(index.checked_sub(1)? as usize)?.0.clone())
    }

    pub(super) fn last(&self) -> State {
        self.state(self.index()).unwrap()
    }

    /// The first and the last entry after which the cluster had a revision.
    pub(super) fn entries_of(&self, revision: i64) -> (u64, u64) {
        let states = &self.inner.lock().states;
        let before = |revision| states.partition_point(|(state, _)| state.revision < revision) as u64;
        (before(revision) + 1, before(revision + 1))
    }

    /// The last entry before the beginning of a second, by the true time.
    pub(super) fn index_at(&self, time: i64) -> u64 {
        self.inner.lock().states.partition_point(|(_, at)| *at < time) as u64
    }

    /// The revision at the beginning of a second, by the true time.
    pub(super) fn revision_at(&self, time: i64) -> i64 {
        self.inner.lock().states.iter().rfind(|(_, at)| *at < time).map_or(1, |(state, _)| state.revision)
    }

    /// Starts the writer of a member.
    pub(super) fn start(self: &Arc<Self>, id: usize, archive: &Archive, plan: &Plan) -> Process {
        self.start_as(self.member(id), archive, plan)
    }

    pub(super) fn start_as(&self, source: Member, archive: &Archive, plan: &Plan) -> Process {
        let control = Arc::new(Control::default());
        let archive = archive.clone();
        let plan = plan.clone();
        let shared = Arc::clone(&control);
        Process {
            task: tokio::task::spawn_local(
                async move { crate::run(&source, &archive, &plan, &shared).await },
            ),
            control,
        }
    }

    pub(super) fn member(self: &Arc<Self>, id: usize) -> Member {
        Member {
            id,
            cluster: Arc::clone(self),
            beginning: DataOrigin::default(),
            members: Vec::new(),
            tick: crate::writer::TICK,
        }
    }
}

/// A running writer. Dropping it kills it.
pub(super) struct Process {
    pub(super) control: Arc<Control>,
    task: JoinHandle<Option<Unsaved>>,
}

impl Process {
    /// Makes it save its last state, and end.
    pub(super) fn finish(&self) {
        self.control.finish(Duration::from_secs(23));
    }

    /// The same, and returns what it could not save.
    pub(super) async fn stop(mut self) -> Option<Unsaved> {
        self.finish();
        std::mem::replace(&mut self.task, tokio::spawn(async { None })).await.unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.task.is_finished().then(|| (&mut self.task).now_or_never()).flatten() {
            assert!(std::thread::panicking(), "a writer has failed: {error}");
        }
        self.task.abort();
    }
}

/// One member, as the source of backups.
pub(super) struct Member {
    id: usize,
    cluster: Arc<Cluster>,
    pub(super) beginning: DataOrigin,
    pub(super) members: Vec<crate::Member>,
    /// How soon it notices a change.
    pub(super) tick: Duration,
}

impl Member {
    fn view(&self) -> &View {
        &self.cluster.views[self.id]
    }
}

impl Source for Member {
    fn id(&self) -> u64 {
        self.id as u64
    }

    fn peers(&self) -> Vec<u64> {
        (0..3)
            .filter(|id| *id != self.id() && !self.cluster.views[*id as usize].is_paused.load(Relaxed))
            .collect()
    }

    fn members(&self) -> Vec<crate::Member> {
        self.members.clone()
    }

    fn cluster(&self) -> Published<apply::Cluster> {
        self.cluster.inner.lock().shared.cluster.clone()
    }

    fn member_ids(&self) -> Vec<u64> {
        vec![0, 1, 2]
    }

    async fn record(&self, change: Change, term: u64) -> bool {
        let is_leader = self.confirm(term).await;
        if is_leader {
            self.cluster.record(&change);
        }
        is_leader
    }

    fn term(&self) -> u64 {
        self.leading_term().unwrap_or_else(|| self.cluster.inner.lock().term)
    }

    fn beginning(&self) -> DataOrigin {
        self.beginning
    }

    fn leading_term(&self) -> Option<u64> {
        Some(self.view().leads.load(Relaxed)).filter(|term| *term > 0)
    }

    async fn confirm(&self, term: u64) -> bool {
        self.sleep(Duration::from_millis(5)).await;
        self.cluster.inner.lock().term == term
    }

    fn time(&self) -> i64 {
        self.cluster.time() + self.view().clock_offset.load(Relaxed)
    }

    fn elapsed(&self) -> Duration {
        self.cluster.began.elapsed()
    }

    async fn sleep(&self, time: Duration) {
        sleep(time).await;
        while self.view().is_paused.load(Relaxed) {
            sleep(Duration::from_millis(300)).await;
        }
    }

    async fn watch(&self, limit: Duration) {
        self.sleep(limit.min(self.tick)).await;
    }

    fn random(&self) -> u64 {
        self.cluster.dice.next() << 8 | u64::from(self.cluster.number)
    }

    fn moments(&self) -> &TimeIndex {
        &self.view().moments
    }

    fn logged(&self) -> u64 {
        self.cluster.inner.lock().logged
    }

    async fn read_log(
        &self,
        after: Index,
        upto: Index,
        bytes: usize,
    ) -> Result<Option<(Term, Vec<Entry>)>, Error> {
        let inner = self.cluster.inner.lock();
        assert!(bytes <= crate::session::READ, "the writer reads the log in bounded steps");
        if after.0 < self.view().dropped.load(Relaxed) {
            return Ok(None);
        }
        let before = after.0.checked_sub(1).map_or(Term(0), |at| inner.log[at as usize].term);
        // A quorum may have committed entries that this member's disk does not have yet.
        let durable = inner.log.len().saturating_sub(if self.cluster.dice.below(20) == 0 { 3 } else { 0 });
        let mut size = 0;
        let fits = |entry: &&Entry| {
            size += entry.size();
            size <= bytes || size == entry.size()
        };
        let following = inner.log.iter().take(durable.min(upto.0 as usize)).skip(after.0 as usize);
        Ok(Some((before, following.take_while(fits).cloned().collect())))
    }

    async fn read_log_of_peers(
        &self,
        after: Index,
        upto: Index,
    ) -> Result<Option<(Term, Vec<Entry>)>, Error> {
        for peer in self.peers().into_iter().map(|id| self.cluster.member(id as usize)) {
            while let Some((term, entries)) = peer.read_log(after, upto, crate::session::READ).await? {
                if !entries.is_empty() {
                    return Ok(Some((term, entries)));
                }
            }
        }
        Ok(None)
    }

    async fn take(&self) -> Result<PendingFull, Error> {
        if self.cluster.fails_fulls.load(Relaxed) {
            return Err(Error::local("the state cannot be read"));
        }
        let taken = snapshot::take(&self.cluster.backend).unwrap();
        let meta = taken.meta().clone();
        let revision = taken.revision().unwrap();
        let mut body = taken.write_to(Cursor::new(Vec::new())).unwrap();
        bolt::digest::append(&mut body).unwrap();
        let body = Bytes::from(body.into_inner());
        let (send, pieces) = tokio::sync::mpsc::channel(2);
        let size = body.len() as u64;
        tokio::spawn(async move {
            for piece in body.chunks(16 << 10) {
                sleep(Duration::from_millis(700)).await;
                if send.send(Ok(Bytes::copy_from_slice(piece))).await.is_err() {
                    return;
                }
            }
        });
        Ok(PendingFull {
            moment: Moment { time: self.time(), index: meta.index.0, revision },
            meta,
            size,
            pieces,
        })
    }

    async fn drill(&self, archive: &Archive, route: Route) -> Result<(), Error> {
        self.cluster.drills.fetch_add(1, Relaxed);
        if self.cluster.skips_drills.load(Relaxed) {
            return Err(Error::Skipped("it does not fit".to_owned()));
        }
        let hash =
            crate::replay_for_drill(archive, &route, scratch().path(), crate::Budget::Unlimited).await?;
        let crate::Target::Entry(index) = route.target else {
            unreachable!("a drill restores the end of a manifest")
        };
        assert_eq!(hash, self.cluster.state(index).unwrap().hash);
        self.completed(Job::Drill);
        Ok(())
    }

    fn completed(&self, job: Job) {
        self.cluster.completed.lock().push(job);
        self.cluster.postponed.lock().remove(&job);
    }

    fn postponed(&self, job: Job, why: &str) {
        self.cluster.postponed.lock().insert(job, why.to_owned());
    }
}
