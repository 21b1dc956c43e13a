//! The configuration of a name server. It consists of the keys of upstream's `NamesrvConfig` and
//! `NettyServerConfig` that have an effect here, and our own key `httpPort`. Every key can also be
//! set by an environment variable. The order of precedence, from highest to lowest, is:
//! command-line option, environment, file, default.
//!
//! An unknown key causes a warning that names the most similar known key. A value of the wrong type
//! is an error with file, line and key.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use crate::key::{ConfigKeyDefinition, ConfigKeyMutability, ConfigValue, RedactedString, keys};
use crate::listeners::ExternalListeners;
use crate::properties::{self, Properties, PropertiesParseError};

/// Upstream's thread-pool and socket-buffer keys. They are accepted without a warning, because many
/// existing files contain them, but they have no effect.
pub const IGNORED_KEYS: &[&str] = &[
    "clientRequestThreadPoolNums",
    "clientRequestThreadPoolQueueCapacity",
    "defaultThreadPoolNums",
    "defaultThreadPoolQueueCapacity",
    "serverWorkerThreads",
    "serverCallbackExecutorThreads",
    "serverSelectorThreads",
    "serverOnewaySemaphoreValue",
    "serverAsyncSemaphoreValue",
    "serverSocketSndBufSize",
    "serverSocketRcvBufSize",
    "serverSocketBacklog",
    "serverNettyWorkerGroupEnable",
    "serverPooledByteBufAllocatorEnable",
    "useEpollNativeSelector",
    "writeBufferHighWaterMark",
    "writeBufferLowWaterMark",
    "clusterTest",
    "productEnvName",
    "controllerType",
    "controllerThreadPoolNums",
    "controllerRequestThreadPoolQueueCapacity",
    "mappedFileSize",
    "electMasterMaxRetryCount",
    "isProcessReadEvent",
    "notifyBrokerRoleChanged",
    "scanInactiveMasterInterval",
    // The response to GET_NAMESRV_CONFIG (319) contains `configHash`. A user may edit that response
    // and send it back as an update, so an update must be allowed to contain this key.
    "configHash",
];

/// The key of the HTTP port, which upstream does not have.
const HTTP_PORT: &str = "httpPort";

/// Keys that UPDATE_NAMESRV_CONFIG (318) must not change: they are used only at start.
const NOT_UPDATABLE: &[&str] = &[
    "configBlackList",
    "configStorePath",
    "controllerStorePath",
    "kvConfigPath",
    "rocketmqHome",
    "tlsConfigFile",
    SECRET_KEYS[0],
    SECRET_KEYS[1],
];

/// Keys whose values are never shown.
const SECRET_KEYS: [&str; 2] = [
    "innerClientAuthenticationCredentials",
    "otherInnerClientAuthenticationCredentials",
];

/// The error for a value that a key does not accept. It is displayed as a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: expected {expected}, found `{found}`")]
pub struct InvalidConfigValue {
    /// The key's name as it is written in a file.
    pub key: &'static str,
    /// Description of what would have been accepted.
    pub expected: String,
    /// The rejected text.
    pub found: String,
}

/// Why UPDATE_NAMESRV_CONFIG (318) was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigUpdateError {
    /// The request names a key that must not be changed remotely.
    #[error("Can not update config in black list.")]
    BlackListed,
    /// This key cannot change while the server runs.
    #[error(
        "{0} takes effect only at startup: change it in the config file and restart the name server"
    )]
    Static(String),
    /// The new value of a key is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidConfigValue),
}

