use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::jiff::SignedDuration;
use protocol::body::{UnreadByGroup, UnreadMessages};
use serde_json::{Value, json};

use super::*;
use crate::api::DataDurability;
use crate::build::{PERM_READ_ONLY, PERMISSION};
use crate::fixtures::{cluster, healthy};
use crate::plan::{ReconcilePlan, plan};
use crate::validate::FailoverStage;

fn groups(groups: i32, more: Value) -> ValidatedClusterSpec {
    let mut broker = json!({"groups": groups});
    for (field, value) in more.as_object().unwrap() {
        broker[field] = value.clone();
    }
    cluster(json!({"mode": "multi-master", "broker": broker}))
}

/// Parses topics written as `orders:4`, as `!orders:4` for an ordered topic, or as `#orders:4` for
/// a static one.
fn inventory(topics: &[&str]) -> BrokerMetadataInventory {
    let topic = |text: &&str| {
        let (name, queues) = text.trim_start_matches(['!', '#']).split_once(':').unwrap();
        let topic = TopicSummary {
            write_queues: queues.parse().unwrap(),
            ordered: text.starts_with('!'),
            logical_queues: text.starts_with('#').then(|| queues.parse().unwrap()),
            ..TopicSummary::default()
        };
        (name.to_owned(), topic)
    };
    BrokerMetadataInventory {
        topics: topics.iter().map(topic).collect(),
        consumer_groups: BTreeSet::from(["billing".to_owned()]),
        ..BrokerMetadataInventory::default()
    }
}

/// An observed cluster whose masters report these topics.
fn observed(cluster: &ValidatedClusterSpec, topics: &[&[&str]]) -> ObservedCluster {
    let mut observed = healthy(cluster);
    for (group, topics) in topics.iter().enumerate() {
        server(&mut observed, group).inventory = Some(Arc::new(inventory(topics)));
    }
    observed
}

fn server(observed: &mut ObservedCluster, group: usize) -> &mut crate::plan::ObservedServerStatus {
    let name = format!("demo-broker-{group}-0");
    let mut pods = observed.pods.iter_mut();
    let pod = pods.find(|pod| pod.name == name).unwrap();
    pod.server.as_mut().unwrap()
}

fn note(observed: &mut ObservedCluster, group: i32, closed: BrokerGroupCloseReason) {
    let name = format!("demo-broker-{group}");
    observed.records.get_mut(&name).unwrap().close_reason = Some(closed);
    let values = &mut server(observed, group as usize).values;
    values.insert(PERMISSION.to_owned(), PERM_READ_ONLY.to_owned());
}

#[test]
fn a_topic_that_is_ordered_on_any_group_keeps_its_queues() {
    let three = groups(3, json!({}));
    let mut seen = observed(&three, &[&["!keys:4", "plain:4"], &["keys:4"], &[]]);
    note(&mut seen, 2, BrokerGroupCloseReason::New);
    assert_eq!(copies(&plan(&three, &seen)), ["0→2: plain"]);
    let seen = observed(&groups(2, json!({})), &[&["!keys:4"], &["keys:4"]]);
    let scale_in = plan(&groups(1, json!({})), &seen).scaling.scale_in;
    assert!(scale_in.unwrap().is_refused);
}

#[test]
fn a_group_whose_first_broker_is_fenced_takes_no_messages_while_failover_is_being_disabled() {
    let broker = json!({"fenced": ["demo-broker-0-0"]});
    let mut leaving = cluster(json!({"mode": "2m-2s-sync", "broker": broker}));
    leaving
        .failover
        .set_stage(0, FailoverStage::On(DataDurability::Required));
    assert!(!may_accept_messages(&leaving, 0));
}

/// Formats each topic copy of the plan as `from→to: topics`.
fn copies(plan: &ReconcilePlan) -> Vec<String> {
    let copies = plan.scaling.copies.iter();
    let short = |pod: &str| pod.replace("demo-broker-", "").replace("-0", "");
    copies
        .map(|copy| {
            let topics: Vec<&str> = copy.topics.iter().map(String::as_str).collect();
            format!(
                "{}→{}: {}",
                short(&copy.from),
                short(&copy.to),
                topics.join(" ")
            )
        })
        .collect()
}

