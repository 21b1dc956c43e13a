use protocol::health::ExhaustedQuota;

use super::*;
use crate::observation::{BrokerState, ConsumerGroupObservation, NameServerObservation};

/// Returns a healthy cluster: two name servers, and the group `a` with a synchronous master `m` and
/// a slave `s`.
fn healthy() -> ClusterObservation {
    let name_server = |name: &str| NameServerObservation {
        name: name.to_owned(),
        missing_broker_groups: ProbeResult::Ok(Vec::new()),
        repaired_file: None,
    };
    let broker = |name: &str, is_master, count| BrokerObservation {
        name: name.to_owned(),
        is_registered_as_master: is_master,
        state: ProbeResult::Ok(BrokerState {
            report: Some(BrokerHealthReport {
                is_master,
                replicas: replicas(count, count, 2 * usize::from(is_master)),
                known_name_servers: 2,
                registered_name_servers: 2,
                ..BrokerHealthReport::default()
            }),
            is_raft_member: false,
            disk_ratio: Some(0.8),
        }),
        backup_error: None,
    };

    ClusterObservation {
        name_servers: vec![name_server("n0"), name_server("n1")],
        broker_groups: vec![BrokerGroupObservation {
            name: "a".to_owned(),
            brokers: vec![broker("m", true, 2), broker("s", false, 1)],
        }],
        consumer_groups: vec![ConsumerGroupObservation {
            name: "billing".to_owned(),
            lag: 7,
            ..ConsumerGroupObservation::default()
        }],
    }
}

fn replicas(expected: usize, required: usize, in_sync: usize) -> ReplicaCounts {
    ReplicaCounts {
        expected,
        required,
        in_sync,
    }
}

fn brokers(cluster: &mut ClusterObservation) -> &mut Vec<BrokerObservation> {
    &mut cluster.broker_groups[0].brokers
}

fn state(cluster: &mut ClusterObservation, index: usize) -> &mut BrokerState {
    match &mut brokers(cluster)[index].state {
        ProbeResult::Ok(state) => state,
        other => panic!("{other:?}"),
    }
}

fn first(cluster: &mut ClusterObservation) -> &mut BrokerHealthReport {
    state(cluster, 0).report.as_mut().unwrap()
}

fn fail_sends(cluster: &mut ClusterObservation) {
    first(cluster).recent_send_failures = [("SYSTEM_BUSY".to_owned(), 3)].into();
}

/// A test case. It consists of a change to the healthy cluster, the numbers of online and expected
/// brokers after the change, and the messages that the assessment should report.
type Case = (
    fn(&mut ClusterObservation),
    (usize, usize),
    &'static [&'static str],
);

