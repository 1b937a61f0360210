//! `undo --backup-url`: reads the wanted state from scheduled backups instead of the cluster's history.

use std::collections::BTreeMap;

use ::backup::{Doubt, Error, Id, Keys, Objects, RestorePoint, Store, Until, Wanted};
use api::KeyRange;
use api::cairnpb::Difference;
use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use go::text;

use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::shell;
use crate::connection::cluster::Cluster;
use crate::connection::landmark::{self, Landmark};
use crate::connection::link::failure;
use crate::reading::moment::{self, Moment, Typed};

/// A range of keys as a backup has it.
pub(super) struct Backup {
    pub(super) revision: i64,
    pub(super) pairs: BTreeMap<Bytes, KeyValue>,
    /// The flags that lead a printed command to the same backups.
    pub(super) flags: Vec<String>,
}

impl Backup {
    /// Reads the range of `keys` at the moment that `to` names. A state that the cluster never had needs `--timeline`.
    pub(super) async fn read(
        call: &Call,
        cluster: &Cluster,
        to: Typed<'_>,
        keys: RangeRequest,
    ) -> Result<Backup, Failure> {
        let range = KeyRange::from_request(&keys.key, &keys.range_end);
        let setting = |flag: &'static str, variable: &str| match call.flags.text(flag) {
            "" => std::env::var(variable).unwrap_or_default(),
            given => given.to_owned(),
        };
        let (url, key_file) =
            (setting("backup-url", "ETCD_BACKUP_URL"), setting("key-file", "ETCD_BACKUP_KEY_FILE"));
        if url.is_empty() {
            return Err(Failure::args(
                "--from-backup needs the backups' location in --backup-url or ETCD_BACKUP_URL",
            ));
        }
        // The backups of another cluster are only used if it is named, or if this one has replaced it.
        let named = call.flags.text("backup-cluster");
        let id = match named {
            "" => cluster.id,
            named => u64::from_str_radix(named, 16)
                .map_err(|_| Failure::args(format!("--backup-cluster: {named:?} is not a cluster ID")))?,
        };
        let timeline = Some(call.flags.text("timeline")).filter(|timeline| !timeline.is_empty());
        let timeline: Option<Id> = timeline.map(str::parse).transpose().map_err(Failure::args)?;
        let moment = to.parse(cluster).await?;
        let until = match moment {
            Moment::Revision(revision) => Until::Revision(revision),
            Moment::Time(time) => Until::Time(time.seconds),
        };
        // Printed commands end up in logs.
        let is_secret = api::secrets::is_secret("backup-url", &url);
        let wanted = Wanted { timeline, until };
        let place = if is_secret { String::new() } else { format!(" at {url}") };
        let source = Source {
            url: url.clone(),
            key_file: key_file.clone(),
            place,
            cluster: id,
            is_named: !named.is_empty(),
        };
        let read = ::backup::on_thread(async move || source.read(wanted, &range).await).await;
        let (id, found, pairs) =
            read.map_err(|why| Failure::new(ERROR, format!("nothing was done: {why}")))?;
        let named = if id == cluster.id { named.to_owned() } else { format!("{id:x}") };
        let (revision, timeline) = (found.moment.revision, found.timeline.to_string());
        match moment {
            Moment::Time(time) => to.echo(time, &format!("revision {revision}")),
            Moment::Revision(wanted) if wanted == revision => {}
            Moment::Revision(wanted) => {
                let message = format!(
                    "nothing was done: reading the backups returned revision {revision}, not the requested \
                     revision {wanted}; choose another --to"
                );
                return Err(Failure::new(ERROR, message));
            }
        }
        let given = [
            ("backup-url", if is_secret { "" } else { url.as_str() }),
            ("key-file", &key_file),
            ("backup-cluster", &named),
            ("timeline", &timeline),
        ];
        let given = given.into_iter().filter(|(_, value)| !value.is_empty());
        let given = given.map(|(flag, value)| format!("--{flag} {}", shell::word(&text::bytes(value))));
        let backup = Backup {
            revision,
            pairs: pairs.into_iter().map(|pair| (pair.key.clone(), pair)).collect(),
            flags: is_secret.then(|| "--from-backup".to_owned()).into_iter().chain(given).collect(),
        };
        if id == cluster.id && backup.is_of_other_history(cluster, keys).await? {
            let what = format!(
                "revision {revision} in the backups belongs to another history: this cluster never had that \
                 state, which can happen after a restore"
            );
            if !call.flags.is_given("timeline") {
                let advice = format!(
                    "To use the cluster's own history, leave out --backup-url and --from-backup. To use the \
                     backups anyway, add --timeline {timeline}"
                );
                return Err(Failure::new(ERROR, format!("nothing was done: {what}. {advice}")));
            }
            eprintln!("Note: {what}.");
        }
        Ok(backup)
    }

    /// Whether the cluster's keys in the range of `request` show that it never had this state.
    async fn is_of_other_history(&self, cluster: &Cluster, request: RangeRequest) -> Result<bool, Failure> {
        let (link, mut count, mut differs) = (cluster.link(), 0, false);
        let then = RangeRequest { revision: self.revision, ..request.clone() };
        let compare = |live: KeyValue| {
            count += 1;
            differs |= self.contradicts(&live);
        };
        match landmark::read_keys(&link, then, compare).await {
            Ok(_) => Ok(differs || count != self.pairs.len()),
            Err(error) if error.is(api::Error::FutureRev) => Ok(true),
            // The keys that have existed since then still tell.
            Err(error) if error.is(api::Error::Compacted) => {
                let compare = |live: KeyValue| differs |= self.contradicts(&live);
                landmark::read_keys(&link, request, compare).await.map_err(failure)?;
                Ok(differs)
            }
            Err(error) => Err(failure(error)),
        }
    }

    /// Whether a version of a key from this revision or a later one cannot follow from this state.
    fn contradicts(&self, live: &KeyValue) -> bool {
        let is_origin = |stored: &KeyValue| {
            let is_same = (stored.mod_revision, &stored.value) == (live.mod_revision, &live.value);
            stored.create_revision == live.create_revision && (is_same || live.mod_revision > self.revision)
        };
        live.create_revision <= self.revision && !self.pairs.get(&live.key).is_some_and(is_origin)
    }

    /// The differences from the live keys that `request` reads to those of the backup, in the order of keys. The live keys
    /// become a landmark of the cluster.
    pub(super) async fn differences(
        &self,
        cluster: &Cluster,
        request: RangeRequest,
    ) -> Result<Vec<Difference>, Failure> {
        let (mut wanted, mut found) = (self.pairs.values().peekable(), Vec::new());
        let deleted = |pair: &KeyValue| Difference { before: None, after: Some(pair.clone()) };
        let compare = |live: KeyValue| {
            found.extend(std::iter::from_fn(|| wanted.next_if(|pair| pair.key < live.key)).map(deleted));
            let after = wanted.next_if(|pair| pair.key == live.key);
            if after != Some(&live) {
                found.push(Difference { before: Some(live), after: after.cloned() });
            }
        };
        match landmark::read_keys(&cluster.link(), request.clone(), compare).await {
            Ok(sum) => cluster.remember(Landmark::Keys(request, sum)),
            Err(error) => return Err(moment::out_of_range(cluster, error).await),
        }
        found.extend(wanted.map(deleted));
        Ok(found)
    }
}

