//! The state machine.
//!
//! Invariants:
//! - entries are applied in the order of the log, each exactly once, and each moves the applied index,
//!   whatever its outcome;
//! - the state after an entry depends only on the state before and the entry. The argument `now` sets
//!   deadlines in memory, and the quota only changes the outcome's error;
//! - rows and table changes of a batch become durable together with the index of its last entry, see
//!   [`Machine::seal`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use auth::Auth;
use backend::{Backend, Seal, TableOp};
use lease::{LeaseId, Lessor};
use mvcc::{Store, Writer};
use parking_lot::Mutex;
use prost::Message;
use raft::{Change, ChangeKind, ConfChange, ConfState, Entry, EntryKind, Index, NodeId, SnapshotMeta, Term};

use crate::alarms::Alarms;
use crate::cluster::{ChangeError, Cluster};
use crate::command;
use crate::permission;
use crate::quota::{Quota, RECORD_NUMBERS};
use crate::rejection::{Failure, ReadFailure, Rejection};
use crate::reply::{Applied, Body, Reply};
use crate::shared::{Published, Shared};
use crate::state_sum::StateSum;
use crate::sum::Sums;
use crate::tables::{load_authentication, load_leases};

/// Options of a machine. Unless noted, they may differ between members.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Options of leases; the minimum time to live must be the same on all members.
    pub lease: lease::Config,
    /// The limit on this member's disk space.
    pub quota: Quota,
    /// The time after which an unused simple token expires.
    pub token_ttl: Duration,
}

/// etcd's default for `--auth-token-ttl`.
const TOKEN_TTL: Duration = Duration::from_secs(300);

impl Default for Options {
    fn default() -> Self {
        Options { lease: lease::Config::default(), quota: Quota::from_flag(0), token_ttl: TOKEN_TTL }
    }
}

/// The only writer of the replicated state.
pub struct Machine {
    pub(crate) backend: Backend,
    pub(crate) store: Store,
    pub(crate) writer: Writer,
    pub(crate) lessor: Arc<Mutex<Lessor>>,
    pub(crate) auth: Auth,
    pub(crate) cluster: Cluster,
    pub(crate) alarms: Alarms,
    /// The copies of `cluster` and `alarms` that readers see, which are replaced after each change.
    pub(crate) shared_cluster: Published<Cluster>,
    pub(crate) shared_alarms: Published<Alarms>,
    pub(crate) options: Options,
    pub(crate) sums: Sums,
    /// The checksum of users, roles, leases and members.
    state_sum: StateSum,
    /// A counter that grows with each entry by at least the bytes that the entry adds to the records of keys:
    /// see [`Shared::growth`].
    growth: Arc<AtomicU64>,
    applied: (Index, Term),
    /// The ID of the last applied request, which each seal records: see [`Seal::last_request`].
    last_request: Option<u64>,
    /// The index of the last entry of the last sealed batch.
    sealed: Index,
    /// Changes of tables since the last seal.
    pub(crate) ops: Vec<TableOp>,
    /// Whether the raft configuration has changed since the last seal.
    reconfigured: bool,
}

impl Machine {
    /// Opens the state in a backend: keys, leases with their keys, members, users and alarms.
    ///
    /// # Errors
    /// The backend cannot be read, or holds a damaged row.
    pub fn open(backend: Backend, options: Options) -> Result<(Machine, Shared), Failure> {
        let (store, writer, opened) = Store::open(backend.clone())?;
        Machine::with_store(backend, (store, writer), opened, options)
    }

