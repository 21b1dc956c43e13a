//! Tests the quotas of users, topics and groups, over remoting and gRPC. The brokers' monotonic
//! clock is frozen, so the wait that a quota imposes is known exactly, even on a slow machine.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ::grpc::code as grpc_code;
use ::grpc::message::*;
use admin::AdminClient;
use broker::{Broker, BrokerConfig, BrokerSettings};
use futures::future::join_all;
use harness::{
    apply, eventually, free_port, pull_request, send_request, simulated_test, small_config,
    start_broker,
};
use protocol::body::{SubscriptionGroupConfig, TopicConfig, UserInfo};
use protocol::message::{BatchMessage, push_batch_message, records};
use protocol::quota::Quota;
use protocol::quota::QuotaKind::{self, *};
use protocol::response_code::{NO_PERMISSION, POLLING_FULL, POLLING_TIMEOUT, SUCCESS, SYSTEM_BUSY};
use protocol::{RemotingCommand, request_code};
use store::{Clock, SystemClock};
use tokio::time::Instant;

use crate::accounts::{client, create};
use crate::grpc::{GrpcTestClient, poll};
use crate::ha::support::{config, has_slave, master, points_at, slave};
use crate::pops::pop_request;
use crate::support::{TestClient, metric};
use crate::users::{acl, admin, secured, user};

mod replies_and_recalls;
mod retries;
mod stored_bytes;

const PASSWORD: &str = "secret-1";
const LONG_POLL_MS: u64 = 60_000;

#[derive(Default)]
struct StoppedClock {
    passed_ms: AtomicU64,
}

impl Clock for StoppedClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms()
    }

    fn monotonic(&self) -> Duration {
        Duration::from_hours(24) + Duration::from_millis(self.passed_ms.load(Ordering::SeqCst))
    }
}

/// A broker with the topics `T` and `U`, and the users `noisy` and `quiet`. Both users have all
/// permissions.
struct QuotaFixture {
    broker: Arc<Broker>,
    clock: Arc<StoppedClock>,
    _directory: tempfile::TempDir,
}

impl QuotaFixture {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let settings = BrokerSettings::new(BrokerConfig {
            grpc_server_port: free_port(),
            recall_message_enable: true,
            ..secured(small_config(directory.path()))
        });
        let clock = Arc::<StoppedClock>::default();
        let broker = Broker::start_with_clock(settings.unwrap(), Arc::clone(&clock) as _);
        let broker = broker.await.unwrap();
        eventually("the master serves", async || broker.state.node.is_master()).await;
        populate(&broker).await;
        Self {
            broker,
            clock,
            _directory: directory,
        }
    }

    /// Sets a quota on `name`, which is the topic `T`, the user `noisy` or the group `g`.
    async fn limit(&self, name: &str, limits: &[(QuotaKind, u64)]) {
        let root = admin(&self.broker, "root", "first");
        set_quota(&root, name, limits).await.unwrap();
    }

    fn pass(&self, ms: u64) {
        self.clock.passed_ms.fetch_add(ms, Ordering::SeqCst);
    }

    fn remoting(&self, user: &str) -> TestClient {
        client(&self.broker, user, PASSWORD)
    }

    async fn grpc(&self, user: &str, id: &'static str) -> GrpcTestClient {
        let port = self.broker.state.node.settings.raw_config.grpc_server_port;
        GrpcTestClient::connect(port, id).await.signed_as(user)
    }

    fn metric(&self, suffix: &str, kind: QuotaKind) -> f64 {
        let label = format!("quota=\"{}\"", kind.name());
        let name = format!("rocketmq_quota_{suffix}");
        metric(&self.broker.metrics(), &name, &[&label]).unwrap()
    }

    async fn until_in_use(&self, kind: QuotaKind, count: f64) {
        eventually(kind.name(), async || self.metric("in_use", kind) == count).await;
    }

    fn stored(&self, topic: &str) -> i64 {
        self.broker.state.store.max_offset(topic, 0)
    }
}

async fn populate(broker: &Broker) {
    let (root, at) = admin(broker, "root", "first");
    for topic in ["T", "U"] {
        let topic = TopicConfig::new(topic, 1, 6);
        root.create_topic(&at, &topic).await.unwrap();
    }
    for name in ["noisy", "quiet"] {
        root.create_user(&at, &user(name, PASSWORD)).await.unwrap();
        let all = acl(name, &[("*", "All", "Allow")]);
        root.grant(&at, &all).await.unwrap();
    }
}

