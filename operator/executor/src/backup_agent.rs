//! Requests to the sidecars that make backups.

use std::time::Duration;

use async_trait::async_trait;
use hyper::Request;
use hyper::header::AUTHORIZATION;
use operator_core::backups::BackupProgress;
use operator_core::plan::BackupAgentReport;
use remoting::signature::SigningKey;
use serde::Deserialize;

use crate::http::{self, HttpError};

/// Limit for one request. Sidecars answer at once.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Why a sidecar has not reported the progress of a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupAgentError {
    #[error("its sidecar {0}")]
    Http(#[from] HttpError),
    #[error("its sidecar's answer is not understood: {0}")]
    Body(#[from] serde_json::Error),
}

/// What a broker's sidecar is asked for.
#[derive(Clone, Debug)]
pub struct BackupAgentRequest {
    /// The name of the backup.
    pub name: String,
    /// Another id under the same name is another backup.
    pub id: String,
    /// How long the backup is kept; `None` for ever.
    pub keep_seconds: Option<u32>,
    /// In a cluster with users, sidecars take only requests that are signed with this secret.
    pub secret: Option<SigningKey>,
}

/// Requests to sidecars; tests replace this trait.
#[async_trait]
pub trait BackupAgentClient: Send + Sync + 'static {
    /// Asks the sidecar at `ip:port` for a backup. The same request again is the request how far it
    /// is.
    async fn request_backup(
        &self,
        agent: &str,
        backup: &BackupAgentRequest,
    ) -> Result<BackupProgress, BackupAgentError>;
}

/// The implementation over HTTP.
#[derive(Debug, Default)]
pub struct HttpBackupAgentClient;

/// The sidecar's response (`rocketctl backup create --every`).
#[derive(Debug, Deserialize)]
struct BackupAgentResponse {
    backup: Option<CompletedBackup>,
    error: Option<String>,
}

#[derive(Debug, Deserialize)]
struct CompletedBackup {
    time: i64,
    bytes: i64,
}

#[async_trait]
impl BackupAgentClient for HttpBackupAgentClient {
    async fn request_backup(
        &self,
        agent: &str,
        backup: &BackupAgentRequest,
    ) -> Result<BackupProgress, BackupAgentError> {
        let keep = backup
            .keep_seconds
            .map(|s| format!("&keepSeconds={s}"))
            .unwrap_or_default();
        // Names and ids of Kubernetes need no escapes.
        let path = format!("/backups/{}?id={}{keep}", backup.name, backup.id);

        let mut request = Request::put(format!("http://{agent}{path}"));
        if let Some(secret) = &backup.secret {
            request = request.header(AUTHORIZATION, secret.sign(&path));
        }
        let progress: BackupAgentResponse =
            serde_json::from_slice(&http::send(request, TIMEOUT).await?)?;
        Ok(match progress.backup {
            Some(CompletedBackup { time, bytes }) => BackupProgress::Done { time, bytes },
            None => BackupProgress::Waits(progress.error),
        })
    }
}

/// What the sidecar at `ip:port` says about itself; `None` if it does not answer yet.
pub async fn report(agent: &str) -> Option<BackupAgentReport> {
    let response = http::get(&format!("http://{agent}/backups"), TIMEOUT).await;
    serde_json::from_slice(&response.ok()?).ok()
}

/// Whether the broker beside the sidecar at `host:port` has anything in its log. Only the sidecar
/// of this pod answers, so that another one with its former address is not taken for it.
pub async fn has_data(agent: &str, namespace: &str, pod: &str) -> Result<bool, BackupAgentError> {
    let url = format!("http://{agent}/stores/{namespace}/{pod}");
    Ok(serde_json::from_slice(&http::get(&url, TIMEOUT).await?)?)
}
