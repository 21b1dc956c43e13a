//! Users who have signed in at a proxy, for example with OpenID Connect. The proxy sends their name
//! in a header.
//!
//! The console then acts as the user of the brokers with the same name, so their permissions count
//! here, too. For this it asks a broker for the user's password, which only a super user gets.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
pub use axum::http::header::HeaderName;
pub use ipnet::IpNet;
use parking_lot::Mutex;
use remoting::Credentials;

use super::ConsoleAppState;
use super::request_context::{ConsolePageError, ConsoleUserContext, credentials};

/// After this time the brokers are asked again, because the user may have another password, or be
/// gone.
const USER_TTL: Duration = Duration::from_secs(60);
/// When there are more users, all are forgotten.
const MAX_USERS: usize = 1_000;

/// A proxy that says who has signed in.
#[derive(Clone, Debug)]
pub struct AuthProxySettings {
    /// The header with the name, such as `X-Forwarded-User`.
    pub user_header: HeaderName,
    /// The addresses from which this header counts.
    pub trusted_addresses: Vec<IpNet>,
}

impl AuthProxySettings {
    /// Without addresses, the proxy runs on this computer or in this pod.
    pub fn new(user_header: HeaderName, mut trusted_addresses: Vec<IpNet>) -> Self {
        if trusted_addresses.is_empty() {
            let here: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            trusted_addresses.extend(here.map(IpNet::from));
        }
        Self {
            user_header,
            trusted_addresses,
        }
    }
}

/// The text is neither an IP address nor a network in CIDR notation.
#[derive(Debug, thiserror::Error)]
#[error("an address such as 10.0.0.1 or 10.0.0.0/8 is expected")]
pub struct ParseIpNetworkError;

/// Reads `10.0.0.0/8` or `10.0.0.1`.
pub fn network(text: &str) -> Result<IpNet, ParseIpNetworkError> {
    let one = || text.parse::<IpAddr>().map(IpNet::from).ok();
    text.parse().ok().or_else(one).ok_or(ParseIpNetworkError)
}

/// The user whom the proxy names, if the request came from it.
pub(super) fn user(app: &ConsoleAppState, request: &Request) -> Option<String> {
    let proxy = app.settings.auth_proxy.as_ref()?;
    let ConnectInfo(peer) = request.extensions().get::<ConnectInfo<SocketAddr>>()?;
    let ip = peer.ip().to_canonical();
    if !proxy.trusted_addresses.iter().any(|net| net.contains(&ip)) {
        return None;
    }
    // A client may have sent the header, too. A proxy that only adds its own would let it through.
    let mut names = request.headers().get_all(&proxy.user_header).iter();
    let (Some(name), None) = (names.next(), names.next()) else {
        return None;
    };
    let name = name.to_str().ok()?.trim();
    (!name.is_empty()).then(|| name.to_owned())
}

struct CachedAuthProxyUser {
    credentials: Credentials,
    user_context: ConsoleUserContext,
    verified_at: Instant,
}

/// The users whom the proxy has named, by name.
#[derive(Default)]
pub(super) struct AuthProxyUserCache(Mutex<HashMap<String, CachedAuthProxyUser>>);

impl AuthProxyUserCache {
    pub(super) async fn viewer(
        &self,
        app: &ConsoleAppState,
        user: &str,
    ) -> Result<ConsoleUserContext, ConsolePageError> {
        let known = self.0.lock().get(user).map(|entry| {
            let is_fresh = entry.verified_at.elapsed() < USER_TTL;
            (entry.user_context.clone(), is_fresh)
        });
        if let Some((viewer, true)) = known {
            return Ok(viewer);
        }
        let credentials = match (password(app, user).await, known) {
            (Ok(password), _) => credentials(user, &password),
            // The pages themselves show that no broker answers.
            (Err(problem), Some((viewer, _)))
                if problem.status() == StatusCode::SERVICE_UNAVAILABLE =>
            {
                return Ok(viewer);
            }
            (Err(problem), _) => {
                self.0.lock().remove(user);
                return Err(problem);
            }
        };
        let mut all = self.0.lock();
        if all.len() >= MAX_USERS {
            all.clear();
        }
        let same = all.get(user).filter(|e| e.credentials == credentials);
        let viewer = match same {
            Some(entry) => entry.user_context.clone(),
            None => ConsoleUserContext::new(app, &credentials, true, None)?,
        };
        let entry = CachedAuthProxyUser {
            credentials,
            user_context: viewer.clone(),
            verified_at: Instant::now(),
        };
        all.insert(user.to_owned(), entry);
        Ok(viewer)
    }
}

/// Asks one master after the other, because a new broker may not have all users yet.
async fn password(app: &ConsoleAppState, user: &str) -> Result<String, ConsolePageError> {
    if app.cluster.admin().client().signs_as(user) {
        let why = format!("{user} is the console's own user, and nobody else may use it.");
        return Err(ConsolePageError::new(StatusCode::FORBIDDEN, why));
    }
    let masters = app.cluster.reader().masters().await;
    let masters = masters.map_err(ConsolePageError::offline)?;
    let mut last = None;
    for (_, address) in &masters {
        match app.cluster.admin().user(address, user).await {
            Ok(Some(found)) if found.user_status.as_deref() == Some("disable") => {
                let why = format!("The user {user} is disabled in the brokers.");
                return Err(ConsolePageError::new(StatusCode::FORBIDDEN, why));
            }
            Ok(Some(found)) => {
                return found.password.ok_or_else(|| {
                    let why = "The console may not act for other users: it needs the credentials of a super user.";
                    ConsolePageError::new(StatusCode::INTERNAL_SERVER_ERROR, why)
                });
            }
            Ok(None) => {
                let why = format!(
                    "You have signed in as {user}, but the brokers have no user with this name."
                );
                last = Some(ConsolePageError::new(StatusCode::FORBIDDEN, why));
            }
            Err(error) => {
                let why = format!("The brokers do not say who {user} is: {error}");
                last.get_or_insert(ConsolePageError::new(StatusCode::SERVICE_UNAVAILABLE, why));
            }
        }
    }
    let nobody = || ConsolePageError::new(StatusCode::SERVICE_UNAVAILABLE, "No broker answers.");
    Err(last.unwrap_or_else(nobody))
}
