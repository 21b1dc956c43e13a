//! Puts load on one broker, over many connections that each have several requests in flight. The
//! generator runs in one thread with one epoll instance, so that it needs little CPU time itself.
//!
//! In a closed loop, each response is followed by the next request. In an open loop, requests are
//! due at fixed times. Latency is then measured from the due time rather than from the actual send,
//! which avoids coordinated omission.

mod grpc;
mod pubsub;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use hdrhistogram::Histogram;
use remoting::signature::Credentials;
use rustix::event::{Timespec, epoll};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};
use serde::Serialize;

pub use self::pubsub::BenchSubscribers;
pub use crate::frames::NUMBER;
use crate::frames::{
    BenchRequestTemplate, BenchResponseView, PullOptions, acknowledge, end_transaction,
};
use crate::process;
use crate::socket::{self, BufferedConnection};

/// Longest wait for missing responses at the end of the measurement.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The epoll token of the timer that drives an open loop. The tokens of the connections are
/// numbered from 0.
const TIMER_EVENT: u64 = u64::MAX;
/// The response code of a pull that found no message at its offset (PULL_NOT_FOUND).
const QUEUE_END: i32 = 19;
/// The response code of a pull whose filter matched none of the messages that the broker scanned
/// (PULL_RETRY_IMMEDIATELY).
const NO_MATCH: i32 = 20;
/// The limit for how late an open loop may send its requests, as a fraction of the measured
/// latency. The lateness and the latency are both taken at the 99th percentile. If the lateness
/// exceeds this limit, the benchmark result is invalid.
const MAX_LATENESS: f64 = 0.5;
/// If the generator uses more than this share of one core, it is the bottleneck, and the result is
/// invalid.
const CLIENT_CORE_LIMIT: f64 = 0.95;

#[derive(Clone, Debug)]
pub enum BenchWorkloadKind {
    Send {
        body_size: usize,
    },
    Pull {
        count: u32,
    },
    /// Sends transactional messages. A half message and its commit together count as one message.
    Transactions {
        body_size: usize,
    },
    /// Pops messages (5.x) from any queue. With `acknowledge`, each message is acknowledged in a
    /// separate request, as Java's consumer does.
    Pop {
        count: u32,
        acknowledge: bool,
    },
}

#[derive(Clone, Debug)]
pub struct BenchWorkload {
    pub kind: BenchWorkloadKind,
    pub broker: SocketAddr,
    /// If set, clients use gRPC at this address instead of the remoting protocol. With gRPC, only
    /// sends and pops are supported.
    pub grpc: Option<SocketAddr>,
    /// If set, the messages are sent to many topics, and these subscribers wait for messages on
    /// those topics.
    pub subscribers: Option<BenchSubscribers>,
    /// The number of popped messages that are acknowledged in one gRPC call. Stock clients make one
    /// call per message.
    pub acks_per_call: usize,
    pub connections: usize,
    pub in_flight_per_connection: usize,
    pub topic: String,
    pub queues: u32,
    /// The consumer group that pops.
    pub consumer_group: String,
    /// Whether each message is sent to the next queue in turn. If false, each connection always
    /// uses the same queue.
    pub rotates_queues: bool,
    /// Additional message properties besides the tag and the key, each encoded as
    /// `name\u{1}value\u{2}`. If a value contains the placeholder [`NUMBER`], the placeholder is
    /// replaced by the last three digits of the message's number.
    pub properties: String,
    /// An SQL92 filter expression for pulls. If it is set, the result counts every message that the
    /// broker has scanned, including those that do not match.
    pub filter: Option<String>,
    /// The total rate of requests over all connections. `None` means a closed loop.
    pub requests_per_second: Option<f64>,
    pub warmup: Duration,
    pub duration: Duration,
    /// If set, the measurement ends early after this many messages, or after the first failure.
    pub message_limit: Option<u64>,
    /// The ids of the broker processes. Their CPU time is measured to report the CPU time per
    /// message.
    pub broker_pids: Vec<u32>,
    /// The credentials with which send requests are signed.
    pub signed_by: Option<Credentials>,
    /// Connections use TLS 1.3.
    pub tls: bool,
}

/// How many different requests are signed in advance for each request slot.
const SIGNED_REQUESTS_PER_SLOT: u64 = 32;

