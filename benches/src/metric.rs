//! Metrics and targets.
//!
//! A run of a row returns a [`Sample`]. Several rounds have a [`median`]. A [`Target`] compares Cairn's
//! median with etcd's and gives a [`Verdict`].

use std::collections::BTreeMap;

use hdrhistogram::Histogram;

/// Makes [`Metric`] of a line for each: its name in JSON with the unit, its heading in the table, and the
/// function that shows a value.
macro_rules! metrics {
    ($($(#[$about:meta])* $metric:ident: $name:literal, $heading:literal, $show:ident;)*) => {
        /// A metric. The order is that of the columns.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Metric {
            $($(#[$about])* $metric,)*
        }

        use Metric::*;

        impl Metric {
            /// All of them.
            pub(crate) const ALL: &[Metric] = &[$($metric),*];

            /// The name in JSON, with the unit.
            pub(crate) fn name(self) -> &'static str {
                match self { $($metric => $name,)* }
            }

            /// The heading in the table.
            pub(crate) fn heading(self) -> &'static str {
                match self { $($metric => $heading,)* }
            }

            /// Formats a value.
            pub(crate) fn show(self, value: f64) -> String {
                match self { $($metric => $show(value),)* }
            }
        }
    };
}

metrics! {
    /// Operations per second.
    Throughput: "operations_per_second", "ops/s", thousands;
    /// Median latency in seconds, as are all latencies.
    P50: "p50_seconds", "p50", time;
    /// 99th percentile.
    P99: "p99_seconds", "p99", time;
    /// 99.9th percentile.
    P999: "p999_seconds", "p99.9", time;
    /// Server CPU seconds in the window.
    Cpu: "server_cpu_seconds", "CPU s", number;
    /// Operations per server CPU second.
    PerCpu: "operations_per_cpu_second", "ops/CPU s", thousands;
    /// Updates per CPU second of a program that does only their messages and syncs.
    BarePerCpu: "bare_operations_per_cpu_second", "ops/CPU s of bare messages and syncs", thousands;
    /// The CPU time of an operation with ten times the keys, divided by that before.
    Tenfold: "cpu_with_ten_times_the_keys", "CPU with ten times the keys / before", number;
    /// Highest resident set in bytes.
    PeakRss: "peak_rss_bytes", "peak RSS", megabytes;
    /// Allocated bytes of the data directory.
    Disk: "disk_bytes", "disk", megabytes;
    /// Peak resident set in bytes while a million keys were put.
    LoadRss: "load_peak_rss_bytes", "peak RSS loading", megabytes;
    /// Peak resident set in bytes after the restart with them.
    RestartRss: "restart_peak_rss_bytes", "peak RSS after the restart", megabytes;
    /// Seconds from the spawn after a kill to the first linearizable read.
    Restart: "restart_seconds", "restart to first read", time;
    /// Seconds from the spawn on an empty directory to the first put.
    FirstPut: "first_put_seconds", "empty directory to first put", time;
    /// The growth of the resident set through one big list, in bytes.
    ListGrowth: "list_rss_growth_bytes", "RSS growth", megabytes;
    /// p99 of puts before a disturbance.
    P99Before: "p99_before_seconds", "p99 before", time;
    /// p99 of puts during the disturbance.
    P99During: "p99_during_seconds", "p99 during", time;
    /// `P99During` divided by `P99Before`.
    Slowdown: "p99_during_over_before", "p99 during / before", number;
    /// Throughput during a disturbance, divided by that before.
    SpeedRatio: "operations_during_over_before", "ops/s during / before", number;
    /// The duration of the compaction, in seconds.
    CompactionTime: "compaction_seconds", "compaction", time;
    /// The duration of other work, in seconds.
    WorkTime: "work_seconds", "the work", time;
    /// The highest resident set of a member, divided by its memory limit.
    MemoryShare: "peak_rss_over_limit", "peak RSS / memory limit", percent;
    /// Bytes of the copies that have replaced the database file.
    Copied: "defragmentation_bytes", "copied by defragmentation", megabytes;
    /// The largest size of the database file, divided by the most keys and values that it had to hold.
    Held: "file_over_held", "file / versions held", number;
    /// Its largest size in the last quarter of a run, divided by the largest before.
    Growth: "file_last_quarter_over_before", "file, last quarter / before", number;
    /// The greatest age of a write that could not be restored, in seconds.
    BackupLag: "backup_lag_seconds", "longest lag of the backup", time;
    /// The bytes of a burst that could not be restored at its end.
    Backlog: "backup_backlog_bytes", "backlog", megabytes;
    /// The longest time in which the restorable revision did not advance, in seconds.
    BackupPause: "backup_pause_seconds", "longest pause of the backup", time;
    /// The size of the database, divided by that of its live keys and values.
    Space: "database_over_live", "database / live keys and values", number;
    /// Bytes written to disk, log included, per byte of keys and values put.
    Written: "bytes_written_per_byte_put", "written for each byte put", number;
    /// Bytes written to disk, log included, for each operation.
    WrittenEach: "bytes_written_per_operation", "written for each operation", bytes;
    /// Bytes written to disk for a compaction and what follows it.
    CompactionWritten: "compaction_bytes_written", "written for the compaction", megabytes;
    /// Bytes read from disk by a start, divided by the size of the data directory.
    StartRead: "start_read_share", "share of the data read at the start", percent;
    /// Bytes that the server wrote per second, divided by what the disk takes from a single writer.
    DiskShare: "disk_speed_share", "written, of what the disk takes", percent;
    /// How long a new member installed a snapshot, in seconds. It applies nothing meanwhile.
    Installing: "snapshot_install_seconds", "the new member installs a snapshot", time;
    /// p99 of the log's syncs, from the server's metrics.
    LogSync: "wal_fsync_p99_seconds", "p99 of the log's syncs", time;
    /// p99 of the database's commits, from the server's metrics.
    Commit: "backend_commit_p99_seconds", "p99 of the database's commits", time;
    /// The growth of the resident set, divided by the number of watches, leases, connections, users or keys.
    Each: "rss_growth_each_bytes", "memory of each", bytes;
    /// The longest time that a client waited who put one key after the other meanwhile, in seconds.
    LongestPut: "longest_put_seconds", "longest put meanwhile", time;
    /// Seconds until every lease was renewed, all at once.
    Renewal: "renewal_seconds", "all renewed at once in", time;
    /// Seconds to count all keys.
    Count: "count_seconds", "count", time;
    /// Seconds to list all keys without values.
    KeysOnly: "keys_only_seconds", "keys only", time;
    /// Seconds to list all keys in pages.
    Paging: "pages_seconds", "in pages", time;
    /// Seconds to list all keys in one answer.
    Whole: "whole_list_seconds", "whole", time;
    /// The share of a core that servers take while nobody asks them for anything.
    Idle: "idle_core_share", "of a core, all members together", hundredths;
    /// The leader's CPU time per put with six replicas, over that with one.
    LeaderCost: "leader_cpu_six_replicas_over_one", "leader's CPU per put, six replicas / one", number;
    /// The median time that each level of replicas adds to an event.
    LagP50: "lag_per_level_p50_seconds", "p50 lag per level", time;
    /// The same for the 99th percentile.
    LagP99: "lag_per_level_p99_seconds", "p99 lag per level", time;
    /// The CPU time of work beside writes, divided by that without them.
    BesideWrites: "cpu_beside_writes_over_quiet", "CPU beside writes / quiet", number;
    /// The CPU time of an operation with a hundred times the users, divided by that before.
    Hundredfold: "cpu_with_a_hundred_times_the_users", "CPU with a hundred times the users / before", number;
    /// The highest median of a bystander's calls, divided by its limit: three times the usual median, or 10
    /// ms.
    Bystander: "bystander_median_over_limit", "bystander's slowest median / its limit", number;
    /// The rate of many readers, divided by that of one.
    Overlap: "rate_of_many_over_one", "rate of 32 readers / one", number;
    /// The leader's CPU time per write in the thread for peers, in seconds.
    PeersThread: "peers_thread_seconds_per_write", "thread `peers`, per write", micros;
    /// The same in the two threads that share redb's writer.
    WriterThreads: "writer_threads_seconds_per_write", "threads `flusher` and `compactor`, per write", micros;
    /// The same in the thread that applies.
    ApplyThread: "apply_thread_seconds_per_write", "thread `apply`, per write", micros;
    /// The same in the thread that writes the WAL.
    WalThread: "wal_thread_seconds_per_write", "thread `wal`, per write", micros;
    /// The writes per second at which the first of these would be saturated.
    Ceiling: "predicted_writes_per_second", "predicted limit, writes/s", thousands;
    /// The share of the machine's CPU time that its host used for others. The kernel counts it for the
    /// running process.
    Stolen: "cpu_share_stolen", "CPU taken by the host (should be near 0)", percent;
}

/// The columns of the main table. Other metrics are listed below it.
pub(crate) const COLUMNS: [Metric; 8] = [Throughput, P50, P99, P999, Cpu, PerCpu, PeakRss, Disk];

fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut grouped = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}

