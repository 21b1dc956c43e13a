//! The sends of one remoting connection that wait for a quota. Oneway sends also wait here while
//! the group has no master.
//!
//! These sends are set aside, so that the connection's other requests are served in the meantime.
//! Each topic has its own queue of waiting sends. If a topic has waiting sends, a new send joins
//! that queue before any other check is made. This keeps the sends in order even if the quota or
//! the master changes.
//!
//! Only the first send in a queue is charged to the quota. So a client cannot use up the quota
//! ahead of other clients, and a rejected send uses no quota.

use std::borrow::Cow;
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

/// The extra time that a send may wait beyond [`MAX_DELAY`] if it has already been charged to its
/// quota. Such a send can be late after a change of the master, for example.
const MAX_LATENESS: Duration = Duration::from_millis(250);
/// The memory that a queued send takes in addition to its frame.
const SEND_OVERHEAD_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct ThrottledSends {
    by_topic: BTreeMap<Box<str>, ThrottledSendQueue>,
    queued_bytes: usize,
    /// The time at which [`resume`] must be called next. This is `Some` as long as any send is
    /// waiting.
    due_at: Option<Instant>,
    /// The throttling state of the request that is being served.
    current_send: SendAttempt,
}

#[derive(Clone, Copy, Default)]
struct SendAttempt {
    /// Whether the send is being retried from its topic's queue.
    is_queued: bool,
    /// Whether the send has been charged to its quota, so that a retry is not charged again.
    is_charged: bool,
    /// Whether `is_charged` stays set for the retry, so that the send is not charged twice. This is
    /// true if the request was deferred after its quota check.
    keeps_charge: bool,
    /// How long the send has waited in its queue.
    waited_ms: u16,
}

/// Why a send joins its topic's queue.
#[derive(Clone, Copy)]
enum WaitReason {
    /// The send has been charged to its quota, and must wait for `delay`.
    ChargedToQuota { delay: Duration },
    /// The send has not been charged yet. It only waits for the earlier sends of its topic.
    BehindEarlierSends,
}

struct ThrottledSendQueue {
    sends: VecDeque<ThrottledSend>,
    /// The number of queued sends that are not oneway, and can therefore be rejected.
    refusable_count: usize,
    /// The time at which the first send of the queue is retried.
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
    /// Returns the time at which [`resume`] must be called next.
    #[inline]
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    /// Returns the throttle mode of the send that is being served.
    #[inline]
    pub(super) fn mode(&self, is_oneway: bool) -> SendThrottleMode {
        if self.current_send.is_charged {
            SendThrottleMode::Resumed
        } else if is_oneway {
            SendThrottleMode::Oneway
        } else {
            SendThrottleMode::Deferred {
                waited_ms: self.current_send.waited_ms,
            }
        }
    }

    /// Records that the current send request was deferred after it had been charged to its quota,
    /// so that its retry is not charged again.
    pub(super) fn keep_charge(&mut self) {
        self.current_send.is_charged = true;
        self.current_send.keeps_charge = true;
    }

    /// Like [`Self::keep_charge`], for a request that is deferred before its quota check. An
    /// earlier attempt may have charged it.
    pub(super) fn keep_charge_if_charged(&mut self) {
        if self.current_send.is_charged {
            self.keep_charge();
        }
    }

    /// Whether the send request that is being served comes from its topic's queue of throttled
    /// requests.
    pub(super) fn is_serving_queued_send(&self) -> bool {
        self.current_send.is_queued
    }

