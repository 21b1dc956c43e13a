//! The row `failover`: how long a dledger group accepts no sends when its leader is killed, and
//! when it transfers its leadership.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use admin::AdminClient;
use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use protocol::body::{DLedgerState, DLedgerStatus};
use protocol::header::SendMessageRequestHeader;
use protocol::{RemotingCommand, request_code, response_code};
use remoting::{ClientConfig, RemotingClient};
use tokio::task::JoinHandle;

use super::compare::{BenchContext, BenchResultRow, median};
use super::scenarios::{ASYNC, SYNC};
use super::servers::{BenchCluster, BenchDeploymentMode, BrokerImplementation};

const SENDERS: usize = 4;
const BODY: &[u8] = &[b'x'; 1024];
/// A send without a response after this time is tried at another broker.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause of a sender that was refused.
const RETRY_AFTER: Duration = Duration::from_millis(2);
/// If the group accepts no sends for this long, or is not complete again, the measurement fails.
const LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time with sends before a leader is taken away, and after it.
const STEADY_PERIOD: Duration = Duration::from_millis(500);

/// When sends were acknowledged; `.0` is the time at which each began.
#[derive(Default)]
struct FailoverBenchSenderState {
    acknowledged: Mutex<Vec<(Instant, Instant)>>,
    to: AtomicUsize,
    stop: AtomicBool,
}

struct FailoverBenchSenders {
    seen: Arc<FailoverBenchSenderState>,
    tasks: Vec<JoinHandle<()>>,
}

impl FailoverBenchSenders {
    fn start(brokers: &[SocketAddr]) -> Self {
        let seen = Arc::<FailoverBenchSenderState>::default();
        let brokers: Vec<String> = brokers.iter().map(ToString::to_string).collect();
        let tasks = (0..SENDERS)
            .map(|_| tokio::spawn(send_loop(brokers.clone(), Arc::clone(&seen))))
            .collect();
        Self { seen, tasks }
    }

