//! Restore drills: the newest backup is restored into a scratch directory, a broker starts with it,
//! and every queue is read.
//!
//! The drill's broker has its own name server, listens only on loopback, and accepts only a user
//! that is created for the drill. No client and no other broker can therefore reach it.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use admin::AdminClient;
use anyhow::{Context as _, Result, bail, ensure};
use backup::{
    BackupError, BackupManifest, BackupRepository, ReloadingBackupRepository, RestorePoint,
};
use clap::Args;
use config::properties::environment_name;
use operator_core::plan::RestoreDrillResult;
use operator_core::{names, security};
use parking_lot::Mutex;
use remoting::metrics::MetricsPage;
use remoting::{ClientConfig, Credentials, RemotingClient};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::process::{Child, Command};

use super::{now_ms, size};
use crate::output::{format_duration, time};
use crate::state::SUPERVISED;

/// The longest delay before a failed or interrupted drill is retried.
const RETRY_AFTER: Duration = Duration::from_secs(3_600);
/// The number of consecutive interruptions after which a drill is reported as failed. A single
/// interruption is normal during a restart.
const MAX_INTERRUPTIONS: u32 = 2;
/// The timeout for starting the drill's broker, which reads the whole log at startup. A regular
/// broker pod is given the same time to start.
const START_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The timeout of one request. It is long because the drill's broker shares its CPU with a broker
/// that serves clients.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The percentage of the file system that a drill leaves free. By default, the kubelet begins to
/// evict pods when less space than this is free.
const FREE_PERCENT: u64 = 15;
/// The name under which the [`RestoreDrillHistory`] is saved as a note in the object store.
const HISTORY_NOTE: &str = "drill";
/// The name of the drill's broker, and of its only user.
const NAME: &str = "restore-drill";

#[derive(Args, Debug)]
pub(crate) struct RestoreDrillArgs {
    /// Location of the backups: s3://bucket/directory, or a local directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// A directory with enough space for the restored store. The store is deleted after the drill
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

pub(super) async fn run(args: &RestoreDrillArgs) -> Result<()> {
    let started_at = Instant::now();
    let summary = drill(&BackupRepository::open(&args.from)?, &args.dir).await?;
    say!("{summary}, in {}", format_duration(started_at.elapsed()));
    Ok(())
}

/// The history of the restore drills of one backup repository. Times are milliseconds since 1970.
///
/// It is stored beside the backups, so that a restart neither repeats a drill nor forgets its
/// result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RestoreDrillHistory {
    /// The start time of the last drill.
    began: Option<i64>,
    /// The number of consecutive drills that have started but not finished.
    unfinished: u32,
    last: Option<RestoreDrillResult>,
    /// The end time of the last successful drill, or the start time of the first drill if none has
    /// succeeded yet.
    succeeded: Option<i64>,
}

impl RestoreDrillHistory {
    /// Returns the time until the next drill is due.
    fn due_in(&self, every: Duration, now_ms: i64) -> Duration {
        // Ignore the last result if a later drill has started but not finished. The next drill is
        // then scheduled as a retry of the interrupted one.
        let last = if self.unfinished == 0 {
            self.last.as_ref()
        } else {
            None
        };
        let (since_ms, delay) = match (last, self.began) {
            (Some(last), _) if last.error.is_none() => (last.time, every),
            (Some(last), _) => (last.time, every.min(RETRY_AFTER)),
            (None, Some(began)) => (began, every.min(RETRY_AFTER)),
            (None, None) => return Duration::ZERO,
        };

        let elapsed_ms = u64::try_from(now_ms - since_ms).unwrap_or(0);
        delay.saturating_sub(Duration::from_millis(elapsed_ms))
    }

    /// Records a failure if too many drills in a row were interrupted. Call it only in a new
    /// process, where none of the unfinished drills can still be running.
    fn count_interruptions(&mut self) {
        if self.unfinished >= MAX_INTERRUPTIONS {
            self.last = Some(RestoreDrillResult {
                time: self.began.unwrap_or(0),
                duration_ms: 0,
                error: Some(format!(
                    "{} drills in a row were interrupted; check whether the sidecar needs more memory",
                    self.unfinished
                )),
            });
        }
    }

    fn begin(&mut self, now_ms: i64) {
        self.began = Some(now_ms);
        self.succeeded.get_or_insert(now_ms);
        self.unfinished += 1;
    }