const CASES: &[Case] = &[
    (|_| {}, (2, 2), &[]),
    (
        |c| (c.name_servers, c.broker_groups) = Default::default(),
        (0, 0),
        &["No name server answers."],
    ),
    (
        |c| {
            c.name_servers[1].missing_broker_groups = ProbeResult::Unresponsive;
            first(c).registered_name_servers = 1;
        },
        (2, 2),
        &["The name server n1 does not respond."],
    ),
    (
        |c| first(c).registered_name_servers = 1,
        (2, 2),
        &["The broker m of a is registered with 1 of its 2 name servers."],
    ),
    (
        |c| c.broker_groups.clear(),
        (0, 0),
        &["No broker is registered."],
    ),
    // One name server reports the groups `a` and `b` as missing. Only `b` counts, because another
    // name server still lists `a`.
    (
        |c| c.name_servers[0].missing_broker_groups = ProbeResult::Ok(vec!["a".into(), "b".into()]),
        (2, 3),
        &["No broker of b is registered any more."],
    ),
    (
        |c| drop(brokers(c).remove(0)),
        (1, 2),
        &["a has no master that responds."],
    ),
    (
        |c| brokers(c)[0].state = ProbeResult::Unresponsive,
        (1, 2),
        &[
            "a has no master that responds.",
            "The broker m of a is registered, but does not respond.",
        ],
    ),
    (|c| brokers(c)[0].state = ProbeResult::Pending, (1, 2), &[]),
    (
        |c| brokers(c)[0].state = ProbeResult::Refused("no permission".into()),
        (2, 2),
        &["The broker m of a refuses to report its state: no permission."],
    ),
    (|c| state(c, 0).report = None, (2, 2), &[]),
    (
        |c| {
            brokers(c).pop();
            first(c).replicas.in_sync = 1;
            fail_sends(c);
        },
        (1, 2),
        &["a has no slave in sync."],
    ),
    (
        |c| first(c).replicas = replicas(3, 3, 2),
        (2, 3),
        &["a needs 3 replicas in sync and has 2."],
    ),
    (
        |c| first(c).replicas = ReplicaCounts::of_raft(3, 2),
        (2, 3),
        &["a should have 3 replicas in sync and has 2."],
    ),
    // An asynchronous slave is registered, but has never connected.
    (
        |c| first(c).replicas = replicas(1, 1, 1),
        (2, 2),
        &["a should have 2 replicas in sync and has 1."],
    ),
    // The former leader is still registered as master.
    (
        |c| {
            brokers(c).pop();
            state(c, 0).is_raft_member = true;
            (first(c).is_master, first(c).replicas) = (false, ReplicaCounts::of_raft(3, 0));
        },
        (1, 3),
        &["a has no majority: it needs 2 of its 3 brokers and has 1."],
    ),
    (
        |c| {
            brokers(c).remove(0);
            (first(c).elects_master, first(c).lacks_controller) = (true, true);
            first(c).election_problem = Some("no controller".into());
            first(c).replicas.expected = 2;
        },
        (1, 2),
        &[
            "a has no master: no controller.",
            "a does not reach its controller.",
        ],
    ),
    (
        |c| {
            state(c, 1).disk_ratio = Some(0.81);
            state(c, 0).disk_ratio = Some(0.95);
            first(c).not_writable_reason = Some("the disk is full".into());
        },
        (2, 2),
        &[
            "The broker m of a stores no messages: the disk is full.",
            "The disk of the broker s of a is 81 % full.",
        ],
    ),
    (
        |c| first(c).latest_loss = Some("250 bytes in /log/0 are lost".into()),
        (2, 2),
        &["The broker m of a has given up corrupted messages: 250 bytes in /log/0 are lost."],
    ),
    (
        |c| {
            c.name_servers[0].name = "n".into();
            c.name_servers[0].repaired_file = Some("/controller/log".into());
            first(c).latest_repaired_file = Some("/config/topics.json".into());
        },
        (2, 2),
        &[
            "The name server n has replaced the corrupted file /controller/log.",
            "The broker m of a has repaired corrupted data in /config/topics.json.",
        ],
    ),
    // A corrupted log does not hide failed sends.
    (
        |c| {
            first(c).file_awaiting_repair = Some("/log/0".into());
            fail_sends(c);
        },
        (2, 2),
        &[
            "The broker m of a is waiting to repair the corrupted file /log/0.",
            "a has answered sends with SYSTEM_BUSY in the last half minute.",
        ],
    ),
    (
        fail_sends,
        (2, 2),
        &["a has answered sends with SYSTEM_BUSY in the last half minute."],
    ),
    (
        |c| {
            fail_sends(c);
            first(c).exhausted_quotas = vec![ExhaustedQuota {
                scope: "topic".into(),
                name: "orders".into(),
                quota: "messagesIn".into(),
                limit: 5,
            }];
        },
        (2, 2),
        &["The topic orders is at its quota of 5 messagesIn on a."],
    ),
    (
        |c| brokers(c)[1].backup_error = Some("no bucket".into()),
        (2, 2),
        &["The broker s of a is not backed up: no bucket."],
    ),
    (
        |c| {
            c.consumer_groups[0].is_falling_behind = true;
            c.consumer_groups[0].is_failing = true;
        },
        (2, 2),
        &[
            "The consumer group billing is slower than its producers: its lag is 7 and grows.",
            "The consumer group billing fails to consume messages.",
        ],
    ),
];

#[test]
fn each_cluster_state_yields_its_findings_and_every_reason_is_covered() {
    let mut unseen = Reason::ALL.to_vec();
    for (index, (change, brokers, messages)) in CASES.iter().enumerate() {
        let mut cluster = healthy();
        change(&mut cluster);
        let health = assess(&cluster);
        let found = Vec::from_iter(health.findings.iter().map(|f| f.message.as_str()));
        assert_eq!(found, *messages, "case {index}");
        let ServerCounts { expected, online } = health.brokers;
        assert_eq!((online, expected), *brokers, "case {index}");
        let severities = health.findings.iter().map(|f| f.description.severity);
        assert_eq!(health.severity, severities.max(), "case {index}");
        unseen.retain(|reason| health.findings.iter().all(|f| f.reason != *reason));
    }
    assert_eq!(unseen, []);
}

#[test]
fn a_cluster_is_not_called_healthy_or_empty_while_responses_are_pending() {
    let mut cluster = healthy();
    assert!(assess(&cluster).is_complete);
    cluster.broker_groups.clear();
    cluster.name_servers[0].missing_broker_groups = ProbeResult::Pending;
    let health = assess(&cluster);
    assert_eq!((health.is_complete, health.severity), (false, None));
}

#[test]
fn a_past_loss_is_a_warning_and_a_pending_repair_is_critical() {
    let mut cluster = healthy();
    first(&mut cluster).latest_loss = Some("250 bytes in /log/0 are lost".into());
    assert_eq!(assess(&cluster).severity, Some(Severity::Warning));

    first(&mut cluster).file_awaiting_repair = Some("/log/0".into());
    assert_eq!(assess(&cluster).severity, Some(Severity::Critical));
}
