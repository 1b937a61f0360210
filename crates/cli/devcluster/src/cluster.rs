//! Performs controls, and waits for their effects.
//!
//! A [`Node`] is one member with its ports, and its [`Process`] exists while it is not killed.
//! `process.controls()` gives access to the server's test hooks, and `node.switches` are flags that the
//! server reads.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use embed::Ended;
use futures_util::future::select_all;
use serde::Serialize;
use server::controls::{Controls, Proposed};
use tempfile::TempDir;

use crate::control::{Control, Fault};
use crate::error::Error;
use crate::node::{Node, Port, Process, State};

/// The longest wait for the effect of a control. An idle machine needs milliseconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The interval at which the members' states are polled during such a wait.
const POLL: Duration = Duration::from_millis(1);

/// How long a removed member keeps running, so that it can respond to the request that removed it. etcd uses
/// the same delay.
const REMOVED_DELAY: Duration = Duration::from_secs(1);

/// The cluster's state as JSON. It is printed when the cluster is ready, and is the response to every
/// control.
#[derive(Debug, Serialize)]
pub(crate) struct Status {
    /// The client URLs of all members.
    endpoints: Vec<String>,
    /// A second client URL of each member, which the control `hold` does not stall.
    bypass_endpoints: Vec<String>,
    /// Whether the control `hold` is in effect, which stalls the connections to `endpoints` until the control
    /// `release`.
    held: bool,
    /// The URL of the control port.
    control: String,
    pid: u32,
    data_dir: String,
    /// The name of the running member that leads.
    leader: Option<String>,
    /// The highest revision that any member has reached.
    revision: i64,
    members: Vec<MemberStatus>,
    #[serde(flatten)]
    effect: Option<Effect>,
}

#[derive(Debug, Serialize)]
struct MemberStatus {
    name: String,
    /// In hexadecimal, as etcdctl prints it.
    id: String,
    endpoint: String,
    state: &'static str,
}

/// What a control has done.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Effect {
    /// The names of the members whose state has changed.
    Affected(Vec<String>),
    ExpiredLeases(usize),
    CutWatches(usize),
    CompactRevision(i64),
}

impl Status {
    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a status has only strings as keys")
    }
}

/// The members and their data, which is removed when this is dropped.
pub(crate) struct Cluster {
    /// Declared before `directory`, so that the members stop before it is removed.
    nodes: Vec<Node>,
    directory: TempDir,
    control_url: String,
    /// The highest revision that was seen. It is still reported after the members that had it are killed.
    revision: i64,
}

impl Cluster {
    /// Starts a member for each port, and waits until each of them serves.
    pub(crate) async fn start(client_ports: Vec<Port>, control_url: String) -> Result<Self, Error> {
        let members = client_ports.len();
        let directory = tempfile::Builder::new().prefix("cairn-dev-").tempdir();
        let directory = directory.map_err(Error::io("create a temporary directory in TMPDIR"))?;
        let nodes: Result<Vec<Node>, _> =
            (1..).zip(client_ports).map(|(number, port)| Node::new(format!("m{number}"), port)).collect();
        let nodes = nodes.map_err(Error::io("bind a port"))?;
        let mut cluster = Self { nodes, directory, control_url, revision: 0 };
        for index in 0..members {
            cluster.start_node(index).await?;
        }
        within("the cluster is ready", async {
            if members == 1 {
                return cluster.all_serve().await;
            }
            poll_until(|| cluster.is_connected()).await;
            // The first member campaigns at once, which saves an election timeout.
            cluster.running().take(1).for_each(|(_, process)| process.controls().campaign());
            cluster.settle().await?;
            // The new leader sets the cluster version with a Raft entry, which all members must have applied.
            poll_until(|| cluster.running().all(|(_, up)| up.handle.member().cluster().version.is_some()))
                .await;
            Ok(())
        })
        .await?;
        Ok(cluster)
    }

    /// Starts a member, and waits until it has applied its own log and so knows the member list. The first
    /// start of a single member needs no such wait.
    async fn start_node(&mut self, index: usize) -> Result<(), Error> {
        let initial_cluster: BTreeMap<_, _> =
            self.nodes.iter().map(|node| (node.name.clone(), vec![node.peer_url()])).collect();
        let node = &mut self.nodes[index];
        let is_first_start = node.id == 0;
        let data = self.directory.path().join(&node.name);
        if !is_first_start && !data.join("member").exists() {
            return Err(Error::Conflict(format!(
                "cannot restart {}, since its data directory {} has been deleted; start a new `cairn dev` \
                 cluster",
                node.name,
                data.display()
            )));
        }
        node.start(self.directory.path(), &initial_cluster)?;
        if let Some(process) = node.process.as_ref().filter(|_| initial_cluster.len() > 1 || !is_first_start)
        {
            let member = process.handle.member();
            let committed = member.raft_status().hard_state.commit.0;
            poll_until(|| member.raft().applied() >= committed).await;
        }
        Ok(())
    }