    pub(crate) fn with_store(
        backend: Backend,
        (store, writer): (Store, Writer),
        opened: mvcc::Opened,
        options: Options,
    ) -> Result<(Machine, Shared), Failure> {
        let mut lessor = Lessor::restore(options.lease, load_leases(&backend)?);
        for (key, lease) in opened.leases {
            // As in etcd, a key whose lease does not exist is attached to no lease, so the error is ignored.
            let _ = lessor.attach(LeaseId(lease), &key);
        }
        let lessor = Arc::new(Mutex::new(lessor));
        let mut users = load_authentication(&backend)?;
        // In a new store, loading the users creates the first auth revision. Its row is written with the
        // first seal.
        let ops = users.take_ops();
        let auth = Auth::new(users, options.token_ttl);
        let cluster = Cluster::load(&backend)?;
        let alarms = Alarms::load(&backend)?;
        let consistent = backend.consistent();
        let applied = (Index(consistent.index), Term(consistent.term));
        let last_request = backend.log_position()?.last_request;
        let sums = Sums::default();
        let state_sum = StateSum::load(&backend)?;
        sums.begin(applied.0, state_sum.at(writer.current_revision()));
        let shared = Shared {
            store: store.clone(),
            lessor: Arc::clone(&lessor),
            auth: auth.clone(),
            cluster: Published::new(cluster.clone()),
            alarms: Published::new(alarms.clone()),
            quota: options.quota,
            sums: sums.clone(),
            growth: Arc::default(),
        };
        let machine = Machine {
            backend,
            store,
            writer,
            lessor,
            auth,
            cluster,
            alarms,
            shared_cluster: shared.cluster.clone(),
            shared_alarms: shared.alarms.clone(),
            options,
            sums,
            state_sum,
            growth: Arc::clone(&shared.growth),
            applied,
            last_request,
            sealed: applied.0,
            ops,
            reconfigured: false,
        };
        Ok((machine, shared))
    }

    /// Index and term of the last applied entry.
    pub fn applied(&self) -> (Index, Term) {
        self.applied
    }

    /// The raft configuration after the last applied entry.
    pub fn conf_state(&self) -> &ConfState {
        &self.cluster.conf_state
    }

    /// Applies the next entry of the log.
    ///
    /// `now` is the time on the clock of the leases.
    ///
    /// # Errors
    /// The store failed, or this version of Cairn cannot read the entry. The entry has no effect then, and
    /// the member must stop.
    ///
    /// # Panics
    /// If the entry is not the next one.
    pub fn apply(&mut self, entry: &Entry, now: Duration) -> Result<Applied, Failure> {
        let next = self.applied.0.next();
        assert_eq!(entry.index, next, "cannot apply Raft entry {}: expected entry {next}", entry.index);
        assert!(
            entry.term >= self.applied.1,
            "Raft entry {next} has term {}, which is lower than the previous entry's term {}",
            entry.term,
            self.applied.1
        );
        let ops_before = self.ops.len();
        let applied = match entry.kind {
            EntryKind::Normal if entry.data.is_empty() => {
                let reply = Reply { revision: self.writer.current_revision(), body: Body::Nothing };
                Applied::of(0, Ok(reply))
            }
            EntryKind::Normal => self.apply_request(entry, now)?,
            EntryKind::ConfChange => self.apply_change(entry)?,
            // No version of etcd writes this kind, and all versions panic when they apply it.
            EntryKind::ConfChangeV2 => return Err(not_understood(entry, "a joint configuration change")),
            EntryKind::Unknown(kind) => {
                return Err(not_understood(entry, format!("a Raft entry of the unknown type {kind}")));
            }
        };
        self.applied = (entry.index, entry.term);
        let events = applied.events.as_ref().map(|(_, events)| events);
        if let Some(events) = events {
            // The new records hold at most the entry's bytes, plus the revisions, version and lease of each.
            let most = entry.data.len() as u64 + events.len() as u64 * RECORD_NUMBERS;
            self.growth.store(self.growth.load(Ordering::Relaxed) + most, Ordering::Release);
        }
        let ops = &self.ops[ops_before..];
        self.state_sum.change(ops);
        self.sums.add(entry.index, events, ops, self.state_sum.at(self.writer.current_revision()));
        if entry.kind == EntryKind::ConfChange && applied.outcome.is_err() {
            // This member rejected a change that another member may have applied, for example a member whose
            // data were converted from etcd. The running sums of the two would then differ, so this member's
            // sum restarts. The checksum of the state still shows whether the member lists are equal.
            self.sums.restart_running_sum(entry.index);
        }
        Ok(applied)
    }

