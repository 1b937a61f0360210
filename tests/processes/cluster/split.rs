//! Differences between members are found, and the steps of `docs/reference/corruption.md` mend them.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::TcpListener;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{AlarmAction, AlarmType, MemberAddOptions, Permission};
use tests::support::retry;
use tests::{Cluster, Port, System, wait_for, wait_for_problem};

use System::{Cairn, Etcd, LaterEtcd};

use crate::commands::run;
use crate::mixed::wait_for_same_members;
use crate::moving::{Migration, plan, start, start_as};

/// Waits until `status` prints these words, and `check cluster` fails with them. Returns all that they print.
async fn wait_for_report(cluster: &Cluster, through: usize, words: &str) -> Result<String> {
    let mut all = String::new();
    for command in ["status", "check cluster"] {
        let mut said = String::new();
        let reported = wait_for("the difference is reported", async || {
            let ran = run(&format!("cairn {command} --endpoints {}", cluster.endpoint(through))).ok()?;
            said = Vec::from_iter((ran.out + &ran.err).split_whitespace()).join(" ");
            ((ran.code != 0 || command == "status") && said.contains(words)).then_some(())
        });
        reported.await.with_context(|| format!("{command}: {said}"))?;
        all += &said;
    }
    Ok(all)
}

/// etcd's own members differ if they have different limits of learners.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn members_of_etcd_that_differ_stop_a_migration_before_it_starts() -> Result<()> {
    let mut cluster = start(plan(&[LaterEtcd; 3]).flags(&["--strict-reconfig-check=false"])).await?;
    let leader = cluster.leader().await?;
    let lenient = cluster.others(leader)[0];
    cluster.kill(lenient)?;
    cluster.flags_mut().push("--max-learners=2".to_owned());
    cluster.restart(lenient).await?;
    let first = cluster.add(LaterEtcd, true).await?;
    let second = cluster.expect(LaterEtcd)?;
    let learner = Some(MemberAddOptions::new().with_is_learner());
    let mut client = cluster.client(&[leader]).await?;
    ensure!(client.member_add([cluster.advertised_peer(second)], learner).await.is_err());
    cluster.remove(first).await?;

    let (is_done, said) =
        Migration::start(&cluster.endpoints(&[leader]), &["--dry-run=false"])?.ends().await?;
    ensure!(!is_done && !said.contains("On the machine"), "{said}");
    let difference = format!(
        "the member lists differ between members that have applied the same Raft entries: only m{lenient} \
         has the learner"
    );
    ensure!(said.contains(&difference), "{said}");
    Ok(())
}

/// etcd before 3.5.8 grants a permission for no keys, which Cairn refuses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn divergence_stops_a_migration_but_not_a_rollback() -> Result<()> {
    let mut cluster = start(plan(&[Etcd; 3])).await?;
    let endpoints = cluster.endpoints(&[0, 1, 2]);
    let leader = cluster.leader().await?;
    let mut etcd = cluster.client(&[leader]).await?;
    etcd.role_add("reader").await?;
    let mut migration = Migration::start(&endpoints, &["--dry-run=false"])?;
    let first = migration.names_member().await?.context("a first member")?;
    cluster.terminate(first).await?;
    start_as(&mut cluster, first, Cairn).await?;
    let second = migration.names_member().await?.context("a second member")?;
    let empty = || Permission::read("/").with_range_end("*");
    ensure!(cluster.client(&[first]).await?.role_grant_permission("reader", empty()).await.is_err());
    etcd.role_grant_permission("reader", empty()).await.context("this needs etcd 3.5.1")?;
    cluster.terminate(second).await?;
    start_as(&mut cluster, second, Cairn).await?;
    let (is_done, said) = migration.ends().await?;
    let named = ["the auth revisions differ between members", "READ of [/, *) in the role reader", "--back"];
    ensure!(!is_done && named.iter().all(|words| said.contains(words)), "{said}");
    ensure!(
        said.contains("note  versions") && !said.contains(&format!("On the machine of m{leader}")),
        "{said}"
    );
    wait_for_report(&cluster, leader, "auth revisions differ between members").await?;

    let mut migration = Migration::start(&endpoints, &["--dry-run=false", "--back"])?;
    while let Some(index) = migration.names_member().await? {
        cluster.terminate(index).await?;
        start_as(&mut cluster, index, Etcd).await?;
    }
    let (is_done, said) = migration.ends().await?;
    ensure!(is_done && said.contains("Every member runs etcd") && said.contains(named[0]), "{said}");
    Ok(())
}

