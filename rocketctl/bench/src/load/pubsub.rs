//! A load that runs producers and long-polling consumers at the same time, as real applications do.
//!
//! Each message has a key and a tag, and is sent to a random queue. Every consumer group has a long
//! poll on every queue, and commits its offset with each pull, as Java's push consumer does. If the
//! load has no fixed rate, each message is sent once the previous one has been acknowledged and
//! delivered.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use protocol::request_code::{GET_MAX_OFFSET, PULL_MESSAGE, SEND_MESSAGE_V2};
use rustix::event::epoll;

use super::{
    BenchLoadReport, BenchWorkload, BenchWorkloadKind, DRAIN_TIMEOUT, LoadGeneratorStats, NO_MATCH,
    QUEUE_END, SendSchedule, TIMER_EVENT, cpu_of, report, start_open_loop, timespec, unix_ms,
};
use crate::frames::{BenchResponseView, write_request};
use crate::process;
use crate::socket::BufferedConnection;

/// The consumers of a benchmark load. The load's topics must already exist, with
/// [`BenchWorkload::queues`] queues each.
#[derive(Clone, Copy, Debug)]
pub struct BenchSubscribers {
    pub topics: u32,
    pub consumer_groups: u32,
    /// The number of connections, which all pulls share.
    pub connections: usize,
}

impl BenchSubscribers {
    /// The names of the topics of this load.
    pub fn topic_names(&self, load: &BenchWorkload) -> Vec<String> {
        Vec::from_iter((0..self.topics).map(|number| format!("{}{number}", load.topic)))
    }

    /// The names of the consumer groups of this load.
    pub fn group_names(&self, load: &BenchWorkload) -> Vec<String> {
        let prefix = &load.consumer_group;
        Vec::from_iter((0..self.consumer_groups).map(|number| format!("{prefix}{number}")))
    }
}

/// The flags of every pull: commit the offset, wait for messages, and use the subscription in the
/// request.
const PULL_FLAGS: u32 = 7;
const LONG_POLL_MS: u32 = 15_000;
/// Where the body of a record with IPv4 hosts begins.
const BODY_POSITION: usize = 88;

/// The topic, queue, key and tag of a message that the benchmark sends.
pub(super) struct PubSubMessage {
    pub(super) topic: usize,
    queue: u64,
    pub(super) key: u64,
    pub(super) tag: u32,
}

impl PubSubMessage {
    pub(super) fn new(number: u32, topics: usize, queues: u32) -> Self {
        // The finalizer of SplitMix64 turns consecutive message numbers into pseudo-random values.
        let random = [0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb_u64]
            .into_iter()
            .fold(u64::from(number), |x, factor| {
                (x ^ x >> 29).wrapping_mul(factor)
            });
        Self {
            topic: (random >> 16) as usize % topics,
            queue: (random >> 48) % u64::from(queues),
            key: random >> 44,
            tag: number % 3,
        }
    }
}

/// Statistics about the sends and deliveries of a load, for both remoting and gRPC.
pub(super) struct PubSubStats {
    /// Distinguishes the messages of this load from those that an earlier load has left behind.
    run_id: [u8; 8],
    consumer_groups: i64,
    sends: LoadGeneratorStats,
    deliveries: LoadGeneratorStats,
    /// The number of requests, other than polls, that have no response yet.
    pub(super) unanswered: usize,
    /// The number of deliveries that are still expected. Each message is delivered once to every
    /// consumer group.
    undelivered: i64,
}

/// The time at which a measurement began, and the CPU seconds that the client and the broker had
/// used until then.
pub(super) struct MeasurementStart {
    time: Instant,
    client_cpu: f64,
    broker_cpu: Option<f64>,
}

impl MeasurementStart {
    fn now(load: &BenchWorkload) -> Result<Self> {
        let client_cpu = process::cpu_seconds(std::process::id())?;
        Ok(Self {
            time: Instant::now(),
            client_cpu,
            broker_cpu: cpu_of(&load.broker_pids)?,
        })
    }
}

impl PubSubStats {
    pub(super) fn new(subscribers: BenchSubscribers) -> Result<Self> {
        Ok(Self {
            run_id: unix_ms().to_be_bytes(),
            consumer_groups: subscribers.consumer_groups.into(),
            sends: LoadGeneratorStats::new()?,
            deliveries: LoadGeneratorStats::new()?,
            unanswered: 0,
            undelivered: 0,
        })
    }

    /// Builds a message body that starts with the run id and `due`, and is padded to `size` bytes.
    /// `due` is the time at which the message should be sent, measured from the start of the load.
    pub(super) fn timed_body(&self, size: usize, due: Duration) -> Vec<u8> {
        let mut body = [self.run_id, (due.as_micros() as u64).to_be_bytes()].concat();
        body.resize(size.max(body.len()), b'x');
        body
    }

