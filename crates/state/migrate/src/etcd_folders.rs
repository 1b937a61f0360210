//! Detects what an operator has done with a runbook for etcd, which treats `member/snap` and `member/wal` as
//! the whole member.
//!
//! Cairn's database and state files are outside those two folders, so a runbook does not touch them. But a
//! member that may be managed by runbooks has a hard link to its database at `snap/db`, so a start can see
//! what a runbook has done:
//!
//! | `snap/db` | the WAL | the start |
//! |---|---|---|
//! | removed | removed | sets the database aside, and begins empty |
//! | the database | missing | is refused, since the WAL's disk may not be mounted |
//! | another database | belongs to that one | sets the member's database aside, and continues with the other one |
//! | another database | belongs to the member's | sets the other one aside |

use std::path::{Path, PathBuf};

use apply::{LogMatch, Machine};
use backend::Backend;
use datadir::{Data, DataDir, DbHardLink, Identity, MemberState, Origin, Replacement};
use raft::{Index, Term};

use crate::error::Error;
use crate::etcd::DatabaseInfo;
use crate::{log, log_id, restored};

/// What an operator has done to `member/snap` and `member/wal`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EtcdFolders {
    /// Nothing was done that changes which data the member has.
    #[default]
    Unchanged,
    /// Both folders were emptied.
    Emptied,
    /// Both folders hold a copy from Cairn or etcd, which is to replace the member's data.
    Replaced,
}

impl EtcdFolders {
    /// Examines the data directory `dir`. `state` is the content of its state file, and `data` is the kind of
    /// data that the start has found in it.
    ///
    /// # Errors
    /// The disk has failed, or another process uses the WAL.
    pub fn of(dir: &DataDir, state: &MemberState, data: Data) -> Result<EtcdFolders, Error> {
        let had_db_hard_link = state.deployment.has_db_hard_link && dir.database_exists()?;
        // `OtherDatabase` means that `snap/db` is another database of Cairn, and `Foreign` that it is not
        // Cairn's.
        let is_replaced = match dir.db_hard_link()? {
            DbHardLink::Missing if had_db_hard_link && data == Data::LostWal => {
                // The missing link is evidence only if this directory can have one.
                let is_emptied = dir.is_wal_removed()? && dir.can_create_db_hard_link();
                return Ok(if is_emptied { EtcdFolders::Emptied } else { EtcdFolders::Unchanged });
            }
            DbHardLink::OtherDatabase => dir.wal_exists()? && is_wal_of_copy(dir, state)?,
            DbHardLink::Foreign if had_db_hard_link => has_replacing_etcd(dir)?,
            _ => false,
        };
        Ok(if is_replaced { EtcdFolders::Replaced } else { EtcdFolders::Unchanged })
    }
}

/// Whether the WAL belongs to the database at `snap/db` rather than to the member's own.
fn is_wal_of_copy(dir: &DataDir, state: &MemberState) -> Result<bool, Error> {
    let (own, own_index) = match_with_wal(dir, &dir.database())?;
    let has_new_wal = own == LogMatch::Different && own_index > 0;
    let (copy, copy_index) = match_of_copy(dir, state, has_new_wal)?;
    Ok(match (own, copy) {
        (_, LogMatch::Different) | (LogMatch::Same, LogMatch::Unknown) => false,
        // The database with the higher index wins, since it may have a raised revision, which no entry of the
        // WAL repeats.
        (LogMatch::Same, LogMatch::Same) => copy_index > own_index,
        // A `LogMatch` compares the last request of a database with that of the WAL. Here the member's own
        // database is not proven to match, and the copy is not proven to differ. So the operator's copy wins,
        // as it would with etcd.
        (LogMatch::Unknown | LogMatch::Different, _) => !planted::is("copied-database-ignored"),
    })
}

/// As [`match_with_wal`], for the database at `snap/db`. That copy also counts as different in two more
/// cases: the WAL continues from a snapshot that the copy lacks, or the copy was just restored but the WAL is
/// not from that restore. `has_new_wal` is true if the member's own database is intact, and shows that the
/// WAL was replaced too.
fn match_of_copy(dir: &DataDir, state: &MemberState, has_new_wal: bool) -> Result<(LogMatch, u64), Error> {
    let (found, index) = match_with_wal(dir, &dir.etcd_database())?;
    if found != LogMatch::Unknown {
        return Ok((found, index));
    }
    let Some(log) = read_log_after(dir, index)?.filter(|log| log.install.is_none()) else {
        return Ok((LogMatch::Different, index));
    };
    // A restore writes a random *log ID* into the metadata of its WAL. A WAL with such an ID counts as the
    // copy's WAL, with one exception: it has the member's own log ID, has entries, and is not known to be
    // replaced.
    let is_wal_of_restore = log_id::of(&log.metadata)
        .is_some_and(|id| has_new_wal || log.entries.is_empty() || Some(id) != state.identity.log_id);
    let is_mixed = !is_wal_of_restore
        && has_first_state(&open_copy(dir)?)
        && !planted::is("restored-copy-takes-old-wal");
    Ok((if is_mixed { LogMatch::Different } else { LogMatch::Unknown }, index))
}

