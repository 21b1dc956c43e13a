//! Builds the PodDisruptionBudgets. They ensure that, during a node drain, one name server keeps
//! running and one broker group keeps accepting messages.
//!
//! A pod that has not caught up is not ready, so it counts as unavailable. As a result, a dledger
//! group keeps its majority, and a master's node is not drained before its slave can serve the
//! consumers.
//!
//! There are two rules for a drain: it must evict only one broker of a group at a time, and it must
//! not interrupt all groups at once. A single budget has to express both rules, because Kubernetes
//! never evicts a pod that is selected by two budgets. The second rule matters if a group stops
//! accepting messages while one of its brokers is down. In that case, two or three groups share
//! each budget.

use std::collections::BTreeMap;

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{ClusterComponent, LABEL_GROUP, LABEL_POD_NAME, meta, names, selector};
use crate::api::{ClusterMode, DataDurability};
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// Returns the number that identifies the disruption budget of `group`. It is the lowest number
/// among the groups that share this budget.
///
/// If every group keeps accepting messages while one of its brokers is evicted, each group has its
/// own budget. Otherwise, two or three groups share each budget.
pub(crate) fn budget_of(cluster: &ValidatedClusterSpec, group: i32) -> i32 {
    // A group keeps accepting messages during an eviction if it elects its master, unless it has
    // only two brokers and needs both to acknowledge a message.
    let needs_both_brokers = |group: i32| {
        cluster.mode == ClusterMode::MasterSlaveSync
            && cluster.failover.stage(group) == FailoverStage::On(DataDurability::Required)
            && cluster.broker.replicas(group) < 3
    };
    let survives_eviction =
        |group: &i32| cluster.elects_master(*group) && !needs_both_brokers(*group);

    let groups = cluster.broker.group_numbers();
    match groups.binary_search(&group) {
        // There are half as many budgets as groups, and the groups are assigned to them
        // round-robin. Adjacent groups thus get different budgets, which lets a rolling restart
        // evict pods of adjacent groups at the same time.
        Ok(position) if !groups.iter().all(survives_eviction) => {
            groups[position % (groups.len() / 2).max(1)]
        }
        _ => group,
    }
}

/// Builds all PodDisruptionBudgets of a cluster. `is_given_up` says whether the pod with a given
/// name is missing and not expected to return.
pub(crate) fn build(
    cluster: &ValidatedClusterSpec,
    is_given_up: impl Fn(&str) -> bool,
) -> Vec<PodDisruptionBudget> {
    let mut budgets = Vec::new();
    if let Some(limit) = cluster.name_server.disruption_budget.limit() {
        budgets.push(name_server_budget(cluster, limit, &is_given_up));
    }

    let Some(limit) = cluster.broker.disruption_budget.limit() else {
        return budgets;
    };

    // Several broker groups may share a budget. A budget is identified by the number of its first
    // group.
    let mut groups_by_budget: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for &group in cluster.broker.groups.keys() {
        groups_by_budget
            .entry(budget_of(cluster, group))
            .or_default()
            .push(group);
    }
    for (first_group, groups) in groups_by_budget {
        budgets.push(broker_budget(
            cluster,
            first_group,
            &groups,
            limit,
            &is_given_up,
        ));
    }

    budgets
}

/// Builds the PodDisruptionBudget of the name servers. It allows `limit` name servers to be
/// unavailable.
fn name_server_budget(
    cluster: &ValidatedClusterSpec,
    limit: i32,
    is_given_up: impl Fn(&str) -> bool,
) -> PodDisruptionBudget {
    let has_elections = cluster.failover.controllers.is_some();
    let mut budget = stateful_set_budget(cluster, None, limit, has_elections);

    let ordinals = 0..cluster.name_server.replicas;
    let pods = ordinals.map(|ordinal| names::name_server_pod(&cluster.name, ordinal));
    exclude_given_up(
        &mut budget,
        pods.map(|pod| is_given_up(&pod)),
        limit,
        has_elections,
    );
    budget
}

