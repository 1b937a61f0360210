//! The owner of [`Raft`]: it passes the inputs to Raft, and returns the work that Raft requests.

use std::collections::VecDeque;
use std::time::Duration;

use raft::{
    Body, Config, Entry, Error, HardState, Index, Message, NodeId, PersistId, Proposal, Raft, Ready, Restored,
};

use crate::inbox::Inputs;
use crate::stall::{Stall, Waits};

/// The limit of proposals that are held for other members.
const MAX_HELD_BYTES: usize = 16 << 20;

/// [`Raft`], and what a member adds to it: see "What a node adds to a raft" in the description of this crate.
#[derive(Debug)]
pub struct Node {
    id: NodeId,
    raft: Raft,
    pub(crate) election_ticks: u64,
    /// Ticks since the start.
    now: u64,
    /// The writes that wait for their sync, oldest first.
    unsynced: VecDeque<UnsyncedWrite>,
    /// The last hard state that was given to the disk, by this process or an earlier one.
    written: HardState,
    /// The index of the last committed configuration change, until a hard state whose commit index covers it
    /// is given to the disk.
    unwritten_change: Option<Index>,
    applied: Index,
    /// The last index that was returned to be applied or installed.
    last_returned: Index,
    /// The last index and the bytes of each batch that was returned to be applied, and is not applied yet.
    backlog: VecDeque<(Index, usize)>,
    /// The sum of the bytes in `backlog`.
    backlog_bytes: usize,
    /// The limit of `backlog_bytes`: see [`Node::limit_backlog`].
    max_backlog: Option<usize>,
    /// The last acknowledgement of entries, while the backlog delays it.
    pub(crate) withheld: Option<Message>,
    /// The number of ticks for which committed entries have waited without any entry being applied.
    pub(crate) apply_stall: u64,
    /// For how long the member had been blocked at the last tick, as measured by the host.
    waits: Waits,
    /// Set once the member has begun to stop. It then declines the leadership.
    is_leaving: bool,
    /// The index of the last committed configuration change that was in the log at the start, or `None` once
    /// that index is applied. Until then, this member does not know whether it is the only voter.
    membership_known_at: Option<Index>,
    /// Proposals of other members that no leader accepts at the moment, and when they came.
    held: Vec<(Entry, Duration)>,
    held_bytes: usize,
    request_timeout: Duration,
    /// Committed entries that this leader does not apply yet: see [`Node::confirm`].
    unconfirmed: Option<Unconfirmed>,
}

/// A write that must be synced and is not durable yet.
#[derive(Debug)]
struct UnsyncedWrite {
    id: PersistId,
    /// The tick at which it was issued.
    since: u64,
    first_entry: Option<Index>,
}

/// A change of the members that is committed, with all committed entries after it. See [`Node::confirm`].
#[derive(Debug)]
struct Unconfirmed {
    entries: Vec<Entry>,
    /// The index of the empty entry that was appended after the change was committed.
    proof: Index,
    /// The tick at which it was appended.
    since: u64,
}

/// A proposal for which no client of this member waits.
fn proposal_without_waiter(Entry { kind, data, .. }: Entry) -> Proposal {
    Proposal { id: u64::MAX, kind, data, only_in: None }
}

impl Node {
    /// A member with the state that it had when it stopped.
    ///
    /// # Errors
    /// If `config` or `restored` contradicts itself.
    pub fn new(config: Config, restored: Restored) -> Result<Node, Error> {
        let id = config.id;
        let election_ticks = config.election_ticks;
        let applied = restored.applied;
        let committed = restored.hard_state.commit.max(applied);
        let is_committed = |entry: &&Entry| entry.is_conf_change() && entry.index <= committed;
        let membership_known_at =
            restored.entries.iter().rfind(is_committed).map_or(applied, |entry| entry.index);
        Ok(Node {
            id,
            written: restored.hard_state,
            raft: Raft::new(config, restored)?,
            election_ticks,
            now: 0,
            unsynced: VecDeque::new(),
            unwritten_change: None,
            applied,
            last_returned: applied,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            max_backlog: None,
            withheld: None,
            apply_stall: 0,
            waits: Waits::default(),
            is_leaving: false,
            membership_known_at: Some(membership_known_at),
            held: Vec::new(),
            held_bytes: 0,
            request_timeout: Duration::from_secs(5),
            unconfirmed: None,
        })
    }