    /// Whether no send is waiting, so that a request can be served without
    /// [`Self::queue_or_serve`].
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.due_at.is_none() && !self.current_send.is_charged
    }

    /// Queues `request` if it is a send to a topic for which earlier sends are waiting. Serves any
    /// other request at once.
    ///
    /// A send that exceeds a quota waits in a queue for its topic. Later sends to that topic join
    /// the queue, so that they do not overtake the waiting send.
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

        let topic = qualified_topic_of_send(dispatcher, &request);
        let blocked_topic = topic.filter(|topic| throttled_sends.by_topic.contains_key(&**topic));
        let Some(topic) = blocked_topic else {
            // No earlier send is in the way, so serve the request now.
            //
            // `is_charged` is set if an earlier attempt has counted this send against its quota,
            // but found no room to queue it. The flag keeps this attempt from counting the send
            // again.
            let was_charged = throttled_sends.current_send.is_charged;
            throttled_sends.current_send.keeps_charge = false;
            dispatcher.serve(connection, local, request, out);

            // The send is finished or queued, so clear `is_charged`. Otherwise the connection's
            // next send would escape its quota. The exception is a send that was deferred again
            // (`keeps_charge`), which needs the flag for its retry.
            if was_charged && !local.throttled_sends.current_send.keeps_charge {
                local.throttled_sends.current_send.is_charged = false;
            }
            return;
        };

        let reason = WaitReason::BehindEarlierSends;
        let is_queued = throttled_sends.try_enqueue(connection, &topic, &request, reason);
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
    /// A new send joins its topic's queue. If the queue has no room for the send, the whole
    /// connection is paused instead.
    ///
    /// A send that is already queued stays in its queue. This method then records the delay on the
    /// connection, and [`serve_due_sends`] moves the delay from the connection to the queue.
    #[cold]
    pub(super) fn defer(
        &mut self,
        connection: &Connection,
        request: &RemotingRequestView<'_>,
        delay: Duration,
    ) {
        if !self.current_send.is_queued
            && let Ok(header) = SendHeader::parse(&request.header)
            && self.try_enqueue(
                connection,
                &header.topic,
                request,
                WaitReason::ChargedToQuota { delay },
            )
        {
            return;
        }
        self.current_send.is_charged = true;
        connection.defer_request(delay);
    }

    /// Adds a send that has to wait to its topic's queue. Returns false if there is no room.
    ///
    /// A send is *charged* if it has already been counted against its quota, and waits only for the
    /// delay that the quota has imposed.
    fn try_enqueue(
        &mut self,
        connection: &Connection,
        topic: &str,
        request: &RemotingRequestView<'_>,
        reason: WaitReason,
    ) -> bool {
        let is_oneway = request.header.is_oneway();
        let now = Instant::now();
        let weight = request.frame_len + SEND_OVERHEAD_BYTES;

        let (is_charged, delay) = match reason {
            WaitReason::ChargedToQuota { delay } => (true, delay),
            WaitReason::BehindEarlierSends => (false, Duration::ZERO),
        };

        // The connection's limit on queued bytes applies only to uncharged sends, because refusing
        // a charged send would waste the quota that it has used.
        if !is_charged && self.queued_bytes >= MAX_THROTTLED_BYTES {
            return false;
        }

        // Reserve the send's memory. Oneway sends have a memory pool of their own.
        let memory = if is_oneway {
            connection
                .memory()
                .throttled_oneway_sends
                .try_reserve(weight)
        } else {
            forward::reserve(connection, weight)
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
        self.queued_bytes += send.weight();

        let queue = self
            .by_topic
            .entry(topic.into())
            .or_insert_with(|| ThrottledSendQueue {
                sends: VecDeque::new(),
                refusable_count: 0,
                resume_at: now + delay,
            });
        // A oneway send gets no response, so it cannot be refused.
        queue.refusable_count += usize::from(!is_oneway);
        queue.sends.push_back(send);

        // `self.due_at` says when `resume` must be called next. That call must come in time to
        // retry this queue, and in time to refuse this send if it has waited for `MAX_DELAY`.
        let due_at = queue.resume_at.min(now + MAX_DELAY);
        self.due_at = Some(self.due_at.map_or(due_at, |previous| previous.min(due_at)));
        true
    }
}

