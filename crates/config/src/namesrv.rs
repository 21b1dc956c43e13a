//! The configuration of a name server: the keys of upstream's `NamesrvConfig` and
//! `NettyServerConfig` that have an effect here, and our own key `httpPort`. An environment
//! variable can set every key. Order: defaults < file < environment < flag.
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
    // GET_NAMESRV_CONFIG (319) returns this key, so it comes back when a user edits that text and
    // sends it.
    "configHash",
];

/// The one port that upstream does not have.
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

/// A value that a key does not accept, as a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: expected {expected}, found `{found}`")]
pub struct InvalidConfigValue {
    /// The key's name as it is written in a file.
    pub key: &'static str,
    /// Description of what would have been accepted.
    pub expected: &'static str,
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
    #[error("{0} takes effect only at start: change the file and restart the name server")]
    Static(String),
    /// A key does not accept its value.
    #[error(transparent)]
    Invalid(#[from] InvalidConfigValue),
}

keys! {
    NamesrvConfig {
        /// Hash of the file that this was loaded from; empty without a file. It cannot be set.
        config_hash: String,
        /// The user did not set `httpPort`, so the port is released if another server needs it.
        http_port_by_default: bool,
        /// TLS settings from the command line; they override `tlsConfigFile`.
        tls_options: Vec<(String, String)>,
    }

    Dynamic "rocketmqHome" rocketmq_home: String = String::new(), "Default: `$ROCKETMQ_HOME`, or empty. Only reported: no file is read from there.";
    AtStart "bindAddress" bind_address: String = "0.0.0.0".to_owned(), "Address to listen on. Default: 0.0.0.0, every address of the machine, IPv6 included.";
    AtStart "listenPort" listen_port: u16 = 9876, "Default: 9876.";
    AtStart "httpPort" http_port: u16 = 19_876, "Port of probes and metrics; 0 = off. Default: 19876, unless another server uses or needs that port. (9877 is often the port of a second name server.)";
    AtStart "externalListeners" external_listeners: ExternalListeners = ExternalListeners::default(), "More ports, for clients that cannot reach the brokers' own addresses: `name=public,port=20911,tls=enforcing;…`. Their responses have the addresses of the KV namespace `EXTERNAL_ADDRESSES` (docs/grpc.md). Default: none.";
    AtStart "proxyProtocolTrustedAddresses" proxy_protocol_trusted_addresses: String = String::new(), "Addresses and networks of load balancers, separated by `,`. Only their PROXY protocol headers count as the client's address. Default: none.";
    Dynamic "tlsConfigFile" tls_config_file: String = String::new(), "File with the settings of TLS under upstream's names (`tls.server.mode` and others). Default: `/etc/rocketmq/tls.properties` if it exists.";
    Dynamic "kvConfigPath" kv_config_path: PathBuf = home().join(KV_CONFIG), "File of the KV tables. Default: `~/namesrv/kvConfig.json`.";
    Dynamic "configStorePath" config_store_path: PathBuf = home().join(CONFIG_STORE), "File to which request 318 writes its changes when the name server was started without `-c`. Default: `~/namesrv/namesrv.properties`.";
    Dynamic "configBlackList" config_black_list: String = String::new(), "More keys that request 318 must not change, separated by `;`. Default: none.";
    AtStart "enableNamespaceV2" enable_namespace_v2: bool = false, "A client with a `namespaceV2` gets the route of `namespace%topic`. Set it on the brokers, too. Default: false.";
    Dynamic "orderMessageEnable" order_message_enable: bool = false, "Include `orderTopicConf` in routes. Default: false.";
    Dynamic "returnOrderTopicConfigToBroker" return_order_topic_config_to_broker: bool = true, "Include the order topics in answers to registrations. Default: true.";
    Dynamic "scanNotActiveBrokerInterval" scan_not_active_broker_interval: u64 = 5_000, "Interval in ms of the search for brokers that have stopped sending. Default: 5000.";
    Dynamic "unRegisterBrokerQueueCapacity" un_register_broker_queue_capacity: u64 = 3_000, "Limit of unregistrations that wait for the next batch. Default: 3000.";
    Dynamic "supportActingMaster" support_acting_master: bool = false, "Show the slave with the smallest id as master while a group has no master. Default: false.";
    Dynamic "enableAllTopicList" enable_all_topic_list: bool = true, "Serve request 206 (all topics). Default: true.";
    Dynamic "enableTopicList" enable_topic_list: bool = true, "Serve the other requests for topic lists. Default: true.";
    Dynamic "notifyMinBrokerIdChanged" notify_min_broker_id_changed: bool = false, "Notify the members of a group (905) when its smallest broker id changes. Default: false.";
    Dynamic "needWaitForService" need_wait_for_service: bool = false, "Refuse requests for routes during the first `waitSecondsForService` seconds. Default: false.";
    Dynamic "waitSecondsForService" wait_seconds_for_service: u64 = 45, "Seconds; see `needWaitForService`. Default: 45.";
    Dynamic "deleteTopicWithBrokerRegistration" delete_topic_with_broker_registration: bool = false, "A full registration also removes the broker's topics that it does not contain. Default: false.";
    AtStart "serverChannelMaxIdleTimeSeconds" server_channel_max_idle_time_seconds: u64 = 120, "A connection without traffic is closed after this many seconds. Default: 120.";
    AtStart "maxConnections" max_connections: u64 = 16_384, "Limit of open connections; further ones are closed at once. Default: 16384.";
    Dynamic "maxBrokers" max_brokers: u64 = 10_000, "Limit of registered brokers, and of their names; a further one is refused. Default: 10000.";
    Dynamic "maxRoutes" max_routes: u64 = 5_000_000, "Limit of pairs of a topic and a broker group; further ones get no route. Default: 5000000.";
    AtStart "enableControllerInNamesrv" enable_controller_in_namesrv: bool = false, "The name servers of `controllerDLegerPeers` elect the masters of brokers with `enableControllerMode`. Default: false.";
    AtStart "controllerDLegerGroup" controller_d_leger_group: String = String::new(), "Name of the controller, the same on all of its name servers. Default: none.";
    AtStart "controllerDLegerPeers" controller_d_leger_peers: String = String::new(), "The name servers of the controller, `n0-host:port;n1-host:port;n2-host:port`. Each listens on the port of its entry. Addresses may change later, ids may not. Default: none.";
    AtStart "controllerDLegerSelfId" controller_d_leger_self_id: String = String::new(), "The id of this name server in `controllerDLegerPeers`. Default: none.";
    AtStart "electionTimeoutMs" election_timeout_ms: u64 = 2_000, "Time in ms, 1000 to 600000, from which the controller's own limits follow: its leader has a lease of a quarter of it, and is replaced after a silence of two fifths. For the election of masters, the brokers' key of this name counts. Default: 2000.";
    AtStart "controllerStorePath" controller_store_path: String = String::new(), "Directory of the controller's state. Default: `controller` beside the file `kvConfigPath`.";
    AtStart "innerClientAuthenticationCredentials" inner_client_authentication_credentials: RedactedString = RedactedString::default(), "The account of the brokers, `{\"accessKey\":\"…\",\"secretKey\":\"…\"}`, or better the controller's own, which is derived from it (docs/security.md). The controller signs with it, and takes heartbeats and changes only from it. Default: none.";
    AtStart "otherInnerClientAuthenticationCredentials" other_inner_client_authentication_credentials: RedactedString = RedactedString::default(), "A second account that the controller accepts, while the first one is changed. Default: none.";
}

fn find_key(name: &str) -> Option<&'static ConfigKeyDefinition<NamesrvConfig>> {
    KEYS.iter().find(|key| key.name == name)
}