/// Its WAL has the entry as etcd has logged it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_refused_learner_stays_out_after_a_crash_when_no_etcd_is_left() -> Result<()> {
    let mut cluster = start(plan(&[Etcd, Cairn]).flags(&["--strict-reconfig-check=false"])).await?;
    // A leader of Cairn would keep the second learner out of the log.
    cluster.make_leader(0).await?;
    cluster.add(Etcd, true).await?;
    let refusal = format!("{:?}", cluster.add(Etcd, true).await);
    ensure!(refusal.contains("too many learner members"), "{refusal}");
    let mut cairn = cluster.client(&[1]).await?;
    retry("it has applied the entry", async || cairn.get("any", None).await).await?;
    let members = list_of(&cluster, 0).await?;
    for index in [1, 0] {
        cluster.kill(index)?;
    }
    for index in [0, 1] {
        start_as(&mut cluster, index, Cairn).await?;
    }
    retry("it serves again", async || cairn.get("any", None).await).await?;
    ensure!([list_of(&cluster, 0).await?, list_of(&cluster, 1).await?] == [members.clone(), members]);
    Ok(())
}

/// Applying the second learner would wait for the response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unstarted_learner_is_not_queried_about_the_next_learner() -> Result<()> {
    let flags = ["--max-learners=2", "--strict-reconfig-check=false"];
    let mut cluster = start(plan(&[Cairn]).flags(&flags)).await?;
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", silent.local_addr()?);
    let learner = MemberAddOptions::new().with_is_learner();
    cluster.client(&[0]).await?.member_add([url], Some(learner)).await?;
    cluster.add(Cairn, true).await?;
    cluster.kill(0)?;
    silent.set_nonblocking(true)?;
    let mut requests = Vec::new();
    while let Ok((mut connection, _)) = silent.accept() {
        connection.read_to_end(&mut requests)?;
    }
    let requests = String::from_utf8_lossy(&requests);
    ensure!(!requests.contains("GET /members"), "{requests}");
    Ok(())
}

/// The ID and the peer URL of each member that one member lists.
async fn list_of(cluster: &Cluster, index: usize) -> Result<BTreeSet<(u64, String)>> {
    let line = format!("cairn member list --consistency=s --endpoints {}", cluster.endpoint(index));
    let listed = retry("a member list", async || run(&line)?.ok()).await?;
    let member = |line: &str| {
        let columns = Vec::from_iter(line.split(", "));
        Ok((u64::from_str_radix(columns[0], 16)?, columns[3].to_owned()))
    };
    listed.lines().map(member).collect()
}

/// Prepares a cluster whose member lists 0.6.0 has split, from the folder `first_port` of the archive. The
/// member lists contain the ports, so each member has fixed ones, which count up from `first_port`.
///
/// Each cluster began as one member of etcd 3.5.1, and grew by one learner at a time. While member `size / 2`
/// was a learner, etcd refused the later ones. Then the key `before` was written, 0.6.0 converted the members
/// one by one, and all were killed. 0.6.0 replayed the refused entries, except at the members that etcd had
/// restarted with `--snapshot-count=1` after the growth.
fn unpack_split_cluster(size: usize, first_port: u16) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(plan(&[]).quick_elections().flags(&["--auto-repair"]))?;
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/processes/cluster/fixtures/split-0.6.0.tar.gz");
    let unpacked = Command::new("tar")
        .args(["-xzf", archive, "--strip-components=1", &first_port.to_string()])
        .current_dir(cluster.directory())
        .status()?;
    ensure!(unpacked.success(), "{archive} cannot be unpacked");
    let claim = |number: u16| Port::claim(number)?.with_context(|| format!("port {number} is in use"));
    for client_port in (first_port..).step_by(2).take(size) {
        let index = cluster.expect(Cairn)?;
        cluster.set_ports(index, claim(client_port)?, claim(client_port + 1)?);
        let members = (0..=index).map(|member| format!("m{member}={}", cluster.advertised_peer(member)));
        cluster.set_joining(index, Vec::from_iter(members).join(","));
    }
    Ok(cluster)
}

