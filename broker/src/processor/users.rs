//! Admin requests 3001 to 3010, which manage the ACL users of RocketMQ 5.3 and their permissions
//! (upstream `AdminBrokerProcessor`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::access::AclAccessDenied;
use broker_core::access::users::{AclUser, AclUserType, AclUserValidationError, name_of};
use broker_core::metadata::users::AclUserChangeError;
use broker_core::node::role::ReplicaRole;
use broker_core::state::{DurabilityWaitError, MetadataAckLevel};
use protocol::body::{AclInfo, UserInfo};
use protocol::quota::Quota;
use protocol::{RemotingCommand, RemotingHeaderView, frame, json, request_code, response_code};
use remoting::signature::{ACCESS_KEY, RequestSignatureFields};
use remoting::{ClientConfig, RemotingClient};

use super::handler::{ExtFieldGetters as _, RequestError, RequestHandlerResult, body, ok, ok_json};
use crate::authorization::{PRINCIPAL_ADDRESS, PRINCIPAL_USER};
use crate::replication::ha::{metadata_sync, peer};

/// The size in bytes of one page of users in the response to a slave. The last user on a page may
/// take the page beyond this size.
const USER_PAGE_BYTES: u64 = 4 * 1024 * 1024;

/// How long a slave waits to learn its master's address when it receives a request to change a
/// user. After this time, the slave rejects the request. A slave that knows no master asks the name
/// servers every second.
const MASTER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

impl From<AclUserChangeError> for RequestError {
    fn from(failure: AclUserChangeError) -> Self {
        match failure {
            AclUserChangeError::Refused(refusal) => Self::unchanged(refusal),
            error => Self::new(response_code::NO_PERMISSION, error.to_string()),
        }
    }
}

impl From<AclUserValidationError> for RequestError {
    fn from(error: AclUserValidationError) -> Self {
        AclUserChangeError::Invalid(error).into()
    }
}

/// Changes a user by calling `apply`, and responds once the change is durable.
///
/// `mqadmin -c` sends each change to the master and to its slaves, in any order. A slave therefore
/// forwards the change to the master instead of rejecting it, and the master accepts the same
/// change more than once.
pub(super) async fn change(
    broker: Arc<BrokerState>,
    from: SocketAddr,
    request: RemotingCommand,
    apply: fn(&BrokerState, SocketAddr, &RemotingCommand) -> RequestHandlerResult,
) -> RequestHandlerResult {
    // If `haMasterAddress` is set, a slave becomes ready before a name server has told it the
    // master's client address. So wait briefly for that address. If the wait times out, the request
    // is rejected below.
    let mut roles = broker.node.role.subscribe();
    let knows_master =
        roles.wait_for(|role| role.role != ReplicaRole::Slave || role.master.address.is_some());
    drop(tokio::time::timeout(MASTER_LOOKUP_TIMEOUT, knows_master).await);

    let role = broker.node.role.current();
    match (role.role, &role.master.address) {
        (ReplicaRole::Master, _) => change_on_master(&broker, from, request, apply).await,
        (ReplicaRole::Slave, Some(master)) => forward_to_master(&broker, master, request).await,
        _ => Err(broker.not_master().into()),
    }
}

/// Applies a change of a user on the master, and waits until the change is durable.
async fn change_on_master(
    broker: &Arc<BrokerState>,
    from: SocketAddr,
    request: RemotingCommand,
    apply: fn(&BrokerState, SocketAddr, &RemotingCommand) -> RequestHandlerResult,
) -> RequestHandlerResult {
    let is_logged = broker.state_log.logs_users();
    if broker.node.elects_master() && !is_logged {
        return Err(RequestError::system_error(
            "nothing is changed: the next master would not have this change. Give all brokers of the group the same innerClientAuthenticationCredentials",
        ));
    }

    let level = MetadataAckLevel::Durable(broker.log_end());
    let response = apply(broker, from, &request)?;
    broker.publish_metadata(level).await?;

    // Also write the users to their config file, because a restarted broker uses that file until it
    // has caught up with the state log. If the state log does not record users, the file is their
    // only durable copy.
    let writer = Arc::clone(&broker.metadata.config_writer);
    let flush_result = runtime::task::spawn_blocking(move || writer.flush()).await;
    if !is_logged && !matches!(flush_result, Ok(true)) {
        return Err(DurabilityWaitError::Unconfirmed.into());
    }
    Ok(response)
}

