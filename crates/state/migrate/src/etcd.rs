//! Reads the files of a stopped etcd member, and writes etcd's `.snap` files.
//!
//! etcd commits its database every 100 ms, and syncs its log at once. After a crash the last acknowledged
//! writes are in the log alone.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};

use api::{raftpb, snappb};
use apply::{Membership, StoredMembers};
use datadir::DataDir;
use prost::Message as _;
use raft::{ConfState, Entry, HardState, Index, NodeId, Snapshot, SnapshotMeta, Term};
use wal::{Guard, LogReader, Wal};

use crate::error::Error;
use crate::log;
use crate::v2_keys::KeySet;

/// The size of the parts in which the log is read.
const PART: usize = 4 << 20;

/// What to do about damaged files.
const HELP: &str = "Nothing has been changed. Remove this member with `etcdctl member remove`, and add it \
                    again with an empty data directory. If it is the only member, restore a backup with \
                    `cairn snapshot restore`";

/// A stopped etcd member. Everything except the database is in memory. etcd cannot start until this is
/// dropped.
pub(crate) struct EtcdMember {
    /// The path of the database.
    pub(crate) database: PathBuf,
    /// The index and term of the last entry in the database.
    pub(crate) at: (Index, Term),
    /// The members after that entry.
    pub(crate) members: Membership,
    /// The cluster version, if there is one.
    pub(crate) version: Option<String>,
    /// The metadata of the log.
    pub(crate) metadata: Vec<u8>,
    /// Term, vote and commit index.
    pub(crate) hard_state: HardState,
    /// The entries after the last one in the database.
    pub(crate) entries: Vec<Entry>,
    /// The last entries that are already applied to the database. They stay in the log for followers that are
    /// a little behind.
    pub(crate) recent: RecentEntries,
    /// The keys of the v2 API after all entries.
    pub(crate) v2_keys: KeySet,
    /// The locks on the database and on the WAL.
    _held: (Box<dyn Guard>, Wal),
}

impl EtcdMember {
    /// Reads a member that runs with this `--max-learners`.
    ///
    /// # Errors
    /// The member is running, damaged or incomplete. Nothing has changed.
    pub(crate) fn read(dirs: &DataDir, max_learners: usize) -> Result<EtcdMember, Error> {
        let mut database = dirs.etcd_database();
        let lock = lock(dirs, &database)?;
        let mut info = DatabaseInfo::read(dirs, &database)?;
        let (wal, recovered) = log::read(dirs, Index(info.index))?;
        // A snapshot from the leader, which etcd would install at its next start.
        if let Some(meta) = &recovered.install {
            database = dirs.snapshots().join(apply::snapshot::file_name(meta.index));
            info = DatabaseInfo::read(dirs, &database)?;
            if info.index != meta.index.0 {
                let why = format!(
                    "this snapshot is at index {}, but the WAL expects index {}. {HELP}",
                    info.index, meta.index
                );
                return Err(Error::refused(&database, why));
            }
        }
        let index = Index(info.index);
        let reader = wal.reader();
        let stored = StoredMembers::read(&info.members, &info.removed, info.conf_state.as_deref())?
            .with_limit(max_learners);
        let (members, mut v2_keys, recent) = replay(dirs, &reader, index, &stored)?;
        // The replayed member list is checked against the one in the database.
        let members = members.confirmed(&stored).map_err(|difference| {
            let why = format!(
                "the member list in etcd's data directory cannot be determined: {difference}. Nothing has \
                 been changed. Start etcd on the directory once more with --snapshot-count=1, so that it \
                 records its members. Wait until it serves, stop it with SIGTERM, and retry"
            );
            Error::refused(dirs.root(), why)
        })?;
        recovered.entries.iter().for_each(|entry| v2_keys.follow(entry));
        // The database has the term of its last entry only from etcd 3.5 on. Otherwise the term comes from
        // the WAL, or from the replay.
        let logged = reader.read(index, index, 0)?.map(|(term, _)| term);
        let replayed = recent.as_ref().map(RecentEntries::last_term);
        let term = (info.term > 0).then_some(Term(info.term)).or(logged).or(replayed);
        let Some(term) = term else {
            let why = format!(
                "the database is at Raft index {index}, but neither the database nor the WAL records the \
                 term of that entry. {HELP}"
            );
            return Err(Error::refused(&database, why));
        };
        let mut etcd = EtcdMember {
            at: (index, term),
            // Up to etcd 3.4 only the log has the version.
            version: info.version.or_else(|| members.version().map(str::to_owned)),
            recent: recent.unwrap_or_else(|| RecentEntries::after(index, term)),
            members,
            v2_keys,
            metadata: recovered.metadata,
            // The commit index on disk may be older than the database.
            hard_state: HardState { commit: recovered.hard_state.commit.max(index), ..recovered.hard_state },
            entries: recovered.entries,
            _held: (lock, wal),
            database,
        };
        etcd.correct_entries(dirs.wal(), &stored, max_learners)?;
        Ok(etcd)
    }

