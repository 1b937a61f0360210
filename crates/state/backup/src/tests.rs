//! What the tests of whole clusters share: a bucket with troubles, and simulated time.
#![allow(clippy::unwrap_used)]

mod accidents;
mod age;
mod choices;
mod cluster;
mod deletion;
mod empty_starts;
mod first_release;
mod jobs;
mod losses;
mod model;
mod outages;
mod protection;
mod replay;
mod revisions;
mod source_clusters;
mod stops;
mod timelines_format;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::Dice;
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use tokio::time::{Instant, sleep};

use crate::{Archive, FailingStore, Keys, Objects, Plan, Retention, Schedule};

/// The id of all clusters.
const CLUSTER: u64 = 7;

const KEEPS_ALL: Retention = Retention { newest: 1_000, all: 0, days: 0, weeks: 0 };

fn plan() -> Plan {
    Plan {
        schedule: Schedule::Every(120),
        increments: Duration::from_secs(20),
        increment_bytes: 4_096,
        retention: Some(KEEPS_ALL),
        drills: None,
    }
}

fn keys(numbers: impl IntoIterator<Item = u8>) -> Keys {
    Keys::of(numbers.into_iter().map(|number| [number; 32]))
}

/// Runs a test in which time passes only while all tasks wait.
fn simulate<T>(test: impl AsyncFnOnce() -> T) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test())
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    Flip,
    Truncate,
    Delete,
}

impl Damage {
    const ALL: [Damage; 3] = [Damage::Flip, Damage::Truncate, Damage::Delete];
}

/// Objects in memory.
struct Bucket {
    store: Arc<FailingStore>,
    is_calm: Arc<AtomicBool>,
    began: Instant,
}

impl Bucket {
    fn new() -> Bucket {
        let store = Arc::new(FailingStore::new(|| std::future::ready(false)));
        Bucket { store, is_calm: Arc::default(), began: Instant::now() }
    }

    /// A client without troubles.
    fn archive(&self, keys: Keys) -> Archive {
        Archive::of(&Objects::of(self.store.clone()), CLUSTER, keys)
    }

    /// A client of which one in so many requests and responses is up to a minute late, and as many are lost.
    fn troubled(&self, keys: Keys, seed: u64, one_in: u64) -> Archive {
        let dice = Dice::new(seed);
        let is_calm = Arc::clone(&self.is_calm);
        let client = self.store.client(move || {
            let roll = if is_calm.load(Ordering::Relaxed) { 2 } else { dice.below(one_in) };
            let delay = dice.below(60);
            async move {
                sleep(if roll == 0 { Duration::from_secs(delay) } else { Duration::from_millis(delay) })
                    .await;
                roll == 1
            }
        });
        Archive::of(&Objects::of(Arc::new(client)), CLUSTER, keys)
    }

    fn calm(&self) {
        self.is_calm.store(true, Ordering::Relaxed);
    }

    async fn names(&self, folder: &str) -> Vec<String> {
        let objects = self.archive(Keys::default()).objects.list(folder).await.unwrap();
        objects.into_iter().map(|object| object.name).collect()
    }

    /// Returns the contents before the damage.
    async fn damage(&self, name: &str, damage: Damage) -> Vec<u8> {
        let whole = self.store.get(&path(name)).await.unwrap().bytes().await.unwrap().to_vec();
        let mut bytes = whole.clone();
        match damage {
            Damage::Flip => bytes[whole.len() / 2] ^= 1,
            Damage::Truncate => bytes.truncate(whole.len() / 2),
            Damage::Delete => self.store.delete(&path(name)).await.unwrap(),
        }
        if bytes != whole {
            self.put(name, bytes).await;
        }
        whole
    }

    async fn put(&self, name: &str, bytes: Vec<u8>) {
        self.store.put(&path(name), bytes.into()).await.unwrap();
    }
}

fn path(name: &str) -> Path {
    Path::from(format!("{CLUSTER:016x}/{name}"))
}