fn removal(plan: &ReconcilePlan) -> (ScaleInStep, usize) {
    let step = plan.scaling.scale_in.as_ref().unwrap().step;
    (step, plan.cluster.broker.groups.len())
}

fn permission(plan: &ReconcilePlan, pod: &str) -> bool {
    !plan
        .objects
        .config_of(pod)
        .unwrap()
        .contains("brokerPermission=4")
}

#[test]
fn topics_unique_to_the_last_group_are_copied_before_it_is_closed() {
    let three = groups(3, json!({}));
    let two = groups(2, json!({}));
    for (topics, expected) in [
        // The remaining groups have enough queues, so no topic is copied.
        ([&["a:4"][..], &["a:4"], &["a:8"]], &[][..]),
        ([&["a:4"], &[], &["a:4"]], &[]),
        // A topic is copied in three cases: the remaining groups have too few of its queues, none
        // of their queues are writable, or they lack the topic.
        ([&["a:4"], &[], &["a:8"]], &["2→0: a", "2→1: a"]),
        ([&["a:0"], &["a:8"], &["a:16"]], &["2→0: a", "2→1: a"]),
        ([&["a:0"], &[], &["a:4", "b:4"]], &["2→0: a b", "2→1: a b"]),
        // A topic that has no writable queues in any group is not copied, so it stays closed.
        ([&["a:0"], &[], &["a:0"]], &[]),
    ] {
        let next = plan(&two, &observed(&three, &topics));
        assert_eq!(copies(&next), expected, "{topics:?}");
        let step = if expected.is_empty() {
            ScaleInStep::Draining
        } else {
            ScaleInStep::MovingTopics
        };
        assert_eq!(removal(&next), (step, 3), "{topics:?}");
        assert_eq!(permission(&next, "demo-broker-2-0"), !expected.is_empty());
        assert!(permission(&next, "demo-broker-1-0"));
    }

    // Nothing is decided before all masters have answered.
    let silent = plan(&two, &observed(&three, &[&["a:4"], &["a:4"]]));
    assert_eq!(removal(&silent), (ScaleInStep::MovingTopics, 3));
    let waiting = silent.scaling.scale_in.unwrap().waiting;
    assert_eq!(
        waiting.as_deref(),
        Some("the master of broker-2 does not answer")
    );
    assert!(silent.scaling.copies.is_empty());
}

#[test]
fn the_last_group_that_takes_messages_is_not_closed() {
    let fenced = |count| groups(count, json!({"fenced": ["demo-broker-0-0"]}));
    let mut seen = observed(&fenced(2), &[&["a:4"], &["a:4"]]);
    for _ in 0..2 {
        let next = plan(&fenced(1), &seen);
        assert!(permission(&next, "demo-broker-1-0"));
        let remedy = next.scaling.scale_in.unwrap().remedy.unwrap();
        assert!(remedy.contains("spec.broker.fenced"), "{remedy}");
        // Repeat the check, this time with the leaving group already closed for removal when the
        // other group is fenced.
        note(&mut seen, 1, BrokerGroupCloseReason::Leaving);
    }
    // The queues of a fenced group do not count as a replacement for the queues of the leaving
    // group.
    let next = plan(
        &fenced(2),
        &observed(&fenced(3), &[&["a:4"], &[], &["a:4"]]),
    );
    assert_eq!(copies(&next), ["2→1: a"]);
    assert!(permission(&next, "demo-broker-2-0"));
}

#[test]
fn a_broker_is_fenced_or_restarted_only_after_another_has_opened() {
    let swapped = groups(2, json!({"fenced": ["demo-broker-1-0"]}));
    let mut seen = observed(&swapped, &[&["a:4"], &["a:4"]]);
    for (group, value) in [(0, PERM_READ_ONLY), (1, "6")] {
        let values = &mut server(&mut seen, group).values;
        values.insert(PERMISSION.to_owned(), value.to_owned());
    }
    seen.pods.last_mut().unwrap().revision = None;
    let waits = plan(&swapped, &seen);
    assert_eq!(
        (&waits.config_updates[..], waits.restarts()),
        (&[][..], &[][..])
    );
    assert!(
        waits
            .waiting
            .message()
            .unwrap()
            .ends_with("when broker-0 takes messages")
    );

    server(&mut seen, 0).values.clear();
    let next = plan(&swapped, &seen);
    assert_eq!((next.config_updates.len(), next.restarts().len()), (1, 1));
}