fn open_copy(dir: &DataDir) -> Result<Backend, Error> {
    Ok(dir.open_database_at(&dir.etcd_database(), backend::Options::sequential())?)
}

/// True for a database that no leader has written to, such as a restored one. The first leader has term 2.
fn has_first_state(database: &Backend) -> bool {
    Term(database.consistent().term) == Term(1)
}

/// Compares Cairn's database at `path` with the WAL, and also returns its index. A database that is damaged,
/// or that the WAL does not reach, differs.
fn match_with_wal(dir: &DataDir, path: &Path) -> Result<(LogMatch, u64), Error> {
    let Some(position) = dir.log_position(path)? else { return Ok((LogMatch::Different, 0)) };
    let log = read_log_after(dir, position.index)?;
    let found = log.map_or(LogMatch::Different, |log| LogMatch::of(position, log.last_request.as_ref()));
    Ok((found, position.index))
}

/// Reads the WAL after an entry. None if the WAL is damaged, or does not have that entry.
fn read_log_after(dir: &DataDir, index: u64) -> Result<Option<wal::Recovered>, Error> {
    match log::read(dir, Index(index)) {
        Ok((_, log)) => Ok(Some(log)),
        Err(error) if error.is_damage() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// True if `snap/db` is a database of etcd, and the member's own WAL is gone: either removed, as when an
/// operator puts an etcd snapshot at `snap/db`, or replaced by the WAL of that etcd database.
fn has_replacing_etcd(dir: &DataDir) -> Result<bool, Error> {
    let Ok(etcd) = DatabaseInfo::read(dir, &dir.etcd_database()) else { return Ok(false) };
    if etcd.is_unused() {
        return Ok(false);
    }
    if !dir.wal_exists()? {
        return Ok(dir.is_wal_removed()?);
    }
    Ok(match_with_wal(dir, &dir.database())?.0 == LogMatch::Different
        && read_log_after(dir, etcd.index)?.is_some())
}

/// Empties a directory whose folders are [emptied](EtcdFolders::Emptied). Returns the path where its data is
/// kept, which has `time` in its name.
///
/// # Errors
/// The disk has failed. [`DataDir::recover`] then leaves the old member or the empty one.
pub fn empty(dir: &DataDir, time: &str) -> Result<PathBuf, Error> {
    let _lock = dir.lock()?;
    // As in a repair, an empty directory replaces the old one, which is kept.
    let staged = dir.stage(Replacement::Repair(time.to_owned()))?;
    // The staged directory's state is reset too, because a replica's first snapshot and a restore need a
    // directory without any file.
    staged.dir().replace_state(|_| MemberState::default())?;
    Ok(staged.commit()?.member)
}

/// Makes the copy in [replaced](EtcdFolders::Replaced) folders the member's data. Returns where the previous
/// database is kept, if there was one. A copy of etcd is then ready for its conversion.
///
/// # Errors
/// The disk has failed. Calling this function again resumes the work.
pub fn adopt_copy(dir: &DataDir, time: &str) -> Result<Option<PathBuf>, Error> {
    let _lock = dir.lock()?;
    let kept = dir.database_exists()?.then(|| dir.set_database_aside(time)).transpose()?;
    dir.sync_databases_aside()?;
    if dir.db_hard_link()? == DbHardLink::Foreign {
        return Ok(kept);
    }
    // The directory IDs, by which peers recognize this directory, are set aside with a database. If they are
    // still there, only `cairn.redb` was lost, and `snap/db` is the same database.
    let known = dir.state()?.identity;
    if known.directory_ids.is_none()
        && let Some(identity) = identity_of_copy(dir, known.log_id)?
    {
        // The copy is of another history, so nothing that is known about the member's data holds for it.
        dir.replace_state(|state| MemberState { identity, ..state.into_empty() })?;
    }
    // Makes the file at `snap/db` the member's database.
    dir.adopt_db_hard_link()?;
    Ok(kept)
}

/// The identity of the copy at `snap/db`. None if its WAL has `known_log_id`, and so comes from the same
/// restore as the member.
fn identity_of_copy(dir: &DataDir, known_log_id: Option<u64>) -> Result<Option<Identity>, Error> {
    let database = dir.etcd_database();
    let Some(position) = dir.log_position(&database)? else { return Ok(None) };
    let Some(log) = read_log_after(dir, position.index)? else { return Ok(None) };
    let log_id = log_id::of(&log.metadata);
    if log_id == known_log_id {
        return Ok(None);
    }
    let backend = open_copy(dir)?;
    let is_newly_restored = log_id.is_some() && has_first_state(&backend) && log.entries.is_empty();
    let origin = match is_newly_restored {
        true => {
            let (_, shared) = Machine::open(backend, apply::Options::default())?;
            restored::origin_of(&shared, log::ids(dir.wal(), &log.metadata)?.0)?
        }
        false => Origin::default(),
    };
    Ok(Some(Identity { origin, log_id, began_empty: false, directory_ids: None }))
}
