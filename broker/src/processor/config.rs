//! GET_BROKER_CONFIG and UPDATE_BROKER_CONFIG.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::access::RequiredAclPermissions;
use broker_core::node::role::ReplicationMode;
use broker_core::node::settings::BrokerSettings;
use config::broker::{BrokerConfig, ConfigValueOrigin, SetConfigKeyOutcome, find_key};
use config::key::ConfigKeyMutability;
use config::properties::Properties;
use protocol::{RemotingCommand, json, response_code};

use super::handler::{RequestError, RequestHandlerResult};
use crate::authorization::Principal;

/// Keys that no request may change, in addition to those of `configBlackList`.
const CONFIG_BLACK_LIST: &[&str] = &[
    "configBlackList",
    "brokerConfigPath",
    "aclConfigPath",
    "tlsConfigFile",
    "innerClientAuthenticationCredentials",
    "otherInnerClientAuthenticationCredentials",
    "initAuthenticationUser",
];

/// `mqadmin exportConfigs` of 4.9 fails without it.
const COMPATIBILITY_KEYS: &[(&str, &str)] = &[("filterServerNums", "0")];

/// GET_BROKER_CONFIG (26). Beside upstream's `version` the response carries `configHash`, the hash
/// of the file that the process started with: a file that changed since then is seen by comparing
/// the two.
pub(crate) fn get_broker_config(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    let hash = &broker.node.settings.config_file_hash;
    let version = json::to_string(&broker.node.config_version());
    let config = broker
        .node
        .settings
        .complete((*broker.node.config()).clone());
    let mut text = config.to_properties();
    for (key, value) in [("configHash", hash.as_str())]
        .iter()
        .chain(COMPATIBILITY_KEYS)
    {
        text += &format!("{key}={value}\n");
    }
    Ok(RemotingCommand::response(response_code::SUCCESS)
        .with_ext("version", version)
        .with_ext("configHash", hash.clone())
        .with_body(text))
}

/// UPDATE_BROKER_CONFIG (25). Either all changes are applied or none. Dynamic keys take effect at
/// once; the others are only written to the file and need a restart, and a super user. The function
/// writes a file, so it may block.
///
/// A successful response can have a remark, for example that a key needs a restart or that the file
/// could not be written.
pub(crate) fn update_broker_config(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let properties = Properties::parse(&request.body)
        .map_err(|error| RequestError::system_error(error.to_string()))?;
    if properties.is_empty() {
        return Err(RequestError::system_error("string2Properties error"));
    }
    let black_list = &broker.node.settings.raw_config.config_black_list;
    let is_listed = |key: &str| {
        let mut listed = black_list.split(';').map(str::trim);
        CONFIG_BLACK_LIST.contains(&key) || listed.any(|listed| listed == key)
    };
    if let Some(property) = properties.iter().find(|property| is_listed(&property.key)) {
        return Err(RequestError::new(
            response_code::NO_PERMISSION,
            format!("Can not update config in black list. {}", property.key),
        ));
    }
    let mut remarks = Vec::new();
    let mut at_start = Vec::new();
    let mut dynamic = Vec::new();
    let mut privileged = None;
    let mut trial = (*broker.node.config()).clone();
    for property in properties.iter() {
        let applied = trial
            .set(ConfigValueOrigin::Request, &property.key, &property.value)
            .map_err(|error| RequestError::system_error(error.to_string()))?;
        match (applied, find_key(&property.key)) {
            (SetConfigKeyOutcome::Set(key), Some(found))
                if found.mutability != ConfigKeyMutability::AtStart
                    && !needs_restart(broker, &trial, key) =>
            {
                if found.mutability == ConfigKeyMutability::Privileged {
                    privileged = Some(key);
                }
                dynamic.push((key, property.value.as_str()));
            }
            (SetConfigKeyOutcome::Set(key), _) => at_start.push((key, property.value.as_str())),
            (SetConfigKeyOutcome::NotApplicable, _) => {
                remarks.push(format!("{} has no effect on this broker", property.key))
            }
            (SetConfigKeyOutcome::Unknown, _) => {
                remarks.push(format!("{} is not a key of this broker", property.key))
            }
        }
    }
    // Access control, paths and the addresses of servers are among these keys.
    if let Some(key) = at_start.first().map(|(key, _)| *key).or(privileged) {
        let wanted = || RequiredAclPermissions {
            needs_super_user: true,
            ..RequiredAclPermissions::default()
        };
        principal.check(request.code, wanted, || key.to_owned())?;
    }
    // Checks ranges and combinations of values. An error in a key that this request does not change
    // is ignored.
    if let Err(config::broker::ConfigError::Refused { key, value, reason }) =
        BrokerSettings::new(trial)
        && at_start
            .iter()
            .chain(&dynamic)
            .any(|(changed, _)| *changed == key)
    {
        return Err(RequestError::system_error(format!(
            "{key}={value}: {reason}"
        )));
    }
    let written = broker
        .node
        .write_config(at_start.iter().chain(&dynamic).copied());
    if let Err(reason) = &written {
        if let Some((key, _)) = at_start.first() {
            return Err(RequestError::system_error(format!(
                "{key} takes effect only after a restart, but the configuration file cannot be written: {reason}; nothing was changed"
            )));
        }
        remarks.push(format!(
            "changed in memory only: the configuration file cannot be written: {reason}"
        ));
    }
    broker.update_config(|config| {
        for (key, value) in &dynamic {
            // `trial` accepted the same value above, so this cannot fail.
            let _ = config.set(ConfigValueOrigin::Request, key, value);
        }
    });
    remarks.extend(
        at_start
            .iter()
            .map(|(key, _)| format!("{key} takes effect after a restart")),
    );
    if dynamic.iter().any(|(key, _)| *key == "listenPort") {
        let port = broker.node.listen_address().port();
        remarks.push(format!(
            "listenPort is registered at once, but the broker listens on {port} until it restarts"
        ));
    }
    // Values may be passwords.
    let keys = Vec::from_iter(dynamic.iter().chain(&at_start).map(|(key, _)| *key));
    tracing::info!(
        keys = keys.join(","),
        remarks = (!remarks.is_empty()).then(|| remarks.join("; ")),
        "the configuration was updated by request"
    );
    let response = RemotingCommand::response(response_code::SUCCESS);
    Ok(if remarks.is_empty() {
        response
    } else {
        response.with_remark(remarks.join("; "))
    })
}

/// Whether this broker can use the new value of `key` only after a restart, unlike others.
fn needs_restart(broker: &BrokerState, config: &BrokerConfig, key: &str) -> bool {
    let at_start = &broker.node.settings.raw_config;
    match key {
        // The store's buffers have the size of the start.
        "maxMessageSize" => config.max_message_size > at_start.max_message_size,
        // The members of a group that elects its master know each other by these.
        "brokerIP1" | "brokerIP2" | "listenPort" => ReplicationMode::of(at_start).elects_master(),
        _ => false,
    }
}
