//! Authentication and authorization of requests, shared by remoting and gRPC.
//!
//! Authentication produces a [`Principal`]. Each protocol decodes a request once, into a type that
//! implements [`AccessControlledRequest`]. [`Principal::authorize`] checks the decoded request and
//! wraps it in [`Authorized`]. Request handlers accept only that wrapper. So the check cannot be
//! skipped, and it covers exactly the topic and group names that the handler uses. The decisions
//! themselves are made in [`broker_core::access`].

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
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
use memory::MemoryBudget;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::message::{MessageRecordView, property};
use protocol::{RemotingCommand, lite, request_code, response_code};
use remoting::signature::SigningKey;
use runtime::sync::Mutex;
use smallvec::SmallVec;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::request_error::RequestError;

/// The name of the ext field in which a forwarded request carries the original client's address.
pub(crate) const PRINCIPAL_ADDRESS: &str = "principalAddress";
/// The name of the ext field in which a forwarded request carries the original client's user name.
pub(crate) const PRINCIPAL_USER: &str = "principalUser";
/// Topics that hold messages until they are delivered to the topic in their `REAL_TOPIC` property.
const WAITING_TOPICS: [&str; 5] = [
    SCHEDULE_TOPIC,
    store::TIMER_TOPIC,
    TRANS_HALF_TOPIC,
    ROCKSDB_TRANS_HALF_TOPIC,
    TRANS_CHECK_MAX_TIME_TOPIC,
];
/// Internal topics in which the broker keeps records about other topics and their consumer groups.
const BOOKKEEPING_TOPICS: [&str; 4] = [
    TRANS_OP_HALF_TOPIC,
    ROCKSDB_TRANS_OP_HALF_TOPIC,
    LEASE_TOPIC,
    STATE_TOPIC,
];
/// The placeholder code for a request that has no remoting code, such as a gRPC call.
const NO_REQUEST_CODE: i32 = 0;
/// Limit on the resource names in the audit log line of a denied request.
const MAX_LOGGED_NAMES: usize = 8;
/// Interval in which the files with accounts are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limit on the audit log lines about denied requests per second. Further denials are only counted,
/// so that nobody can fill the disk by sending forbidden requests.
const LINES_PER_SECOND: usize = 100;

/// Decides who may send which request.
#[derive(Clone)]
pub(crate) struct Authorizer {
    /// The accounts of `plain_acl.yml`. If `None`, the users of RocketMQ 5.3's ACL apply.
    plain_acl: Option<Arc<PlainAclManager>>,
    metadata: Arc<BrokerMetadata>,
    cluster_name: Arc<str>,
}

impl Authorizer {
    /// Returns the broker's authorizer, or `None` if access control is off.
    pub(crate) fn of(broker: &BrokerState) -> Option<Self> {
        let is_on =
            broker.node.acl.is_some() || broker.node.settings.raw_config.authentication_enabled;
        is_on.then(|| Self::new(broker))
    }

    /// Returns an authorizer while access control is prepared but not enforced yet. That is the
    /// case if access control is off, but the broker already has credentials for its own requests.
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

    /// Whether access is decided by the accounts in `plain_acl.yml`, rather than by RocketMQ 5.3's
    /// ACL.
    pub(crate) fn uses_plain_acl(&self) -> bool {
        self.plain_acl.is_some()
    }

    /// The name of the resource that stands for the broker itself.
    pub(crate) fn cluster(&self) -> &str {
        &self.cluster_name
    }

    /// The counters of denied requests.
    pub(crate) fn denials(&self) -> &AclDenialCounters {
        match &self.plain_acl {
            Some(acl) => &acl.denial_counters,
            None => &self.metadata.users.denial_counters,
        }
    }

    /// The version number of the current accounts. Each change of the accounts yields a number that
    /// was not used before.
    fn generation(&self) -> u64 {
        match &self.plain_acl {
            Some(acl) => acl.accounts().generation(),
            None => self.metadata.users.generation(),
        }
    }

