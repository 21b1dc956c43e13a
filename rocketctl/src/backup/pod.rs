//! The command `backup restore-pod`, which the operator runs in each broker's pod before the broker
//! starts.
//!
//! Invariant: a broker starts with an empty store only after the object store or another member of
//! its group has confirmed that the store should be empty. If a required response is missing, the
//! broker does not start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use backup::{BackupError, BackupRepository, RestorePoint, most_complete};
use clap::Args;
use futures::future::join_all;
use jiff::Timestamp;
use operator_core::build::{BACKUP_PORT, GROUPS_KEY, MEMBERS_KEY};
use operator_core::names;
use operator_executor::backup_agent;

use super::{at, now_ms, selected_restore_point, size};
use crate::output::time;

/// How long to wait for the other members of the group. After this time, the container fails. The
/// failure makes the reason appear in the cluster's status, and makes Kubernetes restart the
/// container.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The extension of the file that records the time of the restore. The file is next to the store
/// directory, and its name is the directory's name with this extension.
const RESTORED_EXTENSION: &str = "restored";

#[derive(Args, Debug)]
pub(crate) struct RestorePodFromBackupArgs {
    /// Location of the backups, with one subdirectory for each pod of the old cluster
    #[arg(long, value_name = "URL")]
    from: String,
    /// The name of the old cluster
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// The name of the new pod
    #[arg(long, value_name = "NAME")]
    pod: String,
    /// The broker's store directory
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Restore nothing if this file exists. The file `groups` in the same directory lists the
    /// numbers of the new cluster's broker groups
    #[arg(long, value_name = "FILE")]
    unless: Option<PathBuf>,
    /// The new brokers are members of dledger groups
    #[arg(long)]
    dledger: bool,
    /// Restore the state at this time
    #[arg(long, value_name = "TIME", value_parser = at)]
    at: Option<Timestamp>,
    /// Restore the backup with this name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Restore from the cluster's own backups; the value is the cluster's namespace. This also
    /// applies after the cluster has started, but only if no member of the group has data. Without
    /// a backup, the broker starts empty
    #[arg(long, value_name = "NAMESPACE", requires = "unless")]
    when_empty: Option<String>,
    /// Addresses of the other members' sidecars, ordered by ordinal (default: their Kubernetes DNS
    /// names)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    members: Vec<String>,
}

impl RestorePodFromBackupArgs {
    /// Reads the comma-separated numbers under `key` in the operator's ConfigMap. The ConfigMap is
    /// mounted in the directory that contains the `--unless` file, with one file for each key.
    /// Returns an empty list if the file for `key` does not exist.
    fn read_numbers(&self, key: &str) -> Result<Vec<i32>> {
        let path = self
            .unless
            .as_ref()
            .map(|marker| marker.with_file_name(key));
        let Some(file) = path.filter(|path| path.exists()) else {
            return Ok(Vec::new());
        };

        let read_error = || format!("cannot read {}", file.display());
        let text = fs::read_to_string(&file).with_context(read_error)?;
        let numbers = text.trim().split(',').map(str::parse);
        numbers.collect::<Result<_, _>>().with_context(read_error)
    }

    /// Asks each other member of a group once whether it has data, and combines the responses.
    async fn query_peer_data(&self, namespace: &str, group: i32) -> Result<PeerData> {
        let member_count = self.published_member_count(group)?;

        // Only the pod with ordinal 0 runs this query, so the other members start at ordinal 1.
        // `self.members` may override their addresses, in the same order.
        let requests = (1..member_count)
            .enumerate()
            .map(async |(index, ordinal): (usize, i32)| {
                let pod = names::broker_pod(&self.cluster, group, ordinal);
                let host = names::broker_pod_host(&self.cluster, namespace, group, ordinal);
                let configured_address = self.members.get(index).cloned();
                let address = configured_address.unwrap_or_else(|| format!("{host}:{BACKUP_PORT}"));

                match backup_agent::has_data(&address, namespace, &pod).await {
                    Ok(true) => PeerData::Present(pod),
                    Ok(false) => PeerData::Absent,
                    Err(error) => PeerData::Unknown(format!(
                        "{pod} may have newer messages than the backup, but {error}"
                    )),
                }
            });

        // Combine the responses by their precedence: `Present` outranks `Unknown`, which outranks
        // `Absent`.
        let responses = join_all(requests).await;
        Ok(responses.into_iter().max().unwrap_or(PeerData::Absent))
    }

