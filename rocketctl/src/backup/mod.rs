//! The commands of `backup`.

mod agent;
mod drill;
mod pod;

use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use backup::{BackupCreateOutcome, BackupRepository, BackupSourceStore, NamedBackup, RestorePoint};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use operator_core::names;
use protocol::wording::plural;
use serde::Serialize;

use crate::confirm::{ConfirmArgs, MessageLossToConfirm};
use crate::output::{OutputFormat, TextTable, format_duration, or_dash, time};
use crate::time_args::{at, before, duration, now_ms};

/// `list` shows the sizes of this many backups, because each costs a request.
const MAX_LISTED_SIZES: usize = 50;

#[derive(Subcommand, Debug)]
pub(crate) enum BackupCommand {
    /// Save a broker's store while the broker runs. Uploads only what no earlier backup has
    Create(BackupCreateArgs),
    /// List all backups with their times and names, and the newest with their sizes
    List(BackupListArgs),
    /// Read all objects that a restore needs, and compare their checksums
    Verify(BackupVerifyArgs),
    /// Restore a broker's store into an empty directory
    Restore(BackupRestoreArgs),
    /// Restore the newest backup for a test: start a broker with it, and read from all queues
    Drill(drill::RestoreDrillArgs),
    /// Delete old backups
    Prune(BackupPruneArgs),
    /// Fill the empty volume of a new cluster's broker from the backups of another cluster
    #[command(hide = true)]
    RestorePod(pod::RestorePodFromBackupArgs),
}

impl BackupCommand {
    /// Whether it makes backups until it is stopped.
    pub(crate) fn is_agent(&self) -> bool {
        matches!(self, Self::Create(args) if args.every.is_some())
    }
}

#[derive(Args, Debug)]
pub(crate) struct BackupCreateArgs {
    /// The broker's store (storePathRootDir)
    #[arg(long, value_name = "DIR")]
    store: PathBuf,
    /// The commit log, if storePathCommitLog or storePathDLedgerCommitLog is set
    #[arg(long, value_name = "DIR")]
    commit_log: Option<PathBuf>,
    /// Where to save: s3://bucket/directory, or a directory. Each broker group needs its own
    #[arg(long, value_name = "URL")]
    to: String,
    /// Continue, with a backup in this interval, for example 30s
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    every: Option<Duration>,
    /// Delete backups that are older than this, for example 7d (default: keep all)
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    keep: Option<Duration>,
    /// Give the backup a name, for `restore --name`. No `prune` deletes it
    #[arg(long, value_name = "NAME", conflicts_with = "every")]
    name: Option<String>,
    /// Serve metrics on this address, and let others ask for backups with a name
    #[arg(long, value_name = "ADDRESS:PORT", requires = "every", hide = true)]
    listen: Option<SocketAddr>,
    /// When this process is told to stop, wait for the end of the broker and make a last backup
    #[arg(long = "last", requires = "every", hide = true)]
    sidecar: bool,
    /// Do what `backup drill` does in this interval, for example 1d
    #[arg(long, value_name = "DURATION", value_parser = duration, requires_all = ["every", "drill_dir"])]
    drill_every: Option<Duration>,
    /// A directory with room for the restored store of a drill
    #[arg(long, value_name = "DIR", requires = "drill_every")]
    drill_dir: Option<PathBuf>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Args, Debug)]
pub(crate) struct BackupListArgs {
    /// s3://bucket/directory, or a directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct BackupVerifyArgs {
    /// s3://bucket/directory, or a directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// Check what a restore to this time needs (default: the newest backup)
    #[arg(long, value_name = "TIME", value_parser = at)]
    at: Option<Timestamp>,
}

