//! Binds each member ID to one data directory.
//!
//! IDs follow from flags, so an emptied directory, or the disk of an earlier cluster, can have the ID of a member without its
//! log. Raft cannot tell, and its vote could lose acknowledged writes. So each directory has a random ID, and each member
//! remembers those of its peers. Requests present the IDs of both ends, and are refused if either has changed. A member that a
//! majority refuses counts as damaged. The others are not affected.
//!
//! A directory of etcd or of an earlier release gets its ID late, and an older image of it gets another one. Such IDs are even,
//! and are never refused. Those that a directory has had since its creation are odd.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use datadir::StateFile;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::bootstrap::{StartError, log_id};
use crate::config::Config;
use crate::member::Member;
use crate::spawn;

/// How long a request of a peer counts. Peers repeat a refused one ten times in a second.
pub(super) const RECENT: Duration = Duration::from_secs(5);

/// How often a member checks whether a peer that it has met has begun to take part.
const INTERVAL: Duration = Duration::from_millis(50);

/// The most IDs of unknown peers that are kept: any request can add one.
const MAX_PRESENTED: usize = 64;

/// The contents of the file `directory-ids`, which exists from the first start on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ids {
    own: u64,
    /// By member ID. Removed members stay, so that one of an earlier cluster is refused before it hears of a removal.
    peers: BTreeMap<u64, u64>,
}

impl Ids {
    /// Reads the file, or creates it if it is missing or damaged. `is_new` is true at a member's first start.
    ///
    /// `--force-new-cluster` gives the directory another ID. Members that it has left behind, known or not, then have not met this
    /// directory, and cannot show it to be outdated.
    pub(crate) fn open(config: &Config, is_new: bool) -> Result<Ids, StartError> {
        let (dir, is_forced) = (config.dir(), config.force_new_cluster && !is_new);
        let peers = match dir.read::<Ids>(StateFile::DirectoryIds) {
            Ok(Some(ids)) if !is_forced => return Ok(ids),
            Err(damage @ datadir::Error::Damaged(_)) => {
                tracing::warn!(%damage, "replacing a damaged file; check the disk");
                BTreeMap::new()
            }
            read => read?.unwrap_or_default().peers,
        };
        let random = crate::run::random();
        let own = match log_id::read(&dir)?.filter(|_| !is_forced) {
            Some(restored) => restored | 1,
            None if is_new => random | 1,
            None => (random | 2) & !1,
        };
        let ids = Ids { own, peers };
        // A member must start on a full disk. It presents no ID then.
        Ok(dir.write(StateFile::DirectoryIds, &ids).map(|()| ids).unwrap_or_default())
    }

    /// True if a request of the member `from` shows that one of the two directories has changed.
    fn contradicts(&self, from: u64, presented: peer::Directories) -> bool {
        let has_changed = |remembered: u64, now: u64| remembered != 0 && remembered != now && now % 2 == 1;
        has_changed(self.peers.get(&from).copied().unwrap_or(0), presented.sender)
            || has_changed(presented.receiver, self.own)
    }
}

/// What a running member knows about its own directory and those of its peers.
#[derive(Default)]
pub(crate) struct Directories {
    state: Mutex<State>,
    news: Notify,
}

#[derive(Default)]
struct State {
    ids: Ids,
    /// The IDs that members have presented, and that are not remembered yet.
    presented: BTreeMap<u64, u64>,
    /// When members were last refused.
    refused: BTreeMap<u64, Instant>,
}

impl Directories {
    pub(crate) fn load(&self, ids: Ids) {
        self.state.lock().ids = ids;
    }

    /// What a request to the member `to` presents.
    pub(super) fn present(&self, to: u64) -> peer::Directories {
        let ids = &self.state.lock().ids;
        peer::Directories { sender: ids.own, receiver: ids.peers.get(&to).copied().unwrap_or(0) }
    }

    /// True if the sender of a request has met this very directory.
    pub(super) fn is_known_by(&self, presented: peer::Directories) -> bool {
        presented.receiver != 0 && presented.receiver == self.state.lock().ids.own
    }

    /// Returns false if the request must be refused. A member that joins meets its peers before it knows them as members.
    pub(super) fn admit(&self, from: u64, presented: peer::Directories, is_member: bool) -> bool {
        let mut state = self.state.lock();
        let is_refused = state.ids.contradicts(from, presented);
        if !is_refused {
            state.refused.remove(&from);
            let has_room = is_member || state.presented.len() < MAX_PRESENTED;
            if presented.sender != 0 && !state.ids.peers.contains_key(&from) && has_room {
                state.presented.insert(from, presented.sender);
                self.news.notify_one();
            }
        } else if is_member {
            state.refused.insert(from, Instant::now());
            self.news.notify_one();
        }
        !is_refused
    }

