//! The store and the simple tokens, shared between threads.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use crate::caller::Caller;
use crate::error::Error;
use crate::identity::Identity;
use crate::revoked_tokens::RevokedTokens;
use crate::store::Store;
use crate::token::SimpleTokens;

/// Users, roles and simple tokens; clones share them. Only the applying thread changes the store. No lock is
/// held for longer than one change or query.
#[derive(Clone)]
pub struct Auth(Arc<Inner>);

/// The tokens that a change of the store revokes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revocation<'a> {
    /// No tokens.
    Nothing,
    /// The tokens of this user.
    TokensOf(&'a str),
    /// All tokens.
    AllTokens,
}

struct Inner {
    store: RwLock<Store>,
    tokens: Mutex<SimpleTokens>,
    /// Which signed tokens (JWTs) were revoked before their expiry.
    revoked_tokens: RwLock<RevokedTokens>,
    // `enabled` and `revision` are copies of the store's values, which every request reads without a lock.
    // They are written under the store's lock.
    enabled: AtomicBool,
    revision: AtomicU64,
    /// The number of times that users, roles, or whether authentication is on, have changed since the start.
    changes: AtomicU64,
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Hashes and tokens must not be logged.
        write!(f, "Auth {{ enabled: {}, revision: {} }}", self.is_enabled(), self.revision())
    }
}

impl Auth {
    /// Shares a store. Simple tokens expire if they are unused for `token_ttl`.
    pub fn new(store: Store, token_ttl: Duration) -> Self {
        let enabled = store.is_enabled().into();
        let revision = store.revision().into();
        let tokens = Mutex::new(SimpleTokens::new(token_ttl));
        let revoked_tokens = RwLock::new(RevokedTokens::all_before(store.revision()));
        let changes = AtomicU64::new(0);
        Auth(Arc::new(Inner {
            store: RwLock::new(store),
            tokens,
            revoked_tokens,
            enabled,
            revision,
            changes,
        }))
    }

    /// Whether authentication is on.
    pub fn is_enabled(&self) -> bool {
        self.0.enabled.load(Ordering::Acquire)
    }

    /// The auth revision.
    pub fn revision(&self) -> u64 {
        self.0.revision.load(Ordering::Acquire)
    }

    /// A number that grows with every change of users, roles, or whether authentication is on. While it is
    /// unchanged, the result of an earlier permission check still holds.
    pub fn changes(&self) -> u64 {
        self.0.changes.load(Ordering::Acquire)
    }

    /// Reads the store.
    pub fn read<T>(&self, read: impl FnOnce(&Store) -> T) -> T {
        read(&self.0.store.read())
    }

    /// Changes the store. Only for the applying thread.
    pub fn change<T>(&self, change: impl FnOnce(&mut Store) -> T) -> T {
        self.change_and_revoke(change, |_| Revocation::Nothing)
    }

    /// Changes the store, and atomically revokes tokens. `revocation` gets the result of `change`, and
    /// selects the tokens. Only for the applying thread.
    pub fn change_and_revoke<'a, T>(
        &self,
        change: impl FnOnce(&mut Store) -> T,
        revocation: impl FnOnce(&T) -> Revocation<'a>,
    ) -> T {
        let mut store = self.0.store.write();
        let before = (store.is_enabled(), store.revision());
        let result = change(&mut store);
        match revocation(&result) {
            Revocation::Nothing => {}
            Revocation::TokensOf(user) => {
                self.tokens(|tokens| tokens.forget_user(user));
                self.0.revoked_tokens.write().revoke_user(user, store.revision());
            }
            Revocation::AllTokens => {
                self.tokens(SimpleTokens::clear);
                *self.0.revoked_tokens.write() = RevokedTokens::all_before(store.revision());
            }
        }
        self.0.enabled.store(store.is_enabled(), Ordering::Release);
        self.0.revision.store(store.revision(), Ordering::Release);
        if before != (store.is_enabled(), store.revision()) {
            self.0.changes.fetch_add(1, Ordering::Release);
        }
        result
    }

    /// Replaces the store by that of a snapshot. If the auth revision differs, all tokens are revoked,
    /// because this member has not seen which users have changed, nor which tokens were issued meanwhile.
    pub fn replace(&self, store: Store) {
        let replaced = |old: &mut Store| {
            let is_changed = old.revision() != store.revision();
            *old = store;
            is_changed
        };
        self.change_and_revoke(replaced, |is_changed| {
            if *is_changed { Revocation::AllTokens } else { Revocation::Nothing }
        });
    }

    /// Whether a caller's signed token was revoked before its expiry.
    pub fn is_revoked(&self, caller: &Caller) -> bool {
        self.0.revoked_tokens.read().is_revoked(caller)
    }

    /// Returns the [`Identity`] that a long-lived call keeps: the user's name and password hash. `caller`
    /// authenticates the client by its token, or by its certificate if `by_certificate` is set. It is called
    /// again if the auth revision changes meanwhile.
    ///
    /// # Errors
    /// Those of `caller`.
    pub fn identify(
        &self,
        by_certificate: bool,
        caller: impl Fn() -> Result<Caller, Error>,
    ) -> Result<Identity, Error> {
        loop {
            let revision = self.revision();
            let caller = caller()?;
            if caller.is_anonymous() {
                return Ok(Identity::default());
            }
            // If the auth revision has changed, the token may be revoked and the stored password may be a new
            // one, so the loop retries.
            let identity =
                self.read(|store| (store.revision() == revision).then(|| store.identity(&caller.user)));
            if let Some(Identity { user, password }) = identity {
                // An identity holds the password's hash, and becomes invalid when that changes. A certificate
                // does not depend on the password, so its identity holds none.
                return Ok(Identity { user, password: password.filter(|_| !by_certificate) });
            }
        }
    }

    /// Accesses the simple tokens.
    pub fn tokens<T>(&self, access: impl FnOnce(&mut SimpleTokens) -> T) -> T {
        access(&mut self.0.tokens.lock())
    }

    /// The user of a simple token, with the current auth revision. Authentication must be on.
    pub fn caller_of_token(&self, token: &str, now: Duration) -> Option<Caller> {
        // The revision is read first. If users change in between, the caller gets an old revision and is
        // refused, which is the safe outcome.
        let revision = self.revision();
        let user = self.tokens(|tokens| tokens.user(token, now))?;
        Some(Caller { user, revision })
    }
}
