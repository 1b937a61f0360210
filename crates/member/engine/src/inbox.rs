//! The queue of inputs for Raft.
//!
//! All inputs are taken at once, so that all waiting proposals become one append to the log, and all waiting
//! reads share one round.

use parking_lot::Mutex;
use raft::{Body, ConfChangeV2, Entry, Index, Message, NodeId, PersistId, Proposal, Raft, ReadId};

use crate::error::Error;
use crate::stall::Waits;

/// The default of [`crate::Settings::inbox_bytes`].
pub(crate) const MAX_WAITING_BYTES: usize = 128 << 20;

/// A closure that reports something to Raft, such as an unreachable peer, or that provides the log entries
/// that Raft has requested.
pub type Call = Box<dyn FnOnce(&mut Raft) + Send>;

/// The inputs for Raft, in the order in which [`crate::Node::feed`] passes them on.
#[derive(Default)]
pub struct Inputs {
    /// The process has not run for an election timeout or more: [`Raft::stalled`].
    pub stalled: bool,
    /// The member has begun to stop.
    pub is_leaving: bool,
    /// For how long the member had been blocked on its disks, threads and peers at the latest tick. The node
    /// ignores the values for the WAL and for applying, which it measures itself.
    pub waits: Option<Waits>,
    /// The applied indexes, in order. Each comes with the configuration changes that were applied since the
    /// previous one, except for those that the state machine refused.
    pub applied: Vec<(Vec<ConfChangeV2>, Index)>,
    /// All writes up to this one are durable.
    pub persisted: Option<PersistId>,
    /// Messages of other members, in order of arrival.
    pub messages: Vec<Message>,
    /// Reports about other members, and the results of reads and snapshots that Raft has requested.
    pub calls: Vec<Call>,
    /// Ticks of time that have passed.
    pub ticks: u64,
    /// Proposals of this member's clients, in order of arrival.
    pub proposals: Vec<Proposal>,
    /// Proposals that replicas have relayed to this member. Their clients wait for the results at the
    /// replicas.
    pub relayed: Vec<Entry>,
    /// The member to which the leadership is to be transferred.
    pub transfer: Option<NodeId>,
    /// Read rounds of this member.
    pub reads: Vec<ReadId>,
}

/// The inputs that wait. Any thread adds to them; call [`crate::drive`] afterwards.
pub struct Inbox {
    inner: Mutex<Inner>,
    /// The bytes of proposals that may wait. The waiting messages have a separate limit of half as many
    /// bytes, which is more than a leader has in flight to one follower. Messages above that limit are
    /// dropped, and Raft sends them again.
    max_bytes: usize,
}

impl Default for Inbox {
    fn default() -> Inbox {
        Inbox::new(Index(0), MAX_WAITING_BYTES)
    }
}

#[derive(Default)]
struct Inner {
    inputs: Inputs,
    /// True if raft must run. An applied index alone is no reason: it only lets raft drop entries from
    /// memory.
    must_run_raft: bool,
    /// True if Raft must also run for the next applied index, because it withholds an acknowledgement until
    /// then.
    awaits_applied: bool,
    /// The sizes of the proposals and of the messages.
    proposal_bytes: usize,
    message_bytes: usize,
    stopped: bool,
    applied: Index,
}

impl Inbox {
    /// The inbox of a raft that has applied the log up to `applied`.
    pub(crate) fn new(applied: Index, max_bytes: usize) -> Inbox {
        Inbox { inner: Mutex::new(Inner { applied, ..Inner::default() }), max_bytes }
    }

    fn add(&self, add: impl FnOnce(&mut Inputs)) {
        let inner = &mut *self.inner.lock();
        inner.must_run_raft = true;
        add(&mut inner.inputs);
    }

    /// Adds proposals and a read round; refuses the proposals when too many bytes wait already.
    pub fn submit(&self, proposals: &mut Vec<Proposal>, read: Option<ReadId>) -> Result<(), Error> {
        let inner = &mut *self.inner.lock();
        if inner.stopped {
            return Err(Error::Stopped);
        }
        inner.must_run_raft = true;
        inner.inputs.reads.extend(read);
        if inner.proposal_bytes > self.max_bytes {
            return Err(Error::TooManyRequests);
        }
        inner.proposal_bytes += proposals.iter().map(|proposal| proposal.data.len()).sum::<usize>();
        inner.inputs.proposals.append(proposals);
        Ok(())
    }

    /// Adds the proposals of a replica, unless too many bytes wait already.
    pub fn relay(&self, entries: Vec<Entry>) -> Result<(), Error> {
        let inner = &mut *self.inner.lock();
        if inner.stopped {
            return Err(Error::Stopped);
        }
        if inner.proposal_bytes > self.max_bytes {
            return Err(Error::TooManyRequests);
        }
        inner.must_run_raft = true;
        inner.proposal_bytes += entries.iter().map(Entry::size).sum::<usize>();
        inner.inputs.relayed.extend(entries);
        Ok(())
    }

