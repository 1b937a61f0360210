//! `cairn migrate cluster` migrates real clusters. The test does on each machine what the command asks for.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use etcd_client::PutOptions;
use tests::support::{count, retry};
use tests::{Cluster, Plan, System, connect_as, wait_for};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use System::{Cairn, Etcd, LaterEtcd};

use crate::load::Load;
use crate::mixed::{cluster_version, wait_for_same_members};
use crate::tls::certificates;
use crate::watches::{Follower, compare};

/// The running command.
pub(crate) struct Migration {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    said: Vec<String>,
}

impl Migration {
    pub(crate) fn start(endpoints: &[String], flags: &[&str]) -> Result<Self> {
        let mut child = Command::new(Cairn.binary()?)
            .args(["migrate", "cluster", "--endpoints", &endpoints.join(",")])
            .arg("--command-timeout=30s")
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().context("its output")?).lines();
        Ok(Self { child, lines, said: Vec::new() })
    }

    /// The next line of output with these words. `None` if the command ends before.
    async fn says(&mut self, words: &str) -> Result<Option<String>> {
        loop {
            let next = tokio::time::timeout(tests::TIMEOUT, self.lines.next_line()).await;
            let next = next.with_context(|| format!("no {words:?} in {:#?}", self.said))??;
            let Some(line) = next else { return Ok(None) };
            self.said.push(line.clone());
            if line.contains(words) {
                return Ok(Some(line));
            }
        }
    }

    /// The member that it asks to switch next. `None` if the command ends before.
    pub(crate) async fn names_member(&mut self) -> Result<Option<usize>> {
        let Some(line) = self.says("On the machine of m").await? else { return Ok(None) };
        let (_, name) = line.split_once("On the machine of m").context("a name")?;
        Ok(Some(name.split(' ').next().context("a number")?.parse()?))
    }

    /// Waits for its end. Returns its output, and true if it succeeded.
    pub(crate) async fn ends(mut self) -> Result<(bool, String)> {
        while self.says("\n").await?.is_some() {}
        let output = self.child.wait_with_output().await?;
        let said = self.said.join("\n") + "\n" + &String::from_utf8_lossy(&output.stderr);
        Ok((output.status.success(), said))
    }
}

pub(crate) fn plan(systems: &[System]) -> Plan {
    Plan { systems: systems.to_vec(), ..Plan::of(0) }
}

/// Starts a cluster, and waits until it has what the command checks: a version, and the client URLs of all
/// members.
pub(crate) async fn start(plan: Plan) -> Result<Cluster> {
    let cluster = Cluster::start(plan).await?;
    let all: Vec<usize> = cluster.indexes().collect();
    wait_for_same_members(&cluster, &all).await?;
    for index in all {
        let is_decided = |version: &String| version != "not_decided";
        wait_for("the cluster has a version", async || {
            cluster_version(&cluster, index).ok().filter(is_decided)
        })
        .await?;
    }
    Ok(cluster)
}

