//! The member's metrics, with etcd's names, so that dashboards and alerts work unchanged.
//!
//! Counters and histograms are updated where the event happens. Gauges that mirror a number from elsewhere
//! are read at scrape time (`scrape`), so nothing has to keep them up to date.
//!
//! The metrics that every request updates are fields of [`Metrics`], so no name is looked up. Their durations
//! go to a [`Times`], which is cheaper than the histogram of the crate `prometheus`. Metrics of features that
//! only etcd has stay at zero (module `unused`). A request is timed once, for both the metrics and the log.
//! Only a slow request is logged ([`crate::slow`]), with the sizes of its values instead of the values.

pub(crate) mod histogram;
pub(crate) mod op_counters;
pub(crate) mod peers;
pub(crate) mod scrape;
pub(crate) mod scrape_counters;
pub(crate) mod unused;

use std::time::Duration;

use api::etcdserverpb::TxnResponse;
use api::raft_request::Op;
use peer::Measured;
use prometheus::core::Collector;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
};

use crate::metrics::histogram::{Shape, Times, histogram};
use crate::metrics::scrape_counters::Scrapes;

/// The etcd version that the member reports. Clients choose their features by it.
pub use api::ETCD_VERSION;

/// The bytes that count as one commit to the backend.
const COMMIT_BYTES: usize = 1 << 20;

/// Maps the method of [`Registrar`] that creates a metric to the metric's type.
macro_rules! kind {
    (counter) => {
        IntCounter
    };
    (counters) => {
        IntCounterVec
    };
    (gauge) => {
        IntGauge
    };
    (histogram) => {
        Histogram
    };
    (histograms) => {
        HistogramVec
    };
    (times) => {
        Times
    };
    (times_by) => {
        Times
    };
}

