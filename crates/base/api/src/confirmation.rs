//! Metadata of `Maintenance/Status`, with which a command checks an endpoint in one call.
//!
//! If a request has [`HEADER`], the member first runs a ReadIndex round. Its response has that header only if
//! a quorum has confirmed that the member is up to date, and the member has found no damage in its data. etcd
//! ignores the header.

use std::fmt;

/// The name of the metadata, in both directions.
pub const HEADER: &str = "cairn-confirmation";

/// The value of [`HEADER`] in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmation {
    /// The random ID of the leader's process, or 0 if the responding member does not know that ID. The ID
    /// distinguishes two clusters that have the same cluster ID.
    pub leader_process: u64,
    /// Whether the caller may use the RPCs that need the role root.
    pub is_root: bool,
}

impl Confirmation {
    /// Parses the header's value. Further words are ignored, so that later releases can append some.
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
