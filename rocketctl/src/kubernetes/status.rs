//! The status of RocketClusters as text.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use operator_core::api::{
    BrokerGroupStatus, BrokerStatus, BrokerStatusRole, RocketCluster, RocketClusterStatus,
};
use operator_core::status::{
    AVAILABLE, DEGRADED, PROGRESSING, READY, SURVIVES_NODE_LOSS, SURVIVES_ZONE_LOSS, UPDATE_PENDING,
};

use crate::output::{TextTable, format_duration, print};

pub(super) fn show(clusters: &[RocketCluster]) {
    if clusters.is_empty() {
        say!("there is no RocketCluster in this namespace; use -n to select another namespace");
    }
    let now = Timestamp::now();
    for cluster in clusters {
        print(&status_text(cluster, now));
    }
}

pub(super) fn show_plan(cluster: &RocketCluster) {
    print(&plan_text(cluster, Timestamp::now()));
}

fn condition<'a>(status: &'a RocketClusterStatus, kind: &str) -> Option<&'a Condition> {
    status.conditions.iter().find(|c| c.type_ == kind)
}

fn title(cluster: &RocketCluster) -> String {
    let meta = &cluster.metadata;
    let part = |part: &Option<String>| part.clone().unwrap_or_default();
    format!("{}/{}", part(&meta.namespace), part(&meta.name))
}

/// The cluster's status, or `None` if no operator has reconciled the cluster yet.
fn observed_status(cluster: &RocketCluster) -> Option<&RocketClusterStatus> {
    let status = cluster.status.as_ref();
    status.filter(|status| !status.conditions.is_empty())
}

fn unobserved_text(cluster: &RocketCluster) -> String {
    format!("{}: no operator has processed it yet\n", title(cluster))
}

/// Formats the output of `kubectl rocket status` for one cluster.
fn status_text(cluster: &RocketCluster, now: Timestamp) -> String {
    let Some(status) = observed_status(cluster) else {
        return unobserved_text(cluster);
    };

    let mut out = format!("{} ({})", title(cluster), cluster.spec.mode);
    if let Some(ready) = condition(status, READY) {
        let readiness = if ready.status == "True" {
            "ready"
        } else {
            "not ready"
        };
        out += &format!(": {readiness}: {}", ready.message);
    }
    out.push('\n');

    out += &condition_lines(status);
    out += &address_lines(status);
    out += &broker_table(status);
    out.extend(status.broker_groups.iter().filter_map(election_line));
    out += &wait_lines(status, now);
    out.push('\n');
    out
}

/// One line for each notable condition, and for each override that is in effect.
fn condition_lines(status: &RocketClusterStatus) -> String {
    let mut out = String::new();
    for kind in [DEGRADED, PROGRESSING] {
        if let Some(active) = condition(status, kind).filter(|c| c.status == "True") {
            out += &format!("  {kind}: {}\n", active.message);
        }
    }
    for kind in [AVAILABLE, SURVIVES_NODE_LOSS, SURVIVES_ZONE_LOSS] {
        if let Some(condition) = condition(status, kind) {
            out += &format!("  {kind} is {}: {}\n", condition.status, condition.message);
        }
    }

    for description in &status.overrides {
        out += &format!("  {description}\n");
    }
    out
}

/// The addresses at which clients and browsers reach the cluster.
fn address_lines(status: &RocketClusterStatus) -> String {
    let mut out = String::new();
    if let Some(servers) = &status.name_servers {
        let mut addresses = vec![servers.address.as_str()];
        addresses.extend(servers.cluster_ip_address.as_deref());
        addresses.extend(servers.http_address.as_deref());
        out += &format!("  name servers for clients: {}\n", addresses.join("  "));
    }
    if let Some(grpc) = &status.grpc {
        out += &format!("  endpoint for gRPC clients: {}\n", grpc.address);
    }

    for listener in &status.listeners {
        let [servers, grpc] = [&listener.name_servers, &listener.grpc]
            .map(|address| address.as_deref().unwrap_or("no address yet"));
        let name = &listener.name;
        out += &format!("  listener {name}: name servers {servers}, gRPC {grpc}\n");
    }

    if let Some(console) = &status.console {
        let address = console
            .external_address
            .as_ref()
            .unwrap_or(&console.address);
        let state = if console.ready { "" } else { " (not ready)" };
        out += &format!("  console: {address}{state}\n");
    }
    out
}

