//! The one table that admits or refuses a peer, or stops this member.

use backup::Origin;
use peer::{Greeting, Refusal};
use raft::quorum::majority;

use super::{Identity, Objection, View};
use crate::joining::Known;

/// A member's response to a request for its member list.
#[derive(Clone, Copy)]
pub struct Probed<'a> {
    /// Its cluster.
    pub known: &'a Known,
    /// Its origin, which is the default unless Cairn knows that it was restored.
    pub origin: &'a Origin,
}

/// What a member has observed. `peer` has already refused requests with another cluster ID or an incompatible version.
#[derive(Clone, Copy)]
pub enum Evidence<'a> {
    /// A peer requests a stream, or posts a message.
    Request(Greeting<'a>),
    /// A peer has opened the stream that this member requested, or is about to be sent a message.
    Response {
        /// Its ID.
        from: u64,
        /// The origin that it presents.
        origin: Option<&'a str>,
    },
    /// A restored member has probed a peer.
    Probe {
        /// Its ID.
        from: u64,
        /// Its response.
        theirs: Probed<'a>,
        /// It has this member's hash at the restored revision.
        has_same_hash: bool,
    },
    /// The requests that this member has refused lately.
    Refusals,
    /// A peer has sent a request, and a later linearizable read has shown that this member's log never added it.
    Stranger {
        /// Its member list, which has both.
        theirs: &'a Known,
        /// It remembers this very data directory.
        has_met: bool,
        /// All such peers that have responded.
        responding: &'a [u64],
    },
    /// Another process has responded at the address of one of the cluster's machines.
    Machine(super::Machine<'a>),
    /// A standby was promoted without its source.
    Failover {
        /// What it has recorded.
        failover: backup::Failover,
        /// This member has just applied all committed entries.
        is_current: bool,
    },
}

/// The result of [`decide`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing speaks against the peer, or against this member.
    Admit,
    /// The two exchange nothing, and both go on.
    Refuse(Refusal),
    /// This member must not begin to serve until there is other evidence.
    Wait,
    /// The same for one that accepts clients already. Its next start waits.
    Exit,
    /// This member must not serve with its data.
    Stop(Stop),
    /// This directory was restored alone, and would begin a second cluster on the same machines.
    RefuseRestore,
}

/// The reason why a member must not serve with its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// A majority was restored from one other state.
    OtherOrigin,
    /// A majority knows this member with another directory, or has other directories than it knows.
    OtherDirectory,
    /// The cluster has committed the addition of members that this member does not know.
    Outdated,
    /// A majority of another cluster runs on the same machines, and has the better claim to them.
    OtherCluster,
    /// A standby has replaced this cluster, which must be fenced.
    Replaced,
}

/// Judges evidence. The first matching row wins.
///
/// One peer's word only refuses that peer, or a restore that has not become a cluster yet. A member stops only on evidence about
/// itself that a majority confirms: by its refusals, by having committed a member's addition, or by running without it. A failover
/// is the operator's own word.
#[rustfmt::skip]
pub fn decide(own: &Identity, view: View<'_>, evidence: Evidence<'_>) -> Verdict {
    use Evidence::{Failover, Machine, Probe, Refusals, Request, Response, Stranger};
    use Verdict::{Admit, Refuse, Wait};
    let is_new = own.is_newly_restored(view);
    let own = Judge { own, view };
    match evidence {
        Request(Greeting { from, origin, .. }) | Response { from, origin }
            if !own.shares_origin(from, origin)                       => Refuse(Refusal::OtherOrigin),
        Request(peer) if own.sees_changed_directory(peer)             => Refuse(Refusal::OtherDirectory),
        Request(peer) if view.cluster.removed.contains(&peer.from)    => Refuse(Refusal::Removed),
        Request(peer) if own.is_misaddressed(peer)                    => Refuse(Refusal::Misaddressed),
        Request(peer) if peer.is_clone && !planted::is("clone-heard") => Refuse(Refusal::Clone),
        Probe { from, theirs, has_same_hash }
            if !own.was_restored_with(from, theirs, has_same_hash)    => Refuse(Refusal::OtherOrigin),
        Refusals if own.is_outvoted_by_directories()                  => Verdict::Stop(Stop::OtherDirectory),
        Refusals if own.is_outvoted_by_one_origin()                   => Verdict::Stop(Stop::OtherOrigin),
        Stranger { theirs, has_met, responding }
            if own.is_older_than(theirs, has_met, responding)         => Verdict::Stop(Stop::Outdated),
        Machine(other) if !other.is_related(view, is_new)             => Admit,
        Machine(_) if is_new && planted::is("every-restore-serves")   => Admit,
        Machine(other) if is_new && other.serves()                    => Verdict::RefuseRestore,
        Machine(other) if !other.is_rival(view)                       => Admit,
        Machine(other) if other.is_recovering()                       => Wait,
        Machine(other) if other.outranks(view)                        => Verdict::Stop(Stop::OtherCluster),
        Machine(other) if other.overlooks_this_member(view)           => Verdict::Exit,
        Machine(_)                                                    => Wait,
        Failover { failover, is_current }
            if !own.is_replaced_by(failover, is_current)              => Admit,
        Failover { is_current: false, .. }                            => Wait,
        Failover { .. }                                               => Verdict::Stop(Stop::Replaced),
        _                                                             => Admit,
    }
}

