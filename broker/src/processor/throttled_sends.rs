//! The sends of one remoting connection that wait for a quota. Oneway sends also wait here while the
//! group has no master.
//!
//! They are set aside, so that the connection's other requests are served meanwhile. Each topic has
//! a queue of its own, and a new send joins it before anything else is decided, which keeps the
//! order also through a change of the quota or of the master. Only the first send of a queue is
//! charged. So a client cannot take the turns of others, and a refused send costs nothing.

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

/// How late a send that was charged may still be stored, for example after a change of the master.
const MAX_LATENESS: Duration = Duration::from_millis(250);
/// What a queued send takes besides its frame.
const SEND_OVERHEAD_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct ThrottledSends {
    by_topic: BTreeMap<Box<str>, ThrottledSendQueue>,
    bytes: usize,
    /// Set as long as a queue is not empty.
    due_at: Option<Instant>,
    /// Of the request that is being served.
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
    /// Those that are not oneway.
    refusable_count: usize,
    /// When the first one is served again.
    resume_at: Instant,
}

struct ThrottledSend {
    frame: Bytes,
    queued_at: Instant,
    is_oneway: bool,
    is_charged: bool,
    /// Its own [`RemotingConnectionState::delayed_refusal`].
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
        let refusable = self
            .sends
            .iter()
            .enumerate()
            .filter(|(_, send)| !send.is_oneway);
        let mut refusable = refusable.take(self.refusable_count);
        let (index, send) = refusable.find(|(_, send)| !send.is_charged)?;
        Some((index, send.queued_at + MAX_DELAY))
    }

    fn due_at(&self) -> Instant {
        let expiry = self.next_expiry();
        expiry.map_or(self.resume_at, |(_, at)| at.min(self.resume_at))
    }

    fn remove(&mut self, index: usize) -> Option<ThrottledSend> {
        let send = self.sends.remove(index)?;
        self.refusable_count -= usize::from(!send.is_oneway);
        Some(send)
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

    /// Queues a request if it is a send to a topic for which others wait, and serves it otherwise.
    #[cold]
    pub(super) fn queue_behind(
        dispatcher: &RequestDispatcher,
        connection: &Arc<Connection>,
        local: &mut RemotingConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let broker = &dispatcher.broker_context.state;
        let own = &mut local.throttled_sends;
        let header = is_send(request.header.code).then(|| SendHeader::parse(&request.header).ok());
        let topic = header.flatten().and_then(|header| {
            let namespace = namespace::of_request(&dispatcher.broker_context, &request).ok()?;
            let qualified = namespace.map(|own| own.qualify_topic(&header.topic, None).into());
            Some(qualified.unwrap_or(header.topic))
        });
        let Some(topic) = topic.filter(|topic| own.by_topic.contains_key(&**topic)) else {
            let was_charged = own.current.is_charged;
            dispatcher.serve(connection, local, request, out);
            // The charge was for this request, which had blocked the connection.
            local.throttled_sends.current.is_charged &= !was_charged;
            return;
        };
        if own.push(broker, connection, &topic, &request, None) {
            return;
        }
        if request.header.is_oneway() {
            connection.defer_request(BACKPRESSURE_PAUSE);
        } else {
            refuse(broker, local, &topic, &request, out);
        }
    }

    /// Lets the send that is being served, and has been charged, wait for `delay`. If there is no
    /// room for it, it blocks its connection instead.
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

    /// `delay` is set for a send that was charged. Returns false if there is no room.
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
        let memory = match is_oneway {
            _ if delay.is_none() && self.bytes >= MAX_THROTTLED_BYTES => None,
            true => broker.pools.throttled_oneway_sends.try_reserve(weight),
            false => forward::reserve(broker, connection, weight),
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
        let queue = self.by_topic.entry(topic.into());
        let queue = queue.or_insert_with(|| ThrottledSendQueue {
            sends: VecDeque::new(),
            refusable_count: 0,
            resume_at: now + delay.unwrap_or_default(),
        });
        queue.refusable_count += usize::from(!is_oneway);
        queue.sends.push_back(send);
        let due_at = queue.resume_at.min(now + MAX_DELAY);
        self.due_at = Some(self.due_at.map_or(due_at, |at| at.min(due_at)));
        true
    }
}

/// Serves the sends whose turn has come, and refuses those that have waited for [`MAX_DELAY`]. If
/// the connection has closed, only oneway sends are kept: the others have failed for their client.
pub(super) fn resume(
    dispatcher: &RequestDispatcher,
    connection: &Arc<Connection>,
    local: &mut RemotingConnectionState,
    out: &mut BytesMut,
) {
    let broker = &dispatcher.broker_context.state;
    let now = Instant::now();
    let mut queues = std::mem::take(&mut local.throttled_sends.by_topic);
    let blocked = local.throttled_sends.current;
    if !connection.is_open() {
        local.quota_permits.release();
    }
    for (topic, queue) in &mut queues {
        let mut freed = 0;
        if !connection.is_open() && std::mem::take(&mut queue.refusable_count) > 0 {
            queue.sends.retain(|send| {
                freed += if send.is_oneway { 0 } else { send.weight() };
                send.is_oneway
            });
        }
        while let Some(send) = queue.sends.front_mut().filter(|_| queue.resume_at <= now) {
            let waited = now - send.queued_at;
            let limit = MAX_DELAY + MAX_LATENESS * u32::from(send.is_charged);
            if waited >= limit && !send.is_oneway {
                if let Some(request) = send.request(now) {
                    refuse(broker, local, topic, &request, out);
                }
            } else {
                std::mem::swap(&mut local.delayed_refusal, &mut send.delayed_refusal);
                local.throttled_sends.current = SendAttempt {
                    is_queued: true,
                    is_charged: send.is_charged,
                    waited_ms: u16::try_from(waited.as_millis()).unwrap_or(u16::MAX),
                };
                if let Some(request) = send.request(now) {
                    dispatcher.serve(connection, local, request, out);
                }
                std::mem::swap(&mut local.delayed_refusal, &mut send.delayed_refusal);
            }
            if let Some(delay) = connection.take_deferral() {
                send.is_charged = local.throttled_sends.current.is_charged;
                queue.resume_at = now + delay;
            } else {
                freed += queue.remove(0).map_or(0, |send| send.weight());
            }
        }
        while let Some((index, _)) = queue.next_expiry().filter(|(_, at)| *at <= now)
            && let Some(send) = queue.remove(index)
        {
            freed += send.weight();
            if let Some(request) = send.request(now) {
                refuse(broker, local, topic, &request, out);
            }
        }
        local.throttled_sends.bytes -= freed;
    }
    queues.retain(|_, queue| !queue.sends.is_empty());
    let own = &mut local.throttled_sends;
    own.due_at = queues.values().map(ThrottledSendQueue::due_at).min();
    (own.by_topic, own.current) = (queues, blocked);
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
