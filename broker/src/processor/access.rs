//! Access control of remoting requests. This module checks the signatures of all requests. It
//! checks permissions only for requests that are not decoded into a dedicated type. For typed
//! requests, see [`crate::authorization`].
//!
//! The table of requests (`routes.rs`) has the [`RequiredPermission`] of each request. The decision
//! itself is made in [`broker_core::access`].

use std::net::SocketAddr;
use std::time::Duration;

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
use super::topics::check_name_count;
use crate::authorization::{
    AclResources, Authorizer, ClaimedCallerIdentity, ClientProtocol, PRINCIPAL_ADDRESS,
    PRINCIPAL_USER, Principal, audit, is_shared_topic, names_of, resource,
};

/// The wildcard that stands in for a topic or group name in a permission check. It is used if a
/// request lacks a required name, or if the request concerns all topics or groups.
const UNNAMED: &str = "*";
/// The audit log has this many bytes of each name. That is more than any valid name has.
const AUDITED_NAME_BYTES: usize = 1 << 10;
/// The ext fields that name a consumer group.
const GROUP_FIELDS: [&str; 5] = [
    "consumerGroup",
    "group",
    "groupName",
    "srcGroup",
    "destGroup",
];

/// Which part of a request holds the names of its topics and groups.
#[derive(Clone, Copy)]
enum AclResourceSource {
    /// The names are in the request's ext fields.
    Fields,
    /// The request has no names, because it concerns all topics or groups.
    All,
    /// The names are in the request's body. The contained function reads them.
    Body(fn(&RequiredPermission, &[u8]) -> BodyResourcesResult),
}

/// The permissions that a request requires, mainly on the topics and groups that it names.
#[derive(Clone, Copy)]
pub(super) struct RequiredPermission {
    topic_actions: AclActionSet,
    group_actions: AclActionSet,
    cluster_actions: AclActionSet,
    resource_source: AclResourceSource,
    /// Whether the request may omit the topic or group.
    resources_optional: bool,
    /// Whether only administrators may send the request when the accounts of `plain_acl.yml` are
    /// used.
    needs_admin: bool,
    /// Whether every ACL 2.0 user (RocketMQ 5.3) may send the request.
    allows_any_user: bool,
    /// Whether users with `Sub` on the topic may also send the request.
    allows_consumers: bool,
    /// Whether the permissions apply only to ACL 2.0 users, not to the accounts of `plain_acl.yml`.
    skips_plain_acl: bool,
    /// Whether brokers routinely send the request to each other. Such a request is audited only if
    /// it is refused.
    is_inter_broker: bool,
    /// Whether the request's handler does the authorization. If so, [`check`] does not authorize
    /// the request.
    is_checked_by_handler: bool,
}

impl RequiredPermission {
    /// Whether the request may use the memory that is kept for administrators and other brokers.
    pub(super) fn may_use_reserve(&self) -> bool {
        self.is_administrative()
            || self.is_inter_broker
            || self.cluster_actions != AclActionSet::NONE
    }

    /// For requests that only super users, or accounts with `admin: true`, may send.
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

    /// For RocketCluster's own requests between brokers. Only super users, or accounts with
    /// `admin: true`, may send them.
    pub(super) const BROKER: Self = Self {
        needs_admin: true,
        is_inter_broker: true,
        ..Self::SUPER_USER
    };

    /// For requests that every authenticated user may send.
    pub(super) const ACCOUNT: Self = Self {
        allows_any_user: true,
        ..Self::SUPER_USER
    };

    /// For typed requests. Their handler decodes them and then does the authorization.
    pub(super) const TYPED: Self = Self {
        is_checked_by_handler: true,
        ..Self::ACCOUNT
    };

    pub(super) const fn is_checked_by_handler(&self) -> bool {
        self.is_checked_by_handler
    }

    /// Requires one of `actions` on each topic that the request names.
    pub(super) const fn topic(actions: AclActionSet) -> Self {
        Self {
            topic_actions: actions,
            ..Self::SUPER_USER
        }
    }

    /// Requires one of `actions` on each consumer group that the request names.
    pub(super) const fn group(actions: AclActionSet) -> Self {
        Self {
            group_actions: actions,
            ..Self::SUPER_USER
        }
    }

