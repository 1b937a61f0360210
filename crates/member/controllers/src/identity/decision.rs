//! The decision table that admits or refuses a peer, or stops this member.
//!
//! A *directory ID* is a random number that identifies a data directory. Peers remember each other's, and so
//! notice an emptied disk. After a restore, the other restored members are *unconfirmed* until they have
//! shown that they have the same origin. An *objection* is a peer's request that this member has refused for
//! another origin or directory ID. `origin.state` is the digest of the restored state, and None without a
//! restore.

use backup::Origin;
use peer::{Greeting, Refusal};
use raft::quorum::majority;

use super::{Identity, Objection, View};
use crate::joining::ClusterInfo;

/// A member's response to a request for its member list.
#[derive(Clone, Copy)]
pub struct Probed<'a> {
    /// The responder's cluster ID and member list.
    pub cluster_info: &'a ClusterInfo,
    /// The state with which the responder's log began. It has the default value unless Cairn knows that the
    /// responder was restored.
    pub origin: &'a Origin,
}

/// What a member has observed. The crate `peer` has already refused requests with another cluster ID or an
/// incompatible version.
#[derive(Clone, Copy)]
pub enum Evidence<'a> {
    /// A peer requests a stream, or posts a message.
    Request(Greeting<'a>),
    /// A peer has opened the stream that this member requested, or is about to be sent a message.
    Response {
        /// The peer's ID.
        from: u64,
        /// The origin that the peer presents.
        origin: Option<&'a str>,
    },
    /// A restored member has probed a peer.
    Probe {
        /// The peer's ID.
        from: u64,
        /// The peer's response.
        theirs: Probed<'a>,
        /// Whether the peer has this member's hash at the restored revision.
        has_same_hash: bool,
    },
    /// The requests that this member has refused lately.
    Refusals,
    /// A peer has sent a request, and a later linearizable read has shown that this member's log never added
    /// it.
    UnknownPeer {
        /// The peer's member list, which has both the peer and this member.
        theirs: &'a ClusterInfo,
        /// Whether the peer remembers the ID of this member's data directory.
        has_met: bool,
        /// The IDs of all unknown peers that have responded to a probe.
        responding: &'a [u64],
    },
    /// Another process has responded at the address of one of the cluster's machines.
    Machine(super::Machine<'a>),
    /// A standby was promoted without the consent of the cluster that it copied.
    Failover {
        /// The standby's record of the failover.
        failover: backup::Failover,
        /// Whether this member has just applied all committed entries.
        is_current: bool,
    },
}

/// The result of [`decide`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityDecision {
    /// The evidence shows no fault of the peer or of this member.
    Admit,
    /// This member exchanges no messages with the peer, and both keep running.
    Refuse(Refusal),
    /// This member must not begin to serve until there is other evidence.
    Wait,
    /// This member already accepts clients, and must exit so that its next start waits.
    Exit,
    /// This member must not serve with its data.
    Stop(Stop),
    /// This directory was restored alone, and would begin a second cluster on the same machines.
    RefuseRestore,
}

/// The reason why a member must not serve with its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// A majority of the voters shares one restored origin, which is not this member's.
    OtherOrigin,
    /// A majority remembers another directory ID for this member, or presents other IDs than this member
    /// remembers.
    OtherDirectory,
    /// The cluster has committed the addition of members that this member does not know.
    Outdated,
    /// A majority of another cluster runs on the same machines, and that cluster has the higher rank (see
    /// `split_brain`).
    OtherCluster,
    /// A standby has replaced this cluster, which must be fenced.
    Replaced,
}

