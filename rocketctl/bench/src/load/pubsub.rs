//! Producers and waiting consumers at the same time, as applications use a broker.
//!
//! Each send goes to a random queue, with a key and a tag. Every consumer group has a long poll on
//! every queue, and commits its offset with each pull, as Java's push consumer does. Without a rate,
//! the next send follows when the last one is acknowledged and delivered.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use protocol::request_code::{GET_MAX_OFFSET, PULL_MESSAGE, SEND_MESSAGE_V2};
use rustix::event::epoll;

use super::{
    BenchLoadReport, BenchWorkload, BenchWorkloadKind, DRAIN, LoadGeneratorStats, NO_MATCH,
    QUEUE_END, READ_BUFFER, TICK, cpu_of, pace, report, timespec, unix_ms,
};
use crate::frames::{BenchResponseView, write_request};
use crate::process;
use crate::socket::NonBlockingSocket;

/// The consumers of a load. Its topics must exist, with [`BenchWorkload::queues`] queues each.
#[derive(Clone, Copy, Debug)]
pub struct BenchSubscribers {
    pub topics: u32,
    pub consumer_groups: u32,
    /// The connections that all pulls share.
    pub connections: usize,
}

impl BenchSubscribers {
    /// The names of the topics of this load.
    pub fn topic_names(&self, load: &BenchWorkload) -> Vec<String> {
        Vec::from_iter((0..self.topics).map(|number| format!("{}{number}", load.topic)))
    }
}

/// Commit the offset, wait for messages, and use the subscription of the request.
const PULL_FLAGS: u32 = 7;
const LONG_POLL_MS: u32 = 15_000;
/// Where the body of a record with IPv4 hosts begins. It starts with the time at which its send was
/// due, in microseconds since the start of the load.
const BODY_POSITION: usize = 88;
const TIMESTAMP_BYTES: usize = 8;

struct PubSubConnection {
    socket: NonBlockingSocket,
    input: Vec<u8>,
    input_len: usize,
    output: Vec<u8>,
    output_written: usize,
    wants_write: bool,
}

struct Subscription {
    consumer_group: u32,
    topic: usize,
    queue: u32,
    /// `None` until the broker has told the end of the queue.
    offset: Option<i64>,
}

struct PubSubGenerator<'a> {
    load: &'a BenchWorkload,
    consumer_groups: u32,
    topics: Vec<String>,
    epoll: OwnedFd,
    /// Those of producers, then those of consumers.
    connections: Vec<PubSubConnection>,
    subscriptions: Vec<Subscription>,
    body: Vec<u8>,
    began: Instant,
    sent: u32,
    /// When each send without a response was due, by its number.
    in_flight: HashMap<u32, Instant>,
    /// Deliveries that are still expected.
    undelivered: i64,
    sends: LoadGeneratorStats,
    deliveries: LoadGeneratorStats,
}

pub(super) fn run(load: &BenchWorkload, subscribers: BenchSubscribers) -> Result<BenchLoadReport> {
    let mut generator = PubSubGenerator::subscribe(load, subscribers)?;
    generator.began = Instant::now();
    let timer = (load
        .requests_per_second
        .map(|rate| pace(&generator.epoll, rate)))
    .transpose()?;
    generator.run_for(load.warmup, None, timer.as_ref())?;
    let warmup = std::mem::replace(&mut generator.sends, LoadGeneratorStats::new()?);
    ensure!(warmup.failures == 0, "{:?}", warmup.first_failure);
    generator.deliveries = LoadGeneratorStats::new()?;

    let cpu = || {
        anyhow::Ok((
            process::cpu_seconds(std::process::id())?,
            cpu_of(&load.broker_pids)?,
        ))
    };
    let (from, before) = (Instant::now(), cpu()?);
    generator.run_for(load.duration, load.message_limit, timer.as_ref())?;
    let (elapsed, after) = (from.elapsed(), cpu()?);
    let broker_cpu = after.1.zip(before.1).map(|(after, before)| after - before);
    let mut measured = report(
        load,
        elapsed,
        after.0 - before.0,
        broker_cpu,
        &generator.sends,
    );
    let ms = |quantile| generator.deliveries.latency.value_at_quantile(quantile) as f64 / 1000.0;
    (measured.delivery_p50_ms, measured.delivery_p99_ms) = (Some(ms(0.5)), Some(ms(0.99)));

    drop(timer);
    let end = Instant::now() + DRAIN;
    while !generator.is_idle() && Instant::now() < end {
        generator.poll(end.saturating_duration_since(Instant::now()), None)?;
    }
    if !generator.is_idle() {
        let (sends, deliveries) = (generator.in_flight.len(), generator.undelivered);
        let missing = anyhow!("{sends} acknowledgements and {deliveries} deliveries are missing");
        generator.sends.add(Err(missing), 0);
    }
    measured.failures = generator.sends.failures;
    measured.first_failure = generator.sends.first_failure;
    Ok(measured)
}

