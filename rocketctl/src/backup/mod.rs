//! The `backup` commands.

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

use crate::confirm::{ConfirmArgs, MessageLoss};
use crate::output::{OutputFormat, TextTable, format_duration, or_dash, size, time};
use crate::time_args::{at, duration, now_ms, timestamp_ms_ago};

/// The number of backups for which `backup list` shows a size, starting with the newest backup. The
/// number is limited because reading each size costs a request.
const MAX_LISTED_SIZES: usize = 50;

#[derive(Subcommand, Debug)]
pub(crate) enum BackupCommand {
    /// Back up a broker's store, even while the broker runs. Uploads only data that no earlier
    /// backup contains
    Create(BackupCreateArgs),
    /// List all backups with their times and names. Sizes are shown for the newest backups only
    List(BackupListArgs),
    /// Check that a backup can be restored, by comparing the checksums of all its objects and
    /// records
    Verify(BackupVerifyArgs),
    /// Restore a broker's store into an empty directory
    Restore(BackupRestoreArgs),
    /// Test the newest backup: restore it, start a temporary broker on it, and read from every
    /// queue
    Drill(drill::RestoreDrillArgs),
    /// Delete old backups
    Prune(BackupPruneArgs),
    /// Fill the empty volume of a new cluster's broker from the backups of another cluster
    #[command(hide = true)]
    RestorePod(pod::RestorePodFromBackupArgs),
}

impl BackupCommand {
    /// Returns whether this command runs the agent, which makes backups until it is stopped.
    pub(crate) fn is_agent(&self) -> bool {
        matches!(self, Self::Create(args) if args.every.is_some())
    }
}

#[derive(Args, Debug)]
pub(crate) struct BackupCreateArgs {
    /// The broker's store directory (storePathRootDir)
    #[arg(long, value_name = "DIR")]
    store: PathBuf,
    /// The commit log directory; needed if the broker sets storePathCommitLog or
    /// storePathDLedgerCommitLog
    #[arg(long, value_name = "DIR")]
    commit_log: Option<PathBuf>,
    /// Where to store the backups: s3://bucket/directory, or a local directory. Each broker group
    /// needs its own location
    #[arg(long, value_name = "URL")]
    to: String,
    /// Keep running, and make a backup at this interval, for example 30s
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    every: Option<Duration>,
    /// Delete backups that are older than this, for example 7d (default: keep all)
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    keep: Option<Duration>,
    /// Give the backup a name, for use with `restore --name`. A named backup is protected from
    /// pruning
    #[arg(long, value_name = "NAME", conflicts_with = "every")]
    name: Option<String>,
    /// Serve metrics and accept requests for named backups on this address
    #[arg(long, value_name = "ADDRESS:PORT", requires = "every", hide = true)]
    listen: Option<SocketAddr>,
    /// On SIGTERM, wait for the broker to exit and then make a final backup
    #[arg(long = "last", requires = "every", hide = true)]
    sidecar: bool,
    /// Also run a restore drill, like `backup drill`, at this interval, for example 1d
    #[arg(long, value_name = "DURATION", value_parser = duration, requires_all = ["every", "drill_dir"])]
    drill_every: Option<Duration>,
    /// A directory with enough space for the store that a drill restores
    #[arg(long, value_name = "DIR", requires = "drill_every")]
    drill_dir: Option<PathBuf>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Args, Debug)]
pub(crate) struct BackupListArgs {
    /// Location of the backups: s3://bucket/directory, or a local directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct BackupVerifyArgs {
    /// Location of the backups: s3://bucket/directory, or a local directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// Check the objects that a restore to this time needs (default: the newest backup)
    #[arg(long, value_name = "TIME", value_parser = at)]
    at: Option<Timestamp>,
}

