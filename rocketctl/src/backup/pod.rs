//! `backup restore-pod`: the operator runs it in each new broker's pod before the broker starts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use backup::{BackupRepository, most_complete};
use clap::Args;
use jiff::Timestamp;
use operator_core::build::GROUPS_KEY;
use operator_core::names;

use super::{at, point, size};
use crate::output::time;

#[derive(Args, Debug)]
pub(crate) struct RestorePodArgs {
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
    /// Restore nothing if this file exists. The file `groups` beside it has the number of broker
    /// groups of the new cluster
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
}

/// Restores the store of the first broker of a group, whose slaves copy everything from it, or of
/// each member of a dledger group. An existing store stays as it is.
pub(super) async fn restore(args: &RestorePodArgs) -> Result<()> {
    if backup::has_store(&args.to)? {
        say!("{} has a store already", args.to.display());
        return Ok(());
    }
    if args.unless.as_ref().is_some_and(|file| file.exists()) {
        say!("the cluster has begun already, so nothing is restored");
        return Ok(());
    }
    let (group, ordinal) =
        broker(&args.pod).with_context(|| format!("{} is no pod of a broker", args.pod))?;
    if ordinal != 0 && !args.dledger {
        say!("{} copies everything from its master", args.pod);
        return Ok(());
    }
    let directories = BackupRepository::open(&args.from)?.subdirectories().await?;
    let point = point(args.at, args.name.as_ref());
    let found = async |group| {
        let members = group_backups(&directories, &args.cluster, group).map_err(|there| {
            anyhow!(
                "{} contains no backup of a cluster {}; it has those of {there}",
                args.from,
                args.cluster
            )
        })?;
        Ok::<_, anyhow::Error>(most_complete(members, &point).await?)
    };
    let own = found(group).await?;
    // No group begins before all of them can. Otherwise the user would have to delete what some of
    // them have.
    for other in (0..groups(args.unless.as_deref())?).filter(|other| *other != group) {
        let why = || {
            format!(
                "no group begins, because broker group {other} cannot be restored; if the old cluster got it later, set broker.groups to {other}"
            )
        };
        found(other).await.with_context(why)?;
    }
    let Some(from) = own else {
        say!(
            "{} had no broker group {group}, so this one begins empty",
            args.cluster
        );
        return Ok(());
    };
    let member = args.dledger.then(|| names::member_id(ordinal));
    let restored = backup::restore(&from, &args.to, point, member.as_deref()).await?;
    say!(
        "restored {}, with the topics, consumer groups and consumer offsets of {}",
        size(restored.bytes),
        time(restored.state_time)
    );
    Ok(())
}

/// The number of groups in the file beside this one, or 0 if there is none.
fn groups(unless: Option<&Path>) -> Result<i32> {
    let file = unless.map(|file| file.with_file_name(GROUPS_KEY));
    let Some(file) = file.filter(|file| file.exists()) else {
        return Ok(0);
    };
    let number = fs::read_to_string(&file).map(|text| text.trim().parse());
    Ok(number.with_context(|| format!("cannot read {}", file.display()))??)
}

/// The number of a broker's group, and its own one in the group.
fn broker(pod: &str) -> Option<(i32, i32)> {
    let ordinal = pod.rsplit_once('-')?.1.parse().ok()?;
    Some((names::group_of(pod)?, ordinal))
}

/// Finds the backups of all brokers of a group, by the names of their pods. There are none if the
/// cluster did not have this group. If there is no such cluster, the error names those that are
/// there.
fn group_backups<T: Clone>(
    directories: &BTreeMap<String, T>,
    cluster: &str,
    group: i32,
) -> Result<Vec<T>, String> {
    let mut clusters = BTreeSet::new();
    let mut members = Vec::new();
    for (pod, directory) in directories {
        let Some((of_group, ordinal)) = broker(pod) else {
            continue;
        };
        let suffix = names::broker_pod("", of_group, ordinal);
        let owner = pod.strip_suffix(&suffix).unwrap_or_default();
        clusters.insert(owner);
        if owner == cluster && of_group == group {
            members.push(directory.clone());
        }
    }
    match clusters.contains(cluster) {
        true => Ok(members),
        false if clusters.is_empty() => Err("none".to_owned()),
        false => Err(clusters.into_iter().collect::<Vec<_>>().join(", ")),
    }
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
        let pod = |of: &str, pod: &str, dledger: bool| RestorePodArgs {
            from: at("saved").display().to_string(),
            cluster: of.to_owned(),
            pod: pod.to_owned(),
            to: at("new").join(pod),
            unless: Some(at("done")),
            dledger,
            at: None,
            name: None,
        };
        saved(&at("plain"), "commitlog/x", &at("saved/old-broker-0-0")).await;
        // This broker has begun with an upload only.
        let unfinished = at("saved/old-broker-1-0/objects");
        fs::create_dir_all(&unfinished).unwrap();
        fs::write(unfinished.join("x"), "").unwrap();
        fs::write(&groups, "2").unwrap();
        let first = pod("old", "new-broker-0-0", false);
        let error = format!("{:#}", restore(&first).await.unwrap_err());
        assert!(
            error.contains("broker group 1 cannot be restored"),
            "{error}"
        );
        assert!(!backup::has_store(&first.to).unwrap());
        fs::write(&groups, "1").unwrap();
        restore(&first).await.unwrap();
        assert!(first.to.join("config/topics.json").exists());
        let slave = pod("old", "new-broker-0-1", false);
        restore(&slave).await.unwrap();
        assert!(!backup::has_store(&slave.to).unwrap());

        let from = at("saved/group-broker-0-2");
        saved(&at("member"), "dledger-n2/tables", &from).await;
        let wrong = restore(&pod("group", "other-broker-0-0", false)).await;
        assert!(wrong.unwrap_err().to_string().contains("dledger group"));
        for ordinal in 0..2 {
            let member = pod("group", &format!("member-broker-0-{ordinal}"), true);
            restore(&member).await.unwrap();
            let tables = member.to.join(format!("dledger-n{ordinal}/tables"));
            assert!(tables.exists(), "{}", tables.display());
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
        let of = |cluster, group| group_backups(&directories, cluster, group);
        assert_eq!(of("shop", 0).unwrap(), &pods[..2]);
        assert_eq!(of("shop", 10).unwrap(), ["shop-broker-10-0"]);
        assert_eq!(of("a-broker-0", 1).unwrap(), ["a-broker-0-broker-1-0"]);
        assert!(of("shop", 1).unwrap().is_empty());
        assert_eq!(of("demo", 0).unwrap_err(), "a-broker-0, shop");
        assert_eq!(
            group_backups::<()>(&BTreeMap::new(), "a", 0).unwrap_err(),
            "none"
        );
    }
}
