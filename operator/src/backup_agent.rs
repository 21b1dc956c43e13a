//! Requests to the sidecars that make backups.

use std::time::Duration;

use futures::future::BoxFuture;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::header::AUTHORIZATION;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use operator_core::backups::BackupProgress;
use remoting::signature::SigningKey;
use serde::Deserialize;
use tokio::net::TcpStream;

/// Limit for one request. Sidecars answer at once.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest response.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// What a broker's sidecar is asked for.
#[derive(Clone, Debug)]
pub struct BackupRequest {
    /// The name of the backup.
    pub name: String,
    /// Another id under the same name is another backup.
    pub id: String,
    /// How long the backup is kept; `None` for ever.
    pub keep_seconds: Option<u32>,
    /// In a cluster with users, sidecars take only requests that are signed with this secret.
    pub secret: Option<SigningKey>,
}

/// Requests to sidecars; tests replace this trait. Errors are sentences.
pub trait BackupAgentClient: Send + Sync + 'static {
    /// Asks the sidecar at `ip:port` for a backup. The same request again is the request how far it
    /// is.
    fn request_backup<'a>(
        &'a self,
        agent: &'a str,
        wish: &'a BackupRequest,
    ) -> BoxFuture<'a, Result<BackupProgress, String>>;
}

/// The implementation over HTTP.
#[derive(Debug, Default)]
pub struct HttpBackupAgentClient;

/// The sidecar's response (`rocketctl backup create --every`).
#[derive(Debug, Deserialize)]
struct BackupResponse {
    backup: Option<CompletedBackup>,
    error: Option<String>,
}

#[derive(Debug, Deserialize)]
struct CompletedBackup {
    time: i64,
    bytes: i64,
}

impl BackupAgentClient for HttpBackupAgentClient {
    fn request_backup<'a>(
        &'a self,
        agent: &'a str,
        wish: &'a BackupRequest,
    ) -> BoxFuture<'a, Result<BackupProgress, String>> {
        let keep = wish
            .keep_seconds
            .map(|s| format!("&keepSeconds={s}"))
            .unwrap_or_default();
        // Names and ids of Kubernetes need no escapes.
        let path = format!("/backups/{}?id={}{keep}", wish.name, wish.id);
        Box::pin(async move {
            let signature = wish.secret.as_ref().map(|secret| secret.sign(&path));
            let request = request(agent, Method::PUT, &path, signature);
            let response = tokio::time::timeout(TIMEOUT, request).await;
            let response = response.map_err(|_| "its sidecar does not answer".to_owned())??;
            let progress: BackupResponse = serde_json::from_slice(&response)
                .map_err(|error| format!("its sidecar's answer is not understood: {error}"))?;
            Ok(match progress.backup {
                Some(CompletedBackup { time, bytes }) => BackupProgress::Done { time, bytes },
                None => BackupProgress::Waits(progress.error),
            })
        })
    }
}

/// Why the sidecar at `ip:port` has made no backup for too long; `None` if all is well, or if it
/// does not answer yet.
pub(crate) async fn overdue(agent: &str) -> Option<String> {
    let request = request(agent, Method::GET, "/backups", None);
    let response = tokio::time::timeout(TIMEOUT, request).await;
    let progress: BackupResponse = serde_json::from_slice(&response.ok()?.ok()?).ok()?;
    progress.error
}

async fn request(
    agent: &str,
    method: Method,
    path: &str,
    signature: Option<String>,
) -> Result<Bytes, String> {
    let failed = |error: &dyn std::error::Error| format!("its sidecar does not answer: {error}");
    let stream = TcpStream::connect(agent).await.map_err(|e| failed(&e))?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|e| failed(&e))?;
    let request = Request::builder().method(method).uri(path);
    let request = request.header("host", agent);
    let request = match signature {
        Some(signature) => request.header(AUTHORIZATION, signature),
        None => request,
    };
    let request = request.body(Empty::<Bytes>::new());
    let request = request.map_err(|e| failed(&e))?;
    let exchange = async {
        let response = sender.send_request(request).await.map_err(|e| failed(&e))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        let body = body.collect().await.map_err(|e| e.to_string())?.to_bytes();
        match status {
            StatusCode::OK => Ok(body),
            _ => Err(format!("its sidecar refuses the request: {status}")),
        }
    };
    tokio::pin!(exchange);
    // The connection makes progress only while somebody waits for it.
    tokio::select! {
        response = &mut exchange => response,
        ended = connection => match ended {
            Ok(()) => exchange.await,
            Err(error) => Err(failed(&error)),
        },
    }
}