    /// Records that a message that was due at `due` has been sent.
    pub(super) fn record_send(&mut self, due: Instant) {
        self.unanswered += 1;
        self.undelivered += self.consumer_groups;
        let late = due.elapsed().as_micros() as u64;
        self.sends
            .send_schedule_delay
            .saturating_record(late.max(1));
    }

    /// Records the response to a send.
    pub(super) fn record_send_response(&mut self, latency: Duration, result: Result<()>) {
        self.unanswered -= 1;
        if result.is_err() {
            self.undelivered -= self.consumer_groups;
        }
        self.sends
            .add(result.map(|()| 1), latency.as_micros() as u64);
    }

    /// Records the response to a request other than a send or a poll.
    pub(super) fn record_other_response(&mut self, result: Result<()>) {
        self.unanswered -= 1;
        if let Err(error) = result {
            self.sends.add(Err(error), 0);
        }
    }

    /// Records the delivery of a message whose body was built by [`Self::timed_body`]. `elapsed` is
    /// the time since the start of the load. A message from an earlier run is ignored.
    pub(super) fn record_delivery(&mut self, elapsed: Duration, body: &[u8]) {
        let Some(due) = body
            .strip_prefix(&self.run_id)
            .and_then(<[u8]>::first_chunk)
        else {
            return;
        };
        let micros = (elapsed.as_micros() as u64).saturating_sub(u64::from_be_bytes(*due));
        self.deliveries.add(Ok(1), micros);
        self.undelivered -= 1;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.unanswered == 0 && self.undelivered == 0
    }

    /// Ends the warm-up and starts the measurement. Failures that occurred during the warm-up still
    /// count.
    pub(super) fn begin_measurement(&mut self, load: &BenchWorkload) -> Result<MeasurementStart> {
        self.sends = LoadGeneratorStats {
            failures: self.sends.failures,
            first_failure: self.sends.first_failure.take(),
            ..LoadGeneratorStats::new()?
        };
        self.deliveries = LoadGeneratorStats::new()?;
        MeasurementStart::now(load)
    }

    pub(super) fn report(
        &self,
        load: &BenchWorkload,
        start: MeasurementStart,
    ) -> Result<BenchLoadReport> {
        let end = MeasurementStart::now(load)?;
        let broker_cpu = end
            .broker_cpu
            .zip(start.broker_cpu)
            .map(|(after, before)| after - before);

        let ms = |quantile| self.deliveries.latency.value_at_quantile(quantile) as f64 / 1000.0;
        Ok(BenchLoadReport {
            delivery_p50_ms: Some(ms(0.5)),
            delivery_p99_ms: Some(ms(0.99)),
            ..report(
                load,
                end.time - start.time,
                end.client_cpu - start.client_cpu,
                broker_cpu,
                &self.sends,
            )
        })
    }

    /// Adds the failures of the run to `report`. If any responses or deliveries are still missing,
    /// one more failure is counted, no matter how many are missing.
    pub(super) fn add_failure_counts(&mut self, report: BenchLoadReport) -> BenchLoadReport {
        if !self.is_idle() {
            let responses = self.unanswered;
            let deliveries = self.undelivered;
            let missing = anyhow!("{responses} responses and {deliveries} deliveries are missing");
            self.sends.add(Err(missing), 0);
        }
        BenchLoadReport {
            failures: self.sends.failures,
            first_failure: self.sends.first_failure.take(),
            ..report
        }
    }
}

/// The position of one consumer group in one queue.
struct Subscription {
    consumer_group: u32,
    topic: usize,
    queue: u32,
    /// The offset of the next pull. It is `None` until the broker has reported the end of the
    /// queue.
    offset: Option<i64>,
}

struct PubSubGenerator<'a> {
    load: &'a BenchWorkload,
    topics: Vec<String>,
    epoll: OwnedFd,
    /// The producers' connections, followed by the consumers' connections.
    connections: Vec<BufferedConnection>,
    subscriptions: Vec<Subscription>,
    body_size: usize,
    started_at: Instant,
    /// The schedule of sends, if the load has a fixed rate.
    schedule: Option<SendSchedule>,
    sent_count: u32,
    /// The sends that have no response yet. Maps the number of each message to the time at which it
    /// was due.
    in_flight: HashMap<u32, Instant>,
    stats: PubSubStats,
}

