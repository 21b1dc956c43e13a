//! The backup agent, `backup create --every`, which makes backups until it is stopped.
//!
//! Over HTTP, the agent serves metrics and accepts requests for named backups. It also reports
//! whether its own broker has data. Other members of the broker group ask this question when they
//! start with an empty volume. In addition, the agent runs the restore drills, which test that the
//! backups can be restored.
//!
//! The agent runs beside a broker. For this reason, a failure of the object store never makes the
//! agent exit, and an HTTP request never waits for a backup.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use backup::{
    BackupError, BackupRepository, BackupSourceStore, NamedBackup, ReloadingBackupRepository,
};
use operator_core::plan::BackupAgentReport;
use parking_lot::Mutex;
use remoting::listen;
use remoting::metrics::{MetricLabels, MetricsPage};
use remoting::signature::SigningKey;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tower_service::Service as _;

use super::drill::RestoreDrillScheduler;
use super::{BackupCreateArgs, describe_corruption, now_ms, pod, print_outcome, timestamp_ms_ago};
use crate::output::time;

/// How often old backups are deleted if `--keep` is given.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// The delay between the request for a named backup and the start of that backup. The delay gives
/// earlier messages and offsets time to reach the disk, so that the backup contains them. A broker
/// flushes its log at least every 10 s (`flushCommitLogThoroughInterval`) and saves offsets every 5
/// s.
const SYNC_DELAY: Duration = Duration::from_secs(11);
/// The delay after the first failed backup. It doubles with each further failure, up to the backup
/// interval.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// How long a stopping agent waits for the broker to exit before it makes the final backup. The
/// broker gets its stop signal at the same time as the agent.
const BROKER_EXIT_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout of the final backup. A restart of the broker has to wait for that backup.
const FINAL_BACKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the agent checks whether the broker has exited, before the final backup.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Backups are reported as overdue if none has succeeded for two backup intervals plus this time.
const OVERDUE_GRACE: Duration = Duration::from_secs(600);
/// The file that exists in the store while a broker is using it.
const ABORT_FILE: &str = "abort";
/// The environment variable that holds the secret shared between the operator and a cluster's pods.
/// Only clusters with users have this secret.
const SECRET: &str = "ROCKETMQ_SECRET_KEY";
/// The maximum number of named backups that the agent keeps in memory. The object store still has
/// all named backups.
const MAX_NAMES: usize = 256;
/// The maximum number of open connections. The operator and a metrics collector need one each.
const MAX_CONNECTIONS: usize = 64;

/// The query parameters of a request for a named backup: `PUT /backups/NAME?id=…&keepSeconds=…`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CreateBackupQueryParams {
    /// Identifies the requester. Repeating a request with the same id returns the same backup.
    id: String,
    /// How long the backup is kept. By default, it is kept forever.
    keep_seconds: Option<u32>,
}

/// The response to a request for a named backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NamedBackupResponse {
    /// The backup, once it has been made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backup: Option<NamedBackup>,
    /// Why the last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

