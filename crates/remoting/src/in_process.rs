//! A client and a service in the same process. There is neither a socket nor a task between them:
//! the task that sends a request serves it, too, and a response goes directly to the task that
//! waits for it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use parking_lot::Mutex;
use protocol::frame::split_frame;
use protocol::{RemotingCommand, RemotingHeaderCache};

use crate::connection::{Connection, InvokeError, PendingResponse, RemotingRequestView};
use crate::server::{RemotingService, ServerConfig};

/// Larger buffers are freed after each request.
const MAX_RETAINED_BUFFER: usize = 16 * 1024;

/// The client's end of a connection. Its owner calls [`InProcessClient::check_liveness`] from time
/// to time.
pub struct InProcessClient<S: RemotingService> {
    service: Arc<S>,
    /// What the service sees of the client.
    client: Arc<Connection>,
    /// Has the requests that wait for responses.
    waiting: Arc<Connection>,
    desk: Mutex<InProcessServerState<S::ConnectionState>>,
    idle: Duration,
}

/// What serving a request needs.
#[derive(Default)]
struct InProcessServerState<L> {
    local: L,
    headers: RemotingHeaderCache,
    request: BytesMut,
    answers: BytesMut,
    /// When the last request came.
    active: Option<Instant>,
    ended: bool,
}

impl<S: RemotingService> InProcessClient<S> {
    /// Connects a client with this address. `asked` gets what the service asks the client, and may
    /// answer.
    pub fn connect(
        service: Arc<S>,
        peer: SocketAddr,
        local: SocketAddr,
        asked: impl Fn(&RemotingCommand) -> Option<RemotingCommand> + Send + Sync + 'static,
    ) -> Self {
        let config = ServerConfig::default();
        let waiting = Connection::new(local, peer, &config, Arc::default(), None);
        let answered = Arc::clone(&waiting);
        let receiver = move |client: &Connection, frames: &[u8]| {
            for command in commands(frames) {
                if command.is_response() {
                    answered.complete(command);
                } else if let Some(response) = asked(&command) {
                    client.complete(response);
                }
            }
        };
        let client = Connection::in_process(peer, local, &config, Box::new(receiver));
        service.opened(&client);
        let desk = InProcessServerState {
            active: Some(Instant::now()),
            ..InProcessServerState::default()
        };
        Self {
            service,
            client,
            waiting,
            desk: Mutex::new(desk),
            idle: config.idle,
        }
    }

    /// False once the connection has been closed.
    pub fn is_open(&self) -> bool {
        self.client.is_open()
    }

    /// Lets the service handle a request. The result waits for the response.
    ///
    /// # Errors
    ///
    /// If the connection is closed or the request is not a valid frame.
    pub fn send_request(
        &self,
        mut command: RemotingCommand,
    ) -> Result<InProcessCall<'_>, InvokeError> {
        let expected = self.waiting.register_pending(&mut command)?;
        let mut desk = self.desk.lock();
        let desk = &mut *desk;
        if desk.ended || !self.is_open() {
            return Err(InvokeError::Closed(self.waiting.peer().to_string()));
        }
        let received = Instant::now();
        desk.active = Some(received);
        desk.request.clear();
        command.encode_head(&mut desk.request);
        let mut strict = Vec::new();
        let parsed = split_frame(&desk.request[4..]).and_then(|(serialize_type, header, _)| {
            let header = desk.headers.parse(serialize_type, header, &mut strict)?;
            Ok((serialize_type, header))
        });
        // A server closes a connection whose frames it cannot read, too.
        let Ok((serialize_type, header)) = parsed else {
            return Err(InvokeError::Closed(self.waiting.peer().to_string()));
        };
        let request = RemotingRequestView {
            header,
            body: &command.body,
            serialize_type,
            frame_len: desk.request.len() + command.body.len(),
            received,
        };
        let (local, out) = (&mut desk.local, &mut desk.answers);
        self.service.request(&self.client, local, request, out);
        self.service.batch_end(&self.client, local, out);
        if !out.is_empty() {
            self.client.send_encoded(out);
            out.clear();
        }
        for buffer in [&mut desk.request, &mut desk.answers] {
            if buffer.capacity() > MAX_RETAINED_BUFFER {
                *buffer = BytesMut::new();
            }
        }
        Ok(InProcessCall(expected))
    }

    /// Ends a connection that was idle for too long, or that the service has closed. Returns
    /// whether it is still open.
    pub fn check_liveness(&self) -> bool {
        let active = self.desk.lock().active;
        if !self.is_open() || active.is_some_and(|at| at.elapsed() >= self.idle) {
            self.close();
        }
        self.is_open()
    }

    /// Closes the connection. Requests that wait for responses fail.
    pub fn close(&self) {
        let mut desk = self.desk.lock();
        self.client.close();
        if !std::mem::replace(&mut desk.ended, true) {
            self.service.closed(&self.client, &mut desk.local);
        }
        drop(desk);
        self.waiting.fail_pending();
        self.client.fail_pending();
    }
}

