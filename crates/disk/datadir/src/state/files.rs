//! The files of a [`MemberState`]: their names, their encodings, and the only code that reads or writes them.
//!
//! The names and encodings are those of release 0.8.0, which must open the directory after a rollback.
//!
//! | a file that cannot be read | counts as |
//! |---|---|
//! | `replica`, `origin`, `log-id` | unknown, so the member does not start |
//! | `directory-ids`, and `repair.json` during a repair | unknown after an I/O error; missing if it is damaged |
//! | `outdated` | outdated, for a reason that rules out a repair |
//! | `handed-over`, `raise-revision`, `forced`, `replica-rival`, `restore-held` | present, without its details |
//! | `rejoin-token`, `removed` | a member that stays removed |
//! | `repair.json`, `standbys`, `former-sources` | missing |
//!
//! The other files are *markers*. They are empty, and only the listing of their directory is read.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::origin::Origin;
use super::replica::CompetingReplica;
use super::{Deployment, Distrust, HeldRestore, Identity, MemberState, Operations, Outdated, Peers, Role};
use crate::{DataDir, Error, Listing, found};

/// Declares the enum of the files and the list `FACTS` together, so that the list cannot miss a file. *Facts*
/// are the files that make up the [`MemberState`]. *Hints* are the remaining files, which have accessors of
/// their own. The public enum [`Fact`] names only those facts that an operator can set or clear by hand.
macro_rules! state_files {
    (facts: $($fact:ident),*; hints: $($hint:ident),*) => {
        /// A small file in `member`, or beside it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum StateFile { $($fact,)* $($hint,)* }

        /// The files of a [`MemberState`].
        const FACTS: &[StateFile] = &[$(StateFile::$fact),*];
    };
}

// A change writes and removes files in this order. `DirectoryIds` and `LogId` show that a member has run, so
// they are written after the other files of its identity.
state_files! {
    facts: RaiseRevision, LostEntries, Outdated, DiffersFromMajority, HandedOver, FormerSources, Origin,
        BeganEmpty, LogId, DirectoryIds, Repair, RepairInProgress, Forced, RestoreHeld, MetEtcd, Standbys,
        CompetingReplica, SecretIsDemanded, DbHardLink, NamedBySettings, NamedByRestore, RejoinToken, Removed,
        AllowConversion, Replica;
    hints: RevisionTimes, ReplicaCurrentAt
}

/// The text that precedes the checksum in files that store it as the last field of their JSON object. Those
/// files have no separate checksum line, because release 0.7.0 could not read one.
const CHECKSUM_FIELD: &str = ",\"checksum\":";

