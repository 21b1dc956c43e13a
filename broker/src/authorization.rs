//! Who sends a request, and whether it may: the same for remoting and gRPC.
//!
//! Authentication makes a [`Principal`]. A protocol decodes its request once, into a type that is
//! [`AccessControlledRequest`], and [`Principal::authorize`] wraps it in [`Authorized`]. The
//! functions of `messaging` take only that, so the check cannot be left out, and it has seen the
//! names that they use. The decisions themselves are in [`broker_core::access`].

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::access::plain::PlainAclManager;
use broker_core::access::{
    AclAccessDenied, AclActionSet, AclDenialCounters, AclResourceType, RequestedAclResource,
    RequiredAclPermissions, quoted,
};
use broker_core::client::ClientChannelInfo;
use broker_core::metadata::topic::{
    LEASE_TOPIC, MAX_RETRY_TOPIC_BYTES, REVIVE_TOPIC_PREFIX, ROCKSDB_TRANS_HALF_TOPIC,
    ROCKSDB_TRANS_OP_HALF_TOPIC, SCHEDULE_TOPIC, STATE_TOPIC, TRANS_CHECK_MAX_TIME_TOPIC,
    TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC,
};
use broker_core::quota::QuotaLimiter;
use broker_core::state::BrokerMetadata;
use bytes::Bytes;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::message::{MessageRecordView, property};
use protocol::{RemotingCommand, lite, request_code, response_code};
use remoting::signature::SigningKey;
use runtime::sync::Mutex;
use smallvec::{SmallVec, smallvec};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::request_error::RequestError;

/// Ext fields of a forwarded request: the address and the user of the client that has sent it.
pub(crate) const PRINCIPAL_ADDRESS: &str = "principalAddress";
pub(crate) const PRINCIPAL_USER: &str = "principalUser";
/// Topics in which messages wait for the topic in their `REAL_TOPIC`.
const WAITING_TOPICS: [&str; 5] = [
    SCHEDULE_TOPIC,
    store::TIMER_TOPIC,
    TRANS_HALF_TOPIC,
    ROCKSDB_TRANS_HALF_TOPIC,
    TRANS_CHECK_MAX_TIME_TOPIC,
];
/// Topics with the broker's records about other topics and their groups.
const BOOKKEEPING_TOPICS: [&str; 4] = [
    TRANS_OP_HALF_TOPIC,
    ROCKSDB_TRANS_OP_HALF_TOPIC,
    LEASE_TOPIC,
    STATE_TOPIC,
];
/// Most names in a line about a refusal.
const MAX_LOGGED_NAMES: usize = 8;
/// Interval in which the files with accounts are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Most lines about refusals in a second. The others are counted, so that nobody can fill the disk
/// with them.
const LINES_PER_SECOND: u32 = 100;

/// What decides who may send which request.
#[derive(Clone)]
pub(crate) struct Authorizer {
    /// The accounts of `plain_acl.yml`. Without them the users of 5.3 count.
    plain_acl: Option<Arc<PlainAclManager>>,
    metadata: Arc<BrokerMetadata>,
    cluster_name: Arc<str>,
}

impl Authorizer {
    /// What is configured; `None` if everybody may send everything.
    pub(crate) fn of(broker: &BrokerState) -> Option<Self> {
        let is_on =
            broker.node.acl.is_some() || broker.node.settings.raw_config.authentication_enabled;
        is_on.then(|| Self::new(broker))
    }

    /// For a broker that has users and an account of its own, but refuses nothing yet.
    pub(crate) fn while_permissive(broker: &BrokerState) -> Option<Self> {
        let is_permissive =
            broker.node.settings.inner_client_credentials.is_some() && Self::of(broker).is_none();
        is_permissive.then(|| Self::new(broker))
    }

    fn new(broker: &BrokerState) -> Self {
        Self {
            plain_acl: broker.node.acl.clone(),
            metadata: Arc::new(broker.metadata.clone()),
            cluster_name: broker
                .node
                .settings
                .raw_config
                .broker_cluster_name
                .as_str()
                .into(),
        }
    }

