//! `rocketctl store`: tools for the stores of stopped brokers (`docs/migration.md`). They verify a
//! store, compare the stores of a group, and convert the store of a Java DLedger member.

mod compare;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use config::properties::Properties;
use store::{Disk as _, JavaDLedgerPaths, JavaDLedgerStore, RealDisk};

use self::compare::{CommitLogSummary, StoreLocationArgs};
use crate::output::size;

/// The default of `diskMaxUsedSpaceRatio`. A broker begins to delete files when its disk is fuller
/// than this percentage.
const DISK_WARNING_PERCENT: u64 = 75;
/// The text that stands in place of `TERM:INDEX` for a member whose store can no longer be read.
const LOST: &str = "lost";

#[derive(Subcommand, Debug)]
pub(crate) enum StoreCommand {
    /// Check every record in the log of a stopped broker against its checksums
    Verify(StoreLocationArgs),
    /// Print where the log of a stopped broker begins and ends, as MIN-MAX:CHECKSUM
    Inspect(StoreLocationArgs),
    /// Check that a stopped broker has an intact copy of the other members' log, so that it may
    /// become master
    Compare(CompareArgs),
    /// Print where the log of a stopped DLedger member ends, as MEMBER=TERM:INDEX
    InspectDledger(BrokerConfigArgs),
    /// Write a converted copy of the member with the highest term and, within that, the highest
    /// index. The Java store is not changed
    ConvertDledger(ConvertDledgerArgs),
}

#[derive(Args, Debug)]
pub(crate) struct BrokerConfigArgs {
    /// The configuration file of the broker
    #[arg(short = 'c', long = "config", value_name = "FILE")]
    config: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct CompareArgs {
    #[command(flatten)]
    store: StoreLocationArgs,
    /// The output of inspect for another member; repeat for each member
    #[arg(long = "other", value_name = "MIN-MAX:CHECKSUM", required = true)]
    others: Vec<CommitLogSummary>,
    /// Continue even if this store has corrupted records, or lacks log files that another member has
    #[arg(long)]
    accept_loss: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ConvertDledgerArgs {
    #[command(flatten)]
    broker: BrokerConfigArgs,
    /// An empty directory for the new store, or the directory of an interrupted conversion
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// The output of inspect-dledger for another member, or MEMBER=lost; repeat for each member
    #[arg(long = "other", value_name = "MEMBER=TERM:INDEX")]
    others: Vec<DLedgerLogEnd>,
    /// Convert even if messages would be lost. Without this option, the error lists them
    #[arg(long)]
    accept_loss: bool,
}

/// The end position of a member's log.
#[derive(Clone, Debug)]
struct DLedgerLogEnd {
    member_id: String,
    /// The term and index of the last entry; `None` if the store is lost.
    last_term_and_index: Option<(u64, u64)>,
}

impl FromStr for DLedgerLogEnd {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (member, end) = text.split_once('=')?;
            let last_entry = match end.split_once(':') {
                Some((term, index)) => Some((term.parse().ok()?, index.parse().ok()?)),
                // `lost` is a valid value without a last entry. Any other text is a parse error.
                None if end == LOST => None,
                None => return None,
            };
            let member_id = member.to_owned();
            Some(Self {
                member_id,
                last_term_and_index: last_entry,
            })
        };
        parse().context("expected MEMBER=TERM:INDEX or MEMBER=lost, for example n1=3:1207")
    }
}

impl fmt::Display for DLedgerLogEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.last_term_and_index {
            Some((term, index)) => write!(f, "{}={term}:{index}", self.member_id),
            None => write!(f, "{}={LOST}", self.member_id),
        }
    }
}

/// A stopped member, as its configuration file describes it.
struct StoppedJavaDLedgerBroker {
    store: JavaDLedgerStore,
    log_end: DLedgerLogEnd,
    /// The ids of all members of its group.
    peer_ids: BTreeSet<String>,
}

/// Reads a broker's configuration file without validating its keys, because the file may have
/// values that only the Java broker supports.
fn read_properties(file: &Path) -> Result<Properties> {
    let file_name = || file.display().to_string();
    let bytes = std::fs::read(file).with_context(file_name)?;
    Properties::parse(&bytes).with_context(file_name)
}

fn store_root(properties: &Properties) -> PathBuf {
    let default = || config::broker::default_store_path(std::env::var("HOME").ok());
    let root = properties
        .get("storePathRootDir")
        .filter(|root| !root.is_empty());
    root.map_or_else(default, str::to_owned).into()
}

