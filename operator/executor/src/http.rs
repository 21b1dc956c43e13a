//! HTTP requests to the probes and sidecars of pods.

use std::error::Error;
use std::time::Duration;

use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::http::request::Builder;
use hyper::{Request, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Why a request did not get a `200 OK` response. Each error text completes a sentence that begins
/// with the server's name, such as "… does not answer".
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("does not answer")]
    Timeout,
    #[error("does not answer: {}", root_cause(.0.as_ref()))]
    Transport(#[from] Box<dyn Error + Send + Sync>),
    #[error("refuses the request: {status}")]
    Status { status: StatusCode, body: String },
}

/// Returns the text of the innermost cause of `error`, because hyper's outer error only says
/// "client error (Connect)".
fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Sends a GET request and returns the body of the response.
pub async fn get(url: &str, timeout: Duration) -> Result<Bytes, HttpError> {
    send(Request::get(url), timeout).await
}

/// Sends a request and returns the body of the response. Each request opens a new connection,
/// because the address of a pod may pass to another pod.
pub(crate) async fn send(request: Builder, timeout: Duration) -> Result<Bytes, HttpError> {
    let exchange = async {
        let client = Client::builder(TokioExecutor::new()).build_http();
        let response = client.request(request.body(Empty::<Bytes>::new())?).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        body.collect().await.map(|body| (status, body.to_bytes()))
    };
    let (status, body) = tokio::time::timeout(timeout, exchange)
        .await
        .map_err(|_| HttpError::Timeout)??;

    if status == StatusCode::OK {
        return Ok(body);
    }
    let body = String::from_utf8_lossy(&body).trim().to_owned();
    Err(HttpError::Status { status, body })
}
