//! Tests a broker group whose master is down. Until that master is back, the slave sends due
//! messages to the master of another group.

use std::sync::Arc;
use std::time::Duration;

use broker::{Broker, BrokerConfig, BrokerSettings};
use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use config::broker::BrokerRole;
use harness::{
    AdjustableClock, RecordingClient, apply, eventually, name_server_config, pull_request, request,
    send_request, simulated_test, small_config,
};
use namesrv::{NameServer, NamesrvConfig};
use protocol::message::MessageRecordView;
use protocol::{RemotingCommand, request_code as code, response_code};
use store::Clock;

use crate::admin::support::producer;
use crate::ha::support::{level, same_log};

const HOUR_MS: i64 = 3_600_000;
const COMMIT: &str = "8";
const ROLLBACK: &str = "12";

/// Two broker groups that share one name server and one clock. Group "a" has a slave, and group "b"
/// has none.
struct ActingMasterCluster {
    names: NameServer,
    clock: Arc<AdjustableClock>,
    dir: tempfile::TempDir,
}

impl ActingMasterCluster {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let names = NameServer::start(NamesrvConfig {
            support_acting_master: true,
            notify_min_broker_id_changed: true,
            ..name_server_config(dir.path())
        });
        Self {
            names: names.await.unwrap(),
            clock: Arc::default(),
            dir,
        }
    }

    async fn start(
        &self,
        name: &str,
        id: i64,
        change: impl FnOnce(&mut BrokerConfig),
    ) -> Arc<Broker> {
        let directory = self.dir.path().join(format!("{name}-{id}"));
        let mut config = BrokerConfig {
            broker_name: name.to_owned(),
            broker_id: id,
            broker_role: match id {
                0 => BrokerRole::AsyncMaster,
                _ => BrokerRole::Slave,
            },
            namesrv_addr: self.names.address().to_string(),
            enable_slave_acting_master: true,
            enable_remote_escape: true,
            broker_heartbeat_interval: 100,
            broker_not_active_timeout_millis: 1_000,
            slave_sync_interval_ms: 20,
            transaction_time_out: HOUR_MS,
            ..small_config(&directory)
        };
        change(&mut config);

        let clock = Arc::clone(&self.clock) as Arc<dyn Clock>;
        let broker = Broker::start_with_clock(BrokerSettings::new(config).unwrap(), clock);
        let broker = broker.await.unwrap();
        if id == 0 {
            eventually("the master serves", async || broker.state.node.is_master()).await;
            client(&broker).create_topic("T", 1).await;
        }
        broker
    }

    /// Waits until the slave has the log and all metadata of its master.
    async fn copied(&self, master: &Broker, slave: &Broker) {
        eventually("the slave has the log", async || level(master, slave)).await;
        let copied = slave.state.metadata_sync.last_sync_ms();
        eventually("the slave has the tables", async || {
            slave.state.metadata_sync.last_sync_ms() > copied
                && slave.state.metadata_sync.is_master_reachable()
        })
        .await;
        eventually("the slave has the rest", async || level(master, slave)).await;
    }
}

fn client(broker: &Broker) -> RecordingClient {
    RecordingClient::new(broker.state.node.listen_address())
}

/// The bodies of all messages in "T", sorted.
async fn bodies(brokers: &[&Broker]) -> Vec<String> {
    let mut all = Vec::new();
    for broker in brokers {
        let store = &broker.state.store;
        for (position, ..) in store.query_consume_queue("T", 0, 0, 1_000).unwrap() {
            // A record is added to its consume queue shortly before it becomes readable in the log,
            // so wait for it.
            let record = async || store.record_at(position.unsigned_abs()).unwrap();
            let bytes = eventually("the record is visible", record).await;
            let record = MessageRecordView::parse(&bytes).unwrap();
            all.push(String::from_utf8(record.body.to_vec()).unwrap());
        }
    }
    all.sort();
    all
}

async fn send(client: &RecordingClient, properties: &str, body: &str) -> RemotingCommand {
    let response = client
        .send(send_request("T", 0, 1, properties, body.as_bytes()))
        .await;
    assert_eq!(
        response.code,
        response_code::SUCCESS,
        "{:?}",
        response.remark
    );
    response
}