impl StateFile {
    /// The name of the file.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Origin => "origin",
            Self::BeganEmpty => "began-empty",
            Self::DirectoryIds => "directory-ids",
            Self::LogId => "log-id",
            Self::LostEntries => "lost-entries",
            Self::Outdated => "outdated",
            // Released versions read and write this name.
            Self::DiffersFromMajority => "outvoted",
            Self::DbHardLink => "second-name",
            Self::MetEtcd => "met-etcd",
            Self::SecretIsDemanded => "secret-is-demanded",
            Self::RevisionTimes => "moments",
            // Two files have this name. `Repair` is in `member`, and has the repair record while no repair
            // runs (`idle_repair`). `RepairInProgress` is beside `member`, because a repair replaces that
            // directory.
            Self::Repair | Self::RepairInProgress => "repair.json",
            Self::Replica => "replica",
            Self::ReplicaCurrentAt => "replica-current-at",
            Self::CompetingReplica => "replica-rival",
            Self::HandedOver => "handed-over",
            Self::Standbys => "standbys",
            Self::FormerSources => "former-sources",
            Self::Forced => "forced",
            Self::RaiseRevision => "raise-revision",
            // `--restore-if-empty` waits for an operator to decide.
            Self::RestoreHeld => "restore-held",
            // The next two markers show that this directory is not one that an earlier release chose by
            // misreading the settings: the settings named it at the member's first start, or a restore
            // created the member.
            Self::NamedBySettings => "named-by-settings",
            Self::NamedByRestore => "named-by-restore",
            Self::RejoinToken => "rejoin-token",
            Self::Removed => "removed",
            Self::AllowConversion => "allow-takeover",
        }
    }

    pub(crate) fn is_beside_member(self) -> bool {
        matches!(self, Self::RepairInProgress | Self::RestoreHeld)
    }

    /// True if the checksum is an optional field of the JSON object. In other files it is a second line.
    fn has_checksum_field(self) -> bool {
        matches!(self, Self::Origin | Self::Repair | Self::RepairInProgress)
    }

    /// Returns the contents of the file: `json` with its checksum added.
    fn seal(self, json: &str) -> String {
        let checksum = format!("{:08x}", crc32c::crc32c(json.as_bytes()));
        match json.strip_suffix('}').filter(|_| self.has_checksum_field()) {
            Some(fields) => format!("{fields}{CHECKSUM_FIELD}\"{checksum}\"}}"),
            None => format!("{json}\n{checksum}\n"),
        }
    }

    /// Verifies and removes the checksum. Returns the JSON, or `None` if the checksum is wrong.
    fn unseal(self, contents: &str) -> Option<String> {
        let json = match (self.has_checksum_field(), contents.rsplit_once(CHECKSUM_FIELD)) {
            (true, Some((fields, _))) => format!("{fields}}}"),
            // An earlier release has written the file without a checksum.
            (true, None) => return Some(contents.to_owned()),
            (false, _) => contents.split_once('\n')?.0.to_owned(),
        };
        (self.seal(&json) == contents).then_some(json)
    }
}

/// A state file that could not be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable {
    pub(crate) file: StateFile,
    /// True if its contents are invalid or lost, and false after another I/O error.
    pub(crate) is_damaged: bool,
    /// The error, with the path.
    pub error: String,
}

impl Unreadable {
    /// True if the file could not be read although it may be intact, and it records a role, an identity or a
    /// running repair, for which no default is safe.
    pub(crate) fn is_inaccessible(&self) -> bool {
        use StateFile::{DirectoryIds, LogId, Origin, RepairInProgress, Replica};
        !self.is_damaged && matches!(self.file, Replica | Origin | LogId | DirectoryIds | RepairInProgress)
    }
}

/// Reads the files of one directory, and collects those that fail.
struct Reader<'a> {
    listing: &'a Listing,
    /// The contents of a listed file; none if it was removed meanwhile.
    read: &'a dyn Fn(StateFile) -> Result<Option<Vec<u8>>, Error>,
    dir: &'a DataDir,
    unreadable: Vec<Unreadable>,
}

