//! One file that holds what a member must not forget: the last snapshot, term and vote, and the log behind
//! the snapshot. What raft returns to be written is appended, and the file is rewritten, shorter, after each
//! snapshot.
//!
//! ```text
//! frame   length (4 bytes), checksum (4 bytes), parts    written and synced as one
//! part    kind (1 byte), length (4 bytes), bytes         as raft::codec has them
//! ```

use raft::{Entry, HardState, Persist, Snapshot};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

const SNAPSHOT: u8 = 1;
const HARD_STATE: u8 = 2;
const ENTRY: u8 = 3;

/// The contents of the file.
#[derive(Clone, Default)]
pub struct Contents {
    pub snapshot: Option<Snapshot>,
    pub hard_state: HardState,
    pub entries: Vec<Entry>,
}

pub struct Disk {
    path: PathBuf,
    file: File,
    pub contents: Contents,
}

impl Contents {
    fn take_snapshot(&mut self, snapshot: Snapshot) {
        self.entries.retain(|entry| entry.index > snapshot.meta.index);
        self.snapshot = Some(snapshot);
    }

    /// An entry replaces the one with its index and all after that.
    fn take_entry(&mut self, entry: Entry) {
        let behind = self.entries.iter().rposition(|earlier| earlier.index < entry.index);
        self.entries.truncate(behind.map_or(0, |last| last + 1));
        self.entries.push(entry);
    }
}

impl Disk {
    /// Opens the file of a member; `None` if the member has never run.
    pub fn open(directory: &Path) -> io::Result<Option<Disk>> {
        let path = directory.join("state");
        if !path.exists() {
            return Ok(None);
        }
        let bytes = fs::read(&path)?;
        let (contents, end) = read(&bytes)?;
        let file = File::options().append(true).open(&path)?;
        // Nothing was acknowledged that depends on a frame which a crash has cut short.
        file.set_len(end as u64)?;
        file.sync_all()?;
        Ok(Some(Disk { path, file, contents }))
    }

    /// Creates the file, or replaces it. After a crash there is either the old one or the new one.
    pub fn create(directory: &Path, contents: Contents) -> io::Result<Disk> {
        fs::create_dir_all(directory)?;
        let path = directory.join("state");
        let temporary = directory.join("state.new");
        let mut parts = Vec::new();
        if let Some(snapshot) = &contents.snapshot {
            put(&mut parts, SNAPSHOT, &snapshot.encode());
        }
        put(&mut parts, HARD_STATE, &contents.hard_state.encode());
        for entry in &contents.entries {
            put(&mut parts, ENTRY, &entry.encode());
        }
        let mut file = File::create(&temporary)?;
        file.write_all(&frame(&parts))?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(directory)?.sync_all()?;
        Ok(Disk { path, file, contents })
    }

    /// Writes a `Persist`, which is durable when this returns.
    pub fn write(&mut self, persist: &Persist) -> io::Result<()> {
        let mut parts = Vec::new();
        if let Some(snapshot) = &persist.snapshot {
            put(&mut parts, SNAPSHOT, &snapshot.encode());
            // It replaces the whole log.
            self.contents.entries.clear();
            self.contents.take_snapshot(snapshot.clone());
        }
        for entry in &persist.entries {
            put(&mut parts, ENTRY, &entry.encode());
            self.contents.take_entry(entry.clone());
        }
        if let Some(hard_state) = &persist.hard_state {
            put(&mut parts, HARD_STATE, &hard_state.encode());
            self.contents.hard_state = *hard_state;
        }
        self.file.write_all(&frame(&parts))?;
        self.file.sync_data()
    }

    /// Drops the log up to a snapshot of this member's own state machine.
    pub fn compact(&mut self, snapshot: Snapshot) -> io::Result<()> {
        let mut contents = std::mem::take(&mut self.contents);
        contents.take_snapshot(snapshot);
        let directory = self.path.parent().unwrap_or(Path::new("."));
        *self = Disk::create(directory, contents)?;
        Ok(())
    }
}

fn put(parts: &mut Vec<u8>, kind: u8, bytes: &[u8]) {
    parts.push(kind);
    parts.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    parts.extend_from_slice(bytes);
}

fn frame(parts: &[u8]) -> Vec<u8> {
    let length = parts.len() as u32;
    let checksum = crc32c::crc32c(parts);
    [&length.to_le_bytes()[..], &checksum.to_le_bytes(), parts].concat()
}

/// Reads all frames, and returns where the last complete one ends.
fn read(bytes: &[u8]) -> io::Result<(Contents, usize)> {
    let damaged = |what| {
        io::Error::new(io::ErrorKind::InvalidData, format!("the state of this member is damaged: {what}"))
    };
    let mut contents = Contents::default();
    let mut rest = bytes;
    while let Some((length, behind)) = number(rest)
        && let Some((checksum, behind)) = number(behind)
        && let Some((mut parts, behind)) = behind.split_at_checked(length as usize)
    {
        if crc32c::crc32c(parts) != checksum {
            if behind.is_empty() {
                break;
            }
            return Err(damaged("a checksum is wrong"));
        }
        while let Some((kind, behind)) = parts.split_first() {
            let (length, behind) = number(behind).ok_or(damaged("a part has no length"))?;
            let (part, behind) = behind.split_at_checked(length as usize).ok_or(damaged("a part is cut"))?;
            match *kind {
                SNAPSHOT => {
                    let snapshot = Snapshot::decode(part).map_err(|_| damaged("a snapshot"))?;
                    contents.entries.clear();
                    contents.take_snapshot(snapshot);
                }
                HARD_STATE => {
                    contents.hard_state = HardState::decode(part).map_err(|_| damaged("a state"))?
                }
                ENTRY => contents.take_entry(Entry::decode(part).map_err(|_| damaged("an entry"))?),
                _ => return Err(damaged("a part of an unknown kind")),
            }
            parts = behind;
        }
        rest = behind;
    }
    Ok((contents, bytes.len() - rest.len()))
}

fn number(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u32::from_le_bytes(*number), rest))
}
