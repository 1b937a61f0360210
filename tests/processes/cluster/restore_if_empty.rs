//! Machines that start without data beside their backups, with and without `--restore-if-empty`.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, ConnectOptions};
use tempfile::TempDir;
use testkit::{Launch, Member, Process, Signal};
use tests::{Plan, wait_for};

use crate::join::voters;

const FLAG: &str = "--restore-if-empty";
const WARNING: &str = "started without the data of older backups";

/// Machines with one folder of backups.
struct Site {
    directory: TempDir,
    machines: Vec<Member>,
}

impl Site {
    fn new(names: &[&str]) -> Result<Site> {
        let directory = TempDir::new()?;
        fs::create_dir(directory.path().join("backups"))?;
        let machines = names.iter().map(|name| Member::new(name, &directory.path().join(name)));
        Ok(Site { machines: machines.collect::<Result<_>>()?, directory })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn flag(&self, flag: &str, name: &str) -> String {
        format!("--{flag}={}", self.path(name).display())
    }

    fn url(&self) -> String {
        format!("--backup-url=file://{}", self.path("backups").display())
    }

    fn launch(&self, at: usize, flags: &[&str]) -> Launch {
        let Plan { flags, environment, .. } = Plan::of(0).flags(&[&self.url()]).flags(flags);
        let mut launch = Launch { environment, ..self.machines[at].launch(tests::binary(), &[]) };
        launch.arguments.retain(|flag| !flag.starts_with("--initial-cluster="));
        launch.arguments.extend(flags);
        launch
    }

    fn serve(&self, at: usize, flags: &[&str]) -> Result<Process> {
        let process = self.launch(at, flags).spawn()?;
        process.ready().map(|()| process)
    }

    /// Runs a command of the binary at a machine.
    fn ask(&self, at: usize, arguments: &[&str]) -> String {
        cairn(&[arguments, &["--endpoints", &self.machines[at].client.url()]].concat())
    }

    /// Writes the key `k`, and backs it up. Returns its former value and the new revision.
    async fn swap(&self, at: usize, value: &str) -> Result<(String, i64)> {
        let swapped =
            swap(&mut Client::connect([self.machines[at].client.url()], None).await?, value).await?;
        self.back_up(at, &[]).await.map(|()| swapped)
    }

    async fn back_up(&self, at: usize, flags: &[&str]) -> Result<()> {
        let command = [&["backup", "now", "-w", "json"], flags].concat();
        wait_for("a backup", async || self.ask(at, &command).contains("\"revision\"").then_some(())).await
    }

    /// Waits until `cairn status` prints these words. Returns its output on one line.
    async fn status(&self, at: usize, words: &str) -> Result<String> {
        let status = || self.ask(at, &["status"]).split_whitespace().collect::<Vec<_>>().join(" ");
        wait_for(words, async || Some(status()).filter(|text| text.contains(words)))
            .await
            .with_context(status)
    }

    /// Stops a machine, and deletes its data.
    fn lose(&self, at: usize, process: &Process) -> Result<()> {
        process.signal(Signal::TERM)?;
        process.wait()?;
        Ok(fs::remove_dir_all(&self.machines[at].directory)?)
    }

    /// Creates the cluster of the first machine while its backups are out of reach.
    fn found_empty(&self) -> Result<()> {
        self.serve(0, &["--backup-url="]).map(drop)
    }

    /// Leaves only the backups of a machine that has written `value`.
    async fn run_and_lose(&self, at: usize, flags: &[&str], value: &str) -> Result<(String, i64)> {
        let process = self.serve(at, flags)?;
        let swapped = self.swap(at, value).await?;
        self.lose(at, &process).map(|()| swapped)
    }
}

/// All that a command of the binary prints.
fn cairn(arguments: &[&str]) -> String {
    let output = Command::new(tests::binary()).args(arguments).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

async fn swap(client: &mut Client, value: &str) -> Result<(String, i64)> {
    let former = client.get("k", None).await?.kvs().first().map_or(Ok(""), |one| one.value_str())?.to_owned();
    Ok((former, client.put("k", value, None).await?.header().context("a header")?.revision()))
}

fn has_logged(process: &Process, words: &str) -> bool {
    process.log().iter().any(|line| line.contains(words))
}

async fn logs(process: &Process, words: &str) -> Result<()> {
    wait_for(words, async || has_logged(process, words).then_some(()))
        .await
        .with_context(|| process.log_tail())
}

#[tokio::test]
async fn a_member_loses_its_disks_twice_and_repeats_no_revision() -> Result<()> {
    let site = Site::new(&["a"])?;
    fs::write(site.path("key"), [7; 32])?;
    let flags = [FLAG, &site.flag("wal-dir", "wal"), &site.flag("backup-key-file", "key")];
    for (expected, value, revision) in [("", "1", 2), ("1", "2", 1_000_000_003), ("2", "3", 2_000_000_004)] {
        assert_eq!(site.run_and_lose(0, &flags, value).await?, (expected.to_owned(), revision));
        fs::remove_dir_all(site.path("wal"))?;
    }
    let without_key = site.launch(0, &flags[..2]).spawn()?;
    logs(&without_key, "with --backup-key-file").await?;
    without_key.signal(Signal::TERM)?;
    without_key.wait()?;

    // What the start of an empty member would accept.
    fs::create_dir_all(site.path("a/member/snap"))?;
    fs::write(site.path("a/notes.txt"), "")?;
    let process = site.serve(0, &flags)?;
    assert!(process.log().iter().all(|line| line.starts_with('{')), "{:?}", process.log());
    drop(process);
    // A member with data reads no backups.
    let _process = site.serve(0, &flags[..2])?;
    let mut client = Client::connect([site.machines[0].client.url()], None).await?;
    assert_eq!(swap(&mut client, "4").await?, ("3".to_owned(), 3_000_000_005));
    Ok(())
}

#[tokio::test]
async fn machines_of_join_with_authentication_lose_all_disks_twice_and_then_one() -> Result<()> {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    let site = Site::new(&NAMES)?;
    fs::write(site.path("secret"), "the-secret-of-our-members")?;
    let join = format!("--join={}", Vec::from_iter(site.machines.iter().map(Member::advertised)).join(","));
    let flags = [FLAG, &join, &site.flag("cluster-secret-file", "secret"), "--bcrypt-cost=4"];
    let root = async || {
        let options = ConnectOptions::new().with_user("root", "secret");
        let mut client = Client::connect([site.machines[1].client.url()], Some(options)).await?;
        voters(&mut client, &NAMES).await.map(|_| client)
    };
    let mut running = Vec::new();
    for (expected, value, revision) in [("", "1", 2), ("1", "2", 1_000_000_003), ("2", "3", 2_000_000_004)] {
        running.clear();
        NAMES.iter().for_each(|name| _ = fs::remove_dir_all(site.path(name)));
        for at in [2, 1, 0] {
            running.push(site.launch(at, &flags).spawn()?);
        }
        running.iter().rev().try_for_each(Process::ready)?;
        if expected.is_empty() {
            site.ask(0, &["user", "add", "root:secret"]);
            site.ask(0, &["auth", "enable"]);
        }
        assert!(
            site.swap(0, value).await.is_err_and(|error| error.to_string().contains("user name is empty"))
        );
        assert_eq!(swap(&mut root().await?, value).await?, (expected.to_owned(), revision));
        site.back_up(0, &["--user=root:secret"]).await?;
    }
    site.lose(0, &running[2])?;
    let first = site.serve(0, &flags)?;
    assert!(has_logged(&first, "joining an existing cluster"));
    assert_eq!(swap(&mut root().await?, "4").await?, ("3".to_owned(), 2_000_000_005));
    assert!(!running.iter().any(|process| has_logged(process, WARNING)));
    Ok(())
}

#[tokio::test]
async fn an_interrupted_restore_is_repeated() -> Result<()> {
    let site = Site::new(&["a"])?;
    site.run_and_lose(0, &[], "1").await?;
    fs::create_dir(site.path("a"))?;
    // The limit on the size of files kills the process: first while it writes the store, and then the WAL.
    for (blocks, remains) in [(8, "a/.downloading"), (16_384, "a/.restoring")] {
        let script = format!("ulimit -f {blocks}; exec \"$0\" \"$@\"");
        let process = site.launch(0, &[FLAG]).through("sh", &["-c", &script]).spawn()?;
        process.wait()?;
        ensure!(site.path(remains).exists(), "{}", process.log_tail());
    }
    fs::create_dir(site.path("backups-unmounted"))?;
    let (_, log) = site.launch(0, &[FLAG, &(site.url() + "-unmounted")]).spawn()?.refusal()?;
    assert!(log.contains("was interrupted"), "{log}");
    let _process = site.serve(0, &[FLAG])?;
    assert_eq!(site.swap(0, "2").await?.0, "1");
    assert_eq!(fs::read_dir(site.path("a"))?.count(), 1, "only `member` is left");
    Ok(())
}

#[tokio::test]
async fn all_machines_wait_while_the_first_cannot_read_the_backups() -> Result<()> {
    let site = Site::new(&["a", "b"])?;
    site.run_and_lose(0, &[], "1").await?;
    fs::rename(site.path("backups"), site.path("away"))?;
    let join = format!("--join={},{}", site.machines[0].advertised(), site.machines[1].advertised());
    let _a = site.launch(0, &[FLAG, &join]).spawn()?;
    let b = site.launch(1, &[FLAG, &join]).spawn()?;
    site.status(0, "waiting to restore the newest backup: cannot read").await?;
    site.status(1, "is reading the backups").await?;
    fs::rename(site.path("away"), site.path("backups"))?;
    b.ready()?;
    assert_eq!(site.swap(0, "2").await?.0, "1");
    Ok(())
}

#[tokio::test]
async fn a_missing_bucket_and_lost_manifests_do_not_count_as_empty() -> Result<()> {
    let site = Site::new(&["a"])?;
    let bucket = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("--backup-url=s3://missing/path?endpoint=http://{}&region=r", bucket.local_addr()?);
    std::thread::spawn(move || {
        for mut stream in bucket.incoming().map_while(Result::ok) {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ =
                stream.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n<Error><Code>NoSuchBucket</Code></Error>");
        }
    });
    let mut launch = site.launch(0, &[FLAG, &url]);
    launch
        .environment
        .extend(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name.to_owned(), "x".to_owned())));
    let process = launch.spawn()?;
    assert!(site.status(0, "waiting to restore").await?.contains("NoSuchBucket"));
    drop(process);