#[test]
fn scale_in_remaps_ordered_topics_only_if_listed_in_rebalance_topics() {
    let two = groups(2, json!({}));
    for topics in [[&["!k:4"][..], &["!k:4"]], [&[], &["!k:4"]]] {
        let seen = observed(&two, &topics);
        let refused = plan(&groups(1, json!({})), &seen);
        assert!(permission(&refused, "demo-broker-1-0") && copies(&refused).is_empty());
        assert!(refused.scaling.scale_in.unwrap().is_refused);
        let named = plan(&groups(1, json!({"rebalanceTopics": ["k"]})), &seen);
        assert!(!permission(&named, "demo-broker-1-0") || !copies(&named).is_empty());
    }
    let mut compacted = TopicConfig::new("state", 4, 6);
    compacted
        .attributes
        .insert(CLEANUP_POLICY.to_owned(), "compaction".to_owned());
    assert!(TopicSummary::from(&compacted).ordered);
}

#[test]
fn an_ordered_topic_that_returns_to_a_closed_group_is_not_copied() {
    let mut seen = observed(&groups(2, json!({})), &[&[], &["!k:4"]]);
    note(&mut seen, 1, BrokerGroupCloseReason::Leaving);
    let next = plan(&groups(1, json!({})), &seen);
    assert_eq!(next.scaling.copies, []);
    assert!(next.scaling.scale_in.unwrap().is_refused);
}

#[test]
fn a_group_is_not_closed_while_its_master_may_lack_topics() {
    let mut seen = observed(&groups(2, json!({})), &[&[], &[]]);
    let closed = |seen: &ObservedCluster| {
        plan(&groups(1, json!({})), seen)
            .cluster
            .broker
            .closed
            .len()
    };
    // The master is not ready, for example because its disk is full.
    seen.pods.last_mut().unwrap().ready = false;
    assert_eq!(closed(&seen), 1);
    let master = seen.pods.last_mut().unwrap();
    master.server.as_mut().unwrap().registered = false;
    assert_eq!(closed(&seen), 0);
}

