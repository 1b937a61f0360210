//! Members in network namespaces, with real packets that are lost, delayed, duplicated and reordered, and cut
//! links. `scripts/test/system exec local-cluster --namespaces` sets this up; it needs root.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context as _, Result, bail};
use tests::{System, agreed_leader, wait_for};

use crate::load::Load;

const WRITES: u64 = 100;

/// The script, which reads commands.
struct Network {
    script: Child,
    commands: Option<ChildStdin>,
    answers: BufReader<ChildStdout>,
    /// By number of the member, from 1; the first item is unused.
    endpoints: Vec<String>,
    _directory: tempfile::TempDir,
}

impl Network {
    /// Starts three members.
    fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/test/system"))
            .args(["exec", "local-cluster"])
            .args(["--namespaces", "--driven", "--binary"])
            .arg(System::under_test().binary()?)
            .arg("--data-dir")
            .arg(directory.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let commands = script.stdin.take();
        let answers = BufReader::new(script.stdout.take().context("a pipe")?);
        let mut network =
            Self { script, commands, answers, endpoints: vec![String::new()], _directory: directory };
        loop {
            let line = network.line()?;
            if line.is_empty() {
                let error = std::io::read_to_string(network.script.stderr.take().context("a pipe")?)?;
                bail!("scripts/test/system exec local-cluster: {error}");
            }
            if let Some((_, rest)) = line.split_once("  clients ") {
                network.endpoints.push(rest.split(' ').next().context("an endpoint")?.to_owned());
            }
            if line.contains("Ctrl-C stops all members") {
                return Ok(network);
            }
        }
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.answers.read_line(&mut line)?;
        Ok(line)
    }

    fn tell(&mut self, command: &str) -> Result<()> {
        writeln!(self.commands.as_mut().context("it listens until it is dropped")?, "{command}")?;
        loop {
            match self.line()?.trim() {
                "ok" => return Ok(()),
                "" => continue,
                line if line.starts_with("error") => bail!("{command}: {line}"),
                // It prints the end of members.
                line => println!("{line}"),
            }
        }
    }

    /// The number of the member that all of these follow.
    async fn leader_of(&self, members: &[usize]) -> Result<usize> {
        let endpoints: Vec<String> = members.iter().map(|&member| self.endpoints[member].clone()).collect();
        wait_for("members follow one leader", async || {
            agreed_leader(&endpoints).await.map(|(at, _)| members[at])
        })
        .await
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // The script stops all members at the end of its input.
        drop(self.commands.take());
        let _ = self.script.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_cluster_survives_bad_networks_and_cut_links() -> Result<()> {
    let mut network = Network::start()?;
    let all = [1, 2, 3];
    let load = Load::start_at(&network.endpoints[1..]);
    load.progress(WRITES).await?;

    network.tell("slow all all delay=10ms jitter=10ms loss=2% reorder=20% duplicate=2%")?;
    load.progress(WRITES).await?;
    network.tell("heal")?;

    let leader = network.leader_of(&all).await?;
    let others: Vec<usize> = all.into_iter().filter(|member| *member != leader).collect();
    network.tell(&format!("isolate {leader}"))?;
    network.leader_of(&others).await?;
    load.progress(WRITES).await?;
    network.tell("heal")?;
    load.progress(WRITES).await?;

    // The link is cut in one direction only.
    let leader = network.leader_of(&all).await?;
    for other in all.into_iter().filter(|member| *member != leader) {
        network.tell(&format!("cut-one-way {other} {leader}"))?;
    }
    load.progress(WRITES).await?;
    network.tell("heal")?;

    network.tell("kill 1")?;
    load.progress(WRITES).await?;
    network.tell("start 1")?;
    network.leader_of(&all).await?;
    load.progress(WRITES).await?;
    load.finish_at(&network.endpoints[1..]).await?;
    Ok(())
}