/// Forwards a change of a user from a slave to its master, and returns the master's response.
async fn forward_to_master(
    broker: &Arc<BrokerState>,
    master_address: &str,
    request: RemotingCommand,
) -> RequestHandlerResult {
    // Use a client without credentials, so that the request is not signed again. The master then
    // sees the signature of the original user.
    let client = RemotingClient::new(ClientConfig {
        tls: Some(Arc::clone(&broker.node.tls)),
        ..ClientConfig::default()
    });

    let master = peer::main_address(&broker.node.client(), broker, master_address).await;
    peer::check_group(broker, &master)
        .await
        .map_err(|error| RequestError::system_error(error.to_string()))?;

    let response = client
        .invoke(&master, request, metadata_sync::CALL_TIMEOUT)
        .await;
    response.map_err(|error| {
        RequestError::system_error(format!(
            "this broker is a slave, and its master {master} did not answer: {error}"
        ))
    })
}

/// Whether a super user has signed the request. If a broker has forwarded the request, the original
/// client must be a super user too.
fn is_by_super_user(broker: &BrokerState, request: &RemotingCommand) -> bool {
    // The signature is checked on the encoded header, which follows the frame's 4-byte length.
    let bytes = request.to_frame();
    let Ok((serialize_type, header_bytes, body)) = frame::split_frame(&bytes[4..]) else {
        return false;
    };
    let Ok(header) = RemotingHeaderView::parse(serialize_type, header_bytes) else {
        return false;
    };

    let users = &broker.metadata.users;
    let mut signature = RequestSignatureFields::read(&header, body);
    let access_key = signature.access_key();
    let signer = users.authenticate(access_key.as_deref(), |secret| {
        signature.is_signed_by(secret)
    });

    // A forwarding broker names the original client in these fields. That broker has already
    // checked the client's signature, so the client's secret is not checked again here.
    let original_client = request
        .ext(PRINCIPAL_ADDRESS)
        .map(|_| users.authenticate(request.ext(PRINCIPAL_USER), |_| true));

    std::iter::once(signer)
        .chain(original_client)
        .all(|user| user.is_ok_and(|user| user.is_super()))
}

/// Rejects a change that affects a super user, unless a super user has requested the change.
/// `user_versions` yields the affected user as it is before the change and as it is after the
/// change.
fn check_super_user_change<'a>(
    broker: &BrokerState,
    client_address: SocketAddr,
    request: &RemotingCommand,
    user_versions: impl IntoIterator<Item = &'a AclUser>,
) -> Result<(), AclUserChangeError> {
    // Anybody may change a super user while authentication is disabled and the configuration
    // defines no users. The protection begins as soon as the configuration defines a user, even if
    // authentication is still disabled. Otherwise anybody could create a super user as a back door,
    // for use after authentication is enabled.
    let config = &broker.node.settings.raw_config;
    let is_unprotected = !config.authentication_enabled
        && config.init_authentication_user.0.is_empty()
        && config.inner_client_authentication_credentials.0.is_empty();
    let affects_super_user = user_versions
        .into_iter()
        .any(|user| user.user_type == AclUserType::Super);
    if !affects_super_user || is_unprotected || is_by_super_user(broker, request) {
        return Ok(());
    }

    // Count and audit the rejection like any other denied access.
    let error = AclUserChangeError::NeedsSuperUser;
    let requester = request.text_or_blank(ACCESS_KEY);
    let denial = AclAccessDenied::Forbidden {
        user: requester.to_owned(),
        missing: error.to_string(),
    };
    broker.metadata.users.denial_counters.count(&denial);

    let operation = (request_code::name(request.code), request.code);
    let target_user = request.text_or_blank("username");
    crate::authorization::audit(
        client_address,
        Some(requester),
        operation,
        target_user,
        &Err(denial),
    );
    Err(error)
}