    fn end(&mut self, error: Option<String>, now_ms: i64) {
        if error.is_none() {
            self.succeeded = Some(now_ms);
        }
        self.unfinished = 0;
        self.last = Some(RestoreDrillResult {
            time: now_ms,
            duration_ms: now_ms - self.began.unwrap_or(now_ms),
            error,
        });
    }
}

/// Runs the periodic restore drills of the backup agent.
#[derive(Debug, Default)]
pub(super) struct RestoreDrillScheduler {
    interval: Duration,
    scratch_directory: PathBuf,
    history: Mutex<RestoreDrillHistory>,
    running: AtomicBool,
}

impl RestoreDrillScheduler {
    pub(super) fn new(interval: Duration, directory: PathBuf) -> Self {
        Self {
            interval,
            scratch_directory: directory,
            ..Self::default()
        }
    }

    pub(super) fn last(&self) -> Option<RestoreDrillResult> {
        self.history.lock().last.clone()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.load(Ordering::Relaxed)
    }

    /// Adds the drill metrics to `page`. `since_ms` is the start time of this process.
    pub(super) fn add_metrics(&self, page: &mut MetricsPage, since_ms: i64) {
        let history = self.history.lock().clone();
        let last = history.last.unwrap_or_default();

        page.gauge(
            "rocketmq_backup_drill_last_success_timestamp_seconds",
            "when a restore drill last succeeded, in seconds since 1970; until then, when the first one began",
            history.succeeded.unwrap_or(since_ms) / 1_000,
        );
        page.flag(
            "rocketmq_backup_drill_failed",
            "1 if the last restore drill has failed",
            last.error.is_some(),
        );
        page.gauge(
            "rocketmq_backup_drill_duration_seconds",
            "time that the last restore drill took",
            last.duration_ms as f64 / 1_000.0,
        );
        page.gauge(
            "rocketmq_backup_drill_interval_seconds",
            "requested time between two restore drills",
            self.interval.as_secs_f64(),
        );
    }

    /// Runs drills forever. While there is no backup, or the object store does not respond, waits
    /// for `retry_delay` before trying again.
    pub(super) async fn run(&self, url: &str, retry_delay: Duration) {
        let mut repository = ReloadingBackupRepository::new(url);
        let mut is_loaded = false;
        loop {
            let step = async {
                let from = repository.current()?;
                if !is_loaded {
                    self.load(&from).await?;
                    is_loaded = true;
                }
                self.drill_if_due(&from).await
            };

            let next_due_in = step.await.unwrap_or_else(|error| {
                eprintln!("{}  restore drill: {error}", time(now_ms()));
                None
            });
            tokio::time::sleep(next_due_in.unwrap_or(retry_delay)).await;
        }
    }

    /// Loads the history from the object store. A corrupted history is replaced by an empty one.
    async fn load(&self, from: &BackupRepository) -> Result<(), BackupError> {
        let mut history: RestoreDrillHistory = match from.note(HISTORY_NOTE).await {
            Err(BackupError::Damaged { .. }) => RestoreDrillHistory::default(),
            result => result?.unwrap_or_default(),
        };
        history.count_interruptions();
        *self.history.lock() = history;
        Ok(())
    }

    /// Runs a *drill*, which is a trial restore of the newest backup, if one is due. Returns the
    /// time until the next drill, or `None` if there is no backup to restore yet.
    ///
    /// A failed drill is recorded in the history. `Err` means that the history could not be saved.
    async fn drill_if_due(
        &self,
        repository: &BackupRepository,
    ) -> Result<Option<Duration>, BackupError> {
        let mut history = self.history.lock().clone();
        let due_in = history.due_in(self.interval, now_ms());
        if !due_in.is_zero() {
            return Ok(Some(due_in));
        }

        let is_first_drill = history.began.is_none();
        if is_first_drill && has_nothing_to_restore(repository).await {
            return Ok(None);
        }

        // Save the start time before the drill runs. If this process dies during the drill, its
        // successor then sees that the drill was interrupted.
        history.begin(now_ms());
        repository.put_note(HISTORY_NOTE, &history).await?;

        self.running.store(true, Ordering::Relaxed);
        let outcome = drill(repository, &self.scratch_directory).await;
        self.running.store(false, Ordering::Relaxed);
        match &outcome {
            Ok(summary) => tell!("{}  restore drill: {summary}", time(now_ms())),
            Err(error) => eprintln!(
                "{}  the restore drill has failed: {error:#}",
                time(now_ms())
            ),
        }

        history.end(outcome.err().map(|error| format!("{error:#}")), now_ms());
        self.history.lock().clone_from(&history);
        repository.put_note(HISTORY_NOTE, &history).await?;
        Ok(Some(history.due_in(self.interval, now_ms())))
    }
}

