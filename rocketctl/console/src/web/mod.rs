//! The console's web server.
//!
//! [`request_context`] extracts what a request asks for. [`sign_in`] and [`proxy`] authenticate the
//! user. [`mutation`] checks requests that change the cluster. [`locale`] translates texts, and
//! formats numbers and times. The other modules serve the pages.

mod access;
mod dead_letters;
mod groups;
mod lite;
mod locale;
mod messages;
mod mutation;
mod overview;
mod proxy;
mod request_context;
mod servers;
mod sign_in;
mod topics;

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use admin::{AdminClient, is_valid_name};
use axum::Router;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Request};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use axum::http::{StatusCode, Uri};
use axum::middleware::{map_request_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use remoting::listen::TcpListener;
use tower_service::Service as _;

pub use self::proxy::{AuthProxySettings, HeaderName, IpNet, ParseIpNetworkError, network};
use self::request_context::{ConsolePageError, ConsoleUrlPrefix, JsonRequested, Templates};
use self::sign_in::ConsoleSessionStore;
use crate::cache::ClusterCache;

/// The console's default port. No server of Apache RocketMQ or RocketCluster uses this port. The
/// ports 8080 to 8082 were avoided, because RocketMQ's proxy and dashboard use them.
pub const DEFAULT_PORT: u16 = 8090;

/// The maximum number of open connections. One browser opens up to six.
const MAX_CONNECTIONS: usize = 256;
/// The maximum size of a submitted form. A form may contain a message that the user wants to send.
const MAX_FORM_BYTES: usize = 2 << 20;
/// The maximum size of the sign-in and sign-out forms, which are accepted without a session.
const MAX_SIGN_IN_FORM_BYTES: usize = 16 << 10;

/// The configuration of the console.
#[derive(Clone, Debug, Default)]
pub struct ConsoleSettings {
    /// Whether pages may change the cluster. If not, the console is read-only.
    pub allow_changes: bool,
    /// Whether visitors must sign in with the credentials of a RocketMQ user. That user's
    /// permissions on the brokers then determine what a page shows and may change.
    pub requires_sign_in: bool,
    /// An authenticating proxy that passes on the name of the signed-in user. It is ignored unless
    /// `requires_sign_in` is set.
    pub auth_proxy: Option<AuthProxySettings>,
    /// The host names that browsers may use to reach the console, in addition to `localhost`. This
    /// setting applies only if the console listens on a loopback address.
    pub allowed_hosts: BTreeSet<String>,
    /// The path under which a proxy serves the console, such as `/console`, or empty for the root.
    /// This setting applies only if the proxy does not send `X-Forwarded-Prefix`. See
    /// [`is_valid_base_path`].
    pub path_prefix: String,
    /// How often the credentials of a session are checked again with the brokers. The default is 30
    /// seconds.
    pub session_check_interval: Option<Duration>,
}

struct ConsoleAppState {
    cluster: Arc<ClusterCache>,
    settings: ConsoleSettings,
    templates: Templates,
    /// The CSRF token for visitors without a session. The token appears only in pages that this
    /// process serves, so other sites cannot learn it and cannot forge a form submission.
    csrf_token: String,
    /// Whether the console listens on a loopback address, so that only this computer can reach it.
    is_loopback_only: bool,
    sessions: ConsoleSessionStore,
    proxy_users: proxy::AuthProxyUserCache,
}

/// Serves the console until `stop` completes.
///
/// `admin` is the client for the cluster's servers. The client's timeout applies to each request to
/// those servers.
pub async fn serve(
    listener: TcpListener,
    admin: AdminClient,
    settings: ConsoleSettings,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let address = listener.local_addr()?;
    let app = Arc::new(ConsoleAppState {
        cluster: Arc::new(ClusterCache::new(admin)),
        settings,
        templates: Templates::new(),
        csrf_token: token()?,
        is_loopback_only: address.ip().is_loopback(),
        sessions: ConsoleSessionStore::default(),
        proxy_users: proxy::AuthProxyUserCache::default(),
    });

    let router = router(app);
    let respond = move |mut request: Request<_>, peer| {
        request.extensions_mut().insert(ConnectInfo(peer));
        router.clone().call(request)
    };

    // Shutdown does not wait for the open connections of browsers.
    tokio::select! {
        never = remoting::http::serve_requests(listener, MAX_CONNECTIONS, respond) => match never {},
        () = stop => Ok(()),
    }
}

/// Returns 128 random bits in hexadecimal.
fn token() -> io::Result<String> {
    let mut bytes = [0_u8; 16];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

fn router(app: Arc<ConsoleAppState>) -> Router {
    // A layer applies only to the routes that were added before it. The pages therefore pass
    // through `sign_in::require_user`, while the routes added afterwards need no session.
    let sign_in_limit = DefaultBodyLimit::max(MAX_SIGN_IN_FORM_BYTES);
    let routes = page_routes()
        .layer(map_request_with_state(app.clone(), sign_in::require_user))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .route(
            "/sign-in",
            get(sign_in::page)
                .post(sign_in::log_in)
                .layer(sign_in_limit),
        )
        .route("/sign-out", post(sign_in::log_out).layer(sign_in_limit))
        .route("/assets/{name}", get(asset))
        .route("/livez", get(async || "ok\n"))
        .with_state(app.clone());

    // An outer router is needed to rewrite the path before the routes are matched.
    Router::new()
        .fallback_service(routes)
        .layer(map_request_with_state(app, normalize_request))
        .layer(map_response(add_security_headers))
}

/// Returns the routes of the pages that show or change the cluster.
fn page_routes() -> Router<Arc<ConsoleAppState>> {
    Router::new()
        .route("/", get(overview::cluster))
        .route("/name-servers", get(servers::name_servers))
        .route("/brokers/{address}", get(servers::broker))
        .route("/users", get(access::users))
        .route("/quotas", get(access::quotas))
        .route("/clients", get(overview::clients))
        .route("/waiting", get(overview::waiting))
        .route("/topics", get(topics::list).post(topics::create))
        .route("/topics/{topic}", get(topics::detail))
        .route(
            "/topics/{topic}/delete",
            get(topics::preview_delete).post(topics::delete),
        )
        .route("/topics/{topic}/settings", post(topics::change))
        .route("/topics/{topic}/send", post(topics::send))
        .route("/groups", get(groups::list))
        .route("/groups/{group}", get(groups::detail))
        .route(
            "/groups/{group}/reset",
            get(groups::preview_reset).post(groups::reset),
        )
        .route(
            "/messages",
            get(messages::search).post(messages::save_search),
        )
        .route(
            "/messages/{topic}/{broker}/{queue}/{offset}",
            get(messages::detail),
        )
        .route(
            "/messages/{topic}/{broker}/{queue}/{offset}/body",
            get(messages::content),
        )
        .route("/letters", get(dead_letters::list))
        .route(
            "/letters/{group}",
            get(dead_letters::detail).post(dead_letters::resend),
        )
        .fallback(request_context::not_found_page)
}

/// Middleware that checks the request's host name, and normalizes the request's path.
///
/// Two things are stripped from the path: the `.json` suffix, and the prefix under which a reverse
/// proxy serves the console. The request extensions [`ConsoleUrlPrefix`] and [`JsonRequested`]
/// record what was stripped.
async fn normalize_request(
    app: axum::extract::State<Arc<ConsoleAppState>>,
    mut request: Request,
) -> Result<Request, Response> {
    let header = |name: HeaderName| request.headers().get(name)?.to_str().ok();

    // Reject unknown host names to prevent DNS rebinding. In that attack, a web site points its own
    // host name at this computer, so that its scripts can read the console's pages.
    let host = header(HOST).unwrap_or_default();
    if app.is_loopback_only && !is_allowed_host(host, &app.settings.allowed_hosts) {
        let text = "This host name is not known. Start the console with --host NAME to use it.\n";
        return Err((StatusCode::MISDIRECTED_REQUEST, text).into_response());
    }

    // A valid prefix in the proxy's header overrides the configured prefix.
    let prefix = header(HeaderName::from_static("x-forwarded-prefix"))
        .map(|prefix| prefix.trim_end_matches('/').to_owned())
        .filter(|prefix| is_valid_base_path(prefix))
        .unwrap_or_else(|| app.settings.path_prefix.clone());
    let (path, wants_json) = normalize_path(request.uri().path(), &prefix);

    let path_and_query = match request.uri().query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let uri: Uri = path_and_query
        .parse()
        .map_err(|_| StatusCode::BAD_REQUEST.into_response())?;

    *request.uri_mut() = uri;
    request.extensions_mut().insert(ConsoleUrlPrefix(prefix));
    request.extensions_mut().insert(JsonRequested(wants_json));
    Ok(request)
}

/// Strips `prefix` and the `.json` suffix from a path. Also returns whether the suffix was present.
fn normalize_path<'a>(full_path: &'a str, prefix: &str) -> (&'a str, bool) {
    // Some proxies leave the prefix in the path.
    let local_path = full_path
        .strip_prefix(prefix)
        .filter(|rest| rest.starts_with('/') || rest.is_empty())
        .unwrap_or(full_path);

    // The JSON form of a page is at the page's path plus `.json`. The page at `/` has no name, so
    // its JSON form is at `/cluster.json`.
    let (path, wants_json) = match local_path.strip_suffix(".json") {
        Some("/cluster") => ("/", true),
        Some(stem) => (stem, true),
        None => (local_path, false),
    };
    (if path.is_empty() { "/" } else { path }, wants_json)
}

/// Returns whether the console can be served under this path. The path becomes part of every link,
/// so it may contain only characters that need no escaping.
pub fn is_valid_base_path(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.~".contains(c);
    text.starts_with('/') && !text.contains("//") && text.chars().all(is_plain)
}

/// Returns whether a `Host` header names an IP address, `localhost`, or one of `allowed_hosts`.
fn is_allowed_host(host: &str, allowed_hosts: &BTreeSet<String>) -> bool {
    let is_ip_with_port = host.parse::<SocketAddr>().is_ok();
    let is_bare_ip = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    if is_ip_with_port || is_bare_ip {
        return true;
    }

    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    name == "localhost" || name.ends_with(".localhost") || allowed_hosts.contains(name)
}

/// Adds the security headers to a response. They let a page load only the console's own files, and
/// forbid other sites to embed the page in a frame.
async fn add_security_headers(mut response: Response) -> Response {
    const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

    let headers = response.headers_mut();
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_FRAME_OPTIONS, "DENY"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }

    headers
        .entry(CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Returns the content of a template or an asset. Normally, this is the argument `embedded`, which
/// was compiled into the program.
///
/// Under `cargo run -p rocketctl` in a debug build, the file is read from the checkout instead, so
/// that edits show without a rebuild.
fn file_content(_path: &str, embedded: &'static [u8]) -> std::borrow::Cow<'static, [u8]> {
    #[cfg(debug_assertions)]
    if let Ok(rocketctl) = std::env::var("CARGO_MANIFEST_DIR")
        && let Ok(bytes) = std::fs::read(format!("{rocketctl}/console/{_path}"))
    {
        return bytes.into();
    }
    embedded.into()
}

async fn asset(axum::extract::Path(name): axum::extract::Path<String>) -> Response {
    let (content_type, bytes): (&str, &'static [u8]) = match name.as_str() {
        "console.css" => ("text/css", include_bytes!("../../assets/console.css")),
        "console.js" => ("text/javascript", include_bytes!("../../assets/console.js")),
        "stop.js" => ("text/javascript", include_bytes!("../../assets/stop.js")),
        "icon.svg" => ("image/svg+xml", include_bytes!("../../assets/icon.svg")),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };

    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-cache")];
    (headers, file_content(&format!("assets/{name}"), bytes)).into_response()
}

fn check_name(name: &str) -> Result<(), ConsolePageError> {
    if is_valid_name(name) {
        return Ok(());
    }
    Err(ConsolePageError::bad_request(
        "A name has 1 to 127 letters, digits, '-', '_', '%' or '|'.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_and_path_prefixes_are_validated() {
        let known = BTreeSet::from(["laptop".to_owned()]);
        for host in [
            "127.0.0.1:8090",
            "localhost:8090",
            "[::1]:8090",
            "[::1]",
            "laptop:1",
        ] {
            assert!(is_allowed_host(host, &known), "{host}");
        }
        for host in ["", "evil.example:8090", "localhost.evil.example"] {
            assert!(!is_allowed_host(host, &known), "{host}");
        }
        assert!(
            is_valid_base_path("/a/mq-1")
                && !is_valid_base_path("//evil.example")
                && !is_valid_base_path("/\"><script>")
        );
    }
}
