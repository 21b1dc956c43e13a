//! `backup restore-pod`: the operator runs it in each broker's pod before the broker starts.
//!
//! Invariant: a broker begins empty only on evidence, which is an answer of the object store or of
//! another member. Whatever does not answer keeps it from starting.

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

use super::{at, now_ms, point, size};
use crate::output::time;

/// How long the other members of the group are waited for. Then the container fails, so that the
/// status of the cluster shows the reason, and Kubernetes starts it again.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The file with the time of the restore has the name of the store, with this extension.
const RESTORED_EXTENSION: &str = "restored";

#[derive(Args, Debug)]
pub(crate) struct RestorePodFromBackupArgs {
    /// The directory with a directory for each pod of the old cluster
    #[arg(long, value_name = "URL")]
    from: String,
    /// The name of the old cluster
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// The name of the new pod
    #[arg(long, value_name = "NAME")]
    pod: String,
    /// The broker's store
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Restore nothing if this file exists. The file `groups` beside it has the numbers of the
    /// broker groups of the new cluster
    #[arg(long, value_name = "FILE")]
    unless: Option<PathBuf>,
    /// The new brokers are members of dledger groups
    #[arg(long)]
    dledger: bool,
    /// Restore the state of this time
    #[arg(long, value_name = "TIME", value_parser = at)]
    at: Option<Timestamp>,
    /// Restore the backup with this name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The backups are those of this very cluster, which is in this namespace. Restore at any time,
    /// but only if no member of the group has data; without a backup, begin empty
    #[arg(long, value_name = "NAMESPACE", requires = "unless")]
    when_empty: Option<String>,
    /// The sidecars of the other members, by ordinal (default: their names in Kubernetes)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    members: Vec<String>,
}

impl RestorePodFromBackupArgs {
    /// The numbers in a file of the operator's ConfigMap; none if there is no such file.
    fn numbers(&self, key: &str) -> Result<Vec<i32>> {
        let file = self.unless.as_ref().map(|file| file.with_file_name(key));
        let Some(file) = file.filter(|file| file.exists()) else {
            return Ok(Vec::new());
        };
        let unreadable = || format!("cannot read {}", file.display());
        let text = fs::read_to_string(&file).with_context(unreadable)?;
        let numbers = text.trim().split(',').map(str::parse);
        numbers.collect::<Result<_, _>>().with_context(unreadable)
    }

    /// Asks the other members of a group once.
    async fn other_members(&self, namespace: &str, group: i32) -> Result<PeerReplicaDataPresence> {
        let mut sizes = self
            .numbers(GROUPS_KEY)?
            .into_iter()
            .zip(self.numbers(MEMBERS_KEY)?);
        let (_, size) = sizes
            .find(|(number, _)| *number == group)
            .context("the operator has not said yet how many members this group has")?;
        let asked = (1..size)
            .zip(0..)
            .map(async |(ordinal, index): (i32, usize)| {
                let pod = names::broker_pod(&self.cluster, group, ordinal);
                let host = names::broker_pod_host(&self.cluster, namespace, group, ordinal);
                let given = self.members.get(index).cloned();
                let agent = given.unwrap_or_else(|| format!("{host}:{BACKUP_PORT}"));
                match backup_agent::has_data(&agent, namespace, &pod).await {
                    Ok(true) => PeerReplicaDataPresence::Present(pod),
                    Ok(false) => PeerReplicaDataPresence::Absent,
                    Err(error) => PeerReplicaDataPresence::Unknown(format!(
                        "{pod} may have newer messages than the backup, but {error}"
                    )),
                }
            });
        Ok(join_all(asked)
            .await
            .into_iter()
            .max()
            .unwrap_or(PeerReplicaDataPresence::Absent))
    }
}

/// What the other members of a group have. A later variant outweighs an earlier one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PeerReplicaDataPresence {
    Absent,
    /// With the reason.
    Unknown(String),
    /// With the pod that has data.
    Present(String),
}