/// A directory that is deleted when this value is dropped.
struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    /// Creates an empty scratch directory. First deletes any scratch directory that a killed
    /// process has left behind.
    fn create(parent: &Path) -> Result<Self> {
        let path = parent.join(NAME);
        drop(Self(path.clone()));
        store::ensure_private_dir(&path)
            .with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self(path))
    }

    /// Fails unless the disk has enough space to restore `backup`.
    fn ensure_room(&self, backup: &BackupManifest) -> Result<()> {
        let disk = rustix::fs::statvfs(&self.0).context("cannot read the size of the disk")?;
        // Like the broker, ignore the blocks that the file system reserves for root.
        let usable_blocks = disk.f_blocks - (disk.f_bfree - disk.f_bavail);
        let reserved_bytes = usable_blocks * disk.f_frsize / 100 * FREE_PERCENT;
        let available_bytes = (disk.f_bavail * disk.f_frsize).saturating_sub(reserved_bytes);

        // Add a quarter of the log's size for the consume queues and the index. Also add two whole
        // segments, because the log's last file and the file after it are allocated at full size.
        let log_bytes = backup.end_phy_offset - backup.start();
        let needed_bytes = log_bytes + log_bytes / 4 + 2 * backup.segment_size;

        ensure!(
            needed_bytes <= available_bytes,
            "the store needs {}, and {} has room for {}: give the drill a larger volume",
            size(needed_bytes),
            self.0.display(),
            size(available_bytes)
        );
        Ok(())
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        if self.0.exists()
            && let Err(error) = fs::remove_dir_all(&self.0)
        {
            eprintln!("warning: cannot delete {}: {error}", self.0.display());
        }
    }
}

/// Runs one drill: restores the newest backup into a scratch directory under `directory`, starts a
/// broker on the restored store, and reads the broker's queues. Returns a summary for the log, or
/// the reason why the drill has failed.
async fn drill(repository: &BackupRepository, directory: &Path) -> Result<String> {
    let scratch = ScratchDirectory::create(directory)?;
    let newest = backup::log_manifest(repository, &RestorePoint::Newest).await?;
    scratch.ensure_room(&newest)?;

    // If the backup comes from a dledger group, the restored broker becomes the only member of a
    // new group.
    let member_id = newest.dledger.then(|| names::member_id(0));
    let store = scratch.0.join("store");
    let restored = backup::restore(
        repository,
        &store,
        RestorePoint::Newest,
        member_id.as_deref(),
    )
    .await?;

    // The broker gets a name server of its own, so that no client of the real cluster finds the
    // broker. With port 0, the system chooses a free port.
    let name_server = namesrv::NameServer::start(namesrv::NamesrvConfig {
        bind_address: Ipv4Addr::LOCALHOST.to_string(),
        listen_port: 0,
        http_port: 0,
        kv_config_path: scratch.0.join("kvConfig.json"),
        config_store_path: scratch.0.join("namesrv.properties"),
        ..namesrv::NamesrvConfig::default()
    })
    .await?;

    // Shut the name server down even if the check fails.
    let name_servers = name_server.address().to_string();
    let check_result = check_store(
        &store,
        member_id.as_deref(),
        &name_servers,
        restored.end_phy_offset,
    )
    .await;
    name_server.shutdown().await;
    let message_count = check_result?;

    Ok(format!(
        "restored {} of {}; a broker serves {}",
        size(restored.restored_bytes),
        time(restored.metadata_time_ms),
        protocol::wording::plural(message_count, "message")
    ))
}

/// Whether `repository` is known to have no backup, or only a backup with an empty log. If the
/// check fails with an error, returns false. The drill then runs, fails, and reports that error.
async fn has_nothing_to_restore(repository: &BackupRepository) -> bool {
    match backup::log_manifest(repository, &RestorePoint::Newest).await {
        Ok(newest) => newest.log.is_empty(),
        Err(error) => error.is_backup_missing(),
    }
}