    pub(crate) fn status(&self) -> Status {
        let member = |node: &Node| MemberStatus {
            name: node.name.clone(),
            id: format!("{:x}", node.id),
            endpoint: node.client_url(),
            state: node.state.name(),
        };
        Status {
            endpoints: self.nodes.iter().map(Node::client_url).collect(),
            bypass_endpoints: self.nodes.iter().map(Node::bypass_url).collect(),
            held: self.nodes.iter().any(Node::is_held),
            control: self.control_url.clone(),
            pid: std::process::id(),
            data_dir: self.directory.path().display().to_string(),
            leader: self.leader().map(|(node, _)| node.name.clone()),
            revision: self.revision(),
            members: self.nodes.iter().map(member).collect(),
            effect: None,
        }
    }

    fn revision(&self) -> i64 {
        let up = self.nodes.iter().filter_map(|node| node.process.as_ref());
        up.map(|process| process.handle.member().store().current_revision()).fold(self.revision, i64::max)
    }

    /// Records the highest revision, and which members clients have removed. This precedes each control,
    /// which may kill the only members that know these facts.
    fn observe(&mut self) {
        self.revision = self.revision();
        let removed: Vec<bool> = self.nodes.iter().map(|node| self.is_removed(node.id)).collect();
        for (node, _) in self.nodes.iter_mut().zip(removed).filter(|(_, is_removed)| *is_removed) {
            node.set(State::Removed);
        }
    }

    /// Waits until a member fails or is removed by a client. Returns its index.
    pub(crate) async fn next_ended(&self) -> (usize, Ended) {
        let ended = self.nodes.iter().map(|node| {
            Box::pin(async move {
                let Some(process) = &node.process else { return std::future::pending().await };
                let ended = process.handle.ended().await;
                if matches!(ended, Ended::Removed) {
                    tokio::time::sleep(REMOVED_DELAY).await;
                }
                ended
            })
        });
        let (ended, index, _) = select_all(ended).await;
        (index, ended)
    }

    /// Stops a member that was removed.
    ///
    /// # Errors
    /// The member has ended because it failed, not because it was removed.
    pub(crate) fn retire(&mut self, index: usize, ended: Ended) -> Result<(), Error> {
        let node = &mut self.nodes[index];
        node.set(State::Removed);
        match ended {
            Ended::Removed => Ok(()),
            failed @ Ended::Failed(_) => Err(Error::Ended(node.name.clone(), failed)),
        }
    }

    /// Performs a control, and returns when clients can observe its effect.
    pub(crate) async fn perform(&mut self, control: Control) -> Result<Status, Error> {
        self.observe();
        let effect = within("the control has taken effect", self.apply(control)).await?;
        Ok(Status { effect, ..self.status() })
    }

    async fn apply(&mut self, control: Control) -> Result<Option<Effect>, Error> {
        let effect = match control {
            Control::Status => return Ok(None),
            Control::CutWatches => return Ok(Some(self.cut_watches())),
            Control::Hold => {
                self.nodes.iter_mut().for_each(|node| node.hold(true));
                // A member may already have read a request that creates a watch. Wait for such requests to
                // finish, so that their watches are cut (broken off) too.
                self.settle().await?;
                return Ok(Some(self.cut_watches()));
            }
            Control::Release => {
                self.nodes.iter_mut().for_each(|node| node.hold(false));
                None
            }
            Control::Expire(key) => return self.expire(&key).await.map(Some),
            Control::Inject(fault, member) => Some(self.inject(fault, member.as_deref()).await?),
            Control::Recover(fault, member) => Some(self.recover(fault, member.as_deref()).await?),
            Control::Advance(by) => loop {
                // `advance_leases` moves the leader's clock for leases forward. It returns None without doing
                // so if the leader has just changed, and the loop then tries the new leader.
                let (_, leader) = self.settled_leader().await?;
                if let Some(expired) = leader.run(|controls| controls.advance_leases(by)).await? {
                    break Some(Effect::ExpiredLeases(expired));
                }
            },
            Control::Compact(revision) => Some(self.compact(revision).await?),
            Control::FillQuota => self.set_full(true).await.map(|()| None)?,
            Control::FreeQuota => self.set_full(false).await.map(|()| None)?,
        };
        self.settle().await?;
        Ok(effect)
    }

    fn cut_watches(&self) -> Effect {
        Effect::CutWatches(self.nodes.iter().map(|node| node.switches.cut_watches()).sum())
    }

