//! Adding and removing members, and choosing the leader.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use etcd_client::{Client, MemberAddOptions};

use super::plan::QUICK_ELECTIONS;
use super::{Cluster, System};
use crate::support::get;
use crate::wait::wait_for;

impl Cluster {
    /// Transfers the leadership to a member, and waits until all running members follow it.
    ///
    /// # Errors
    /// If it does not become the leader.
    pub async fn make_leader(&mut self, index: usize) -> Result<()> {
        let id = self.id(index);
        // A transfer is given up after an election timeout, and another member may lead by then.
        for _ in 0..10 {
            let leader = self.leader().await?;
            if leader == index {
                return Ok(());
            }
            let _ = self.client(&[leader]).await?.move_leader(id).await;
        }
        bail!("member {index} never leads: {}", self.log_tails())
    }

    /// Restarts a follower with an election timeout of one second, so that it soon misses a silent leader.
    /// The other members keep their timeout, and ignore its campaigns while they have a leader.
    ///
    /// # Errors
    /// If it does not run, or does not find the others again.
    pub async fn make_impatient(&mut self, follower: usize) -> Result<()> {
        self.kill(follower)?;
        self.flags.push(QUICK_ELECTIONS.to_owned());
        let restarted = self.restart(follower).await;
        self.flags.pop();
        restarted
    }

    /// Adds a member, as a voter or a learner, and prepares its start. Returns its index.
    ///
    /// # Errors
    /// If the cluster refuses it.
    pub async fn add(&mut self, system: System, learner: bool) -> Result<usize> {
        let through = self.running();
        // etcd cannot join before the first leader has set the cluster's version.
        let has_version = |&index: &usize| {
            get(self.members[index].client.number(), "/version")
                .is_ok_and(|response| !response.body.contains("not_decided"))
        };
        wait_for("the cluster has a version", async || through.iter().any(has_version).then_some(())).await?;
        let index = self.new_member(system, "existing")?;
        let advertised = self.members[index].advertised();
        let options = MemberAddOptions::new();
        let options = if learner { options.with_is_learner() } else { options };
        let added = self
            .accepted(&through, async |client| {
                client.member_add([advertised.clone()], Some(options.clone())).await
            })
            .await;
        let added = match added {
            Ok(added) => added,
            Err(error) => {
                self.members.truncate(index);
                return Err(error);
            }
        };
        self.know(index, added.member().context("a member was added")?.id());
        // A member that was never started has no name yet, and only itself needs one.
        let named = added.member_list().iter().map(|member| {
            let of = |id| self.index(id).map(|index| self.members[index].name.clone());
            (of(member.id()).unwrap_or_else(|| member.name().to_owned()), member.peer_urls().to_vec())
        });
        let founders =
            named.flat_map(|(name, urls)| urls.into_iter().map(move |url| format!("{name}={url}")));
        self.members[index].initial_cluster = founders.collect::<Vec<_>>().join(",");
        Ok(index)
    }

    /// Prepares the start of a member that the test adds to the cluster. Returns its index.
    ///
    /// # Errors
    /// When there are no ports or directories to be had.
    pub fn expect(&mut self, system: System) -> Result<usize> {
        self.new_member(system, "existing")
    }

    /// Sets the other members for a member that joins, in the format of `--initial-cluster`.
    pub fn set_joining(&mut self, index: usize, others: String) {
        let member = &mut self.members[index];
        (member.initial_cluster, member.state, member.id) = (others, "existing", None);
    }

    /// Gives a stopped member another peer port, as on another machine. Returns its new peer URL.
    ///
    /// # Errors
    /// When there is no port to be had.
    pub fn change_peer_port(&mut self, index: usize) -> Result<String> {
        self.members[index].settings.peer = testkit::Port::reserve()?;
        Ok(self.members[index].advertised())
    }

    /// Sets the ports of a stopped member, for stored data that names them.
    pub fn set_ports(&mut self, index: usize, client: testkit::Port, peer: testkit::Port) {
        let settings = &mut self.members[index].settings;
        settings.client = client;
        settings.peer = peer;
    }

    /// Changes the `--data-dir` of a stopped member. No file is moved.
    pub fn set_data_directory(&mut self, index: usize, directory: &Path) {
        self.members[index].settings.directory = directory.to_owned();
    }

    /// Restores the data directory of a member from a backup, with the tool of its system.
    ///
    /// # Errors
    /// The output of the tool, if it fails.
    pub fn restore(&self, index: usize, backup: &Path, flags: &[&str]) -> Result<()> {
        let member = &self.members[index];
        let program = match member.system {
            System::Cairn => member.system.binary()?,
            System::Etcd | System::LaterEtcd => member.system.binary()?.with_file_name("etcdutl"),
        };
        let backup = backup.display().to_string();
        self.restore_by(index, Command::new(program).args(["snapshot", "restore", &backup]).args(flags))
            .map(drop)
    }

    /// Restores the data directory of a member by a command that takes the flags of `snapshot restore`.
    /// Returns what it prints to standard error.
    ///
    /// # Errors
    /// The output of the command, if it fails.
    pub fn restore_by(&self, index: usize, command: &mut Command) -> Result<String> {
        let member = &self.members[index];
        let output = command
            .arg("--data-dir")
            .arg(&member.directory)
            .args(["--name", &member.name, "--initial-cluster", &member.initial_cluster])
            .args(["--initial-cluster-token", &self.token])
            .args(["--initial-advertise-peer-urls", &member.advertised()])
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stderr)?)
    }

    /// Removes a member through another one. Its process is not touched.
    ///
    /// # Errors
    /// If the cluster refuses.
    pub async fn remove(&mut self, index: usize) -> Result<()> {
        let through: Vec<usize> = self.running().into_iter().filter(|other| *other != index).collect();
        let id = self.id(index);
        self.accepted(&through, async |client| client.member_remove(id).await).await.map(drop)
    }

    /// Requests a change of the members until all have been connected for long enough (five seconds in etcd).
    /// Any other refusal is an error.
    async fn accepted<T>(
        &mut self,
        through: &[usize],
        mut ask: impl AsyncFnMut(&mut Client) -> Result<T, etcd_client::Error>,
    ) -> Result<T> {
        // A leader drops a change until it has applied what it had at its election, and the change before;
        // etcd then never answers. A read at the leader waits for both.
        let running = self.running();
        let leader = self.leader_of(&running).await?;
        self.client(&[leader]).await?.get("any", None).await.with_context(|| self.log_tails())?;
        // Replicas refuse changes of the members.
        let members = through.iter().copied().filter(|index| self.members[*index].sources.is_empty());
        let mut client = self.client(&members.collect::<Vec<_>>()).await?;
        wait_for("the members are connected for long enough", async || match ask(&mut client).await {
            Err(etcd_client::Error::GRpcStatus(status)) if status.message().contains("unhealthy cluster") => {
                None
            }
            answer => Some(answer),
        })
        .await?
        .with_context(|| self.log_tails())
    }
}
