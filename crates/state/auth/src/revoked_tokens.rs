//! Signed tokens that were revoked before their expiry.
//!
//! Members do not store signed tokens, but a token contains the auth revision at which it was issued. So each
//! member remembers the revision from which a user's tokens are valid: that of the last password change or
//! deletion of the user. After a restart or a snapshot a member has not seen those changes, so it treats all
//! older tokens as revoked. Members can therefore disagree on whether a token is revoked. That is safe,
//! because a revocation only decides who may begin a call at one member, and never what an entry of the log
//! does.

use std::collections::BTreeMap;

use crate::caller::Caller;

/// The auth revisions from which signed tokens are valid: `all` for every user, and a later one for some
/// `users`.
#[derive(Debug, Default)]
pub(crate) struct RevokedTokens {
    all: u64,
    users: BTreeMap<String, u64>,
}

impl RevokedTokens {
    /// Revokes all tokens that were issued before `revision`.
    pub(crate) fn all_before(revision: u64) -> Self {
        Self { all: revision, users: BTreeMap::new() }
    }

    /// Revokes a user's tokens that were issued before `revision`.
    pub(crate) fn revoke_user(&mut self, user: &str, revision: u64) {
        self.users.insert(user.to_owned(), revision);
    }

    /// Whether the token of this caller is revoked.
    pub(crate) fn is_revoked(&self, caller: &Caller) -> bool {
        let since = self.users.get(&caller.user).copied().unwrap_or(0).max(self.all);
        caller.revision < since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_revoked_per_user_or_all_at_once() {
        let of = |user: &str, revision| Caller { user: user.to_owned(), revision };
        let mut revoked_tokens = RevokedTokens::all_before(5);
        assert!(revoked_tokens.is_revoked(&of("ann", 4)) && !revoked_tokens.is_revoked(&of("ann", 5)));
        revoked_tokens.revoke_user("ann", 8);
        assert!(revoked_tokens.is_revoked(&of("ann", 7)) && !revoked_tokens.is_revoked(&of("ann", 8)));
        assert!(!revoked_tokens.is_revoked(&of("bob", 7)), "another user's password has not changed");
        revoked_tokens = RevokedTokens::all_before(9);
        assert!(revoked_tokens.is_revoked(&of("bob", 8)) && !revoked_tokens.is_revoked(&of("ann", 9)));
    }
}
