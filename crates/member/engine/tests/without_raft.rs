//! The second half of the pipeline alone: the test orders the entries, and there is no Raft node.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use api::raft_request::{self, Command};
use apply::snapshot::Installed;
use apply::{Failure, Machine};
use backend::{Backend, Storage};
use engine::{
    AppliedEntry, Engine, Error, Host, Leadership, Mail, Parts, ProposalResult, RequestId, Shard, Synced,
    Waiter,
};
use raft::*;
use watch::{Hub, StreamId, WatchRequest};

const ID: u64 = 0x77;

/// A request's result, once there is one.
struct Slot<T>(Rc<RefCell<Option<T>>>);

impl<T> Waiter<T> for Slot<T> {
    fn complete(self, result: T) {
        *self.0.borrow_mut() = Some(result);
    }

    fn is_cancelled(&self) -> bool {
        false
    }
}

struct Follower {
    engine: Engine,
    shard: Shard<Slot<ProposalResult>, Slot<Result<(), Error>>>,
    now: Cell<Duration>,
    has_inputs: Cell<bool>,
}

impl Follower {
    fn new() -> Follower {
        let backend = Backend::open(Storage::memory(), backend::Options::default()).unwrap();
        let (machine, shared) = Machine::open(backend.clone(), apply::Options::default()).unwrap();
        let hub = Hub::new(shared.store.current_revision());
        let settings = engine::Settings::default();
        let parts = Parts { id: ID, cluster_id: 1, backend, machine, shared, node: (), shards: 1, settings };
        Follower {
            engine: Engine::without_raft(parts, 10),
            shard: Shard::new(0, RequestId::first(5, ID), hub, Duration::ZERO),
            now: Cell::default(),
            has_inputs: Cell::default(),
        }
    }

    /// Runs the apply thread and the shard until both are idle.
    fn settle(&self) {
        engine::drive(self);
        engine::apply_waiting(self).unwrap();
        while self.shard.poll(self, &mut Mail::default(), Waker::noop()) {
            self.shard.begin_turn();
        }
    }

    fn take_inputs(&self) -> engine::Inputs {
        self.settle();
        assert!(self.has_inputs.take(), "the host was not notified");
        self.engine.inbox().take()
    }

    /// Commits the next entry.
    fn commit(&self, data: impl Into<std::sync::Arc<[u8]>>) {
        let index = Index(self.engine.status().committed() + 1);
        engine::commit(
            self,
            vec![Entry { term: Term(1), index, kind: EntryKind::Normal, data: data.into() }],
        );
        self.settle();
    }

    /// Proposes a command, and returns the revision in its response.
    fn write(&self, command: &impl Command) -> i64 {
        let result = Rc::default();
        let encode = |id: RequestId| Ok(Proposal::command(id.0, raft_request::encode(id.0, command)));
        self.shard.propose(self, Slot(Rc::clone(&result)), encode).unwrap();
        let [proposal] = self.take_inputs().proposals.try_into().unwrap();
        assert!(result.borrow().is_none(), "a response before the commit");
        self.commit(proposal.data);
        match result.take() {
            Some(ProposalResult::Applied(Ok(reply), _)) => reply.revision,
            other => panic!("{other:?}"),
        }
    }

