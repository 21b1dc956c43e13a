//! Runs the web console, for the commands `rocketctl console` and `rocketctl up --console`.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use anyhow::{Context, Result, bail};
use clap::Args;
use remoting::{ClientConfig, RemotingClient, listen};
use tokio_util::sync::CancellationToken;

/// The timeout for connecting to a server. It is short to keep pages responsive. If a server does
/// not respond in time, the console shows its state as unknown.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args, Debug)]
pub(crate) struct ConsoleArgs {
    /// Address to listen on. Without --sign-in, anyone who can reach it can read all messages
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = default_address())]
    listen: SocketAddr,
    /// Allow changes to the cluster, such as creating topics and resetting offsets (default:
    /// read-only)
    #[arg(long)]
    allow_changes: bool,
    /// Require signing in as a broker user. That user's permissions determine what can be viewed
    /// and changed
    #[arg(long)]
    sign_in: bool,
    /// Trust an authenticating proxy that sends the user name in this header, such as
    /// X-Forwarded-User. The console acts as the broker user with that name, so it needs the
    /// credentials of a super user
    #[arg(long, value_name = "HEADER", value_parser = str::parse::<console::HeaderName>)]
    user_header: Option<console::HeaderName>,
    /// Address or network of the authenticating proxy, such as 10.0.0.0/8; may be repeated
    /// (default: this computer)
    #[arg(long, value_name = "ADDRESS", requires = "user_header", value_parser = console::network)]
    proxy: Vec<console::IpNet>,
    /// Additional host name that browsers may use when the console listens on a loopback address;
    /// may be repeated
    #[arg(long = "host", value_name = "NAME")]
    hosts: Vec<String>,
    /// Path prefix under which a proxy serves the console, such as /console. Needed only if the
    /// proxy does not send X-Forwarded-Prefix
    #[arg(long, value_name = "PATH", value_parser = parse_path_prefix)]
    path: Option<String>,
}

/// Parses the value of `--path`, and removes trailing slashes.
fn parse_path_prefix(text: &str) -> Result<String> {
    let path = text.trim_end_matches('/');
    if path.is_empty() || console::is_valid_base_path(path) {
        Ok(path.to_owned())
    } else {
        bail!("expected a plain path such as /console")
    }
}

pub(crate) fn default_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, console::DEFAULT_PORT).into()
}

/// A console server that has bound its port but does not serve yet. The port is bound early, so
/// that a port conflict is reported before anything else starts.
pub(crate) struct ConsoleServer {
    listener: listen::UnregisteredTcpListener,
    address: SocketAddr,
    settings: console::ConsoleSettings,
}

impl ConsoleServer {
    pub(crate) fn open(address: SocketAddr, settings: console::ConsoleSettings) -> Result<Self> {
        let (listener, address) = listen::bind(address).with_context(|| {
            format!("the console cannot listen on {address}; choose another port")
        })?;
        Ok(Self {
            listener,
            address,
            settings,
        })
    }

    /// Binds the default port, or any free port if the default is in use.
    pub(crate) fn open_any(settings: console::ConsoleSettings) -> Result<Self> {
        let address = default_address();
        Self::open(address, settings.clone()).or_else(|error| {
            let cause = error
                .downcast_ref::<std::io::Error>()
                .map(std::io::Error::kind);
            if cause != Some(ErrorKind::AddrInUse) {
                return Err(error);
            }
            Self::open((address.ip(), 0).into(), settings)
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}{}/", self.address, self.settings.path_prefix)
    }

    async fn serve(self, name_servers: &str) -> Result<()> {
        let mut config = ClientConfig {
            connect_timeout: CONNECT_TIMEOUT,
            ..crate::client::client_config(name_servers)
        };
        if self.settings.requires_sign_in && self.settings.auth_proxy.is_none() {
            // Requests are signed with the credentials of the signed-in user, never with those of
            // this process.
            config.credentials = None;
        }

        // Reload the certificates when their files change, because the console may run for longer
        // than a certificate is valid.
        let stop = CancellationToken::new();
        let _stop_on_return = stop.clone().drop_guard();
        if let Some(tls) = &config.tls {
            tokio::spawn(Arc::clone(tls).watch(stop));
        }

        let admin =
            AdminClient::new(RemotingClient::new(config), name_servers).with_timeout(TIMEOUT);
        let listener = self.listener.register()?;
        console::serve(listener, admin, self.settings, std::future::pending()).await?;
        Ok(())
    }

    /// Serves on a dedicated thread until the process exits.
    pub(crate) fn spawn(self, name_servers: String) -> Result<()> {
        std::thread::Builder::new()
            .name("console".to_owned())
            .spawn(move || {
                if let Err(error) = crate::client::block_on(self.serve(&name_servers)) {
                    tracing::error!("the console has ended: {error:#}");
                }
            })
            .context("cannot start a thread")?;
        Ok(())
    }
}

/// Runs `rocketctl console`: serves the web console until a stop signal arrives.
pub(crate) fn run(name_servers: &str, args: &ConsoleArgs) -> Result<()> {
    let settings = console::ConsoleSettings {
        allow_changes: args.allow_changes,
        requires_sign_in: args.sign_in || args.user_header.is_some(),
        auth_proxy: args
            .user_header
            .clone()
            .map(|header| console::AuthProxySettings::new(header, args.proxy.clone())),
        allowed_hosts: args.hosts.iter().cloned().collect(),
        path_prefix: args.path.clone().unwrap_or_default(),
        ..console::ConsoleSettings::default()
    };

    let server = ConsoleServer::open(args.listen, settings.clone())?;
    crate::client::block_on(async {
        // Install the signal handlers before printing the URL, because a script may send a signal
        // as soon as it sees that line.
        let stop_requested = crate::signals::stop_signal()?;
        say!("{} shows {name_servers}", server.url());
        if !args.listen.ip().is_loopback() && !settings.requires_sign_in {
            eprintln!(
                "warning: without --sign-in, anyone who can reach this address can read all messages{}",
                if args.allow_changes {
                    " and change the cluster"
                } else {
                    ""
                }
            );
        }

        tokio::select! {
            served = server.serve(name_servers) => served,
            _ = stop_requested => Ok(()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_console_takes_another_port() {
        let open = || ConsoleServer::open_any(console::ConsoleSettings::default()).unwrap();
        let first = open();
        let second = open();
        assert_ne!(first.address(), second.address());
        let taken = ConsoleServer::open(second.address(), console::ConsoleSettings::default());
        assert!(taken.is_err());
    }
}