impl BenchWorkload {
    /// Returns a closed-loop workload of sends, as used by the benchmark comparison.
    pub fn sends(broker: SocketAddr, connections: usize, window: usize) -> Self {
        BenchWorkload {
            kind: BenchWorkloadKind::Send { body_size: 1024 },
            broker,
            grpc: None,
            subscribers: None,
            acks_per_call: 32,
            connections,
            in_flight_per_connection: window,
            topic: "RocketctlBench".into(),
            queues: 4,
            consumer_group: "bench".into(),
            rotates_queues: false,
            properties: String::new(),
            filter: None,
            requests_per_second: None,
            warmup: Duration::ZERO,
            duration: Duration::from_secs(1),
            message_limit: None,
            broker_pids: Vec::new(),
            signed_by: None,
            tls: false,
        }
    }
}

/// Whether the broker answers a send with success.
pub fn accepts_sends(broker: SocketAddr) -> bool {
    run(&BenchWorkload {
        duration: Duration::from_millis(100),
        ..BenchWorkload::sends(broker, 1, 1)
    })
    .is_ok_and(|report| report.messages > 0 && report.failures == 0)
}

/// Starts a long poll at offset 0 of each queue of an empty topic. When this function returns, the
/// broker has accepted all polls. The polls stay pending until the returned connection is closed,
/// or until `wait` has passed.
pub fn start_long_polls(
    broker: SocketAddr,
    topic: &str,
    queues: u32,
    wait: Duration,
) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(broker)?;

    // Each request carries a slot index, which its response repeats.
    let mut requests = Vec::new();
    let mut add_pull = |queue: u32, slot_index: u32, options: &PullOptions<'_>| {
        let max_messages = 32;
        let counter = 0;
        let queue_offset = 0;
        let now_ms = 0;
        let mut template =
            BenchRequestTemplate::pull(topic, queue, slot_index, max_messages, options);
        template.write(counter, queue_offset, now_ms, &mut requests);
    };

    let long_poll = PullOptions {
        filter: None,
        long_poll_timeout_ms: wait.as_millis() as u64,
    };
    for queue in 0..queues {
        let slot_index = queue;
        add_pull(queue, slot_index, &long_poll);
    }

    // Add a probe: a pull that does not wait, with an unused slot index. The broker serves the
    // requests of a connection in order, so the response to the probe shows that the long polls
    // were accepted.
    let probe_queue = 0;
    let probe_slot = queues;
    add_pull(probe_queue, probe_slot, &PullOptions::default());
    stream.write_all(&requests)?;

    // The first response must be the probe's. If it belongs to a long poll, the broker answered
    // that poll instead of letting it wait.
    let mut responses = Vec::new();
    loop {
        let mut buffer = [0; 4096];
        let byte_count = stream.read(&mut buffer)?;
        ensure!(byte_count > 0, "the broker closed the connection");
        responses.extend_from_slice(&buffer[..byte_count]);
        if let Some((response, _)) = BenchResponseView::parse(&responses)? {
            ensure!(
                response.request_slot_index == probe_slot,
                "a pull did not wait: {}",
                response.header_text()
            );
            return Ok(stream);
        }
    }
}

