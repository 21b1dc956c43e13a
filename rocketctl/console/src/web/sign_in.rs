//! Who uses the console. Users are those of the brokers: each one has connections of their own,
//! whose requests are signed with their secret, so the brokers decide what a page shows and
//! changes.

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
    ConsolePageError, ConsoleRequestContext, ConsoleUrlPrefix, ConsoleUserContext,
    JsonFormatRequestedFlag, cookie, credentials, redirect, secret,
};
use super::{ConsoleAppState, mutation, proxy};

/// Somebody who has not used the console for this time has to sign in again.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(8 * 3600);
/// Limit of all sessions. Beyond it, the user with the most sessions loses one.
const MAX_SESSIONS: usize = 1_000;
/// Limit of one user's sessions. Beyond it, the one that was not used for the longest time ends.
const MAX_SESSIONS_PER_USER: usize = 50;
/// See [`super::ConsoleSettings::session_check_interval`].
const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// People who are signing in at the same time. Together with [`FAILED_LOGIN_DELAY`], this limits
/// how fast passwords can be guessed.
const MAX_ATTEMPTS: usize = 64;
/// Time that somebody waits for a turn.
const ATTEMPT_QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a wrong password takes.
const FAILED_LOGIN_DELAY: Duration = Duration::from_secs(1);
const COOKIE: &str = "session";

#[derive(Clone)]
struct ConsoleSession {
    credentials: Credentials,
    user_context: ConsoleUserContext,
    last_used_at: Instant,
    /// When the brokers were last asked about the credentials.
    verified_at: Instant,
}

pub(super) struct ConsoleSessionStore {
    /// By the secret in the cookie.
    by_cookie: Mutex<HashMap<String, ConsoleSession>>,
    sign_in_permits: Semaphore,
}

impl Default for ConsoleSessionStore {
    fn default() -> Self {
        Self {
            by_cookie: Mutex::default(),
            sign_in_permits: Semaphore::new(MAX_ATTEMPTS),
        }
    }
}

impl ConsoleSessionStore {
    fn find(&self, is_wanted: impl Fn(&str, &ConsoleSession) -> bool) -> Option<ConsoleSession> {
        let mut all = self.by_cookie.lock();
        all.retain(|_, session| session.last_used_at.elapsed() < SESSION_IDLE_TIMEOUT);
        let (_, session) = all.iter_mut().find(|(key, s)| is_wanted(key, s))?;
        session.last_used_at = Instant::now();
        Some(session.clone())
    }

    /// The user of a session. All sessions with the same credentials end when the brokers refuse
    /// them. They stay while no broker answers, which the pages show.
    async fn viewer(
        &self,
        app: &ConsoleAppState,
        is_wanted: impl Fn(&str, &ConsoleSession) -> bool,
    ) -> Option<ConsoleUserContext> {
        let session = self.find(is_wanted)?;
        let interval = app.settings.session_check_interval;
        if session.verified_at.elapsed() < interval.unwrap_or(SESSION_CHECK_INTERVAL) {
            return Some(session.user_context);
        }
        let is_refused = is_refused(app, &session.user_context).await;
        self.by_cookie.lock().retain(|_, other| {
            let is_same = other.credentials == session.credentials;
            if is_same {
                other.verified_at = Instant::now();
            }
            !(is_same && is_refused)
        });
        (!is_refused).then_some(session.user_context)
    }

    fn begin(
        &self,
        app: &ConsoleAppState,
        credentials: Credentials,
    ) -> Result<(String, ConsoleUserContext), ConsolePageError> {
        // All sessions of a user share the responses of the brokers.
        let other = self.find(|_, session| session.credentials == credentials);
        let cluster = other.map(|session| session.user_context.cluster);
        let viewer = ConsoleUserContext::new(app, &credentials, false, cluster)?;
        let key = secret()?;
        let session = ConsoleSession {
            credentials,
            user_context: viewer.clone(),
            last_used_at: Instant::now(),
            verified_at: Instant::now(),
        };
        let mut all = self.by_cookie.lock();
        let sessions: Vec<_> = all
            .iter()
            .map(|(key, session)| {
                (
                    key.as_str(),
                    session.user_context.user.as_str(),
                    session.last_used_at,
                )
            })
            .collect();
        if let Some(key) = session_to_end(&sessions, &viewer.user).map(str::to_owned) {
            all.remove(&key);
        }
        all.insert(key.clone(), session);
        Ok((key, viewer))
    }
}

/// The session that must end before `user` gets another one. Each is given as its key, its user,
/// and the time of its last use.
fn session_to_end<'a>(sessions: &[(&'a str, &str, Instant)], user: &str) -> Option<&'a str> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for (_, owner, _) in sessions {
        *counts.entry(owner).or_default() += 1;
    }
    let is_at_limit = counts.get(user) >= Some(&MAX_SESSIONS_PER_USER);
    if !is_at_limit && sessions.len() < MAX_SESSIONS {
        return None;
    }
    let candidates = sessions
        .iter()
        .filter(|(_, owner, _)| !is_at_limit || *owner == user);
    let ended = candidates.min_by_key(|(_, owner, used)| (Reverse(counts[owner]), *used));
    ended.map(|(key, ..)| *key)
}