fn number(value: f64) -> String {
    format!("{value:.2}")
}

fn bytes(value: f64) -> String {
    format!("{} bytes", thousands(value))
}

fn megabytes(value: f64) -> String {
    format!("{:.0} MB", value / 1e6)
}

fn percent(value: f64) -> String {
    format!("{:.0} %", value * 100.0)
}

fn hundredths(value: f64) -> String {
    format!("{:.2} %", value * 100.0)
}

fn micros(seconds: f64) -> String {
    format!("{:.0} µs", seconds * 1e6)
}

fn time(seconds: f64) -> String {
    match seconds {
        s if s >= 1.0 => format!("{s:.2} s"),
        s if s >= 0.01 => format!("{:.1} ms", s * 1e3),
        s => format!("{:.2} ms", s * 1e3),
    }
}

/// The metrics of a run, or the medians of several.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sample(pub(crate) BTreeMap<Metric, f64>);

impl Sample {
    /// Sets a metric; None leaves it out.
    pub(crate) fn set(&mut self, metric: Metric, value: impl Into<Option<f64>>) {
        if let Some(value) = value.into() {
            self.0.insert(metric, value);
        }
    }

    /// A metric, if known.
    pub(crate) fn get(&self, metric: Metric) -> Option<f64> {
        self.0.get(&metric).copied()
    }

