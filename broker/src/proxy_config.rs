//! Reads `rmq-proxy.json`, the configuration file of upstream's proxy.
//!
//! The broker serves gRPC itself, so there is no separate proxy. A key of the file either takes
//! effect in the broker, or is ignored and listed in a warning. If ignoring a key would weaken
//! security, the broker refuses to start.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use broker_core::node::settings::BrokerSettings;
use config::broker::{BrokerConfig, ConfigError, ConfigValueOrigin};
use config::jvm_args::LauncherArgs;
use config::system_properties::PROXY_CONFIG;
use protocol::json;
use serde_json::Value;

/// The gRPC port of a broker that is started with a proxy.
pub(crate) const DEFAULT_GRPC_PORT: u16 = 8081;
/// The keys that also exist in `broker.conf`. The values in `rmq-proxy.json` take precedence.
const BROKER_KEYS: &[&str] = &[
    "namesrvAddr",
    "grpcServerPort",
    "useEndpointPortFromRequest",
    "enableTopicMessageTypeCheck",
    "maxLiteTopicSize",
];
/// The recognized keys of `rmq-proxy.json` that are not copied into the broker's configuration.
/// `rocketMQClusterName` can safely be ignored, because it only tells upstream's proxy which
/// cluster has the proxy's own topics.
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

/// The settings of upstream's `ProxyConfig` and `AuthConfig`. They are empty if the command line
/// does not ask for a proxy.
#[derive(Default)]
pub(crate) struct ProxyConfig {
    path: PathBuf,
    /// The `conf` directory of upstream's installation.
    conf_dir: PathBuf,
    json: Value,
    /// The `broker.conf` to read if no command-line option names one, as in upstream.
    pub(crate) broker_config_path: Option<PathBuf>,
}