#[derive(Args, Debug)]
pub(crate) struct BackupRestoreArgs {
    /// s3://bucket/directory, or a directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// An empty directory, which becomes the store of a new broker (storePathRootDir)
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Restore the state of this time: 2026-01-31T12:00:00Z, or '2026-01-31 12:00:00' in local time
    /// (default: the newest backup)
    #[arg(long, value_name = "TIME", value_parser = at)]
    at: Option<Timestamp>,
    /// Restore the backup with this name
    #[arg(long, value_name = "NAME", conflicts_with = "at")]
    name: Option<String>,
    /// For the backup of a dledger group: the dLegerSelfId of the new member, for example n0
    #[arg(long, value_name = "ID", value_parser = member)]
    member: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct BackupPruneArgs {
    /// s3://bucket/directory, or a directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// A restore remains possible to any time in this period before now, for example 7d
    #[arg(long, value_name = "DURATION", value_parser = duration, required_unless_present = "name")]
    keep: Option<Duration>,
    /// Take this name from its backup, so that the backup is deleted like all others
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// The id becomes the name of a directory.
fn member(text: &str) -> Result<String> {
    match names::member_ordinal(text) {
        Some(ordinal) if ordinal >= 0 => Ok(text.to_owned()),
        _ => bail!("`{text}` is no dLegerSelfId: expected n0, n1 or another number"),
    }
}

/// What the options `--at` and `--name` ask for.
fn point(at: Option<Timestamp>, name: Option<&String>) -> RestorePoint {
    match name {
        Some(name) => RestorePoint::Name(name.clone()),
        None => at.map(Timestamp::as_millisecond).into(),
    }
}

/// What a sidecar for backups says on `/metrics`.
pub fn backup_metrics() -> String {
    agent::metrics()
}

pub(crate) async fn run(command: &BackupCommand) -> Result<()> {
    crate::servers::exit_with_supervisor()?;
    match command {
        BackupCommand::Create(args) => create(args).await,
        BackupCommand::List(args) => {
            let from = BackupRepository::open(&args.from)?;
            let mut names = from.names_by_time().await?;
            let sizes = backup::sizes(&from, MAX_LISTED_SIZES).await?;
            let times = backup::list(&from).await?.into_iter();
            let rows: Vec<BackupListEntry> = times
                .map(|time| BackupListEntry {
                    time,
                    bytes: sizes.get(&time).copied(),
                    names: names.remove(&time).unwrap_or_default(),
                })
                .collect();
            args.output.show(&rows, || {
                if rows.is_empty() {
                    return eprintln!("{} contains no backup", args.from);
                }
                let mut table = TextTable::new(["TIME", "AGE", "SIZE", "NAMES"]);
                rows.iter().for_each(|row| table.row(row.cells()));
                table.print();
            })
        }
        BackupCommand::Verify(args) => {
            let at = args.at.map(Timestamp::as_millisecond);
            let verified = backup::verify(&BackupRepository::open(&args.from)?, at).await?;
            if !verified.faults.is_empty() {
                bail!(
                    "this backup cannot be restored:\n{}",
                    verified.faults.join("\n")
                );
            }
            say!(
                "checked {} with {}: the backup can be restored",
                plural(verified.checked_object_count, "object"),
                size(verified.checked_bytes)
            );
            Ok(())
        }
        BackupCommand::Restore(args) => {
            let from = BackupRepository::open(&args.from)?.with_progress(draw_progress);
            let point = point(args.at, args.name.as_ref());
            let member = args.member.as_deref();
            let restored = match backup::restore(&from, &args.to, point, member).await {
                Err(error @ backup::BackupError::OfGroup { .. }) => {
                    return Err(error).context("add --member n0 for the member n0 of a new group");
                }
                restored => restored?,
            };
            let directory = std::path::absolute(&args.to)?;
            say!(
                "restored {} to {}, with the topics, consumer groups and consumer offsets of {}",
                size(restored.restored_bytes),
                directory.display(),
                time(restored.metadata_time_ms)
            );
            match member {
                None => say!(
                    "start a broker with storePathRootDir={}, under any brokerName",
                    directory.display()
                ),
                Some(id) => say!(
                    "start the member {id} of a new group with storePathRootDir={}; the group begins when all its members are \
                     there, each with this backup or with an empty directory",
                    directory.display()
                ),
            }
            Ok(())
        }
        BackupCommand::Prune(args) => prune(args).await,
        BackupCommand::Drill(args) => drill::run(args).await,
        BackupCommand::RestorePod(args) => pod::restore(args).await,
    }
}

async fn prune(args: &BackupPruneArgs) -> Result<()> {
    let from = BackupRepository::open(&args.from)?;
    let since = args.keep.map(before);
    let mut effects = Vec::new();
    if let Some(name) = &args.name {
        let is_known = from.names().await?.contains(name);
        ensure!(is_known, "no backup has the name {name}");
        effects.push(format!(
            "the backup {name} is no longer protected from deletion"
        ));
    }
    effects.extend(since.map(|since| {
        format!(
            "this deletes the backups that only a restore to a time before {} needs",
            time(since)
        )
    }));
    args.confirm
        .confirm(MessageLossToConfirm::Deleted, &effects.join("; "))?;
    if let Some(name) = &args.name {
        from.remove_name(name).await?;
        say!("no backup has the name {name} any more");
    }
    if let Some(since) = since {
        let pruned = backup::prune(&from, since, now_ms()).await?;
        say!(
            "deleted {} and {}",
            plural(pruned.deleted_backup_count, "backup"),
            plural(pruned.deleted_object_count, "object")
        );
    }
    Ok(())
}

async fn create(args: &BackupCreateArgs) -> Result<()> {
    if args.keep.is_some() {
        let effect = format!("this deletes the older backups in {}", args.to);
        args.confirm
            .confirm(MessageLossToConfirm::Deleted, &effect)?;
    }
    if let Some(every) = args.every {
        return agent::run(args, every).await;
    }
    let to = BackupRepository::create(&args.to)?;
    if let Some(name) = &args.name
        && let Some(other) = to.named(name).await?
    {
        ensure_name_unused(name, &other, &args.to, now_ms())?;
    }
    let to = to.with_progress(draw_progress);
    let mut source = BackupSourceStore::new(args.store.clone(), args.commit_log.clone());
    let created = source.back_up(&to, now_ms()).await?;
    report(&created, true);
    if let Some(name) = &args.name {
        ensure!(
            created.lagging_store_end_phy_offset.is_none(),
            "there is no backup {name}: the broker is still copying its log, or is a new one with the directory of another"
        );
        source.name(&to, name, "", None).await?;
    }
    if let Some(keep) = args.keep {
        source.prune(&to, before(keep), now_ms()).await?;
    }
    Ok(())
}

/// Refuses to take a name from a backup, which would then be deleted like all others.
fn ensure_name_unused(name: &str, other: &NamedBackup, url: &str, now_ms: i64) -> Result<()> {
    ensure!(
        other.keep_until.is_some_and(|until| until <= now_ms),
        "the backup of {} has the name {name} already, so no new one was made: choose another name, or free this one with \
         `rocketctl backup prune --from {url} --name {name}`",
        time(other.time)
    );
    Ok(())
}

/// A backup in the list.
#[derive(Debug, Serialize)]
struct BackupListEntry {
    /// When it began, in milliseconds since 1970.
    time: i64,
    /// What a restore writes; known only for the newest backups.
    bytes: Option<u64>,
    names: Vec<String>,
}

impl BackupListEntry {
    fn cells(&self) -> [String; 4] {
        let age = u64::try_from(now_ms() - self.time).unwrap_or(0);
        [
            time(self.time),
            format_duration(Duration::from_millis(age)),
            or_dash(self.bytes.map(size)),
            self.names.join(", "),
        ]
    }
}

/// Prints a line for a new backup, and with `always` also if nothing has changed.
fn report(created: &BackupCreateOutcome, always: bool) {
    if let Some(missed) = &created.expired_unsaved_phy_offsets {
        eprintln!(
            "warning: the broker deleted {} of its log before they were saved; make backups more often than it deletes \
             files (fileReservedTime)",
            size(missed.end - missed.start)
        );
    }
    if created.uploaded_bytes > 0 {
        tell!(
            "{}  saved {}",
            time(created.time_ms),
            size(created.uploaded_bytes)
        );
    } else if always {
        tell!("{}  nothing new", time(now_ms()));
    }
}

fn size(bytes: u64) -> String {
    match bytes {
        0..1_024 => plural(bytes, "byte"),
        1_024..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1_024.0),
        1_048_576..1_073_741_824 => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
        _ => format!("{:.1} GiB", bytes as f64 / 1_073_741_824.0),
    }
}

/// Redraws the progress bar, if standard error is a terminal. The cursor stays below the bar, so
/// that an error gets its own line.
fn draw_progress(done: u64, total: u64) {
    let mut stderr = std::io::stderr();
    if total > 0 && stderr.is_terminal() {
        let erase = if done == 0 { "" } else { "\x1b[A\x1b[2K" };
        let _ = writeln!(stderr, "{erase}{}", progress_bar(done, total));
    }
}

fn progress_bar(done: u64, total: u64) -> String {
    let percent = done * 100 / total;
    let bar = "=".repeat(percent as usize / 4);
    format!(
        "[{bar:<25}] {percent:>3}%  {} of {}",
        size(done),
        size(total)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_with_its_backup_until_its_time_is_over() {
        let named = |until: Option<i64>| -> NamedBackup {
            let named = serde_json::json!({
                "manifest": "", "time": 0, "bytes": 0, "id": "", "keepUntil": until
            });
            serde_json::from_value(named).unwrap()
        };
        let error = ensure_name_unused("a", &named(None), "/b", 9)
            .unwrap_err()
            .to_string();
        assert!(error.contains(&time(0)), "{error}");
        assert!(error.contains("prune --from /b --name a"), "{error}");
        assert!(ensure_name_unused("a", &named(Some(10)), "/b", 9).is_err());
        assert!(ensure_name_unused("a", &named(Some(9)), "/b", 9).is_ok());
    }

    #[test]
    fn the_progress_bar_fills_up() {
        assert_eq!(
            progress_bar(2 << 20, 5 << 20),
            "[==========               ]  40%  2.0 MiB of 5.0 MiB"
        );
    }

    #[test]
    fn times_and_durations() {
        let at = |text| at(text).map(Timestamp::as_second);
        assert_eq!(at("1970-01-02T00:00:00Z").unwrap(), 86_400);
        assert_eq!(at("1970-01-02T02:00:00+02:00").unwrap(), 86_400);
        assert!(at("1970-01-02 00:00:00").is_ok());
        assert!(
            at("yesterday")
                .unwrap_err()
                .to_string()
                .contains("local time")
        );
        assert_eq!(duration("30s").unwrap(), Duration::from_secs(30));
        assert_eq!(duration("7d").unwrap(), Duration::from_secs(7 * 86_400));
        for wrong in ["30", "0s", "-5m", "1 month"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
        assert_eq!(member("n2").unwrap(), "n2");
        for wrong in ["2", "n", "n-1", "n1/../.."] {
            assert!(member(wrong).is_err(), "{wrong}");
        }
    }
}
