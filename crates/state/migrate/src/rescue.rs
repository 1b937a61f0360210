//! Turns Cairn's database into a snapshot file, for a member whose WAL is damaged or lost.
//!
//! The database is one consistent state, which lacks the writes since its last flush. Its pages have
//! checksums, so the snapshot is complete or the rescue fails.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use backend::{Backend, Storage};
use datadir::DataDir;
use raft::Index;

use crate::database_file::{lacking, member_of};
use crate::error::Error;
use crate::export::create;
use crate::log;

/// A snapshot file that was made from a database.
#[derive(Clone, Debug)]
pub struct Rescued {
    /// A bbolt file without a SHA-256.
    pub snapshot: PathBuf,
    /// The revision of the snapshot.
    pub revision: i64,
}

/// Writes the state of a `cairn.redb` into the empty directory `scratch`. The database is only read.
///
/// # Errors
/// The database is damaged, its member is still running, or the member's WAL is intact and has later writes.
/// The WAL is looked for in `wal_dir` if that is given, and otherwise beside the database.
pub fn rescue(database: &Path, wal_dir: Option<&Path>, scratch: &Path) -> Result<Rescued, Error> {
    // If the file belongs to a member's directory, that directory is locked, which fails while the member
    // runs.
    let member = member_of(database).map(|member| DataDir::new(database, None).with_member(member));
    let _lock = member.as_ref().map(DataDir::lock).transpose()?;
    // The database is copied first, because redb writes to a file that it opens. The original must stay
    // untouched: it may hold the only remaining data, and its disk may be failing.
    let copy = scratch.join("cairn.redb");
    let mut original = File::open(database).map_err(Error::io("open", database))?;
    let length = original.metadata().map_err(Error::io("read the size of", database))?.len();
    io::copy(&mut original, &mut create(&DataDir::new(scratch, None), &copy, length)?)
        .map_err(Error::io("copy", database))?;

    let snapshot = scratch.join("snapshot.db");
    // redb panics at some damaged pages.
    let written = catch_unwind(AssertUnwindSafe(|| write_snapshot(&copy, &snapshot)));
    let written =
        written.map_err(|_| Error::refused(database, "the database is damaged, and cannot be restored"))?;
    let (index, revision) = written.map_err(|error| {
        Error::refused(database, format!("cannot convert the database to a snapshot: {error}"))
    })?;
    fs::remove_file(&copy).map_err(Error::io("remove", &copy))?;

    // A rescue is refused if an intact WAL has data that the database lacks. `lacking` describes that data.
    if let Some(wal) = wal_dir.or(member.as_ref().map(DataDir::wal))
        && let Ok((_, recovered)) = log::read(&DataDir::new(database, Some(wal)), index)
        && let Some(lacks) = lacking(&recovered, wal)
    {
        let why = format!(
            "this database lacks {lacks}. The WAL is intact, so start the member instead of restoring it \
             (with --force-new-cluster if the other members are lost). To restore without the WAL, copy the \
             database with `cp {} copy.db` and restore the copy",
            tty::shell::path(database)
        );
        return Err(Error::refused(database, why));
    }
    Ok(Rescued { snapshot, revision })
}

/// Writes the state of `database` to the file `snapshot`. Returns the index and the revision of that state.
fn write_snapshot(database: &Path, snapshot: &Path) -> Result<(Index, i64), Error> {
    let backend = Backend::open(Storage::File(database.to_owned()), backend::Options::sequential())?;
    let state = apply::snapshot::take(&backend)?;
    state
        .write_to(BufWriter::new(create(&DataDir::new(snapshot, None), snapshot, state.live_bytes())?))?
        .flush()
        .map_err(Error::io("write", snapshot))?;
    Ok((state.meta().index, state.revision()?))
}

/// The advice to append to an error about this member's WAL: how to recover the database alone. The member
/// may be Cairn's or etcd's.
pub fn rescue_advice(dirs: &DataDir) -> String {
    let command = match dirs.contents().is_ok_and(|found| found.data == datadir::Data::Etcd) {
        true => {
            let database = dirs.etcd_database();
            format!(
                "cp {} copy.db && cairn snapshot restore copy.db --skip-hash-check",
                tty::shell::path(&database)
            )
        }
        // `cairn.redb` is gone, but its hard link at `snap/db` still has the data.
        false if !dirs.has_database() && dirs.has_db_hard_link() => {
            format!("cairn snapshot restore {}", tty::shell::path(&dirs.etcd_database()))
        }
        false => format!("cairn snapshot restore {}", tty::shell::path(&dirs.database())),
    };
    format!(
        "If you have no newer snapshot or backup, run `{command} --data-dir NEW` to recover the database \
         without its WAL"
    )
}

/// The error for a WAL that belongs to [another history](apply::LogMatch::Different) than the database.
pub fn other_history(dirs: &DataDir) -> Error {
    let database = dirs.database();
    let why = format!(
        "this write-ahead log belongs to another history than the database {}, and must not be applied to \
         it. Nothing has been changed. Check --wal-dir and the mounted disks, and put back the WAL that \
         belongs to the database. To recover the database without its WAL, run `cp {} copy.db && cairn \
         snapshot restore copy.db --data-dir NEW`",
        database.display(),
        tty::shell::path(&database)
    );
    Error::refused(dirs.wal(), why)
}

/// Adds the advice for a rescue to an error about a damaged WAL.
pub(crate) fn advise(dirs: &DataDir, error: impl Into<Error>) -> Error {
    match error.into() {
        Error::Wal(error) if error.is_damage() => {
            Error::refused(dirs.wal(), format!("{error}. {}", rescue_advice(dirs)))
        }
        error => error,
    }
}
