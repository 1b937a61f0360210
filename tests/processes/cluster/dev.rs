//! Three members of `cairn dev`, whose lease clock a test advances.
//!
//! They always run Cairn, and have an election timeout of one second. Real time passes too, so leases need
//! TTLs of many minutes.

use std::time::Duration;

use anyhow::{Context as _, Result};
use cairntest::{Cluster, Member};
use etcd_client::Client;
use tests::{TIMEOUT, connect};

pub(crate) struct Dev(Cluster);

impl Dev {
    pub(crate) fn start() -> Result<Self> {
        Ok(Self(Cluster::start_binary(tests::binary(), 3)?))
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        self.0.endpoints()
    }

    /// The leader, then the two other members.
    pub(crate) fn members(&self) -> Result<[Member; 3]> {
        // This control waits for a leader.
        let mut status = self.0.heal()?;
        status.members.sort_by_key(|member| Some(&member.name) != status.leader.as_ref());
        status.members.try_into().ok().context("three members")
    }

    /// Advances the lease clock. The keys of expired leases are deleted when this returns.
    pub(crate) fn advance(&self, seconds: i64) -> Result<()> {
        Ok(self.0.advance(Duration::from_secs(seconds.try_into()?)).map(drop)?)
    }

    /// Kills a member, and waits until the others have a leader.
    pub(crate) fn kill(&self, member: &Member) -> Result<()> {
        Ok(self.0.kill(&member.name).map(drop)?)
    }

    /// Restarts the killed member.
    pub(crate) fn restart(&self) -> Result<()> {
        Ok(self.0.restart().map(drop)?)
    }
}

/// A client of one member.
pub(crate) async fn client_of(member: &Member) -> Result<Client> {
    connect(std::slice::from_ref(&member.endpoint), TIMEOUT).await
}
