//! Faults that a test can plant, to show that the model finds them. Outside this crate's tests they do not exist.

/// A way to break one of the crate's properties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A manifest that is gone between the listing and the read is skipped.
    SkipsReplacedManifest,
    /// Pruning deletes every object that no manifest lists, although a writer may be about to list it.
    PrunesPendingObjects,
    /// Members that were restored from different states accept each other.
    IgnoresRestoredState,
    /// After a key change, increments continue the old full backup and are reported as restorable.
    KeepsChainAfterKeyChange,
    /// Of two timelines that are both written, the one that began last wins the restore.
    LastLifeWins,
    /// The manifest with the highest sequence number wins the restore, even if its writer has lost its leadership.
    HighestCounterWins,
    /// A damaged manifest is skipped.
    SkipsDamagedManifest,
    /// A time in a gap selects the last state before the gap.
    FallsBackInGap,
    /// A time selects the last increment with an earlier time, even if a clock that was behind has dated it.
    TrustsWrongClock,
    /// A revision selects the first state that has it, or any in a full backup.
    StopsAtFirstState,
    /// `verify --all` reads only the newest backups.
    VerifiesOnlyNewest,
    /// `get` converts values to text.
    GetsValuesAsText,
    /// An unattended restore begins an empty cluster wherever it sees no backups.
    TrustsEmptyFolder,
    /// It takes a cluster that writes no backups for lost.
    TrustsSilentWriter,
    /// It restores a cluster of other machines as soon as that stops.
    ForgetsRunningCluster,
    /// A stopping member saves its last writes only if it has a manifest of its own.
    OnlyLeaderSaves,
    /// An unattended restore waits for the manifest of a dead leader's last increment.
    AwaitsDeadLeader,
    /// A stopping member takes any manifest with a higher index and revision for its cluster's.
    TrustsAnyLaterManifest,
    /// A member without a key writes clear text into encrypted backups.
    ForgetsEncryption,
    /// A leader without a retention prunes by the default.
    ForgetsRetention,
    /// A restore takes the latest timeline, although that began without the data of an earlier one.
    RestoresEmptyStart,
    /// A location without the cluster's marker counts as emptied.
    MissingMeansEmptied,
    /// Only the beginning of a round checks the marker, and no single access does.
    WritesUnguarded,
    /// A poll checks only the leader's newest marker, and not its objects.
    PollsOnlyMarker,
    /// A new leader does not take over the gaps of its predecessor.
    ForgetsGaps,
    /// A leader reads no entries from the WAL of other members.
    ReadsOnlyOwnLog,
    /// A late manifest that the log is too short to compare counts as that of another cluster.
    UnknownMeansRival,
    /// A copy writes to the location of its source.
    CopyWritesToSource,
    /// A member heeds only the backups at its own URL, and not the cluster's record.
    IgnoresRecordedPolicy,
}

#[cfg(test)]
thread_local! {
    pub(crate) static PLANTED: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn is_planted(fault: Fault) -> bool {
    PLANTED.get() == Some(fault)
}

#[cfg(not(test))]
pub(crate) const fn is_planted(_: Fault) -> bool {
    false
}
