//! The passwords that etcd up to 3.4 writes into the log without hashing them.
//!
//! Each of etcd's members hashes such a password with a salt of its own. Here the salt follows from the entry, so that all members of Cairn
//! store the same hash.

use api::raw_text;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::digest::{SHA256, digest};

/// etcd's default. A flag must not decide what an entry writes.
const COST: u32 = 10;

/// Replaces a plain password by its hash, in the form of later versions. `entry` has numbers that no other entry has.
pub fn hash_plain_password(password: &mut String, hashed: &mut String, entry: [u64; 2]) {
    if password.is_empty() || !hashed.is_empty() {
        return;
    }
    let mut salt = [0; 16];
    salt.copy_from_slice(&digest(&SHA256, entry.map(u64::to_be_bytes).as_flattened()).as_ref()[..16]);
    // As etcd 3.4 does, it ignores all after the 72nd byte.
    let hash = bcrypt::hash_with_salt(raw_text::unescape(&std::mem::take(password)), COST, salt);
    let hash = hash.expect("the cost is valid").format_for_version(bcrypt::Version::TwoA);
    *hashed = BASE64_STANDARD.encode(hash);
}
