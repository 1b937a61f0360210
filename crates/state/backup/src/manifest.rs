//! Manifests list a full backup and the increments that follow it. Objects never change, so each update is a
//! new manifest.
//!
//! ```text
//! CLUSTER/full/INDEX-TERM-TIME-UNIQUE.db
//! CLUSTER/log/FIRST-LAST-TERM-UNIQUE.log
//! CLUSTER/manifest/HISTORY-FULL-LAST-TERM-TIMELINE-WRITER-SEQUENCE-DIGEST.json
//! CLUSTER/published/(the same name)
//! CLUSTER/location/UNIQUE
//! ```
//!
//! The empty marker in `published` is written after the manifest and deleted before it. Without the marker,
//! the loss of the newest manifest would go unnoticed: the backups would only seem to end at an older state.
//! If a manifest is deleted before its marker has arrived, a tombstone with the suffix `.deleted` cancels the
//! marker. A note `published/OBJECT.damaged` records that a full backup or an increment was found damaged,
//! and `published/REVISION-MANIFEST.begun` that a new timeline has begun after that manifest. A note
//! `published/recheck-CAUSE` makes a running leader read the folder and respond: see `liveness`. `tail` and
//! `location` have objects of their own.
//!
//! A manifest has format 2 if it lists a compressed object, and otherwise format 1, which older releases read
//! too. `legacy` reads the names and manifests of older folders.

pub(crate) use base16ct::lower::encode_string as hex;
use bolt::digest::Digest;
pub use datadir::{BackupId as Id, Parent};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use time_index::{Moment, Period, Span};

use crate::error::Error;
use crate::gaps::Gap;
use crate::legacy;
use crate::retention::Retention;

// The subfolders of a cluster's folder.
pub(crate) const MANIFESTS: &str = "manifest";
pub(crate) const PUBLISHED: &str = "published";
pub(crate) const FULLS: &str = "full";
pub(crate) const LOGS: &str = "log";
pub(crate) const MEMBERS: &str = "member";

/// A member of the backed-up cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's name; empty until it has started.
    pub name: String,
    /// The member's peer URLs.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
}

impl From<&apply::Member> for Member {
    fn from(member: &apply::Member) -> Member {
        Member { name: member.name.clone(), peer_urls: member.peer_urls.clone() }
    }
}

/// How an object is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// The object's size in the bucket, after compression and encryption.
    pub size: u64,
    /// The ID of the key that encrypts the object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Whether the object is compressed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub zstd: bool,
    /// The SHA-256 of the encrypted bytes, by which the object can be checked without its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
}

/// A full backup: an etcd snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Full {
    /// The name of the object, below the cluster's folder.
    pub name: String,
    /// The size of the snapshot in bytes.
    pub size: u64,
    /// The SHA-256 of the snapshot, in hexadecimal digits.
    pub sha256: String,
    /// The index of the last entry that the snapshot contains.
    pub index: u64,
    /// The term of the last entry.
    pub term: u64,
    /// The Raft configuration at the last entry, in etcd's encoding and in hexadecimal digits.
    #[serde(rename = "confState")]
    pub conf_state: String,
    /// The revision of the snapshot.
    pub revision: i64,
    /// When the snapshot was made, in seconds since 1970.
    pub time: i64,
    /// The fingerprint of the log up to the last entry; empty if the log no longer had those entries.
    #[serde(default)]
    pub entry: String,
    /// How the object is stored. Absent in the first release's manifests: see `legacy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<Stored>,
    /// Whether the backup was written between two regular ones: because the increments had outgrown the
    /// previous backup, or because a member with diverged data may have written the previous backup. An extra
    /// backup expires together with the last regular one before it, and does not move the schedule.
    #[serde(default, rename = "extra", skip_serializing_if = "std::ops::Not::not")]
    pub is_extra: bool,
}

impl Full {
    /// The state that the backup contains.
    pub fn moment(&self) -> Moment {
        Moment { time: self.time, index: self.index, revision: self.revision }
    }
}

