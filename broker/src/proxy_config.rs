//! The keys of `rmq-proxy.json`, the file of upstream's proxy, that must not be ignored: the path
//! of `broker.conf`, which names the store, and those that ask for protection.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use config::broker::BrokerConfig;
use config::jvm_args::LauncherArgs;
use config::system_properties::PROXY_CONFIG;
use protocol::json;
use serde_json::Value;

/// Upstream's `ProxyConfig` and `AuthConfig`. Empty if the command line does not ask for a proxy.
#[derive(Default)]
pub(crate) struct ProxyConfig {
    path: PathBuf,
    keys: Value,
    /// The `broker.conf` that upstream reads if no option names one.
    pub(crate) broker_config: Option<PathBuf>,
}

impl ProxyConfig {
    /// Finds the file as upstream's `ConfigurationManager` does. Only `conf/rmq-proxy.json` may be
    /// missing, because command lines often name the one in upstream's image.
    pub(crate) fn load(line: &LauncherArgs) -> anyhow::Result<Self> {
        if !line.has_proxy {
            return Ok(Self::default());
        }
        let home = ["RMQ_PROXY_HOME", "ROCKETMQ_HOME"]
            .iter()
            .find_map(|name| line.properties.variable(name));
        let conf = PathBuf::from(home.unwrap_or_default()).join("conf");
        let path = line
            .proxy_config
            .clone()
            .or_else(|| line.properties.get(PROXY_CONFIG).map(PathBuf::from))
            .unwrap_or_else(|| conf.join("rmq-proxy.json"));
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
            None => Some(conf.join("broker.conf")).filter(|default| default.exists()),
        };
        Ok(Self {
            path,
            keys,
            broker_config,
        })
    }

    /// Fails if the file asks for protection that the broker would not give.
    pub(crate) fn check(&self, broker: &BrokerConfig) -> anyhow::Result<()> {
        let path = self.path.display();
        let is = |key: &str, value: &str| self.keys[key].to_string().trim_matches('"') == value;
        let authenticates = broker.acl_enable || broker.authentication_enabled;
        let authorizes = broker.acl_enable || broker.authorization_enabled;
        for (key, broker_key, is_given) in [
            ("enableACL", "aclEnable", authorizes),
            (
                "authenticationEnabled",
                "authenticationEnabled",
                authenticates,
            ),
            ("authorizationEnabled", "authorizationEnabled", authorizes),
        ] {
            ensure!(
                is_given || !is(key, "true"),
                "{path}: {key} has no effect in this file: set {broker_key}=true in broker.conf"
            );
        }
        ensure!(
            broker.grpc_server_port == 0 || !is("tlsTestModeEnable", "false"),
            "{path}: the certificate of this file is not used: set tls.server.certPath and tls.server.keyPath, and remove tlsTestModeEnable"
        );
        Ok(())
    }
}
