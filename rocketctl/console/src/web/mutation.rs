//! Requests that change the cluster: their CSRF checks, and the page that shows their results.

use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::header::{CONTENT_TYPE, HOST, HeaderName, ORIGIN};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use serde::Serialize;

use super::ConsoleAppState;
use super::request_context::{ConsolePageError, ConsoleRequestContext};
use crate::cache::CacheReader;

/// The timeout for receiving the body of a form, counted from the arrival of the request's headers.
const FORM_TIMEOUT: Duration = Duration::from_secs(30);

/// A form that was submitted from one of the console's own pages. A handler that takes this type as
/// an extractor is allowed to change the cluster.
pub(super) struct ChangeForm {
    pub(super) context: ConsoleRequestContext,
    form: CsrfVerifiedForm,
}

impl FromRequest<Arc<ConsoleAppState>> for ChangeForm {
    type Rejection = Response;

    async fn from_request(
        request: Request,
        app: &Arc<ConsoleAppState>,
    ) -> Result<Self, Self::Rejection> {
        let (mut parts, body) = request.into_parts();
        let Ok(context) = ConsoleRequestContext::from_request_parts(&mut parts, app).await;
        let request = Request::from_parts(parts.clone(), body);

        let form = if app.settings.allow_changes {
            read(request, &parts.headers, &[&context.csrf_token]).await
        } else {
            Err(ConsolePageError::new(
                StatusCode::FORBIDDEN,
                "This console is read-only. Start it with --allow-changes to allow changes.",
            ))
        };

        match form {
            Ok(form) => Ok(Self { context, form }),
            Err(problem) => Err(problem.show(&context)),
        }
    }
}

/// The fields of a form that has passed the CSRF checks.
pub(super) struct CsrfVerifiedForm(Vec<(String, String)>);

/// Reads a URL-encoded form from the body of `request`. To prevent cross-site request forgery
/// (CSRF), the request must come from the console's own origin, and the form's `token` field must
/// be one of `valid_tokens`.
pub(super) async fn read(
    request: Request,
    headers: &HeaderMap,
    valid_tokens: &[&str],
) -> Result<CsrfVerifiedForm, ConsolePageError> {
    let forbidden = |why: &str| ConsolePageError::new(StatusCode::FORBIDDEN, why);
    if !is_same_origin(headers) {
        return Err(forbidden("This form was sent by another web site."));
    }

    let content_type = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    if !content_type.is_some_and(|kind| kind.starts_with("application/x-www-form-urlencoded")) {
        return Err(ConsolePageError::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "A form was expected.",
        ));
    }

    let timeout_message = "The form did not arrive in time.";
    let body = tokio::time::timeout(FORM_TIMEOUT, Bytes::from_request(request, &()))
        .await
        .map_err(|_| ConsolePageError::new(StatusCode::REQUEST_TIMEOUT, timeout_message))?
        .map_err(|error| ConsolePageError::new(error.status(), error.body_text()))?;
    let fields: Vec<(String, String)> = form_urlencoded::parse(&body).into_owned().collect();

    let token_field = fields.iter().find(|(name, _)| name == "token");
    let has_valid_token =
        token_field.is_some_and(|(_, token)| valid_tokens.contains(&token.as_str()));
    if !has_valid_token {
        return Err(forbidden(
            "This page is from an earlier session. Load the page again.",
        ));
    }
    Ok(CsrfVerifiedForm(fields))
}

/// Returns whether a request comes from the console's own origin, according to the headers that
/// browsers add. A request without these headers passes.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let header = |name: HeaderName| headers.get(name)?.to_str().ok();

    // `Sec-Fetch-Site` is `none` if the user has started the request, for example from a bookmark.
    if let Some(site) = header(HeaderName::from_static("sec-fetch-site")) {
        return site == "same-origin" || site == "none";
    }

    // If there is no `Sec-Fetch-Site` header, compare `Origin` with the host to which the request
    // was sent.
    let Some(origin) = header(ORIGIN) else {
        return true;
    };

    let origin_host = origin.split_once("://").map(|(_, host)| host);
    let hosts = [
        header(HOST),
        header(HeaderName::from_static("x-forwarded-host")),
    ];
    hosts
        .into_iter()
        .flatten()
        .any(|host| Some(host) == origin_host)
}

impl CsrfVerifiedForm {
    /// Returns the value of a field without trimming it, or an empty string if the field is
    /// missing.
    pub(super) fn exact(&self, name: &str) -> &str {
        self.0
            .iter()
            .find(|(field, _)| field == name)
            .map_or("", |(_, value)| value)
    }
}

impl ChangeForm {
    /// Returns a cache reader with a longer timeout than the reader for ordinary pages. A change
    /// needs the longer timeout because it is not retried, whereas a page gets another chance at
    /// its next refresh.
    pub(super) fn reader(&self) -> CacheReader {
        self.context.cluster.reader_within(AdminClient::TIMEOUT)
    }

    /// Returns the trimmed value of a field, or an empty string if the field is missing.
    pub(super) fn get(&self, name: &str) -> &str {
        self.form.exact(name).trim()
    }

    /// Returns the trimmed values of all fields with this name.
    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.form
            .0
            .iter()
            .filter(move |(field, _)| field == name)
            .map(|(_, value)| value.trim())
    }

    pub(super) fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.get(name).parse().ok()
    }

    /// Responds with the page that shows the outcome of the change.
    pub(super) fn results(&self, results: &ChangeResultsPage) -> Response {
        self.context.show("results.html", results)
    }
}

/// The page that shows the outcome of a change for each of its targets.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ChangeResultsPage {
    pub(super) title: &'static str,
    pub(super) subject: String,
    /// The path of the page to which the user returns after seeing the results. The path does not
    /// include the reverse proxy's path prefix.
    pub(super) back: String,
    pub(super) failed: usize,
    pub(super) results: Vec<TargetOutcome>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TargetOutcome {
    pub(super) target: String,
    pub(super) done: bool,
    pub(super) detail: String,
}

impl TargetOutcome {
    pub(super) fn new<E: std::fmt::Display>(
        target: impl Into<String>,
        result: Result<String, E>,
    ) -> Self {
        Self {
            target: target.into(),
            done: result.is_ok(),
            detail: result.unwrap_or_else(|error| error.to_string()),
        }
    }
}

impl ChangeResultsPage {
    pub(super) fn new(
        title: &'static str,
        subject: &str,
        back: String,
        results: Vec<TargetOutcome>,
    ) -> Self {
        Self {
            title,
            subject: subject.to_owned(),
            back,
            failed: results.iter().filter(|result| !result.done).count(),
            results,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_site_forms_are_distinguished_from_same_origin_forms() {
        let own = |pairs: &[(&'static str, &str)]| {
            let headers = pairs
                .iter()
                .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
            is_same_origin(&headers.collect())
        };
        assert!(own(&[("host", "a:1"), ("origin", "http://a:1")]));
        assert!(own(&[
            ("host", "in:1"),
            ("x-forwarded-host", "a"),
            ("origin", "https://a")
        ]));
        assert!(own(&[("host", "a:1")]), "no browser");
        assert!(!own(&[("host", "a:1"), ("origin", "http://b")]));
        assert!(!own(&[("host", "a:1"), ("origin", "null")]));
        assert!(!own(&[
            ("host", "a:1"),
            ("origin", "http://a:1"),
            ("sec-fetch-site", "cross-site")
        ]));
    }
}