    /// Makes the node drop entries from other members while `bytes` of committed entries wait to be applied.
    /// Otherwise a member that applies more slowly than the others would keep ever more of the log in memory.
    /// `bytes` must not exceed [`raft::Limits::applying_bytes`].
    ///
    /// From half of `bytes` on, the node withholds its acknowledgements. So if the leader's window of
    /// unacknowledged entries is at most half of `bytes`, the leader stops sending before any entry would be
    /// dropped.
    pub fn limit_backlog(&mut self, bytes: usize) {
        self.max_backlog = Some(bytes);
    }

    /// Sets the time after which no client waits for a held proposal or a read index. A tick lasts for
    /// `tick`.
    pub fn set_request_timeout(&mut self, timeout: Duration, tick: Duration) {
        self.request_timeout = timeout;
        self.raft.set_read_timeout(timeout.div_duration_f64(tick) as u64);
    }

    fn is_backlogged(&self) -> bool {
        self.max_backlog.is_some_and(|most| self.backlog_bytes >= most)
    }

    /// Declares that this member may lack entries that it has acknowledged, because an earlier process did
    /// not finish recovering them: see [`Raft::begin_recovery`].
    pub fn begin_recovery(&mut self) {
        self.raft.begin_recovery();
    }

    /// Lets a follower that forms a quorum with its leader commit and read in one round trip: see
    /// [`Raft::use_quorum_shortcuts`].
    pub fn use_quorum_shortcuts(&mut self, on: bool) {
        self.raft.use_quorum_shortcuts(on);
    }

    /// Makes Raft detect a member whose log has other contents at the same index and term: see
    /// [`Raft::compare_logs`].
    pub fn compare_logs(&mut self, history: raft::History) {
        self.raft.compare_logs(history);
    }

    /// Raft, for queries.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// How this member must react to the time for which its disks and threads have been blocked.
    fn stall(&self) -> Stall {
        let wal = self.unsynced.front().map_or(0, |write| self.now - write.since);
        let waits = Waits { wal, apply: self.apply_stall, ..self.waits };
        waits.consequences(self.election_ticks, self.raft.leader() == Some(self.id), self.votes_alone())
    }

    /// True if this member is the only voter.
    pub fn votes_alone(&self) -> bool {
        let conf_state = self.raft.conf_state();
        conf_state.voters == [self.id] && !conf_state.is_joint()
    }