    /// Time from `then` to the acknowledgement of the first send that began after it.
    async fn first_after(&self, then: Instant) -> Result<Duration> {
        loop {
            let first = {
                let acknowledged = self.seen.acknowledged.lock();
                acknowledged
                    .iter()
                    .filter(|(begun, _)| *begun >= then)
                    .map(|(_, ended)| *ended)
                    .min()
            };
            if let Some(first) = first {
                return Ok(first - then);
            }
            ensure!(then.elapsed() < LIMIT, "no send is taken any more");
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// The longest time without an acknowledgement since then.
    fn longest_gap(&self, since: Instant) -> Duration {
        let mut ends: Vec<Instant> = self
            .seen
            .acknowledged
            .lock()
            .iter()
            .map(|(_, ended)| *ended)
            .filter(|ended| *ended >= since)
            .collect();
        ends.sort();
        let last = ends.last().copied().unwrap_or_else(Instant::now);
        ends.windows(2)
            .map(|pair| pair[1] - pair[0])
            .max()
            .unwrap_or_else(|| last.elapsed())
    }

    async fn stop(self) -> Result<()> {
        self.seen.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.context("a sender ended")?;
        }
        Ok(())
    }
}

fn message() -> RemotingCommand {
    RemotingCommand::request(request_code::SEND_MESSAGE)
        .with_header(&SendMessageRequestHeader {
            producer_group: "bench".into(),
            topic: "failover".into(),
            default_topic: "TBW102".into(),
            default_topic_queue_nums: 4,
            queue_id: -1,
            ..SendMessageRequestHeader::default()
        })
        .with_body(BODY.to_vec())
}

/// Sends one message after the other to any broker that accepts it.
async fn send_loop(brokers: Vec<String>, seen: Arc<FailoverBenchSenderState>) {
    let client = RemotingClient::new(ClientConfig::default());
    while !seen.stop.load(Ordering::Relaxed) {
        let to = seen.to.load(Ordering::Relaxed);
        let begun = Instant::now();
        let response = client.invoke(&brokers[to], message(), SEND_TIMEOUT).await;
        if response.is_ok_and(|a| a.code == response_code::SUCCESS) {
            seen.acknowledged.lock().push((begun, Instant::now()));
            continue;
        }
        let next = (to + 1) % brokers.len();
        // This has no effect if another sender has already switched to the next broker.
        let _ = seen
            .to
            .compare_exchange(to, next, Ordering::Relaxed, Ordering::Relaxed);
        tokio::time::sleep(RETRY_AFTER).await;
    }
    client.shutdown().await;
}

/// Waits until all members follow the leader and have everything. Returns the leader.
async fn wait_for_stable_leader(admin: &AdminClient, brokers: &[SocketAddr]) -> Result<usize> {
    let level = |s: &DLedgerStatus| {
        s.state == DLedgerState::Leader
            && s.members.len() == brokers.len()
            && s.members.iter().all(|m| m.recently_active && m.sure)
    };
    let end = Instant::now() + LIMIT;
    loop {
        for (at, broker) in brokers.iter().enumerate() {
            let status = admin.dledger_status(&broker.to_string()).await;
            if status.is_ok_and(|s| level(&s)) {
                return Ok(at);
            }
        }
        ensure!(Instant::now() < end, "the group does not come together");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn measure(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut lines = Vec::new();
    for (flush, name) in [(ASYNC, "ASYNC_FLUSH"), (SYNC, "SYNC_FLUSH")] {
        let mut group = bench.start(
            BrokerImplementation::Ours,
            BenchDeploymentMode::Dledger,
            flush,
        )?;
        let (killed, handed) = runtime.block_on(measure_downtimes(&mut group, bench.args.kills))?;
        let longest = |of: &[f64]| of.iter().copied().fold(0.0, f64::max);
        let count = bench.args.kills;
        lines.extend([
            BenchResultRow::at_most(
                format!(
                    "{name}: kill -9 of the leader to the first accepted send, median of {count}"
                ),
                median(killed.iter().copied()),
                "ms",
                1_500.0,
            ),
            BenchResultRow::at_most("the longest of them", longest(&killed), "ms", 3_000.0),
            BenchResultRow::at_most(
                format!(
                    "{name}: longest gap in sends during a leadership transfer, longest of {count}"
                ),
                longest(&handed),
                "ms",
                200.0,
            ),
            BenchResultRow::reported("their median", median(handed.iter().copied()), "ms"),
        ]);
    }
    Ok(lines)
}

/// Milliseconds without accepted sends: after each kill, and during each leadership transfer.
async fn measure_downtimes(group: &mut BenchCluster, count: usize) -> Result<(Vec<f64>, Vec<f64>)> {
    let ms = |d: Duration| d.as_secs_f64() * 1_000.0;
    let brokers = group.brokers();
    let admin = AdminClient::new(RemotingClient::new(ClientConfig::default()), "");
    let (mut killed, mut handed) = (Vec::new(), Vec::new());
    for n in 1..=count {
        let leader = wait_for_stable_leader(&admin, &brokers).await?;
        let senders = FailoverBenchSenders::start(&brokers);
        senders.first_after(Instant::now()).await?;
        tokio::time::sleep(STEADY_PERIOD).await;
        let since = Instant::now();
        admin
            .dledger_transfer_leadership(&brokers[leader].to_string(), None)
            .await
            .context("handing over")?;
        tokio::time::sleep(STEADY_PERIOD).await;
        senders.first_after(Instant::now()).await?;
        handed.push(ms(senders.longest_gap(since)));

        let leader = wait_for_stable_leader(&admin, &brokers).await?;
        group.kill_at(leader)?;
        let died = Instant::now();
        killed.push(ms(senders.first_after(died).await?));
        senders.stop().await?;
        group.restart_at(leader)?;
        eprintln!(
            "failover {n}: {:.0} ms after the kill, {:.0} ms during the transfer",
            killed[n - 1],
            handed[n - 1]
        );
    }
    Ok((killed, handed))
}
