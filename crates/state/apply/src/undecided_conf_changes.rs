//! Undecided configuration changes: those for which the log alone does not show whether etcd applied or
//! refused them.
//!
//! etcd logs every request to add a learner. Each of its members then refuses the entry if the cluster would
//! exceed that member's `--max-learners`. Cairn checks the limit before it proposes, and applies every entry
//! that is in the log. An entry shows neither which server wrote it nor the limit. So the addition of a
//! learner is *undecided* if the cluster already has a learner, or if etcd's limit may be 0. Cairn then does
//! what etcd's members have done:
//!
//! | the entry | is applied if etcd | and otherwise |
//! |---|---|---|
//! | adds an undecided learner | has that member, or has removed it | is refused |
//! | adds a voter with the ID of an undecided learner | has it as a voter: the entry promotes it | is refused |
//!
//! The second row arises because etcd derives a member's ID from its URLs and the current second. If an
//! operator adds the same URLs as a voter within that second, both entries have the same ID. When etcd later
//! lists that ID as a voter, it has either refused the learner and added the voter, or refused the voter and
//! promoted the learner later. The two cases cannot be distinguished, so it is unknown for how long etcd
//! counted a learner. After such a second addition, a *retry*, every new learner is therefore undecided.
//!
//! The [`Evidence`] of what etcd has done comes from etcd's database during a conversion. In a cluster of
//! both etcd and Cairn, it comes from a running etcd member, or else from a Cairn member that has applied the
//! entry. If necessary, the entry is replaced by a corrected one before the state machine sees it, so
//! applying remains a function of the state and the entry.

use std::collections::BTreeSet;

use api::raftpb::{ConfChange, ConfChangeType};
use prost::Message as _;
use raft::{ChangeKind, Entry, EntryKind};

use crate::cluster::Cluster;
use crate::machine::read_change;
use crate::member::{ChangeContext, Member, from_json, to_json};

/// What etcd's member list shows about a member ID, at some time after the undecided entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The ID never belonged to a member.
    Absent,
    /// The ID belongs to a learner.
    Learner,
    /// The ID belongs to a voter.
    Voter,
    /// The ID belonged to a member that was removed since.
    Removed,
    /// etcd cannot be queried, and is assumed to allow this many learners.
    Limit(usize),
}

impl Evidence {
    /// The evidence in a cluster without etcd members: there is no limit, so every entry is applied
    /// unchanged.
    pub const NO_ETCD: Evidence = Evidence::Limit(usize::MAX);
}

/// The entry to apply in place of the logged one, where etcd's outcome differs from what Cairn's would be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Correction {
    /// etcd refused the entry. The replacement is a change that every version of etcd and Cairn rejects.
    Refusal(Entry),
    /// etcd added a voter whose ID Cairn has already added as a learner. The replacement promotes that
    /// learner.
    Promotion(Entry),
}

impl Correction {
    /// The replacement entry.
    pub fn into_entry(self) -> Entry {
        let (Correction::Refusal(entry) | Correction::Promotion(entry)) = self;
        entry
    }

    /// Replaces `entry` by the removal of an ID that no member has, which is rejected. `request` is the ID of
    /// the original request.
    pub(crate) fn refusal(entry: &Entry, request: u64) -> Correction {
        Correction::Refusal(replaced(entry, request, ConfChangeType::ConfChangeRemoveNode, u64::MAX, None))
    }

    fn promotion(entry: &Entry, request: u64, id: u64) -> Correction {
        let context = ChangeContext { member: Member { id, ..Member::default() }, is_promote: true };
        Correction::Promotion(replaced(entry, request, ConfChangeType::ConfChangeAddNode, id, Some(context)))
    }
}

fn replaced(
    entry: &Entry,
    request: u64,
    kind: ConfChangeType,
    id: u64,
    context: Option<ChangeContext>,
) -> Entry {
    let context = context.as_ref().map(to_json);
    let change = ConfChange { id: Some(request), r#type: Some(kind.into()), node_id: Some(id), context };
    Entry { data: change.encode_to_vec().into(), ..entry.clone() }
}

/// What the earlier undecided entries imply for later ones.
#[derive(Clone, Debug, Default)]
pub struct UndecidedConfChanges {
    /// The IDs of the undecided learners that were added.
    learners: BTreeSet<u64>,
    /// Whether Cairn has treated a retry as the promotion of one of these learners. etcd may have promoted
    /// that learner only later, and counted it against its limit until then.
    has_promoted: bool,
}

impl UndecidedConfChanges {
    /// Returns the correction of the entry that `cluster` applies next, if the entry needs one.
    /// `query_evidence` obtains the evidence about a member ID, and is called only for an undecided entry.
    /// `allows_one` is false if etcd's limit on learners may be 0.
    pub fn correct(
        &mut self,
        cluster: &Cluster,
        entry: &Entry,
        allows_one: bool,
        query_evidence: impl FnOnce(u64) -> Evidence,
    ) -> Option<Correction> {
        if entry.kind != EntryKind::ConfChange {
            return None;
        }
        let change = read_change(&entry.data).ok()?;
        let id = change.change.node.0;
        let learners = cluster.count_learners();
        let may_be_full = learners > 0 || self.has_promoted || !allows_one;
        match change.change.kind {
            ChangeKind::AddLearnerNode if may_be_full && cluster.clone().change(&change).is_ok() => {
                // The two empty arms are the cases in which etcd has refused the learner.
                match query_evidence(id) {
                    Evidence::Absent => {}
                    Evidence::Limit(most) if learners >= most => {}
                    Evidence::Limit(_) => return None,
                    Evidence::Learner | Evidence::Voter | Evidence::Removed => {
                        self.learners.insert(id);
                        return None;
                    }
                }
                Some(Correction::refusal(entry, change.id))
            }
            ChangeKind::AddNode if self.learners.contains(&id) && !is_promotion(&change) => {
                let promotes = cluster.members.get(&id)?.is_learner && query_evidence(id) == Evidence::Voter;
                self.has_promoted |= promotes;
                promotes.then(|| Correction::promotion(entry, change.id, id))
            }
            _ => None,
        }
    }
}

pub(crate) fn is_promotion(change: &raft::ConfChange) -> bool {
    change.change.kind == ChangeKind::AddNode
        && from_json::<ChangeContext>(&change.context).is_some_and(|context| context.is_promote)
}
