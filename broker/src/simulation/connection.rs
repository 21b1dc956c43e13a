//! A remoting connection that has neither a socket nor a task. The broker code that serves a
//! request runs directly on the caller's thread.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;
use protocol::frame::split_frame;
use protocol::{RemotingCommand, RemotingHeaderCache};
use remoting::server::{RemotingRequestView, RemotingService};
use remoting::{Connection, InvokeError};
use runtime::sync::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::processor::{RemotingConnectionState, RequestDispatcher};

/// If a response has not arrived after this much real time, the simulation assumes a deadlock.
const DEADLOCK_TIMEOUT: Duration = Duration::from_mins(10);

pub(super) type ResponseFuture =
    Pin<Box<dyn Future<Output = Result<RemotingCommand, InvokeError>> + Send>>;

/// A connection to a broker.
#[derive(Clone)]
pub(super) struct SimulatedConnection(Arc<Mutex<ConnectionEnds>>);

struct ConnectionEnds {
    dispatcher: RequestDispatcher,
    connection: Arc<Connection>,
    local: RemotingConnectionState,
    headers: RemotingHeaderCache,
    next_opaque: i32,
    responses: HashMap<i32, RemotingCommand>,
    /// Requests that the broker has sent to the client.
    inbox: Vec<RemotingCommand>,
}

impl SimulatedConnection {
    pub(super) fn open(dispatcher: RequestDispatcher) -> Self {
        let local = dispatcher.broker_context.state.node.listen_address();
        let connection = Connection::detached(([127, 0, 0, 1], 50_000).into(), local);
        dispatcher.opened(&connection);
        Self(Arc::new(Mutex::new(ConnectionEnds {
            dispatcher,
            connection,
            local: RemotingConnectionState::default(),
            headers: RemotingHeaderCache::default(),
            next_opaque: 0,
            responses: HashMap::new(),
            inbox: Vec::new(),
        })))
    }

    /// Returns the future of the response. The request is served when this future is first polled.
    pub(super) fn request(&self, mut request: RemotingCommand) -> ResponseFuture {
        let ends = Arc::clone(&self.0);
        Box::pin(async move {
            let opaque = ends.lock().take_opaque();
            request.opaque = opaque;

            // A request that needs a cold queue is served again once the queue is loaded.
            let mut resume_signal = ends.lock().serve(&request);
            if resume_signal.is_some() {
                let ends = Arc::clone(&ends);
                runtime::task::spawn(async move {
                    while let Some(signal) = resume_signal {
                        let _ = signal.await;
                        resume_signal = ends.lock().serve(&request);
                    }
                });
            }

            let response = std::future::poll_fn(|cx| {
                let mut ends = ends.lock();
                ends.connection.wake_when_sent(cx.waker());
                ends.receive();
                ends.responses
                    .remove(&opaque)
                    .map_or(Poll::Pending, Poll::Ready)
            });
            let response = tokio::time::timeout(DEADLOCK_TIMEOUT, response).await;
            response.map_err(|_| InvokeError::Timeout("the broker".to_owned(), DEADLOCK_TIMEOUT))
        })
    }

    /// Closes the connection from the client's side. The broker's request dispatcher is not
    /// notified yet.
    pub(super) fn close(&self) {
        self.0.lock().connection.close();
    }

    /// Takes the requests that the broker has sent.
    pub(super) fn take_requests(&self) -> Vec<RemotingCommand> {
        let mut ends = self.0.lock();
        ends.receive();
        std::mem::take(&mut ends.inbox)
    }
}

impl ConnectionEnds {
    fn take_opaque(&mut self) -> i32 {
        self.next_opaque += 1;
        self.next_opaque
    }

    /// Dispatches the request. If the broker defers the request until a signal arrives, returns the
    /// receiver of that signal.
    fn serve(&mut self, request: &RemotingCommand) -> Option<oneshot::Receiver<()>> {
        let frame = request.to_frame();
        let mut strict = Vec::new();
        let (serialize_type, header, body) = split_frame(&frame[4..]).unwrap();
        let view = RemotingRequestView {
            header: self
                .headers
                .parse(serialize_type, header, &mut strict)
                .unwrap(),
            body,
            serialize_type,
            frame_len: frame.len(),
            received: Instant::now(),
            namespaced: None,
        };

        let connection = &self.connection;
        let local = &mut self.local;
        let mut out = BytesMut::new();
        self.dispatcher.request(connection, local, view, &mut out);
        self.dispatcher.batch_end(connection, local, &mut out);
        connection.send_encoded(&out);
        connection
            .take_deferral()
            .and(connection.take_resume_signal())
    }

    fn receive(&mut self) {
        let sent = self.connection.take_sent();
        let mut frames = &sent[..];
        while let Some((length, rest)) = frames.split_first_chunk() {
            let (frame, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
            frames = rest;
            match RemotingCommand::decode(frame).unwrap() {
                response if response.is_response() => {
                    self.responses.insert(response.opaque, response);
                }
                request => self.inbox.push(request),
            }
        }
    }
}

impl Drop for ConnectionEnds {
    fn drop(&mut self) {
        self.connection.close();
        self.dispatcher.closed(&self.connection, &mut self.local);
    }
}
