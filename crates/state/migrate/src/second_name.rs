//! Gives a member the file `member/snap/db`, by which scripts for etcd recognize one that has data: see [`backend::second_name`].

use datadir::{DataDir, StateFile};

use crate::error::Error;

/// Gives the member's database that name, in place of whatever has it, and records that the member is to keep it.
///
/// # Errors
/// The disk has failed, or the file system has no hard links.
pub fn give_second_name(dir: &DataDir) -> Result<(), Error> {
    dir.mark(StateFile::SecondName)?;
    Ok(backend::second_name::link(&dir.database())?)
}
