//! If a gRPC client has a namespace, the broker prefixes the client's topic and group names with
//! that namespace. This module adds the prefix in requests and removes it in responses. The rules
//! are in [`protocol::namespace`].

use grpc::code;
use grpc::message::*;
use protocol::lite;
use protocol::namespace::{MAX_NAMES_PER_REQUEST, Namespace, NamespaceError};

use super::{GrpcCaller, GrpcGateway};

#[derive(Clone, Copy)]
pub(super) enum ResourceKind {
    Topic,
    Group,
}

/// A request that contains names of topics or groups.
pub(super) trait NamesResources {
    fn resources(&mut self) -> impl Iterator<Item = (ResourceKind, &mut Resource)>;
}

fn topic(resource: &mut Resource) -> (ResourceKind, &mut Resource) {
    (ResourceKind::Topic, resource)
}

fn group(resource: &mut Resource) -> (ResourceKind, &mut Resource) {
    (ResourceKind::Group, resource)
}

macro_rules! names_resources {
    ($($request:ident: $($field:ident)*;)*) => {
        $(impl NamesResources for $request {
            fn resources(&mut self) -> impl Iterator<Item = (ResourceKind, &mut Resource)> {
                [$(self.$field.as_mut().map($field)),*].into_iter().flatten()
            }
        })*
    };
}

names_resources! {
    QueryRouteRequest: topic;
    QueryAssignmentRequest: topic group;
    HeartbeatRequest: group;
    AckMessageRequest: topic group;
    ChangeInvisibleDurationRequest: topic group;
    ForwardMessageToDeadLetterQueueRequest: topic group;
    EndTransactionRequest: topic;
    RecallMessageRequest: topic;
    SyncLiteSubscriptionRequest: topic group;
}

impl NamesResources for SendMessageRequest {
    fn resources(&mut self) -> impl Iterator<Item = (ResourceKind, &mut Resource)> {
        self.messages
            .iter_mut()
            .filter_map(|message| message.topic.as_mut().map(topic))
    }
}

impl NamesResources for ReceiveMessageRequest {
    fn resources(&mut self) -> impl Iterator<Item = (ResourceKind, &mut Resource)> {
        let polled_topic = self
            .message_queue
            .as_mut()
            .and_then(|queue| queue.topic.as_mut());
        polled_topic
            .map(topic)
            .into_iter()
            .chain(self.group.as_mut().map(group))
    }
}

impl NamesResources for Settings {
    fn resources(&mut self) -> impl Iterator<Item = (ResourceKind, &mut Resource)> {
        let published = self
            .publishing
            .iter_mut()
            .flat_map(|publishing| &mut publishing.topics);
        let consumed = self.subscription.iter_mut().flat_map(|subscription| {
            let entries = subscription.subscriptions.iter_mut();
            let topics = entries.filter_map(|entry| entry.topic.as_mut().map(topic));
            topics.chain(subscription.group.as_mut().map(group))
        });
        published.map(topic).chain(consumed)
    }
}

impl GrpcGateway {
    /// Prefixes the topic and group names in a request with the client's namespace. Returns that
    /// namespace, or `None` if the request is served without one.
    #[inline]
    pub(super) fn qualify_with_namespace(
        &self,
        caller: &GrpcCaller,
        request: &mut impl NamesResources,
    ) -> Result<Option<Namespace>, Status> {
        // If the broker ignores namespaces, `qualify_resources` has no effect except to log a
        // warning. The client's first calls already trigger that warning, so skip
        // `qualify_resources` once the client has a session.
        if !self.separates_namespaces && caller.session.is_some() {
            return Ok(None);
        }
        self.qualify_resources(caller, request.resources().collect())
    }

