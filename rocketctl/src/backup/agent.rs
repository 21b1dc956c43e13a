//! `backup create --every`: makes backups until it is stopped. Over HTTP it has metrics, and takes
//! requests for backups with a name. It also runs the restore drills, and tells an empty member of
//! the group whether this one has data.
//!
//! It runs beside a broker, so it never fails because of the object store, and a request never
//! waits for a backup.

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
use backup::{BackupError, BackupSourceStore, NamedBackup, ReloadingBackupRepository};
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
use super::{BackupCreateArgs, before, now_ms, pod, report};
use crate::output::time;

/// With `--keep`, old backups are deleted in this interval.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// A backup with a name begins this long after the request, so that it has all messages and offsets
/// from before. A broker syncs its log at least every 10 s (`flushCommitLogThoroughInterval`) and
/// saves offsets every 5 s.
const SYNC_DELAY: Duration = Duration::from_secs(11);
/// Pause after the first failure. It grows with each further one, up to the interval of the
/// backups.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// How long the last backup waits for the end of the broker, which gets the signal to stop at the
/// same time.
const BROKER_EXIT_TIMEOUT: Duration = Duration::from_secs(40);
/// Limit for the last backup. A restart of the broker waits for it.
const FINAL_BACKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval in which the last backup looks whether the broker has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A backup may be this late before somebody is told.
const OVERDUE_GRACE: Duration = Duration::from_secs(600);
/// The store has this file while a broker uses it.
const ABORT_FILE: &str = "abort";
/// The variable with the secret that the operator shares with the pods of a cluster with users.
const SECRET: &str = "ROCKETMQ_SECRET_KEY";
/// Limit of names that are remembered. The object store has them all.
const MAX_NAMES: usize = 256;
/// Limit of open connections. The operator and a metrics collector need one each.
const MAX_CONNECTIONS: usize = 64;

/// What a request asks for: `PUT /backups/NAME?id=…&keepSeconds=…`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CreateBackupQueryParams {
    /// Who asks. The same request again gets the same backup.
    id: String,
    /// How long the backup is kept. Default: for ever.
    keep_seconds: Option<u32>,
}

/// The response to such a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CreateNamedBackupResponse {
    /// The backup, when it is made.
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

/// What is known since the start of this process.
#[derive(Debug, Default)]
struct BackupAgentStatus {
    interval: Duration,
    /// Start of this process, in milliseconds since 1970.
    started_ms: i64,
    /// When the store was last saved completely, in milliseconds since 1970.
    last_success_ms: Option<i64>,
    failures: u64,
    uploaded_bytes: u64,
    /// Why the last backup failed, or why old ones remain.
    error: Option<String>,
    has_last_attempt_failed: bool,
    /// It failed because the directory has backups of another log. Only the user can resolve that.
    has_backups_of_other_log: bool,
    /// Where the backups are.
    repository_url: String,
    /// [`backup::BackupCreateOutcome::lagging_store_end_phy_offset`] of the last attempt.
    lagging_store_end_phy_offset: Option<u64>,
    last_attempt_at: Option<Instant>,
    named_backups: BTreeMap<String, NamedBackupRequestState>,
}

/// A backup with a name that somebody asks for.
#[derive(Debug)]
struct NamedBackupRequestState {
    request: CreateBackupQueryParams,
    requested_at: Instant,
    result: Option<NamedBackup>,
    /// Another backup has the name, so this one gets none.
    is_name_taken: bool,
}

impl BackupAgentStatus {
    /// Why there was no backup for too long. The alert rule RocketMQBackupsFail has the same limit.
    fn overdue(&self, now_ms: i64) -> Option<String> {
        let limit =
            i64::try_from((2 * self.interval + OVERDUE_GRACE).as_millis()).unwrap_or(i64::MAX);
        let is_late = now_ms - self.last_success_ms.unwrap_or(self.started_ms) > limit;
        let unknown = || match self.lagging_store_end_phy_offset {
            Some(_) => format!(
                "{} contains the backup of a longer log than this broker has",
                self.repository_url
            ),
            None => "the first backup is not complete yet".to_owned(),
        };
        (is_late || self.has_backups_of_other_log)
            .then(|| self.error.clone().unwrap_or_else(unknown))
    }

    /// Why the last attempt has failed, or else why there was no backup for too long.
    fn failure(&self, now_ms: i64) -> Option<String> {
        let error = self.error.clone().filter(|_| self.has_last_attempt_failed);
        error.or_else(|| self.overdue(now_ms))
    }

