//! The workloads of a run. Each is a kind of client with its own kind of history.

/// A kind of client, with its directory of histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Workload {
    Registers,
    Appends,
    Locks,
    Elections,
    Watches,
    Set,
    Leases,
    Kubernetes,
    Transactions,
}

impl Workload {
    /// All workloads.
    pub const ALL: [Self; 9] = [
        Self::Registers,
        Self::Appends,
        Self::Locks,
        Self::Elections,
        Self::Watches,
        Self::Set,
        Self::Leases,
        Self::Kubernetes,
        Self::Transactions,
    ];

    /// The workload's name in `--workloads`, which is also the name of its directory.
    pub fn name(self) -> &'static str {
        match self {
            Self::Registers => "registers",
            Self::Appends => "appends",
            Self::Locks => "locks",
            Self::Elections => "elections",
            Self::Watches => "watches",
            Self::Set => "set",
            Self::Leases => "leases",
            Self::Kubernetes => "kubernetes",
            Self::Transactions => "transactions",
        }
    }

    /// The minimum number of successful writes, and also of successful reads. With fewer, a run without a
    /// violation is undecided.
    pub(crate) fn minimum(self) -> u64 {
        match self {
            // These clients mostly wait for each other, or for a lease.
            Self::Locks | Self::Elections | Self::Leases => 5,
            _ => 30,
        }
    }

    /// Whether the workload's histories have watches and revisions.
    pub fn has_watches(self) -> bool {
        matches!(self, Self::Watches | Self::Kubernetes)
    }
}
