//! Requests 50 to 53, with which tools manage the accounts of `plain_acl.yml`. The responses match
//! those of RocketMQ 4.9.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::access::plain::{PlainAccessConfig, PlainAclEdit, PlainAclManager};
use protocol::{RemotingCommand, json, response_code};

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, body, ok};

/// Response codes of 4.9 for failed changes. 5.x uses the same numbers for other things.
const UPDATE_FAILED: i32 = 209;
const DELETE_FAILED: i32 = 210;
const WHITE_LIST_FAILED: i32 = 211;

/// Returns the accounts, or an error with the code `error_code` if `aclEnable` is off.
fn acl(broker: &BrokerState, error_code: i32) -> Result<&Arc<PlainAclManager>, RequestError> {
    let disabled = || {
        RequestError::new(
            error_code,
            "this broker has no accounts: aclEnable is false",
        )
    };
    broker.node.acl.as_ref().ok_or_else(disabled)
}

/// Applies `edit` to the accounts. On failure, the returned error has the code `error_code` and a
/// remark that begins with `description`.
fn edit(
    broker: &BrokerState,
    edit: PlainAclEdit,
    error_code: i32,
    description: &str,
) -> RequestHandlerResult {
    let result = acl(broker, error_code)?.edit(edit, broker.node.clock.now_ms());
    result.map_err(|reason| {
        RequestError::new(error_code, format!("{description} failed: {reason}"))
    })?;
    ok()
}

/// Serves UPDATE_AND_CREATE_ACL_CONFIG (50), which creates or updates an account. Upstream's tools
/// send the account in the request body since 4.9.5, and in ext fields before that.
pub(super) fn update_account(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let list_field = |name: &str| {
        let text = request.ext(name).filter(|text| !text.is_empty())?;
        Some(text.split(',').map(str::to_owned).collect())
    };
    let text_field = |name: &str| request.ext(name).map(str::to_owned);

    let account: PlainAccessConfig = if request.body.is_empty() {
        PlainAccessConfig {
            access_key: request.text("accessKey")?.to_owned(),
            secret_key: text_field("secretKey"),
            white_remote_address: text_field("whiteRemoteAddress"),
            admin: request.ext_bool("admin"),
            default_topic_perm: text_field("defaultTopicPerm"),
            default_group_perm: text_field("defaultGroupPerm"),
            topic_perms: list_field("topicPerms"),
            group_perms: list_field("groupPerms"),
        }
    } else {
        body(request)?
    };

    let description = format!("the update of the account {}", account.access_key);
    edit(
        broker,
        PlainAclEdit::Account(account),
        UPDATE_FAILED,
        &description,
    )
}

/// DELETE_ACL_CONFIG (51).
pub(super) fn delete_account(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let key = request.text("accessKey")?.to_owned();
    let description = format!("the deletion of the account {key}");
    edit(
        broker,
        PlainAclEdit::Delete(key),
        DELETE_FAILED,
        &description,
    )
}

/// UPDATE_GLOBAL_WHITE_ADDRS_CONFIG (53).
pub(super) fn update_white_list(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let addresses = request
        .text_or_blank("globalWhiteAddrs")
        .split(',')
        .map(str::trim)
        .filter(|address| !address.is_empty());
    let file = request
        .ext("aclFileFullPath")
        .filter(|path| !path.is_empty());

    let change =
        PlainAclEdit::GlobalWhitelist(addresses.map(str::to_owned).collect(), file.map(Into::into));
    edit(
        broker,
        change,
        WHITE_LIST_FAILED,
        "the update of the white list",
    )
}

/// GET_BROKER_CLUSTER_ACL_INFO (52): returns the version of each ACL file.
pub(super) fn get_versions(broker: &Arc<BrokerState>, _: &RemotingCommand) -> RequestHandlerResult {
    let versions = acl(broker, response_code::SYSTEM_ERROR)?.versions();
    // The main ACL file is the last one in `versions`.
    let main_version = versions.last().map(|(_, version)| *version);
    let versions_by_path: BTreeMap<String, _> = versions
        .iter()
        .map(|(path, version)| (path.to_string_lossy().into_owned(), version))
        .collect();

    let settings = &broker.node.settings.raw_config;
    Ok(RemotingCommand::response(response_code::SUCCESS)
        .with_ext(
            "version",
            json::to_string(&main_version.unwrap_or_default()),
        )
        .with_ext("allAclFileVersion", json::to_string(&versions_by_path))
        .with_ext("brokerName", &settings.broker_name)
        .with_ext("brokerAddr", broker.node.address())
        .with_ext("clusterName", &settings.broker_cluster_name))
}
