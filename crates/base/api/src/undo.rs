//! Calculations that `cairn undo` and the `Log` RPC must do alike.
//!
//! `cairn undo` reverts the changes of past revisions. `cairn log` lists revisions through the `Log` RPC, and
//! prints an undo command with a checksum ([`PlanSum`]) for each.

/// Whether a key with this lease holds or waits for a lock or an election. The lock service and etcd's client
/// libraries name such a key `NAME/LEASE`, with the lease in hexadecimal.
pub fn is_lock(key: &[u8], lease: i64) -> bool {
    lease != 0 && key.ends_with(lock_suffix(lease).as_bytes())
}

/// The suffix `/LEASE` that follows a lock's name in the key of the session with this lease.
pub fn lock_suffix(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("/{sign}{:x}", lease.unsigned_abs())
}

/// The `Log` RPC reads the previous values of a revision's keys only if the revision changes at most this
/// many keys.
pub const MAX_LOGGED_VALUES: usize = 10_000;

/// A value with its `mod_revision`; none if the key does not exist.
pub type Version<'a> = Option<(&'a [u8], i64)>;

/// The checksum of an undo plan: of the versions that it overwrites, and of those that it restores. It
/// distinguishes clusters that have the same ID but different histories, as clusters with default settings
/// and restored copies do.
///
/// Printed commands contain the result, so it must stay the same in later releases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlanSum {
    keys: usize,
    /// The sum of the hashes of the versions that are overwritten.
    overwritten: u32,
    /// The sum of the hashes of the versions that are restored.
    restored: u32,
}

impl PlanSum {
    /// Adds a key with the version that is overwritten (`overwritten`) and the version that is restored
    /// (`restored`). The order of the keys does not matter.
    pub fn add(&mut self, key: &[u8], overwritten: Version<'_>, restored: Version<'_>) {
        self.keys += 1;
        // The two letters only make a version hash differently as overwritten and as restored. Changing them
        // would change printed checksums.
        self.overwritten = self.overwritten.wrapping_add(hash(b's', key, overwritten));
        self.restored = self.restored.wrapping_add(hash(b'w', key, restored));
    }

    /// The full checksum, of both the overwritten and the restored versions.
    pub fn value(&self) -> u32 {
        self.overwritten.wrapping_add(self.restored)
    }

    /// Whether the plan has more keys than the `Log` RPC reads previous values for. [`PlanSum::logged`] then
    /// leaves out the restored versions.
    pub fn is_large(&self) -> bool {
        self.keys > MAX_LOGGED_VALUES
    }

    /// The checksum in the commands that `cairn log` prints.
    pub fn logged(&self) -> u32 {
        if self.is_large() { self.overwritten } else { self.value() }
    }

    /// Whether a printed checksum is that of this plan.
    pub fn matches(&self, printed: u32) -> bool {
        printed == self.value() || printed == self.logged()
    }
}

/// FNV-1a of a key and its overwritten or restored version, as the letter `side` indicates, with the final
/// mix of MurmurHash3. Without the mix, the sums of these hashes often stay equal when keys swap values.
fn hash(side: u8, key: &[u8], version: Version<'_>) -> u32 {
    let (value, revision) = version.unwrap_or_default();
    let parts: [&[u8]; 5] = [&[side], &(key.len() as u64).to_le_bytes(), key, value, &revision.to_le_bytes()];
    let bytes = parts.into_iter().flatten();
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    let hash = (hash ^ (hash >> 16)).wrapping_mul(0x85eb_ca6b);
    let hash = (hash ^ (hash >> 13)).wrapping_mul(0xc2b2_ae35);
    hash ^ (hash >> 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_that_differ_in_any_value_do_not_match() {
        let versions: [Version<'_>; 4] = [None, Some((b"", 2)), Some((b"x", 2)), Some((b"x", 3))];
        let plan = |number: usize| {
            let mut sum = PlanSum::default();
            let version = |place: usize| versions[(number >> (2 * place)) % 4];
            sum.add(b"a", version(0), version(1));
            sum.add(b"b", version(2), version(3));
            sum
        };
        let plans: Vec<PlanSum> = (0..256).map(plan).collect();
        for (number, printed) in plans.iter().enumerate() {
            assert_eq!(plans.iter().filter(|plan| plan.matches(printed.logged())).count(), 1, "{number}");
        }
    }

    #[test]
    fn the_log_needs_no_old_values_of_a_large_revision() {
        let mut logged = PlanSum::default();
        let mut planned = PlanSum::default();
        for key in 0..=MAX_LOGGED_VALUES {
            assert!(key == 0 || !planned.matches(logged.logged()));
            logged.add(&key.to_le_bytes(), None, None);
            planned.add(&key.to_le_bytes(), None, Some((b"old", 2)));
        }
        assert!(planned.matches(logged.logged()) && !planned.matches(logged.value()));
    }
}
