//! An unbounded channel with the same semantics as the one in [`std::sync::mpsc`]. A simulated
//! thread is suspended while it waits on the channel.

pub use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TryRecvError};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::Notify;

use super::scheduler::{self, is_simulated};

pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    let changed = Arc::default();
    (
        Sender(sender, Arc::clone(&changed)),
        Receiver(receiver, changed),
    )
}

#[derive(Debug)]
pub struct Sender<T>(mpsc::Sender<T>, Arc<Notify>);

impl<T> Sender<T> {
    pub fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.1.notify_waiters();
        self.0.send(value)
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), Arc::clone(&self.1))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.1.notify_waiters();
    }
}

#[derive(Debug)]
pub struct Receiver<T>(mpsc::Receiver<T>, Arc<Notify>);

impl<T> Receiver<T> {
    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        self.0.try_recv()
    }

    pub fn recv(&self) -> Result<T, RecvError> {
        self.recv_timeout(Duration::MAX).map_err(|_| RecvError)
    }

    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        if !is_simulated() {
            return self.0.recv_timeout(timeout);
        }
        let started = scheduler::now();
        let mut has_time = true;
        loop {
            match self.0.try_recv() {
                Ok(value) => return Ok(value),
                Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
                Err(TryRecvError::Empty) if has_time => {}
                Err(TryRecvError::Empty) => return Err(RecvTimeoutError::Timeout),
            }
            let left = timeout.saturating_sub(scheduler::now() - started);
            has_time = scheduler::wait(self.1.notified(), left);
        }
    }
}
