//! The permission table: what a member may do in each state.
//!
//! A state has one or more [`Condition`]s, and permits an [`Action`] only if each of them allows it. The
//! table has no wildcard, so a new condition or action does not compile until its row or column is complete.
//! Starts, the running member, the offline commands and `cairn apply` all consult this table.

use std::fmt;
use std::path::PathBuf;

use super::files::StateFile;
use super::{Distrust, MemberState, Operations, Outdated, RoleKind};
use crate::DataDir;

/// What a process may want to do with a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start in its role, without `--force-new-cluster`.
    Start,
    /// Vote in elections.
    Vote,
    /// Serve keys to clients.
    Serve,
    /// Send a snapshot to a member or a replica.
    SendSnapshot,
    /// Send a snapshot to a client, as for `snapshot save`. A client that explicitly accepts differing data
    /// is not covered.
    SaveSnapshot,
    /// Write scheduled backups.
    BackUp,
    /// Become a cluster of its own by `--force-new-cluster`.
    Force,
    /// Serve its data to an operator who has started a copy of the directory with `--force-new-cluster`.
    Inspect,
    /// Be converted for etcd, which ignores all state files.
    Export,
    /// Become a cluster of its own by `cairn replica promote`.
    Promote,
    /// Have its data replaced by `--auto-repair`.
    Repair,
    /// Count as a member of its cluster in `cairn apply`.
    Deploy,
}

/// A fact about a member that limits what it may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The directory belongs to a member.
    Member,
    /// The directory belongs to a replica.
    Replica,
    /// The directory belongs to a replica whose data differ from its cluster's, and must be fetched again.
    DivergedReplica,
    /// The directory belongs to a replica whose promotion is decided, and unfinished.
    Promoting,
    /// The member's cluster has handed over to a promoted replica.
    HandedOver,
    /// The member lacks log entries that it has acknowledged.
    LostEntries,
    /// The directory is an old disk image, which does not know the present members.
    OldImage,
    /// The directory belongs to a second cluster on the same machines.
    OtherCluster,
    /// The member's data differ from those of a majority of the voters.
    DiffersFromMajority,
    /// The member's data differ from another member's, and no majority shows which are right. This is never
    /// stored, so only a running member knows it.
    Disputed,
    /// The file that records the role is damaged.
    DamagedRole,
    /// A file that records the identity is damaged.
    DamagedIdentity,
    /// A file that records the role, the identity or a running repair cannot be read, although it may be
    /// intact.
    Inaccessible,
}

impl Condition {
    /// Whether this condition allows an action.
    #[rustfmt::skip]
    pub fn allows(self, action: Action) -> bool {
        const Y: bool = true;
        const N: bool = false;
        let                             [start, vote, serve, send, save, back_up, force, inspect, export, promote, repair, deploy] = match self {
            Self::Member              => [Y,     Y,    Y,     Y,    Y,    Y,       Y,     Y,       Y,      N,       Y,      Y],
            Self::Replica             => [Y,     N,    Y,     Y,    Y,    N,       N,     N,       N,      Y,       N,      N],
            Self::DivergedReplica     => [Y,     N,    N,     N,    N,    N,       N,     N,       N,      N,       N,      N],
            Self::Promoting           => [Y,     N,    Y,     Y,    Y,    N,       N,     N,       N,      Y,       N,      Y],
            Self::HandedOver          => [Y,     Y,    Y,     Y,    Y,    Y,       Y,     Y,       N,      Y,       Y,      N],
            Self::LostEntries         => [Y,     N,    Y,     Y,    Y,    Y,       Y,     Y,       N,      Y,       Y,      Y],
            Self::OldImage            => [N,     N,    N,     N,    N,    N,       Y,     Y,       N,      N,       Y,      N],
            Self::OtherCluster        => [N,     N,    N,     N,    N,    N,       Y,     Y,       N,      N,       N,      N],
            Self::DiffersFromMajority => [Y,     Y,    N,     N,    N,    N,       N,     Y,       N,      N,       Y,      Y],
            Self::Disputed            => [Y,     Y,    Y,     N,    Y,    Y,       Y,     Y,       Y,      Y,       Y,      Y],
            Self::DamagedRole         => [N,     N,    N,     N,    N,    N,       N,     N,       N,      N,       N,      Y],
            Self::DamagedIdentity     => [N,     N,    N,     N,    N,    N,       N,     N,       Y,      N,       Y,      Y],
            Self::Inaccessible        => [N,     N,    N,     N,    N,    N,       N,     N,       Y,      N,       N,      Y],
        };
        match action {
            Action::Start => start,
            Action::Vote => vote,
            Action::Serve => serve,
            Action::SendSnapshot => send,
            Action::SaveSnapshot => save,
            Action::BackUp => back_up,
            Action::Force => force,
            Action::Inspect => inspect,
            Action::Export => export,
            Action::Promote => promote,
            Action::Repair => repair,
            Action::Deploy => deploy,
        }
    }
}

/// The condition that forbids an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denied {
    /// The condition that forbids the action.
    pub condition: Condition,
    /// The file that records the condition.
    file: StateFile,
    /// The error of a file that cannot be read, or the reason that `Outdated::OtherCluster` has. Empty for
    /// other conditions.
    detail: String,
}

impl MemberState {
    /// Checks whether a member in this state may take an action.
    ///
    /// # Errors
    /// The gravest condition that forbids it.
    pub fn permits(&self, action: Action) -> Result<(), Denied> {
        self.conditions().into_iter().find(|held| !held.condition.allows(action)).map_or(Ok(()), Err)
    }

