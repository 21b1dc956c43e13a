//! Prints what a changed file would do to a running RocketCluster.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::apps::v1::StatefulSet;
use operator_core::api::{CleanupPolicy, MessageType, RocketCluster, RocketTopic};
use operator_core::build::{LABEL_CLUSTER, build};
use operator_core::plan::desired_pods;
use operator_core::plan::forecast::forecast;
use operator_core::status::PROGRESSING;
use operator_core::topics::MetadataCustomResource as _;
use operator_core::validate::{OperatorDefaults, validate};
use serde_json::{Value, from_value};

use crate::manifest;

/// Prints the changes that applying `file` would cause.
///
/// `expected_name` is the cluster named on the command line, if any. `kubectl_get` runs
/// `kubectl get` with the given arguments, and returns `None` if kubectl finds nothing.
pub(super) fn show(
    file: &Path,
    expected_name: Option<&str>,
    kubectl_get: impl Fn(&[&str]) -> Result<Option<Value>>,
) -> Result<()> {
    let text = manifest::read(file)?;

    // Check the file twice. This first check yields the cluster's name, which is needed to fetch
    // the existing cluster. The second check also applies the CRD's transition rules, which compare
    // the file with the existing cluster.
    let file_manifest = manifest::check(file, &text, None)?;
    let name = file_manifest.cluster.name.as_str();
    ensure!(
        expected_name.is_none_or(|expected_name| expected_name == name),
        "{} defines a different RocketCluster: {name}",
        file.display()
    );

    let Some(old_resource) = kubectl_get(&["rocketcluster", name, "--ignore-not-found"])? else {
        let pods = desired_pods(&file_manifest.cluster).len();
        say!(
            "{name} does not exist yet: it would be created, with {}",
            protocol::wording::plural(pods, "pod")
        );
        return Ok(());
    };
    let new_resource = manifest::check(file, &text, Some(&old_resource))?.resource;

    let get_items = |arguments: &[&str]| -> Result<Value> {
        let list = kubectl_get(arguments)?.context("kubectl did not print a list")?;
        Ok(list["items"].clone())
    };
    let selector = format!("{LABEL_CLUSTER}={name}");
    let stateful_sets: Vec<StatefulSet> =
        from_value(get_items(&["statefulsets", "-l", &selector])?)?;
    let topics: Vec<RocketTopic> = from_value(get_items(&["rockettopics"])?)?;
    let old: RocketCluster = from_value(old_resource)?;
    let new: RocketCluster = from_value(new_resource)?;

    let changes = compare(&old, new, &stateful_sets, &topics)?;
    if changes.is_empty() {
        say!("nothing would change");
    }
    for change in changes {
        say!("{change}");
    }

    // The changes above come from comparing the two specs. If the old spec is not fully rolled out
    // yet, more pods may restart, so warn about that.
    let mut conditions = old.status.iter().flat_map(|status| &status.conditions);
    if old.spec.paused || conditions.any(|c| c.type_ == PROGRESSING && c.status == "True") {
        say!("an earlier change may still restart pods: see `kubectl rocket plan {name}`");
    }
    Ok(())
}

/// Infers the operator's default image from the status and StatefulSets of a running cluster.
pub(super) fn operator_defaults(cluster: &RocketCluster, sets: &[StatefulSet]) -> OperatorDefaults {
    let mut defaults = OperatorDefaults::default();
    if let Some(version) = cluster
        .status
        .as_ref()
        .and_then(|s| s.operator_version.clone())
    {
        defaults.tag = version;
    }

    // Infer the operator's default image repository from a pod. This works only if the spec sets no
    // repository of its own. The repository is the part of the image name before the last `/`.
    let image_repository = || {
        let pod = sets.first()?.spec.as_ref()?.template.spec.as_ref()?;
        Some(pod.containers.first()?.image.as_ref()?.rsplit_once('/')?.0)
    };
    let uses_default_repository = cluster
        .spec
        .image
        .as_ref()
        .is_none_or(|image| image.repository.is_none());
    if uses_default_repository && let Some(image_repository) = image_repository() {
        image_repository.clone_into(&mut defaults.repository);
    }
    defaults
}

/// For each ordered or compacted topic of the cluster, the number of broker groups that host it.
fn ordered_topics(cluster: &str, topics: &[RocketTopic]) -> BTreeMap<String, i32> {
    let placement = |topic: &RocketTopic| {
        let spec = &topic.spec;
        let status = topic.status.as_ref()?;
        let is_ordered = matches!(
            spec.message_type,
            Some(MessageType::Fifo | MessageType::Lite)
        ) || spec.cleanup_policy == Some(CleanupPolicy::Compaction);
        let groups = status.ready_broker_groups?;
        let is_own = spec.cluster_ref.name == cluster && !topic.declaration().is_tenant;
        (is_ordered && is_own).then_some((status.name.clone()?, groups))
    };
    topics.iter().filter_map(placement).collect()
}

