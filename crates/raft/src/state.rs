//! The state that a member has in every role, and the messages that it queues.

use crate::config::Config;
use crate::log::Log;
use crate::message::{Body, Message, VoteReply};
use crate::planted;
use crate::ready::{DropReason, Proposal, Ready, SoftState};
use crate::recovery::{Dispute, Recovering};
use crate::rng::Rng;
use crate::role::Round;
use crate::testing::Witness;
use crate::timing::{Offers, VoteDelay};
use crate::types::{ConfState, NodeId, PersistId, Term};
use std::collections::{BTreeMap, VecDeque};

/// The state that all roles share. The methods of a [`crate::role::Role`] get it as an argument.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) config: Config,
    pub(crate) rng: Rng,
    pub(crate) term: Term,
    pub(crate) vote: Option<NodeId>,
    pub(crate) log: Log,
    pub(crate) membership: ConfState,
    /// Ticks since the last contact to a leader, the last granted vote, or the start of a campaign.
    pub(crate) election_elapsed: u64,
    /// Ticks after which a campaign begins; drawn anew for each.
    pub(crate) election_timeout: u64,
    /// Extends the election timeout on slow disks.
    pub(crate) vote_delay: VoteDelay,
    /// The ticks after which a request for pre-votes is repeated, once this member knows that the leader's
    /// process has exited. Other members may not know of the exit yet, and so ignore the first request. Zero
    /// at all other times.
    pub(crate) prevote_retry: u64,
    /// Set while this member lacks entries that it has acknowledged.
    pub(crate) recovering: Option<Recovering>,
    /// Leaders whose logs conflict with entries that are committed here.
    pub(crate) disputes: BTreeMap<NodeId, Dispute>,
    /// A campaign that waits until a configuration change is applied.
    pub(crate) deferred: Option<Deferred>,
    /// A random number that distinguishes the reads that this member has forwarded since its start from those
    /// that it forwarded before a restart.
    pub(crate) incarnation: u64,
    /// True if [`crate::Raft::start`] created this member instead of [`crate::Raft::new`]. Then every
    /// configuration change must be applied, and followers get snapshots instead of entries from the disk.
    pub(crate) started: bool,
    /// Configuration changes that were given to [`crate::Raft::apply_conf_change`] and whose entries are not
    /// applied yet.
    pub(crate) changes_given: usize,
    /// Members that should lead, best first.
    pub(crate) preferred: Vec<NodeId>,
    /// True while this member avoids the leadership: see [`crate::Raft::decline_leadership`].
    pub(crate) declines: bool,
    /// The transfers of leadership that this member has started by itself, to back off repeated ones.
    pub(crate) offers: Offers,
    /// False if a follower drops proposals instead of forwarding them.
    pub(crate) forwards: bool,
    /// Whether a follower that forms a quorum with the leader may read and commit in one round trip: see
    /// [`crate::Raft::use_quorum_shortcuts`].
    pub(crate) shortcuts: bool,
    /// The ticks for which a forwarded read waits for the leader's response.
    pub(crate) read_ticks: u64,
    /// The last numbers given to a forwarded read and to a read round.
    pub(crate) last_forwarded: u64,
    pub(crate) last_round: u64,
    /// The part of the next `ready` that is known so far.
    pub(crate) out: Ready,
    /// New votes and acknowledgements, which may be sent only once all writes so far are durable.
    /// [`State::hold_promises`] moves them to `held`.
    pub(crate) promises: Vec<Message>,
    /// The promises that wait for the disk, oldest first, each with the write that it depends on.
    pub(crate) held: VecDeque<(PersistId, Message)>,
    /// The observer of durable writes, which is set only while [`crate::testing`] runs this member.
    pub(crate) witness: Option<Box<Witness>>,
    pub(crate) soft_state: SoftState,
    /// True if `ready` may have something to return.
    pub(crate) dirty: bool,
    /// True if the next `ready` writes the commit index even if nothing else is to be written.
    pub(crate) write_commit: bool,
}

/// A campaign that waits until the committed configuration changes are applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deferred {
    /// Whether the campaign begins with a pre-vote or with the real election.
    pub(crate) round: Round,
    /// Ticks until the campaign is abandoned.
    pub(crate) ticks: u64,
}

impl State {
    pub(crate) fn vote_reply(&self, grant: bool) -> VoteReply {
        if grant {
            return VoteReply::default();
        }
        let commit = self.log.commit();
        let commit_term = self.log.term(commit).unwrap_or_default();
        VoteReply { reject: true, commit, commit_term }
    }

    /// True while this member's term or vote is not durable.
    pub(crate) fn is_writing_vote(&self) -> bool {
        let durable = self.log.writes.durable();
        // Planted: hasty-elections.
        (durable.term, durable.vote) != (self.term, self.vote) && !planted::is("hasty-elections")
    }

    pub(crate) fn drop_proposals(&mut self, proposals: Vec<Proposal>, reason: DropReason) {
        self.out.dropped.extend(proposals.into_iter().map(|proposal| (proposal.id, reason)));
    }

    pub(crate) fn message(&self, to: NodeId, body: Body) -> Message {
        debug_assert_ne!(to, self.config.id, "{}", body.name());
        Message { to, from: self.config.id, term: self.term, body }
    }

    /// Sends a message that may leave at once.
    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        let message = self.message(to, body);
        self.out.messages.push(message);
    }

    /// Sends a message that leaves once all writes so far are durable.
    pub(crate) fn promise(&mut self, to: NodeId, body: Body) {
        let message = self.message(to, body);
        self.promises.push(message);
    }

    /// Holds new promises until the pending writes are durable. Writes that need no sync are not waited for,
    /// since it may be long before they become durable.
    pub(crate) fn hold_promises(&mut self) {
        let promises = std::mem::take(&mut self.promises);
        // Planted: ack-before-durable, vote-request-before-durable.
        let leaves_early = |message: &Message| {
            planted::is("ack-before-durable")
                || planted::is("vote-request-before-durable") && matches!(message.body, Body::Vote(_))
        };
        for message in promises {
            // `last_synced` is the last pending write that needs a sync.
            match self.log.writes.last_synced().filter(|_| !leaves_early(&message)) {
                Some(write) => self.held.push_back((write, message)),
                None => {
                    let stable = self.log.stable();
                    let last = self.log.last();
                    assert!(
                        stable == last && !self.is_writing_vote(),
                        "{} leaves before its write is durable: {stable} of {last} entries are, and {:?}",
                        message.body.name(),
                        self.log.writes.durable()
                    );
                    self.out.messages.push(message);
                }
            }
        }
    }

    pub(crate) fn draw_election_timeout(&mut self) {
        self.election_timeout = self.config.election_ticks + self.rng.below(self.config.election_ticks);
    }
}
