//! The PodDisruptionBudgets: node drains leave a name server, and a group that takes sends.
//!
//! A pod that has not caught up is not ready and counts as missing. So a dledger group keeps its
//! majority, and a master's node is not drained before its slave can serve the consumers.
//!
//! Kubernetes evicts no pod that two budgets select, so "one broker of a group" and "not all
//! groups" must be one rule. Groups that stop with one of their brokers therefore share a budget in
//! twos or threes.

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{ClusterComponent, LABEL_GROUP, LABEL_POD_NAME, meta, names, selector};
use crate::api::{ClusterMode, DataDurability};
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// The lowest group of the budget to which this group belongs.
pub(crate) fn budget_of(cluster: &ValidatedClusterSpec, group: i32) -> i32 {
    let needs_both = |group: i32| {
        cluster.mode == ClusterMode::MasterSlaveSync
            && cluster.failover.stage(group) == FailoverStage::On(DataDurability::Required)
            && cluster.broker.replicas(group) < 3
    };
    let groups = cluster.broker.group_numbers();
    let stands_alone = |group: &i32| cluster.elects_master(*group) && !needs_both(*group);
    match groups.binary_search(&group) {
        // Neighbours are in different budgets, because a rolling restart takes them together.
        Ok(position) if !groups.iter().all(stands_alone) => {
            groups[position % (groups.len() / 2).max(1)]
        }
        _ => group,
    }
}

/// All budgets. `is_given_up` tells the pods that are missing and need not come back.
pub(crate) fn build(
    cluster: &ValidatedClusterSpec,
    is_given_up: impl Fn(&str) -> bool,
) -> Vec<PodDisruptionBudget> {
    let mut budgets = Vec::new();
    if let Some(limit) = cluster.name_server.disruption_budget.limit() {
        let elects = cluster.failover.controllers.is_some();
        let mut budget = of_stateful_set(cluster, None, limit, elects);
        let ordinals = 0..cluster.name_server.replicas;
        let pods = ordinals.map(|ordinal| names::name_server_pod(&cluster.name, ordinal));
        leave_out(
            &mut budget,
            pods.map(|pod| is_given_up(&pod)),
            limit,
            elects,
        );
        budgets.push(budget);
    }
    let Some(limit) = cluster.broker.disruption_budget.limit() else {
        return budgets;
    };
    let owners = Vec::from_iter(
        cluster
            .broker
            .groups
            .keys()
            .map(|g| (*g, budget_of(cluster, *g))),
    );
    for (first, _) in owners.iter().filter(|(group, owner)| group == owner) {
        let members = owners.iter().filter(|(_, owner)| owner == first);
        let groups = Vec::from_iter(members.map(|(group, _)| *group));
        let elects = groups.iter().any(|group| cluster.elects_master(*group));
        let mut budget = of_stateful_set(cluster, Some(*first), limit, elects);
        if groups.len() > 1 {
            share(cluster, &mut budget, &groups, limit, &is_given_up);
        } else {
            let ordinals = 0..cluster.broker.replicas(*first);
            let pods = ordinals.map(|ordinal| names::broker_pod(&cluster.name, *first, ordinal));
            let votes = cluster.mode == ClusterMode::DLedger;
            leave_out(&mut budget, pods.map(|pod| is_given_up(&pod)), limit, votes);
        }
        budgets.push(budget);
    }
    budgets
}

/// The budget of one group, or of the name servers. `elects`: its pods take part in elections.
fn of_stateful_set(
    cluster: &ValidatedClusterSpec,
    group: Option<i32>,
    limit: i32,
    elects: bool,
) -> PodDisruptionBudget {
    let (name, component) = match group {
        None => (
            names::name_server(&cluster.name),
            ClusterComponent::NameServer,
        ),
        Some(group) => (
            names::broker_group(&cluster.name, group),
            ClusterComponent::Broker,
        ),
    };
    PodDisruptionBudget {
        metadata: meta(cluster, name, Some(component), group),
        spec: Some(PodDisruptionBudgetSpec {
            max_unavailable: Some(IntOrString::Int(limit)),
            min_available: None,
            selector: Some(LabelSelector {
                match_labels: Some(selector(&cluster.name, Some(component), group)),
                match_expressions: None,
            }),
            // Otherwise a broker that is not ready would keep its node from being drained. But
            // during an election no member may be ready, and all of them are needed.
            unhealthy_pod_eviction_policy: (!elects).then(|| "AlwaysAllow".to_owned()),
        }),
        ..PodDisruptionBudget::default()
    }
}

/// Leaves the pods that are given up out of the budget of one StatefulSet; `given_up` has an entry
/// for each of its pods. If they `vote`, those that are given up do not lower their majority.
fn leave_out(
    budget: &mut PodDisruptionBudget,
    given_up: impl Iterator<Item = bool>,
    limit: i32,
    vote: bool,
) {
    let (size, missing) = given_up.fold((0, 0), |(size, missing), is_given_up| {
        (size + 1, missing + i32::from(is_given_up))
    });
    if missing == 0 {
        return;
    }
    let majority = if vote { size / 2 + 1 } else { 0 };
    let needed = (size - missing - limit).max(majority.min(size - limit));
    let spec = budget.spec.get_or_insert_default();
    spec.max_unavailable = None;
    spec.min_available = Some(IntOrString::Int(needed.max(0)));
}

/// An additional budget, with which Kubernetes does not evict this pod, whether it is ready or not.
/// The other pods of its group keep what their budget allows.
pub(crate) fn of_pod(
    cluster: &ValidatedClusterSpec,
    pod: &str,
    component: ClusterComponent,
) -> PodDisruptionBudget {
    PodDisruptionBudget {
        metadata: meta(
            cluster,
            pod.to_owned(),
            Some(component),
            names::group_of(pod),
        ),
        spec: Some(PodDisruptionBudgetSpec {
            min_available: Some(IntOrString::Int(1)),
            selector: Some(LabelSelector {
                match_labels: Some([(LABEL_POD_NAME.to_owned(), pod.to_owned())].into()),
                match_expressions: None,
            }),
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    }
}

/// Extends a budget to all these groups. It gets `minAvailable`: for `maxUnavailable`, Kubernetes
/// counts only the StatefulSets that have a pod at the moment.
fn share(
    cluster: &ValidatedClusterSpec,
    budget: &mut PodDisruptionBudget,
    groups: &[i32],
    limit: i32,
    is_given_up: impl Fn(&str) -> bool,
) {
    let pods = groups.iter().flat_map(|group| {
        let ordinals = 0..cluster.broker.replicas(*group);
        ordinals.map(|ordinal| names::broker_pod(&cluster.name, *group, ordinal))
    });
    let expected: i32 = pods
        .map(|pod| i32::from(!cluster.hibernated && !is_given_up(&pod)))
        .sum();
    let spec = budget.spec.get_or_insert_default();
    spec.max_unavailable = None;
    spec.min_available = Some(IntOrString::Int((expected - limit).max(0)));
    spec.selector = Some(LabelSelector {
        match_labels: Some(selector(
            &cluster.name,
            Some(ClusterComponent::Broker),
            None,
        )),
        match_expressions: Some(vec![LabelSelectorRequirement {
            key: LABEL_GROUP.to_owned(),
            operator: "In".to_owned(),
            values: Some(groups.iter().map(i32::to_string).collect()),
        }]),
    });
}