/// Describes the effects of replacing the spec of `running` with the spec of `changed`, one line
/// for each kind of effect. The result is empty if nothing would change.
fn compare(
    running: &RocketCluster,
    changed: RocketCluster,
    stateful_sets: &[StatefulSet],
    topics: &[RocketTopic],
) -> Result<Vec<String>> {
    let defaults = operator_defaults(running, stateful_sets);

    // Take only the spec from `changed`. The metadata and the status stay those of `running`.
    let changed = RocketCluster {
        spec: changed.spec,
        ..running.clone()
    };

    let old = validate(running, &defaults)?;
    let new = validate(&changed, &defaults)?;
    let effects = forecast(
        &old,
        &new,
        stateful_sets,
        &ordered_topics(&old.name, topics),
    );

    let mut lines = Vec::new();
    let mut add_line = |action: &str, names: &[String]| {
        if !names.is_empty() {
            lines.push(format!("{action}: {}", names.join(", ")));
        }
    };
    add_line("create", &effects.created);
    add_line("remove", &effects.removed);
    for (reasons, pods) in group_by_reasons(&effects.restarts) {
        add_line(
            &format!("restart one at a time, because of {reasons}"),
            &pods,
        );
    }
    for (keys, pods) in group_by_reasons(&effects.reconfigured) {
        add_line(&format!("change {keys} without a restart"), &pods);
    }
    add_line(
        "keep the old storage class, because changing it needs an elected master",
        &effects.refused_groups,
    );
    add_line(
        "move the message keys of these topics to other queues",
        &effects.key_moves,
    );
    add_line(
        "remove no group until spec.broker.rebalanceTopics lists these topics",
        &effects.blocking_topics,
    );

    // Even if none of the effects above applies, the generated Kubernetes objects may differ. That
    // is not reported for a paused cluster, because the operator does not update its objects.
    if lines.is_empty() && !new.paused && build(&old) != build(&new) {
        lines.push("change Services, labels or other objects, without a restart".to_owned());
    }
    Ok(lines)
}

/// Groups the pods that have the same reasons. Each key of the result is a comma-separated list of
/// reasons.
fn group_by_reasons(pods: &BTreeMap<String, Vec<String>>) -> BTreeMap<String, Vec<String>> {
    let mut pods_by_reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (pod, reasons) in pods {
        pods_by_reasons
            .entry(reasons.join(", "))
            .or_default()
            .push(pod.clone());
    }
    pods_by_reasons
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(spec: &str) -> RocketCluster {
        let text = format!(
            "apiVersion: rocketcluster.io/v1beta1\nkind: RocketCluster\nmetadata: {{name: demo}}\nspec: {spec}\n"
        );
        from_value(manifest::parse(&text, None).unwrap().resource).unwrap()
    }

    #[test]
    fn the_plan_lists_the_effects_of_a_spec_change() {
        let old = cluster("{mode: multi-master}");
        for (spec, expected) in [
            ("{mode: multi-master}", vec![]),
            (
                "{mode: multi-master, broker: {groups: 3}}",
                vec!["create: demo-broker-2-0"],
            ),
            (
                "{mode: multi-master, broker: {groups: 1}}",
                vec!["remove: demo-broker-1-0"],
            ),
            (
                "{mode: multi-master, broker: {config: {flushDiskType: SYNC_FLUSH}}}",
                vec![
                    "restart one at a time, because of flushDiskType: demo-broker-0-0, demo-broker-1-0",
                ],
            ),
            (
                "{mode: multi-master, broker: {config: {fileReservedTime: 48}}}",
                vec!["change fileReservedTime without a restart: demo-broker-0-0, demo-broker-1-0"],
            ),
            (
                "{mode: multi-master, nameServer: {pod: {nodeSelector: {disk: fast}}}}",
                vec![
                    "restart one at a time, because of pod settings: demo-namesrv-0, demo-namesrv-1",
                ],
            ),
            (
                "{mode: multi-master, listeners: [{name: public, type: LoadBalancer}]}",
                vec![
                    "restart one at a time, because of pod settings: demo-broker-0-0, demo-broker-1-0, demo-namesrv-0, demo-namesrv-1",
                ],
            ),
        ] {
            assert_eq!(
                compare(&old, cluster(spec), &[], &[]).unwrap(),
                expected,
                "{spec}"
            );
        }
    }

    #[test]
    fn the_plan_lists_ordered_topics_whose_keys_move() {
        let topic = serde_json::json!({
            "metadata": {"name": "orders"},
            "spec": {"clusterRef": {"name": "demo"}, "messageType": "FIFO"},
            "status": {"name": "orders", "readyBrokerGroups": 2},
        });
        let old = cluster("{mode: multi-master}");
        let topics = [from_value(topic).unwrap()];

        for (broker, last) in [
            ("{groups: 3}", "create: demo-broker-2-0"),
            ("{groups: 1}", "lists these topics: orders"),
            (
                "{groups: 3, rebalanceTopics: [orders]}",
                "other queues: orders",
            ),
            ("{fenced: [demo-broker-1-0]}", "other queues: orders"),
        ] {
            let new = cluster(&format!("{{mode: multi-master, broker: {broker}}}"));
            let lines = compare(&old, new, &[], &topics).unwrap();
            assert!(lines.last().unwrap().ends_with(last), "{lines:?}");
        }
    }
}
