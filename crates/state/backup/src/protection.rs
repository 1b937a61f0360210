//! Keeps a missing setting from lowering the protection of the backups.
//!
//! Any member can become the leader, also a rebuilt machine that lacks a flag. So a flag that is given decides, and one that is missing
//! is looked up in the newest backups and at the other voters:
//!
//! | missing | the member |
//! |---|---|
//! | `--backup-retention` | keeps all that the recorded retention or that of another voter keeps |
//! | `--backup-key-file` | writes no data if the backups are encrypted, or if there are none yet and another voter has the flag |
//!
//! `--backup-key-file=none` ends the encryption only once no other voter has a key, so one stale machine leaks nothing.
//! A key cannot be inherited, so such a leader passes the leadership on (`duties/leadership/placement.rs`).

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::error::Error;
use crate::manifest::{Manifest, Parent};
use crate::planted::{Fault, is_planted};
use crate::retention::Retention;
use crate::source::{Beginning, Source};
use crate::timeline::Timeline;

/// What the flags of a member or the manifests of a timeline ask of a member that lacks these flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// True if the backups are encrypted, or the member has a key to encrypt them.
    pub has_key_file: bool,
    /// The retention, if one is recorded or given.
    pub retention: Option<Retention>,
}

impl Protection {
    fn union(self, other: Protection) -> Protection {
        Protection {
            has_key_file: self.has_key_file || other.has_key_file,
            retention: self.retention.into_iter().chain(other.retention).reduce(Retention::union),
        }
    }

    /// That of these timelines together. None if there are none.
    pub(crate) fn of_timelines<'a>(timelines: impl Iterator<Item = &'a Timeline>) -> Option<Protection> {
        let of = |one: &Timeline| Protection {
            has_key_file: one.newest().is_encrypted(),
            retention: one.retention(),
        };
        timelines.map(of).reduce(Protection::union)
    }

    /// That of the cluster from which this one was restored, if the same URL has it under another cluster ID. A snapshot file does not
    /// name that cluster, so it needs a key if any cluster at the URL has one.
    pub(crate) async fn of_original(
        archive: &Archive,
        beginning: Beginning,
    ) -> Result<Option<Protection>, Error> {
        if !beginning.is_restored && beginning.parent.is_none() {
            return Ok(None);
        }
        for other in archive.neighbours().await {
            let names = Catalog::of_names(&other).await?.names;
            let is_there = |parent: Parent| {
                names.iter().any(|name| [name.timeline, name.writer].contains(&parent.timeline))
            };
            if beginning.parent.is_none_or(is_there) {
                let timelines = Catalog::of_manifests(&other, &mut Cache::new()).await?.timelines();
                let found = Protection::of_timelines(timelines.iter().filter(|one| one.is_latest));
                if beginning.parent.is_some() {
                    return Ok(found);
                } else if found.is_some_and(|found| found.has_key_file) {
                    return Ok(Some(Protection { has_key_file: true, retention: None }));
                }
            }
        }
        Ok(None)
    }

    async fn of_other_voters(source: &impl Source) -> Protection {
        source.other_voters().await.into_iter().fold(Protection::default(), Protection::union)
    }
}

impl Manifest {
    /// Whether it lists an encrypted object.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.encrypted || self.objects().any(|(_, stored)| stored.is_some_and(|stored| stored.key.is_some()))
    }
}

impl Timeline {
    /// The last retention that a leader has recorded.
    pub fn retention(&self) -> Option<Retention> {
        self.newest().retention.or_else(|| self.manifests().rev().find_map(|manifest| manifest.retention))
    }
}

/// Checks that this member may write data. `is_encrypted` describes the newest backups, if there are any.
pub(crate) async fn require_key(
    source: &impl Source,
    archive: &Archive,
    is_encrypted: Option<bool>,
) -> Result<(), Error> {
    let fact = match is_encrypted {
        _ if archive.keys.encrypts() || is_planted(Fault::ForgetsEncryption) => return Ok(()),
        Some(false) => return Ok(()),
        Some(true) if !archive.keys.is_given() => "backups at this URL are encrypted",
        _ if Protection::of_other_voters(source).await.has_key_file => "another member has a backup key",
        _ => return Ok(()),
    };
    Err(lacks_key(fact))
}

/// Checks that a stopping member may add its last writes to `manifest`. The other voters may be gone, so only a leader ends the encryption.
pub(crate) fn require_key_of(manifest: &Manifest, archive: &Archive) -> Result<(), Error> {
    let may_write =
        archive.keys.encrypts() || !manifest.is_encrypted() || is_planted(Fault::ForgetsEncryption);
    if may_write { Ok(()) } else { Err(lacks_key("the backups are encrypted")) }
}

fn lacks_key(fact: &str) -> Error {
    Error::Key(format!(
        "{fact}, and this member has no key, so it writes no backups. Restart it with the key in \
         --backup-key-file. To write unencrypted backups, set --backup-key-file=none on all members"
    ))
}

/// The retention of a leader without `--backup-retention`. None if neither the backups nor the other voters have one.
pub(crate) async fn inherited_retention(
    source: &impl Source,
    recorded: Option<Retention>,
) -> Option<Retention> {
    let recorded = Protection { retention: recorded, ..Protection::default() };
    let inherited = recorded.union(Protection::of_other_voters(source).await).retention;
    inherited.filter(|_| !is_planted(Fault::ForgetsRetention))
}