impl Reader<'_> {
    fn has(&self, file: StateFile) -> bool {
        self.listing.has(file)
    }

    /// Reads and parses a file, if it exists. After an error, records the file as unreadable and returns the
    /// result of `cautious`.
    fn parsed<T>(
        &mut self,
        file: StateFile,
        parse: impl FnOnce(&[u8]) -> Option<T>,
        cautious: impl FnOnce(&Error) -> Option<T>,
    ) -> Option<T> {
        let bytes = self.has(file).then(|| (self.read)(file).transpose()).flatten()?;
        let value = bytes.and_then(|bytes| parse(&bytes).ok_or_else(|| Error::Damaged(self.dir.path(file))));
        value.map(Some).unwrap_or_else(|error| {
            let is_damaged = matches!(error, Error::Damaged(_));
            self.unreadable.push(Unreadable { file, is_damaged, error: error.to_string() });
            cautious(&error).filter(|_| !planted::is("unreadable-counts-as-absent"))
        })
    }

    /// Reads a file of JSON, if it exists. After an error, records the file as unreadable and returns
    /// `cautious`.
    fn json<T: DeserializeOwned>(&mut self, file: StateFile, cautious: Option<T>) -> Option<T> {
        self.parsed(file, |bytes| file.decode(bytes), |_| cautious)
    }

    fn state(mut self) -> MemberState {
        use StateFile as File;
        let role = Role {
            replica: self.json(File::Replica, None),
            // An unreadable file counts as a handover to incarnation 0, which no cluster has.
            handed_over: self.json(File::HandedOver, Some(0)),
            former_sources: self.json(File::FormerSources, None).unwrap_or_default(),
        };
        let identity = Identity {
            origin: self.json(File::Origin, None).unwrap_or_default(),
            began_empty: self.has(File::BeganEmpty),
            log_id: self.parsed(File::LogId, parse_log_id, |_| None),
            directory_ids: self.json(File::DirectoryIds, None),
        };
        let rejoin_token: Option<String> = self.json(File::RejoinToken, None);
        let is_token_unknown = self.has(File::RejoinToken) && rejoin_token.is_none();
        let distrust = Distrust {
            has_lost_entries: self.has(File::LostEntries),
            outdated: self.parsed(File::Outdated, |bytes| Some(parse_outdated(bytes)), unreadable_outdated),
            differs_from_majority: self.has(File::DiffersFromMajority),
            // A member with a recorded removal may join again if it starts with a different rejoin token. If
            // the old token is unreadable, the tokens cannot be compared. The record is then ignored, so that
            // the member cannot rejoin.
            removed: self.json(File::Removed, None).filter(|_| !is_token_unknown),
        };
        let held = |error: &Error| Some(HeldRestore { store: None, reason: error.to_string() });
        let operations = Operations {
            running_repair: self.json(File::RepairInProgress, None),
            idle_repair: self.json(File::Repair, None),
            raise: self.json(File::RaiseRevision, Some(Default::default())),
            forced_at: self.json(File::Forced, Some(Default::default())),
            held_restore: self.parsed(File::RestoreHeld, |bytes| File::RestoreHeld.decode(bytes), held),
        };
        let peers = Peers {
            has_met_etcd: self.has(File::MetEtcd),
            standbys: self.json(File::Standbys, None),
            competing_replica: self.json(File::CompetingReplica, Some(CompetingReplica::UNKNOWN)),
        };
        let deployment = Deployment {
            requires_signatures: self.has(File::SecretIsDemanded),
            has_db_hard_link: self.has(File::DbHardLink),
            is_named_by_settings: self.has(File::NamedBySettings),
            is_named_by_restore: self.has(File::NamedByRestore),
            rejoin_token,
            allows_conversion: self.has(File::AllowConversion),
        };
        MemberState { role, identity, distrust, operations, peers, deployment, unreadable: self.unreadable }
    }
}

fn parse_log_id(bytes: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(bytes).ok()?.trim();
    u64::from_str_radix(text, 16).ok().filter(|id| format!("{id:016x}") == text)
}

fn parse_outdated(bytes: &[u8]) -> Outdated {
    match bytes {
        // An empty file means that the directory is an old copy, such as a disk image, of a member's
        // directory.
        [] => Outdated::OldImage,
        text => Outdated::OtherCluster(String::from_utf8_lossy(text).into_owned()),
    }
}

fn unreadable_outdated(error: &Error) -> Option<Outdated> {
    Some(Outdated::OtherCluster(format!(
        "this data directory is marked as outdated, for an unknown reason: {error}. To keep its data, stop \
         the other members for good and delete that file"
    )))
}

impl StateFile {
    /// The value in the contents of a file of JSON, unless they are damaged.
    pub(super) fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Option<T> {
        serde_json::from_str(&self.unseal(std::str::from_utf8(bytes).ok()?)?).ok()
    }

    /// The contents of a file of JSON with this value.
    pub(super) fn encode(self, value: &impl Serialize) -> Vec<u8> {
        self.seal(&serde_json::to_string(value).expect("the state has only numbers and texts")).into_bytes()
    }
}

