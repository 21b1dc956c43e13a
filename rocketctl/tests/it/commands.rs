//! Commands for topics, messages, consumer groups and dead letters, against two masters.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use harness::eventually_blocking;
use serde_json::{Value, json};

use super::{LocalClusterFixture, text};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

struct TwoMasters(LocalClusterFixture);

impl TwoMasters {
    fn start() -> Self {
        let fixture = LocalClusterFixture::new();
        let file = fixture.file("{mode: multi-master, nameServer: {replicas: 1}}");
        fixture.up(&file, &[]);
        let cluster = Self(fixture);
        cluster.create_topic("orders");
        cluster
    }

    fn ok(&self, line: &str) -> String {
        self.0.ok(&words(line))
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).unwrap()
    }

    fn create_topic(&self, topic: &str) {
        self.ok(&format!("topic create {topic} -q 2"));
        self.wait_for_route(topic);
    }

    fn wait_for_route(&self, topic: &str) {
        eventually_blocking("the route of both brokers", || {
            let route = text(&self.0.run(&["topic", "route", topic]).stdout);
            route.lines().count() == 3
        });
    }
}

fn sum(rows: &Value, field: &str) -> i64 {
    rows.as_array()
        .unwrap()
        .iter()
        .map(|row| row[field].as_i64().unwrap())
        .sum()
}

#[test]
fn an_ordered_topic_gets_its_order_conf() {
    let c = TwoMasters::start();
    let brokers = c.json("cluster list");
    let field = |index: usize, name| brokers[index][name].as_str().unwrap();
    let expect = |first, second| {
        let a = field(0, "brokerName");
        let b = field(1, "brokerName");
        let found = c.ok("mqadmin updateOrderConf -t fifo -m get");
        assert!(
            found.contains(&format!("[{a}:{first};{b}:{second}]")),
            "{found}"
        );
    };

    c.ok("topic create fifo --order -q 3");
    expect(3, 3);
    c.ok(&format!(
        "topic create fifo --order -q 5 -b {}",
        field(1, "address")
    ));
    expect(3, 5);
    c.ok("mqadmin updateOrderConf -t fifo -m put -v down:3");
    c.ok("topic create fifo --order -q 3 --yes");
    assert!(
        c.ok("mqadmin updateOrderConf -t fifo -m get")
            .contains(":3;down:3")
    );
    c.0.fails(1, &words("mqadmin updateOrderConf -t orders -m get"));
}

