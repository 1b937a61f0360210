//! One history, from the founding of a mixed cluster to each way in which Cairn can come to read etcd's log.

use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{
    AlarmRequest, MemberAddRequest, MoveLeaderRequest, RangeRequest, StatusRequest, StatusResponse,
};
use futures_util::future::try_join_all;
use testkit::Random;
use tests::{Cluster, Plan, Port, System, wait_for};

use crate::generate::{Generator, QUOTA, Request};
use crate::state::State;
use crate::wire::Connection;

pub(crate) type Version = (u32, u32, u32);

/// A release of etcd.
#[derive(Clone)]
pub(crate) struct Etcd {
    directory: PathBuf,
    version: Version,
}

impl Etcd {
    /// The one that `scripts/install/etcd` has put beside the reference.
    pub(crate) fn installed(version: &str) -> Result<Etcd> {
        let reference = tests::etcd_directory().context("CAIRN_ETCD_BIN_DIR is not set")?;
        Etcd::at(reference.with_file_name(format!("etcd-{version}")))
    }

    pub(crate) fn at(directory: PathBuf) -> Result<Etcd> {
        let said = run(Command::new(directory.join("etcd")).arg("--version"))?;
        let numbers = said.split_whitespace().nth(2).context("a version")?.split(['.', '-']).take(3);
        let numbers = numbers.map(str::parse).collect::<Result<Vec<u32>, _>>()?;
        Ok(Etcd { directory, version: (numbers[0], numbers[1], numbers[2]) })
    }
}

impl fmt::Display for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.version.0, self.version.1, self.version.2)
    }
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// What became of the requests.
#[derive(Default)]
pub(crate) struct Figures {
    sent: usize,
    refused: usize,
    /// Of those refused.
    logged: usize,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} requests, {} refused, {} of those in the log", self.sent, self.refused, self.logged)
    }
}

pub(crate) struct History {
    cluster: Cluster,
    etcd: Etcd,
    has_etcd_3_6: bool,
    has_downgrades: bool,
    random: Random,
    vacant: Vec<Port>,
    /// The running members by their indexes. The first runs etcd if any does.
    running: Vec<(usize, Connection)>,
    /// As of the last comparison.
    state: State,
    statuses: Vec<StatusResponse>,
    recent: VecDeque<String>,
    figures: Figures,
}

impl History {
    pub(crate) async fn run(releases: &[Etcd], seed: u64, requests: usize) -> Result<Figures> {
        let mut random = Random::new(seed);
        let quota = format!("--quota-backend-bytes={QUOTA}");
        // Without the strict check, etcd changes its members before it has run for five seconds.
        let flags = [
            "--bcrypt-cost=4",
            "--strict-reconfig-check=false",
            "--heartbeat-interval=50",
            "--election-timeout=500",
            &quota,
        ];
        let mut plan = Plan { systems: vec![System::Etcd; 3], ..Plan::of(0) }.flags(&flags);
        // Otherwise the log is whole.
        plan.flags.extend(random.one_in(3).then(|| "--snapshot-count=70".to_owned()));
        if releases[0].version >= (3, 6, 0) && random.one_in(3) {
            plan.flags.push("--max-learners=2".to_owned());
        }
        let mut history = History {
            cluster: Cluster::prepare(plan)?,
            etcd: releases[0].clone(),
            has_etcd_3_6: releases.iter().any(|release| release.version.1 == 6),
            has_downgrades: random.one_in(3),
            random,
            vacant: (0..4).map(|_| Port::reserve()).collect::<Result<_, _>>()?,
            running: Vec::new(),
            state: State::default(),
            statuses: Vec::new(),
            recent: VecDeque::new(),
            figures: Figures::default(),
        };
        let outcome = history.play(&releases[1..], requests).await;
        outcome
            .with_context(|| format!("the last requests were:\n{}", Vec::from(history.recent).join("\n")))?;
        let Figures { sent, refused, logged } = history.figures;
        ensure!(
            (sent * 3..sent * 7).contains(&(refused * 10)) && logged * 3 > refused,
            "{}",
            history.figures
        );
        Ok(history.figures)
    }