/// Each member is replaced by a new one elsewhere, for machines that cannot be changed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn migrate_cluster_replaces_members_by_new_ones() -> Result<()> {
    let mut cluster = start(plan(&[Etcd])).await?;
    cluster.client(&[0]).await?.put("k", "v", None).await?;

    let (is_fit, said) = Migration::start(&cluster.endpoints(&[0]), &[])?.ends().await?;
    ensure!(is_fit && said.contains("The cluster can be migrated"), "{said}");
    ensure!(said.contains("m0 will be converted in place"), "{said}");

    for (leaving, system, flags) in [(0, Cairn, &[][..]), (1, LaterEtcd, &["--back"][..])] {
        let joining = cluster.expect(system)?;
        let name = format!("m{leaving}");
        let replaced = format!("--replace={name}={}", cluster.advertised_peer(joining));
        let flags = [&["--dry-run=false", &replaced], flags].concat();
        let mut migration = Migration::start(&cluster.endpoints(&[leaving]), &flags)?;
        let Some(line) = migration.says("--initial-cluster=").await? else {
            bail!("{}", migration.ends().await?.1)
        };
        let (_, founders) = line.split_once("--initial-cluster=").context("members")?;
        let told = if system == Cairn { "cairn" } else { "etcd" };
        let founders = founders.replace(&format!("{name}-{told}="), &format!("m{joining}="));
        cluster.set_joining(joining, founders);
        cluster.start_member(joining)?;
        let (is_done, said) = migration.ends().await?;
        ensure!(is_done, "{said}\n{}", cluster.log_tails());
        ensure!(said.contains("they would refuse etcd as a peer") == (system != Cairn), "{said}");
        cluster.ended(leaving).await?;
        let mut client = cluster.client(&[joining]).await?;
        ensure!(client.get("k", None).await?.count() == 1, "{said}");
        let flags = if system == Cairn { &[][..] } else { &["--back"] };
        let (is_fit, checked) = Migration::start(&cluster.endpoints(&[joining]), flags)?.ends().await?;
        ensure!(is_fit && checked.contains("there is nothing to migrate"), "{checked}");
        ensure!(client.member_list().await?.members().len() == 1, "{said}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn obstacles_to_a_migration_are_reported_before_it_starts() -> Result<()> {
    let mut cluster = start(plan(&[Etcd, Cairn])).await?;
    // It runs Cairn, but `--replace` does not name it, so the command must not promote it.
    let learner = cluster.add(Cairn, true).await?;
    cluster.start_member(learner)?;
    cluster.ready().await?;
    for flags in [&[][..], &["--dry-run=false"][..]] {
        let (is_fit, said) = Migration::start(&cluster.endpoints(&[0, 1]), flags)?.ends().await?;
        ensure!(!is_fit, "{said}");
        ensure!(said.contains(&format!("STOP  learners  m{learner}")), "{said}");
        ensure!(!said.contains("On the machine"), "{said}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn the_check_warns_if_clients_without_a_login_would_be_locked_out() -> Result<()> {
    for etcd in [Etcd, LaterEtcd] {
        let cluster = start(plan(&[etcd]).flags(&["--bcrypt-cost=4"])).await?;
        let endpoints = cluster.endpoints(&[0]);
        let (is_fit, said) = Migration::start(&endpoints, &[])?.ends().await?;
        ensure!(is_fit && !said.contains("Patroni"), "{said}");
        ask_for_names(&cluster).await?;
        let is_served = cluster.client(&[0]).await?.member_list().await.is_ok();
        let user = format!("--user={}:{}", ROOT.0, ROOT.1);
        let (is_fit, said) = Migration::start(&endpoints, &[&user])?.ends().await?;
        ensure!(is_fit && said.contains("Patroni") == is_served, "{said}");
    }
    Ok(())
}

/// The command names a machine, and the operator changes another one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_member_that_is_changed_out_of_turn_is_noticed() -> Result<()> {
    let mut cluster = start(plan(&[Etcd; 3])).await?;
    let leader = cluster.leader().await?;
    let mut migration = Migration::start(&cluster.endpoints(&[0, 1, 2]), &["--dry-run=false"])?;
    let mut changed = Vec::new();
    while let Some(named) = migration.names_member().await? {
        let other = cluster.others(named).into_iter().find(|index| *index != leader).context("a follower")?;
        let index = if changed.is_empty() { other } else { named };
        cluster.terminate(index).await?;
        cluster.set_system(index, Cairn);
        cluster.start_member(index)?;
        changed.push(index);
    }
    let (is_done, said) = migration.ends().await?;
    ensure!(is_done && said.contains("was switched instead"), "{said}\n{}", cluster.log_tails());
    changed.sort_unstable();
    ensure!(changed == [0, 1, 2], "{changed:?}");
    Ok(())
}

/// Name and password of the root user.
pub(crate) const ROOT: (&str, &str) = ("root", "secret");

/// Creates [`ROOT`] and enables authentication.
pub(crate) async fn ask_for_names(cluster: &Cluster) -> Result<()> {
    let mut client = cluster.client(&[0]).await?;
    retry("root is created", async || {
        // These two fail if an earlier attempt has taken effect. The others fail if none has.
        let _ = client.role_add("root").await;
        let _ = client.user_add(ROOT.0, ROOT.1, None).await;
        client.user_grant_role(ROOT.0, "root").await
    })
    .await?;
    retry("authentication is enabled", async || client.auth_enable().await).await.map(drop)
}

/// Grants a lease of some seconds and attaches a key. Returns the id of the lease and the revision of the
/// key.
async fn lease_a_key(endpoints: &[String]) -> Result<(i64, i64)> {
    let mut client = connect_as(Some(ROOT), endpoints, Duration::from_secs(10)).await?;
    let lease = client.lease_grant(30, None).await?.id();
    let put = client.put("leased", "v", Some(PutOptions::new().with_lease(lease))).await?;
    Ok((lease, put.header().context("a header")?.revision()))
}

/// Renews a lease through any member that answers, until the test stops it.
async fn keep(
    lease: i64,
    endpoints: Vec<String>,
    mut stop: tokio::sync::watch::Receiver<bool>,
) -> Result<()> {
    let mut at = 0;
    while !*stop.borrow() {
        at += 1;
        let endpoint = endpoints[at % endpoints.len()].clone();
        let renewed = async {
            let mut client = connect_as(Some(ROOT), &[endpoint], Duration::from_secs(2)).await?;
            let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
            keeper.keep_alive().await?;
            anyhow::Ok(answers.message().await?.map(|answer| answer.ttl()))
        };
        let renewed = tokio::time::timeout(Duration::from_secs(2), renewed).await;
        ensure!(!matches!(renewed, Ok(Ok(Some(0)))), "the lease has ended");
        let _ = tokio::time::timeout(Duration::from_secs(1), stop.wait_for(|stop| *stop)).await;
    }
    Ok(())
}

/// Starts a stopped member as the other server.
pub(crate) async fn start_as(cluster: &mut Cluster, index: usize, to: System) -> Result<()> {
    if to != Cairn {
        let exported = Command::new(Cairn.binary()?)
            .args(["migrate", "export", "--in-place", "--data-dir"])
            .arg(cluster.data_directory(index))
            .output()
            .await?;
        ensure!(exported.status.success(), "{}", String::from_utf8_lossy(&exported.stderr));
    }
    cluster.set_system(index, to);
    cluster.start_member(index)
}

/// Migrates all members in place, to Cairn or back, and does on each machine what the command asks for.
async fn move_all(cluster: &mut Cluster, directory: &std::path::Path, to: System) -> Result<()> {
    let file = |name: &str| directory.join(name).display().to_string();
    let ca = file("ca.crt");
    let certificate = file("root.crt");
    let key = file("root.key");
    let mut flags = vec!["--dry-run=false", "--user=root:secret", "--cacert", &ca, "--cert", &certificate];
    flags.extend(["--key", &key]);
    if to != Cairn {
        flags.push("--back");
    }
    let endpoints: Vec<String> = cluster.indexes().map(|index| cluster.secure_endpoint(index)).collect();
    let mut migration = Migration::start(&endpoints, &flags)?;
    while let Some(index) = migration.names_member().await? {
        cluster.terminate(index).await?;
        start_as(cluster, index, to).await?;
    }
    let (is_done, said) = migration.ends().await?;
    ensure!(is_done, "{said}\n{}", cluster.log_tails());
    Ok(())
}

/// The number of rolling restarts whose errors are compared with those of a migration.
const RESTARTS: usize = 4;

/// Restarts one member after the other, as for a new release of etcd.
async fn restart_all(cluster: &mut Cluster, load: &Load, writes: u64) -> Result<()> {
    for index in cluster.indexes() {
        cluster.terminate(index).await?;
        cluster.start_member(index)?;
        let endpoint = [cluster.endpoint(index)];
        wait_for("the member answers", async || {
            let mut client = connect_as(Some(ROOT), &endpoint, tests::TIMEOUT).await.ok()?;
            client.get("health", None).await.ok()
        })
        .await
        .with_context(|| cluster.log_tails())?;
        load.progress(writes).await?;
    }
    Ok(())
}

/// Clients with a fixed list of endpoints lose nothing while all members migrate to each of these systems,
/// the last of which is etcd. They see no other errors than during rolling restarts of etcd.
async fn move_under_load(etcd: System, ways: &[System], writes: u64) -> Result<()> {
    let directory = tempfile::tempdir()?;
    certificates(directory.path());
    // An etcd that stops waits two election timeouts and five seconds for its watchers.
    let secure = plan(&[etcd; 3]).quick_elections().security(directory.path().to_owned());
    let secure = secure.flags(&["--bcrypt-cost", "4"]);
    let mut cluster = start(secure).await?;
    ask_for_names(&cluster).await?;
    let all = [0, 1, 2];
    let endpoints = cluster.endpoints(&all);
    let patience = Duration::from_secs(2);
    let followers: Vec<Follower> =
        all.iter().map(|&first| Follower::start_as(Some(ROOT), endpoints.clone(), first, patience)).collect();
    let stop = tokio::sync::watch::Sender::new(false);
    let (lease, created) = retry("a key is leased", async || lease_a_key(&endpoints).await).await?;
    let keeper = tokio::spawn(keep(lease, endpoints.clone(), stop.subscribe()));
    let load = Load::start_as(Some(ROOT), &endpoints);
    restart_all(&mut cluster, &load, writes).await?;
    let mut usual = load.errors();
    // Restarts of etcd cause this error too, but only for a request that arrives while the leader changes.
    usual.insert("Unavailable".to_owned());
    for &to in ways {
        load.progress(writes).await?;
        move_all(&mut cluster, directory.path(), to).await?;
        load.progress(writes).await?;
    }
    // A rare error of rolling restarts may have occurred in the migration first.
    let seen = load.errors();
    for _ in 0..RESTARTS {
        if seen.is_subset(&usual) {
            break;
        }
        restart_all(&mut cluster, &load, writes).await?;
        usual.extend(load.errors());
    }
    ensure!(seen.is_subset(&usual), "clients see {seen:?} of a move, and {usual:?} of a rolling restart");
    stop.send_replace(true);
    keeper.await??;
    let mut root =
        retry("root logs in", async || connect_as(Some(ROOT), &endpoints, tests::TIMEOUT).await).await?;
    let leased = retry("the key is read", async || root.get("leased", None).await).await?;
    ensure!(leased.kvs().first().map(etcd_client::KeyValue::mod_revision) == Some(created), "{leased:?}");
    retry("authentication is disabled", async || {
        anyhow::Ok(connect_as(Some(ROOT), &endpoints, tests::TIMEOUT).await?.auth_disable().await?)
    })
    .await?;
    compare(&cluster, load, followers, &all).await
}

/// Migrates `CAIRN_TEST_MOVES` clusters to Cairn and back, of the older and of the later etcd by turns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn clients_lose_nothing_while_a_cluster_migrates_and_returns() -> Result<()> {
    let moves = count("CAIRN_TEST_MOVES", 1);
    for turn in 0..moves {
        let etcd = if turn % 2 == 0 { Etcd } else { LaterEtcd };
        move_under_load(etcd, &[Cairn, etcd], if moves == 1 { 300 } else { 5_000 }).await?;
    }
    Ok(())
}
