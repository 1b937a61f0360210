//! The small files of a member: their names, their encodings, and the one atomic writer.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{DataDir, Error, found};

/// A small file in `member`. A *marker* is empty, and only its existence counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateFile {
    /// The state from which a restored cluster began.
    Origin,
    /// A marker: this member founded an empty cluster together with others.
    BeganEmpty,
    /// The random IDs of this directory and of those of the peers.
    DirectoryIds,
    /// The random number in the WAL that a restore has written.
    LogId,
    /// A marker: the member lacks log entries that it has acknowledged, and must not vote.
    LostEntries,
    /// A marker: a peer of this member has run etcd.
    MetEtcd,
    /// A marker: the cluster has gone on without this directory, which must not start.
    Outdated,
    /// A marker: the member's data differ from those of a majority, so it serves no keys.
    Outvoted,
    /// A marker: the database gets the second name `snap/db`, also after a repair.
    SecondName,
    /// A marker: requests on the peer port must be signed.
    SecretIsDemanded,
    /// When revisions were written.
    Moments,
    /// How a damaged member finds its cluster, and its last repair.
    Repair,
    /// The same file during a repair. It is beside `member` then, which the repair replaces.
    RepairInProgress,
    /// The identity and the stage of a replica, also after its promotion.
    Replica,
    /// When the replica was last current. It is rewritten often and is only a hint, so it is not synced.
    ReplicaCurrentAt,
    /// Another replica that has announced its promotion.
    ReplicaRival,
    /// The promoted replica to which this member's cluster has handed over.
    HandedOver,
    /// Where the replicas of a member are, and when it had no leader.
    Standbys,
    /// The `--replica-of` with which a replica has joined its cluster.
    FormerSources,
    /// The peer addresses of the last start, if that had `--force-new-cluster`.
    Forced,
    /// A forced start has yet to raise the revision.
    RaiseRevision,
    /// Why `--restore-if-empty` waits for an operator. It is beside `member`, which does not exist yet.
    RestoreHeld,
    /// A marker: at the member's first start, its settings named this directory. So no release has chosen it by misreading them.
    NamedBySettings,
    /// A marker: a restore has created this member, so no release has chosen the directory by misreading settings. Unlike
    /// [`Self::NamedBySettings`], it does not hide the member from settings that etcd would take for this directory.
    NamedByRestore,
    /// The `--rejoin-token` with which the cluster last had this member.
    RejoinToken,
    /// With that flag, the ID of this member once it has learned of its removal.
    Removed,
    /// A marker in a member of etcd: it may be converted, whichever program supervises it. The operator or an export creates it.
    AllowTakeover,
}

/// The last field of a JSON object whose file has no second line, as in the encoding that 0.7.0 reads.
const CHECKSUM_FIELD: &str = ",\"checksum\":";

impl StateFile {
    /// The name of the file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Origin => "origin",
            Self::BeganEmpty => "began-empty",
            Self::DirectoryIds => "directory-ids",
            Self::LogId => "log-id",
            Self::LostEntries => "lost-entries",
            Self::Outdated => "outdated",
            Self::Outvoted => "outvoted",
            Self::SecondName => "second-name",
            Self::MetEtcd => "met-etcd",
            Self::SecretIsDemanded => "secret-is-demanded",
            Self::Moments => "moments",
            Self::Repair | Self::RepairInProgress => "repair.json",
            Self::Replica => "replica",
            Self::ReplicaCurrentAt => "replica-current-at",
            Self::ReplicaRival => "replica-rival",
            Self::HandedOver => "handed-over",
            Self::Standbys => "standbys",
            Self::FormerSources => "former-sources",
            Self::Forced => "forced",
            Self::RaiseRevision => "raise-revision",
            Self::RestoreHeld => "restore-held",
            Self::NamedBySettings => "named-by-settings",
            Self::NamedByRestore => "named-by-restore",
            Self::RejoinToken => "rejoin-token",
            Self::Removed => "removed",
            Self::AllowTakeover => "allow-takeover",
        }
    }

    pub(crate) fn is_beside_member(self) -> bool {
        matches!(self, Self::RepairInProgress | Self::RestoreHeld)
    }

    /// True if the checksum is an optional field of the JSON object. In other files it is a second line.
    fn has_checksum_field(self) -> bool {
        matches!(self, Self::Origin | Self::Repair | Self::RepairInProgress)
    }

    /// The contents of the file for the value `json`.
    fn seal(self, json: &str) -> String {
        let checksum = format!("{:08x}", crc32c::crc32c(json.as_bytes()));
        match json.strip_suffix('}').filter(|_| self.has_checksum_field()) {
            Some(fields) => format!("{fields}{CHECKSUM_FIELD}\"{checksum}\"}}"),
            None => format!("{json}\n{checksum}\n"),
        }
    }

    /// The value in the contents of the file, unless they fail their checksum.
    fn unseal(self, contents: &str) -> Option<String> {
        let json = match (self.has_checksum_field(), contents.rsplit_once(CHECKSUM_FIELD)) {
            (true, Some((fields, _))) => format!("{fields}}}"),
            // An earlier release has written it.
            (true, None) => return Some(contents.to_owned()),
            (false, _) => contents.split_once('\n')?.0.to_owned(),
        };
        (self.seal(&json) == contents).then_some(json)
    }
}