    /// Checks that Cairn can apply all entries after the database's last one, and replaces the configuration
    /// changes that etcd would reject. This is decided now, because by the time Cairn applies those changes,
    /// there may be no etcd member left that it could ask for their outcome.
    fn correct_entries(
        &mut self,
        wal_dir: &Path,
        stored: &StoredMembers,
        max_learners: usize,
    ) -> Result<(), Error> {
        let mut members = self.members.clone();
        for entry in &mut self.entries {
            members.admits(entry).map_err(|what| {
                let why = format!(
                    "Cairn cannot apply entry {} of etcd's WAL, which is {what}. Nothing has been changed. \
                     Start etcd on the data directory once more, so that it applies the entry. Then stop it \
                     with SIGTERM, and retry",
                    entry.index
                );
                Error::refused(wal_dir, why)
            })?;
            // `predict` applies a configuration change as etcd would, and returns a replacement if etcd would
            // reject it.
            if let Some(corrected) = members.predict(entry, stored, max_learners)? {
                *entry = corrected;
            }
        }
        Ok(())
    }
}

/// Locks a database file in the same way as bbolt.
pub(crate) fn lock(dirs: &DataDir, database: &Path) -> Result<Box<dyn Guard>, Error> {
    dirs.file_system().lock_file(database).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::InUse(database.to_owned()),
        _ => Error::Io("open", database.to_owned(), error),
    })
}

/// True if `snap/db` is the database of an etcd that has never applied an entry, for example because it could
/// not start.
pub fn is_unused(dirs: &DataDir) -> bool {
    DatabaseInfo::read(dirs, &dirs.etcd_database()).is_ok_and(|info| info.is_unused())
}

/// True if `snap/db` is a database or a snapshot of etcd.
pub fn is_etcds(dirs: &DataDir) -> bool {
    DatabaseInfo::read(dirs, &dirs.etcd_database()).is_ok()
}

/// The metadata in etcd's database.
#[derive(Default)]
pub(crate) struct DatabaseInfo {
    pub(crate) index: u64,
    /// The term of the entry `index`, or 0 up to etcd 3.4.
    term: u64,
    /// The cluster version, or None up to etcd 3.4.
    version: Option<String>,
    /// Raft's encoded configuration, or None up to etcd 3.4.
    conf_state: Option<Vec<u8>>,
    members: BTreeMap<Vec<u8>, Vec<u8>>,
    removed: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl DatabaseInfo {
    pub(crate) fn is_unused(&self) -> bool {
        self.index == 0 && self.members.is_empty()
    }

    /// Reads a file on the file system of `dirs`.
    pub(crate) fn read(dirs: &DataDir, path: &Path) -> Result<DatabaseInfo, Error> {
        let damaged = |error: bolt::Error| match error {
            bolt::Error::Io(error) => Error::Io("read", path.to_owned(), error),
            error => damaged(path, &error),
        };
        let file = dirs.file_system().open_to_read(path).map_err(Error::io("open", path))?;
        let mut reader = bolt::Reader::open(file).map_err(damaged)?;
        let mut info = DatabaseInfo::default();
        reader
            .for_each(b"meta", |key, value| {
                let number = || value.try_into().map(u64::from_be_bytes).unwrap_or_default();
                match key {
                    b"consistent_index" => info.index = number(),
                    b"term" => info.term = number(),
                    b"confState" => info.conf_state = Some(value.to_vec()),
                    _ => {}
                }
                Ok(())
            })
            .map_err(damaged)?;
        reader
            .for_each(b"cluster", |key, value| {
                if key == b"clusterVersion" {
                    info.version = String::from_utf8(value.to_vec()).ok();
                }
                Ok(())
            })
            .map_err(damaged)?;
        for (bucket, rows) in [(&b"members"[..], &mut info.members), (b"members_removed", &mut info.removed)]
        {
            reader
                .for_each(bucket, |key, value| {
                    rows.insert(key.to_vec(), value.to_vec());
                    Ok(())
                })
                .map_err(damaged)?;
        }
        Ok(info)
    }
}

/// The error for a damaged database.
pub(crate) fn damaged(path: &Path, error: &dyn std::fmt::Display) -> Error {
    Error::refused(path, format!("{error}. {HELP}"))
}

/// The end of the log up to some entry.
pub(crate) struct RecentEntries {
    /// The index and term of the entry before the first one.
    pub(crate) after: (Index, Term),
    pub(crate) entries: VecDeque<Entry>,
    bytes: usize,
}

impl RecentEntries {
    /// The most entries that are kept, as in etcd.
    const ENTRIES: usize = 5_000;
    /// The most bytes of entries that are kept.
    const BYTES: usize = 32 << 20;

    fn after(index: Index, term: Term) -> RecentEntries {
        RecentEntries { after: (index, term), entries: VecDeque::new(), bytes: 0 }
    }

