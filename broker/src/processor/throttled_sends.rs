//! The sends of one remoting connection that wait for a quota. Oneway sends also wait here while
//! the group has no master.
//!
//! They are set aside, so that the connection's other requests are served in the meantime. Each
//! topic has its own queue, and a new send joins it before any other check. This preserves the
//! order even if the quota or the master changes. Only the first send of a queue is charged to the
//! quota, so a client cannot take other clients' turns, and a rejected send costs nothing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::quota::MAX_DELAY;
use bytes::{Bytes, BytesMut};
use memory::MemoryReservation;
use protocol::RemotingHeaderView;
use protocol::frame::split_frame;
use protocol::send::SendHeader;
use remoting::Connection;
use remoting::server::RemotingRequestView;
use tokio::time::Instant;

use super::handler::RequestError;
use super::{
    BACKPRESSURE_PAUSE, RemotingConnectionState, RequestDispatcher, forward, is_send, namespace,
};
use crate::send::quotas::{MAX_THROTTLED_BYTES, SendThrottleMode, refuse_waiting_send};

/// How long past [`MAX_DELAY`] a send that was already charged may still be stored, for example
/// after a master change.
const MAX_LATENESS: Duration = Duration::from_millis(250);
/// The memory that a queued send takes in addition to its frame.
const SEND_OVERHEAD_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct ThrottledSends {
    by_topic: BTreeMap<Box<str>, ThrottledSendQueue>,
    bytes: usize,
    /// When [`resume`] must be called next. It is set as long as any queue has a send.
    due_at: Option<Instant>,
    /// The throttling state of the request that is being served.
    current: SendAttempt,
}

#[derive(Clone, Copy, Default)]
struct SendAttempt {
    is_queued: bool,
    is_charged: bool,
    waited_ms: u16,
}

struct ThrottledSendQueue {
    sends: VecDeque<ThrottledSend>,
    /// The number of queued sends that are not oneway, and can therefore be rejected.
    refusable_count: usize,
    /// When the first send of the queue is retried.
    resume_at: Instant,
}

struct ThrottledSend {
    frame: Bytes,
    queued_at: Instant,
    is_oneway: bool,
    is_charged: bool,
    /// This send's [`RemotingConnectionState::delayed_refusal`], kept here while it waits.
    delayed_refusal: Option<Box<RequestError>>,
    _memory: MemoryReservation,
}

impl ThrottledSend {
    fn request(&self, now: Instant) -> Option<RemotingRequestView<'_>> {
        let (serialize_type, header, body) = split_frame(self.frame.get(4..)?).ok()?;
        Some(RemotingRequestView {
            header: RemotingHeaderView::parse(serialize_type, header).ok()?,
            body,
            serialize_type,
            frame_len: self.frame.len(),
            received: now,
            namespaced: None,
        })
    }

    fn weight(&self) -> usize {
        self.frame.len() + SEND_OVERHEAD_BYTES
    }
}

impl ThrottledSendQueue {
    /// The index and the deadline of the next send that can expire.
    fn next_expiry(&self) -> Option<(usize, Instant)> {
        let (index, send) = self
            .sends
            .iter()
            .enumerate()
            .filter(|(_, send)| !send.is_oneway)
            .take(self.refusable_count)
            .find(|(_, send)| !send.is_charged)?;
        Some((index, send.queued_at + MAX_DELAY))
    }

    fn due_at(&self) -> Instant {
        let expiry = self.next_expiry();
        expiry.map_or(self.resume_at, |(_, deadline)| deadline.min(self.resume_at))
    }

    fn remove(&mut self, index: usize) -> Option<ThrottledSend> {
        let send = self.sends.remove(index)?;
        self.refusable_count -= usize::from(!send.is_oneway);
        Some(send)
    }

    /// Drops all sends that are not oneway. Returns the number of bytes freed.
    fn drop_refusable(&mut self) -> usize {
        if self.refusable_count == 0 {
            return 0;
        }

        self.refusable_count = 0;
        let mut freed_bytes = 0;
        self.sends.retain(|send| {
            if !send.is_oneway {
                freed_bytes += send.weight();
            }
            send.is_oneway
        });
        freed_bytes
    }
}

