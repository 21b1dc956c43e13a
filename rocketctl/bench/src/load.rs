//! Puts load on one broker: many connections with several requests in flight, in one thread with
//! one epoll, so that the generator itself needs little CPU time.
//!
//! In a closed loop each response is followed by the next request. In an open loop requests are due
//! at fixed times, and the latency counts from that time and not from the actual send (no
//! coordinated omission).

mod grpc;
mod pubsub;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};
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
    BenchRequestTemplate, BenchResponseView, PullFilterAndLongPollTimeout, acknowledge,
    end_transaction,
};
use crate::process;
use crate::socket::{self, BufferedConnection};

/// Longest wait for missing responses at the end of the measurement.
pub(crate) const DRAIN: Duration = Duration::from_secs(10);
/// Identifies the events of the timer of an open loop. Connections are numbered from 0.
const TICK: u64 = u64::MAX;
/// Responses to a pull: there is no message behind the offset (PULL_NOT_FOUND), or the filter
/// accepted none of those that the broker looked at (PULL_RETRY_IMMEDIATELY).
const QUEUE_END: i32 = 19;
const NO_MATCH: i32 = 20;
/// If an open loop sends later than due by more than this share of the measured latency, the result
/// is invalid.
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
    /// A half message and its commit count as one message.
    Transactions {
        body_size: usize,
    },
    /// Pops messages (5.x) from any queue. With `acknowledge`, each of them is acknowledged by a
    /// request of its own, as Java's consumer does.
    Pop {
        count: u32,
        acknowledge: bool,
    },
}

#[derive(Clone, Debug)]
pub struct BenchWorkload {
    pub kind: BenchWorkloadKind,
    pub broker: SocketAddr,
    /// Clients send or pop with gRPC, at this address.
    pub grpc: Option<SocketAddr>,
    /// Sends go to many topics, on which these consumers wait.
    pub subscribers: Option<BenchSubscribers>,
    /// How many popped messages one gRPC call acknowledges. Stock clients make a call for each.
    pub acks_per_call: usize,
    pub connections: usize,
    pub in_flight_per_connection: usize,
    pub topic: String,
    pub queues: u32,
    /// The consumer group that pops.
    pub consumer_group: String,
    /// Each message goes to the next queue. Otherwise each connection uses one queue.
    pub rotates_queues: bool,
    /// Properties that messages have besides tag and key, each as `name\u{1}value\u{2}`. In a
    /// value, [`NUMBER`] stands for the last three digits of the message's number.
    pub properties: String,
    /// An SQL92 expression for pulls. Then all messages count that the broker has looked at.
    pub filter: Option<String>,
    /// Requests per second in all; `None` means a closed loop.
    pub requests_per_second: Option<f64>,
    pub warmup: Duration,
    pub duration: Duration,
    /// The measurement ends early when it has counted so many messages, or a failure.
    pub message_limit: Option<u64>,
    /// Processes whose CPU time is divided by the number of messages.
    pub broker_pids: Vec<u32>,
    /// The user who signs sends.
    pub signed_by: Option<Credentials>,
    /// Connections use TLS 1.3.
    pub tls: bool,
}

/// Number of different signed requests of each slot.
const SIGNED: u64 = 32;

