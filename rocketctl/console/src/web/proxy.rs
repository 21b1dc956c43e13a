//! Authentication by a reverse proxy. Users sign in at the proxy, for example with OpenID Connect,
//! and the proxy sends the user's name to the console in a header.
//!
//! The console then signs its requests as the broker user of the same name, so that user's
//! permissions apply in the console too. To sign the requests, the console needs the user's
//! password, which it fetches from a broker. Brokers reveal passwords only to a super user.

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

/// How long a cached user is valid. After that, the user is fetched from the brokers again, because
/// the password may have changed or the user may have been deleted.
const USER_TTL: Duration = Duration::from_secs(60);
/// The maximum number of cached users. The cache is cleared when it is full.
const MAX_USERS: usize = 1_000;

/// The settings for an authenticating proxy, which passes on the name of the signed-in user.
#[derive(Clone, Debug)]
pub struct AuthProxySettings {
    /// The header that contains the user's name, such as `X-Forwarded-User`.
    pub user_header: HeaderName,
    /// The addresses from which `user_header` is trusted.
    pub trusted_addresses: Vec<IpNet>,
}

impl AuthProxySettings {
    /// Creates the settings. If `trusted_addresses` is empty, only the loopback addresses are
    /// trusted, which suits a proxy on the same computer or in the same pod.
    pub fn new(user_header: HeaderName, mut trusted_addresses: Vec<IpNet>) -> Self {
        if trusted_addresses.is_empty() {
            let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            trusted_addresses.extend(loopback.map(IpNet::from));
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

/// Parses a network such as `10.0.0.0/8`, or a single address such as `10.0.0.1`.
pub fn network(text: &str) -> Result<IpNet, ParseIpNetworkError> {
    let single_address = || text.parse::<IpAddr>().map(IpNet::from).ok();
    text.parse()
        .ok()
        .or_else(single_address)
        .ok_or(ParseIpNetworkError)
}

/// Returns the user name that the proxy has sent, or `None` if the request did not come from the
/// proxy.
pub(super) fn user(app: &ConsoleAppState, request: &Request) -> Option<String> {
    let proxy = app.settings.auth_proxy.as_ref()?;
    let ConnectInfo(peer) = request.extensions().get::<ConnectInfo<SocketAddr>>()?;
    let ip = peer.ip().to_canonical();
    if !proxy.trusted_addresses.iter().any(|net| net.contains(&ip)) {
        return None;
    }

    // Reject the request if the user header occurs more than once. A client may have forged the
    // header, and some proxies append their own value without removing the forged one.
    let mut values = request.headers().get_all(&proxy.user_header).iter();
    let (Some(value), None) = (values.next(), values.next()) else {
        return None;
    };
    let name = value.to_str().ok()?.trim();
    (!name.is_empty()).then(|| name.to_owned())
}

struct CachedAuthProxyUser {
    credentials: Credentials,
    user_context: ConsoleUserContext,
    verified_at: Instant,
}

/// The users that the proxy has authenticated, by name.
#[derive(Default)]
pub(super) struct AuthProxyUserCache(Mutex<HashMap<String, CachedAuthProxyUser>>);

impl AuthProxyUserCache {
    /// Returns the context in which the console acts for `user`, whom the proxy has authenticated.
    /// The context is cached. If the cache has no fresh entry, the user's password is fetched from
    /// the brokers.
    ///
    /// If the brokers are unavailable, a stale entry is still used. Any other failure, such as a
    /// deleted or disabled user, removes the entry.
    pub(super) async fn user_context(
        &self,
        app: &ConsoleAppState,
        user: &str,
    ) -> Result<ConsoleUserContext, ConsolePageError> {
        // Use the cached context if the user's password was verified recently.
        let cached = self.0.lock().get(user).map(|entry| {
            let is_fresh = entry.verified_at.elapsed() < USER_TTL;
            (entry.user_context.clone(), is_fresh)
        });
        if let Some((user_context, is_fresh)) = &cached
            && *is_fresh
        {
            return Ok(user_context.clone());
        }

        // The entry is missing or stale, so fetch the current password.
        let credentials = match (fetch_password(app, user).await, cached) {
            (Ok(password), _) => credentials(user, &password),
            // The brokers are unavailable, so keep using the stale entry. The pages report the
            // outage themselves.
            (Err(problem), Some((user_context, _)))
                if problem.status() == StatusCode::SERVICE_UNAVAILABLE =>
            {
                return Ok(user_context);
            }
            (Err(problem), _) => {
                self.0.lock().remove(user);
                return Err(problem);
            }
        };

        // Limit the size of the cache. Evicted users are looked up again on their next request.
        let mut users = self.0.lock();
        if users.len() >= MAX_USERS {
            users.clear();
        }

        // If the password is unchanged, reuse the cached context, so that the user keeps the
        // response cache and the CSRF token.
        let unchanged_entry = users.get(user).filter(|e| e.credentials == credentials);
        let user_context = match unchanged_entry {
            Some(entry) => entry.user_context.clone(),
            None => {
                let is_proxy_authenticated = true;
                let shared_response_cache = None;
                ConsoleUserContext::new(
                    app,
                    &credentials,
                    is_proxy_authenticated,
                    shared_response_cache,
                )?
            }
        };

        let entry = CachedAuthProxyUser {
            credentials,
            user_context: user_context.clone(),
            verified_at: Instant::now(),
        };
        users.insert(user.to_owned(), entry);
        Ok(user_context)
    }
}

/// Fetches the password of `user`. Tries each master in turn, because a new broker may not have all
/// users yet.
///
/// Fails with one of these HTTP statuses:
///
/// - 403 if the user is unknown, disabled, or the console's own user.
/// - 503 if no master answers the request.
/// - 500 if a master withholds the password.
async fn fetch_password(app: &ConsoleAppState, user: &str) -> Result<String, ConsolePageError> {
    if app.cluster.admin().client().signs_as(user) {
        let why = format!("{user} is the console's own user, and nobody else may use it.");
        return Err(ConsolePageError::new(StatusCode::FORBIDDEN, why));
    }

    let masters = app
        .cluster
        .reader()
        .masters()
        .await
        .map_err(ConsolePageError::offline)?;

    // Use the answer of the first master that has the user. If no master has the user, return the
    // error in `failure`. That error is "no such user" if any master has said so, and otherwise the
    // error of the first failed request.
    let mut failure = None;
    for (_, address) in &masters {
        match app.cluster.admin().user(address, user).await {
            Ok(Some(user_info)) if user_info.user_status.as_deref() == Some("disable") => {
                let why = format!("The user {user} is disabled in the brokers.");
                return Err(ConsolePageError::new(StatusCode::FORBIDDEN, why));
            }
            Ok(Some(user_info)) => {
                return user_info.password.ok_or_else(|| {
                    let why = "The console may not act for other users: it needs the credentials of a super user.";
                    ConsolePageError::new(StatusCode::INTERNAL_SERVER_ERROR, why)
                });
            }
            Ok(None) => {
                let why = format!(
                    "You have signed in as {user}, but the brokers have no user with this name."
                );
                failure = Some(ConsolePageError::new(StatusCode::FORBIDDEN, why));
            }
            Err(error) => {
                let why = format!("The brokers do not say who {user} is: {error}");
                failure.get_or_insert(ConsolePageError::new(StatusCode::SERVICE_UNAVAILABLE, why));
            }
        }
    }

    let no_broker = || ConsolePageError::new(StatusCode::SERVICE_UNAVAILABLE, "No broker answers.");
    Err(failure.unwrap_or_else(no_broker))
}
