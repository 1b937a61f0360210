//! A fast histogram of durations, for the metrics that every request updates.
//!
//! The Prometheus library's histogram searches its bounds, and adds to a floating-point sum in a loop. In
//! etcd's histograms each bound is twice the one before, so here the bucket follows from the bit length of
//! the duration, and the sum is in whole nanoseconds. An observation is then two atomic additions. Each
//! combination of label values is identified by its index, so no string is looked up.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus::core::{Collector, Desc};
use prometheus::proto::{Bucket, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{Histogram as Plain, HistogramOpts, Registry};

/// A histogram of durations, with one time series for each combination of label values.
#[derive(Clone)]
pub struct Times(Arc<Family>);

struct Family {
    description: Desc,
    name: &'static str,
    help: &'static str,
    labels: &'static [&'static str],
    /// The first bound, in nanoseconds.
    first: u64,
    all_series: Vec<Series>,
}

struct Series {
    /// The value of each label.
    values: Vec<&'static str>,
    /// The count of each bucket. The last bucket is for durations above all bounds.
    buckets: Vec<AtomicU64>,
    /// The sum of the durations in nanoseconds. It overflows after five hundred years.
    sum: AtomicU64,
}

/// The name, help text and bounds of a histogram. Each bound is twice the one before.
pub(crate) struct Shape {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    /// The upper bound of the first bucket.
    pub(crate) first: Duration,
    /// The number of bounds.
    pub(crate) bounds: usize,
}

impl Times {
    /// A histogram without labels, registered in `registry`.
    pub(crate) fn new(registry: &Registry, shape: Shape) -> Self {
        Self::with_labels(registry, shape, &[], vec![Vec::new()])
    }

    /// A histogram with one time series for each list of label values in `all_series`. A series without
    /// observations is not exposed.
    pub(crate) fn with_labels(
        registry: &Registry,
        shape: Shape,
        labels: &'static [&'static str],
        all_series: Vec<Vec<&'static str>>,
    ) -> Self {
        let Shape { name, help, first, bounds } = shape;
        let names = labels.iter().map(|&name| name.to_owned()).collect();
        let description =
            Desc::new(name.to_owned(), help.to_owned(), names, HashMap::new()).expect("a valid metric name");
        let all_series = all_series
            .into_iter()
            .map(|values| {
                assert_eq!(values.len(), labels.len(), "{name} has a value for each label");
                Series {
                    values,
                    buckets: (0..=bounds).map(|_| AtomicU64::new(0)).collect(),
                    sum: AtomicU64::new(0),
                }
            })
            .collect();
        let first = u64::try_from(first.as_nanos()).unwrap_or(u64::MAX).max(1);
        let times = Self(Arc::new(Family { description, name, help, labels, first, all_series }));
        registry.register(Box::new(times.clone())).expect("a metric name used once");
        times
    }

    /// Adds an observation to the time series with index `index`, which is 0 for a histogram without labels.
    pub fn observe(&self, index: usize, took: Duration) {
        let Family { first, all_series, .. } = &*self.0;
        let series = &all_series[index];
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let bucket = bucket(*first, nanos).min(series.buckets.len() - 1);
        series.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        series.sum.fetch_add(nanos, Ordering::Relaxed);
    }
}

/// The index of the first bucket whose bound is not below `nanos`. `first` is the first bound, in
/// nanoseconds.
fn bucket(first: u64, nanos: u64) -> usize {
    // The quotient is rounded up, so that a duration just above a bound falls into the next bucket.
    match nanos.div_ceil(first) {
        0 | 1 => 0,
        times => (u64::BITS - (times - 1).leading_zeros()) as usize,
    }
}