/// Restores the store of the first broker of a group, whose slaves copy everything from it, or of
/// each member of a dledger group. An existing store stays as it is.
///
/// With `--when-empty`, only the first member of a dledger group is restored, too. So the others
/// always run and can be asked, and only one member decides.
pub(super) async fn restore(args: &RestorePodFromBackupArgs) -> Result<()> {
    if backup::has_store(&args.to)? {
        say!("{} has a store already", args.to.display());
        return Ok(());
    }
    let has_begun = args.unless.as_ref().is_some_and(|file| file.exists());
    if has_begun && args.when_empty.is_none() {
        say!("the cluster has begun already, so nothing is restored");
        return Ok(());
    }
    let (group, ordinal) =
        broker(&args.pod).with_context(|| format!("{} is no pod of a broker", args.pod))?;
    if ordinal != 0 && (!args.dledger || args.when_empty.is_some()) {
        say!("{} copies everything from its master", args.pod);
        return Ok(());
    }
    let point = point(args.at, args.name.as_ref());
    let mut chosen = None;
    let asked = Instant::now();
    let from = loop {
        // The members come first, so that a group with data does not depend on the object store.
        let others = match &args.when_empty {
            Some(namespace) => args.other_members(namespace, group).await?,
            None => PeerReplicaDataPresence::Absent,
        };
        if let PeerReplicaDataPresence::Present(pod) = &others {
            say!("{pod} has data, so nothing is restored");
            return Ok(());
        }
        if chosen.is_none() {
            chosen = choose_backup(args, group, &point, has_begun).await?;
        }
        match (&chosen, others) {
            (None, _) => {
                say!(
                    "{} has no backup of broker group {group}, so this one begins empty",
                    args.cluster
                );
                return Ok(());
            }
            (_, PeerReplicaDataPresence::Unknown(why)) if asked.elapsed() > MEMBERS_TIMEOUT => {
                bail!("nothing is restored until all members of the group run: {why}")
            }
            (_, PeerReplicaDataPresence::Unknown(_)) => tokio::time::sleep(POLL_INTERVAL).await,
            (Some(from), _) => break from.clone(),
        }
    };
    // This comes first, so that no restored store is without it.
    let note = args.to.with_extension(RESTORED_EXTENSION);
    crate::state::replace(&note, now_ms().to_string().as_bytes())
        .with_context(|| format!("cannot write {}", note.display()))?;
    let member = args.dledger.then(|| names::member_id(ordinal));
    let restored = backup::restore(&from, &args.to, point, member.as_deref()).await?;
    say!(
        "restored {}, with the topics, consumer groups and consumer offsets of {}",
        size(restored.restored_bytes),
        time(restored.metadata_time_ms)
    );
    Ok(())
}

/// The backup of a group, if it has one. Until the cluster has begun, it fails unless the backups
/// of all groups can be restored and the cluster has a group for each. Otherwise the user would
/// have to delete what some groups have, or would miss messages without noticing.
async fn choose_backup(
    args: &RestorePodFromBackupArgs,
    group: i32,
    point: &RestorePoint,
    has_begun: bool,
) -> Result<Option<BackupRepository>> {
    let directories = BackupRepository::open(&args.from)?.subdirectories().await?;
    let saved = match group_backups(&directories, &args.cluster) {
        Ok(saved) => saved,
        Err(_) if args.when_empty.is_some() => return Ok(None),
        Err(NoBackupsForClusterError {
            clusters_with_backups: clusters,
        }) => bail!(
            "{} contains no backup of a cluster {}; it has those of {}",
            args.from,
            args.cluster,
            if clusters.is_empty() {
                "none".to_owned()
            } else {
                clusters.join(", ")
            }
        ),
    };
    let find = async |group: i32| {
        let members = saved.get(&group).cloned().unwrap_or_default();
        match args.when_empty {
            Some(_) => backup_with_log(members, point).await,
            None => most_complete(members, point).await,
        }
    };
    let own = find(group).await?;
    let groups = args.numbers(GROUPS_KEY)?;
    if has_begun || groups.is_empty() {
        return Ok(own);
    }
    for &other in groups.iter().filter(|other| **other != group) {
        find(other).await.with_context(|| {
            format!("no group begins, because broker group {other} cannot be restored; if the old cluster got it later, leave it out of broker.groups or broker.pools")
        })?;
    }
    for (surplus, members) in saved
        .iter()
        .rev()
        .filter(|(saved, _)| !groups.contains(saved))
    {
        ensure!(
            backup_with_log(members.clone(), point).await?.is_none(),
            "no group begins, because the backups have broker group {surplus}, and this cluster does not: add it with broker.groups or broker.pools. If that group was removed on purpose, you can instead move {}/{}-* away",
            args.from,
            names::broker_group(&args.cluster, *surplus)
        );
    }
    Ok(own)
}

