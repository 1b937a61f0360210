//! Counts the instructions and allocations of a member per call, with callgrind.
//!
//! The speed of a shared machine varies twofold, which hides a change of 2%. These counts do not depend on
//! it. They leave out the kernel and cache misses, and a long copy counts as one instruction per byte. So
//! confirm a sum of gains with `saturate`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::Method;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{PutRequest, RangeRequest, TxnResponse, WatchCreateRequest, WatchRequest};
use prost::Message;
use tempfile::TempDir;
use tokio_stream::StreamExt as _;

use crate::client::{Connection, run_calls};
use crate::keys::{fill, key, prefix_end, value};
use crate::process::{Program, Server};
use crate::saturate::client::BatchClient;
use crate::saturate::compare_and_put;
use crate::wire::keys_in_range;

const PREFIX: &str = "count/";
const KEYS: u64 = 2_000;
const VALUE: usize = 256;

/// The calls of a load, and how many of them are sent at once.
const CALLS: u64 = 4_000;
const DEPTH: u64 = 50;

/// The keys of a list, and the watchers of a key.
const MANY: u64 = 100;

/// A member has flushed all changes to its database after this time.
pub(crate) const FLUSHED: Duration = Duration::from_secs(7);

/// Under valgrind every call is slow, and must not be logged for that. Scrubs would fall into one load by
/// chance.
const FLAGS: [&str; 4] = [
    "--log-level=error",
    "--warning-apply-duration=1h",
    "--warning-unary-request-duration=1h",
    "--scrub-interval=0",
];

/// This function traces each request that lasts over 100 ms, which under valgrind depends on the load of the
/// machine. It is not counted, and so neither are the few metrics that it updates.
const UNCOUNTED: [&str; 2] =
    ["--toggle-collect=*ServiceHost for server::member::Member>::observe", "--collect-atstart=yes"];

/// The functions of mimalloc through which Rust allocates.
const ALLOCATORS: [&str; 3] = ["mi_malloc_aligned", "mi_zalloc_aligned", "mi_realloc_aligned"];

/// What is counted.
pub(crate) struct Load {
    pub(crate) name: &'static str,
    writes: bool,
    /// Returns the number of calls or events.
    run: fn(SocketAddr) -> Result<u64>,
}

pub(crate) static LOADS: [Load; 6] = [
    Load { name: "get", writes: false, run: gets },
    Load { name: "list", writes: false, run: lists },
    Load { name: "put", writes: true, run: |address| puts(address, VALUE) },
    Load { name: "txn", writes: true, run: transactions },
    Load { name: "event", writes: true, run: events },
    // Random bytes, which compression must pass by.
    Load { name: "put-2k", writes: true, run: |address| puts(address, 2_000) },
];

/// The parameters of the measurement.
pub(crate) struct Task {
    /// The first is the reference for ratios.
    pub(crate) systems: Vec<(&'static str, Program)>,
    pub(crate) loads: Vec<&'static Load>,
    /// A directory for callgrind's files.
    pub(crate) profiles: Option<PathBuf>,
}

/// Counts and prints a Markdown table.
pub(crate) fn run(task: &Task) -> Result<()> {
    println!("| Load | Server | Instructions | Instructions ÷ first | Allocations |\n|---|---|---|---|---|");
    let mut references = HashMap::new();
    for (name, program) in &task.systems {
        let mut callgrind = Callgrind::new()?;
        let server = Server::start(&callgrind.wrap(program))?;
        let address = server.address(0);
        let pid = server.probe().pids[0];
        fill(address, PREFIX, 0..KEYS, VALUE)?;
        std::thread::sleep(FLUSHED);
        for load in &task.loads {
            control(pid, "zero")?;
            let units = (load.run)(address).with_context(|| format!("{} against {name}", load.name))? as f64;
            if load.writes {
                std::thread::sleep(FLUSHED);
            }
            let profile = callgrind.dump(pid)?;
            let (instructions, allocations) = read(&profile)?;
            let instructions = instructions as f64 / units;
            let allocations = allocations as f64 / units;
            let ratio = instructions / *references.entry(load.name).or_insert(instructions);
            println!("| `{}` | {name} | {instructions:.0} | {ratio:.3} | {allocations:.1} |", load.name);
            if let Some(kept) = &task.profiles {
                std::fs::create_dir_all(kept)?;
                std::fs::copy(&profile, kept.join(format!("{name}.{}", load.name)))?;
            }
        }
    }
    Ok(())
}

/// The profiles of one process.
pub(crate) struct Callgrind {
    directory: TempDir,
    dumps: usize,
}

impl Callgrind {
    pub(crate) fn new() -> Result<Callgrind> {
        Command::new("valgrind").arg("--version").output().context("valgrind is needed")?;
        Ok(Callgrind { directory: tempfile::tempdir()?, dumps: 0 })
    }

    /// The same program under callgrind.
    pub(crate) fn wrap(&self, program: &Program) -> Program {
        let to_output = format!("--callgrind-out-file={}", self.directory.path().join("profile").display());
        let wrapper = ["valgrind", "--tool=callgrind", &to_output]
            .into_iter()
            .chain(UNCOUNTED)
            .map(String::from)
            .collect();
        let flags = program.flags.iter().cloned().chain(FLAGS.map(String::from)).collect();
        Program { wrapper, flags, ..program.clone() }
    }

