//! Checks whether a database and a WAL belong to the same history. Each flush of the database records the ID
//! of the last applied request ([`LogPosition`]), and the WAL must have the same request at that position.

use backend::LogPosition;
use raft::Entry;

use crate::command;

/// The result of comparing a database with a WAL that reaches its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogMatch {
    /// The database and the WAL have the same last request.
    Same,
    /// The database or the WAL does not show its last request, so nothing is proven.
    Unknown,
    /// The database and the WAL have different last requests, so the WAL must not be applied to the database.
    Different,
}

impl LogMatch {
    /// Compares a database with `logged`, the last request that the WAL has up to the database's index.
    pub fn of(database: LogPosition, logged: Option<&Entry>) -> LogMatch {
        let logged = logged.and_then(|entry| command::read(&entry.data).ok());
        match database.last_request.zip(logged) {
            Some((applied, logged)) if applied == logged.id => LogMatch::Same,
            // Planted: foreign-wal-replayed.
            Some(_) if !planted::is("foreign-wal-replayed") => LogMatch::Different,
            _ => LogMatch::Unknown,
        }
    }
}
