//! Records what the clients of a cluster were told, as Jepsen writes it, so that checkers of others can judge it.
//!
//! `scripts/test/histories` runs this and the checkers, and says which flags there are.
//!
//! | file | operations | judged by |
//! |---|---|---|
//! | `registers/KEY.edn` | `:read`, `:write`, `:cas` of one key | Knossos, model `cas-register`; Porcupine |
//! | `appends/ROUND.edn` | transactions that read lists and append to them | Elle, `list-append`; Porcupine |
//! | `locks/ROUND.edn` | `:acquire`, which returns a token, `:write` under it, `:release`, `:read` | Porcupine |
//! | `elections/ROUND.edn` | `:campaign`, `:proclaim`, `:write`, `:resign`, `:leader`; `:observe` | Porcupine; rules |
//! | `watches/all.edn` | `:write`, `:read` at a revision, `:watch` after a revision | rules |
//!
//! All but the last turn to new keys every few seconds, since the time of a check grows faster than the history. The models and
//! the rules are in `porcupine`.

#![allow(clippy::unwrap_used)]

mod access;
mod appends;
mod options;
mod recorder;
mod registers;
mod tenures;
mod watches;
mod worker;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, DeleteOptions, GetOptions};
use tests::support::Rng;
use tests::{Cluster, Link, Plan};
use tokio::task::JoinSet;

use crate::access::Access;
use crate::options::Options;
use crate::tenures::Kind;
use crate::worker::{LIMIT, PREFIX, Run, Worker, newest};

/// The number of clients of registers and of lists.
const CLIENTS: usize = 5;
/// The number of clients that want the same lock or office.
const RIVALS: usize = 4;

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}

async fn run() -> Result<()> {
    let options = Options::read()?;
    let earlier = options.directory.join("registers");
    ensure!(!earlier.exists(), "{} has histories of an earlier run", options.directory.display());
    std::fs::create_dir_all(&options.directory)
        .with_context(|| format!("cannot make {}", options.directory.display()))?;
    let time = Duration::from_secs(options.seconds);
    if let Some(access) = options.access.clone() {
        // Whatever is wrong with the connection or the user is said at once.
        access.ask_any(async |mut client| newest(&mut client, PREFIX, GetOptions::new()).await).await?;
        let run = record(&options, access, tokio::time::sleep(time)).await?;
        let all = DeleteOptions::new().with_prefix();
        let delete = async |mut client: Client| Ok(client.delete(&*run.prefix, Some(all.clone())).await?);
        let deleted = run.access.ask_any(delete).await;
        return deleted.map(drop).with_context(|| format!("keys below {} are left", run.prefix));
    }
    let mut cluster = match options.replicas {
        true => with_replicas().await?,
        false => Cluster::start(Plan::of(3).quick_elections().links()).await?,
    };
    let served: Vec<usize> = cluster.indexes().skip(if options.replicas { 3 } else { 0 }).collect();
    let access = Access::plain(cluster.endpoints(&served));
    let mut failed = Ok(());
    let faults = async {
        // It ends in the middle of a fault, which no client is told.
        if let Ok(ended) = tokio::time::timeout(time, break_things(&mut cluster)).await {
            failed = ended;
        }
    };
    record(&options, access, faults).await?;
    failed?;
    if options.replicas {
        compare_data(&mut cluster).await?;
    }
    Ok(())
}

/// Three members, and six replicas in three levels. Each replica can turn to either one of the level above.
async fn with_replicas() -> Result<Cluster> {
    let mut cluster = Cluster::start_with_secret(Plan::of(3).quick_elections().links()).await?;
    for sources in [&[0, 1, 2][..], &[1, 2, 0], &[3, 4], &[4, 3], &[5, 6], &[6, 5]] {
        cluster.add_replica(sources).await?;
    }
    Ok(cluster)
}

/// Ends the last fault, and checks that all members and replicas have the same hash.
async fn compare_data(cluster: &mut Cluster) -> Result<()> {
    cluster.links().heal();
    let all: Vec<usize> = cluster.indexes().collect();
    for &index in &all {
        if cluster.resume(index).is_err() {
            cluster.start_member(index)?;
        }
    }
    cluster.ready().await?;
    let revision = cluster.wait_for_same_data(&all).await?;
    println!("the hashes of {} processes agree at revision {revision}", all.len());
    Ok(())
}

/// Kills, pauses and cuts off one member after the other, and compacts the history.
async fn break_things(cluster: &mut Cluster) -> Result<()> {
    // With this seed two members are cut off first, which is when reads that ask no leader are old.
    let mut rng = Rng(247);
    loop {
        let member = rng.below(cluster.size() as u64) as usize;
        let pause = Duration::from_millis(300 + rng.below(2_000));
        // Some watchers that come back are too late then, and others just in time.
        compact(cluster.client_within(&[member], LIMIT).await?, rng.below(200).cast_signed()).await;
        match rng.below(4) {
            0 => {
                cluster.kill(member)?;
                tokio::time::sleep(pause / 4).await;
                cluster.restart(member).await?;
            }
            1 => {
                cluster.pause(member)?;
                tokio::time::sleep(pause).await;
                cluster.resume(member)?;
            }
            2 => {
                cluster.links().set_around(member, cluster.size(), Link::Stalled);
                tokio::time::sleep(pause).await;
                cluster.links().heal();
            }
            _ => tokio::time::sleep(pause).await,
        }
    }
}

/// Compacts all but the last revisions, unless there is no leader, or they are compacted already.
async fn compact(mut client: Client, but: i64) {
    if let Ok(newest) = newest(&mut client, "?", GetOptions::new()).await {
        let _ = client.compact(newest - but, None).await;
    }
}

/// Runs clients until `end`, and writes what they saw.
async fn record(options: &Options, access: Access, end: impl Future<Output = ()>) -> Result<Arc<Run>> {
    let run = Arc::new(Run::new(access, options.planted)?);
    let mut clients = JoinSet::new();
    let mut worker = {
        let (run, mut process) = (Arc::clone(&run), 0);
        move || {
            process += 1;
            Worker::new(process - 1, &run)
        }
    };
    for _ in 0..CLIENTS {
        clients.spawn(registers::run(worker()));
        clients.spawn(appends::run(worker()));
    }
    for _ in 0..RIVALS {
        clients.spawn(tenures::run(worker(), Kind::Lock));
        clients.spawn(tenures::run(worker(), Kind::Election));
        clients.spawn(watches::watch(worker()));
    }
    for _ in 0..2 {
        clients.spawn(tenures::observe(worker()));
        clients.spawn(watches::write(worker()));
        clients.spawn(watches::read(worker()));
    }
    end.await;
    run.recorder.stop();
    // What takes longer is left without an end, as if its client had died.
    let ending = async {
        while clients.join_next().await.transpose()?.is_some() {}
        anyhow::Ok(())
    };
    if let Ok(ended) = tokio::time::timeout(LIMIT, ending).await {
        ended?;
    }
    clients.shutdown().await;
    run.recorder.write(&options.directory)?;
    Ok(run)
}