    /// Decides whether a request is allowed. The closures `is_signed` and `permissions` are called
    /// only if their results are needed for the decision.
    fn authorize<'a>(
        &self,
        code: i32,
        client_ip: IpAddr,
        user: Option<&str>,
        is_signed: impl FnOnce(&SigningKey) -> bool,
        permissions: impl FnOnce() -> RequiredAclPermissions<'a>,
    ) -> Result<(), AclAccessDenied> {
        let resolved = || self.resolve(code, permissions());
        match &self.plain_acl {
            Some(acl) => acl
                .accounts()
                .authorize(client_ip, user, is_signed, resolved),
            None => self
                .metadata
                .users
                .authorize(code, client_ip, user, is_signed, resolved),
        }
    }

    /// Maps the resources that a request names to the resources on which permissions are granted.
    ///
    /// - A retry topic is replaced by the group that owns it. For a pop retry topic, the original
    ///   topic that the group pops from is added too.
    /// - A reply topic is dropped if all accounts may send to it.
    /// - Reading a [shared topic](is_shared_topic) requires a super user.
    fn resolve<'a>(
        &self,
        code: i32,
        mut permissions: RequiredAclPermissions<'a>,
    ) -> RequiredAclPermissions<'a> {
        let requested_resources = std::mem::take(&mut permissions.resources);
        let mut requesting_group: Option<Cow<'a, str>> = None;

        // A retry topic's name can be ambiguous about which group owns the topic. The group that
        // the request names resolves the ambiguity. A request lists its group after its topics, so
        // iterate backwards to see the group first. The order is restored after the loop.
        for requested in requested_resources.into_iter().rev() {
            match requested.kind {
                AclResourceType::Topic => {
                    let is_replaced_by_owner = self.require_owner_if_retry_topic(
                        &mut permissions,
                        &requested.name,
                        requesting_group.as_deref(),
                        requested.actions,
                    );
                    if is_replaced_by_owner || self.is_open_reply_topic(code, &requested.name) {
                        continue;
                    }
                }
                AclResourceType::Group => {
                    // If this group does not exist yet, its future retry topic may have the same
                    // name as a pop retry topic of another group. In that case, require permission
                    // for the other group too.
                    self.prevent_retry_topic_takeover(&mut permissions, &requested);
                    requesting_group = Some(requested.name.clone());
                }
                AclResourceType::Cluster => {}
            }
            permissions.resources.push(requested);
        }
        permissions.resources.reverse();

        permissions.needs_super_user |= permissions.resources.iter().any(reads_shared_topic);
        permissions
    }

    /// Keeps a new consumer group from taking over the pop retry topic of another group.
    ///
    /// If `group` does not exist yet, its future retry topic may have the same name as such a pop
    /// retry topic. In that case, this function adds the other group to the required `permissions`.
    #[inline]
    fn prevent_retry_topic_takeover(
        &self,
        permissions: &mut RequiredAclPermissions<'_>,
        group: &RequestedAclResource<'_>,
    ) {
        if self.metadata.groups.find(&group.name).is_none() {
            let retry_topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{}", group.name);
            self.require_owner_if_retry_topic(permissions, &retry_topic, None, group.actions);
        }
    }

    /// If `topic` is a retry topic, also requires permission for the consumer group that owns it,
    /// by adding that group to `permissions`. For a pop retry topic, adds the topic that the group
    /// pops from as well. Returns whether `topic` is a retry topic.
    ///
    /// The name of a retry topic can be ambiguous. `requesting_group`, the group that the request
    /// names, then helps to identify the owner.
    #[inline]
    fn require_owner_if_retry_topic(
        &self,
        permissions: &mut RequiredAclPermissions<'_>,
        topic: &str,
        requesting_group: Option<&str>,
        requested_actions: AclActionSet,
    ) -> bool {
        let Some(owner) = self.metadata.retry_topic_owner(topic, requesting_group) else {
            return false;
        };

        // Consumers send failed messages to their retry topic. Sending to a retry topic therefore
        // requires only the permission to consume.
        let actions = match requested_actions {
            AclActionSet::PUB => AclActionSet::SUB,
            other => other,
        };
        let mut require = |kind, name: &str| {
            permissions.resources.push(RequestedAclResource {
                kind,
                name: Cow::Owned(name.to_owned()),
                actions,
            });
        };

        require(AclResourceType::Group, owner.group);
        if let Some(pop_topic) = owner.pop_topic {
            require(AclResourceType::Topic, pop_topic);
        }
        true
    }

    /// Whether this request sends a reply through the cluster's reply topic. As in RocketMQ 4.9,
    /// every account of `plain_acl.yml` may send such a reply.
    fn is_open_reply_topic(&self, code: i32, topic: &str) -> bool {
        let is_reply = matches!(
            code,
            request_code::SEND_REPLY_MESSAGE | request_code::SEND_REPLY_MESSAGE_V2
        );
        is_reply
            && self.uses_plain_acl()
            && topic.strip_suffix("_REPLY_TOPIC") == Some(&*self.cluster_name)
    }

    /// Authenticates the sender of a request, and returns the sender's principal. `code` is the
    /// request code, or `NO_REQUEST_CODE` (0) for a gRPC call. `is_signed` checks the request's
    /// signature against a secret.
    ///
    /// A whitelist can *exempt* a request from the signature check. An exempt request is always
    /// accepted. But the user name in such a request may be false, so the principal gets that name
    /// only if the name can be trusted.
    ///
    /// `previous` is the principal of an earlier request. If the caller and the caller's quota are
    /// still the same, `previous` is reused, so that its permission cache is kept.
    ///
    /// # Errors
    ///
    /// If the user is unknown or the signature is wrong, unless a whitelist exempts the request.
    pub(crate) fn authenticate(
        &self,
        code: i32,
        caller: ClaimedCallerIdentity<'_>,
        is_signed: impl FnOnce(&SigningKey) -> bool,
        previous: Option<&Principal>,
    ) -> Result<Principal, RequestError> {
        let ClaimedCallerIdentity {
            protocol,
            address,
            user,
        } = caller;

        // `verify` uses up `unused_signature_check`, and records the result in
        // `is_signature_valid`. `authorize` does not call `verify` for an exempt request. So if the
        // check is still unused afterwards, the request is exempt.
        let mut is_signature_valid = false;
        let mut unused_signature_check = Some(is_signed);
        let verify = |secret: &SigningKey| {
            is_signature_valid = unused_signature_check
                .take()
                .is_some_and(|is_signed| is_signed(secret));
            is_signature_valid
        };

        // Check only the caller's identity, by authorizing a request that needs no permissions.
        let no_permissions = RequiredAclPermissions::default;
        let no_subject = "";
        self.authorize(code, address.ip(), user, verify, no_permissions)
            .map_err(|denied| self.refuse(caller, code, no_subject, denied))?;

        let is_user_name_trusted = match unused_signature_check {
            // `authorize` has checked the signature.
            None => is_signature_valid,
            // A whitelist has exempted the request from the signature check. With `plain_acl.yml`,
            // the user name in such a request is trusted without a signature.
            Some(_) if self.uses_plain_acl() => true,
            // A whitelist has exempted the request from the signature check. With RocketMQ 5.3's
            // ACL, the user name in such a request is trusted only if the signature is valid
            // anyway.
            Some(is_signed) => self.metadata.users.authenticate(user, is_signed).is_ok(),
        };

        // Reuse the previous principal if nothing about the caller has changed.
        let trusted_user = user.filter(|name| is_user_name_trusted && !name.is_empty());
        let is_same_caller = |principal: &&Principal| {
            principal.address == address
                && principal.user() == trusted_user
                && principal.has_current_quota()
        };
        Ok(match previous.filter(is_same_caller) {
            Some(principal) => principal.clone(),
            None => self.principal(protocol, address, trusted_user),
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
            is_administrator: OnceLock::new(),
            memory: OnceLock::new(),
            last_permitted: Mutex::default(),
            quota: self.quota_of(user),
            quota_generation: AtomicU64::new(0),
        };
        Principal {
            address,
            identity: Some(Arc::new(identity)),
        }
    }

    fn quota_of(&self, user: Option<&str>) -> Option<Arc<QuotaLimiter>> {
        // The accounts of `plain_acl.yml` have no quotas.
        if self.uses_plain_acl() {
            return None;
        }
        let user = user?;
        self.metadata.users.find(user)?.quota.clone()
    }

    /// Counts and logs a denial, and returns the error to respond with. `denied_request_code` is the code
    /// of the denied request, or `NO_REQUEST_CODE` for a gRPC call. `subject` names the requested
    /// resources in the audit log.
    #[cold]
    fn refuse(
        &self,
        caller: ClaimedCallerIdentity<'_>,
        denied_request_code: i32,
        subject: &str,
        denied: AclAccessDenied,
    ) -> RequestError {
        self.denials().count(&denied);

        // RocketMQ 4.9, whose ACL is `plain_acl.yml`, responds to a denied request with
        // `SYSTEM_ERROR`.
        let error_code = match (self.uses_plain_acl(), caller.protocol) {
            (true, ClientProtocol::Remoting) => response_code::SYSTEM_ERROR,
            _ => response_code::NO_PERMISSION,
        };
        let error = RequestError {
            is_failed_sign_in: matches!(
                denied,
                AclAccessDenied::Unknown(_)
                    | AclAccessDenied::Signature(_)
                    | AclAccessDenied::Disabled(_)
            ),
            ..RequestError::new(error_code, denied.to_string())
        };

        let request_name = match denied_request_code {
            NO_REQUEST_CODE => "gRPC",
            _ => request_code::name(denied_request_code),
        };
        audit(
            caller.address,
            caller.user,
            (request_name, denied_request_code),
            subject,
            &Err(denied),
        );
        error
    }
}

