//! Access control: what each request needs, and the check before it is served.
//!
//! The table of requests (`routes.rs`) has the [`RequiredPermission`] of each. The decision itself
//! is in [`broker_core::access`].

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_core::BrokerState;
use broker_core::access::plain::PlainAcl;
use broker_core::access::{
    AccessDenied, AclActionSet, AclCheckRequest, AclDenialCounters, AclResource, AclResourceType,
};
use broker_core::metadata::users::UserManager;
use parking_lot::Mutex;
use protocol::body::{
    BatchAckMessageRequestBody, CreateTopicListRequestBody, HeartbeatData, LockBatchRequestBody,
    SubscriptionGroupConfig, SubscriptionGroupList,
};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::{RemotingHeaderView, json, request_code as code, response_code};
use remoting::Connection;
use remoting::server::RemotingRequestView;
use remoting::signature::{SignedRequest, SigningKey};
use tokio_util::sync::CancellationToken;

use super::handler::RequestError;
use super::routes;

/// Interval in which the files with accounts are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Most lines about refusals in a second. The others are counted, so that nobody can fill the disk
/// with them.
const LINES_PER_SECOND: u32 = 100;
/// Stands for a topic or group that a request should name but does not.
const UNNAMED: &str = "*";

/// What decides who may send which request.
#[derive(Clone)]
pub(crate) enum Authorizer {
    /// The accounts of `plain_acl.yml`.
    Plain(Arc<PlainAcl>),
    /// The users of 5.3, and the name of this cluster.
    Users(Arc<UserManager>, Arc<str>),
}

impl Authorizer {
    /// What is configured; `None` if everybody may send everything.
    pub(crate) fn of(broker: &BrokerState) -> Option<Self> {
        let settings = &broker.node.settings.raw;
        match &broker.node.acl {
            Some(acl) => Some(Self::Plain(Arc::clone(acl))),
            None => settings.authentication_enabled.then(|| {
                let users = Arc::clone(&broker.metadata.users);
                Self::Users(users, settings.broker_cluster_name.as_str().into())
            }),
        }
    }

    /// The numbers of refused requests.
    pub(crate) fn denials(&self) -> &AclDenialCounters {
        match self {
            Self::Plain(acl) => &acl.refusals,
            Self::Users(users, _) => &users.refusals,
        }
    }

    /// Differs from that of all accounts that were in force before.
    fn generation(&self) -> u64 {
        match self {
            Self::Plain(acl) => acl.accounts().generation(),
            Self::Users(users, _) => users.generation(),
        }
    }

    /// Decides about a request. The closures are called only if the decision depends on them.
    fn authorize<'a>(
        &self,
        request: i32,
        from: IpAddr,
        user: Option<&str>,
        is_signed: impl FnOnce(&SigningKey) -> bool,
        wanted: impl FnOnce() -> AclCheckRequest<'a>,
    ) -> Result<(), AccessDenied> {
        match self {
            Self::Plain(acl) => acl.accounts().authorize(from, user, is_signed, wanted),
            Self::Users(users, _) => users.authorize(request, from, user, is_signed, wanted),
        }
    }
}

/// Where a request names topics and groups.
#[derive(Clone, Copy)]
enum AclResourceSource {
    Fields,
    /// In its body.
    Body(fn(&RequiredPermission, &[u8]) -> RequestBodyAclResources),
}

/// What a request does with the topics and groups that it names.
#[derive(Clone, Copy)]
pub(super) struct RequiredPermission {
    topic: AclActionSet,
    group: AclActionSet,
    cluster: AclActionSet,
    names: AclResourceSource,
    /// It need not name any.
    optional: bool,
    /// With the accounts of `plain_acl.yml`, only administrators may send it.
    administers: bool,
    /// Every user of 5.3 may send it.
    everybody: bool,
    /// The permissions are needed only by users of 5.3.
    only_users: bool,
    /// Brokers send it to each other all the time, so only refusals are in the audit log.
    between_brokers: bool,
}

