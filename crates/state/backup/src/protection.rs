//! Keeps a member that lacks a flag from lowering the *protection* of the backups, which is their encryption
//! and their retention.
//!
//! Any member can become the leader, including a rebuilt machine that lacks a flag, a promoted standby, or a
//! member of a restored cluster. A flag that is set applies. For a missing flag, the member consults the
//! cluster's [`Record`], the other members' flags and the newest backups:
//!
//! | missing | the member |
//! |---|---|
//! | `--backup-retention` | uses the union of the retentions in the record, the members' flags and the newest backups |
//! | `--backup-key-file` | writes no data if the record or the newest backups are encrypted, or another member has a key |
//!
//! `--backup-key-file=none` ends the encryption only once all members have started with it, so one machine
//! with outdated flags writes no clear text. A key cannot be inherited, so a leader that lacks it transfers
//! the leadership (`controllers/leadership/placement.rs`).

use apply::backups::{Flags, KeyFlag, Policy, Record};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::encryption::Keys;
use crate::error::Error;
use crate::manifest::{Manifest, Parent};
use crate::planted::{Fault, is_planted};
use crate::retention::Retention;
use crate::source::{DataOrigin, Source};
use crate::timeline::Timeline;

/// The encryption and the retention that a member's flags or a timeline's manifests specify. A member that
/// lacks those flags must keep to them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// True if the backups are encrypted, or the member has a key to encrypt them.
    pub has_key_file: bool,
    /// The retention, if one is recorded or given.
    pub retention: Option<Retention>,
}

impl From<&Flags> for Protection {
    fn from(flags: &Flags) -> Protection {
        Protection { has_key_file: flags.key == KeyFlag::Key, retention: parse(flags.retention.as_deref()) }
    }
}

impl From<Protection> for Policy {
    fn from(protection: Protection) -> Policy {
        let retention = protection.retention.map(|retention| retention.to_string());
        Policy { is_encrypted: protection.has_key_file, retention }
    }
}

fn parse(retention: Option<&str>) -> Option<Retention> {
    retention?.parse().ok()
}

impl Protection {
    /// The protection that satisfies both.
    fn union(self, other: Protection) -> Protection {
        Protection {
            has_key_file: self.has_key_file || other.has_key_file,
            retention: self.retention.into_iter().chain(other.retention).reduce(Retention::union),
        }
    }

    /// The strictest protection of `timelines`, or `None` if there are no timelines.
    pub(crate) fn of_timelines<'a>(timelines: impl Iterator<Item = &'a Timeline>) -> Option<Protection> {
        let of = |one: &Timeline| Protection {
            has_key_file: one.newest().is_encrypted(),
            retention: one.retention(),
        };
        timelines.map(of).reduce(Protection::union)
    }

    /// The protection of the source cluster, from which this cluster was restored, if the source's backups
    /// are at the same URL under another cluster ID. `beginning.parent` names the restored timeline. A
    /// snapshot file names none, so a cluster that was restored from a file needs a key if any cluster at the
    /// URL is encrypted.
    pub(crate) async fn of_source_cluster(
        archive: &Archive,
        beginning: DataOrigin,
    ) -> Result<Option<Protection>, Error> {
        if !beginning.is_restored && beginning.parent.is_none() {
            return Ok(None);
        }
        for other in archive.neighbours().await {
            let names = Catalog::of_names(&other).await?.names;
            // Whether the cluster `other` has the timeline that was restored. If that timeline is a branch of
            // a forked one, its ID is the ID of its writer, so both IDs in a manifest's name are compared.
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
}

impl Manifest {
    /// Whether the manifest lists an encrypted object.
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

/// Returns the cluster's record, and the backup flags of each current member, which are `None` until that
/// member has reported them.
fn recorded(source: &impl Source) -> (Record, Vec<Option<Flags>>) {
    let mut record = source.cluster().get().backups.clone();
    if is_planted(Fault::IgnoresRecordedPolicy) {
        record = Record::default();
    }
    let members = source.member_ids().iter().map(|id| record.members.get(id).cloned()).collect();
    (record, members)
}

/// Fails if the backups must be encrypted and this member has no key. `is_encrypted` describes the backups
/// that the member would continue or replace.
pub(crate) fn require_key(source: &impl Source, keys: &Keys, is_encrypted: bool) -> Result<(), Error> {
    if keys.encrypts() || is_planted(Fault::ForgetsEncryption) {
        return Ok(());
    }
    if let Some(name) = &keys.misspelled {
        return Err(Error::Key(format!(
            "this member has the unknown setting {name}, and no --backup-key-file, so it writes no backups. \
             Rename that setting to ETCD_BACKUP_KEY_FILE, or to backup-key-file in a configuration file. \
             To write unencrypted backups, set --backup-key-file=none on all members"
        )));
    }
    let (record, members) = recorded(source);
    // Each member's setting of `--backup-key-file`.
    let chosen = || members.iter().map(|flags| flags.as_ref().map_or(KeyFlag::Unset, |flags| flags.key));
    let fact = if keys.flag() == KeyFlag::Off && chosen().all(|key| key == KeyFlag::Off) {
        return Ok(());
    } else if is_encrypted {
        "backups at this URL are encrypted"
    } else if chosen().any(KeyFlag::wants_encryption) {
        "another member has a setting for a backup key"
    } else if record.policy.is_encrypted {
        "this cluster's data have had encrypted backups"
    } else {
        return Ok(());
    };
    Err(Error::Key(format!(
        "{fact}, and this member has no key, so it writes no backups. Restart it with the key in \
         --backup-key-file. To write unencrypted backups, set --backup-key-file=none on all members, \
         and remove those that are lost"
    )))
}

/// The retention of a leader without `--backup-retention`. `found` is that of the newest backups.
pub(crate) fn inherited_retention(source: &impl Source, found: Option<Retention>) -> Retention {
    let (record, members) = recorded(source);
    let of_members = members.iter().flatten().map(|flags| flags.retention.as_deref());
    let recorded = of_members.chain([record.policy.retention.as_deref()]).filter_map(parse);
    let inherited = recorded.chain(found).reduce(Retention::union);
    inherited.filter(|_| !is_planted(Fault::ForgetsRetention)).unwrap_or_default()
}