/// Whether this is the permission to read a [shared topic](is_shared_topic).
fn reads_shared_topic(resource: &RequestedAclResource<'_>) -> bool {
    resource.kind == AclResourceType::Topic
        && resource.actions.intersects(AclActionSet::SUB)
        && is_shared_topic(&resource.name)
}

/// Whether this is an internal topic that holds messages or state of other topics.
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
    /// Forwarded by another broker, which received it over remoting or gRPC.
    Forwarded,
}

/// The identity that a request claims, before it is verified.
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
    /// The name of the authenticated user. `None` if a whitelist has exempted the request from
    /// authentication.
    user: Option<Arc<str>>,
    /// Caches the result of [`Principal::is_administrator`].
    is_administrator: OnceLock<bool>,
    /// Caches the result of [`Principal::user_memory`].
    memory: OnceLock<Option<Arc<MemoryBudget>>>,
    /// Caches the last permission that was granted. While a producer keeps sending to one topic,
    /// this avoids searching the user's policies for each send.
    last_permitted: Mutex<Option<CachedPermission>>,
    quota: Option<Arc<QuotaLimiter>>,
    /// The latest [`Authorizer::generation`] in which `quota` was confirmed to be the user's quota.
    quota_generation: AtomicU64,
}

struct CachedPermission {
    /// The [`Authorizer::generation`] in which the permission was granted, and the code of the
    /// request that it was granted for.
    generation_and_code: (u64, i32),
    resource: RequestedAclResource<'static>,
}

