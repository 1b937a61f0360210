//! Metrics of features that only etcd has. They exist for dashboards, and stay zero.
//!
//! - `etcd_debugging_store_*` are about the store of etcd's v2 API;
//! - `etcd_grpc_proxy_*` are about a proxy that is part of etcd's binary;
//! - `etcd_debugging_disk_backend_commit_*` time rebalance and spill, the first two of the three phases of a
//!   bbolt commit. Cairn's database, redb, has only the third.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

use crate::metrics::histogram::histogram;

const HELP: &str = "Always zero on a member. Exported for compatibility with etcd.";

const COUNTERS: [&str; 3] = [
    "etcd_debugging_store_expires_total",
    "etcd_debugging_store_watch_requests_total",
    "etcd_grpc_proxy_events_coalescing_total",
];

/// These are gauges in etcd, even the ones whose names end with `_total`.
const GAUGES: [&str; 5] = [
    "etcd_debugging_store_watchers",
    "etcd_grpc_proxy_cache_hits_total",
    "etcd_grpc_proxy_cache_keys_total",
    "etcd_grpc_proxy_cache_misses_total",
    "etcd_grpc_proxy_watchers_coalescing_total",
];

/// The counters with the label `action`, each with the one action that an idle etcd exposes.
const COUNTERS_BY_ACTION: [(&str, &str); 2] =
    [("etcd_debugging_store_reads_total", "getRecursive"), ("etcd_debugging_store_writes_total", "set")];

const HISTOGRAMS: [&str; 2] = [
    "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
    "etcd_debugging_disk_backend_commit_spill_duration_seconds",
];

/// Registers all of these metrics.
pub(crate) fn register(registry: &Registry) {
    let register_metric = |metric| registry.register(metric).expect("a metric name used once");
    for name in COUNTERS {
        register_metric(Box::new(IntCounter::new(name, HELP).expect("a valid metric name")));
    }
    for name in GAUGES {
        register_metric(Box::new(IntGauge::new(name, HELP).expect("a valid metric name")));
    }
    for (name, action) in COUNTERS_BY_ACTION {
        let counters = IntCounterVec::new(Opts::new(name, HELP), &["action"]).expect("a valid metric name");
        counters.with_label_values(&[action]);
        register_metric(Box::new(counters));
    }
    for name in HISTOGRAMS {
        // 14 bucket bounds, which double from 1 ms.
        histogram(registry, name, HELP, 0.001, 14);
    }
}
