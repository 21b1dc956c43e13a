//! Signing in, and sessions.
//!
//! The console's users are the users of the brokers. Each user has separate connections, whose
//! requests are signed with that user's secret, so the brokers decide what a page may show and
//! change.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin::CredentialCheckOutcome;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::header::{AUTHORIZATION, HeaderName, HeaderValue, SET_COOKIE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use remoting::Credentials;
use serde::Serialize;
use tokio::sync::Semaphore;

use super::request_context::{
    ConsolePageError, ConsoleRequestContext, ConsoleUrlPrefix, ConsoleUserContext, JsonRequested,
    cookie, credentials, redirect, secret,
};
use super::{ConsoleAppState, mutation, proxy};

/// A session expires when it has not been used for this long.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(8 * 3600);
/// The maximum number of sessions. When a session is started at this limit, one session of the user
/// with the most sessions is ended.
const MAX_SESSIONS: usize = 1_000;
/// The maximum number of sessions of one user. When a user at this limit starts another session,
/// the user's least recently used session is ended.
const MAX_SESSIONS_PER_USER: usize = 50;
/// The default of [`super::ConsoleSettings::session_check_interval`].
const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of concurrent sign-in attempts. Together with [`FAILED_LOGIN_DELAY`], this
/// limits how fast passwords can be guessed.
const MAX_CONCURRENT_SIGN_INS: usize = 64;
/// How long a sign-in attempt waits for one of the [`MAX_CONCURRENT_SIGN_INS`] permits.
const ATTEMPT_QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the response to a wrong password is delayed.
const FAILED_LOGIN_DELAY: Duration = Duration::from_secs(1);
const COOKIE: &str = "session";

#[derive(Clone)]
struct ConsoleSession {
    credentials: Credentials,
    user_context: ConsoleUserContext,
    last_used_at: Instant,
    /// When the credentials were last checked with the brokers.
    verified_at: Instant,
}

pub(super) struct ConsoleSessionStore {
    /// The sessions, by the secret key in their cookie.
    by_cookie: Mutex<HashMap<String, ConsoleSession>>,
    sign_in_permits: Semaphore,
}

impl Default for ConsoleSessionStore {
    fn default() -> Self {
        Self {
            by_cookie: Mutex::default(),
            sign_in_permits: Semaphore::new(MAX_CONCURRENT_SIGN_INS),
        }
    }
}

impl ConsoleSessionStore {
    /// Returns the session for which `is_match` returns true, and marks that session as used.
    /// `is_match` is called with the key and the value of each session. This function also removes
    /// all expired sessions.
    fn find(&self, is_match: impl Fn(&str, &ConsoleSession) -> bool) -> Option<ConsoleSession> {
        let mut sessions = self.by_cookie.lock();
        sessions.retain(|_, session| session.last_used_at.elapsed() < SESSION_IDLE_TIMEOUT);
        let (_, session) = sessions.iter_mut().find(|(key, s)| is_match(key, s))?;
        session.last_used_at = Instant::now();
        Some(session.clone())
    }

    /// Returns the user of the session that matches the predicate.
    ///
    /// The session's credentials are periodically checked with the brokers. If the brokers reject
    /// them, all sessions with these credentials end. If no broker responds, the sessions stay
    /// valid, and the pages report the outage.
    async fn user_context(
        &self,
        app: &ConsoleAppState,
        is_match: impl Fn(&str, &ConsoleSession) -> bool,
    ) -> Option<ConsoleUserContext> {
        let session = self.find(is_match)?;
        let interval = app.settings.session_check_interval;
        if session.verified_at.elapsed() < interval.unwrap_or(SESSION_CHECK_INTERVAL) {
            return Some(session.user_context);
        }

        let is_refused = is_refused(app, &session.user_context).await;

        // The outcome of the check applies to every session with these credentials: they all end,
        // or they all count as verified.
        let mut sessions = self.by_cookie.lock();
        if is_refused {
            sessions.retain(|_, other| other.credentials != session.credentials);
            return None;
        }
        for other in sessions.values_mut() {
            if other.credentials == session.credentials {
                other.verified_at = Instant::now();
            }
        }
        Some(session.user_context)
    }