    /// Records an attempt without an error. A store that has less than its backup counts as saved
    /// only while it catches up.
    fn record_success(&mut self, began_ms: i64, copied: Option<u64>) {
        if copied.is_none() || copied != self.lagging_store_end_phy_offset {
            self.last_success_ms = Some(began_ms);
        }
        self.lagging_store_end_phy_offset = copied;
    }
}

#[derive(Debug, Default)]
struct SharedBackupAgentState {
    status: Mutex<BackupAgentStatus>,
    /// Requests for backups must be signed with this secret.
    request_signing_key: Option<SigningKey>,
    backup_requested: Notify,
    store_root: PathBuf,
    drills: Option<RestoreDrillScheduler>,
}

impl SharedBackupAgentState {
    /// Whether the sender of a request may ask for a backup.
    fn is_authorized(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        let Some(secret) = &self.request_signing_key else {
            return true;
        };
        let signature = headers.get(AUTHORIZATION);
        uri.path_and_query()
            .zip(signature)
            .is_some_and(|(path, signature)| {
                secret.is_signature(path.as_str(), signature.as_bytes())
            })
    }

    fn request_backup(
        &self,
        name: &str,
        wish: CreateBackupQueryParams,
    ) -> Option<CreateNamedBackupResponse> {
        let mut known = self.status.lock();
        let error = known.error.clone();
        if let Some(asked) = known.named_backups.get(name)
            && asked.request.id == wish.id
        {
            let backup = asked.result.clone();
            let taken = || {
                format!(
                    "another backup has the name {name}: choose another one, or free it with `rocketctl backup prune --name {name}`"
                )
            };
            let error = asked.is_name_taken.then(taken).or(error);
            return Some(CreateNamedBackupResponse { backup, error });
        }
        if known.named_backups.len() >= MAX_NAMES {
            known
                .named_backups
                .retain(|_, asked| asked.result.is_none());
        }
        if known.named_backups.len() >= MAX_NAMES {
            return None;
        }
        let asked = NamedBackupRequestState {
            request: wish,
            requested_at: Instant::now(),
            result: None,
            is_name_taken: false,
        };
        known.named_backups.insert(name.to_owned(), asked);
        self.backup_requested.notify_one();
        Some(CreateNamedBackupResponse::default())
    }

    /// The names that wait for a backup, each with the time until it may begin.
    fn pending_requests(&self) -> Vec<(String, CreateBackupQueryParams, Duration)> {
        let known = self.status.lock();
        known
            .named_backups
            .iter()
            .filter(|(_, asked)| asked.result.is_none())
            .map(|(name, asked)| {
                let rest = SYNC_DELAY.saturating_sub(asked.requested_at.elapsed());
                (name.clone(), asked.request.clone(), rest)
            })
            .collect()
    }

    /// The pause until the next backup, which may be needed earlier for a name.
    fn next_delay(&self, planned: Duration) -> Duration {
        let known = self.status.lock();
        let open = known
            .named_backups
            .values()
            .filter(|asked| asked.result.is_none());
        let due = open.map(|asked| asked.requested_at + SYNC_DELAY);
        // Those that the last attempt included have failed with it.
        due.filter(|due| known.last_attempt_at.is_none_or(|began| *due > began))
            .map(|due| due.saturating_duration_since(Instant::now()))
            .fold(planned, Duration::min)
    }