impl BenchWorkload {
    /// A closed loop of sends, as used by the comparison.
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

/// Lets a pull wait at the end of each queue of a topic. The broker has accepted all of them when
/// this returns; they wait until the connection is closed, or `wait` has passed.
pub fn waiting_pulls(
    broker: SocketAddr,
    topic: &str,
    queues: u32,
    wait: Duration,
) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(broker)?;
    let mut requests = Vec::new();
    let waiting = PullFilterAndLongPollTimeout {
        filter: None,
        long_poll_timeout_ms: wait.as_millis() as u64,
    };
    for queue in 0..queues {
        BenchRequestTemplate::pull(topic, queue, queue, 32, &waiting).write(0, 0, 0, &mut requests);
    }
    // This one is answered at once, and a connection's requests are served in their order.
    BenchRequestTemplate::pull(
        topic,
        0,
        queues,
        32,
        &PullFilterAndLongPollTimeout::default(),
    )
    .write(0, 0, 0, &mut requests);
    stream.write_all(&requests)?;
    let mut responses = Vec::new();
    loop {
        let mut some = [0; 4096];
        let got = stream.read(&mut some)?;
        ensure!(got > 0, "the broker closed the connection");
        responses.extend_from_slice(&some[..got]);
        if let Some((response, _)) = BenchResponseView::take(&responses)? {
            ensure!(
                response.request_slot_index == queues,
                "a pull did not wait: {}",
                response.remark()
            );
            return Ok(stream);
        }
    }
}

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
    /// From the time at which a send was due until a subscriber has its message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery_p50_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery_p99_ms: Option<f64>,
    /// `None` if the broker's process is not visible.
    pub broker_cpu_us_per_message: Option<f64>,
    pub client_cores: f64,
    /// How much later than due the requests of an open loop were sent.
    pub lateness_p99_ms: Option<f64>,
    /// The result is invalid, because the generator was the bottleneck.
    pub void: bool,
    pub first_failure: Option<String>,
}

struct BenchInFlightRequestSlot {
    template: BenchTemplateOrPresignedFrames,
    scheduled_send_at: Instant,
    /// Popped messages, and how many of their acknowledgements are not answered yet.
    popped_and_unacked_counts: (u64, u64),
}

/// The requests of a slot.
enum BenchTemplateOrPresignedFrames {
    /// One after the other is made of this frame.
    Made(BenchRequestTemplate),
    /// These are sent in turns.
    Signed(Vec<Vec<u8>>),
}

impl BenchTemplateOrPresignedFrames {
    fn write(&mut self, counter: u64, offset: u64, now_ms: u64, out: &mut Vec<u8>) {
        match self {
            Self::Made(template) => template.write(counter, offset, now_ms, out),
            Self::Signed(all) => out.extend_from_slice(&all[counter as usize % all.len()]),
        }
    }
}