/// Defines [`Metrics`] from a table. Each row has a field, and the metric's name and help text for
/// Prometheus. The help text also documents the field.
macro_rules! metrics {
    ($($field:ident = $make:ident($name:literal, $help:literal $(, $shape:expr)*);)*) => {
        /// The metrics that are updated as things happen.
        pub struct Metrics {
            registry: Registry,
            scrapes: Scrapes,
            $(#[doc = $help] pub $field: kind!($make),)*
        }

        impl Metrics {
            pub(crate) fn new() -> Self {
                let registry = Registry::new();
                unused::register(&registry);
                let make = Registrar(&registry);
                Self {
                    $($field: make.$make($name, $help $(, $shape)*),)*
                    scrapes: Scrapes::new(&registry),
                    registry,
                }
            }
        }
    };
}

// The two numbers of a histogram are its first bucket bound and the count of bounds. Each bound is twice the
// one before. For `times` and `times_by`, the first bound is in microseconds.
metrics! {
    // The log and the store.
    wal_fsync = histogram("etcd_disk_wal_fsync_duration_seconds",
        "Duration of WAL syncs.", 0.001, 14);
    wal_write = histogram("etcd_disk_wal_write_duration_seconds",
        "Time to encode a group of records for the write-ahead log.", 0.001, 14);
    // This is a gauge despite its name, as in etcd.
    wal_bytes = gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL.");
    scrub_finished = gauge("cairn_scrub_last_success_timestamp_seconds",
        "Unix time at which a scrub last found no damage in the database and the WAL; 0 before the first.");
    // etcd times a whole bbolt commit and its write phase. A redb commit has no phases, so
    // `Metrics::committed` records the same time in the next two metrics.
    backend_commit = histogram("etcd_disk_backend_commit_duration_seconds",
        "Duration of commits of applied changes to the database.", 0.001, 14);
    commit_write = histogram("etcd_debugging_disk_backend_commit_write_duration_seconds",
        "Time to write and sync the changes of a database commit.", 0.001, 14);
    backend_defrag = histogram("etcd_disk_backend_defrag_duration_seconds",
        "Duration of database defragmentations.", 0.1, 13);
    // New in etcd 3.8.
    defrag_blocking = histogram("etcd_disk_backend_defrag_blocking_duration_seconds",
        "Time for which a defragmentation blocked commits.", 0.001, 14);
    backend_snapshot = histogram("etcd_disk_backend_snapshot_duration_seconds",
        "Time to write a snapshot of the database.", 0.01, 17);
    snap_encoding = histogram("etcd_debugging_snap_save_marshalling_duration_seconds",
        "Time to encode a snapshot record for the WAL.", 0.001, 14);
    snap_save = histogram("etcd_debugging_snap_save_total_duration_seconds",
        "Time to save a snapshot record in the WAL.", 0.001, 14);
    snap_fsync = histogram("etcd_snap_fsync_duration_seconds",
        "Time to sync a snapshot record in the WAL.", 0.001, 14);
    hash = histogram("etcd_mvcc_hash_duration_seconds", "Time to hash the whole database.", 0.01, 15);
    hash_rev = histogram("etcd_mvcc_hash_rev_duration_seconds",
        "Time to hash the keys and values up to a revision.", 0.01, 15);

    // Compactions.
    compaction_total = histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Total duration of compactions.", 100.0, 14);
    compaction_step = histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "Duration of one batch of a compaction.", 1.0, 13);
    // etcd times the compaction of its index separately. Cairn compacts both in one step, so this repeats the
    // metric above.
    index_step = histogram("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        "Duration of one batch of a compaction.", 0.5, 14);
    compaction_last = gauge("etcd_debugging_mvcc_db_compaction_last",
        "Unix time at which the last compaction finished.");
    compacted_keys = counter("etcd_debugging_mvcc_db_compaction_keys_total", "Key versions removed by compaction.");

    // Requests.
    apply = times_by("etcd_server_apply_duration_seconds", "Time to apply one committed request.", 100, 20,
        &["op", "success", "version"], outcomes(operations(), |op, success| vec![op, success, "v3"]));
    requests = times_by("etcd_server_request_duration_seconds", "Time that a request took in this server.", 1000, 14,
        &["success", "type"], outcomes(operations().chain(["ReadonlyTxn"]), |kind, success| vec![success, kind]));
    range_times = times_by("etcd_server_range_duration_seconds", "Time to read a range.", 100, 20,
        &["success"], vec![vec!["false"], vec!["true"]]);
    slow_apply = counter("etcd_server_slow_apply_total",
        "Applied entries and reads that took longer than the warning limit.");
    puts = counter("etcd_mvcc_put_total", "Puts seen by this member.");
    deletes = counter("etcd_mvcc_delete_total", "Deletes seen by this member.");
    ranges = counter("etcd_mvcc_range_total", "Ranges seen by this member.");
    // Counts only transactions with more than one operation.
    txns = counter("etcd_mvcc_txn_total", "Transactions seen by this member.");
    // This is a gauge, as in etcd.
    put_size = gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes put by this member.");
    proposals_failed = counter("etcd_server_proposals_failed_total", "Proposals that failed.");
    read_indexes_failed = counter("etcd_server_read_indexes_failed_total", "ReadIndex requests that failed.");
    slow_read_indexes = counter("etcd_server_slow_read_indexes_total", "Reads that waited over a second for ReadIndex.");

    // Leases.
    leases_granted = counter("etcd_debugging_lease_granted_total", "Leases granted.");
    leases_revoked = counter("etcd_debugging_lease_revoked_total", "Leases revoked.");
    leases_renewed = counter("etcd_debugging_lease_renewed_total", "Leases renewed by this leader.");
    leases_expired = counter("etcd_debugging_server_lease_expired_total", "Leases that expired.");
    lease_ttl = histogram("etcd_debugging_lease_ttl_total",
        "TTLs of granted leases, in seconds.", 1.0, 24);

    // Watches.
    watch_streams = gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams.");
    watchers = gauge("etcd_debugging_mvcc_watcher_total", "Watchers on all streams.");
    slow_watchers = gauge("etcd_debugging_mvcc_slow_watcher_total", "Unsynced watchers.");
    pending_events = gauge("etcd_debugging_mvcc_pending_events_total", "Events that wait to be sent to watchers.");
    events = counter("etcd_debugging_mvcc_events_total", "Events sent by this member.");
    watch_events = times("etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
        "Time to send a watch response with events.", 1000, 14);
    watch_event = times("etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
        "Time to send a watch response, per event.", 1000, 14);
    watch_control = times("etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
        "Time to send a watch control response.", 1000, 14);
    watch_progress = times("etcd_debugging_server_watch_send_loop_progress_duration_seconds",
        "Time to send a progress notification.", 1000, 14);

    // Clients and health.
    client_received = counter("etcd_network_client_grpc_received_bytes_total",
        "Bytes received on client connections.");
    client_sent = counter("etcd_network_client_grpc_sent_bytes_total", "Bytes sent on client connections.");
    client_connections = gauge("cairn_client_connections", "Open client connections.");
    health_success = counter("etcd_server_health_success", "Health checks that succeeded.");
    health_failures = counter("etcd_server_health_failures", "Health checks that failed.");
    alarms_lowered = counter("cairn_server_nospace_alarms_lowered_total",
        "NOSPACE alarms that this member cleared automatically.");

    // Other members.
    heartbeat_failures = counter("etcd_server_heartbeat_send_failures_total",
        "Heartbeats that the leader sent late, most likely because of a slow disk.");
    snapshot_installs = gauge("etcd_server_snapshot_apply_in_progress_total",
        "Whether a snapshot from another member is being applied.");
    learners_promoted = counter("etcd_server_learner_promote_successes", "Learners that were promoted.");
    learners_refused = counters("etcd_server_learner_promote_failures", "Learners that were not promoted.", "Reason");
    round_trip = histograms("etcd_network_peer_round_trip_time_seconds", "Round-trip times to other members.",
        "To", 0.0001, 16);
    snapshot_sent = histograms("etcd_network_snapshot_send_total_duration_seconds", "Times to send snapshots.",
        "To", 0.1, 10);
    snapshot_received = histograms("etcd_network_snapshot_receive_total_duration_seconds", "Times to receive snapshots.",
        "From", 0.1, 10);
    snapshot_saved = histogram("etcd_snap_db_save_total_duration_seconds",
        "Time to receive and save a snapshot from another member.", 0.1, 10);
    snapshot_synced = histogram("etcd_snap_db_fsync_duration_seconds", "Time to sync a received snapshot.", 0.001, 14);
}

/// Creates metrics and registers them. A duplicate or malformed name panics, which any test that starts a
/// member reveals.
struct Registrar<'a>(&'a Registry);