/// Whether a master refuses the user and none accepts them. A new one may not have all users yet.
async fn is_refused(app: &ConsoleAppState, viewer: &ConsoleUserContext) -> bool {
    let masters = app.cluster.reader().masters().await.unwrap_or_default();
    let mut asked: FuturesUnordered<_> = masters
        .iter()
        .map(|(_, address)| viewer.cluster.admin().is_accepted(address))
        .collect();
    let mut is_refused = false;
    while let Some(response) = asked.next().await {
        match response {
            Ok(true) => return false,
            Ok(false) => is_refused = true,
            Err(_) => {}
        }
    }
    is_refused
}

/// Lets only requests of users pass, if users have to sign in.
pub(super) async fn check(
    State(app): State<Arc<ConsoleAppState>>,
    mut request: Request,
) -> Result<Request, Response> {
    if !app.settings.requires_sign_in {
        return Ok(request);
    }
    if let Some(user) = proxy::user(&app, &request) {
        return match app.proxy_users.viewer(&app, &user).await {
            Ok(viewer) => {
                request.extensions_mut().insert(viewer);
                Ok(request)
            }
            Err(problem) => {
                let (mut parts, _) = request.into_parts();
                let Ok(visit) = ConsoleRequestContext::from_request_parts(&mut parts, &app).await;
                Err(problem.show(&visit))
            }
        };
    }
    let key = cookie(request.headers(), COOKIE).unwrap_or_default();
    let mut viewer = app.sessions.viewer(&app, |known, _| known == key).await;
    let query = request.uri().query().unwrap_or_default();
    let is_json = request
        .extensions()
        .get::<JsonFormatRequestedFlag>()
        .is_some_and(|j| j.0)
        || query.split('&').any(|pair| pair == "format=json");
    if viewer.is_none()
        && is_json
        && let Some(credentials) = basic(request.headers())
    {
        let is_same = |_: &str, session: &ConsoleSession| session.credentials == credentials;
        let known = app.sessions.viewer(&app, is_same).await;
        viewer = Some(match known {
            Some(viewer) => viewer,
            None => match authenticate(&app, credentials).await {
                Ok((_, viewer)) => viewer,
                Err(problem) => return Err(problem.data()),
            },
        });
    }
    if let Some(viewer) = viewer {
        request.extensions_mut().insert(viewer);
        return Ok(request);
    }
    if is_json {
        let why = "Sign in with a user of the brokers, for example with curl --user NAME.";
        return Err(ConsolePageError::new(StatusCode::UNAUTHORIZED, why).data());
    }
    let prefix = request.extensions().get::<ConsoleUrlPrefix>().cloned();
    let to = request.uri().path_and_query().map_or("/", |to| to.as_str());
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("to", to)
        .finish();
    let prefix = prefix.unwrap_or_default();
    Err(redirect(&prefix.0, &format!("/sign-in?{query}")))
}

/// The user of a script (RFC 7617).
fn basic(headers: &HeaderMap) -> Option<Credentials> {
    let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let text = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some(credentials(user, password))
}

/// Begins a session if a broker knows the user.
async fn authenticate(
    app: &ConsoleAppState,
    credentials: Credentials,
) -> Result<(String, ConsoleUserContext), ConsolePageError> {
    let turn = tokio::time::timeout(
        ATTEMPT_QUEUE_TIMEOUT,
        app.sessions.sign_in_permits.acquire(),
    );
    let Ok(_attempt) = turn.await else {
        let why = "Too many people are signing in. Try again in a moment.";
        return Err(ConsolePageError::new(StatusCode::TOO_MANY_REQUESTS, why));
    };
    let masters = app.cluster.reader().masters().await;
    let masters = masters.map_err(ConsolePageError::offline)?;
    let admin = app.cluster.admin();
    let asked = masters
        .iter()
        .map(|(_, address)| admin.sign_in(address, credentials.clone()));
    let responses: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    if responses.contains(&CredentialCheckOutcome::Known) {
        return app.sessions.begin(app, credentials);
    }
    if responses.contains(&CredentialCheckOutcome::Refused) {
        tokio::time::sleep(FAILED_LOGIN_DELAY).await;
        let why = "The brokers do not know this user with this password.";
        return Err(ConsolePageError::new(StatusCode::UNAUTHORIZED, why));
    }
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
    if let Some(session) = app.sessions.find(|known, _| known == key) {
        // Ending a session needs no more proof than beginning one.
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

/// Sets the cookie of a session, or removes it if `key` is empty.
fn set_session_cookie(response: &mut Response, key: &str, prefix: &str, headers: &HeaderMap) {
    let path = if prefix.is_empty() { "/" } else { prefix };
    let forwarded = headers.get(HeaderName::from_static("x-forwarded-proto"));
    let secure = forwarded.is_some_and(|scheme| scheme == "https");
    let text = format!(
        "console_{COOKIE}={key}; Path={path}; HttpOnly; SameSite=Lax{}{}",
        if secure { "; Secure" } else { "" },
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
    fn a_user_with_many_sessions_ends_only_their_own() {
        let start = Instant::now();
        let names: Vec<String> = (0..MAX_SESSIONS).map(|n| n.to_string()).collect();

        // Earlier sessions were used earlier. The first one is that of a quiet user.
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
