//! Callers and kinds of access.

/// The user who sent a request, as it is stored in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The user's name; empty without authentication.
    pub user: String,
    /// The auth revision at which the user was identified; 0 without authentication.
    pub revision: u64,
}

impl Caller {
    /// Whether there is no user.
    pub fn is_anonymous(&self) -> bool {
        self.user.is_empty() && self.revision == 0
    }
}

/// The kind of access to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reads a key's value or metadata, or whether it exists.
    Read,
    /// Puts or deletes a key.
    Write,
}