    /// Whether the accounts of `plain_acl.yml` decide.
    pub(crate) fn is_plain(&self) -> bool {
        self.plain_acl.is_some()
    }

    /// The name of the resource that stands for the broker itself.
    pub(crate) fn cluster(&self) -> &str {
        &self.cluster_name
    }

    /// The numbers of refused requests.
    pub(crate) fn denials(&self) -> &AclDenialCounters {
        match &self.plain_acl {
            Some(acl) => &acl.denial_counters,
            None => &self.metadata.users.denial_counters,
        }
    }

    /// Differs from that of all accounts that were in force before.
    fn generation(&self) -> u64 {
        match &self.plain_acl {
            Some(acl) => acl.accounts().generation(),
            None => self.metadata.users.generation(),
        }
    }

    /// Decides about a request. The closures are called only if the decision depends on them.
    fn authorize<'a>(
        &self,
        request: i32,
        from: IpAddr,
        user: Option<&str>,
        is_signed: impl FnOnce(&SigningKey) -> bool,
        wanted: impl FnOnce() -> RequiredAclPermissions<'a>,
    ) -> Result<(), AclAccessDenied> {
        let wanted = || self.resolve(request, wanted());
        match &self.plain_acl {
            Some(acl) => acl.accounts().authorize(from, user, is_signed, wanted),
            None => self
                .metadata
                .users
                .authorize(request, from, user, is_signed, wanted),
        }
    }

    /// Replaces what a request names by the resources that permissions are given for. A retry topic
    /// counts as the group that owns it, and as the topic that this group pops. No permission is
    /// enough to read a topic that all others share.
    fn resolve<'a>(
        &self,
        request: i32,
        mut wanted: RequiredAclPermissions<'a>,
    ) -> RequiredAclPermissions<'a> {
        let metadata = &self.metadata;
        let mut asking: Option<Cow<'a, str>> = None;
        // Backwards, because a request names a group after its topics.
        for named in std::mem::take(&mut wanted.resources).into_iter().rev() {
            let owned = |kind, name: &str| RequestedAclResource {
                kind,
                name: Cow::Owned(name.to_owned()),
                // Who may consume may also send to the retry topic.
                actions: match named.actions {
                    AclActionSet::PUB => AclActionSet::SUB,
                    actions => actions,
                },
            };
            let mut add_owner = |topic: &str, asking: Option<&str>| {
                let owner = metadata.retry_topic_owner(topic, asking)?;
                let resources = &mut wanted.resources;
                resources.push(owned(AclResourceType::Group, owner.group));
                resources.extend(
                    owner
                        .pop_topic
                        .map(|topic| owned(AclResourceType::Topic, topic)),
                );
                Some(())
            };
            let is_replaced = match named.kind {
                AclResourceType::Topic => {
                    add_owner(&named.name, asking.as_deref()).is_some()
                        || self.is_open_reply_topic(request, &named.name)
                }
                AclResourceType::Group => {
                    // A new group must not take over the retry topic of another one.
                    if metadata.groups.find(&named.name).is_none() {
                        add_owner(&format!("{RETRY_GROUP_TOPIC_PREFIX}{}", named.name), None);
                    }
                    asking = Some(named.name.clone());
                    false
                }
                AclResourceType::Cluster => false,
            };
            if !is_replaced {
                wanted.resources.push(named);
            }
        }
        wanted.resources.reverse();
        wanted.needs_super_user |= wanted.resources.iter().any(reads_shared_topic);
        wanted
    }

    /// Every account may reply through the cluster's reply topic, as in 4.9.
    fn is_open_reply_topic(&self, request: i32, topic: &str) -> bool {
        matches!(
            request,
            request_code::SEND_REPLY_MESSAGE | request_code::SEND_REPLY_MESSAGE_V2
        ) && self.is_plain()
            && topic.strip_suffix("_REPLY_TOPIC") == Some(&*self.cluster_name)
    }

    /// Checks who sends a request with this code (0 for a gRPC call). `is_signed` checks its
    /// signature. `previous` is returned again if it is the same caller, which keeps its cache.
    ///
    /// # Errors
    ///
    /// If the user is unknown or the signature is wrong, unless a whitelist exempts the request.
    pub(crate) fn authenticate(
        &self,
        request: i32,
        caller: ClaimedCallerIdentity<'_>,
        is_signed: impl FnOnce(&SigningKey) -> bool,
        previous: Option<&Principal>,
    ) -> Result<Principal, RequestError> {
        let ClaimedCallerIdentity {
            protocol,
            address,
            user,
        } = caller;
        // An address in a whitelist of `plain_acl.yml` is trusted to name its account.
        let mut is_verified = self.is_plain();
        let mut unchecked = Some(is_signed);
        let verify = |secret: &SigningKey| {
            is_verified = unchecked.take().is_some_and(|is_signed| is_signed(secret));
            is_verified
        };
        self.authorize(
            request,
            address.ip(),
            user,
            verify,
            RequiredAclPermissions::default,
        )
        .map_err(|denied| self.refuse(caller, request, "", denied))?;
        if let Some(is_signed) = unchecked.filter(|_| !self.is_plain()) {
            // The request needs no user, but may have one.
            is_verified = self.metadata.users.authenticate(user, is_signed).is_ok();
        }
        let user = user.filter(|name| is_verified && !name.is_empty());
        let is_same = |known: &&Principal| {
            known.address == address && known.user() == user && known.has_current_quota()
        };
        Ok(match previous.filter(is_same) {
            Some(known) => known.clone(),
            None => self.principal(protocol, address, user),
        })
    }

    fn principal(
        &self,
        protocol: ClientProtocol,
        address: SocketAddr,
        user: Option<&str>,
    ) -> Principal {
        let identity = AuthenticatedIdentity {
            authorizer: self.clone(),
            protocol,
            user: user.map(Arc::from),
            last_permitted: Mutex::default(),
            quota: self.quota_of(user),
            quota_checked_acl_generation: AtomicU64::new(0),
        };
        Principal {
            address,
            identity: Some(Arc::new(identity)),
        }
    }

    fn quota_of(&self, user: Option<&str>) -> Option<Arc<QuotaLimiter>> {
        let user = user.filter(|_| !self.is_plain())?;
        self.metadata.users.find(user)?.quota.clone()
    }

    /// Counts and logs a refusal, and returns its response.
    #[cold]
    fn refuse(
        &self,
        caller: ClaimedCallerIdentity<'_>,
        request: i32,
        named: &str,
        denied: AclAccessDenied,
    ) -> RequestError {
        self.denials().count(&denied);
        let code = match (self.is_plain(), caller.protocol) {
            (true, ClientProtocol::Remoting) => response_code::SYSTEM_ERROR,
            _ => response_code::NO_PERMISSION,
        };
        let refusal = RequestError {
            is_failed_sign_in: matches!(
                denied,
                AclAccessDenied::Unknown(_)
                    | AclAccessDenied::Signature(_)
                    | AclAccessDenied::Disabled(_)
            ),
            ..RequestError::new(code, denied.to_string())
        };
        let what = match request {
            0 => "gRPC",
            _ => request_code::name(request),
        };
        audit(
            caller.address,
            caller.user,
            (what, request),
            named,
            &Err(denied),
        );
        refusal
    }
}