/// The total CPU time of these processes in seconds, or `None` if there are none.
pub(crate) fn cpu_of(pids: &[u32]) -> Result<Option<f64>> {
    if pids.is_empty() {
        return Ok(None);
    }
    pids.iter()
        .map(|pid| process::cpu_seconds(*pid))
        .sum::<Result<f64>>()
        .map(Some)
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BenchLoadReport {
    pub connections: usize,
    pub window: usize,
    pub seconds: f64,
    pub messages: u64,
    pub failures: u64,
    pub messages_per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    pub max_ms: f64,
    /// The median delivery latency. It is measured from the time at which a send was due until a
    /// subscriber receives the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery_p50_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery_p99_ms: Option<f64>,
    /// The broker's CPU time per message, in microseconds. `None` if the broker's process is not
    /// visible.
    pub broker_cpu_us_per_message: Option<f64>,
    pub client_cores: f64,
    /// The 99th percentile of the lateness in an open loop. The lateness of a request is the time
    /// from when the request was due until it was sent.
    pub lateness_p99_ms: Option<f64>,
    /// Whether the result is invalid, because the generator was the bottleneck.
    pub void: bool,
    pub first_failure: Option<String>,
}

/// The state of one request in flight.
struct RequestSlot {
    requests: SlotRequests,
    scheduled_send_at: Instant,
    /// The number of messages that the last pop returned.
    popped_count: u64,
    /// The number of acknowledgements for the last pop that are still waiting for a response.
    pending_ack_count: u64,
}

impl RequestSlot {
    /// Continues the operation of this slot after `response`, if the operation consists of several
    /// requests. After a pop, appends the acknowledgements to `out`. After a half message, appends
    /// the commit. Returns whether the operation still waits for responses. A failed response ends
    /// the operation.
    #[inline]
    fn write_follow_up_requests(
        &mut self,
        load: &BenchWorkload,
        response: &BenchResponseView<'_>,
        out: &mut Vec<u8>,
    ) -> bool {
        if response.code != 0 {
            return false;
        }

        match load.kind {
            BenchWorkloadKind::Pop {
                acknowledge: true, ..
            } => {
                // While acknowledgements are pending, the response belongs to one of them.
                if self.pending_ack_count > 0 {
                    self.pending_ack_count -= 1;
                    return self.pending_ack_count > 0;
                }

                // No acknowledgement is pending, so this is the response to the pop. Acknowledge
                // the popped messages.
                self.popped_count = acknowledge(response, &load.topic, &load.consumer_group, out);
                self.pending_ack_count = self.popped_count;
                true
            }
            BenchWorkloadKind::Transactions { .. } => end_transaction(response, out),
            _ => false,
        }
    }
}

/// The source of the requests that a request slot sends.
enum SlotRequests {
    /// Each request is built from this template.
    Template(BenchRequestTemplate),
    /// Frames that were signed in advance, and are sent in turn.
    Signed(Vec<Vec<u8>>),
}

impl SlotRequests {
    fn write(&mut self, counter: u64, offset: u64, now_ms: u64, out: &mut Vec<u8>) {
        match self {
            Self::Template(template) => template.write(counter, offset, now_ms, out),
            Self::Signed(frames) => out.extend_from_slice(&frames[counter as usize % frames.len()]),
        }
    }
}

struct LoadGeneratorConnection {
    io: BufferedConnection,
    slots: Vec<RequestSlot>,
    idle_slots: Vec<u32>,
    pull_offset: u64,
}

pub(crate) struct LoadGeneratorStats {
    messages: u64,
    failures: u64,
    latency: Histogram<u64>,
    send_schedule_delay: Histogram<u64>,
    first_failure: Option<String>,
}

impl LoadGeneratorStats {
    /// Records a finished request: its number of messages and its latency, or its error.
    pub(crate) fn add(&mut self, result: Result<u64>, micros: u64) {
        match result {
            Ok(messages) => {
                self.messages += messages;
                self.latency.saturating_record(micros.max(1));
            }
            Err(error) => {
                self.failures += 1;
                self.first_failure.get_or_insert_with(|| error.to_string());
            }
        }
    }

    pub(crate) fn has_reached(&self, message_limit: Option<u64>) -> bool {
        message_limit.is_some_and(|limit| self.messages >= limit || self.failures > 0)
    }

    pub(crate) fn new() -> Result<Self> {
        Ok(LoadGeneratorStats {
            messages: 0,
            failures: 0,
            latency: Histogram::new_with_bounds(1, 120_000_000, 3)?,
            send_schedule_delay: Histogram::new_with_bounds(1, 120_000_000, 3)?,
            first_failure: None,
        })
    }

    /// Records a completed operation. `message_count` is the number of messages that the operation
    /// sent or received, and `response` is its last response. An operation without messages counts
    /// as a failure, unless it is a pull that has reached the end of its queue.
    #[inline]
    fn record_operation(
        &mut self,
        load: &BenchWorkload,
        response: &BenchResponseView<'_>,
        message_count: u64,
        latency_micros: u64,
    ) {
        self.messages += message_count;
        let is_queue_end =
            response.code == QUEUE_END && matches!(load.kind, BenchWorkloadKind::Pull { .. });
        if message_count > 0 || is_queue_end {
            self.latency.saturating_record(latency_micros.max(1));
        } else {
            self.failures += 1;
            self.first_failure
                .get_or_insert_with(|| response.header_text());
        }
    }
}

/// Runs a workload, and reports what was measured after its warm-up.
pub fn run(load: &BenchWorkload) -> Result<BenchLoadReport> {
    if let Some(address) = load.grpc {
        return grpc::run(load, address);
    }
    if let Some(subscribers) = load.subscribers {
        return pubsub::run(load, subscribers);
    }

    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let connections = connect_all(load, &poll)?;
    let started_at = Instant::now();
    let (schedule, timer) = start_open_loop(&poll, load)?.unzip();
    let mut generator = LoadGenerator {
        workload: load,
        epoll: poll,
        connections,
        unique_key_counter: 0,
        schedule,
        next_connection: 0,
    };
    generator.measure(started_at, timer.as_ref())
}

/// Opens the connections of a workload, and prepares the requests for the slots of each connection.
fn connect_all(load: &BenchWorkload, poll: &OwnedFd) -> Result<Vec<LoadGeneratorConnection>> {
    let body_size = match load.kind {
        BenchWorkloadKind::Send { body_size } | BenchWorkloadKind::Transactions { body_size } => {
            body_size
        }
        BenchWorkloadKind::Pull { .. } | BenchWorkloadKind::Pop { .. } => 0,
    };
    let body = vec![b'x'; body_size];
    let tls = load.tls.then(socket::tls_client_config).transpose()?;
    let slot_count = load.in_flight_per_connection as u32;

    let mut connections = Vec::with_capacity(load.connections);
    for index in 0..load.connections {
        let io = BufferedConnection::connect(load.broker, tls.as_ref(), poll, index)?;
        let queue = index as u32 % load.queues;
        let slots = (0..slot_count)
            .map(|slot| new_slot(load, queue, slot, &body))
            .collect::<Result<_>>()?;
        connections.push(LoadGeneratorConnection {
            io,
            slots,
            idle_slots: (0..slot_count).rev().collect(),
            pull_offset: 0,
        });
    }
    Ok(connections)
}

/// Creates one *slot* of a connection. A slot has one request in flight at a time, and holds that
/// request in encoded form for reuse. `queue` is the queue that the connection uses, and `body` is
/// the body of the messages to send.
fn new_slot(load: &BenchWorkload, queue: u32, slot_index: u32, body: &[u8]) -> Result<RequestSlot> {
    let mut template = match load.kind {
        BenchWorkloadKind::Send { .. } if load.rotates_queues => {
            BenchRequestTemplate::send_round_robin(&load.topic, load.queues, slot_index, body)
        }
        BenchWorkloadKind::Send { .. } => {
            BenchRequestTemplate::send(&load.topic, queue, slot_index, body)
        }
        BenchWorkloadKind::Pull { count } => {
            let options = PullOptions {
                filter: load.filter.as_deref(),
                long_poll_timeout_ms: 0,
            };
            BenchRequestTemplate::pull(&load.topic, queue, slot_index, count, &options)
        }
        BenchWorkloadKind::Transactions { .. } => {
            BenchRequestTemplate::half_message(&load.topic, queue, slot_index, body)
        }
        BenchWorkloadKind::Pop { count, .. } => {
            BenchRequestTemplate::pop(&load.topic, &load.consumer_group, slot_index, count)
        }
    };
    if !load.properties.is_empty() {
        template = template.with_properties(&load.properties, body);
    }

    let requests = match &load.signed_by {
        Some(user) => {
            SlotRequests::Signed(template.signed(user, SIGNED_REQUESTS_PER_SLOT, unix_ms())?)
        }
        None => SlotRequests::Template(template),
    };
    Ok(RequestSlot {
        requests,
        scheduled_send_at: Instant::now(),
        popped_count: 0,
        pending_ack_count: 0,
    })
}

/// The CPU time that the generator and the brokers have used up to an instant, in seconds.
#[derive(Clone, Copy)]
struct CpuSample {
    taken_at: Instant,
    client_cpu: f64,
    broker_cpu: Option<f64>,
}

impl CpuSample {
    fn take(load: &BenchWorkload, now: Instant) -> Result<Self> {
        Ok(Self {
            taken_at: now,
            client_cpu: process::cpu_seconds(std::process::id())?,
            broker_cpu: cpu_of(&load.broker_pids)?,
        })
    }

    /// Builds the report for a measurement that began when this sample was taken, and that ends at
    /// `now`.
    fn report_until(
        self,
        now: Instant,
        load: &BenchWorkload,
        stats: &LoadGeneratorStats,
    ) -> Result<BenchLoadReport> {
        let broker_cpu = cpu_of(&load.broker_pids)?
            .zip(self.broker_cpu)
            .map(|(after, before)| after - before);
        let client_cpu = process::cpu_seconds(std::process::id())? - self.client_cpu;
        Ok(report(
            load,
            now - self.taken_at,
            client_cpu,
            broker_cpu,
            stats,
        ))
    }
}

/// Builds the report of a measurement that took `elapsed`. `client_cpu` is the CPU time in seconds
/// that the load generator used during the measurement, and `broker_cpu` is the same for the
/// brokers, if known.
pub(crate) fn report(
    load: &BenchWorkload,
    elapsed: Duration,
    client_cpu: f64,
    broker_cpu: Option<f64>,
    stats: &LoadGeneratorStats,
) -> BenchLoadReport {
    let seconds = elapsed.as_secs_f64();
    let latency_ms = |quantile: f64| stats.latency.value_at_quantile(quantile) as f64 / 1000.0;
    let client_cores = client_cpu / seconds;

    // The result is void if the load generator was the bottleneck:
    // - At a fixed request rate, the generator was the bottleneck if it sent requests much later
    //   than scheduled. `MAX_LATENESS` is the limit, as a fraction of the measured latency.
    // - Without a fixed rate there is no schedule. The generator was then the bottleneck if it used
    //   nearly a whole CPU core.
    let lateness_p99_ms = load
        .requests_per_second
        .map(|_| stats.send_schedule_delay.value_at_quantile(0.99) as f64 / 1000.0);
    let is_generator_bottleneck = match lateness_p99_ms {
        Some(lateness_ms) => lateness_ms > latency_ms(0.99) * MAX_LATENESS,
        None => client_cores > CLIENT_CORE_LIMIT,
    };

    BenchLoadReport {
        connections: load.connections,
        window: load.in_flight_per_connection,
        seconds,
        messages: stats.messages,
        failures: stats.failures,
        messages_per_second: stats.messages as f64 / seconds,
        p50_ms: latency_ms(0.5),
        p99_ms: latency_ms(0.99),
        p999_ms: latency_ms(0.999),
        max_ms: stats.latency.max() as f64 / 1000.0,
        delivery_p50_ms: None,
        delivery_p99_ms: None,
        broker_cpu_us_per_message: match broker_cpu {
            Some(cpu_seconds) if stats.messages > 0 => {
                Some(cpu_seconds * 1e6 / stats.messages as f64)
            }
            _ => None,
        },
        client_cores,
        lateness_p99_ms,
        void: is_generator_bottleneck,
        first_failure: stats.first_failure.clone(),
    }
}

/// The phase of a benchmark run.
#[derive(Clone, Copy)]
enum BenchPhase {
    WarmingUp,
    Measuring {
        start_sample: CpuSample,
    },
    /// Nothing more is sent, and the outstanding responses are awaited.
    Draining,
}

/// The times at which the requests of an open loop are due.
struct SendSchedule {
    next_number: u32,
    next_due: Instant,
    gap: Duration,
}

impl SendSchedule {
    /// Starts a schedule of `rate` requests per second. Also returns a timer that fires each time a
    /// request is due. The timer is needed because the timeouts of `epoll` and tokio have a
    /// resolution of only one millisecond.
    fn start(rate: f64) -> Result<(Self, OwnedFd)> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;

        let gap = Duration::from_secs_f64(1.0 / rate);
        let schedule = Self {
            next_number: 0,
            // The timer is armed after `Instant::now()` is read here. So each tick comes slightly
            // after the due time of its request, never before it.
            next_due: Instant::now() + gap,
            gap,
        };

        let timer_spec = Itimerspec {
            it_interval: timespec(gap),
            it_value: timespec(gap),
        };
        timerfd_settime(&timer, TimerfdTimerFlags::empty(), &timer_spec)?;
        Ok((schedule, timer))
    }

    /// If the next request is due, returns its number and its due time, and advances the schedule.
    fn next_due(&mut self, now: Instant) -> Option<(u32, Instant)> {
        if self.next_due > now {
            return None;
        }

        let request = (self.next_number, self.next_due);
        self.next_number = self.next_number.wrapping_add(1);
        self.next_due += self.gap;
        Some(request)
    }
}

