//! A watcher with a very old start revision gets all events in order, while puts go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use etcd_client::WatchOptions;
use tests::Server;

use crate::support::{count, wait_for_slow_watchers};

/// The number of tasks that write the history.
const PUTTERS: usize = 128;

/// The bytes of each value, so that the history is larger than all buffers between the store and the client.
const VALUE: usize = 500;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_far_behind_gets_every_revision_while_puts_go_on() -> Result<()> {
    let behind = count("CAIRN_TEST_BEHIND", 30_000);
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--quota-backend-bytes", "-1"])?;
    let mut putting = Vec::new();
    for putter in 0..PUTTERS {
        let mut client = server.client().await?;
        putting.push(tokio::spawn(async move {
            for number in (putter..behind).step_by(PUTTERS) {
                client.put(format!("k{}", number % 1_000), vec![7; VALUE], None).await?;
            }
            anyhow::Ok(())
        }));
    }
    for putter in putting {
        putter.await??;
    }

    let options = WatchOptions::new().with_prefix().with_start_revision(2);
    let mut watches = server.client().await?.watch_client().max_decoding_message_size(usize::MAX);
    let mut watch = watches.watch("k", Some(options)).await?;
    let mut next = 2;
    let mut read_until = async |last: i64| {
        while next <= last {
            for event in watch.message().await?.context("the watch goes on")?.events() {
                assert_eq!(
                    event.kv().context("a key")?.mod_revision(),
                    next,
                    "every revision once, in order"
                );
                next += 1;
            }
        }
        anyhow::Ok(())
    };

    // A put completes in the middle of the history.
    read_until(2).await?;
    let mut client = server.client().await?;
    let revision = client.put("k", "now", None).await?.header().context("a header")?.revision();
    wait_for_slow_watchers(&server, 1).await?;

    // More puts race with the end of the history.
    let stop = Arc::new(AtomicBool::new(false));
    let putter = tokio::spawn({
        let stop = Arc::clone(&stop);
        async move {
            loop {
                let revision = client.put("k", "now", None).await?.header().context("a header")?.revision();
                if stop.load(Ordering::Relaxed) {
                    return anyhow::Ok(revision);
                }
            }
        }
    });
    read_until(revision).await?;
    stop.store(true, Ordering::Relaxed);
    read_until(putter.await??).await
}
