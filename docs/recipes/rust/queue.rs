//! A queue: each item is worked on by one worker at a time, and done once.
//!
//! ```text
//! queue add TEXT...     adds items
//! queue work WORKER     works on them, one after the other, and waits for more
//! ```
//!
//! ETCD is etcd's address. An item is a key, and so is the claim of its worker, which lasts as long as the
//! worker's lease: if that one dies, another takes the item up. What comes of it is written together with the
//! removal of the item, by whoever still has the claim, so that it happens once even if two have worked.
//!
//! ```text
//! queue/items/ID      the text
//! queue/claims/ID     who works on it
//! queue/results/ID    what came of it
//! ```

use etcd_client::{
    Client, Compare, CompareOp, Error, GetOptions, PutOptions, SortOrder, SortTarget, Txn, TxnOp,
    WatchOptions,
};
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher as _, Hasher as _};
use std::time::Duration;
use tokio::sync::watch::{Receiver, channel};
use tokio::time::{sleep, timeout};

/// Seconds after which the item of a worker that has died is taken up by another.
const TTL: i64 = 5;

/// Items looked at for one that nobody works on: more than there are workers.
const WINDOW: i64 = 100;

/// An item that this worker has claimed.
struct Item {
    id: String,
    text: String,
    /// The revision of the claim.
    claimed: i64,
}

/// Takes the oldest item that nobody works on. If there is none, tells from which revision on to wait for
/// one.
async fn take(client: &mut Client, lease: i64, worker: &str) -> Result<Result<Item, i64>, Error> {
    let oldest =
        GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend).with_limit(WINDOW);
    let items = client.get("queue/items/", Some(oldest)).await?;
    for item in items.kvs() {
        let id = item.key_str()?.trim_start_matches("queue/items/");
        let claim = format!("queue/claims/{id}");
        let free = [
            Compare::create_revision(item.key(), CompareOp::Equal, item.create_revision()),
            Compare::create_revision(claim.as_str(), CompareOp::Equal, 0),
        ];
        let put = TxnOp::put(claim, worker, Some(PutOptions::new().with_lease(lease)));
        let answer = client.txn(Txn::new().when(free).and_then([put])).await?;
        if answer.succeeded() {
            let claimed = answer.header().map_or(0, |header| header.revision());
            return Ok(Ok(Item { id: id.to_owned(), text: item.value_str()?.to_owned(), claimed }));
        }
    }
    Ok(Err(items.header().map_or(0, |header| header.revision()) + 1))
}

/// Removes an item and stores its result; false if somebody else has the claim by now.
async fn finish(client: &mut Client, item: &Item, result: String) -> Result<bool, Error> {
    let Item { id, claimed, .. } = item;
    let claim = format!("queue/claims/{id}");
    let still_ours = [Compare::create_revision(claim.as_str(), CompareOp::Equal, *claimed)];
    let all = [
        TxnOp::delete(format!("queue/items/{id}"), None),
        TxnOp::delete(claim, None),
        TxnOp::put(format!("queue/results/{id}"), result, None),
    ];
    Ok(client.txn(Txn::new().when(still_ours).and_then(all)).await?.succeeded())
}

/// Works until something goes wrong: the connection, or the lease.
async fn work(client: &mut Client, worker: &str) -> Result<(), Error> {
    let lease = client.lease_grant(TTL, None).await?.id();
    let lost = keep(client.clone(), lease);
    while !*lost.borrow() {
        let item = match take(client, lease, worker).await? {
            Ok(item) => item,
            Err(revision) => {
                wait_for_items(client, revision, lost.clone()).await?;
                continue;
            }
        };
        println!("{worker} works on {}", item.text);
        sleep(Duration::from_millis(50)).await; // The work.
        let result = format!("{} by {worker}", item.text.to_uppercase());
        if !finish(client, &item, result).await? {
            println!("{worker} took too long for {}", item.text);
        }
    }
    Ok(())
}

/// Returns when an item was added, or a claim has expired. A watch that cannot go on, say since changes were
/// compacted, returns as well: then it is time to look again.
async fn wait_for_items(client: &mut Client, revision: i64, mut lost: Receiver<bool>) -> Result<(), Error> {
    let options = WatchOptions::new().with_prefix().with_start_revision(revision);
    let mut changes = client.watch("queue/", Some(options)).await?;
    tokio::select! {
        _ = lost.changed() => Ok(()),
        answer = async {
            loop {
                match changes.message().await? {
                    Some(answer) if !answer.canceled() && answer.events().is_empty() => {}
                    _ => return Ok(()),
                }
            }
        } => answer,
    }
}

/// Renews a lease until it is lost, and tells.
fn keep(mut client: Client, lease: i64) -> Receiver<bool> {
    let (tell, lost) = channel(false);
    tokio::spawn(async move {
        let renew = async {
            let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
            while !tell.is_closed() {
                keeper.keep_alive().await?;
                let answer = timeout(Duration::from_secs(3), answers.message()).await;
                if !matches!(answer, Ok(Ok(Some(renewed))) if renewed.ttl() > 0) {
                    break;
                }
                sleep(Duration::from_secs(1)).await;
            }
            Ok::<(), Error>(())
        };
        // Whatever the reason: a new lease is to be had for nothing, and old claims expire by themselves.
        let _ = renew.await;
        let _ = tell.send(true);
    });
    lost
}

const USAGE: &str = "usage, with ETCD=HOST:PORT: queue add TEXT... | queue work WORKER";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let etcd = std::env::var("ETCD").unwrap_or_default();
    match words[..] {
        _ if etcd.is_empty() || words.is_empty() => return Err(USAGE.into()),
        ["add", ref texts @ ..] => {
            let mut client = Client::connect([etcd], None).await?;
            for text in texts {
                // Any name that nobody else takes; their order is that of their revisions.
                let id = RandomState::new().build_hasher().finish();
                client.put(format!("queue/items/{id:016x}"), *text, None).await?;
            }
        }
        ["work", worker] => loop {
            let end = match Client::connect([&etcd], None).await {
                Ok(mut client) => work(&mut client, worker).await,
                Err(error) => Err(error),
            };
            eprintln!(
                "{worker} begins anew: {}",
                end.map_or_else(|error| error.to_string(), |()| "its lease is lost".into())
            );
            sleep(Duration::from_millis(500)).await;
        },
        _ => return Err(USAGE.into()),
    }
    Ok(())
}
