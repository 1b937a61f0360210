//! The one table of the ways in which a process can start.
//!
//! The caller reads the data directory, takes the [`next_step`], and repeats that until a step runs the process or refuses it.
//! Every step can be interrupted, and the next start repeats it. Once a member responds to its peers, [`crate::identity`] decides
//! whether it may serve.
//!
//! An empty cluster begins only with [`Step::Found`]. The directory is empty only if no place that the settings can mean has a
//! member (`settings/config/directories.rs`).

#[cfg(test)]
mod tests;

use apply::recovery::{self, Facts, Surviving, Verdict, Way};
use datadir::Action;
pub use datadir::{Data, RoleKind as Role};
pub use migrate::etcd_folders::EtcdFolders;

/// What a start finds in the data directory.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    /// The database and the WAL.
    pub data: Data,
    /// What a runbook for etcd has done to them.
    pub folders: EtcdFolders,
    /// What the directory was last used as.
    pub role: Role,
    /// It became a replica when its cluster moved, and needs no `--replica-of`.
    pub was_member: bool,
    /// Its cluster has handed over to a promoted replica, which therefore has all of its data.
    pub has_handed_over: bool,
    /// A repair has begun, and the flags let it continue.
    pub is_repairing: bool,
    /// A restore to it is running or was interrupted.
    pub is_restoring: bool,
    /// The ID of its member, if that was removed and `--rejoin-token` has changed since.
    pub predecessor: Option<u64>,
    /// Its last start had `--force-new-cluster`.
    pub was_forced: bool,
    /// A forced start has yet to raise the revision.
    pub must_raise: bool,
    /// The `--replica-of` with which it became a member. That flag is ignored while it names no other source.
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
    /// Another machine has the first address of `--join`. That one reads the backups for all founders.
    pub is_after_first: bool,
}

/// What the other machines and the backups have answered during this start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// There is no cluster, and this machine is one of its founders.
    NoCluster,
    /// The same, and no backups are known that an empty cluster would leave out.
    NoBackups,
    /// The same, but the cluster has backups with data. The text describes them, and the ways on.
    OwnBackups(String),
    /// The member would create an empty cluster, but cannot read the backups. The text is the reason.
    UnreadableBackups(String),
    /// The cluster has a place for this machine.
    Admitted,
    /// The cluster has moved from these machines to the members at these peer URLs.
    Moved(Vec<String>),
    /// The repair cannot be granted: a quorum may need the damaged data, or there are none and the cluster has been replaced.
    RepairBlocked,
    /// [`Step::Force`] is done.
    Forced,
}

/// The next step of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask the leader for the repair, and set the data aside if it is granted.
    Repair,
    /// Ask the machines of the flags, or the discovery service, for a place.
    Search,
    /// The same, once a member has confirmed that it continues the data of this replica.
    SearchWithData,
    /// The same, if a running cluster confirms the removal of the [predecessor](Directory::predecessor).
    SearchAsSuccessor,
    /// Set the data of that removed member aside.
    SetAside,
    /// Restore the newest backup as a cluster of one. If that fails, the start begins again: a cluster may have returned.
    Restore,
    /// Pause, and begin again: the flags say that the cluster exists, but no machine has it.
    AwaitCluster,
    /// Look for backups of the cluster that this machine would found, and for founders that run it already.
    ReadBackups,
    /// Pause, and look again: an operator must restore these backups, or retire them.
    AwaitRestore,
    /// Pause, and look again: the backups may have data, but cannot be read.
    AwaitBackups,
    /// Find out whether `--force-new-cluster` is left over from the last start, and is to be ignored.
    CheckForceFlag,
    /// Make the member a cluster of its own, or finish that by raising the revision.
    Force,
    /// Set the database aside, because etcd's folders were emptied.
    Empty,
    /// Continue with the copy that was put in place of etcd's folders.
    AdoptCopy,
    /// Convert the directory of etcd.
    TakeOver,
    /// Fetch a snapshot as a replica.
    Fetch,
    /// Give a replica its WAL.
    BeginLog,
    /// Make a replica the only member of a new cluster.
    Promote,
    /// Make a replica a member of its cluster.
    JoinWithData,
    /// Make a member a replica.
    Retire,
    /// Run as a first member of a new cluster.
    Found,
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
            Step::Found | Step::Join | Step::Resume | Step::Follow => Some(Action::Start),
            // Unless the process only looks at a copy, the step itself asks for `Action::Force`.
            Step::Force if flags.force_new_cluster => Some(Action::Inspect),
            Step::Force => Some(Action::Start),
            Step::Promote => Some(Action::Promote),
            // These change nothing, or replace the data together with their state.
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
            | Step::TakeOver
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
    /// The flags are a replica's, and the sources may lack writes of this member.
    MembersDirectory,
    /// The flags are a member's.
    ReplicasDirectory,
    /// The directory is etcd's, and must stay so.
    EtcdsDirectory,
    /// It has made promises that it cannot keep without its WAL.
    LostWal,
    /// The same without its database.
    LostDatabase,
    /// A new member would serve another state in place of the restored one.
    UnfinishedRestore,
}

impl Directory {
    /// Whether `--replica-of` counts.
    fn is_told_to_follow(&self, flags: Flags<'_>) -> bool {
        flags.replica_of.iter().any(|url| !self.former_sources.contains(url))
    }