    /// Reports that all writes up to `id` are durable.
    pub fn persisted(&self, id: PersistId) {
        self.add(|inputs| inputs.persisted = Some(id));
    }

    /// Reports that the log is applied up to `index`, with these configuration changes, and empties
    /// `changes`. Returns true if Raft must run now.
    pub fn applied(&self, index: Index, changes: &mut Vec<ConfChangeV2>) -> bool {
        let inner = &mut *self.inner.lock();
        assert!(index >= inner.applied, "entry {index} is applied after entry {}", inner.applied);
        inner.applied = index;
        let is_awaited = std::mem::take(&mut inner.awaits_applied) || !changes.is_empty();
        inner.must_run_raft |= is_awaited;
        match inner.inputs.applied.last_mut() {
            Some((_, last)) if changes.is_empty() => *last = index,
            _ => inner.inputs.applied.push((std::mem::take(changes), index)),
        }
        is_awaited
    }

    /// Makes Raft due as soon as more of the log is applied.
    pub(crate) fn await_applied(&self) {
        let inner = &mut *self.inner.lock();
        inner.awaits_applied = true;
        inner.must_run_raft |= !inner.inputs.applied.is_empty();
    }

    /// Reports that a snapshot is installed, which makes Raft due.
    pub fn installed(&self, index: Index) {
        self.applied(index, &mut Vec::new());
        // Adds no input, and only marks Raft as due.
        self.add(|_| {});
    }

    /// The last applied index that was reported to this inbox. Raft receives it before any input that is
    /// added later.
    pub fn applied_index(&self) -> Index {
        self.inner.lock().applied
    }

    /// Adds messages of other members, and returns how many had to be dropped for want of room.
    pub fn receive(&self, messages: &mut Vec<Message>) -> usize {
        let inner = &mut *self.inner.lock();
        if inner.stopped {
            messages.clear();
            return 0;
        }
        inner.must_run_raft = true;
        let mut dropped = 0;
        for message in messages.drain(..) {
            if inner.message_bytes > self.max_bytes / 2 {
                dropped += 1;
                continue;
            }
            inner.message_bytes += size(&message);
            inner.inputs.messages.push(message);
        }
        dropped
    }

    /// Adds a [`Call`]. Calls need no limit: each is followed by [`crate::drive`], so few wait.
    pub fn call(&self, call: impl FnOnce(&mut Raft) + Send + 'static) {
        let inner = &mut *self.inner.lock();
        if !inner.stopped {
            inner.must_run_raft = true;
            inner.inputs.calls.push(Box::new(call));
        }
    }

    /// Reports for how long the member has been blocked: see [`Inputs::waits`].
    pub fn set_waits(&self, waits: Waits) {
        self.add(|inputs| inputs.waits = Some(waits));
    }

    /// Makes the member decline the leadership from now on.
    pub fn leave(&self) {
        self.add(|inputs| inputs.is_leaving = true);
    }

    /// Asks for a transfer of leadership.
    pub fn transfer(&self, to: NodeId) {
        self.add(|inputs| inputs.transfer = Some(to));
    }

    /// Adds ticks of the clock. If this method is called several times before Raft runs, only the largest
    /// `ticks` counts, so that a process that was paused does not campaign at once. `stalled` means that the
    /// process has not run for an election timeout or more.
    pub fn tick(&self, ticks: u64, stalled: bool) {
        self.add(|inputs| {
            inputs.ticks = inputs.ticks.max(ticks);
            inputs.stalled |= stalled;
        });
    }

    /// Adds ticks for time that has not passed, so that the member campaigns sooner. This is for a member
    /// that has waited long enough to conclude that there is no leader.
    pub fn advance_clock(&self, ticks: u64) {
        self.add(|inputs| inputs.ticks = ticks);
    }

    /// Refuses all new requests from now on.
    pub fn stop(&self) {
        self.inner.lock().stopped = true;
    }

    /// True if there is no reason to run raft.
    pub fn is_empty(&self) -> bool {
        !self.inner.lock().must_run_raft
    }

    /// Takes all inputs.
    pub fn take(&self) -> Inputs {
        let inner = &mut *self.inner.lock();
        (inner.must_run_raft, inner.proposal_bytes, inner.message_bytes) = (false, 0, 0);
        std::mem::take(&mut inner.inputs)
    }
}