impl ProxyConfig {
    /// Finds the proxy's configuration file as upstream's `ConfigurationManager` does, and parses
    /// it. Returns an empty configuration if the command line does not ask for a proxy.
    ///
    /// # Errors
    ///
    /// - If the file is missing, unless its path ends in `conf/rmq-proxy.json`. Upstream's image
    ///   ships a file with that path, so existing command lines often name it.
    /// - If the command line asks for a standalone proxy (`mqproxy` in cluster mode).
    pub(crate) fn load(args: &LauncherArgs) -> anyhow::Result<Self> {
        if !args.is_proxy_enabled {
            return Ok(Self::default());
        }

        let home = ["RMQ_PROXY_HOME", "ROCKETMQ_HOME"]
            .iter()
            .find_map(|name| args.properties.variable(name));
        let conf_dir = PathBuf::from(home.unwrap_or_default()).join("conf");

        // The path comes from the command-line option, or else from the system property, or else is
        // the default.
        let path = args
            .proxy_config
            .clone()
            .or_else(|| args.properties.get(PROXY_CONFIG).map(PathBuf::from))
            .map(container::installation::resolve)
            .unwrap_or_else(|| conf_dir.join("rmq-proxy.json"));

        let json = read_keys(&path)?;
        let broker_config_path = match json["brokerConfigPath"].as_str() {
            Some(configured_path) => Some(configured_path.into()),
            None => Some(conf_dir.join("broker.conf")).filter(|default| default.exists()),
        };

        let mode = args.proxy_mode.as_deref().or(json["proxyMode"].as_str());
        let is_local_mode = mode.is_some_and(|mode| mode.eq_ignore_ascii_case("local"));
        ensure!(
            args.script != Some("mqproxy") || is_local_mode,
            "there is no proxy in cluster mode, because brokers serve gRPC themselves: remove this process, start each broker with --enable-proxy, and give clients the port {DEFAULT_GRPC_PORT} of a broker. `mqproxy -pm local` starts such a broker"
        );

        Ok(Self {
            path,
            conf_dir,
            json,
            broker_config_path,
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

    /// Copies the values of [`BROKER_KEYS`] into the broker's configuration.
    pub(crate) fn apply(&self, broker: &mut BrokerConfig) -> Result<(), ConfigError> {
        for key in BROKER_KEYS {
            if let Some(value) = self.get(key) {
                broker.set(ConfigValueOrigin::Flag("-pc"), key, &value)?;
            }
        }
        Ok(())
    }

    /// A warning that lists the keys that have no effect, if there are any.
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

    /// Makes the broker use the TLS certificate that the proxy's file configures. Fails if the
    /// broker already has a different certificate, because all ports must use the same certificate.
    pub(crate) fn apply_certificate(&self, broker: &mut BrokerSettings) -> anyhow::Result<()> {
        // The file configures a certificate only if it explicitly turns off the TLS test mode.
        let has_certificate = self
            .get("tlsTestModeEnable")
            .is_some_and(|value| value.eq_ignore_ascii_case("false"));
        if !has_certificate {
            return Ok(());
        }

        let path_of = |key, default| {
            self.get(key)
                .unwrap_or_else(|| self.conf_dir.join(default).display().to_string())
        };
        let proxy_certificate_path = path_of("tlsCertPath", "tls/rocketmq.crt");
        let (broker_tls, _warnings) = broker.tls_settings()?;
        ensure!(
            broker_tls.test_mode
                || broker_tls.server.certificate == Some(PathBuf::from(&proxy_certificate_path)),
            "{}: tlsCertPath differs from tls.server.certPath, but all ports have one certificate: remove tlsTestModeEnable from this file",
            self.path.display()
        );

        // A broker in TLS test mode has no certificate of its own, so it adopts the proxy's
        // certificate. Any other broker already uses that certificate, as checked above.
        if broker_tls.test_mode {
            broker.tls_options.extend(
                [
                    ("tls.test.mode.enable", "false".to_owned()),
                    ("tls.server.certPath", proxy_certificate_path),
                    (
                        "tls.server.keyPath",
                        path_of("tlsKeyPath", "tls/rocketmq.key"),
                    ),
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

    /// Fails if the proxy's file enables authentication or authorization, but the broker's
    /// configuration does not. These keys have no effect in the proxy's file, so the broker would
    /// silently run unprotected.
    pub(crate) fn check(&self, broker: &BrokerConfig) -> anyhow::Result<()> {
        let path = self.path.display();
        let is_requested = |key| {
            self.get(key)
                .is_some_and(|value| value.eq_ignore_ascii_case("true"))
        };

        let broker_authenticates = broker.acl_enable || broker.authentication_enabled;
        let broker_authorizes = broker.uses_plain_acl() || broker.authorization_enabled;

        // The error message names the key to set in `broker.conf`. For the proxy's `enableACL`,
        // that key is `authorizationEnabled` if the broker uses ACL 2.0, and otherwise `aclEnable`.
        let broker_acl_key = if broker.authentication_enabled {
            "authorizationEnabled"
        } else {
            "aclEnable"
        };

        // Each tuple is: the key in the proxy's file, the equivalent key in `broker.conf`, and
        // whether the broker enforces that protection.
        let protections = [
            ("enableACL", broker_acl_key, broker_authorizes),
            (
                "authenticationEnabled",
                "authenticationEnabled",
                broker_authenticates,
            ),
            (
                "authorizationEnabled",
                "authorizationEnabled",
                broker_authorizes,
            ),
        ];
        for (key, broker_key, is_enforced) in protections {
            ensure!(
                is_enforced || !is_requested(key),
                "{path}: {key} has no effect in this file: set {broker_key}=true in broker.conf"
            );
        }
        Ok(())
    }
}

/// Parses the proxy's configuration file. If `conf/rmq-proxy.json` is missing, it is treated as a
/// file without keys.
fn read_keys(path: &Path) -> anyhow::Result<Value> {
    let context = || format!("cannot read {}", path.display());
    let may_be_missing = path.ends_with("conf/rmq-proxy.json");

    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && may_be_missing => {
            return Ok(Value::Null);
        }
        result => result.with_context(context)?,
    };
    json::parse(&bytes).with_context(context)
}
