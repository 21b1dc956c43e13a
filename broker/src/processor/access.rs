//! Access control of remoting requests: their signatures, and what each request needs that has no
//! type of its own (see [`crate::authorization`]).
//!
//! The table of requests (`routes.rs`) has the [`RequiredPermission`] of each. The decision itself
//! is in [`broker_core::access`].

use std::net::SocketAddr;

use broker_core::BrokerState;
use broker_core::access::{
    AclActionSet, AclResourceType, RequestedAclResource, RequiredAclPermissions, quoted,
};
use protocol::body::{
    CreateTopicListRequestBody, DeleteSubscriptionGroupListRequestBody, DeleteTopicListRequestBody,
    LockBatchRequestBody, QueryAssignmentRequestBody, SubscriptionGroupConfig,
    SubscriptionGroupList,
};
use protocol::{RemotingCommand, json, lite, request_code as code};
use remoting::Connection;
use remoting::server::RemotingRequestView;
use remoting::signature::{ACCESS_KEY, RequestSignatureFields, SigningKey};

use super::attributes;
use super::consumption::TOPIC_LIST_SEPARATOR;
use super::handler::RequestError;
use crate::authorization::{
    AclResources, Authorizer, ClaimedCallerIdentity, ClientProtocol, PRINCIPAL_ADDRESS,
    PRINCIPAL_USER, Principal, audit, is_shared_topic, names_of, resource,
};

/// Stands for a topic or group that a request should name but does not.
const UNNAMED: &str = "*";
/// The ext fields that name a consumer group.
const GROUP_FIELDS: [&str; 5] = [
    "consumerGroup",
    "group",
    "groupName",
    "srcGroup",
    "destGroup",
];

/// Where a request names topics and groups.
#[derive(Clone, Copy)]
enum AclResourceSource {
    Fields,
    /// Nowhere: it concerns all of them.
    All,
    /// In its body.
    Body(fn(&RequiredPermission, &[u8]) -> RequestBodyAclResourcesResult),
}

/// What a request does with the topics and groups that it names.
#[derive(Clone, Copy)]
pub(super) struct RequiredPermission {
    topic_actions: AclActionSet,
    group_actions: AclActionSet,
    cluster_actions: AclActionSet,
    resource_source: AclResourceSource,
    /// It need not name any.
    resources_optional: bool,
    /// With the accounts of `plain_acl.yml`, only administrators may send it.
    needs_admin: bool,
    /// Every user of 5.3 may send it.
    allows_any_user: bool,
    /// Users with `Sub` on the topic may send the request, too.
    allows_consumers: bool,
    /// The permissions are needed only by users of 5.3.
    skips_plain_acl: bool,
    /// Brokers send it to each other all the time, so only refusals are in the audit log.
    is_inter_broker: bool,
    is_checked_by_handler: bool,
}

impl RequiredPermission {
    /// Whether the request is one of administrators or of other brokers.
    pub(super) fn may_use_reserve(&self) -> bool {
        self.is_administrative()
            || self.is_inter_broker
            || self.cluster_actions != AclActionSet::NONE
    }

    /// Only super users may send it, or accounts with `admin: true`.
    pub(super) const SUPER_USER: Self = Self {
        topic_actions: AclActionSet::NONE,
        group_actions: AclActionSet::NONE,
        cluster_actions: AclActionSet::NONE,
        resource_source: AclResourceSource::Fields,
        resources_optional: false,
        needs_admin: false,
        allows_any_user: false,
        allows_consumers: false,
        skips_plain_acl: false,
        is_inter_broker: false,
        is_checked_by_handler: false,
    };

    /// One of our own requests between brokers: it needs a super user, or `admin: true`.
    pub(super) const BROKER: Self = Self {
        needs_admin: true,
        is_inter_broker: true,
        ..Self::SUPER_USER
    };

    /// Everybody with an account may send it.
    pub(super) const ACCOUNT: Self = Self {
        allows_any_user: true,
        ..Self::SUPER_USER
    };

    /// The handler decodes it into a typed request, and authorizes that.
    pub(super) const TYPED: Self = Self {
        is_checked_by_handler: true,
        ..Self::ACCOUNT
    };

    pub(super) const fn is_typed(&self) -> bool {
        self.is_checked_by_handler
    }