    async fn expire(&self, key: &str) -> Result<Effect, Error> {
        let (_, leader) = self.settled_leader().await?;
        let lease = match leader.controls().lease_of(key) {
            Some(0) => return Err(Error::Conflict(format!("the key {key:?} has no lease"))),
            Some(lease) => lease,
            None => {
                return Err(Error::Conflict(format!(
                    "the key {key:?} does not exist, and no client holds a lock or an election of that name"
                )));
            }
        };
        accepted(leader.run(|controls| controls.expire(lease)).await)?;
        // The client that holds the lease must not learn of the expiry while a running member still has the
        // lease's keys.
        self.settle().await?;
        // `report_expiry` informs the lease's keep-alive streams without waiting for their next renewal.
        self.nodes.iter().for_each(|node| node.switches.report_expiry(lease));
        Ok(Effect::ExpiredLeases(1))
    }

    async fn inject(&mut self, fault: Fault, member: Option<&str>) -> Result<Effect, Error> {
        let remaining = self.nodes.iter().filter(|node| node.state != State::Removed).count();
        if fault == Fault::Partitioned && remaining == 1 {
            return Err(Error::Conflict(
                "a single member cannot be partitioned; start with --members 3".to_owned(),
            ));
        }
        let index = self.find(member.unwrap_or("leader")).await?;
        let node = &mut self.nodes[index];
        // A paused or partitioned member can still be killed. A pause or a partition needs a member that has
        // no fault yet.
        let is_possible = node.state == State::Running || fault == Fault::Killed && node.process.is_some();
        if !is_possible {
            return Err(Error::Conflict(format!("{} is already {}", node.name, node.state.name())));
        }
        node.set(State::Faulty(fault));
        Ok(Effect::Affected(vec![node.name.clone()]))
    }

    async fn recover(&mut self, fault: Fault, member: Option<&str>) -> Result<Effect, Error> {
        let faulty = State::Faulty(fault);
        let indexes: Vec<usize> = match member {
            Some(member) => vec![self.find(member).await?],
            None => (0..self.nodes.len()).filter(|index| self.nodes[*index].state == faulty).collect(),
        };
        let mut names = Vec::new();
        for index in indexes {
            let Node { name, state, .. } = &self.nodes[index];
            if *state != faulty {
                return Err(Error::Conflict(format!("{name} is {}, not {}", state.name(), faulty.name())));
            }
            names.push(name.clone());
            match fault {
                Fault::Killed => self.start_node(index).await?,
                Fault::Paused | Fault::Partitioned => self.nodes[index].set(State::Running),
            }
        }
        Ok(Effect::Affected(names))
    }

    async fn compact(&self, revision: Option<i64>) -> Result<Effect, Error> {
        let (_, leader) = self.settled_leader().await?;
        let store = leader.handle.member().store();
        let revision = revision.unwrap_or_else(|| store.current_revision());
        if revision != store.compact_revision() {
            accepted(leader.run(|controls| controls.compact(revision)).await)?;
        }
        Ok(Effect::CompactRevision(revision))
    }

    async fn set_full(&self, is_full: bool) -> Result<(), Error> {
        let (_, leader) = self.settled_leader().await?;
        self.nodes.iter().for_each(|node| node.switches.is_full.store(is_full, Ordering::Release));
        accepted(match is_full {
            true => leader.run(Controls::raise_no_space).await,
            false => leader.run(Controls::clear_no_space).await,
        })
    }