    /// Passes the inputs to Raft, at the time `now` of a monotonic clock. Call [`Node::ready`] afterwards.
    ///
    /// The order matters. `inputs.stalled`, the report that the whole process was paused, comes first.
    /// Messages come before ticks, so that Raft sees a message that has waited during the pause before the
    /// ticks end an election timeout. A leadership transfer comes after the proposals, since a leader accepts
    /// no proposals during a transfer.
    pub fn feed(&mut self, inputs: Inputs, now: Duration) {
        if inputs.stalled {
            self.raft.stalled();
        }
        for (changes, index) in inputs.applied {
            // An invalid change has no effect on any member, so its error is ignored.
            changes.iter().for_each(|change| _ = self.raft.apply_conf_change(change));
            self.raft.applied(index);
            self.applied = index;
            self.apply_stall = 0;
            let done = self.backlog.partition_point(|(last, _)| *last <= index);
            self.backlog_bytes -= self.backlog.drain(..done).map(|(_, bytes)| bytes).sum::<usize>();
        }
        self.waits = inputs.waits.unwrap_or(self.waits);
        self.is_leaving |= inputs.is_leaving;
        self.raft.decline_leadership(self.is_leaving || self.stall().declines);
        if let Some(id) = inputs.persisted {
            let durable = self.unsynced.partition_point(|write| write.id <= id);
            self.unsynced.drain(..durable);
            self.raft.persisted(id);
        }
        for message in inputs.messages {
            match &message.body {
                // A forwarded proposal is held if no leader accepts it now. It is also held if its sender has
                // become the leader meanwhile, since Raft would not forward a proposal back to its sender.
                Body::Propose { entries }
                    if !self.accepts(entries) || self.raft.leader() == Some(message.from) =>
                {
                    if let Body::Propose { entries } = message.body {
                        self.hold(entries, now);
                    }
                }
                // The append is dropped like a lost message, and the leader sends it again.
                Body::Append { entries, .. } if !entries.is_empty() && self.is_backlogged() => {}
                _ => self.raft.step(message),
            }
        }
        inputs.calls.into_iter().for_each(|call| call(&mut self.raft));
        (0..inputs.ticks).for_each(|_| self.tick());
        self.propose_held(now);
        // `relayed` has the proposals that replicas have sent to this member. Their clients wait at the
        // replicas.
        if !inputs.relayed.is_empty() {
            match self.accepts(&inputs.relayed) {
                true => self.raft.propose(inputs.relayed.into_iter().map(proposal_without_waiter).collect()),
                false => self.hold(inputs.relayed, now),
            }
        }
        if !inputs.proposals.is_empty() {
            self.raft.propose(inputs.proposals);
        }
        if let Some(to) = inputs.transfer {
            self.raft.transfer_leader(to);
        }
        inputs.reads.into_iter().for_each(|id| self.raft.read_index(id));
        // The only voter need not wait for an election timeout.
        if self.membership_known_at.take_if(|index| *index <= self.applied).is_some() && self.votes_alone() {
            self.raft.campaign();
        }
    }

    fn tick(&mut self) {
        self.now += 1;
        self.apply_stall += u64::from(self.applied < self.last_returned);
        self.raft.tick();
        // A leader whose disk does not respond delays the whole cluster. `hand_over` transfers the leadership
        // if another voter's disk is known to be faster.
        if self.stall().wal_hangs {
            self.raft.hand_over();
        }
    }

    /// True if all of these proposals would enter a log now. There is one configuration change at a time.
    fn accepts(&self, entries: &[Entry]) -> bool {
        let changes = entries.iter().filter(|entry| entry.is_conf_change()).count();
        self.raft.takes_proposals()
            && !self.is_backlogged()
            && (changes == 0 || changes == 1 && self.raft.takes_conf_changes())
    }

    /// Holds proposals of another member until a leader accepts them. Raft would drop them, and their clients
    /// would wait in vain. Holding is safe, since it looks like a delayed message.
    fn hold(&mut self, entries: Vec<Entry>, now: Duration) {
        let most = MAX_HELD_BYTES.max(self.max_backlog.unwrap_or(0));
        for entry in entries {
            if self.held_bytes + entry.size() <= most {
                self.held_bytes += entry.size();
                self.held.push((entry, now));
            }
        }
    }

    /// Drops the held proposals that have become invalid.
    pub(crate) fn drop_held(&mut self, is_invalid: impl Fn(&Entry) -> bool) {
        for (entry, _) in self.held.extract_if(.., |(entry, _)| is_invalid(entry)) {
            self.held_bytes -= entry.size();
        }
    }

    /// Proposes the held entries that a leader now accepts, and drops those that have timed out. They are
    /// proposed in this member's name, since their sender may be the leader by now.
    fn propose_held(&mut self, now: Duration) {
        for (entry, since) in std::mem::take(&mut self.held) {
            let is_late = now.saturating_sub(since) > self.request_timeout;
            if !is_late && !self.accepts(std::slice::from_ref(&entry)) {
                self.held.push((entry, since));
                continue;
            }
            self.held_bytes -= entry.size();
            if !is_late {
                self.raft.propose(vec![proposal_without_waiter(entry)]);
            }
        }
    }

