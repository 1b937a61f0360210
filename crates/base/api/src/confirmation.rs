//! Metadata of `Maintenance/Status`, with which a command checks an endpoint in one call.
//!
//! If a request has [`HEADER`], the member first runs a read round. Its response has that header only if a quorum has confirmed
//! that the member is up to date, and the member has found no damage in its data. etcd ignores it.

use std::fmt;

/// The name of the metadata, in both directions.
pub const HEADER: &str = "cairn-confirmation";

/// The value of [`HEADER`] in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmation {
    /// The random number of the leader's process, or 0 if it is unknown. No two clusters share it, even if they have the same ID.
    pub leader_process: u64,
    /// Whether the caller may use the RPCs that need the role root.
    pub is_root: bool,
}

impl Confirmation {
    /// Reads the value. Later releases may append words.
    pub fn parse(text: &str) -> Option<Confirmation> {
        let mut words = text.split(' ');
        let leader_process = u64::from_str_radix(words.next()?, 16).ok()?;
        Some(Confirmation { leader_process, is_root: words.next()?.parse().ok()? })
    }
}

impl fmt::Display for Confirmation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x} {}", self.leader_process, self.is_root)
    }
}