/// Whether this is the permission to read a [shared topic](is_shared_topic).
fn reads_shared_topic(resource: &RequestedAclResource<'_>) -> bool {
    resource.kind == AclResourceType::Topic
        && resource.actions.intersects(AclActionSet::SUB)
        && is_shared_topic(&resource.name)
}

/// Whether a topic has the messages or the state of other topics.
pub(crate) fn is_shared_topic(name: &str) -> bool {
    WAITING_TOPICS.contains(&name)
        || BOOKKEEPING_TOPICS.contains(&name)
        || name.starts_with(REVIVE_TOPIC_PREFIX)
}

/// The protocol over which a request has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientProtocol {
    Remoting,
    Grpc,
    /// From another broker, which has got it over either.
    Forwarded,
}

/// Who a request says that it comes from.
#[derive(Clone, Copy)]
pub(crate) struct ClaimedCallerIdentity<'a> {
    pub(crate) protocol: ClientProtocol,
    pub(crate) address: SocketAddr,
    pub(crate) user: Option<&'a str>,
}

/// The authenticated sender of a request.
#[derive(Clone)]
pub(crate) struct Principal {
    address: SocketAddr,
    /// `None` if access control is off.
    identity: Option<Arc<AuthenticatedIdentity>>,
}

struct AuthenticatedIdentity {
    authorizer: Authorizer,
    protocol: ClientProtocol,
    /// `None` if a whitelist has exempted the request from authentication.
    user: Option<Arc<str>>,
    /// Spares the search in the user's policies when a producer sends to one topic.
    last_permitted: Mutex<Option<LastGrantedAclPermission>>,
    quota: Option<Arc<QuotaLimiter>>,
    /// The last [`Authorizer::generation`] in which the user is known to have this quota.
    quota_checked_acl_generation: AtomicU64,
}

