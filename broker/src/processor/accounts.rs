//! Requests of the tools for the accounts of `plain_acl.yml`: 50 to 53. The responses are those of
//! 4.9.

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

/// The accounts, or a refusal with this code.
fn acl(broker: &BrokerState, failed: i32) -> Result<&Arc<PlainAclManager>, RequestError> {
    let none = || RequestError::new(failed, "this broker has no accounts: aclEnable is false");
    broker.node.acl.as_ref().ok_or_else(none)
}

fn edit(broker: &BrokerState, edit: PlainAclEdit, failed: i32, what: &str) -> RequestHandlerResult {
    let done = acl(broker, failed)?.edit(edit, broker.node.clock.now_ms());
    done.map_err(|reason| RequestError::new(failed, format!("{what} failed: {reason}")))?;
    ok()
}

/// UPDATE_AND_CREATE_ACL_CONFIG (50). Tools since 4.9.5 send the account in the body, older ones in
/// fields.
pub(super) fn update_account(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let list = |name: &str| {
        let text = request.ext(name).filter(|text| !text.is_empty())?;
        Some(text.split(',').map(str::to_owned).collect())
    };
    let text = |name: &str| request.ext(name).map(str::to_owned);
    let account: PlainAccessConfig = if request.body.is_empty() {
        PlainAccessConfig {
            access_key: request.text("accessKey")?.to_owned(),
            secret_key: text("secretKey"),
            white_remote_address: text("whiteRemoteAddress"),
            admin: request.ext_bool("admin"),
            default_topic_perm: text("defaultTopicPerm"),
            default_group_perm: text("defaultGroupPerm"),
            topic_perms: list("topicPerms"),
            group_perms: list("groupPerms"),
        }
    } else {
        body(request)?
    };
    let what = format!("the update of the account {}", account.access_key);
    edit(broker, PlainAclEdit::Account(account), UPDATE_FAILED, &what)
}

/// DELETE_ACL_CONFIG (51).
pub(super) fn delete_account(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let key = request.text("accessKey")?.to_owned();
    let what = format!("the deletion of the account {key}");
    edit(broker, PlainAclEdit::Delete(key), DELETE_FAILED, &what)
}

/// UPDATE_GLOBAL_WHITE_ADDRS_CONFIG (53).
pub(super) fn update_white_list(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let list = request
        .text_or_blank("globalWhiteAddrs")
        .split(',')
        .map(str::trim)
        .filter(|address| !address.is_empty());
    let file = request
        .ext("aclFileFullPath")
        .filter(|path| !path.is_empty());
    let white = PlainAclEdit::White(list.map(str::to_owned).collect(), file.map(Into::into));
    edit(
        broker,
        white,
        WHITE_LIST_FAILED,
        "the update of the white list",
    )
}

/// GET_BROKER_CLUSTER_ACL_INFO (52): the version of each file.
pub(super) fn get_versions(broker: &Arc<BrokerState>, _: &RemotingCommand) -> RequestHandlerResult {
    let versions = acl(broker, response_code::SYSTEM_ERROR)?.versions();
    // The main file comes last.
    let main = versions.last().map(|(_, version)| *version);
    let all: BTreeMap<String, _> = versions
        .iter()
        .map(|(path, version)| (path.to_string_lossy().into_owned(), version))
        .collect();
    let settings = &broker.node.settings.raw_config;
    Ok(RemotingCommand::response(response_code::SUCCESS)
        .with_ext("version", json::to_string(&main.unwrap_or_default()))
        .with_ext("allAclFileVersion", json::to_string(&all))
        .with_ext("brokerName", &settings.broker_name)
        .with_ext("brokerAddr", broker.node.address())
        .with_ext("clusterName", &settings.broker_cluster_name))
}
