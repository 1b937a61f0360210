//! Decides whether a peer's log has the same history as this member's, and whether this member's log is that
//! of its cluster.
//!
//! The IDs of a cluster and its members follow from flags. A restore, an emptied directory and a clone all
//! keep them, and Raft cannot distinguish these from the real member. So members present three more things,
//! which [`decide`] compares:
//!
//! | what | identifies | detects |
//! |---|---|---|
//! | the [`Origin`] | the state with which the log began: a restored one, or the empty one | a restore on some members |
//! | the [`DirectoryIds`] | a data directory, from its creation on | an emptied disk, the disk of an earlier cluster |
//! | a random number | the process | a clone |
//!
//! etcd presents no origin. A restored member regards the other members of the restore as *unconfirmed* until
//! they present the same origin, or until a *probe* (a query of the peer's state) shows that they were
//! restored too. The restored member admits a peer without an origin only if that peer is confirmed, or was
//! added after the restore. A disk that was only rolled back is admitted, and Raft recovers its entries
//! ([`crate::leadership::lost_entries`]).
//!
//! [`Identity`] holds what a member has learned. Neither it nor [`decide`] does any I/O. These modules gather
//! the evidence:
//!
//! | module | looks for |
//! |---|---|
//! | `directories` | a majority that refuses this member |
//! | `origins` | the peers that were restored with it |
//! | `outdated` | members that its log has never added |
//! | `machines` | a second cluster on its machines |
//! | `standbys` | a standby that has replaced its cluster in a failover |
//!
//! # Limits
//!
//! - A clone that starts while the original is down counts as the member. The original is then an old copy.
//! - A member that starts from a disk image of the time when it was the only voter serves clients until a
//!   member that was added later connects. To give peers time to connect, a single voter waits 250 ms after a
//!   restart, unless it has the default peer URL. If the voter has started from an image of etcd or an
//!   emptied directory, it stops only when at least two later members connect, and they are a quorum of
//!   their cluster.
//! - Members compare the last 29 terms of their logs. Only the corruption checks find an older difference, or
//!   any difference while the leader runs etcd.
//! - An etcd directory of an earlier cluster is recognized only by a conflict between the logs, which a much
//!   longer log can hide.
//! - If a restored etcd member catches up while a member of Cairn is down, that member cannot confirm the
//!   restore alone. It refuses etcd until it has caught up from a third member.
//! - Two clusters that cannot reach each other both serve. With `--initial-cluster`, only members that have
//!   always been alone find each other.

mod controller;
mod decision;
mod directories;
mod machines;
mod origins;
mod outdated;
mod split_brain;
mod standbys;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use apply::Cluster;
use backup::Origin;
pub use datadir::DirectoryIds;
use peer::{Directories, Greeting, Refusal};

pub use self::controller::{IdentityHost, SharedIdentity, admit, with};
pub(crate) use self::controller::{check_caught_up, check_start, run};
pub use self::decision::{Evidence, IdentityDecision, Probed, Stop, decide};
pub use self::directories::open_directory_ids;
pub(crate) use self::machines::describe;
pub use self::split_brain::{Machine, ProcessStatus};
pub use self::standbys::note_standby;

/// How long a request of a peer counts as evidence. A running peer repeats a refused request ten times a
/// second.
pub const RECENT: Duration = Duration::from_secs(5);

/// The origin of a member that has created its cluster together with others. Restored origins are hexadecimal
/// digests.
pub(crate) const EMPTY: &str = "empty";

/// The most directory IDs of unknown peers that are kept: any request can add one.
const MAX_PRESENTED: usize = 64;

/// The directory IDs that a member with `ids` presents in a request to the member `to`.
pub fn present(ids: &DirectoryIds, to: u64) -> Directories {
    Directories { sender: ids.own, receiver: ids.peers.get(&to).copied().unwrap_or(0) }
}

