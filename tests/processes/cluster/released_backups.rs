//! Members that this release and the last one restore from the same backups must be equal, since they can
//! form one cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use backend::{Backend, Options, Storage, Table, TableOp};
use etcd_client::{Client, PutOptions};
use testkit::{Member, Signal};
use tests::{Cluster, Plan, System, wait_for};

fn run(binary: &Path, directory: &Path, line: &str) -> Result<()> {
    let output = Command::new(binary).args(line.split_whitespace()).current_dir(directory).output()?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Writes keys, leases, users and tenants before a full backup and after it. Returns the revision and the
/// index of that backup.
async fn back_up(binary: &Path, directory: &Path, flags: &[String]) -> Result<(i64, u64)> {
    let member = Member::new("a", &directory.join("a"))?;
    let process = member.launch(binary, flags).spawn()?;
    process.ready()?;
    let mut client = Client::connect([member.client.url()], None).await?;
    let ask = |line: &str| run(binary, directory, &format!("{line} --endpoints {}", member.client.url()));
    let mut revision = 0;
    let mut full = 0;
    for name in ["early", "late"] {
        let tenant = format!("tenant set {name} --prefix /{name}/ --quota 9MiB --user {name}");
        wait_for("a tenant", async || ask(&tenant).ok()).await?;
        let lease = client.lease_grant(3_600, None).await?.id();
        for number in 0..60 {
            let options = PutOptions::new().with_lease(lease * (number % 2));
            let put = client.put(
                format!("/{name}/{}", number % 25),
                name.repeat(200 * number as usize),
                Some(options),
            );
            revision = put.await?.header().context("a header")?.revision();
        }
        client.compact(revision - 30, None).await?;
        if full == 0 {
            wait_for("a backup", async || ask("backup now").ok()).await?;
            full = revision;
        }
        client.delete(format!("/{name}/3"), None).await?;
    }
    process.signal(Signal::TERM)?;
    process.wait()?;
    let cluster = fs::read_dir(directory.join("backups"))?.next().context("a cluster")??.path();
    let names =
        fs::read_dir(cluster.join("full"))?.filter_map(|file| file.ok()?.file_name().into_string().ok());
    Ok((full, names.max().context("a full backup")?[..20].parse()?))
}

#[tokio::test]
#[ignore = "long: it needs the last release in CAIRN_RELEASED_BIN"]
async fn a_restore_equals_that_of_the_last_release() -> Result<()> {
    let released =
        PathBuf::from(std::env::var_os("CAIRN_RELEASED_BIN").context("CAIRN_RELEASED_BIN is not set")?);
    for is_encoded in [false, true] {
        let temporary = tempfile::tempdir()?;
        let directory = temporary.path();
        fs::create_dir(directory.join("backups"))?;
        fs::write(directory.join("key"), [7; 32])?;
        let url = format!("--backup-url=file://{}/backups", directory.display());
        let mut flags = vec![url.clone()];
        if is_encoded {
            flags.push(format!("--backup-key-file={}/key", directory.display()));
            flags.extend(["--backup-compression=zstd", "--keep-history=1h"].map(str::to_owned));
        }
        let (full, index) = back_up(&released, directory, &flags).await?;
        // The commands that a restore prints for the other members name the index too.
        let base = format!("--at={full} --index={index}");
        let later = format!("--at={}", full + 20);
        for choice in ["", &base, &later, "--bump-revision=0 --compression=zstd"] {
            let restore = |binary: &Path| -> Result<_> {
                run(binary, directory, &format!("restore {url} --key-file=key --data-dir=new {choice}"))?;
                let member = directory.join("new/member");
                let store = Backend::open(Storage::File(member.join("cairn.redb")), Options::default())?;
                // The last release has no record of the backups, and members never compare that row.
                store.write_ops(vec![TableOp::delete(Table::Cluster, b"cairnBackups".as_slice())]);
                // This hash covers every row of every table. The origin has the revision and the digest of
                // the state.
                let state =
                    (store.hash_tables()?, store.consistent(), fs::read_to_string(member.join("origin"))?);
                fs::remove_dir_all(directory.join("new"))?;
                Ok(state)
            };
            assert_eq!(restore(tests::binary())?, restore(&released)?, "{choice} of {flags:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it needs the last release in CAIRN_RELEASED_BIN"]
async fn the_last_release_reads_backups_to_which_a_stopping_follower_has_added() -> Result<()> {
    let released =
        PathBuf::from(std::env::var_os("CAIRN_RELEASED_BIN").context("CAIRN_RELEASED_BIN is not set")?);
    let temporary = tempfile::tempdir()?;
    let directory = temporary.path();
    let url = format!("file://{}/backups", temporary.path().display());
    let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) };
    let mut cluster = Cluster::start(plan.flags(&["--backup-url", &url])).await?;
    let now = format!("backup now --endpoints {}", cluster.endpoint(0));
    wait_for("a backup", async || run(tests::binary(), directory, &now).ok()).await?;
    let leader = cluster.leader().await?;
    let others = cluster.others(leader);
    cluster.client(&[others[0]]).await?.put("last", "write", None).await?;
    cluster.kill(leader)?;
    cluster.kill(others[1])?;
    cluster.terminate(others[0]).await?;
    for command in
        ["backup list", "backup verify --all", "restore --data-dir=new", "backup prune --keep=1 --yes"]
    {
        run(&released, directory, &format!("{command} {url}"))?;
    }
    run(tests::binary(), directory, &format!("backup get last {url}"))
}