    /// The index of a member: by name, `leader`, or `follower` for the first running member that does not
    /// lead.
    async fn find(&self, member: &str) -> Result<usize, Error> {
        let id = match member {
            "leader" => self.settled_leader().await?.0.id,
            "follower" => {
                self.settle().await?;
                let leader = self.leader().map(|(node, _)| node.id);
                let follower = self.running().map(|(node, _)| node.id).find(|id| Some(*id) != leader);
                follower.ok_or_else(|| Error::Conflict("no follower is running".to_owned()))?
            }
            name => self.nodes.iter().find(|node| node.name == name).map_or(0, |node| node.id),
        };
        self.nodes.iter().position(|node| node.id == id).ok_or_else(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            Error::Invalid(format!("unknown member {member:?}; use leader, follower, {}", names.join(", ")))
        })
    }

    /// The members without a fault.
    fn running(&self) -> impl Iterator<Item = (&Node, &Process)> {
        let running = self.nodes.iter().filter(|node| node.state == State::Running);
        let running = running.filter_map(|node| Some((node, node.process.as_ref()?)));
        // A removed member keeps running for `REMOVED_DELAY`, but no longer counts.
        running.filter(|(node, _)| !self.is_removed(node.id))
    }

    fn is_removed(&self, id: u64) -> bool {
        let mut up = self.nodes.iter().filter_map(|node| node.process.as_ref());
        up.any(|process| process.handle.member().cluster().removed.contains(&id))
    }

    fn leader(&self) -> Option<(&Node, &Process)> {
        // A member is primary while it leads and expires leases. A deposed leader may not know yet, so the
        // highest term decides.
        let leaders = self.running().filter(|(_, process)| process.controls().is_primary());
        leaders.max_by_key(|(_, process)| process.handle.member().raft().term())
    }

    /// The leader, once the cluster has one.
    async fn settled_leader(&self) -> Result<(&Node, &Process), Error> {
        loop {
            self.settle().await?;
            if !self.has_quorum() {
                let message = "the cluster has no quorum; first use the control restart, resume or heal on \
                               the killed, paused or partitioned members (members that a client has added do \
                               not count)";
                return Err(Error::Conflict(message.to_owned()));
            }
            if let Some(leader) = self.leader() {
                return Ok(leader);
            }
        }
    }

    /// Whether a majority of the voters is running, by the newest member list of a running member.
    fn has_quorum(&self) -> bool {
        let members = self.running().map(|(_, process)| process.handle.member());
        let Some(newest) = members.max_by_key(|member| member.raft().applied()) else { return false };
        let cluster = newest.cluster();
        let is_voter = |id: &u64| cluster.members.get(id).is_some_and(|member| !member.is_learner);
        2 * self.running().filter(|(node, _)| is_voter(&node.id)).count()
            > cluster.members.keys().filter(|id| is_voter(id)).count()
    }

    /// Whether each running member has an active peer connection from every other running member.
    fn is_connected(&self) -> bool {
        self.running().all(|(node, process)| {
            let mut others = self.running().filter(|(other, _)| other.id != node.id);
            others.all(|(other, _)| process.handle.member().active_since(other.id).is_some())
        })
    }

    async fn all_serve(&self) -> Result<(), Error> {
        for (node, process) in self.running() {
            process.handle.ready().await.map_err(|ended| Error::Ended(node.name.clone(), ended))?;
        }
        Ok(())
    }

    /// Waits until the members have reacted to their faults. With a quorum, the running members then follow
    /// one leader and have applied all committed entries. All other members that clients can reach know that
    /// they have no leader.
    async fn settle(&self) -> Result<(), Error> {
        loop {
            poll_until(|| self.leaders_are_settled()).await;
            if !self.has_quorum() {
                return Ok(());
            }
            self.all_serve().await?;
            let mut has_caught_up = true;
            for (_, process) in self.running() {
                has_caught_up &= process.run(Controls::catch_up).await.is_ok();
            }
            if has_caught_up && self.leaders_are_settled() {
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Whether every member that clients can reach has the leader that it should have. Shortens the election
    /// timeout of those that still follow a leader that they cannot reach.
    fn leaders_are_settled(&self) -> bool {
        let has_quorum = self.has_quorum();
        let leader = self.leader().map(|(node, _)| node.id).filter(|_| has_quorum);
        let is_running = |id: u64| self.running().any(|(node, _)| node.id == id);
        let mut is_settled = !has_quorum || leader.is_some() && self.is_connected();
        for node in &self.nodes {
            let Some(process) = &node.process else { continue };
            let follows = process.handle.member().raft().leader();
            if node.state == State::Faulty(Fault::Paused) || self.is_removed(node.id) {
                continue;
            }
            // A resumed member may still have to read what a killed leader has sent to it. So a running
            // member is not settled while it has a connection from a killed member.
            let mut killed = self.nodes.iter().filter(|other| other.state == State::Faulty(Fault::Killed));
            let is_connected = |other: &Node| process.handle.member().active_since(other.id).is_some();
            is_settled &= node.state != State::Running || !killed.any(is_connected);
            if has_quorum && node.state == State::Running && is_running(follows) {
                is_settled &= Some(follows) == leader;
            } else {
                // Shorten the election timeout only if the member leads itself, or cannot reach its leader.
                // Heartbeats of a reachable leader would reset the timeout anyway.
                if follows == node.id || node.state != State::Running || !is_running(follows) {
                    process.controls().suspect_leader();
                }
                // This member has no usable leader. It is settled once it reports that, with the leader ID 0.
                // But a member of a running quorum is not settled until it follows the new leader.
                is_settled &= follows == 0 && !(has_quorum && node.state == State::Running);
            }
        }
        is_settled
    }
}

/// Converts the outcome of a proposal into an error if Raft failed, or if the state machine rejected it.
fn accepted(outcome: Proposed) -> Result<(), Error> {
    outcome?.map_err(|rejection| Error::Conflict(rejection.to_string()))
}

async fn poll_until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        tokio::time::sleep(POLL).await;
    }
}

/// Runs `work` for at most [`TIMEOUT`]. `effect` completes the message "timed out waiting until".
async fn within<T>(effect: &'static str, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::time::timeout(TIMEOUT, work).await.unwrap_or(Err(Error::Timeout(effect)))
}