pub(crate) async fn set_quota(
    (admin, at): &(AdminClient, String),
    name: &str,
    limits: &[(QuotaKind, u64)],
) -> admin::Result<()> {
    let quota: Quota = limits.iter().copied().collect();
    if name == "g" {
        let mut group = admin
            .subscription_group(at, name)
            .await?
            .unwrap_or_else(|| SubscriptionGroupConfig::new(name));
        let mut after = group.attributes.clone();
        quota.write_attributes(&mut after);
        group.attributes = admin::attribute_patch(&group.attributes, &after);
        return admin.create_subscription_group(at, &group).await;
    }

    let Some(mut topic) = admin.topic_config(at, name).await? else {
        let update = UserInfo {
            quota: Some(quota),
            ..user(name, PASSWORD)
        };
        return admin.update_user(at, &update).await;
    };
    let before = topic.attributes.clone();

    quota.write_attributes(&mut topic.attributes);
    let changes = admin::attribute_changes(&before, &topic.attributes);
    admin.change_topic(at, &topic, changes.as_deref()).await
}

fn send(topic: &str, bytes: usize) -> RemotingCommand {
    send_request(topic, 0, 1, "", &vec![b'x'; bytes])
}

fn batch(topic: &str, messages: usize) -> RemotingCommand {
    let mut body = Vec::new();
    for _ in 0..messages {
        push_batch_message(
            &mut body,
            &BatchMessage {
                flag: 0,
                body: b"x",
                properties: b"",
            },
        )
        .unwrap();
    }
    let mut request = send_request(topic, 0, 1, "", &body);
    request.code = request_code::SEND_BATCH_MESSAGE;
    request
}

fn pull(offset: i64, suspend_ms: u64) -> RemotingCommand {
    pull_request("g", "T", 0, offset, "*", suspend_ms)
}

/// Sends `messages` messages to the topic `T` in one gRPC call, and returns the call's status code.
async fn grpc_send(client: &GrpcTestClient, messages: usize) -> i32 {
    grpc_send_to(client, "T", messages, 1).await
}

async fn grpc_send_to(client: &GrpcTestClient, topic: &str, messages: usize, bytes: usize) -> i32 {
    grpc_send_status(client, topic, messages, bytes).await.code
}

async fn grpc_send_status(
    client: &GrpcTestClient,
    topic: &str,
    messages: usize,
    bytes: usize,
) -> Status {
    let message = Message {
        topic: Some(Resource::named(topic)),
        system_properties: Some(SystemProperties {
            message_id: "01".to_owned(),
            ..SystemProperties::default()
        }),
        body: vec![b'x'; bytes].into(),
        ..Message::default()
    };
    let request = SendMessageRequest {
        messages: vec![message; messages],
    };
    let response: SendMessageResponse = client.call("SendMessage", request).await;
    response.status.unwrap()
}

#[apply(simulated_test!)]
async fn sends_of_both_protocols_share_a_quota_and_wait_before_they_are_refused() {
    for (name, scope) in [("noisy", "user"), ("T", "topic")] {
        let rig = QuotaFixture::start().await;
        rig.limit(name, &[(MessagesIn, 100)]).await;
        let noisy = rig.remoting("noisy");
        let grpc = rig.grpc("noisy", "a").await;
        assert_eq!(noisy.call(batch("T", 120)).await.code, SUCCESS);
        let begun = Instant::now();
        assert_eq!(noisy.call(send("T", 1)).await.code, SUCCESS);
        assert_eq!(grpc_send(&grpc, 1).await, grpc_code::OK);
        assert!(begun.elapsed() >= Duration::from_millis(200 + 210));
        assert_eq!(rig.metric("delay_seconds_total", MessagesIn), 0.41);

        // A batch is admitted as a whole, even if it exceeds the quota. Later sends are throttled
        // to make up for the excess.
        rig.pass(220);
        assert_eq!(grpc_send(&grpc, 500).await, grpc_code::OK);
        let refused = noisy.call(send("T", 1)).await;
        let why = format!("[QUOTA]the {scope} is over its quota of 100 messagesInPerSecond");
        assert_eq!((refused.code, refused.remark), (SYSTEM_BUSY, Some(why)));
        assert_eq!(grpc_send(&grpc, 1).await, grpc_code::TOO_MANY_REQUESTS);
        assert_eq!(rig.metric("refused_requests_total", MessagesIn), 2.0);

        let quiet = rig.remoting("quiet");
        assert_eq!(quiet.call(send("U", 1)).await.code, SUCCESS);
        let other_topic = noisy.call(send("U", 1));
        let other_user = quiet.call(send("T", 1));
        let served = [other_topic.await.code, other_user.await.code].map(|code| code == SUCCESS);
        assert_eq!(served, [scope == "topic", scope == "user"]);

        rig.pass(5_000);
        assert_eq!(noisy.call(send("T", 1)).await.code, SUCCESS);
        assert_eq!(rig.metric("charged_total", MessagesIn), 623.0);
        assert_eq!(rig.stored("T"), 623 + i64::from(scope == "user"));
        rig.broker.shutdown().await;
    }
}