/// Decides what follows from a piece of evidence. The first matching row wins.
///
/// Evidence from a single peer can only refuse that peer, or a restore that has not become a cluster yet. A
/// member stops only on evidence about itself that a majority confirms: by its refusals, by having committed
/// a member's addition, or by running without it. A failover needs no majority, because the operator has
/// declared it.
#[rustfmt::skip]
pub fn decide(own: &Identity, view: View<'_>, evidence: Evidence<'_>) -> IdentityDecision {
    use Evidence::{Failover, Machine, Probe, Refusals, Request, Response, UnknownPeer};
    use IdentityDecision::{Admit, Refuse, Wait};
    // True if this member was restored as a cluster of one, and has never served.
    let is_new = own.is_newly_restored(view);
    let own = Conditions { own, view };
    match evidence {
        Request(Greeting { from, origin, .. }) | Response { from, origin }
            if !own.shares_origin(from, origin)                       => Refuse(Refusal::OtherOrigin),
        Request(peer) if own.sees_changed_directory(peer)             => Refuse(Refusal::OtherDirectory),
        Request(peer) if view.cluster.removed.contains(&peer.from)    => Refuse(Refusal::Removed),
        Request(peer) if own.is_misaddressed(peer)                    => Refuse(Refusal::Misaddressed),
        Request(peer) if peer.is_clone && !planted::is("clone-heard") => Refuse(Refusal::Clone),
        Probe { from, theirs, has_same_hash }
            if !own.was_restored_with(from, theirs, has_same_hash)    => Refuse(Refusal::OtherOrigin),
        Refusals if own.is_refused_for_directories()                  => IdentityDecision::Stop(Stop::OtherDirectory),
        Refusals if own.is_refused_for_one_origin()                   => IdentityDecision::Stop(Stop::OtherOrigin),
        UnknownPeer { theirs, has_met, responding }
            if own.is_older_than(theirs, has_met, responding)         => IdentityDecision::Stop(Stop::Outdated),
        Machine(other) if !other.is_related(view, is_new)             => Admit,
        Machine(_) if is_new && planted::is("every-restore-serves")   => Admit,
        Machine(other) if is_new && other.serves()                    => IdentityDecision::RefuseRestore,
        Machine(other) if !other.is_competing(view)                       => Admit,
        Machine(other) if other.is_recovering()                       => Wait,
        Machine(other) if other.outranks(view)                        => IdentityDecision::Stop(Stop::OtherCluster),
        Machine(other) if other.overlooks_this_member(view)           => IdentityDecision::Exit,
        Machine(_)                                                    => Wait,
        Failover { failover, is_current }
            if !own.is_replaced_by(failover, is_current)              => Admit,
        Failover { is_current: false, .. }                            => Wait,
        Failover { .. }                                               => IdentityDecision::Stop(Stop::Replaced),
        _                                                             => Admit,
    }
}

/// Evaluates the conditions in the rows of [`decide`].
struct Conditions<'a> {
    own: &'a Identity,
    view: View<'a>,
}

