//! Counts scrapes, with the names of Prometheus' library for Go.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

/// The numbers of past and present scrapes.
pub(crate) struct Scrapes {
    done: IntCounter,
    under_way: IntGauge,
}

/// A present scrape, which becomes a past one when this is dropped.
pub(crate) struct Scrape<'a>(&'a Scrapes);

impl Scrapes {
    pub(crate) fn new(registry: &Registry) -> Self {
        let done = Opts::new("promhttp_metric_handler_requests_total", "Scrapes, by HTTP status.");
        let done = IntCounterVec::new(done, &["code"]).expect("a valid metric name");
        let under_way = IntGauge::new("promhttp_metric_handler_requests_in_flight", "Scrapes under way.");
        let under_way = under_way.expect("a valid metric name");
        // The others stay zero: a scrape cannot fail.
        let [done_well, ..] = ["200", "500", "503"].map(|code| done.with_label_values(&[code]));
        registry.register(Box::new(done)).expect("a metric name used once");
        registry.register(Box::new(under_way.clone())).expect("a metric name used once");
        Self { done: done_well, under_way }
    }

    pub(crate) fn begin(&self) -> Scrape<'_> {
        self.under_way.inc();
        Scrape(self)
    }
}

impl Drop for Scrape<'_> {
    fn drop(&mut self) {
        self.0.under_way.dec();
        self.0.done.inc();
    }
}