    site.run_and_lose(0, &[], "1").await?;
    let cluster = fs::read_dir(site.path("backups"))?.next().context("a cluster")??.path();
    for folder in fs::read_dir(&cluster)?.flatten().filter(|folder| folder.file_name() != "full") {
        fs::remove_dir_all(folder.path())?;
    }
    let process = site.launch(0, &[FLAG]).spawn()?;
    logs(&process, "no manifest").await?;
    fs::remove_dir_all(cluster)?;
    process.ready()
}

#[tokio::test]
async fn a_machine_that_has_seen_the_cluster_elsewhere_waits_for_an_operator() -> Result<()> {
    let site = Site::new(&["a", "b", "c"])?;
    let a = site.serve(0, &[])?;
    site.swap(0, "a").await?;
    logs(&site.launch(1, &[FLAG]).spawn()?, "is running on other machines").await?;
    // A pod that starts before the one which it replaces has stopped.
    let pod = site.launch(2, &[FLAG, "--name=a"]).spawn()?;
    logs(&pod, "is running, and responds at").await?;
    site.lose(0, &a)?;
    pod.ready()?;
    assert_eq!(site.swap(2, "c").await?.0, "a");
    site.lose(2, &pod)?;

    let b = site.launch(1, &[FLAG]).spawn()?;
    site.status(1, "could make a second cluster").await?;
    cairn(&["restore", &site.url(), &site.flag("data-dir", "b")]);
    b.ready()?;
    assert_eq!(site.swap(1, "b").await?.0, "c");
    assert!(!site.path("b/restore-held").exists());
    Ok(())
}