    /// The type and revision of each event that waits in a stream.
    fn events(&self, stream: StreamId) -> Vec<(i32, i64)> {
        let mut events = Vec::new();
        while let Poll::Ready(Some(frame)) =
            self.shard.poll_stream(self, stream, &mut Context::from_waker(Waker::noop()))
        {
            events.extend(
                frame
                    .to_message()
                    .events
                    .into_iter()
                    .map(|event| (event.r#type, event.kv.unwrap().mod_revision)),
            );
        }
        events
    }
}

impl Host for Follower {
    fn engine(&self) -> &Engine {
        &self.engine
    }

    fn now(&self) -> Duration {
        self.now.get()
    }

    fn inputs_waiting(&self) {
        self.has_inputs.set(true);
    }

    fn queue_messages(&self, _: Vec<Message>, _: &Raft) {
        unreachable!("there is no Raft");
    }

    fn send_queued(&self) {
        unreachable!("there is no Raft");
    }

    fn refused(&self, _: NodeId, _: Refusal) {
        unreachable!("there is no Raft");
    }

    fn recovery_changed(&self, _: Option<Recovery>) {
        unreachable!("there is no Raft");
    }

    fn make_snapshot(&self, _: NodeId) {
        unreachable!("there is no Raft");
    }

    fn install(&self, _: &mut Machine, _: &Snapshot) -> Result<Installed, Failure> {
        unreachable!("these tests commit no snapshot");
    }

    fn has_etcd_peer(&self) -> bool {
        false
    }

    fn is_connected(&self, _: NodeId) -> bool {
        false
    }

    fn timeout(&self, _: Duration) -> Error {
        Error::Timeout
    }

    fn discard(&self, _: Vec<Box<dyn wal::DiskFile>>) {}
    fn leadership_changed(&self, _: Leadership, _: Leadership) {}
    fn applied(&self, _: &AppliedEntry<'_>) {}
    fn compaction_applied(&self) {}
    fn leases_expired(&self, _: usize) {}
    fn log_is_busy(&self, _: bool) {}
    fn log_synced(&self, _: &Synced) {}
    fn watchers_changed(&self, _: watch::Counts, _: watch::Counts) {}
}

fn put(lease: i64) -> PutRequest {
    PutRequest { key: "a".into(), value: "1".into(), lease, ..PutRequest::default() }
}

#[test]
fn writes_watches_and_leases_work_without_raft() {
    let follower = Follower::new();
    engine::set_leadership(&follower, Leadership { term: 1, leader: 9, leads: false });
    let stream = follower.shard.hub(&follower, Hub::open_stream);
    let request = WatchRequest::new(mvcc::KeyRange::Key("a".into()));
    follower.shard.hub(&follower, |hub| hub.create(stream, request, 1));
    assert_eq!(follower.write(&LeaseGrantRequest { id: 4, ttl: 10 }), 1);
    assert_eq!(follower.write(&put(4)), 2);
    assert_eq!(follower.events(stream), [(0, 2)]);

    follower.now.set(Duration::from_secs(60));
    engine::tick(&follower, false);
    assert!(follower.take_inputs().proposals.is_empty(), "only the leader expires leases");
    follower.commit(raft_request::encode(0, &LeaseRevokeRequest { id: 4 }));
    assert_eq!(follower.events(stream), [(1, 3)]);
    let status = engine::status(&follower);
    assert_eq!((status.leader, status.applied), (Some(NodeId(9)), Index(3)));
}

#[test]
fn revocations_do_not_pile_up_while_nothing_is_committed() {
    let limit = usize::try_from(engine::MAX_GAP / 2).unwrap();
    let leader = Follower::new();
    engine::set_leadership(&leader, Leadership { term: 1, leader: ID, leads: true });
    leader.commit([]);
    for id in (1..).take(limit + 100) {
        leader.commit(raft_request::encode(0, &LeaseGrantRequest { id, ttl: 10 }));
    }
    let revocations_in = |ticks| {
        let tick = |_| {
            leader.now.set(leader.now.get() + Duration::from_millis(100));
            engine::tick(&leader, false);
            leader.take_inputs().proposals
        };
        let proposals = (0..ticks).flat_map(tick).map(|proposal| proposal.data);
        let revokes = |data: &[u8]| raft_request::decode(data).unwrap().lease_revoke.is_some();
        proposals.filter(|data| revokes(data)).collect::<Vec<_>>()
    };
    assert_eq!(revocations_in(115).len(), limit);

    // Those were lost, and are proposed again after three seconds.
    let again = revocations_in(30);
    assert_eq!(again.len(), limit);
    again.into_iter().for_each(|data| leader.commit(data));
    assert_eq!(revocations_in(1).len(), 100);
}

#[test]
fn a_read_waits_for_its_index_however_late_that_arrives() {
    let follower = Follower::new();
    let result = Rc::default();
    follower.shard.read(&follower, Slot(Rc::clone(&result)));
    let [round] = follower.take_inputs().reads.try_into().unwrap();
    follower.now.set(Duration::from_secs(3));
    follower.shard.sweep(&follower, Duration::from_secs(7));
    follower.engine.confirm_read(round, Index(2));
    follower.commit(raft_request::encode(0, &put(0)));
    assert_eq!(*result.borrow(), None);
    follower.commit(raft_request::encode(0, &put(0)));
    assert_eq!(*result.borrow(), Some(Ok(())));
    assert_eq!(follower.engine.shared().store.current_revision(), 3);
}

/// A client repeats a write that is reported as in no log, so that report must be certain.
#[test]
fn a_late_write_is_reported_as_in_no_log_only_if_it_is_postponed() {
    let follower = Follower::new();
    let [sent, postponed] = [0, 1].map(|number| {
        let result = Rc::default();
        let encode = |id: RequestId| Ok(Proposal::command(id.0, raft_request::encode(id.0, &put(number))));
        follower.shard.propose(&follower, Slot(Rc::clone(&result)), encode).unwrap();
        result
    });
    let [_, second] = follower.take_inputs().proposals.try_into().unwrap();
    follower.engine.post_result(RequestId(second.id), ProposalResult::Postponed);
    follower.settle();

    follower.now.set(Duration::from_secs(8));
    follower.shard.sweep(&follower, Duration::from_secs(7));
    assert!(matches!(sent.take(), Some(ProposalResult::Failed(Error::Timeout))));
    assert!(matches!(postponed.take(), Some(ProposalResult::Failed(Error::NotProposed))));
    follower.settle();
    assert!(follower.engine.inbox().take().proposals.is_empty(), "it is proposed after its failure");
}
