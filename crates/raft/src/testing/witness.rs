//! Copies a member's files whenever the member reports a write as durable, and compares what a restart would
//! find there with what the member has promised. A [`Promise`] here is the term, vote and log that were
//! reported as durable, not a message that Raft holds back.

use crate::log::Log;
use crate::raft::Raft;
use crate::types::{Entry, HardState, Index, PersistId, Term};
use std::fmt::{self, Write as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The observer that a [`Raft`] calls at each durable write while the simulator runs it.
#[derive(Debug)]
pub(crate) struct Witness {
    directory: PathBuf,
    images: Vec<CrashImage>,
    /// The number of messages that Raft has returned for sending since the last call of [`Witness::take`].
    sent: usize,
}

/// The files of a member at the time when it reports a write as durable.
#[derive(Debug)]
pub(crate) struct CrashImage {
    pub(crate) files: Files,
    /// The number of messages that had been sent by then.
    pub(crate) sent: usize,
    pub(crate) promise: Promise,
}

/// What must be found after a restart.
#[derive(Debug)]
pub(crate) struct Promise {
    write: PersistId,
    hard_state: HardState,
    /// The index and the term of the last durable entry.
    last: (Index, Term),
    /// The entries that the log had in memory. Only those up to `last` are promised.
    entries: Vec<Entry>,
    /// True if no other write is under way, so that a restart must find no entries after `last`.
    is_only_write: bool,
}

impl Witness {
    pub(crate) fn new(directory: PathBuf) -> Witness {
        Witness { directory, images: Vec::new(), sent: 0 }
    }

    pub(crate) fn sent(&mut self, messages: usize) {
        self.sent += messages;
    }

    pub(crate) fn persisted(&mut self, write: PersistId, log: &Log) {
        let stable = log.stable();
        let promise = Promise {
            write,
            hard_state: log.writes.durable(),
            last: (stable, log.term(stable).unwrap_or_default()),
            entries: log.slice(log.begin().next(), usize::MAX),
            // Despite its name, `last_synced` is the last pending write that still needs a sync.
            is_only_write: log.writes.last_synced().is_none(),
        };
        let files = Files::read(&self.directory).unwrap_or_default();
        self.images.push(CrashImage { files, sent: self.sent, promise });
    }

    pub(crate) fn take(&mut self) -> Vec<CrashImage> {
        self.sent = 0;
        std::mem::take(&mut self.images)
    }
}

impl Promise {
    /// Describes what `restarted` lacks of this promise, if anything.
    pub(crate) fn broken(&self, restarted: &Raft) -> Option<String> {
        let found = restarted.hard_state();
        let (index, term) = self.last;
        let log = &restarted.state.log;
        let keeps_vote = found.term > self.hard_state.term
            || found.term == self.hard_state.term
                && (self.hard_state.vote.is_none() || found.vote == self.hard_state.vote);
        let differs = |entry: &&Entry| {
            entry.index <= index && entry.index > log.begin() && !log.matches(entry.index, entry.term)
        };
        let mut what = String::new();
        if !keeps_vote {
            let HardState { term, vote, .. } = found;
            let _ = write!(what, "term {term}, vote {}", Vote(vote));
        } else if log.last() < index {
            let _ = write!(what, "a log that ends at entry {}", log.last());
        } else if let Some(entry) = self.entries.iter().find(differs) {
            let _ = write!(what, "another entry {}", entry.index);
        } else if self.is_only_write && log.last() > index {
            let _ = write!(what, "entries {} to {}, which were replaced", index.next(), log.last());
        } else {
            return None;
        }
        let HardState { term: own, vote, .. } = self.hard_state;
        Some(format!(
            "it had promised: term {own}, vote {}, a log that ends at entry {index} of term {term}; a restart finds {what}",
            Vote(vote)
        ))
    }

    /// The write after which the promise was made.
    pub(crate) fn write(&self) -> PersistId {
        self.write
    }
}

struct Vote(Option<crate::NodeId>);

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(id) => write!(f, "for {id}"),
            None => f.write_str("for nobody"),
        }
    }
}

/// All files below a directory.
#[derive(Debug, Default)]
pub(crate) struct Files(Vec<(PathBuf, Vec<u8>)>);

impl Files {
    pub(crate) fn read(directory: &Path) -> io::Result<Files> {
        let mut files = Vec::new();
        let mut directories = vec![PathBuf::new()];
        while let Some(below) = directories.pop() {
            for found in fs::read_dir(directory.join(&below))? {
                let found = found?;
                let path = below.join(found.file_name());
                match found.file_type()?.is_dir() {
                    true => directories.push(path),
                    false => files.push((path, fs::read(found.path())?)),
                }
            }
        }
        Ok(Files(files))
    }

    /// Makes these files the only ones below `directory`.
    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        if directory.exists() {
            fs::remove_dir_all(directory)?;
        }
        fs::create_dir_all(directory)?;
        for (path, bytes) in &self.0 {
            let path = directory.join(path);
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(path, bytes)?;
        }
        Ok(())
    }
}