/// True if the sender of a request remembers exactly the data directory that has `ids`.
pub fn is_known_by(ids: &DirectoryIds, presented: Directories) -> bool {
    presented.receiver != 0 && presented.receiver == ids.own
}

/// The state of the local member at the time of a decision.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// The member's ID.
    pub id: u64,
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// The member's peer URLs.
    pub urls: &'a [String],
    /// The members, as applied.
    pub cluster: &'a Cluster,
    /// Whether the member knows a leader.
    pub has_leader: bool,
    /// The time on the member's monotonic clock.
    pub now: Duration,
}

impl View<'_> {
    /// True for present and removed members.
    pub fn knows(&self, id: u64) -> bool {
        self.cluster.members.contains_key(&id) || self.cluster.removed.contains(&id)
    }
}

/// What a member knows about its own log and those of its peers.
#[derive(Default)]
pub struct Identity {
    origin: Origin,
    /// Whether this member's log is known to have begun with an empty cluster.
    began_empty: bool,
    directories: DirectoryIds,
    /// The IDs in the member lists of admitted peers, and whether each of those members has started. The
    /// local member list can lack a start that happened while this member was down.
    listed: BTreeMap<u64, bool>,
    /// The directory IDs that peers have presented, by member ID, until [`Identity::remember`] moves them
    /// into `directories`.
    presented: BTreeMap<u64, u64>,
    /// The members whose last request was refused for another origin or another directory, by ID.
    objections: BTreeMap<u64, Objection>,
}

/// A request of a member that was refused because it showed another history.
struct Objection {
    at: Duration,
    refusal: Refusal,
    /// The origin that the refused member presented.
    origin: Option<String>,
}

impl Identity {
    /// The identity of a process that starts with these files.
    pub fn new(origin: Origin, began_empty: bool, directories: DirectoryIds) -> Identity {
        Identity { origin, began_empty, directories, ..Identity::default() }
    }

    /// The origin, with the peers that are still unconfirmed.
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The origin that this member presents, if it is known.
    pub fn origin_name(&self) -> Option<&str> {
        self.origin.state.as_deref().or(self.began_empty.then_some(EMPTY))
    }

    /// The directories that this member remembers.
    pub fn directories(&self) -> &DirectoryIds {
        &self.directories
    }

    /// True for a member that was restored alone, and has never served.
    pub fn is_newly_restored(&self, view: View<'_>) -> bool {
        let members = &view.cluster.members;
        self.origin.state.is_some()
            && members.len() == 1
            && members.get(&view.id).is_some_and(|own| own.client_urls.is_empty())
    }

    /// Admits or refuses a peer's request, and records the origin and the directory ID that it presents.
    pub fn admit(&mut self, view: View<'_>, greeting: Greeting<'_>) -> Result<(), Refusal> {
        let Greeting { from, to, origin, directories, .. } = greeting;
        let is_member = view.cluster.members.contains_key(&from);
        match decide(self, view, Evidence::Request(greeting)) {
            IdentityDecision::Refuse(refusal) => {
                // A request that may be meant for an earlier member at this address is no evidence about this
                // member.
                let is_about_us = to == Some(view.id) || planted::is("addressee-ignored");
                if is_member
                    && is_about_us
                    && matches!(refusal, Refusal::OtherOrigin | Refusal::OtherDirectory)
                {
                    let origin = origin.map(str::to_owned);
                    self.objections.insert(from, Objection { at: view.now, refusal, origin });
                }
                Err(refusal)
            }
            IdentityDecision::Admit
            | IdentityDecision::Wait
            | IdentityDecision::Exit
            | IdentityDecision::Stop(_)
            | IdentityDecision::RefuseRestore => {
                self.objections.remove(&from);
                self.confirm(from, origin);
                // A member that joins meets its peers before it knows them as members.
                let has_room = is_member || self.presented.len() < MAX_PRESENTED;
                // An ID of 0 means that the peer presents none.
                if directories.sender != 0 && !self.directories.peers.contains_key(&from) && has_room {
                    self.presented.insert(from, directories.sender);
                }
                Ok(())
            }
        }
    }