    /// On each topic that it names, one of these.
    pub(super) const fn topic(actions: AclActionSet) -> Self {
        Self {
            topic_actions: actions,
            ..Self::SUPER_USER
        }
    }

    /// On each consumer group that it names, one of these.
    pub(super) const fn group(actions: AclActionSet) -> Self {
        Self {
            group_actions: actions,
            ..Self::SUPER_USER
        }
    }

    /// The same for topics and groups.
    pub(super) const fn both(actions: AclActionSet) -> Self {
        Self {
            group_actions: actions,
            ..Self::topic(actions)
        }
    }

    /// One of these on the cluster.
    pub(super) const fn cluster(actions: AclActionSet) -> Self {
        Self {
            cluster_actions: actions,
            ..Self::SUPER_USER
        }
    }

    /// `Sub` is enough as well, on the topics that it allows to consume. Unlike `Sub` among the
    /// actions, this does not treat the request as one that reads messages.
    pub(super) const fn or_consumer(self) -> Self {
        Self {
            allows_consumers: true,
            ..self
        }
    }

    /// The request need not name a topic or group.
    pub(super) const fn if_named(self) -> Self {
        Self {
            resources_optional: true,
            ..self
        }
    }

    /// The request concerns all topics or groups, whatever it names.
    pub(super) const fn on_all(self) -> Self {
        Self {
            resource_source: AclResourceSource::All,
            ..self
        }
    }

    /// The names are in the body.
    pub(super) const fn in_body(
        self,
        read: fn(&RequiredPermission, &[u8]) -> RequestBodyAclResourcesResult,
    ) -> Self {
        Self {
            resource_source: AclResourceSource::Body(read),
            ..self
        }
    }

    /// With the accounts of `plain_acl.yml`, only administrators may send it.
    pub(super) const fn admin_only(self) -> Self {
        Self {
            needs_admin: true,
            ..self
        }
    }

    /// With the accounts of `plain_acl.yml`, a signature is enough.
    pub(super) const fn for_users(self) -> Self {
        Self {
            skips_plain_acl: true,
            ..self
        }
    }

    fn all_actions(&self) -> AclActionSet {
        self.topic_actions
            .or(self.group_actions)
            .or(self.cluster_actions)
    }

    /// Whether no permission is enough for the request.
    pub(super) fn needs_super_user(&self) -> bool {
        self.all_actions().is_empty() && !self.allows_any_user
    }

    /// Whether the request changes something other than messages and the state of consumers.
    fn is_administrative(&self) -> bool {
        let messages = AclActionSet::PUB.or(AclActionSet::SUB);
        let changes = AclActionSet::CREATE
            .or(AclActionSet::UPDATE)
            .or(AclActionSet::DELETE);
        let all = self.all_actions();
        self.needs_admin && !self.is_inter_broker
            || !all.intersects(messages) && all.intersects(changes)
    }