/// The lengths of the bodies in `T`.
async fn body_lengths(rig: &QuotaFixture) -> Vec<usize> {
    let response = rig.remoting("quiet").call(pull(0, 0)).await;
    Vec::from_iter(records(&response.body).map(|record| record.unwrap().body.len()))
}

#[apply(simulated_test!)]
async fn limited_sends_delay_no_other_topic_and_only_the_acknowledged_are_stored() {
    let rig = QuotaFixture::start().await;
    rig.limit("T", &[(MessagesIn, 5)]).await;
    let noisy = rig.remoting("noisy");
    assert_eq!(noisy.call(send("U", 1)).await.code, SUCCESS);
    let begun = Instant::now();
    let timed = async |request| (noisy.call(request).await, begun.elapsed());
    let limited = join_all((1..=30).map(|length| timed(send("T", length))));
    let (limited, (other, waited)) = tokio::join!(biased; limited, timed(send("U", 1)));
    assert_eq!(other.code, SUCCESS);
    assert!(waited < Duration::from_millis(200), "{waited:?}");

    let mut acknowledged = Vec::new();
    for (length, (response, waited)) in (1..).zip(&limited) {
        assert!(
            *waited < Duration::from_millis(2_200),
            "{length}: {waited:?}"
        );
        if response.code == SUCCESS {
            acknowledged.push(length);
        } else {
            assert!(response.remark.as_ref().unwrap().starts_with("[QUOTA]"));
        }
    }
    // The quota admits six sends at once, and four more at intervals of 0.2 s. Those four wait 0.2,
    // 0.4, 0.6 and 0.8 s. The sum of these waits equals the longest allowed wait, so all later
    // sends are refused.
    assert!((9..=10).contains(&acknowledged.len()), "{acknowledged:?}");
    assert_eq!(body_lengths(&rig).await, acknowledged);
    let counts = ["charged_total", "refused_requests_total"].map(|of| rig.metric(of, MessagesIn));
    assert_eq!(
        counts,
        [acknowledged.len(), 30 - acknowledged.len()].map(|n| n as f64)
    );
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_send_does_not_overtake_waiting_ones_when_the_quota_is_removed() {
    let rig = QuotaFixture::start().await;
    rig.limit("T", &[(MessagesIn, 1)]).await;
    let noisy = rig.remoting("noisy");
    for length in 1..=4 {
        let oneway = noisy.client.oneway(&noisy.address, send("T", length));
        oneway.await.unwrap();
    }
    assert_eq!(noisy.call(send("U", 1)).await.code, SUCCESS);
    assert_eq!(rig.stored("T"), 2);
    rig.limit("T", &[]).await;
    assert_eq!(noisy.call(send("T", 5)).await.code, SUCCESS);
    assert_eq!(body_lengths(&rig).await, [1, 2, 3, 4, 5]);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn only_oneway_sends_outlast_their_connection() {
    let rig = QuotaFixture::start().await;
    rig.limit("T", &[(MessagesIn, 1), (Connections, 1)]).await;
    let noisy = rig.remoting("noisy");
    for length in [1, 2] {
        assert_eq!(noisy.call(send("T", length)).await.code, SUCCESS);
    }

    let connection = noisy.client.connection(&noisy.address).await.unwrap();
    let mut abandoned = Box::pin(connection.invoke(send("T", 3), harness::TIMEOUT));
    assert!(futures::poll!(&mut abandoned).is_pending());
    for length in [4, 5] {
        connection.oneway(send("T", length));
    }
    assert_eq!(noisy.call(send("U", 1)).await.code, SUCCESS);

    noisy.client.disconnect(&noisy.address);
    rig.until_in_use(Connections, 0.0).await;
    assert_eq!(rig.stored("T"), 2);
    eventually("the oneway sends", async || rig.stored("T") == 4).await;
    assert_eq!(body_lengths(&rig).await, [1, 2, 4, 5]);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn limited_grpc_sends_keep_their_order_and_a_cancelled_one_is_not_stored() {
    let rig = QuotaFixture::start().await;
    rig.limit("T", &[(MessagesIn, 1)]).await;
    let grpc = rig.grpc("noisy", "a").await;
    let send = |length| grpc_send_to(&grpc, "T", 1, length);
    for length in [1, 2] {
        assert_eq!(send(length).await, grpc_code::OK);
    }

    let charged = async |count| {
        let is_charged = async || rig.metric("charged_total", MessagesIn) == count;
        eventually("the send waits", is_charged).await;
    };
    tokio::select! {
        code = send(3) => panic!("it has not waited: {code}"),
        () = charged(3.0) => {}
    }
    rig.pass(1_000);
    let later = async {
        charged(4.0).await;
        assert_eq!(grpc_send_to(&grpc, "U", 1, 1).await, grpc_code::OK);
        assert_eq!(rig.stored("T"), 2);
        rig.limit("T", &[]).await;
        send(5).await
    };
    assert_eq!(tokio::join!(send(4), later), (grpc_code::OK, grpc_code::OK));
    assert_eq!(body_lengths(&rig).await, [1, 2, 4, 5]);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn concurrent_grpc_sends_are_refused_after_the_longest_wait() {
    let rig = QuotaFixture::start().await;
    rig.limit("T", &[(MessagesIn, 5)]).await;
    let grpc = rig.grpc("noisy", "a").await;
    let begun = Instant::now();
    let codes = join_all((1..=30).map(|length| grpc_send_to(&grpc, "T", 1, length))).await;
    assert!(begun.elapsed() < Duration::from_millis(2_200));

    let acknowledged = codes
        .iter()
        .take_while(|code| **code == grpc_code::OK)
        .count();
    assert!((9..=10).contains(&acknowledged), "{codes:?}");

    let refused = &codes[acknowledged..];
    assert!(
        refused
            .iter()
            .all(|code| *code == grpc_code::TOO_MANY_REQUESTS)
    );
    assert_eq!(body_lengths(&rig).await, Vec::from_iter(1..=acknowledged));
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_waits_of_grpc_sends_are_bounded_by_their_deadline_and_their_bytes() {
    let rig = QuotaFixture::start().await;
    rig.limit("T", &[(MessagesIn, 100)]).await;
    let mut grpc = rig.grpc("noisy", "a").await;
    assert_eq!(grpc_send(&grpc, 130).await, grpc_code::OK);
    grpc.timeout = Some(Duration::from_millis(300));
    assert_eq!(grpc_send(&grpc, 1).await, grpc_code::TOO_MANY_REQUESTS);
    assert_eq!(rig.metric("charged_total", MessagesIn), 130.0);

    grpc.timeout = None;
    let mut codes = join_all((0..5).map(|_| grpc_send_to(&grpc, "T", 1, 900 << 10))).await;
    codes.retain(|code| *code != grpc_code::OK);
    assert_eq!(codes, [grpc_code::TOO_MANY_REQUESTS]);
    assert_eq!(rig.stored("T"), 134);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn grpc_sends_that_are_refused_in_the_queue_are_counted_and_name_their_quota() {
    // Both kinds of send have to wait for the quota. The small sends are refused when they reach
    // their deadline. The large sends are refused because the total size of the waiting sends
    // reaches its limit.
    for (count, bytes) in [(30, 1), (12, 900 << 10)] {
        let rig = QuotaFixture::start().await;
        rig.limit("T", &[(MessagesIn, 5)]).await;
        let grpc = rig.grpc("noisy", "a").await;
        assert_eq!(grpc_send(&grpc, 6).await, grpc_code::OK);

        let mut refusals =
            join_all((0..count).map(|_| grpc_send_status(&grpc, "T", 1, bytes))).await;
        refusals.retain(|status| status.code != grpc_code::OK);
        assert!(!refusals.is_empty());
        for refusal in &refusals {
            let expected = "[QUOTA]the topic is over its quota of 5 messagesInPerSecond";
            assert_eq!(refusal.message, expected);
        }

        let refused = refusals.len() as f64;
        assert_eq!(rig.metric("refused_requests_total", MessagesIn), refused);
        let metrics = rig.broker.metrics();
        let failed = metric(
            &metrics,
            "rocketmq_broker_put_failed_total",
            &["SYSTEM_BUSY"],
        );
        assert_eq!(failed, Some(refused));
        rig.broker.shutdown().await;
    }
}

#[apply(simulated_test!)]
async fn oneway_sends_apply_backpressure_to_their_connection_and_none_is_lost() {
    const LARGE: usize = 900 << 10;
    let rig = QuotaFixture::start().await;
    let noisy = rig.remoting("noisy");
    let quiet = rig.remoting("quiet");
    for (client, topic) in [(&noisy, "T"), (&quiet, "U")] {
        rig.limit(topic, &[(MessagesIn, 10)]).await;
        assert_eq!(client.call(batch(topic, 25)).await.code, SUCCESS);
    }

    let lengths = [LARGE, LARGE, LARGE, LARGE, LARGE, 1, LARGE, 2];
    for length in lengths {
        let oneway = noisy.client.oneway(&noisy.address, send("T", length));
        oneway.await.unwrap();
    }
    let pool = &rig.broker.state.node.memory.throttled_oneway_sends;
    eventually("a send waits", async || pool.used() > LARGE).await;
    let _others = pool.charge(pool.limit());

    // The pool for throttled one-way sends is now full. The broker charges the next send to its
    // quota first, and only then finds that the pool has no room for the send.
    let oneway = quiet.client.oneway(&quiet.address, send("U", LARGE));
    oneway.await.unwrap();
    eventually("all are stored", async || {
        [rig.stored("T"), rig.stored("U")] == [33, 26]
    })
    .await;
    let entries = rig.broker.state.store.query_consume_queue("T", 0, 25, 8);
    let is_large = Vec::from_iter(entries.unwrap().iter().map(|(_, size, _)| *size > 1_000));
    assert_eq!(is_large, lengths.map(|length| length == LARGE));

    let metrics = rig.broker.metrics();
    let charged = |name| metric(&metrics, "rocketmq_quota_charged_total", &[name]);
    assert_eq!(
        [r#"name="T""#, r#"name="U""#].map(charged),
        [Some(33.0), Some(26.0)]
    );
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_for_throttled_oneway_sends() {
    const BYTES: usize = 100 << 10;
    let rig = QuotaFixture::start().await;
    let noisy = rig.remoting("noisy");
    let quiet = rig.remoting("quiet");
    for (client, topic) in [(&noisy, "T"), (&quiet, "U")] {
        rig.limit(topic, &[(MessagesIn, 10)]).await;
        assert_eq!(client.call(batch(topic, 25)).await.code, SUCCESS);
    }

    let memory = &rig.broker.state.node.memory;
    let shares = ["noisy", "quiet"].map(|user| memory.for_user(&user.into()));
    let [noisy_pool, quiet_pool] = shares.each_ref().map(|share| &share.throttled_oneway_sends);
    for _ in 0..memory.throttled_oneway_sends.limit() / BYTES {
        let oneway = noisy.client.oneway(&noisy.address, send("T", BYTES));
        oneway.await.unwrap();
    }
    eventually("a full share", async || noisy_pool.is_under_pressure()).await;

    // The other user's send is set aside, instead of pausing its connection.
    let oneway = quiet.client.oneway(&quiet.address, send("U", BYTES));
    oneway.await.unwrap();
    eventually("the send waits", async || quiet_pool.used() > BYTES).await;
    assert!(quiet_pool.used() < 2 * BYTES && quiet_pool.has_spare());
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_quota_of_a_group_limits_its_pulls_pops_and_receives_and_no_other_group() {
    let rig = QuotaFixture::start().await;
    let noisy = rig.remoting("noisy");
    let grpc = rig.grpc("quiet", "a").await;
    for topic in ["T", "U"] {
        assert_eq!(noisy.call(batch(topic, 100)).await.code, SUCCESS);
    }
    rig.limit("g", &[(MessagesOut, 10)]).await;
    let count = async |request| records(&noisy.call(request).await.body).count();
    assert_eq!(count(pull(0, 0)).await, 10);
    assert_eq!(count(pop_request("g", "U", "32", "60000")).await, 10);
    assert_eq!(grpc.receive(poll("g", "U")).await.unwrap().len(), 10);
    assert_eq!(rig.metric("delay_seconds_total", MessagesOut), 1.0);
    assert_eq!(rig.metric("charged_total", MessagesOut), 30.0);
    assert!(rig.broker.metrics().contains(r#"scope="group""#));
    assert_eq!(count(pull_request("other", "T", 0, 0, "*", 0)).await, 32);

    let own = admin(&rig.broker, "noisy", PASSWORD);
    let root = admin(&rig.broker, "root", "first");
    let code = |result: admin::Result<()>| result.unwrap_err().code();
    assert_eq!(code(set_quota(&own, "g", &[]).await), Some(NO_PERMISSION));
    let deleted = own.0.delete_subscription_group(&own.1, "g", false).await;
    assert_eq!(code(deleted), Some(NO_PERMISSION));
    assert!(set_quota(&root, "g", &[(MessagesIn, 1)]).await.is_err());

    // Deleting a group also discards its quota usage.
    root.0
        .delete_subscription_group(&root.1, "g", false)
        .await
        .unwrap();
    rig.limit("g", &[(MessagesOut, 10)]).await;
    assert_eq!(rig.metric("charged_total", MessagesOut), 0.0);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_oneway_send_waits_where_another_would_be_refused() {
    let rig = QuotaFixture::start().await;
    let noisy = rig.remoting("noisy");
    // The quota also applies to a connection that is open already.
    assert_eq!(noisy.call(send("U", 1)).await.code, SUCCESS);
    rig.limit("noisy", &[(BytesIn, 1_000)]).await;
    assert_eq!(noisy.call(send("T", 3_001)).await.code, SUCCESS);
    assert_eq!(noisy.call(send("T", 1)).await.code, SYSTEM_BUSY);
    let begun = Instant::now();
    let oneway = noisy.client.oneway(&noisy.address, send("T", 1));
    oneway.await.unwrap();
    eventually("it is stored", async || rig.stored("T") == 2).await;
    assert!(begun.elapsed() > Duration::from_secs(2));
    assert_eq!(rig.metric("charged_total", BytesIn), 3_002.0);

    rig.limit("noisy", &[]).await;
    assert_eq!(noisy.call(send("T", 9_000)).await.code, SUCCESS);
    assert_eq!(noisy.call(send("T", 1)).await.code, SUCCESS);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn pulls_pops_and_receives_share_a_quota_and_skip_no_message() {
    let rig = QuotaFixture::start().await;
    let noisy = rig.remoting("noisy");
    let grpc = rig.grpc("noisy", "a").await;
    assert_eq!(noisy.call(batch("T", 100)).await.code, SUCCESS);
    rig.limit("noisy", &[(MessagesOut, 10)]).await;
    let offsets = async |request| {
        let response = noisy.call(request).await;
        let all = records(&response.body).map(|record| record.unwrap().queue_offset);
        (response.code, all.collect::<Vec<_>>())
    };
    let ten_from = |first: i64| (SUCCESS, (first..first + 10).collect());
    // No response contains more messages than the quota allows in one second.
    assert_eq!(offsets(pull(0, 0)).await, ten_from(0));
    let pop = |poll_ms| pop_request("g2", "T", "32", poll_ms);
    assert_eq!(offsets(pop("60000")).await, ten_from(0));

    let begun = Instant::now();
    rig.pass(900);
    assert_eq!(offsets(pull(10, 0)).await, ten_from(10));
    rig.pass(1_000);
    assert_eq!(grpc.receive(poll("g2", "T")).await.unwrap().len(), 10);
    assert!(begun.elapsed() >= Duration::from_millis(200));
    assert_eq!(rig.metric("delay_seconds_total", MessagesOut), 0.2);
    assert_eq!(rig.metric("charged_total", MessagesOut), 40.0);

    // With a quota of one byte per second, a single message makes the next poll wait longer than
    // any of the following polls allows.
    rig.limit("noisy", &[(BytesOut, 1)]).await;
    assert_eq!(offsets(pull(20, 0)).await, (SUCCESS, vec![20]));
    assert_eq!(offsets(pull(21, 15_000)).await, (SYSTEM_BUSY, vec![]));
    assert_eq!(offsets(pop("0")).await, (POLLING_TIMEOUT, vec![]));
    assert_eq!(rig.remoting("quiet").call(pull(0, 0)).await.code, SUCCESS);
    rig.pass(1_000_000);
    assert_eq!(offsets(pop("60000")).await.1[0], 20);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn waiting_polls_of_both_protocols_count_until_they_are_answered() {
    let rig = QuotaFixture::start().await;
    rig.limit("T", &[(WaitingPolls, 2)]).await;
    let noisy = rig.remoting("noisy");
    let grpc = rig.grpc("noisy", "a").await;
    let others = async {
        rig.until_in_use(WaitingPolls, 2.0).await;
        assert_eq!(noisy.call(pull(0, LONG_POLL_MS)).await.code, SYSTEM_BUSY);
        let pop = pop_request("g3", "T", "1", "60000");
        assert_eq!(noisy.call(pop).await.code, POLLING_FULL);
        let refused = grpc.receive(poll("g2", "T")).await;
        assert_eq!(refused.unwrap_err(), grpc_code::TOO_MANY_REQUESTS);
        assert_eq!(noisy.call(send("T", 1)).await.code, SUCCESS);
    };

    let waiting = (
        noisy.call(pull(0, LONG_POLL_MS)),
        grpc.receive(poll("g2", "T")),
    );
    let (pulled, received, ()) = tokio::join!(waiting.0, waiting.1, others);
    assert_eq!((pulled.code, received.unwrap().len()), (SUCCESS, 1));

    rig.until_in_use(WaitingPolls, 0.0).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn connections_of_both_protocols_count_until_they_end() {
    let rig = QuotaFixture::start().await;
    rig.limit("noisy", &[(Connections, 2)]).await;
    let first = rig.remoting("noisy");
    let late = rig.remoting("noisy");
    let grpc = rig.grpc("noisy", "a").await;
    let late_grpc = rig.grpc("noisy", "b").await;
    for _ in 0..2 {
        assert_eq!(first.call(send("T", 1)).await.code, SUCCESS);
        assert_eq!(grpc_send(&grpc, 1).await, grpc_code::OK);
    }
    for request in [send("T", 1), pull(0, 0), pop_request("g", "T", "1", "0")] {
        assert_eq!(late.call(request).await.code, SYSTEM_BUSY);
    }
    assert_eq!(grpc_send(&late_grpc, 1).await, grpc_code::TOO_MANY_REQUESTS);
    let refused = late_grpc.receive(poll("g", "T")).await;
    assert_eq!(refused.unwrap_err(), grpc_code::TOO_MANY_REQUESTS);
    let oneway = late.client.oneway(&late.address, send("T", 1));
    oneway.await.unwrap();
    eventually("it is stored", async || rig.stored("T") == 5).await;

    first.client.disconnect(&first.address);
    let goodbye = NotifyClientTerminationRequest::default();
    let _: NotifyClientTerminationResponse = grpc.call("NotifyClientTermination", goodbye).await;
    rig.until_in_use(Connections, 0.0).await;
    assert_eq!(late.call(send("T", 1)).await.code, SUCCESS);
    assert_eq!(grpc_send(&late_grpc, 1).await, grpc_code::OK);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn only_super_users_change_a_quota_and_other_changes_keep_it() {
    let rig = QuotaFixture::start().await;
    let noisy = admin(&rig.broker, "noisy", PASSWORD);
    let (own, at) = &noisy;
    let code = |result: admin::Result<()>| result.unwrap_err().code().unwrap();
    for name in ["noisy", "T"] {
        rig.limit(name, &[(BytesIn, 1)]).await;
        for other in [&[][..], &[(BytesIn, 2)]] {
            assert_eq!(code(set_quota(&noisy, name, other).await), NO_PERMISSION);
        }
    }
    assert_eq!(code(own.delete_user(at, "noisy").await), NO_PERMISSION);
    assert_eq!(
        code(own.delete_topic_in_broker(at, "T").await),
        NO_PERMISSION
    );

    // The quota usage also survives an update of the topic and a change of the user's password.
    let noisy = rig.remoting("noisy");
    let quiet = rig.remoting("quiet");
    assert_eq!(noisy.call(send("T", 100)).await.code, SUCCESS);
    assert_eq!(noisy.call(create("T")).await.code, SUCCESS);
    own.update_user(at, &user("noisy", "new")).await.unwrap();
    let noisy = client(&rig.broker, "noisy", "new");
    assert_eq!(noisy.call(send("U", 1)).await.code, SYSTEM_BUSY);
    assert_eq!(quiet.call(send("T", 1)).await.code, SYSTEM_BUSY);

    // A new broker group receives the quotas together with the topics and users.
    let directory = tempfile::tempdir().unwrap();
    let new = start_broker(secured(small_config(directory.path()))).await;
    let (root, to) = admin(&new, "root", "first");
    root.copy_missing_users(at, &to).await.unwrap();
    for _ in 0..2 {
        let topics = BTreeSet::from(["T".to_owned()]);
        root.copy_topics(at, &to, &topics).await.unwrap();
    }
    assert!(has_both_quotas(&new));
    new.shutdown().await;

    root.delete_topic_in_broker(at, "T").await.unwrap();
    assert_eq!(quiet.call(create("T")).await.code, SUCCESS);
    assert_eq!(quiet.call(send("T", 1)).await.code, SUCCESS);
    rig.broker.shutdown().await;
}

fn has_both_quotas(broker: &Broker) -> bool {
    let metrics = broker.metrics();
    let has = |name| metric(&metrics, "rocketmq_quota_limit", &[name]) == Some(1.0);
    has("name=\"noisy\"") && has("name=\"T\"")
}

#[apply(simulated_test!)]
async fn quotas_hold_on_a_slave_after_a_restart_and_after_a_failover() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    let first = start_broker(secured(master(dir, "ASYNC_MASTER"))).await;
    populate(&first).await;
    let root = admin(&first, "root", "first");
    set_quota(&root, "noisy", &[(BytesIn, 1)]).await.unwrap();
    set_quota(&root, "T", &[(BytesOut, 1)]).await.unwrap();
    set_quota(&root, "g", &[(Connections, 9)]).await.unwrap();

    // Each message that this closure sends is large enough to use up the quota for several hours.
    let limits_sends = async |broker: &Broker| {
        let noisy = client(broker, "noisy", PASSWORD);
        assert_eq!(noisy.call(send("T", 10_000)).await.code, SUCCESS);
        assert_eq!(noisy.call(send("T", 10_000)).await.code, SYSTEM_BUSY);
    };

    let limits_pulls = async |broker: &Broker| {
        let quiet = client(broker, "quiet", PASSWORD);
        assert_eq!(quiet.call(pull(0, 0)).await.code, SUCCESS);
        let refused = quiet.call(pull(0, 0)).await.remark.unwrap();
        assert!(refused.starts_with("[QUOTA]"), "{refused}");
        let in_use = metric(&broker.metrics(), "rocketmq_quota_in_use", &["name=\"g\""]);
        assert_eq!(in_use, Some(1.0));
    };

    limits_sends(&first).await;
    limits_pulls(&first).await;
    let second = start_broker(BrokerConfig {
        slave_read_enable: true,
        ..secured(slave(dir, 1))
    })
    .await;
    points_at(&second, &first);
    eventually("the slave has everything", async || {
        let has_group = second.state.metadata.groups.find("g").is_some();
        has_slave(&first) && has_both_quotas(&second) && has_group
    })
    .await;
    limits_pulls(&second).await;
    second.shutdown().await;
    first.shutdown().await;

    for store in ["master", "slave1"] {
        let broker = start_broker(secured(config(&dir.join(store)))).await;
        limits_sends(&broker).await;
        limits_pulls(&broker).await;
        broker.shutdown().await;
    }
}
