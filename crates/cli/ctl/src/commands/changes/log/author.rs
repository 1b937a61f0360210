//! `log --author`. The command filters, and not the member, because some authors arrive from replicas after the entries.

use api::cairnpb::{Author, LogEntry};

use crate::base::command::Call;
use crate::base::sheet;

/// The bytes of a user's name that a member remembers.
const NAME_BYTES: usize = 64;

/// Selects the entries of one user or address, and counts those that it cannot judge.
pub(super) struct AuthorFilter {
    /// Empty if all entries are wanted.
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
            self.unknown += usize::from(!entry.lease_expired);
            return false;
        };
        let is_cut_name = user.len() == NAME_BYTES && self.wanted.starts_with(user);
        *user == self.wanted || *address == self.wanted || is_cut_name
    }

    /// Reports the entries since the last call that were left out although they may be the author's.
    pub(super) fn warn(&mut self) {
        if self.unknown > 0 {
            let changes = sheet::count(std::mem::take(&mut self.unknown), "change", "changes");
            eprintln!("Not listed: {changes} with an unknown author. To see them, leave out --author.");
        }
    }
}