/// Whether a super user has sent the request, or user authentication is not in effect.
pub(super) fn has_super_user_rights(broker: &BrokerState, request: &RemotingCommand) -> bool {
    let has_users =
        broker.node.settings.raw_config.authentication_enabled && broker.node.acl.is_none();
    !has_users || is_by_super_user(broker, request)
}

/// Rejects a request that sets, changes or removes a quota, unless the request [has super user
/// rights](has_super_user_rights). Permission to manage topics or users is not enough. If
/// `plain_acl.yml` is in use, only the requests of administrators reach this check.
pub(super) fn check_quota_change(
    broker: &BrokerState,
    request: &RemotingCommand,
    [before, after]: [Quota; 2],
) -> Result<(), AclAccessDenied> {
    if before == after || has_super_user_rights(broker, request) {
        return Ok(());
    }

    let denial = AclAccessDenied::Forbidden {
        user: request.text_or_blank(ACCESS_KEY).to_owned(),
        missing: "only super users may change a quota, or delete what has one".to_owned(),
    };
    broker.metadata.users.denial_counters.count(&denial);
    Err(denial)
}

/// AUTH_CREATE_USER (3001). Fails if a user of this name already exists with other settings.
pub(super) fn create_user(
    broker: &BrokerState,
    client_address: SocketAddr,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let info = UserInfo {
        username: request.text("username")?.to_owned(),
        ..body(request)?
    };
    let new_user = AclUser::create(&info)?;
    let name = new_user.username.clone();

    // The closure gets the existing user of this name, if any, and returns the user to store.
    broker.metadata.users.change(&name, |old_user| {
        check_super_user_change(
            broker,
            client_address,
            request,
            old_user.into_iter().chain([&new_user]),
        )?;
        // A new user starts without a quota, so any quota in the request is a change.
        check_quota_change(broker, request, [Quota::default(), new_user.quota])?;

        let with_password = true;
        match old_user {
            // Creating an identical user again is no error. `mqadmin -c` sends the request to the
            // master and to each slave, and the slaves forward their requests to the master.
            Some(old_user) if old_user.info(with_password) == new_user.info(with_password) => {
                Ok(Some(old_user.clone()))
            }
            Some(_) => Err(AclUserChangeError::AlreadyExists(name.clone())),
            None => Ok(Some(new_user)),
        }
    })?;
    ok()
}

/// AUTH_UPDATE_USER (3002).
pub(super) fn update_user(
    broker: &BrokerState,
    from: SocketAddr,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let info: UserInfo = body(request)?;
    edit(broker, request.text("username")?, |user| {
        let new = user.updated(&info)?;
        check_super_user_change(broker, from, request, [user, &new])?;
        check_quota_change(broker, request, [user.quota, new.quota])?;
        Ok(new)
    })
}

/// AUTH_DELETE_USER (3003). The permissions of the user are deleted, too.
pub(super) fn delete_user(
    broker: &BrokerState,
    from: SocketAddr,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = request.text("username")?;
    broker.metadata.users.change(name, |old| {
        check_super_user_change(broker, from, request, old)?;
        let quota = old.map(|old| old.quota).unwrap_or_default();
        check_quota_change(broker, request, [quota, Quota::default()])?;
        Ok(None)
    })?;
    ok()
}

/// AUTH_CREATE_ACL (3006) and AUTH_UPDATE_ACL (3007), which have the same effect.
pub(super) fn grant(
    broker: &BrokerState,
    _: SocketAddr,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let acl: AclInfo = body(request)?;
    let name = name_of(request.text("subject")?)?;
    edit(broker, name, |user| Ok(user.granted(&acl.policies)?))
}