/// Where the backups of a cluster are.
struct Source {
    url: String,
    key_file: String,
    /// The URL for a message.
    place: String,
    cluster: u64,
    is_named: bool,
}

impl Source {
    /// The cluster's ID in the wanted state, that state, and its keys in `range`. What the operator may not expect is printed.
    async fn read(
        &self,
        wanted: Wanted,
        range: &KeyRange,
    ) -> Result<(u64, RestorePoint, Vec<KeyValue>), Error> {
        let (root, keys) = (Objects::open(&self.url, &tls::Client::default())?, Keys::read(&self.key_file)?);
        root.warnings().iter().for_each(|warning| eprintln!("{warning}"));
        let (store, mut id) =
            (Store { root, keys, cluster: None, report: |text| eprintln!("{text}") }, self.cluster);
        if !self.is_named {
            match store.id_with(id, wanted).await {
                Ok(found) => id = found,
                Err(others) => others.iter().for_each(|id| {
                    eprintln!(
                        "The backups of a related cluster cover this revision or time. To read them, add \
                         --backup-cluster {id:x}"
                    )
                }),
            }
        }
        if id != self.cluster {
            eprintln!(
                "The requested revision or time is from before a restore, when the cluster had the ID {id:x}."
            );
        }
        eprintln!("Reading the backups of cluster {id:x}{}", self.place);
        let choice =
            Store { cluster: Some(id), ..store }.choose(wanted).await.map_err(|error| match error {
                Error::NotCovered(why) => Error::NotCovered(format!(
                    "{why} for cluster {id:x}; to read the backups of another cluster, add --backup-cluster"
                )),
                error => error,
            })?;
        let (found, pairs) = ::backup::get(&choice.archive, wanted, range).await?;
        for doubt in choice.doubts(&found) {
            match doubt {
                Doubt::Earlier(_, timeline) | Doubt::Retired(_, timeline) => {
                    eprintln!(
                        "The keys are read from timeline {timeline}, an earlier history of this cluster, not \
                         from its current history."
                    )
                }
                Doubt::Unencrypted(name) => {
                    eprintln!(
                        "The backup file {name} is not encrypted, so the encryption key cannot prove that \
                         the file is authentic."
                    )
                }
                doubt => eprintln!("{doubt}"),
            }
        }
        Ok((id, found, pairs))
    }
}
