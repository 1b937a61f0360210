//! Detects a second cluster on the same machines, and decides which of the two must stop. [`super::decide`]
//! uses these conditions.
//!
//! Both clusters compute the same [`Rank`] from the same responses, so exactly one of them stops.

use std::time::Duration;

use raft::quorum::majority;
use serde::{Deserialize, Serialize};

use super::View;
use crate::calls::members::Description;

/// The time in service after which a cluster counts as established. A shorter time proves nothing, since the
/// cluster may merely have booted before its competitor.
const SETTLED: Duration = Duration::from_secs(60);

/// What a process reports about itself in response to a probe. etcd reports no such status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessStatus {
    /// The member ID.
    pub id: u64,
    /// The current revision.
    pub revision: i64,
    /// False while the process may not have applied its whole log.
    pub is_recovered: bool,
    /// For how long the process has served clients. None if it does not serve yet.
    pub serves_for: Option<Duration>,
}

/// Another process that has responded at the address of one of the cluster's machines.
#[derive(Clone, Copy)]
pub struct Machine<'a> {
    /// The address at which the process has responded.
    pub url: &'a str,
    /// The other process's description of itself.
    pub theirs: &'a Description,
    /// This member's description of itself.
    pub own: &'a Description,
    /// The responses of all other processes at these addresses.
    pub responding: &'a [Description],
    /// The probed addresses that lead to this member itself.
    pub own_addresses: &'a [String],
    /// Whether the addresses are those of `--join`.
    pub has_join: bool,
    /// Whether this member may have opened its client ports.
    pub is_open: bool,
}

/// The rank of a cluster. Of two clusters on the same machines, the lower one stops. The fields are compared
/// in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether the cluster has any write, or was restored.
    has_data: bool,
    /// The number of voters, if a majority runs and has served for [`SETTLED`], and otherwise 0.
    settled_voters: usize,
    /// The revision from which the cluster was restored, if it has served clients since.
    used_restore: Option<i64>,
    /// The logarithm of the revision, so that the writes between two probes hardly change it.
    history: Option<u32>,
    /// Whether one of its processes serves clients.
    serves: bool,
    is_restored: bool,
    voters: usize,
    /// The exact revision, or None while clients can change it.
    revision: Option<i64>,
    /// The highest process number, which breaks ties.
    process: Option<u64>,
}

impl Rank {
    /// The rank of the cluster to which the processes `side` belong. `is_after_restore` is true if either of
    /// the two clusters was restored. If neither was restored, and each has a single voter, the longer
    /// history counts for more than the time in service. The reason is that the machine with the real data is
    /// restarted with new flags when its cluster grows, so a machine with only trial data may have served for
    /// longer.
    fn of(side: &[&Description], has_quorum: bool, is_after_restore: bool) -> Rank {
        let serves_for = side.iter().filter_map(|one| serves_for(one)).max();
        let is_settled = has_quorum && serves_for >= Some(SETTLED);
        // A process without a status, such as etcd, never stops by itself, and so gets the highest revision.
        let revisions = side.iter().map(|one| one.status.as_ref().map_or(i64::MAX, |it| it.revision));
        let revision = revisions.max();
        let voters = side.iter().map(|one| voters(one)).max().unwrap_or(0);
        // `origin.state` is the digest of the restored state, and is None without a restore.
        let restored = || side.iter().filter(|one| one.origin.state.is_some());
        let is_restored = restored().next().is_some();
        Rank {
            has_data: revision > Some(1) || is_restored,
            settled_voters: if is_settled && (voters > 1 || is_after_restore) { voters } else { 0 },
            used_restore: restored()
                .filter(|one| one.cluster_info.has_served())
                .map(|one| one.origin.revision)
                .max(),
            history: revision.and_then(i64::checked_ilog2).filter(|_| !is_after_restore),
            serves: serves_for.is_some(),
            is_restored,
            voters,
            revision: revision.filter(|_| serves_for.is_none()),
            process: side.iter().filter_map(|one| one.process).max(),
        }
    }
}

/// For how long a process has served. A process without a status, such as etcd, would never stop by itself,
/// so it counts as having served forever.
fn serves_for(process: &Description) -> Option<Duration> {
    process.status.as_ref().map_or(Some(Duration::MAX), |status| status.serves_for)
}

fn voters(process: &Description) -> usize {
    process.cluster_info.members.iter().filter(|member| !member.is_learner).count()
}