    async fn play(&mut self, upgrades: &[Etcd], requests: usize) -> Result<()> {
        let third = if upgrades.is_empty() { System::Cairn } else { System::Etcd };
        self.start(&[(0, System::Etcd), (1, System::Etcd), (2, third)]).await.context("the founders")?;
        for release in upgrades {
            self.send_many(requests / 2).await.context("etcd alone")?;
            self.etcd = release.clone();
            self.restart(&[0, 1, 2], System::Etcd).await.context("the upgrade of etcd")?;
        }
        if third == System::Etcd {
            self.restart(&[2], System::Cairn).await.context("a takeover beside etcd")?;
        }
        self.send_many(requests).await.context("a mixed cluster")?;
        let joiner = self.join().await.context("a member that joins later")?;
        self.send_many(requests / 10).await.context("a mixed cluster with a new member")?;

        // etcd commits its database every 100 ms, so the last of these are only in its log.
        for requests in self.generate(|generator| generator.burst()) {
            self.send(requests, Some("root")).await;
        }
        self.stop(1)?;
        self.compare().await.context("a mixed cluster without a member")?;
        self.stop(2)?;
        self.stop(joiner)?;
        self.running.clear();
        self.cluster.terminate(0).await?;
        let forced = self.cluster.directory().join("forced");
        let backup = self.cluster.directory().join("backup");
        run(Command::new("cp").arg("-a").args([self.cluster.data_directory(0), &forced]))?;
        std::fs::write(&backup, &self.state.snapshot)?;

        let mut all = vec![0, 1, 2, joiner];
        self.restart(&all, System::Cairn).await.context("the takeover of a stopped and of a killed etcd")?;
        self.send_many(requests / 10).await.context("Cairn alone")?;
        // It has received etcd's log, and no etcd is left to ask about it.
        self.move_leader(3).await?;
        all.push(self.join().await.context("a member that joins after the last etcd")?);
        // All stop at one index. A member that is behind would get snapshots, and two in a row make etcd
        // panic (its issue 18055).
        all.iter().try_for_each(|index| self.stop(*index))?;
        for &index in &all {
            let export = ["migrate", "export", "--in-place", "--data-dir"];
            run(Command::new(System::Cairn.binary()?).args(export).arg(self.cluster.data_directory(index)))?;
        }
        let older = self.etcd.clone();
        if self.has_downgrades {
            // Cancelling one is what `cairn migrate finish` does.
            self.etcd = Etcd::at(tests::etcd_directory().context("CAIRN_ETCD_BIN_DIR is not set")?)?;
        }
        self.restart(&all, System::Etcd).await.context("etcd on an export")?;
        self.etcd = older;
        all.into_iter().try_for_each(|index| self.stop(index))?;

        // etcd 3.5.0 panics at its start if it has removed a member of its last snapshot.
        let has_snapshots = self.cluster.flags_mut().iter().any(|flag| flag.starts_with("--snapshot-count"));
        if !(has_snapshots && self.etcd.version == (3, 5, 0)) {
            self.cluster.set_data_directory(0, &forced);
            self.cluster.flags_mut().push("--force-new-cluster".to_owned());
            self.take_over_alone().await.context("the takeover of a forced new cluster")?;
        }
        self.restore(&backup)?;
        self.take_over_alone().await.context("the takeover of a restored etcd")
    }

    /// Starts members, and compares all that run.
    async fn start(&mut self, members: &[(usize, System)]) -> Result<()> {
        for &(index, system) in members {
            self.cluster.set_system(index, system);
            self.cluster
                .set_binary(index, (system != System::Cairn).then(|| self.etcd.directory.join("etcd")));
            self.cluster.start_member(index)?;
            self.running.push((index, Connection::to(self.cluster.endpoint(index))?));
        }
        self.running.sort_by_key(|(index, _)| *index);
        // A member serves once it has published its name, and the cluster has a version a little later.
        self.compare().await
    }

    fn stop(&mut self, index: usize) -> Result<()> {
        self.running.retain(|(running, _)| *running != index);
        self.cluster.kill(index)
    }

    /// Starts these members as another program, which must not change the state.
    async fn restart(&mut self, indexes: &[usize], system: System) -> Result<()> {
        let before = self.state.clone();
        for index in self.cluster.running().into_iter().filter(|index| indexes.contains(index)) {
            self.stop(index)?;
        }
        self.start(&Vec::from_iter(indexes.iter().map(|index| (*index, system)))).await?;
        let difference = self.state.difference(&before);
        ensure!(difference.is_empty(), "compared with the time before, each member\n{difference}");
        Ok(())
    }

