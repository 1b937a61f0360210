//! The member's [`Identity`], which the thread of its peers and its tasks share.

use backup::Origin;
use clock::Clock;
use datadir::{DataDir, StateFile};
use duties::identity::{DirectoryIds, Evidence, Identity, Verdict, View, decide};
use parking_lot::{Mutex, MutexGuard};
use peer::{Greeting, Refusal};
use tokio::sync::Notify;

use crate::member::Member;

/// The identity of a running member.
#[derive(Default)]
pub(crate) struct SharedIdentity {
    identity: Mutex<Identity>,
    /// A peer has sent a request.
    pub(super) news: Notify,
}

impl SharedIdentity {
    /// Reads the files of the member.
    pub(crate) fn load(&self, dir: &DataDir, ids: DirectoryIds) -> Result<(), datadir::Error> {
        *self.lock() = Identity::new(Origin::read(dir)?, dir.has(StateFile::BeganEmpty)?, ids);
        Ok(())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock()
    }
}

/// Calls `work` with the identity and the present state of a member.
pub(crate) fn with<T>(member: &Member, work: impl FnOnce(&mut Identity, View<'_>) -> T) -> T {
    let (cluster, has_leader) = (member.cluster(), member.raft().leader() != 0);
    let (id, cluster_id, now) = (member.id(), member.cluster_id(), Clock::now(member));
    let urls = &member.config().peer_urls;
    work(&mut member.identity.lock(), View { id, cluster_id, urls, cluster: &cluster, has_leader, now })
}

/// The verdict on this evidence.
pub(crate) fn judge(member: &Member, evidence: Evidence<'_>) -> Verdict {
    with(member, |identity, view| decide(identity, view, evidence))
}

/// Judges the request of a peer, and wakes the tasks that follow it up.
pub(super) fn admit(member: &Member, greeting: Greeting<'_>, urls: Vec<String>) -> Result<(), Refusal> {
    let (verdict, is_stranger, has_met) = with(member, |identity, view| {
        let has_met = identity.directories().is_known_by(greeting.directories);
        (identity.admit(view, greeting), !view.knows(greeting.from), has_met)
    });
    // Also if it wants to reach another member, which may have succeeded this one at its URL.
    if is_stranger && verdict != Err(Refusal::OtherOrigin) {
        member.unknown_peers.note(greeting.from, urls, has_met);
    }
    member.identity.news.notify_one();
    verdict
}
