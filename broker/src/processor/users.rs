//! Requests of the tools for the users of 5.3 and their permissions: 3001 to 3010 (upstream
//! `AdminBrokerProcessor`).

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

/// Size of one part of the response to slaves, in bytes. The last user may exceed it.
const USER_PAGE_BYTES: u64 = 4 * 1024 * 1024;

/// How long a change waits in a slave that knows no master. It asks the name servers every second.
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

/// Makes a change, and answers when it is safe. `mqadmin -c` sends each change to the master and to
/// its slaves in any order. So a slave passes it on, and the master accepts it a second time.
pub(super) async fn change(
    broker: Arc<BrokerState>,
    from: SocketAddr,
    request: RemotingCommand,
    make: fn(&BrokerState, SocketAddr, &RemotingCommand) -> RequestHandlerResult,
) -> RequestHandlerResult {
    // With `haMasterAddress`, a slave is ready before a name server has told it its master.
    let mut roles = broker.node.role.subscribe();
    let knows_master =
        roles.wait_for(|role| role.role != ReplicaRole::Slave || role.master.address.is_some());
    drop(tokio::time::timeout(MASTER_LOOKUP_TIMEOUT, knows_master).await);
    let role = broker.node.role.current();
    match (role.role, &role.master.address) {
        (ReplicaRole::Master, _) => {
            let is_logged = broker.state_log.logs_users();
            if broker.node.elects_master() && !is_logged {
                return Err(RequestError::system_error(
                    "nothing is changed: the next master would not have this change. Give all brokers of the group the same innerClientAuthenticationCredentials",
                ));
            }
            let level = MetadataAckLevel::Durable(broker.log_end());
            let response = make(&broker, from, &request)?;
            broker.publish_metadata(level).await?;
            // After a restart, the file counts until the broker has caught up.
            let writer = Arc::clone(&broker.metadata.config_writer);
            let saved = runtime::task::spawn_blocking(move || writer.flush()).await;
            if !is_logged && !matches!(saved, Ok(true)) {
                return Err(DurabilityWaitError::Unconfirmed.into());
            }
            Ok(response)
        }
        (ReplicaRole::Slave, Some(master)) => {
            // The request stays as its user has signed it.
            let client = RemotingClient::new(ClientConfig {
                tls: Some(Arc::clone(&broker.node.tls)),
                ..ClientConfig::default()
            });
            let master = peer::main_address(&broker.node.client(), &broker, master).await;
            peer::check_group(&broker, &master)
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
        _ => Err(broker.not_master().into()),
    }
}

/// Whether a super user has signed the request. If a broker has forwarded it, its client must be
/// one, too.
fn is_by_super_user(broker: &BrokerState, request: &RemotingCommand) -> bool {
    let bytes = request.to_frame();
    let Ok((kind, header, body)) = frame::split_frame(&bytes[4..]) else {
        return false;
    };
    let Ok(header) = RemotingHeaderView::parse(kind, header) else {
        return false;
    };
    let mut signed = RequestSignatureFields::read(&header, body);
    let user = signed.access_key();
    let user = broker
        .metadata
        .users
        .authenticate(user.as_deref(), |secret| signed.is_signed_by(secret));
    let client = request.ext(PRINCIPAL_ADDRESS).map(|_| {
        let users = &broker.metadata.users;
        users.authenticate(request.ext(PRINCIPAL_USER), |_| true)
    });
    std::iter::once(user)
        .chain(client)
        .all(|user| user.is_ok_and(|user| user.is_super()))
}

/// Refuses a change of super users by others. `rows` are the row before and after the change.
fn check_rank<'a>(
    broker: &BrokerState,
    from: SocketAddr,
    request: &RemotingCommand,
    rows: impl IntoIterator<Item = &'a AclUser>,
) -> Result<(), AclUserChangeError> {
    // Before users are checked, those of the configuration are there already. Nobody else may
    // prepare a way in.
    let raw = &broker.node.settings.raw_config;
    let is_open = !raw.authentication_enabled
        && raw.init_authentication_user.0.is_empty()
        && raw.inner_client_authentication_credentials.0.is_empty();
    let mut rows = rows.into_iter();
    if !rows.any(|user| user.user_type == AclUserType::Super)
        || is_open
        || is_by_super_user(broker, request)
    {
        Ok(())
    } else {
        let error = AclUserChangeError::NeedsSuperUser;
        let user = request.text_or_blank(ACCESS_KEY);
        let denied = AclAccessDenied::Forbidden {
            user: user.to_owned(),
            missing: error.to_string(),
        };
        broker.metadata.users.denial_counters.count(&denied);
        let what = (request_code::name(request.code), request.code);
        let named = request.text_or_blank("username");
        crate::authorization::audit(from, Some(user), what, named, &Err(denied));
        Err(error)
    }
}