    /// Ends a batch. Its changes become durable together with the index of its last entry, at the backend's
    /// next flush.
    pub fn seal(&mut self) {
        if self.sealed == self.applied.0 {
            return;
        }
        self.sealed = self.applied.0;
        let conf_state = std::mem::take(&mut self.reconfigured).then(|| self.cluster.conf_state_json());
        let (Index(index), Term(term)) = self.applied;
        let ops = std::mem::take(&mut self.ops);
        self.backend.seal(Seal { index, term, conf_state, last_request: self.last_request, ops });
    }

    /// After a snapshot was installed, replaces the in-memory state except for keys and leases, which the
    /// caller has replaced.
    pub(crate) fn reset(
        &mut self,
        meta: &SnapshotMeta,
        cluster: Cluster,
        alarms: Alarms,
        mut users: auth::Store,
        state_sum: StateSum,
    ) {
        self.ops = users.take_ops();
        self.auth.replace(users);
        self.reposition(meta, cluster, alarms, state_sum);
    }

    /// Like [`Machine::reset`], but keeps the users and their tokens.
    pub(crate) fn reposition(
        &mut self,
        meta: &SnapshotMeta,
        cluster: Cluster,
        alarms: Alarms,
        state_sum: StateSum,
    ) {
        self.applied = (meta.index, meta.term);
        self.last_request = None;
        self.sums.begin(meta.index, state_sum.at(self.writer.current_revision()));
        self.state_sum = state_sum;
        self.sealed = meta.index;
        self.reconfigured = false;
        self.shared_cluster.set(cluster.clone());
        self.shared_alarms.set(alarms.clone());
        (self.cluster, self.alarms) = (cluster, alarms);
    }

    fn apply_request(&mut self, entry: &Entry, now: Duration) -> Result<Applied, Failure> {
        let request = command::read(&entry.data).map_err(|what| not_understood(entry, what))?;
        let id = request.id;
        // `op` is the command's kind, as labeled in etcd's metrics. It is unrelated to the table changes in
        // `ops`.
        let op = request.command.op();
        let applied = self.execute(request, now)?;
        self.last_request = Some(id);
        Ok(Applied { op, ..applied })
    }

    fn execute(&mut self, request: command::Request, now: Duration) -> Result<Applied, Failure> {
        let command::Request { id, caller, mut command } = request;
        // A fence or an alarm may forbid the command.
        if let Some(rejection) = self.forbidden(&command) {
            return Ok(Applied::of(id, Err(rejection)));
        }
        if self.auth.is_enabled() {
            let needs = permission::of_command(&command);
            if let Err(error) = permission::check(&self.auth, &self.lessor, &caller, &needs) {
                return Ok(Applied::of(id, Err(error.into())));
            }
        }
        if let command::Command::Authentication(command) = &mut command {
            // Entries that etcd 3.4 has written carry passwords in plain text.
            self.hash_plain_password(command, id);
        }
        let over_quota = self.is_over_quota(&command);
        let mut applied = match self.run(command, now) {
            Ok((body, committed)) => {
                let events = committed.map(|committed| (committed.revision, committed.events));
                let outcome = match body {
                    Body::TooLarge => Err(Rejection::ResponseTooLarge),
                    body => Ok(Reply { revision: self.writer.current_revision(), body }),
                };
                Applied { events, ..Applied::of(id, outcome) }
            }
            Err(ReadFailure::Rejected(rejection)) => Applied::of(id, Err(rejection)),
            Err(ReadFailure::Failed(failure)) => return Err(failure),
        };
        if over_quota && applied.outcome.is_ok() {
            applied.outcome = Err(Rejection::NoSpace);
            applied.raise_no_space = true;
        }
        Ok(applied)
    }