impl RequiredPermission {
    /// Whether the request is one of administrators or of other brokers.
    pub(super) fn may_use_reserve(&self) -> bool {
        self.is_administrative() || self.between_brokers || self.cluster != AclActionSet::NONE
    }

    /// Only super users may send it. `plain_acl.yml` does not know them: there everybody with an
    /// account may.
    pub(super) const SUPER_USER: Self = Self {
        topic: AclActionSet::NONE,
        group: AclActionSet::NONE,
        cluster: AclActionSet::NONE,
        names: AclResourceSource::Fields,
        optional: false,
        administers: false,
        everybody: false,
        only_users: false,
        between_brokers: false,
    };

    /// One of our own requests between brokers: it needs a super user, or `admin: true`.
    pub(super) const BROKER: Self = Self {
        administers: true,
        between_brokers: true,
        ..Self::SUPER_USER
    };

    /// Everybody with an account may send it.
    pub(super) const ACCOUNT: Self = Self {
        everybody: true,
        ..Self::SUPER_USER
    };

    /// On each topic that it names, one of these.
    pub(super) const fn topic(actions: AclActionSet) -> Self {
        Self {
            topic: actions,
            ..Self::SUPER_USER
        }
    }

    /// On each consumer group that it names, one of these.
    pub(super) const fn group(actions: AclActionSet) -> Self {
        Self {
            group: actions,
            ..Self::SUPER_USER
        }
    }

    /// The same for topics and groups.
    pub(super) const fn both(actions: AclActionSet) -> Self {
        Self {
            group: actions,
            ..Self::topic(actions)
        }
    }

    /// One of these on the cluster.
    pub(super) const fn cluster(actions: AclActionSet) -> Self {
        Self {
            cluster: actions,
            ..Self::SUPER_USER
        }
    }

    /// The request need not name a topic or group.
    pub(super) const fn if_named(self) -> Self {
        Self {
            optional: true,
            ..self
        }
    }

    /// The names are in the body.
    pub(super) const fn in_body(
        self,
        read: fn(&RequiredPermission, &[u8]) -> RequestBodyAclResources,
    ) -> Self {
        Self {
            names: AclResourceSource::Body(read),
            ..self
        }
    }

    /// With the accounts of `plain_acl.yml`, only administrators may send it.
    pub(super) const fn admin_only(self) -> Self {
        Self {
            administers: true,
            ..self
        }
    }

    /// With the accounts of `plain_acl.yml`, a signature is enough.
    pub(super) const fn for_users(self) -> Self {
        Self {
            only_users: true,
            ..self
        }
    }

    /// Whether the request changes something other than messages and the state of consumers.
    fn is_administrative(&self) -> bool {
        let messages = AclActionSet::PUB.or(AclActionSet::SUB);
        let changes = AclActionSet::CREATE
            .or(AclActionSet::UPDATE)
            .or(AclActionSet::DELETE);
        let all = self.topic.or(self.group).or(self.cluster);
        self.administers && !self.between_brokers
            || !all.intersects(messages) && all.intersects(changes)
    }