impl ThrottledSends {
    /// When [`resume`] has to be called.
    #[inline]
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    /// How the quotas treat the send that is being served.
    #[inline]
    pub(super) fn mode(&self, is_oneway: bool) -> SendThrottleMode {
        if self.current.is_charged {
            SendThrottleMode::Resumed
        } else if is_oneway {
            SendThrottleMode::Oneway
        } else {
            SendThrottleMode::Deferred {
                waited_ms: self.current.waited_ms,
            }
        }
    }

    /// Whether [`Self::queue_behind`] has nothing to do.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.due_at.is_none() && !self.current.is_charged
    }

    /// Queues a request if it is a send to a topic that already has waiting sends, and serves it
    /// otherwise.
    #[cold]
    pub(super) fn queue_behind(
        dispatcher: &RequestDispatcher,
        connection: &Arc<Connection>,
        local: &mut RemotingConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let broker = &dispatcher.broker_context.state;
        let throttled_sends = &mut local.throttled_sends;

        let header = is_send(request.header.code).then(|| SendHeader::parse(&request.header).ok());
        let topic = header.flatten().and_then(|header| {
            let namespace = namespace::of_request(&dispatcher.broker_context, &request).ok()?;
            Some(match namespace {
                Some(namespace) => namespace.qualify_topic(&header.topic, None).into(),
                None => header.topic,
            })
        });

        let Some(topic) = topic.filter(|topic| throttled_sends.by_topic.contains_key(&**topic))
        else {
            let was_charged = throttled_sends.current.is_charged;
            dispatcher.serve(connection, local, request, out);
            // The charge belonged to this request, which had blocked the connection. Clear it.
            if was_charged {
                local.throttled_sends.current.is_charged = false;
            }
            return;
        };

        if throttled_sends.push(broker, connection, &topic, &request, None) {
            return;
        }

        // There is no room in the queue. A oneway send cannot be rejected, so it blocks the
        // connection.
        if request.header.is_oneway() {
            connection.defer_request(BACKPRESSURE_PAUSE);
        } else {
            refuse(broker, local, &topic, &request, out);
        }
    }

    /// Makes the current send, which has been charged, wait for `delay`. If there is no room to
    /// queue it, it blocks its connection instead.
    #[cold]
    pub(super) fn defer(
        &mut self,
        broker: &BrokerState,
        connection: &Connection,
        request: &RemotingRequestView<'_>,
        delay: Duration,
    ) {
        if !self.current.is_queued
            && let Ok(header) = SendHeader::parse(&request.header)
            && self.push(broker, connection, &header.topic, request, Some(delay))
        {
            return;
        }
        self.current.is_charged = true;
        connection.defer_request(delay);
    }

    /// Adds a send to its topic's queue. `delay` is set if the send was already charged. Returns
    /// false if there is no room.
    fn push(
        &mut self,
        broker: &BrokerState,
        connection: &Connection,
        topic: &str,
        request: &RemotingRequestView<'_>,
        delay: Option<Duration>,
    ) -> bool {
        let is_oneway = request.header.is_oneway();
        let now = Instant::now();
        let weight = request.frame_len + SEND_OVERHEAD_BYTES;
        let memory = if delay.is_none() && self.bytes >= MAX_THROTTLED_BYTES {
            None
        } else if is_oneway {
            broker.pools.throttled_oneway_sends.try_reserve(weight)
        } else {
            forward::reserve(broker, connection, weight)
        };
        let Some(memory) = memory else {
            return false;
        };

        let send = ThrottledSend {
            frame: Bytes::copy_from_slice(&request.as_sent().to_command().to_frame()),
            queued_at: now,
            is_oneway,
            is_charged: delay.is_some(),
            delayed_refusal: None,
            _memory: memory,
        };
        self.bytes += send.weight();

        let queue = self
            .by_topic
            .entry(topic.into())
            .or_insert_with(|| ThrottledSendQueue {
                sends: VecDeque::new(),
                refusable_count: 0,
                resume_at: now + delay.unwrap_or_default(),
            });
        queue.refusable_count += usize::from(!is_oneway);
        queue.sends.push_back(send);

        let due_at = queue.resume_at.min(now + MAX_DELAY);
        self.due_at = Some(self.due_at.map_or(due_at, |previous| previous.min(due_at)));
        true
    }
}

