//! Records two facts by which [`controllers::identity`] recognizes a data directory. The *origin* is the
//! state with which the cluster began: empty, or restored from a certain snapshot. The *directory ID* is a
//! number that peers remember, so that they notice an emptied or replaced disk.

use controllers::Signing;
use controllers::calls::members::{Description, PROBE_TIMEOUT, query};
use controllers::identity::{DirectoryIds, open_directory_ids};
use datadir::MemberState;
use futures_util::future::join_all;

use super::first_start::FirstStart;
use crate::calls::members;
use crate::config::Config;
use crate::controller_host::PeerClient;

/// Records the origin at a member's first start. A member that joins copies the origin from the other
/// members.
pub(super) fn record(config: &Config, start: &FirstStart) -> Result<(), datadir::Error> {
    let peers = PeerClient::of(config);
    let urls = start.remotes.iter().flat_map(|other| &other.peer_urls);
    let requests = join_all(urls.map(|url| query(&peers, url, Signing::Unsigned, PROBE_TIMEOUT)));
    let responses = members::wait(requests).unwrap_or_default();
    // A process that is left over from before a restore has the wrong origin. It is recognized by not listing
    // this member.
    let lists_this_member =
        |response: &Description| response.cluster_info.members.iter().any(|other| other.id == start.id);
    let current = responses.into_iter().flatten().filter(lists_this_member);
    let origin =
        // Only the origin of a restored or promoted cluster has a `state`. The default origin means an empty
        // start.
        current.map(|response| response.origin).find(|origin| origin.state.is_some()).unwrap_or_default();
    config.dir().update(|state| {
        state.identity.origin = origin;
        // `began_empty` means that this member is one of several initial members of a cluster that began
        // without data. `start.entries`, the first log, has one entry for each initial member.
        state.identity.began_empty = start.entries.len() > 1;
    })
}

/// Reads or creates the directory IDs: this directory's own, and those that it remembers of its peers.
/// `state` is what the directory has stored. `is_new` is true if no leader has written to the member's log.
pub(super) fn directory_ids(config: &Config, state: &MemberState, is_new: bool) -> DirectoryIds {
    let is_forced = config.duties.force_new_cluster && !is_new;
    // The directory ID is derived from a random number. If the directory was restored, that is `log_id`,
    // which the restore has stored. Otherwise, and always at a forced start, a new number is drawn.
    let restored = state.identity.log_id.filter(|_| !is_forced);
    let number = restored.unwrap_or_else(crate::run::random);
    open_directory_ids(&config.dir(), state, number, is_new || restored.is_some(), is_forced)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    fn ids(config: &Config, is_new: bool) -> DirectoryIds {
        directory_ids(config, &config.dir().state().unwrap(), is_new)
    }

    #[test]
    fn a_forced_start_gives_an_id_that_no_peer_has_met() {
        let directory = tempfile::tempdir().unwrap();
        let config = || Config { no_fsync: true, ..Config::new(directory.path().into()) };
        fs::create_dir(directory.path().join("member")).unwrap();
        let before = ids(&config(), true);
        let duties = controllers::ControllerSettings { force_new_cluster: true, ..Default::default() };
        let forced = ids(&Config { duties, ..config() }, false);
        assert_ne!(forced.own, before.own);
        assert_eq!(ids(&config(), false), forced);
    }

    #[test]
    fn a_damaged_file_gives_an_id_that_is_not_refused() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { no_fsync: true, ..Config::new(directory.path().into()) };
        fs::create_dir(directory.path().join("member")).unwrap();
        let created = ids(&config, true);
        assert_eq!((created.own % 2, ids(&config, false)), (1, created));
        let bytes = fs::read(config.dir().member().join("directory-ids")).unwrap();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            fs::write(config.dir().member().join("directory-ids"), damaged).unwrap();
            assert_eq!(ids(&config, false).own % 2, 0, "byte {at}");
        }
    }
}