    /// The conditions that hold, the gravest first. Each comes as the [`Denied`] that is returned if the
    /// condition forbids an action.
    fn conditions(&self) -> Vec<Denied> {
        let MemberState { role, identity: _, distrust, operations, peers: _, deployment: _, unreadable } =
            self;
        // `removed` is no condition here, since the database records the removal and already prevents a
        // start.
        let Distrust { has_lost_entries, outdated, differs_from_majority, removed: _ } = distrust;
        // Unfinished operations forbid nothing, since a start finishes each of them before it does anything
        // else.
        let Operations { running_repair: _, idle_repair: _, raise: _, forced_at: _, held_restore: _ } =
            operations;
        let held = |condition, file, detail: &str| Denied { condition, file, detail: detail.to_owned() };

        let mut conditions = Vec::new();
        for file in unreadable {
            let of_file = match file.file {
                StateFile::Replica => Some(Condition::DamagedRole),
                StateFile::Origin | StateFile::LogId => Some(Condition::DamagedIdentity),
                _ => None,
            };
            let found = file.is_inaccessible().then_some(Condition::Inaccessible).into_iter().chain(of_file);
            conditions.extend(found.map(|condition| held(condition, file.file, &file.error)));
        }
        conditions.extend(outdated.as_ref().map(|outdated| match outdated {
            Outdated::OldImage => held(Condition::OldImage, StateFile::Outdated, ""),
            Outdated::OtherCluster(reason) => held(Condition::OtherCluster, StateFile::Outdated, reason),
        }));
        conditions.extend(role.handed_over.map(|_| held(Condition::HandedOver, StateFile::HandedOver, "")));
        let of_role = match role.kind() {
            RoleKind::Member | RoleKind::Promoted => Condition::Member,
            RoleKind::Fetched | RoleKind::Following => Condition::Replica,
            RoleKind::Diverged => Condition::DivergedReplica,
            RoleKind::Promoting => Condition::Promoting,
        };
        conditions.push(held(of_role, StateFile::Replica, ""));
        conditions.extend(has_lost_entries.then(|| held(Condition::LostEntries, StateFile::LostEntries, "")));
        conditions.extend(
            differs_from_majority
                .then(|| held(Condition::DiffersFromMajority, StateFile::DiffersFromMajority, "")),
        );
        conditions
    }
}

impl Denied {
    /// Explains the refusal and the next step to the operator of `dir`. The advice includes a way to keep the
    /// data, which may be the only copy.
    pub fn explain(&self, dir: &DataDir) -> Explanation<'_> {
        Explanation { denied: self, path: dir.path(self.file) }
    }
}

/// See [`Denied::explain`].
pub struct Explanation<'a> {
    denied: &'a Denied,
    /// The file that records the condition.
    pub path: PathBuf,
}

impl fmt::Display for Explanation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        let detail = &self.denied.detail;
        match self.denied.condition {
            Condition::Member => f.write_str("this is a member, and not a replica"),
            Condition::Replica => f.write_str(
                "this is the data directory of a replica. Use a member instead, or first run `cairn replica \
                 promote`",
            ),
            Condition::DivergedReplica => f.write_str(
                "this is a replica whose data differs from its cluster's. Start it, so that it fetches the \
                 data again. To keep this data instead, run `cairn snapshot restore` on member/cairn.redb",
            ),
            Condition::Promoting => {
                f.write_str("the promotion of this replica is unfinished. Start Cairn on the directory once more")
            }
            Condition::HandedOver => f.write_str(
                "a promoted replica has replaced this member's cluster, and has all of its data. Use a member \
                 of the new cluster",
            ),
            Condition::LostEntries => write!(
                f,
                "this member has lost Raft log entries, so its vote could lose acknowledged writes. Run Cairn \
                 on the member until it has caught up, or replace the member. If the other members are lost, \
                 start it with --force-new-cluster, which removes {path}"
            ),
            Condition::OldImage => write!(
                f,
                "the cluster has members that this data directory does not know: the directory is an old \
                 image, or was emptied. Writes that this member has accepted with this directory are not in \
                 the cluster. Remove this member with `cairn member remove` at another member, and add it \
                 again with an empty data directory. To keep this data instead, stop the other members for \
                 good and delete {path}"
            ),
            Condition::OtherCluster => f.write_str(detail),
            Condition::DiffersFromMajority => write!(
                f,
                "this member is outvoted: its data differs from that of a majority of the members. Use another \
                 member, or restore a backup. To keep this data instead, delete {path}"
            ),
            Condition::Disputed => {
                f.write_str("members have different data, and this member's may be damaged. Run `cairn status`")
            }
            Condition::DamagedRole => write!(
                f,
                "this file is damaged, or was written by a later release of Cairn. On a replica, start again \
                 with an empty data directory. On a member, including a promoted replica, keep the data: delete \
                 only this file, and remove --replica-of. If a replica has the only copy of the data, delete \
                 {path}, and start it with --force-new-cluster instead of --replica-of"
            ),
            Condition::DamagedIdentity => write!(
                f,
                "this file is damaged, so the member cannot start. Check the disk. Then replace the member, or \
                 start all members with --auto-repair. If this member has the only copy of the data, delete \
                 {path}, and start it with --force-new-cluster"
            ),
            Condition::Inaccessible => {
                write!(f, "{detail}. Check the file's owner and permissions, and the disk")
            }
        }
    }
}