    /// Sets the three percentiles of latencies in nanoseconds.
    pub(crate) fn set_latencies(&mut self, latencies: &Histogram<u64>) {
        for (metric, quantile) in [(P50, 0.5), (P99, 0.99), (P999, 0.999)] {
            self.set(metric, percentile(latencies, quantile));
        }
    }
}

/// A percentile in seconds of latencies in nanoseconds.
pub(crate) fn percentile(latencies: &Histogram<u64>, quantile: f64) -> Option<f64> {
    (!latencies.is_empty()).then(|| latencies.value_at_quantile(quantile) as f64 / 1e9)
}

/// The median of each metric.
pub(crate) fn median(rounds: &[Sample]) -> Sample {
    let mut all: BTreeMap<Metric, Vec<f64>> = BTreeMap::new();
    for (metric, value) in rounds.iter().flat_map(|round| &round.0) {
        all.entry(*metric).or_default().push(*value);
    }
    Sample(all.into_iter().map(|(metric, values)| (metric, middle(values))).collect())
}

fn middle(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let half = values.len() / 2;
    if values.len() % 2 == 1 { values[half] } else { f64::midpoint(values[half - 1], values[half]) }
}

/// A target for a metric of a row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target {
    /// The figure.
    pub(crate) metric: Metric,
    /// Its bound.
    pub(crate) bound: Bound,
}

/// A bound on Cairn's figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Bound {
    /// At least this many times the best rival's.
    TimesAtLeast(f64),
    /// At most this many times the best rival's.
    TimesAtMost(f64),
    /// At most this, whatever etcd does.
    AtMost(f64),
    /// At least this, whatever etcd does.
    AtLeast(f64),
}

impl Target {
    /// Formats the bound.
    pub(crate) fn show(&self) -> String {
        match self.bound {
            Bound::TimesAtLeast(times) => format!(">= {times:.1} x"),
            Bound::TimesAtMost(times) => format!("<= {times:.1} x"),
            Bound::AtMost(value) => format!("<= {}", self.metric.show(value)),
            Bound::AtLeast(value) => format!(">= {}", self.metric.show(value)),
        }
    }

    /// Whether a higher value is better.
    pub(crate) fn wants_more(&self) -> bool {
        matches!(self.bound, Bound::TimesAtLeast(_) | Bound::AtLeast(_))
    }

    /// Compares Cairn's value with the best rival's.
    pub(crate) fn judge(&self, cairn: Option<f64>, rival: Option<f64>) -> Verdict {
        let times = |bound: fn(f64, f64) -> bool, wanted| match (cairn, rival) {
            (Some(cairn), Some(rival)) if rival > 0.0 => verdict(bound(cairn / rival, wanted)),
            _ => Verdict::Unknown,
        };
        match self.bound {
            Bound::TimesAtLeast(wanted) => times(|ratio, wanted| ratio >= wanted, wanted),
            Bound::TimesAtMost(wanted) => times(|ratio, wanted| ratio <= wanted, wanted),
            Bound::AtMost(wanted) => cairn.map_or(Verdict::Unknown, |cairn| verdict(cairn <= wanted)),
            Bound::AtLeast(wanted) => cairn.map_or(Verdict::Unknown, |cairn| verdict(cairn >= wanted)),
        }
    }
}