impl Machine<'_> {
    /// True if the other process and this member were started for the same machines. A response at one of the
    /// addresses does not prove that: an unrelated server may have got the address, and a promoted standby
    /// may still have the flags of the machines that it has left. `is_newly_restored` is true if this member
    /// was restored as a cluster of one, and has never served.
    pub(super) fn is_related(&self, view: View<'_>, is_newly_restored: bool) -> bool {
        let (Some(ours), Some(theirs)) = (&self.own.machines, &self.theirs.machines) else {
            return is_newly_restored && self.has_join;
        };
        // The address lists need only overlap, since they change when a cluster grows or shrinks.
        let shares_machines =
            ours == theirs || theirs.iter().any(|url| url != self.url && ours.contains(url));
        let is_theirs = |url: &String| {
            url == self.url || self.theirs.cluster_info.members.iter().any(|one| one.peer_urls.contains(url))
        };
        let mut our_urls = view.cluster.members.values().flat_map(|one| &one.peer_urls).chain(view.urls);
        let names_us = self.own_addresses.iter().any(|url| theirs.contains(url));
        shares_machines && (names_us || our_urls.any(is_theirs))
    }

    pub(super) fn serves(&self) -> bool {
        serves_for(self.theirs).is_some()
    }

    /// Whether the other process has yet to apply its own log, so that its response may be incomplete.
    pub(super) fn is_recovering(&self) -> bool {
        self.theirs.status.as_ref().is_some_and(|status| !status.is_recovered)
    }

    /// True if the other process belongs to another cluster, of which a majority runs.
    pub(super) fn is_competing(&self, view: View<'_>) -> bool {
        let needed =
            if planted::is("one-machine-stops-a-member") { 1 } else { majority(voters(self.theirs)) };
        let is_other = voters(self.theirs) > 0 && self.is_other_cluster(view, self.theirs);
        is_other && self.their_side(view).len() >= needed
    }

    /// Whether the other process's cluster has the higher [`Rank`], so that this member must stop.
    pub(super) fn outranks(&self, view: View<'_>) -> bool {
        let (ours, has_quorum) = self.our_side(view);
        let is_new_restore = self.theirs.origin.state.is_some() && !self.theirs.cluster_info.has_served();
        if is_new_restore && ours.iter().any(|one| serves_for(one).is_some()) {
            // The other process was just restored, and this cluster already serves. That process will
            // therefore stop by itself, whatever its rank.
            return false;
        }
        let is_after_restore = self.own.origin.state.is_some() || self.theirs.origin.state.is_some();
        Rank::of(&self.their_side(view), true, is_after_restore)
            > Rank::of(&ours, has_quorum, is_after_restore)
    }

    /// True if the other cluster serves, and ignores this member because this member's cluster has no quorum.
    /// As soon as a quorum returns, both clusters would accept writes.
    pub(super) fn overlooks_this_member(&self, view: View<'_>) -> bool {
        self.is_open && self.serves() && !self.our_side(view).1
    }

    /// The running processes of this cluster, and whether they are a quorum.
    fn our_side(&self, view: View<'_>) -> (Vec<&Description>, bool) {
        let is_ours = |other: &&Description| voters(other) > 0 && !self.is_other_cluster(view, other);
        let ours: Vec<_> = self.responding.iter().filter(is_ours).chain([self.own]).collect();
        let has_quorum = view.has_leader || ours.len() >= majority(voters(self.own));
        (ours, has_quorum)
    }

    /// The running processes of the other process's cluster.
    fn their_side(&self, view: View<'_>) -> Vec<&Description> {
        if voters(self.theirs) == 1 {
            return vec![self.theirs];
        }
        let is_with_them = |other: &&Description| {
            other.cluster_info.cluster_id == self.theirs.cluster_info.cluster_id
                && other.origin.state == self.theirs.origin.state
                && voters(other) > 1
                && self.is_other_cluster(view, other)
        };
        self.responding.iter().filter(is_with_them).collect()
    }

    /// Whether `other` belongs to another cluster. IDs alone do not decide this: all machines that were
    /// started with default flags, or restored without member flags, have the same cluster ID and member ID,
    /// and differ only in that member's address. An origin that only one side has does not decide it either,
    /// because a data directory loses its origin when etcd uses it.
    fn is_other_cluster(&self, view: View<'_>, other: &Description) -> bool {
        let lists = |id: u64, urls: &[String]| {
            let mut members = other.cluster_info.members.iter();
            members.any(|one| one.id == id && one.peer_urls.iter().any(|url| urls.contains(url)))
        };
        let lists_us = lists(view.id, view.urls);
        let id = other.status.as_ref().map(|status| status.id);
        // The other process has yet to learn that this cluster has added or removed it.
        let is_behind =
            id.is_some_and(|id| view.cluster.removed.contains(&id) || view.knows(id) && !lists_id(other, id));
        let mut peers = view.cluster.members.values().filter(|one| one.id != view.id);
        let shares_a_member =
            is_behind || lists_us && id != Some(view.id) || peers.any(|one| lists(one.id, &one.peer_urls));
        match (&self.own.origin.state, &other.origin.state) {
            (None, None) if planted::is("lone-members-all-serve") => false,
            (Some(ours), Some(theirs)) if ours == theirs && planted::is("equal-restores-both-serve") => false,
            _ if other.cluster_info.cluster_id != view.cluster_id => true,
            (Some(ours), Some(theirs)) if ours != theirs => true,
            (Some(_), None) | (None, Some(_)) => !lists_us,
            _ => !shares_a_member,
        }
    }
}

fn lists_id(process: &Description, id: u64) -> bool {
    process.cluster_info.members.iter().any(|member| member.id == id)
}