    /// Requires one of `actions` on each topic and each consumer group that the request names.
    pub(super) const fn both(actions: AclActionSet) -> Self {
        Self {
            group_actions: actions,
            ..Self::topic(actions)
        }
    }

    /// Requires one of `actions` on the cluster.
    pub(super) const fn cluster(actions: AclActionSet) -> Self {
        Self {
            cluster_actions: actions,
            ..Self::SUPER_USER
        }
    }

    /// Also allows the request for users who have the `Sub` permission on the topic. Unlike listing
    /// `Sub` among the required actions, this does not mark the request as one that reads messages.
    pub(super) const fn or_consumer(self) -> Self {
        Self {
            allows_consumers: true,
            ..self
        }
    }

    /// Allows the request to omit its topic or group.
    pub(super) const fn names_optional(self) -> Self {
        Self {
            resources_optional: true,
            ..self
        }
    }

    /// Marks the request as concerning all topics or groups, regardless of the names in it.
    pub(super) const fn on_all(self) -> Self {
        Self {
            resource_source: AclResourceSource::All,
            ..self
        }
    }

    /// Takes the names of the topics and groups from the request's body, using `read`.
    pub(super) const fn in_body(
        self,
        read: fn(&RequiredPermission, &[u8]) -> BodyResourcesResult,
    ) -> Self {
        Self {
            resource_source: AclResourceSource::Body(read),
            ..self
        }
    }

    /// Restricts the request to administrators when the accounts of `plain_acl.yml` are used.
    pub(super) const fn admin_only(self) -> Self {
        Self {
            needs_admin: true,
            ..self
        }
    }

    /// Requires the permissions only from ACL 2.0 users. For the accounts of `plain_acl.yml`, a
    /// valid signature is enough.
    pub(super) const fn skip_for_plain_acl(self) -> Self {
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

    /// Whether only a super user may send the request. That is the case if the request lists no
    /// action that could be granted to a user, and is not open to all users.
    pub(super) fn needs_super_user(&self) -> bool {
        self.all_actions().is_empty() && !self.allows_any_user
    }

    /// Whether the request changes something other than messages and the state of consumers.
    fn is_administrative(&self) -> bool {
        let messages = AclActionSet::PUB.or(AclActionSet::SUB);
        let changes = AclActionSet::CREATE
            .or(AclActionSet::UPDATE)
            .or(AclActionSet::DELETE);
        let actions = self.all_actions();
        let is_admin_only = self.needs_admin && !self.is_inter_broker;
        is_admin_only || (!actions.intersects(messages) && actions.intersects(changes))
    }

    /// Returns the permissions that `request` needs: actions on its topics and groups and on the
    /// cluster, and whether the sender must be an administrator or a super user. `self` is the
    /// general rule for all requests with this request code.
    ///
    /// The broker knows two kinds of accounts: ACL 2.0 users, and the older accounts of
    /// `plain_acl.yml`. `group_exists` returns whether a consumer group exists.
    fn required_permissions<'a>(
        &self,
        authorizer: &'a Authorizer,
        group_exists: &dyn Fn(&str) -> bool,
        request: &'a RemotingCommand,
    ) -> RequiredAclPermissions<'a> {
        if self.skips_plain_acl && authorizer.uses_plain_acl() {
            return RequiredAclPermissions::default();
        }