/// Starts the schedule of an open loop, and registers its timer with `poll` as [`TIMER_EVENT`].
/// Returns the schedule and the timer, or `None` for a closed loop.
fn start_open_loop(
    poll: &OwnedFd,
    load: &BenchWorkload,
) -> Result<Option<(SendSchedule, OwnedFd)>> {
    let Some(rate) = load.requests_per_second else {
        return Ok(None);
    };
    let (schedule, timer) = SendSchedule::start(rate)?;
    let event = epoll::EventData::new_u64(TIMER_EVENT);
    epoll::add(poll, &timer, event, epoll::EventFlags::IN)?;
    Ok(Some((schedule, timer)))
}

fn timespec(time: Duration) -> Timespec {
    Timespec {
        tv_sec: time.as_secs() as i64,
        tv_nsec: i64::from(time.subsec_nanos()),
    }
}

struct LoadGenerator<'a> {
    workload: &'a BenchWorkload,
    epoll: OwnedFd,
    connections: Vec<LoadGeneratorConnection>,
    unique_key_counter: u64,
    /// The send schedule of an open loop. `None` in a closed loop.
    schedule: Option<SendSchedule>,
    /// The connection that sends next in an open loop.
    next_connection: usize,
}

impl LoadGenerator<'_> {
    /// Runs the benchmark in three phases: warm-up, measurement and draining. While draining, it
    /// sends nothing more, and waits at most [`DRAIN_TIMEOUT`] for the outstanding responses.
    ///
    /// An *open loop* sends at a fixed rate, and `timer` wakes it up when a request is due. A
    /// *closed loop* sends a request whenever a response arrives, and has no timer.
    fn measure(&mut self, started_at: Instant, timer: Option<&OwnedFd>) -> Result<BenchLoadReport> {
        let load = self.workload;
        let measure_from = started_at + load.warmup;
        let mut stop_at = measure_from + load.duration;
        let mut stats = LoadGeneratorStats::new()?;
        let mut events = Vec::with_capacity(load.connections);

        // A closed loop starts by filling each connection with as many requests as it may have in
        // flight.
        if load.requests_per_second.is_none() {
            for index in 0..self.connections.len() {
                self.refill(index, started_at)?;
            }
        }

        let mut phase = BenchPhase::WarmingUp;
        let mut final_report = None;
        loop {
            let now = Instant::now();

            // At the end of the warm-up, discard its statistics.
            if matches!(phase, BenchPhase::WarmingUp) && now >= measure_from {
                let start_sample = CpuSample::take(load, now)?;
                phase = BenchPhase::Measuring { start_sample };
                stats = LoadGeneratorStats::new()?;
            }

            // The measurement ends at `stop_at`, or earlier at the message limit.
            if let BenchPhase::Measuring { start_sample } = phase {
                if stats.has_reached(load.message_limit) {
                    stop_at = now;
                }
                if now >= stop_at {
                    final_report = Some(start_sample.report_until(now, load, &stats)?);
                    phase = BenchPhase::Draining;
                }
            }

            let is_draining = matches!(phase, BenchPhase::Draining);
            if is_draining && (self.in_flight() == 0 || now > stop_at + DRAIN_TIMEOUT) {
                break;
            }

            if !is_draining {
                self.send_due(now, &mut stats)?;
            }

            // Wait for events, at most until the current phase ends.
            let timeout = match phase {
                BenchPhase::WarmingUp => measure_from.saturating_duration_since(now),
                BenchPhase::Measuring { .. } => stop_at.saturating_duration_since(now),
                BenchPhase::Draining => Duration::from_millis(50),
            };
            events.clear();
            let spare = rustix::buffer::spare_capacity(&mut events);
            match epoll::wait(&self.epoll, spare, Some(&timespec(timeout))) {
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) => continue,
                Err(e) => return Err(e.into()),
            }

            for event in &events {
                match (event.data.u64(), timer) {
                    (TIMER_EVENT, Some(timer)) => {
                        // Only clear the timer. The next iteration sends what is due.
                        rustix::io::read(timer, &mut [0u8; 8])?;
                    }
                    (connection_index, _) => {
                        let may_send = !is_draining;
                        self.handle_responses(connection_index as usize, &mut stats, may_send)?;
                    }
                }
            }
        }

        final_report.context("nothing was measured")
    }

    fn in_flight(&self) -> usize {
        self.connections
            .iter()
            .map(|connection| connection.slots.len() - connection.idle_slots.len())
            .sum()
    }

    /// Closed loop: sends a request for every free slot of the connection.
    fn refill(&mut self, index: usize, now: Instant) -> Result<()> {
        let now_ms = unix_ms();
        let connection = &mut self.connections[index];
        while let Some(slot_index) = connection.idle_slots.pop() {
            let slot = &mut connection.slots[slot_index as usize];
            slot.scheduled_send_at = now;
            self.unique_key_counter += 1;
            slot.requests.write(
                self.unique_key_counter,
                connection.pull_offset,
                now_ms,
                &mut connection.io.output,
            );
        }
        self.flush(index)
    }

    /// Sends the scheduled requests that are due. Only a workload with a fixed rate has a schedule,
    /// so this function does nothing for other workloads.
    ///
    /// Each request needs an idle *slot*, which is a connection's room for one request in flight.
    /// The connections are used in turn, and sending stops when no slot is idle.
    fn send_due(&mut self, now: Instant, stats: &mut LoadGeneratorStats) -> Result<()> {
        let now_ms = unix_ms();
        loop {
            // Find a connection with an idle slot first, because `next_due` removes the request
            // from the schedule.
            let idle_slot = (0..self.connections.len())
                .map(|i| (self.next_connection + i) % self.connections.len())
                .find_map(|i| Some((i, *self.connections[i].idle_slots.last()?)));
            let Some((connection_index, slot_index)) = idle_slot else {
                break;
            };
            let Some((_, due_at)) = self
                .schedule
                .as_mut()
                .and_then(|schedule| schedule.next_due(now))
            else {
                break;
            };

            self.next_connection = connection_index + 1;

            // The latency is measured from the time at which the request was due. Also record how
            // much later the request is really sent.
            let connection = &mut self.connections[connection_index];
            connection.idle_slots.pop();
            let slot = &mut connection.slots[slot_index as usize];
            slot.scheduled_send_at = due_at;
            let delay = Instant::now().saturating_duration_since(slot.scheduled_send_at);
            stats
                .send_schedule_delay
                .saturating_record((delay.as_micros() as u64).max(1));

            self.unique_key_counter += 1;
            slot.requests.write(
                self.unique_key_counter,
                connection.pull_offset,
                now_ms,
                &mut connection.io.output,
            );
            self.flush(connection_index)?;
        }
        Ok(())
    }

    /// Handles the responses that have arrived on one connection. Each response belongs to a
    /// *slot*, which tracks one operation in flight.
    ///
    /// A workload without a fixed rate is a *closed loop*. In a closed loop, each slot that has
    /// become idle sends a new request at once, provided that `may_send` is set.
    fn handle_responses(
        &mut self,
        connection_index: usize,
        stats: &mut LoadGeneratorStats,
        may_send: bool,
    ) -> Result<()> {
        let load = self.workload;
        let connection = &mut self.connections[connection_index];
        connection.io.read()?;
        let now = Instant::now();

        let mut consumed = 0;
        while let Some((response, length)) =
            BenchResponseView::parse(&connection.io.input[consumed..connection.io.input_len])?
        {
            consumed += length;
            let Some(slot) = connection
                .slots
                .get_mut(response.request_slot_index as usize)
            else {
                bail!(
                    "a response for the unknown slot {}",
                    response.request_slot_index
                )
            };

            // Some operations need further requests: a pop is followed by acknowledgements, and a
            // half message by the end of its transaction. The slot stays busy until then.
            let awaits_more_responses =
                slot.write_follow_up_requests(load, &response, &mut connection.io.output);
            if awaits_more_responses {
                continue;
            }

            // The slot's operation is complete. Free the slot, and count the messages of the
            // operation.
            let latency_micros = now
                .saturating_duration_since(slot.scheduled_send_at)
                .as_micros() as u64;
            connection.idle_slots.push(response.request_slot_index);
            let is_success = response.code == 0;
            let message_count = match load.kind {
                BenchWorkloadKind::Send { .. } | BenchWorkloadKind::Transactions { .. } => {
                    u64::from(is_success)
                }
                BenchWorkloadKind::Pull { .. } => {
                    advance_pull_offset(load, &response, &mut connection.pull_offset)
                }
                BenchWorkloadKind::Pop { .. } if !is_success => 0,
                // The response is that of the last acknowledgement, so it has no messages to count.
                BenchWorkloadKind::Pop {
                    acknowledge: true, ..
                } => slot.popped_count,
                BenchWorkloadKind::Pop { .. } => response.record_count(),
            };

            stats.record_operation(load, &response, message_count, latency_micros);
        }
        connection.io.consume(consumed);

        let is_closed_loop = load.requests_per_second.is_none();
        if may_send && is_closed_loop {
            self.refill(connection_index, now)
        } else {
            self.flush(connection_index)
        }
    }

    fn flush(&mut self, index: usize) -> Result<()> {
        self.connections[index].io.flush(&self.epoll)
    }
}