/// The approximate size of a message in memory.
fn size(message: &Message) -> usize {
    let payload = match &message.body {
        Body::Append { entries, .. } | Body::Propose { entries } => entries.iter().map(Entry::size).sum(),
        Body::Snapshot(snapshot) => snapshot.data.len(),
        _ => 0,
    };
    payload + size_of::<Message>()
}

#[cfg(test)]
mod tests {
    use raft::Term;

    use super::*;

    fn proposal(id: u64, bytes: usize) -> Proposal {
        Proposal { id, kind: raft::EntryKind::Normal, data: vec![0; bytes].into(), only_in: None }
    }

    #[test]
    fn every_input_except_an_applied_index_runs_raft() {
        let inbox = Inbox::default();
        inbox.applied(Index(3), &mut Vec::new());
        inbox.applied(Index(4), &mut Vec::new());
        assert!(inbox.is_empty());
        assert_eq!(inbox.take().applied, [(vec![], Index(4))]);
        let posts: [fn(&Inbox); 8] = [
            |inbox| _ = inbox.applied(Index(1), &mut vec![ConfChangeV2::default()]),
            |inbox| inbox.installed(Index(1)),
            |inbox| inbox.persisted(PersistId(1)),
            |inbox| assert_eq!(inbox.submit(&mut Vec::new(), Some(ReadId(1))), Ok(())),
            |inbox| inbox.call(|raft| raft.leader_gone(NodeId(2))),
            |inbox| inbox.transfer(NodeId(2)),
            |inbox| inbox.tick(1, false),
            |inbox| inbox.advance_clock(3),
        ];
        for (at, post) in posts.iter().enumerate() {
            let inbox = Inbox::default();
            post(&inbox);
            assert!(!inbox.is_empty(), "input {at}");
        }
    }

    #[test]
    fn missed_ticks_do_not_add_up() {
        let inbox = Inbox::default();
        inbox.tick(2, true);
        inbox.tick(1, false);
        let inputs = inbox.take();
        assert_eq!(inputs.ticks, 2);
        assert!(inputs.stalled, "a later tick does not hide that time stood still");
    }

    #[test]
    fn configuration_changes_keep_their_place_around_an_install() {
        let inbox = Inbox::default();
        let change = || vec![ConfChangeV2::default()];
        inbox.applied(Index(4), &mut change());
        inbox.installed(Index(9));
        inbox.applied(Index(10), &mut Vec::new());
        inbox.applied(Index(11), &mut change());
        inbox.applied(Index(12), &mut Vec::new());
        // Raft takes the second change only after the snapshot is installed.
        assert_eq!(inbox.take().applied, [(change(), Index(10)), (change(), Index(12))]);
    }

    #[test]
    fn too_many_bytes_are_refused_until_the_inbox_is_emptied() {
        let inbox = Inbox::default();
        assert_eq!(inbox.submit(&mut vec![proposal(1, MAX_WAITING_BYTES + 1)], None), Ok(()));
        let mut refused = vec![proposal(2, 1)];
        assert_eq!(inbox.submit(&mut refused, None), Err(Error::TooManyRequests));
        assert_eq!(refused.len(), 1, "the caller keeps a refused input, and can answer it");
        assert_eq!(inbox.take().proposals.len(), 1);
        assert_eq!(inbox.submit(&mut refused, None), Ok(()), "there is room again");
        assert!(refused.is_empty() && !inbox.is_empty());
    }

    #[test]
    fn only_messages_are_dropped_beyond_the_bound() {
        let append = |bytes: usize| {
            let kind = raft::EntryKind::Normal;
            let entry = Entry { term: Term(1), index: Index(1), kind, data: vec![0; bytes].into() };
            let prev_index = Index(0);
            let prev_term = Term(0);
            let commit = Index(0);
            let body = Body::Append { prev_index, prev_term, entries: vec![entry], commit };
            Message { to: NodeId(1), from: NodeId(2), term: Term(1), body }
        };
        let inbox = Inbox::default();
        assert_eq!(inbox.receive(&mut vec![append(MAX_WAITING_BYTES / 2), append(1), append(1)]), 2);
        inbox.persisted(PersistId(1));
        let inputs = inbox.take();
        assert_eq!((inputs.messages.len(), inputs.persisted), (1, Some(PersistId(1))));
    }

    #[test]
    fn requests_are_refused_after_the_stop() {
        let inbox = Inbox::default();
        inbox.stop();
        assert_eq!(inbox.submit(&mut vec![proposal(1, 1)], Some(ReadId(1))), Err(Error::Stopped));
        inbox.call(|raft| raft.leader_gone(NodeId(2)));
        assert!(inbox.is_empty());
        inbox.persisted(PersistId(1));
        assert!(!inbox.is_empty(), "what is under way still ends");
    }
}