#[test]
fn messages_are_delayed_or_kept_in_one_queue() {
    let c = TwoMasters::start();
    assert!(
        c.0.fails(2, &words("send -t orders -m x --delay 90"))
            .contains("90s")
    );
    c.ok("send -t orders -m late --delay 2h");
    c.ok("send -t orders -m level --delay 1");
    c.ok("send -t orders -m timer --delay 1s");
    eventually_blocking("only the short delays", || {
        c.0.bodies("orders") == ["level", "timer"]
    });

    let queues: BTreeSet<String> = (0..8)
        .map(|_| c.json("send -t orders -m x --message-group order-17"))
        .map(|sent| format!("{} {}", sent["brokerName"], sent["queueId"]))
        .collect();
    assert_eq!(queues.len(), 1, "{queues:?}");
    let stored = c.ok("consume -t orders --from-first -o json");
    assert_eq!(stored.matches(r#""__SHARDINGKEY":"order-17""#).count(), 8);

    // `rocketctl` must send each message group to the same queue as gRPC clients do. The hash
    // function of remoting clients would select other queues.
    c.ok("mqadmin updateTopic -c demo -t placed -r 4 -w 4 -a +order.placement=cluster");
    c.wait_for_route("placed");
    for (key, broker, queue) in [("group-1", "broker-1", 3), ("order-1", "broker-0", 3)] {
        let sent = c.json(&format!("send -t placed -m x --message-group {key}"));
        assert_eq!(
            (&sent["brokerName"], &sent["queueId"]),
            (&json!(broker), &json!(queue))
        );
    }

    for body in ["a", "b", "c"] {
        c.ok(&format!(
            "send -t orders -m {body} --tag paid --message-group order-17"
        ));
    }
    let search = "mqadmin queryMsgByKey -t orders -k paid -p T -m 2";
    let first = c.ok(search);
    let last_key = first.split_whitespace().last().unwrap();
    let second = c.ok(&format!("{search} -l {last_key}"));
    assert_eq!(
        [first.lines().count(), second.lines().count()],
        [3, 2],
        "{first}{second}"
    );
}

#[test]
fn a_message_group_does_not_move_to_another_broker() {
    let c = TwoMasters::start();
    c.ok("topic create orders -q 2 --order");
    let mut producer =
        c.0.command(&words("send -t orders --message-group order-17"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
    let mut input = producer.stdin.take().unwrap();
    let mut output = BufReader::new(producer.stdout.take().unwrap()).lines();

    writeln!(input, "first").unwrap();
    let sent = output.next().unwrap().unwrap();
    let brokers = c.json("cluster list");
    let owner = brokers
        .as_array()
        .unwrap()
        .iter()
        .find(|broker| sent.contains(broker["brokerName"].as_str().unwrap()))
        .unwrap();
    c.ok(&format!(
        "broker config brokerPermission=4 -b {}",
        owner["address"].as_str().unwrap()
    ));
    writeln!(input, "second").unwrap();
    drop(input);

    assert!(!producer.wait().unwrap().success());
    assert_eq!(c.0.bodies("orders"), ["first"]);
}

#[test]
fn a_group_is_listed_diagnosed_and_reset() {
    let c = TwoMasters::start();
    c.ok("send -t orders -m x -c 10");
    c.ok("consume -t orders -g billing --from-first");
    let lag = || sum(&c.json("consumer list"), "lag");

    // If server-side resets are disabled, `rocketctl` resets an offline group by committing the new
    // offsets itself.
    for on_server in [false, true] {
        c.ok(&format!(
            "broker config useServerSideResetOffset={on_server}"
        ));
        let preview = c.json("consumer reset billing -t orders --to earliest");
        assert_eq!((sum(&preview, "repeated"), lag()), (10, 0));
        c.ok("consumer reset billing -t orders --to -1h --execute");
        assert_eq!(
            sum(&c.json("consumer describe billing")["queues"], "lag"),
            10
        );
        assert_eq!(lag(), 10);
        let done = c.json("consumer reset billing -t orders --to latest --execute --yes");
        assert_eq!((sum(&done, "skipped"), lag()), (10, 0));
    }

    let shown = c.ok("consumer describe billing");
    assert!(shown.contains("Problem: No member is connected"), "{shown}");
    c.0.fails(1, &words("consumer describe nobody"));
    c.0.fails(1, &words("consumer reset nobody -t orders --to latest"));
}

#[test]
fn dead_letters_are_listed_and_resent() {
    let c = TwoMasters::start();
    c.0.fails(1, &words("dead-letter list billing"));
    c.ok("consume -t orders -g billing --from-first");
    assert_eq!(c.json("dead-letter list billing"), json!([]));
    c.create_topic("%DLQ%billing");
    c.create_topic("%RETRY%billing");
    let first = c.json("send -t %DLQ%billing -m first -p RETRY_TOPIC=orders");

    c.ok("send -t %DLQ%billing -m second -p RETRY_TOPIC=orders");
    eventually_blocking("both, the newest first", || {
        c.json("dead-letter list billing")[1]["id"] == first["msgId"]
    });
    let id = first["msgId"].as_str().unwrap();
    let found = c.json("consumer describe billing");
    assert_eq!(found["deadLetters"]["count"], 2, "{found}");

    c.0.fails(
        1,
        &words(&format!("dead-letter resend billing {id} unknown")),
    );
    c.ok(&format!("dead-letter resend billing {id}"));
    c.ok("dead-letter resend billing --all --to-topic");
    eventually_blocking("the copies", || {
        c.0.bodies("%RETRY%billing") == ["first"] && c.0.bodies("orders") == ["first", "second"]
    });
}

#[test]
fn completion_knows_commands_and_options() {
    for shell in ["bash", "zsh", "fish"] {
        let script = LocalClusterFixture::new().ok(&["completion", shell]);
        assert!(script.contains("dead-letter") && script.contains("message-group"));
    }
}

#[test]
fn quotas_are_set_changed_and_deleted_on_all_masters() {
    let c = TwoMasters::start();
    c.ok("mqadmin createUser -c demo -u billing -p secret");
    let on_both = |expected: Value| {
        let rows = c.json("quota list");
        let quotas = rows.as_array().unwrap().iter().map(|row| &row["quota"]);
        assert_eq!(quotas.collect::<Vec<_>>(), [&expected; 2]);
    };

    for owner in ["topic orders", "user billing"] {
        c.ok(&format!("quota set {owner} --bytes-in 9 --connections 2"));
        c.ok(&format!("quota set {owner} --messages-out 5 --bytes-in 0"));
        c.ok("topic create orders -q 4");
        on_both(json!({"messagesOutPerSecond": 5, "connections": 2}));
        c.ok(&format!("quota delete {owner}"));
        assert_eq!(c.json("quota list"), json!([]));
    }

    let unknown =
        c.0.fails(1, &words("quota set user nobody --connections 1"));
    assert!(unknown.contains("there is no user nobody"), "{unknown}");
    c.0.fails(2, &words("quota set topic orders"));
}

#[test]
fn lite_topics_come_from_objects_and_mqadmin_shows_them() {
    const OBJECTS: &str =
        "{apiVersion: rocketcluster.io/v1beta1, kind: RocketTopic, metadata: {name: chat},
  spec: {clusterRef: {name: demo}, queues: 2, messageType: Lite, liteTopicExpiration: 1h}}
---
{apiVersion: rocketcluster.io/v1beta1, kind: RocketConsumerGroup, metadata: {name: agents},
  spec: {clusterRef: {name: demo}, lite: {topic: chat, wildcard: true}}}";
    let fixture = LocalClusterFixture::new();
    let file = fixture.file_with("{mode: multi-master, nameServer: {replicas: 1}}", OBJECTS);
    fixture.up(&file, &[]);
    let cluster = TwoMasters(fixture);
    let shows = |command: &str, text: &str| {
        eventually_blocking(text, || {
            let said = cluster.0.run(&words(command)).stdout;
            let said = Vec::from_iter(self::text(&said).split_whitespace()).join(" ");
            said.contains(text).then_some(()).ok_or(said)
        });
    };
    shows(
        "mqadmin getParentTopicInfo -p chat",
        "broker-0 60 0 0 [agents] broker-1 60 0 0 [agents]",
    );

    // The names of these lite topics hash to the first and to the last of the four queues.
    for (name, count, broker) in [("s2", 2, "broker-0"), ("s1", 3, "broker-1")] {
        let info = format!("mqadmin getLiteTopicInfo -p chat -l {name}");
        eventually_blocking("one owner", || {
            let rows = cluster.json(&info);
            let is_owner = |row: &&Value| row["shardingToBroker"] == true;
            let owners = rows.as_object().unwrap().values().filter(is_owner);
            owners.count() == 1 && rows[broker]["shardingToBroker"] == true
        });
        cluster.ok(&format!(
            "send -t chat --lite-topic {name} -m hello -c {count}"
        ));
        shows(&info, &format!("{broker} 0 {count} "));
    }

    let group = "mqadmin getLiteGroupInfo -p chat -g agents";
    shows(group, "Total Lag Count: 5");
    shows(group, "UnconsumedTimestamp 1 s1 3 ");
    shows(
        &format!("{group} -l s1"),
        "broker-0 - - - - broker-1 3 0 3 -",
    );
    shows(
        "mqadmin getLiteClientInfo -p chat -g agents -c nobody",
        "broker-1 N/A N/A N/A",
    );
    shows(
        "mqadmin getBrokerLiteInfo -c demo -d",
        r#"Group Meta: {"chat":["agents"]}"#,
    );
    shows(
        "mqadmin triggerLiteDispatch -p chat -g agents",
        "broker-1 dispatched",
    );

    assert_eq!(sum(&cluster.json("consumer list"), "lag"), 5);
    shows("consumer describe agents", "lite topics of chat: 5,");
    shows("consumer describe agents", "LITE TOPIC LAG s1 3 s2 2");
}