    /// What this request needs. `is_group` tells whether a consumer group exists.
    fn access_request<'a>(
        &self,
        authorizer: &'a Authorizer,
        is_group: &dyn Fn(&str) -> bool,
        request: &'a RemotingCommand,
    ) -> RequiredAclPermissions<'a> {
        if self.skips_plain_acl && authorizer.is_plain() {
            return RequiredAclPermissions::default();
        }
        let mut resources = self.named(request);
        for resource in &mut resources {
            // One request creates groups and changes them.
            if resource.kind == AclResourceType::Group
                && resource.actions == AclActionSet::CREATE
                && is_group(&resource.name)
            {
                resource.actions = AclActionSet::UPDATE;
            }

            // In `plain_acl.yml`, both `PUB` and `SUB` include `Get` already.
            if self.allows_consumers && !authorizer.is_plain() && !is_shared_topic(&resource.name) {
                resource.actions = resource.actions.or(AclActionSet::SUB);
            }
        }
        if !self.cluster_actions.is_empty() {
            let cluster = authorizer.cluster().into();
            resources.push(resource(
                AclResourceType::Cluster,
                cluster,
                self.cluster_actions,
            ));
        }
        RequiredAclPermissions {
            resources,
            needs_admin: self.needs_admin,
            needs_super_user: self.needs_super_user(),
        }
    }

    /// What this request needs on the topics and groups that it names.
    fn named<'a>(&self, request: &'a RemotingCommand) -> AclResources<'a> {
        if let AclResourceSource::Body(read) = self.resource_source {
            // If the body cannot be read, the request will fail, and names nothing.
            return read(self, &request.body)
                .unwrap_or_default()
                .into_iter()
                .collect();
        }
        let topic_field = match request.code {
            code::SEND_REPLY_MESSAGE_V2 => "b",
            code::GET_LITE_TOPIC_INFO | code::GET_LITE_CLIENT_INFO => "parentTopic",
            _ => "topic",
        };
        let listed = request
            .ext("topicList")
            .filter(|_| request.code == code::GET_CONSUME_STATS);
        let listed = listed.unwrap_or_default().split(TOPIC_LIST_SEPARATOR);
        let topics = request.ext(topic_field).into_iter().chain(listed);
        let groups = GROUP_FIELDS.iter().filter_map(|name| request.ext(name));
        let mut resources = AclResources::new();
        let mut add = |kind, actions: AclActionSet, names: &mut dyn Iterator<Item = &'a str>| {
            if actions.is_empty() {
                return;
            }
            let before = resources.len();
            let is_named = matches!(self.resource_source, AclResourceSource::Fields);
            let names = names.filter(|name| is_named && !name.is_empty());
            resources.extend(names.map(|name| resource(kind, name.into(), actions)));
            if resources.len() == before && !self.resources_optional {
                resources.push(resource(kind, UNNAMED.into(), actions));
            }
        };
        add(AclResourceType::Topic, self.topic_actions, &mut { topics });
        add(AclResourceType::Group, self.group_actions, &mut { groups });
        resources
    }
}

/// Topics and groups in a body.
pub(super) type RequestBodyAclResourcesResult =
    Result<Vec<RequestedAclResource<'static>>, json::JsonError>;

fn topic(needs: &RequiredPermission, name: String) -> RequestedAclResource<'static> {
    resource(AclResourceType::Topic, name.into(), needs.topic_actions)
}

fn group(needs: &RequiredPermission, name: String) -> RequestedAclResource<'static> {
    resource(AclResourceType::Group, name.into(), needs.group_actions)
}