impl Registrar<'_> {
    fn register<T: Collector + Clone + 'static>(&self, made: prometheus::Result<T>) -> T {
        let metric = made.expect("a valid metric name");
        self.0.register(Box::new(metric.clone())).expect("a metric name used once");
        metric
    }

    fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.register(IntCounter::new(name, help))
    }

    fn counters(&self, name: &str, help: &str, label: &str) -> IntCounterVec {
        self.register(IntCounterVec::new(Opts::new(name, help), &[label]))
    }

    fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.register(IntGauge::new(name, help))
    }

    fn histogram(&self, name: &str, help: &str, first: f64, count: usize) -> Histogram {
        histogram(self.0, name, help, first, count)
    }

    fn histograms(&self, name: &str, help: &str, label: &str, first: f64, count: usize) -> HistogramVec {
        let buckets = prometheus::exponential_buckets(first, 2.0, count).expect("a valid bucket layout");
        self.register(HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets), &[label]))
    }

    fn times(&self, name: &'static str, help: &'static str, first: u64, bounds: usize) -> Times {
        Times::new(self.0, Shape { name, help, first: Duration::from_micros(first), bounds })
    }

    fn times_by(
        &self,
        name: &'static str,
        help: &'static str,
        first: u64,
        bounds: usize,
        labels: &'static [&'static str],
        samples: Vec<Vec<&'static str>>,
    ) -> Times {
        let shape = Shape { name, help, first: Duration::from_micros(first), bounds };
        Times::with_labels(self.0, shape, labels, samples)
    }
}

/// The names of all operations.
fn operations() -> impl Iterator<Item = &'static str> {
    Op::ALL.iter().map(|op| op.name())
}

/// The label values of a histogram by operation and success: two time series for each operation, failure
/// first.
fn outcomes(
    names: impl Iterator<Item = &'static str>,
    labels: impl Fn(&'static str, &'static str) -> Vec<&'static str>,
) -> Vec<Vec<&'static str>> {
    names.flat_map(|name| [labels(name, "false"), labels(name, "true")]).collect()
}

