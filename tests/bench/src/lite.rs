//! The benchmark rows about lite topics. One scenario has a million lite topics, and another has a
//! hundred thousand lite topics with consumers.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use admin::AdminClient;
use anyhow::{Context, Result, ensure};
use bench::load::{self, BenchWorkload};
use bench::process;
use futures::{StreamExt, TryStreamExt, future, stream};
use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use protocol::{RemotingCommand, lite, message, request_code, response_code};
use remoting::RemotingClient;
use serde_json::json;
use tokio::task::JoinSet;

use super::compare::{BenchContext, BenchResultRow, median};
use super::scenarios::{ASYNC, MIB, make_topic, sends};
use super::servers::{BenchCluster, BenchDeploymentMode, BrokerImplementation};

const PARENT: &str = "Sessions";
const GROUP: &str = "bench";
const MANY_TOPICS: u64 = 1_000_000;
const CONSUMED_TOPICS: u64 = 100_000;
/// The number of messages in a measured round. Apache's broker needs up to a millisecond per
/// message.
const ROUND_MESSAGES: u64 = 20_000;
const CLIENTS: u64 = 1_000;
/// The prefix of the lite topics' names. Six digits follow it.
const NAME_PREFIX: &str = "session-";
/// The pattern of the lite topics' names for the load generator. It yields [`CONSUMED_TOPICS`]
/// names.
const NAME_PATTERN: &str = "session-0#####";
const BODY: &[u8] = &[b'x'; 100];
const SENDS_IN_FLIGHT: usize = 256;
const POLL_TIME: Duration = Duration::from_secs(15);
const INVISIBLE_MS: u64 = 600_000;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A round ends when no message has been delivered for this time.
const QUIET_TIME: Duration = Duration::from_secs(20);
/// The settings for Apache's broker. They select the RocksDB store, because the file store needs a
/// memory mapping for each lite topic, and Linux allows only 65,530 mappings.
const UPSTREAM: &str = "enableLmq=true\nenableMultiDispatch=true\nstoreType=defaultRocksDB\nwaitTimeMillsInSendQueue=60000\n";
const SUBSCRIPTIONS: &str = "maxLiteSubscriptionCount=200000\n";

fn name(number: u64) -> String {
    format!("{NAME_PREFIX}{number:06}")
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    Ok(builder.enable_all().build()?)
}

/// One connection to a broker.
#[derive(Clone)]
struct LiteClient {
    client: RemotingClient,
    broker: String,
}

impl LiteClient {
    fn new(servers: &BenchCluster) -> Self {
        Self {
            client: RemotingClient::default(),
            broker: servers.broker.to_string(),
        }
    }

    /// Sends a request, and fails unless the response has one of these codes.
    async fn call(&self, request: RemotingCommand, codes: &[i32]) -> Result<RemotingCommand> {
        let code = request.code;
        let response = self.client.invoke(&self.broker, request, TIMEOUT).await;
        let response = response.with_context(|| format!("request {code}"))?;
        ensure!(
            codes.contains(&response.code),
            "request {code} got {}: {:?}",
            response.code,
            response.remark
        );
        Ok(response)
    }

