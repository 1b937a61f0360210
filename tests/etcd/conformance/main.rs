//! Sends the same commands and requests to real etcd and to Cairn, and compares every answer.
//!
//! There are six parts:
//!
//! - `commands.txt` has etcdctl command lines, whose output and exit codes must be equal.
//! - Sequences are some hundred random requests each over gRPC. Every field of every answer and error must be
//!   equal.
//! - `json.txt` has requests to the JSON gateway.
//! - Raw HTTP/1.1 and WebSocket exchanges must have the same headers, chunks and frames.
//! - The metrics after the same calls must be equal.
//! - The results of etcd's alerts and dashboards must be equal. This part runs with `--prometheus BINARY`.
//!
//! `differences.txt` has the allowed differences, each with its reason. Any other difference fails, and rules
//! that were not needed are reported.
//!
//! With `CAIRN_TEST_MEMBERS=3` both systems are clusters, and each request goes to the next member. Ids and
//! URLs of members are then hidden, and `differences-cluster.txt` allows some more differences.
//!
//! `scripts/test/system exec conformance` runs all parts. All of them need etcd in `CAIRN_ETCD_BIN_DIR`.

#![allow(clippy::unwrap_used)]

mod call;
mod commands;
mod dashboards;
mod edges;
mod fields;
mod generate;
mod json;
mod metrics;
mod pair;
mod rules;
mod sequence;
mod watching;
mod wire;
mod workload;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use pair::Route;
use rules::Rules;

/// The options of the command line.
struct Options {
    seeds: u64,
    operations: usize,
    /// The number of further sequences through Cairn's proxy, to Cairn and to etcd by turns.
    proxied: u64,
    /// Only this sequence, with each request printed.
    seed: Option<u64>,
    route: Route,
    commands: bool,
    /// The Prometheus binary, with which alerts and dashboards are compared too.
    prometheus: Option<PathBuf>,
    /// Everything runs, so unused rules are errors.
    all: bool,
}

/// The number of sequences with `--all`.
const ALL: u64 = 220;
/// The number of further sequences through the proxy.
const ALL_PROXIED: u64 = 60;
/// The number of sequences with clusters, each of which starts six processes.
const ALL_OF_SEVERAL: u64 = 30;

const USAGE: &str = "options: --seeds N, --proxied N (more of them, through the proxy), --operations N, --seed N (one alone, \
                     told in full), --through-proxy cairn|etcd (that one), --no-commands, --prometheus BINARY";

fn main() -> ExitCode {
    fields::check();
    match options().and_then(|options| run(&options)) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Without options, few seeds run. `scripts/test/system exec conformance` runs all.
fn options() -> Result<Options> {
    let mut options = Options {
        seeds: 12,
        operations: 300,
        proxied: 4,
        seed: None,
        route: Route::Direct,
        commands: true,
        prometheus: None,
        all: false,
    };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut number = || -> Result<u64> { Ok(arguments.next().context(USAGE)?.parse()?) };
        match argument.as_str() {
            "--seeds" => options.seeds = number()?,
            "--proxied" => options.proxied = number()?,
            "--through-proxy" => {
                let behind = arguments.next().context(USAGE)?;
                options.route = if behind == "etcd" { Route::ProxiedEtcd } else { Route::Proxied };
            }
            "--operations" => options.operations = number()? as usize,
            "--seed" => options.seed = Some(number()?),
            "--all" if pair::members() > 1 => (options.all, options.seeds) = (true, ALL_OF_SEVERAL),
            "--all" => (options.all, options.seeds, options.proxied) = (true, ALL, ALL_PROXIED),
            "--prometheus" => options.prometheus = Some(arguments.next().context(USAGE)?.into()),
            "--no-commands" => options.commands = false,
            // Arguments that cargo passes to every test, such as --quiet or a filter.
            _ => {}
        }
    }
    Ok(options)
}

/// Runs the selected parts. Returns the number of failed comparisons.
fn run(options: &Options) -> Result<usize> {
    tests::etcd_directory().context("CAIRN_ETCD_BIN_DIR is not set; see scripts/install/etcd")?;
    let rules = Rules::read();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    if let Some(seed) = options.seed {
        let ended = runtime.block_on(sequence::run(options.route, seed, options.operations, &rules, true))?;
        return Ok(ended
            .divergence
            .iter()
            .inspect(|divergence| print_differences(options.route, seed, options, divergence))
            .count());
    }
    let mut commands = commands::Report::default();
    if options.commands {
        commands = commands::run(&rules)?;
    }
    let mut json = json::Report::default();
    let mut failed = 0;
    // All members have the same metrics, and with several members the numbers would differ more.
    if options.commands && pair::members() == 1 {
        json = json::run()?;
        // The framing and the metrics are those of 3.7.
        if !pair::reference_is_3_5() {
            failed += wire::run()?;
            failed += runtime.block_on(metrics::run(&rules))?;
            if let Some(prometheus) = &options.prometheus {
                failed += runtime.block_on(dashboards::run(prometheus))?;
            }
        }
    }
    let mut operations = 0;
    let mut places: BTreeMap<String, usize> = BTreeMap::new();
    let proxied = if pair::members() > 1 { 0 } else { options.proxied };
    let proxied = (0..proxied).map(|seed| ([Route::Proxied, Route::ProxiedEtcd][seed as usize % 2], seed));
    runtime.block_on(sequence::run_all(
        (0..options.seeds).map(|seed| (Route::Direct, seed)).chain(proxied),
        options.operations,
        &rules,
        |route, seed, ended| match ended {
            Ok(ended) => {
                operations += ended.operations;
                if let Some(divergence) = &ended.divergence {
                    failed += 1;
                    print_differences(route, seed, options, divergence);
                    *places.entry(divergence.differences[0].place.clone()).or_default() += 1;
                }
            }
            Err(error) => {
                failed += 1;
                println!("seed {seed}, {route:?}: {error:#}");
            }
        },
    ));
    for (place, count) in places {
        println!("{count:>5} × {place}");
    }
    if options.all && options.commands {
        for unused in rules.unused() {
            println!("allowed, but did not occur: {unused}");
        }
    }
    failed += commands.failed + json.failed;
    println!(
        "{} command lines, {} JSON requests, {} seeds, {operations} operations, {failed} differences",
        commands.commands, json.requests, options.seeds
    );
    Ok(failed)
}

fn print_differences(route: Route, seed: u64, options: &Options, divergence: &sequence::Divergence) {
    let shorten = |text: &str| text.chars().take(1_500).collect::<String>();
    println!("seed {seed}, operation {}: {}", divergence.operation, shorten(&divergence.call));
    for difference in divergence.differences.iter().take(6) {
        println!("   {}", shorten(&difference.to_string()));
    }
    let members = match pair::members() {
        1 => String::new(),
        members => format!("--members {members} "),
    };
    let route = match route {
        Route::Direct => "",
        Route::Proxied => "--through-proxy cairn ",
        Route::ProxiedEtcd => "--through-proxy etcd ",
    };
    println!(
        "   again: scripts/test/system exec conformance {members}{route}--seed {seed} --operations {}",
        options.operations
    );
}
