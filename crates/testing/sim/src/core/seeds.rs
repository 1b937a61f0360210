//! Runs of many seeds on several threads, with a summary.

use std::fmt;
use std::process::ExitCode;
use std::time::Duration;

use testkit::seeds::{self, Bounds};

use super::run::{Report, Run};
use crate::hunt::{print, search};

/// The results of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Runs without a failure.
    pub seeds: u64,
    /// The sums of all runs.
    pub totals: Report,
    /// The smallest number of kinds of faults in one run.
    pub fewest_kinds: Option<usize>,
    /// The seeds that failed.
    pub broken: Vec<u64>,
    /// Processor time, of all threads.
    pub took: Duration,
}

impl Summary {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.totals.add(report);
        let kinds = report.fault_counts.kinds();
        self.fewest_kinds = Some(self.fewest_kinds.map_or(kinds, |fewest| fewest.min(kinds)));
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { micros, events, committed, reads, elections, fault_counts, trace } = &self.totals;
        let hours = *micros as f64 / 3.6e9;
        writeln!(f, "{} histories, {hours:.1} simulated hours, {events} events", self.seeds)?;
        writeln!(f, "{committed} entries committed, {reads} reads answered, {elections} elections")?;
        writeln!(f, "kinds of faults in one history: at least {}", self.fewest_kinds.unwrap_or(0))?;
        write!(f, "{fault_counts}")?;
        writeln!(f, "trace {trace:016x}")?;
        let took = self.took.as_secs_f64();
        if took > 0.0 {
            let factor = *micros as f64 / 1e6 / took;
            writeln!(f, "{took:.1} s of one core's time: {factor:.0} times real time")?;
        }
        for seed in &self.broken {
            writeln!(f, "broken: cargo sim core {seed}")?;
        }
        Ok(())
    }
}

/// Runs seeds until one of the bounds is reached.
pub fn run_seeds(bounds: Bounds, template: &Run) -> Summary {
    let mut sum = Summary::default();
    seeds::run(bounds, execute(template), |seed, result, took| {
        sum.took += took;
        match result {
            Ok(report) => sum.add(&report),
            Err(_) => sum.broken.push(seed),
        }
    });
    sum
}

/// Runs a seed. It panics if an invariant is broken.
fn execute(template: &Run) -> impl Fn(u64) -> Result<Report, String> + Sync {
    move |seed| Ok(Run { seed, ..template.clone() }.execute())
}

const USAGE: &str = "usage: sim core SEED | sim core --seeds N [--from S] [--jobs N] [--members N] \
                     [--seconds N] [--for SECONDS] [--go-on] | sim core planted|hunt [--for SECONDS]";

/// `sim core ...`: one seed, or many, with a summary.
pub fn main(args: &[String]) -> ExitCode {
    let mut count = None;
    let mut from = 0;
    let mut jobs = 1;
    let mut go_on = false;
    let mut template = Run::new(0);
    let mut limit = None;
    let mut planted = false;
    let mut hunt = false;
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--go-on" => {
                go_on = true;
                continue;
            }
            "planted" => {
                planted = true;
                continue;
            }
            "hunt" => {
                hunt = true;
                continue;
            }
            _ => {}
        }
        let value = if arg.starts_with("--") { args.next() } else { Some(arg) };
        let Some(value) = value.and_then(|value| value.parse::<u64>().ok()) else {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        };
        match arg.as_str() {
            "--seeds" => count = Some(value),
            "--from" => from = value,
            "--for" => limit = Some(Duration::from_secs(value)),
            "--jobs" => jobs = value as usize,
            "--members" => template.members = Some(value as usize),
            "--seconds" => template.seconds = Some(value),
            seed if !seed.starts_with("--") => (from, count) = (value, Some(1)),
            _ => {
                eprintln!("{USAGE}");
                return ExitCode::from(2);
            }
        }
    }
    let minute = limit.unwrap_or(Duration::from_secs(60));
    if planted {
        let jobs = jobs.to_string();
        let seconds = minute.as_secs().to_string();
        let arguments = ["core", "hunt", "--jobs", &jobs, "--for", &seconds];
        let bugs = super::PLANTED.iter().map(|&(name, what)| (name, what, arguments.to_vec()));
        return ended(search(bugs, None));
    }
    if hunt {
        let bounds = Bounds { from, seeds: count.unwrap_or(u64::MAX), jobs, time: Some(minute), failures: 1 };
        return ended(print(from, seeds::hunt(bounds, execute(&template))));
    }
    let Some(count) = count else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    println!("seeds {from} to {}", from + count.max(1) - 1);
    let failures = if go_on { usize::MAX } else { 1 };
    let sum = run_seeds(Bounds { from, seeds: count, jobs, time: limit, failures }, &template);
    print!("{sum}");
    ended(sum.broken.is_empty())
}

fn ended(well: bool) -> ExitCode {
    if well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