/// Serves the sends that are due, and rejects those that have waited for [`MAX_DELAY`].
///
/// If the connection has closed, only oneway sends are kept, because the client already considers
/// the others failed.
pub(super) fn resume(
    dispatcher: &RequestDispatcher,
    connection: &Arc<Connection>,
    local: &mut RemotingConnectionState,
    out: &mut BytesMut,
) {
    let broker = &dispatcher.broker_context.state;
    let now = Instant::now();
    // Take the queues out of `local`, which serving a send needs mutably. Serving also overwrites
    // `current`, which may belong to a request that blocks the connection.
    let mut queues = std::mem::take(&mut local.throttled_sends.by_topic);
    let blocked_attempt = local.throttled_sends.current;
    if !connection.is_open() {
        local.quota_permits.release();
    }

    for (topic, queue) in &mut queues {
        let mut freed_bytes = 0;
        if !connection.is_open() {
            freed_bytes += queue.drop_refusable();
        }
        freed_bytes += serve_due_sends(dispatcher, connection, local, topic, queue, now, out);
        freed_bytes += refuse_expired_sends(broker, local, topic, queue, now, out);
        local.throttled_sends.bytes -= freed_bytes;
    }

    queues.retain(|_, queue| !queue.sends.is_empty());
    let throttled_sends = &mut local.throttled_sends;
    throttled_sends.due_at = queues.values().map(ThrottledSendQueue::due_at).min();
    throttled_sends.by_topic = queues;
    throttled_sends.current = blocked_attempt;
}

/// Serves sends from the front of a topic's queue until one has to wait again. Returns the number
/// of bytes freed.
fn serve_due_sends(
    dispatcher: &RequestDispatcher,
    connection: &Arc<Connection>,
    local: &mut RemotingConnectionState,
    topic: &str,
    queue: &mut ThrottledSendQueue,
    now: Instant,
    out: &mut BytesMut,
) -> usize {
    let broker = &dispatcher.broker_context.state;
    let mut freed_bytes = 0;

    while queue.resume_at <= now
        && let Some(send) = queue.sends.front_mut()
    {
        let wait_time = now - send.queued_at;
        let max_wait = if send.is_charged {
            MAX_DELAY + MAX_LATENESS
        } else {
            MAX_DELAY
        };
        if wait_time >= max_wait && !send.is_oneway {
            if let Some(request) = send.request(now) {
                refuse(broker, local, topic, &request, out);
            }
        } else {
            // While the send is served, its own delayed refusal replaces the connection's.
            std::mem::swap(&mut local.delayed_refusal, &mut send.delayed_refusal);
            local.throttled_sends.current = SendAttempt {
                is_queued: true,
                is_charged: send.is_charged,
                waited_ms: u16::try_from(wait_time.as_millis()).unwrap_or(u16::MAX),
            };
            if let Some(request) = send.request(now) {
                dispatcher.serve(connection, local, request, out);
            }
            std::mem::swap(&mut local.delayed_refusal, &mut send.delayed_refusal);
        }

        // A send that was deferred again stays at the front of its queue.
        if let Some(delay) = connection.take_deferral() {
            send.is_charged = local.throttled_sends.current.is_charged;
            queue.resume_at = now + delay;
        } else {
            freed_bytes += queue.remove(0).map_or(0, |send| send.weight());
        }
    }
    freed_bytes
}

/// Rejects the uncharged sends of a topic's queue that have waited for [`MAX_DELAY`]. Returns the
/// number of bytes freed.
fn refuse_expired_sends(
    broker: &BrokerState,
    local: &RemotingConnectionState,
    topic: &str,
    queue: &mut ThrottledSendQueue,
    now: Instant,
    out: &mut BytesMut,
) -> usize {
    let mut freed_bytes = 0;
    while let Some((index, deadline)) = queue.next_expiry()
        && deadline <= now
        && let Some(send) = queue.remove(index)
    {
        freed_bytes += send.weight();
        if let Some(request) = send.request(now) {
            refuse(broker, local, topic, &request, out);
        }
    }
    freed_bytes
}

fn refuse(
    broker: &BrokerState,
    local: &RemotingConnectionState,
    topic: &str,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    let refused = refuse_waiting_send(broker, local.principal.as_ref(), topic);
    refused.write_send(broker, request, out);
}