/// Builds the budget that covers `groups` and is named after `first_group`, the lowest of them.
fn broker_budget(
    cluster: &ValidatedClusterSpec,
    first_group: i32,
    groups: &[i32],
    limit: i32,
    is_given_up: impl Fn(&str) -> bool,
) -> PodDisruptionBudget {
    let has_elections = groups.iter().any(|group| cluster.elects_master(*group));
    let mut budget = stateful_set_budget(cluster, Some(first_group), limit, has_elections);

    if groups.len() > 1 {
        extend_to_groups(cluster, &mut budget, groups, limit, is_given_up);
    } else {
        let ordinals = 0..cluster.broker.replicas(first_group);
        let pods = ordinals.map(|ordinal| names::broker_pod(&cluster.name, first_group, ordinal));
        let needs_majority = cluster.mode == ClusterMode::DLedger;
        exclude_given_up(
            &mut budget,
            pods.map(|pod| is_given_up(&pod)),
            limit,
            needs_majority,
        );
    }
    budget
}

/// Builds the PodDisruptionBudget of one broker group, or of the name servers if `group` is `None`.
/// `has_elections` says whether the pods take part in elections.
fn stateful_set_budget(
    cluster: &ValidatedClusterSpec,
    group: Option<i32>,
    max_unavailable: i32,
    has_elections: bool,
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
            max_unavailable: Some(IntOrString::Int(max_unavailable)),
            min_available: None,
            selector: Some(LabelSelector {
                match_labels: Some(selector(&cluster.name, Some(component), group)),
                match_expressions: None,
            }),
            // With `AlwaysAllow`, an unready pod does not block the drain of its node. That policy
            // is unsafe with elections: during an election all members can be unready, and evicting
            // one of them could cost the majority.
            unhealthy_pod_eviction_policy: (!has_elections).then(|| "AlwaysAllow".to_owned()),
        }),
        ..PodDisruptionBudget::default()
    }
}

/// Adjusts the disruption budget of one StatefulSet for pods that are *given up*. Such pods are
/// missing and are not expected to return, so they do not count towards the `limit` of unavailable
/// pods. `given_up` has one flag for each pod of the StatefulSet.
///
/// If `needs_majority` is set, the budget still protects a majority of all pods, including those
/// that were given up. Giving up a pod does not lower the quorum.
fn exclude_given_up(
    budget: &mut PodDisruptionBudget,
    given_up: impl Iterator<Item = bool>,
    limit: i32,
    needs_majority: bool,
) {
    let (size, missing) = given_up.fold((0, 0), |(size, missing), is_given_up| {
        (size + 1, missing + i32::from(is_given_up))
    });
    if missing == 0 {
        return;
    }

    // Allow `limit` of the pods that are not given up to be unavailable. With `needs_majority`,
    // also keep a majority of all pods available. But never require more than `size - limit` pods,
    // which is what the budget requires when no pod is given up.
    let majority = if needs_majority { size / 2 + 1 } else { 0 };
    let min_available = (size - missing - limit).max(majority.min(size - limit));

    let spec = budget.spec.get_or_insert_default();
    spec.max_unavailable = None;
    spec.min_available = Some(IntOrString::Int(min_available.max(0)));
}

/// Builds an additional budget that keeps Kubernetes from evicting `pod`, whether the pod is ready
/// or not. The budget does not affect the other pods of the group.
pub(crate) fn single_pod_budget(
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

/// Extends a PodDisruptionBudget to cover all the broker groups in `groups`. The budget allows
/// `max_unavailable` of their expected pods to be unavailable. A pod is *expected* unless the
/// cluster is hibernated or the pod is given up. `is_given_up` says whether a pod is missing and
/// will probably not return.
///
/// The limit is expressed as `minAvailable`. With `maxUnavailable`, Kubernetes would derive the
/// total number of pods from the StatefulSets that currently have a pod, and so overlook a group
/// whose pods are all gone.
fn extend_to_groups(
    cluster: &ValidatedClusterSpec,
    budget: &mut PodDisruptionBudget,
    groups: &[i32],
    max_unavailable: i32,
    is_given_up: impl Fn(&str) -> bool,
) {
    let pods = groups.iter().flat_map(|group| {
        let ordinals = 0..cluster.broker.replicas(*group);
        ordinals.map(|ordinal| names::broker_pod(&cluster.name, *group, ordinal))
    });
    let is_expected = |pod: &str| !cluster.hibernated && !is_given_up(pod);
    let expected_pods: i32 = pods.map(|pod| i32::from(is_expected(&pod))).sum();

    let spec = budget.spec.get_or_insert_default();
    spec.max_unavailable = None;
    spec.min_available = Some(IntOrString::Int((expected_pods - max_unavailable).max(0)));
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