#[test]
fn a_closed_group_is_removed_once_it_is_drained() {
    let three = groups(3, json!({}));
    let ignoring =
        json!({"scaleIn": {"ignoredConsumerGroups": ["old"], "ignoredTopics": ["%DLQ%x"]}});
    let all: [&[&str]; 3] = [&["a:4"], &["a:4"], &["a:4"]];
    let mut seen = observed(&three, &all);
    note(&mut seen, 2, BrokerGroupCloseReason::Leaving);
    let quiet = UnreadMessages {
        quiet_ms: QUIET_MS,
        ..UnreadMessages::default()
    };

    let of_group = |name: &str, online: bool| UnreadMessages {
        groups: vec![UnreadByGroup {
            group: name.to_owned(),
            messages: 7,
            online,
        }],
        ..quiet.clone()
    };

    let of_topic = |name: &str| UnreadMessages {
        topics: BTreeMap::from([(name.to_owned(), 3)]),
        ..quiet.clone()
    };
    for (unread, goes, goes_if_ignored, is_stuck) in [
        (quiet.clone(), true, true, false),
        (
            UnreadMessages {
                quiet_ms: QUIET_MS - 1,
                ..UnreadMessages::default()
            },
            false,
            false,
            false,
        ),
        (
            UnreadMessages {
                delayed: 1,
                ..quiet.clone()
            },
            false,
            false,
            false,
        ),
        (
            UnreadMessages {
                half: 1,
                ..quiet.clone()
            },
            false,
            false,
            false,
        ),
        (of_group("old", false), false, true, true),
        (of_group("old", true), false, true, false),
        (of_group("billing", false), false, false, true),
        (of_topic("%DLQ%x"), false, true, true),
        (of_topic("%DLQ%y"), false, false, true),
    ] {
        server(&mut seen, 2).unread = Some(unread.clone());
        for (more, expected) in [(json!({}), goes), (ignoring.clone(), goes_if_ignored)] {
            let next = plan(&groups(2, more), &seen);
            let (step, left) = removal(&next);
            assert_eq!(
                (step == ScaleInStep::Removing, left == 2),
                (expected, expected),
                "{unread:?}"
            );
            assert_eq!(
                next.objects.config_of("demo-broker-2-0").is_none(),
                expected
            );
        }

        assert_eq!(
            ScaleInBlockingBacklog(unread.clone()).is_stuck(),
            is_stuck,
            "{unread:?}"
        );
    }

    // The leaving group is not removed while one of its brokers still accepts messages.
    server(&mut seen, 2).unread = Some(quiet.clone());
    let values = std::mem::take(&mut server(&mut seen, 2).values);
    let next = plan(&groups(2, json!({})), &seen);
    assert_eq!(removal(&next), (ScaleInStep::Draining, 3));

    server(&mut seen, 2).values = values;
    // The leaving group is not removed while its master does not report. It is also not removed if
    // a topic has meanwhile been created on that group alone.
    server(&mut seen, 2).unread = None;
    assert_eq!(
        removal(&plan(&groups(2, json!({})), &seen)),
        (ScaleInStep::Draining, 3)
    );

    server(&mut seen, 2).unread = Some(quiet);
    server(&mut seen, 2).inventory = Some(Arc::new(inventory(&["a:4", "late:1"])));
    let next = plan(&groups(2, json!({})), &seen);
    assert_eq!(removal(&next), (ScaleInStep::Draining, 3));
    assert_eq!(copies(&next), ["2→0: late", "2→1: late"]);
    assert!(!permission(&next, "demo-broker-2-0"));
}

#[test]
fn scaling_back_up_reopens_a_group_and_a_hibernated_or_paused_cluster_keeps_its_groups() {
    let three = groups(3, json!({}));
    let mut seen = observed(&three, &[&["a:4"], &["a:4"], &["a:4"]]);
    note(&mut seen, 2, BrokerGroupCloseReason::Leaving);
    let next = plan(&three, &seen);
    assert!(permission(&next, "demo-broker-2-0") && next.scaling.is_converged());
    for field in ["hibernated", "paused"] {
        let still = cluster(json!({"mode": "multi-master", "broker": {"groups": 1}, field: true}));
        let next = plan(&still, &seen);
        assert_eq!(
            (next.cluster.broker.groups.len(), &next.scaling),
            (3, &ScalingPlan::default())
        );
        assert!(!permission(&next, "demo-broker-2-0"), "{field}");
        assert_eq!(
            required_reports(&still, &seen),
            RequiredScalingReports::default()
        );
    }
}

#[test]
fn a_group_still_exists_while_its_stateful_set_is_recreated() {
    let three = groups(3, json!({}));
    let mut seen = observed(&three, &[&["a:4"], &["a:4"], &["a:4"]]);
    let is_there = |set: &StatefulSet| set.metadata.name.as_deref() != Some("demo-broker-2");
    seen.stateful_sets.retain(is_there);
    let next = plan(&three, &seen);
    assert!(permission(&next, "demo-broker-2-0") && next.scaling.is_converged());
    let next = plan(&groups(2, json!({})), &seen);
    assert_eq!(removal(&next), (ScaleInStep::Draining, 3));
}

#[test]
fn the_scale_in_retention_policy_applies_to_volumes_only_once_their_group_is_drained() {
    let storage = json!({"storage": {"size": "1Gi", "whenDeleted": "Delete"}});
    let three = groups(3, storage.clone());
    let mut seen = observed(&three, &[&[], &[], &[]]);
    note(&mut seen, 2, BrokerGroupCloseReason::Leaving);
    for (delayed, expected) in [(1, "Delete"), (0, "Retain")] {
        server(&mut seen, 2).unread = Some(UnreadMessages {
            delayed,
            quiet_ms: QUIET_MS,
            ..UnreadMessages::default()
        });
        let next = plan(&groups(2, storage.clone()), &seen);
        let policy = |group: usize| {
            let set = next.objects.stateful_sets[group + 1].spec.as_ref().unwrap();
            let policy = set.persistent_volume_claim_retention_policy.as_ref();
            policy.unwrap().when_deleted.clone().unwrap()
        };
        assert_eq!([policy(1), policy(2)], ["Delete", expected]);
    }
}