/// The best backup of these members, if there is one with anything in its log. On the first day,
/// members save their empty stores before the first one has started.
async fn backup_with_log(
    members: Vec<BackupRepository>,
    point: &RestorePoint,
) -> Result<Option<BackupRepository>, BackupError> {
    let best = match most_complete(members, point).await {
        Ok(Some(best)) => best,
        Err(error) if !error.is_absence() => return Err(error),
        Ok(None) | Err(_) => return Ok(None),
    };
    let is_empty = backup::log_manifest(&best, point).await?.log.is_empty();
    Ok((!is_empty).then_some(best))
}

/// When this store was filled from a backup, in milliseconds since 1970.
pub(super) fn restored_at(store: &Path) -> io::Result<Option<i64>> {
    match fs::read_to_string(store.with_extension(RESTORED_EXTENSION)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text?.parse().map(Some).map_err(io::Error::other),
    }
}

/// Whether anything is in the log of a store, synced or not. A file that a broker has only
/// prepared begins with zeros.
pub(super) fn has_data(store: &Path) -> io::Result<bool> {
    let children = |directory: &Path, is_wanted: fn(&str) -> bool| -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            paths.extend(is_wanted(&entry.file_name().to_string_lossy()).then(|| entry.path()));
        }
        Ok(paths)
    };
    if !store.try_exists()? {
        return Ok(false);
    }
    for log in children(store, |name| {
        name == "commitlog" || name.starts_with("dledger-")
    })? {
        for file in children(&log, |name| name.parse::<u64>().is_ok())? {
            let mut head = Vec::new();
            File::open(file)?.take(8).read_to_end(&mut head)?;
            if head.iter().any(|byte| *byte != 0) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// The number of a broker's group, and its own one in the group.
fn broker(pod: &str) -> Option<(i32, i32)> {
    let ordinal = pod.rsplit_once('-')?.1.parse().ok()?;
    Some((names::group_of(pod)?, ordinal))
}

#[derive(Debug)]
struct NoBackupsForClusterError {
    /// The clusters that do have backups.
    clusters_with_backups: Vec<String>,
}

/// Finds the backups of the brokers of each group, by the names of their pods.
fn group_backups<T: Clone>(
    directories: &BTreeMap<String, T>,
    cluster: &str,
) -> Result<BTreeMap<i32, Vec<T>>, NoBackupsForClusterError> {
    let mut clusters = BTreeSet::new();
    let mut groups = BTreeMap::<i32, Vec<T>>::new();
    for (pod, directory) in directories {
        let Some((of_group, ordinal)) = broker(pod) else {
            continue;
        };
        let suffix = names::broker_pod("", of_group, ordinal);
        let Some(owner) = pod.strip_suffix(&suffix) else {
            continue;
        };
        clusters.insert(owner);
        if owner == cluster {
            groups.entry(of_group).or_default().push(directory.clone());
        }
    }
    if groups.is_empty() {
        let clusters = clusters.into_iter().map(str::to_owned).collect();
        return Err(NoBackupsForClusterError {
            clusters_with_backups: clusters,
        });
    }
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The backup of a store with a topic and without messages.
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
    async fn a_group_begins_when_all_groups_can_and_each_member_has_a_store() {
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
        // This broker has begun with an upload only.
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