/// Starts a broker on the restored store, checks it, and stops it. Returns the number of messages.
///
/// `saved_end` is the end offset of the log in the backup.
async fn check_store(
    store: &Path,
    member_id: Option<&str>,
    name_servers: &str,
    saved_end: u64,
) -> Result<i64> {
    let mut broker = DrillBroker::start(store, member_id, name_servers)?;
    let check_result = broker.check(saved_end).await;
    broker
        .process
        .kill()
        .await
        .context("cannot stop the broker")?;
    check_result
}

/// The process that serves the restored store, and a client for it.
struct DrillBroker {
    process: Child,
    log: PathBuf,
    admin: AdminClient,
}

impl DrillBroker {
    /// Returns the configuration of the broker that a drill starts on the restored `store`. `user`
    /// is the broker's only user. `member_id` is set if the store comes from a dledger group. The
    /// broker then forms a group of one, with that id.
    fn config(
        store: &Path,
        member_id: Option<&str>,
        name_servers: &str,
        user: &security::SecretData,
    ) -> Vec<(&'static str, String)> {
        let mut settings = vec![
            ("brokerName", NAME.to_owned()),
            ("namesrvAddr", name_servers.to_owned()),
            ("storePathRootDir", store.display().to_string()),
            ("bindAddress", Ipv4Addr::LOCALHOST.to_string()),
            ("listenPort", "0".to_owned()),
            ("httpPort", "0".to_owned()),
            ("workerThreads", "1".to_owned()),
            ("cleanFileForciblyEnable", "false".to_owned()),
            ("authenticationEnabled", "true".to_owned()),
            ("authorizationEnabled", "true".to_owned()),
            ("initAuthenticationUser", json!(user).to_string()),
        ];

        // Even a lone dledger member needs a peer address, and credentials for requests between
        // members. Nobody connects to that address, so any port will do.
        if let Some(id) = member_id {
            let account = json!({"accessKey": NAME, "secretKey": user[security::PASSWORD]});
            settings.extend([
                (security::BROKERS_USER, account.to_string()),
                ("enableDLegerCommitLog", "true".to_owned()),
                ("dLegerGroup", NAME.to_owned()),
                ("dLegerSelfId", id.to_owned()),
                ("dLegerPeers", format!("{id}-{}:0", Ipv4Addr::LOCALHOST)),
            ]);
        }
        settings
    }

    /// Starts a broker process on the restored `store`. `member_id` is set if the store comes from
    /// a dledger group. The broker then forms a group of one, with that id.
    fn start(store: &Path, member_id: Option<&str>, name_servers: &str) -> Result<Self> {
        let user = security::user(NAME, crate::state::secrets::random()?);
        let environment = Self::config(store, member_id, name_servers, &user)
            .into_iter()
            .map(|(key, value)| (environment_name(key), value));

        // Run the current executable as `mqbroker`, configured only through environment variables.
        // The variable `SUPERVISED` makes the broker exit if the current process dies.
        let log = store.with_extension("log");
        let log_file =
            File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
        let program = std::env::current_exe().context("cannot find this program's own file")?;
        let process = Command::new(program)
            .arg("mqbroker")
            .env_clear()
            .envs(environment)
            .env(SUPERVISED, std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log_file)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start a broker")?;

        // The client signs its requests as the broker's only user.
        let client = RemotingClient::new(ClientConfig {
            credentials: Some(Arc::new(Credentials {
                access_key: NAME.to_owned(),
                secret_key: user[security::PASSWORD].clone(),
                security_token: None,
            })),
            ..ClientConfig::default()
        });
        let admin = AdminClient::new(client, name_servers).with_timeout(REQUEST_TIMEOUT);
        Ok(Self {
            process,
            log,
            admin,
        })
    }

    /// Returns the broker's address and the end offset of its log. Fails unless the broker is
    /// registered and ready.
    async fn ready(&self) -> Result<(String, i64)> {
        let mut masters = self.admin.masters(None).await?;
        let address = masters.remove(NAME).context("it has not registered")?;
        let info = self.admin.broker_runtime_info(&address).await?;
        if let Some(why) = info.not_ready_reason {
            bail!(why);
        }
        let end = info.commit_log_max_offset;
        Ok((address, end.context("it reports no commitLogMaxOffset")?))
    }