/// Retries the queued sends that are due. Refuses the sends that have waited for [`MAX_DELAY`].
///
/// A send is *refusable* unless it is oneway. If the connection has closed, the refusable sends are
/// dropped, because the client already considers them failed.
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

    // `current_send` is the throttling state of the send that is being served. Serving the queued
    // sends overwrites that state. But a send that has paused the connection instead of joining a
    // queue still needs the state for its retry. So save `current_send` here, and restore it at the
    // end.
    let saved_current_send = local.throttled_sends.current_send;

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
        local.throttled_sends.queued_bytes -= freed_bytes;
    }

    queues.retain(|_, queue| !queue.sends.is_empty());
    let throttled_sends = &mut local.throttled_sends;
    throttled_sends.due_at = queues.values().map(ThrottledSendQueue::due_at).min();
    throttled_sends.by_topic = queues;
    throttled_sends.current_send = saved_current_send;
}

/// Serves the sends that wait in `queue`, which holds one connection's throttled sends to `topic`.
/// Returns the number of bytes that the finished sends have freed.
///
/// Nothing is served before the time `queue.resume_at`. The sends are served in order, until one of
/// them has to wait again. A send that has waited too long is refused instead of served, unless it
/// is oneway.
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
        // A send is *charged* once it has been counted against its quota. Refusing such a send
        // would waste that quota, so the send may wait a little longer.
        let max_wait = if send.is_charged {
            MAX_DELAY + MAX_LATENESS
        } else {
            MAX_DELAY
        };
        let wait_time = now - send.queued_at;
        let may_be_served = wait_time < max_wait || send.is_oneway;
        if may_be_served {
            serve_queued_send(dispatcher, connection, local, send, now, out);
        } else if let Some(request) = send.request(now) {
            refuse(broker, local, topic, &request, out);
        }

        // If the send has to wait again, its handler has requested a *deferral*, which would pause
        // the whole connection. Take the deferral back, and delay only this queue, with the send
        // still at its front. Remember whether the handler has charged the send. If there is no
        // deferral, the send is finished.
        if let Some(delay) = connection.take_deferral() {
            send.is_charged = local.throttled_sends.current_send.is_charged;
            queue.resume_at = now + delay;
        } else {
            freed_bytes += queue.remove(0).map_or(0, |send| send.weight());
        }
    }
    freed_bytes
}

/// Serves one send from a topic's queue. The state that was saved with the queued send is restored
/// for the attempt.
fn serve_queued_send(
    dispatcher: &RequestDispatcher,
    connection: &Arc<Connection>,
    local: &mut RemotingConnectionState,
    send: &mut ThrottledSend,
    now: Instant,
    out: &mut BytesMut,
) {
    let wait_time = now - send.queued_at;
    local.throttled_sends.current_send = SendAttempt {
        is_queued: true,
        is_charged: send.is_charged,
        keeps_charge: false,
        waited_ms: u16::try_from(wait_time.as_millis()).unwrap_or(u16::MAX),
    };

    // If a request fails authentication, its refusal is delayed and kept in
    // `local.delayed_refusal`. A queued send keeps its own refusal in `send.delayed_refusal`. Swap
    // the two fields while the send is served, so that no request gets the refusal of another
    // request.
    std::mem::swap(&mut local.delayed_refusal, &mut send.delayed_refusal);
    if let Some(request) = send.request(now) {
        dispatcher.serve(connection, local, request, out);
    }
    std::mem::swap(&mut local.delayed_refusal, &mut send.delayed_refusal);
}

/// Returns the topic of a send, qualified with its namespace like the keys of
/// [`ThrottledSends::by_topic`]. Returns `None` if the request is not a valid send.
fn qualified_topic_of_send<'a>(
    dispatcher: &RequestDispatcher,
    request: &RemotingRequestView<'a>,
) -> Option<Cow<'a, str>> {
    if !is_send(request.header.code) {
        return None;
    }
    let header = SendHeader::parse(&request.header).ok()?;
    let namespace = namespace::namespace_of_request(&dispatcher.broker_context, request).ok()?;
    Some(match namespace {
        Some(namespace) => namespace.qualify_topic(&header.topic, None).into(),
        None => header.topic,
    })
}

/// Rejects the expired sends in a topic's queue. A send expires if it has waited for [`MAX_DELAY`]
/// and has not been charged to the quota yet. Returns the number of bytes freed.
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