/// A decoded request that says which permissions it needs.
pub(crate) trait AccessControlledRequest {
    /// The request's remoting code. Whitelists and the audit log identify the request by this code,
    /// in both protocols.
    fn code(&self) -> i32;

    /// The topics and groups that the request uses.
    fn resources(&self) -> AclResources<'_>;
}

/// The resources of one request.
pub(crate) type AclResources<'a> = SmallVec<RequestedAclResource<'a>, 2>;

/// A request that has passed authorization. Only [`Principal::authorize`] creates this wrapper, and
/// the request cannot be changed afterwards.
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

    /// Returns the principal of the user who registered `client`.
    pub(crate) fn of_client(authorizer: Option<&Authorizer>, client: &ClientChannelInfo) -> Self {
        authorizer.map_or(Self::unrestricted(client.peer), |authorizer| {
            authorizer.principal(
                ClientProtocol::Remoting,
                client.peer,
                client.user.as_deref(),
            )
        })
    }

    /// The client's address, even if another broker has forwarded its request.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The user; `None` without access control, or if the request needed no user.
    pub(crate) fn user(&self) -> Option<&str> {
        self.identity.as_ref()?.user.as_deref()
    }

    /// Returns the authenticated user's name, if any, as an `Arc` that the caller can clone and
    /// keep.
    pub(crate) fn user_name(&self) -> Option<&Arc<str>> {
        self.identity.as_ref()?.user.as_ref()
    }

    /// The user's share of the broker's memory budget. `None` for an administrator, and if there is
    /// no user.
    #[inline]
    pub(crate) fn user_memory(&self, broker: &BrokerState) -> Option<&Arc<MemoryBudget>> {
        let find_share = || {
            let user = self.user_name()?;
            (!self.is_administrator()).then(|| broker.node.memory.for_user(user))
        };
        self.identity
            .as_ref()?
            .memory
            .get_or_init(find_share)
            .as_ref()
    }

    /// The budget to which this principal's requests are charged: the user's share if there is one,
    /// and otherwise the whole budget.
    #[inline]
    pub(crate) fn memory<'a>(&'a self, broker: &'a BrokerState) -> &'a MemoryBudget {
        broker.node.memory_or_whole(self.user_memory(broker))
    }

    /// Returns the authenticated user's name. Returns `None` if there is no user, or if the user is
    /// an [administrator](Self::is_administrator).
    #[inline]
    pub(crate) fn ordinary_user(&self) -> Option<&str> {
        self.user().filter(|_| !self.is_administrator())
    }

    /// Whether this principal is a super user or an administrator of `plain_acl.yml`. Brokers are
    /// super users. Returns false without access control.
    ///
    /// The result is cached, and does not reflect later changes of the account. So it must not be
    /// used to authorize a request.
    #[inline]
    pub(crate) fn is_administrator(&self) -> bool {
        let Some(identity) = &self.identity else {
            return false;
        };

        *identity.is_administrator.get_or_init(|| {
            if identity.authorizer.uses_plain_acl() {
                let permissions = || RequiredAclPermissions {
                    needs_admin: true,
                    ..RequiredAclPermissions::default()
                };
                return self.decide(NO_REQUEST_CODE, permissions).is_ok();
            }
            let users = &identity.authorizer.metadata.users;
            let account = self.user().and_then(|user| users.find(user));
            account.is_some_and(|account| account.is_super())
        })
    }

    /// Whether to trust the fields that mark a request as forwarded. With access control, these
    /// fields are trusted only if a broker has signed the request on behalf of this client.
    pub(crate) fn may_be_forwarded(&self) -> bool {
        let identity = self.identity.as_ref();
        identity.is_none_or(|identity| identity.protocol == ClientProtocol::Forwarded)
    }

    /// The quota that the user had when the request was authenticated.
    pub(crate) fn quota(&self) -> Option<&Arc<QuotaLimiter>> {
        self.identity.as_ref()?.quota.as_ref()
    }

    /// Whether the user's quota is still the one that this principal holds.
    fn has_current_quota(&self) -> bool {
        let Some(identity) = &self.identity else {
            return true;
        };

        let generation = identity.authorizer.generation();
        let checked_generation = &identity.quota_generation;
        if checked_generation.load(Ordering::Relaxed) == generation {
            return true;
        }

        let current_quota = identity.authorizer.quota_of(self.user());
        if current_quota.as_ref().map(Arc::as_ptr) != self.quota().map(Arc::as_ptr) {
            return false;
        }
        checked_generation.store(generation, Ordering::Relaxed);
        true
    }

    /// Checks that this principal may send `request`, and marks the request as authorized.
    ///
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

    /// Checks the permissions for `resources`. The result for a single ordinary topic is cached.
    fn check_resources(
        &self,
        identity: &AuthenticatedIdentity,
        code: i32,
        resources: &[RequestedAclResource<'_>],
    ) -> Result<(), RequestError> {
        let describe = || names_of(resources);

        let Some(topic) = cacheable_topic(resources) else {
            return self.check(code, || required_permissions(resources), describe);
        };

        // The cache holds the last permission that was granted. It is valid only for the same
        // request code and the same generation (version) of the accounts. On a miss, check the
        // request and remember the permission.
        let generation_and_code = (identity.authorizer.generation(), code);
        let mut cached = identity.last_permitted.lock();
        let is_cache_hit = |cached: &CachedPermission| {
            cached.generation_and_code == generation_and_code && cached.resource == *topic
        };
        if !cached.as_ref().is_some_and(is_cache_hit) {
            self.check(code, || required_permissions(resources), describe)?;
            let resource = RequestedAclResource {
                name: Cow::Owned(topic.name.to_string()),
                ..*topic
            };
            *cached = Some(CachedPermission {
                generation_and_code,
                resource,
            });
        }
        Ok(())
    }

    /// Checks the permissions of a request that has no [`AccessControlledRequest`] type. If the
    /// request is denied, `describe` is called to get a description of the request for the audit
    /// log.
    pub(crate) fn check<'a>(
        &self,
        code: i32,
        permissions: impl FnOnce() -> RequiredAclPermissions<'a>,
        describe: impl FnOnce() -> String,
    ) -> Result<(), RequestError> {
        let Some(identity) = &self.identity else {
            return Ok(());
        };
        self.decide(code, permissions)
            .map_err(|denied| self.refuse(identity, code, &describe(), denied))
    }

    fn refuse(
        &self,
        identity: &AuthenticatedIdentity,
        code: i32,
        subject: &str,
        denied: AclAccessDenied,
    ) -> RequestError {
        let caller = ClaimedCallerIdentity {
            protocol: identity.protocol,
            address: self.address,
            user: self.user(),
        };
        identity.authorizer.refuse(caller, code, subject, denied)
    }

    /// Whether a request with this code may use the resource. A denial is neither counted nor
    /// logged.
    pub(crate) fn may(&self, code: i32, resource: RequestedAclResource<'_>) -> bool {
        let resources = [resource];
        self.decide(code, || required_permissions(&resources))
            .is_ok()
    }

    fn decide<'a>(
        &self,
        code: i32,
        permissions: impl FnOnce() -> RequiredAclPermissions<'a>,
    ) -> Result<(), AclAccessDenied> {
        let Some(identity) = &self.identity else {
            return Ok(());
        };
        let client_ip = self.address.ip();
        let user = self.user();
        identity
            .authorizer
            .authorize(code, client_ip, user, |_| true, permissions)
    }

    /// Checks the permission for the topic of a stored message. This is for requests that identify
    /// a message only by its log position. A denial does not reveal the topic to the client.
    pub(crate) fn check_stored(
        &self,
        code: i32,
        topic: RequestedAclResource<'_>,
    ) -> Result<(), RequestError> {
        self.check_without_revealing(code, &[topic])
    }

    fn check_without_revealing(
        &self,
        code: i32,
        resources: &[RequestedAclResource<'_>],
    ) -> Result<(), RequestError> {
        self.check(
            code,
            || required_permissions(resources),
            || names_of(resources),
        )
        .map_err(|refusal| RequestError {
            remark: "no permission for the topic of this message".to_owned(),
            ..refusal
        })
    }

    /// Reads the record at `position` in the commit log, and checks that the request may access it.
    /// Returns `None` if no record begins there. May read from disk.
    ///
    /// `code` is the request's code, and `group` is the consumer group that the request names. The
    /// request needs permission for one of `actions`, either on the record's topic or on a light
    /// queue that contains the record.
    pub(crate) fn read_message(
        &self,
        broker: &BrokerState,
        (code, actions): (i32, AclActionSet),
        group: Option<&str>,
        position: i64,
    ) -> Result<Option<Bytes>, RequestError> {
        let Ok(phy_offset) = u64::try_from(position) else {
            return Ok(None);
        };
        let store = &broker.store;
        let Some(bytes) = store.read_after_repair(|| store.record_at(phy_offset))? else {
            return Ok(None);
        };
        let Ok(record) = MessageRecordView::parse(&bytes) else {
            return Ok(None);
        };

        // A *waiting* message is delayed, or is part of an open transaction. It is stored in an
        // internal topic until it is delivered to its real topic. The permission that is needed for
        // a waiting message depends on whether a consumer or a tool asks for it.
        let is_waiting = WAITING_TOPICS.contains(&&*record.topic_str());
        let is_consumer = actions == AclActionSet::SUB;

        // Permission for any light queue that contains the record normally allows the read. The
        // exception is a consumer that asks for a waiting message: it needs permission for the
        // internal topic in which the message waits.
        let needs_internal_topic = is_waiting && is_consumer;
        if !needs_internal_topic && self.may_use_a_light_queue_of(&record, code, actions) {
            return Ok(Some(bytes));
        }

        // No light queue has allowed the read, so check the permission for a topic. Normally that
        // is the topic in which the record is stored. If a tool reads a waiting message, it is the
        // message's real topic.
        let topic = if is_waiting && !is_consumer {
            record
                .property(property::REAL_TOPIC)
                .unwrap_or(record.topic)
        } else {
            record.topic
        };

        let topic = String::from_utf8_lossy(topic);
        self.check_topic_and_group(
            code,
            resource(AclResourceType::Topic, topic, actions),
            group,
        )?;
        Ok(Some(bytes))
    }

    /// Whether a request may perform one of `actions` on any light queue that contains `record`.
    fn may_use_a_light_queue_of(
        &self,
        record: &MessageRecordView<'_>,
        code: i32,
        actions: AclActionSet,
    ) -> bool {
        let light_queue_list =
            String::from_utf8_lossy(record.property(lite::QUEUES_PROPERTY).unwrap_or_default());
        store::light_queues(&light_queue_list)
            .any(|(_, name)| self.may(code, resource(AclResourceType::Topic, name.into(), actions)))
    }

    /// Checks the permissions for a stored message's topic and for the consumer group, if any. A
    /// denial does not reveal the topic to the client.
    fn check_topic_and_group<'a>(
        &self,
        code: i32,
        topic: RequestedAclResource<'a>,
        group: Option<&'a str>,
    ) -> Result<(), RequestError> {
        let mut resources = AclResources::new();
        resources.push(topic);
        resources.extend(group.map(group_resource));
        self.check_without_revealing(code, &resources)
    }

    /// Adds this principal's address and user name to a request that is forwarded to another
    /// broker.
    pub(crate) fn identify_in(&self, request: RemotingCommand) -> RemotingCommand {
        identify_client_in(request, self.address, self.user())
    }

    /// Returns the principal (the authenticated identity) of a client whose request another broker
    /// has forwarded. `self` is the principal of that forwarding broker. `address` and `user`
    /// identify the client, and are taken from the request.
    ///
    /// # Errors
    ///
    /// Fails if `self` may not send broker-to-broker requests, or if `address` is malformed.
    pub(crate) fn delegate(&self, address: &str, user: Option<&str>) -> Result<Self, RequestError> {
        let Some(identity) = &self.identity else {
            // Access control is off.
            return Ok(self.clone());
        };

        let broker_permissions = || RequiredAclPermissions {
            needs_admin: true,
            needs_super_user: true,
            ..RequiredAclPermissions::default()
        };
        let authorizer = &identity.authorizer;
        let broker_address = self.address;

        // Check that the sender has the permissions of a broker.
        let decision = if authorizer.uses_plain_acl() {
            self.decide(NO_REQUEST_CODE, broker_permissions)
        } else {
            // With RocketMQ 5.3's ACL, `decide` is too lenient for this check: it allows any
            // request if the request's code is whitelisted or if `authorizationEnabled=false`. So
            // check the permissions of the sender's account directly.
            let signature_already_checked = |_: &SigningKey| true;
            let account = authorizer
                .metadata
                .users
                .authenticate(self.user(), signature_already_checked);
            account
                .and_then(|account| account.authorize(broker_address.ip(), &broker_permissions()))
        };
        decision.map_err(|denied| {
            self.refuse(identity, NO_REQUEST_CODE, "a forwarded request", denied)
        })?;

        let address = address.parse().map_err(|_| {
            RequestError::system_error(format!("{PRINCIPAL_ADDRESS} is no socket address"))
        })?;
        let user = user.filter(|name| !name.is_empty());
        Ok(authorizer.principal(ClientProtocol::Forwarded, address, user))
    }
}