keys! {
    NamesrvConfig {
        /// The hash of the config file, or empty if there is no file. It cannot be set by a key.
        config_hash: String,
        /// Whether `httpPort` was left unset. If so, the name server gives up the default HTTP port
        /// when another server needs that port.
        http_port_by_default: bool,
        /// TLS settings from the command line; they override `tlsConfigFile`.
        tls_options: Vec<(String, String)>,
    }

    Dynamic "rocketmqHome" rocketmq_home: String = String::new(), "The installation directory. The name server only reports this value, and reads no file from there. Default: `$ROCKETMQ_HOME`, or empty.";
    AtStart "bindAddress" bind_address: String = "0.0.0.0".to_owned(), "The local address to listen on. Default: 0.0.0.0, which means all addresses, including IPv6.";
    AtStart "listenPort" listen_port: u16 = 9876, "The port that brokers and clients connect to. Default: 9876.";
    AtStart "httpPort" http_port: u16 = 19_876, "The port for health probes and metrics, or 0 for none. Default: 19876, unless another server on the same host uses or needs that port. (The default is not 9877, because a second name server often uses that port.)";
    AtStart "externalListeners" external_listeners: ExternalListeners = ExternalListeners::default(), "Additional ports for clients that cannot reach the brokers' own addresses, as `name=public,port=20911,tls=enforcing;…`. Responses on these ports contain the broker addresses from the KV namespace `EXTERNAL_ADDRESSES`. See docs/grpc.md. Default: none.";
    AtStart "proxyProtocolTrustedAddresses" proxy_protocol_trusted_addresses: String = String::new(), "The addresses and networks of your load balancers, separated by commas. The name server takes a client's address from a PROXY protocol header only if the header comes from one of these load balancers. Default: none.";
    Dynamic "tlsConfigFile" tls_config_file: String = String::new(), "The file with the TLS settings. The settings have the same names as in Apache RocketMQ, such as `tls.server.mode`. Default: `/etc/rocketmq/tls.properties`, if that file exists.";
    Dynamic "kvConfigPath" kv_config_path: PathBuf = home().join(KV_CONFIG), "The file that stores the key-value (KV) tables. Default: `~/namesrv/kvConfig.json`.";
    Dynamic "configStorePath" config_store_path: PathBuf = home().join(CONFIG_STORE), "If the name server was started without `-c`, it saves runtime changes to this file. Default: `~/namesrv/namesrv.properties`.";
    Dynamic "configBlackList" config_black_list: String = String::new(), "Additional keys that must not be changed at runtime, separated by `;`. Default: none.";
    AtStart "enableNamespaceV2" enable_namespace_v2: bool = false, "If a client sets `namespaceV2` and asks for the route of a topic, the name server returns the route of `namespace%topic`. Set this key on the brokers too. Default: false.";
    Dynamic "orderMessageEnable" order_message_enable: bool = false, "Includes `orderTopicConf` in routes. Default: false.";
    Dynamic "returnOrderTopicConfigToBroker" return_order_topic_config_to_broker: bool = true, "Includes the configuration of ordered topics in the response to a broker's registration. Default: true.";
    Dynamic "scanNotActiveBrokerInterval" scan_not_active_broker_interval: u64 = 5_000, unit: "milliseconds", "The interval between checks for brokers that have stopped sending heartbeats, in milliseconds. Default: 5000.";
    Dynamic "unRegisterBrokerQueueCapacity" un_register_broker_queue_capacity: u64 = 3_000, "The maximum number of broker unregistrations that can wait to be processed in the next batch. Default: 3000.";
    Dynamic "supportActingMaster" support_acting_master: bool = false, "Presents the slave with the smallest id as the master while a broker group has no master. Default: false.";
    Dynamic "enableAllTopicList" enable_all_topic_list: bool = true, "Serves the request that lists all topics (request code 206). Default: true.";
    Dynamic "enableTopicList" enable_topic_list: bool = true, "Serves the requests for topic lists, other than the list of all topics. Default: true.";
    Dynamic "notifyMinBrokerIdChanged" notify_min_broker_id_changed: bool = false, "Notifies the members of a broker group when its smallest broker id changes (request code 905). Default: false.";
    Dynamic "needWaitForService" need_wait_for_service: bool = false, "Rejects route requests for the first `waitSecondsForService` seconds after startup. Default: false.";
    Dynamic "waitSecondsForService" wait_seconds_for_service: u64 = 45, unit: "seconds", "With `needWaitForService`, how long route requests are rejected after startup, in seconds. Default: 45.";
    Dynamic "deleteTopicWithBrokerRegistration" delete_topic_with_broker_registration: bool = false, "If a broker's full registration no longer lists a topic, the name server removes that broker from the topic's route. Default: false.";
    AtStart "serverChannelMaxIdleTimeSeconds" server_channel_max_idle_time_seconds: u64 = 120, unit: "seconds", "How long a connection can be idle before the name server closes it, in seconds. Default: 120.";
    AtStart "maxConnections" max_connections: u64 = 16_384, "The maximum number of open connections. At this limit, the name server accepts only a few more connections, which are reserved for brokers and tools. Default: 16384.";
    Dynamic "maxBrokers" max_brokers: u64 = 10_000, "The maximum number of registered brokers. The same limit applies to the number of broker names. Further brokers are rejected. Default: 10000.";
    Dynamic "maxRoutes" max_routes: u64 = 5_000_000, "The name server stores routes for at most this many (topic, broker group) pairs. Further pairs get no route. Default: 5000000.";
    AtStart "enableControllerInNamesrv" enable_controller_in_namesrv: bool = false, "Runs the controller in this name server. The name servers in `controllerDLegerPeers` then elect the masters of the brokers that set `enableControllerMode`. Default: false.";
    AtStart "controllerDLegerGroup" controller_d_leger_group: String = String::new(), "The name of the controller. It must be the same on all of the controller's name servers. Default: none.";
    AtStart "controllerDLegerPeers" controller_d_leger_peers: String = String::new(), "The name servers that form the controller, as `n0-host:port;n1-host:port;n2-host:port`. Each of them listens on the port in its own entry. You can change the addresses later, but not the ids. Default: none.";
    AtStart "controllerDLegerSelfId" controller_d_leger_self_id: String = String::new(), "The id of this name server in `controllerDLegerPeers`, such as `n0`. Default: none.";
    AtStart "electionTimeoutMs" election_timeout_ms: u64 = 2_000, unit: "milliseconds", "The base for the controller's own timeouts, from 1000 to 600000 milliseconds. The controller's leader holds a lease for a quarter of this time. An unresponsive leader is replaced after two fifths of this time. Elections of broker masters use `electionTimeoutMs` in broker.conf instead. Default: 2000.";
    AtStart "controllerStorePath" controller_store_path: String = String::new(), "The directory for the controller's state. Default: `controller`, next to the file `kvConfigPath`.";
    AtStart "innerClientAuthenticationCredentials" inner_client_authentication_credentials: RedactedString = RedactedString::default(), "The account that the controller signs its requests with, as `{\"accessKey\":\"…\",\"secretKey\":\"…\"}`. The controller accepts heartbeats and changes only from this account. Preferably use the controller account, which is derived from the brokers' account. The brokers' account itself also works. See docs/security.md. Default: none.";
    AtStart "otherInnerClientAuthenticationCredentials" other_inner_client_authentication_credentials: RedactedString = RedactedString::default(), "A second account that the controller accepts while you rotate `innerClientAuthenticationCredentials`. Default: none.";
}