impl Family {
    fn metric(&self, series: &Series) -> Metric {
        let mut count = 0;
        let mut bound = self.first as f64 / 1e9;
        let (_, bounded) = series.buckets.split_last().expect("there is a last bucket");
        let buckets = bounded.iter().map(|held| {
            count += held.load(Ordering::Relaxed);
            let mut bucket = Bucket::default();
            bucket.set_cumulative_count(count);
            bucket.set_upper_bound(bound);
            bound *= 2.0;
            bucket
        });
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(series.count());
        histogram.set_sample_sum(series.sum.load(Ordering::Relaxed) as f64 / 1e9);
        let labels = self.labels.iter().zip(&series.values).map(|(name, value)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        });
        let mut metric = Metric::from_label(labels.collect());
        metric.set_histogram(histogram);
        metric
    }
}

impl Series {
    fn count(&self) -> u64 {
        self.buckets.iter().map(|held| held.load(Ordering::Relaxed)).sum()
    }
}

impl Collector for Times {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.0.description]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let family = &*self.0;
        let exposed =
            family.all_series.iter().filter(|series| family.labels.is_empty() || series.count() > 0);
        let mut metrics = MetricFamily::default();
        metrics.set_name(family.name.to_owned());
        metrics.set_help(family.help.to_owned());
        metrics.set_field_type(MetricType::HISTOGRAM);
        metrics.set_metric(exposed.map(|series| family.metric(series)).collect());
        vec![metrics]
    }
}

/// Registers an ordinary histogram of the Prometheus library. It has `count` bounds, which begin at `first`,
/// and each is twice the one before.
pub(crate) fn histogram(registry: &Registry, name: &str, help: &str, first: f64, count: usize) -> Plain {
    let buckets = prometheus::exponential_buckets(first, 2.0, count).expect("a valid bucket layout");
    let histogram =
        Plain::with_opts(HistogramOpts::new(name, help).buckets(buckets)).expect("a valid metric name");
    registry.register(Box::new(histogram.clone())).expect("a metric name used once");
    histogram
}

#[cfg(test)]
mod tests {
    use prometheus::{Encoder as _, TextEncoder};

    use super::*;

    fn shape(name: &'static str) -> Shape {
        Shape { name, help: "Times.", first: Duration::from_micros(100), bounds: 3 }
    }

    #[test]
    fn a_time_is_in_the_first_bucket_whose_bound_it_does_not_exceed() {
        for (nanos, expected) in [
            (0, 0),
            (1, 0),
            (100_000, 0),
            (100_001, 1),
            (200_000, 1),
            (200_001, 2),
            (400_000, 2),
            (400_001, 3),
            (u64::MAX, 48),
        ] {
            assert_eq!(bucket(100_000, nanos), expected, "{nanos} ns");
        }
    }

    #[test]
    fn the_text_equals_that_of_the_prometheus_library() {
        let registry = Registry::new();
        let twin = Registry::new();
        let times = Times::new(&registry, shape("t"));
        let options = prometheus::HistogramOpts::new("t", "Times.").buckets(vec![0.0001, 0.0002, 0.0004]);
        let histogram = prometheus::Histogram::with_opts(options).expect("a histogram");
        twin.register(Box::new(histogram.clone())).expect("a name used once");
        for micros in [0, 50, 100, 150, 200, 201, 399, 400, 401, 5_000_000] {
            times.observe(0, Duration::from_micros(micros));
            histogram.observe(micros as f64 / 1e6);
        }
        let text = |registry: &Registry| {
            let mut text = Vec::new();
            TextEncoder::new().encode(&registry.gather(), &mut text).expect("text");
            String::from_utf8_lossy(&text).into_owned()
        };
        assert_eq!(text(&registry), text(&twin));
    }

    #[test]
    fn an_empty_histogram_is_not_exposed() {
        let registry = Registry::new();
        let all_series = vec![vec!["Put", "true"], vec!["Put", "false"]];
        let times = Times::with_labels(&registry, shape("t"), &["type", "success"], all_series);
        assert!(registry.gather().is_empty());
        times.observe(1, Duration::ZERO);
        let families = registry.gather();
        let exposed: Vec<&str> =
            families[0].get_metric()[0].get_label().iter().map(LabelPair::value).collect();
        assert_eq!((families[0].get_metric().len(), exposed), (1, vec!["Put", "false"]));
    }
}