    fn apply_change(&mut self, entry: &Entry) -> Result<Applied, Failure> {
        let change = read_change(&entry.data).map_err(|what| not_understood(entry, what))?;
        match self.cluster.change(&change) {
            Ok(ops) => {
                self.ops.extend(ops);
                self.reconfigured = true;
                self.shared_cluster.set(self.cluster.clone());
                let members = self.cluster.members.values().cloned().collect();
                let reply = Reply { revision: self.writer.current_revision(), body: Body::Members(members) };
                Ok(Applied { conf_change: Some(change.clone()), ..Applied::of(change.id, Ok(reply)) })
            }
            Err(ChangeError::Rejected(rejection)) => Ok(Applied {
                conf_change: Some(no_change(change.id)),
                ..Applied::of(change.id, Err(rejection))
            }),
            Err(ChangeError::NotUnderstood(what)) => Err(not_understood(entry, what)),
        }
    }
}

/// The part of an entry that this version cannot apply. Each message is a noun phrase.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedEntry {
    /// The kind of the Raft entry.
    #[error("a Raft entry of an unsupported type")]
    Kind,
    /// The request in a normal entry, as the text describes it.
    #[error("{0}")]
    Request(String),
    /// The encoding of a membership change.
    #[error("data that cannot be decoded as a membership change")]
    ChangeEncoding,
    /// The type of a membership change.
    #[error("a membership change of the unknown type {0}")]
    ChangeType(i32),
    /// The content of a membership change, as the text describes it.
    #[error("{0}")]
    ChangeContent(&'static str),
}

/// Checks that this version can apply an entry which another member proposes. Once it is in the log, every
/// member that cannot apply it stops.
///
/// # Errors
/// The reason why it must not enter the log.
pub fn admit(entry: &Entry, cluster: &Cluster) -> Result<(), UnsupportedEntry> {
    match entry.kind {
        EntryKind::Normal if entry.data.is_empty() => Ok(()),
        // `fits_etcd` refuses the name of a new user or role if it is too long for etcd's database.
        EntryKind::Normal => command::read(&entry.data)
            .and_then(|request| request.command.fits_etcd())
            .map_err(UnsupportedEntry::Request),
        EntryKind::ConfChange => match cluster.clone().change(&read_change(&entry.data)?) {
            Ok(_) | Err(ChangeError::Rejected(_)) => Ok(()),
            Err(ChangeError::NotUnderstood(what)) => Err(UnsupportedEntry::ChangeContent(what)),
        },
        EntryKind::ConfChangeV2 | EntryKind::Unknown(_) => Err(UnsupportedEntry::Kind),
    }
}

pub(crate) fn not_understood(entry: &Entry, what: impl ToString) -> Failure {
    Failure::NotUnderstood { index: entry.index, term: entry.term, what: what.to_string() }
}

/// The configuration change without effect that raft gets in place of a rejected one.
fn no_change(id: u64) -> ConfChange {
    ConfChange { id, change: Change { node: NodeId(0), ..Change::default() }, context: Arc::from([]) }
}

/// Decodes the data of an entry that changes the members.
///
/// # Errors
/// What this version cannot read.
pub fn read_change(data: &[u8]) -> Result<ConfChange, UnsupportedEntry> {
    let change = api::raftpb::ConfChange::decode(data).map_err(|_| UnsupportedEntry::ChangeEncoding)?;
    let number = change.r#type.unwrap_or_default();
    let kind =
        api::raftpb::ConfChangeType::try_from(number).map_err(|_| UnsupportedEntry::ChangeType(number))?;
    let kind = match kind {
        api::raftpb::ConfChangeType::ConfChangeAddNode => ChangeKind::AddNode,
        api::raftpb::ConfChangeType::ConfChangeRemoveNode => ChangeKind::RemoveNode,
        api::raftpb::ConfChangeType::ConfChangeUpdateNode => ChangeKind::UpdateNode,
        api::raftpb::ConfChangeType::ConfChangeAddLearnerNode => ChangeKind::AddLearnerNode,
    };
    let node = NodeId(change.node_id());
    Ok(ConfChange { id: change.id(), change: Change { kind, node }, context: change.context().into() })
}
