//! Signed tokens that have ended before their time.
//!
//! Members do not store signed tokens, but a token has the auth revision at which it was issued. So each member remembers
//! since which revision a user's tokens count: since the last change of the password, or since the user exists. A member
//! that has restarted or taken a snapshot knows no such changes, and every token from before counts as ended there. This
//! therefore decides who may begin a call at one member, and never what an entry of the log does.

use std::collections::BTreeMap;

use crate::caller::Caller;

/// The auth revisions since which signed tokens count.
#[derive(Debug, Default)]
pub(crate) struct Ended {
    all: u64,
    users: BTreeMap<String, u64>,
}

impl Ended {
    /// All tokens from before `revision` have ended.
    pub(crate) fn all_before(revision: u64) -> Self {
        Self { all: revision, users: BTreeMap::new() }
    }

    /// A user's tokens from before `revision` have ended.
    pub(crate) fn end(&mut self, user: &str, revision: u64) {
        self.users.insert(user.to_owned(), revision);
    }

    /// Whether the token of this caller has ended.
    pub(crate) fn has(&self, caller: &Caller) -> bool {
        let since = self.users.get(&caller.user).copied().unwrap_or(0).max(self.all);
        caller.revision < since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_end_with_their_users_password_or_with_all_others() {
        let of = |user: &str, revision| Caller { user: user.to_owned(), revision };
        let mut ended = Ended::all_before(5);
        assert!(ended.has(&of("ann", 4)) && !ended.has(&of("ann", 5)));
        ended.end("ann", 8);
        assert!(ended.has(&of("ann", 7)) && !ended.has(&of("ann", 8)));
        assert!(!ended.has(&of("bob", 7)), "another user's password has not changed");
        ended = Ended::all_before(9);
        assert!(ended.has(&of("bob", 8)) && !ended.has(&of("ann", 9)));
    }
}
