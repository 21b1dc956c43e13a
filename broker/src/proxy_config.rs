//! `rmq-proxy.json`, the file of upstream's proxy. The broker serves gRPC itself, so each key
//! counts for the broker, or is named in a warning, or ends the start if protection would be lost.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use broker_core::node::settings::BrokerSettings;
use config::broker::{BrokerConfig, ConfigError, ConfigValueOrigin};
use config::jvm_args::ParsedJavaLauncherArgs;
use config::system_properties::PROXY_CONFIG;
use protocol::json;
use serde_json::Value;

/// The gRPC port of a broker that is started with a proxy.
pub(crate) const DEFAULT_GRPC_PORT: u16 = 8081;
/// Keys that `broker.conf` has, too. The values of this file win.
const BROKER_KEYS: &[&str] = &[
    "namesrvAddr",
    "grpcServerPort",
    "useEndpointPortFromRequest",
    "enableTopicMessageTypeCheck",
    "maxLiteTopicSize",
];
/// The other keys that are read. `rocketMQClusterName` only tells a proxy where its own topics are.
const OTHER_KEYS: &[&str] = &[
    "rocketMQClusterName",
    "proxyMode",
    "brokerConfigPath",
    "enableACL",
    "authenticationEnabled",
    "authorizationEnabled",
    "tlsTestModeEnable",
    "tlsCertPath",
    "tlsKeyPath",
    "tlsKeyPassword",
];

/// Upstream's `ProxyConfig` and `AuthConfig`. Empty if the command line does not ask for a proxy.
#[derive(Default)]
pub(crate) struct ProxyConfig {
    path: PathBuf,
    /// The directory `conf` of upstream's installation.
    conf_dir: PathBuf,
    json: Value,
    /// The `broker.conf` that upstream reads if no option names one.
    pub(crate) broker_config_path: Option<PathBuf>,
}

impl ProxyConfig {
    /// Finds the file as upstream's `ConfigurationManager` does. Only `conf/rmq-proxy.json` may be
    /// missing, because command lines often name the one in upstream's image.
    pub(crate) fn load(line: &ParsedJavaLauncherArgs) -> anyhow::Result<Self> {
        if !line.is_proxy_enabled {
            return Ok(Self::default());
        }
        let home = ["RMQ_PROXY_HOME", "ROCKETMQ_HOME"]
            .iter()
            .find_map(|name| line.properties.variable(name));
        let conf_dir = PathBuf::from(home.unwrap_or_default()).join("conf");
        let path = line
            .proxy_config
            .clone()
            .or_else(|| line.properties.get(PROXY_CONFIG).map(PathBuf::from))
            .map(container::installation::resolve)
            .unwrap_or_else(|| conf_dir.join("rmq-proxy.json"));
        let unreadable = || format!("cannot read {}", path.display());
        let keys = match std::fs::read(&path) {
            Err(error)
                if error.kind() == ErrorKind::NotFound && path.ends_with("conf/rmq-proxy.json") =>
            {
                Value::Null
            }
            bytes => json::parse(&bytes.with_context(unreadable)?).with_context(unreadable)?,
        };
        let broker_config = match keys["brokerConfigPath"].as_str() {
            Some(named) => Some(named.into()),
            None => Some(conf_dir.join("broker.conf")).filter(|default| default.exists()),
        };
        let mode = line.proxy_mode.as_deref().or(keys["proxyMode"].as_str());
        ensure!(
            line.script != Some("mqproxy")
                || mode.is_some_and(|mode| mode.eq_ignore_ascii_case("local")),
            "there is no proxy in cluster mode, because brokers serve gRPC themselves: remove this process, start each broker with --enable-proxy, and give clients the port {DEFAULT_GRPC_PORT} of a broker. `mqproxy -pm local` starts such a broker"
        );
        Ok(Self {
            path,
            conf_dir,
            json: keys,
            broker_config_path: broker_config,
        })
    }

    /// The value of a key as text, unless it is missing or empty.
    fn get(&self, key: &str) -> Option<String> {
        match &self.json[key] {
            Value::Null => None,
            Value::String(text) => Some(text.clone()).filter(|text| !text.is_empty()),
            other => Some(other.to_string()),
        }
    }

    /// Sets the keys that the broker has, too.
    pub(crate) fn apply(&self, broker: &mut BrokerConfig) -> Result<(), ConfigError> {
        for key in BROKER_KEYS {
            if let Some(value) = self.get(key) {
                broker.set(ConfigValueOrigin::Flag("-pc"), key, &value)?;
            }
        }
        Ok(())
    }

    /// A sentence that names the keys without effect, if there are any.
    pub(crate) fn warning(&self) -> Option<String> {
        let keys = self.json.as_object()?.keys().map(String::as_str);
        let unused: Vec<&str> = keys
            .filter(|key| !BROKER_KEYS.contains(key) && !OTHER_KEYS.contains(key))
            .collect();
        (!unused.is_empty()).then(|| {
            format!(
                "{}: these keys have no effect here: {}",
                self.path.display(),
                unused.join(" ")
            )
        })
    }

    /// Gives the broker the certificate of this file. Fails if it has another one, because all
    /// ports share it.
    pub(crate) fn apply_certificate(&self, broker: &mut BrokerSettings) -> anyhow::Result<()> {
        if !self
            .get("tlsTestModeEnable")
            .is_some_and(|value| value.eq_ignore_ascii_case("false"))
        {
            return Ok(());
        }
        let file = |key, default| {
            self.get(key)
                .unwrap_or_else(|| self.conf_dir.join(default).display().to_string())
        };
        let certificate = file("tlsCertPath", "tls/rocketmq.crt");
        let (own, _) = broker.tls_settings()?;
        ensure!(
            own.test_mode || own.server.certificate == Some(PathBuf::from(&certificate)),
            "{}: tlsCertPath differs from tls.server.certPath, but all ports have one certificate: remove tlsTestModeEnable from this file",
            self.path.display()
        );
        if own.test_mode {
            broker.tls_options.extend(
                [
                    ("tls.test.mode.enable", "false".to_owned()),
                    ("tls.server.certPath", certificate),
                    ("tls.server.keyPath", file("tlsKeyPath", "tls/rocketmq.key")),
                    (
                        "tls.server.keyPassword",
                        self.get("tlsKeyPassword").unwrap_or_default(),
                    ),
                ]
                .map(|(key, value)| (key.to_owned(), value)),
            );
        }
        Ok(())
    }

    /// Fails if the file asks for protection that the broker would not give.
    pub(crate) fn check(&self, broker: &BrokerConfig) -> anyhow::Result<()> {
        let path = self.path.display();
        let is_on = |key| {
            self.get(key)
                .is_some_and(|value| value.eq_ignore_ascii_case("true"))
        };
        let authenticates = broker.acl_enable || broker.authentication_enabled;
        let authorizes = broker.uses_plain_acl() || broker.authorization_enabled;
        for (key, broker_key, is_given) in [
            (
                "enableACL",
                if broker.authentication_enabled {
                    "authorizationEnabled"
                } else {
                    "aclEnable"
                },
                authorizes,
            ),
            (
                "authenticationEnabled",
                "authenticationEnabled",
                authenticates,
            ),
            ("authorizationEnabled", "authorizationEnabled", authorizes),
        ] {
            ensure!(
                is_given || !is_on(key),
                "{path}: {key} has no effect in this file: set {broker_key}=true in broker.conf"
            );
        }
        Ok(())
    }
}
