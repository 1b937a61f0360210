//! Replicas. Each has an index as members do, and the same faults apply to it.

use anyhow::Result;

use super::{Cluster, Plan, System};

impl Cluster {
    /// As [`Cluster::start`], with the cluster secret that replicas need.
    ///
    /// # Errors
    /// Those of [`Cluster::start`].
    pub async fn start_with_secret(plan: Plan) -> Result<Self> {
        let mut cluster = Self::prepare(plan)?;
        let file = cluster.directory().join("secret");
        std::fs::write(&file, "the-secret-of-this-cluster")?;
        cluster.flags.push(format!("--cluster-secret-file={}", file.display()));
        cluster.indexes().try_for_each(|index| cluster.start_member(index))?;
        cluster.ready().await?;
        Ok(cluster)
    }

    /// Prepares a replica of these members or replicas, and returns its index.
    ///
    /// # Errors
    /// When there are no ports or directories to be had.
    pub fn expect_replica(&mut self, sources: &[usize]) -> Result<usize> {
        let index = self.new_member(System::Cairn, "new")?;
        self.members[index].initial_cluster =
            format!("{}={}", self.members[index].name, self.members[index].advertised());
        self.set_sources(index, sources);
        Ok(index)
    }

    /// Starts a replica, and waits until it is current. Returns its index.
    ///
    /// # Errors
    /// If it does not become current in time.
    pub async fn add_replica(&mut self, sources: &[usize]) -> Result<usize> {
        let index = self.expect_replica(sources)?;
        self.restart(index).await.map(|()| index)
    }

    /// Sets `--replica-of` for the next start; without sources, the flag is left out.
    pub fn set_sources(&mut self, index: usize, sources: &[usize]) {
        let urls: Vec<String> = sources.iter().map(|source| self.advertised_peer(*source)).collect();
        self.set_source_urls(index, &urls);
    }

    /// The same, by peer URLs.
    pub fn set_source_urls(&mut self, index: usize, urls: &[String]) {
        self.members[index].sources = urls.join(",");
    }
}
