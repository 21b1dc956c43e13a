//! A producer that keeps one address, and fails the test if one of its sends fails.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::maybe_done;
use harness::{TIMEOUT, eventually};
use protocol::RemotingCommand;
use remoting::RemotingClient;
use tokio::task::JoinHandle;

use crate::common::load::{message, read_all};

/// Sends that are on their way at the same time.
const WINDOW: usize = 8;
/// After a pause this long, a member may have stopped holding requests. That takes a busy machine.
pub(crate) const LONG_PAUSE: Duration = Duration::from_millis(900);

pub(crate) fn numbered(number: usize) -> RemotingCommand {
    message(&number.to_string()).with_ext("queueId", "0")
}

/// Sends messages with the numbers from 1 on over one connection.
pub(crate) struct OrderedProducer {
    count: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<Vec<usize>>,
}

impl OrderedProducer {
    pub(crate) fn start(address: &str) -> Self {
        let (count, stop) = Default::default();
        let task = produce(address.to_owned(), Arc::clone(&count), Arc::clone(&stop));
        Self {
            task: tokio::spawn(task),
            count,
            stop,
        }
    }

    /// Waits for further responses, and for at least this long.
    pub(crate) async fn go_on(&self, time: Duration) {
        let (target, began) = (self.count.load(Ordering::Relaxed) + 50, Instant::now());
        eventually("more sends", async || {
            self.count.load(Ordering::Relaxed) >= target && began.elapsed() >= time
                || self.task.is_finished()
        })
        .await;
    }

    /// Stops, and checks that this master has the acknowledged messages once and in their order.
    pub(crate) async fn check(self, master: &str) {
        self.stop.store(true, Ordering::Relaxed);
        let acknowledged = self.task.await.unwrap();
        eventually("the last message", async || {
            let found = read_all(master).await;
            let stored: Vec<usize> = found.values().map(|body| body.parse().unwrap()).collect();
            assert!(stored.is_sorted_by(|a, b| a < b), "{stored:?}");
            let is_stored = |number: &usize| stored.binary_search(number).is_ok();
            acknowledged.iter().all(is_stored)
        })
        .await;
    }
}

/// Returns the acknowledged numbers.
async fn produce(address: String, count: Arc<AtomicUsize>, stop: Arc<AtomicBool>) -> Vec<usize> {
    let client = RemotingClient::default();
    let connection = client.connection(&address).await.unwrap();
    let (mut open, mut acknowledged) = (VecDeque::new(), Vec::new());
    let (mut last, mut has_paused) = (Instant::now(), false);
    for number in 1.. {
        if !stop.load(Ordering::Relaxed) {
            // It is sent when it is first polled.
            let mut response = Box::pin(maybe_done(connection.invoke(numbered(number), TIMEOUT)));
            response.as_mut().now_or_never();
            open.push_back((number, response));
            if open.len() < WINDOW {
                continue;
            }
        }
        let Some((number, mut response)) = open.pop_front() else {
            break;
        };
        response.as_mut().await;
        let response = response.as_mut().take_output().unwrap();
        has_paused |= std::mem::replace(&mut last, Instant::now()).elapsed() > LONG_PAUSE;
        match response {
            Ok(response) if response.is_success() => acknowledged.push(number),
            failed => assert!(has_paused, "message {number}: {failed:?}"),
        }
        count.fetch_add(1, Ordering::Relaxed);
    }
    acknowledged
}