impl DataDir {
    /// The path of a state file.
    pub fn path(&self, file: StateFile) -> PathBuf {
        self.directory_of(file).join(file.name())
    }

    fn directory_of(&self, file: StateFile) -> &Path {
        if file.is_beside_member() { &self.root } else { &self.member }
    }

    /// Whether a state file exists.
    pub fn has(&self, file: StateFile) -> Result<bool, Error> {
        Ok(self.list(self.directory_of(file))?.iter().any(|name| name == file.name()))
    }

    /// Creates a marker durably, if it is missing. That needs no block, so it usually works on a full disk.
    pub fn mark(&self, file: StateFile) -> Result<(), Error> {
        let path = self.path(file);
        if !self.has(file)? {
            let created = self.fs.create(&path).and_then(|marker| marker.sync_data());
            created.map_err(Error::io("create", &path))?;
        }
        self.sync_parent(&path)
    }

    /// Removes a state file durably, if it exists.
    pub fn remove(&self, file: StateFile) -> Result<(), Error> {
        let path = self.path(file);
        let removed = found(self.fs.remove(&path)).map_err(Error::io("remove", &path))?;
        removed.map_or(Ok(()), |()| self.sync_parent(&path))
    }

    /// The value in a file of JSON; none if the file does not exist.
    pub fn read<T: DeserializeOwned>(&self, file: StateFile) -> Result<Option<T>, Error> {
        let Some(bytes) = self.read_bytes(file)? else { return Ok(None) };
        let json = std::str::from_utf8(&bytes).ok().and_then(|contents| file.unseal(contents));
        let value = json.and_then(|json| serde_json::from_str(&json).ok());
        value.map(Some).ok_or_else(|| Error::Damaged(self.path(file)))
    }

    /// Replaces a file of JSON atomically and durably, with a checksum.
    pub fn write(&self, file: StateFile, value: &impl Serialize) -> Result<(), Error> {
        let json = serde_json::to_string(value)
            .map_err(|error| Error::Io("encode", self.path(file), error.into()))?;
        self.write_bytes(file, file.seal(&json).as_bytes())
    }

    /// The contents of a file whose format is the caller's; none if the file does not exist.
    pub fn read_bytes(&self, file: StateFile) -> Result<Option<Vec<u8>>, Error> {
        let path = self.path(file);
        found(self.fs.read(&path)).map_err(|error| match platform::is_data_lost(&error) {
            true => Error::Damaged(path),
            false => Error::Io("read", path, error),
        })
    }

    /// Replaces such a file atomically and durably.
    pub fn write_bytes(&self, file: StateFile, bytes: &[u8]) -> Result<(), Error> {
        self.replace_file(&self.path(file), bytes, file != StateFile::ReplicaCurrentAt)
    }

    /// Writes a small file among the snapshots atomically and durably. A crash may leave one that ends in `.new`.
    pub fn write_beside_snapshots(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.replace_file(&self.snapshots().join(name), bytes, true)
    }

    fn replace_file(&self, path: &Path, bytes: &[u8], is_synced: bool) -> Result<(), Error> {
        let new = path.with_extension("new");
        let write = || {
            // A crash may have left it.
            found(self.fs.remove(&new))?;
            let file = self.fs.create(&new)?;
            file.write_at(bytes, 0)?;
            if is_synced {
                file.sync_data()?;
            }
            self.fs.rename(&new, path)
        };
        write().inspect_err(|_| drop(self.fs.remove(&new))).map_err(Error::io("write", path))?;
        if is_synced { self.sync_parent(path) } else { Ok(()) }
    }
}
