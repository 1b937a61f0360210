//! Machines that are all started with the same command line and `--join`.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, ConnectOptions};
use tempfile::TempDir;
use tests::support::get;
use tests::{Plan, Port, Server, TIMEOUT, wait_for};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::survey::says;

/// The variable with the secret that members share.
const SECRET: &str = "ETCD_CLUSTER_SECRET";

/// Starts a machine that finds the others by itself, and waits until it serves. Some flags differ only
/// because all members run on one machine.
async fn machine(directory: &Path, name: &str, at: &Port, join: &str) -> Result<Server> {
    machine_with(directory, name, at, join, &[], "").await
}

/// The same with further flags, and with a secret unless it is empty.
pub(crate) async fn machine_with(
    directory: &Path,
    name: &str,
    at: &Port,
    join: &str,
    flags: &[&str],
    secret: &str,
) -> Result<Server> {
    let Plan { flags, mut environment, .. } = Plan::of(0).flags(flags);
    environment.push((SECRET.to_owned(), secret.to_owned()));
    let own = [format!("--name={name}"), format!("--listen-peer-urls={}", at.url())];
    let directory = directory.join(name);
    let join = format!("--join={join}");
    let advertised = format!("--initial-advertise-peer-urls={}", at.url());
    spawn_blocking(move || {
        Server::start_configured(&directory, |client, _| {
            let mut all = vec![
                format!("--data-dir={}", directory.display()),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                advertised,
                join,
            ];
            all.extend(own.into_iter().chain(flags));
            (all, environment)
        })
    })
    .await?
}

/// Waits until these names are all voters. Returns their ids.
pub(crate) async fn voters(client: &mut Client, names: &[&str]) -> Result<Vec<u64>> {
    wait_for("every machine votes", async || {
        let list = client.member_list().await.ok()?;
        let members = list.members();
        let mut found: Vec<(&str, u64)> =
            members.iter().filter(|one| !one.is_learner()).map(|one| (one.name(), one.id())).collect();
        found.sort_unstable();
        let all =
            found.len() == members.len() && found.iter().map(|(name, _)| *name).eq(names.iter().copied());
        all.then(|| found.into_iter().map(|(_, id)| id).collect())
    })
    .await
}

/// Waits for an answer. A new member refuses reads until it has applied its own promotion.
pub(crate) async fn has_the_data(server: &Server) -> Result<()> {
    let mut client = server.client().await?;
    wait_for("the data", async || client.get("k", None).await.ok().filter(|found| found.count() == 1))
        .await?;
    Ok(())
}

/// A machine that looks for a place in a cluster, and ends when this is dropped.
pub(crate) struct Waiting {
    child: Child,
    log: Receiver<String>,
}