struct LoadGeneratorConnection {
    io: BufferedConnection,
    slots: Vec<BenchInFlightRequestSlot>,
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
    /// Notes the end of a request: the number of messages, or why there are none.
    pub(crate) fn add(&mut self, done: Result<u64>, micros: u64) {
        match done {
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
}

pub fn run(load: &BenchWorkload) -> Result<BenchLoadReport> {
    if let Some(at) = load.grpc {
        return grpc::run(load, at);
    }
    if let Some(subscribers) = load.subscribers {
        return pubsub::run(load, subscribers);
    }
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let body = vec![
        b'x';
        match load.kind {
            BenchWorkloadKind::Send { body_size }
            | BenchWorkloadKind::Transactions { body_size } => body_size,
            BenchWorkloadKind::Pull { .. } | BenchWorkloadKind::Pop { .. } => 0,
        }
    ];
    let tls = load.tls.then(socket::encrypted).transpose()?;
    let mut connections = Vec::with_capacity(load.connections);
    for n in 0..load.connections {
        let io = BufferedConnection::connect(load.broker, tls.as_ref(), &poll, n)?;
        let queue = n as u32 % load.queues;
        let slots = (0..load.in_flight_per_connection as u32)
            .map(|slot| {
                let template = match load.kind {
                    BenchWorkloadKind::Send { .. } if load.rotates_queues => {
                        BenchRequestTemplate::send_round_robin(
                            &load.topic,
                            load.queues,
                            slot,
                            &body,
                        )
                    }
                    BenchWorkloadKind::Send { .. } => {
                        BenchRequestTemplate::send(&load.topic, queue, slot, &body)
                    }
                    BenchWorkloadKind::Pull { count } => {
                        let by = PullFilterAndLongPollTimeout {
                            filter: load.filter.as_deref(),
                            long_poll_timeout_ms: 0,
                        };
                        BenchRequestTemplate::pull(&load.topic, queue, slot, count, &by)
                    }
                    BenchWorkloadKind::Transactions { .. } => {
                        BenchRequestTemplate::half_message(&load.topic, queue, slot, &body)
                    }
                    BenchWorkloadKind::Pop { count, .. } => {
                        BenchRequestTemplate::pop(&load.topic, &load.consumer_group, slot, count)
                    }
                };
                let template = match &load.properties[..] {
                    "" => template,
                    more => template.with_properties(more, &body),
                };
                let template = match &load.signed_by {
                    Some(user) => BenchTemplateOrPresignedFrames::Signed(template.signed(
                        user,
                        SIGNED,
                        unix_ms(),
                    )?),
                    None => BenchTemplateOrPresignedFrames::Made(template),
                };
                Ok(BenchInFlightRequestSlot {
                    template,
                    scheduled_send_at: Instant::now(),
                    popped_and_unacked_counts: (0, 0),
                })
            })
            .collect::<Result<_>>()?;
        connections.push(LoadGeneratorConnection {
            io,
            slots,
            idle_slots: (0..load.in_flight_per_connection as u32).rev().collect(),
            pull_offset: 0,
        });
    }

    let began = Instant::now();
    let (schedule, timer) = pace(&poll, load)?.unzip();
    let measure_from = began + load.warmup;
    let mut stop_at = measure_from + load.duration;
    let mut generator = LoadGenerator {
        workload: load,
        epoll: poll,
        connections,
        unique_key_counter: 0,
        schedule,
        next_connection: 0,
    };
    let mut tally = LoadGeneratorStats::new()?;
    let mut measured: Option<(Instant, f64, Option<f64>)> = None;
    let own = std::process::id();
    let mut events = Vec::with_capacity(load.connections);

    if load.requests_per_second.is_none() {
        for n in 0..generator.connections.len() {
            generator.refill(n, began)?;
        }
    }
    let mut finished = None;
    loop {
        let now = Instant::now();
        if measured.is_none() && now >= measure_from {
            measured = Some((now, process::cpu_seconds(own)?, cpu_of(&load.broker_pids)?));
            tally = LoadGeneratorStats::new()?;
        }
        if measured.is_some() && finished.is_none() && tally.has_reached(load.message_limit) {
            stop_at = now;
        }
        if finished.is_none() && now >= stop_at {
            let Some((from, own_cpu, broker_cpu)) = measured else {
                bail!("nothing was measured")
            };
            let broker = cpu_of(&load.broker_pids)?
                .zip(broker_cpu)
                .map(|(after, before)| after - before);
            finished = Some((
                now - from,
                process::cpu_seconds(own)? - own_cpu,
                broker,
                std::mem::replace(&mut tally, LoadGeneratorStats::new()?),
            ));
        }
        if finished.is_some() && (generator.in_flight() == 0 || now > stop_at + DRAIN) {
            break;
        }
        let timeout = if finished.is_some() {
            Duration::from_millis(50)
        } else {
            generator.send_due(now, &mut tally)?;
            if measured.is_none() {
                measure_from
            } else {
                stop_at
            }
            .saturating_duration_since(now)
        };
        events.clear();
        match epoll::wait(
            &generator.epoll,
            rustix::buffer::spare_capacity(&mut events),
            Some(&timespec(timeout)),
        ) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => continue,
            Err(e) => return Err(e.into()),
        }
        for event in &events {
            match (event.data.u64(), &timer) {
                (TICK, Some(timer)) => {
                    rustix::io::read(timer, &mut [0u8; 8])?;
                }
                (n, _) => generator.serve(n as usize, &mut tally, finished.is_none())?,
            }
        }
    }

    let Some((elapsed, client_cpu, broker_cpu, tally)) = finished else {
        bail!("nothing was measured")
    };
    Ok(report(load, elapsed, client_cpu, broker_cpu, &tally))
}

/// The results of a measurement.
pub(crate) fn report(
    load: &BenchWorkload,
    elapsed: Duration,
    client_cpu: f64,
    broker_cpu: Option<f64>,
    tally: &LoadGeneratorStats,
) -> BenchLoadReport {
    let seconds = elapsed.as_secs_f64();
    let ms = |q: f64| tally.latency.value_at_quantile(q) as f64 / 1000.0;
    let client_cores = client_cpu / seconds;
    let lateness = load
        .requests_per_second
        .map(|_| tally.send_schedule_delay.value_at_quantile(0.99) as f64 / 1000.0);
    BenchLoadReport {
        connections: load.connections,
        window: load.in_flight_per_connection,
        seconds,
        messages: tally.messages,
        failures: tally.failures,
        messages_per_second: tally.messages as f64 / seconds,
        p50_ms: ms(0.5),
        p99_ms: ms(0.99),
        p999_ms: ms(0.999),
        max_ms: tally.latency.max() as f64 / 1000.0,
        delivery_p50_ms: None,
        delivery_p99_ms: None,
        broker_cpu_us_per_message: broker_cpu
            .filter(|_| tally.messages > 0)
            .map(|s| s * 1e6 / tally.messages as f64),
        client_cores,
        lateness_p99_ms: lateness,
        void: match lateness {
            Some(lateness) => lateness > ms(0.99) * MAX_LATENESS,
            None => client_cores > CLIENT_CORE_LIMIT,
        },
        first_failure: tally.first_failure.clone(),
    }
}

/// The times at which the requests of an open loop are due.
struct SendSchedule {
    next_number: u32,
    next_due: Instant,
    gap: Duration,
}

impl SendSchedule {
    /// Also returns a timer that fires each time a request is due. Timeouts of `epoll` and of tokio
    /// cannot be used, because they are whole milliseconds.
    fn start(rate: f64) -> Result<(Self, OwnedFd)> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let gap = Duration::from_secs_f64(1.0 / rate);
        let schedule = Self {
            next_number: 0,
            // The timer starts later, so at each tick a request is already due.
            next_due: Instant::now() + gap,
            gap,
        };
        let each = Itimerspec {
            it_interval: timespec(gap),
            it_value: timespec(gap),
        };
        timerfd_settime(&timer, TimerfdTimerFlags::empty(), &each)?;
        Ok((schedule, timer))
    }