/// The members in `wrong` list learners in place of the last half of the voters.
async fn is_found_and_mended(size: usize, wrong: &[usize], first_port: u16) -> Result<()> {
    let mut cluster = unpack_split_cluster(size, first_port)?;
    let (kept, missing): (Vec<_>, Vec<_>) = cluster.indexes().partition(|index| *index <= size / 2);
    // Those that every member lists start first, so that all can follow the leader.
    for members in [&kept, &missing] {
        for &index in members {
            cluster.start_member(index)?;
        }
        cluster.leader_of(&kept).await?;
    }

    // The learners are reported only once the members in `missing` listen at their peer URLs.
    let said = retry("the learners are reported", async || {
        let said = wait_for_report(&cluster, wrong[0], "Members have different member lists").await?;
        ensure!(said.contains("has never started, and its peer URL"), "{said}");
        anyhow::Ok(said)
    })
    .await?;
    if wrong.len() < size {
        ensure!(said.contains("member lists differ between members"), "{said}");
        let leader = cluster.leader_of(&kept).await?;
        wait_for_problem(&cluster.endpoint(leader), "MemberListsDiffer", true).await?;
        let said = wait_for_report(&cluster, wrong[0], "CORRUPT").await?;
        ensure!(!said.contains("--auto-repair") && !said.contains("replace the"), "{said}");
    }
    for index in cluster.indexes() {
        let files =
            Vec::from_iter(cluster.data_directory(index).read_dir()?.flatten().map(|file| file.file_name()));
        ensure!(!format!("{files:?}").contains("damaged"), "member {index} was repaired: {files:?}");
    }

    // Each ID that some member lacks is removed at a member that has it.
    for &index in &missing {
        cluster.terminate(index).await?;
    }
    for &index in &kept {
        for (id, url) in list_of(&cluster, index).await? {
            if missing.iter().any(|missing| cluster.advertised_peer(*missing) == url) {
                let line = format!("cairn member remove {id:x} --endpoints {}", cluster.endpoint(index));
                let is_gone = async || {
                    let said = run(&line)?;
                    ensure!(list_of(&cluster, index).await?.iter().all(|one| one.0 != id), "{said:?}");
                    Ok(())
                };
                retry("a member is removed", is_gone).await.with_context(|| cluster.log_tails())?;
            }
        }
    }
    wait_for_same_members(&cluster, &kept).await?;
    let mut client = cluster.client(&kept).await?;
    wait_for("the alarm ends", async || {
        client
            .alarm(AlarmAction::Get, AlarmType::None, None)
            .await
            .ok()
            .filter(|raised| raised.alarms().is_empty())
    })
    .await
    .with_context(|| cluster.log_tails())?;
    for &index in &missing {
        cluster.wipe(index)?;
        let url = cluster.advertised_peer(index);
        retry("the member is added", async || client.member_add([url.clone()], None).await).await?;
        let members = (0..=index).map(|member| format!("m{member}={}", cluster.advertised_peer(member)));
        cluster.set_joining(index, Vec::from_iter(members).join(","));
        cluster.restart(index).await?;
    }
    wait_for_same_members(&cluster, &Vec::from_iter(cluster.indexes())).await?;
    ensure!(cluster.client(&[size - 1]).await?.get("before", None).await?.count() == 1);
    let check = format!("cairn check cluster --endpoints {}", cluster.endpoint(0));
    retry("no difference is reported", async || {
        let said = run(&check)?;
        ensure!(said.out.contains("ok     data") && !said.out.contains("agreement"), "{said:?}");
        Ok(())
    })
    .await?;
    retry("a write", async || client.put("after", "v", None).await).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it needs fixed ports, and mends several clusters"]
async fn three_members_that_a_release_has_split_are_mended() -> Result<()> {
    for (wrong, first_port) in [(&[1, 2][..], 9700), (&[1][..], 9710), (&[0, 1, 2][..], 9720)] {
        is_found_and_mended(3, wrong, first_port)
            .await
            .with_context(|| format!("the wrong members are {wrong:?}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it needs fixed ports, and mends several clusters"]
async fn five_members_that_a_release_has_split_are_mended() -> Result<()> {
    for (wrong, first_port) in [(&[1, 2, 3, 4][..], 9730), (&[1][..], 9740)] {
        is_found_and_mended(5, wrong, first_port)
            .await
            .with_context(|| format!("the wrong members are {wrong:?}"))?;
    }
    Ok(())
}