/// Advances `pull_offset` according to the response to a pull. Returns the number of messages to
/// count for this pull. With a filter, all messages that the broker has scanned are counted.
/// Without a filter, the messages in the response are counted.
#[inline]
fn advance_pull_offset(
    load: &BenchWorkload,
    response: &BenchResponseView<'_>,
    pull_offset: &mut u64,
) -> u64 {
    let start_offset = *pull_offset;
    let next_offset = response.field("nextBeginOffset");

    // At the end of the queue or after an error, pulls start again at the beginning of the queue.
    *pull_offset = match (response.code, next_offset, response.field("maxOffset")) {
        (0 | NO_MATCH, Some(next), Some(max)) if next < max => next as u64,
        (_, _, _) => response.field("minOffset").unwrap_or(0).max(0) as u64,
    };

    match response.code {
        0 | NO_MATCH if load.filter.is_some() => {
            next_offset.map_or(0, |next| (next as u64).saturating_sub(start_offset))
        }
        0 => response.record_count(),
        _ => 0,
    }
}

fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    /// A server that answers every complete frame with success, as a broker would.
    fn echo_broker() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                std::thread::spawn(move || {
                    loop {
                        let mut length = [0; 4];
                        if stream.read_exact(&mut length).is_err() {
                            return;
                        }
                        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
                        stream.read_exact(&mut frame).unwrap();
                        let header_len =
                            u32::from_be_bytes(frame[..4].try_into().unwrap()) as usize;
                        let header: serde_json::Value =
                            serde_json::from_slice(&frame[4..4 + header_len]).unwrap();
                        let response =
                            format!(r#"{{"code":0,"flag":1,"opaque":{}}}"#, header["opaque"]);
                        let mut out = ((4 + response.len()) as u32).to_be_bytes().to_vec();
                        out.extend_from_slice(&(response.len() as u32).to_be_bytes());
                        out.extend_from_slice(response.as_bytes());
                        stream.write_all(&out).unwrap();
                    }
                });
            }
        });

        at
    }

    fn load(rate: Option<f64>) -> BenchWorkload {
        BenchWorkload {
            kind: BenchWorkloadKind::Send { body_size: 100 },
            broker: echo_broker(),
            connections: 2,
            in_flight_per_connection: 4,
            topic: "T".into(),
            requests_per_second: rate,
            warmup: Duration::from_millis(20),
            duration: Duration::from_millis(200),
            broker_pids: vec![std::process::id()],
            ..BenchWorkload::sends(([127, 0, 0, 1], 0).into(), 2, 4)
        }
    }

    #[test]
    fn a_closed_loop_counts_every_answer() {
        let report = run(&load(None)).unwrap();
        assert!(report.messages > 8, "{report:?}");
        assert_eq!(report.failures, 0);
        assert!(report.p50_ms > 0.0 && report.p50_ms <= report.max_ms);
        assert!(report.broker_cpu_us_per_message.is_some());
    }

    #[test]
    fn a_load_ends_at_its_message_limit() {
        let report = run(&BenchWorkload {
            warmup: Duration::ZERO,
            duration: Duration::from_mins(1),
            message_limit: Some(100),
            ..load(None)
        })
        .unwrap();
        // The count can exceed the limit of 100, because the responses to all eight requests in
        // flight may be read at once.
        assert!((100..108).contains(&report.messages), "{report:?}");
    }

    #[test]
    fn an_open_loop_never_sends_more_than_was_due() {
        let report = run(&load(Some(500.0))).unwrap();
        assert!((1..=130).contains(&report.messages), "{report:?}");
        assert!(report.lateness_p99_ms.is_some());
    }
}