    /// Takes the number and the time of the next request, if it is due.
    fn next_due(&mut self, now: Instant) -> Option<(u32, Instant)> {
        let next = (self.next_due <= now).then_some((self.next_number, self.next_due))?;
        (self.next_number, self.next_due) = (next.0.wrapping_add(1), next.1 + self.gap);
        Some(next)
    }
}

/// For an open loop: starts its schedule, and lets `poll` report the timer as [`TICK`].
fn pace(poll: &OwnedFd, load: &BenchWorkload) -> Result<Option<(SendSchedule, OwnedFd)>> {
    let Some(rate) = load.requests_per_second else {
        return Ok(None);
    };
    let (schedule, timer) = SendSchedule::start(rate)?;
    let event = epoll::EventData::new_u64(TICK);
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
    /// Set in an open loop.
    schedule: Option<SendSchedule>,
    /// The connection that sends next in an open loop.
    next_connection: usize,
}

impl LoadGenerator<'_> {
    fn in_flight(&self) -> usize {
        self.connections
            .iter()
            .map(|l| l.slots.len() - l.idle_slots.len())
            .sum()
    }

    /// Closed loop: sends a request for every free slot of the connection.
    fn refill(&mut self, n: usize, now: Instant) -> Result<()> {
        let now_ms = unix_ms();
        let link = &mut self.connections[n];
        while let Some(slot) = link.idle_slots.pop() {
            let s = &mut link.slots[slot as usize];
            s.scheduled_send_at = now;
            self.unique_key_counter += 1;
            s.template.write(
                self.unique_key_counter,
                link.pull_offset,
                now_ms,
                &mut link.io.output,
            );
        }
        self.flush(n)
    }

    /// Open loop: sends all requests that are due while there are free slots, on the connections in
    /// turns.
    fn send_due(&mut self, now: Instant, tally: &mut LoadGeneratorStats) -> Result<()> {
        let now_ms = unix_ms();
        loop {
            let free = (0..self.connections.len())
                .map(|i| (self.next_connection + i) % self.connections.len())
                .find_map(|i| Some((i, *self.connections[i].idle_slots.last()?)));
            let Some((n, slot)) = free else { break };
            let Some((_, due)) = self.schedule.as_mut().and_then(|all| all.next_due(now)) else {
                break;
            };
            self.next_connection = n + 1;
            let link = &mut self.connections[n];
            link.idle_slots.pop();
            let s = &mut link.slots[slot as usize];
            s.scheduled_send_at = due;
            let late = Instant::now().saturating_duration_since(s.scheduled_send_at);
            tally
                .send_schedule_delay
                .saturating_record((late.as_micros() as u64).max(1));
            self.unique_key_counter += 1;
            s.template.write(
                self.unique_key_counter,
                link.pull_offset,
                now_ms,
                &mut link.io.output,
            );
            self.flush(n)?;
        }
        Ok(())
    }

    fn serve(&mut self, n: usize, tally: &mut LoadGeneratorStats, go_on: bool) -> Result<()> {
        let link = &mut self.connections[n];
        link.io.read()?;
        let now = Instant::now();
        let mut at = 0;
        while let Some((response, used)) =
            BenchResponseView::take(&link.io.input[at..link.io.input_len])?
        {
            at += used;
            let Some(slot) = link.slots.get_mut(response.request_slot_index as usize) else {
                bail!("an answer for slot {}", response.request_slot_index)
            };
            if let BenchWorkloadKind::Pop {
                acknowledge: true, ..
            } = self.workload.kind
                && response.code == 0
            {
                let (_, open) = &mut slot.popped_and_unacked_counts;
                if *open == 0 {
                    let messages = acknowledge(
                        &response,
                        &self.workload.topic,
                        &self.workload.consumer_group,
                        &mut link.io.output,
                    );
                    slot.popped_and_unacked_counts = (messages, messages);
                    continue;
                }
                *open -= 1;
                if *open > 0 {
                    continue;
                }
            }
            if matches!(self.workload.kind, BenchWorkloadKind::Transactions { .. })
                && response.code == 0
                && end_transaction(&response, &mut link.io.output)
            {
                continue;
            }
            let micros = now
                .saturating_duration_since(slot.scheduled_send_at)
                .as_micros() as u64;
            link.idle_slots.push(response.request_slot_index);
            let messages = match self.workload.kind {
                BenchWorkloadKind::Send { .. } | BenchWorkloadKind::Transactions { .. } => {
                    u64::from(response.code == 0)
                }
                BenchWorkloadKind::Pull { .. } => {
                    let from = link.pull_offset;
                    let next = response.field("nextBeginOffset");
                    // At the end of the queue, pulls start again at its beginning.
                    link.pull_offset = match (response.code, next, response.field("maxOffset")) {
                        (0 | NO_MATCH, Some(next), Some(max)) if next < max => next as u64,
                        (_, _, _) => response.field("minOffset").unwrap_or(0).max(0) as u64,
                    };
                    match response.code {
                        0 | NO_MATCH if self.workload.filter.is_some() => {
                            next.map_or(0, |next| (next as u64).saturating_sub(from))
                        }
                        0 => response.records(),
                        _ => 0,
                    }
                }
                BenchWorkloadKind::Pop { acknowledge, .. } => match (response.code, acknowledge) {
                    (0, true) => slot.popped_and_unacked_counts.0,
                    (0, false) => response.records(),
                    _ => 0,
                },
            };
            tally.messages += messages;
            if messages == 0
                && !(response.code == QUEUE_END
                    && matches!(self.workload.kind, BenchWorkloadKind::Pull { .. }))
            {
                tally.failures += 1;
                tally.first_failure.get_or_insert_with(|| response.remark());
            } else {
                tally.latency.saturating_record(micros.max(1));
            }
        }
        link.io.consume(at);
        if go_on && self.workload.requests_per_second.is_none() {
            self.refill(n, now)
        } else {
            self.flush(n)
        }
    }

    fn flush(&mut self, n: usize) -> Result<()> {
        self.connections[n].io.flush(&self.epoll)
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
        // The responses to all eight requests in flight may be read at once.
        assert!((100..108).contains(&report.messages), "{report:?}");
    }

    #[test]
    fn an_open_loop_never_sends_more_than_was_due() {
        let report = run(&load(Some(500.0))).unwrap();
        assert!((1..=130).contains(&report.messages), "{report:?}");
        assert!(report.lateness_p99_ms.is_some());
    }
}