#[test]
fn a_new_group_is_closed_until_it_has_all_topics_but_the_ordered_ones() {
    let two = groups(2, json!({}));
    let three = groups(3, json!({}));
    // A new cluster begins with all groups open.
    let new = plan(&three, &ObservedCluster::default());
    assert!(permission(&new, "demo-broker-2-0"));
    let first = plan(&three, &observed(&two, &[&[], &[]]));
    assert!(!permission(&first, "demo-broker-2-0") && permission(&first, "demo-broker-1-0"));

    let others: [&[&str]; 2] = [&["a:4", "!keyed:4"], &["a:4", "b:2"]];
    let mut seen = observed(&three, &others);
    note(&mut seen, 2, BrokerGroupCloseReason::Joining);
    assert!(required_reports(&three, &seen).inventory);
    let waits = plan(&three, &seen);
    assert_eq!(
        waits.waiting.message(),
        Some(
            "broker-2 takes messages when it has the topics of all groups: the master of broker-2 does not answer"
        )
    );
    server(&mut seen, 2).inventory = Some(Arc::default());
    let copying = plan(&three, &seen);
    assert_eq!(copies(&copying), ["0→2: a", "1→2: b"]);
    assert_eq!(copying.scaling.copies[0].consumer_groups.len(), 1);
    assert!(copying.scaling.copies[1].consumer_groups.is_empty());
    assert!(!permission(&copying, "demo-broker-2-0"));
    let asked = groups(3, json!({"rebalanceTopics": ["keyed"]}));
    assert!(copies(&plan(&asked, &seen)).contains(&"0→2: a keyed".to_owned()));

    server(&mut seen, 2).inventory = Some(Arc::new(inventory(&["a:4", "b:2"])));
    let open = plan(&three, &seen);
    assert!(permission(&open, "demo-broker-2-0") && open.scaling.is_converged());
    // If an existing group has no master, the new group stays closed until the user declares the
    // existing group lost.
    server(&mut seen, 0).inventory = None;
    assert!(!permission(&plan(&three, &seen), "demo-broker-2-0"));
    let gone = seen
        .pods
        .iter_mut()
        .find(|pod| pod.name == "demo-broker-0-0");
    gone.unwrap().ignored = true;
    assert!(permission(&plan(&three, &seen), "demo-broker-2-0"));
}

/// Adds the consumer group `reader` to the master of the broker group `group`, with offsets for
/// `topic`.
fn add_reader(observed: &mut ObservedCluster, group: usize, topic: &str, reader: &str) {
    let inventory = inventory_of(observed, group);
    inventory.consumer_groups.insert(reader.to_owned());
    let readers = inventory.readers.entry(topic.to_owned()).or_default();
    readers.insert(reader.to_owned());
}

fn inventory_of(observed: &mut ObservedCluster, group: usize) -> &mut BrokerMetadataInventory {
    Arc::make_mut(server(observed, group).inventory.as_mut().unwrap())
}

/// Formats each reader that the plan copies as `target-pod topic@consumer-group`.
fn copied_readers(plan: &ReconcilePlan) -> Vec<String> {
    let mut lines = Vec::new();
    for copy in &plan.scaling.copies {
        for (topic, groups) in &copy.readers {
            let line = |group| format!("{} {topic}@{group}", copy.to);
            lines.extend(groups.iter().map(line));
        }
    }
    lines
}