impl MemberState {
    /// The names of the files in `member` whose contents [`MemberState::of_listing`] needs, if they exist.
    pub fn file_names() -> impl Iterator<Item = &'static str> {
        FACTS.iter().filter(|file| !file.is_beside_member()).map(|file| file.name())
    }

    /// The state of a directory on another machine. `contents` returns the bytes of a file in its `member`.
    pub fn of_listing(listing: &Listing, contents: impl Fn(&str) -> Option<Vec<u8>>) -> MemberState {
        let read = |file: StateFile| Ok(contents(file.name()).filter(|_| !file.is_beside_member()));
        let dir = DataDir::new(Path::new(""), None);
        Reader { listing, read: &read, dir: &dir, unreadable: Vec::new() }.state()
    }

    /// The contents of a file in this state; none if it does not exist.
    fn contents(&self, file: StateFile) -> Option<Vec<u8>> {
        use StateFile as File;
        let MemberState { role, identity, distrust, operations, peers, deployment, unreadable: _ } = self;
        let marker = |exists: bool| exists.then(Vec::new);
        match file {
            File::Replica => role.replica.as_ref().map(|value| file.encode(value)),
            File::HandedOver => role.handed_over.map(|value| file.encode(&value)),
            File::FormerSources => {
                (!role.former_sources.is_empty()).then(|| file.encode(&role.former_sources))
            }
            File::Origin => (identity.origin != Origin::default()).then(|| file.encode(&identity.origin)),
            File::BeganEmpty => marker(identity.began_empty),
            File::LogId => identity.log_id.map(|id| format!("{id:016x}").into_bytes()),
            File::DirectoryIds => identity.directory_ids.as_ref().map(|value| file.encode(value)),
            File::LostEntries => marker(distrust.has_lost_entries),
            File::Outdated => distrust.outdated.as_ref().map(|outdated| match outdated {
                Outdated::OldImage => Vec::new(),
                Outdated::OtherCluster(reason) => reason.clone().into_bytes(),
            }),
            File::DiffersFromMajority => marker(distrust.differs_from_majority),
            File::Removed => distrust.removed.map(|value| file.encode(&value)),
            File::RepairInProgress => operations.running_repair.as_ref().map(|value| file.encode(value)),
            File::Repair => operations.idle_repair.as_ref().map(|value| file.encode(value)),
            File::RaiseRevision => operations.raise.map(|value| file.encode(&value)),
            File::Forced => operations.forced_at.as_ref().map(|value| file.encode(value)),
            File::RestoreHeld => operations.held_restore.as_ref().map(|value| file.encode(value)),
            File::MetEtcd => marker(peers.has_met_etcd),
            File::Standbys => peers.standbys.as_ref().map(|value| file.encode(value)),
            File::CompetingReplica => peers.competing_replica.as_ref().map(|value| file.encode(value)),
            File::SecretIsDemanded => marker(deployment.requires_signatures),
            File::DbHardLink => marker(deployment.has_db_hard_link),
            File::NamedBySettings => marker(deployment.is_named_by_settings),
            File::NamedByRestore => marker(deployment.is_named_by_restore),
            File::RejoinToken => deployment.rejoin_token.as_ref().map(|value| file.encode(value)),
            File::AllowConversion => marker(deployment.allows_conversion),
            File::RevisionTimes | File::ReplicaCurrentAt => None,
        }
    }

    fn is_unreadable(&self, file: StateFile) -> bool {
        self.unreadable.iter().any(|unreadable| unreadable.file == file)
    }
}

/// The subset of the facts in `FACTS` that an operator can set or clear by hand. Messages name its file with
/// [`DataDir::path_of`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fact {
    /// [`Distrust::outdated`].
    Outdated,
    /// [`Identity::log_id`].
    LogId,
    /// [`Operations::forced_at`].
    Forced,
    /// [`Operations::held_restore`].
    HeldRestore,
    /// [`Deployment::allows_conversion`].
    AllowsConversion,
}

impl DataDir {
    /// Reads the state. A missing directory has the default one.
    ///
    /// # Errors
    /// A directory cannot be listed, so that no fact is known.
    pub fn state(&self) -> Result<MemberState, Error> {
        let listing =
            Listing { root: self.list(&self.root)?, member: self.list(&self.member)?, ..Listing::default() };
        Ok(Reader { listing: &listing, read: &|file| self.read(file), dir: self, unreadable: Vec::new() }
            .state())
    }