    /// Starts a session. Returns the session key, which goes into the cookie, and the user's
    /// context. If a limit on sessions is reached, another session is evicted.
    fn begin(
        &self,
        app: &ConsoleAppState,
        credentials: Credentials,
    ) -> Result<(String, ConsoleUserContext), ConsolePageError> {
        // Sessions with the same credentials share one cache of the brokers' responses.
        let existing_session = self.find(|_, session| session.credentials == credentials);
        let shared_cache = existing_session.map(|session| session.user_context.cluster);
        let is_proxy_authenticated = false;
        let user_context =
            ConsoleUserContext::new(app, &credentials, is_proxy_authenticated, shared_cache)?;

        let key = secret()?;
        let session = ConsoleSession {
            credentials,
            user_context: user_context.clone(),
            last_used_at: Instant::now(),
            verified_at: Instant::now(),
        };

        // If a limit on sessions is reached, `session_to_end` chooses the session to evict.
        let mut sessions_by_key = self.by_cookie.lock();
        let eviction_candidates: Vec<_> = sessions_by_key
            .iter()
            .map(|(key, session)| {
                (
                    key.as_str(),
                    session.user_context.user.as_str(),
                    session.last_used_at,
                )
            })
            .collect();
        if let Some(evicted_key) =
            session_to_end(&eviction_candidates, &user_context.user).map(str::to_owned)
        {
            sessions_by_key.remove(&evicted_key);
        }

        sessions_by_key.insert(key.clone(), session);
        Ok((key, user_context))
    }
}

/// Returns the key of the session that must end before `user` can start a new session. Returns
/// `None` if no session limit is reached.
///
/// Each element of `sessions` is a session's key, its user, and the time of its last use.
fn session_to_end<'a>(sessions: &[(&'a str, &str, Instant)], user: &str) -> Option<&'a str> {
    let mut counts_by_user: HashMap<&str, usize> = HashMap::new();
    for (_, owner, _) in sessions {
        *counts_by_user.entry(owner).or_default() += 1;
    }

    let is_at_user_limit = counts_by_user.get(user) >= Some(&MAX_SESSIONS_PER_USER);
    if !is_at_user_limit && sessions.len() < MAX_SESSIONS {
        return None;
    }

    // A user at the per-user limit loses their own least recently used session. At the overall
    // limit, the user with the most sessions loses one.
    let candidates = sessions
        .iter()
        .filter(|(_, owner, _)| !is_at_user_limit || *owner == user);
    let evicted = candidates
        .min_by_key(|(_, owner, last_used_at)| (Reverse(counts_by_user[owner]), *last_used_at));
    evicted.map(|(key, ..)| *key)
}

/// Returns true if the masters reject the credentials of the user: at least one master refuses
/// them, and none accepts them. One acceptance is enough, because a new master may not have all
/// users yet.
async fn is_refused(app: &ConsoleAppState, viewer: &ConsoleUserContext) -> bool {
    let masters = app.cluster.reader().masters().await.unwrap_or_default();
    let mut checks: FuturesUnordered<_> = masters
        .iter()
        .map(|(_, address)| viewer.cluster.admin().is_accepted(address))
        .collect();

    let mut is_refused = false;
    while let Some(response) = checks.next().await {
        match response {
            Ok(true) => return false,
            Ok(false) => is_refused = true,
            Err(_) => {}
        }
    }
    is_refused
}

/// Middleware that lets only authenticated requests pass if signing in is required. Adds the user's
/// context to the request.
///
/// The user is identified by the first of these that is present: the header of an authenticating
/// reverse proxy, the session cookie, or HTTP Basic authentication. Without a user, a request for
/// JSON gets status 401, and a browser is redirected to the sign-in page.
pub(super) async fn require_user(
    State(app): State<Arc<ConsoleAppState>>,
    mut request: Request,
) -> Result<Request, Response> {
    if !app.settings.requires_sign_in {
        return Ok(request);
    }

    // If the authenticating reverse proxy has named a user, the other methods are not tried.
    if let Some(user_name) = proxy::user(&app, &request) {
        return match app.proxy_users.user_context(&app, &user_name).await {
            Ok(user_context) => {
                request.extensions_mut().insert(user_context);
                Ok(request)
            }
            Err(problem) => {
                let (mut parts, _) = request.into_parts();
                let Ok(request_context) =
                    ConsoleRequestContext::from_request_parts(&mut parts, &app).await;
                Err(problem.show(&request_context))
            }
        };
    }

    let wants_json = asks_for_json(&request);

    let cookie_key = cookie(request.headers(), COOKIE).unwrap_or_default();
    let mut user_context = app
        .sessions
        .user_context(&app, |key, _| key == cookie_key)
        .await;

    // Scripts have no session cookie, so they may use HTTP Basic authentication.
    if user_context.is_none()
        && wants_json
        && let Some(credentials) = basic_credentials(request.headers())
    {
        match authenticate_script(&app, credentials).await {
            Ok(script_user) => user_context = Some(script_user),
            Err(problem) => return Err(problem.json_response()),
        }
    }

    if let Some(user_context) = user_context {
        request.extensions_mut().insert(user_context);
        return Ok(request);
    }
    if wants_json {
        let why = "Sign in with a user of the brokers, for example with curl --user NAME.";
        return Err(ConsolePageError::new(StatusCode::UNAUTHORIZED, why).json_response());
    }
    Err(redirect_to_sign_in(&request))
}