/// Default paths below the home directory.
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
                expected: key.valid_values,
                found: value.to_owned(),
            }),
            key => Ok(key.is_some()),
        }
    }

    /// Every key with its value as text, in the order in which `-p` prints them.
    pub fn entries(&self) -> Vec<(&'static str, String)> {
        KEYS.iter().map(|key| (key.name, key.value(self))).collect()
    }

    /// Loads the defaults, then the file, then the environment; a later source wins.
    ///
    /// # Errors
    ///
    /// If the file is unreadable or malformed, or a setting is invalid.
    pub fn load(
        file: Option<&Path>,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<(Self, Vec<NamesrvConfigWarning>), NamesrvConfigError> {
        let mut config = Self::default();
        let mut warnings = Vec::new();
        let mut http_port_is_written = false;
        if let Some(home) = environment("HOME").map(PathBuf::from) {
            config.kv_config_path = home.join(KV_CONFIG);
            config.config_store_path = home.join(CONFIG_STORE);
        }
        if let Some(home) = environment("ROCKETMQ_HOME") {
            config.rocketmq_home = home;
        }
        if let Some(path) = file {
            config.config_store_path = path.to_owned();
            let bytes = std::fs::read(path).map_err(|source| NamesrvConfigError::Unreadable {
                path: path.to_owned(),
                source,
            })?;
            config.config_hash = properties::config_hash(&bytes);
            let properties =
                Properties::parse(&bytes).map_err(|source| NamesrvConfigError::Syntax {
                    path: path.to_owned(),
                    source,
                })?;
            http_port_is_written = properties.get(HTTP_PORT).is_some();
            for property in properties.iter() {
                let known = match config.set(&property.key, &property.value) {
                    Ok(known) => known,
                    // Upstream keeps the default silently (`MixAll.properties2Object`), and
                    // existing files contain such values.
                    Err(source) if source.expected == <u64 as ConfigValue>::EXPECTED => {
                        warnings.push(NamesrvConfigWarning(format!(
                            "{}, line {}: {source}; the default is used, as in Apache RocketMQ",
                            path.display(),
                            property.line
                        )));
                        continue;
                    }
                    Err(source) => {
                        return Err(NamesrvConfigError::InFile {
                            path: path.to_owned(),
                            line: property.line,
                            source,
                        });
                    }
                };
                if !known && !IGNORED_KEYS.contains(&property.key.as_str()) {
                    warnings.push(unknown_key(
                        &property.key,
                        &format!("{}, line {}: ", path.display(), property.line),
                    ));
                }
            }
        }
        for (key, value) in
            properties::from_environment(KEYS.iter().map(|key| key.name), environment)
        {
            http_port_is_written |= key == HTTP_PORT;
            config
                .set(key, &value)
                .map_err(|source| NamesrvConfigError::InEnvironment {
                    name: properties::environment_name(key),
                    source,
                })?;
        }
        config.http_port_by_default = !http_port_is_written;
        Ok((config, warnings))
    }

    /// Applies request 318: either all of it or nothing. Unknown keys are returned as warnings.
    ///
    /// # Errors
    ///
    /// If a key is blacklisted, needs a restart or does not accept its value.
    pub fn updated(
        &self,
        properties: &Properties,
    ) -> Result<(Self, Vec<NamesrvConfigWarning>), ConfigUpdateError> {
        let mut next = self.clone();
        let mut warnings = Vec::new();
        for property in properties.iter() {
            let key = property.key.as_str();
            if NOT_UPDATABLE.contains(&key)
                || self.config_black_list.split(';').any(|k| k.trim() == key)
            {
                return Err(ConfigUpdateError::BlackListed);
            }
            if !next.set(key, &property.value)? && !IGNORED_KEYS.contains(&key) {
                warnings.push(unknown_key(key, ""));
            }
            if find_key(key).is_some_and(|key| {
                key.mutability == ConfigKeyMutability::AtStart
                    && key.value(self) != key.value(&next)
            }) {
                return Err(ConfigUpdateError::Static(key.to_owned()));
            }
        }
        Ok((next, warnings))
    }

    /// The text of `docs/namesrv-keys.md`, printed by `mqnamesrv --keys`.
    pub fn key_table() -> String {
        use fmt::Write as _;
        let mut out = String::from(
            "# Keys of `namesrv.conf`\n\nPrinted by `mqnamesrv --keys`. An environment variable sets a key too: `listenPort` by `ROCKETMQ_LISTEN_PORT`.\nDefaults < file < environment.\n\n| Key | Changed by request 318 | Meaning |\n|---|---|---|\n",
        );
        for key in KEYS {
            let change = match key.mutability {
                _ if NOT_UPDATABLE.contains(&key.name) => "never",
                ConfigKeyMutability::AtStart => "after a restart",
                ConfigKeyMutability::Dynamic | ConfigKeyMutability::Privileged => "at once",
            };
            let _ = writeln!(out, "| {} | {change} | {} |", key.name, key.description);
        }
        let without: Vec<&str> = IGNORED_KEYS
            .iter()
            .copied()
            .filter(|k| *k != "configHash")
            .collect();
        let _ = writeln!(out, "\nAccepted, without effect: {}.", without.join(", "));
        out
    }

    /// The response to 319 and the output of `-p`: every key, sorted.
    pub fn to_properties(&self) -> String {
        let entries: BTreeMap<_, _> = self.entries().into_iter().collect();
        properties::write(entries.iter().map(|(k, v)| (*k, v.as_str())))
    }

    /// The file that request 318 writes in place of `old`. Secrets stay as they are there, so one
    /// from the environment is never written.
    ///
    /// # Errors
    ///
    /// If `old` cannot be parsed, because its secrets would be lost.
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

fn unknown_key(key: &str, place: &str) -> NamesrvConfigWarning {
    NamesrvConfigWarning(
        match properties::suggest_key(key, KEYS.iter().map(|key| key.name)) {
            Some(near) => format!("{place}unknown key `{key}` is ignored; did you mean `{near}`?"),
            None => format!("{place}unknown key `{key}` is ignored"),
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
    fn a_number_that_upstream_cannot_read_leaves_the_default_as_there() {
        let (config, warnings) = load("scanNotActiveBrokerInterval=5s # quick", &[]).unwrap();
        assert_eq!(config.scan_not_active_broker_interval, 5_000);
        assert_eq!(warnings.len(), 1);
        let warning = warnings[0].to_string();
        assert!(warning.ends_with("line 1: scanNotActiveBrokerInterval: expected a whole number, 0 or more, found `5s # quick`; the default is used, as in Apache RocketMQ"), "{warning}");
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
    fn updates_are_all_or_nothing_and_keep_off_the_black_list() {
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
    fn the_page_of_keys_is_true() {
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
