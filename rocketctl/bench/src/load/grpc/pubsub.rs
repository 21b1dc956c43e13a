//! Generates the load of [`crate::load::pubsub`] with clients that behave like the Java gRPC
//! client. A push consumer keeps one receive call in flight for each topic. When a receive returns,
//! the consumer immediately starts the next one. It acknowledges each message with a separate call.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use grpc::code;
use grpc::message::{ReceiveMessageRequest, ReceiveMessageResponse, client_type};
use parking_lot::Mutex;
use tokio::io::unix::AsyncFd;
use tokio::task::JoinSet;

use super::{GrpcBenchClient, ack_entry, consumer_settings, ensure_ok, producer_settings};
use crate::load::pubsub::{BenchSubscribers, PubSubMessage, PubSubStats};
use crate::load::{BenchLoadReport, BenchWorkload, BenchWorkloadKind, DRAIN_TIMEOUT, SendSchedule};

/// How often the benchmark checks, at the end of a run, whether responses or deliveries are still
/// outstanding.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the benchmark waits between starting the consumers and the first send. The wait lets
/// new consumer groups make their first receive calls.
const SUBSCRIBE_TIME: Duration = Duration::from_millis(500);

/// Sends messages at the fixed rate of `load`, while push consumers receive them. Reports the send
/// and delivery latencies that were measured after the warm-up.
pub(super) async fn run(
    load: &BenchWorkload,
    address: SocketAddr,
    subscribers: BenchSubscribers,
) -> Result<BenchLoadReport> {
    let (BenchWorkloadKind::Send { body_size }, Some(rate)) =
        (&load.kind, load.requests_per_second)
    else {
        bail!("with gRPC, only sends at a fixed rate can have subscribers")
    };
    let topics = subscribers.topic_names(load);
    let stats = Arc::new(Mutex::new(PubSubStats::new(subscribers)?));
    let started_at = Instant::now();

    let mut producers = Vec::new();
    for number in 0..load.connections {
        let client = GrpcBenchClient::connect(address, number).await?;
        client.start(producer_settings(&topics)).await?;
        producers.push(client);
    }
    let mut consumers =
        start_consumers(load, address, subscribers, &topics, &stats, started_at).await?;

    // Give the consumers time to subscribe.
    tokio::time::sleep(SUBSCRIBE_TIME).await;

    let (mut schedule, timer) = SendSchedule::start(rate)?;
    // SAFETY: An `OwnedFd` keeps its descriptor open and unchanged until it is dropped.
    let timer = unsafe { AsyncFd::register(timer) }.map_err(std::io::Error::from)?;

    // Sends at the scheduled rate for `duration`. Each send runs in a task of its own.
    let mut send_for = async |duration: Duration| {
        let send_deadline = Instant::now() + duration;
        while Instant::now() < send_deadline {
            wait_for_tick(&timer).await?;

            while let Some((number, due_at)) = schedule.next_due(Instant::now()) {
                let message = PubSubMessage::new(number, topics.len(), load.queues);
                let client = producers[number as usize % producers.len()].clone();
                let topic = topics[message.topic].clone();
                let stats = Arc::clone(&stats);

                // The body carries the time at which the send was due. A consumer computes the
                // delivery latency from that time.
                let body = stats
                    .lock()
                    .timed_body(*body_size, due_at - started_at)
                    .into();
                stats.lock().record_send(due_at);
                tokio::spawn(async move {
                    let tag = format!("t{}", message.tag);
                    let keys = vec![format!("order-{}", message.key)];
                    let result = client.send(&topic, number.into(), (tag, keys), body).await;
                    stats.lock().record_send_response(due_at.elapsed(), result);
                });
            }
        }
        anyhow::Ok(())
    };

    // Warm up, and then measure.
    send_for(load.warmup).await?;
    let measurement_start = stats.lock().begin_measurement(load)?;
    send_for(load.duration).await?;
    let report = stats.lock().report(load, measurement_start)?;

    // Wait for the outstanding responses and deliveries.
    let drain_deadline = Instant::now() + DRAIN_TIMEOUT;
    while !stats.lock().is_idle() && Instant::now() < drain_deadline {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }

    // A consumer task runs forever unless it fails. So if a task has ended, return its error.
    if let Some(consumer_result) = consumers.try_join_next() {
        consumer_result?.context("a consumer")?;
    }
    Ok(stats.lock().add_failure_counts(report))
}

