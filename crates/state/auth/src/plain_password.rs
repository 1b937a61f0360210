//! The passwords that etcd up to 3.4 writes into the log without hashing them.
//!
//! Each of etcd's members hashes such a password with its own random salt. Here the salt is derived from the
//! entry, so that all members of Cairn store the same hash.

use api::raw_text;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::digest::{SHA256, digest};

/// The bcrypt cost, which is etcd's default. `--bcrypt-cost` is ignored, because a flag must not decide what
/// an entry writes.
const COST: u32 = 10;

/// Moves a plain `password` into `hashed`, in the form that etcd 3.5 and later log. The salt is derived from
/// `entry`, two numbers that identify the log entry.
pub fn hash_plain_password(password: &mut String, hashed: &mut String, entry: [u64; 2]) {
    if password.is_empty() || !hashed.is_empty() {
        return;
    }
    let mut salt = [0; 16];
    salt.copy_from_slice(&digest(&SHA256, entry.map(u64::to_be_bytes).as_flattened()).as_ref()[..16]);
    // As in etcd 3.4, bcrypt ignores everything after the password's 72nd byte.
    // `unescape` restores the original bytes of a password that is not UTF-8.
    let hash = bcrypt::hash_with_salt(raw_text::unescape(&std::mem::take(password)), COST, salt);
    let hash = hash.expect("the cost is valid").format_for_version(bcrypt::Version::TwoA);
    *hashed = BASE64_STANDARD.encode(hash);
}