    /// Whether this member may exchange messages with the peer `id`, which presents `origin`.
    pub fn accepts(&mut self, view: View<'_>, id: u64, origin: Option<&str>) -> bool {
        let is_admitted =
            decide(self, view, Evidence::Response { from: id, origin }) == IdentityDecision::Admit;
        if is_admitted {
            self.confirm(id, origin);
        }
        is_admitted
    }

    /// Confirms an admitted peer that has presented the restored origin. The peer then stays admitted even if
    /// it later presents no origin, for example after its rollback to etcd.
    fn confirm(&mut self, id: u64, origin: Option<&str>) {
        if origin.is_some() && self.origin.state.is_some() {
            self.origin.unconfirmed.remove(&id);
            self.listed.entry(id).or_default();
        }
    }

    /// Checks the response of the peer `from` to a probe. If the peer has this member's history, records its
    /// member list and its confirmations, and returns true.
    /// `has_same_hash` is true if the peer has this member's hash at the restored revision.
    pub fn learn(&mut self, view: View<'_>, from: u64, theirs: Probed<'_>, has_same_hash: bool) -> bool {
        if decide(self, view, Evidence::Probe { from, theirs, has_same_hash }) != IdentityDecision::Admit {
            return false;
        }
        // `state` is the digest of the peer's restored state, or `None` if the peer presents no restore. Only
        // a response with that digest can confirm other peers, because another member may have responded at
        // this address.
        let Origin { state, unconfirmed, .. } = theirs.origin;
        // A member with client URLs has started.
        for other in &theirs.cluster_info.members {
            *self.listed.entry(other.id).or_default() |= state.is_some() && !other.client_urls.is_empty();
        }
        match state {
            // A member that the peer has confirmed is confirmed here too.
            Some(_) => self.origin.unconfirmed.retain(|other| unconfirmed.contains(other)),
            None => _ = self.origin.unconfirmed.remove(&from),
        }
        true
    }

    /// Remembers the directory IDs of the peers that have started and are connected, while there is a leader.
    /// Before that, a peer has acknowledged no entries, so emptying its directory is harmless. `is_connected`
    /// returns `None` for a peer that this member does not dial. Returns true if [`Self::directories`] has
    /// changed.
    pub fn remember(&mut self, view: View<'_>, is_connected: impl Fn(u64) -> Option<bool>) -> bool {
        let members = &view.cluster.members;
        self.presented.retain(|id, _| members.contains_key(id) || is_connected(*id).is_some());
        let takes_part = |(id, _): &(&u64, &u64)| {
            view.has_leader
                && members.get(id).is_some_and(apply::Member::has_started)
                && is_connected(**id) == Some(true)
        };
        let before = self.directories.peers.len();
        self.directories.peers.extend(self.presented.iter().filter(takes_part));
        self.presented.retain(|id, _| !self.directories.peers.contains_key(id));
        self.directories.peers.len() != before
    }

    /// True if peers have presented directories that are not remembered yet.
    pub fn has_new_peers(&self) -> bool {
        !self.presented.is_empty()
    }

    /// The members that were refused lately because a directory has changed.
    pub fn disputed(&self, view: View<'_>) -> Vec<u64> {
        let objections = self.recent_objections(view);
        objections
            .filter(|(_, objection)| objection.refusal == Refusal::OtherDirectory)
            .map(|(id, _)| *id)
            .collect()
    }

    fn recent_objections(&self, view: View<'_>) -> impl Iterator<Item = (&u64, &Objection)> {
        let now = view.now;
        self.objections.iter().filter(move |(_, objection)| now.saturating_sub(objection.at) < RECENT)
    }

    /// The restored origins that refused members have presented.
    fn other_origins(&self) -> BTreeSet<&str> {
        let origins = self.objections.values().filter_map(|objection| objection.origin.as_deref());
        origins.filter(|origin| *origin != EMPTY).collect()
    }
}
