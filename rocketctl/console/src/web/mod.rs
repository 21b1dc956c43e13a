//! The web server. [`request_context`] knows what a browser wants, [`sign_in`] who uses it,
//! [`change`] checks requests that change something, and [`locale`] has languages, numbers and
//! times. The other modules have the pages.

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
use std::net::SocketAddr;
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
use self::request_context::{
    ConsolePageError, ConsoleUrlPrefix, JsonFormatRequestedFlag, Templates,
};
use self::sign_in::ConsoleSessionStore;
use crate::cache::ClusterAdminResponseCache;

/// No server of RocketMQ and none of ours uses this port. 8080 to 8082 belong to its proxy and its
/// dashboard.
pub const DEFAULT_PORT: u16 = 8090;

/// Limit of open connections; a browser opens up to six.
const MAX_CONNECTIONS: usize = 256;
/// Limit of a form, which may contain a message to send.
const MAX_FORM_BYTES: usize = 2 << 20;
/// Limit of the forms that need no session.
const MAX_SIGN_IN_FORM_BYTES: usize = 16 << 10;

/// What the console may do.
#[derive(Clone, Debug, Default)]
pub struct ConsoleSettings {
    /// Whether pages may change the cluster. Otherwise they only show it.
    pub allow_changes: bool,
    /// Whether everybody has to sign in with a user of the brokers. Brokers then decide what a page
    /// shows and does.
    pub requires_sign_in: bool,
    /// With `requires_sign_in`: a proxy that says who has signed in there.
    pub auth_proxy: Option<AuthProxySettings>,
    /// Names under which browsers reach a console that listens on a loopback address, besides
    /// `localhost`.
    pub allowed_hosts: BTreeSet<String>,
    /// The path below which a proxy serves the console, such as `/console`, for proxies that do not
    /// send `X-Forwarded-Prefix`. Empty: the root. See [`is_valid_base_path`].
    pub path_prefix: String,
    /// After this time the brokers are asked again whether they accept the user of a session.
    /// Default: 30 s.
    pub session_check_interval: Option<Duration>,
}

struct ConsoleAppState {
    cluster: Arc<ClusterAdminResponseCache>,
    settings: ConsoleSettings,
    templates: Templates,
    /// For forms of visitors without a session. Only pages of this process know it, so other sites
    /// cannot send forms.
    csrf_token: String,
    /// Whether only this computer reaches the console.
    is_loopback_only: bool,
    sessions: ConsoleSessionStore,
    proxy_users: proxy::AuthProxyUserCache,
}