#[test]
fn a_returning_group_learns_the_readers_of_its_old_topics_before_it_opens() {
    let two = groups(2, json!({}));
    let topics = ["a:4", "empty:0", "#fixed:4"];
    let mut seen = observed(&two, &[&topics, &topics]);
    note(&mut seen, 1, BrokerGroupCloseReason::Joining);
    add_reader(&mut seen, 0, "a", "billing");
    add_reader(&mut seen, 1, "a", "billing");
    add_reader(&mut seen, 0, "a", "nightly");
    // The following three readers cannot get an offset in the joining broker group. So the joining
    // group must open without waiting for their offsets.
    add_reader(&mut seen, 0, "fixed", "nightly");
    add_reader(&mut seen, 0, "empty", "nightly");
    add_reader(&mut seen, 0, "a", "deleted");
    inventory_of(&mut seen, 0).consumer_groups.remove("deleted");
    let returning = inventory_of(&mut seen, 1);
    returning.topics.get_mut("empty").unwrap().lacks_queues = true;
    returning.consumer_groups.insert("nightly".to_owned());

    assert!(required_reports(&two, &seen).readers);
    let copying = plan(&two, &seen);
    assert_eq!(copied_readers(&copying), ["demo-broker-1-0 a@nightly"]);
    assert!(!permission(&copying, "demo-broker-1-0"));

    add_reader(&mut seen, 1, "a", "nightly");
    assert!(permission(&plan(&two, &seen), "demo-broker-1-0"));
}

#[test]
fn a_drain_counts_the_readers_that_only_other_groups_know() {
    let mut seen = observed(&groups(2, json!({})), &[&["a:4"], &["a:4"]]);
    note(&mut seen, 1, BrokerGroupCloseReason::Leaving);
    server(&mut seen, 1).unread = Some(UnreadMessages {
        quiet_ms: QUIET_MS,
        ..UnreadMessages::default()
    });
    add_reader(&mut seen, 0, "a", "nightly");

    let one = groups(1, json!({}));
    assert!(required_reports(&one, &seen).readers);
    let copying = plan(&one, &seen);
    assert_eq!(removal(&copying), (ScaleInStep::Draining, 2));
    assert_eq!(copied_readers(&copying), ["demo-broker-1-0 a@nightly"]);
    assert!(
        copying.scaling.copies[0]
            .consumer_groups
            .contains("nightly")
    );

    let ignoring = groups(
        1,
        json!({"scaleIn": {"ignoredConsumerGroups": ["nightly"]}}),
    );
    assert_eq!(removal(&plan(&ignoring, &seen)), (ScaleInStep::Removing, 1));
    add_reader(&mut seen, 1, "a", "nightly");
    assert_eq!(removal(&plan(&one, &seen)), (ScaleInStep::Removing, 1));
}

#[test]
fn the_groups_that_stay_learn_the_readers_that_only_the_leaving_group_knows() {
    let one = groups(1, json!({}));
    let mut seen = observed(&groups(2, json!({})), &[&["a:4"], &["a:4"]]);
    note(&mut seen, 1, BrokerGroupCloseReason::Leaving);
    server(&mut seen, 1).unread = Some(UnreadMessages {
        quiet_ms: QUIET_MS,
        ..UnreadMessages::default()
    });
    add_reader(&mut seen, 1, "a", "nightly");
    let staying = inventory_of(&mut seen, 0);
    staying.consumer_groups.insert("nightly".to_owned());

    let copying = plan(&one, &seen);
    assert_eq!(copied_readers(&copying), ["demo-broker-0-0 a@nightly"]);
    assert_eq!(removal(&copying), (ScaleInStep::Draining, 2));

    let ignoring = groups(
        1,
        json!({"scaleIn": {"ignoredConsumerGroups": ["nightly"]}}),
    );
    assert!(copied_readers(&plan(&ignoring, &seen)).is_empty());

    add_reader(&mut seen, 0, "a", "nightly");
    assert_eq!(removal(&plan(&one, &seen)), (ScaleInStep::Removing, 1));
}

#[test]
fn a_static_topic_is_not_copied_and_keeps_the_groups_with_its_queues() {
    let named = json!({"rebalanceTopics": ["fixed"]});
    let two = groups(2, named.clone());
    let mut seen = observed(&two, &[&["a:4", "#fixed:4"], &[]]);
    note(&mut seen, 1, BrokerGroupCloseReason::Joining);
    assert_eq!(copies(&plan(&two, &seen)), ["0→1: a"]);

    let one = groups(1, named);
    let refused = plan(&one, &observed(&two, &[&["#fixed:4"], &["#fixed:4"]]));
    let scale_in = refused.scaling.scale_in.unwrap();
    assert!(scale_in.is_refused && scale_in.waiting.unwrap().contains("static topics (fixed)"));
    let without_queues = plan(&one, &observed(&two, &[&[], &["#fixed:0"]]));
    assert!(copies(&without_queues).is_empty());
    assert_eq!(removal(&without_queues), (ScaleInStep::Draining, 2));
}