struct LastGrantedAclPermission {
    /// [`Authorizer::generation`] and the request's code.
    acl_generation_and_request_code: (u64, i32),
    resource: RequestedAclResource<'static>,
}

/// A decoded request that says which permissions it needs.
pub(crate) trait AccessControlledRequest {
    /// Its remoting code. Whitelists and the audit log name the request by it, in both protocols.
    fn code(&self) -> i32;

    /// The topics and groups that it uses.
    fn resources(&self) -> AclResources<'_>;
}

/// The resources of one request.
pub(crate) type AclResources<'a> = SmallVec<[RequestedAclResource<'a>; 2]>;

/// A request that its principal may send. Only [`Principal::authorize`] makes one, and it cannot be
/// changed afterwards.
pub(crate) struct Authorized<R> {
    principal: Principal,
    request: R,
}

impl<R> Authorized<R> {
    pub(crate) fn principal(&self) -> &Principal {
        &self.principal
    }
}

impl<R> Deref for Authorized<R> {
    type Target = R;

    fn deref(&self) -> &R {
        &self.request
    }
}

impl Principal {
    /// A client of a broker without access control.
    pub(crate) fn unrestricted(address: SocketAddr) -> Self {
        Self {
            address,
            identity: None,
        }
    }

    /// The user who has registered a client.
    pub(crate) fn of_client(authorizer: Option<&Authorizer>, client: &ClientChannelInfo) -> Self {
        authorizer.map_or(Self::unrestricted(client.peer), |authorizer| {
            authorizer.principal(
                ClientProtocol::Remoting,
                client.peer,
                client.user.as_deref(),
            )
        })
    }

    /// The client's address, also if another broker has forwarded its request.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The user; `None` without access control, or if the request needed no user.
    pub(crate) fn user(&self) -> Option<&str> {
        self.identity.as_ref()?.user.as_deref()
    }

    /// Whether the marks of a forwarded request count: with access control, only if a broker has
    /// signed for this client.
    pub(crate) fn may_be_forwarded(&self) -> bool {
        let identity = self.identity.as_ref();
        identity.is_none_or(|identity| identity.protocol == ClientProtocol::Forwarded)
    }

    /// The quota that the user had when the request was authenticated.
    pub(crate) fn quota(&self) -> Option<&Arc<QuotaLimiter>> {
        self.identity.as_ref()?.quota.as_ref()
    }

