//! The simulator's command line.
//!
//! ```text
//! sim SEED                                                        the cluster of this seed
//! sim run [--seeds N] [--from S] [--jobs J] [--seconds T]         many seeds, and a summary
//! sim planted [NAME] [--seconds T]                                planted bugs, and at which seed each is found
//! sim hunt NAME [--seeds N] [--from S] [--jobs J] [--seconds T]   many seeds of one scenario, until one fails
//! sim only NAME SEED [SEEDS]                                      one scenario
//! sim core ...                                                    `raft` and `engine::Node` alone
//! sim replicas SEED [REPLICAS]                                    a tree of replicas, by default 1,000
//! sim life SEED [COMMANDS]                                        one member, and every crash of its run
//! ```

use std::process::ExitCode;
use std::time::Duration;

use sim::checker::Effort;
use sim::cluster::seeds::{self, Bounds};
use sim::{Check, Plan};

const USAGE: &str = "usage: sim SEED | run [--seeds N] [--from S] [--jobs J] [--seconds T] | \
                     planted [NAME] [--seconds T] | hunt NAME [--seeds N] [--from S] [--jobs J] [--seconds T] | \
                     only NAME SEED [SEEDS] | core ... | replicas SEED [REPLICAS] | life SEED [COMMANDS]";

fn main() -> ExitCode {
    if let Some(name) = std::env::var_os("PLANTED").filter(|name| !name.is_empty())
        && let Err(error) = sim::hunt::check_planted(&name.to_string_lossy())
    {
        eprintln!("PLANTED: {error}");
        return ExitCode::from(2);
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match words[..] {
        ["core", ..] => return sim::core::main(&args[1..]),
        ["run", ..] => run(&words[1..]),
        ["planted", ..] => planted(&words[1..]),
        ["hunt", name, ..] if is_scenario(name) => hunt(name, &words[2..]),
        ["only", name, seed] => number(seed).map(|seed| only(name, seed, 1)),
        ["only", name, seed, seeds] => {
            number(seed).zip(number(seeds)).map(|(seed, seeds)| only(name, seed, seeds))
        }
        ["replicas", seed] => number(seed).map(|seed| replicas(seed, 1_000)),
        ["replicas", seed, count] => number(seed)
            .zip(number(count).filter(|count| *count > 0))
            .map(|(seed, count)| replicas(seed, count)),
        ["life", seed] => number(seed).map(|seed| life(seed, 40)),
        ["life", seed, commands] => number(seed).zip(number(commands)).map(|(seed, n)| life(seed, n)),
        [seed] => number(seed).map(once),
        _ => None,
    };
    match done {
        Some(true) => ExitCode::SUCCESS,
        Some(false) => ExitCode::FAILURE,
        None => {
            eprintln!("{USAGE}\nscenarios: {}", sim::cluster::scenarios().collect::<Vec<_>>().join(", "));
            ExitCode::from(2)
        }
    }
}

fn number(text: &str) -> Option<u64> {
    text.parse().ok()
}

/// The values of `--name value` pairs, in the order of `names`.
fn options(words: &[&str], names: &[&str]) -> Option<Vec<Option<u64>>> {
    let mut values = vec![None; names.len()];
    let mut rest = words.chunks_exact(2);
    for pair in &mut rest {
        let at = names.iter().position(|name| *name == pair[0])?;
        values[at] = Some(number(pair[1])?);
    }
    rest.remainder().is_empty().then_some(values)
}

fn cores() -> u64 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64)
}

fn once(seed: u64) -> bool {
    println!("seed {seed}");
    match sim::cluster::run(seed) {
        Ok(report) => {
            println!("{report:#?}");
            true
        }
        Err(what) => {
            println!("failed: {what}");
            false
        }
    }
}

fn run(words: &[&str]) -> Option<bool> {
    let values = options(words, &["--seeds", "--from", "--jobs", "--seconds"])?;
    let bounds = Bounds {
        from: values[1].unwrap_or(1),
        seeds: values[0].unwrap_or(if values[3].is_some() { u64::MAX } else { 1000 }),
        jobs: values[2].unwrap_or_else(cores) as usize,
        time: values[3].map(Duration::from_secs),
        failures: 10,
    };
    println!("seeds from {}", bounds.from);
    let summary = seeds::run(bounds);
    print!("{summary}");
    Some(summary.failures.is_empty())
}

fn is_scenario(name: &str) -> bool {
    sim::cluster::scenarios().any(|known| known == name)
}

fn hunt(name: &str, words: &[&str]) -> Option<bool> {
    let values = options(words, &["--seeds", "--jobs", "--seconds", "--from"])?;
    let bounds = Bounds {
        from: values[3].unwrap_or(1),
        seeds: values[0].unwrap_or(u64::MAX),
        jobs: values[1].unwrap_or_else(cores) as usize,
        time: Some(Duration::from_secs(values[2].unwrap_or(60))),
        failures: 1,
    };
    Some(sim::hunt::print(
        bounds.from,
        testkit::seeds::hunt(bounds, |seed| sim::cluster::run_scenario(name, seed)),
    ))
}

fn planted(words: &[&str]) -> Option<bool> {
    let (only, words) = match words {
        [name, rest @ ..] if !name.starts_with("--") => (Some(*name), rest),
        all => (None, all),
    };
    let values = options(words, &["--seconds"])?;
    Some(seeds::planted(only, values[0].unwrap_or(60)))
}

/// Runs one scenario for so many seeds.
fn only(name: &str, from: u64, seeds: u64) -> bool {
    let mut failed = 0;
    for seed in from..from + seeds {
        if let Err(what) = sim::cluster::run_scenario(name, seed) {
            println!("seed {seed} failed: {what}");
            failed += 1;
        }
    }
    println!("{seeds} seeds, {failed} failed");
    failed == 0
}

fn replicas(seed: u64, count: u64) -> bool {
    let result = sim::replicas::run(seed, count as usize);
    println!("seed {seed}, {count} replicas: {result:#?}");
    result.is_ok()
}

/// Runs one member, and tries every crash of that run.
fn life(seed: u64, commands: u64) -> bool {
    println!("seed {seed}, {commands} commands");
    let mut check = Check::new(Plan::default());
    let effort = Effort { images: 8, calls: 1, again: 40, singles: false };
    match check.run(seed, commands, effort) {
        Ok(()) => {
            println!("{} crash images, {} of them of a second crash: all well", check.images, check.second);
            true
        }
        Err(error) => {
            println!("{error}");
            false
        }
    }
}