/// The index of an operation's time series in the list from [`outcomes`].
fn series_index(operation: usize, success: bool) -> usize {
    operation * 2 + usize::from(success)
}

/// The operation index of read-only transactions, which etcd counts separately. It follows those of all
/// [`Op`]s.
const READ_ONLY_TXN: usize = Op::ALL.len();

impl Metrics {
    /// Records a flush of `bytes` to the database, as if it were several commits of [`COMMIT_BYTES`] each.
    /// etcd commits ten times a second, so its commits are small. Without the split, the alerts on slow
    /// commits would fire for a large flush on a healthy disk.
    pub(crate) fn committed(&self, bytes: usize, took: Duration) {
        let commits = u32::try_from(bytes.div_ceil(COMMIT_BYTES)).unwrap_or(u32::MAX).max(1);
        let each = took.as_secs_f64() / f64::from(commits);
        for _ in 0..commits {
            self.backend_commit.observe(each);
            self.commit_write.observe(each);
        }
    }

    /// Records the times to encode and to sync a snapshot record in the WAL, which marks the log up to its
    /// index as *covered* by the database. Where Cairn writes such a record, etcd writes a snapshot file, so
    /// the times go to etcd's metrics for that file.
    pub(crate) fn covered(&self, encoding: Duration, syncing: Duration) {
        self.snap_encoding.observe(encoding.as_secs_f64());
        self.snap_fsync.observe(syncing.as_secs_f64());
        self.snap_save.observe((encoding + syncing).as_secs_f64());
    }

    /// Counts an applied entry: its operation, whether it succeeded, and its time.
    pub(crate) fn applied(&self, op: Op, success: bool, took: Duration) {
        self.apply.observe(series_index(op as usize, success), took);
    }

    /// Records a request that has got its response. A request that went through the log counts as successful
    /// if it was applied, whatever its outcome is.
    pub fn responded(&self, op: Op, success: bool, took: Duration) {
        self.requests.observe(series_index(op as usize, success), took);
    }

    /// Records a read-only transaction that has got its response.
    pub fn responded_read_only(&self, success: bool, took: Duration) {
        self.requests.observe(series_index(READ_ONLY_TXN, success), took);
    }

    /// Counts a read of a range.
    pub fn ranged(&self, success: bool, took: Duration) {
        self.range_times.observe(usize::from(success), took);
    }

    /// Counts the operations of a read-only transaction.
    pub fn count_read_only(&self, response: &TxnResponse) {
        op_counters::read_only(self, response);
    }

    /// Updates the gauges of watchers after the counts in one shard's watch hub have changed.
    pub(crate) fn move_watchers(&self, from: watch::Counts, to: watch::Counts) {
        let change = |gauge: &IntGauge, from: usize, to: usize| {
            if from != to {
                gauge.add(to as i64 - from as i64);
            }
        };
        change(&self.watch_streams, from.streams, to.streams);
        change(&self.watchers, from.watchers, to.watchers);
        change(&self.slow_watchers, from.slow_watchers, to.slow_watchers);
        change(&self.pending_events, from.pending_events, to.pending_events);
    }

    /// Adds a measurement of a connection to another member.
    pub(crate) fn measured(&self, id: u64, what: Measured) {
        let (histogram, took) = match what {
            Measured::RoundTrip(took) => (&self.round_trip, took),
            Measured::SnapshotSent(took) => (&self.snapshot_sent, took),
            Measured::SnapshotReceived { took, syncing } => {
                self.snapshot_saved.observe(took.as_secs_f64());
                self.snapshot_synced.observe(syncing.as_secs_f64());
                (&self.snapshot_received, took)
            }
        };
        histogram.with_label_values(&[format!("{id:x}").as_str()]).observe(took.as_secs_f64());
    }

    /// Drops the measurements of a removed member.
    pub(crate) fn forget(&self, id: u64) {
        for histogram in [&self.round_trip, &self.snapshot_sent, &self.snapshot_received] {
            // The removal fails if the member has no measurements, which is fine.
            let _ = histogram.remove_label_values(&[format!("{id:x}").as_str()]);
        }
    }

    /// The counters of scrapes.
    pub(crate) fn scrapes(&self) -> &Scrapes {
        &self.scrapes
    }

    /// The registry, in which other crates register their metrics.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }
}
