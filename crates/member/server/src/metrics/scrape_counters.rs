//! Counts scrapes, with the names of Prometheus' library for Go.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

/// The number of completed scrapes, and of those in progress.
pub(crate) struct Scrapes {
    done: IntCounter,
    in_flight: IntGauge,
}

/// A scrape in progress. Dropping it counts the scrape as completed.
pub(crate) struct Scrape<'a>(&'a Scrapes);

impl Scrapes {
    pub(crate) fn new(registry: &Registry) -> Self {
        let done = Opts::new("promhttp_metric_handler_requests_total", "Scrapes, by HTTP status.");
        let done = IntCounterVec::new(done, &["code"]).expect("a valid metric name");
        let in_flight = IntGauge::new("promhttp_metric_handler_requests_in_flight", "Scrapes under way.");
        let in_flight = in_flight.expect("a valid metric name");
        // The counters of 500 and 503 stay zero, because a scrape cannot fail.
        let [succeeded, ..] = ["200", "500", "503"].map(|code| done.with_label_values(&[code]));
        registry.register(Box::new(done)).expect("a metric name used once");
        registry.register(Box::new(in_flight.clone())).expect("a metric name used once");
        Self { done: succeeded, in_flight }
    }

    pub(crate) fn begin(&self) -> Scrape<'_> {
        self.in_flight.inc();
        Scrape(self)
    }
}

impl Drop for Scrape<'_> {
    fn drop(&mut self) {
        self.0.in_flight.dec();
        self.0.done.inc();
    }
}