/// The conditions of the rows.
struct Judge<'a> {
    own: &'a Identity,
    view: View<'a>,
}

impl Judge<'_> {
    fn shares_origin(&self, from: u64, theirs: Option<&str>) -> bool {
        let Judge { own, view } = self;
        match (own.origin_name(), theirs) {
            (Some(ours), Some(theirs)) => ours == theirs || planted::is("origins-not-compared"),
            // The IDs of added members are new. A member that has just joined knows no members yet.
            (Some(_), None) if own.origin.state.is_some() && !planted::is("unconfirmed-admitted") => {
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

    fn sees_changed_directory(&self, peer: Greeting<'_>) -> bool {
        let has_changed = |remembered: u64, now: u64| {
            remembered != 0 && remembered != now && now % 2 == 1 && !planted::is("emptied-disk-admitted")
        };
        let ids = &self.own.directories;
        let may_mean_us = !self.is_misaddressed(peer) || planted::is("addressee-ignored");
        has_changed(super::present(ids, peer.from).receiver, peer.directories.sender)
            || may_mean_us && has_changed(peer.directories.receiver, ids.own)
    }

    /// A member that was not restored has the same hash at the restored revision. But in its log this member has started, and it
    /// has not started in the restored log.
    fn was_restored_with(&self, from: u64, theirs: Probed<'_>, has_same_hash: bool) -> bool {
        let Judge { own, view } = self;
        if theirs.known.cluster_id != view.cluster_id {
            return false;
        }
        if theirs.origin.state.is_some() || !own.origin.unconfirmed.contains(&from) {
            return theirs.origin.state.is_none() || theirs.origin.state == own.origin.state;
        }
        let never_saw_us =
            theirs.known.members.iter().any(|us| us.id == view.id && us.client_urls.is_empty());
        let has_started_here = own.listed.get(&from) == Some(&true)
            || view.cluster.members.get(&from).is_some_and(|other| !other.client_urls.is_empty());
        has_same_hash
            && (never_saw_us
                || has_started_here && !planted::is("late-member-refused")
                || planted::is("hash-confirms"))
    }

    fn is_outvoted(&self, counts: impl Fn(&Objection) -> bool) -> bool {
        let voters = self.view.cluster.voters();
        let objections = self.own.recent_objections(self.view);
        let against = objections.filter(|(id, objection)| voters.contains(id) && counts(objection)).count();
        let needed = if planted::is("one-peer-stops-a-member") { 1 } else { majority(voters.len()) };
        !self.view.has_leader && against >= needed
    }

    fn is_outvoted_by_directories(&self) -> bool {
        self.is_outvoted(|objection| objection.refusal == Refusal::OtherDirectory)
    }

    /// Members that were never restored do not count against a restored one: their own restore may follow.
    fn is_outvoted_by_one_origin(&self) -> bool {
        self.own.other_origins().into_iter().any(|origin| {
            self.is_outvoted(|one| {
                one.refusal == Refusal::OtherOrigin && one.origin.as_deref() == Some(origin)
            })
        })
    }

    /// The strangers may be left from an earlier cluster with the same IDs. So one of them must have met this very directory, or
    /// they must be a quorum of their cluster and outnumber the voters of this one.
    fn is_older_than(&self, theirs: &Known, has_met: bool, responding: &[u64]) -> bool {
        let ours = self.view.cluster;
        // Their list is the older one: `--force-new-cluster` has left them behind.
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