pub(super) fn of_lock(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResourcesResult {
    let lock: LockBatchRequestBody = json::from_slice(body)?;
    let queues = lock.mq_set.into_iter();
    let mut all: Vec<_> = queues.map(|queue| topic(needs, queue.topic)).collect();
    all.push(group(needs, lock.consumer_group));
    Ok(all)
}

pub(super) fn of_assignment(
    needs: &RequiredPermission,
    body: &[u8],
) -> RequestBodyAclResourcesResult {
    let asked: QueryAssignmentRequestBody = json::from_slice(body)?;
    Ok(vec![
        topic(needs, asked.topic),
        group(needs, asked.consumer_group),
    ])
}

pub(super) fn of_topics(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResourcesResult {
    let list: CreateTopicListRequestBody = json::from_slice(body)?;
    let configs = list.topic_config_list.into_iter();
    Ok(configs
        .map(|config| topic(needs, config.topic_name))
        .collect())
}

pub(super) fn of_group(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResourcesResult {
    let config: SubscriptionGroupConfig = json::from_slice(body)?;
    Ok(of_group_config(needs, config))
}

/// The group, and the parent to which it is bound: that shows the parent's lite topics.
fn of_group_config(
    needs: &RequiredPermission,
    config: SubscriptionGroupConfig,
) -> Vec<RequestedAclResource<'static>> {
    let changes = attributes::changes(&config.attributes);
    let reads = AclActionSet::SUB.or(AclActionSet::GET);
    attributes::values_set(&changes, lite::BIND_TOPIC)
        .map(|parent| resource(AclResourceType::Topic, parent.to_owned().into(), reads))
        .chain([group(needs, config.group_name)])
        .collect()
}

pub(super) fn of_groups(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResourcesResult {
    let list: SubscriptionGroupList = json::from_slice(body)?;
    let configs = list.group_config_list.into_iter();
    Ok(configs
        .flat_map(|config| of_group_config(needs, config))
        .collect())
}

pub(super) fn of_deleted_topics(
    needs: &RequiredPermission,
    body: &[u8],
) -> RequestBodyAclResourcesResult {
    let list: DeleteTopicListRequestBody = json::from_slice(body)?;
    let names = list.topic_list.into_iter();
    Ok(names.map(|name| topic(needs, name)).collect())
}

pub(super) fn of_deleted_groups(
    needs: &RequiredPermission,
    body: &[u8],
) -> RequestBodyAclResourcesResult {
    let list: DeleteSubscriptionGroupListRequestBody = json::from_slice(body)?;
    let names = list.group_name_list.into_iter();
    Ok(names.map(|name| group(needs, name)).collect())
}

/// Finds out who has sent a request. `previous` is the principal of the connection's last request.
pub(super) fn authenticate(
    authorizer: &Authorizer,
    connection: &Connection,
    previous: &mut Option<Principal>,
    request: &RemotingRequestView<'_>,
) -> Result<Principal, RequestError> {
    let mut signed = RequestSignatureFields::read(&request.header, request.body);
    let user = signed.access_key();
    let caller = ClaimedCallerIdentity {
        protocol: ClientProtocol::Remoting,
        address: connection.peer(),
        user: user.as_deref(),
    };
    let code = request.header.code;
    let is_signed = |secret: &SigningKey| signed.is_signed_by(secret);
    let peer = authorizer.authenticate(code, caller, is_signed, previous.as_ref())?;
    previous.replace(peer.clone());
    match signed.field(PRINCIPAL_ADDRESS) {
        None => Ok(peer),
        Some(address) => {
            let user = signed.field(PRINCIPAL_USER).map(|user| user.to_cow());
            peer.delegate(&address.to_cow(), user.as_deref())
        }
    }
}

/// The principal to name to another broker. While access control is turned on, that one may ask
/// for a user before this broker does.
pub(super) fn signer(
    broker: &BrokerState,
    connection: &Connection,
    principal: &Principal,
    request: &RemotingRequestView<'_>,
) -> Principal {
    let request = request.as_sent();
    let is_signed = principal.user().is_none() && request.header.ext_get(ACCESS_KEY).is_some();
    let authorizer = is_signed.then(|| Authorizer::while_permissive(broker));
    authorizer
        .flatten()
        .and_then(|authorizer| authenticate(&authorizer, connection, &mut None, request).ok())
        .unwrap_or_else(|| principal.clone())
}

/// The client's address in a request that was forwarded to a broker without access control. A broker
/// that signs would vouch for it to others, so it believes only a super user.
#[cold]
pub(super) fn forwarded_address(
    broker: &BrokerState,
    request: &RemotingRequestView<'_>,
) -> Option<SocketAddr> {
    let mut signed = RequestSignatureFields::read(&request.header, request.body);
    if broker.node.settings.inner_client_credentials.is_some() {
        let user = signed.access_key();
        let users = &broker.metadata.users;
        let sender = users.authenticate(user.as_deref(), |secret| signed.is_signed_by(secret));
        sender.ok().filter(|sender| sender.is_super())?;
    }
    signed.field(PRINCIPAL_ADDRESS)?.to_cow().parse().ok()
}

/// Decides whether a request may be served, by its row in the table of requests. Its handler must
/// get this same value.
pub(super) fn check(
    authorizer: &Authorizer,
    principal: &Principal,
    request: &RemotingCommand,
    needs: RequiredPermission,
    is_group: &dyn Fn(&str) -> bool,
) -> Result<(), RequestError> {
    if needs.is_typed() {
        return Ok(());
    }
    let wanted = needs.access_request(authorizer, is_group, request);
    // Requests about users and their permissions.
    let user = request.ext("username").or(request.ext("subject"));
    let refused = || user.map_or_else(|| names_of(&wanted.resources), quoted);
    principal.check(request.code, || wanted.clone(), refused)?;
    if needs.is_administrative() {
        let named = wanted
            .resources
            .iter()
            .filter(|one| one.kind != AclResourceType::Cluster);
        let named: Vec<&str> = named.map(|one| &*one.name).chain(user).collect();
        let what = (code::name(request.code), request.code);
        audit(
            principal.address(),
            principal.user(),
            what,
            &named.join(","),
            &Ok(()),
        );
    }
    Ok(())
}
