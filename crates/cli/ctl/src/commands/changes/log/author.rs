//! `log --author`. The filter runs in the command and not in the member, because the command fetches some
//! authors from replicas only after it has received the entries.

use api::cairnpb::{Author, LogEntry};

use crate::base::command::Call;
use crate::base::human;

/// A member remembers only this many bytes of a user's name.
const NAME_BYTES: usize = 64;

/// Selects the entries of one user or address, and counts the entries whose author is unknown.
pub(super) struct AuthorFilter {
    /// The user or address to select. Empty if all entries are wanted.
    wanted: String,
    unknown: usize,
}

impl AuthorFilter {
    pub(super) fn of(call: &Call) -> Self {
        AuthorFilter { wanted: call.flags.text("author").to_owned(), unknown: 0 }
    }

    pub(super) fn is_set(&self) -> bool {
        !self.wanted.is_empty()
    }

    pub(super) fn passes(&mut self, entry: &LogEntry) -> bool {
        if !self.is_set() {
            return true;
        }
        let Some(Author { user, address, .. }) = &entry.author else {
            // The expiry of a lease never has an author, so such an entry is not counted as unknown.
            self.unknown += usize::from(!entry.lease_expired);
            return false;
        };
        let is_cut_name = user.len() == NAME_BYTES && self.wanted.starts_with(user);
        *user == self.wanted || *address == self.wanted || is_cut_name
    }

    /// Warns of the entries with an unknown author that were left out since the last call, because they may
    /// be the wanted author's.
    pub(super) fn warn(&mut self) {
        if self.unknown > 0 {
            let changes = human::count(std::mem::take(&mut self.unknown), "change", "changes");
            eprintln!("Not listed: {changes} with an unknown author. To see them, leave out --author.");
        }
    }
}