    /// What this request needs. `is_group` tells whether a consumer group exists.
    fn access_request<'a>(
        &self,
        guard: &'a Authorizer,
        is_group: &dyn Fn(&str) -> bool,
        header: &RemotingHeaderView<'a>,
        body: &[u8],
    ) -> AclCheckRequest<'a> {
        let Authorizer::Users(_, cluster) = guard else {
            return if self.only_users {
                AclCheckRequest::default()
            } else {
                self.named(header, body)
            };
        };
        let mut wanted = self.named(header, body);
        for resource in &mut wanted.resources {
            // One request creates groups and changes them.
            if resource.kind == AclResourceType::Group
                && resource.actions == AclActionSet::CREATE
                && is_group(&resource.name)
            {
                resource.actions = AclActionSet::UPDATE;
            }
        }
        if !self.cluster.is_empty() {
            wanted.resources.push(AclResource {
                kind: AclResourceType::Cluster,
                name: Cow::Borrowed(cluster),
                actions: self.cluster,
            });
        }
        let all = self.topic.or(self.group).or(self.cluster);
        wanted.super_user = all.is_empty() && !self.everybody;
        wanted
    }

    /// What this request needs on the topics and groups that it names.
    fn named<'a>(&self, header: &RemotingHeaderView<'a>, body: &[u8]) -> AclCheckRequest<'a> {
        let mut wanted = AclCheckRequest {
            administers: self.administers,
            ..AclCheckRequest::default()
        };
        // Not seen in the resources: the retry topic of a group is named as a topic, but counts as
        // the group.
        let (mut names_topic, mut names_group) = (false, false);
        match self.names {
            AclResourceSource::Fields => {
                let is_of_group = |name: &[u8]| {
                    matches!(
                        name,
                        b"consumerGroup" | b"group" | b"groupName" | b"srcGroup" | b"destGroup"
                    )
                };
                let group = || {
                    let mut fields = header.ext();
                    fields
                        .find(|(name, _)| is_of_group(name.raw()))
                        .map(|(_, value)| value.to_cow())
                };
                for (name, value) in header.ext() {
                    let is_topic = match name.raw() {
                        b"topic" => true,
                        b"b" => has_short_field_names(header.code),
                        _ => false,
                    };
                    if value.is_empty() {
                        continue;
                    } else if is_topic && !self.topic.is_empty() {
                        names_topic = true;
                        let found = of_topic(value.to_cow(), self.topic, group);
                        wanted.resources.push(found);
                    } else if is_of_group(name.raw()) && !self.group.is_empty() {
                        names_group = true;
                        let found = resource(AclResourceType::Group, value.to_cow(), self.group);
                        wanted.resources.push(found);
                    }
                }
            }
            // If the body cannot be read, the request will fail, and names nothing.
            AclResourceSource::Body(read) => {
                let named = read(self, body).unwrap_or_default();
                wanted.resources.extend(named);
            }
        }
        if !self.optional && matches!(self.names, AclResourceSource::Fields) {
            for (kind, actions, is_named) in [
                (AclResourceType::Topic, self.topic, names_topic),
                (AclResourceType::Group, self.group, names_group),
            ] {
                if !actions.is_empty() && !is_named {
                    let unnamed = Cow::Borrowed(UNNAMED);
                    wanted.resources.push(resource(kind, unnamed, actions));
                }
            }
        }
        wanted
    }
}

/// A retry topic counts as its group, and who may consume may also send to it.
fn resource(kind: AclResourceType, name: Cow<'_, str>, actions: AclActionSet) -> AclResource<'_> {
    let group = name
        .strip_prefix(RETRY_GROUP_TOPIC_PREFIX)
        .map(str::to_owned);
    match group {
        Some(group) => AclResource {
            kind: AclResourceType::Group,
            name: group.into(),
            actions: if actions.intersects(AclActionSet::PUB) {
                AclActionSet::SUB
            } else {
                actions
            },
        },
        None => AclResource {
            kind,
            name,
            actions,
        },
    }
}

/// A topic that a request names, and the group that it names. Consumers that pop have a retry topic
/// for each topic, `%RETRY%group_topic` or `%RETRY%group+topic`. It counts as that topic.
fn of_topic<'a, 'b>(
    name: Cow<'a, str>,
    actions: AclActionSet,
    group: impl FnOnce() -> Option<Cow<'b, str>>,
) -> AclResource<'a> {
    if let Some(rest) = name.strip_prefix(RETRY_GROUP_TOPIC_PREFIX)
        && let Some(group) = group()
        && let Some(topic) = rest.strip_prefix(&*group)
        && let Some(topic) = topic.strip_prefix(['_', '+'])
    {
        return resource(
            AclResourceType::Topic,
            Cow::Owned(topic.to_owned()),
            actions,
        );
    }
    resource(AclResourceType::Topic, name, actions)
}