    /// Whether this is a member with these flags, so that its cluster can repair it.
    pub fn is_member(&self, flags: Flags<'_>) -> bool {
        matches!(self.role, Role::Member | Role::Promoted) && !self.is_told_to_follow(flags)
    }
}

/// Whether backups with data would keep a machine with these flags from founding a cluster.
fn heeds_backups(flags: Flags<'_>) -> bool {
    let facts = Facts {
        way: Way::EmptyStart,
        surviving: if flags.has_backup_url { Surviving::State } else { Surviving::Nothing },
        is_explicit: flags.allow_empty_start,
        has_every_write: false,
        is_fenced: false,
    };
    recovery::decide(facts) == Verdict::WouldDropWrites
}

/// Decides the next step. The first matching row wins.
#[rustfmt::skip]
pub fn next_step(directory: &Directory, flags: Flags<'_>, answer: Option<&Answer>) -> Step {
    use Mismatch::{EtcdsDirectory, LostDatabase, LostWal, MembersDirectory, ReplicasDirectory, UnfinishedRestore};
    use Role::{Diverged, Fetched, Following, Member, Promoted, Promoting};
    use Step::Refuse;
    let is_told_to_follow = directory.is_told_to_follow(flags);
    let has_moved = matches!(answer, Some(Answer::Moved(_)));
    let has_sources = directory.was_member || !flags.replica_of.is_empty();
    let joins = flags.has_join && !directory.was_member && !is_told_to_follow && !has_moved;
    let is_for_members = flags.force_new_cluster || !(has_sources || joins);
    let restores = flags.restore_if_empty && (!flags.is_after_first || planted::is("every-founder-restores"));
    let succeeds = directory.predecessor.is_some() && joins && !flags.force_new_cluster;
    let forces = (flags.force_new_cluster || directory.must_raise) && answer != Some(&Answer::Forced);
    match (directory.role, directory.data, answer) {
        (_, _, None) if directory.is_repairing                   => Step::Repair,
        (Promoting, ..)                                          => Step::Promote,
        (Member | Promoted | Following, ..)
            if directory.folders == EtcdFolders::Emptied         => Step::Empty,
        (Member | Promoted | Following, ..)
            if directory.folders == EtcdFolders::Replaced        => Step::AdoptCopy,
        (Fetched | Following | Diverged, ..) if is_for_members   => Refuse(ReplicasDirectory),
        (Diverged, ..)                                           => Step::Fetch,
        (Fetched, ..)                                            => Step::BeginLog,
        (Member, Data::None, _) if is_told_to_follow             => Step::Fetch,
        (Member | Promoted, ..)
            if is_told_to_follow && directory.has_handed_over    => Step::Retire,
        (Member | Promoted, ..) if is_told_to_follow             => Refuse(MembersDirectory),
        (_, Data::Etcd, _) if flags.no_takeover                  => Refuse(EtcdsDirectory),
        (_, Data::Etcd, _)                                       => Step::TakeOver,
        (_, Data::LostDatabase | Data::OnlyWal, _)               => Refuse(LostDatabase),
        (_, Data::LostWal, _)
        | (Following | Promoted, Data::None | Data::Unused, _)   => Refuse(LostWal),
        (Following, ..) if !joins                                => Step::Follow,
        (Following, _, Some(Answer::Admitted))                   => Step::JoinWithData,
        (Following, _, Some(Answer::NoCluster))                  => Refuse(ReplicasDirectory),
        (Following, ..)                                          => Step::SearchWithData,
        (Member, Data::Complete, None) if succeeds               => Step::SearchAsSuccessor,
        (Member, Data::Complete, Some(Answer::Admitted))
            if succeeds                                          => Step::SetAside,
        (_, Data::Complete, None)
            if flags.force_new_cluster && directory.was_forced   => Step::CheckForceFlag,
        (_, Data::Complete, _) if forces                         => Step::Force,
        (_, Data::Complete, _)                                   => Step::Resume,
        (Member, _, None | Some(Answer::RepairBlocked))
            if directory.is_restoring && !flags.restore_if_empty => Refuse(UnfinishedRestore),
        (Member, _, Some(Answer::NoBackups))
            if directory.is_restoring                            => Refuse(UnfinishedRestore),
        (Member, _, None | Some(Answer::RepairBlocked | Answer::Forced))
                                                                 => Step::Search,
        (Member, _, Some(Answer::NoCluster)) if restores         => Step::Restore,
        (Member, _, Some(Answer::NoCluster | Answer::NoBackups))
            if flags.is_existing                                 => Step::AwaitCluster,
        (Member, _, Some(Answer::NoCluster))
            if heeds_backups(flags)                              => Step::ReadBackups,
        (Member, _, Some(Answer::OwnBackups(_)))                 => Step::AwaitRestore,
        (Member, _, Some(Answer::UnreadableBackups(_)))          => Step::AwaitBackups,
        (Member, _, Some(Answer::NoCluster | Answer::NoBackups)) => Step::Found,
        (Member, _, Some(Answer::Admitted))                      => Step::Join,
        (Member, _, Some(Answer::Moved(_)))                      => Step::Fetch,
    }
}