/// Adds a client's address and user to the ext fields of a request that is forwarded to another
/// broker. Any values that the client has put into these fields are overwritten.
pub(crate) fn identify_client_in(
    request: RemotingCommand,
    address: SocketAddr,
    user: Option<&str>,
) -> RemotingCommand {
    request
        .with_ext(PRINCIPAL_ADDRESS, address.to_string())
        .with_ext(PRINCIPAL_USER, user.unwrap_or_default())
}

/// Returns the permissions of a request that needs these resources and nothing else.
pub(crate) fn required_permissions<'a>(
    resources: &[RequestedAclResource<'a>],
) -> RequiredAclPermissions<'a> {
    RequiredAclPermissions {
        resources: resources.into(),
        ..RequiredAclPermissions::default()
    }
}

/// Lists the first resource names of a denied request, for the audit log.
pub(crate) fn names_of(resources: &[RequestedAclResource<'_>]) -> String {
    resources
        .iter()
        .take(MAX_LOGGED_NAMES)
        .map(|resource| quoted(&resource.name))
        .collect::<Vec<_>>()
        .join(",")
}

/// The permission that a producer needs to send to a topic.
pub(crate) fn publish_resource(topic: &str) -> RequestedAclResource<'_> {
    resource(AclResourceType::Topic, topic.into(), AclActionSet::PUB)
}