        let mut resources = self.named_resources(request);
        for resource in &mut resources {
            // One request code both creates and updates a group. For an existing group, the request
            // needs the permission to update.
            if resource.kind == AclResourceType::Group
                && resource.actions == AclActionSet::CREATE
                && group_exists(&resource.name)
            {
                resource.actions = AclActionSet::UPDATE;
            }

            // `allows_consumers` means that consumers may send this request too. So the action
            // `Sub` is accepted in place of the usual action. There are two exceptions:
            // - An account of `plain_acl.yml` needs no such alternative, because its `SUB` already
            //   includes `Get`.
            // - A *shared* topic is an internal topic that holds the messages of other topics, so
            //   `Sub` on it is not enough.
            if self.allows_consumers
                && !authorizer.uses_plain_acl()
                && !is_shared_topic(&resource.name)
            {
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

    /// Returns the topics and groups that `request` names, each with the actions that the sender
    /// must be allowed to perform on it.
    ///
    /// If the request concerns all topics or groups, or its ext fields lack a required name, the
    /// result has the wildcard [`UNNAMED`] in place of the names.
    fn named_resources<'a>(&self, request: &'a RemotingCommand) -> AclResources<'a> {
        if let AclResourceSource::Body(read_from_body) = self.resource_source {
            // An unreadable body names no resources. That is safe, because the request will fail
            // anyway.
            return read_from_body(self, &request.body)
                .unwrap_or_default()
                .into_iter()
                .collect();
        }

        // Most requests name their topic in the field `topic`. V2 headers have one-letter field
        // names, and call that field `b`.
        let topic_field = match request.code {
            code::SEND_REPLY_MESSAGE_V2 => "b",
            code::GET_LITE_TOPIC_INFO | code::GET_LITE_CLIENT_INFO => "parentTopic",
            _ => "topic",
        };

        // Only GET_CONSUME_STATS can also name a list of topics.
        let topic_list = if request.code == code::GET_CONSUME_STATS {
            request.ext("topicList").unwrap_or_default()
        } else {
            ""
        };
        let topics = request
            .ext(topic_field)
            .into_iter()
            .chain(topic_list.split(TOPIC_LIST_SEPARATOR));
        let groups = GROUP_FIELDS.iter().filter_map(|name| request.ext(name));

        let mut resources = AclResources::new();
        self.add_resources(
            &mut resources,
            AclResourceType::Topic,
            self.topic_actions,
            topics,
        );
        self.add_resources(
            &mut resources,
            AclResourceType::Group,
            self.group_actions,
            groups,
        );
        resources
    }

    /// Adds one resource of this `kind` to `resources` for each of `names`. `actions` are the
    /// actions that the request needs on these resources. Does nothing if `actions` is empty.
    #[inline]
    fn add_resources<'a>(
        &self,
        resources: &mut AclResources<'a>,
        kind: AclResourceType,
        actions: AclActionSet,
        names: impl Iterator<Item = &'a str>,
    ) {
        if actions.is_empty() {
            return;
        }

        let previous_count = resources.len();
        if matches!(self.resource_source, AclResourceSource::Fields) {
            resources.extend(
                names
                    .filter(|name| !name.is_empty())
                    .map(|name| resource(kind, name.into(), actions)),
            );
        }

        // If the request names no resource of this kind, the sender needs the permission on all
        // resources of this kind.
        let has_added_none = resources.len() == previous_count;
        if has_added_none && !self.resources_optional {
            resources.push(resource(kind, UNNAMED.into(), actions));
        }
    }
}

/// The topics and groups that a request's body names, or the error from parsing the body.
pub(super) type BodyResourcesResult = Result<Vec<RequestedAclResource<'static>>, json::JsonError>;

fn topic(needs: &RequiredPermission, name: String) -> RequestedAclResource<'static> {
    resource(AclResourceType::Topic, name.into(), needs.topic_actions)
}

fn group(needs: &RequiredPermission, name: String) -> RequestedAclResource<'static> {
    resource(AclResourceType::Group, name.into(), needs.group_actions)
}

/// The resources in the body of LOCK_BATCH_MQ and UNLOCK_BATCH_MQ.
pub(super) fn of_lock(needs: &RequiredPermission, body: &[u8]) -> BodyResourcesResult {
    let lock: LockBatchRequestBody = json::from_request(body)?;
    let queues = lock.mq_set.into_iter();
    let mut resources: Vec<_> = queues.map(|queue| topic(needs, queue.topic)).collect();
    resources.push(group(needs, lock.consumer_group));
    Ok(resources)
}

/// The resources in the body of QUERY_ASSIGNMENT.
pub(super) fn of_assignment(needs: &RequiredPermission, body: &[u8]) -> BodyResourcesResult {
    let query: QueryAssignmentRequestBody = json::from_request(body)?;
    Ok(vec![
        topic(needs, query.topic),
        group(needs, query.consumer_group),
    ])
}

/// The resources in the body of UPDATE_AND_CREATE_TOPIC_LIST.
pub(super) fn of_topics(needs: &RequiredPermission, body: &[u8]) -> BodyResourcesResult {
    let list: CreateTopicListRequestBody = json::from_request(body)?;
    let configs = list.topic_config_list.into_iter();
    Ok(configs
        .map(|config| topic(needs, config.topic_name))
        .collect())
}

