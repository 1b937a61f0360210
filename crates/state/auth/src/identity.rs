//! The user of a long-lived call, such as a watch or the wait for a lock.

use std::fmt;
use std::sync::Arc;

use api::key_range::KeyRange;
use bytes::Bytes;

use crate::range::{self, Ranges};

/// The user who opened a long-lived call. The identity stays valid when the user's token expires, and becomes
/// invalid when the password changes.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    /// The user's name; empty if there was none.
    pub(crate) user: String,
    /// The hash of the password for which the token was issued; `None` if a client certificate identified the
    /// user.
    pub(crate) password: Option<Bytes>,
}

/// Omits the password's hash.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({:?})", self.user)
    }
}

impl Identity {
    /// The user's name; empty if there was none.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Whether there is no user.
    pub fn is_anonymous(&self) -> bool {
        self.user.is_empty()
    }
}

/// The keys that a user may read, as of one auth revision.
#[derive(Clone, Debug)]
pub enum Readable {
    /// All keys: authentication is off, or the user has the role `root`.
    All,
    /// The keys that the user's roles permit together, with one set per role.
    Some(Arc<[Arc<Ranges>]>),
    /// No keys: there is no such user any more, or the password has changed.
    None,
}

impl Readable {
    /// Whether all keys of a request may be read, given by a key and a range end.
    pub fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        match self {
            Self::All => true,
            // The range may be covered by several roles together.
            Self::Some(roles) => range::cover(roles.iter().map(Arc::as_ref), key, range_end),
            Self::None => false,
        }
    }

    /// Like [`Readable::covers`], for a [`KeyRange`].
    pub fn covers_range(&self, range: &KeyRange) -> bool {
        match range {
            KeyRange::Key(key) => self.covers(key, &[]),
            KeyRange::Range { start, end } => self.covers(start, end),
            KeyRange::From(start) => self.covers(start, &[0]),
            KeyRange::Empty => true,
        }
    }

    /// Whether the readable keys are unchanged since `before`. The sets are compared by pointer, so the
    /// result may be false for equal sets after a Raft snapshot has replaced the roles.
    pub fn is_same(&self, before: &Readable) -> bool {
        match (self, before) {
            (Self::All, Self::All) | (Self::None, Self::None) => true,
            (Self::Some(now), Self::Some(before)) => {
                now.iter().map(Arc::as_ptr).eq(before.iter().map(Arc::as_ptr))
            }
            _ => false,
        }
    }
}