    /// Returns the number of members of `group`. The operator publishes two parallel lists: the
    /// numbers that identify the broker groups, and the member count of each group.
    fn published_member_count(&self, group: i32) -> Result<i32> {
        let group_numbers = self.read_numbers(GROUPS_KEY)?;
        let member_counts = self.read_numbers(MEMBERS_KEY)?;
        let (_, member_count) = group_numbers
            .into_iter()
            .zip(member_counts)
            .find(|(number, _)| *number == group)
            .context("the operator has not yet published the number of members of this group")?;
        Ok(member_count)
    }
}

/// Whether the other members of a group have data. When the responses of several members are
/// combined, a variant that is declared later takes precedence over one that is declared earlier.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PeerData {
    /// No member has data.
    Absent,
    /// A member could not be queried, for this reason.
    Unknown(String),
    /// Another member has data. The string is the name of that member's pod.
    Present(String),
}

/// Restores the store of a pod from a backup, unless the pod already has a store.
///
/// There are two modes:
///
/// - Normally, only a new cluster is restored, before its first start. In a dledger group, every
///   member is restored. In a master-slave group, only the first member (ordinal 0) is restored,
///   and its slaves copy everything from it.
/// - With `--when-empty`, a group is also restored later, if none of its members has data. Only the
///   first member is restored, even in a dledger group, so that a single member makes the decision.
///   The other members start without a restore, because they must be running before they can tell
///   the first member whether they have data.
pub(super) async fn restore(args: &RestorePodFromBackupArgs) -> Result<()> {
    if backup::has_store(&args.to)? {
        say!("{} has a store already", args.to.display());
        return Ok(());
    }

    // The operator creates the `--unless` file once the cluster has started.
    let has_cluster_started = args.unless.as_ref().is_some_and(|file| file.exists());
    if has_cluster_started && args.when_empty.is_none() {
        say!("the cluster has already started, so nothing is restored");
        return Ok(());
    }

    let (group, ordinal) = parse_pod_name(&args.pod)
        .with_context(|| format!("{} is not the name of a broker's pod", args.pod))?;
    let restores_every_member = args.dledger && args.when_empty.is_none();
    if ordinal != 0 && !restores_every_member {
        say!("{} copies everything from its master", args.pod);
        return Ok(());
    }

    let point = selected_restore_point(args.at, args.name.as_ref());
    let Some(repository) =
        decide_backup_to_restore(args, group, &point, has_cluster_started).await?
    else {
        return Ok(());
    };

    // Write the time of the restore to a marker file, which shows later that this store came from a
    // backup. Write the file before restoring, so that a crash cannot leave a restored store
    // without its marker file.
    let marker_file = args.to.with_extension(RESTORED_EXTENSION);
    crate::state::replace(&marker_file, now_ms().to_string().as_bytes())
        .with_context(|| format!("cannot write {}", marker_file.display()))?;

    let member = args.dledger.then(|| names::member_id(ordinal));
    let restored = backup::restore(&repository, &args.to, point, member.as_deref()).await?;
    say!(
        "restored {}, with the topics, consumer groups and consumer offsets of {}",
        size(restored.restored_bytes),
        time(restored.metadata_time_ms)
    );
    Ok(())
}