/// Formats the brokers of `status` as a table. The status lists only a limited number of brokers,
/// so a final line says how many were omitted, if any.
fn broker_table(status: &RocketClusterStatus) -> String {
    let mut table = TextTable::new(["POD", "ROLE", "ADDRESS", "IN SYNC", "STATE"]);
    for broker in &status.brokers {
        let role = match broker.role {
            Some(BrokerStatusRole::Master) => "master",
            Some(BrokerStatusRole::Slave) => "slave",
            None => "",
        };
        let in_sync = match broker.in_sync {
            Some(true) => "yes",
            Some(false) => "no",
            None => "",
        };
        table.row([
            broker.pod.clone(),
            role.to_owned(),
            broker.address.clone().unwrap_or_default(),
            in_sync.to_owned(),
            broker_state(broker).to_owned(),
        ]);
    }

    let mut out = table.text();
    let omitted = status.omitted_brokers();
    if omitted > 0 {
        out += &format!(
            "and {} that the status does not list\n",
            protocol::wording::plural(omitted, "broker")
        );
    }
    out
}

/// Describes the last election of a broker group in one line. Returns `None` if the group has had
/// none.
fn election_line(group: &BrokerGroupStatus) -> Option<String> {
    let epoch = group.epoch?;
    let last = group.last_election.as_ref()?;
    Some(format!(
        "  {}: epoch {epoch} since {} ({}), in sync: {}\n",
        group.name,
        last.time.0,
        last.reason,
        group.in_sync_set.join(", ")
    ))
}

fn broker_state(broker: &BrokerStatus) -> &'static str {
    match (broker.ready, broker.registered, broker.up_to_date) {
        (true, _, true) => "ready",
        (true, _, false) => "ready, to be restarted",
        (false, true, _) => "registered, not ready",
        (false, false, _) => "not registered",
    }
}

/// One line for each thing that the operator is waiting for, with the time spent waiting.
fn wait_lines(status: &RocketClusterStatus, now: Timestamp) -> String {
    status
        .waiting
        .iter()
        .map(|wait| {
            let Time(since) = &wait.since;
            let seconds = u64::try_from(now.as_second() - since.as_second()).unwrap_or(0);
            let elapsed = format_duration(Duration::from_secs(seconds));
            format!("waits for {elapsed}: {}\n", wait.message)
        })
        .collect()
}