impl Conditions<'_> {
    /// Whether the peer `from`, which presents the origin `theirs`, began with the same state as this member.
    fn shares_origin(&self, from: u64, theirs: Option<&str>) -> bool {
        let Conditions { own, view } = self;
        match (own.origin_name(), theirs) {
            (Some(ours), Some(theirs)) => ours == theirs || planted::is("origins-not-compared"),
            // A member that was added after the restore has a new ID, and so is not among the unconfirmed. If
            // this member has just joined, it knows no members yet.
            (Some(_), None) if own.origin.state.is_some() && !planted::is("unconfirmed-admitted") => {
                // `listed` maps each ID in the member lists of admitted peers to whether that member has
                // started.
                let is_known =
                    view.cluster.members.is_empty() || view.knows(from) || own.listed.contains_key(&from);
                is_known && !own.origin.unconfirmed.contains(&from)
            }
            _ => true,
        }
    }

    fn is_misaddressed(&self, peer: Greeting<'_>) -> bool {
        peer.to.is_some_and(|to| to != self.view.id)
    }

    /// Whether the peer's directory, or this member's, was emptied since the two last connected.
    fn sees_changed_directory(&self, peer: Greeting<'_>) -> bool {
        // An odd ID belongs to a directory that was created empty. A conversion from etcd or a forced start
        // draws an even ID, and is no sign of lost data. 0 means that no ID is remembered.
        let has_changed = |remembered: u64, now: u64| {
            remembered != 0 && remembered != now && now % 2 == 1 && !planted::is("emptied-disk-admitted")
        };
        let ids = &self.own.directories;
        let may_mean_us = !self.is_misaddressed(peer) || planted::is("addressee-ignored");
        // `present(..).receiver` is the ID that this member remembers for the peer's directory.
        has_changed(super::present(ids, peer.from).receiver, peer.directories.sender)
            || may_mean_us && has_changed(peer.directories.receiver, ids.own)
    }

    /// Whether a probed peer was restored from the same state as this member. The hash alone does not show
    /// that, since a peer that was not restored has the same hash at the restored revision. But that peer's
    /// log shows this member as started, and the restored log does not show the peer as started.
    fn was_restored_with(&self, from: u64, theirs: Probed<'_>, has_same_hash: bool) -> bool {
        let Conditions { own, view } = self;
        if theirs.cluster_info.cluster_id != view.cluster_id {
            return false;
        }
        if theirs.origin.state.is_some() || !own.origin.unconfirmed.contains(&from) {
            return theirs.origin.state.is_none() || theirs.origin.state == own.origin.state;
        }
        let never_saw_us =
            theirs.cluster_info.members.iter().any(|us| us.id == view.id && us.client_urls.is_empty());
        let has_started_here = own.listed.get(&from) == Some(&true)
            || view.cluster.members.get(&from).is_some_and(|other| !other.client_urls.is_empty());
        has_same_hash
            && (never_saw_us
                || has_started_here && !planted::is("late-member-refused")
                || planted::is("hash-confirms"))
    }

    /// Whether this member has no leader, and a majority of the voters has recent objections for which
    /// `is_counted` is true.
    fn is_refused_by_majority(&self, is_counted: impl Fn(&Objection) -> bool) -> bool {
        let voters = self.view.cluster.voters();
        let objections = self.own.recent_objections(self.view);
        let against =
            objections.filter(|(id, objection)| voters.contains(id) && is_counted(objection)).count();
        let needed = if planted::is("one-peer-stops-a-member") { 1 } else { majority(voters.len()) };
        !self.view.has_leader && against >= needed
    }

    fn is_refused_for_directories(&self) -> bool {
        self.is_refused_by_majority(|objection| objection.refusal == Refusal::OtherDirectory)
    }

    /// Whether the objections of a majority all present the same other origin. Peers that were never restored
    /// present none, and do not count: their own restore may follow.
    fn is_refused_for_one_origin(&self) -> bool {
        self.own.other_origins().into_iter().any(|origin| {
            self.is_refused_by_majority(|one| {
                one.refusal == Refusal::OtherOrigin && one.origin.as_deref() == Some(origin)
            })
        })
    }

    /// Whether the cluster of the unknown peers has continued without this member. Those peers may be left
    /// from an earlier cluster with the same IDs. So one of them must remember this data directory, or they
    /// must be a quorum of their cluster and outnumber this member's voters.
    fn is_older_than(&self, theirs: &ClusterInfo, has_met: bool, responding: &[u64]) -> bool {
        let ours = self.view.cluster;
        // If the peer's list has a member that this cluster has removed, as `--force-new-cluster` does, then
        // the peer's list is the older one.
        if theirs.members.iter().any(|other| ours.removed.contains(&other.id))
            || planted::is("old-image-serves")
        {
            return false;
        }
        let voters = theirs.members.iter().filter(|other| !other.is_learner);
        let running = voters.clone().filter(|other| responding.contains(&other.id)).count();
        has_met || running >= majority(voters.count()) && running > ours.voters().len()
    }

    /// Whether the failover calls for a fence that this cluster has never had.
    fn is_replaced_by(&self, failover: backup::Failover, is_current: bool) -> bool {
        let lineage = &self.view.cluster.lineage;
        let is_forgotten = lineage.fence.is_none() && planted::is("fenced-after-revert");
        // `failovers` lists the promoted replicas for which a fence was raised already, and perhaps lifted by
        // the operator.
        let is_new = |successor| !lineage.failovers.contains(&successor) || is_forgotten;
        // After a kill, a member may have yet to apply the entry that has begun its incarnation.
        let is_ours = lineage.incarnation == failover.predecessor
            || lineage.forced_from.contains(&failover.predecessor)
            || lineage.incarnation == 0 && !is_current;
        is_ours
            && lineage.successor().is_none()
            && failover.successor.map_or(planted::is("drill-stops-the-cluster"), is_new)
            && !planted::is("lost-region-serves")
    }
}
