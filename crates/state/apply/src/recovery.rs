//! Decides whether and how the history of a cluster may be replaced or continued elsewhere. One table covers
//! all five such operations ([`RecoveryKind`]).
//!
//! Each operation starts from a *chosen state*, such as a backup or one member's data. A *surviving write* is
//! one that the chosen state lacks, but that exists elsewhere. The operation gathers its [`RecoveryFacts`],
//! and does what [`decide`] returns. All five keep the same three properties:
//!
//! 1. No surviving write is dropped without the operator's explicit choice.
//! 2. No client sees one revision with two meanings.
//! 3. No state is served that is known to be abandoned.

/// An operation that ends or branches the history of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryKind {
    /// A state of the backups becomes a new cluster.
    Restore,
    /// `--force-new-cluster`.
    ForcedStart,
    /// A replica becomes a cluster.
    Promotion,
    /// Members without data create a new cluster.
    EmptyStart,
    /// A member's data are converted for etcd.
    Export,
}

/// The surviving writes: those that the chosen state lacks, and that were found in a backup, a member or a
/// replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Surviving {
    /// None are known.
    Nothing,
    /// The surviving writes are log entries that continue the chosen state.
    Entries,
    /// Some surviving writes exist only within another full state. That other state never replaces the chosen
    /// state automatically, since the operator may have made the choice in order to get rid of corruption.
    State,
}

/// What is known before a history ends or branches.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryFacts {
    /// What is about to happen.
    pub recovery_kind: RecoveryKind,
    /// Which writes exist elsewhere that the chosen state lacks.
    pub surviving: Surviving,
    /// The operator has chosen this state explicitly.
    pub is_explicit: bool,
    /// The chosen state is known to have every acknowledged write. Either it belongs to a voter that was in
    /// every quorum and has lost no entries, or its source cluster has handed over to it.
    pub has_every_write: bool,
    /// The chosen state is fenced: its cluster refuses writes in favour of another cluster.
    pub is_fenced: bool,
}

impl RecoveryFacts {
    /// Whether the backups must be read before the decision. Backups that cannot be read may have writes that
    /// the chosen state lacks.
    pub fn needs_backups(self) -> bool {
        !self.is_explicit && !self.has_every_write
    }
}

/// What happens next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryDecision {
    /// Fetch and apply the missing entries, and decide again.
    TakeEntries,
    /// Stop, and print two commands for the operator: one that keeps the surviving writes, and one that drops
    /// them.
    WouldDropWrites,
    /// Stop: etcd knows no fence, and would accept writes while the other cluster does too.
    WouldLiftFence,
    /// Continue with the revisions of the chosen state.
    Continue,
    /// Raise the revision above every revision that a client may have seen, and count all earlier revisions
    /// as compacted.
    RaiseRevision,
}

/// Decides how a history continues. The first matching row wins.
#[rustfmt::skip]
pub fn decide(facts: RecoveryFacts) -> RecoveryDecision {
    use Surviving::{Entries, Nothing, State};
    use RecoveryKind::{EmptyStart, Export, ForcedStart, Promotion, Restore};
    let protects_survivors = !facts.is_explicit && !planted::is("survivors-ignored");
    match (facts.recovery_kind, facts.surviving) {
        (Export, _) if facts.is_fenced && !facts.is_explicit          => RecoveryDecision::WouldLiftFence,
        (ForcedStart | Promotion, Entries) if protects_survivors                    => RecoveryDecision::TakeEntries,
        (_, Entries | State) if protects_survivors                                  => RecoveryDecision::WouldDropWrites,
        // Neither of these raises the revision: an export leaves the member in its cluster, and after an
        // empty start clients expect revision 1, as in etcd.
        (Export | EmptyStart, _)                                      => RecoveryDecision::Continue,
        (ForcedStart, _) if planted::is("forced-revisions-reused")    => RecoveryDecision::Continue,
        (ForcedStart | Promotion, Nothing) if facts.has_every_write   => RecoveryDecision::Continue,
        (ForcedStart | Promotion | Restore, _)                        => RecoveryDecision::RaiseRevision,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_keeps_the_three_properties() {
        use RecoveryKind::{EmptyStart, Export, ForcedStart, Promotion, Restore};
        for recovery_kind in [Restore, ForcedStart, Promotion, EmptyStart, Export] {
            for surviving in [Surviving::Nothing, Surviving::Entries, Surviving::State] {
                for bits in 0..8 {
                    let [is_explicit, has_every_write, is_fenced] = [1, 2, 4].map(|bit| bits & bit != 0);
                    let facts =
                        RecoveryFacts { recovery_kind, surviving, is_explicit, has_every_write, is_fenced };
                    let decision = decide(facts);
                    let continues =
                        matches!(decision, RecoveryDecision::Continue | RecoveryDecision::RaiseRevision);
                    let drops = surviving != Surviving::Nothing;
                    let lifts_fence = recovery_kind == Export && is_fenced;
                    assert_eq!(continues, is_explicit || !(drops || lifts_fence), "{facts:?}");
                    assert!(
                        decision != RecoveryDecision::TakeEntries || surviving == Surviving::Entries,
                        "{facts:?}"
                    );
                    if continues && !matches!(recovery_kind, EmptyStart | Export) {
                        let may_repeat = drops || !has_every_write || recovery_kind == Restore;
                        assert_eq!(decision == RecoveryDecision::RaiseRevision, may_repeat, "{facts:?}");
                    }
                }
            }
        }
    }
}
