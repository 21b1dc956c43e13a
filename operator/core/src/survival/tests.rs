use serde_json::{Value, json};

use super::MessagesAtRisk::{All, Newest, Nothing};
use super::*;
use crate::fixtures::cluster;

/// Builds the status of a healthy cluster. Each letter in `name_servers` and `groups` stands for
/// one pod, and names the node on which that pod runs. The first broker of each group is the
/// master.
fn placed(name_servers: &str, groups: &[&str]) -> RocketClusterStatus {
    let servers = (0..).zip(name_servers.chars()).map(|(ordinal, node)| {
        json!({"pod": names::name_server_pod("demo", ordinal), "node": node, "ready": true})
    });
    let brokers = (0..).zip(groups).flat_map(|(group, nodes)| {
        (0..).zip(nodes.chars()).map(move |(ordinal, node)| {
            json!({
                "name": format!("broker-{group}"), "pod": names::broker_pod("demo", group, ordinal),
                "role": if ordinal == 0 { "Master" } else { "Slave" }, "node": node,
                "ready": true, "registered": true, "upToDate": true,
            })
        })
    });
    serde_json::from_value(json!({
        "nameServers": {"ready": 0, "replicas": 0, "address": "", "pods": Vec::from_iter(servers)},
        "brokers": Vec::from_iter(brokers),
    }))
    .unwrap()
}

fn node(name: char) -> FailureDomain {
    FailureDomain::Node(name.to_string())
}

#[test]
fn the_effect_of_losing_a_node_is_predicted_for_each_mode() {
    let mode = |mode: &str| json!({"mode": mode});
    let with = |mode: &str, broker: Value| json!({"mode": mode, "broker": broker});
    let sync = |broker: Value| with("2m-2s-sync", broker);
    let required = || sync(json!({"failover": {}}));
    let preferred = || sync(json!({"failover": {"dataDurability": "Preferred"}}));
    let three_copies = json!({"replicasPerGroup": 3, "config": {"inSyncReplicas": 3}});
    let no_reads = json!({"config": {"slaveReadEnable": false}});
    let fenced = json!({"fenced": ["demo-broker-0-0"]});

    for (spec, name_servers, brokers, expected) in [
        (mode("single-master"), "b", "a", (false, false, All)),
        (mode("multi-master"), "ab", "b", (true, true, Nothing)),
        (
            with("multi-master", fenced),
            "ab",
            "b",
            (false, true, Nothing),
        ),
        (mode("2m-2s-async"), "ab", "ab", (false, true, Newest)),
        (mode("2m-2s-async"), "ab", "ba", (true, true, Nothing)),
        (
            with("2m-2s-async", no_reads),
            "ab",
            "ab",
            (false, false, Newest),
        ),
        (mode("2m-2s-sync"), "ab", "ab", (false, true, Nothing)),
        (mode("2m-2s-sync"), "ab", "ba", (false, true, Nothing)),
        (mode("2m-2s-sync"), "ab", "bca", (true, true, Nothing)),
        (mode("2m-2s-sync"), "ab", "aab", (false, true, Newest)),
        (sync(three_copies), "ab", "bca", (false, true, Nothing)),
        (required(), "abc", "ab", (false, true, Nothing)),
        (required(), "abc", "abc", (true, true, Nothing)),
        (preferred(), "abc", "ab", (true, true, Nothing)),
        (preferred(), "aab", "ab", (false, false, Nothing)),
        (preferred(), "aab", "ba", (false, true, Nothing)),
        (preferred(), "aab", "bc", (true, true, Nothing)),
        (
            with("2m-2s-async", json!({"failover": {}})),
            "abc",
            "ab",
            (true, true, Newest),
        ),
        (mode("dledger"), "ab", "abc", (true, true, Nothing)),
        (mode("dledger"), "ab", "aab", (false, false, Newest)),
        (mode("dledger"), "ab", "aaa", (false, false, All)),
    ] {
        let status = placed(name_servers, &[brokers]);
        let group = predict(&cluster(spec.clone()), &status, &node('a'))
            .groups
            .remove(0);
        let predicted = (group.takes_sends, group.is_readable, group.at_risk);
        assert_eq!(predicted, expected, "{spec} {name_servers} {brokers}");
    }
}

#[test]
fn a_broker_that_is_down_already_counts_as_lost() {
    let mut status = placed("abc", &["abc"]);
    status.brokers[1].ready = false;
    let prediction = predict(&cluster(json!({"mode": "dledger"})), &status, &node('c'));
    assert_eq!(prediction.lost_pods, ["demo-namesrv-2", "demo-broker-0-2"]);
    assert!(!prediction.groups[0].takes_sends);
}

#[test]
fn a_topic_becomes_unwritable_when_it_loses_its_last_writable_queue() {
    let status = placed("ab", &["a", "b"]);
    let prediction = predict(
        &cluster(json!({"mode": "multi-master"})),
        &status,
        &node('a'),
    );

    let topics = |rows: &[(&str, i32, bool)]| {
        let rows = rows.iter().copied();
        BTreeMap::from_iter(rows.map(|(name, write_queues, ordered)| {
            (
                name.to_owned(),
                TopicSummary {
                    write_queues,
                    ordered,
                    ..TopicSummary::default()
                },
            )
        }))
    };

    let lost = [
        ("both", 4, false),
        ("here", 4, true),
        ("keys", 4, true),
        ("closed", 4, false),
    ];
    let left = [
        ("both", 4, false),
        ("there", 4, false),
        ("keys", 4, true),
        ("closed", 0, false),
    ];
    let affected = prediction.affected_topics(&BTreeMap::from([
        ("broker-0".to_owned(), topics(&lost)),
        ("broker-1".to_owned(), topics(&left)),
    ]));
    assert_eq!(Vec::from_iter(affected.stopped), ["closed", "here"]);
    assert_eq!(Vec::from_iter(affected.partly_stopped), ["keys"]);
    assert_eq!(
        Vec::from_iter(affected.unreadable),
        ["both", "closed", "here", "keys"]
    );
}

#[test]
fn the_production_example_survives_each_of_three_nodes() {
    let text = include_str!("../../../../examples/production.yaml");
    let cluster = cluster(serde_saphyr::from_str::<Value>(text).unwrap()["spec"].take());
    // The example uses `Required` anti-affinity. So the pods of a group must run on different
    // nodes, and so must the name servers, as in the placement below.
    for pod in [&cluster.broker.pod, &cluster.name_server.pod] {
        assert_eq!(pod.anti_affinity, crate::api::AntiAffinity::Required);
    }
    let broker = &cluster.broker;
    let first = |n: i32| &"abc"[..usize::try_from(n).unwrap()];
    let groups = vec![first(broker.replicas_per_group); broker.groups.len()];
    let status = placed(first(cluster.name_server.replicas), &groups);
    for lost in "abc".chars() {
        let prediction = predict(&cluster, &status, &node(lost));
        assert!(prediction.name_servers > 0);
        for group in prediction.groups {
            assert!(group.takes_sends && group.is_readable && group.at_risk == Nothing);
        }
    }
}