/// The start of `docs/namesrv-keys.md`, up to the first row of its table.
const KEY_TABLE_HEADER: &str = "\
# Keys of `namesrv.conf`

This page lists the keys that configure a name server. `mqnamesrv --keys` prints the same text.

You can also set each key with an environment variable. For example, `ROCKETMQ_LISTEN_PORT` sets `listenPort`.
An environment variable overrides the file, and the file overrides the default.

Some keys can be changed while the name server runs, with `mqadmin updateNamesrvConfig` (request code 318). To change
any other key, edit the file and restart the name server. A request that names a blacklisted key is always rejected,
even if it does not change the value.

| Key | Changeable at runtime | Meaning |
|---|---|---|
";

fn find_key(name: &str) -> Option<&'static ConfigKeyDefinition<NamesrvConfig>> {
    KEYS.iter().find(|key| key.name == name)
}

/// The default path of the key-value config file, relative to the home directory.
const KV_CONFIG: &str = "namesrv/kvConfig.json";
const CONFIG_STORE: &str = "namesrv/namesrv.properties";

fn home() -> PathBuf {
    std::env::var_os("HOME").map_or_else(|| PathBuf::from("."), PathBuf::from)
}

/// A problem with one key that does not prevent the start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamesrvConfigWarning(String);

impl fmt::Display for NamesrvConfigWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Why a configuration cannot be used, as one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum NamesrvConfigError {
    /// A file could not be opened or read.
    #[error("cannot read {path}: {source}")]
    Unreadable {
        /// The configuration file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The file is not in Java's properties format.
    #[error("{path}: {source}")]
    Syntax {
        /// The configuration file.
        path: PathBuf,
        /// The line and the kind of the syntax error.
        source: properties::PropertiesParseError,
    },
    /// The file has an invalid value.
    #[error("{path}, line {line}: {source}")]
    InFile {
        /// The configuration file.
        path: PathBuf,
        /// First line of the entry, counted from 1.
        line: usize,
        /// The key and the value that it rejected.
        source: InvalidConfigValue,
    },
    /// An environment variable has an invalid value.
    #[error("environment variable {name}: {source}")]
    InEnvironment {
        /// The variable, `ROCKETMQ_<KEY>`.
        name: String,
        /// The key and the value that it rejected.
        source: InvalidConfigValue,
    },
}

impl NamesrvConfig {
    /// Sets one key; `Ok(false)` when there is no such key.
    ///
    /// # Errors
    ///
    /// If the key does not accept the value.
    pub fn set(&mut self, name: &str, value: &str) -> Result<bool, InvalidConfigValue> {
        match find_key(name) {
            Some(key) if !(key.set)(self, value) => Err(InvalidConfigValue {
                key: key.name,
                expected: key.expected_value(),
                found: value.to_owned(),
            }),
            key => Ok(key.is_some()),
        }
    }

