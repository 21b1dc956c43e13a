//! The options that all commands have.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use config::system_properties::JvmSystemProperties;
use remoting::{ClientConfig, TlsContext, tls};

use crate::client::CliCredentialSources;
use crate::state::{LocalClustersRootDir, local_name_servers};

#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// Name servers, host:port separated by ';' (default: those of the running local cluster)
    #[arg(
        short = 'n',
        long = "namesrv",
        global = true,
        env = "NAMESRV_ADDR",
        value_name = "ADDRESSES"
    )]
    pub(crate) namesrv: Option<String>,
    /// The name servers were given with -n.
    #[arg(skip)]
    pub(crate) is_remote: bool,
    /// Directory of the local clusters (default: $XDG_DATA_HOME/rocketcluster or
    /// ~/.local/share/rocketcluster)
    #[arg(long, global = true, env = "ROCKETCTL_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The local cluster to use, if several are running
    #[arg(long = "local", global = true, value_name = "[NAMESPACE/]NAME")]
    pub(crate) local: Option<String>,
    /// Use TLS, like -Dtls.enable=true for upstream's tools
    #[arg(long, global = true, env = "ROCKETCTL_TLS")]
    tls: bool,
    /// File with the settings of TLS (tls.client.certPath and others; default:
    /// /etc/rocketmq/tls.properties if it exists)
    #[arg(
        long,
        global = true,
        env = "ROCKETMQ_TLS_CONFIG_FILE",
        value_name = "FILE"
    )]
    tls_config: Option<PathBuf>,
    /// Directory with ca.crt, and perhaps tls.crt and tls.key, as in a Secret of Kubernetes: use
    /// TLS, and check the servers
    #[arg(long, global = true, env = "ROCKETCTL_TLS_DIR", value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// File with a second CA to trust, while the servers move from one to the other
    #[arg(
        long,
        global = true,
        env = "ROCKETCTL_TLS_EXTRA_CA",
        value_name = "FILE",
        hide = true
    )]
    tls_extra_ca: Option<PathBuf>,
    /// File with accessKey and secretKey, to sign requests (default: $ROCKETMQ_HOME/conf/tools.yml
    /// if it exists)
    #[arg(
        long,
        global = true,
        env = "ROCKETCTL_CREDENTIALS",
        value_name = "FILE"
    )]
    credentials: Option<PathBuf>,
}

impl GlobalArgs {
    /// The cluster that a command for local clusters gets: its own argument, or else --local.
    pub(crate) fn local_cluster(&self, own: Option<String>) -> Option<String> {
        own.or_else(|| self.local.clone())
    }

    /// Whether `NAMESRV_ADDR` names a cluster that does not run on this computer.
    pub(crate) fn has_remote_variable(&self) -> bool {
        let is_remote = |servers: &String| crate::client::local_cluster_of(servers).is_none();
        self.namesrv.as_ref().is_some_and(is_remote)
    }

    /// As whom this call connects to servers. Those of local clusters need no options.
    pub(crate) fn identity(&self) -> anyhow::Result<CliCredentialSources> {
        Ok(CliCredentialSources {
            user_supplied_config: self.client()?,
            // Without a home directory there are no local clusters.
            local_clusters: self.data_root().ok(),
            prefers_local_credentials: false,
        })
    }

    /// What the options say: over TLS or not, and as which user.
    fn client(&self) -> anyhow::Result<ClientConfig> {
        // Upstream's `mqadmin` gets its settings for TLS from JAVA_OPT and JAVA_OPT_EXT. The JVM's
        // own variables in a user's shell are meant for other programs.
        let (properties, _) = JvmSystemProperties::from_environment(|name| {
            std::env::var(name)
                .ok()
                .filter(|_| name.starts_with("JAVA_OPT"))
        })?;
        let mut options = properties.tls();
        let mut set = |key: &str, value: &str| options.push((key.to_owned(), value.to_owned()));
        if self.tls || self.tls_dir.is_some() {
            set("tls.enable", "true");
        }
        if let Some(directory) = &self.tls_dir {
            let file = |name: &str| directory.join(name).display().to_string();
            set("tls.client.authServer", "true");
            set("tls.client.trustCertPath", &file("ca.crt"));
            if directory.join("tls.key").exists() {
                set("tls.client.certPath", &file("tls.crt"));
                set("tls.client.keyPath", &file("tls.key"));
            }
        }
        if let Some(file) = &self.tls_extra_ca {
            set("tls.extraTrustCertPath", &file.display().to_string());
        }
        let (settings, warnings) = tls::TlsSettings::read(self.tls_config.as_deref(), &options)?;
        // A file of a server may enforce TLS there. This says nothing about this call.
        let tls = if settings.connects_with_tls {
            Some(TlsContext::for_client(settings)?)
        } else {
            None
        };
        if tls.is_some() {
            for warning in warnings {
                eprintln!("warning: {warning}");
            }
        }
        Ok(ClientConfig {
            tls,
            credentials: crate::credentials::read(self.credentials.as_deref())?,
            ..ClientConfig::default()
        })
    }

    pub(crate) fn data_root(&self) -> anyhow::Result<LocalClustersRootDir> {
        LocalClustersRootDir::new(self.data_dir.clone())
    }

    pub(crate) fn name_servers(&self) -> anyhow::Result<String> {
        match self.namesrv.clone().or_else(container::health::name_server) {
            Some(known) => Ok(known),
            None => local_name_servers(&self.data_root()?, self.local.as_deref())
                .context("no name server was given with -n"),
        }
    }
}
