//! `--auto-repair`: members whose disks turn bytes over come back with the data of the others, while clients
//! go on.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use backend::{Backend, Storage, row_key};
use etcd_client::{AlarmAction, AlarmType};
use tempfile::TempDir;
use tests::support::{Rng, get};
use tests::{Cluster, Plan, System, connect_as, wait_for, wait_for_problem};

use crate::load::Load;

/// The writes that have to be acknowledged before the next fault.
const WRITES: u64 = 200;

/// The bytes of a log that are turned over. Some are padding, whose change is harmless, so it takes several.
const ENOUGH: usize = 20;

const REPAIRED: &str = "the member has repaired itself";

async fn cluster(size: usize) -> Result<Cluster> {
    cluster_with(size, &[]).await
}

async fn cluster_with(size: usize, flags: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::start(Plan::of(size).flags(&["--auto-repair"]).flags(flags)).await?;
    for index in cluster.indexes() {
        let record = cluster.data_directory(index).join("member/repair.json");
        let voters = format!("\"voters\":{size}");
        wait_for("it knows the others", async || {
            fs::read_to_string(&record).ok().filter(|record| record.contains(&voters))
        })
        .await?;
    }
    Ok(cluster)
}

/// The only segment of a member's log.
fn log(data: &Path) -> Result<PathBuf> {
    segment(&data.join("member/wal"))
}

fn segment(directory: &Path) -> Result<PathBuf> {
    let entries = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    entries.into_iter().find(|path| path.extension().is_some_and(|kind| kind == "wal")).context("a log")
}

/// Turns bytes over in the first half of what a file holds. Zeros are space that is not in use yet.
fn turn_over(path: &Path, bytes: usize, rng: &mut Rng) -> Result<()> {
    let contents = fs::read(path)?;
    // Whole pages are skipped first: without optimisation, 64 MB of single bytes take seconds.
    let pages = contents.chunks(4096).rposition(|page| page != &[0; 4096][..page.len()]).unwrap_or(0) + 1;
    let used = &contents[..contents.len().min(4096 * pages)];
    let end = used.iter().rposition(|byte| *byte != 0).context("an empty file")? as u64;
    let file = File::options().write(true).open(path)?;
    for _ in 0..bytes {
        let at = 4096 + rng.below(end.saturating_sub(8192).max(2) / 2);
        file.write_all_at(&[!contents[usize::try_from(at)?]], at)?;
    }
    Ok(())
}

fn evidence(data: &Path) -> Result<Vec<String>> {
    let names = fs::read_dir(data)?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.filter(|name| name.starts_with("member-damaged-")).collect())
}

/// Fills the log, so that damage is in the middle of it.
async fn write(cluster: &Cluster) -> Result<()> {
    let mut client = cluster.client(&[0]).await?;
    for key in 0..WRITES {
        client.put(key.to_string(), "a value", None).await?;
    }
    Ok(())
}

async fn logs(cluster: &Cluster, index: usize, text: &str) -> Result<()> {
    let found = wait_for(text, async || cluster.log(index).contains(text).then_some(())).await;
    found.with_context(|| cluster.log_tails())
}

/// Stops a member and corrupts its WAL, so that it cannot start.
fn damage(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.kill(index)?;
    turn_over(&log(cluster.data_directory(index))?, ENOUGH, &mut Rng(1))
}

/// The numbers of voters and of learners.
async fn roles(cluster: &Cluster, at: usize) -> Result<(usize, usize)> {
    let list = cluster.client(&[at]).await?.member_list().await?;
    let learners = list.members().iter().filter(|member| member.is_learner()).count();
    Ok((list.members().len() - learners, learners))
}

fn port(endpoint: &str) -> Result<u16> {
    Ok(endpoint.rsplit_once(':').context("a port")?.1.parse()?)
}

/// Waits until the alarm for blocked repairs is raised, or until it has ended.
async fn until_blocked(cluster: &Cluster, at: usize, is_blocked: bool) -> Result<()> {
    let has_alarm =
        async || Some(cluster.status(at).await?.errors().concat().contains("alarm:REPAIR_BLOCKED"));
    let found =
        wait_for("the alarm changes", async || has_alarm().await.filter(|has| *has == is_blocked)).await;
    found.map(drop).with_context(|| cluster.log_tails())
}

