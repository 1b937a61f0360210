//! Remembers valid signatures, since a client presents the same token with each request, and the same
//! certificate on each connection.
//!
//! A signature that is valid once is valid for ever. The cache knows nothing of expiry and revocation, so the
//! caller checks those each time.

use std::collections::BTreeSet;
use std::fmt;

use parking_lot::Mutex;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use crate::{Algorithm, PublicKey};

/// The maximum number of remembered signatures, which occupy less than a megabyte. The cache is cleared when
/// it is full.
const CAPACITY: usize = 16_384;

/// The SHA-256 of a key, an algorithm, a message and its signature.
type Fingerprint = [u8; SHA256_OUTPUT_LEN];

/// A cache of valid signatures, so that each is verified only once.
#[derive(Default)]
pub struct VerifiedSignatures(Mutex<BTreeSet<Fingerprint>>);

impl fmt::Debug for VerifiedSignatures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VerifiedSignatures({})", self.0.lock().len())
    }
}

impl VerifiedSignatures {
    /// Whether `signature` is a valid signature of `message` by `key`. Calls [`PublicKey::has_signed`] unless
    /// the signature is cached.
    pub fn has_signed(
        &self,
        key: &PublicKey,
        algorithm: Algorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let scheme = match algorithm {
            Algorithm::RsaPkcs1(hash) => [0, hash as u8],
            Algorithm::RsaPss(hash) => [1, hash as u8],
            Algorithm::Ecdsa(hash) => [2, hash as u8],
            Algorithm::Ed25519 => [3, 0],
        };
        let fingerprint = fingerprint(&[&[key.kind as u8], &key.bytes, &scheme, message, signature]);
        self.check(fingerprint, || key.has_signed(algorithm, message, signature))
    }

    fn check(&self, fingerprint: Fingerprint, verify: impl FnOnce() -> bool) -> bool {
        if self.0.lock().contains(&fingerprint) {
            return true;
        }
        if !verify() {
            return false;
        }
        let mut known = self.0.lock();
        if known.len() == CAPACITY {
            known.clear();
        }
        known.insert(fingerprint);
        true
    }
}

/// Hashes the parts, each prefixed with its length, so that no byte can move from one part to the next.
fn fingerprint(parts: &[&[u8]]) -> Fingerprint {
    let mut digest = Context::new(&SHA256);
    for part in parts {
        digest.update(&part.len().to_le_bytes());
        digest.update(part);
    }
    digest.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_signatures_are_remembered_up_to_a_limit() {
        let verified = VerifiedSignatures::default();
        for number in 0..3 * CAPACITY {
            let one = fingerprint(&[&number.to_le_bytes()]);
            assert!(!verified.check(one, || false) && !verified.check(one, || false));
            assert!(verified.check(one, || true));
            assert!(verified.check(one, || unreachable!("signature {number} is verified again")));
            assert!(verified.0.lock().len() <= CAPACITY);
        }
    }
}
