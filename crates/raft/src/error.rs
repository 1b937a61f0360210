//! The reasons why a member refuses to start.

use crate::config::Config;
use crate::membership::MembershipError;
use crate::types::{Entry, Index, NodeId, Term};
use std::fmt;

/// The reason why a member cannot start with its settings and its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The membership configuration is invalid.
    Membership(MembershipError),
    /// A setting in [`Config`] is invalid: the member ID, a timer or a limit.
    Config(&'static str),
    /// The membership configuration has members although no entry is applied. Members are added by entries,
    /// so it must be empty at index 0.
    VotersAtZero,
    /// The indexes of the log's entries are not consecutive.
    Gap {
        /// The index that was expected.
        index: Index,
        /// The index that was found.
        found: Index,
    },
    /// An entry has a lower term than the one before it.
    TermsFall {
        /// The index of that entry.
        index: Index,
    },
    /// The log ends before the last entry that is known to be committed or applied: the disk was lost or
    /// rolled back.
    LogTooShort {
        /// The last index of the log.
        last: Index,
        /// The index that it should contain.
        needed: Index,
    },
    /// Entries are missing between the applied index and the first entry of the log.
    Missing {
        /// The index before the first entry of the log.
        begin: Index,
        /// The applied index.
        applied: Index,
    },
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Membership(MembershipError::NoVoters) => write!(
                f,
                "the configuration has no voter, although entries are applied: start with the configuration at the \
                 applied index, which `raft::Stored::restore_at` takes"
            ),
            Error::Membership(error) => write!(f, "invalid membership configuration: {error}"),
            Error::Config(what) => write!(f, "invalid settings: {what}"),
            Error::VotersAtZero => write!(
                f,
                "the configuration at index 0 has members, with whom this one could elect itself: start a member that \
                 joins with an empty configuration, since the leader tells it the present one, and the founders of a \
                 cluster with an empty configuration and the entries that `raft::bootstrap` returns"
            ),
            Error::Gap { index: Index(1), found } => write!(
                f,
                "the Raft log starts at entry {found} instead of 1: either the first entries, which list the \
                 initial members, were never written, or the snapshot that replaced them is missing"
            ),
            Error::Gap { index, found } => {
                write!(f, "the Raft log has a gap: expected entry {index}, but found entry {found}")
            }
            Error::TermsFall { index } => write!(
                f,
                "the term decreases at entry {index} of the Raft log: a write has replaced the entries from \
                 there on, but the old entries are still on disk"
            ),
            Error::LogTooShort { last, needed } => write!(
                f,
                "the Raft log ends at entry {last}, but entry {needed} is known to be committed: the data of \
                 this member was lost or rolled back; remove the member and add it again"
            ),
            Error::Missing { begin, applied } => write!(
                f,
                "the Raft log begins after entry {begin}, but entries are applied only up to {applied}: the \
                 entries in between are missing"
            ),
        }
    }
}

impl std::error::Error for Error {}

impl From<MembershipError> for Error {
    fn from(error: MembershipError) -> Error {
        Error::Membership(error)
    }
}

pub(crate) fn check_config(config: &Config) -> Result<(), Error> {
    let wrong = |what| Err(Error::Config(what));
    match config {
        Config { id: NodeId(0), .. } => wrong("the member ID must not be 0"),
        Config { heartbeat_ticks: 0, .. } => wrong("the heartbeat interval must be at least one tick"),
        c if c.election_ticks <= c.heartbeat_ticks => {
            wrong("the election timeout must be longer than the heartbeat interval")
        }
        c if c.limits.window_messages == 0 || c.limits.window_bytes == 0 => {
            wrong("`window_messages` and `window_bytes` must be positive")
        }
        c if c.limits.applying_bytes == 0 => wrong("`applying_bytes` must be positive"),
        _ => Ok(()),
    }
}

/// Checks that `entries` have no gaps and that their terms never decrease. `begin` and `begin_term` belong to
/// the entry before the first. Returns the log's last index and term.
pub(crate) fn check_log(entries: &[Entry], begin: Index, begin_term: Term) -> Result<(Index, Term), Error> {
    let mut last = begin;
    let mut last_term = begin_term;
    for entry in entries {
        if entry.index != last.next() {
            return Err(Error::Gap { index: last.next(), found: entry.index });
        }
        if entry.term < last_term {
            return Err(Error::TermsFall { index: entry.index });
        }
        (last, last_term) = (entry.index, entry.term);
    }
    Ok((last, last_term))
}