/// Writes into `repair.json` what fbcf692 writes when its member has found damage.
fn begin_as_fbcf692(data: &Path) -> Result<()> {
    const FIXTURE: &str =
        include_str!("../../../crates/member/server/tests/fixtures/repair-fbcf692/leaving/repair.json");
    let path = data.join("repair.json");
    let mut record = serde_json::from_str::<serde_json::Value>(FIXTURE)?;
    let own: serde_json::Value = serde_json::from_slice(&fs::read(data.join("member/repair.json"))?)?;
    for field in ["cluster", "member", "peer_urls", "others"] {
        record[field] = own[field].clone();
    }
    record["last"]["former"] = own["member"].clone();
    Ok(fs::write(path, record.to_string())?)
}

async fn repaired(cluster: &Cluster, index: usize) -> Result<()> {
    logs(cluster, index, REPAIRED).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_wal_is_repaired_at_most_once_a_day() -> Result<()> {
    for seed in 1..=3 {
        let mut rng = Rng(seed);
        let mut cluster = cluster(3).await?;
        let load = Load::start(&cluster, &[0, 1, 2]);
        load.progress(WRITES).await?;
        let damaged = usize::try_from(rng.below(3))?;
        let data = cluster.data_directory(damaged).to_owned();
        cluster.kill(damaged)?;
        turn_over(&log(&data)?, ENOUGH, &mut rng)?;
        cluster.start_member(damaged)?;
        load.progress(WRITES).await?;
        repaired(&cluster, damaged).await?;
        load.progress(WRITES).await?;
        load.finish(&cluster, &[0, 1, 2]).await?;
        ensure!(evidence(&data)?.len() == 1, "the damaged data are kept");

        cluster.kill(damaged)?;
        turn_over(&log(&data)?, ENOUGH, &mut rng)?;
        cluster.start_member(damaged)?;
        ensure!(!cluster.ended(damaged).await?.success(), "seed {seed}: it goes on");
        ensure!(cluster.log(damaged).contains("only one repair a day"), "{}", cluster.log_tails());
        ensure!(evidence(&data)?.len() == 1, "nothing else is set aside");
        let other = cluster.others(damaged)[0];
        until_blocked(&cluster, other, true).await?;
        wait_for_problem(&cluster.endpoint(other), "DataDamaged", true).await?;
        cluster.client(&[other]).await?.put("the alarm", "stops no writes", None).await?;
        ensure!(get(port(&cluster.endpoint(other))?, "/health")?.status == 200, "nor a probe");
    }
    Ok(())
}

/// Where `text` stands in a file.
fn places(path: &Path, text: &[u8]) -> Result<Vec<u64>> {
    let contents = fs::read(path)?;
    let found = contents.windows(text.len()).enumerate().filter(|(_, window)| *window == text);
    Ok(found.map(|(at, _)| at as u64).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_corrupt_database_row_is_repaired() -> Result<()> {
    const VALUE: &str = "a value that stands nowhere else, and is turned over on one disk";
    let mut cluster = cluster(3).await?;
    write(&cluster).await?;
    cluster.client(&[0]).await?.put("marked", VALUE, None).await?;
    let data = cluster.data_directory(2).to_owned();
    let store = data.join("member/cairn.redb");
    // Others may have acknowledged the row before this member has it.
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    // It closes its store, so the row is read from there again, not from the log.
    cluster.terminate(2).await?;
    let rows = places(&store, VALUE.as_bytes())?;
    ensure!(!rows.is_empty(), "the row is in the store");
    let file = File::options().write(true).open(&store)?;
    for row in rows {
        file.write_all_at(b"A", row)?;
    }
    cluster.start_member(2)?;
    repaired(&cluster, 2).await?;
    ensure!(evidence(&data)?.len() == 1, "the damaged data are kept");
    let found = cluster.client(&[2]).await?.get("marked", None).await?;
    ensure!(found.kvs().first().is_some_and(|kv| kv.value() == VALUE.as_bytes()), "{found:?}");
    Ok(())
}

/// Some of the bytes belong to nothing, and others show themselves when all is read for the hashes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: chance decides what is damaged"]
async fn a_member_with_a_damaged_store_has_the_data_of_the_others_in_the_end() -> Result<()> {
    for seed in 1..=4 {
        let mut rng = Rng(seed);
        let mut cluster = cluster(3).await?;
        let load = Load::start(&cluster, &[0, 1, 2]);
        load.progress(10 * WRITES).await?;
        let damaged = usize::try_from(rng.below(3))?;
        let store = cluster.data_directory(damaged).join("member/cairn.redb");
        if seed % 2 == 0 {
            // The member finds it out while it runs.
            turn_over(&store, 200, &mut rng)?;
            load.progress(WRITES).await?;
        }
        cluster.kill(damaged)?;
        turn_over(&store, 50, &mut rng)?;
        cluster.start_member(damaged)?;
        load.progress(WRITES).await?;
        load.finish(&cluster, &[0, 1, 2]).await.with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

/// A cluster without `--auto-repair` whose leader has found out that member 2 has applied something else.
pub(crate) async fn with_other_data_at_2() -> Result<Cluster> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    write(&cluster).await?;
    let revision = cluster.wait_for_same_data(&[0, 1, 2]).await?;
    cluster.terminate(2).await?;
    let store = Storage::File(cluster.data_directory(2).join("member/cairn.redb"));
    let store = Backend::open(store, backend::Options::default())?;
    // The next write gets this revision once more.
    store.delete_rows(vec![row_key(revision, 0)]);
    store.flush_all()?;
    drop(store);
    cluster.restart(2).await?;
    let mut client = cluster.client(&[0, 1]).await?;
    wait_for("the alarm is raised", async || {
        // The members are compared by what they wrote lately. Once there is the alarm, writes are refused.
        let _ = client.put("another", "value", None).await;
        client
            .alarm(AlarmAction::Get, AlarmType::None, None)
            .await
            .ok()
            .filter(|list| !list.alarms().is_empty())
    })
    .await?;
    Ok(cluster)
}

/// Without the flag, the leader can only stop all writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_member_is_repaired_and_its_alarm_is_cleared() -> Result<()> {
    let mut cluster = with_other_data_at_2().await?;
    let mut client = cluster.client(&[0, 1]).await?;
    wait_for_problem(&cluster.endpoint(0), "DataDiffers", true).await?;
    cluster.flags_mut().push("--auto-repair".to_owned());
    for index in cluster.indexes() {
        cluster.terminate(index).await?;
        cluster.start_member(index)?;
        // The third member takes no gRPC clients once it knows that it differs, so it cannot be asked.
        cluster.leader_of(&[0, 1]).await?;
    }
    repaired(&cluster, 2).await?;
    for at in [0, 1] {
        wait_for_problem(&cluster.endpoint(at), "DataDiffers", false).await?;
    }
    wait_for_problem(&cluster.endpoint(2), "Repair", true).await?;
    client.put("another", "one", None).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;

    // The data that were set aside may contain the member's own removal, and still make a new cluster.
    for index in cluster.indexes() {
        cluster.kill(index)?;
    }
    let data = cluster.data_directory(2).to_owned();
    fs::remove_dir_all(data.join("member"))?;
    fs::rename(data.join(evidence(&data)?.concat()), data.join("member"))?;
    fs::remove_file(data.join("member/outvoted"))?;
    cluster.flags_mut().push("--force-new-cluster".to_owned());
    for _ in 0..2 {
        cluster.start_member(2)?;
        let alone = async || roles(&cluster, 2).await.ok().filter(|roles| *roles == (1, 0));
        wait_for("it is alone", alone).await.with_context(|| cluster.log_tails())?;
        cluster.kill(2)?;
        cluster.flags_mut().retain(|flag| flag != "--force-new-cluster");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_leader_with_separate_wal_is_repaired_under_authentication() -> Result<()> {
    let elsewhere = TempDir::new()?;
    let secret = elsewhere.path().join("secret");
    fs::write(&secret, "known-to-all-members-of-this-cluster")?;
    let secret = format!("--cluster-secret-file={}", secret.display());
    let logs = format!("--wal-dir={}/{{name}}", elsewhere.path().display());
    let mut cluster = cluster_with(3, &[&secret, &logs, "--bcrypt-cost=4"]).await?;
    write(&cluster).await?;
    let mut client = cluster.client(&[0]).await?;
    client.user_add("root", "word", None).await?;
    client.user_grant_role("root", "root").await?;
    // Later only users may ask who leads.
    let leader = cluster.leader().await?;
    client.auth_enable().await?;

    let log = elsewhere.path().join(format!("m{leader}"));
    cluster.kill(leader)?;
    turn_over(&segment(&log)?, ENOUGH, &mut Rng(1))?;
    cluster.start_member(leader)?;
    let process = cluster.pid(leader)?;
    repaired(&cluster, leader).await?;
    ensure!(cluster.pid(leader)? == process, "a service manager sees one process all the time");
    let name = fs::read_to_string(format!("/proc/{process}/comm"))?;
    ensure!(name == "cairn\n", "the process is named {name}");
    ensure!(evidence(cluster.data_directory(leader))?.len() == 1, "the damaged store is kept");
    let names = fs::read_dir(&log)?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    ensure!(names.filter(|name| name.starts_with("damaged-")).count() == 1, "the damaged log is kept");
    let endpoint_flag = format!("--endpoints={}", cluster.endpoint(leader));
    let flags = [&endpoint_flag, "--user=root:word", "--dial-timeout=60s", "--command-timeout=60s"];
    let status = Command::new(tests::binary()).arg("status").args(flags).output()?;
    let status = String::from_utf8_lossy(&[status.stdout, status.stderr].concat()).into_owned();
    ensure!(status.contains("has repaired itself") && status.contains("member-damaged-"), "{status}");
    let endpoint = [cluster.endpoint(leader)];
    let mut client = connect_as(Some(("root", "word")), &endpoint, testkit::TIMEOUT).await?;
    ensure!(client.get("0", None).await?.count() == 1, "it has the data of the others");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_corrupt_members_of_five_are_repaired_one_at_a_time() -> Result<()> {
    let mut cluster = cluster(5).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    for damaged in [3, 4] {
        cluster.kill(damaged)?;
        turn_over(&log(cluster.data_directory(damaged))?, ENOUGH, &mut Rng(1))?;
    }
    for damaged in [3, 4] {
        cluster.start_member(damaged)?;
    }
    for damaged in [3, 4] {
        repaired(&cluster, damaged).await?;
    }
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2, 3, 4]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_members_does_not_repair_itself() -> Result<()> {
    let mut cluster = cluster(2).await?;
    let data = cluster.data_directory(1).to_owned();
    write(&cluster).await?;
    cluster.kill(1)?;
    turn_over(&log(&data)?, ENOUGH, &mut Rng(1))?;
    cluster.start_member(1)?;
    ensure!(!cluster.ended(1).await?.success(), "it goes on");
    ensure!(cluster.log(1).contains("too few for an automatic repair"), "{}", cluster.log_tails());
    ensure!(evidence(&data)?.is_empty(), "the data are in their place");
    Ok(())
}

/// They may be what a quorum needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_waits_until_the_other_members_form_a_quorum() -> Result<()> {
    let mut cluster = cluster(3).await?;
    write(&cluster).await?;
    let data = cluster.data_directory(2).to_owned();
    cluster.kill(1)?;
    cluster.kill(2)?;
    turn_over(&log(&data)?, ENOUGH, &mut Rng(1))?;
    cluster.start_member(2)?;
    wait_for("it asks for its place", async || {
        cluster.log(2).contains("waiting until the cluster takes this member back").then_some(())
    })
    .await
    .with_context(|| cluster.log_tails())?;
    ensure!(evidence(&data)?.is_empty(), "the data are in their place");
    let peer_port = port(&cluster.peer_endpoint(2))?;
    wait_for("a liveness probe connects", async || get(peer_port, "/").ok()).await?;
    cluster.start_member(1)?;
    repaired(&cluster, 2).await?;
    ensure!(evidence(&data)?.len() == 1, "the damaged data are kept");
    let found = cluster.client(&[2]).await?.get("0", None).await?;
    ensure!(found.count() == 1, "it has the data of the others");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_stays_out_until_its_address_is_added() -> Result<()> {
    let mut cluster = cluster(3).await?;
    write(&cluster).await?;
    damage(&mut cluster, 2)?;
    cluster.remove(2).await?;
    cluster.start_member(2)?;
    ensure!(!cluster.ended(2).await?.success(), "it exits with an error");
    ensure!(cluster.log(2).contains("`cairn member add NAME"), "{}", cluster.log_tails());
    ensure!(roles(&cluster, 0).await? == (2, 0) && evidence(cluster.data_directory(2))?.is_empty());

    let mut client = cluster.client(&[0]).await?;
    let learner = etcd_client::MemberAddOptions::new().with_is_learner();
    // As in etcd, a member is added only after the others have been connected for five seconds.
    let add = async || match client.member_add([cluster.advertised_peer(2)], Some(learner.clone())).await {
        Err(error) if error.to_string().contains("unhealthy cluster") => None,
        result => Some(result),
    };
    wait_for("the members are connected for long enough", add).await??;
    cluster.start_member(2)?;
    repaired(&cluster, 2).await?;
    ensure!(roles(&cluster, 0).await? == (2, 1), "it has the role that the operator gave it");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_remains_one_and_does_not_block_the_repair_of_a_voter() -> Result<()> {
    let mut cluster = cluster(3).await?;
    let learner = cluster.add(System::Cairn, true).await?;
    cluster.start_member(learner)?;
    logs(&cluster, learner, "published local member").await?;
    write(&cluster).await?;
    let record = cluster.data_directory(learner).join("member/repair.json");
    wait_for("it knows the others", async || record.exists().then_some(())).await?;
    for index in [learner, 2] {
        damage(&mut cluster, index)?;
        cluster.start_member(index)?;
        repaired(&cluster, index).await?;
        cluster.client(&[0]).await?.put("a write", "for the list to be current", None).await?;
        ensure!(roles(&cluster, 0).await? == (3, 1), "after the repair of {index}");
    }
    Ok(())
}

/// A process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_clone_does_not_replace_its_stopped_original() -> Result<()> {
    let mut cluster = cluster(3).await?;
    write(&cluster).await?;
    cluster.kill(2)?;
    let (copy, output) = (cluster.directory().join("copy"), cluster.directory().join("copy.log"));
    ensure!(Command::new("cp").arg("-a").arg(cluster.data_directory(2)).arg(&copy).status()?.success());
    turn_over(&log(&copy)?, ENOUGH, &mut Rng(1))?;
    let mut command = Command::new(tests::binary());
    command.args(["--auto-repair", "--name=m2", "--data-dir"]).arg(&copy);
    for flag in ["listen-peer-urls", "listen-client-urls", "advertise-client-urls"] {
        command.arg(format!("--{flag}=http://127.0.0.1:0"));
    }
    let _copy = Process(command.stdout(Stdio::null()).stderr(File::create(&output)?).spawn()?);
    let is_refused = || fs::read_to_string(&output).ok().filter(|log| log.contains("runs on a copy"));
    let refused = wait_for("the copy is refused", async || is_refused()).await;
    refused.with_context(|| fs::read_to_string(&output).unwrap_or_default())?;
    cluster.restart(2).await?;
    let list = cluster.client(&[0]).await?.member_list().await?;
    ensure!(list.members().iter().any(|member| member.id() == cluster.id(2)), "{list:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_corrupt_members_of_three_keep_serving_and_raise_the_alarm() -> Result<()> {
    let mut cluster = cluster(3).await?;
    write(&cluster).await?;
    for index in cluster.indexes() {
        cluster.kill(index)?;
    }
    // Without a leader nothing is granted, and they start with their data, which can still be read.
    for index in [1, 2] {
        begin_as_fbcf692(cluster.data_directory(index))?;
        cluster.start_member(index)?;
    }
    cluster.leader_of(&[1, 2]).await?;
    cluster.start_member(0)?;
    until_blocked(&cluster, 0, true).await?;
    logs(&cluster, 1, "no quorum").await?;
    cluster.client(&[0]).await?.put("writes", "go on", None).await?;
    ensure!(roles(&cluster, 0).await? == (3, 0), "no member has left");

    // One of them is down for a moment, so nothing is lost by its removal. Then the other one follows.
    cluster.terminate(2).await?;
    cluster.start_member(2)?;
    for index in [2, 1] {
        repaired(&cluster, index).await?;
    }
    until_blocked(&cluster, 0, false).await?;
    // Member 0 may apply the last promotion later than the promoted one.
    let have_votes = async || roles(&cluster, 0).await.ok().filter(|roles| *roles == (3, 0));
    wait_for("both have their votes", have_votes).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_cancels_a_repair_that_waits() -> Result<()> {
    let mut cluster = cluster(3).await?;
    write(&cluster).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    for index in cluster.indexes() {
        cluster.kill(index)?;
    }
    begin_as_fbcf692(cluster.data_directory(2))?;
    cluster.flags_mut().push("--force-new-cluster".to_owned());
    for _ in 0..2 {
        cluster.restart(2).await?;
        let mut client = cluster.client(&[2]).await?;
        client.put("it", "writes", None).await?;
        ensure!(client.get("0", None).await?.count() == 1, "it has its data");
        cluster.terminate(2).await?;
        cluster.flags_mut().retain(|flag| flag != "--force-new-cluster");
    }
    ensure!(!cluster.log(2).contains("waiting until the cluster"), "{}", cluster.log_tails());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_proceeds_once_the_secret_is_given_even_by_pipe() -> Result<()> {
    let mut cluster = cluster(3).await?;
    write(&cluster).await?;
    let mut client = cluster.client(&[0]).await?;
    client.user_add("root", "word", None).await?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    let record = cluster.data_directory(2).join("member/repair.json");
    let is_closed = || fs::read_to_string(&record).ok().filter(|record| record.contains("\"closed\":true"));
    wait_for("it knows that users log in", async || is_closed()).await?;
    damage(&mut cluster, 2)?;
    cluster.start_member(2)?;
    ensure!(!cluster.ended(2).await?.success() && cluster.log(2).contains("ETCD_CLUSTER_SECRET"));

    let pipes = cluster.directory().to_owned();
    cluster.flags_mut().push(format!("--cluster-secret-file={}/{{name}}.pipe", pipes.display()));
    cluster.kill(0)?;
    cluster.kill(1)?;
    for index in cluster.indexes() {
        let pipe = pipes.join(format!("m{index}.pipe"));
        ensure!(Command::new("mkfifo").arg(&pipe).status()?.success());
        cluster.start_member(index)?;
        fs::write(pipe, "known-to-all-members-of-this-cluster")?;
    }
    repaired(&cluster, 2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_restored_from_another_backup_than_the_majority_is_repaired() -> Result<()> {
    let old = Cluster::start(Plan { systems: vec![System::Cairn], ..Plan::of(0) }).await?;
    let saved = |name: &str| old.directory().join(name);
    for name in ["older", "newer"] {
        old.client(&[0]).await?.put("state", name, None).await?;
        let mut save = Command::new(tests::binary());
        save.args(["ctl", "snapshot", "save", "--endpoints", &old.endpoint(0)]).arg(saved(name));
        ensure!(save.output()?.status.success(), "no backup");
    }
    let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) };
    let mut cluster = Cluster::prepare(plan.flags(&["--auto-repair"]))?;
    for (index, name) in ["newer", "newer", "older"].into_iter().enumerate() {
        cluster.restore(index, &saved(name), &[])?;
        cluster.start_member(index)?;
    }
    repaired(&cluster, 2).await?;
    let read = async || cluster.client(&[2]).await.ok()?.get("state", None).await.ok();
    assert_eq!(wait_for("it serves", read).await?.kvs()[0].value(), b"newer");
    assert_eq!(evidence(cluster.data_directory(2))?.len(), 1);
    Ok(())
}

/// Restores two of the three members of a running cluster from its present state. Returns the snapshot.
fn restore_a_majority(cluster: &mut Cluster) -> Result<PathBuf> {
    let saved = cluster.directory().join("saved");
    let mut save = Command::new(tests::binary());
    save.args(["ctl", "snapshot", "save", "--endpoints", &cluster.endpoint(0)]).arg(&saved);
    ensure!(save.output()?.status.success(), "no backup");
    for index in [0, 1] {
        cluster.kill(index)?;
        fs::remove_dir_all(cluster.data_directory(index))?;
    }
    for index in [0, 1] {
        cluster.restore(index, &saved, &[])?;
        cluster.start_member(index)?;
    }
    Ok(saved)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_runs_while_the_majority_is_restored_is_repaired() -> Result<()> {
    let mut cluster = cluster(3).await?;
    restore_a_majority(&mut cluster)?;
    repaired(&cluster, 2).await?;
    ensure!(
        !cluster.log(2).contains("the member is exiting because of an error"),
        "a planned repair logs an urgent line"
    );
    Ok(())
}

/// It may have writes that the backup lacks, and the operator is about to restore it under its present ID.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_data_waits_for_its_own_restore() -> Result<()> {
    let mut cluster = cluster(3).await?;
    cluster.client(&[2]).await?.put("k", "v", None).await?;
    let saved = restore_a_majority(&mut cluster)?;
    logs(&cluster, 2, "this member's data may be the only copy").await?;
    cluster.terminate(2).await?;
    ensure!(fs::read_dir(cluster.data_directory(2))?.count() == 1, "a repair has begun");
    cluster.wipe(2)?;
    cluster.restore(2, &saved, &[])?;
    cluster.restart(2).await
}

/// One emptied member has nothing to lose, and is repaired. Two are a majority, and the third has the only
/// copy of the data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_member_is_repaired_and_the_only_copy_of_the_data_is_not() -> Result<()> {
    for emptied in [&[0][..], &[0, 1]] {
        let mut cluster = cluster(3).await?;
        write(&cluster).await?;
        for (index, other) in [(2, 0), (2, 1), (1, 0)] {
            let path = cluster.data_directory(index).join("member/directory-ids");
            let key = cluster.id(other).to_string();
            wait_for("they have met", async || {
                fs::read_to_string(&path).ok().filter(|ids| ids.contains(&key))
            })
            .await?;
        }
        cluster.wait_for_same_data(&[0, 1, 2]).await?;
        for index in cluster.indexes() {
            cluster.kill(index)?;
        }
        for index in emptied {
            fs::remove_dir_all(cluster.data_directory(*index))?;
            cluster.start_member(*index)?;
            // If the others responded to its first start, it would exit as "already bootstrapped".
            let created = cluster.data_directory(*index).join("member/directory-ids");
            wait_for("it has founded a member", async || created.exists().then_some(())).await?;
        }
        (emptied.len()..3).try_for_each(|index| cluster.start_member(index))?;
        if emptied.len() == 1 {
            repaired(&cluster, 0).await?;
            continue;
        }
        ensure!(!cluster.ended(2).await?.success() && cluster.log(2).contains("may be the only copy"));
        ensure!(
            fs::read_dir(cluster.data_directory(2))?.count() == 1,
            "nothing was set aside, and no repair has begun"
        );
        cluster.kill(0)?;
        cluster.kill(1)?;
        cluster.flags_mut().push("--force-new-cluster".to_owned());
        cluster.start_member(2)?;
        let read = async || cluster.client(&[2]).await.ok()?.get("0", None).await.ok();
        ensure!(wait_for("it serves", read).await?.count() == 1, "the advice brings the data back");
    }
    Ok(())
}

/// It cannot learn that the others have another history, so their leader must.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_cannot_start_is_not_repaired_by_an_emptied_majority() -> Result<()> {
    let mut cluster = cluster(3).await?;
    cluster.indexes().try_for_each(|index| cluster.kill(index))?;
    let data = cluster.data_directory(2).to_owned();
    // A volume that is not mounted.
    fs::rename(data.join("member/wal"), cluster.directory().join("wal"))?;
    for index in [0, 1] {
        cluster.wipe(index)?;
        cluster.start_member(index)?;
    }
    cluster.leader_of(&[0, 1]).await?;
    cluster.start_member(2)?;
    logs(&cluster, 2, "its data may be the only copy").await?;
    ensure!(evidence(&data)?.is_empty() && data.join("member/cairn.redb").exists());
    ensure!(roles(&cluster, 0).await? == (3, 0), "it is still a member");
    Ok(())
}

/// The first member has also lost the record of its cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_have_lost_a_file_are_repaired() -> Result<()> {
    let mut cluster = cluster(3).await?;
    write(&cluster).await?;
    for (index, lost) in [(0, &["member/cairn.redb", "member/repair.json"][..]), (1, &["member/wal"])] {
        let data = cluster.data_directory(index).to_owned();
        cluster.kill(index)?;
        for path in lost.iter().map(|name| data.join(name)) {
            fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path))?;
        }
        cluster.start_member(index)?;
        repaired(&cluster, index).await?;
        ensure!(evidence(&data)?.len() == 1, "what was left is kept");
        let has_data = async || cluster.client(&[index]).await.ok()?.get("0", None).await.ok();
        ensure!(wait_for("it serves", has_data).await?.count() == 1, "it has the data of the others");
    }
    Ok(())
}
