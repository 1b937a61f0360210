//! Measures the memory of a version that `--keep-history` keeps.
//!
//! Two servers get the same writes, with a compaction after each round. Only one keeps history. The result is
//! the difference in how fast their resident memory grows. Its level would not do: it also depends on caches,
//! and on what the allocator has not returned.

use anyhow::{Context as _, Result};
use api::Method;
use api::cairnpb::{OverviewRequest, OverviewResponse};
use api::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use bytes::Bytes;
use prost::Message as _;
use testkit::Random;

use crate::count::{FLUSHED, calls};
use crate::keys::{fill, prefix_end, put_all, value};
use crate::process::{Program, Server};

const PREFIX: &str = "/registry/events/";
const NAMESPACES: u64 = 100;
const VALUE: usize = 100;

/// The keys of a round.
const KEYS: u64 = 20_000;

/// It keeps buffers and caches small, and has room for a million old versions.
const MEMORY_LIMIT: &str = "--memory-limit=512MiB";

/// The number of values of 10,000 bytes that fill buffers and caches first.
const BALLAST: u64 = 10_000;

struct Load {
    name: &'static str,
    rounds: u64,
    /// The rounds that put the same keys.
    puts_per_key: u64,
    /// Whether each round deletes its keys.
    deletes: bool,
    key_length: usize,
}

const OVERWRITES: Load = Load { name: "", rounds: 48, puts_per_key: 48, deletes: false, key_length: 70 };
const DELETIONS: Load = Load { rounds: 24, puts_per_key: 1, deletes: true, ..OVERWRITES };

const LOADS: [Load; 4] = [
    Load { name: "47 overwrites of each key", ..OVERWRITES },
    Load { name: "3 overwrites of each key", puts_per_key: 4, ..OVERWRITES },
    Load { name: "keys of 70 bytes, created and deleted", ..DELETIONS },
    Load { name: "keys of 150 bytes, created and deleted", key_length: 150, ..DELETIONS },
];

impl Load {
    /// The versions of all keys, deletions included, without those that a compaction leaves.
    fn old_versions(&self) -> u64 {
        let puts = self.rounds * KEYS;
        if self.deletes { 2 * puts } else { puts - puts / self.puts_per_key }
    }

    /// The key of an object with a random name.
    fn key(&self, number: u64) -> Bytes {
        let mut key = format!("{PREFIX}team-{:03}/", number % NAMESPACES);
        let mut random = Random::new(number);
        while key.len() < self.key_length {
            key += &format!("{:016x}", random.next_u64());
        }
        Bytes::from(key).slice(..self.key_length)
    }
}

/// Measures and prints a Markdown table.
pub(crate) fn run(program: &Program) -> Result<()> {
    println!("| Writes | Growth without | Growth with | Bytes per kept version |\n|---|---|---|---|");
    for load in &LOADS {
        let [without, with] = std::thread::scope(|scope| {
            let threads = [false, true].map(|keeps| scope.spawn(move || growth(program, load, keeps)));
            threads.map(|thread| thread.join().ok().context("a load has panicked")?)
        });
        let without = without?;
        let with = with?;
        println!("| {} | {without:.0} | {with:.0} | {:.0} |", load.name, with - without);
    }
    Ok(())
}

/// The bytes of resident memory that a server gains for each old version of a load.
fn growth(program: &Program, load: &Load, keeps: bool) -> Result<f64> {
    let mut program = program.clone();
    program.flags.push(MEMORY_LIMIT.to_owned());
    program.flags.extend(keeps.then(|| "--keep-history=6h".to_owned()));
    let server = Server::start(&program)?;
    let address = server.address(0);
    let value = value(VALUE);
    let mut samples = Vec::new();
    fill(address, "ballast/", 0..BALLAST, 10_000)?;
    // By then, the cluster has also adopted `--keep-history`.
    std::thread::sleep(FLUSHED);
    for round in 0..load.rounds {
        let first = round / load.puts_per_key * KEYS;
        let revision = put_all(address, (first..first + KEYS).map(|at| (load.key(at), value.clone())))?;
        if load.deletes {
            let all =
                DeleteRangeRequest { key: PREFIX.into(), range_end: prefix_end(PREFIX), prev_kv: false };
            calls(address, Method::DeleteRange, 1, |_| all.clone(), |_| true)?;
        }
        let compaction = CompactionRequest { revision: revision + i64::from(load.deletes), physical: false };
        calls(address, Method::Compact, 1, |_| compaction, |_| true)?;
        samples.push(server.probe().anonymous().context("the server's memory is unknown")? as f64);
    }
    let is_right = |response: &[u8]| {
        OverviewResponse::decode(response).is_ok_and(|overview| (overview.compact_revision <= 0) == keeps)
    };
    calls(address, Method::Overview, 1, |_| OverviewRequest {}, is_right)
        .context("history was removed with --keep-history, or kept without it")?;
    // During the first quarter, buffers and caches still grow.
    Ok(slope(&samples[samples.len() / 4..]) * load.rounds as f64 / load.old_versions() as f64)
}

/// The growth from one sample to the next, by least squares.
fn slope(samples: &[f64]) -> f64 {
    let offsets = (0..samples.len()).map(|at| at as f64 - (samples.len() - 1) as f64 / 2.0);
    let products: f64 = offsets.clone().zip(samples).map(|(offset, sample)| offset * sample).sum();
    products / offsets.map(|offset| offset * offset).sum::<f64>()
}
