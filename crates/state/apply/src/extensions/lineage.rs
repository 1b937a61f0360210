//! The incarnation of a cluster, and the fence of a promotion.
//!
//! A cluster ID is derived from flags, so a restored, forced or recreated cluster has the ID of the original
//! cluster but a different log. The *incarnation* is a random number in the replicated state that
//! distinguishes them. A cluster gets an incarnation when its first replica connects. A restore and a
//! conversion from etcd drop it, and `--force-new-cluster` and a promotion replace it.
//!
//! A *planned promotion* first raises a fence in the *source cluster*, the one that the replica copies. The
//! fence stops that cluster's writes. It then either lifts the fence again, or *hands over* to the replica,
//! which is final. A *failover* is a promotion while the source cluster is unreachable.
//!
//! ```text
//!             Raise                    HandOver
//!   writable ───────▶ fenced for one ───────────▶ handed over (final)
//!            ◀─────── replica
//!              Lift
//! ```
//!
//! A promoted replica continues the revision numbers of its source only if it has applied the `HandOver` that
//! names its new incarnation. The log orders that entry against every `Lift` and against the entries of other
//! replicas, so at most one side accepts writes. Each change carries the number of its fence, so a delayed
//! change has no effect on a later fence.
//!
//! A fence freezes keys, leases and users. So every process that has applied the final fence can compute the
//! first state of the next incarnation from its own data and a small [`Succession`].
//!
//! After a failover, the members of the source cluster raise the fence themselves once they reach the
//! promoted replica. No handover follows such a fence.

use api::cairnpb::{ChangeFence, FenceAction};
use backend::{Table, TableOp};
use serde::{Deserialize, Serialize};

use crate::member::{Member, to_json};

/// The key of the lineage's row in the table `cluster`.
pub(crate) const ROW: &[u8] = b"cairnLineage";

/// The maximum length of [`Lineage::forced_from`].
const MAX_FORCED: usize = 64;

/// The incarnation of a cluster, its predecessors and its fence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The incarnation; 0 before the first replica.
    #[serde(rename = "life")]
    pub incarnation: u64,
    /// The incarnation of the cluster whose replica was promoted to this one, or 0.
    pub predecessor: u64,
    /// Whether the predecessor has handed over, so that this incarnation has all of its revisions.
    pub is_continuous: bool,
    /// The number of the raised fence, or of the next fence if none is raised. Lifting a fence increments it.
    pub fence_number: u64,
    /// Set while writes are refused.
    pub fence: Option<Fence>,
    /// How this incarnation began, if it began with a planned promotion. The early release built from commit
    /// 5b93d97e does not store this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succession: Option<Succession>,
    /// The incarnations of the promoted replicas whose failover has raised a fence here. Release 0.7.0 does
    /// not store this field, so no command's effect may depend on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failovers: Vec<u64>,
    /// The earlier incarnations of this cluster that forced starts have replaced. A failover away from one of
    /// them also applies to this incarnation. Release 0.7.0 does not store this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forced_from: Vec<u64>,
}

/// The difference between the last state of an incarnation that has handed over, and the first state of its
/// successor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    /// The incarnation that has handed over.
    pub predecessor: u64,
    /// The number of its final fence.
    pub fence_number: u64,
    /// The new incarnation.
    pub incarnation: u64,
    /// The only member of the new incarnation.
    pub member: Member,
    /// The Raft index of the new incarnation's first state.
    pub index: u64,
    /// The Raft term of the new incarnation's first state.
    pub term: u64,
}

impl Succession {
    /// Whether a state with this lineage is the predecessor at its final fence, and so has all of the
    /// predecessor's data.
    pub fn fits(&self, lineage: &Lineage) -> bool {
        (lineage.incarnation, lineage.fence_number) == (self.predecessor, self.fence_number)
            && lineage.fence.is_some()
    }
}

/// The reason why a cluster refuses writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The ID of the replica that is being promoted.
    pub replica: u64,
    /// The name of that replica.
    pub name: String,
    /// The incarnation to which the cluster has handed over.
    pub successor: Option<u64>,
    /// The peer URLs of the successor. The early release built from commit 5b93d97e does not store them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peer_urls: Vec<String>,
    /// Whether the replica has already replaced the cluster in a failover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_failover: bool,
}

impl Lineage {
    /// The incarnation to which this cluster has handed over.
    pub fn successor(&self) -> Option<u64> {
        self.fence.as_ref()?.successor
    }

    /// Whether a promoted replica serves in place of this cluster, after a handover or a failover.
    pub fn is_replaced(&self) -> bool {
        self.fence.as_ref().is_some_and(|fence| fence.successor.is_some() || fence.is_failover)
    }

    /// Sets the incarnation, if the current one is `replaces`. Returns false if it is not, and the command
    /// has no effect.
    pub(crate) fn set_incarnation(&mut self, incarnation: u64, replaces: u64) -> bool {
        let is_expected = self.incarnation == replaces;
        if is_expected {
            let Lineage { fence_number, fence, failovers, mut forced_from, .. } = std::mem::take(self);
            forced_from.extend((replaces != 0).then_some(replaces));
            // The list is bounded, because a member whose `--force-new-cluster` stays set gets a new
            // incarnation at every start.
            forced_from.drain(..forced_from.len().saturating_sub(MAX_FORCED));
            *self =
                Lineage { incarnation, fence_number, fence, failovers, forced_from, ..Lineage::default() };
        }
        is_expected
    }