    /// The members that were refused lately.
    pub(crate) fn refused(&self) -> Vec<u64> {
        let state = self.state.lock();
        state.refused.iter().filter(|(_, at)| at.elapsed() < RECENT).map(|(id, _)| *id).collect()
    }
}

/// Remembers the directories of the peers. Ends with the reason once a majority of the voters refuses this member.
pub(crate) async fn monitor(member: &Arc<Member>) -> String {
    loop {
        let (voters, refused) = (member.cluster().voters(), member.directories.refused());
        let against = voters.iter().filter(|id| refused.contains(id)).count();
        if against >= raft::quorum::majority(voters.len()) && member.raft().leader() == 0 {
            return format!(
                "a majority of the voters has another cluster history than this data directory: member {:x} was started \
                 with an emptied directory, or this disk is from an earlier cluster with the same IDs. If this is the right \
                 disk and the others were emptied, start this member with --force-new-cluster. Otherwise remove it with \
                 `etcdctl member remove`, and add it again with an empty data directory",
                member.id()
            );
        }
        if remember(member).await {
            tokio::time::sleep(INTERVAL).await;
        } else {
            member.directories.news.notified().await;
        }
    }
}

/// Stores the IDs of the peers that take part in the cluster. Before that a directory has promised nothing, and may be emptied.
/// Returns true if there were peers to look at.
async fn remember(member: &Arc<Member>) -> bool {
    let (cluster, has_leader) = (member.cluster(), member.raft().leader() != 0);
    let linked: Vec<u64> =
        member.peers().status().iter().filter(|peer| peer.is_member).map(|peer| peer.id).collect();
    let (before, presented) = {
        let mut state = member.directories.state.lock();
        state.presented.retain(|id, _| cluster.members.contains_key(id) || linked.contains(id));
        (state.ids.clone(), state.presented.clone())
    };
    let takes_part = |id: &u64| {
        has_leader
            && cluster.members.get(id).is_some_and(apply::Member::has_started)
            && member.active_since(*id).is_some()
    };
    let mut ids = before.clone();
    ids.peers.extend(presented.iter().filter(|(id, _)| takes_part(id)));
    if ids != before {
        {
            let mut state = member.directories.state.lock();
            state.presented.retain(|id, _| !ids.peers.contains_key(id));
            state.ids = ids.clone();
        }
        let dir = member.config().dir();
        // Without an ID of its own the file would keep the next start from making one.
        let write = move || if ids.own == 0 { Ok(()) } else { dir.write(StateFile::DirectoryIds, &ids) };
        if let Ok(Err(error)) = spawn::blocking(write).await {
            tracing::warn!(%error, "cannot write member/directory-ids");
        }
    }
    !presented.is_empty()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    #[test]
    fn only_a_directory_that_was_created_with_another_id_is_refused() {
        let ids = Ids { own: 11, peers: [(2, 21), (3, 30)].into() };
        for (from, sender, receiver, is_refused, case) in [
            (2, 21, 11, false, "unchanged"),
            (2, 23, 0, true, "the sender was emptied"),
            (3, 33, 0, true, "the sender had been upgraded, and was emptied"),
            (4, 41, 13, true, "the receiver was emptied"),
            (4, 41, 0, false, "they have not met"),
            (2, 0, 0, false, "the sender runs etcd or an earlier release"),
            (2, 22, 0, false, "the sender has run etcd meanwhile"),
            (3, 32, 0, false, "an image from before the sender's upgrade"),
        ] {
            assert_eq!(ids.contradicts(from, peer::Directories { sender, receiver }), is_refused, "{case}");
        }
    }

    #[test]
    fn a_forced_start_gives_an_id_that_no_peer_has_met() {
        let directory = tempfile::tempdir().unwrap();
        let config = || Config { no_fsync: true, ..Config::new(directory.path().into()) };
        fs::create_dir(directory.path().join("member")).unwrap();
        let before = Ids::open(&config(), true).unwrap();
        let forced = Ids::open(&Config { force_new_cluster: true, ..config() }, false).unwrap();
        assert_ne!(forced.own, before.own);
        assert_eq!(Ids::open(&config(), false).unwrap(), forced);
    }

    #[test]
    fn a_damaged_file_gives_an_id_that_is_not_refused() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { no_fsync: true, ..Config::new(directory.path().into()) };
        fs::create_dir(directory.path().join("member")).unwrap();
        let created = Ids::open(&config, true).unwrap();
        assert_eq!((created.own % 2, Ids::open(&config, false).unwrap()), (1, created));
        let bytes = fs::read(config.dir().path(StateFile::DirectoryIds)).unwrap();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            fs::write(config.dir().path(StateFile::DirectoryIds), damaged).unwrap();
            assert_eq!(Ids::open(&config, false).unwrap().own % 2, 0, "byte {at}");
        }
    }
}
