//! The sends of one remoting connection that wait for a quota. Oneway sends also wait here while
//! the group has no master.
//!
//! These sends are set aside, so that the connection's other requests are served in the meantime.
//! Each topic has its own queue of waiting sends. A new send joins its topic's queue before any
//! other check, which preserves the order even if the quota or the master changes. Only the first
//! send in a queue is charged to the quota. So a client cannot take other clients' turns, and a
//! rejected send uses no quota.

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

/// A send that was already charged to its quota may still be stored this long after [`MAX_DELAY`]
/// has passed, for example after a master change.
const MAX_LATENESS: Duration = Duration::from_millis(250);
/// The memory that a queued send takes in addition to its frame.
const SEND_OVERHEAD_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct ThrottledSends {
    by_topic: BTreeMap<Box<str>, ThrottledSendQueue>,
    bytes: usize,
    /// When [`resume`] must be called next. This is `Some` as long as any send is waiting.
    due_at: Option<Instant>,
    /// The throttling state of the request that is being served.
    current: SendAttempt,
}

#[derive(Clone, Copy, Default)]
struct SendAttempt {
    /// Whether the send is being retried from its topic's queue.
    is_queued: bool,
    /// Whether the send has been charged to its quota, so that a retry is not charged again.
    is_charged: bool,
    /// How long the send has waited in its queue.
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
    /// This send's [`RemotingConnectionState::delayed_refusal`]. It is kept here while the send
    /// waits.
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
    /// Returns the index and the deadline of the next send that can expire. Oneway sends, and sends
    /// that were already charged to the quota, are skipped.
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

    /// Whether no send is waiting, so that a request can be served without
    /// [`Self::queue_or_serve`].
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.due_at.is_none() && !self.current.is_charged
    }

    /// Serves a request, unless it is a send to a topic that already has waiting sends. Such a send
    /// is queued behind them.
    ///
    /// If the queue has no room, a oneway send is retried after a pause, and any other send is
    /// refused.
    #[cold]
    pub(super) fn queue_or_serve(
        dispatcher: &RequestDispatcher,
        connection: &Arc<Connection>,
        local: &mut RemotingConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let broker = &dispatcher.broker_context.state;
        let throttled_sends = &mut local.throttled_sends;

        // If the request is a valid send, find its topic. Qualify the topic with its namespace,
        // because the keys of `by_topic` are qualified too.
        let send_header = if is_send(request.header.code) {
            SendHeader::parse(&request.header).ok()
        } else {
            None
        };
        let topic = send_header.and_then(|header| {
            let namespace = namespace::of_request(&dispatcher.broker_context, &request).ok()?;
            Some(match namespace {
                Some(namespace) => namespace.qualify_topic(&header.topic, None).into(),
                None => header.topic,
            })
        });

        let Some(topic) = topic.filter(|topic| throttled_sends.by_topic.contains_key(&**topic))
        else {
            // No earlier send is in the way, so serve the request now.
            let was_charged = throttled_sends.current.is_charged;
            dispatcher.serve(connection, local, request, out);
            // A send that was charged to its quota but could not be queued pauses the connection
            // and leaves `is_charged` set (see `defer`). That send has now been retried. Clear the
            // flag, so that the next send is charged again.
            if was_charged {
                local.throttled_sends.current.is_charged = false;
            }
            return;
        };

        // The send has no delay of its own. It only waits for the earlier sends.
        let is_queued = throttled_sends.push(broker, connection, &topic, &request, None);
        if is_queued {
            return;
        }

        // There is no room in the queue. A oneway send cannot be refused, so it pauses the
        // connection instead.
        if request.header.is_oneway() {
            connection.defer_request(BACKPRESSURE_PAUSE);
        } else {
            refuse(broker, local, &topic, &request, out);
        }
    }

    /// Makes the current send wait for `delay`. The send has already been charged to its quota.
    ///
    /// A new send joins its topic's queue. If there is no room for the send, the whole connection
    /// is paused instead. A send that is already queued stays in its queue: [`serve_due_sends`]
    /// takes the deferral from the connection and applies it there.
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

    /// Adds a send to its topic's queue. Returns false if there is no room.
    ///
    /// `delay` is `Some` for a send that was already charged to its quota, and must wait that long.
    /// It is `None` for an uncharged send, which only waits for the earlier sends of its topic.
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

        // The connection's limit on queued bytes applies only to uncharged sends, because refusing
        // a charged send would waste the quota that it has used.
        let is_charged = delay.is_some();
        if !is_charged && self.bytes >= MAX_THROTTLED_BYTES {
            return false;
        }

        // Reserve the send's memory. Oneway sends have a memory pool of their own.
        let memory = if is_oneway {
            broker.pools.throttled_oneway_sends.try_reserve(weight)
        } else {
            forward::reserve(broker, connection, weight)
        };
        let Some(memory) = memory else {
            return false;
        };

        // Keep the request exactly as the client sent it. When the request is served, it is
        // authenticated again, and its names are qualified with its namespace again.
        let send = ThrottledSend {
            frame: Bytes::copy_from_slice(&request.as_sent().to_command().to_frame()),
            queued_at: now,
            is_oneway,
            is_charged,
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

        // `self.due_at` says when `resume` must be called next. That must be no later than when
        // this queue is retried, and no later than when this send expires.
        let due_at = queue.resume_at.min(now + MAX_DELAY);
        self.due_at = Some(self.due_at.map_or(due_at, |previous| previous.min(due_at)));
        true
    }
}

/// Serves the queued sends that are due, and refuses those that have waited for [`MAX_DELAY`].
///
/// If the connection has closed, only oneway sends are kept, because the client already considers
/// all other sends failed.
pub(super) fn resume(
    dispatcher: &RequestDispatcher,
    connection: &Arc<Connection>,
    local: &mut RemotingConnectionState,
    out: &mut BytesMut,
) {
    let broker = &dispatcher.broker_context.state;
    let now = Instant::now();

    // Take the queues out of `local`, because serving a send borrows `local` mutably.
    let mut queues = std::mem::take(&mut local.throttled_sends.by_topic);

    // A send outside the queues may have paused the connection, and its state is then in `current`.
    // Serving the queued sends overwrites `current`, so save it here and restore it at the end.
    let saved_attempt = local.throttled_sends.current;

    // A closed connection no longer counts toward the quotas' connection limits.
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
    throttled_sends.current = saved_attempt;
}

/// Serves the sends at the front of a topic's queue, if the queue's `resume_at` has come. Stops at
/// the first send that has to wait again. Returns the number of bytes freed.
///
/// A send that has waited too long is refused instead of served, unless it is oneway.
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
            // If a request fails authentication, its refusal is delayed and kept in
            // `local.delayed_refusal`. Each queued send has its own such field. Swap the two fields
            // while the send is served, so that no request gets another's refusal.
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

        // `serve` may have deferred the send again, which would pause the whole connection. Move
        // that delay to this queue, and keep the send at the queue's front. A send that was not
        // deferred is finished.
        if let Some(delay) = connection.take_deferral() {
            send.is_charged = local.throttled_sends.current.is_charged;
            queue.resume_at = now + delay;
        } else {
            freed_bytes += queue.remove(0).map_or(0, |send| send.weight());
        }
    }
    freed_bytes
}

/// Rejects the sends in a topic's queue that have waited for [`MAX_DELAY`] without being charged to
/// the quota. Returns the number of bytes freed.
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
