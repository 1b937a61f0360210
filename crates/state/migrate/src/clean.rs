//! Decides whether the old files that a member's conversions have kept can be deleted.
//!
//! The old files can be deleted if the member's present database is readable from end to end. The check takes
//! no lock, so the member may run. redb and bbolt both keep the pages of their last commit until the next
//! commit, which changes the beginning of the file. So a read error proves damage if the beginning has stayed
//! the same. If the beginning changes during every attempt, a running member is writing the database, which
//! then counts as readable.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use datadir::{DataDir, FileSystem as _, Local};

use crate::error::Error;
use crate::etcd;

/// The maximum number of attempts to read the database.
const ATTEMPTS: usize = 3;

/// The length of the file's beginning that is compared. It contains redb's header, and both meta pages of
/// bbolt at any page size.
const BEGINNING: u64 = 128 << 10;

/// The directories with the old files of conversions, for [`DataDir::remove_converted`].
///
/// # Errors
/// Fails if the old files may hold the last readable copy of the data.
pub fn dispensable(dirs: &DataDir) -> Result<Vec<PathBuf>, Error> {
    // Completes an interrupted conversion first.
    dirs.recover()?;
    let kept = dirs.converted()?;
    let Some(first) = kept.first() else { return Ok(kept) };
    let usable = if dirs.has_database() {
        check(&dirs.database(), &kept, read_cairn)
    } else if dirs.has_etcd_database() {
        check(&dirs.etcd_database(), &kept, read_etcd)
    } else {
        Err("the member's database is missing or empty".to_owned())
    };
    // A start that finds no database creates an empty one before it fails, and that is no replacement for the
    // old files.
    let only_old_has_data =
        !has_data(dirs) && kept.iter().any(|old| has_data(&dirs.with_member(old.clone())));
    let usable = usable.and(if only_old_has_data {
        Err("the member's database has no data".to_owned())
    } else {
        Ok(())
    });
    let refusal = |why| {
        let advice = "Nothing was deleted. Restore or replace the member first";
        Error::refused(
            first,
            format!("this may be the last readable copy of the data, since {why}. {advice}"),
        )
    };
    usable.map_err(refusal).map(|()| kept)
}

/// False if no entry was ever applied to the database of this member.
fn has_data(dirs: &DataDir) -> bool {
    match dirs.has_database() {
        true => dirs.has_applied_entries(),
        false => dirs.has_etcd_database() && !etcd::is_unused(dirs),
    }
}

/// Reads a database.
type Read = fn(&Path) -> Result<(), Box<dyn std::error::Error>>;

/// Checks that `database` can replace the old files in `kept`. The error is the reason why it cannot.
fn check(database: &Path, kept: &[PathBuf], read: Read) -> Result<(), String> {
    let name = database.display();
    let unreadable = |error: &dyn std::error::Error| format!("{name} cannot be read ({error})");
    let resolve = |path: &Path| Local::SYNCED.resolve(path).map_err(|error| unreadable(&error));
    for dir in kept {
        if resolve(database)?.starts_with(resolve(dir)?) {
            return Err(format!("{name} is a link to the old files"));
        }
    }
    let beginning = || {
        let mut bytes = Vec::new();
        let read = File::open(database).and_then(|file| file.take(BEGINNING).read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(|error| unreadable(&error))
    };
    for _ in 0..ATTEMPTS {
        let before = beginning()?;
        let Err(error) = read(database) else { return Ok(()) };
        if beginning()? == before {
            return Err(unreadable(&*error));
        }
    }
    Ok(())
}

fn read_cairn(database: &Path) -> Result<(), Box<dyn std::error::Error>> {
    Ok(backend::check_file(&File::open(database)?)?)
}

fn read_etcd(database: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let mut reader = bolt::Reader::open(File::open(database)?)?;
    for bucket in Vec::from_iter(reader.buckets().map(<[u8]>::to_vec)) {
        reader.for_each(&bucket, |_, _| Ok::<(), bolt::Error>(()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn an_error_is_no_damage_while_a_member_commits_during_every_read() -> std::io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let overtaken: Read = |path| {
            File::options().append(true).open(path)?.write_all(b"commit")?;
            Err("torn".into())
        };
        assert_eq!(check(file.path(), &[], overtaken), Ok(()));
        assert!(check(file.path(), &[], |_| Err("torn".into())).is_err());
        Ok(())
    }
}