    async fn create_parent_and_group(&self) -> Result<()> {
        let admin = AdminClient::new(self.client.clone(), "");
        let mut topic = TopicConfig::new(PARENT, 4, 6);
        topic
            .attributes
            .insert("message.type".into(), lite::MESSAGE_TYPE.into());
        // Apache's broker opens its port before it is ready to serve requests, so retry.
        let end = Instant::now() + TIMEOUT;
        while let Err(error) = admin.create_topic(&self.broker, &topic).await {
            ensure!(Instant::now() < end, "creating {PARENT}: {error}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let mut group = SubscriptionGroupConfig::new(GROUP);
        group
            .attributes
            .insert(format!("+{}", lite::BIND_TOPIC), PARENT.into());
        Ok(admin
            .create_subscription_group(&self.broker, &group)
            .await?)
    }

    /// Sends one message to each of these lite topics.
    async fn send(&self, numbers: Range<u64>) -> Result<()> {
        let send = async |number: u64| -> Result<()> {
            let properties = format!(
                "{}\u{1}{}\u{2}UNIQ_KEY\u{1}{number:032X}\u{2}",
                lite::LITE_TOPIC_PROPERTY,
                name(number)
            );
            let request = RemotingCommand::request(request_code::SEND_MESSAGE_V2)
                .with_ext("a", GROUP)
                .with_ext("b", PARENT)
                .with_ext("c", "TBW102")
                .with_ext("d", "4")
                .with_ext("e", (number % 4).to_string())
                .with_ext("f", "0")
                .with_ext("g", "0")
                .with_ext("h", "0")
                .with_ext("i", properties)
                .with_body(BODY);
            let codes = [response_code::SUCCESS, response_code::SYSTEM_BUSY];
            while self.call(request.clone(), &codes).await?.code != response_code::SUCCESS {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        };
        let sends = stream::iter(numbers).map(send);
        sends.buffer_unordered(SENDS_IN_FLIGHT).try_collect().await
    }

    async fn subscribe(&self, client: u64) -> Result<()> {
        let numbers = (client..CONSUMED_TOPICS).step_by(CLIENTS as usize);
        let body = json!({"subscriptionSet": [{
            "action": "PARTIAL_ADD",
            "clientId": format!("client-{client}"),
            "group": GROUP,
            "topic": PARENT,
            "liteTopicSet": Vec::from_iter(numbers.map(name)),
        }]});
        let request = RemotingCommand::request(request_code::LITE_SUBSCRIPTION_CTL);
        let request = request.with_body(body.to_string());
        self.call(request, &[response_code::SUCCESS])
            .await
            .map(drop)
    }

    /// Pops and acknowledges messages until an error occurs.
    async fn consume(self, client: u64, delivered: Arc<AtomicU64>) -> Result<()> {
        for attempt in 0_u64.. {
            let now = jiff::Timestamp::now().as_millisecond();
            let pop = RemotingCommand::request(request_code::POP_LITE_MESSAGE)
                .with_ext("clientId", format!("client-{client}"))
                .with_ext("consumerGroup", GROUP)
                .with_ext("topic", PARENT)
                .with_ext("maxMsgNum", "32")
                .with_ext("invisibleTime", INVISIBLE_MS.to_string())
                .with_ext("pollTime", POLL_TIME.as_millis().to_string())
                .with_ext("bornTime", now.to_string())
                .with_ext("attemptId", format!("{client}-{attempt}"));

            let codes = [response_code::SUCCESS, response_code::POLLING_TIMEOUT];
            // Retry a pop that gets no response, as a stock client does.
            let popped = tokio::time::timeout(2 * POLL_TIME, self.call(pop, &codes)).await;
            let Some(popped) = popped.ok().transpose()? else {
                continue;
            };
            let mut acks = Vec::new();

            for record in message::records(&popped.body) {
                let (topic, offset) = lite::position(record?.properties).context("a lite topic")?;
                let time = popped.ext("popTime").context("popTime")?;
                let handle = format!("{offset} {time} {INVISIBLE_MS} 999 0 bench 0 {offset}");
                let ack = RemotingCommand::request(request_code::ACK_MESSAGE)
                    .with_ext("consumerGroup", GROUP)
                    .with_ext("topic", PARENT)
                    .with_ext("queueId", "0")
                    .with_ext("offset", offset.to_string())
                    .with_ext("liteTopic", topic)
                    .with_ext("extraInfo", handle);
                acks.push(self.call(ack, &[response_code::SUCCESS]));
            }

            let count = future::try_join_all(acks).await?.len();
            delivered.fetch_add(count as u64, Ordering::Relaxed);
        }

        Ok(())
    }
}

/// Counts the files and directories under `dir`.
fn count_files(dir: &Path) -> Result<u64> {
    let mut count = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        count += 1;
        if entry.file_type()?.is_dir() {
            count += count_files(&entry.path())?;
        }
    }
    Ok(count)
}

/// Measures the row `lite-topics`.
pub(super) fn many(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let runtime = runtime()?;
    let side = BrokerImplementation::Ours;
    let mut ours = bench.start(side, BenchDeploymentMode::Lite, ASYNC)?;
    let client = LiteClient::new(&ours);
    runtime.block_on(client.create_parent_and_group())?;
    runtime.block_on(client.send(0..MANY_TOPICS))?;
    let resident = |ours: &BenchCluster| anyhow::Ok(process::memory(ours.broker_pid())?.0);
    let filled = resident(&ours)?;
    let files = count_files(&ours.store())?;
    let mut times = Vec::new();

    for _ in 0..3 {
        ours.kill()?;
        times.push(ours.restart()?.as_secs_f64());
    }
    let last = lite::queue_name(PARENT, &name(MANY_TOPICS - 1));
    let admin = AdminClient::new(RemotingClient::default(), "");
    let end = runtime.block_on(admin.max_offset(&client.broker, &last, 0))?;
    ensure!(end == 1, "{last} ends at {end} after the restart");

    let what = "1,000,000 lite topics with one message each";
    Ok(vec![
        BenchResultRow::at_most(format!("{what}: memory"), filled as f64 / MIB, "MiB", 200.0),
        BenchResultRow::at_most("files and directories", files as f64, "in all", 100.0),
        BenchResultRow::at_most(
            "kill -9 to registered again, slowest of 3",
            times.into_iter().fold(0.0, f64::max),
            "s",
            2.0,
        ),
        BenchResultRow::reported("memory after that", resident(&ours)? as f64 / MIB, "MiB"),
    ])
}

/// Measures the cost of delivering messages from lite topics. As a warm-up, consumers first read a
/// backlog of one message in each lite topic. Then each of the `rounds` rounds sends to some of the
/// lite topics while their consumers wait.
///
/// Returns the broker's median CPU time per message in µs, from send to acknowledgement, and the
/// broker's anonymous memory in MiB.
async fn deliver(servers: &BenchCluster, rounds: usize) -> Result<(f64, f64)> {
    let producer = LiteClient::new(servers);
    let pid = servers.broker_pid();
    producer.create_parent_and_group().await?;
    producer.send(0..CONSUMED_TOPICS).await?;
    let delivered = Arc::new(AtomicU64::new(0));
    let mut consumers = JoinSet::new();

    for number in 0..CLIENTS {
        let client = LiteClient::new(servers);
        client.subscribe(number).await?;
        consumers.spawn(client.consume(number, Arc::clone(&delivered)));
    }

    let count = || delivered.load(Ordering::Relaxed);
    let mut costs = Vec::new();
    for round in 0..=rounds {
        let cpu = process::cpu_seconds(pid)?;
        let mut before = 0;
        let mut expected = CONSUMED_TOPICS;
        if round > 0 {
            (before, expected) = (count(), ROUND_MESSAGES);
            let first = (round as u64 * ROUND_MESSAGES) % CONSUMED_TOPICS;
            producer.send(first..first + ROUND_MESSAGES).await?;
        }

        let mut last = (count(), Instant::now());
        while count() < before + expected && last.1.elapsed() < QUIET_TIME {
            if let Some(ended) = consumers.try_join_next() {
                ended??;
            }
            if count() != last.0 {
                last = (count(), Instant::now());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let messages = count() - before;
        let cost = (process::cpu_seconds(pid)? - cpu) * 1e6 / messages as f64;
        eprintln!(
            "{:?}, round {round}: {messages} messages, {cost:.1} µs",
            servers.side
        );

        // Apache's broker can overlook a message until its next periodic scan. So require only 90 %
        // of the messages from that broker.
        let least = match servers.side {
            BrokerImplementation::Original => expected * 9 / 10,
            _ => expected,
        };
        ensure!(messages >= least, "only {messages} messages were delivered");
        costs.extend((round > 0).then_some(cost));
    }

    let memory = process::memory(pid)?.1 as f64 / MIB;
    Ok((median(costs.into_iter()), memory))
}

/// Measures the row `lite-consumers`.
pub(super) fn consumers(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let measure = |side, extra: &str| {
        let extra = format!("{ASYNC}{SUBSCRIPTIONS}{extra}");
        let servers = bench.start(side, BenchDeploymentMode::Lite, &extra)?;
        runtime()?.block_on(deliver(&servers, bench.args.pairs))
    };
    let original = measure(BrokerImplementation::Original, UPSTREAM)?;
    let ours = measure(BrokerImplementation::Ours, "")?;
    let row = |what: &str, unit, original: f64, ours: f64, bar: f64| BenchResultRow {
        bar: format!("≥ {bar}×"),
        met: Some(original >= bar * ours),
        ..BenchResultRow::reported(what, ours, unit).upstream(original, unit, original / ours)
    };
    let memory = "100,000 lite topics, 1,000 clients: anonymous memory";
    let cpu = "broker CPU per message: send, pop and acknowledgement";
    Ok(vec![
        row(memory, "MiB", original.1, ours.1, 10.0),
        row(cpu, "µs", original.0, ours.0, 5.0),
    ])
}

/// Measures the row `lite-sends`.
pub(super) fn send(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    const BAR: f64 = 0.8;
    let ours = bench.start(BrokerImplementation::Ours, BenchDeploymentMode::Lite, ASYNC)?;
    runtime()?.block_on(LiteClient::new(&ours).create_parent_and_group())?;
    make_topic(&ours, "Ordinary", 4)?;
    let lite = format!("{}\u{1}{NAME_PATTERN}\u{2}", lite::LITE_TOPIC_PROPERTY);
    let mut lines = Vec::new();

    for (connections, window) in [(64, 1), (16, 32)] {
        let rate = |topic: &str, properties: &str| {
            rustix::fs::sync();
            let report = load::run(&BenchWorkload {
                topic: topic.into(),
                properties: properties.into(),
                warmup: Duration::from_millis(500),
                duration: Duration::from_secs_f64(bench.args.duration.min(2.0)),
                ..sends(&ours, connections, window)
            })?;
            ensure!(report.failures == 0, "refused: {:?}", report.first_failure);
            Ok(report.messages_per_second)
        };

        let mut ratios = Vec::new();
        for _ in 0..bench.args.pairs {
            let plain = rate("Ordinary", "")?;
            let lite = rate(PARENT, &lite)?;
            eprintln!("lite sends {connections}x{window}: {plain:.0} and {lite:.0} /s");
            ratios.push(lite / plain);
        }

        let ratio = median(ratios.into_iter());
        let what = format!("sends to 100,000 lite topics / ordinary ones, {connections}x{window}");
        lines.push(BenchResultRow {
            bar: format!("≥ {BAR} ×"),
            met: Some(ratio >= BAR),
            ..BenchResultRow::reported(what, ratio, "×")
        });
    }

    Ok(lines)
}