/// An increment, as the manifest lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The name of the object, below the cluster's folder.
    pub name: String,
    /// The size of the increment in bytes.
    pub size: u64,
    /// The SHA-256 of the increment, in hexadecimal digits.
    pub sha256: String,
    /// The index of the first entry.
    pub first: u64,
    /// The index of the last entry.
    pub last: u64,
    /// The term of the last entry.
    pub term: u64,
    /// The revision after the last entry.
    pub revision: i64,
    /// When the state after the last entry was current, in seconds since 1970.
    pub time: i64,
    /// The fingerprint of the log up to the last entry.
    #[serde(default)]
    pub entry: String,
    /// How the object is stored. Absent in the first release's manifests: see `legacy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<Stored>,
    /// The first and the last second of the increment's spans, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<(i64, i64)>,
    /// A summary of the increment's spans.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) periods: Vec<Period>,
}

impl Part {
    pub(crate) fn end(&self) -> Moment {
        Moment { time: self.time, index: self.last, revision: self.revision }
    }
}

/// A full backup and the increments that follow it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The version of the manifest's format.
    pub(crate) format: u32,
    /// The cluster's id, in hexadecimal digits.
    pub cluster: String,
    /// A number that grows with each new timeline. It orders timelines in listings, and relative to the first
    /// release's manifests: see `legacy`.
    #[serde(default)]
    pub history: u32,
    /// The ID of the member that wrote the manifest.
    pub member: String,
    /// The version of Cairn that wrote the manifest.
    pub version: String,
    /// Whether the full backup is encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// The full backup.
    pub full: Full,
    /// The increments, in order and without gaps. The first may begin before the end of the full backup.
    pub log: Vec<Part>,
    /// The spans during which the last state was current. When the next increment is written, it stores these
    /// spans, and this list is cleared.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) spans: Vec<Span>,
    /// Where the manifest's timeline has branched from another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Parent>,
    /// The earlier timelines whose data this timeline lacks, although no operator chose to drop it. Absent up
    /// to release 0.7.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unrestored: BTreeSet<Id>,
    /// Maps writers to sequence numbers. A writer's manifests up to its sequence number precede this
    /// manifest.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) after: BTreeMap<Id, u64>,
    /// When a restore drill last succeeded in this timeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drilled: Option<i64>,
    /// Why the last restore drill has failed, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) drill_error: Option<String>,
    /// The gaps that the leaders of this timeline have found, until they have aged out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) gaps: Vec<Gap>,
    /// True if the writer has stopped after this manifest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) closed: bool,
    /// The time at which this manifest's writer replaced the writer of a source cluster that may still be
    /// running. If the replaced writer does run, it publishes again shortly after this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) displaced_at: Option<i64>,
    /// The seconds for which leaders have run in this timeline, by their monotonic clocks. Absent in older
    /// manifests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) uptime: Option<i64>,
    /// The cluster's members when the manifest was written. Absent in older manifests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<Member>,
    /// The retention that the writer applied. Absent up to release 0.7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) retention: Option<Retention>,
}

/// An object that a manifest lists: its name, and how it is stored.
pub(crate) type Listed<'a> = (&'a str, Option<&'a Stored>);

