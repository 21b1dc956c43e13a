//! Builds the response to `/metrics` from values that are read at scrape time.

use std::fmt::{self, Debug};
use std::path::Path;
use std::sync::atomic::AtomicU64;

use memory::{MemoryBudget, MemoryPool};
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{
    EncodeCounterValue, EncodeGaugeValue, EncodeLabelSet, EncodeMetric, MetricEncoder, NoLabelSet,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Metric, Registry};
use protocol::request_code;

/// Names and values of the labels of one series.
pub type MetricLabels = Vec<(&'static str, String)>;

/// Sanitizes a text so that it can be the value of a label, because the encoder escapes nothing.
pub fn label_value(text: &str) -> String {
    text.replace(|c: char| c == '"' || c == '\\' || c.is_control(), "_")
}

/// The content of one response to `/metrics`, in OpenMetrics format. Pass counter names without the
/// suffix `_total`, because the encoder adds it.
#[derive(Debug)]
pub struct MetricsPage(Registry);

impl MetricsPage {
    /// Creates an empty page. `labels` are added to every series on it.
    pub fn new(labels: MetricLabels) -> Self {
        let labels = labels.into_iter();
        Self(Registry::with_labels(
            labels.map(|(name, value)| (name.into(), value.into())),
        ))
    }

    /// Adds a value that can go up and down.
    pub fn gauge<V>(&mut self, name: &str, help: &str, value: V)
    where
        V: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        self.gauges(name, help, vec![(MetricLabels::new(), value)]);
    }

    /// Adds a gauge that is 1 for true and 0 for false.
    pub fn flag(&mut self, name: &str, help: &str, value: bool) {
        self.gauge(name, help, i64::from(value));
    }

    /// Adds a gauge that is 1 and has `path` in its label `file`. Without a path, the gauge has no
    /// series.
    pub fn file(&mut self, name: &str, help: &str, path: Option<&Path>) {
        let labels = path.map(|path| vec![("file", label_value(&path.to_string_lossy()))]);
        let rows = labels.map(|labels| (labels, 1_i64));
        self.gauges(name, help, Vec::from_iter(rows));
    }

    /// Adds a gauge with one series for each combination of labels. If `rows` is empty, the
    /// response still describes the metric.
    pub fn gauges<V>(&mut self, name: &str, help: &str, rows: Vec<(MetricLabels, V)>)
    where
        V: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, GaugeFamilySnapshot(rows));
    }

    /// Adds a value that only grows.
    pub fn counter<V>(&mut self, name: &str, help: &str, value: V)
    where
        V: EncodeCounterValue + Debug + Send + Sync + 'static,
    {
        self.counters(name, help, vec![(MetricLabels::new(), value)]);
    }

    /// Adds a counter with one series for each combination of labels.
    pub fn counters<V>(&mut self, name: &str, help: &str, rows: Vec<(MetricLabels, V)>)
    where
        V: EncodeCounterValue + Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, CounterFamilySnapshot(rows));
    }

    /// Adds a histogram. `buckets` holds each bucket's upper bound and the number of values in that
    /// bucket alone (not cumulative). `sum` is the sum of all values.
    pub fn histogram(&mut self, name: &str, help: &str, buckets: Vec<(f64, u64)>, sum: f64) {
        self.0
            .register(name, help, HistogramSnapshot { buckets, sum });
    }

    /// Adds a metric whose state persists between scrapes.
    pub fn register(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    /// Adds a request counter, labeled with the name of the request code.
    pub fn requests(&mut self, name: &str, help: &str, requests: &RequestsByCodeCounter) {
        self.register(name, help, requests.0.clone());
    }

    /// Adds the metrics of each pool of a memory budget. Their names begin with `prefix`.
    pub fn memory(&mut self, prefix: &str, budget: &MemoryBudget) {
        fn rows<V>(budget: &MemoryBudget, value: fn(&MemoryPool) -> V) -> Vec<(MetricLabels, V)> {
            let row = |(name, pool): (&str, _)| (vec![("pool", name.to_owned())], value(pool));
            budget.pools().map(row).into()
        }

        self.gauges(
            &format!("{prefix}_memory_budget_bytes"),
            "size of each pool of the memory budget",
            rows(budget, MemoryPool::limit),
        );
        self.gauges(
            &format!("{prefix}_memory_used_bytes"),
            "memory held by requests and unsent responses, for each pool",
            rows(budget, MemoryPool::used),
        );

        self.counters(
            &format!("{prefix}_memory_waits"),
            "requests and responses that had to wait for memory",
            rows(budget, MemoryPool::waits),
        );
        self.counters(
            &format!("{prefix}_memory_evictions"),
            "connections that were closed because they stalled while holding memory that other connections needed",
            rows(budget, MemoryPool::evictions),
        );
    }

    /// The text of the response.
    pub fn text(&self) -> String {
        let mut text = String::with_capacity(16 * 1024);
        // Writing to a string cannot fail.
        let _ = encode(&mut text, &self.0);
        text
    }
}

/// Counts requests by their code.
#[derive(Debug, Default)]
pub struct RequestsByCodeCounter(Family<RequestCodeLabel, Counter<u64, AtomicU64>>);

/// The metric label that holds the name of a request code. The label's cardinality is bounded,
/// because all unknown codes share one value.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestCodeLabel {
    code: &'static str,
}

impl RequestsByCodeCounter {
    /// Counts a request with this code.
    pub fn count(&self, code: i32) {
        let code = request_code::name(code);
        self.0.get_or_create(&RequestCodeLabel { code }).inc();
    }
}

#[derive(Debug)]
struct GaugeFamilySnapshot<V>(Vec<(MetricLabels, V)>);

impl<V: EncodeGaugeValue> EncodeMetric for GaugeFamilySnapshot<V> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, value)| {
            if labels.is_empty() {
                return encoder.encode_gauge(value); // a family without labels would print empty brackets
            }
            encoder.encode_family(labels)?.encode_gauge(value)
        })
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

#[derive(Debug)]
struct CounterFamilySnapshot<V>(Vec<(MetricLabels, V)>);

impl<V: EncodeCounterValue> EncodeMetric for CounterFamilySnapshot<V> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, value)| {
            if labels.is_empty() {
                return encoder.encode_counter::<NoLabelSet, _, f64>(value, None);
            }
            let mut encoder = encoder.encode_family(labels)?;
            encoder.encode_counter::<NoLabelSet, _, f64>(value, None)
        })
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

#[derive(Debug)]
struct HistogramSnapshot {
    buckets: Vec<(f64, u64)>,
    sum: f64,
}

impl EncodeMetric for HistogramSnapshot {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let count = self.buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum, count, &self.buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