/// Describes what the operator is doing with `cluster`, what it will do next, and what it is
/// waiting for.
fn plan_text(cluster: &RocketCluster, now: Timestamp) -> String {
    let Some(status) = observed_status(cluster) else {
        return unobserved_text(cluster);
    };

    let mut out = String::new();
    if status.observed_generation != cluster.metadata.generation {
        out += "The operator has not processed the last change yet.\n";
    }
    if let Some(progressing) = condition(status, PROGRESSING) {
        let message = &progressing.message;
        out += &format!("now: {message}\n");
    }

    let outdated_pods: Vec<&str> = status
        .brokers
        .iter()
        .filter(|broker| !broker.up_to_date)
        .map(|broker| broker.pod.as_str())
        .collect();
    if !outdated_pods.is_empty() {
        // The status lists only a limited number of brokers, so use its totals to count the
        // outdated brokers that are not listed.
        let outdated_count =
            status.desired_brokers.unwrap_or(0) - status.up_to_date_brokers.unwrap_or(0);
        let unlisted_count = usize::try_from(outdated_count)
            .unwrap_or(0)
            .saturating_sub(outdated_pods.len());
        let unlisted_suffix = match unlisted_count {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        out += &format!(
            "to be restarted or created: {}{unlisted_suffix}\n",
            outdated_pods.join(", ")
        );
    }

    out += &wait_lines(status, now);
    for (condition_type, title) in [(UPDATE_PENDING, "later"), (DEGRADED, "needs you")] {
        if let Some(true_condition) =
            condition(status, condition_type).filter(|c| c.status == "True")
        {
            let message = &true_condition.message;
            out += &format!("{title}: {message}\n");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rolling() -> RocketCluster {
        let condition = |kind: &str, status: &str, message: &str| json!({"type": kind, "status": status, "reason": "X", "message": message, "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let broker = |pod: &str, role: &str, up_to_date: bool| json!({"name": "broker-0", "pod": pod, "role": role, "address": "10.96.0.7:10911", "ready": true, "registered": true, "upToDate": up_to_date, "inSync": true});
        serde_json::from_value(json!({
            "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster",
            "metadata": {"name": "demo", "namespace": "shop", "generation": 2}, "spec": {"mode": "2m-2s-async"},
            "status": {
                "observedGeneration": 2,
                "conditions": [
                    condition("Ready", "False", "a rolling restart goes on"),
                    condition("Available", "True", "all broker groups take messages"),
                    condition("Progressing", "True", "restarting demo-broker-0-0 (its configuration has changed), 1 to go"),
                    condition("Degraded", "False", "no change is refused"),
                ],
                "brokers": [broker("demo-broker-0-0", "Master", false), broker("demo-broker-0-1", "Slave", true)],
                "waiting": [{"for": "demo-broker-0-1", "since": "2026-01-01T00:00:00Z", "message": "demo-broker-0-1 has not caught up"}],
            },
        }))
        .unwrap()
    }

    #[test]
    fn a_group_with_failover_has_a_line_about_its_election() {
        let group = serde_json::json!({
            "name": "broker-0", "epoch": 3, "inSyncSet": ["a", "b"],
            "lastElection": {"reason": "MasterLost", "time": "2026-01-31T12:00:00Z", "elected": "b"},
        });
        assert_eq!(
            election_line(&serde_json::from_value(group).unwrap()).unwrap(),
            "  broker-0: epoch 3 since 2026-01-31T12:00:00Z (MasterLost), in sync: a, b\n"
        );
    }

    #[test]
    fn brokers_without_a_row_are_counted() {
        let mut cluster = rolling();
        let now = Timestamp::UNIX_EPOCH;
        let status = cluster.status.as_mut().unwrap();
        (status.desired_brokers, status.up_to_date_brokers) = (Some(300), Some(100));
        assert!(
            status_text(&cluster, now).contains("and 298 brokers that the status does not list")
        );
        assert!(plan_text(&cluster, now).contains("demo-broker-0-0 and 199 more"));
    }

    #[test]
    fn status_and_plan_are_formatted_as_text() {
        let now = "2026-01-01T00:02:00Z".parse().unwrap();
        assert_eq!(
            status_text(&rolling(), now),
            "shop/demo (2m-2s-async): not ready: a rolling restart goes on
  Progressing: restarting demo-broker-0-0 (its configuration has changed), 1 to go
  Available is True: all broker groups take messages
POD              ROLE    ADDRESS          IN SYNC  STATE
demo-broker-0-0  master  10.96.0.7:10911  yes      ready, to be restarted
demo-broker-0-1  slave   10.96.0.7:10911  yes      ready
waits for 2 min: demo-broker-0-1 has not caught up

"
        );
        assert_eq!(
            plan_text(&rolling(), now),
            "now: restarting demo-broker-0-0 (its configuration has changed), 1 to go
to be restarted or created: demo-broker-0-0
waits for 2 min: demo-broker-0-1 has not caught up
"
        );
    }
}
