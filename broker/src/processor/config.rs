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

/// The config keys that no request may change. The setting `configBlackList` can add more such
/// keys.
const CONFIG_BLACK_LIST: &[&str] = &[
    "configBlackList",
    "brokerConfigPath",
    "aclConfigPath",
    "tlsConfigFile",
    "innerClientAuthenticationCredentials",
    "otherInnerClientAuthenticationCredentials",
    "initAuthenticationUser",
];

/// Keys that are reported only because `mqadmin exportConfigs` of 4.9 fails without them.
const COMPATIBILITY_KEYS: &[(&str, &str)] = &[("filterServerNums", "0")];

/// GET_BROKER_CONFIG (26).
///
/// Besides upstream's field `version`, the response has the field `configHash`. This is the hash of
/// the config file as it was when the process started. A caller can compare it with the hash of the
/// current file to see whether the file has changed.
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

/// UPDATE_BROKER_CONFIG (25). Either all changes are applied or none. Writes the configuration
/// file, so it may block.
///
/// Changes of dynamic keys take effect at once. Changes of all other keys are only written to the
/// configuration file, and take effect after a restart. Only a super user may change a key that
/// needs a restart.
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
    check_black_list(broker, &properties)?;

    // Try the changes on a copy of the configuration, so that an invalid change leaves the real
    // configuration untouched.
    let mut trial_config = (*broker.node.config()).clone();
    let changes = ConfigChanges::classify(broker, &properties, &mut trial_config)?;
    changes.authorize(principal, request.code)?;
    changes.validate(trial_config)?;

    let remarks = changes.apply(broker)?;
    let response = RemotingCommand::response(response_code::SUCCESS);
    Ok(if remarks.is_empty() {
        response
    } else {
        response.with_remark(remarks.join("; "))
    })
}

/// Rejects a request that changes a key of [`CONFIG_BLACK_LIST`] or of `configBlackList`.
fn check_black_list(broker: &BrokerState, properties: &Properties) -> Result<(), RequestError> {
    let black_list = &broker.node.settings.raw_config.config_black_list;
    let is_listed = |key: &str| {
        let mut listed_keys = black_list.split(';').map(str::trim);
        CONFIG_BLACK_LIST.contains(&key) || listed_keys.any(|listed_key| listed_key == key)
    };

    if let Some(property) = properties.iter().find(|property| is_listed(&property.key)) {
        return Err(RequestError::new(
            response_code::NO_PERMISSION,
            format!("Can not update config in black list. {}", property.key),
        ));
    }
    Ok(())
}

/// The keys and values of one UPDATE_BROKER_CONFIG, grouped by when they take effect.
#[derive(Default)]
struct ConfigChanges<'a> {
    /// The changes that take effect immediately.
    dynamic: Vec<(&'a str, &'a str)>,
    /// The changes that take effect after a restart.
    at_start: Vec<(&'a str, &'a str)>,
    /// A dynamic key in the request that only a super user may change. If the request has several
    /// such keys, this is the last one.
    privileged_key: Option<&'a str>,
    /// Remarks about the keys that are ignored.
    remarks: Vec<String>,
}

impl<'a> ConfigChanges<'a> {
    /// Validates the requested `properties`, and sorts them by when they take effect: `dynamic`
    /// changes immediately, and `at_start` changes after a restart. A key that is unknown or does
    /// not apply to this broker only gets a remark. A dynamic key that only a super user may change
    /// is also noted in `privileged_key`.
    ///
    /// To validate a property, this function sets it in `trial_config`, which is a copy of the
    /// configuration. Fails if a value is invalid.
    fn classify(
        broker: &BrokerState,
        properties: &'a Properties,
        trial_config: &mut BrokerConfig,
    ) -> Result<Self, RequestError> {
        let mut changes = Self::default();
        for property in properties.iter() {
            let value = property.value.as_str();
            let outcome = trial_config
                .set(ConfigValueOrigin::Request, &property.key, &property.value)
                .map_err(|error| RequestError::system_error(error.to_string()))?;

            match outcome {
                SetConfigKeyOutcome::Set(key) => {
                    let mutability =
                        find_key(&property.key).map(|definition| &definition.mutability);
                    match mutability {
                        None | Some(ConfigKeyMutability::AtStart) => {
                            changes.at_start.push((key, value))
                        }
                        Some(_)
                            if needs_restart_despite_being_dynamic(broker, trial_config, key) =>
                        {
                            changes.at_start.push((key, value))
                        }
                        Some(ConfigKeyMutability::Dynamic) => changes.dynamic.push((key, value)),
                        Some(ConfigKeyMutability::Privileged) => {
                            changes.privileged_key = Some(key);
                            changes.dynamic.push((key, value));
                        }
                    }
                }
                SetConfigKeyOutcome::NotApplicable => {
                    let remark = format!("{} has no effect on this broker", property.key);
                    changes.remarks.push(remark);
                }
                SetConfigKeyOutcome::Unknown => {
                    let remark = format!("{} is not a key of this broker", property.key);
                    changes.remarks.push(remark);
                }
            }
        }
        Ok(changes)
    }