#[tokio::test]
async fn an_empty_cluster_needs_a_writable_store_in_which_no_machine_sees_backups() -> Result<()> {
    let site = Site::new(&["a", "b"])?;
    site.run_and_lose(0, &[], "1").await?;
    // This keeps even root from writing.
    fs::create_dir_all(site.path("backups-bare/write-test"))?;
    let join = format!("--join={},{}", site.machines[0].advertised(), site.machines[1].advertised());
    let a = site.launch(0, &[FLAG, &join, &(site.url() + "-bare")]).spawn()?;
    let b = site.launch(1, &[FLAG, &join]).spawn()?;
    logs(&a, "has no backups and is not writable").await?;
    fs::remove_dir(site.path("backups-bare/write-test"))?;
    logs(&a, &format!("{} sees backups", site.machines[1].advertised())).await?;
    fs::remove_dir_all(site.path("backups-bare"))?;
    std::os::unix::fs::symlink("backups", site.path("backups-bare"))?;
    b.ready()?;
    assert_eq!(site.swap(0, "2").await?.0, "1");
    Ok(())
}

#[tokio::test]
async fn a_single_member_of_an_existing_cluster_restores_or_waits() -> Result<()> {
    let site = Site::new(&["a"])?;
    let flags = [FLAG, "--initial-cluster-state=existing"];
    logs(&site.launch(0, &flags).spawn()?, "forbids creating an empty cluster").await?;
    site.run_and_lose(0, &[FLAG], "1").await?;
    assert_eq!(site.run_and_lose(0, &flags, "2").await?.0, "1");
    Ok(())
}

#[tokio::test]
async fn neither_file_times_nor_a_reused_address_revive_a_former_id() -> Result<()> {
    let site = Site::new(&["a", "b"])?;
    site.run_and_lose(0, &[], "old").await?;
    let old = fs::read_dir(site.path("backups"))?.next().context("a cluster")??.path();
    site.run_and_lose(1, &[FLAG], "new").await?;
    for manifest in fs::read_dir(old.join("manifest"))? {
        fs::File::open(manifest?.path())?.set_modified(SystemTime::now() + Duration::from_secs(9))?;
    }
    let _unrelated = site.serve(0, &["--backup-url="])?;
    assert_eq!(site.run_and_lose(1, &[FLAG], "newer").await?.0, "new");
    Ok(())
}

