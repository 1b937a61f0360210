//! The decision table for all the ways in which a process can start.
//!
//! The caller reads the data directory, performs the [`next_step`], and repeats that until a step runs the
//! process or refuses it. Every step can be interrupted, and the next start repeats it. Once a member
//! responds to its peers, [`crate::identity`] decides whether it may serve.
//!
//! An empty cluster begins only with [`Step::Bootstrap`]. The directory counts as empty only if none of the
//! paths that the settings can mean has a member (`settings/config/directories.rs`).

#[cfg(test)]
mod tests;

use apply::recovery::{self, RecoveryDecision, RecoveryFacts, RecoveryKind, Surviving};
use datadir::Action;
pub use datadir::{Data, RoleKind as Role};
pub use migrate::etcd_folders::EtcdFolders;

/// What a start finds in the data directory.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    /// The database and the WAL.
    pub data: Data,
    /// Whether an operator has emptied or replaced `member/snap` and `member/wal`, as runbooks for etcd do.
    pub folders: EtcdFolders,
    /// What the directory was last used as.
    pub role: Role,
    /// The directory became a replica when its cluster moved to other machines, and needs no `--replica-of`.
    pub was_member: bool,
    /// The directory's cluster has handed over to a promoted replica, which therefore has all of its data.
    pub has_handed_over: bool,
    /// A repair has begun, and the flags let it continue.
    pub is_repairing: bool,
    /// A restore into the directory is running or was interrupted.
    pub is_restoring: bool,
    /// The ID of the directory's member, if that member was removed and `--rejoin-token` has changed since.
    pub predecessor: Option<u64>,
    /// The last start had `--force-new-cluster`.
    pub was_forced: bool,
    /// A forced start has yet to raise the revision above the revisions of the old cluster.
    pub must_raise: bool,
    /// The *sources*, which are the URLs in `--replica-of`, from before the directory became a member. The
    /// flag is ignored unless it names a source that is not in this list.
    pub former_sources: Vec<String>,
}

/// The flags that decide the kind of a start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flags<'a> {
    /// `--replica-of`.
    pub replica_of: &'a [String],
    /// `--join` is given.
    pub has_join: bool,
    /// `--force-new-cluster`.
    pub force_new_cluster: bool,
    /// `--initial-cluster-state=existing`.
    pub is_existing: bool,
    /// `--no-takeover`.
    pub no_takeover: bool,
    /// `--restore-if-empty`.
    pub restore_if_empty: bool,
    /// `--backup-url` is given.
    pub has_backup_url: bool,
    /// `--allow-empty-start`.
    pub allow_empty_start: bool,
    /// This machine is not the first one in `--join`. Only the first machine restores the backups, on behalf
    /// of all initial members.
    pub is_after_first: bool,
}

/// The result of the last step of this start that queried other machines or the backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// There is no cluster, and this machine is one of its initial members.
    NoCluster,
    /// There is no cluster, and no backups are known that an empty cluster would ignore.
    NoBackups,
    /// There is no cluster, but it has backups with data. The text describes them, and the operator's
    /// options.
    OwnBackups(String),
    /// The member would create an empty cluster, but cannot read the backups. The text is the reason.
    UnreadableBackups(String),
    /// The cluster has admitted this machine as a member.
    Admitted,
    /// The cluster has left this machine and its former peers. The list has the peer URLs of its present
    /// members.
    Moved(Vec<String>),
    /// The repair cannot be granted: a quorum may need the damaged data, or the machine has no data and its
    /// cluster has been replaced.
    RepairBlocked,
    /// [`Step::Force`] is done.
    Forced,
}

