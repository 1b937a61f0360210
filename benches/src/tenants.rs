//! Measures what tenants add to a put.
//!
//! All servers get the same puts, which go to [`TENANTS`] prefixes in turn. They run side by side and take
//! turns in short rounds, so that a change in the speed of the machine affects all alike. Then new ones run
//! under callgrind ([`crate::count`]).

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use api::Method;
use api::cairnpb::ChangeTenantRequest;
use api::etcdserverpb::PutRequest;

use crate::count::{self, Callgrind, FLUSHED, calls};
use crate::keys::{key, value};
use crate::process::{First, Program, Server};

const TENANTS: u64 = 1_000;

/// A round puts each key once.
const KEYS: u64 = 4 * TENANTS;
const VALUE: usize = 256;

const TIMED_ROUNDS: usize = 50;
const COUNTED_ROUNDS: usize = 3;

/// A member checks all tenants at this interval. Under callgrind, that would be a large part of a put, so it
/// is subtracted.
const PERIOD: Duration = Duration::from_secs(10);

/// With this quota, all tenants together fill a database of 8 GiB.
const QUOTA: i64 = 8 << 20;

/// The worst case. The puts to other tenants could always have filled this quota, so every put measures the
/// size of its tenant.
const TIGHT_QUOTA: i64 = 10_000;

/// The parameters of the measurement.
pub(crate) struct Task {
    pub(crate) cairn: Program,
    /// Another build, which runs with no tenant.
    pub(crate) against: Option<Program>,
}

/// Measures and prints a Markdown table.
pub(crate) fn run(task: &Task) -> Result<()> {
    let mut cases = vec![
        ("no tenant", &task.cairn, None),
        ("no tenant, as a control", &task.cairn, None),
        ("1,000 tenants of 8 MiB", &task.cairn, Some(QUOTA)),
        ("1,000 tenants of 10 kB", &task.cairn, Some(TIGHT_QUOTA)),
    ];
    cases.extend(task.against.iter().map(|against| ("the other build", against, None)));
    let servers: Vec<Server> =
        cases.iter().map(|&(_, program, quota)| start(program, quota)).collect::<Result<_>>()?;
    let mut rounds = vec![Vec::new(); servers.len()];
    for _ in 0..TIMED_ROUNDS {
        for (server, times) in servers.iter().zip(&mut rounds) {
            times.push(timed_round(server)?);
        }
    }
    drop(servers);
    let counted: Vec<_> = std::thread::scope(|scope| {
        let count = |&(_, program, quota)| scope.spawn(move || counted_rounds(program, quota));
        let threads: Vec<_> = cases.iter().map(count).collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a count has panicked")?).collect()
    });
    println!("| Server | Instructions | ÷ first | By round | Idle, per second | CPU time | ÷ first |");
    println!("|---|---|---|---|---|---|---|");
    let mut first = None;
    for (((name, ..), times), counted) in cases.iter().zip(&rounds).zip(counted) {
        let (counts, idle) = counted.with_context(|| format!("with {name}"))?;
        let instructions = median(counts.clone());
        let ratio = instructions / *first.get_or_insert(instructions);
        let micros = |times: &[f64]| times.iter().sum::<f64>() / times.len() as f64 / 1_000.0;
        let (micros, time_ratio) = (micros(times), micros(times) / micros(&rounds[0]));
        println!(
            "| {name} | {instructions:.0} | {ratio:.3} | {counts:.0?} | {idle:.0} | {micros:.2} µs | {time_ratio:.3} |"
        );
    }
    Ok(())
}

fn prefix(tenant: u64) -> String {
    format!("/tenant-{tenant:04}/")
}

/// Starts a server with all keys. With a quota, each prefix has a tenant.
fn start(program: &Program, quota: Option<i64>) -> Result<Server> {
    let server = Server::start(program)?;
    if quota.is_some() {
        let set = |tenant| ChangeTenantRequest {
            name: format!("tenant-{tenant}"),
            prefix: Some(prefix(tenant).into()),
            quota,
            ..ChangeTenantRequest::default()
        };
        calls(server.address(0), Method::ChangeTenant, TENANTS, set, |_| true)?;
    }
    round(&server)?;
    Ok(server)
}

fn round(server: &Server) -> Result<()> {
    let value = value(VALUE);
    let put = |number: u64| PutRequest {
        key: key(&prefix(number * 769 % TENANTS), number / TENANTS),
        value: value.clone(),
        ..PutRequest::default()
    };
    calls(server.address(0), Method::Put, KEYS, put, |_| true).map(drop)
}

/// The nanoseconds of CPU time per put.
fn timed_round(server: &Server) -> Result<f64> {
    let nanos = || server.probe().thread_nanos().context("the server's CPU time is unknown");
    let before = nanos()?;
    round(server)?;
    Ok(nanos()?.saturating_sub(before) as f64 / KEYS as f64)
}

/// The instructions per put in each round, and per second of an idle server.
fn counted_rounds(program: &Program, quota: Option<i64>) -> Result<(Vec<f64>, f64)> {
    let mut callgrind = Callgrind::new()?;
    let mut server = start(program, quota)?;
    server.stop()?;
    server.change_program(&callgrind.wrap(program));
    server.start_again(First::Read)?;
    // Returns the periods that it has lasted, and their instructions.
    let mut count = |puts: bool| {
        let began = Instant::now();
        puts.then(|| round(&server)).transpose()?;
        let periods = (began.elapsed() + FLUSHED).div_duration_f64(PERIOD).ceil();
        std::thread::sleep(PERIOD.mul_f64(periods).saturating_sub(began.elapsed()));
        anyhow::Ok((periods, count::read(&callgrind.dump(server.probe().pids[0])?)?.0 as f64))
    };
    // The first dump includes the start.
    count(true)?;
    let (_, idle) = count(false)?;
    let per_put = |(periods, instructions): (f64, f64)| (instructions - periods * idle) / KEYS as f64;
    let rounds = (0..COUNTED_ROUNDS).map(|_| count(true).map(per_put)).collect::<Result<_>>()?;
    Ok((rounds, idle / PERIOD.as_secs_f64()))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