    fn has_current_quota(&self) -> bool {
        let Some(identity) = &self.identity else {
            return true;
        };
        let generation = identity.authorizer.generation();
        if identity
            .quota_checked_acl_generation
            .load(Ordering::Relaxed)
            != generation
        {
            let current = identity.authorizer.quota_of(self.user());
            if current.as_ref().map(Arc::as_ptr) != self.quota().map(Arc::as_ptr) {
                return false;
            }
            identity
                .quota_checked_acl_generation
                .store(generation, Ordering::Relaxed);
        }
        true
    }

    /// # Errors
    ///
    /// If a permission is missing. The refusal is counted and logged.
    #[inline]
    pub(crate) fn authorize<R: AccessControlledRequest>(
        &self,
        request: R,
    ) -> Result<Authorized<R>, RequestError> {
        if let Some(identity) = &self.identity {
            self.check_resources(identity, request.code(), &request.resources())?;
        }
        Ok(Authorized {
            principal: self.clone(),
            request,
        })
    }

    fn check_resources(
        &self,
        identity: &AuthenticatedIdentity,
        code: i32,
        resources: &[RequestedAclResource<'_>],
    ) -> Result<(), RequestError> {
        let named = || names_of(resources);
        // Who owns a group's name or a retry topic changes without a new generation.
        let is_stable = |one: &RequestedAclResource<'_>| {
            one.kind == AclResourceType::Topic && !one.name.starts_with(RETRY_GROUP_TOPIC_PREFIX)
        };
        let only = match resources {
            // The cache is outside the memory budget, so it keeps no name that a topic cannot have.
            [only] if is_stable(only) && only.name.len() <= MAX_RETRY_TOPIC_BYTES => only,
            _ => return self.check(code, || wanting(resources), named),
        };
        let generation_and_code = (identity.authorizer.generation(), code);
        let mut last = identity.last_permitted.lock();
        let is_same = |last: &LastGrantedAclPermission| {
            last.acl_generation_and_request_code == generation_and_code && last.resource == *only
        };
        if !last.as_ref().is_some_and(is_same) {
            self.check(code, || wanting(resources), named)?;
            let resource = RequestedAclResource {
                name: Cow::Owned(only.name.to_string()),
                ..*only
            };
            *last = Some(LastGrantedAclPermission {
                acl_generation_and_request_code: generation_and_code,
                resource,
            });
        }
        Ok(())
    }