#[test]
fn order_topic_configs_are_updated_when_groups_change() {
    let queues = |names: &[&str]| -> Vec<(String, i32)> {
        names.iter().map(|name| ((*name).to_owned(), 4)).collect()
    };
    for (list, leaving, others, expected) in [
        (
            "b-0:8;b-2:8",
            Some("b-2"),
            &["b-0", "b-1"][..],
            Some("b-0:8"),
        ),
        ("b-2:8", Some("b-2"), &["b-0", "b-1"], Some("b-0:4;b-1:4")),
        ("b-0:8", Some("b-2"), &["b-0", "b-1"], None),
        ("b-2:8", Some("b-2"), &[], None),
        ("b-0:8;", None, &["b-0", "b-1"], Some("b-0:8;b-1:4")),
        ("b-0:8;b-1:4", None, &["b-0", "b-1"], None),
    ] {
        let got = corrected_order_conf(list, leaving, &queues(others));
        assert_eq!(got.as_deref(), expected, "{list} without {leaving:?}");
    }

    let three = groups(3, json!({}));
    let two = groups(2, json!({"rebalanceTopics": ["k"]}));
    let mut seen = observed(&three, &[&["!k:4"], &["!k:4"], &["!k:4"]]);
    let name_server = seen
        .pods
        .iter_mut()
        .find(|pod| pod.name == "demo-namesrv-0");
    let server = name_server.unwrap().server.as_mut().unwrap();
    server
        .order_topics
        .insert("k".to_owned(), "broker-0:4;broker-2:4".to_owned());
    let next = plan(&two, &seen);
    assert_eq!(next.scaling.order_topics["k"], "broker-0:4");
    assert!(permission(&next, "demo-broker-2-0"), "closed too early");
}

/// A ready pod that does not answer the operator may still serve clients, so the operator does not
/// remove the pod's group on its own.
#[test]
fn a_group_without_its_master_is_removed_only_if_the_user_declares_it_lost() {
    let two = |scale_in: Value| groups(2, json!({"scaleIn": scale_in}));
    let given_up = two(json!({"lostBrokerGroups": ["broker-2"]}));
    let all: [&[&str]; 3] = [&["a:4"], &["a:4"], &["a:4"]];
    let mut seen = observed(&groups(3, json!({})), &all);
    assert_eq!(
        removal(&plan(&given_up, &seen)),
        (ScaleInStep::Draining, 3),
        "its master answers"
    );
    let name = "demo-broker-2-0";
    let mut pods = seen.pods.iter_mut();
    let master = pods.find(|pod| pod.name == name).unwrap();
    master.server = None;
    let hangs = plan(&given_up, &seen);
    assert_eq!(removal(&hangs), (ScaleInStep::MovingTopics, 3));
    assert_eq!(hangs.scaling.scale_in.unwrap().remedy, None);

    seen.pods.retain(|pod| pod.name != name);
    let waits = plan(&two(json!({})), &seen);
    assert_eq!(removal(&waits), (ScaleInStep::MovingTopics, 3));
    let remedy = waits.scaling.scale_in.unwrap().remedy.unwrap();
    assert!(remedy.contains("lostBrokerGroups"), "{remedy}");
    assert!(!is_removed_after(0, &given_up, &mut seen));
    assert!(!is_removed_after(
        MIN_ABSENCE_SECONDS - 1,
        &given_up,
        &mut seen
    ));
    // First, the group's StatefulSet is changed to retain the volumes.
    let closes = reconcile_after(1, &given_up, &mut seen);
    assert_eq!(removal(&closes), (ScaleInStep::Removing, 3));
    assert!(closes.cluster.broker.closed.contains_key(&2));
    let removes = reconcile_after(0, &given_up, &mut seen);
    assert_eq!(removal(&removes), (ScaleInStep::Removing, 2));
    // The brokers are told about the lost broker group only when it is removed. Until then, gRPC
    // message groups that are assigned to the lost group keep waiting for it.
    let told = |plan: &ReconcilePlan| {
        crate::build::broker_dynamic(&plan.cluster, "demo-broker-0-0").remove("lostBrokerGroups")
    };
    assert_eq!(told(&closes), None);
    assert_eq!(told(&removes).as_deref(), Some("broker-2"));
}

