//! The flags with which `log` and `undo` read scheduled backups.

use backup::{Error, Id, Keys, Objects, Store};
use go_compat::text;

use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::shell;

/// Where the backups are.
#[derive(Clone)]
pub(crate) struct Location {
    url: String,
    key_file: String,
    /// The ID in `--backup-cluster`.
    pub(crate) cluster: Option<u64>,
    pub(crate) timeline: Option<Id>,
}

impl Location {
    /// Reads the location from the flags and the environment. Returns `None` if the command is to read the
    /// cluster's history instead of backups.
    pub(crate) fn of(call: &Call) -> Result<Option<Location>, Failure> {
        let flags = &call.flags;
        if !flags.is_set("from-backup") && !flags.is_given("backup-url") {
            return match ["key-file", "backup-cluster", "timeline"]
                .into_iter()
                .find(|flag| flags.is_given(flag))
            {
                Some(flag) => Err(Failure::args(format!("--{flag} needs --backup-url or --from-backup"))),
                None => Ok(None),
            };
        }
        let given = |flag| Some(flags.text(flag)).filter(|value| !value.is_empty());
        let setting = |flag, variable| {
            given(flag).map_or_else(|| std::env::var(variable).unwrap_or_default(), str::to_owned)
        };
        let url = setting("backup-url", "ETCD_BACKUP_URL");
        let key_file = setting("key-file", "ETCD_BACKUP_KEY_FILE");
        if url.is_empty() {
            return Err(Failure::args(
                "--from-backup needs the backups' location in --backup-url or ETCD_BACKUP_URL",
            ));
        }
        let id = |named| {
            u64::from_str_radix(named, 16)
                .map_err(|_| Failure::args(format!("--backup-cluster: {named:?} is not a cluster ID")))
        };
        let cluster = given("backup-cluster").map(id).transpose()?;
        let timeline = given("timeline").map(str::parse).transpose().map_err(Failure::args)?;
        Ok(Some(Location { url, key_file, cluster, timeline }))
    }

    /// Whether the operator has named the cluster or the timeline.
    pub(crate) fn is_chosen(&self) -> bool {
        self.cluster.is_some() || self.timeline.is_some()
    }

    /// The same location, with this cluster and timeline selected.
    pub(crate) fn with(self, cluster: Option<u64>, timeline: Option<Id>) -> Location {
        Location { cluster, timeline, ..self }
    }

    /// Opens the backups of all clusters at the URL, and prints any warnings about that location.
    pub(crate) fn open(&self) -> Result<Store, Error> {
        let root = Objects::open(&self.url, &tls::Client::default())?;
        let keys = Keys::read(&self.key_file)?;
        root.warnings().iter().for_each(|warning| eprintln!("{warning}"));
        // `Store` is the bucket or directory of the backups, with the keys that decrypt them.
        Ok(Store { root, keys, cluster: None, report: |text| eprintln!("{text}") })
    }

    /// The URL for printing. `None` if the URL contains a password, because printed text may end up in logs.
    fn public_url(&self) -> Option<&str> {
        Some(self.url.as_str()).filter(|url| !api::secrets::is_secret("backup-url", url))
    }

    /// Names the backups in a message, such as `the backups of cluster 6d0b at s3://bucket/path`.
    pub(crate) fn title(&self, cluster: u64) -> String {
        let place = self.public_url().map(|url| format!(" at {url}"));
        format!("the backups of cluster {cluster:x}{}", place.unwrap_or_default())
    }

    /// The flags with which a printed command selects these backups.
    pub(crate) fn flags(&self) -> Vec<String> {
        let flag = |name: &str, value: &str| format!("--{name} {}", shell::word(&text::bytes(value)));
        let mut flags =
            vec![self.public_url().map_or("--from-backup".to_owned(), |url| flag("backup-url", url))];
        flags.extend((!self.key_file.is_empty()).then(|| flag("key-file", &self.key_file)));
        flags.extend(self.cluster.map(|id| format!("--backup-cluster {id:x}")));
        flags.extend(self.timeline.map(|id| format!("--timeline {id}")));
        flags
    }
}

/// Warns if an encryption key was given, but the full backup of a `route` (the files to replay) is not
/// encrypted. Any client with access to the bucket can have written such a file.
pub(crate) fn check_encrypted(history: &backup::History, route: &backup::Route) {
    if history.is_unencrypted(route) {
        eprintln!(
            "The backup file {} is not encrypted, so the encryption key cannot prove that the file is authentic.",
            route.full.name
        );
    }
}
