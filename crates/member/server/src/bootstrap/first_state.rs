//! Creates the files by which [`duties::identity`] knows a data directory.

use backup::Origin;
use datadir::StateFile;
use duties::Signing;
use duties::calls::members::{Description, PROBE_TIMEOUT, ask};
use duties::identity::DirectoryIds;
use futures_util::future::join_all;

use super::StartError;
use super::first_start::FirstStart;
use crate::calls::members;
use crate::config::Config;
use crate::duty_host::PeerClient;

/// Records the first state at a member's first start. A member that joins takes that of its cluster.
pub(super) fn record(config: &Config, start: &FirstStart) -> Result<(), datadir::Error> {
    let peers = PeerClient::new(&config.peer_tls, &config.duties.secret);
    let urls = start.remotes.iter().flat_map(|other| &other.peer_urls);
    let questions = join_all(urls.map(|url| ask(&peers, url, Signing::Unsigned, PROBE_TIMEOUT)));
    let answers = members::wait(questions).unwrap_or_default();
    // A member from before the restore does not know this one.
    let lists_it = |response: &Description| response.known.members.iter().any(|other| other.id == start.id);
    let current = answers.into_iter().flatten().filter(lists_it);
    let origin =
        current.map(|response| response.origin).find(|origin| origin.state.is_some()).unwrap_or_default();
    let dir = config.dir();
    if Origin::read(&dir)? != origin {
        origin.write(&dir)?;
    }
    if start.entries.len() > 1 { dir.mark(StateFile::BeganEmpty) } else { dir.remove(StateFile::BeganEmpty) }
}

/// Reads or creates the ID of the directory. `is_new` is true if no leader has written to the member's log.
pub(super) fn directory_ids(config: &Config, is_new: bool) -> Result<DirectoryIds, StartError> {
    let dir = config.dir();
    let is_forced = config.duties.force_new_cluster && !is_new;
    let restored = dir.log_id()?.filter(|_| !is_forced);
    let number = restored.unwrap_or_else(crate::run::random);
    Ok(DirectoryIds::open(&dir, number, is_new || restored.is_some(), is_forced)?)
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
        let before = directory_ids(&config(), true).unwrap();
        let duties = duties::DutySettings { force_new_cluster: true, ..Default::default() };
        let forced = directory_ids(&Config { duties, ..config() }, false).unwrap();
        assert_ne!(forced.own, before.own);
        assert_eq!(directory_ids(&config(), false).unwrap(), forced);
    }

    #[test]
    fn a_damaged_file_gives_an_id_that_is_not_refused() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { no_fsync: true, ..Config::new(directory.path().into()) };
        fs::create_dir(directory.path().join("member")).unwrap();
        let created = directory_ids(&config, true).unwrap();
        assert_eq!((created.own % 2, directory_ids(&config, false).unwrap()), (1, created));
        let bytes = fs::read(config.dir().path(StateFile::DirectoryIds)).unwrap();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            fs::write(config.dir().path(StateFile::DirectoryIds), damaged).unwrap();
            assert_eq!(directory_ids(&config, false).unwrap().own % 2, 0, "byte {at}");
        }
    }
}