/// Advances the clock, plans, and applies the StatefulSets.
fn reconcile_after(
    seconds: i64,
    cluster: &ValidatedClusterSpec,
    seen: &mut ObservedCluster,
) -> ReconcilePlan {
    seen.now += SignedDuration::from_secs(seconds);
    for set in &mut seen.stateful_sets {
        set.metadata.uid.get_or_insert_with(|| "first".to_owned());
    }
    let next = plan(cluster, seen);
    seen.stateful_sets.clone_from(&next.objects.stateful_sets);
    seen.records.clone_from(&next.objects.records);
    next
}

fn is_removed_after(
    seconds: i64,
    cluster: &ValidatedClusterSpec,
    seen: &mut ObservedCluster,
) -> bool {
    removal(&reconcile_after(seconds, cluster, seen)).0 == ScaleInStep::Removing
}

fn with_lost_entry(count: i32) -> ValidatedClusterSpec {
    groups(
        count,
        json!({"scaleIn": {"lostBrokerGroups": ["broker-1"]}}),
    )
}

#[test]
fn a_lost_group_entry_that_predates_the_loss_is_ignored() {
    let healthy = observed(&groups(2, json!({})), &[&[], &[]]);
    let not_created_yet = observed(&groups(1, json!({})), &[&[]]);
    for mut seen in [healthy, not_created_yet] {
        reconcile_after(0, &with_lost_entry(2), &mut seen);
        // Simulate that the new group has opened in the meantime.
        seen.records.get_mut("demo-broker-1").unwrap().close_reason = None;
        seen.pods.retain(|pod| pod.name != "demo-broker-1-0");
        let smaller = with_lost_entry(1);
        for seconds in [0, 10 * MIN_ABSENCE_SECONDS] {
            assert!(!is_removed_after(seconds, &smaller, &mut seen));
        }
        let remedy = plan(&smaller, &seen)
            .scaling
            .scale_in
            .unwrap()
            .remedy
            .unwrap();
        assert!(remedy.contains("add it again"), "{remedy}");
        assert!(!is_removed_after(0, &groups(1, json!({})), &mut seen));
        assert!(is_removed_after(0, &smaller, &mut seen));
    }
}

#[test]
fn a_group_is_lost_only_after_an_uninterrupted_absence_of_its_master() {
    let smaller = groups(1, json!({}));
    let given_up = with_lost_entry(1);
    let mut absent = observed(&groups(2, json!({})), &[&[], &[]]);
    let master = absent.pods.pop().unwrap();
    reconcile_after(0, &smaller, &mut absent);

    let mut returned = absent.clone();
    returned.pods.push(master);
    reconcile_after(1, &smaller, &mut returned);
    returned.pods.pop();
    let mut woken = absent.clone();
    reconcile_after(
        1,
        &ValidatedClusterSpec {
            hibernated: true,
            ..smaller
        },
        &mut woken,
    );
    let unpaused = ValidatedClusterSpec {
        generation: Some(99),
        ..given_up.clone()
    };
    assert!(!is_removed_after(
        MIN_ABSENCE_SECONDS,
        &unpaused,
        &mut absent.clone()
    ));
    let mut restored = absent.clone();
    for set in &mut restored.stateful_sets {
        set.metadata.uid = Some("second".to_owned());
    }
    for mut seen in [returned, woken, restored] {
        assert!(!is_removed_after(MIN_ABSENCE_SECONDS, &given_up, &mut seen));
    }
    assert!(is_removed_after(
        MIN_ABSENCE_SECONDS,
        &given_up,
        &mut absent
    ));
}