impl StoppedJavaDLedgerBroker {
    /// Opens the store of the DLedger member whose configuration is in `file`.
    fn open(file: &Path) -> Result<Self> {
        let properties = read_properties(file)?;
        let optional_property = |key| properties.get(key).filter(|value| !value.is_empty());
        let required_property = |key| {
            optional_property(key).with_context(|| {
                format!(
                    "{} has no {key}: it is not a DLedger member",
                    file.display()
                )
            })
        };

        let member_id = required_property("dLegerSelfId")?;

        // `dLegerPeers` has the form `n0-host:port;n1-host:port`, where `n0` and `n1` are the
        // member ids.
        let peer_ids = required_property("dLegerPeers")?
            .split(';')
            .filter_map(|peer| Some(peer.split_once('-')?.0.trim().to_owned()))
            .collect();

        let store = JavaDLedgerStore::open(dledger_paths(&properties, member_id))?;
        let last_entry = store.last_entry();
        let log_end = DLedgerLogEnd {
            member_id: member_id.to_owned(),
            last_term_and_index: Some((last_entry.term, last_entry.index)),
        };
        Ok(Self {
            store,
            log_end,
            peer_ids,
        })
    }
}

/// The directories of a member's Java store, according to its configuration.
fn dledger_paths(properties: &Properties, member_id: &str) -> JavaDLedgerPaths {
    let value = |key| properties.get(key).filter(|value| !value.is_empty());
    let split_dirs =
        |list: &str| -> Vec<PathBuf> { list.split(',').map(|dir| dir.trim().into()).collect() };

    let mut paths = JavaDLedgerPaths::new(&store_root(properties), member_id);
    if let Some(list) = value("storePathDLedgerCommitLog") {
        paths.data_dirs = split_dirs(list);
        // Like Java's DLedger, ignore `readOnlyCommitLogStorePaths` unless
        // `storePathDLedgerCommitLog` lists several directories.
        if paths.data_dirs.len() >= 2
            && let Some(read_only_list) = value("readOnlyCommitLogStorePaths")
        {
            paths.data_dirs.extend(split_dirs(read_only_list));
        }
    }
    if let Some(dir) = value("storePathCommitLog") {
        paths.commit_log_dir = dir.into();
    }
    paths
}

pub(crate) fn run(command: &StoreCommand) -> Result<()> {
    match command {
        StoreCommand::Verify(args) => {
            let checked_bytes = verify(args)?;
            say!("checked {}: all records are intact", size(checked_bytes));
            Ok(())
        }
        StoreCommand::Inspect(args) => {
            say!("{}", CommitLogSummary::of(args)?);
            Ok(())
        }
        StoreCommand::Compare(args) => {
            CommitLogSummary::of(&args.store)?.check_may_lead(&args.others, args.accept_loss)?;
            if !args.accept_loss {
                verify(&args.store).context(
                    "this store must not become the master. Choose another member, or add --accept-loss",
                )?;
            }
            say!("The logs end with the same message, so this store may become the master.");
            Ok(())
        }
        StoreCommand::InspectDledger(args) => {
            let mut member = StoppedJavaDLedgerBroker::open(&args.config)?;
            for loss in member.store.losses()? {
                eprintln!("warning: {loss}");
            }
            if member.store.is_damaged()? {
                // A damaged store does not show what this member has acknowledged, so report the
                // store as lost.
                member.log_end.last_term_and_index = None;
            }
            say!("{}", member.log_end);
            Ok(())
        }
        StoreCommand::ConvertDledger(args) => convert(args),
    }
}

/// Checks the records of a stopped store, and returns their size in bytes. Fails with a list of the
/// corrupted ranges if there are any.
fn verify(store: &StoreLocationArgs) -> Result<u64> {
    let log = store.open_log()?;
    let (checked_range, corrupted) = log.verify()?;

    let lines: Vec<String> = corrupted.iter().map(ToString::to_string).collect();
    ensure!(
        lines.is_empty(),
        "the log in {} has corrupted records:\n{}",
        log.dir().display(),
        lines.join("\n")
    );
    Ok(checked_range.end - checked_range.start)
}

/// Converts the store of a stopped member of a Java DLedger group to this broker's format, and
/// writes the result to the directory `--to`.
///
/// Fails if another member has a more recent log. Also fails if messages might be lost, unless
/// `--accept-loss` is given.
fn convert(args: &ConvertDledgerArgs) -> Result<()> {
    let StoppedJavaDLedgerBroker {
        store,
        log_end,
        peer_ids,
    } = StoppedJavaDLedgerBroker::open(&args.broker.config)?;

    // Collect the reasons why messages might be lost. `check_most_recent` fails if another member
    // has a more recent log, and returns one more reason if too few members still have a log.
    let mut loss_warnings = store.losses()?;
    loss_warnings.extend(check_most_recent(&log_end, &peer_ids, &args.others)?);
    ensure!(
        loss_warnings.is_empty() || args.accept_loss,
        "{}. To convert without these messages, add --accept-loss",
        loss_warnings.join("; ")
    );

    let mut shown_percent = 0;
    store.convert(&args.to, &RealDisk, &mut |converted, total| {
        let percent = converted * 100 / total;
        if percent != shown_percent {
            shown_percent = percent;
            eprintln!("{percent} % of the log");
        }
    })?;

    say!(
        "{} is the store of member {}. Start it there, and the other members on empty directories.",
        args.to.display(),
        log_end.member_id
    );
    warn_if_disk_is_full(&args.to);
    Ok(())
}

