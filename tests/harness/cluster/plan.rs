//! The settings of a cluster.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use testkit::Distance;

/// The election timeout of a [`Plan`]. No stall of a busy machine should last as long.
const LONG_ELECTIONS: &str = "--election-timeout=10000";

/// The default of both systems. The last of a repeated flag counts.
pub(super) const QUICK_ELECTIONS: &str = "--election-timeout=1000";

/// The server that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    /// The binary under test.
    Cairn,
    /// Real etcd of the version that clusters are made of ([`crate::cluster_etcd_directory`]).
    Etcd,
    /// Real etcd of the version that Cairn is compared with ([`crate::etcd_directory`]): the same or a later
    /// one.
    LaterEtcd,
}

impl System {
    /// Etcd if `CAIRN_TEST_SYSTEM` says so, otherwise Cairn.
    pub fn under_test() -> Self {
        match std::env::var("CAIRN_TEST_SYSTEM").as_deref() {
            Ok("etcd") => System::Etcd,
            _ => System::Cairn,
        }
    }

    /// The executable.
    ///
    /// # Errors
    /// If it cannot be found or built.
    pub fn binary(self) -> Result<PathBuf> {
        match self {
            System::Cairn => Ok(std::env::var_os("CAIRN_CLUSTER_BIN")
                .map_or_else(|| crate::binary().to_owned(), PathBuf::from)),
            System::Etcd => {
                Ok(crate::cluster_etcd_directory().context("CAIRN_ETCD_BIN_DIR is not set")?.join("etcd"))
            }
            System::LaterEtcd => {
                Ok(crate::etcd_directory().context("CAIRN_ETCD_BIN_DIR is not set")?.join("etcd"))
            }
        }
    }
}

/// The certificates of members, for each other and for clients at a second port.
#[derive(Clone, Debug)]
pub enum Security {
    /// `ca.crt`, `member.crt` and `member.key` in this directory; clients need a certificate.
    Files(PathBuf),
    /// Each member makes its own.
    Made,
}

/// The settings of a cluster.
///
/// The election timeout is ten seconds, so the leader changes only if the test changes it: by
/// [`Cluster::make_leader`](super::Cluster::make_leader), or by stopping or killing it, which members of
/// Cairn notice at once. A member of Cairn that has not had a leader since its start campaigns after one or
/// two seconds. The election timeout also makes the shortest lease 15 s, and the timeout of requests 25 s.
#[derive(Clone, Debug)]
pub struct Plan {
    /// One for each member.
    pub systems: Vec<System>,
    /// Flags for every member, after the usual ones.
    pub flags: Vec<String>,
    /// Environment variables for every member.
    pub environment: Vec<(String, String)>,
    /// The distance between the members, if their links can be set
    /// ([`Cluster::links`](super::Cluster::links)).
    pub links: Option<Distance>,
    /// The certificates, if there is TLS.
    pub security: Option<Security>,
}

impl Plan {
    /// Members of the system under test.
    pub fn of(size: usize) -> Self {
        Self {
            systems: vec![System::under_test(); size],
            flags: vec![LONG_ELECTIONS.to_owned()],
            environment: vec![("CAIRN_TEST_FIRST_ELECTION_TICKS".to_owned(), "10".to_owned())],
            links: None,
            security: None,
        }
    }

    /// Adds flags for all members.
    pub fn flags(mut self, flags: &[&str]) -> Self {
        self.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
        self
    }

    /// With links that can be set.
    pub fn links(mut self) -> Self {
        self.links = Some(Distance::default());
        self
    }

    /// With TLS, by the files in this directory.
    pub fn security(mut self, directory: PathBuf) -> Self {
        self.security = Some(Security::Files(directory));
        self
    }

    /// With TLS, by certificates that members make for themselves.
    pub fn auto_tls(mut self) -> Self {
        self.security = Some(Security::Made);
        self
    }

    /// With an election timeout of one second, for a test that waits for it to pass. Any stall can then cause
    /// an election, so the test must not rely on who leads, and must [`retry`](crate::support::retry) its
    /// requests.
    pub fn quick_elections(self) -> Self {
        self.flags(&[QUICK_ELECTIONS])
    }

    /// With WAL segments of 100 kB in members of Cairn, for a test that fills segments.
    pub fn small_segments(mut self) -> Self {
        self.environment.push(("CAIRN_TEST_WAL_SEGMENT_BYTES".to_owned(), "100000".to_owned()));
        self
    }
}
