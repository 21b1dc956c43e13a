//! The operator's metrics.

use std::sync::Mutex;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use operator_core::status::{
    AVAILABLE, DEGRADED, PROGRESSING, READY, SURVIVES_NODE_LOSS, SURVIVES_ZONE_LOSS, UPDATE_PENDING,
};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonMetricLabels {
    reason: String,
}

/// The labels of the metric for a RocketCluster's condition. The label names are chosen not to
/// collide with the labels that Prometheus adds to describe the operator's own pod.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ConditionMetricLabels {
    cluster_namespace: String,
    cluster: String,
    condition: &'static str,
}

/// The conditions of a RocketCluster that are exported as metrics. `Reconciling` and `Stalled` are
/// not exported, because they only repeat the same information in the form that other tools expect.
const CONDITIONS: [&str; 7] = [
    READY,
    AVAILABLE,
    PROGRESSING,
    DEGRADED,
    UPDATE_PENDING,
    SURVIVES_NODE_LOSS,
    SURVIVES_ZONE_LOSS,
];

/// The operator's metrics.
pub struct OperatorMetrics {
    registry: Mutex<Registry>,
    reconciles: Counter,
    failures: Family<ReasonMetricLabels, Counter>,
    seconds: Histogram,
    restarts: Counter,
    pruned: Counter,
    leader: Gauge,
    conditions: Family<ConditionMetricLabels, Gauge>,
}

/// The upper bounds of the duration histogram, in seconds. A reconcile without changes takes
/// milliseconds, and one with an unresponsive server takes several seconds.
const DURATION_BUCKETS: [f64; 9] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 15.0];

impl Default for OperatorMetrics {
    /// Creates the operator's metrics, and registers each with its name and help text.
    fn default() -> Self {
        let metrics = Self {
            registry: Mutex::new(Registry::with_prefix("rocketcluster_operator")),
            reconciles: Counter::default(),
            failures: Family::default(),
            seconds: Histogram::new(DURATION_BUCKETS),
            restarts: Counter::default(),
            pruned: Counter::default(),
            leader: Gauge::default(),
            conditions: Family::default(),
        };

        if let Ok(mut registry) = metrics.registry.lock() {
            registry.register(
                "reconciles",
                "Reconciles of RocketClusters, including failed ones",
                metrics.reconciles.clone(),
            );
            registry.register(
                "reconcile_failures",
                "Reconciles that failed with an error, by reason",
                metrics.failures.clone(),
            );
            registry.register(
                "reconcile_seconds",
                "Duration of the reconcile of a RocketCluster",
                metrics.seconds.clone(),
            );
            registry.register(
                "pod_restarts",
                "Pods that the operator has restarted, for example to apply a change",
                metrics.restarts.clone(),
            );
            registry.register(
                "objects_pruned",
                "Kubernetes objects that the operator has deleted because their cluster no longer needs them",
                metrics.pruned.clone(),
            );
            registry.register(
                "leader",
                "1 while this replica is the leader",
                metrics.leader.clone(),
            );
            registry.register(
                "cluster_condition",
                "1 while this condition of a RocketCluster is true",
                metrics.conditions.clone(),
            );
        }
        metrics
    }
}

fn condition_labels(
    namespace: &str,
    name: &str,
) -> [(ConditionMetricLabels, &'static str); CONDITIONS.len()] {
    CONDITIONS.map(|condition| {
        let labels = ConditionMetricLabels {
            cluster_namespace: namespace.to_owned(),
            cluster: name.to_owned(),
            condition,
        };
        (labels, condition)
    })
}

impl OperatorMetrics {
    pub(crate) fn record_reconcile(&self, duration: Duration) {
        self.reconciles.inc();
        self.seconds.observe(duration.as_secs_f64());
    }

    /// Counts a reconcile that stopped on an error.
    pub fn record_failure(&self, reason: &str) {
        self.failures
            .get_or_create(&ReasonMetricLabels {
                reason: reason.to_owned(),
            })
            .inc();
    }

    pub(crate) fn record_restart(&self) {
        self.restarts.inc();
    }

    pub(crate) fn record_prune(&self) {
        self.pruned.inc();
    }

    pub(crate) fn set_leader(&self, is_leader: bool) {
        self.leader.set(i64::from(is_leader));
        if !is_leader {
            // This process is no longer the leader. Stop exporting the clusters' conditions,
            // because the next leader exports them.
            self.conditions.clear();
        }
    }

    /// Reports the conditions of a cluster.
    pub fn set_conditions(&self, namespace: &str, name: &str, conditions: &[Condition]) {
        for (labels, condition) in condition_labels(namespace, name) {
            let current = conditions.iter().find(|c| c.type_ == condition);
            match current.map(|c| c.status.as_str()) {
                // It is unknown whether the cluster is available, so remove the time series for
                // this condition. A value of 0 would report an outage that nobody has observed.
                Some("Unknown") if condition == AVAILABLE => drop(self.conditions.remove(&labels)),
                status => {
                    let value = i64::from(status == Some("True"));
                    self.conditions.get_or_create(&labels).set(value);
                }
            }
        }
    }

    /// Forgets a cluster that was deleted.
    pub(crate) fn remove_cluster(&self, namespace: &str, name: &str) {
        for (labels, _) in condition_labels(namespace, name) {
            self.conditions.remove(&labels);
        }
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub fn text(&self) -> String {
        let mut text = String::new();
        let Ok(registry) = self.registry.lock() else {
            return text;
        };
        // Writing to a String cannot fail.
        let _ = encode(&mut text, &registry);
        text
    }
}