    fn push(&mut self, entry: Entry, is_undecided: bool) {
        // A configuration change is *undecided* if etcd may have rejected it for its limit of learners. Such
        // a change, or a v2 request, is dropped with all entries before it, so that a follower that needs it
        // gets a snapshot instead. The follower may run a release that stops at a v2 request, or find no etcd
        // member to query about the outcome of the change.
        if is_undecided || apply::is_v2(&entry) {
            *self = RecentEntries::after(entry.index, entry.term);
            return;
        }
        self.bytes += entry.size();
        self.entries.push_back(entry);
        while self.entries.len() > RecentEntries::ENTRIES || self.bytes > RecentEntries::BYTES {
            let Some(first) = self.entries.pop_front() else { return };
            self.bytes -= first.size();
            self.after = (first.index, first.term);
        }
    }

    fn last_term(&self) -> Term {
        self.entries.back().map_or(self.after.1, |entry| entry.term)
    }
}

/// Replays the log from etcd's newest `.snap` file up to the entry `at`. Returns the members and the v2 keys
/// after that entry, and the last entries up to it. Those entries are `None` if the log begins too late for a
/// replay.
fn replay(
    dirs: &DataDir,
    log: &LogReader,
    at: Index,
    stored: &StoredMembers,
) -> Result<(Membership, KeySet, Option<RecentEntries>), Error> {
    let (meta, mut members, mut v2_keys) = newest_snapshot(dirs, at)?.unwrap_or_default();
    let mut done = meta.index;
    let mut recent = RecentEntries::after(meta.index, meta.term);
    while done < at {
        let Some((_, entries)) = log.read(done, at, PART)?.filter(|(_, entries)| !entries.is_empty()) else {
            // The log begins after `done`, so no `.snap` file reaches its start. That happens only with etcd
            // 3.6 and later, whose database has all members.
            return Ok((stored.membership(), v2_keys, None));
        };
        for entry in entries {
            // A change is undecided if etcd may have rejected it for its limit of learners.
            let is_undecided = members.follow(&entry, stored)?;
            v2_keys.follow(&entry);
            done = entry.index;
            recent.push(entry, is_undecided);
        }
    }
    Ok((members, v2_keys, Some(recent)))
}

/// The newest valid snapshot up to the entry `at`.
fn newest_snapshot(dirs: &DataDir, at: Index) -> Result<Option<(SnapshotMeta, Membership, KeySet)>, Error> {
    let index_of = |name: &str| u64::from_str_radix(name.strip_suffix(".snap")?.split_once('-')?.1, 16).ok();
    let names = dirs.list(&dirs.snapshots())?.into_iter();
    let mut names = Vec::from_iter(names.filter_map(|name| Some((index_of(&name)?, name))));
    names.retain(|(index, _)| *index <= at.0);
    names.sort();
    Ok(names.iter().rev().find_map(|(_, name)| {
        let snapshot = read_snapshot(&dirs.file_system().read(&dirs.snapshots().join(name)).ok()?)?;
        Some((
            snapshot.meta.clone(),
            Membership::of_snapshot(&snapshot)?,
            KeySet::of_snapshot(&snapshot.data),
        ))
    }))
}

/// Parses etcd's `.snap` file: index, term and configuration of a state, and the members in v2 form.
fn read_snapshot(bytes: &[u8]) -> Option<Snapshot> {
    let frame = snappb::Snapshot::decode(bytes).ok()?;
    let data = frame.data.as_deref()?;
    if crc32c::crc32c(data) != frame.crc? {
        return None;
    }
    let snapshot = raftpb::Snapshot::decode(data).ok()?;
    let meta = snapshot.metadata?;
    let conf = meta.conf_state.unwrap_or_default();
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    let conf_state = ConfState {
        voters: ids(&conf.voters),
        learners: ids(&conf.learners),
        voters_outgoing: ids(&conf.voters_outgoing),
        learners_next: ids(&conf.learners_next),
        auto_leave: conf.auto_leave.unwrap_or_default(),
    };
    let meta = SnapshotMeta { conf_state, index: Index(meta.index?), term: Term(meta.term?) };
    Some(Snapshot { meta, data: snapshot.data.unwrap_or_default().as_ref().into() })
}

/// The name and the contents of a `.snap` file.
pub(crate) fn write_snapshot(snapshot: &Snapshot) -> (String, Vec<u8>) {
    let Snapshot { meta, data } = snapshot;
    let ids = |ids: &[NodeId]| ids.iter().map(|node| node.0).collect();
    let conf_state = raftpb::ConfState {
        voters: ids(&meta.conf_state.voters),
        learners: ids(&meta.conf_state.learners),
        voters_outgoing: ids(&meta.conf_state.voters_outgoing),
        learners_next: ids(&meta.conf_state.learners_next),
        auto_leave: Some(meta.conf_state.auto_leave),
    };
    let metadata = raftpb::SnapshotMetadata {
        conf_state: Some(conf_state),
        index: Some(meta.index.0),
        term: Some(meta.term.0),
    };
    let snapshot = raftpb::Snapshot { data: Some(data.to_vec().into()), metadata: Some(metadata) };
    let data = snapshot.encode_to_vec();
    let frame = snappb::Snapshot { crc: Some(crc32c::crc32c(&data)), data: Some(data.into()) };
    (format!("{:016x}-{:016x}.snap", meta.term.0, meta.index.0), frame.encode_to_vec())
}
