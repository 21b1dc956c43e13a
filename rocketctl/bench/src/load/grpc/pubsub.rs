//! The load of [`crate::load::pubsub`] with clients like Java's for gRPC. A push consumer has one
//! receive in flight for each topic. It sends the next one at once, and acknowledges each message
//! with a call of its own.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use grpc::code;
use grpc::message::{ReceiveMessageRequest, ReceiveMessageResponse, client_type};
use parking_lot::Mutex;
use tokio::io::unix::AsyncFd;
use tokio::task::JoinSet;

use super::{GrpcBenchClient, ack_entry, checked, consumer_settings, producer_settings};
use crate::load::pubsub::{BenchSubscribers, PubSubMessage, PubSubStats};
use crate::load::{BenchLoadReport, BenchWorkload, BenchWorkloadKind, DRAIN, SendSchedule};

/// Interval in which the end of a run is checked for missing responses and deliveries.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for the first receives, so that new groups have begun before the first send.
const SUBSCRIBE_TIME: Duration = Duration::from_millis(500);

pub(super) async fn run(
    load: &BenchWorkload,
    at: SocketAddr,
    subscribers: BenchSubscribers,
) -> Result<BenchLoadReport> {
    let (BenchWorkloadKind::Send { body_size }, Some(rate)) =
        (&load.kind, load.requests_per_second)
    else {
        bail!("with gRPC, only sends at a fixed rate can have subscribers")
    };
    let topics = subscribers.topic_names(load);
    let stats = Arc::new(Mutex::new(PubSubStats::new(subscribers)?));
    let began = Instant::now();
    let mut producers = Vec::new();
    let mut consumers = JoinSet::new();
    for number in 0..load.connections {
        let client = GrpcBenchClient::connect(at, number).await?;
        client.start(producer_settings(&topics)).await?;
        producers.push(client);
    }
    let groups = subscribers.group_names(load);
    let clients_per_group = subscribers.connections.div_ceil(groups.len());
    for (number, group) in groups
        .iter()
        .cycle()
        .take(subscribers.connections)
        .enumerate()
    {
        let own = topics.iter().skip(number / groups.len());
        let own: Vec<String> = own.step_by(clients_per_group).cloned().collect();
        let client = GrpcBenchClient::connect(at, load.connections + number).await?;
        let settings = consumer_settings(client_type::PUSH_CONSUMER, group, &own);
        client.start(settings).await?;
        for topic in own {
            let client = client.clone();
            let stats = Arc::clone(&stats);
            consumers.spawn(consume(client, group.clone(), topic, stats, began));
        }
    }
    tokio::time::sleep(SUBSCRIBE_TIME).await;

    let (mut schedule, timer) = SendSchedule::start(rate)?;
    // SAFETY: An `OwnedFd` keeps its descriptor open and unchanged until it is dropped.
    let timer = unsafe { AsyncFd::register(timer) }.map_err(std::io::Error::from)?;
    let mut send_for = async |time: Duration| {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let mut ready = timer.readable().await?;
            let _ = rustix::io::read(timer.get_ref(), &mut [0u8; 8]);
            ready.clear_ready();
            while let Some((number, due)) = schedule.next_due(Instant::now()) {
                let message = PubSubMessage::new(number, topics.len(), load.queues);
                let client = producers[number as usize % producers.len()].clone();
                let topic = topics[message.topic].clone();
                let stats = Arc::clone(&stats);
                let body = stats.lock().timed_body(*body_size, due - began).into();
                stats.lock().sent(due);
                tokio::spawn(async move {
                    let tag = format!("t{}", message.tag);
                    let keys = vec![format!("order-{}", message.key)];
                    let sent = client.send(&topic, number.into(), (tag, keys), body).await;
                    stats.lock().acknowledged(due.elapsed(), sent);
                });
            }
        }
        anyhow::Ok(())
    };
    send_for(load.warmup).await?;
    let start = stats.lock().begin(load)?;
    send_for(load.duration).await?;
    let report = stats.lock().report(load, start)?;

    let end = Instant::now() + DRAIN;
    while !stats.lock().is_idle() && Instant::now() < end {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    if let Some(ended) = consumers.try_join_next() {
        ended?.context("a consumer")?;
    }
    Ok(stats.lock().with_failures(report))
}

async fn consume(
    client: GrpcBenchClient,
    group: String,
    topic: String,
    stats: Arc<Mutex<PubSubStats>>,
    began: Instant,
) -> Result<()> {
    let request = ReceiveMessageRequest {
        auto_renew: true,
        invisible_duration: None,
        ..super::receive_request(&group, &topic, 32)
    };
    loop {
        let responses: Vec<ReceiveMessageResponse> =
            client.call("ReceiveMessage", &request).await?;
        for response in responses {
            if let Some(status) = &response.status
                && status.code != code::MESSAGE_NOT_FOUND
            {
                checked(Some(status))?;
            }
            let Some(message) = response.message else {
                continue;
            };
            stats.lock().delivered(began.elapsed(), &message.body);
            let entry = ack_entry(message).context("a message without a receipt handle")?;
            stats.lock().unanswered += 1;
            let client = client.clone();
            let stats = Arc::clone(&stats);
            let group = group.clone();
            let topic = topic.clone();
            tokio::spawn(async move {
                let acknowledged = client.acknowledge(&group, &topic, &[entry]).await;
                stats.lock().answered(acknowledged);
            });
        }
    }
}
