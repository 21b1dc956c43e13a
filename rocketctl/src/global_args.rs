//! The options that all commands have.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use clap::Args;
use config::system_properties::JvmSystemProperties;
use remoting::{ClientConfig, TlsContext, tls};

use crate::client::CliCredentialSources;
use crate::state::{LocalClustersRootDir, local_name_servers};

#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// Name server addresses, as host:port separated by ';' (default: the running local cluster)
    #[arg(
        short = 'n',
        long = "namesrv",
        global = true,
        env = "NAMESRV_ADDR",
        value_name = "ADDRESSES"
    )]
    pub(crate) namesrv: Option<String>,
    /// Whether the name servers were given with `-n`, rather than by `NAMESRV_ADDR`.
    #[arg(skip)]
    pub(crate) is_remote: bool,
    /// Directory that holds the local clusters (default: $XDG_DATA_HOME/rocketcluster or
    /// ~/.local/share/rocketcluster)
    #[arg(long, global = true, env = "ROCKETCTL_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The local cluster to use, if several are running
    #[arg(long = "local", global = true, value_name = "[NAMESPACE/]NAME")]
    pub(crate) local: Option<String>,
    /// Connect with TLS, like -Dtls.enable=true in Apache RocketMQ's tools
    #[arg(long, global = true, env = "ROCKETCTL_TLS")]
    tls: bool,
    /// TLS properties file with keys such as tls.client.certPath (default:
    /// /etc/rocketmq/tls.properties if it exists)
    #[arg(
        long,
        global = true,
        env = "ROCKETMQ_TLS_CONFIG_FILE",
        value_name = "FILE"
    )]
    tls_config: Option<PathBuf>,
    /// Connect with TLS and verify the servers, using ca.crt and, if present, tls.crt and tls.key
    /// from this directory (the layout of a Kubernetes Secret)
    #[arg(long, global = true, env = "ROCKETCTL_TLS_DIR", value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// File with a second CA certificate to trust during a CA rotation
    #[arg(
        long,
        global = true,
        env = "ROCKETCTL_TLS_EXTRA_CA",
        value_name = "FILE",
        hide = true
    )]
    tls_extra_ca: Option<PathBuf>,
    /// File with the accessKey and secretKey for signing requests (default:
    /// $ROCKETMQ_HOME/conf/tools.yml if it exists)
    #[arg(
        long,
        global = true,
        env = "ROCKETCTL_CREDENTIALS",
        value_name = "FILE"
    )]
    credentials: Option<PathBuf>,
}

impl GlobalArgs {
    /// Returns the name of the local cluster that a command acts on. The command's own `argument`
    /// takes precedence over `--local`.
    pub(crate) fn local_cluster(&self, argument: Option<String>) -> Option<String> {
        argument.or_else(|| self.local.clone())
    }

    /// Whether the name server addresses, from `-n` or `NAMESRV_ADDR`, belong to a cluster that
    /// does not run on this computer.
    pub(crate) fn has_remote_name_servers(&self) -> bool {
        let is_remote = |servers: &String| crate::client::local_cluster_of(servers).is_none();
        self.namesrv.as_ref().is_some_and(is_remote)
    }

    /// Returns the sources of the credentials with which this process connects to servers. No
    /// command-line options are needed for a local cluster, because its credentials are in the data
    /// directory.
    pub(crate) fn credential_sources(&self) -> anyhow::Result<CliCredentialSources> {
        Ok(CliCredentialSources {
            user_supplied_config: self.client_config()?,
            // Without a home directory there are no local clusters.
            local_clusters: self.data_root().ok(),
            prefers_local_credentials: false,
        })
    }

    /// The TLS settings and credentials that the options select.
    fn client_config(&self) -> anyhow::Result<ClientConfig> {
        Ok(ClientConfig {
            tls: self.tls_context()?,
            credentials: crate::credentials::read(self.credentials.as_deref())?,
            ..ClientConfig::default()
        })
    }

    /// Returns the TLS system properties as key-value pairs: first the properties from the
    /// environment, then the properties that the `--tls*` options imply.
    fn tls_options(&self) -> anyhow::Result<Vec<(String, String)>> {
        // Read only JAVA_OPT and JAVA_OPT_EXT, from which Apache's `mqadmin` gets its TLS settings.
        // The JVM's own variables, such as JAVA_TOOL_OPTIONS, are ignored, because in a user's
        // shell they are meant for other programs.
        let (system_properties, _warnings) = JvmSystemProperties::from_environment(|name| {
            if name.starts_with("JAVA_OPT") {
                std::env::var(name).ok()
            } else {
                None
            }
        })?;
        let mut properties = system_properties.tls();

        let mut set = |key: &str, value: &str| properties.push((key.to_owned(), value.to_owned()));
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

        Ok(properties)
    }

    /// The TLS context for connections to servers, or `None` if TLS is off.
    fn tls_context(&self) -> anyhow::Result<Option<Arc<TlsContext>>> {
        let options = self.tls_options()?;
        let (settings, warnings) = tls::TlsSettings::read(self.tls_config.as_deref(), &options)?;

        // This client may share its settings file with a server, and the file may require TLS for
        // that server. Such a requirement does not turn on TLS for the client. Only
        // `connects_with_tls` does.
        if !settings.connects_with_tls {
            return Ok(None);
        }

        let context = TlsContext::for_client(settings)?;
        for warning in warnings {
            eprintln!("warning: {warning}");
        }
        Ok(Some(context))
    }

    pub(crate) fn data_root(&self) -> anyhow::Result<LocalClustersRootDir> {
        LocalClustersRootDir::new(self.data_dir.clone())
    }

    /// Returns the name server addresses from the first of these sources that has any: `-n` or
    /// `NAMESRV_ADDR`, the name server in this container, and the running local cluster.
    pub(crate) fn name_servers(&self) -> anyhow::Result<String> {
        match self.namesrv.clone().or_else(container::health::name_server) {
            Some(addresses) => Ok(addresses),
            None => local_name_servers(&self.data_root()?, self.local.as_deref())
                .context("no name server was given with -n"),
        }
    }
}