impl Waiting {
    pub(crate) fn start(
        directory: &Path,
        name: &str,
        at: &Port,
        join: &str,
        secret: &str,
    ) -> Result<Waiting> {
        let at = at.url();
        let plan = Plan::of(0);
        let mut child = Command::new(tests::binary())
            .arg(format!("--name={name}"))
            .args(["--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:0"])
            .args([&format!("--join={join}"), &format!("--listen-peer-urls={at}")])
            .args([&format!("--initial-advertise-peer-urls={at}"), "--data-dir"])
            .arg(directory)
            .args(plan.flags)
            .envs(plan.environment)
            .env(SECRET, secret)
            .stderr(Stdio::piped())
            .spawn()?;
        let log = BufReader::new(child.stderr.take().context("its log")?);
        let (sender, receiver) = channel();
        std::thread::spawn(move || log.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Ok(Waiting { child, log: receiver })
    }

    /// Waits for a line of its log.
    pub(crate) fn says(&self, words: &str) -> Result<()> {
        let mut last = String::new();
        loop {
            let line = self.log.recv_timeout(TIMEOUT);
            last = line.with_context(|| format!("it does not say {words:?}, but at last {last}"))?;
            if last.contains(words) {
                return Ok(());
            }
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates root, and has everybody log in. Returns a client of root.
async fn log_in(server: &Server) -> Result<Client> {
    let mut client = server.client().await?;
    client.user_add("root", "secret", None).await?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    let root = ConnectOptions::new().with_user("root", "secret");
    Ok(Client::connect([server.endpoint()], Some(root)).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn joining_with_authentication_enabled_needs_approval_by_root() -> Result<()> {
    let directory = TempDir::new()?;
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports[..2].iter().map(Port::url).collect::<Vec<String>>().join(",");
    let path = directory.path();
    let (a, b) = tokio::join!(machine(path, "a", &ports[0], &join), machine(path, "b", &ports[1], &join));
    let a = a?;
    let _b = b?;
    voters(&mut a.client().await?, &["a", "b"]).await?;
    let mut root = log_in(&a).await?;

    let stranger = Waiting::start(&path.join("c"), "c", &ports[2], &join, "")?;
    stranger.says("needs the cluster secret or a peer certificate")?;
    ensure!(root.member_list().await?.members().len() == 2, "it is no member");
    // A secret that the members do not know helps as little.
    drop(stranger);
    let stranger = Waiting::start(&path.join("c"), "c", &ports[2], &join, "a-secret-of-its-own")?;
    stranger.says("needs the cluster secret")?;
    drop(stranger);

    let stranger = Waiting::start(&path.join("c"), "c", &ports[2], &join, "")?;
    stranger.says("needs the cluster secret")?;
    wait_for("the members are connected", async || {
        root.clone().member_add([ports[2].url()], None).await.ok()
    })
    .await?;
    stranger.says("ready to serve client requests")?;
    voters(&mut root, &["a", "b", "c"]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn joining_needs_the_secret_and_the_refusal_says_so() -> Result<()> {
    const OURS: &str = "the-secret-of-our-members";
    let directory = TempDir::new()?;
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports[..2].iter().map(Port::url).collect::<Vec<String>>().join(",");
    let path = directory.path();
    let (a, b) = tokio::join!(
        machine_with(path, "a", &ports[0], &join, &[], OURS),
        machine_with(path, "b", &ports[1], &join, &[], OURS)
    );
    let a = a?;
    let _b = b?;
    wait_for("nobody else is heard", async || {
        a.log().iter().any(|line| line.contains("all members share a secret")).then_some(())
    })
    .await?;
    let mut root = log_in(&a).await?;
    for secret in ["", "the-secret-of-other-ones"] {
        let stranger = Waiting::start(&path.join("x"), "x", &ports[2], &join, secret)?;
        stranger.says("give it the same ETCD_CLUSTER_SECRET")?;
    }
    ensure!(root.member_list().await?.members().len() == 2, "nobody has joined");
    let _c = machine_with(path, "c", &ports[2], &join, &[], OURS).await?;
    voters(&mut root, &["a", "b", "c"]).await?;

    let vars = get(a.client_port(), "/debug/vars")?.body;
    ensure!(vars.contains("cmdline") && !vars.contains(OURS), "{vars}");
    ensure!(!a.log().iter().any(|line| line.contains(OURS)), "the log has the secret");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_machine_joins_by_itself_with_auto_replace_false() -> Result<()> {
    let directory = TempDir::new()?;
    let ports = [Port::reserve()?, Port::reserve()?];
    let join = format!("{},{}", ports[0].url(), ports[1].url());
    let path = directory.path();
    let flags = ["--auto-replace=false", "--cluster-size=1"];
    let a = machine_with(path, "a", &ports[0], &ports[0].url(), &flags, "").await?;
    let b = Waiting::start(&path.join("b"), "b", &ports[1], &join, "")?;
    b.says("this cluster does not add machines automatically")?;
    a.client().await?.member_add([ports[1].url()], None).await?;
    b.says("ready to serve client requests")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_with_join_form_a_cluster_that_replaces_lost_members() -> Result<()> {
    let directory = TempDir::new()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports[..3].iter().map(Port::url).collect::<Vec<String>>().join(",");
    let (a, b, c) = tokio::join!(
        machine(path, "a", &ports[0], &join),
        machine(path, "b", &ports[1], &join),
        machine(path, "c", &ports[2], &join)
    );
    let a = a?;
    let b = b?;
    let c = c?;
    let mut client = b.client().await?;
    let founders = voters(&mut client, &["a", "b", "c"]).await?;
    client.put("k", "v", None).await?;

    // A machine loses its disk, and is started with the same command line.
    drop(a);
    std::fs::remove_dir_all(path.join("a"))?;
    let a = machine(path, "a", &ports[0], &join).await?;
    a.client().await?.put("first", "", None).await.context("it accepts clients only once it votes")?;
    let healed = voters(&mut client, &["a", "b", "c"]).await?;
    ensure!(healed[0] != founders[0] && healed[1..] == founders[1..], "{founders:x?} became {healed:x?}");
    has_the_data(&a).await?;
    let told = |server: &Server, words: &str| server.log().iter().any(|line| line.contains(words));
    let words = "removing a dead member, because its machine asks to join again";
    ensure!(told(&b, words) != told(&c, words), "the leader, and nobody else, says so");

    // A further machine joins, which is not in the list of the others.
    let d = machine(path, "d", &ports[3], &join).await?;
    voters(&mut client, &["a", "b", "c", "d"]).await?;

    // Every machine can be restarted.
    let d = d.kill()?.start()?;
    has_the_data(&d).await?;
    ensure!(voters(&mut client, &["a", "b", "c", "d"]).await?[..3] == healed, "the same members");
    drop((a, c));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_without_disks_recover_from_a_backup_restored_on_one() -> Result<()> {
    let directory = TempDir::new()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports.iter().map(Port::url).collect::<Vec<String>>().join(",");
    let url = format!("file://{}/backups", path.display());
    let flags = ["--backup-url", &url];
    let start = async || -> Result<[Server; 3]> {
        let one = |name, at| machine_with(path, name, &ports[at], &join, &flags, "");
        let (a, b, c) = tokio::join!(one("a", 0), one("b", 1), one("c", 2));
        Ok([a?, b?, c?])
    };
    let machines = start().await?;
    let mut client = machines[0].client().await?;
    voters(&mut client, &["a", "b", "c"]).await?;
    client.put("k", "v", None).await?;
    // An increment is written after 10 MiB, or after 20 seconds.
    for _ in 0..12 {
        client.put("large", vec![7; 1 << 20], None).await?;
    }
    let cairn = |arguments: &[&str]| Command::new(tests::binary()).args(arguments).output();
    let saved = ["backup", "get", "k", "--backup-url", &url, "--print-value-only"];
    wait_for("a backup", async || cairn(&saved).ok().filter(|done| done.stdout == b"v\n")).await?;

    drop(machines);
    for name in ["a", "b", "c"] {
        std::fs::remove_dir_all(path.join(name))?;
    }
    let to = path.join("b");
    let restored = cairn(&["restore", &url, "--data-dir", to.to_str().context("a printable path")?])?;
    ensure!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    let machines = start().await?;
    voters(&mut machines[0].client().await?, &["a", "b", "c"]).await?;
    for machine in &machines {
        has_the_data(machine).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_machine_and_one_with_old_data_never_serve_together() -> Result<()> {
    let directory = TempDir::new()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports.iter().map(Port::url).collect::<Vec<String>>().join(",");
    let url = format!("file://{}/backups", path.display());
    let flags = ["--backup-url", &url];
    let one = |name, at| machine_with(path, name, &ports[at], &join, &flags, "");
    let (a, b, c) = tokio::join!(one("a", 0), one("b", 1), one("c", 2));
    let a = a?;
    let b = b?;
    let c = c?;
    a.client().await?.put("k", "v", None).await?;
    let cairn = |arguments: &[&str]| Command::new(tests::binary()).args(arguments).output().ok();
    let succeeds = |arguments: &[&str]| cairn(arguments).filter(|done| done.status.success());
    wait_for("a backup", async || succeeds(&["backup", "now", "--endpoints", &a.endpoint()])).await?;
    drop(a);
    let to = path.join("a");
    std::fs::remove_dir_all(&to)?;
    let data_dir = format!("--data-dir={}", to.display());
    succeeds(&["restore", &url, "--at=2", &data_dir]).context("a restore")?;
    Waiting::start(&to, "a", &ports[0], &join, "")?.says("this member was restored, but")?;
    drop((b, c));
    let a = one("a", 0).await?;
    // Its question has a short time limit, which a busy machine can exceed.
    let refused =
        || Waiting::start(&path.join("b"), "b", &ports[1], &join, "")?.says("has its data from before");
    refused().or_else(|_| refused())?;
    has_the_data(&a).await
}

/// Restores a snapshot of a cluster with the key `k` on each of these machines.
pub(crate) async fn restore_on(directory: &Path, names: &[&str]) -> Result<()> {
    let source = Server::start(&directory.join("source"), &[])?;
    let mut client = source.client().await?;
    client.put("k", "v", None).await?;
    let snapshot = crate::backup::save(&mut client, directory.join("snapshot")).await?;
    for name in names {
        let mut restore = Command::new(tests::binary());
        let done = restore
            .args(["snapshot", "restore", "--data-dir"])
            .arg(directory.join(name))
            .arg(&snapshot)
            .output()?;
        ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn restoring_every_machine_gives_one_cluster_or_a_refusal_with_advice() -> Result<()> {
    let directory = TempDir::new()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports.iter().map(Port::url).collect::<Vec<String>>().join(",");
    let is_refused = |name, at: usize| {
        let mut refused = Waiting::start(&path.join(name), name, &ports[at], &join, "")?;
        refused.says(
            "only one machine is restored: keep the data directory of one machine, move the other data directories away",
        )?;
        ensure!(!refused.child.wait()?.success());
        Ok(())
    };
    restore_on(path, &["a", "b", "c"]).await?;
    // Each serves while the other one is down, and has the same IDs and the same origin.
    drop(machine(path, "b", &ports[1], &join).await?);
    let a = machine(path, "a", &ports[0], &join).await?;
    // The question of a member that has served has a short time limit, which a busy machine can exceed.
    is_refused("b", 1).or_else(|_| is_refused("b", 1))?;
    is_refused("c", 2)?;
    // A supervisor starts them again while the first one restarts.
    let a = a.kill()?;
    is_refused("b", 1)?;
    is_refused("c", 2)?;
    let a = a.start()?;
    ["b", "c"].into_iter().try_for_each(|name| std::fs::remove_dir_all(path.join(name)))?;
    let b = machine(path, "b", &ports[1], &join).await?;
    has_the_data(&b).await?;
    has_the_data(&a).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_with_old_data_stops_once_a_majority_of_the_restored_cluster_runs() -> Result<()> {
    let directory = TempDir::new()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?];
    let join = ports.iter().map(Port::url).collect::<Vec<String>>().join(",");
    let (a, b) = tokio::join!(machine(path, "a", &ports[0], &join), machine(path, "b", &ports[1], &join));
    drop((a?, b?));
    std::fs::remove_dir_all(path.join("a"))?;
    restore_on(path, &["a"]).await?;
    let a = machine(path, "a", &ports[0], &join).await?.kill()?;

    // It comes late, while the restored cluster is down. Alone it has no quorum, and cannot keep that from
    // starting.
    let mut late = Waiting::start(&path.join("b"), "b", &ports[1], &join, "")?;
    wait_for("it responds to peers", async || get(ports[1].number(), "/members").ok()).await?;
    let a = spawn_blocking(|| a.start()).await??;
    late.says("has its data from before")?;
    ensure!(!late.child.wait()?.success());
    has_the_data(&a).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_on_a_machine_of_join_that_is_no_member_stops_no_member() -> Result<()> {
    let directory = TempDir::new()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?];
    let join = ports.iter().map(Port::url).collect::<Vec<String>>().join(",");
    drop(machine_with(path, "a", &ports[0], &ports[0].url(), &["--cluster-size=1"], "").await?);
    restore_on(path, &["drill", "elsewhere"]).await?;
    let a = machine(path, "a", &ports[0], &join).await?;
    Waiting::start(&path.join("drill"), "drill", &ports[1], &join, "")?
        .says("this member was restored, but")?;
    a.client().await?.put("k", "v", None).await?;
    // Like a promoted standby, it has the flags of these machines, and is none of them.
    has_the_data(&machine(path, "elsewhere", &Port::reserve()?, &join).await?).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_running_member_is_refused() -> Result<()> {
    let directory = TempDir::new()?;
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports[..2].iter().map(Port::url).collect::<Vec<String>>().join(",");
    let path = directory.path();
    let (a, b) = tokio::join!(machine(path, "a", &ports[0], &join), machine(path, "b", &ports[1], &join));
    let a = a?;
    let b = b?;
    let members = voters(&mut a.client().await?, &["a", "b"]).await?;

    let impostor = Waiting::start(&path.join("impostor"), "a", &ports[2], &join, "")?;
    impostor.says("a joining machine needs a different --name and peer URL")?;
    drop(impostor);
    ensure!(voters(&mut b.client().await?, &["a", "b"]).await? == members, "nothing has changed");
    b.client().await?.put("k", "v", None).await.context("the cluster serves")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn among_formerly_standalone_machines_the_one_with_data_forms_the_cluster() -> Result<()> {
    let directory = TempDir::new()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?];
    let join = ports.iter().map(Port::url).collect::<Vec<String>>().join(",");
    Server::start_alone(&path.join("a"), &[])?.client().await?.put("k", "v", None).await?;
    drop(Server::start_alone(&path.join("b"), &[])?);
    let mut empty = Waiting::start(&path.join("b"), "b", &ports[1], &join, "")?;
    empty.says("ready to serve client requests")?;
    let a = machine(path, "a", &ports[0], &join).await?;
    empty.says("have run as separate clusters")?;
    ensure!(!empty.child.wait()?.success());
    let status = || crate::commands::run(&format!("cairn status --endpoints {}", a.endpoint()));
    ensure!(status()?.out.contains("This is the only member"));
    tests::wait_for_problem(&a.endpoint(), "MachinesMissing", true).await?;
    std::fs::remove_dir_all(path.join("b"))?;
    let b = machine(path, "b", &ports[1], &join).await?;
    voters(&mut a.client().await?, &["a", "b"]).await?;
    ensure!(!status()?.out.contains("This is the only member"));
    has_the_data(&b).await
}

#[test]
fn machines_that_have_run_alone_do_not_both_serve_with_initial_cluster() -> Result<()> {
    let directory = TempDir::new()?;
    let ports = [Port::reserve()?, Port::reserve()?];
    let start = |name: &str, at: &Port| {
        let path = directory.path().join(name);
        Server::start_configured(&path, |client, _| {
            let flags = vec![
                format!("--name={name}"),
                format!("--data-dir={}", path.display()),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls={}", at.url()),
                format!("--initial-advertise-peer-urls={}", at.url()),
                format!("--initial-cluster=a={},b={}", ports[0].url(), ports[1].url()),
            ];
            (flags, Vec::new())
        })
    };
    for name in ["a", "b"] {
        drop(Server::start_alone(&directory.path().join(name), &[])?);
    }
    // As on etcd, the flag alone does not keep a member from serving.
    let _first = start("a", &ports[0])?;
    ensure!(start("b", &ports[1]).is_err());
    let reason = std::fs::read_to_string(directory.path().join("b/member/outdated"))?;
    ensure!(reason.contains("--initial-cluster names both"), "{reason}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_disk_of_a_lone_member_grows_on_another_of_its_machines() -> Result<()> {
    let directory = TempDir::new()?;
    let ports = [Port::reserve()?, Port::reserve()?];
    let path = directory.path();
    drop(machine_with(path, "a", &ports[0], &ports[0].url(), &["--cluster-size=1"], "").await?);
    let join = format!("{},{}", ports[0].url(), ports[1].url());
    let moved = machine(path, "a", &ports[1], &join).await?;
    let _new = machine(path, "b", &ports[0], &join).await?;
    voters(&mut moved.client().await?, &["a", "b"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs time"]
async fn a_machine_that_waits_for_a_dead_member_names_the_removal() -> Result<()> {
    const REMOVAL: &str = "`cairn member remove z`";
    let directory = tempfile::tempdir()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports.each_ref().map(Port::url).join(",");
    let start = |name, at| machine(path, name, &ports[at], &join);
    let (x, _y, z) = tokio::try_join!(start("x", 0), start("y", 1), start("z", 2))?;
    drop(z);

    let socket = path.join("notify");
    let log = path.join("log");
    let manager = tokio::net::UnixDatagram::bind(&socket)?;
    let receive = async |is_wanted: fn(&str) -> bool| {
        let mut bytes = [0; 4096];
        loop {
            let length = manager.recv(&mut bytes).await?;
            if is_wanted(std::str::from_utf8(&bytes[..length])?) {
                return anyhow::Ok(());
            }
        }
    };
    let client = Port::reserve()?;
    let peer = Port::reserve()?;
    let mut flags = testkit::member_flags("new", &path.join("new"), &client.url(), &peer.url(), "");
    flags.retain(|flag| flag != "--initial-cluster=");
    flags.extend([format!("--join={join}"), format!("--log-outputs={}", log.display())]);
    let environment = [("NOTIFY_SOCKET".to_owned(), socket.display().to_string())];
    let _new = testkit::Process::spawn(tests::binary(), &flags, &environment)?;
    timeout(TIMEOUT, receive(|state| state.starts_with("STATUS=waiting") && state.contains(REMOVAL)))
        .await??;
    says("status", &[x.endpoint()], 0, REMOVAL).await?;
    says("member remove z", &[x.endpoint()], 0, "removed").await?;
    timeout(TIMEOUT, receive(|state| state == "READY=1")).await??;
    timeout(TIMEOUT, receive(|state| state == "STATUS=")).await??;
    ensure!(std::fs::read_to_string(log)?.contains(REMOVAL));
    Ok(())
}