    /// Checks that `principal` may make these changes. Only a super user may change a privileged
    /// key or a key that needs a restart. Examples of such keys are those for access control, paths
    /// and server addresses.
    fn authorize(&self, principal: &Principal, request_code: i32) -> Result<(), RequestError> {
        let restart_key = self.at_start.first().map(|(key, _)| *key);
        if let Some(key) = restart_key.or(self.privileged_key) {
            let super_user = || RequiredAclPermissions {
                needs_super_user: true,
                ..RequiredAclPermissions::default()
            };
            principal.check(request_code, super_user, || key.to_owned())?;
        }
        Ok(())
    }

    /// Checks that the values in `trial_config` are in range and consistent with each other. The
    /// check fails only for an error in a key that the request changes.
    fn validate(&self, trial_config: BrokerConfig) -> Result<(), RequestError> {
        let mut changes = self.at_start.iter().chain(&self.dynamic);
        if let Err(config::broker::ConfigError::Refused { key, value, reason }) =
            BrokerSettings::new(trial_config)
            && changes.any(|(changed_key, _)| *changed_key == key)
        {
            return Err(RequestError::system_error(format!(
                "{key}={value}: {reason}"
            )));
        }
        Ok(())
    }

    /// Writes all changes to the configuration file, and applies the *dynamic* changes, which need
    /// no restart. Returns the remarks for the response. Blocks.
    ///
    /// If the file cannot be written, the outcome depends on the keys. If any key needs a restart,
    /// this method fails and changes nothing. If all keys are dynamic, they are changed in memory
    /// only.
    fn apply(self, broker: &Arc<BrokerState>) -> Result<Vec<String>, RequestError> {
        let Self {
            dynamic: dynamic_changes,
            at_start: restart_changes,
            mut remarks,
            ..
        } = self;

        // Write the file first. A key that needs a restart takes effect only through the file.
        let write_result = broker
            .node
            .write_config(restart_changes.iter().chain(&dynamic_changes).copied());
        if let Err(reason) = &write_result {
            if let Some((key, _)) = restart_changes.first() {
                return Err(RequestError::system_error(format!(
                    "{key} takes effect only after a restart, but the configuration file cannot be written: {reason}; nothing was changed"
                )));
            }
            remarks.push(format!(
                "changed in memory only: the configuration file cannot be written: {reason}"
            ));
        }

        broker.update_config(|config| {
            for (key, value) in &dynamic_changes {
                // `classify` has already set this value in a copy of the configuration, so this
                // cannot fail.
                let _ = config.set(ConfigValueOrigin::Request, key, value);
            }
        });

        for (key, _) in &restart_changes {
            remarks.push(format!("{key} takes effect after a restart"));
        }
        if dynamic_changes.iter().any(|(key, _)| *key == "listenPort") {
            let port = broker.node.listen_address().port();
            remarks.push(format!(
                "listenPort is registered at once, but the broker listens on {port} until it restarts"
            ));
        }

        // Log only the keys, because values may be passwords.
        let keys = Vec::from_iter(
            dynamic_changes
                .iter()
                .chain(&restart_changes)
                .map(|(key, _)| *key),
        );
        tracing::info!(
            keys = keys.join(","),
            remarks = (!remarks.is_empty()).then(|| remarks.join("; ")),
            "the configuration was updated by request"
        );
        Ok(remarks)
    }
}

/// Whether the new value of `key` takes effect only after a restart of this broker, although the
/// key is normally dynamic.
fn needs_restart_despite_being_dynamic(
    broker: &BrokerState,
    config: &BrokerConfig,
    key: &str,
) -> bool {
    let startup_config = &broker.node.settings.raw_config;
    match key {
        // The store's buffers were sized for the value at startup, so a larger value needs a
        // restart.
        "maxMessageSize" => config.max_message_size > startup_config.max_message_size,
        // In a group that elects its master, the members identify each other by address. So a new
        // address takes effect only after a restart.
        "brokerIP1" | "brokerIP2" | "listenPort" => {
            ReplicationMode::of(startup_config).elects_master()
        }
        _ => false,
    }
}