    /// Polls [`Self::ready`] until it succeeds, the broker exits, or [`START_TIMEOUT`] has passed.
    async fn wait_ready(&mut self) -> Result<(String, i64)> {
        let started_at = Instant::now();
        loop {
            if let Some(status) = self.process.try_wait()? {
                let log = fs::read_to_string(&self.log)
                    .unwrap_or_else(|error| format!("its log cannot be read: {error}"));
                let last_line = log.lines().last().unwrap_or_default();
                bail!("a broker does not start with the restored store ({status}): {last_line}");
            }

            match self.ready().await {
                Err(_) if started_at.elapsed() < START_TIMEOUT => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                result => return result.context("the broker with the restored store is not ready"),
            }
        }
    }

    /// Checks that the broker has recovered the whole restored log, and reads the first and the
    /// last message of each queue. Returns the total number of messages in the queues.
    ///
    /// `saved_end` is the end offset of the log in the backup. The broker's recovery cuts off a
    /// corrupted tail, so a shorter log means that the backup is damaged.
    async fn check(&mut self, saved_end: u64) -> Result<i64> {
        let (broker, recovered_end) = self.wait_ready().await?;
        ensure!(
            u64::try_from(recovered_end).unwrap_or(0) >= saved_end,
            "the restored log has {saved_end} bytes, but a broker accepts only the first {recovered_end}"
        );

        let admin = &self.admin;
        // Without a known version of the topic table, the broker always returns its topics.
        let known_version = None;
        let response = admin.changed_user_topics(&broker, known_version).await?;
        let topics = response.unwrap_or_default().topic_config_table;

        let mut message_count = 0;
        for (topic, config) in &topics {
            for queue_id in 0..config.read_queue_nums {
                let min_offset = admin.min_offset(&broker, topic, queue_id).await?;
                let max_offset = admin.max_offset(&broker, topic, queue_id).await?;
                message_count += max_offset - min_offset;
                if min_offset == max_offset || !config.readable() {
                    continue;
                }

                let max_messages = 1;
                for offset in [min_offset, max_offset - 1] {
                    let (pulled_messages, _) = admin
                        .pull(&broker, topic, queue_id, offset, max_messages)
                        .await?;
                    ensure!(
                        !pulled_messages.is_empty(),
                        "message {offset} of queue {queue_id} of {topic} cannot be read"
                    );
                }
            }
        }

        Ok(message_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later versions must be able to read the history that this version stores.
    #[test]
    fn the_stored_drill_history_keeps_its_field_names() {
        let stored = r#"{"began":1,"unfinished":2,"last":{"time":3,"durationMs":4,"error":"x"},"succeeded":5}"#;
        let history: RestoreDrillHistory = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&history).unwrap(), stored);
    }

    #[test]
    fn a_drill_that_failed_or_was_interrupted_is_repeated_sooner() {
        let day = 24 * RETRY_AFTER;
        let mut record = RestoreDrillHistory::default();
        assert_eq!(record.due_in(day, 5), Duration::ZERO);
        record.begin(0);
        record.end(None, 1_000);
        assert_eq!(record.due_in(day, 3_000), day - Duration::from_secs(2));
        record.begin(4_000);
        record.end(Some("damaged".to_owned()), 5_000);
        assert_eq!(record.due_in(day, 5_000), RETRY_AFTER);
        assert_eq!(record.succeeded, Some(1_000));

        record.end(None, 6_000);
        for has_failed in [false, true] {
            record.begin(7_000);
            record.count_interruptions();
            assert_eq!(record.due_in(day, 7_000), RETRY_AFTER);
            assert_eq!(record.last.as_ref().unwrap().error.is_some(), has_failed);
        }
    }

    #[test]
    fn a_drill_does_not_fill_the_disk() {
        let parent = tempfile::tempdir().unwrap();
        let scratch = ScratchDirectory::create(parent.path()).unwrap();
        let huge = BackupManifest {
            segment_size: 1 << 60,
            ..BackupManifest::default()
        };
        let error = scratch.ensure_room(&huge).unwrap_err().to_string();
        assert!(error.contains("larger volume"), "{error}");
        drop(scratch);
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }
}
