//! The commands `rocketctl store inspect` and `compare`. They check whether a stopped member of a
//! group may become the next master. To qualify, the member must have every message that the other
//! members have.

use std::cmp::Ordering;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use store::ReadOnlyCommitLog;

/// The store of a stopped broker, ours or Apache's.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct StoreLocationArgs {
    /// The configuration file of the broker
    #[arg(short = 'c', long = "config", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The directory of its store (storePathRootDir)
    #[arg(long, value_name = "DIR")]
    store: Option<PathBuf>,
}

impl StoreLocationArgs {
    /// Opens the store's log for reading. Fails if the broker is running.
    pub(super) fn open_log(&self) -> Result<ReadOnlyCommitLog> {
        let (root, commit_log) = self.directories()?;
        let log = ReadOnlyCommitLog::open(&root, commit_log.as_deref())?;
        ensure!(
            !log.is_locked()?,
            "the broker of {} is running: stop it first",
            root.display()
        );
        Ok(log)
    }

    /// Returns the store's root directory (`storePathRootDir`) and, if one is configured, the
    /// directory of its CommitLog.
    fn directories(&self) -> Result<(PathBuf, Option<PathBuf>)> {
        let Some(config) = &self.config else {
            return Ok((self.store.clone().unwrap_or_default(), None));
        };
        let properties = super::read_properties(config)?;
        let is_dledger = properties
            .get("enableDLegerCommitLog")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let log_key = if is_dledger {
            "storePathDLedgerCommitLog"
        } else {
            "storePathCommitLog"
        };

        let commit_log = properties
            .get(log_key)
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from);
        Ok((super::store_root(&properties), commit_log))
    }
}

/// The offset range of a stopped broker's CommitLog, and a checksum of its last record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommitLogSummary {
    min_phy_offset: u64,
    max_phy_offset: u64,
    /// The checksum of the last record. It distinguishes two logs that have diverged but have the
    /// same length. The last records of two such logs differ at least in their store time.
    last_record_crc: u32,
}

impl FromStr for CommitLogSummary {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (range, crc) = text.split_once(':')?;
            let (min, max) = range.split_once('-')?;
            Some(Self {
                min_phy_offset: min.parse().ok()?,
                max_phy_offset: max.parse().ok()?,
                last_record_crc: u32::from_str_radix(crc, 16).ok()?,
            })
        };
        parse().context("expected what `rocketctl store inspect` prints, such as 0-52311:0c1f9a7e")
    }
}

impl fmt::Display for CommitLogSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let min = self.min_phy_offset;
        let max = self.max_phy_offset;
        write!(f, "{min}-{max}:{:08x}", self.last_record_crc)
    }
}

impl CommitLogSummary {
    /// Summarizes the log of a stopped broker without changing its store. Fails if the broker is
    /// running or is a member of a DLedger group.
    pub(super) fn of(store: &StoreLocationArgs) -> Result<Self> {
        let log = store.open_log()?;
        ensure!(
            !log.is_dledger(),
            "the store of a dledger group cannot go to Apache's broker"
        );

        let (start, record) = log.last_record()?.unwrap_or_default();
        Ok(Self {
            min_phy_offset: log.min_phy_offset()?,
            max_phy_offset: start + record.len() as u64,
            last_record_crc: protocol::message::body_crc(&record).cast_unsigned(),
        })
    }

    /// Checks that the broker with this log may become master. All logs in `others` must end with
    /// the same record as this log. Unless `accepts_loss` is set, none of them may begin earlier
    /// than this log.
    pub(super) fn check_may_lead(self, others: &[Self], accepts_loss: bool) -> Result<()> {
        for other in others {
            let difference = match other.max_phy_offset.cmp(&self.max_phy_offset) {
                Ordering::Less => "is shorter than",
                Ordering::Equal if other.last_record_crc == self.last_record_crc => continue,
                Ordering::Equal => "has other messages than",
                Ordering::Greater => "is longer than",
            };
            bail!(
                "this store must not become the master: the log {other} {difference} this one, {self}. Start the group again, wait until it is in sync, and stop its master before its slaves"
            );
        }

        let older_log = others
            .iter()
            .find(|other| other.min_phy_offset < self.min_phy_offset);
        if let Some(other) = older_log
            && !accepts_loss
        {
            bail!(
                "the log {other} has older messages than this one, {self}, which lacks files. If all of them are consumed and none is a pending delayed or transactional message, add --accept-loss"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_log_with_every_message_may_lead() {
        let log = |text: &str| text.parse::<CommitLogSummary>().unwrap();
        let own = log("100-500:0000002a");
        assert_eq!(own.to_string(), "100-500:0000002a");
        own.check_may_lead(&[own, log("200-500:2a")], false)
            .unwrap();
        for (other, why, is_acceptable) in [
            ("100-499:2a", "is shorter", false),
            ("100-501:2a", "is longer", false),
            ("100-500:2b", "has other messages", false),
            ("0-500:2a", "has older messages", true),
        ] {
            let check = |accepts_loss| own.check_may_lead(&[own, log(other)], accepts_loss);
            let refusal = check(false).unwrap_err();
            assert!(refusal.to_string().contains(why), "{refusal}");
            assert_eq!(check(true).is_ok(), is_acceptable, "{other}");
        }
        assert!("500".parse::<CommitLogSummary>().is_err());
    }
}