/// The next step of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask the leader for the repair, and set the data aside if it is granted.
    Repair,
    /// Find the cluster through the machines in the flags or the discovery service, and request admission.
    Search,
    /// Search for the cluster, once a member has confirmed that it continues the history of this replica.
    SearchWithData,
    /// Search for the cluster, if a running cluster confirms the removal of the
    /// [predecessor](Directory::predecessor).
    SearchAsSuccessor,
    /// Set the data of the removed predecessor aside.
    SetAside,
    /// Restore the newest backup as a cluster of one. If that fails, the start begins again: a cluster may
    /// have returned.
    Restore,
    /// Pause, and begin again: the flags say that the cluster exists, but no machine has it.
    AwaitCluster,
    /// Check for backups of the cluster that this machine would bootstrap, and for initial members that run
    /// it already.
    ReadBackups,
    /// Pause, and check again: an operator must restore the backups that were found, or retire them.
    AwaitRestore,
    /// Pause, and check again: the backups may have data, but cannot be read.
    AwaitBackups,
    /// Find out whether `--force-new-cluster` is left over from the last start, and is to be ignored.
    CheckForceFlag,
    /// Perform a forced start, which makes the member a cluster of its own. If an earlier forced start has
    /// yet to raise the revision, complete it.
    Force,
    /// Set the database aside, because etcd's folders were emptied.
    Empty,
    /// Continue with the copy that was put in place of etcd's folders.
    AdoptCopy,
    /// Convert the directory of etcd.
    Convert,
    /// Fetch a snapshot as a replica.
    Fetch,
    /// Give a replica its WAL.
    BeginLog,
    /// Make a replica the only member of a new cluster.
    Promote,
    /// Make a replica a member of its cluster.
    JoinWithData,
    /// Turn a member into a replica.
    Retire,
    /// Run as an initial member of a new cluster.
    Bootstrap,
    /// Run as a new member of a cluster.
    Join,
    /// Run as the same member as before.
    Resume,
    /// Run as a replica.
    Follow,
    /// Exit, and change nothing.
    Refuse(Mismatch),
}

impl Step {
    /// What the member's state must [permit](datadir::MemberState::permits) for this step.
    pub fn needs(self, flags: Flags<'_>) -> Option<Action> {
        match self {
            Step::Bootstrap | Step::Join | Step::Resume | Step::Follow => Some(Action::Start),
            // With `--force-new-cluster`, the operator may just want to inspect a copy of the directory, so
            // `Action::Inspect` suffices here. For a real forced start, the step itself checks
            // `Action::Force`.
            Step::Force if flags.force_new_cluster => Some(Action::Inspect),
            Step::Force => Some(Action::Start),
            Step::Promote => Some(Action::Promote),
            // These steps change nothing, or replace the data together with its state.
            Step::Repair
            | Step::Search
            | Step::SearchWithData
            | Step::SearchAsSuccessor
            | Step::SetAside
            | Step::Restore
            | Step::AwaitCluster
            | Step::ReadBackups
            | Step::AwaitRestore
            | Step::AwaitBackups
            | Step::CheckForceFlag
            | Step::Empty
            | Step::AdoptCopy
            | Step::Convert
            | Step::Fetch
            | Step::BeginLog
            | Step::JoinWithData
            | Step::Retire
            | Step::Refuse(_) => None,
        }
    }
}

/// Why a process cannot run with its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The directory is a member's, but the flags are a replica's, and the sources may lack writes of this
    /// member.
    MembersDirectory,
    /// The directory is a replica's, but the flags are a member's.
    ReplicasDirectory,
    /// The directory is etcd's, and `--no-takeover` forbids its conversion.
    EtcdsDirectory,
    /// The WAL is missing, and with it the member's vote and its acknowledged entries.
    LostWal,
    /// The database is missing, so the member has lost entries that it has acknowledged.
    LostDatabase,
    /// A restore is unfinished, and a new member would serve another state in place of the restored one.
    UnfinishedRestore,
}

impl Directory {
    /// Whether `--replica-of` names a source that is not among the former ones, and so takes effect.
    fn has_new_source(&self, flags: Flags<'_>) -> bool {
        flags.replica_of.iter().any(|url| !self.former_sources.contains(url))
    }

    /// Whether this is a member with these flags, so that its cluster can repair it.
    pub fn is_member(&self, flags: Flags<'_>) -> bool {
        matches!(self.role, Role::Member | Role::Promoted) && !self.has_new_source(flags)
    }
}

/// Whether backups with data would keep a machine with these flags from bootstrapping a cluster.
fn must_check_backups(flags: Flags<'_>) -> bool {
    // The common rules for recoveries decide. With `--backup-url`, the backups may hold a state that an empty
    // cluster would drop.
    let facts = RecoveryFacts {
        recovery_kind: RecoveryKind::EmptyStart,
        surviving: if flags.has_backup_url { Surviving::State } else { Surviving::Nothing },
        is_explicit: flags.allow_empty_start,
        has_every_write: false,
        is_fenced: false,
    };
    recovery::decide(facts) == RecoveryDecision::WouldDropWrites
}