/// Whether the request asks for JSON, by the suffix of its path or by `format=json` in its query.
fn asks_for_json(request: &Request) -> bool {
    let has_json_suffix = request
        .extensions()
        .get::<JsonRequested>()
        .is_some_and(|json| json.0);
    let query = request.uri().query().unwrap_or_default();
    has_json_suffix || query.split('&').any(|pair| pair == "format=json")
}

/// Redirects to the sign-in page, which then leads back to the requested page.
fn redirect_to_sign_in(request: &Request) -> Response {
    let target = request.uri().path_and_query().map_or("/", |to| to.as_str());
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("to", target)
        .finish();

    let prefix = request
        .extensions()
        .get::<ConsoleUrlPrefix>()
        .cloned()
        .unwrap_or_default();
    redirect(&prefix.0, &format!("/sign-in?{query}"))
}

/// Returns the user of an existing session with these credentials, or else starts a session.
async fn authenticate_script(
    app: &ConsoleAppState,
    credentials: Credentials,
) -> Result<ConsoleUserContext, ConsolePageError> {
    let has_credentials = |_: &str, session: &ConsoleSession| session.credentials == credentials;
    if let Some(viewer) = app.sessions.user_context(app, has_credentials).await {
        return Ok(viewer);
    }

    let (_, viewer) = authenticate(app, credentials).await?;
    Ok(viewer)
}

/// Returns the credentials in a header for HTTP Basic authentication (RFC 7617).
fn basic_credentials(headers: &HeaderMap) -> Option<Credentials> {
    let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let text = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some(credentials(user, password))
}

/// Starts a session if any master confirms the credentials. Returns the session's key and its user.
async fn authenticate(
    app: &ConsoleAppState,
    credentials: Credentials,
) -> Result<(String, ConsoleUserContext), ConsolePageError> {
    // Only a few sign-ins may run at a time, each with a permit. After a wrong password, the permit
    // is held for a further delay, which limits how fast passwords can be guessed.
    let acquire_permit = tokio::time::timeout(
        ATTEMPT_QUEUE_TIMEOUT,
        app.sessions.sign_in_permits.acquire(),
    );
    let Ok(_permit) = acquire_permit.await else {
        let why = "Too many people are signing in. Try again in a moment.";
        return Err(ConsolePageError::new(StatusCode::TOO_MANY_REQUESTS, why));
    };

    let masters = app
        .cluster
        .reader()
        .masters()
        .await
        .map_err(ConsolePageError::offline)?;
    let admin = app.cluster.admin();
    let checks = masters
        .iter()
        .map(|(_, address)| admin.sign_in(address, credentials.clone()));

    // Ignore the masters that have not responded.
    let results = join_all(checks).await;
    let responses: Vec<_> = results.into_iter().filter_map(Result::ok).collect();

    if responses.contains(&CredentialCheckOutcome::Valid) {
        return app.sessions.begin(app, credentials);
    }
    if responses.contains(&CredentialCheckOutcome::Refused) {
        tokio::time::sleep(FAILED_LOGIN_DELAY).await;
        let why = "The brokers do not know this user with this password.";
        return Err(ConsolePageError::new(StatusCode::UNAUTHORIZED, why));
    }

    // No master has checked the credentials: either none has responded, or all that have responded
    // accept any credentials.
    let why = if responses.is_empty() {
        "No broker answers, so nobody can sign in."
    } else {
        "The brokers serve everybody (authenticationEnabled is off), so nobody can sign in."
    };
    Err(ConsolePageError::new(StatusCode::SERVICE_UNAVAILABLE, why))
}