/// Serves the console until `stop` is done. `admin` says how servers are reached; its time limit is
/// that of each request.
pub async fn serve(
    listener: TcpListener,
    admin: AdminClient,
    settings: ConsoleSettings,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let address = listener.local_addr()?;
    let app = Arc::new(ConsoleAppState {
        cluster: Arc::new(ClusterAdminResponseCache::new(admin)),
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
    // Open connections of browsers do not delay the end.
    tokio::select! {
        never = remoting::http::serve_requests(listener, MAX_CONNECTIONS, respond) => match never {},
        () = stop => Ok(()),
    }
}

fn token() -> io::Result<String> {
    let mut bytes = [0_u8; 16];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

fn router(app: Arc<ConsoleAppState>) -> Router {
    let small = DefaultBodyLimit::max(MAX_SIGN_IN_FORM_BYTES);
    let pages = Router::new()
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
        .layer(map_request_with_state(app.clone(), sign_in::check))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .route(
            "/sign-in",
            get(sign_in::page).post(sign_in::log_in).layer(small),
        )
        .route("/sign-out", post(sign_in::log_out).layer(small))
        .route("/assets/{name}", get(asset))
        .route("/livez", get(async || "ok\n"))
        .with_state(app.clone());
    // The outer router changes paths before the inner one looks at them.
    Router::new()
        .fallback_service(pages)
        .layer(map_request_with_state(app, normalize_request))
        .layer(map_response(add_security_headers))
}

/// Checks the host name, and takes the prefix and `.json` off the path.
async fn normalize_request(
    app: axum::extract::State<Arc<ConsoleAppState>>,
    mut request: Request,
) -> Result<Request, Response> {
    let header = |name: HeaderName| request.headers().get(name)?.to_str().ok();
    if app.is_loopback_only
        && !is_local(
            header(HOST).unwrap_or_default(),
            &app.settings.allowed_hosts,
        )
    {
        // Otherwise any web site could read the pages, through a name of its own for this computer.
        let text = "This host name is not known. Start the console with --host NAME to use it.\n";
        return Err((StatusCode::MISDIRECTED_REQUEST, text).into_response());
    }
    let prefix = header(HeaderName::from_static("x-forwarded-prefix"));
    let prefix = prefix.map(|prefix| prefix.trim_end_matches('/').to_owned());
    let prefix = prefix
        .filter(|prefix| is_valid_base_path(prefix))
        .unwrap_or_else(|| app.settings.path_prefix.clone());
    let path = request.uri().path();
    // Some proxies leave the prefix in the path.
    let rest = path
        .strip_prefix(&prefix)
        .filter(|rest| rest.starts_with('/') || rest.is_empty());
    let path = rest.unwrap_or(path);
    let (path, json) = match path.strip_suffix(".json") {
        Some("/cluster") => ("/", true),
        Some(path) => (path, true),
        None => (path, false),
    };
    let path = if path.is_empty() { "/" } else { path };
    let target = match request.uri().query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let uri: Uri = target
        .parse()
        .map_err(|_| StatusCode::BAD_REQUEST.into_response())?;
    *request.uri_mut() = uri;
    request.extensions_mut().insert(ConsoleUrlPrefix(prefix));
    request
        .extensions_mut()
        .insert(JsonFormatRequestedFlag(json));
    Ok(request)
}

/// Whether the console can be served below this path. It becomes a part of all links, so it must be
/// a plain one.
pub fn is_valid_base_path(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/-_.~".contains(c);
    text.starts_with('/') && !text.contains("//") && text.chars().all(plain)
}

fn is_local(host: &str, known: &BTreeSet<String>) -> bool {
    if host.parse::<SocketAddr>().is_ok()
        || host
            .trim_matches(['[', ']'])
            .parse::<std::net::IpAddr>()
            .is_ok()
    {
        return true;
    }
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    name == "localhost" || name.ends_with(".localhost") || known.contains(name)
}

/// Headers of all responses: nothing but the console's own files is loaded, and no other site shows
/// its pages in a frame.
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

/// Under `cargo run -p rocketctl` in a debug build, the file in the checkout, so that changes of a
/// template or a style show at once.
fn current(_path: &str, embedded: &'static [u8]) -> std::borrow::Cow<'static, [u8]> {
    #[cfg(debug_assertions)]
    if let Ok(rocketctl) = std::env::var("CARGO_MANIFEST_DIR")
        && let Ok(bytes) = std::fs::read(format!("{rocketctl}/console/{_path}"))
    {
        return bytes.into();
    }
    embedded.into()
}

async fn asset(axum::extract::Path(name): axum::extract::Path<String>) -> Response {
    let (kind, bytes): (&str, &'static [u8]) = match name.as_str() {
        "console.css" => ("text/css", include_bytes!("../../assets/console.css")),
        "console.js" => ("text/javascript", include_bytes!("../../assets/console.js")),
        "stop.js" => ("text/javascript", include_bytes!("../../assets/stop.js")),
        "icon.svg" => ("image/svg+xml", include_bytes!("../../assets/icon.svg")),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    let headers = [(CONTENT_TYPE, kind), (CACHE_CONTROL, "no-cache")];
    (headers, current(&format!("assets/{name}"), bytes)).into_response()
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
    fn hosts_and_prefixes() {
        let known = BTreeSet::from(["laptop".to_owned()]);
        for host in [
            "127.0.0.1:8090",
            "localhost:8090",
            "[::1]:8090",
            "[::1]",
            "laptop:1",
        ] {
            assert!(is_local(host, &known), "{host}");
        }
        for host in ["", "evil.example:8090", "localhost.evil.example"] {
            assert!(!is_local(host, &known), "{host}");
        }
        assert!(
            is_valid_base_path("/a/mq-1")
                && !is_valid_base_path("//evil.example")
                && !is_valid_base_path("/\"><script>")
        );
    }
}