    /// Adds a member of Cairn, which gets the log or a snapshot from the present leader.
    async fn join(&mut self) -> Result<usize> {
        let root = self.running[0].1.log_in("root").await;
        for raised in self.state.alarms.iter().filter(|raised| raised.alarm == 2) {
            root.ask(AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: raised.member_id,
                alarm: 2,
            })
            .await?;
        }
        let index = self.cluster.expect(System::Cairn)?;
        let url = self.cluster.advertised_peer(index);
        let add = MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner: false };
        let added = wait_for("the member is added", async || root.ask(add.clone()).await.ok()).await?;
        let named = added.members.iter().enumerate().map(|(at, member)| match &member.peer_ur_ls[0] {
            own if *own == url => format!("m{index}={own}"),
            other => format!("other{at}={other}"),
        });
        self.cluster.set_joining(index, Vec::from_iter(named).join(","));
        self.start(&[(index, System::Cairn)]).await?;
        Ok(index)
    }

    fn restore(&mut self, backup: &Path) -> Result<()> {
        self.cluster.set_data_directory(0, &backup.with_file_name("restored"));
        self.cluster.set_joining(0, format!("m0={}", self.cluster.advertised_peer(0)));
        let mut etcdutl = Command::new(self.etcd.directory.join("etcdutl"));
        self.cluster.restore_by(0, etcdutl.args(["snapshot", "restore"]).arg(backup)).map(drop)
    }

    /// Runs the first member as the only voter of etcd, and then of Cairn.
    async fn take_over_alone(&mut self) -> Result<()> {
        self.start(&[(0, System::Etcd)]).await?;
        self.cluster.flags_mut().retain(|flag| flag != "--force-new-cluster");
        // Until the members change, etcd's database may describe the former cluster.
        for _ in 0..self.random.pick(&[0, 10]) {
            let requests = self.generate(|generator| generator.membership());
            self.send(requests, Some("root")).await;
            self.compare().await?;
        }
        self.restart(&[0], System::Cairn).await?;
        self.stop(0)
    }

    fn generate<T>(&mut self, draw: impl for<'a> FnOnce(&mut Generator<'a>) -> T) -> T {
        let voters = self.state.members.iter().filter(|member| !member.is_learner).count();
        draw(&mut Generator {
            random: &mut self.random,
            state: &self.state,
            etcd: self.etcd.version,
            has_etcd_3_6: self.has_etcd_3_6,
            has_downgrades: self.has_downgrades,
            vacant_urls: &Vec::from_iter(self.vacant.iter().map(Port::url)),
            has_room_for_voter: voters > 1 && voters == self.running.len(),
        })
    }

    async fn send_many(&mut self, count: usize) -> Result<()> {
        let goal = self.figures.sent + count;
        while self.figures.sent < goal {
            if self.random.one_in(25) {
                let to = self.random.below(self.running.len());
                self.move_leader(to).await?;
            }
            let (requests, user) = self.generate(|generator| generator.next());
            self.send(requests, user).await;
            self.compare().await?;
        }
        Ok(())
    }

    async fn move_leader(&mut self, to: usize) -> Result<()> {
        let id = |status: &StatusResponse| status.header.map_or(0, |header| header.member_id);
        let target_id = id(&self.statuses[to]);
        if let Some(leader) = self.statuses.iter().position(|status| status.leader == id(status)) {
            let moved =
                self.running[leader].1.log_in("root").await.ask(MoveLeaderRequest { target_id }).await;
            self.recent.push_back(format!("the leadership moves to m{to}: {:?}", moved.map(drop)));
        }
        self.compare().await
    }

    async fn send(&mut self, requests: Vec<Request>, sender: Option<&str>) {
        let may_ask = |index: usize| {
            self.cluster.system(index) == System::Cairn || !requests.iter().any(|one| one.meets_bug)
        };
        let members = Vec::from_iter(self.running.iter().filter(|(index, _)| may_ask(*index)));
        if members.is_empty() {
            return;
        }
        let (index, connection) = self.random.pick(&members).clone();
        let root = connection.log_in("root").await;
        let committed = async || root.ask(StatusRequest {}).await.map_or(0, |status| status.raft_index);
        let user = match sender {
            Some(name) => connection.log_in(name).await,
            None => connection,
        };
        for Request { path, message, text, .. } in requests {
            let before = committed().await;
            let outcome = user.send(path, &message).await.map(drop).map_err(|error| error.to_string());
            self.figures.sent += 1;
            self.figures.refused += usize::from(outcome.is_err());
            self.figures.logged += usize::from(outcome.is_err() && committed().await > before);
            self.recent.push_back(format!(
                "{sender:?} at m{index} ({:?}): {text}: {outcome:?}",
                self.cluster.system(index)
            ));
            self.recent.drain(..self.recent.len().saturating_sub(12));
        }
    }

    /// Waits until all running members have applied the same entries, and requires that they have the same
    /// state.
    async fn compare(&mut self) -> Result<()> {
        let mut trouble = String::new();
        let read = wait_for("all members have applied the same entries", async || {
            if self.cluster.running().len() < self.running.len() {
                return Some(None);
            }
            self.read_at_one_index().await.map_err(|error| trouble = format!("{error:#}")).ok().map(Some)
        });
        let read = read.await.context(trouble).and_then(|read| read.context("a member has stopped"));
        let (statuses, mut states) = read.with_context(|| self.cluster.log_tails())?;
        for ((index, _), state) in self.running.iter().zip(&states) {
            let difference = state.difference(&states[0]);
            ensure!(
                difference.is_empty(),
                "compared with m0, m{index} ({:?})\n{difference}",
                self.cluster.system(*index)
            );
        }
        (self.state, self.statuses) = (states.swap_remove(0), statuses);
        Ok(())
    }

    async fn read_at_one_index(&self) -> Result<(Vec<StatusResponse>, Vec<State>)> {
        let mut roots = Vec::new();
        for (_, connection) in &self.running {
            roots.push(connection.log_in("root").await);
        }
        // Each waits for what was committed before.
        let read = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        try_join_all(roots.iter().map(|root| root.ask(read.clone()))).await?;
        let statuses = || try_join_all(roots.iter().map(|root| root.ask(StatusRequest {})));
        let before = statuses().await?;
        let states = try_join_all(roots.iter().map(State::read)).await?;
        let after = statuses().await?;
        let indexes = Vec::from_iter(
            before.iter().chain(&after).flat_map(|one| [one.raft_index, one.raft_applied_index]),
        );
        ensure!(indexes.iter().all(|index| *index == indexes[0]), "their indexes are {indexes:?}");
        Ok((after, states))
    }
}