    /// Decides about a request that has no type. `named` returns what the audit log says that a
    /// refused request was about.
    pub(crate) fn check<'a>(
        &self,
        code: i32,
        wanted: impl FnOnce() -> RequiredAclPermissions<'a>,
        named: impl FnOnce() -> String,
    ) -> Result<(), RequestError> {
        let Some(identity) = &self.identity else {
            return Ok(());
        };
        let decided = self.decide(code, wanted);
        decided.map_err(|denied| self.refuse(identity, code, &named(), denied))
    }

    fn refuse(
        &self,
        identity: &AuthenticatedIdentity,
        code: i32,
        named: &str,
        denied: AclAccessDenied,
    ) -> RequestError {
        let caller = ClaimedCallerIdentity {
            protocol: identity.protocol,
            address: self.address,
            user: self.user(),
        };
        identity.authorizer.refuse(caller, code, named, denied)
    }

    /// Whether a request with this code could use the resource. No refusal is counted.
    pub(crate) fn may(&self, code: i32, resource: RequestedAclResource<'_>) -> bool {
        let resources = [resource];
        self.decide(code, || wanting(&resources)).is_ok()
    }

    fn decide<'a>(
        &self,
        code: i32,
        wanted: impl FnOnce() -> RequiredAclPermissions<'a>,
    ) -> Result<(), AclAccessDenied> {
        let Some(identity) = &self.identity else {
            return Ok(());
        };
        let from = self.address.ip();
        let user = self.user();
        identity
            .authorizer
            .authorize(code, from, user, |_| true, wanted)
    }

    /// Decides about the topic of a stored message, which a request names only by its position. The
    /// refusal does not tell the client which topic that is.
    pub(crate) fn check_stored(
        &self,
        code: i32,
        topic: RequestedAclResource<'_>,
    ) -> Result<(), RequestError> {
        self.check_hidden(code, &[topic])
    }

    fn check_hidden(
        &self,
        code: i32,
        resources: &[RequestedAclResource<'_>],
    ) -> Result<(), RequestError> {
        self.check(code, || wanting(resources), || names_of(resources))
            .map_err(|refusal| RequestError {
                remark: "no permission for the topic of this message".to_owned(),
                ..refusal
            })
    }

    /// Reads the record at a position of the log for a request with this code, which needs one of
    /// `actions` on its topic, or on a light queue that has it. `group` is the consumer group that
    /// the request names. Returns `None` if no record begins there. May read from disk.
    pub(crate) fn read_message(
        &self,
        broker: &BrokerState,
        (code, actions): (i32, AclActionSet),
        group: Option<&str>,
        position: i64,
    ) -> Result<Option<Bytes>, RequestError> {
        let position = u64::try_from(position).ok();
        let Some(bytes) = position.map_or(Ok(None), |at| broker.store.record_at(at))? else {
            return Ok(None);
        };
        let Ok(record) = MessageRecordView::parse(&bytes) else {
            return Ok(None);
        };
        let others = record.property(lite::QUEUES_PROPERTY).unwrap_or_default();
        let others = String::from_utf8_lossy(others);
        let permits =
            |name: &str| self.may(code, resource(AclResourceType::Topic, name.into(), actions));
        // A message that waits is not yet for consumers, but tools may look at it.
        let is_waiting = WAITING_TOPICS.contains(&&*record.topic_str());
        let is_withheld = is_waiting && actions == AclActionSet::SUB;
        if is_withheld || !store::light_queues(&others).any(|(_, name)| permits(name)) {
            let target = record
                .property(property::REAL_TOPIC)
                .filter(|_| is_waiting && !is_withheld);
            let topic = String::from_utf8_lossy(target.unwrap_or(record.topic));
            let mut resources = AclResources::new();
            resources.push(resource(AclResourceType::Topic, topic, actions));
            resources.extend(group.map(joined));
            self.check_hidden(code, &resources)?;
        }
        Ok(Some(bytes))
    }

    /// Adds this principal to a request that is forwarded to another broker.
    pub(crate) fn name_in(&self, request: RemotingCommand) -> RemotingCommand {
        name_client(request, self.address, self.user())
    }

    /// The client for which this principal has forwarded a request.
    ///
    /// # Errors
    ///
    /// Unless this principal may send the requests between brokers.
    pub(crate) fn delegate(&self, address: &str, user: Option<&str>) -> Result<Self, RequestError> {
        let Some(identity) = &self.identity else {
            return Ok(self.clone());
        };
        let as_broker = || RequiredAclPermissions {
            needs_admin: true,
            needs_super_user: true,
            ..RequiredAclPermissions::default()
        };
        let authorizer = &identity.authorizer;
        let from = self.address;
        // Neither a whitelist of request codes nor `authorizationEnabled=false` exempts from this.
        let decided = if authorizer.is_plain() {
            self.decide(0, as_broker)
        } else {
            let account = authorizer
                .metadata
                .users
                .authenticate(self.user(), |_| true);
            account.and_then(|account| account.authorize(from.ip(), &as_broker()))
        };
        decided.map_err(|denied| self.refuse(identity, 0, "a forwarded request", denied))?;
        let address = address.parse().map_err(|_| {
            RequestError::system_error(format!("{PRINCIPAL_ADDRESS} is no socket address"))
        })?;
        let user = user.filter(|name| !name.is_empty());
        Ok(authorizer.principal(ClientProtocol::Forwarded, address, user))
    }
}

