//! The CPU time of this process's threads, as the kernel counts it. Without `/proc`, no threads are found and
//! all times are zero.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::time::Duration;

/// The thread name that stands for all threads that exited between two measurements.
pub(crate) const ENDED: &str = "ended";

/// CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Times {
    pub(crate) user: Duration,
    /// Time in the kernel.
    pub(crate) system: Duration,
}

/// The times of all threads since each began.
pub(crate) struct ThreadTimes {
    process: Times,
    /// By thread id, with the thread's name.
    threads: HashMap<String, (String, Times)>,
}

impl ThreadTimes {
    pub(crate) fn now() -> ThreadTimes {
        let read = |path: &str| parse(&fs::read_to_string(path).ok()?);
        let ids = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let threads = ids.filter_map(|id| {
            let id = id.file_name().into_string().ok()?;
            Some((id.clone(), read(&format!("/proc/self/task/{id}/stat"))?))
        });
        ThreadTimes { process: read("/proc/self/stat").unwrap_or_default().1, threads: threads.collect() }
    }

    /// The CPU time used since the earlier measurement `then`, summed by thread name.
    pub(crate) fn since(&self, then: &ThreadTimes) -> BTreeMap<String, Times> {
        let mut names: BTreeMap<String, Times> = BTreeMap::new();
        // The time of the process that no living thread accounts for is that of the threads that have exited.
        let mut ended = self.process.less(then.process);
        for (id, (name, times)) in &self.threads {
            let before = then.threads.get(id).map(|(_, before)| *before).unwrap_or_default();
            let used = times.less(before);
            let sum = names.entry(name.clone()).or_default();
            *sum = Times { user: sum.user + used.user, system: sum.system + used.system };
            ended = ended.less(used);
        }
        names.insert(ENDED.to_owned(), ended);
        names
    }
}

impl Times {
    fn less(self, other: Times) -> Times {
        Times { user: self.user.saturating_sub(other.user), system: self.system.saturating_sub(other.system) }
    }
}

/// The name and the times in a `stat` file. The name may contain blanks and parentheses.
fn parse(stat: &str) -> Option<(String, Times)> {
    let (head, fields) = stat.rsplit_once(')')?;
    let name = head.split_once('(')?.1.to_owned();
    // After the name, the 12th and 13th fields are the user time and the system time, in clock ticks.
    let mut ticks = fields.split_ascii_whitespace().skip(11).map(str::parse::<u64>);
    let mut time = || {
        let seconds = ticks.next()?.ok()? as f64 / rustix::param::clock_ticks_per_second() as f64;
        Some(Duration::from_secs_f64(seconds))
    };
    Some((name, Times { user: time()?, system: time()? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(user: u64, system: u64) -> Times {
        Times { user: Duration::from_millis(user), system: Duration::from_millis(system) }
    }

    #[test]
    fn a_name_with_parentheses_does_not_shift_the_fields() {
        let tick = 1_000 / rustix::param::clock_ticks_per_second();
        let parsed = parse("7 (a) (b) S 1 7 7 0 -1 4 100 0 0 0 30 12 0 0 20 0 9 0 555 8192 3");
        assert_eq!(parsed, Some(("a) (b".to_owned(), times(30 * tick, 12 * tick))));
        assert_eq!(parse("7 (a) S 1 7"), None);
    }

    #[test]
    fn times_are_summed_by_thread_name_including_exited_threads() {
        let at = |process, threads: &[(&str, &str, Times)]| ThreadTimes {
            process,
            threads: threads
                .iter()
                .map(|(id, name, used)| ((*id).to_owned(), ((*name).to_owned(), *used)))
                .collect(),
        };
        let then = at(times(100, 50), &[("1", "shard", times(60, 30)), ("2", "copy", times(40, 20))]);
        let now = at(times(200, 90), &[("1", "shard", times(90, 40)), ("3", "shard", times(10, 10))]);
        let used: Vec<_> = now.since(&then).into_iter().collect();
        assert_eq!(used, [("ended".to_owned(), times(60, 20)), ("shard".to_owned(), times(40, 20))]);
    }
}