/// The permission that a tool needs to inspect a topic.
pub(crate) fn inspect_resource(topic: &str) -> RequestedAclResource<'_> {
    resource(AclResourceType::Topic, topic.into(), AclActionSet::GET)
}

/// The permission that a consumer needs to join a group.
pub(crate) fn group_resource(group: &str) -> RequestedAclResource<'_> {
    resource(AclResourceType::Group, group.into(), AclActionSet::SUB)
}

/// The permissions that a consumer needs to read a topic in a group.
pub(crate) fn consume_resources<'a>(group: &'a str, topic: &'a str) -> AclResources<'a> {
    let topic = resource(AclResourceType::Topic, topic.into(), AclActionSet::SUB);
    SmallVec::inline([topic, group_resource(group)])
}

/// Builds the resource for a topic or group that a request names. The queue of a lite topic is
/// treated as its parent topic.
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

/// Writes an audit log line that says who sent which request from which address, and whether it was
/// allowed. `request_name` and `code` identify the request, and `subject` names its resources.
/// Lines about denials are rate-limited.
pub(crate) fn audit(
    from: SocketAddr,
    user: Option<&str>,
    (request_name, code): (&str, i32),
    subject: &str,
    decision: &Result<(), AclAccessDenied>,
) {
    static THROTTLE: Mutex<Option<logging::RateLimiter>> = Mutex::new(None);

    let user = user.unwrap_or("-");
    let Err(denied) = decision else {
        // A list of resources must be logged in full, so it may take several lines.
        for part in logging::split_list(subject) {
            tracing::info!(name: logging::AUDIT, user, %from, what = request_name, code, on = part, "audit: allowed");
        }
        return;
    };

    // The throttle returns `None` if this line must be suppressed. Otherwise it returns the number
    // of lines that it has suppressed since the last logged line.
    let now = Instant::now().into_std();
    let admission = THROTTLE
        .lock()
        .get_or_insert(logging::RateLimiter::new(LINES_PER_SECOND, now))
        .admit(now);
    let Some(suppressed_line_count) = admission else {
        return;
    };

    tracing::warn!(
        name: logging::AUDIT,
        user = quoted(user),
        %from,
        what = request_name,
        code,
        on = quoted(subject),
        known_user = !matches!(denied, AclAccessDenied::Unknown(_) | AclAccessDenied::Unsigned),
        left_out = suppressed_line_count,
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

        let manager = Arc::clone(&acl);
        match runtime::task::spawn_blocking(move || manager.refresh()).await {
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

/// Returns the only resource of a request, if it is a topic whose permission may be cached.
///
/// Permissions for groups and retry topics are not cached. They depend on which group owns the
/// retry topic, and the owner can change without invalidating the cache.
///
/// Names that are longer than any real topic name are not cached either, because the cache is not
/// charged to the memory budget.
#[inline]
fn cacheable_topic<'r, 'a>(
    resources: &'r [RequestedAclResource<'a>],
) -> Option<&'r RequestedAclResource<'a>> {
    let [requested] = resources else {
        return None;
    };
    let is_cacheable = requested.kind == AclResourceType::Topic
        && !requested.name.starts_with(RETRY_GROUP_TOPIC_PREFIX)
        && requested.name.len() <= MAX_RETRY_TOPIC_BYTES;
    is_cacheable.then_some(requested)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_of_a_lite_topic_needs_the_permission_for_its_parent() {
        for (queue, needed) in [("%LMQ%$chat$a", "chat"), ("%LMQ%chat", "%LMQ%chat")] {
            assert_eq!(consume_resources("G", queue)[0].name, needed);
        }
    }
}
