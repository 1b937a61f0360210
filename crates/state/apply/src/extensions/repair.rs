//! Repairs: members that the cluster has removed in order to add them again without their damaged data.
//!
//! A repair begins with an ordinary configuration change that removes the member, and whose `context` is a
//! [`Repair`]. That context is stored as the value of the member's row in the table of removed members. etcd
//! ignores both the context and that value, so it applies the same removal and writes a row with the same
//! key. Since etcd members do not know of the repair, it must not affect how an entry is applied; only the
//! leader reads it, to decide what it proposes next. The member returns under a new ID, as the *successor*.
//! The progress of a repair follows from the member list:
//!
//! | the successor is | the repair |
//! |---|---|
//! | neither a member nor removed | waits until the leader adds it |
//! | a learner that has not started, or that replaces a voter | waits until it has caught up |
//! | anything else | is over |

use backend::{Table, TableOp};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::machine::Machine;
use crate::member::Member;

/// The alarm type for a damaged member whose repair cannot proceed. Unlike etcd's alarms, it does not make
/// the cluster refuse requests.
pub const REPAIR_BLOCKED: i32 = 100;

/// How a member that was removed for a repair is to be added again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The id under which the member returns.
    pub successor: u64,
    /// The member's peer URLs.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// Whether the removed member was a learner. If so, its successor is not promoted.
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
}

impl Repair {
    /// The successor as it is added: always a learner at first.
    pub fn learner(&self) -> Member {
        Member {
            id: self.successor,
            peer_urls: self.peer_urls.clone(),
            is_learner: true,
            ..Member::default()
        }
    }
}

impl Cluster {
    /// The repair that is in progress, with the id of the member that it has removed.
    pub fn unfinished_repair(&self) -> Option<(u64, &Repair)> {
        let is_unfinished = |repair: &Repair| match self.members.get(&repair.successor) {
            // While the successor is a learner, the repair is finished only if the removed member was a
            // learner too, and the successor has started (published its name).
            Some(successor) => successor.is_learner && !(repair.is_learner && successor.has_started()),
            // The successor has yet to be added, unless it was removed again, or the operator has meanwhile
            // given one of its peer URLs to another member.
            None => {
                let mut urls = self.members.values().flat_map(|member| &member.peer_urls);
                !self.removed.contains(&repair.successor) && !urls.any(|url| repair.peer_urls.contains(url))
            }
        };
        self.repairs
            .iter()
            .map(|(former, repair)| (*former, repair))
            .find(|(_, repair)| is_unfinished(repair))
    }

    /// The repair that has created the member `id`.
    pub fn repair_that_added(&self, id: u64) -> Option<&Repair> {
        self.repairs.values().find(|repair| repair.successor == id)
    }
}

impl Machine {
    /// Allows the id of a member that a repair has removed to be added again, for `--force-new-cluster`. The
    /// change becomes durable with the next entry that is applied. Returns false if no repair has removed the
    /// member.
    pub fn cancel_repair(&mut self, id: u64) -> bool {
        if self.cluster.repairs.remove(&id).is_none() {
            return false;
        }
        self.cluster.removed.remove(&id);
        self.ops.push(TableOp::delete(Table::MembersRemoved, Member::row_key(id)));
        self.shared_cluster.set(self.cluster.clone());
        true
    }
}