    /// Writes the counts since the last dump to a new file, and returns its path.
    pub(crate) fn dump(&mut self, pid: u32) -> Result<PathBuf> {
        control(pid, "dump")?;
        self.dumps += 1;
        Ok(self.directory.path().join(format!("profile.{}", self.dumps)))
    }
}

/// The instructions and the allocations of a dump.
pub(crate) fn read(profile: &Path) -> Result<(u64, u64)> {
    let text = std::fs::read_to_string(profile);
    totals(&text.with_context(|| format!("callgrind has not written {}", profile.display()))?)
}

/// Sends a command to callgrind, and waits until it is done.
fn control(pid: u32, command: &str) -> Result<()> {
    let output = Command::new("vgdb").arg(format!("--pid={pid}")).arg(command).output()?;
    ensure!(output.status.success(), "vgdb {command}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// The instructions and the allocations in a file of callgrind. It names a function once, and then only gives
/// its number.
fn totals(profile: &str) -> Result<(u64, u64)> {
    let mut names = HashMap::new();
    let mut called = "";
    let mut instructions = None;
    let mut allocations = 0;
    for line in profile.lines() {
        match line.split_once(['=', ':']) {
            Some((kind @ ("fn" | "cfn"), function)) => {
                let (number, name) = function.split_once(' ').unwrap_or((function, ""));
                let name = *names.entry(number).or_insert(name);
                called = if kind == "cfn" { name } else { "" };
            }
            Some(("calls", calls)) if ALLOCATORS.contains(&called) => {
                allocations += calls.split(' ').next().unwrap_or_default().parse::<u64>()?;
            }
            Some(("summary", total)) => instructions = Some(total.trim().parse()?),
            _ => {}
        }
    }
    Ok((instructions.context("the profile has no summary")?, allocations))
}

/// Makes `count` calls, and checks each response.
pub(crate) fn calls<M: Message>(
    address: SocketAddr,
    method: Method,
    count: u64,
    request: impl Fn(u64) -> M,
    is_right: impl Fn(&[u8]) -> bool,
) -> Result<u64> {
    let mut client = BatchClient::open(address, None, method.path())?;
    for first in (0..count).step_by(DEPTH as usize) {
        (first..count.min(first + DEPTH)).try_for_each(|number| client.call(&request(number)))?;
        client.flush()?;
        client.responses(|response| is_right(response).then_some(()).context("a response is wrong"))?;
    }
    Ok(count)
}

/// The keys in an order that is not theirs.
fn scattered(number: u64) -> bytes::Bytes {
    key(PREFIX, number * 769 % KEYS)
}

fn gets(address: SocketAddr) -> Result<u64> {
    let get = |number| RangeRequest { key: scattered(number), ..RangeRequest::default() };
    calls(address, Method::Range, CALLS, get, |response| keys_in_range(response) == 1)
}

fn lists(address: SocketAddr) -> Result<u64> {
    let list = |number: u64| {
        let first = number * MANY % KEYS;
        RangeRequest { key: key(PREFIX, first), range_end: key(PREFIX, first + MANY), ..Default::default() }
    };
    calls(address, Method::Range, CALLS / 10, list, |response| keys_in_range(response) as u64 == MANY)
}

fn puts(address: SocketAddr, length: usize) -> Result<u64> {
    let value = value(length);
    let put = |number| PutRequest { key: scattered(number), value: value.clone(), ..PutRequest::default() };
    calls(address, Method::Put, CALLS, put, |_| true)
}

/// Each creates a key if there is none, as Kubernetes does.
fn transactions(address: SocketAddr) -> Result<u64> {
    let value = value(VALUE);
    let create = |number| {
        let key = key("created/", number * 769 % CALLS);
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        compare_and_put(0, PutRequest { key, value: value.clone(), ..PutRequest::default() }, get)
    };
    let succeeded = |response: &[u8]| TxnResponse::decode(response).is_ok_and(|txn| txn.succeeded);
    calls(address, Method::Txn, CALLS, create, succeeded)
}

/// One put after the other, each to [`MANY`] watchers of one stream. The puts are part of the count.
fn events(address: SocketAddr) -> Result<u64> {
    const PUTS: u64 = 200;
    run_calls(async {
        let connection = Connection::open(address).await?;
        let create =
            WatchCreateRequest { key: PREFIX.into(), range_end: prefix_end(PREFIX), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::iter(vec![create; MANY as usize]).chain(tokio_stream::pending());
        let mut responses = connection.watch().watch(requests).await?.into_inner();
        let mut expect = async |events: usize| {
            for _ in 0..MANY {
                let response = responses.message().await?.context("the watch has ended")?;
                ensure!(response.events.len() == events, "a response has {} events", response.events.len());
            }
            Ok(())
        };
        expect(0).await?;
        for number in 0..PUTS {
            let put = PutRequest { key: scattered(number), value: value(VALUE), ..PutRequest::default() };
            connection.kv().put(put).await?;
            expect(1).await?;
        }
        Ok(PUTS * MANY)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_of_the_allocator_are_found_by_name_and_by_number() {
        let profile = "summary: 900\nfn=(1) mi_malloc_aligned\ncfn=(4) mi_page\ncalls=50 0\n0 70\n\
            fn=(2) a::b\ncfn=(1)\ncalls=7 0\n0 70\ncfn=(3) mi_realloc_aligned\ncalls=2 0\n0 9\ncfn=(4)\ncalls=30 0\n";
        assert_eq!(totals(profile).ok(), Some((900, 9)));
        assert!(totals("").is_err());
    }
}