/// Adds a client to a request that is forwarded to another broker. It replaces what the client has
/// said about itself.
pub(crate) fn name_client(
    request: RemotingCommand,
    address: SocketAddr,
    user: Option<&str>,
) -> RemotingCommand {
    request
        .with_ext(PRINCIPAL_ADDRESS, address.to_string())
        .with_ext(PRINCIPAL_USER, user.unwrap_or_default())
}

/// A request that needs these resources and nothing else.
pub(crate) fn wanting<'a>(resources: &[RequestedAclResource<'a>]) -> RequiredAclPermissions<'a> {
    RequiredAclPermissions {
        resources: resources.into(),
        ..RequiredAclPermissions::default()
    }
}

/// The first names of a refused request, for the audit log.
pub(crate) fn names_of(resources: &[RequestedAclResource<'_>]) -> String {
    let first = resources.iter().take(MAX_LOGGED_NAMES);
    first
        .map(|one| quoted(&one.name))
        .collect::<Vec<_>>()
        .join(",")
}

/// What a producer needs for a topic.
pub(crate) fn published(topic: &str) -> RequestedAclResource<'_> {
    resource(AclResourceType::Topic, topic.into(), AclActionSet::PUB)
}

/// What a tool needs to look at a topic.
pub(crate) fn inspected(topic: &str) -> RequestedAclResource<'_> {
    resource(AclResourceType::Topic, topic.into(), AclActionSet::GET)
}

/// What a consumer needs for its group.
pub(crate) fn joined(group: &str) -> RequestedAclResource<'_> {
    resource(AclResourceType::Group, group.into(), AclActionSet::SUB)
}

/// What a consumer needs to read a topic in a group.
pub(crate) fn consumed<'a>(group: &'a str, topic: &'a str) -> AclResources<'a> {
    let topic = resource(AclResourceType::Topic, topic.into(), AclActionSet::SUB);
    smallvec![topic, joined(group)]
}

/// A topic or group as a request names it. The queue of a lite topic counts as its parent.
pub(crate) fn resource(
    kind: AclResourceType,
    name: Cow<'_, str>,
    actions: AclActionSet,
) -> RequestedAclResource<'_> {
    let name = match lite::parse_queue_name(&name) {
        Some((parent, _)) if kind == AclResourceType::Topic => parent.to_owned().into(),
        _ => name,
    };
    RequestedAclResource {
        kind,
        name,
        actions,
    }
}

/// Limits the lines about refusals.
struct AclDenialLogThrottle {
    window_start: Instant,
    logged_lines: u32,
    suppressed_lines: u64,
}

/// Writes who did what from where, and whether it was allowed.
pub(crate) fn audit(
    from: SocketAddr,
    user: Option<&str>,
    (what, request): (&str, i32),
    named: &str,
    decided: &Result<(), AclAccessDenied>,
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
            window_start: now,
            logged_lines: 0,
            suppressed_lines: 0,
        });
        if now.duration_since(lines.window_start) >= Duration::from_secs(1) {
            (lines.window_start, lines.logged_lines) = (now, 0);
        }
        if lines.logged_lines >= LINES_PER_SECOND {
            lines.suppressed_lines += 1;
            return;
        }
        lines.logged_lines += 1;
        std::mem::take(&mut lines.suppressed_lines)
    };
    tracing::warn!(
        user = quoted(user),
        %from,
        what,
        code = request,
        on = quoted(named),
        known_user = !matches!(denied, AclAccessDenied::Unknown(_) | AclAccessDenied::Unsigned),
        left_out,
        "audit: refused: {denied}"
    );
}

/// Reads the accounts again when their files change.
pub(crate) async fn watch_accounts(acl: Arc<PlainAclManager>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let reading = Arc::clone(&acl);
        match runtime::task::spawn_blocking(move || reading.refresh()).await {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_of_a_lite_topic_needs_the_permission_for_its_parent() {
        for (queue, needed) in [("%LMQ%$chat$a", "chat"), ("%LMQ%chat", "%LMQ%chat")] {
            assert_eq!(consumed("G", queue)[0].name, needed);
        }
    }
}