impl Manifest {
    /// A manifest without increments. The writer fills in the rest when it publishes it.
    pub(crate) fn new(cluster: u64, full: Full) -> Manifest {
        Manifest {
            format: 1,
            cluster: cluster_folder(cluster),
            history: 0,
            member: String::new(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            encrypted: full.stored.as_ref().is_some_and(|stored| stored.key.is_some()),
            full,
            log: Vec::new(),
            spans: Vec::new(),
            parent: None,
            unrestored: BTreeSet::new(),
            after: BTreeMap::new(),
            drilled: None,
            drill_error: None,
            gaps: Vec::new(),
            closed: false,
            displaced_at: None,
            uptime: None,
            members: Vec::new(),
            retention: None,
        }
    }

    /// Whether the increments have at least `least` bytes before compression, and occupy at least as many
    /// bytes in the bucket as the full backup.
    pub(crate) fn has_outgrown_full(&self, least: u64) -> bool {
        let uploaded = |stored: &Option<Stored>, size| stored.as_ref().map_or(size, |stored| stored.size);
        let increments: u64 = self.log.iter().map(|part| uploaded(&part.stored, part.size)).sum();
        increments >= uploaded(&self.full.stored, self.full.size)
            && self.log.iter().map(|part| part.size).sum::<u64>() >= least
    }

    /// The last increment, if it reaches beyond the full backup.
    fn last_part(&self) -> Option<&Part> {
        self.log.last().filter(|last| last.last > self.full.index)
    }

    /// The manifest's last state, with the last time at which that state was known to be current.
    pub fn end(&self) -> Moment {
        let end = self.last_part().map_or(self.full.moment(), Part::end);
        Moment { time: self.spans.last().map_or(end.time, |span| span.until.max(end.time)), ..end }
    }

    /// The term of the last entry, and the fingerprint of the log up to it.
    pub(crate) fn end_entry(&self) -> (u64, &str) {
        self.last_part().map_or((self.full.term, &self.full.entry), |last| (last.term, &last.entry))
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = Listed<'_>> {
        self.objects_from(0)
    }

    /// The full backup, and the increments that begin with this entry or later.
    pub(crate) fn objects_from(&self, index: u64) -> impl Iterator<Item = Listed<'_>> {
        let parts = &self.log[self.log.partition_point(|part| part.first < index)..];
        let parts = parts.iter().map(|part| (part.name.as_str(), part.stored.as_ref()));
        std::iter::once((self.full.name.as_str(), self.full.stored.as_ref())).chain(parts)
    }

    /// Returns the manifest's file name and its bytes.
    pub(crate) fn encode(
        &mut self,
        timeline: Id,
        writer: Id,
        sequence: u64,
    ) -> Result<(String, Vec<u8>), Error> {
        let is_compressed = self.objects().any(|(_, stored)| stored.is_some_and(|stored| stored.zstd));
        self.format = if is_compressed { 2 } else { 1 };
        let bytes = serde_json::to_vec(self).map_err(Error::local)?;
        let history = self.history;
        // The field `FULL` of the name: the index of the full backup, or a later index that identifies a
        // segment.
        let full = self.base().encode();
        let last = self.end().index;
        let (term, _) = self.end_entry();
        let position = format!("{history:04}-{full:020}-{last:020}-{term:010}");
        Ok((format!("{position}-{timeline}-{writer}-{sequence:010}-{}.json", &digest(&bytes)[..16]), bytes))
    }

    pub(crate) fn decode(name: &str, bytes: &[u8]) -> Result<Manifest, Error> {
        // A later format may have other fields.
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        if !name.ends_with(&format!("-{}.json", &digest(bytes)[..16])) {
            return Err(Error::damaged(
                name,
                "the manifest's contents do not match the checksum in its file name",
            ));
        }
        let head: Head = serde_json::from_slice(bytes).map_err(|error| Error::damaged(name, error))?;
        if head.format > 2 {
            return Err(Error::Settings(format!(
                "backup manifest {name} has format {}, which needs a later version of Cairn",
                head.format
            )));
        }
        serde_json::from_slice(bytes).map_err(|error| Error::damaged(name, error))
    }
}

/// The fields of a manifest's file name. They are known even if the manifest is damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ManifestName {
    /// The name without a folder.
    pub(crate) file: String,
    /// See [`Manifest::history`].
    pub(crate) history: u32,
    /// Where the list of increments begins: the index of the full backup, or a later index for a segment and
    /// for a manifest that segments continue. See `segments::Base`.
    pub(crate) full: u64,
    /// The last index.
    pub(crate) last: u64,
    pub(crate) timeline: Id,
    /// The ID of the writer, which is one leader in one term.
    pub(crate) writer: Id,
    /// Orders the manifests of one writer.
    pub(crate) sequence: u64,
    /// Whether the file name has no timeline, writer and sequence number: see [`legacy`].
    pub(crate) is_legacy: bool,
}

