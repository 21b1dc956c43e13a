//! The answer of `/metrics`, made of values that are read when somebody asks for it.

use std::fmt::{self, Debug};
use std::sync::atomic::AtomicU64;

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
pub type Labels = Vec<(&'static str, String)>;

/// The content of one answer to `/metrics`, in OpenMetrics format. Names of counters are given without `_total`, which
/// the format adds.
#[derive(Debug)]
pub struct Page(Registry);

impl Page {
    /// Every series of the page gets these labels.
    pub fn new(labels: Labels) -> Self {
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
        self.gauges(name, help, vec![(Labels::new(), value)]);
    }

    /// Adds 1 for true and 0 for false.
    pub fn flag(&mut self, name: &str, help: &str, value: bool) {
        self.gauge(name, help, i64::from(value));
    }

    /// Adds one such value for each combination of labels. Without any, the answer still describes the metric.
    pub fn gauges<V>(&mut self, name: &str, help: &str, rows: Vec<(Labels, V)>)
    where
        V: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, Gauges(rows));
    }

    /// Adds a value that only grows.
    pub fn counter<V>(&mut self, name: &str, help: &str, value: V)
    where
        V: EncodeCounterValue + Debug + Send + Sync + 'static,
    {
        self.counters(name, help, vec![(Labels::new(), value)]);
    }

    /// Adds one such value for each combination of labels.
    pub fn counters<V>(&mut self, name: &str, help: &str, rows: Vec<(Labels, V)>)
    where
        V: EncodeCounterValue + Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, Counters(rows));
    }

    /// Adds a histogram: the upper bound of each bucket with the number of its values, and the sum of all values.
    pub fn histogram(&mut self, name: &str, help: &str, buckets: Vec<(f64, u64)>, sum: f64) {
        self.0.register(name, help, Buckets { buckets, sum });
    }

    /// Adds a metric that is kept between two answers.
    pub fn kept(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    /// Adds the number of requests, with the name of their code as label.
    pub fn requests(&mut self, name: &str, help: &str, requests: &Requests) {
        self.kept(name, help, requests.0.clone());
    }

    /// The text of the answer.
    pub fn text(&self) -> String {
        let mut text = String::with_capacity(16 * 1024);
        // Writing to a string cannot fail.
        let _ = encode(&mut text, &self.0);
        text
    }
}

/// Counts requests by their code.
#[derive(Debug, Default)]
pub struct Requests(Family<Code, Counter<u64, AtomicU64>>);

/// The number of these labels is limited: all unknown codes share one.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Code {
    code: &'static str,
}

impl Requests {
    /// Counts a request with this code.
    pub fn count(&self, code: i32) {
        let code = request_code::name(code);
        self.0.get_or_create(&Code { code }).inc();
    }
}

#[derive(Debug)]
struct Gauges<V>(Vec<(Labels, V)>);

impl<V: EncodeGaugeValue> EncodeMetric for Gauges<V> {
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
struct Counters<V>(Vec<(Labels, V)>);

impl<V: EncodeCounterValue> EncodeMetric for Counters<V> {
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
struct Buckets {
    buckets: Vec<(f64, u64)>,
    sum: f64,
}

impl EncodeMetric for Buckets {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let count = self.buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum, count, &self.buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