#[derive(Debug, Default, Serialize)]
struct SignInPage {
    to: String,
    user: String,
    error: Option<String>,
}

pub(super) async fn page(visit: ConsoleRequestContext) -> Response {
    let page = SignInPage {
        to: visit.get("to").to_owned(),
        ..SignInPage::default()
    };
    visit.show("sign_in.html", &page)
}

/// Handles the sign-in form. On success, sets the session cookie and redirects to the page in the
/// form's `to` field. Otherwise shows the form again, with the error.
pub(super) async fn log_in(
    State(app): State<Arc<ConsoleAppState>>,
    visit: ConsoleRequestContext,
    request: Request,
) -> Response {
    let headers = request.headers().clone();
    let form = match mutation::read(request, &headers, &[&app.csrf_token]).await {
        Ok(form) => form,
        Err(problem) => return problem.show(&visit),
    };

    let user = form.exact("user").trim();
    let to = form.exact("to");
    match authenticate(&app, credentials(user, form.exact("password"))).await {
        Ok((key, _)) => {
            let mut response = visit.redirect(to);
            set_session_cookie(&mut response, &key, visit.path_prefix(), &headers);
            response
        }
        Err(problem) => {
            let page = SignInPage {
                to: to.to_owned(),
                user: user.to_owned(),
                error: Some(problem.to_string()),
            };
            visit.respond(problem.status(), "sign_in.html", &page)
        }
    }
}

pub(super) async fn log_out(
    State(app): State<Arc<ConsoleAppState>>,
    visit: ConsoleRequestContext,
    request: Request,
) -> Response {
    let headers = request.headers().clone();
    let key = cookie(&headers, COOKIE).unwrap_or_default();
    if let Some(session) = app.sessions.find(|session_key, _| session_key == key) {
        // Accept either the session's CSRF token or the token for visitors without a session. The
        // latter is enough to sign in, so it is also enough to sign out.
        let tokens = [session.user_context.csrf_token.as_str(), &app.csrf_token];
        if let Err(problem) = mutation::read(request, &headers, &tokens).await {
            return problem.show(&visit);
        }
        app.sessions.by_cookie.lock().remove(&key);
    }

    let mut response = visit.redirect("/sign-in");
    set_session_cookie(&mut response, "", visit.path_prefix(), &headers);
    response
}

/// Sets the session cookie, or removes it if `key` is empty.
fn set_session_cookie(response: &mut Response, key: &str, prefix: &str, headers: &HeaderMap) {
    let path = if prefix.is_empty() { "/" } else { prefix };
    let forwarded_scheme = headers.get(HeaderName::from_static("x-forwarded-proto"));
    let is_https = forwarded_scheme.is_some_and(|scheme| scheme == "https");

    let text = format!(
        "console_{COOKIE}={key}; Path={path}; HttpOnly; SameSite=Lax{}{}",
        if is_https { "; Secure" } else { "" },
        if key.is_empty() { "; Max-Age=0" } else { "" },
    );
    if let Ok(value) = HeaderValue::from_str(&text) {
        response.headers_mut().append(SET_COOKIE, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_at_the_session_limit_evicts_only_their_own_sessions() {
        let start = Instant::now();
        let names: Vec<String> = (0..MAX_SESSIONS).map(|n| n.to_string()).collect();

        // The sessions are ordered by their last use. The oldest belongs to a user with only one
        // session.
        let sessions = |count: usize, busy: usize| -> Vec<(&str, &str, Instant)> {
            let user = |n: usize| {
                if (1..=busy).contains(&n) {
                    "busy"
                } else {
                    &*names[n]
                }
            };
            let used = |n: usize| start + Duration::from_secs(n as u64);
            (0..count).map(|n| (&*names[n], user(n), used(n))).collect()
        };
        let below = sessions(100, MAX_SESSIONS_PER_USER - 1);
        assert_eq!(session_to_end(&below, "busy"), None);

        let at_limit = sessions(100, MAX_SESSIONS_PER_USER);
        assert_eq!(session_to_end(&at_limit, "busy"), Some("1"));
        assert_eq!(session_to_end(&at_limit, "other"), None);
        assert_eq!(
            session_to_end(&sessions(MAX_SESSIONS, 2), "other"),
            Some("1")
        );
    }
}
