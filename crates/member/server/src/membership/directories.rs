//! Keeps the [`DirectoryIds`] of a member in the file `directory-ids`, and stops a member that a majority refuses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use datadir::StateFile;
use duties::identity::{DirectoryIds, Evidence, Stop, Verdict};

use super::identity;
use crate::bootstrap::{StartError, log_id};
use crate::config::Config;
use crate::member::Member;
use crate::spawn;

/// How often a member checks whether a peer that it has met has begun to take part.
const INTERVAL: Duration = Duration::from_millis(50);

/// Reads the file, or creates it if it is missing or damaged. `is_new` is true if no leader has written to the member's log.
///
/// `--force-new-cluster` gives the directory another ID. Members that it has left behind, known or not, then have not met this
/// directory, and cannot show it to be outdated.
pub(crate) fn open(config: &Config, is_new: bool) -> Result<DirectoryIds, StartError> {
    let (dir, is_forced) = (config.dir(), config.force_new_cluster && !is_new);
    let peers = match dir.read::<DirectoryIds>(StateFile::DirectoryIds) {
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
    let ids = DirectoryIds { own, peers };
    // A member must start on a full disk. It presents no ID then.
    Ok(dir.write(StateFile::DirectoryIds, &ids).map(|()| ids).unwrap_or_default())
}

/// Remembers the directories of the peers. Ends with the reason once a majority of the voters refuses this member.
pub(crate) async fn monitor(member: &Arc<Member>) -> String {
    loop {
        match identity::judge(member, Evidence::Refusals) {
            Verdict::Stop(Stop::OtherDirectory) => {
                return format!(
                    "a majority of the voters has another cluster history than this data directory: member {:x} was started \
                     with an emptied directory, or this disk is from an earlier cluster with the same IDs. If this is the right \
                     disk and the others were emptied, start this member with --force-new-cluster. Otherwise remove it with \
                     `etcdctl member remove`, and add it again with an empty data directory",
                    member.id()
                );
            }
            // Unless it is repaired it waits for the operator's restore, refused by all.
            Verdict::Stop(Stop::OtherOrigin) if member.config().auto_repair => {
                // The backup has the data of a member that was restored and has not written since.
                let origin = member.identity.lock().origin().clone();
                if origin.state.is_none() || member.shared().store.current_revision() > origin.revision {
                    duties::repair::keep_only_copy(&**member);
                }
                if !member.repairs.may_be_only_copy() {
                    let damage = "a majority of the members was restored from another state";
                    member.repairs.note_damage(damage.to_owned());
                }
            }
            _ => {}
        }
        let has_waiting = remember(member).await;
        tokio::time::sleep(INTERVAL).await;
        if !has_waiting {
            member.identity.news.notified().await;
        }
    }
}

/// Stores the IDs of the peers that take part in the cluster. Returns true if others may do so later.
async fn remember(member: &Arc<Member>) -> bool {
    let peers = member.peers().status();
    let peer = |id| peers.iter().find(|peer| peer.id == id && peer.is_member);
    let (changed, has_waiting) = identity::with(member, |identity, view| {
        let has_changed = identity.remember(view, |id| peer(id).map(|peer| peer.active_since.is_some()));
        (has_changed.then(|| identity.directories().clone()), identity.has_new_peers())
    });
    // Without an ID of its own the file would keep the next start from making one.
    if let Some(ids) = changed.filter(|ids| ids.own != 0) {
        let dir = member.config().dir();
        if let Ok(Err(error)) = spawn::blocking(move || dir.write(StateFile::DirectoryIds, &ids)).await {
            tracing::warn!(%error, "cannot write member/directory-ids");
        }
    }
    has_waiting
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    #[test]
    fn a_forced_start_gives_an_id_that_no_peer_has_met() {
        let directory = tempfile::tempdir().unwrap();
        let config = || Config { no_fsync: true, ..Config::new(directory.path().into()) };
        fs::create_dir(directory.path().join("member")).unwrap();
        let before = open(&config(), true).unwrap();
        let forced = open(&Config { force_new_cluster: true, ..config() }, false).unwrap();
        assert_ne!(forced.own, before.own);
        assert_eq!(open(&config(), false).unwrap(), forced);
    }

    #[test]
    fn a_damaged_file_gives_an_id_that_is_not_refused() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { no_fsync: true, ..Config::new(directory.path().into()) };
        fs::create_dir(directory.path().join("member")).unwrap();
        let created = open(&config, true).unwrap();
        assert_eq!((created.own % 2, open(&config, false).unwrap()), (1, created));
        let bytes = fs::read(config.dir().path(StateFile::DirectoryIds)).unwrap();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            fs::write(config.dir().path(StateFile::DirectoryIds), damaged).unwrap();
            assert_eq!(open(&config, false).unwrap().own % 2, 0, "byte {at}");
        }
    }
}
