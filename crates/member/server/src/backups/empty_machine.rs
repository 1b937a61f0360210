//! Gives `--restore-if-empty` the facts that it checks before it restores a backup onto a machine without
//! data: whether a cluster still runs at the peer URLs, and what the other machines report.
//!
//! An *objection* is another machine's reason against starting an empty cluster, such as backups that only it
//! can see. A *hold* is a record in the data directory that blocks the restore, because an earlier start has
//! found the cluster running.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;

use backup::{Error, Member};
use controllers::joining::{Probe, probe};
use datadir::{Fact, HeldRestore};

use crate::config::Config;
use crate::controller_host::PeerClient;

/// A machine that has found no cluster to join.
pub struct EmptyMachine<'a> {
    config: &'a Config,
    peers: PeerClient<'a>,
}

impl EmptyMachine<'_> {
    /// Describes this machine. With `--join`, the initial members in `config` are the machines that were
    /// found at its URLs.
    pub fn new(config: &Config) -> EmptyMachine<'_> {
        EmptyMachine { config, peers: PeerClient::of(config) }
    }

    /// A text that identifies the location at `--backup-url`. A hold applies only to the location that it
    /// names.
    fn backup_location(&self) -> String {
        self.config.backup.as_ref().map(|backups| format!("{:?}", backups.to)).unwrap_or_default()
    }
}

impl backup::EmptyMachine for EmptyMachine<'_> {
    /// Whether this machine, or another machine of its `--join`, has the name or a peer URL of `member`.
    fn replaces(&self, member: &Member) -> bool {
        let own = &self.config.duties;
        own.initial_cluster.contains_key(&member.name)
            || own.peer_urls.iter().chain(&own.join).any(|url| member.peer_urls.contains(url))
    }

    async fn cluster_at(&self, url: &str) -> Option<(u64, Vec<Member>)> {
        let Probe::Member(known) = probe(&self.peers, url).await else { return None };
        Some((known.cluster_id, known.members.iter().map(Member::from).collect()))
    }

    async fn objection(&self) -> Option<String> {
        // Only the first machine of `--join` restores, so the first URL is this machine's own.
        for url in self.config.duties.join.iter().skip(1) {
            let objection = match probe(&self.peers, url).await {
                // An applicant is another machine without data that waits for a cluster.
                Probe::Applicant(other) => other.objection,
                // A member whose cluster has never served clients has no data that could be lost.
                Probe::Member(known) if !known.has_served() => None,
                _ => Some(
                    "is no longer waiting with an empty data directory (it may have stopped, or started a \
                     cluster)"
                        .to_owned(),
                ),
            };
            if let Some(why) = objection {
                return Some(format!(
                    "this machine finds no backups to restore, but does not start an empty cluster, because \
                     {url} {why}. Check --backup-url, and any file system mounted there, on both machines"
                ));
            }
        }
        None
    }

    fn hold(&self, reason: &str) -> Result<(), Error> {
        let dir = self.config.dir();
        let held = HeldRestore { store: Some(self.backup_location()), reason: reason.to_owned() };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir.root());
        created
            .and_then(|()| Ok(dir.update(|state| state.operations.held_restore = Some(held))?))
            .map_err(|error| Error::Local(format!("{reason}; {error}")))
    }

    fn check_not_held(&self) -> Result<(), Error> {
        let dir = self.config.dir();
        let reason = match dir.state().map(|state| state.operations.held_restore) {
            Ok(Some(held)) if held.store.as_ref().is_none_or(|store| *store == self.backup_location()) => {
                held.reason
            }
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        };
        Err(Error::Local(format!(
            "{reason}. --restore-if-empty is blocked, because a restore here could make a second cluster. To \
             use the existing cluster, start with --join or --replica-of. For a separate cluster, set \
             --backup-url to a location without backups, or make a copy with `cairn restore`. Only if the \
             existing cluster is permanently lost, delete {}",
            dir.path_of(Fact::HeldRestore).display()
        )))
    }
}
