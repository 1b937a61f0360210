//! Deliberate bugs that a test can enable, to show that the seeded tests in `tests/` find them. Outside this
//! crate's tests, none can be enabled.

/// A way to break one of the crate's properties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A manifest that is gone between the listing and the read is skipped.
    SkipsReplacedManifest,
    /// Pruning deletes every object that no manifest lists, although a writer may be about to list it.
    PrunesPendingObjects,
    /// Members that were restored from different states accept each other.
    IgnoresRestoredState,
    /// After the encryption key has changed, increments continue the full backup with the old key, and are
    /// reported as restorable.
    KeepsChainAfterKeyChange,
    /// Of two timelines that are written at the same time, a restore selects the one that began last.
    LastLifeWins,
    /// A restore selects the manifest with the highest sequence number, even if its writer has lost its
    /// leadership.
    HighestCounterWins,
    /// A damaged manifest is skipped.
    SkipsDamagedManifest,
    /// A time in a gap selects the last state before the gap.
    FallsBackInGap,
    /// A time selects the last increment with an earlier time, even if a clock that was behind has dated it.
    TrustsWrongClock,
    /// A restore to a revision stops at the first state with that revision, or at a full backup with it,
    /// instead of the last such state.
    StopsAtFirstState,
    /// `verify --all` reads only the newest backups.
    VerifiesOnlyNewest,
    /// `get` converts values to text.
    GetsValuesAsText,
    /// An unattended restore begins an empty cluster wherever it sees no backups.
    TrustsEmptyFolder,
    /// An unattended restore treats a cluster that runs but writes no backups as lost.
    TrustsSilentWriter,
    /// An unattended restore recreates a cluster that it has seen on other machines as soon as that cluster
    /// stops.
    ForgetsRunningCluster,
    /// A stopping member saves its last writes only if it has a manifest of its own.
    OnlyLeaderSaves,
    /// An unattended restore waits for the manifest of a dead leader's last increment.
    AwaitsDeadLeader,
    /// A stopping member treats any manifest with a higher index and revision as its own cluster's.
    TrustsAnyLaterManifest,
    /// A member without a key writes clear text into encrypted backups.
    ForgetsEncryption,
    /// A leader without a retention prunes by the default.
    ForgetsRetention,
    /// A restore selects the latest timeline, although that timeline began without the data of an earlier
    /// one.
    RestoresEmptyStart,
    /// A location without the location marker counts as emptied, although it may only be away.
    MissingMeansEmptied,
    /// The location marker is checked only at the beginning of a round, and not at each access.
    WritesUnguarded,
    /// The leader's periodic check of the folder looks only for its newest marker, and not for the objects
    /// that it has written.
    PollsOnlyMarker,
    /// A new leader forgets the gaps that the previous leader has recorded.
    ForgetsGaps,
    /// A leader reads no entries from the WAL of other members.
    ReadsOnlyOwnLog,
    /// A late manifest is attributed to another cluster if the log no longer has the entries to compare it
    /// with.
    UnknownMeansRival,
    /// A copy writes to the location of its source.
    CopyWritesToSource,
    /// A member derives the protection only from the backups at its own URL, and ignores the cluster's
    /// record.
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