/// Sends a half message that is stamped with the current time. An old timestamp would not do,
/// because the broker abandons half messages that are older than `fileReservedTime`.
async fn prepare(
    cluster: &ActingMasterCluster,
    client: &RecordingClient,
    body: &str,
) -> RemotingCommand {
    let properties = format!("UNIQ_KEY\u{1}U{body}\u{2}TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}");
    let half = send_request("T", 0, 1, &properties, body.as_bytes())
        .with_ext("f", "4")
        .with_ext("g", cluster.clock.now_ms().to_string());
    let response = client.send(half).await;
    assert_eq!(
        response.code,
        response_code::SUCCESS,
        "{:?}",
        response.remark
    );
    let position = i64::from_str_radix(&response.ext("msgId").unwrap()[16..], 16).unwrap();
    end(response.ext("queueOffset").unwrap(), &position.to_string())
}

/// Builds an END_TRANSACTION request that does not yet say whether to commit or roll back.
fn end(queue_offset: &str, position: &str) -> RemotingCommand {
    let fields = [
        ("producerGroup", "P"),
        ("tranStateTableOffset", queue_offset),
        ("commitLogOffset", position),
        ("fromTransactionCheck", "false"),
        ("msgId", "U"),
        ("transactionId", ""),
    ];
    request(code::END_TRANSACTION, &fields)
}

async fn decide(client: &RecordingClient, end: &RemotingCommand, decision: &str) {
    let end = end.clone().with_ext("commitOrRollback", decision);
    let response = client.send(end).await;
    assert_eq!(
        response.code,
        response_code::SUCCESS,
        "{:?}",
        response.remark
    );
}

#[apply(simulated_test!)]
async fn messages_due_without_a_master_are_delivered_once_through_another_group() {
    let cluster = ActingMasterCluster::new().await;
    let master = cluster.start("a", 0, |_| {}).await;
    let slave = cluster.start("a", 1, |_| {}).await;
    let ask_at_once = |config: &mut BrokerConfig| {
        config.transaction_time_out = 0;
        config.transaction_check_interval = 50;
        config.transaction_check_max = i32::MAX;
    };
    let other = cluster.start("b", 0, ask_at_once).await;
    let to_master = client(&master);
    for n in 0..3 {
        // Send four messages. They are due after 1 min, 2 h, 1 min and 5 h, in this order.
        send(&to_master, "DELAY\u{1}5\u{2}", &format!("level {n}")).await;
        send(&to_master, "DELAY\u{1}18\u{2}", &format!("late level {n}")).await;
        for (at, body) in [(60_000, "timer"), (5 * HOUR_MS, "late timer")] {
            let at = cluster.clock.now_ms() + at;
            let properties = format!("TIMER_DELIVER_MS\u{1}{at}\u{2}");
            send(&to_master, &properties, &format!("{body} {n}")).await;
        }
    }
    let committed = prepare(&cluster, &to_master, "committed").await;
    let rolled_back = prepare(&cluster, &to_master, "rolled back").await;
    let open = prepare(&cluster, &to_master, "open").await;
    decide(&to_master, &committed, COMMIT).await;
    decide(&to_master, &rolled_back, ROLLBACK).await;
    cluster.copied(&master, &slave).await;
    assert!(!slave.state.acting_master.is_acting());

    master.shutdown().await;
    eventually("the slave acts", async || {
        slave.state.acting_master.is_acting()
    })
    .await;
    let log = slave.state.store.written_offset();
    let to_other = client(&other);
    to_other.heartbeat(&producer("p", "P")).await;
    to_other.until_asked(code::CHECK_TRANSACTION_STATE, 1).await;
    let request = &to_other.asked(code::CHECK_TRANSACTION_STATE)[0];
    assert_eq!(
        MessageRecordView::parse(&request.body).unwrap().body,
        b"open"
    );
    let field = |name| request.ext(name).unwrap();
    let copy = end(field("tranStateTableOffset"), field("commitLogOffset"));
    decide(&to_other, &copy, COMMIT).await;
    cluster.clock.set_forward(Duration::from_secs(70));
    let sent = [
        "level 0", "level 1", "level 2", "open", "timer 0", "timer 1", "timer 2",
    ];
    eventually("the messages that are due", async || {
        other.state.store.max_offset("T", 0) >= 7
    })
    .await;
    assert_eq!(bodies(&[&other]).await, sent);
    assert_eq!(
        slave.state.store.written_offset(),
        log,
        "a slave never writes"
    );

    // Consumers read the rest of the queue from the slave.
    let read = client(&slave)
        .send(pull_request("G", "T", 0, 0, "*", 0))
        .await;
    assert_eq!(read.code, response_code::SUCCESS, "{:?}", read.remark);
    assert_eq!(
        MessageRecordView::parse(&read.body).unwrap().body,
        b"committed"
    );

    let master = cluster.start("a", 0, |_| {}).await;
    assert!(!slave.state.acting_master.is_acting());
    // The producer's own commit arrives late, after the transaction has already been committed. It
    // must not deliver the message a second time.
    decide(&client(&master), &open, COMMIT).await;
    cluster.clock.set_forward(Duration::from_hours(6));
    eventually("the late messages", async || {
        master.state.store.max_offset("T", 0) >= 7
    })
    .await;
    let mut late = vec!["committed".to_owned()];
    for kind in ["late level", "late timer"] {
        late.extend((0..3).map(|n| format!("{kind} {n}")));
    }
    assert_eq!(bodies(&[&master]).await, late);
    assert_eq!(bodies(&[&other]).await, sent);
    cluster.copied(&master, &slave).await;
    same_log(&master, &slave);
    for broker in [slave, master, other] {
        broker.shutdown().await;
    }
    cluster.names.shutdown().await;
}