/// Whether requests with this code name their fields by letters.
fn has_short_field_names(request: i32) -> bool {
    matches!(
        request,
        code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE | code::SEND_REPLY_MESSAGE_V2
    )
}

/// Topics and groups in a body.
pub(super) type RequestBodyAclResources = Result<Vec<AclResource<'static>>, json::JsonError>;

fn topic(needs: &RequiredPermission, name: String) -> AclResource<'static> {
    resource(AclResourceType::Topic, name.into(), needs.topic)
}

fn group(needs: &RequiredPermission, name: String) -> AclResource<'static> {
    resource(AclResourceType::Group, name.into(), needs.group)
}

pub(super) fn of_heartbeat(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResources {
    let heartbeat: HeartbeatData = json::from_slice(body)?;
    let mut all = Vec::new();
    for consumer in heartbeat.consumer_data_set {
        let topics = consumer.subscription_data_set.into_iter();
        all.extend(topics.map(|subscription| topic(needs, subscription.topic)));
        all.push(group(needs, consumer.group_name));
    }
    Ok(all)
}

pub(super) fn of_lock(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResources {
    let lock: LockBatchRequestBody = json::from_slice(body)?;
    let queues = lock.mq_set.into_iter();
    let mut all: Vec<_> = queues.map(|queue| topic(needs, queue.topic)).collect();
    all.push(group(needs, lock.consumer_group));
    Ok(all)
}

pub(super) fn of_batch_ack(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResources {
    let body: BatchAckMessageRequestBody = json::from_slice(body)?;
    let acks = body.acks.into_iter();
    Ok(acks
        .flat_map(|ack| {
            let named = || Some(Cow::Borrowed(ack.consumer_group.as_str()));
            let topic = of_topic(ack.topic.into(), needs.topic, named);
            [topic, group(needs, ack.consumer_group)]
        })
        .collect())
}

pub(super) fn of_topics(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResources {
    let list: CreateTopicListRequestBody = json::from_slice(body)?;
    let configs = list.topic_config_list.into_iter();
    Ok(configs
        .map(|config| topic(needs, config.topic_name))
        .collect())
}

pub(super) fn of_group(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResources {
    let config: SubscriptionGroupConfig = json::from_slice(body)?;
    Ok(vec![group(needs, config.group_name)])
}

pub(super) fn of_groups(needs: &RequiredPermission, body: &[u8]) -> RequestBodyAclResources {
    let list: SubscriptionGroupList = json::from_slice(body)?;
    let configs = list.group_config_list.into_iter();
    Ok(configs
        .map(|config| group(needs, config.group_name))
        .collect())
}

/// The last send that was permitted on a connection. The next one to the same topic needs no other
/// look at the permissions, but its signature is checked like every other.
#[derive(Default)]
pub(super) struct CachedSendPermission {
    accounts: u64,
    user: String,
    topic: Vec<u8>,
}

impl CachedSendPermission {
    /// Whether this is the same user and topic, and the accounts have not changed.
    fn repeats(&self, accounts: u64, user: &str, topic: &[u8]) -> bool {
        self.accounts == accounts && self.topic == topic && self.user == user
    }
}

/// Decides whether a request may be served. `is_within`: it comes from this process, which has
/// checked the signature of another request.
pub(super) fn check(
    guard: &Authorizer,
    connection: &Connection,
    permitted: &mut CachedSendPermission,
    request: &RemotingRequestView<'_>,
    is_within: bool,
    is_group: &dyn Fn(&str) -> bool,
) -> Result<(), RequestError> {
    let request_code = request.header.code;
    let needs = routes::needs(request_code);
    let mut signed = SignedRequest::read(&request.header, request.body);
    let user = signed.access_key();
    let user = user.as_deref();
    let version = guard.generation();
    let topic = match request_code {
        code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE => signed.field("b"),
        code::SEND_MESSAGE => signed.field("topic"),
        _ => None,
    };
    let topic = topic.map(|topic| topic.raw());
    let is_known =
        topic.is_some_and(|topic| permitted.repeats(version, user.unwrap_or_default(), topic));
    let decided = guard.authorize(
        request_code,
        connection.peer().ip(),
        user,
        |secret| is_within || signed.is_signed_by(secret),
        || {
            if is_known {
                AclCheckRequest::default()
            } else {
                needs.access_request(guard, is_group, &request.header, request.body)
            }
        },
    );
    if !is_known
        && decided.is_ok()
        && let (Some(user), Some(topic)) = (user, topic)
    {
        *permitted = CachedSendPermission {
            accounts: version,
            user: user.to_owned(),
            topic: topic.to_vec(),
        };
    }
    let told = (needs.is_administrative() || decided.is_err()).then(|| {
        let wanted = needs.named(&request.header, request.body);
        let mut names: Vec<_> = wanted.resources.into_iter().map(|r| r.name).collect();
        // Requests about users and their permissions.
        for field in ["username", "subject"] {
            names.extend(signed.field(field).map(|name| name.to_cow()));
        }
        names.join(",")
    });
    if let Some(named) = told {
        let what = (code::name(request_code), request_code);
        audit(connection.peer(), user, what, &named, &decided);
    }
    let refused = match guard {
        Authorizer::Plain(_) if !is_within => response_code::SYSTEM_ERROR,
        _ => response_code::NO_PERMISSION,
    };
    decided.map_err(|denied| {
        guard.denials().count(&denied);
        RequestError::new(refused, denied.to_string())
    })
}

/// Checks who sends a request that is not a remoting one. What the user may do is checked
/// afterwards, with the remoting requests that are made of it.
pub(crate) fn refuse_unsigned(
    guard: &Authorizer,
    from: SocketAddr,
    user: &str,
    is_signed: impl FnOnce(&SigningKey) -> bool,
) -> Result<(), AccessDenied> {
    let decided = guard.authorize(
        0,
        from.ip(),
        Some(user),
        is_signed,
        AclCheckRequest::default,
    );
    if let Err(denied) = &decided {
        guard.denials().count(denied);
        audit(from, Some(user), ("gRPC", 0), "", &decided);
    }
    decided
}

/// Limits the lines about refusals.
struct AclDenialLogThrottle {
    second: Instant,
    written: u32,
    left_out: u64,
}

/// Writes who did what from where, and whether it was allowed.
pub(super) fn audit(
    from: SocketAddr,
    user: Option<&str>,
    (what, request): (&str, i32),
    named: &str,
    decided: &Result<(), AccessDenied>,
) {
    static LINES: Mutex<Option<AclDenialLogThrottle>> = Mutex::new(None);
    let user = user.unwrap_or("-");
    let Err(denied) = decided else {
        return tracing::info!(user, %from, what, code = request, on = named, "audit: allowed");
    };
    let now = Instant::now();
    let left_out = {
        let mut lines = LINES.lock();
        let lines = lines.get_or_insert(AclDenialLogThrottle {
            second: now,
            written: 0,
            left_out: 0,
        });
        if now.duration_since(lines.second) >= Duration::from_secs(1) {
            (lines.second, lines.written) = (now, 0);
        }
        if lines.written >= LINES_PER_SECOND {
            lines.left_out += 1;
            return;
        }
        lines.written += 1;
        std::mem::take(&mut lines.left_out)
    };
    tracing::warn!(
        user,
        %from,
        what,
        code = request,
        on = named,
        left_out,
        "audit: refused: {denied}"
    );
}

/// Reads the accounts again when their files change.
pub(crate) async fn watch_accounts(acl: Arc<PlainAcl>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let reading = Arc::clone(&acl);
        match tokio::task::spawn_blocking(move || reading.refresh()).await {
            Ok(Ok(true)) => {
                tracing::info!(
                    accounts = acl.accounts().len(),
                    "the accounts were read again"
                );
            }
            Ok(Ok(false)) => {}
            Ok(Err(error)) => tracing::error!("{error}; the previous accounts stay in force"),
            Err(error) => tracing::error!(%error, "the accounts could not be checked"),
        }
    }
}