    fn metrics(&self) -> String {
        let known = self.status.lock();
        let mut page = MetricsPage::new(MetricLabels::new());
        page.gauge(
            "rocketmq_backup_last_success_timestamp_seconds",
            "when the store was last saved completely, in seconds since 1970; until then, when the sidecar started",
            known.last_success_ms.unwrap_or(known.started_ms) / 1_000,
        );
        page.gauge(
            "rocketmq_backup_interval_seconds",
            "requested time between two backups",
            known.interval.as_secs_f64(),
        );
        page.flag(
            "rocketmq_backup_last_attempt_failed",
            "1 if the last attempt to make a backup has failed",
            known.has_last_attempt_failed,
        );
        page.counter(
            "rocketmq_backup_failures",
            "attempts that failed since the start of the sidecar",
            known.failures,
        );
        page.counter(
            "rocketmq_backup_uploaded_bytes",
            "bytes saved since the start of the sidecar",
            known.uploaded_bytes,
        );
        if let Some(drills) = &self.drills {
            drills.add_metrics(&mut page, known.started_ms);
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

    /// The response to `GET /stores/NAMESPACE/POD`: whether this broker has data.
    fn has_data(&self, namespace: &str, name: &str) -> Response {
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

/// The metrics of a sidecar that has just started.
pub(super) fn metrics() -> String {
    let state = SharedBackupAgentState {
        drills: Some(RestoreDrillScheduler::default()),
        ..SharedBackupAgentState::default()
    };
    state.metrics()
}

/// Makes backups until the process gets a signal to stop.
pub(super) async fn run(args: &BackupCreateArgs, every: Duration) -> Result<()> {
    let mut repository = ReloadingBackupRepository::new(&args.to);
    // The end of a sidecar would make its broker's pod unready.
    if !args.sidecar {
        repository.current()?;
    }
    // The first process of a container ignores signals that it does not handle.
    let mut stop = signal(SignalKind::terminate()).context("no signals")?;
    let secret = std::env::var(SECRET).ok().filter(|text| !text.is_empty());
    let shared = Arc::new(SharedBackupAgentState {
        request_signing_key: secret.map(|text| SigningKey::new(&text)),
        store_root: args.store.clone(),
        drills: args
            .drill_every
            .zip(args.drill_dir.clone())
            .map(|(every, directory)| RestoreDrillScheduler::new(every, directory)),
        ..SharedBackupAgentState::default()
    });
    {
        let mut known = shared.status.lock();
        (known.interval, known.started_ms) = (every, now_ms());
        known.repository_url.clone_from(&args.to);
    }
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
    let backups = async {
        let mut pause = INITIAL_BACKOFF;
        loop {
            let began = Instant::now();
            // A new broker creates it soon.
            let is_well = args.store.exists() && agent.run_once().await;
            let rest = if is_well {
                every.saturating_sub(began.elapsed())
            } else {
                pause.min(every)
            };
            pause = if is_well { INITIAL_BACKOFF } else { rest * 2 };
            tokio::select! {
                () = tokio::time::sleep(shared.next_delay(rest)) => {}
                () = shared.backup_requested.notified() => {}
            }
        }
    };
    let drills = async {
        if let Some(drills) = &shared.drills {
            drills.run(&args.to, every).await;
        }
    };
    tokio::select! {
        _ = futures::future::join(backups, drills) => {}
        _ = stop.recv() => {}
    }
    if args.sidecar && !shared.status.lock().has_last_attempt_failed {
        let in_use = args.store.join(ABORT_FILE);
        let end = async {
            while in_use.exists() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(BROKER_EXIT_TIMEOUT, end).await;
        if tokio::time::timeout(FINAL_BACKUP_TIMEOUT, agent.run_once())
            .await
            .is_err()
        {
            eprintln!("{}  the last backup took too long", time(now_ms()));
        }
    }
    Ok(())
}

struct BackupAgent {
    source: BackupSourceStore,
    repository: ReloadingBackupRepository,
    retention: Option<Duration>,
    last_pruned_at: Option<Instant>,
    shared: Arc<SharedBackupAgentState>,
}

impl BackupAgent {
    /// Returns whether it worked.
    async fn run_once(&mut self) -> bool {
        let made = self.back_up().await;
        let failed = made.is_err();
        let conflict = matches!(made, Err(BackupError::OtherLog { .. }));
        let error = match made {
            Ok(()) => self.prune().await.err().map(|e| ("old backups remain", e)),
            Err(error) => Some(("no backup, will try again", error)),
        };
        let error = error.map(|(what, error)| {
            let error = format!("{what}: {:#}", anyhow::Error::from(error));
            eprintln!("{}  {error}", time(now_ms()));
            error
        });
        let mut known = self.shared.status.lock();
        known.failures += u64::from(error.is_some());
        known.error = error;
        known.has_last_attempt_failed = failed;
        known.has_backups_of_other_log = conflict;
        known.error.is_none()
    }

    async fn prune(&mut self) -> Result<(), BackupError> {
        let is_due = self
            .last_pruned_at
            .is_none_or(|at| at.elapsed() >= PRUNE_INTERVAL);
        // A drill reads a backup that may not be the newest one any more.
        let is_read = self
            .shared
            .drills
            .as_ref()
            .is_some_and(RestoreDrillScheduler::is_running);
        if let Some(keep) = self.retention.filter(|_| is_due && !is_read) {
            self.source
                .prune(&self.repository.current()?, before(keep), now_ms())
                .await?;
            self.last_pruned_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Makes a backup and gives it the names that were asked for before.
    async fn back_up(&mut self) -> Result<(), BackupError> {
        self.shared.status.lock().last_attempt_at = Some(Instant::now());
        let to = &self.repository.current()?;
        let began = now_ms();
        let asked = self.shared.pending_requests();
        let created = self.source.back_up(to, began).await?;
        let failed_before = {
            let mut known = self.shared.status.lock();
            known.uploaded_bytes += created.uploaded_bytes;
            known.record_success(began, created.lagging_store_end_phy_offset);
            known.error.is_some()
        };
        report(&created, failed_before);
        if created.lagging_store_end_phy_offset.is_some() {
            return Ok(());
        }
        for (name, wish, _) in asked.into_iter().filter(|(.., rest)| rest.is_zero()) {
            let named = match to.named(&name).await? {
                // An earlier process made it.
                Some(named) if named.requester_id == wish.id => Some(named),
                // Whoever can send a request must not be able to take the name from a backup, which
                // would then be deleted.
                Some(other) if other.keep_until.is_none_or(|until| until > now_ms()) => None,
                _ => {
                    let until = wish.keep_seconds.map(|s| now_ms() + i64::from(s) * 1_000);
                    Some(self.source.name(to, &name, &wish.id, until).await?)
                }
            };
            let mut known = self.shared.status.lock();
            if let Some(asked) = known.named_backups.get_mut(&name)
                && asked.request == wish
            {
                asked.is_name_taken = named.is_none();
                asked.result = named;
            }
        }
        Ok(())
    }
}

fn serve(address: SocketAddr, shared: Arc<SharedBackupAgentState>) -> Result<()> {
    let (listener, _) =
        listen::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    let listener = listener.register()?;
    let metrics = async |State(shared): State<Arc<SharedBackupAgentState>>| {
        let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
        ([(CONTENT_TYPE, kind)], shared.metrics())
    };
    let ask = async |State(shared): State<Arc<SharedBackupAgentState>>,
                     uri: Uri,
                     headers: HeaderMap,
                     Path(name): Path<String>,
                     Query(wish)| {
        if !shared.is_authorized(&uri, &headers) {
            return StatusCode::UNAUTHORIZED.into_response();
        }
        match shared.request_backup(&name, wish) {
            Some(progress) => json(&progress),
            None => StatusCode::TOO_MANY_REQUESTS.into_response(),
        }
    };
    let state = async |State(shared): State<Arc<SharedBackupAgentState>>| json(&shared.report());
    let store = async |State(shared): State<Arc<SharedBackupAgentState>>,
                       Path((namespace, pod)): Path<(String, String)>| {
        shared.has_data(&namespace, &pod)
    };
    let health = async |State(shared): State<Arc<SharedBackupAgentState>>| match shared
        .status
        .lock()
        .failure(now_ms())
    {
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, why),
        None => (StatusCode::OK, "ok".to_owned()),
    };
    let app = Router::new()
        .route("/health", get(health))
        .route("/metrics", get(metrics))
        .route("/backups", get(state))
        .route("/backups/{name}", put(ask))
        .route("/stores/{namespace}/{pod}", get(store))
        .with_state(shared);
    // No request has a body that is read.
    let respond = move |request, _| app.clone().call(request);
    tokio::spawn(remoting::http::serve_requests(
        listener,
        MAX_CONNECTIONS,
        respond,
    ));
    Ok(())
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
    fn with_a_secret_only_signed_requests_are_admitted() {
        let uri = Uri::from_static("/backups/a?id=1");
        let signed = |text: &str, by: &str| {
            let signature = SigningKey::new(by).sign(text).parse().unwrap();
            HeaderMap::from_iter([(AUTHORIZATION, signature)])
        };
        let open = SharedBackupAgentState::default();
        assert!(open.is_authorized(&uri, &HeaderMap::new()));

        let guarded = SharedBackupAgentState {
            request_signing_key: Some(SigningKey::new("x")),
            ..SharedBackupAgentState::default()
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
    fn a_name_is_asked_for_once_by_each_id() {
        let shared = SharedBackupAgentState::default();
        let wish = |id: &str| CreateBackupQueryParams {
            id: id.to_owned(),
            keep_seconds: None,
        };
        for _ in 0..2 {
            assert_eq!(
                shared.request_backup("a", wish("1")),
                Some(CreateNamedBackupResponse::default())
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
