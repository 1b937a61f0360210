//! Links that are cut in one direction or in both.

use std::time::Duration;

use anyhow::Result;
use tests::support::{Rng, count};
use tests::{Cluster, Link, Plan, System, wait_for};

use crate::load::Load;

const WRITES: u64 = 100;

async fn leader_cut_off(link: Link) -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections().links()).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    for _ in 0..2 {
        load.progress(WRITES).await?;
        let leader = cluster.leader().await?;
        cluster.links().set_around(leader, 3, link);
        let others = cluster.others(leader);
        cluster.leader_of(&others).await?;
        let mut deposed = cluster.client_within(&[leader], Duration::from_secs(3)).await?;
        let mut reader = deposed.clone();
        let (write, read) = tokio::join!(deposed.put("cut off", "", None), reader.get("cut off", None));
        assert!(write.is_err(), "a member without the others acknowledges a write");
        assert!(read.is_err(), "a member without the others answers a linearizable read");
        load.progress(WRITES).await?;
        cluster.links().heal();
        cluster.leader().await?;
    }
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_packets_are_dropped_is_replaced_and_returns() -> Result<()> {
    leader_cut_off(Link::Stalled).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_connections_are_refused_is_replaced_and_returns() -> Result<()> {
    leader_cut_off(Link::Refused).await
}

/// An isolated follower that campaigns must not depose the leader when it returns.
async fn follower_cut_off(link: Link) -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).links()).await?;
    let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
    let follower = cluster.others(leader)[0];
    cluster.make_impatient(follower).await?;
    let load = Load::start(&cluster, &cluster.others(follower));
    load.progress(WRITES).await?;
    cluster.links().set_around(follower, 3, link);
    wait_for("a follower that is cut off gives its leader up", async || {
        cluster.status(follower).await.filter(|status| status.leader() == 0)
    })
    .await?;
    load.progress(WRITES).await?;
    cluster.links().heal();
    assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_packets_are_dropped_does_not_disturb_the_leader() -> Result<()> {
    follower_cut_off(Link::Stalled).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_connections_are_refused_does_not_disturb_the_leader() -> Result<()> {
    follower_cut_off(Link::Refused).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_cut_off_from_its_leader_alone_does_not_disturb_it() -> Result<()> {
    let stays = Vec::from_iter(
        (System::under_test() == System::Cairn).then_some("--feature-gates=LeaderPlacement=false"),
    );
    let mut cluster = Cluster::start(Plan::of(3).links().flags(&stays)).await?;
    let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
    let [follower, other] = cluster.others(leader)[..] else { panic!("three members") };
    cluster.make_impatient(follower).await?;
    let load = Load::start(&cluster, &[leader, other]);
    cluster.links().set_both(leader, follower, Link::Stalled);
    wait_for("it gives its leader up", async || {
        cluster.status(follower).await.filter(|status| status.leader() == 0)
    })
    .await?;
    load.progress(WRITES).await?;
    assert_eq!(cluster.leader_and_term_of(&[leader, other]).await?, (leader, term));
    cluster.links().heal();
    assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_member_that_reaches_both_ends_of_a_cut_link_leads_and_status_names_the_link() -> Result<()> {
    if System::under_test() != System::Cairn {
        return Ok(());
    }
    let mut cluster = Cluster::start(Plan::of(3).quick_elections().links()).await?;
    let leader = cluster.leader().await?;
    let [cut, other] = cluster.others(leader)[..] else { panic!("three members") };
    cluster.links().set_both(leader, cut, Link::Stalled);
    wait_for("the leadership moves", async || {
        cluster.status(cut).await.filter(|status| status.leader() == cluster.id(other))
    })
    .await?;
    let load = Load::start(&cluster, &[cut]);
    load.progress(WRITES).await?;
    wait_for("status names the link", async || {
        let status =
            crate::commands::run(&format!("cairn status --endpoints {}", cluster.endpoint(leader))).ok()?.out;
        let is_misleading = status.contains("Start it") || status.contains("member update");
        (status.contains(&format!("The link from m{leader} to m{cut} is down")) && !is_misleading)
            .then_some(())
    })
    .await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

/// A leader whose links work in one direction only is replaced.
async fn cut_one_direction(hears: bool) -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections().links()).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    let leader = cluster.leader().await?;
    let others = cluster.others(leader);
    for &other in &others {
        let (from, to) = if hears { (leader, other) } else { (other, leader) };
        cluster.links().set(from, to, Link::Stalled);
    }
    wait_for("another member leads", async || {
        let status = cluster.status(others[0]).await?;
        others.iter().find(|&&index| cluster.id(index) == status.leader()).copied()
    })
    .await?;
    load.progress(WRITES).await?;
    cluster.links().heal();
    cluster.leader().await?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_receives_nothing_is_replaced() -> Result<()> {
    cut_one_direction(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_reaches_no_member_is_replaced() -> Result<()> {
    cut_one_direction(true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_links_delay_writes_and_nothing_else() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).links()).await?;
    let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        cluster.links().set_both(one, other, Link::Slow(Duration::from_millis(50)));
    }
    load.progress(100).await?;
    assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));
    cluster.links().heal();
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

/// Injects one random fault after the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_lose_nothing() -> Result<()> {
    let turns = count("CAIRN_TEST_CHAOS_TURNS", 40);
    let seed = count("CAIRN_TEST_CHAOS_SEED", 1) as u64;
    println!("CAIRN_TEST_CHAOS_SEED={seed} CAIRN_TEST_CHAOS_TURNS={turns}");
    let mut rng = Rng(seed);
    let mut cluster =
        Cluster::start(Plan::of(3).quick_elections().links().flags(&["--snapshot-count", "300"])).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    let mut stopped = None;
    for _ in 0..turns {
        let index = rng.below(3) as usize;
        let other = rng.below(3) as usize;
        match rng.below(10) {
            0 | 1 if stopped.is_none() => {
                cluster.kill(index)?;
                stopped = Some((index, true));
            }
            2 | 3 if stopped.is_none() => {
                cluster.pause(index)?;
                stopped = Some((index, false));
            }
            0..=3 => resume_stopped(&mut cluster, &mut stopped)?,
            4 => cluster.links().set_around(index, 3, Link::Stalled),
            5 => cluster.links().set_around(index, 3, Link::Refused),
            6 if index != other => cluster.links().set(index, other, Link::Stalled),
            7 if index != other => cluster.links().set_both(index, other, Link::Refused),
            8 => {
                let link = Link::Slow(Duration::from_millis(rng.below(150)));
                cluster.links().set_around(index, 3, link);
            }
            _ => cluster.links().heal(),
        }
        // The fault lasts this long; nothing is waited for.
        tokio::time::sleep(Duration::from_millis(50 + rng.below(1_000))).await;
    }
    resume_stopped(&mut cluster, &mut stopped)?;
    cluster.links().heal();
    cluster.ready().await?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

fn resume_stopped(cluster: &mut Cluster, stopped: &mut Option<(usize, bool)>) -> Result<()> {
    match stopped.take() {
        Some((index, true)) => cluster.start_member(index),
        Some((index, false)) => cluster.resume(index),
        None => Ok(()),
    }
}