/// Waits for the next tick of a timer descriptor.
async fn wait_for_tick(timer: &AsyncFd<std::os::fd::OwnedFd>) -> std::io::Result<()> {
    let mut ready = timer.readable().await?;
    // Reading the timer's 8-byte tick counter resets the counter.
    let _ = rustix::io::read(timer.get_ref(), &mut [0u8; 8]);
    ready.clear_ready();
    Ok(())
}

/// Connects the consumers, and starts a task for each topic of each consumer group. The clients of
/// a group divide the topics among themselves.
async fn start_consumers(
    load: &BenchWorkload,
    address: SocketAddr,
    subscribers: BenchSubscribers,
    topics: &[String],
    stats: &Arc<Mutex<PubSubStats>>,
    started_at: Instant,
) -> Result<JoinSet<Result<()>>> {
    let groups = subscribers.group_names(load);
    let clients_per_group = subscribers.connections.div_ceil(groups.len());

    // Assign the clients to the groups round-robin. Within a group, a client starts with the topic
    // at `index_in_group`, and takes every `clients_per_group`-th topic from there.
    let mut consumers = JoinSet::new();
    for (consumer_number, group) in groups
        .iter()
        .cycle()
        .take(subscribers.connections)
        .enumerate()
    {
        let index_in_group = consumer_number / groups.len();
        let assigned_topics: Vec<String> = topics
            .iter()
            .skip(index_in_group)
            .step_by(clients_per_group)
            .cloned()
            .collect();

        // Producers use the client numbers below `load.connections`, so the numbers of consumers
        // start there.
        let client = GrpcBenchClient::connect(address, load.connections + consumer_number).await?;
        let settings = consumer_settings(client_type::PUSH_CONSUMER, group, &assigned_topics);
        client.start(settings).await?;

        for topic in assigned_topics {
            let client = client.clone();
            let stats = Arc::clone(stats);
            consumers.spawn(consume(client, group.clone(), topic, stats, started_at));
        }
    }
    Ok(consumers)
}

/// Receives and acknowledges the messages of one topic, as a push consumer does. Runs until a
/// receive fails.
async fn consume(
    client: GrpcBenchClient,
    group: String,
    topic: String,
    stats: Arc<Mutex<PubSubStats>>,
    started_at: Instant,
) -> Result<()> {
    const BATCH_SIZE: i32 = 32;
    let request = ReceiveMessageRequest {
        auto_renew: true,
        invisible_duration: None,
        ..super::receive_request(&group, &topic, BATCH_SIZE)
    };

    loop {
        // The broker streams a status and the messages as separate responses. `MESSAGE_NOT_FOUND`
        // only means that the long poll has timed out.
        let responses: Vec<ReceiveMessageResponse> =
            client.call("ReceiveMessage", &request).await?;
        for response in responses {
            if let Some(status) = &response.status
                && status.code != code::MESSAGE_NOT_FOUND
            {
                ensure_ok(Some(status))?;
            }
            let Some(message) = response.message else {
                continue;
            };

            stats
                .lock()
                .record_delivery(started_at.elapsed(), &message.body);

            // Acknowledge in the background, so that the next receive is not delayed.
            let ack = ack_entry(message).context("a message without a receipt handle")?;
            stats.lock().unanswered += 1;
            let client = client.clone();
            let stats = Arc::clone(&stats);
            let group = group.clone();
            let topic = topic.clone();
            tokio::spawn(async move {
                let result = client.acknowledge(&group, &topic, &[ack]).await;
                stats.lock().record_other_response(result);
            });
        }
    }
}
