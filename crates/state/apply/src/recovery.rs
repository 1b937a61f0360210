//! The one table of the five ways in which the history of a cluster ends or branches.
//!
//! Each way gathers its [`Facts`], and does what [`decide`] returns. All five keep the same three properties:
//!
//! 1. No surviving write is dropped unasked.
//! 2. No client sees one revision with two meanings.
//! 3. No state is served that is known to be abandoned.

/// A way in which a history ends or branches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// A state of the backups becomes a new cluster.
    Restore,
    /// `--force-new-cluster`.
    ForcedStart,
    /// A replica becomes a cluster.
    Promotion,
    /// Members without data found a cluster.
    EmptyStart,
    /// A member's data are converted for etcd.
    Export,
}

/// The writes that the chosen state lacks, and that a backup, a member or a replica has shown to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Surviving {
    /// None are known.
    Nothing,
    /// They are log entries that continue the chosen state.
    Entries,
    /// Some exist only within another state, which never replaces the chosen one: that may have been chosen to end a corruption.
    State,
}

/// What is known before a history ends or branches.
#[derive(Clone, Copy, Debug)]
pub struct Facts {
    /// What is about to happen.
    pub way: Way,
    /// What others have beyond the chosen state.
    pub surviving: Surviving,
    /// The operator has chosen this state explicitly.
    pub is_explicit: bool,
    /// No write can have been acknowledged without it: its voter was in every quorum and has lost no entries, or its cluster has
    /// handed over to it.
    pub has_every_write: bool,
    /// Its cluster refuses writes in favour of another one.
    pub is_fenced: bool,
}

impl Facts {
    /// Whether the backups must be read before the decision. Backups that cannot be read may have writes that the chosen state lacks.
    pub fn needs_backups(self) -> bool {
        !self.is_explicit && !self.has_every_write
    }
}

/// What happens next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Take the missing entries, and decide again.
    TakeEntries,
    /// Stop, and print the command that keeps the surviving writes, and the one that drops them.
    WouldDropWrites,
    /// Stop: etcd knows no fence, and would accept writes beside the other cluster.
    WouldLiftFence,
    /// Go on with the revisions of the chosen state.
    Continue,
    /// Go on above every revision that a client may have seen, and count the earlier ones as compacted.
    RaiseRevision,
}

/// Decides how a history goes on. The first matching row wins.
#[rustfmt::skip]
pub fn decide(facts: Facts) -> Verdict {
    use Surviving::{Entries, Nothing, State};
    use Way::{EmptyStart, Export, ForcedStart, Promotion, Restore};
    let asks = !facts.is_explicit && !planted::is("survivors-ignored");
    match (facts.way, facts.surviving) {
        (Export, _) if facts.is_fenced && !facts.is_explicit          => Verdict::WouldLiftFence,
        (ForcedStart | Promotion, Entries) if asks                    => Verdict::TakeEntries,
        (_, Entries | State) if asks                                  => Verdict::WouldDropWrites,
        // An export leaves the member in its cluster, and whoever begins anew expects etcd's first revision.
        (Export | EmptyStart, _)                                      => Verdict::Continue,
        (ForcedStart, _) if planted::is("forced-revisions-reused")    => Verdict::Continue,
        (ForcedStart | Promotion, Nothing) if facts.has_every_write   => Verdict::Continue,
        (ForcedStart | Promotion | Restore, _)                        => Verdict::RaiseRevision,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_keeps_the_three_properties() {
        use Way::{EmptyStart, Export, ForcedStart, Promotion, Restore};
        for way in [Restore, ForcedStart, Promotion, EmptyStart, Export] {
            for surviving in [Surviving::Nothing, Surviving::Entries, Surviving::State] {
                for bits in 0..8 {
                    let [is_explicit, has_every_write, is_fenced] = [1, 2, 4].map(|bit| bits & bit != 0);
                    let facts = Facts { way, surviving, is_explicit, has_every_write, is_fenced };
                    let verdict = decide(facts);
                    let goes_on = matches!(verdict, Verdict::Continue | Verdict::RaiseRevision);
                    let drops = surviving != Surviving::Nothing;
                    let lifts_fence = way == Export && is_fenced;
                    assert_eq!(goes_on, is_explicit || !(drops || lifts_fence), "{facts:?}");
                    assert!(verdict != Verdict::TakeEntries || surviving == Surviving::Entries, "{facts:?}");
                    if goes_on && !matches!(way, EmptyStart | Export) {
                        let may_repeat = drops || !has_every_write || way == Restore;
                        assert_eq!(verdict == Verdict::RaiseRevision, may_repeat, "{facts:?}");
                    }
                }
            }
        }
    }
}