/// Returns the backup to restore for the broker group `group`.
///
/// With `--when-empty`, a group is restored only if none of its members has data. With that option,
/// the function waits until all other members have confirmed that they have no data. It fails if
/// that takes longer than [`MEMBERS_TIMEOUT`].
///
/// Returns `None`, after printing the reason, if nothing should be restored: another member has
/// data, or the group has no backup.
async fn decide_backup_to_restore(
    args: &RestorePodFromBackupArgs,
    group: i32,
    point: &RestorePoint,
    has_cluster_started: bool,
) -> Result<Option<BackupRepository>> {
    let mut chosen_backup = None;
    let started_at = Instant::now();
    loop {
        // Query the other members before looking for a backup. A group that has data can then start
        // even if the object store is unavailable.
        let peer_data = match &args.when_empty {
            Some(namespace) => args.query_peer_data(namespace, group).await?,
            None => PeerData::Absent,
        };

        // Stop if another member has data. If a member has not confirmed yet that it has none,
        // there is a reason to wait.
        let reason_to_wait = match peer_data {
            PeerData::Present(pod) => {
                say!("{pod} has data, so nothing is restored");
                return Ok(None);
            }
            PeerData::Unknown(why) => Some(why),
            PeerData::Absent => None,
        };

        // Choose the backup only in the first iteration. Without a backup, there is nothing to
        // restore, and so no reason to wait for the other members.
        if chosen_backup.is_none() {
            let Some(backup) = choose_backup(args, group, point, has_cluster_started).await? else {
                say!(
                    "{} has no backup of broker group {group}, so this one begins empty",
                    args.cluster
                );
                return Ok(None);
            };
            chosen_backup = Some(backup);
        }

        // Restore only when all members have confirmed. Until then, ask again, because a member
        // that does not respond may have newer messages than the backup.
        match reason_to_wait {
            None => return Ok(chosen_backup),
            Some(why) if started_at.elapsed() > MEMBERS_TIMEOUT => {
                bail!("nothing is restored until all members of the group run: {why}");
            }
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the backup from which a new cluster restores the broker group `group`. Each member of
/// the old group may have a backup, and the most complete one is chosen. Returns `None` if the
/// group has no backup.
///
/// Before the new cluster's first start, this function also checks the other broker groups, and
/// fails in two cases:
/// - Another group of the new cluster cannot be restored. If this were noticed only later, some
///   groups would already be restored, and the user would have to delete their data.
/// - The backups have messages of a group that the new cluster lacks. Those messages would
///   otherwise be missing unnoticed.
async fn choose_backup(
    args: &RestorePodFromBackupArgs,
    group: i32,
    point: &RestorePoint,
    has_cluster_started: bool,
) -> Result<Option<BackupRepository>> {
    // The backup directory may have no backups of the cluster. With `--when-empty`, that is normal:
    // the cluster restores from its own backups, and a new cluster has none. Without that option,
    // it means that the options are wrong.
    let directories = BackupRepository::open(&args.from)?.subdirectories().await?;
    let backups_by_group = match group_backups(&directories, &args.cluster) {
        Ok(backups) => backups,
        Err(_) if args.when_empty.is_some() => return Ok(None),
        Err(error) => bail!(
            "{} contains no backup of a cluster {}; it has those of {clusters}",
            args.from,
            args.cluster,
            clusters = error.cluster_list()
        ),
    };

    // `best_backup_of` chooses among the backups of one group's members. With `--when-empty`, it
    // ignores backups of empty stores. A new cluster makes such backups, and they are not worth
    // restoring.
    let best_backup_of = async |group: i32| {
        let members = backups_by_group.get(&group).cloned().unwrap_or_default();
        match args.when_empty {
            Some(_) => most_complete_non_empty(members, point).await,
            None => most_complete(members, point).await,
        }
    };
    let group_backup = best_backup_of(group).await?;

    // Skip the check of the other groups if the cluster has already started, or if the operator has
    // not provided the list of the new cluster's groups.
    let cluster_groups = args.read_numbers(GROUPS_KEY)?;
    if has_cluster_started || cluster_groups.is_empty() {
        return Ok(group_backup);
    }

    // Every other group of the new cluster must be restorable too.
    for &other_group in cluster_groups
        .iter()
        .filter(|other_group| **other_group != group)
    {
        best_backup_of(other_group).await.with_context(|| {
            format!("no group is started, because broker group {other_group} cannot be restored; if it was added to the old cluster later, leave it out of broker.groups or broker.pools")
        })?;
    }

    ensure_no_group_is_dropped(args, &backups_by_group, &cluster_groups, point).await?;
    Ok(group_backup)
}

/// Fails if the backups contain messages of a broker group that the new cluster does not have.
/// `cluster_groups` lists the groups of the new cluster.
async fn ensure_no_group_is_dropped(
    args: &RestorePodFromBackupArgs,
    backups_by_group: &BTreeMap<i32, Vec<BackupRepository>>,
    cluster_groups: &[i32],
    point: &RestorePoint,
) -> Result<()> {
    let surplus_groups = backups_by_group
        .iter()
        .rev()
        .filter(|(number, _)| !cluster_groups.contains(number));
    for (surplus_group, members) in surplus_groups {
        ensure!(
            most_complete_non_empty(members.clone(), point)
                .await?
                .is_none(),
            "no group is started, because the backups have broker group {surplus_group}, and this cluster does not: add it with broker.groups or broker.pools. If that group was removed on purpose, you can instead move {}/{}-* away",
            args.from,
            names::broker_group(&args.cluster, *surplus_group)
        );
    }
    Ok(())
}

/// Returns the most complete backup of these members, or `None` if the log in that backup is empty.
/// Empty backups occur in a new cluster: the other members of a group back up their empty stores
/// before the first member has started.
async fn most_complete_non_empty(
    members: Vec<BackupRepository>,
    point: &RestorePoint,
) -> Result<Option<BackupRepository>, BackupError> {
    let best = match most_complete(members, point).await {
        Ok(Some(best)) => best,
        Err(error) if !error.is_backup_missing() => return Err(error),
        Ok(None) | Err(_) => return Ok(None),
    };
    let is_empty = backup::log_manifest(&best, point).await?.log.is_empty();
    Ok((!is_empty).then_some(best))
}

/// Returns when this store was restored from a backup, in milliseconds since 1970.
pub(super) fn restored_at(store: &Path) -> io::Result<Option<i64>> {
    match fs::read_to_string(store.with_extension(RESTORED_EXTENSION)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text?.parse().map(Some).map_err(io::Error::other),
    }
}

/// Returns whether the log of a store contains anything, whether or not it has been flushed.
pub(super) fn has_data(store: &Path) -> io::Result<bool> {
    if !store.try_exists()? {
        return Ok(false);
    }

    let is_log_directory = |name: &str| name == "commitlog" || name.starts_with("dledger-");
    let is_segment = |name: &str| name.parse::<u64>().is_ok();
    for log in matching_children(store, is_log_directory)? {
        for segment in matching_children(&log, is_segment)? {
            // A segment that the broker has only preallocated starts with zeros.
            let mut head = Vec::new();
            File::open(segment)?.take(8).read_to_end(&mut head)?;
            if head.iter().any(|byte| *byte != 0) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns the paths of the entries of `directory` whose names match the predicate.
fn matching_children(directory: &Path, is_match: fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if is_match(&entry.file_name().to_string_lossy()) {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

/// Parses the name of a broker's pod into the number of its group and its ordinal within the group.
fn parse_pod_name(pod: &str) -> Option<(i32, i32)> {
    let ordinal = pod.rsplit_once('-')?.1.parse().ok()?;
    Some((names::group_of(pod)?, ordinal))
}

#[derive(Debug)]
struct NoBackupsForClusterError {
    /// The names of the other clusters for which backups were found.
    clusters_with_backups: Vec<String>,
}

impl NoBackupsForClusterError {
    /// Lists the clusters that have backups, for an error message.
    fn cluster_list(&self) -> String {
        if self.clusters_with_backups.is_empty() {
            "none".to_owned()
        } else {
            self.clusters_with_backups.join(", ")
        }
    }
}

/// Groups the backup directories of `cluster` by broker group. Each directory is named after the
/// pod that it backs up. If `cluster` has no directories, the error lists the clusters that have
/// some.
fn group_backups<T: Clone>(
    directories: &BTreeMap<String, T>,
    cluster: &str,
) -> Result<BTreeMap<i32, Vec<T>>, NoBackupsForClusterError> {
    let mut clusters_found = BTreeSet::new();
    let mut directories_by_group = BTreeMap::<i32, Vec<T>>::new();

    for (pod, directory) in directories {
        let Some((group, ordinal)) = parse_pod_name(pod) else {
            continue;
        };

        // A pod's name is the name of its cluster, followed by a suffix for its group and ordinal.
        // Building a pod name with an empty cluster name yields just that suffix.
        let suffix = names::broker_pod("", group, ordinal);
        let Some(pod_cluster) = pod.strip_suffix(&suffix) else {
            continue;
        };

        clusters_found.insert(pod_cluster);
        if pod_cluster == cluster {
            directories_by_group
                .entry(group)
                .or_default()
                .push(directory.clone());
        }
    }

    if directories_by_group.is_empty() {
        return Err(NoBackupsForClusterError {
            clusters_with_backups: clusters_found.into_iter().map(str::to_owned).collect(),
        });
    }
    Ok(directories_by_group)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates the backup of a store that has a topic config but no messages.
    async fn saved(store: &Path, log: &str, to: &Path) {
        for (file, text) in [("config/topics.json", "{}"), (log, "{}")] {
            let path = store.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let to = BackupRepository::create(to.to_str().unwrap()).unwrap();
        let mut source = backup::BackupSourceStore::new(store.to_owned(), None);
        source.back_up(&to, 1_000).await.unwrap();
    }

    #[tokio::test]
    async fn a_group_is_restored_only_if_all_can_be_and_each_dledger_member_gets_a_store() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let groups = at("groups");
        let pod = |of: &str, pod: &str, dledger: bool| RestorePodFromBackupArgs {
            from: at("saved").display().to_string(),
            cluster: of.to_owned(),
            pod: pod.to_owned(),
            to: at("new").join(pod),
            unless: Some(at("done")),
            dledger,
            at: None,
            name: None,
            when_empty: None,
            members: Vec::new(),
        };
        saved(&at("plain"), "commitlog/x", &at("saved/old-broker-0-0")).await;
        // This broker has uploaded an object, but has not completed a backup.
        let unfinished = at("saved/old-broker-1-0/objects");
        fs::create_dir_all(&unfinished).unwrap();
        fs::write(unfinished.join("x"), "").unwrap();
        fs::write(&groups, "0,1").unwrap();
        let first = pod("old", "new-broker-0-0", false);
        let error = format!("{:#}", restore(&first).await.unwrap_err());
        assert!(
            error.contains("broker group 1 cannot be restored"),
            "{error}"
        );
        assert!(!backup::has_store(&first.to).unwrap());
        fs::write(&groups, "0").unwrap();
        restore(&first).await.unwrap();
        assert!(first.to.join("config/topics.json").exists());
        let slave = pod("old", "new-broker-0-1", false);
        restore(&slave).await.unwrap();
        assert!(!backup::has_store(&slave.to).unwrap());

        let from = at("saved/group-broker-0-2");
        saved(&at("member"), "dledger-n2/state", &from).await;
        let wrong = restore(&pod("group", "other-broker-0-0", false)).await;
        assert!(wrong.unwrap_err().to_string().contains("dledger group"));
        for ordinal in 0..2 {
            let member = pod("group", &format!("member-broker-0-{ordinal}"), true);
            restore(&member).await.unwrap();
            let log = member.to.join(format!("dledger-n{ordinal}"));
            assert!(log.is_dir(), "{}", log.display());
            assert!(member.to.join("config/topics.json").exists());
        }
    }

    #[test]
    fn the_backups_of_a_group_are_found_by_the_names_of_its_pods() {
        let pods = [
            "shop-broker-0-0",
            "shop-broker-0-1",
            "shop-broker-10-0",
            "a-broker-0-broker-1-0",
            "other",
        ];
        let directories = pods.map(|pod| (pod.to_owned(), pod));
        let directories = BTreeMap::from(directories);
        let of = |cluster, group| {
            let groups = group_backups(&directories, cluster);
            groups.map(|mut groups| groups.remove(&group).unwrap_or_default())
        };
        assert_eq!(of("shop", 0).unwrap(), &pods[..2]);
        assert_eq!(of("shop", 10).unwrap(), ["shop-broker-10-0"]);
        assert_eq!(of("a-broker-0", 1).unwrap(), ["a-broker-0-broker-1-0"]);
        assert!(of("shop", 1).unwrap().is_empty());
        assert_eq!(
            of("demo", 0).unwrap_err().clusters_with_backups,
            ["a-broker-0", "shop"]
        );

        let error = group_backups::<()>(&BTreeMap::new(), "a").unwrap_err();
        assert!(error.clusters_with_backups.is_empty());
    }
}