/// The resources in the body of UPDATE_AND_CREATE_SUBSCRIPTIONGROUP.
pub(super) fn of_group(needs: &RequiredPermission, body: &[u8]) -> BodyResourcesResult {
    let config: SubscriptionGroupConfig = json::from_request(body)?;
    Ok(of_group_config(needs, config))
}

/// Returns the resources in a consumer group's configuration: the group itself, and the parent
/// topic to which the group is bound. The parent topic is included because the binding lets the
/// group see the parent's lite topics.
fn of_group_config(
    needs: &RequiredPermission,
    config: SubscriptionGroupConfig,
) -> Vec<RequestedAclResource<'static>> {
    let changes = attributes::changes(&config.attributes);
    let reads = AclActionSet::SUB.or(AclActionSet::GET);
    attributes::assigned_values(&changes, lite::BIND_TOPIC)
        .map(|parent| resource(AclResourceType::Topic, parent.to_owned().into(), reads))
        .chain([group(needs, config.group_name)])
        .collect()
}

/// The resources in the body of UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST.
pub(super) fn of_groups(needs: &RequiredPermission, body: &[u8]) -> BodyResourcesResult {
    let list: SubscriptionGroupList = json::from_request(body)?;
    let configs = list.group_config_list.into_iter();
    Ok(configs
        .flat_map(|config| of_group_config(needs, config))
        .collect())
}

/// The resources in the body of DELETE_TOPIC_IN_BROKER_LIST.
pub(super) fn of_deleted_topics(needs: &RequiredPermission, body: &[u8]) -> BodyResourcesResult {
    let list: DeleteTopicListRequestBody = json::from_request(body)?;
    let names = list.topic_list.into_iter();
    Ok(names.map(|name| topic(needs, name)).collect())
}

/// The resources in the body of DELETE_SUBSCRIPTION_GROUP_LIST.
pub(super) fn of_deleted_groups(needs: &RequiredPermission, body: &[u8]) -> BodyResourcesResult {
    let list: DeleteSubscriptionGroupListRequestBody = json::from_request(body)?;
    let names = list.group_name_list.into_iter();
    Ok(names.map(|name| group(needs, name)).collect())
}

/// Authenticates the sender of a request, and returns the request's principal. For a forwarded
/// request, the principal is the client on whose behalf the sender acts.
///
/// `previous` caches the sender of the connection's last request.
pub(super) fn authenticate(
    authorizer: &Authorizer,
    connection: &Connection,
    previous: &mut Option<Principal>,
    request: &RemotingRequestView<'_>,
) -> Result<Principal, RequestError> {
    let mut signature = RequestSignatureFields::read(&request.header, request.body);
    let user = signature.access_key();
    let caller = ClaimedCallerIdentity {
        protocol: ClientProtocol::Remoting,
        address: connection.peer(),
        user: user.as_deref(),
    };

    let code = request.header.code;
    let is_signed = |secret: &SigningKey| signature.is_signed_by(secret);
    let peer = authorizer.authenticate(code, caller, is_signed, previous.as_ref())?;
    *previous = Some(peer.clone());

    // A forwarded request names the client on whose behalf the peer sends it.
    match signature.field(PRINCIPAL_ADDRESS) {
        None => Ok(peer),
        Some(address) => {
            let user = signature.field(PRINCIPAL_USER).map(|user| user.to_cow());
            peer.delegate(&address.to_cow(), user.as_deref())
        }
    }
}

/// Returns the principal on whose behalf a request is forwarded to another broker.
///
/// While access control is being turned on, the other broker may already require a user although
/// this broker does not. So if a request is signed but `principal` has no user, this function
/// verifies the signature to find the user.
pub(super) fn forwarding_principal(
    broker: &BrokerState,
    connection: &Connection,
    principal: &Principal,
    request: &RemotingRequestView<'_>,
) -> Principal {
    let request = request.as_sent();
    let has_unverified_signature =
        principal.user().is_none() && request.header.ext_get(ACCESS_KEY).is_some();
    if has_unverified_signature
        && let Some(authorizer) = Authorizer::while_permissive(broker)
        && let Ok(authenticated) = authenticate(&authorizer, connection, &mut None, request)
    {
        return authenticated;
    }
    principal.clone()
}