#[tokio::test]
async fn the_backups_of_two_clusters_are_not_restored_and_the_status_says_so_beforehand() -> Result<()> {
    let site = Site::new(&["a", "b"])?;
    site.run_and_lose(0, &[], "a").await?;
    let b = site.serve(1, &[])?;
    let status = site.status(1, WARNING).await?;
    assert!(status.contains("move the directory") && status.contains("OlderBackups"), "{status}");
    drop(b);
    let b = site.serve(1, &[FLAG])?;
    site.status(1, "--restore-if-empty would wait for an operator").await?;
    site.lose(1, &b)?;
    logs(&site.launch(0, &[FLAG]).spawn()?, "there are backups of several clusters").await
}

#[tokio::test]
async fn the_status_names_the_settings_that_would_keep_members_from_returning() -> Result<()> {
    let site = Site::new(&["a", "b"])?;
    let a = site.serve(0, &[FLAG, "--bcrypt-cost=4"])?;
    site.swap(0, "1").await?;
    assert!(!site.ask(0, &["status"]).contains(FLAG));
    site.ask(0, &["member", "add", "b", "--learner", "--peer-urls", &site.machines[1].advertised()]);
    site.status(0, "--join in place of").await?;
    site.ask(0, &["user", "add", "root:secret"]);
    drop(a);
    let _a =
        site.serve(0, &[FLAG, "--cluster-size=1", &format!("--join={}", site.machines[0].advertised())])?;
    site.swap(0, "2").await?;
    assert!(!site.ask(0, &["status"]).contains(FLAG));
    site.ask(0, &["auth", "enable"]);
    assert!(site.ask(0, &["status", "--user=root:secret"]).contains(FLAG));
    Ok(())
}

#[tokio::test]
async fn a_new_cluster_beside_older_backups_names_them() -> Result<()> {
    let site = Site::new(&["a"])?;
    site.run_and_lose(0, &[], "1").await?;
    site.found_empty()?;
    let empty = site.serve(0, &[])?;
    logs(&empty, WARNING).await?;
    let status = site.status(0, WARNING).await?;
    let timeline = status
        .split('`')
        .find_map(|part| part.strip_prefix("cairn restore --timeline "))
        .context("a timeline")?;
    site.lose(0, &empty)?;
    let named = format!("--timeline {timeline} selects");
    assert!(cairn(&["restore", &site.url(), "--dry-run"]).contains(&named));

    // The flag leaves this choice to the operator too, and then starts with the result.
    let waiting = site.launch(0, &[FLAG]).spawn()?;
    logs(&waiting, &named).await?;
    cairn(&["restore", &site.url(), &site.flag("data-dir", "a"), "--timeline", timeline]);
    waiting.ready()?;
    assert_eq!(site.swap(0, "2").await?.0, "1");
    Ok(())
}

#[tokio::test]
async fn the_warning_outlasts_a_restart_and_ends_when_the_older_timeline_is_retired() -> Result<()> {
    let site = Site::new(&["a"])?;
    site.run_and_lose(0, &[], "1").await?;
    site.found_empty()?;
    logs(&site.serve(0, &[])?, WARNING).await?;
    let _process = site.serve(0, &[])?;
    let status = site.status(0, WARNING).await?;
    let timeline =
        status.split('`').find_map(|part| part.strip_prefix("cairn backup retire ")).context("a timeline")?;
    assert!(cairn(&["backup", "retire", timeline, &site.url()]).contains("retired timeline"));
    wait_for("no warning", async || (!site.ask(0, &["status"]).contains(timeline)).then_some(())).await
}

#[test]
fn the_flag_is_refused_only_where_it_could_not_work() -> Result<()> {
    let site = Site::new(&["a", "b"])?;
    let both = format!(
        "--initial-cluster={},{}",
        site.machines[0].initial_cluster, site.machines[1].initial_cluster
    );
    let service = format!("--discovery-endpoints={}", site.machines[1].client.url());
    for (flags, words) in [
        (&[FLAG, "--backup-url="][..], "needs the --backup-url"),
        (&[FLAG, &both], "needs a single member or --join"),
        (&[FLAG, &service, "--discovery-token=t"], "needs a single member or --join"),
        // A member that was added looks for its cluster.
        (&[FLAG, &both, "--initial-cluster-state=existing"], "cannot fetch cluster info"),
    ] {
        let (_, log) = site.launch(0, flags).spawn()?.refusal()?;
        assert!(log.contains(words), "{log}");
    }
    site.serve(0, &[FLAG, &format!("--initial-cluster={}", site.machines[0].initial_cluster)]).map(drop)
}
