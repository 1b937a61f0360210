//! Remembers which password has matched a hash, so that clients that reconnect together need bcrypt once for
//! each user.
//!
//! Only an HMAC of the password is kept, in memory, with a random key. The HMAC is filed under the bcrypt
//! hash that it has matched. A new password, or a new user of the same name, has another hash, so a stale
//! HMAC can never log a client in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use ring::hmac;
use ring::rand::SystemRandom;

/// The verified passwords by their hashes: at most one for each user.
#[derive(Default)]
pub(super) struct VerifiedPasswords(Mutex<BTreeMap<String, Arc<Verified>>>);

impl VerifiedPasswords {
    /// The record for a user's bcrypt hash. An empty record is created if there is none.
    pub(super) fn of(&self, hash: &str) -> Arc<Verified> {
        Arc::clone(self.0.lock().entry(hash.to_owned()).or_default())
    }

    /// Keeps only the records of these hashes.
    pub(super) fn retain<'a>(&self, hashes: impl Iterator<Item = &'a [u8]>) {
        let mut records = self.0.lock();
        if !records.is_empty() {
            let hashes: BTreeSet<&[u8]> = hashes.collect();
            records.retain(|hash, _| hashes.contains(hash.as_bytes()));
        }
    }
}

/// The record for one bcrypt hash: the HMAC of the password that has matched the hash, with the HMAC's key.
/// Empty until a password has matched.
#[derive(Default)]
pub(super) struct Verified(OnceLock<(hmac::Key, hmac::Tag)>);

impl Verified {
    /// True if the password has matched before, or if `matches_hash`, which runs bcrypt, returns true. A
    /// password that matches is remembered.
    pub(super) fn check(&self, password: &str, matches_hash: impl FnOnce() -> bool) -> bool {
        if let Some((key, digest)) = self.0.get()
            && hmac::verify(key, password.as_bytes(), digest.as_ref()).is_ok()
        {
            return true;
        }
        let is_right = matches_hash();
        if is_right && let Ok(key) = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()) {
            let digest = hmac::sign(&key, password.as_bytes());
            // Another thread may already have stored a digest of the same password.
            let _ = self.0.set((key, digest));
        }
        is_right
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the password is accepted, and whether it was hashed. Here a password is its own hash.
    fn log_in(verified: &VerifiedPasswords, hash: &str, password: &str) -> (bool, bool) {
        let mut was_hashed = false;
        let is_right = verified.of(hash).check(password, || {
            was_hashed = true;
            password == hash
        });
        (is_right, was_hashed)
    }

    #[test]
    fn the_right_password_is_hashed_once_and_a_wrong_one_every_time() {
        let verified = VerifiedPasswords::default();
        for round in 0..3 {
            assert_eq!(log_in(&verified, "ann", "guess"), (false, true));
            assert_eq!(log_in(&verified, "ann", "ann"), (true, round == 0));
            assert_eq!(log_in(&verified, "bob", "ann"), (false, true));
        }
    }

    #[test]
    fn a_digest_is_dropped_with_its_hash_even_if_a_login_waits() {
        let verified = VerifiedPasswords::default();
        log_in(&verified, "kept", "kept");
        let waiting = verified.of("changed");
        verified.retain([&b"kept"[..]].into_iter());
        assert!(waiting.check("changed", || true));
        assert_eq!(log_in(&verified, "kept", "kept"), (true, false));
        assert_eq!(log_in(&verified, "changed", "changed"), (true, true));
    }
}