    /// Changes the state durably, and returns the result of `change`.
    ///
    /// Only the files of the changed facts are written, so threads that change different facts need no lock.
    /// Each file changes atomically, but a crash can occur between two files. New facts are written before
    /// old ones are removed, and the file `replica` changes last, so that a start repeats an interrupted
    /// change of role.
    ///
    /// Creating a marker needs no disk block, so it usually works on a full disk.
    ///
    /// # Errors
    /// The disk has failed, or the change would overwrite a role or an identity that cannot be read.
    pub fn update<T>(&self, change: impl FnOnce(&mut MemberState) -> T) -> Result<T, Error> {
        let old = self.state()?;
        let mut new = old.clone();
        let result = change(&mut new);
        let has_changed = |file: &StateFile| {
            new.contents(*file) != old.contents(*file)
                || old.is_unreadable(*file) && !new.is_unreadable(*file)
        };
        let mut changes =
            Vec::from_iter(FACTS.iter().copied().filter(has_changed).map(|file| (file, new.contents(file))));
        let is_overwritten = |file: &&Unreadable| file.is_inaccessible() && has_changed(&file.file);
        if let Some(Unreadable { file, error, .. }) = old.unreadable.iter().find(is_overwritten) {
            return Err(Error::Io("change", self.path(*file), std::io::Error::other(error.clone())));
        }
        // Writes come before removals, and the file `replica` comes last.
        changes.sort_by_key(|(file, contents)| {
            ((*file == StateFile::Replica) != planted::is("role-changes-first"), contents.is_none())
        });
        for (file, contents) in changes {
            match contents {
                Some(bytes) if bytes.is_empty() && !self.exists(&self.path(file))? => {
                    self.create_marker(file)?
                }
                Some(bytes) => self.replace_file(&self.path(file), &bytes, true)?,
                None => self.remove_file(&self.path(file))?,
            }
        }
        Ok(result)
    }

    /// Replaces the state by the one that `construct` makes of it, as at a change of role. See
    /// [`DataDir::update`].
    ///
    /// # Errors
    /// The disk has failed.
    pub fn replace_state(&self, construct: impl FnOnce(MemberState) -> MemberState) -> Result<(), Error> {
        self.update(|state| *state = construct(std::mem::take(state)))
    }

    /// The path of the file that has this fact.
    pub fn path_of(&self, fact: Fact) -> PathBuf {
        self.path(match fact {
            Fact::Outdated => StateFile::Outdated,
            Fact::LogId => StateFile::LogId,
            Fact::Forced => StateFile::Forced,
            Fact::HeldRestore => StateFile::RestoreHeld,
            Fact::AllowsConversion => StateFile::AllowConversion,
        })
    }

    /// Writes a small file to `member/snap`, atomically and durably. A crash may leave a temporary file that
    /// ends in `.new`.
    pub fn write_beside_snapshots(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.replace_file(&self.snapshots().join(name), bytes, true)
    }

    pub(crate) fn path(&self, file: StateFile) -> PathBuf {
        if file.is_beside_member() { &self.root } else { &self.member }.join(file.name())
    }

    /// The contents of a file; none if it does not exist.
    pub(super) fn read(&self, file: StateFile) -> Result<Option<Vec<u8>>, Error> {
        let path = self.path(file);
        found(self.fs.read(&path)).map_err(|error| match platform::is_data_lost(&error) {
            true => Error::Damaged(path),
            false => Error::Io("read", path, error),
        })
    }

    /// Reads [`Identity::log_id`] without reading any other file.
    pub(crate) fn log_id(&self) -> Result<Option<u64>, Error> {
        let damaged = || Error::Damaged(self.path(StateFile::LogId));
        self.read(StateFile::LogId)?.map(|bytes| parse_log_id(&bytes).ok_or_else(damaged)).transpose()
    }

    fn create_marker(&self, file: StateFile) -> Result<(), Error> {
        let path = self.path(file);
        self.fs.create(&path).and_then(|marker| marker.sync_data()).map_err(Error::io("create", &path))?;
        self.sync_parent(&path)
    }

    pub(super) fn replace_file(&self, path: &Path, bytes: &[u8], is_synced: bool) -> Result<(), Error> {
        let new = path.with_extension("new");
        let write = || {
            // A crash may have left the temporary file.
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