#[derive(Args, Debug)]
pub(crate) struct BackupRestoreArgs {
    /// Location of the backups: s3://bucket/directory, or a local directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// An empty directory, which becomes the store of a new broker (storePathRootDir)
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Restore the state at this time, such as 2026-01-31T12:00:00Z, or '2026-01-31 12:00:00' in
    /// local time (default: the newest backup)
    #[arg(long, value_name = "TIME", value_parser = at)]
    at: Option<Timestamp>,
    /// Restore the backup with this name
    #[arg(long, value_name = "NAME", conflicts_with = "at")]
    name: Option<String>,
    /// The dLegerSelfId of the new member, for example n0; needed for the backup of a dledger group
    #[arg(long, value_name = "ID", value_parser = member)]
    member: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct BackupPruneArgs {
    /// Location of the backups: s3://bucket/directory, or a local directory
    #[arg(long, value_name = "URL")]
    from: String,
    /// Keep the backups needed to restore to any time within this period, for example 7d, and
    /// delete older ones
    #[arg(long, value_name = "DURATION", value_parser = duration, required_unless_present = "name")]
    keep: Option<Duration>,
    /// Remove this name from its backup, so that the backup can be pruned like any other
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Validates the value of `--member`, which becomes part of a directory name.
fn member(text: &str) -> Result<String> {
    match names::member_ordinal(text) {
        Some(ordinal) if ordinal >= 0 => Ok(text.to_owned()),
        _ => bail!(
            "`{text}` is not a valid dLegerSelfId: expected n followed by a number, such as n0"
        ),
    }
}

/// Returns the restore point that the options `--at` and `--name` select.
fn selected_restore_point(at: Option<Timestamp>, name: Option<&String>) -> RestorePoint {
    match name {
        Some(name) => RestorePoint::Name(name.clone()),
        None => at.map(Timestamp::as_millisecond).into(),
    }
}

/// Returns the `/metrics` page of a backup sidecar that has just started.
pub fn backup_metrics() -> String {
    agent::metrics()
}

pub(crate) async fn run(command: &BackupCommand) -> Result<()> {
    crate::servers::exit_with_supervisor()?;
    match command {
        BackupCommand::Create(args) => create(args).await,
        BackupCommand::List(args) => list(args).await,
        BackupCommand::Verify(args) => verify(args).await,
        BackupCommand::Restore(args) => restore(args).await,
        BackupCommand::Prune(args) => prune(args).await,
        BackupCommand::Drill(args) => drill::run(args).await,
        BackupCommand::RestorePod(args) => pod::restore(args).await,
    }
}

async fn list(args: &BackupListArgs) -> Result<()> {
    let repository = BackupRepository::open(&args.from)?;
    let mut names = repository.names_by_time().await?;
    let sizes = backup::sizes(&repository, MAX_LISTED_SIZES).await?;
    let times = backup::list(&repository).await?;

    let rows: Vec<BackupListEntry> = times
        .into_iter()
        .map(|time| BackupListEntry {
            time,
            bytes: sizes.get(&time).copied(),
            names: names.remove(&time).unwrap_or_default(),
        })
        .collect();

    args.output.show(&rows, || {
        if rows.is_empty() {
            eprintln!("{} contains no backup", args.from);
            return;
        }
        let mut table = TextTable::new(["TIME", "AGE", "SIZE", "NAMES"]);
        rows.iter().for_each(|row| table.row(row.cells()));
        table.print();
    })
}

async fn verify(args: &BackupVerifyArgs) -> Result<()> {
    let at_ms = args.at.map(Timestamp::as_millisecond);
    let outcome = backup::verify(&BackupRepository::open(&args.from)?, at_ms).await?;
    if !outcome.faults.is_empty() {
        bail!(
            "this backup cannot be restored:\n{}",
            outcome.faults.join("\n")
        );
    }
    if !outcome.corrupted_records.is_empty() {
        let lines = Vec::from_iter(outcome.corrupted_records.iter().map(ToString::to_string));
        bail!(
            "this backup contains records that were corrupted on the broker's disk:\n{}",
            lines.join("\n")
        );
    }

    say!(
        "checked {} with {}: the backup can be restored",
        plural(outcome.checked_object_count, "object"),
        size(outcome.checked_bytes)
    );
    Ok(())
}

/// Runs `backup restore`, and prints how to start a broker on the restored store.
async fn restore(args: &BackupRestoreArgs) -> Result<()> {
    let repository = BackupRepository::open(&args.from)?.with_progress(draw_progress);
    let restore_point = selected_restore_point(args.at, args.name.as_ref());
    let member_id = args.member.as_deref();

    // The error `OfGroup` means that the backup comes from a dledger group, and cannot be restored
    // without a member id. Tell the user about the option `--member`.
    let outcome = match backup::restore(&repository, &args.to, restore_point, member_id).await {
        Err(error @ backup::BackupError::OfGroup { .. }) => {
            return Err(error).context("add --member n0 for the member n0 of a new group");
        }
        result => result?,
    };

    let directory = std::path::absolute(&args.to)?;
    say!(
        "restored {} to {}, with the topics, consumer groups and consumer offsets of {}",
        size(outcome.restored_bytes),
        directory.display(),
        time(outcome.metadata_time_ms)
    );

    // Tell the user what to do next.
    match member_id {
        None => say!(
            "start a broker with storePathRootDir={}, under any brokerName",
            directory.display()
        ),
        Some(id) => say!(
            "start the member {id} of a new group with storePathRootDir={}; the group starts once all its members are \
             running, each with this backup or with an empty directory",
            directory.display()
        ),
    }
    Ok(())
}

/// Runs `backup prune`, which has two options:
///
/// - `--name` removes the given name from its backup. A name protects a backup from deletion, so
///   that protection ends.
/// - `--keep` gives a period that ends now. Only the backups that are needed to restore to a time
///   in that period are kept. The others are deleted, unless they have a name.
async fn prune(args: &BackupPruneArgs) -> Result<()> {
    let repository = BackupRepository::open(&args.from)?;
    let cutoff_ms = args.keep.map(timestamp_ms_ago);

    // Ask for confirmation of all effects before changing anything.
    let mut effects = Vec::new();
    if let Some(name) = &args.name {
        let name_exists = repository.names().await?.contains(name);
        ensure!(name_exists, "no backup has the name {name}");
        effects.push(format!(
            "the backup {name} is no longer protected from deletion"
        ));
    }
    if let Some(cutoff_ms) = cutoff_ms {
        effects.push(format!(
            "this deletes the backups that are needed only to restore to a time before {}",
            time(cutoff_ms)
        ));
    }
    args.confirm
        .confirm(MessageLoss::Deleted, &effects.join("; "))?;

    if let Some(name) = &args.name {
        repository.remove_name(name).await?;
        say!("no backup has the name {name} any more");
    }
    if let Some(cutoff_ms) = cutoff_ms {
        let outcome = backup::prune(&repository, cutoff_ms, now_ms()).await?;
        say!(
            "deleted {} and {}",
            plural(outcome.deleted_backup_count, "backup"),
            plural(outcome.deleted_object_count, "object")
        );
    }
    Ok(())
}

/// Runs `backup create`: makes one backup. With `--name`, the new backup then gets that name. With
/// `--keep`, older backups are then deleted. With `--every`, the backup agent runs instead, which
/// makes backups periodically.
async fn create(args: &BackupCreateArgs) -> Result<()> {
    if args.keep.is_some() {
        let effect = format!("this deletes the older backups in {}", args.to);
        args.confirm.confirm(MessageLoss::Deleted, &effect)?;
    }
    if let Some(every) = args.every {
        return agent::run(args, every).await;
    }

    let repository = BackupRepository::create(&args.to)?;
    if let Some(name) = &args.name
        && let Some(existing) = repository.named(name).await?
    {
        ensure_name_unused(name, &existing, &args.to, now_ms())?;
    }

    let repository = repository.with_progress(draw_progress);
    let mut source = BackupSourceStore::new(args.store.clone(), args.commit_log.clone());
    let outcome = source.back_up(&repository, now_ms()).await?;
    let report_unchanged = true;
    print_outcome(&outcome, report_unchanged);

    if let Some(name) = &args.name {
        // The store's log may be shorter than the log in the newest existing backup. In that case,
        // no new backup was made, so there is nothing to name.
        ensure!(
            outcome.lagging_store_end_phy_offset.is_none(),
            "there is no backup {name}: the broker is still copying its log, or it is a new broker that uses the backup directory of another broker"
        );
        let requester_id = ""; // No requester needs to recognize this backup later.
        let keep_until = None; // The name never expires.
        source
            .name_newest_backup(&repository, name, requester_id, keep_until)
            .await?;
    }
    if let Some(keep) = args.keep {
        let cutoff_ms = timestamp_ms_ago(keep);
        source.prune(&repository, cutoff_ms, now_ms()).await?;
    }

    if let Some(corruption) = describe_corruption(&outcome) {
        bail!("{corruption}");
    }
    Ok(())
}

/// Describes the corrupted records in a backup, if it has any.
fn describe_corruption(outcome: &BackupCreateOutcome) -> Option<String> {
    let (file, first_records) = outcome.corrupted_records.first()?;
    Some(format!(
        "the backup is complete, but contains {} of the log, which a later backup replaces once the broker has \
         repaired its log; the first is in {}: {first_records}",
        plural(outcome.corrupted_records.len(), "corrupted range"),
        file.display()
    ))
}

/// Fails if `name` belongs to the backup `other` and has not expired. If a new backup took the
/// name, `other` would no longer be protected from pruning.
fn ensure_name_unused(name: &str, other: &NamedBackup, url: &str, now_ms: i64) -> Result<()> {
    ensure!(
        other.keep_until.is_some_and(|until| until <= now_ms),
        "the backup of {} has the name {name} already, so no new one was made: choose another name, or free this one with \
         `rocketctl backup prune --from {url} --name {name}`",
        time(other.time)
    );
    Ok(())
}

/// One row of `backup list`.
#[derive(Debug, Serialize)]
struct BackupListEntry {
    /// When the backup started, in milliseconds since 1970.
    time: i64,
    /// The number of bytes that a restore writes; known only for the newest backups.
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

/// Prints the outcome of a backup. If nothing was uploaded, prints a line only if
/// `report_unchanged` is set.
fn print_outcome(outcome: &BackupCreateOutcome, report_unchanged: bool) {
    if let Some(lost_range) = &outcome.expired_unsaved_phy_offsets {
        eprintln!(
            "warning: the broker deleted {} of its log before they were saved; make backups more often than it deletes \
             files (fileReservedTime)",
            size(lost_range.end - lost_range.start)
        );
    }

    if outcome.uploaded_bytes > 0 {
        tell!(
            "{}  saved {}",
            time(outcome.time_ms),
            size(outcome.uploaded_bytes)
        );
    } else if report_unchanged {
        tell!("{}  nothing new", time(now_ms()));
    }
}

/// Redraws the progress bar, if standard error is a terminal. The cursor stays below the bar, so
/// that an error gets its own line.
fn draw_progress(done_bytes: u64, total_bytes: u64) {
    let mut stderr = std::io::stderr();
    if total_bytes > 0 && stderr.is_terminal() {
        // Except on the first call, move the cursor up and erase the previous bar.
        let erase = if done_bytes == 0 { "" } else { "\x1b[A\x1b[2K" };
        let _ = writeln!(stderr, "{erase}{}", progress_bar(done_bytes, total_bytes));
    }
}

fn progress_bar(done_bytes: u64, total_bytes: u64) -> String {
    let percent = done_bytes * 100 / total_bytes;
    let bar = "=".repeat(percent as usize / 4);
    format!(
        "[{bar:<25}] {percent:>3}%  {} of {}",
        size(done_bytes),
        size(total_bytes)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_keeps_its_name_until_the_name_expires() {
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
