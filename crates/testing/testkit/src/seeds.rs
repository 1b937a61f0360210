//! Runs a randomized test with many seeds.
//!
//! By default, a test runs the first tenth of its seeds. `SEEDS=all` runs all of them, and `SEEDS=5000` runs
//! 5,000 seeds, starting at the first. A seed that fails is printed, and `SEED=7 cargo test …` replays it
//! alone.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The subset of a test's seeds that is run.
pub struct Sample {
    /// The seeds to run.
    pub seeds: Range<u64>,
    /// Whether `SEED` has selected a single seed.
    pub is_replay: bool,
    /// The number of seeds that the test has in total.
    all: u64,
}

impl Sample {
    /// Selects the first tenth of `all`, or the seeds that `SEED` and `SEEDS` specify.
    ///
    /// # Panics
    /// If `SEED` is not a number, or if `SEEDS` is neither a number nor `all`.
    pub fn of(all: Range<u64>) -> Sample {
        let number = |name: &str| {
            let text = std::env::var(name).ok()?;
            Some(text.parse::<u64>().unwrap_or_else(|_| panic!("{name}={text} is no number")))
        };
        let first_seed = number("SEED");
        let length = all.end - all.start;
        let are_all = std::env::var("SEEDS").is_ok_and(|seeds| seeds == "all");
        let count = if are_all { Some(length) } else { number("SEEDS") };
        let count = count.unwrap_or(if first_seed.is_some() { 1 } else { (length / 10).max(1) });
        let first = first_seed.unwrap_or(all.start);
        Sample { seeds: first..first + count, all: length, is_replay: first_seed.is_some() && count == 1 }
    }

    /// Asserts that the runs covered the case `what`, which occurred `count` times. With all seeds, `count`
    /// must exceed `floor`. A smaller sample varies more, so it must exceed only half of its proportional
    /// share of `floor`. The replay of a single seed is exempt.
    ///
    /// # Panics
    /// If the count is too low.
    #[track_caller]
    pub fn reached(&self, what: &str, count: u64, floor: u64) {
        let runs = self.seeds.end - self.seeds.start;
        let floor = if runs < self.all { floor * runs / self.all / 2 } else { floor };
        let report = format!("seeds {:?} had {count} {what}, and need more than {floor}", self.seeds);
        assert!(count > floor || self.is_replay, "{report}");
        println!("{report}");
    }

    /// Like [`Sample::reached`], for a case so rare that any change to the simulation could remove it from
    /// the sample. While `count` is zero, extends the sample: `run` gets the test's next seed, and returns
    /// how often the case occurred.
    #[track_caller]
    pub fn pursue(mut self, what: &str, mut count: u64, floor: u64, run: impl Fn(u64) -> u64) {
        let is_whole = |sample: &Sample| sample.seeds.end - sample.seeds.start >= sample.all;
        let floor = if is_whole(&self) { floor } else { 0 };
        while count == 0 && !self.is_replay && !is_whole(&self) {
            let _hint = ReplayHint(self.seeds.end);
            count = run(self.seeds.end);
            self.seeds.end += 1;
        }
        self.reached(what, count, floor);
    }
}

/// The seeds that [`Sample::of`] selects from `all`.
pub fn of(all: Range<u64>) -> Range<u64> {
    Sample::of(all).seeds
}

/// Calls `run` with each seed of the [`Sample`].
pub fn each(all: Range<u64>, mut run: impl FnMut(u64)) -> Sample {
    let sample = Sample::of(all);
    for seed in sample.seeds.clone() {
        let _hint = ReplayHint(seed);
        run(seed);
    }
    sample
}

/// A guard that prints how to replay its seed if it is dropped during a panic.
struct ReplayHint(u64);

impl Drop for ReplayHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("SEED={} runs this one alone", self.0);
        }
    }
}

/// The limits of a search that runs many seeds on several threads.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The first seed.
    pub from: u64,
    /// The largest number of runs.
    pub seeds: u64,
    /// The number of threads.
    pub jobs: usize,
    /// The time after which no run starts.
    pub time: Option<Duration>,
    /// The number of failures after which no run starts.
    pub failures: usize,
}

impl Bounds {
    /// Limits that run these seeds on all cores, until one fails.
    pub fn of(seeds: Range<u64>) -> Bounds {
        let jobs = std::thread::available_parallelism().map_or(1, usize::from);
        Bounds { from: seeds.start, seeds: seeds.end - seeds.start, jobs, time: None, failures: 1 }
    }
}