/// Returns the client's address that a forwarded request carries. This function is used while
/// access control is disabled on this broker.
///
/// This broker may pass the request on to other brokers. If this broker signs its own requests, its
/// signature then vouches for the client's address. So in that case, the address is accepted only
/// if a super user has signed the incoming request.
#[cold]
pub(super) fn forwarded_address(
    broker: &BrokerState,
    request: &RemotingRequestView<'_>,
) -> Option<SocketAddr> {
    let mut signature = RequestSignatureFields::read(&request.header, request.body);
    if broker.node.settings.inner_client_credentials.is_some() {
        let user = signature.access_key();
        let users = &broker.metadata.users;
        let sender = users.authenticate(user.as_deref(), |secret| signature.is_signed_by(secret));
        sender.ok().filter(|sender| sender.is_super())?;
    }
    signature.field(PRINCIPAL_ADDRESS)?.to_cow().parse().ok()
}

/// Returns how long to defer a request of the ordinary `user`. A request is deferred if it would be
/// audited and the user has already written too much to the audit log. Returns `None` if the
/// request may be served now. `needs` is the entry for the request's code in the permission table.
#[inline(never)]
pub(super) fn audit_delay(
    broker: &BrokerState,
    user: &str,
    needs: RequiredPermission,
) -> Option<Duration> {
    if !needs.is_administrative() {
        return None;
    }

    let now = broker.node.clock.monotonic();
    broker.audit_pacer.delay(user, now)
}

/// Checks that the sender of `request` has the permissions that `needs` describes. `needs` is the
/// entry for the request's code in the permission table. If an administrative request is allowed,
/// this function also writes an audit record, which counts toward the sender's [`audit_delay`].
///
/// Some handlers do the authorization themselves, after decoding the request. Their requests are
/// not checked here.
///
/// The caller must pass this same `request` to the handler, so that the handler serves exactly what
/// was authorized.
pub(super) fn check(
    broker: &BrokerState,
    authorizer: &Authorizer,
    principal: &Principal,
    request: &RemotingCommand,
    needs: RequiredPermission,
) -> Result<(), RequestError> {
    if needs.is_checked_by_handler() {
        return Ok(());
    }

    let group_exists = |name: &str| broker.metadata.groups.find(name).is_some();
    let required = needs.required_permissions(authorizer, &group_exists, request);

    // Refuse a list that is too long before its names are authorized one by one.
    if matches!(
        request.code,
        code::DELETE_TOPIC_IN_BROKER_LIST | code::DELETE_SUBSCRIPTION_GROUP_LIST
    ) {
        check_name_count(required.resources.len())?;
    } else if request.code == code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST {
        let resources = required.resources.iter();
        let groups = resources.filter(|resource| resource.kind == AclResourceType::Group);
        check_name_count(groups.count())?;
    }

    // Requests about users and their permissions name a user instead of a resource.
    let target_user = request.ext("username").or(request.ext("subject"));
    let describe_target = || target_user.map_or_else(|| names_of(&required.resources), quoted);
    principal.check(request.code, || required.clone(), describe_target)?;

    // The request is allowed. Audit it if it is administrative.
    if needs.is_administrative() {
        let target_names: Vec<&str> = required
            .resources
            .iter()
            .filter(|resource| resource.kind != AclResourceType::Cluster)
            .map(|resource| &*resource.name)
            .chain(target_user)
            .map(|name| &name[..name.floor_char_boundary(AUDITED_NAME_BYTES)])
            .collect();
        let subject = target_names.join(",");
        let operation = (code::name(request.code), request.code);
        let authorization_result = Ok(());
        audit(
            principal.address(),
            principal.user(),
            operation,
            &subject,
            &authorization_result,
        );

        // Charge the audit record to the sender. A user who causes too many records has later
        // requests delayed (see `audit_delay`). Administrators are never delayed.
        if let Some(user) = principal.user_name()
            && !principal.is_administrator()
        {
            let now = broker.node.clock.monotonic();
            broker.audit_pacer.charge(user, subject.len(), now);
        }
    }
    Ok(())
}
