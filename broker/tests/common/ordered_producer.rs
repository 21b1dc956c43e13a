//! A producer that always sends to the same address, and fails the test if one of its sends fails.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::maybe_done;
use harness::{TIMEOUT, eventually};
use protocol::RemotingCommand;
use remoting::RemotingClient;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::common::load::{message, read_all};

/// The number of sends that are in flight at the same time.
const WINDOW: usize = 8;

pub(crate) fn numbered(number: usize) -> RemotingCommand {
    message(&number.to_string()).with_ext("queueId", "0")
}

/// Sends numbered messages over one connection. The numbers start at 1.
pub(crate) struct OrderedProducer {
    count: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl OrderedProducer {
    pub(crate) fn start(address: &str) -> Self {
        let (count, stop) = Default::default();
        let task = produce(address.to_owned(), Arc::clone(&count), Arc::clone(&stop));
        Self {
            task: runtime::task::spawn(task),
            count,
            stop,
        }
    }

    /// Keeps sending until further responses have arrived and at least `time` has passed.
    pub(crate) async fn go_on(&self, time: Duration) {
        let target = self.count.load(Ordering::Relaxed) + 50;
        let began = Instant::now();
        eventually("more sends", async || {
            self.count.load(Ordering::Relaxed) >= target && began.elapsed() >= time
                || self.task.is_finished()
        })
        .await;
    }

    /// Stops the producer. Then checks that the broker at `master` has every message exactly once
    /// and in order, starting with number 0.
    pub(crate) async fn check(self, master: &str) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
        let sent = Vec::from_iter(0..=self.count.load(Ordering::Relaxed));
        eventually("the last message", async || {
            let found = read_all(master).await;
            let stored: Vec<usize> = found.values().map(|body| body.parse().unwrap()).collect();
            assert!(sent.starts_with(&stored), "{stored:?}");
            stored.len() == sent.len()
        })
        .await;
    }
}

async fn produce(address: String, count: Arc<AtomicUsize>, stop: Arc<AtomicBool>) {
    let client = RemotingClient::default();
    let connection = client.connection(&address).await.unwrap();
    let mut open = VecDeque::new();
    for number in 1.. {
        if !stop.load(Ordering::Relaxed) {
            // Poll the future once, because the request is not sent until its future is first
            // polled.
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
        let is_acknowledged = response.as_ref().is_ok_and(RemotingCommand::is_success);
        assert!(is_acknowledged, "message {number}: {response:?}");
        count.fetch_add(1, Ordering::Relaxed);
    }
}
