//! What a restore leaves in the data directory about the state that it restored.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::Path;

use apply::Shared;
use serde::{Deserialize, Serialize};

use crate::manifest::{Parent, digest};
use crate::planted::{Fault, is_planted};

/// The file in the member's directory.
const FILE: &str = "origin";

/// Where a restored cluster comes from. Members that join it copy this; members of other clusters have the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The life and the entry, if the state came from scheduled backups.
    pub parent: Option<Parent>,
    /// The [`state_digest`] of the restored state. Members with different digests refuse each other.
    pub state: Option<String>,
    /// The revision after the restore.
    #[serde(default)]
    pub revision: i64,
    /// The members that were to be restored too, and that have not shown that they were.
    #[serde(default)]
    pub unconfirmed: BTreeSet<u64>,
}

impl Origin {
    /// Reads the origin of the member in `member_dir`.
    ///
    /// # Errors
    /// The file exists, but cannot be read.
    pub fn read(member_dir: &Path) -> io::Result<Origin> {
        match std::fs::read(member_dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Origin::default()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }

    /// Replaces the file atomically and durably.
    ///
    /// # Errors
    /// The disk failed.
    pub fn write(&self, member_dir: &Path) -> io::Result<()> {
        let beside = member_dir.join(FILE).with_extension("new");
        let mut file = std::fs::File::create(&beside)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        std::fs::rename(beside, member_dir.join(FILE))?;
        std::fs::File::open(member_dir)?.sync_all()
    }
}

/// Identifies a state by its revisions, keys, leases and users. It does not depend on the file or the route that it came from.
///
/// # Errors
/// The store cannot be read.
pub fn state_digest(state: &Shared) -> Result<String, mvcc::ReadError> {
    let keys = state.store.hash_kv(0)?;
    let mut leases: Vec<i64> =
        state.lessor.lock().page(None, usize::MAX).iter().map(|(_, id)| id.0).collect();
    leases.sort_unstable();
    let mut numbers =
        vec![keys.hash.into(), keys.revision, keys.compact_revision, state.auth.revision().cast_signed()];
    numbers.push(state.auth.is_enabled().into());
    numbers.extend(leases);
    if is_planted(Fault::IgnoresRestoredState) {
        numbers.clear();
    }
    let bytes: Vec<u8> = numbers.into_iter().flat_map(i64::to_le_bytes).collect();
    Ok(digest(&bytes)[..16].to_owned())
}

/// How much a restore of `revision` raises revisions by default: a multiple of a billion that passes `highest` by at least half a
/// billion, which allows for writes that reached no backup. It stays the same while `highest` grows a little, so that restores on
/// several machines agree.
pub fn default_bump(revision: i64, highest: i64) -> u64 {
    const STEP: u64 = 1_000_000_000;
    let behind = u64::try_from(highest.saturating_sub(revision)).unwrap_or(0);
    (behind.saturating_add(STEP / 2) / STEP + 1).saturating_mul(STEP)
}
