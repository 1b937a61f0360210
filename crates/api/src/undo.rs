//! What `cairn undo` and the `Log` RPC, which describes its commands, must compute alike.

/// Whether a key with this lease holds or waits for a lock or an election. The lock service and etcd's client libraries name such
/// a key `NAME/LEASE`, with the lease in hexadecimal.
pub fn is_lock(key: &[u8], lease: i64) -> bool {
    lease != 0 && key.ends_with(lock_suffix(lease).as_bytes())
}

/// What follows the name of a lock in the key of the session with this lease.
pub fn lock_suffix(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("/{sign}{:x}", lease.unsigned_abs())
}

/// The checksum of the keys that differ between two revisions. It tells clusters apart that have the same ID but another history,
/// as clusters with default settings and restored copies do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlanSum(pub u32);

impl PlanSum {
    /// Adds a key with its `mod_revision` at the later revision, or 0 if it does not exist there. The order does not matter.
    pub fn add(&mut self, key: &[u8], mod_revision: i64) {
        // FNV-1a. Printed commands contain the result, so it must stay the same in later releases.
        let bytes = key.iter().copied().chain(mod_revision.to_le_bytes());
        let hash =
            bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        self.0 = self.0.wrapping_add(hash);
    }
}
