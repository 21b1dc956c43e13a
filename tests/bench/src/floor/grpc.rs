//! The minimal server (the "floor") for gRPC clients. The server has one thread, uses the same
//! HTTP/2 library as our broker, and makes one `pwrite` per message. It keeps no leases for the
//! messages that it delivers, so it responds to acknowledgements without processing them.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use bytes::{BufMut as _, Bytes, BytesMut};
use grpc::message::{
    AckMessageResponse, Message, ReceiveMessageRequest, ReceiveMessageResponse, SendMessageRequest,
    SendMessageResponse, Status, TelemetryCommand,
};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::task::{LocalSet, spawn_local};

/// The length of the prefix before each gRPC message.
const PREFIX: usize = 5;
const WINDOW: u32 = 4 << 20;

/// The subscription of a consumer group to a topic. At most one receive call is in flight for each
/// subscription.
#[derive(Default)]
struct FloorSubscription {
    messages: VecDeque<Message>,
    receive: Option<SendResponse<Bytes>>,
}

struct GrpcFloorBroker {
    log: File,
    /// The subscriptions, by topic and then by consumer group.
    subscriptions: HashMap<String, HashMap<String, FloorSubscription>>,
}

pub(super) fn run(listen: SocketAddr, log: File) -> Result<()> {
    let subscriptions = HashMap::new();
    let broker = Rc::new(RefCell::new(GrpcFloorBroker { log, subscriptions }));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    LocalSet::new().block_on(&runtime, async {
        let listener = TcpListener::bind(listen).await?;
        loop {
            let socket = listener.accept().await?.0;
            let broker = Rc::clone(&broker);
            socket.set_nodelay(true)?;
            spawn_local(async move {
                let mut builder = h2::server::Builder::new();
                builder.initial_connection_window_size(WINDOW);
                let mut connection = builder.handshake(socket).await?;
                while let Some((request, response)) = connection.accept().await.transpose()? {
                    spawn_local(serve(Rc::clone(&broker), request, response));
                }
                anyhow::Ok(())
            });
        }
    })
}

async fn serve(
    broker: Rc<RefCell<GrpcFloorBroker>>,
    request: http::Request<RecvStream>,
    response: SendResponse<Bytes>,
) -> Result<()> {
    let (head, mut body) = request.into_parts();
    let method = head.uri.path().rsplit('/').next().unwrap_or_default();
    let status = Some(Status::ok());
    if method == "Telemetry" {
        let _commands = respond(response, [TelemetryCommand::default()])?;
        while body.data().await.transpose()?.is_some() {}
        return Ok(());
    }

    let mut bytes = BytesMut::new();
    while let Some(part) = body.data().await.transpose()? {
        body.flow_control().release_capacity(part.len())?;
        bytes.extend_from_slice(&part);
    }
    let bytes = bytes.freeze().slice(PREFIX..);
    let mut broker = broker.borrow_mut();

    match method {
        "SendMessage" => {
            broker.log.write_all(&bytes)?;
            for mut message in SendMessageRequest::decode(bytes)?.messages {
                let system = message.system_properties.get_or_insert_default();
                system.receipt_handle = Some(system.message_id.clone());
                let topic = &message.topic.as_ref().context("no topic")?.name;
                let groups = broker.subscriptions.get_mut(topic).context("no group")?;
                for subscription in groups.values_mut() {
                    subscription.messages.push_back(message.clone());
                    subscription.deliver()?;
                }
            }
            let entries = Vec::new();
            finish(respond(
                response,
                [SendMessageResponse { status, entries }],
            )?)
        }
        "ReceiveMessage" => {
            let request = ReceiveMessageRequest::decode(bytes)?;
            let topic = request.message_queue.and_then(|queue| queue.topic);
            let [topic, group] = [topic, request.group].map(|name| name.unwrap_or_default().name);
            let subscription = broker
                .subscriptions
                .entry(topic)
                .or_default()
                .entry(group)
                .or_default();
            subscription.receive = Some(response);
            subscription.deliver()
        }
        _ => {
            let entries = Vec::new();
            finish(respond(response, [AckMessageResponse { status, entries }])?)
        }
    }
}

impl FloorSubscription {
    fn deliver(&mut self) -> Result<()> {
        let Some(receive) = self.receive.take_if(|_| !self.messages.is_empty()) else {
            return Ok(());
        };
        let responses = self
            .messages
            .drain(..)
            .map(|message| ReceiveMessageResponse {
                message: Some(message),
                ..ReceiveMessageResponse::default()
            });
        finish(respond(receive, responses)?)
    }
}

fn respond(
    mut response: SendResponse<Bytes>,
    messages: impl IntoIterator<Item: prost::Message>,
) -> Result<SendStream<Bytes>> {
    let mut bytes = BytesMut::new();
    for message in messages {
        let length = message.encoded_len();
        bytes.reserve(PREFIX + length);
        bytes.put_u8(0);
        bytes.put_u32(u32::try_from(length)?);
        message.encode(&mut bytes)?;
    }
    let head = http::Response::builder().header("content-type", "application/grpc");
    let mut stream = response.send_response(head.body(())?, false)?;
    stream.send_data(bytes.freeze(), false)?;
    Ok(stream)
}

fn finish(mut stream: SendStream<Bytes>) -> Result<()> {
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
    Ok(stream.send_trailers(trailers)?)
}
