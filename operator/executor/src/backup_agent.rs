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

/// Timeout of one request. Sidecars respond immediately.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Why a sidecar has not reported the progress of a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupAgentError {
    #[error("its sidecar {0}")]
    Http(#[from] HttpError),
    #[error("its sidecar's response cannot be parsed: {0}")]
    Body(#[from] serde_json::Error),
}

/// A request to a broker's sidecar to make a backup.
#[derive(Clone, Debug)]
pub struct BackupAgentRequest {
    /// The name of the backup.
    pub name: String,
    /// Distinguishes backups that have the same name.
    pub id: String,
    /// How long the backup is kept; `None` keeps it forever.
    pub keep_seconds: Option<u32>,
    /// The signing key. In a cluster with users, sidecars accept only signed requests.
    pub secret: Option<SigningKey>,
}

/// A client for backup sidecars. Tests substitute their own implementation.
#[async_trait]
pub trait BackupAgentClient: Send + Sync + 'static {
    /// Asks a sidecar to make a backup. `agent` is the sidecar's address, as `ip:port`. Repeating
    /// the request polls the progress of the backup.
    async fn request_backup(
        &self,
        agent: &str,
        backup: &BackupAgentRequest,
    ) -> Result<BackupProgress, BackupAgentError>;
}

/// A [`BackupAgentClient`] that uses HTTP.
#[derive(Debug, Default)]
pub struct HttpBackupAgentClient;

/// The response of the backup sidecar, which runs `rocketctl backup create --every`.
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
        let keep_seconds_parameter = backup
            .keep_seconds
            .map(|seconds| format!("&keepSeconds={seconds}"))
            .unwrap_or_default();
        // The backup's name and id are a Kubernetes name and a UID, so they need no URL escaping.
        let path = format!(
            "/backups/{}?id={}{keep_seconds_parameter}",
            backup.name, backup.id
        );

        let mut request = Request::put(format!("http://{agent}{path}"));
        if let Some(secret) = &backup.secret {
            request = request.header(AUTHORIZATION, secret.sign(&path));
        }

        let response: BackupAgentResponse =
            serde_json::from_slice(&http::send(request, TIMEOUT).await?)?;
        Ok(match response.backup {
            Some(CompletedBackup { time, bytes }) => BackupProgress::Done { time, bytes },
            None => BackupProgress::Pending(response.error),
        })
    }
}

/// Fetches the report of the sidecar at `ip:port`. Returns `None` if it does not respond yet.
pub async fn report(agent: &str) -> Option<BackupAgentReport> {
    let response = http::get(&format!("http://{agent}/backups"), TIMEOUT).await;
    serde_json::from_slice(&response.ok()?).ok()
}

/// Asks the sidecar at `host:port` whether its broker's log contains any data.
///
/// The request names `pod`, and only that pod's sidecar accepts the request. So if another pod now
/// has the address, the other pod's answer cannot be mistaken for the answer of `pod`.
pub async fn has_data(agent: &str, namespace: &str, pod: &str) -> Result<bool, BackupAgentError> {
    let url = format!("http://{agent}/stores/{namespace}/{pod}");
    Ok(serde_json::from_slice(&http::get(&url, TIMEOUT).await?)?)
}