/// Runs seeds until one of the bounds is reached. `add` receives each seed with its result and its CPU time.
/// The calls of `add` are serialized, but not ordered by seed. A panic counts as a failure.
pub fn run<T>(
    bounds: Bounds,
    run: impl Fn(u64) -> Result<T, String> + Sync,
    add: impl FnMut(u64, Result<T, String>, Duration) + Send,
) {
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let started = Instant::now();
    let added = Mutex::new((add, 0));
    let work = || {
        while !stop.load(Ordering::Relaxed) && bounds.time.is_none_or(|time| started.elapsed() < time) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= bounds.seeds {
                return;
            }
            let seed = bounds.from + number;
            let began = Instant::now();
            let cpu = cpu_time();
            let result = catch_unwind(AssertUnwindSafe(|| run(seed))).unwrap_or_else(|panic| {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
                Err(format!("panic: {}", text.unwrap_or_default()))
            });
            // CPU time is preferred, because wall-clock time depends on the machine's other load.
            let took = cpu_time().zip(cpu).map_or(began.elapsed(), |(now, before)| now - before);
            let (add, failures) = &mut *added.lock().unwrap_or_else(PoisonError::into_inner);
            *failures += usize::from(result.is_err());
            stop.fetch_or(*failures >= bounds.failures, Ordering::Relaxed);
            add(seed, result, took);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..bounds.jobs.max(1) {
            scope.spawn(work);
        }
    });
}

/// Runs seeds until one fails. Returns the position of the first failing seed, counted from 1, and its error.
pub fn hunt<T>(bounds: Bounds, run: impl Fn(u64) -> Result<T, String> + Sync) -> Option<(u64, String)> {
    let mut found = Vec::new();
    self::run(Bounds { failures: 1, ..bounds }, run, |seed, result, _| {
        found.extend(result.err().map(|what| (seed - bounds.from + 1, what)));
    });
    found.into_iter().min()
}

/// The processor time of this thread, where the system reports it.
fn cpu_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split(' ').next()?.parse().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replay_is_exempt_from_the_coverage_floor() {
        for (runs, floor, least) in [(100, 60, 61), (10, 60, 4), (1, 60, 1), (10, 0, 1)] {
            let sample = Sample { seeds: 0..runs, all: 100, is_replay: false };
            sample.reached("events", least, floor);
            assert!(catch_unwind(|| sample.reached("events", least - 1, floor)).is_err());
        }
        Sample { seeds: 7..8, all: 100, is_replay: true }.reached("events", 0, 60);
    }

    #[test]
    fn the_sample_grows_until_a_rare_case_occurs() {
        let sample = || Sample { seeds: 0..2, all: 20, is_replay: false };
        sample().pursue("events", 1, 5, |_| unreachable!());
        sample().pursue("events", 0, 5, |seed| u64::from(seed == 19));
        assert!(catch_unwind(|| sample().pursue("events", 0, 5, |seed| u64::from(seed == 20))).is_err());
    }

    #[test]
    fn seeds_run_until_one_fails() {
        let mut seen = Vec::new();
        let fails = |seed| if seed == 7 { Err("no".to_owned()) } else { Ok(seed * 2) };
        run(Bounds { jobs: 1, ..Bounds::of(5..100) }, fails, |seed, result, _| seen.push((seed, result)));
        assert_eq!(seen, [(5, Ok(10)), (6, Ok(12)), (7, Err("no".to_owned()))]);
        assert_eq!(hunt(Bounds::of(5..100), fails), Some((3, "no".to_owned())));
        assert_eq!(hunt(Bounds::of(8..100), fails), None);
    }

    #[test]
    fn each_seed_runs_once_although_other_seeds_panic() {
        let mut sum = 0;
        let panics = |seed: u64| if seed.is_multiple_of(9) { panic!("{seed}") } else { Ok(seed) };
        let bounds = Bounds { failures: usize::MAX, ..Bounds::of(0..100) };
        run(bounds, panics, |seed, result, _| {
            assert_eq!(result, if seed % 9 == 0 { Err(format!("panic: {seed}")) } else { Ok(seed) });
            sum += seed;
        });
        assert_eq!(sum, 4950);
    }
}