#[apply(simulated_test!)]
async fn without_remote_escape_messages_wait_for_the_master() {
    let cluster = ActingMasterCluster::new().await;
    let stays = |config: &mut BrokerConfig| config.enable_remote_escape = false;
    let master = cluster.start("a", 0, stays).await;
    let slave = cluster.start("a", 1, stays).await;
    let other = cluster.start("b", 0, stays).await;
    send(&client(&master), "DELAY\u{1}4\u{2}", "level").await;
    cluster.copied(&master, &slave).await;
    master.shutdown().await;
    eventually("the slave knows of no master", async || {
        slave.state.node.role.current().master.address.is_none()
    })
    .await;
    cluster.clock.set_forward(Duration::from_mins(1));

    let master = cluster.start("a", 0, stays).await;
    eventually("its message", async || {
        master.state.store.max_offset("T", 0) == 1
    })
    .await;
    assert_eq!(other.state.store.max_offset("T", 0), 0);

    for broker in [slave, master, other] {
        broker.shutdown().await;
    }
    cluster.names.shutdown().await;
}

#[apply(simulated_test!)]
async fn an_escaped_transaction_stays_finished_although_an_earlier_one_is_open() {
    let cluster = ActingMasterCluster::new().await;
    let master = cluster.start("a", 0, |_| {}).await;
    let slave = cluster.start("a", 1, |_| {}).await;
    let other = cluster.start("b", 0, |_| {}).await;
    let to_master = client(&master);
    to_master.create_topic("only-here", 1).await;
    let properties = "UNIQ_KEY\u{1}U\u{2}TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}";
    let stays = send_request("only-here", 0, 1, properties, b"stays").with_ext("f", "4");
    assert_eq!(to_master.send(stays).await.code, response_code::SUCCESS);
    let handed_over = prepare(&cluster, &to_master, "handed over").await;
    cluster.copied(&master, &slave).await;
    master.shutdown().await;
    eventually("the other master has it", async || {
        other.state.store.max_offset(TRANS_HALF_TOPIC, 0) == 1
    })
    .await;

    // Start the master twice. At the second start, the master can learn only from its own log that
    // the transaction was handed over to the other group.
    for _ in 0..2 {
        let master = cluster.start("a", 0, |_| {}).await;
        decide(&client(&master), &handed_over, COMMIT).await;
        assert_eq!(master.state.store.max_offset("T", 0), 0);
        cluster.copied(&master, &slave).await;
        master.shutdown().await;
    }
    for broker in [slave, other] {
        broker.shutdown().await;
    }
    cluster.names.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_master_that_was_frozen_takes_the_progress_of_its_slave_before_it_delivers() {
    let cluster = ActingMasterCluster::new().await;
    let master = cluster.start("a", 0, |_| {}).await;
    let asks_once = |config: &mut BrokerConfig| config.slave_sync_interval_ms = 3_600_000;
    let slave = cluster.start("a", 1, asks_once).await;
    let to_master = client(&master);
    send(&to_master, "DELAY\u{1}5\u{2}", "delivered by the slave").await;
    send(&to_master, "DELAY\u{1}5\u{2}", "left").await;
    eventually("the slave has the log and the tables", async || {
        level(&master, &slave) && slave.state.metadata_sync.last_sync_ms() > 0
    })
    .await;

    // Simulate a master that was frozen for a minute: in the meantime, the slave has delivered one
    // message, and the master's lease has expired.
    let state = &slave.state;
    state
        .state_log
        .detach_unless_grown(state.state_log.end_offset(), || {
            state.schedule.apply_logged(&[(5, 1)].into());
        });
    cluster.clock.freeze(Duration::from_secs(70));
    eventually("a delivery", async || {
        master.state.store.max_offset("T", 0) > 0
    })
    .await;
    assert_eq!(bodies(&[&master]).await, ["left"]);
    for broker in [slave, master] {
        broker.shutdown().await;
    }
    cluster.names.shutdown().await;
}