impl<S: RemotingService> Drop for InProcessClient<S> {
    fn drop(&mut self) {
        self.close();
    }
}

/// A request that was handled. Its response may come later.
pub struct InProcessCall<'a>(PendingResponse<'a>);

impl InProcessCall<'_> {
    /// Waits up to `timeout` for the service to respond.
    ///
    /// # Errors
    ///
    /// If no response arrives; see [`InvokeError`]. A response with an error code is `Ok`.
    pub async fn response(self, timeout: Duration) -> Result<RemotingCommand, InvokeError> {
        self.0.response(timeout).await
    }
}

/// The commands in these frames.
fn commands(mut frames: &[u8]) -> impl Iterator<Item = RemotingCommand> {
    std::iter::from_fn(move || {
        let (length, rest) = frames.split_first_chunk()?;
        let length = u32::from_be_bytes(*length) as usize;
        let (frame, rest) = rest.split_at_checked(length)?;
        frames = rest;
        RemotingCommand::decode(frame).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASK_BACK: i32 = 1;
    const LATER: i32 = 2;

    /// Repeats the body. Before that, it asks the client something, or keeps the response until the
    /// connection closes.
    #[derive(Default)]
    struct InProcessEchoService {
        asked: Mutex<Vec<tokio::task::JoinHandle<Option<i32>>>>,
        closed: Mutex<usize>,
    }

    impl RemotingService for InProcessEchoService {
        type ConnectionState = ();

        fn request(
            &self,
            connection: &Arc<Connection>,
            (): &mut (),
            request: RemotingRequestView<'_>,
            out: &mut BytesMut,
        ) {
            let response = RemotingCommand::response(0).reply_to(&request);
            let response = response.with_body(request.body.to_vec());
            match request.header.code {
                LATER => {}
                ASK_BACK => {
                    let client = Arc::clone(connection);
                    self.asked.lock().push(tokio::spawn(async move {
                        let question = RemotingCommand::request(7);
                        let said = client.invoke(question, Duration::from_secs(60)).await;
                        client.send(&response);
                        said.ok().map(|said| said.code)
                    }));
                }
                _ => response.encode(out),
            }
        }

        fn closed(&self, _: &Arc<Connection>, (): &mut ()) {
            *self.closed.lock() += 1;
        }
    }

    #[tokio::test]
    async fn both_ends_ask_and_answer_until_one_closes() {
        let (echo, at) = (
            Arc::new(InProcessEchoService::default()),
            ([127, 0, 0, 1], 1).into(),
        );
        let within = InProcessClient::connect(Arc::clone(&echo), at, at, |asked| {
            Some(RemotingCommand::response(asked.code + 1).reply_to(asked))
        });
        let timeout = Duration::from_secs(60);
        for code in [0, ASK_BACK] {
            let request = RemotingCommand::request(code).with_body("text");
            let answer = within
                .send_request(request)
                .unwrap()
                .response(timeout)
                .await
                .unwrap();
            assert_eq!(&*answer.body, b"text");
        }
        let asked = echo.asked.lock().pop().unwrap();
        assert_eq!(asked.await.unwrap(), Some(8));
        let waits = within
            .send_request(RemotingCommand::request(LATER))
            .unwrap();
        assert!(within.check_liveness());
        within.close();
        assert!(matches!(
            waits.response(timeout).await,
            Err(InvokeError::Closed(_))
        ));
        assert!(within.send_request(RemotingCommand::request(0)).is_err());
        drop(within);
        assert_eq!(*echo.closed.lock(), 1);
    }
}
