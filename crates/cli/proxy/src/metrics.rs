//! The proxy's metrics, under etcd's names.

use prometheus::core::Collector;
use prometheus::{Encoder as _, IntCounter, IntGauge, Registry, TextEncoder};
use transport::TrafficCounters;

/// The proxy's own metrics. The metrics of the RPCs that it serves are in `transport::calls`.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) registry: Registry,
    /// The number of watchers that share an upstream watch with an earlier watcher.
    pub(crate) watchers_coalesced: IntGauge,
    /// Events that the cluster did not have to send once more, because watchers shared an upstream watch.
    pub(crate) events_coalesced: IntCounter,
    pub(crate) cache_keys: IntGauge,
    pub(crate) cache_hits: IntGauge,
    pub(crate) cache_misses: IntGauge,
    pub(crate) traffic: TrafficCounters,
}

impl Metrics {
    pub(crate) fn new() -> Metrics {
        let registry = Registry::new();
        fn registered<M: Collector + Clone + 'static>(
            registry: &Registry,
            metric: prometheus::Result<M>,
        ) -> M {
            let metric = metric.expect("a valid metric name");
            registry.register(Box::new(metric.clone())).expect("a metric name used once");
            metric
        }
        let gauge = |name, help| registered(&registry, IntGauge::new(name, help));
        let counter = |name, help| registered(&registry, IntCounter::new(name, help));
        Metrics {
            watchers_coalesced: gauge(
                "etcd_grpc_proxy_watchers_coalescing_total",
                "Total number of current watchers coalescing",
            ),
            events_coalesced: counter(
                "etcd_grpc_proxy_events_coalescing_total",
                "Total number of events coalescing",
            ),
            cache_keys: gauge("etcd_grpc_proxy_cache_keys_total", "Total number of keys/ranges cached"),
            cache_hits: gauge("etcd_grpc_proxy_cache_hits_total", "Total number of cache hits"),
            cache_misses: gauge("etcd_grpc_proxy_cache_misses_total", "Total number of cache misses"),
            traffic: TrafficCounters {
                received: counter(
                    "etcd_network_client_grpc_received_bytes_total",
                    "The total number of bytes received from grpc clients.",
                ),
                sent: counter(
                    "etcd_network_client_grpc_sent_bytes_total",
                    "The total number of bytes sent to grpc clients.",
                ),
                open: gauge("cairn_client_connections", "Open client connections."),
            },
            registry,
        }
    }

    /// All metrics in Prometheus' text format.
    pub(crate) fn text(&self) -> Vec<u8> {
        let mut text = Vec::new();
        let process = Registry::new();
        process_metrics::register(&process);
        for registry in [&self.registry, &process] {
            // Encoding into a `Vec` fails only for a metric family without samples, and `gather` returns no
            // such family.
            let _ = TextEncoder::new().encode(&registry.gather(), &mut text);
        }
        text
    }
}