impl ManifestName {
    pub(crate) fn parse(file: &str) -> Option<ManifestName> {
        let parts: Vec<&str> = file.strip_suffix(".json")?.split('-').collect();
        let [history, full, last, _term, identity @ .., _digest] = &parts[..] else { return None };
        let history = history.parse::<u32>().ok()?;
        let full = full.parse().ok()?;
        let last = last.parse().ok()?;
        let (timeline, writer, sequence) = match identity {
            [] => legacy::identity(history, last),
            [timeline, writer, sequence] => {
                (timeline.parse().ok()?, writer.parse().ok()?, sequence.parse().ok()?)
            }
            _ => return None,
        };
        let file = file.to_owned();
        let is_legacy = identity.is_empty();
        Some(ManifestName { file, history, full, last, timeline, writer, sequence, is_legacy })
    }

    pub(crate) fn path(&self) -> String {
        format!("{MANIFESTS}/{}", self.file)
    }

    /// The sort key among the manifests of one writer.
    pub(crate) fn rank(&self) -> (u64, u64) {
        (self.sequence, self.full)
    }

    /// The manifest's group. Within a group, each manifest replaces the earlier ones.
    pub(crate) fn group(&self) -> (Id, u64) {
        (self.writer, self.full)
    }
}

/// The fields of an increment's name. They are known even if nothing lists the increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IncrementName {
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// The term of the last entry.
    pub(crate) term: u64,
    pub(crate) owner: Owner,
}

/// What lists an increment: a manifest or a tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Manifest,
    /// A tail of this timeline: see `tail`.
    Tail(Id),
}

impl IncrementName {
    /// Returns the name below the cluster's folder. `unique` distinguishes it from those of other writers.
    pub(crate) fn encode(self, unique: u64) -> String {
        let IncrementName { first, last, term, owner } = self;
        let stem = format!("{LOGS}/{first:020}-{last:020}-{term:010}-{unique:016x}");
        match owner {
            Owner::Manifest => format!("{stem}.log"),
            Owner::Tail(timeline) => format!("{stem}-{timeline}.tail"),
        }
    }

    pub(crate) fn parse(name: &str) -> Option<IncrementName> {
        let (stem, extension) = name.strip_prefix(LOGS)?.strip_prefix('/')?.rsplit_once('.')?;
        let [first, last, term, rest @ ..] = &Vec::from_iter(stem.split('-'))[..] else { return None };
        let owner = match (extension, rest) {
            ("log", _) => Owner::Manifest,
            ("tail", [.., timeline]) => Owner::Tail(timeline.parse().ok()?),
            _ => return None,
        };
        Some(IncrementName {
            first: first.parse().ok()?,
            last: last.parse().ok()?,
            term: term.parse().ok()?,
            owner,
        })
    }
}

/// The index with which the name of a full backup or an increment begins.
pub(crate) fn first_index(name: &str) -> Option<u64> {
    name.split(['/', '-']).nth(1)?.parse().ok()
}

/// The folder of a cluster.
pub(crate) fn cluster_folder(id: u64) -> String {
    format!("{id:016x}")
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut digest = Digest::default();
    digest.update(bytes);
    digest.finish()
}

/// SHA-256, in hexadecimal digits.
pub(crate) fn digest(bytes: &[u8]) -> String {
    hex(&sha256(bytes))
}

#[cfg(test)]
#[test]
fn increments_have_the_names_that_stored_backups_have() {
    let stem = "log/00000000000000000007-00000000000000000009-0000000002-00000000000000ab";
    for (owner, ending) in [(Owner::Manifest, ".log"), (Owner::Tail(Id::of(5)), "-1000000000000005.tail")] {
        let name = IncrementName { first: 7, last: 9, term: 2, owner };
        assert_eq!(name.encode(0xab), format!("{stem}{ending}"));
        assert_eq!(IncrementName::parse(&name.encode(0xab)), Some(name));
    }
    assert_eq!(IncrementName::parse(&format!("{stem}.log.part")), None);
}