    /// Every key with its value as text, in the order in which `-p` prints them.
    pub fn entries(&self) -> Vec<(&'static str, String)> {
        KEYS.iter().map(|key| (key.name, key.value(self))).collect()
    }

    /// Loads the configuration, and returns it with warnings about the file. Environment variables
    /// override the file, and the file overrides the defaults. `environment` looks up a variable by
    /// name.
    ///
    /// # Errors
    ///
    /// If the file is unreadable or malformed, or a setting is invalid.
    pub fn load(
        file: Option<&Path>,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<(Self, Vec<NamesrvConfigWarning>), NamesrvConfigError> {
        // Start from the defaults, some of which depend on the environment. `http_port_by_default`
        // stays true until the file or a variable sets the HTTP port.
        let mut config = Self {
            http_port_by_default: true,
            ..Self::default()
        };
        if let Some(home) = environment("HOME").map(PathBuf::from) {
            config.kv_config_path = home.join(KV_CONFIG);
            config.config_store_path = home.join(CONFIG_STORE);
        }
        if let Some(home) = environment("ROCKETMQ_HOME") {
            config.rocketmq_home = home;
        }

        let warnings = match file {
            Some(path) => config.apply_file(path)?,
            None => Vec::new(),
        };

        // Apply the `ROCKETMQ_<KEY>` variables last, so that they override the file.
        for (key, value) in
            properties::from_environment(KEYS.iter().map(|key| key.name), environment)
        {
            // A port that is set explicitly no longer counts as the default.
            if key == HTTP_PORT {
                config.http_port_by_default = false;
            }
            config
                .set(key, &value)
                .map_err(|source| NamesrvConfigError::InEnvironment {
                    name: properties::environment_name(key),
                    source,
                })?;
        }
        Ok((config, warnings))
    }

    /// Applies the settings in the config file at `path`, and records the file's hash. Returns
    /// warnings about unknown keys and invalid numbers. Any other invalid value is an error.
    fn apply_file(&mut self, path: &Path) -> Result<Vec<NamesrvConfigWarning>, NamesrvConfigError> {
        let bytes = std::fs::read(path).map_err(|source| NamesrvConfigError::Unreadable {
            path: path.to_owned(),
            source,
        })?;
        let properties =
            Properties::parse(&bytes).map_err(|source| NamesrvConfigError::Syntax {
                path: path.to_owned(),
                source,
            })?;

        // Runtime changes are saved to this file, unless the file itself sets `configStorePath`.
        self.config_store_path = path.to_owned();
        self.config_hash = properties::config_hash(&bytes);
        if properties.get(HTTP_PORT).is_some() {
            self.http_port_by_default = false;
        }

        let mut warnings = Vec::new();
        for property in properties.iter() {
            let key = property.key.as_str();
            let location = format!("{}, line {}: ", path.display(), property.line);
            let expects_number = find_key(key)
                .is_some_and(|definition| definition.type_name == <u64 as ConfigValue>::TYPE);
            match self.set(key, &property.value) {
                Ok(is_known) => {
                    if !is_known && !IGNORED_KEYS.contains(&key) {
                        warnings.push(unknown_key(key, &location));
                    }
                }
                // For an invalid number, upstream silently keeps the default
                // (`MixAll.properties2Object`). So existing files may contain invalid numbers. Keep
                // the default too, but warn.
                Err(source) if expects_number => warnings.push(NamesrvConfigWarning(format!(
                    "{location}{source}; the default is used, as in Apache RocketMQ"
                ))),
                Err(source) => {
                    return Err(NamesrvConfigError::InFile {
                        path: path.to_owned(),
                        line: property.line,
                        source,
                    });
                }
            }
        }
        Ok(warnings)
    }

    /// Returns the configuration that results from an `UPDATE_NAMESRV_CONFIG` request. The request
    /// is applied completely or not at all. Also returns a warning for each unknown key.
    ///
    /// # Errors
    ///
    /// If a key is blacklisted, needs a restart or does not accept its value.
    pub fn updated(
        &self,
        properties: &Properties,
    ) -> Result<(Self, Vec<NamesrvConfigWarning>), ConfigUpdateError> {
        let mut new_config = self.clone();
        let mut warnings = Vec::new();
        for property in properties.iter() {
            let key = property.key.as_str();
            let is_blacklisted = NOT_UPDATABLE.contains(&key)
                || self.config_black_list.split(';').any(|k| k.trim() == key);
            if is_blacklisted {
                return Err(ConfigUpdateError::BlackListed);
            }

            let is_known = new_config.set(key, &property.value)?;
            if !is_known && !IGNORED_KEYS.contains(&key) {
                // A request has no file and line to which the warning could point.
                let location = "";
                warnings.push(unknown_key(key, location));
            }

            // A key that is read only at startup may appear in the request, but only with its
            // current value.
            let needs_restart = find_key(key).is_some_and(|definition| {
                definition.mutability == ConfigKeyMutability::AtStart
                    && definition.value(self) != definition.value(&new_config)
            });
            if needs_restart {
                return Err(ConfigUpdateError::Static(key.to_owned()));
            }
        }
        Ok((new_config, warnings))
    }

    /// The text of `docs/namesrv-keys.md`, printed by `mqnamesrv --keys`.
    pub fn key_table() -> String {
        use fmt::Write as _;

        let mut out = String::from(KEY_TABLE_HEADER);
        for key in KEYS {
            let changeable_text = match key.mutability {
                _ if NOT_UPDATABLE.contains(&key.name) => "no (blacklisted)",
                ConfigKeyMutability::AtStart => "no",
                ConfigKeyMutability::Dynamic | ConfigKeyMutability::Privileged => "yes",
            };
            let _ = writeln!(
                out,
                "| {} | {changeable_text} | {} |",
                key.name, key.description
            );
        }

        // List the keys that are accepted but ignored. `configHash` is left out, because it is not
        // a setting that users would write.
        let ignored_keys: Vec<&str> = IGNORED_KEYS
            .iter()
            .copied()
            .filter(|k| *k != "configHash")
            .collect();
        let _ = writeln!(
            out,
            "\n## Keys without effect\n\nThese keys are accepted so that existing files keep working, but they have no effect: {}.",
            ignored_keys.join(", ")
        );
        out
    }

    /// Formats all keys as sorted properties, for `GET_NAMESRV_CONFIG` and for the option `-p`.
    pub fn to_properties(&self) -> String {
        let entries: BTreeMap<_, _> = self.entries().into_iter().collect();
        properties::write(entries.iter().map(|(k, v)| (*k, v.as_str())))
    }

    /// Returns the new text of the config file after an update request. `old` is the file's current
    /// content. Secrets are copied from `old`, so a secret from the environment is never written to
    /// the file.
    ///
    /// # Errors
    ///
    /// If `old` cannot be parsed. Replacing the file would then lose the secrets in it.
    pub fn to_file(&self, old: &[u8]) -> Result<String, PropertiesParseError> {
        let old = Properties::parse(old)?;
        let mut entries: BTreeMap<_, _> = self.entries().into_iter().collect();
        for key in SECRET_KEYS {
            entries.insert(key, old.get(key).unwrap_or_default().to_owned());
        }
        Ok(properties::write(
            entries.iter().map(|(k, v)| (*k, v.as_str())),
        ))
    }
}

fn unknown_key(key: &str, location: &str) -> NamesrvConfigWarning {
    NamesrvConfigWarning(
        match properties::suggest_key(key, KEYS.iter().map(|key| key.name)) {
            Some(similar_key) => {
                format!("{location}unknown key `{key}` is ignored; did you mean `{similar_key}`?")
            }
            None => format!("{location}unknown key `{key}` is ignored"),
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(
        text: &str,
        environment: &[(&str, &str)],
    ) -> Result<(NamesrvConfig, Vec<NamesrvConfigWarning>), NamesrvConfigError> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("namesrv.conf");
        std::fs::write(&path, text).unwrap();
        let environment: BTreeMap<String, String> = environment
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        NamesrvConfig::load(Some(&path), |name| environment.get(name).cloned())
    }

    #[test]
    fn the_environment_wins_over_the_file() {
        let (config, warnings) = load(
            "listenPort=1\nbindAddress=127.0.0.9\norderMessageEnable = TRUE",
            &[("ROCKETMQ_LISTEN_PORT", "2")],
        )
        .unwrap();
        assert_eq!(
            (
                config.listen_port,
                config.bind_address.as_str(),
                config.order_message_enable
            ),
            (2, "127.0.0.9", true)
        );
        assert_eq!(warnings, vec![]);
    }

    #[test]
    fn an_unknown_key_is_a_warning_with_the_nearest_one() {
        let (_, warnings) = load("serverWorkerThreads=8\n\nlistenport=1", &[]).unwrap();
        assert_eq!(warnings.len(), 1);
        assert!(
            warnings[0].to_string().ends_with(
                "line 3: unknown key `listenport` is ignored; did you mean `listenPort`?"
            ),
            "{}",
            warnings[0]
        );
    }

    #[test]
    fn an_invalid_number_falls_back_to_the_default_as_upstream() {
        let (config, warnings) = load("scanNotActiveBrokerInterval=5s # quick", &[]).unwrap();
        assert_eq!(config.scan_not_active_broker_interval, 5_000);
        assert_eq!(warnings.len(), 1);
        let warning = warnings[0].to_string();
        assert!(warning.ends_with("line 1: scanNotActiveBrokerInterval: expected a non-negative whole number of milliseconds, such as 5000, found `5s # quick`; the default is used, as in Apache RocketMQ"), "{warning}");
        assert!(config.http_port_by_default);
        assert!(!load("httpPort=9877", &[]).unwrap().0.http_port_by_default);
        let by_variable = load("", &[("ROCKETMQ_HTTP_PORT", "9877")]).unwrap();
        assert!(!by_variable.0.http_port_by_default);
    }

    #[test]
    fn a_wrong_value_names_file_line_and_key() {
        let message = load("\nlistenPort=98x76", &[]).unwrap_err().to_string();
        assert!(
            message.ends_with(
                "namesrv.conf, line 2: listenPort: expected a port number (0 to 65535), found `98x76`"
            ),
            "{message}"
        );
        let message = load("", &[("ROCKETMQ_HTTP_PORT", "x")])
            .unwrap_err()
            .to_string();
        assert_eq!(
            message,
            "environment variable ROCKETMQ_HTTP_PORT: httpPort: expected a port number (0 to 65535), found `x`"
        );
    }

    #[test]
    fn updates_are_atomic_and_respect_the_blacklist() {
        let config = NamesrvConfig {
            config_black_list: "orderMessageEnable;x".to_owned(),
            ..Default::default()
        };
        let update = |text: &str| config.updated(&Properties::parse(text.as_bytes()).unwrap());
        assert!(
            update("supportActingMaster=true")
                .unwrap()
                .0
                .support_acting_master
        );

        for key in [
            "kvConfigPath",
            "configStorePath",
            "rocketmqHome",
            "configBlackList",
            "orderMessageEnable",
        ] {
            assert_eq!(
                update(&format!("supportActingMaster=true\n{key}=x")).unwrap_err(),
                ConfigUpdateError::BlackListed,
                "{key}"
            );
        }

        assert_eq!(
            update("listenPort=1").unwrap_err(),
            ConfigUpdateError::Static("listenPort".to_owned())
        );
        assert!(
            update("listenPort=9876").is_ok(),
            "the same value is no change"
        );
        assert!(matches!(
            update("supportActingMaster=maybe").unwrap_err(),
            ConfigUpdateError::Invalid(_)
        ));
    }

    #[test]
    fn secrets_are_not_shown_or_changed_and_stay_where_they_were_set() {
        let file = "innerClientAuthenticationCredentials=from-file";
        let variable = properties::environment_name(SECRET_KEYS[1]);
        let (config, _) = load(file, &[(&variable, "from-variable")]).unwrap();
        let other = &config.other_inner_client_authentication_credentials;
        assert_eq!(other.0, "from-variable");
        assert!(!format!("{config:?}{}", config.to_properties()).contains("from-"));
        let malformed = format!("{file}\nkey=\\u12");
        assert_eq!(config.to_file(malformed.as_bytes()).unwrap_err().line, 2);
        let written = config.to_file(file.as_bytes()).unwrap();
        let written = Properties::parse(written.as_bytes()).unwrap();
        assert_eq!(
            SECRET_KEYS.map(|key| written.get(key)),
            [Some("from-file"), Some("")]
        );
        for key in SECRET_KEYS {
            let update = Properties::parse(format!("{key}=new").as_bytes()).unwrap();
            assert_eq!(config.updated(&update), Err(ConfigUpdateError::BlackListed));
        }
    }

    /// If this fails after a change of the keys, run `mqnamesrv --keys > docs/namesrv-keys.md`.
    #[test]
    fn the_generated_key_table_is_current() {
        let path = Path::new("../../docs/namesrv-keys.md");
        assert_eq!(
            std::fs::read_to_string(path).unwrap(),
            NamesrvConfig::key_table()
        );
    }

    #[test]
    fn the_printed_form_reads_back() {
        let mut config = NamesrvConfig {
            listen_port: 7,
            order_message_enable: true,
            ..Default::default()
        };
        let text = config.to_properties();
        let mut read = NamesrvConfig {
            listen_port: 1,
            ..Default::default()
        };
        for p in Properties::parse(text.as_bytes()).unwrap().iter() {
            assert!(read.set(&p.key, &p.value).unwrap(), "{}", p.key);
        }
        config.config_black_list = String::new();
        assert_eq!(read, config);
    }
}