fn json(value: &impl Serialize) -> Response {
    match serde_json::to_string(value) {
        Ok(text) => ([(CONTENT_TYPE, "application/json")], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// The status of the agent, since the start of this process.
#[derive(Debug, Default)]
struct BackupAgentStatus {
    interval: Duration,
    /// Start of this process, in milliseconds since 1970.
    started_ms: i64,
    /// When the store was last saved completely, in milliseconds since 1970.
    last_success_ms: Option<i64>,
    failures: u64,
    uploaded_bytes: u64,
    /// The error of the last attempt to make a backup or to delete old backups.
    error: Option<String>,
    has_last_attempt_failed: bool,
    /// Whether the last attempt failed because the repository holds backups of a different
    /// CommitLog than this store's. Only the user can resolve this conflict.
    has_backups_of_other_log: bool,
    /// The URL of the repository that holds the backups.
    repository_url: String,
    /// The end of the store's log, if the last attempt found that log shorter than the log in the
    /// backup. See [`backup::BackupCreateOutcome::lagging_store_end_phy_offset`].
    lagging_store_end_phy_offset: Option<u64>,
    last_attempt_at: Option<Instant>,
    named_backups: BTreeMap<String, NamedBackupRequest>,
}

/// A request for a named backup, and its outcome.
#[derive(Debug)]
struct NamedBackupRequest {
    request: CreateBackupQueryParams,
    requested_at: Instant,
    result: Option<NamedBackup>,
    /// Whether another backup already has the name, so that this request cannot be fulfilled.
    is_name_taken: bool,
}

impl BackupAgentStatus {
    /// Returns the reason why backups are overdue, or `None` if they are not. Backups are overdue
    /// if none has succeeded for too long. They are also overdue if the repository holds backups of
    /// a different CommitLog, because no backup can succeed then. The alert rule
    /// `RocketMQBackupsFail` uses the same time limit as this function.
    fn overdue(&self, now_ms: i64) -> Option<String> {
        let limit_ms =
            i64::try_from((2 * self.interval + OVERDUE_GRACE).as_millis()).unwrap_or(i64::MAX);
        let is_late = now_ms - self.last_success_ms.unwrap_or(self.started_ms) > limit_ms;
        if !is_late && !self.has_backups_of_other_log {
            return None;
        }

        Some(match (&self.error, self.lagging_store_end_phy_offset) {
            (Some(error), _) => error.clone(),
            (None, Some(_)) => format!(
                "{} contains the backup of a longer log than this broker has",
                self.repository_url
            ),
            (None, None) => "the first backup is not complete yet".to_owned(),
        })
    }

    /// Returns the error of the last attempt if it has failed, or else the reason why backups are
    /// overdue.
    fn failure(&self, now_ms: i64) -> Option<String> {
        match &self.error {
            Some(error) if self.has_last_attempt_failed => Some(error.clone()),
            _ => self.overdue(now_ms),
        }
    }

    /// Records an attempt that ended without an error.
    ///
    /// `lagging_end_offset` is set if the store's log is shorter than the log in the backup, and
    /// gives the end of the store's log. In that case, the attempt counts as a success only if that
    /// end has moved since the previous attempt, which shows that the store is catching up.
    fn record_success(&mut self, started_at_ms: i64, lagging_end_offset: Option<u64>) {
        if lagging_end_offset.is_none() || lagging_end_offset != self.lagging_store_end_phy_offset {
            self.last_success_ms = Some(started_at_ms);
        }
        self.lagging_store_end_phy_offset = lagging_end_offset;
    }
}

/// The state that the backup loop shares with the HTTP handlers.
#[derive(Debug, Default)]
struct AgentState {
    status: Mutex<BackupAgentStatus>,
    /// The key with which requests for backups must be signed, or `None` if they need no signature.
    request_signing_key: Option<SigningKey>,
    backup_requested: Notify,
    store_root: PathBuf,
    drills: Option<RestoreDrillScheduler>,
}

impl AgentState {
    /// Returns whether a request for a backup is correctly signed, or needs no signature.
    fn is_authorized(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        let Some(secret) = &self.request_signing_key else {
            return true;
        };
        let (Some(path), Some(signature)) = (uri.path_and_query(), headers.get(AUTHORIZATION))
        else {
            return false;
        };
        secret.verify_base64(path.as_str(), signature.as_bytes())
    }

    /// Registers a request for a named backup, or reports the progress of that request. The
    /// requester polls by repeating its request, with the same `name` and the same requester id
    /// (`params.id`).
    ///
    /// The `backup` of the response is `None` until the agent has made the backup. Returns `None`
    /// instead of a response if too many requests are pending.
    fn request_backup(
        &self,
        name: &str,
        params: CreateBackupQueryParams,
    ) -> Option<NamedBackupResponse> {
        let mut status = self.status.lock();

        // If the request is a repetition, report its progress. The error is either a name conflict
        // or the failure of the agent's last run.
        if let Some(entry) = status.named_backups.get(name)
            && entry.request.id == params.id
        {
            let error = if entry.is_name_taken {
                Some(format!(
                    "another backup has the name {name}: choose another one, or free it with `rocketctl backup prune --name {name}`"
                ))
            } else {
                status.error.clone()
            };
            return Some(NamedBackupResponse {
                backup: entry.result.clone(),
                error,
            });
        }

        // If the table of requests is full, make room by forgetting the completed requests.
        if status.named_backups.len() >= MAX_NAMES {
            status
                .named_backups
                .retain(|_, entry| entry.result.is_none());
        }
        if status.named_backups.len() >= MAX_NAMES {
            return None;
        }

        // The request is new. It replaces any request with the same name but another id.
        let entry = NamedBackupRequest {
            request: params,
            requested_at: Instant::now(),
            result: None,
            is_name_taken: false,
        };
        status.named_backups.insert(name.to_owned(), entry);
        self.backup_requested.notify_one();
        Some(NamedBackupResponse::default())
    }

    /// Returns the requests that still wait for their backup, each with its name and the time until
    /// the backup may start.
    fn pending_requests(&self) -> Vec<(String, CreateBackupQueryParams, Duration)> {
        let status = self.status.lock();
        status
            .named_backups
            .iter()
            .filter(|(_, entry)| entry.result.is_none())
            .map(|(name, entry)| {
                let remaining_delay = SYNC_DELAY.saturating_sub(entry.requested_at.elapsed());
                (name.clone(), entry.request.clone(), remaining_delay)
            })
            .collect()
    }

    /// Returns the delay until the next backup: `planned`, or less if a named backup is due
    /// earlier.
    fn next_delay(&self, planned: Duration) -> Duration {
        let status = self.status.lock();
        status
            .named_backups
            .values()
            .filter(|entry| entry.result.is_none())
            .map(|entry| entry.requested_at + SYNC_DELAY)
            // Skip requests that were already due at the last backup attempt. That attempt failed
            // to fulfill them, and counting them here would cause an immediate retry. They wait for
            // the retry after `planned` instead.
            .filter(|due_at| {
                status
                    .last_attempt_at
                    .is_none_or(|attempt_at| *due_at > attempt_at)
            })
            .map(|due_at| due_at.saturating_duration_since(Instant::now()))
            .fold(planned, Duration::min)
    }

    /// Returns the `/metrics` page, with the metrics of the backups and, if restore drills are
    /// enabled, of the drills.
    fn metrics(&self) -> String {
        let status = self.status.lock();
        let mut page = MetricsPage::new(MetricLabels::new());

        page.gauge(
            "rocketmq_backup_last_success_timestamp_seconds",
            "when the store was last saved completely, in seconds since 1970; until then, when the sidecar started",
            status.last_success_ms.unwrap_or(status.started_ms) / 1_000,
        );
        page.gauge(
            "rocketmq_backup_interval_seconds",
            "requested time between two backups",
            status.interval.as_secs_f64(),
        );
        page.flag(
            "rocketmq_backup_last_attempt_failed",
            "1 if the last attempt to make a backup has failed",
            status.has_last_attempt_failed,
        );
        page.counter(
            "rocketmq_backup_failures",
            "attempts that failed since the start of the sidecar",
            status.failures,
        );
        page.counter(
            "rocketmq_backup_uploaded_bytes",
            "bytes saved since the start of the sidecar",
            status.uploaded_bytes,
        );

        if let Some(drills) = &self.drills {
            drills.add_metrics(&mut page, status.started_ms);
        }
        page.text()
    }

    fn report(&self) -> BackupAgentReport {
        BackupAgentReport {
            overdue: self.status.lock().overdue(now_ms()),
            drill: self.drills.as_ref().and_then(RestoreDrillScheduler::last),
            restored_at: pod::restored_at(&self.store_root).unwrap_or_else(|error| {
                eprintln!(
                    "{}  cannot read the time of the restore: {error}",
                    time(now_ms())
                );
                None
            }),
        }
    }

    /// Responds to `GET /stores/NAMESPACE/POD`. The response says whether this agent's broker has
    /// data. If the request names another pod, the response is 404.
    fn has_data(&self, namespace: &str, name: &str) -> Response {
        // The URL of a sidecar's repository ends with the namespace and the name of its pod.
        let directory = format!("/{namespace}/{name}");
        if !self.status.lock().repository_url.ends_with(&directory) {
            return StatusCode::NOT_FOUND.into_response();
        }
        match pod::has_data(&self.store_root) {
            Ok(has_data) => json(&has_data),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

/// Returns the metrics page of a sidecar that has just started.
pub(super) fn metrics() -> String {
    let state = AgentState {
        drills: Some(RestoreDrillScheduler::default()),
        ..AgentState::default()
    };
    state.metrics()
}

/// Runs the backup agent until the process gets SIGTERM. The agent makes a backup every
/// `backup_interval`, runs restore drills (trial restores), and serves HTTP.
///
/// If the agent is a broker's sidecar, it makes one final backup after SIGTERM.
pub(super) async fn run(args: &BackupCreateArgs, backup_interval: Duration) -> Result<()> {
    let mut repository = ReloadingBackupRepository::new(&args.to);
    // Fail early if the repository is unusable. A sidecar skips this check, because its exit would
    // make the broker's pod unready.
    if !args.sidecar {
        repository.current()?;
    }

    // Handle SIGTERM explicitly: the first process of a container ignores signals that it does not
    // handle.
    let mut sigterm =
        signal(SignalKind::terminate()).context("cannot install the handler for SIGTERM")?;

    let shared = Arc::new(initial_state(args, backup_interval));
    if let Some(address) = args.listen {
        serve(address, shared.clone())?;
    }

    let mut agent = BackupAgent {
        source: BackupSourceStore::new(args.store.clone(), args.commit_log.clone()),
        repository,
        retention: args.keep,
        last_pruned_at: None,
        shared: shared.clone(),
    };

    // Backups and drills run forever, so only the signal ends the `select!`.
    let backups = agent.run_periodically(args, backup_interval);
    let drills = async {
        if let Some(drills) = &shared.drills {
            drills.run(&args.to, backup_interval).await;
        }
    };
    tokio::select! {
        _ = futures::future::join(backups, drills) => {}
        _ = sigterm.recv() => {}
    }

    // Skip the final backup if backups are failing, because it would only delay the broker's
    // restart.
    if args.sidecar && !shared.status.lock().has_last_attempt_failed {
        agent.run_final_backup(args).await;
    }
    Ok(())
}

/// Returns the state that the backups, the drills and the HTTP server share, as it is at the start.
fn initial_state(args: &BackupCreateArgs, backup_interval: Duration) -> AgentState {
    let secret = std::env::var(SECRET).ok().filter(|text| !text.is_empty());
    let drill_options = args.drill_every.zip(args.drill_dir.clone());
    let mut state = AgentState {
        request_signing_key: secret.map(|text| SigningKey::new(&text)),
        store_root: args.store.clone(),
        drills: drill_options
            .map(|(interval, directory)| RestoreDrillScheduler::new(interval, directory)),
        ..AgentState::default()
    };

    let status = state.status.get_mut();
    status.interval = backup_interval;
    status.started_ms = now_ms();
    status.repository_url.clone_from(&args.to);
    state
}

struct BackupAgent {
    source: BackupSourceStore,
    repository: ReloadingBackupRepository,
    retention: Option<Duration>,
    last_pruned_at: Option<Instant>,
    shared: Arc<AgentState>,
}

impl BackupAgent {
    /// Makes a backup at the interval `every`, or earlier for a named backup. Never returns.
    async fn run_periodically(&mut self, args: &BackupCreateArgs, every: Duration) {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let started_at = Instant::now();
            // A new broker may not have created its store yet.
            let has_succeeded = args.store.exists() && self.run_once().await;

            let delay = if has_succeeded {
                every.saturating_sub(started_at.elapsed())
            } else {
                backoff.min(every)
            };
            backoff = if has_succeeded {
                INITIAL_BACKOFF
            } else {
                delay * 2
            };

            tokio::select! {
                () = tokio::time::sleep(self.shared.next_delay(delay)) => {}
                () = self.shared.backup_requested.notified() => {}
            }
        }
    }

    /// Waits for the broker to exit, and then makes one more backup. Both steps have a timeout.
    async fn run_final_backup(&mut self, args: &BackupCreateArgs) {
        let abort_file = args.store.join(ABORT_FILE);
        let broker_exit = async {
            while abort_file.exists() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(BROKER_EXIT_TIMEOUT, broker_exit).await;

        let outcome = tokio::time::timeout(FINAL_BACKUP_TIMEOUT, self.run_once()).await;
        if outcome.is_err() {
            eprintln!("{}  the final backup timed out", time(now_ms()));
        }
    }

    /// Makes a backup, deletes old ones, and records the outcome. Returns whether both succeeded.
    async fn run_once(&mut self) -> bool {
        let backup_result = self.back_up().await;
        let has_backup_failed = backup_result.is_err();
        let is_other_log = matches!(backup_result, Err(BackupError::OtherLog { .. }));

        let failure = match backup_result {
            Ok(()) => self.prune().await.err().map(|e| ("old backups remain", e)),
            Err(error) => Some(("no backup, will try again", error)),
        };
        let message =
            failure.map(|(effect, error)| format!("{effect}: {:#}", anyhow::Error::from(error)));
        if let Some(message) = &message {
            eprintln!("{}  {message}", time(now_ms()));
        }

        let mut status = self.shared.status.lock();
        status.failures += u64::from(message.is_some());
        status.error = message;
        status.has_last_attempt_failed = has_backup_failed;
        status.has_backups_of_other_log = is_other_log;
        status.error.is_none()
    }

    /// Deletes the backups that are older than the retention period, at most once per
    /// [`PRUNE_INTERVAL`].
    async fn prune(&mut self) -> Result<(), BackupError> {
        let is_due = self
            .last_pruned_at
            .is_none_or(|at| at.elapsed() >= PRUNE_INTERVAL);
        // Do not prune during a restore drill. The drill may be reading a backup that is no longer
        // the newest, and pruning could delete that backup.
        let is_drill_running = self
            .shared
            .drills
            .as_ref()
            .is_some_and(RestoreDrillScheduler::is_running);

        if is_due
            && !is_drill_running
            && let Some(retention) = self.retention
        {
            self.source
                .prune(
                    &self.repository.current()?,
                    timestamp_ms_ago(retention),
                    now_ms(),
                )
                .await?;
            self.last_pruned_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Makes a backup, and gives it the names of all requests for named backups that are due when
    /// the backup starts.
    async fn back_up(&mut self) -> Result<(), BackupError> {
        self.shared.status.lock().last_attempt_at = Some(Instant::now());
        let repository = &self.repository.current()?;
        let started_at_ms = now_ms();

        // A request becomes due only after a delay, so that the messages sent before the request
        // are on disk and get into the backup.
        let due_requests: Vec<_> = self
            .shared
            .pending_requests()
            .into_iter()
            .filter(|(.., remaining_delay)| remaining_delay.is_zero())
            .map(|(name, params, _)| (name, params))
            .collect();

        let outcome = self.source.back_up(repository, started_at_ms).await?;
        let has_previous_attempt_failed = {
            let mut status = self.shared.status.lock();
            status.uploaded_bytes += outcome.uploaded_bytes;
            status.record_success(started_at_ms, outcome.lagging_store_end_phy_offset);
            status.error.is_some()
        };

        // After a failed attempt, print a line even if nothing was uploaded, to show that backups
        // work again.
        print_outcome(&outcome, has_previous_attempt_failed);
        if let Some(corruption) = describe_corruption(&outcome) {
            eprintln!("{}  warning: {corruption}", time(now_ms()));
        }

        // While the broker copies its log from another broker, the store can be behind the
        // repository. Nothing is saved then, so there is no new backup to name.
        let is_store_behind_repository = outcome.lagging_store_end_phy_offset.is_some();
        if is_store_behind_repository {
            return Ok(());
        }

        for (name, params) in due_requests {
            self.name_backup(repository, &name, &params).await?;
        }
        Ok(())
    }

    /// Gives `name` to the backup that was just made, unless another backup has that name. Records
    /// the outcome in the agent's status, where the requester polls for it.
    async fn name_backup(
        &self,
        repository: &BackupRepository,
        name: &str,
        params: &CreateBackupQueryParams,
    ) -> Result<(), BackupError> {
        // The result is the backup that gets the name, or `None` if the name is taken.
        let named_backup = match repository.named(name).await? {
            // The request was already fulfilled before the agent restarted.
            Some(existing) if existing.requester_id == params.id => Some(existing),
            // Another backup holds the name and has not expired. Do not take the name away, because
            // that backup could then be pruned.
            Some(existing) if existing.keep_until.is_none_or(|until| until > now_ms()) => None,
            // The name is free, or the backup that holds the name has expired.
            _ => {
                let keep_until = params.keep_seconds.map(|s| now_ms() + i64::from(s) * 1_000);
                Some(
                    self.source
                        .name_newest_backup(repository, name, &params.id, keep_until)
                        .await?,
                )
            }
        };

        // Record the outcome, unless a newer request for the same name has replaced this request in
        // the meantime.
        let mut status = self.shared.status.lock();
        if let Some(entry) = status.named_backups.get_mut(name)
            && entry.request == *params
        {
            entry.is_name_taken = named_backup.is_none();
            entry.result = named_backup;
        }
        Ok(())
    }
}

/// Starts the agent's HTTP server in a background task.
fn serve(address: SocketAddr, shared: Arc<AgentState>) -> Result<()> {
    let (socket, _) =
        listen::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    let listener = socket.register()?;

    let app = Router::new()
        .route("/health", get(get_health))
        .route("/metrics", get(get_metrics))
        .route("/backups", get(get_report))
        .route("/backups/{name}", put(put_named_backup))
        .route("/stores/{namespace}/{pod}", get(get_store))
        .with_state(shared);

    // No handler reads a request body.
    let respond = move |request, _| app.clone().call(request);
    tokio::spawn(remoting::http::serve_requests(
        listener,
        MAX_CONNECTIONS,
        respond,
    ));
    Ok(())
}

async fn get_health(State(shared): State<Arc<AgentState>>) -> (StatusCode, String) {
    let failure = shared.status.lock().failure(now_ms());
    match failure {
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
        None => (StatusCode::OK, "ok".to_owned()),
    }
}

async fn get_metrics(State(shared): State<Arc<AgentState>>) -> Response {
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(CONTENT_TYPE, content_type)], shared.metrics()).into_response()
}

async fn get_report(State(shared): State<Arc<AgentState>>) -> Response {
    json(&shared.report())
}

async fn put_named_backup(
    State(shared): State<Arc<AgentState>>,
    uri: Uri,
    headers: HeaderMap,
    Path(name): Path<String>,
    Query(params): Query<CreateBackupQueryParams>,
) -> Response {
    if !shared.is_authorized(&uri, &headers) {
        return StatusCode::UNAUTHORIZED.into_response();
    }

    match shared.request_backup(&name, params) {
        Some(progress) => json(&progress),
        None => StatusCode::TOO_MANY_REQUESTS.into_response(),
    }
}

async fn get_store(
    State(shared): State<Arc<AgentState>>,
    Path((namespace, pod)): Path<(String, String)>,
) -> Response {
    shared.has_data(&namespace, &pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_attempt_is_reported_when_the_last_backup_is_old() {
        let mut known = BackupAgentStatus {
            interval: Duration::from_secs(30),
            started_ms: 1_000_000,
            error: Some("no bucket".to_owned()),
            ..BackupAgentStatus::default()
        };
        assert_eq!(known.overdue(1_660_000), None);
        assert_eq!(known.overdue(1_660_001).unwrap(), "no bucket");
        known.last_success_ms = Some(1_100_000);
        assert_eq!(known.overdue(1_700_000), None);
    }

    #[test]
    fn a_store_that_stays_behind_its_backup_is_reported() {
        let mut state = BackupAgentStatus {
            repository_url: "s3://b/pod".to_owned(),
            ..BackupAgentStatus::default()
        };
        state.record_success(0, Some(0));
        state.record_success(700_000, Some(0));
        assert!(state.overdue(700_000).unwrap().contains("s3://b/pod"));
        state.record_success(700_000, Some(4_096));
        assert_eq!(state.overdue(700_000), None);
    }

    #[test]
    fn with_a_secret_only_signed_requests_are_authorized() {
        let uri = Uri::from_static("/backups/a?id=1");
        let signed = |text: &str, by: &str| {
            let signature = SigningKey::new(by).sign(text).parse().unwrap();
            HeaderMap::from_iter([(AUTHORIZATION, signature)])
        };
        let open = AgentState::default();
        assert!(open.is_authorized(&uri, &HeaderMap::new()));

        let guarded = AgentState {
            request_signing_key: Some(SigningKey::new("x")),
            ..AgentState::default()
        };
        assert!(guarded.is_authorized(&uri, &signed("/backups/a?id=1", "x")));

        for wrong in [
            HeaderMap::new(),
            signed("/backups/a?id=2", "x"),
            signed("/backups/a?id=1", "y"),
        ] {
            assert!(!guarded.is_authorized(&uri, &wrong));
        }
    }

    #[test]
    fn repeated_requests_for_a_named_backup_are_deduplicated_by_id() {
        let shared = AgentState::default();
        let wish = |id: &str| CreateBackupQueryParams {
            id: id.to_owned(),
            keep_seconds: None,
        };
        for _ in 0..2 {
            assert_eq!(
                shared.request_backup("a", wish("1")),
                Some(NamedBackupResponse::default())
            );
            let open = shared.pending_requests();
            assert_eq!(
                (open[0].0.as_str(), &open[0].1, open.len()),
                ("a", &wish("1"), 1)
            );
            let limit = Duration::from_secs(30);
            assert!(open[0].2 > Duration::ZERO && shared.next_delay(limit) <= SYNC_DELAY);
        }

        shared.request_backup("a", wish("2"));
        assert_eq!(shared.pending_requests()[0].1, wish("2"));
        for number in 1..MAX_NAMES {
            assert!(
                shared
                    .request_backup(&format!("b{number}"), wish("1"))
                    .is_some()
            );
        }

        assert_eq!(shared.request_backup("c", wish("1")), None);
    }
}