pub(super) fn run(load: &BenchWorkload, subscribers: BenchSubscribers) -> Result<BenchLoadReport> {
    let mut generator = PubSubGenerator::subscribe(load, subscribers)?;
    let (schedule, timer) = start_open_loop(&generator.epoll, load)?.unzip();
    generator.schedule = schedule;

    generator.run_for(load.warmup, None, timer.as_ref())?;
    let start = generator.stats.begin_measurement(load)?;
    generator.run_for(load.duration, load.message_limit, timer.as_ref())?;
    let report = generator.stats.report(load, start)?;

    drop(timer);
    let end = Instant::now() + DRAIN_TIMEOUT;
    while !generator.stats.is_idle() && Instant::now() < end {
        generator.poll(end.saturating_duration_since(Instant::now()), None)?;
    }
    Ok(generator.stats.add_failure_counts(report))
}

impl<'a> PubSubGenerator<'a> {
    /// Connects the producers and consumers, and starts a pull at the end of each queue for each
    /// consumer group.
    fn subscribe(load: &'a BenchWorkload, subscribers: BenchSubscribers) -> Result<Self> {
        let BenchWorkloadKind::Send { body_size } = load.kind else {
            bail!("only sends can have subscribers")
        };
        let mut generator = Self {
            load,
            topics: subscribers.topic_names(load),
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            connections: Vec::new(),
            subscriptions: Vec::new(),
            body_size,
            schedule: None,
            started_at: Instant::now(),
            sent_count: 0,
            in_flight: HashMap::new(),
            stats: PubSubStats::new(subscribers)?,
        };

        // The producers' connections come first, followed by the consumers' connections.
        let tls_config = None;
        for index in 0..load.connections + subscribers.connections {
            let connection =
                BufferedConnection::connect(load.broker, tls_config, &generator.epoll, index)?;
            generator.connections.push(connection);
        }

        // Create a subscription for each queue and consumer group, and ask for the end offset of
        // the queue. The subscriptions are spread round-robin over the consumers' connections. Each
        // request carries the index of its subscription, so that the response can be matched to the
        // subscription.
        for (topic_index, topic_name) in generator.topics.iter().enumerate() {
            for queue_id in 0..load.queues {
                for consumer_group in 0..subscribers.consumer_groups {
                    let subscription_index = generator.subscriptions.len();
                    let connection_index =
                        load.connections + subscription_index % subscribers.connections;
                    let out = &mut generator.connections[connection_index].output;
                    let fields = format_args!(r#""topic":"{topic_name}","queueId":"{queue_id}""#);
                    write_request(out, GET_MAX_OFFSET, subscription_index as u32, fields, &[]);
                    generator.subscriptions.push(Subscription {
                        consumer_group,
                        topic: topic_index,
                        queue: queue_id,
                        offset: None,
                    });
                }
            }
        }
        for index in 0..generator.connections.len() {
            generator.flush(index)?;
        }

        // Wait for the end offsets. When `poll` receives the end offset for a subscription, it also
        // sends that subscription's first pull.
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while generator
            .subscriptions
            .iter()
            .any(|subscription| subscription.offset.is_none())
        {
            ensure!(
                Instant::now() < deadline,
                "the broker did not report the end offsets of all queues"
            );
            let send_timer = None;
            generator.poll(DRAIN_TIMEOUT, send_timer)?;
        }
        Ok(generator)
    }

    /// Sends and receives for `time`, or until the message limit is reached.
    fn run_for(
        &mut self,
        time: Duration,
        message_limit: Option<u64>,
        timer: Option<&OwnedFd>,
    ) -> Result<()> {
        let end = Instant::now() + time;
        let max_in_flight = self.load.connections * self.load.in_flight_per_connection;

        loop {
            let now = Instant::now();
            if now >= end || self.stats.sends.has_reached(message_limit) {
                return Ok(());
            }

            // With a schedule, send what is due. Without one, send only when the previous message
            // is acknowledged and delivered.
            while self.in_flight.len() < max_in_flight {
                let due = match &mut self.schedule {
                    Some(schedule) => schedule.next_due(now).map(|(_, due)| due),
                    None => self.stats.is_idle().then_some(now),
                };
                let Some(due) = due else { break };
                self.send(due)?;
            }

            self.poll(end - now, timer)?;
        }
    }

    fn send(&mut self, due: Instant) -> Result<()> {
        let number = self.sent_count;
        self.sent_count += 1;
        let PubSubMessage {
            topic,
            queue,
            key,
            tag,
        } = PubSubMessage::new(number, self.topics.len(), self.load.queues);

        let topic = &self.topics[topic];
        let born = unix_ms();
        let fields = format_args!(
            r#""a":"bench","b":"{topic}","c":"TBW102","d":"4","e":"{queue}","f":"0","g":"{born}","h":"0","i":"KEYS\u0001order-{key}\u0002UNIQ_KEY\u00017F000001{born:016X}{number:08X}\u0002WAIT\u0001true\u0002TAGS\u0001t{tag}","j":"0","k":"false","m":"false""#
        );
        let body = self.stats.timed_body(self.body_size, due - self.started_at);

        let index = number as usize % self.load.connections;
        let out = &mut self.connections[index].output;
        write_request(out, SEND_MESSAGE_V2, number, fields, &body);
        self.in_flight.insert(number, due);
        self.stats.record_send(due);
        self.flush(index)
    }

    fn poll(&mut self, timeout: Duration, timer: Option<&OwnedFd>) -> Result<()> {
        let mut events = Vec::with_capacity(self.connections.len());
        let spare = rustix::buffer::spare_capacity(&mut events);
        match epoll::wait(&self.epoll, spare, Some(&timespec(timeout))) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for event in &events {
            match (event.data.u64(), timer) {
                (TIMER_EVENT, Some(timer)) => drop(rustix::io::read(timer, &mut [0u8; 8])?),
                (index, _) => self.receive(index as usize)?,
            }
        }
        Ok(())
    }

    fn receive(&mut self, index: usize) -> Result<()> {
        let connection = &mut self.connections[index];
        connection.read()?;
        let input = std::mem::take(&mut connection.input);
        let input_len = connection.input_len;

        let now = Instant::now();
        let mut consumed = 0;
        while let Some((response, length)) = BenchResponseView::parse(&input[consumed..input_len])?
        {
            consumed += length;
            if index < self.load.connections {
                self.handle_send_response(&response, now)?;
            } else {
                self.handle_consumer_response(index, &response, now)?;
            }
        }

        self.connections[index].input = input;
        self.connections[index].consume(consumed);
        self.flush(index)
    }

    fn handle_send_response(
        &mut self,
        response: &BenchResponseView<'_>,
        now: Instant,
    ) -> Result<()> {
        let due = self.in_flight.remove(&response.request_slot_index);
        let latency = now - due.context("a response without a send")?;
        let result = match response.code {
            0 => Ok(()),
            _ => Err(anyhow!(response.header_text())),
        };
        self.stats.record_send_response(latency, result);
        Ok(())
    }

    /// Handles a response on a consumer's connection. Records the delivery of the messages in the
    /// response, and appends the subscription's next pull to the connection's output.
    ///
    /// A *subscription* reads one queue for one consumer group. It first sends GET_MAX_OFFSET to
    /// learn where to start, and then sends pulls. `response` answers one of these two kinds of
    /// request. Its `request_slot_index` is the index of the subscription that sent the request.
    fn handle_consumer_response(
        &mut self,
        connection_index: usize,
        response: &BenchResponseView<'_>,
        now: Instant,
    ) -> Result<()> {
        ensure!(
            matches!(response.code, 0 | QUEUE_END | NO_MATCH),
            "a consumer got {}",
            response.header_text()
        );

        for record in response.each_record() {
            let body = record.get(BODY_POSITION..).unwrap_or_default();
            self.stats.record_delivery(now - self.started_at, body);
        }

        let subscription_index = response.request_slot_index;
        let subscription = self
            .subscriptions
            .get_mut(subscription_index as usize)
            .context("a response without a pull")?;
        // Read the offset of the next pull. The two kinds of response name this field differently.
        // If the subscription has no offset yet, this is the response to GET_MAX_OFFSET.
        let offset_field = if subscription.offset.is_some() {
            "nextBeginOffset"
        } else {
            "offset"
        };
        let offset = response
            .field(offset_field)
            .with_context(|| format!("no {offset_field} in {}", response.header_text()))?;
        subscription.offset = Some(offset);

        // Pull from that offset. The same request also commits the offset.
        let topic = &self.topics[subscription.topic];
        let queue = subscription.queue;
        let group_prefix = &self.load.consumer_group;
        let group_number = subscription.consumer_group;
        let fields = format_args!(
            r#""consumerGroup":"{group_prefix}{group_number}","topic":"{topic}","queueId":"{queue}","queueOffset":"{offset}","maxMsgNums":"32","sysFlag":"{PULL_FLAGS}","commitOffset":"{offset}","suspendTimeoutMillis":"{LONG_POLL_MS}","subscription":"*","subVersion":"0","expressionType":"TAG""#
        );
        write_request(
            &mut self.connections[connection_index].output,
            PULL_MESSAGE,
            subscription_index,
            fields,
            &[],
        );
        Ok(())
    }

    fn flush(&mut self, index: usize) -> Result<()> {
        self.connections[index].flush(&self.epoll)
    }
}