impl<'a> PubSubGenerator<'a> {
    /// Connects, and lets all consumers pull at the ends of their queues.
    fn subscribe(load: &'a BenchWorkload, subscribers: BenchSubscribers) -> Result<Self> {
        let BenchWorkloadKind::Send { body_size } = load.kind else {
            bail!("only sends can have subscribers")
        };
        let mut generator = Self {
            load,
            consumer_groups: subscribers.consumer_groups,
            topics: subscribers.topic_names(load),
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            connections: Vec::new(),
            subscriptions: Vec::new(),
            body: vec![b'x'; body_size.max(TIMESTAMP_BYTES)],
            began: Instant::now(),
            sent: 0,
            in_flight: HashMap::new(),
            undelivered: 0,
            sends: LoadGeneratorStats::new()?,
            deliveries: LoadGeneratorStats::new()?,
        };
        for index in 0..load.connections + subscribers.connections {
            let socket = NonBlockingSocket::connect(load.broker, None)?;
            let data = epoll::EventData::new_u64(index as u64);
            epoll::add(&generator.epoll, socket.tcp(), data, epoll::EventFlags::IN)?;
            generator.connections.push(PubSubConnection {
                socket,
                input: vec![0; READ_BUFFER],
                input_len: 0,
                output: Vec::new(),
                output_written: 0,
                wants_write: false,
            });
        }
        for (topic, name) in generator.topics.iter().enumerate() {
            for queue in 0..load.queues {
                for consumer_group in 0..subscribers.consumer_groups {
                    let index = generator.subscriptions.len();
                    let connection = load.connections + index % subscribers.connections;
                    let out = &mut generator.connections[connection].output;
                    let fields = format_args!(r#""topic":"{name}","queueId":"{queue}""#);
                    write_request(out, GET_MAX_OFFSET, index as u32, fields, &[]);
                    generator.subscriptions.push(Subscription {
                        consumer_group,
                        topic,
                        queue,
                        offset: None,
                    });
                }
            }
        }
        for index in 0..generator.connections.len() {
            generator.flush(index)?;
        }
        let end = Instant::now() + DRAIN;
        while generator
            .subscriptions
            .iter()
            .any(|own| own.offset.is_none())
        {
            ensure!(
                Instant::now() < end,
                "the broker does not tell the ends of all queues"
            );
            generator.poll(DRAIN, None)?;
        }
        Ok(generator)
    }

    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.undelivered == 0
    }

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
            if now >= end || self.sends.has_reached(message_limit) {
                return Ok(());
            }
            while self.in_flight.len() < max_in_flight {
                let due = match self.load.requests_per_second {
                    Some(rate) => self.began + Duration::from_secs_f64(f64::from(self.sent) / rate),
                    None if self.is_idle() => now,
                    None => break,
                };
                if due > now {
                    break;
                }
                self.send(due)?;
            }
            self.poll(end - now, timer)?;
        }
    }

    fn send(&mut self, due: Instant) -> Result<()> {
        let number = self.sent;
        self.sent += 1;
        // The finalizer of SplitMix64 spreads consecutive numbers.
        let random = [0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb_u64]
            .into_iter()
            .fold(u64::from(number), |x, factor| {
                (x ^ x >> 29).wrapping_mul(factor)
            });
        let topic = &self.topics[(random >> 16) as usize % self.topics.len()];
        let queue = (random >> 48) % u64::from(self.load.queues);
        let (born, key, tag) = (unix_ms(), random >> 44, number % 3);
        let fields = format_args!(
            r#""a":"bench","b":"{topic}","c":"TBW102","d":"4","e":"{queue}","f":"0","g":"{born}","h":"0","i":"KEYS\u0001order-{key}\u0002UNIQ_KEY\u00017F000001{born:016X}{number:08X}\u0002WAIT\u0001true\u0002TAGS\u0001t{tag}","j":"0","k":"false","m":"false""#
        );
        let micros = (due - self.began).as_micros() as u64;
        self.body[..TIMESTAMP_BYTES].copy_from_slice(&micros.to_be_bytes());
        let index = number as usize % self.load.connections;
        let out = &mut self.connections[index].output;
        write_request(out, SEND_MESSAGE_V2, number, fields, &self.body);
        self.in_flight.insert(number, due);
        self.undelivered += i64::from(self.consumer_groups);
        let late = due.elapsed().as_micros() as u64;
        self.sends
            .send_schedule_delay
            .saturating_record(late.max(1));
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
                (TICK, Some(timer)) => drop(rustix::io::read(timer, &mut [0u8; 8])?),
                (index, _) => self.receive(index as usize)?,
            }
        }
        Ok(())
    }

    fn receive(&mut self, index: usize) -> Result<()> {
        let connection = &mut self.connections[index];
        (connection.socket).read(&mut connection.input, &mut connection.input_len)?;
        let (mut input, end) = (std::mem::take(&mut connection.input), connection.input_len);
        let (now, mut at) = (Instant::now(), 0);
        while let Some((response, used)) = BenchResponseView::take(&input[at..end])? {
            at += used;
            if index < self.load.connections {
                self.acknowledged(&response, now)?;
            } else {
                self.pulled(index, &response, now)?;
            }
        }
        input.copy_within(at..end, 0);
        let connection = &mut self.connections[index];
        (connection.input, connection.input_len) = (input, end - at);
        self.flush(index)
    }

    fn acknowledged(&mut self, response: &BenchResponseView<'_>, now: Instant) -> Result<()> {
        let due = self.in_flight.remove(&response.request_slot_index);
        let micros = (now - due.context("a response without a send")?).as_micros() as u64;
        if response.code == 0 {
            self.sends.add(Ok(1), micros);
        } else {
            self.undelivered -= i64::from(self.consumer_groups);
            self.sends.add(Err(anyhow!(response.remark())), micros);
        }
        Ok(())
    }

    /// Counts the messages of a response, and sends the next pull.
    fn pulled(
        &mut self,
        connection: usize,
        response: &BenchResponseView<'_>,
        now: Instant,
    ) -> Result<()> {
        ensure!(
            matches!(response.code, 0 | QUEUE_END | NO_MATCH),
            "a consumer got {}",
            response.remark()
        );
        for record in response.each_record() {
            let due = (record
                .get(BODY_POSITION..)
                .and_then(|body| body.first_chunk()))
            .context("a message that was not sent")?;
            let micros = (now - self.began).as_micros() as u64;
            self.deliveries
                .add(Ok(1), micros.saturating_sub(u64::from_be_bytes(*due)));
            self.undelivered -= 1;
        }
        let opaque = response.request_slot_index;
        let own =
            (self.subscriptions.get_mut(opaque as usize)).context("a response without a pull")?;
        let field = own.offset.map_or("offset", |_| "nextBeginOffset");
        let offset = (response.field(field))
            .with_context(|| format!("no {field} in {}", response.remark()))?;
        own.offset = Some(offset);
        let (topic, queue) = (&self.topics[own.topic], own.queue);
        let (prefix, group) = (&self.load.consumer_group, own.consumer_group);
        let fields = format_args!(
            r#""consumerGroup":"{prefix}{group}","topic":"{topic}","queueId":"{queue}","queueOffset":"{offset}","maxMsgNums":"32","sysFlag":"{PULL_FLAGS}","commitOffset":"{offset}","suspendTimeoutMillis":"{LONG_POLL_MS}","subscription":"*","subVersion":"0","expressionType":"TAG""#
        );
        write_request(
            &mut self.connections[connection].output,
            PULL_MESSAGE,
            opaque,
            fields,
            &[],
        );
        Ok(())
    }

    fn flush(&mut self, index: usize) -> Result<()> {
        let own = &mut self.connections[index];
        let is_blocked = own.socket.write(&mut own.output, &mut own.output_written)?;
        if std::mem::replace(&mut own.wants_write, is_blocked) != is_blocked {
            own.socket.set_interest(&self.epoll, index, is_blocked)?;
        }
        Ok(())
    }
}
