//! The changes of members whose outcome on etcd does not follow from the log.
//!
//! etcd logs every request to add a learner. Each of its members then refuses the entry if the cluster would exceed that member's
//! `--max-learners`. Cairn checks the limit before the log, and applies whatever it finds there. An entry shows neither who wrote it nor
//! the limit, so a learner that is added beside another one, or with a limit of 0, is *doubtful*, and etcd's own members decide:
//!
//! | the entry | is applied if etcd | and otherwise |
//! |---|---|---|
//! | adds such a learner | has that member, or has removed it | is refused |
//! | adds a voter with the ID of such a learner | has it as a voter: the entry promotes it | is refused |
//!
//! The second row is a retry within the same second, which gets the same ID. etcd had refused the first attempt, but lists the ID.
//! Or it has refused the retry, and promoted the learner later. So after such a retry, any new learner may be beside another one.
//!
//! The evidence comes from etcd's database in a takeover, and from its running members in a mixed cluster, or else from a member of
//! Cairn that has applied the entry. The entry is replaced by
//! a corrected one before the machine sees it, so applying remains a function of the state and the entry.

use std::collections::BTreeSet;

use api::raftpb::{ConfChange, ConfChangeType};
use prost::Message as _;
use raft::{ChangeKind, Entry, EntryKind};

use crate::cluster::Cluster;
use crate::machine::read_change;
use crate::member::{ChangeContext, Member, from_json, to_json};

/// What etcd has made of a member's ID, at some time after the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// It was never a member.
    Absent,
    /// It is a learner.
    Learner,
    /// It is a voter.
    Voter,
    /// It was a member.
    Removed,
    /// etcd cannot be asked, and is taken to allow so many learners.
    Limit(usize),
}

impl Evidence {
    /// That of a cluster without etcd, which applies every entry as it is.
    pub const NO_ETCD: Evidence = Evidence::Limit(usize::MAX);
}

/// The entry to apply in place of one that etcd has applied otherwise than Cairn would.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Correction {
    /// A change that every version of either server rejects.
    Refusal(Entry),
    /// The promotion of a learner that etcd has added as a voter.
    Promotion(Entry),
}

impl Correction {
    /// The entry.
    pub fn into_entry(self) -> Entry {
        let (Correction::Refusal(entry) | Correction::Promotion(entry)) = self;
        entry
    }

    /// The removal of an ID that no member has.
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

/// What earlier entries have left in doubt.
#[derive(Clone, Debug, Default)]
pub struct Doubts {
    /// The doubtful learners that were added.
    learners: BTreeSet<u64>,
    /// Whether a retry has promoted one of them.
    has_promoted: bool,
}

impl Doubts {
    /// The correction of the entry that `cluster` applies next, if it needs one. `ask` is called only for a doubtful entry.
    /// `allows_one` is false if etcd's limit may be 0.
    pub fn correct(
        &mut self,
        cluster: &Cluster,
        entry: &Entry,
        allows_one: bool,
        ask: impl FnOnce(u64) -> Evidence,
    ) -> Option<Correction> {
        let change = (entry.kind == EntryKind::ConfChange).then(|| read_change(&entry.data).ok())??;
        let (id, learners) = (change.change.node.0, cluster.count_learners());
        let may_be_full = learners > 0 || self.has_promoted || !allows_one;
        match change.change.kind {
            ChangeKind::AddLearnerNode if may_be_full && cluster.clone().change(&change).is_ok() => {
                match ask(id) {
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
                let promotes = cluster.members.get(&id)?.is_learner && ask(id) == Evidence::Voter;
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
