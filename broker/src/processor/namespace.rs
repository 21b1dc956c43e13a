//! Serves remoting clients that have a namespace, by qualifying the names in their requests with
//! that namespace. A request is rewritten right after its authentication, and not before, because
//! authentication needs the bytes as they were signed. The rules are in [`protocol::namespace`].

use bytes::{Bytes, BytesMut};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::frame::split_frame;
use protocol::namespace::{NAMESPACE_FIELD, Namespace};
use protocol::{RemotingCommand, RemotingHeaderView};
use remoting::connection::NamespacedRequest;
use remoting::{Connection, RemotingRequestView};

use super::RemotingConnectionState;
use super::handler::{RequestError, RequestHandlerResult, invalid};
use crate::context::BrokerContext;

/// The size limit for the header of a request with a namespace. The header grows when it is
/// translated, and its length must still fit into 24 bits.
const MAX_HEADER_BYTES: usize = 1 << 20;

/// Owns the parts of a request that were rewritten.
pub(super) struct QualifiedRequest<'a> {
    origin: NamespacedRequest<'a>,
    /// The rewritten header, encoded as a frame without a body.
    head: BytesMut,
    /// The rewritten body, or `None` if the body is unchanged.
    body: Option<Vec<u8>>,
}

impl QualifiedRequest<'_> {
    pub(super) fn view(&self) -> Result<RemotingRequestView<'_>, RequestError> {
        let header = split_frame(&self.head[4..])
            .and_then(|(format, header, _)| RemotingHeaderView::parse(format, header))
            .map_err(|error| RequestError::system_error(error.to_string()))?;
        let original = &self.origin.as_sent;
        let body = self.body.as_deref().unwrap_or(original.body);
        Ok(RemotingRequestView {
            header,
            body,
            frame_len: self.head.len() + body.len(),
            namespaced: Some(&self.origin),
            ..*original
        })
    }
}

/// The namespace in which a request is served.
pub(super) fn namespace_of_request(
    context: &BrokerContext,
    request: &RemotingRequestView<'_>,
) -> Result<Option<Namespace>, RequestError> {
    match request.header.ext_get(NAMESPACE_FIELD) {
        Some(name) if context.separates_namespaces() && !name.is_empty() => Namespace::new(&name)
            .map(Some)
            .map_err(|error| invalid(error.to_string())),
        _ => Ok(None),
    }
}

/// Rewrites a request so that its topic and group names are qualified with its namespace. Returns
/// `None` if the request is to be served unchanged, because it has no namespace or this broker does
/// not separate namespaces.
#[cold]
pub(super) fn qualify<'a>(
    context: &BrokerContext,
    connection: &Connection,
    connection_state: &mut RemotingConnectionState,
    request: &RemotingRequestView<'a>,
) -> Result<Option<Box<QualifiedRequest<'a>>>, RequestError> {
    // If namespaces are off, later requests of this connection need not be searched for one.
    connection_state.skips_namespace = !context.separates_namespaces();
    warn_if_ignored(context, connection, request);

    let Some(namespace) = namespace_of_request(context, request)? else {
        return Ok(None);
    };
    let header_len = request.frame_len.saturating_sub(request.body.len());
    if header_len > MAX_HEADER_BYTES {
        return Err(invalid(format!(
            "the header of a request with a namespace may have {MAX_HEADER_BYTES} bytes"
        )));
    }

    // Copy the header without the body, because `qualify_request` takes the body separately.
    let mut command =
        RemotingCommand::from_view(&request.header, request.serialize_type, Bytes::new());

    // If the request names no group, a retry topic such as `%RETRY%a_b` can be qualified in several
    // ways. Choose the way that gives an existing topic. Do so now, because the next step
    // overwrites the `topic` field.
    let retry_topic = existing_retry_topic(context, &namespace, &command);

    // Qualify the names in the ext fields and the body. If a retry topic was chosen above, it then
    // replaces the `topic` field.
    let body = namespace
        .qualify_request(command.code, &mut command.ext_fields, request.body)
        .map_err(|error| invalid(error.to_string()))?;
    if let Some(topic) = retry_topic {
        command = command.with_ext("topic", topic);
    }

    connection.set_namespace(&namespace);
    Ok(Some(Box::new(QualifiedRequest {
        origin: NamespacedRequest {
            namespace,
            as_sent: *request,
        },
        head: command.to_frame(),
        body,
    })))
}

/// Resolves the retry topic of a request that has no group field, and returns the topic's qualified
/// name. Without the group, a name such as `%RETRY%a_b` can be qualified in several ways. The first
/// candidate that exists as a topic is returned.
fn existing_retry_topic(
    context: &BrokerContext,
    namespace: &Namespace,
    request: &RemotingCommand,
) -> Option<String> {
    let topic = request.ext("topic")?;
    let names_group = || {
        ["consumerGroup", "producerGroup", "group"]
            .into_iter()
            .any(|field| request.ext(field).is_some())
    };
    if !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) || names_group() {
        return None;
    }

    let topics = &context.state.metadata.topics;
    namespace
        .topic_candidates(topic)
        .find(|candidate| topics.get(candidate).is_some())
}

/// Reports a request that has a namespace although this broker does not separate namespaces.
pub(super) fn warn_if_ignored(
    context: &BrokerContext,
    connection: &Connection,
    request: &RemotingRequestView<'_>,
) {
    if !context.separates_namespaces()
        && let Some(name) = request.header.ext_get(NAMESPACE_FIELD)
        && !name.is_empty()
    {
        context.ignored_namespaces.record(&name, connection.peer());
    }
}

/// Returns a function that strips the namespace from the names in the response to `request`.
pub(super) fn response_translator(
    request: &RemotingRequestView<'_>,
) -> impl FnOnce(RequestHandlerResult) -> RequestHandlerResult + Send + use<> {
    let namespace = request.namespace().cloned();
    let code = request.header.code;
    move |response| match namespace {
        Some(namespace) => response.map(|response| namespace.strip_response(code, response)),
        None => response,
    }
}