/// Warns if the disk of `directory` is so full that a broker would begin to delete messages.
fn warn_if_disk_is_full(directory: &Path) {
    let usage = match RealDisk.usage(directory) {
        Ok(usage) => usage,
        Err(error) => {
            eprintln!("warning: cannot tell how full its disk is: {error}");
            return;
        }
    };

    let used_bytes = usage.total_bytes.saturating_sub(usage.free_bytes);
    if used_bytes > usage.total_bytes / 100 * DISK_WARNING_PERCENT {
        eprintln!(
            "warning: its disk is more than {DISK_WARNING_PERCENT} % full. Make room first, because a broker deletes its oldest messages when the disk gets full"
        );
    }
}

/// Checks that the member to convert has the most recent log of its group. `candidate` is the log
/// end of that member, and `others` are the log ends that were given with `--other`. `peer_ids` are
/// the ids of all members.
///
/// Fails if the log end of a member is missing, is given twice with different values, or is more
/// recent than `candidate`.
///
/// On success, returns a warning about possibly lost messages, or `None` if a majority of the
/// members still have a log, so that nothing is lost.
fn check_most_recent(
    candidate: &DLedgerLogEnd,
    peer_ids: &BTreeSet<String>,
    others: &[DLedgerLogEnd],
) -> Result<Option<String>> {
    // Every member of the group must be accounted for, each with a single log end.
    let mut end_by_member = BTreeMap::from([(&candidate.member_id, candidate.last_term_and_index)]);
    for other in others {
        ensure!(
            peer_ids.contains(&other.member_id),
            "--other {other}: dLegerPeers has no such member"
        );
        let previous_end = end_by_member.insert(&other.member_id, other.last_term_and_index);
        ensure!(
            previous_end.is_none_or(|previous_end| previous_end == other.last_term_and_index),
            "--other {other}: the log of this member ends elsewhere"
        );
    }
    if let Some(missing) = peer_ids
        .iter()
        .find(|member| !end_by_member.contains_key(member))
    {
        bail!(
            "only the member with the most recent log may be converted: run `rocketctl store inspect-dledger` on {missing}, \
             and give its output with --other (or --other {missing}={LOST} if its store is gone)"
        );
    }

    // Logs are compared by term and then by index. A lost log (`None`) is older than any other.
    let most_recent = others.iter().max_by_key(|other| other.last_term_and_index);
    if let Some(most_recent) = most_recent
        && most_recent.last_term_and_index > candidate.last_term_and_index
    {
        bail!(
            "{candidate} is behind {most_recent}: convert {} instead of this member",
            most_recent.member_id
        );
    }

    // Count the members that still have a log. An empty log counts as lost, because the member may
    // have a new volume that lacks the messages it once acknowledged.
    let empty_log_end = Some((0, 0)); // Term 0 and index 0. A lost log (`None`) is even less.
    let log_count = end_by_member
        .values()
        .filter(|end| **end > empty_log_end)
        .count();

    // An acknowledged message was stored by a majority of the members. So if a majority still have
    // their logs, at least one of these logs includes the message.
    let has_majority = log_count > peer_ids.len() / 2;
    Ok((!has_majority).then(|| {
        format!(
            "only {log_count} of {} members have a log, so the others may have had more messages",
            peer_ids.len()
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_most_recent_of_a_majority_is_converted() {
        let group = ["n0", "n1", "n2"].map(str::to_owned).into();
        let own = "n0=3:100".parse().unwrap();
        for (others, expected) in [
            ("n1=3:100 n2=3:99", "converted"),
            ("n0=3:100 n1=3:100 n2=2:500", "converted"),
            ("n1=lost n2=3:7", "converted"),
            ("n1=3:101 n2=4:2", "convert n2 instead"),
            ("n1=3:101 n2=lost", "convert n1 instead"),
            ("n1=3:100", "inspect-dledger` on n2"),
            ("n1=3:100 n1=3:100", "inspect-dledger` on n2"),
            ("n1=3:100 n3=3:100", "no such member"),
            ("n0=9:9 n1=3:1 n2=3:1", "ends elsewhere"),
            ("n1=lost n2=lost", "only 1 of 3"),
            ("n1=lost n2=0:0", "only 1 of 3"),
        ] {
            let ends: Vec<DLedgerLogEnd> = others.split(' ').map(|o| o.parse().unwrap()).collect();
            let outcome = match check_most_recent(&own, &group, &ends) {
                Ok(loss) => loss.unwrap_or("converted".to_owned()),
                Err(error) => error.to_string(),
            };
            assert!(outcome.contains(expected), "{others}: {outcome}");
        }
    }
}