/// Whether a super user has sent the request, or users are not checked.
pub(super) fn has_super_user_rights(broker: &BrokerState, request: &RemotingCommand) -> bool {
    let has_users =
        broker.node.settings.raw_config.authentication_enabled && broker.node.acl.is_none();
    !has_users || is_by_super_user(broker, request)
}

/// Where users are checked, only super users may set, change or remove a quota: permissions on a
/// topic or on users are not enough. With `plain_acl.yml`, only administrators get this far.
pub(super) fn check_quota_change(
    broker: &BrokerState,
    request: &RemotingCommand,
    [before, after]: [Quota; 2],
) -> Result<(), AclAccessDenied> {
    if before == after || has_super_user_rights(broker, request) {
        return Ok(());
    }
    let denied = AclAccessDenied::Forbidden {
        user: request.text_or_blank(ACCESS_KEY).to_owned(),
        missing: "only super users may change a quota, or delete what has one".to_owned(),
    };
    broker.metadata.users.denial_counters.count(&denied);
    Err(denied)
}

/// AUTH_CREATE_USER (3001).
pub(super) fn create_user(
    broker: &BrokerState,
    from: SocketAddr,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let info = UserInfo {
        username: request.text("username")?.to_owned(),
        ..body(request)?
    };
    let new = AclUser::create(&info)?;
    let name = new.username.clone();
    broker.metadata.users.change(&name, |old| {
        check_rank(broker, from, request, old.into_iter().chain([&new]))?;
        check_quota_change(broker, request, [Quota::default(), new.quota])?;
        match old {
            // It may be the same request again, see `change`.
            Some(old) if old.info(true) == new.info(true) => Ok(Some(old.clone())),
            Some(_) => Err(AclUserChangeError::AlreadyExists(name.clone())),
            None => Ok(Some(new)),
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
        check_rank(broker, from, request, [user, &new])?;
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
        check_rank(broker, from, request, old)?;
        let quota = old.map(|old| old.quota).unwrap_or_default();
        check_quota_change(broker, request, [quota, Quota::default()])?;
        Ok(None)
    })?;
    ok()
}

/// AUTH_CREATE_ACL (3006) and AUTH_UPDATE_ACL (3007), which do the same.
pub(super) fn grant(
    broker: &BrokerState,
    _: SocketAddr,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let acl: AclInfo = body(request)?;
    let name = name_of(request.text("subject")?)?;
    edit(broker, name, |user| Ok(user.granted(&acl.policies)?))
}

/// AUTH_DELETE_ACL (3008). Without a resource, all permissions of the user are deleted.
pub(super) fn revoke(
    broker: &BrokerState,
    _: SocketAddr,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = name_of(request.text("subject")?)?;
    let given = |name: &str| request.ext(name).filter(|text| !text.trim().is_empty());
    let kind = given("policyType");
    let resource = given("resource");
    edit(broker, name, |user| Ok(user.revoked(kind, resource)?))
}

fn edit(
    broker: &BrokerState,
    name: &str,
    make: impl FnOnce(&AclUser) -> Result<AclUser, AclUserChangeError>,
) -> RequestHandlerResult {
    broker.metadata.users.change(name, |old| {
        let old = old.ok_or_else(|| AclUserChangeError::NotFound(name.to_owned()))?;
        make(old).map(Some)
    })?;
    ok()
}

/// AUTH_GET_USER (3004). The response to an unknown name has no body. Only super users see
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

/// AUTH_LIST_USER (3005): users with this text in their name.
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
    // Upstream sends no body for an empty list, which its own dashboard cannot read.
    ok_json(&users)
}

/// AUTH_GET_ACL (3009). Without permissions the response has no body.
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

/// AUTH_LIST_ACL (3010): permissions with these texts in subject and resource.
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

/// All users with passwords and permissions, in parts that fit into a frame. The slave needs a
/// super user for this (`innerClientAuthenticationCredentials`). The response has no body if the
/// slave knows this version.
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
    let after = request.text_or_blank(metadata_sync::USERS_AFTER);
    let (part, last) = users.page_after(after, USER_PAGE_BYTES);
    let response = ok_json(&part)?;
    Ok(match last {
        Some(last) => response.with_ext(metadata_sync::USERS_AFTER, last),
        None => response,
    })
}