/// Decides the next step. The first matching row wins.
#[rustfmt::skip]
pub fn next_step(directory: &Directory, flags: Flags<'_>, result: Option<&StepResult>) -> Step {
    use Mismatch::{EtcdsDirectory, LostDatabase, LostWal, MembersDirectory, ReplicasDirectory, UnfinishedRestore};
    use Role::{Diverged, Fetched, Following, Member, Promoted, Promoting};
    use Step::Refuse;
    // A *source* is a URL in `--replica-of`: a member or replica from which a replica copies.
    let has_new_source = directory.has_new_source(flags);
    let has_moved = matches!(result, Some(StepResult::Moved(_)));
    let has_sources = directory.was_member || !flags.replica_of.is_empty();
    // Whether the machine is to become or stay a member through `--join`.
    let joins = flags.has_join && !directory.was_member && !has_new_source && !has_moved;
    // Whether the flags make sense only for a member, and not for a replica.
    let is_for_members = flags.force_new_cluster || !(has_sources || joins);
    let restores = flags.restore_if_empty && (!flags.is_after_first || planted::is("every-founder-restores"));
    // Whether the machine may join again as the successor of its removed member.
    let is_successor = directory.predecessor.is_some() && joins && !flags.force_new_cluster;
    let forces = (flags.force_new_cluster || directory.must_raise) && result != Some(&StepResult::Forced);
    // `Fetched`, `Following` and `Diverged` are the roles of a replica: it has only its first snapshot, it
    // follows its source, or it must fetch a new snapshot. `Promoting` and `Promoted` are those during and
    // after its promotion.
    match (directory.role, directory.data, result) {
        (_, _, None) if directory.is_repairing                   => Step::Repair,
        (Promoting, ..)                                          => Step::Promote,
        (Member | Promoted | Following, ..)
            if directory.folders == EtcdFolders::Emptied         => Step::Empty,
        (Member | Promoted | Following, ..)
            if directory.folders == EtcdFolders::Replaced        => Step::AdoptCopy,
        (Fetched | Following | Diverged, ..) if is_for_members   => Refuse(ReplicasDirectory),
        (Diverged, ..)                                           => Step::Fetch,
        (Fetched, ..)                                            => Step::BeginLog,
        (Member, Data::None, _) if has_new_source             => Step::Fetch,
        (Member | Promoted, ..)
            if has_new_source && directory.has_handed_over    => Step::Retire,
        (Member | Promoted, ..) if has_new_source             => Refuse(MembersDirectory),
        (_, Data::Etcd, _) if flags.no_takeover                  => Refuse(EtcdsDirectory),
        (_, Data::Etcd, _)                                       => Step::Convert,
        (_, Data::LostDatabase | Data::OnlyWal, _)               => Refuse(LostDatabase),
        (_, Data::LostWal, _)
        | (Following | Promoted, Data::None | Data::Unused, _)   => Refuse(LostWal),
        (Following, ..) if !joins                                => Step::Follow,
        (Following, _, Some(StepResult::Admitted))                   => Step::JoinWithData,
        (Following, _, Some(StepResult::NoCluster))                  => Refuse(ReplicasDirectory),
        (Following, ..)                                          => Step::SearchWithData,
        (Member, Data::Complete, None) if is_successor               => Step::SearchAsSuccessor,
        (Member, Data::Complete, Some(StepResult::Admitted))
            if is_successor                                          => Step::SetAside,
        (_, Data::Complete, None)
            if flags.force_new_cluster && directory.was_forced   => Step::CheckForceFlag,
        (_, Data::Complete, _) if forces                         => Step::Force,
        (_, Data::Complete, _)                                   => Step::Resume,
        (Member, _, None | Some(StepResult::RepairBlocked))
            if directory.is_restoring && !flags.restore_if_empty => Refuse(UnfinishedRestore),
        (Member, _, Some(StepResult::NoBackups))
            if directory.is_restoring                            => Refuse(UnfinishedRestore),
        (Member, _, None | Some(StepResult::RepairBlocked | StepResult::Forced))
                                                                 => Step::Search,
        (Member, _, Some(StepResult::NoCluster)) if restores         => Step::Restore,
        (Member, _, Some(StepResult::NoCluster | StepResult::NoBackups))
            if flags.is_existing                                 => Step::AwaitCluster,
        (Member, _, Some(StepResult::NoCluster))
            if must_check_backups(flags)                              => Step::ReadBackups,
        (Member, _, Some(StepResult::OwnBackups(_)))                 => Step::AwaitRestore,
        (Member, _, Some(StepResult::UnreadableBackups(_)))          => Step::AwaitBackups,
        (Member, _, Some(StepResult::NoCluster | StepResult::NoBackups)) => Step::Bootstrap,
        (Member, _, Some(StepResult::Admitted))                      => Step::Join,
        (Member, _, Some(StepResult::Moved(_)))                      => Step::Fetch,
    }
}