    /// Prefixes the name of each resource with the client's namespace. Returns that namespace, or
    /// `None` if the request is served without one. This is the slow path of
    /// [`Self::qualify_with_namespace`].
    #[cold]
    fn qualify_resources(
        &self,
        caller: &GrpcCaller,
        resources: Vec<(ResourceKind, &mut Resource)>,
    ) -> Result<Option<Namespace>, Status> {
        let bad_request = |error: NamespaceError| Status::new(code::BAD_REQUEST, error.to_string());

        // A client may name its namespace in each resource and in the headers of the call.
        let namespaces = || {
            resources
                .iter()
                .map(|(_, resource)| &*resource.resource_namespace)
                .chain([caller.call.namespace()])
                .filter(|namespace_name| !namespace_name.is_empty())
        };

        let Some(namespace_name) = namespaces().next() else {
            return Ok(None);
        };

        // A broker that does not separate namespaces only logs a warning about the namespace.
        if !self.separates_namespaces {
            self.ignored_namespaces
                .record(namespace_name, caller.call.peer());
            return Ok(None);
        }

        if namespaces().any(|other| other != namespace_name) {
            let text = "a call may name only one namespace";
            return Err(Status::new(code::BAD_REQUEST, text));
        }
        let namespace = Namespace::new(namespace_name).map_err(bad_request)?;
        if resources.len() > MAX_NAMES_PER_REQUEST {
            return Err(bad_request(NamespaceError::TooManyNames));
        }

        for (kind, resource) in resources {
            resource.name = match kind {
                ResourceKind::Topic => {
                    // `qualify_topic` uses the consumer group only to recognize the name of a pop
                    // retry topic. No group is given here.
                    let consumer_group = None;
                    namespace.qualify_topic(&resource.name, consumer_group)
                }
                ResourceKind::Group => namespace.qualify_group(&resource.name),
            };
        }
        if let Some(session) = &caller.session {
            session.set_namespace(&namespace);
        }
        Ok(Some(namespace))
    }

    /// Like [`Self::qualify_with_namespace`], but also qualifies the names of the light queues in
    /// the messages.
    #[inline]
    pub(super) fn qualify_send(
        &self,
        caller: &GrpcCaller,
        request: &mut SendMessageRequest,
    ) -> Result<(), Status> {
        match self.qualify_with_namespace(caller, request)? {
            Some(namespace) => qualify_light_queues(&namespace, &mut request.messages),
            None => Ok(()),
        }
    }
}

#[cold]
fn qualify_light_queues(namespace: &Namespace, messages: &mut [Message]) -> Result<(), Status> {
    let mut count = 0;
    for message in messages {
        if let Some(queues) = message.user_properties.get_mut(lite::QUEUES_PROPERTY) {
            count += queues.split(',').count();
            if count > MAX_NAMES_PER_REQUEST {
                let text = NamespaceError::TooManyNames.to_string();
                return Err(Status::new(code::BAD_REQUEST, text));
            }
            let qualify = |queue| namespace.qualify_topic(queue, None);
            *queues = queues.split(',').map(qualify).collect::<Vec<_>>().join(",");
        }
    }
    Ok(())
}

/// Splits the qualified name in a response's `resource` back into the client's namespace and the
/// unqualified name. The namespace must be restored too, because clients send a queue's resource
/// back exactly as they received it.
pub(super) fn strip(namespace: Option<&Namespace>, resource: &mut Option<Resource>) {
    if let (Some(namespace), Some(resource)) = (namespace, resource) {
        *resource = Resource {
            resource_namespace: namespace.as_str().to_owned(),
            name: namespace.strip(&resource.name).into_owned(),
        };
    }
}

/// Removes the namespace from the names of the light queues in a delivered message.
#[cold]
pub(super) fn strip_light_queues(namespace: &Namespace, message: &mut Message) {
    if let Some(queues) = message.user_properties.get_mut(lite::QUEUES_PROPERTY) {
        let names = Vec::from_iter(queues.split(',').map(|queue| namespace.strip(queue)));
        *queues = names.join(",");
    }
}