    /// Applies a command to a cluster of `members`. Returns false if it has no effect.
    pub fn change_fence(&mut self, command: &ChangeFence, members: &[u64]) -> bool {
        if command.number != self.fence_number || self.successor().is_some() {
            return false;
        }
        match (FenceAction::try_from(command.action), &mut self.fence) {
            // A fence is raised only if the members are still those that its proposer saw. `command.failover`
            // is the incarnation of a replica that a failover has already promoted, or 0 for a planned
            // promotion.
            (Ok(FenceAction::Raise), None) if command.members == members => {
                let replica = command.replica;
                let name = command.name.clone();
                let is_failover = command.failover != 0;
                self.fence =
                    Some(Fence { replica, name, successor: None, peer_urls: Vec::new(), is_failover });
            }
            // A failover finds a fence already raised, by an unfinished planned promotion or by another
            // member that learned of the failover first.
            (Ok(FenceAction::Raise), Some(fence)) if command.failover != 0 => {
                (fence.name, fence.is_failover) = (command.name.clone(), true);
            }
            (Ok(FenceAction::Lift), _) => (self.fence, self.fence_number) = (None, self.fence_number + 1),
            (Ok(FenceAction::HandOver), Some(fence)) if fence.replica == command.replica => {
                (fence.successor, fence.peer_urls) = (Some(command.successor), command.peer_urls.clone());
            }
            _ => return false,
        }
        if command.failover != 0 && !self.failovers.contains(&command.failover) {
            self.failovers.push(command.failover);
        }
        true
    }

    pub(crate) fn row(&self) -> TableOp {
        TableOp::put(Table::Cluster, ROW, to_json(self))
    }
}

/// Whether `op` writes the lineage's row. The running sum ignores that row, because a member that applies the
/// same entry with etcd or with an earlier release does not write it.
pub(crate) fn is_row(op: &TableOp) -> bool {
    op.table == Table::Cluster && op.key == ROW
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::from_json;

    const MEMBERS: [u64; 2] = [7, 8];

    fn change(action: FenceAction, number: u64, replica: u64, successor: u64) -> ChangeFence {
        let name = String::new();
        let members = MEMBERS.to_vec();
        ChangeFence {
            action: action.into(),
            number,
            replica,
            name,
            members,
            successor,
            ..ChangeFence::default()
        }
    }

    /// Two replicas, a clone of the first, and an operator who reverts. Their entries may be late, repeated
    /// or lost.
    #[test]
    fn no_order_of_entries_leaves_two_writable_sides() {
        use FenceAction::{HandOver, Lift, Raise};
        let commands = [
            change(Raise, 0, 1, 0),
            change(Raise, 0, 2, 0),
            change(Raise, 1, 2, 0),
            change(HandOver, 0, 1, 10),
            change(HandOver, 0, 1, 11),
            change(HandOver, 1, 2, 20),
            change(Lift, 0, 0, 0),
            change(Lift, 1, 0, 0),
        ];
        let mut winners = std::collections::BTreeSet::new();
        for mut order in 0..commands.len().pow(5) {
            let mut lineage = Lineage::default();
            let mut promoted = None;
            for _ in 0..5 {
                lineage.change_fence(&commands[order % commands.len()], &MEMBERS);
                order /= commands.len();
                promoted = promoted.or(lineage.successor());
                assert_eq!(lineage.successor(), promoted, "a handover is final");
            }
            winners.extend(promoted);
        }
        assert_eq!(winners, [10, 11, 20].into());
    }

    #[test]
    fn a_late_entry_does_not_fence_a_reverted_cluster() {
        let mut lineage = Lineage::default();
        assert!(lineage.change_fence(&change(FenceAction::Lift, 0, 0, 0), &MEMBERS));
        assert!(!lineage.change_fence(&change(FenceAction::Raise, 0, 1, 0), &MEMBERS));
        assert!(!lineage.change_fence(&change(FenceAction::Raise, 1, 1, 0), &[7, 8, 9]), "9 was not asked");
        assert!(lineage.change_fence(&change(FenceAction::Raise, 1, 1, 0), &MEMBERS));
    }

    /// Release 0.7.0 does not know the field `failover`, and must refuse the same writes.
    #[test]
    fn a_failover_is_remembered_and_changes_the_effect_of_no_command() {
        use FenceAction::{HandOver, Lift, Raise};
        let failover = |number| ChangeFence { failover: 30, ..change(Raise, number, 3, 0) };
        let commands = [
            failover(0),
            failover(1),
            change(Raise, 0, 1, 0),
            change(HandOver, 0, 1, 10),
            change(Lift, 0, 0, 0),
            change(Lift, 1, 0, 0),
        ];
        let effect = |it: &Lineage| (it.fence_number, it.fence.as_ref().map(|it| (it.replica, it.successor)));
        for mut order in 0..commands.len().pow(5) {
            let mut new = Lineage::default();
            let mut old = Lineage::default();
            let mut was_fenced = false;
            for _ in 0..5 {
                let command = &commands[order % commands.len()];
                order /= commands.len();
                let is_expected = command.number == new.fence_number && new.successor().is_none();
                new.change_fence(command, &MEMBERS);
                old.change_fence(&ChangeFence { failover: 0, ..command.clone() }, &MEMBERS);
                assert_eq!(effect(&new), effect(&old));
                assert!(new.is_replaced() || !is_expected || command.failover == 0);
                was_fenced |= is_expected && command.failover != 0;
                assert_eq!(new.failovers, Vec::from_iter(was_fenced.then_some(30)));
            }
        }
    }

    #[test]
    fn the_stored_row_is_read() {
        let row = br#"{"life":5,"predecessor":4,"is_continuous":true,"fence_number":1,"fence":{"replica":9,"name":"r","successor":6}}"#;
        let lineage: Lineage = from_json(row).expect("a valid row");
        assert_eq!((lineage.incarnation, lineage.successor()), (5, Some(6)));
        assert_eq!(lineage.row().value.as_deref(), Some(&row[..]));
    }
}