    /// What is to be done now. Call it until it returns nothing.
    pub fn ready(&mut self) -> Option<Ready> {
        // From half of the backlog limit on, acknowledgements of appends are withheld to slow the leader
        // down. Only the last one is kept, since it covers the earlier ones.
        let is_slow = self.max_backlog.is_some_and(|most| self.backlog_bytes >= most.div_ceil(2));
        if let Some(message) = self.withheld.take_if(|_| !is_slow) {
            return Some(Ready { messages: vec![message], ..Ready::default() });
        }
        let mut ready = self.raft.ready()?;
        if is_slow {
            let acknowledges =
                |one: &mut Message| matches!(one.body, Body::AppendResponse { reject: None, .. });
            self.withheld = ready.messages.extract_if(.., acknowledges).last().or(self.withheld.take());
        }
        let change = ready.committed.iter().rfind(|entry| entry.is_conf_change());
        self.unwritten_change = change.map(|entry| entry.index).or(self.unwritten_change);
        if let Some(persist) = &mut ready.persist {
            // Raft does not sync the commit index, so a power cut may lose it. A member that restarts without
            // knowing that a configuration change is committed needs a quorum of the previous members, who
            // may be gone for good. So the write that first records this commit is synced.
            let commit = persist.hard_state.map_or(Index(0), |hard_state| hard_state.commit);
            persist.must_sync |= self.unwritten_change.take_if(|index| *index <= commit).is_some();
            if persist.must_sync {
                let first_entry = persist.entries.first().map(|entry| entry.index);
                self.unsynced.push_back(UnsyncedWrite { id: persist.id, since: self.now, first_entry });
            }
            if let Some(next) = persist.hard_state {
                assert!(next.may_follow(&self.written), "{next:?} is written after {:?}", self.written);
                self.written = next;
            }
        }
        if let Some(last) = ready.committed.last() {
            if let Some(first) = self.unsynced.iter().find_map(|write| write.first_entry) {
                assert!(
                    last.index < first,
                    "entry {} is applied while entry {first} is not synced",
                    last.index
                );
            }
            let bytes = ready.committed.iter().map(Entry::size).sum();
            self.backlog.push_back((last.index, bytes));
            self.backlog_bytes += bytes;
        }
        // Planted: apply-out-of-order.
        if planted::is("apply-out-of-order") && ready.committed.len() > 2 {
            ready.committed.rotate_left(1);
        }
        ready.committed = self.confirm(ready.committed);
        assert!(ready.install.is_none() || self.unconfirmed.is_none(), "only followers install snapshots");
        let installed = ready.install.as_ref().map(|snapshot| snapshot.meta.index);
        self.last_returned =
            ready.committed.last().map(|entry| entry.index).or(installed).unwrap_or(self.last_returned);
        Some(ready)
    }

    /// Returns the entries that may be applied now. A leader applies a membership change, and so responds to
    /// its caller, only when a majority has durably recorded that the change is committed.
    ///
    /// Otherwise the leader could be lost for good while no other member knew of the commit. The others would
    /// continue with the members before the change, and might need the lost leader's vote forever.
    ///
    /// The proof is an empty entry that is appended after the commit, and is then committed itself. That
    /// entry travels with the leader's commit index, and every member, including etcd, writes and syncs both
    /// together. The change and the proof are both committed by a quorum of the old configuration, so a new
    /// member that does not run yet delays nothing. A removed member may stop before it responds, so the wait
    /// lasts at most an election timeout.
    fn confirm(&mut self, mut committed: Vec<Entry>) -> Vec<Entry> {
        let leads = self.raft.leader() == Some(self.id);
        let Some(Unconfirmed { entries, proof, since }) = &mut self.unconfirmed else {
            // Planted: change-unconfirmed.
            let waits = leads && !planted::is("change-unconfirmed");
            if let Some(change) = committed.iter().position(Entry::is_conf_change).filter(|_| waits) {
                let entries = committed.split_off(change);
                self.raft.propose(vec![Proposal::command(u64::MAX, [])]);
                let proof = self.raft.status().last;
                self.unconfirmed = Some(Unconfirmed { entries, proof, since: self.now });
            }
            return committed;
        };
        entries.append(&mut committed);
        let is_wait_over =
            self.raft.hard_state().commit >= *proof || self.now - *since >= self.election_ticks;
        if leads && !is_wait_over {
            return Vec::new();
        }
        self.unconfirmed.take().map(|unconfirmed| unconfirmed.entries).unwrap_or_default()
    }
}