fn verdict(met: bool) -> Verdict {
    if met { Verdict::Pass } else { Verdict::Short }
}

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Met.
    Pass,
    /// Missed.
    Short,
    /// A value is missing.
    Unknown,
    /// The size was reduced, and the target is for the full size.
    Reduced,
}

impl Verdict {
    /// The name in the table and in JSON.
    pub(crate) fn mark(self) -> &'static str {
        match self {
            Verdict::Pass => "pass",
            Verdict::Short => "FALLS SHORT",
            Verdict::Unknown => "not measured",
            Verdict::Reduced => "not judged (reduced size)",
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn sample(throughput: f64) -> Sample {
        Sample([(Throughput, throughput)].into())
    }

    #[test]
    fn medians_are_per_figure_and_ignore_rounds_without_it() {
        let mut rounds = [sample(3.0), sample(1.0), sample(2.0)];
        rounds[0].set(Cpu, 5.0);
        rounds[1].set(Cpu, 7.0);
        rounds[2].set(Cpu, None);
        let median = median(&rounds);
        assert_eq!((median.get(Throughput), median.get(Cpu)), (Some(2.0), Some(6.0)));
        assert_eq!(median.get(Disk), None);
    }

    #[test]
    fn percentiles_are_in_seconds() {
        let mut latencies = crate::load::histogram();
        assert_eq!(percentile(&latencies, 0.5), None);
        for micros in 1..=1000_u64 {
            latencies.record(micros * 1000).unwrap();
        }
        let mut sample = Sample::default();
        sample.set_latencies(&latencies);
        for (metric, wanted) in [(P50, 500e-6), (P99, 990e-6), (P999, 999e-6)] {
            let got = sample.get(metric).unwrap();
            assert!((got / wanted - 1.0).abs() < 0.002, "{metric:?} {got}");
        }
    }

    #[test]
    fn bounds_include_their_edge() {
        let judge = |metric, bound, cairn, etcd| Target { metric, bound }.judge(cairn, etcd);
        let at_least = Bound::TimesAtLeast(2.0);
        assert_eq!(judge(PerCpu, at_least, Some(20.0), Some(10.0)), Verdict::Pass);
        assert_eq!(judge(PerCpu, at_least, Some(19.9), Some(10.0)), Verdict::Short);
        assert_eq!(judge(PerCpu, at_least, Some(20.0), None), Verdict::Unknown);
        assert_eq!(judge(PerCpu, at_least, Some(20.0), Some(0.0)), Verdict::Unknown);
        let at_most = Bound::TimesAtMost(0.5);
        assert_eq!(judge(PeakRss, at_most, Some(5.0), Some(10.0)), Verdict::Pass);
        assert_eq!(judge(PeakRss, at_most, Some(5.1), Some(10.0)), Verdict::Short);
        assert_eq!(judge(Restart, Bound::AtMost(1.0), Some(1.0), None), Verdict::Pass);
        assert_eq!(judge(Restart, Bound::AtMost(1.0), Some(1.1), None), Verdict::Short);
        assert_eq!(judge(Restart, Bound::AtMost(1.0), None, Some(1.0)), Verdict::Unknown);
        assert_eq!(judge(SpeedRatio, Bound::AtLeast(0.9), Some(0.9), None), Verdict::Pass);
        assert_eq!(judge(SpeedRatio, Bound::AtLeast(0.9), Some(0.8), None), Verdict::Short);
    }

    #[test]
    fn figures_read_well() {
        assert_eq!(Throughput.show(1_234_567.4), "1,234,567");
        assert_eq!(PerCpu.show(999.0), "999");
        assert_eq!(P99.show(0.000_25), "0.25 ms");
        assert_eq!(P99.show(0.0254), "25.4 ms");
        assert_eq!(Restart.show(2.8), "2.80 s");
        assert_eq!(PeakRss.show(1.0e9), "1000 MB");
        let target = Target { metric: ListGrowth, bound: Bound::AtMost(128e6) };
        assert_eq!(target.show(), "<= 128 MB");
    }
}