/// AUTH_DELETE_ACL (3008). If the request names no resource, all permissions of the user are
/// deleted.
pub(super) fn revoke(
    broker: &BrokerState,
    _: SocketAddr,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = name_of(request.text("subject")?)?;
    let non_blank_field = |name: &str| request.ext(name).filter(|text| !text.trim().is_empty());
    let policy_type = non_blank_field("policyType");
    let resource = non_blank_field("resource");
    edit(
        broker,
        name,
        |user| Ok(user.revoked(policy_type, resource)?),
    )
}

/// Replaces an existing user by the result of `update`.
fn edit(
    broker: &BrokerState,
    name: &str,
    update: impl FnOnce(&AclUser) -> Result<AclUser, AclUserChangeError>,
) -> RequestHandlerResult {
    broker.metadata.users.change(name, |old| {
        let old = old.ok_or_else(|| AclUserChangeError::NotFound(name.to_owned()))?;
        update(old).map(Some)
    })?;
    ok()
}

/// AUTH_GET_USER (3004). If the user does not exist, the response has no body. Only super users see
/// passwords.
pub(super) fn get_user(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = request.text("username")?;
    match broker.metadata.users.find(name) {
        Some(account) => ok_json(&account.user.info(is_by_super_user(broker, request))),
        None => ok(),
    }
}

/// AUTH_LIST_USER (3005): lists the users whose name contains the request's `filter`.
pub(super) fn list_users(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let filter = request.text_or_blank("filter");
    let with_password = is_by_super_user(broker, request);
    let users = broker.metadata.users.all();
    let users: Vec<UserInfo> = users
        .iter()
        .filter(|user| user.username.contains(filter))
        .map(|user| user.info(with_password))
        .collect();
    // Send a body even for an empty list. Upstream omits the body then, but upstream's own
    // dashboard cannot read such a response.
    ok_json(&users)
}

/// AUTH_GET_ACL (3009). If the user has no permissions, the response has no body.
pub(super) fn get_acl(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = name_of(request.text("subject")?)?;
    let account = broker
        .metadata
        .users
        .find(name)
        .ok_or_else(|| AclUserChangeError::NotFound(name.to_owned()))?;
    account.user.acl("").map_or_else(ok, |acl| ok_json(&acl))
}

/// AUTH_LIST_ACL (3010): lists the permissions whose subject contains `subjectFilter` and whose
/// resource contains `resourceFilter`.
pub(super) fn list_acls(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let subject = request.text_or_blank("subjectFilter");
    let resource = request.text_or_blank("resourceFilter");
    let users = broker.metadata.users.all();
    let acls: Vec<AclInfo> = users
        .iter()
        .filter_map(|user| user.acl(resource))
        .filter(|acl| acl.subject.as_ref().is_some_and(|s| s.contains(subject)))
        .collect();
    ok_json(&acls)
}

/// Answers a slave's request for all users, with their passwords and permissions. The users are
/// sent in pages that each fit into a frame. The slave must sign the request as a super user
/// (`innerClientAuthenticationCredentials`). The response has no body if the slave already has the
/// current version of the users.
pub(super) fn all_for_slaves(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    if !is_by_super_user(broker, request) {
        return Err(RequestError::new(
            response_code::NO_PERMISSION,
            "only super users see passwords",
        ));
    }

    let users = &broker.metadata.users;
    let version = json::to_string(&users.data_version());
    if request.ext(metadata_sync::KNOWN_VERSION) == Some(&version) {
        return ok();
    }

    let start_after = request.text_or_blank(metadata_sync::USERS_AFTER);
    let (page, last_name) = users.page_after(start_after, USER_PAGE_BYTES);
    let response = ok_json(&page)?;
    Ok(match last_name {
        Some(last_name) => response.with_ext(metadata_sync::USERS_AFTER, last_name),
        None => response,
    })
}
