use std::collections::BTreeSet;

use crate::manifest::{BackupManifest, object_time};
use crate::{BackupError, BackupRepository, plan};

/// Result of [`prune`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupPruneSummary {
    pub deleted_backup_count: usize,
    pub deleted_object_count: usize,
}

/// Deletes the backups that are not needed to restore to `since_ms` or any later time. Also deletes
/// the objects that only those backups use. A named backup is kept until its name expires.
pub async fn prune(
    repository: &BackupRepository,
    since_ms: i64,
    now_ms: i64,
) -> Result<BackupPruneSummary, BackupError> {
    prune_from(repository, 0, since_ms, now_ms).await
}

/// Deletes every backup that is not needed for a restore to `since_ms` or a later time. Also
/// deletes the objects that only these backups use. A named backup remains until its name expires.
///
/// Unlike [`prune`], this function leaves all backups and objects from before `first_ms` untouched.
pub(crate) async fn prune_from(
    repository: &BackupRepository,
    first_ms: i64,
    since_ms: i64,
    now_ms: i64,
) -> Result<BackupPruneSummary, BackupError> {
    // Remove the backup names that have expired, and collect the manifests of the backups that
    // still have a name.
    let mut named_manifests = BTreeSet::new();
    for name in repository.names().await? {
        let Some(backup) = repository.named(&name).await? else {
            continue;
        };
        if backup.keep_until.is_some_and(|until| until < now_ms) {
            repository.remove_name(&name).await?;
        } else {
            named_manifests.insert(backup.manifest);
        }
    }

    // Find the oldest backup that a restore to `since_ms` needs. If all backups are newer than
    // `since_ms`, there is nothing to delete.
    let mut manifest_names = repository.manifests(None).await?;
    manifest_names.retain(|name| BackupManifest::time_of(name) >= Some(first_ms));
    let times: Vec<i64> = manifest_names
        .iter()
        .filter_map(|name| BackupManifest::time_of(name))
        .collect();
    let Some((oldest_index, _)) = plan::choose(&times, Some(since_ms)) else {
        return Ok(BackupPruneSummary::default());
    };
    let oldest_needed = repository.manifest(&manifest_names[oldest_index]).await?;

    // Of the backups that are older than `oldest_needed`, keep only the named ones.
    let (manifests_to_keep, manifests_to_delete): (Vec<&String>, Vec<&String>) = manifest_names
        [..oldest_index]
        .iter()
        .partition(|name| named_manifests.contains(*name));
    let mut kept_manifests = Vec::new();
    for name in manifests_to_keep {
        kept_manifests.push(repository.manifest(name).await?);
    }

    // Delete the manifests first, so that no backup is left with missing objects.
    for name in &manifests_to_delete {
        repository.delete(name).await?;
    }

    // Delete the objects that none of the remaining backups uses.
    let mut objects = repository.list("objects", None).await?;
    objects.retain(|name| object_time(name) >= Some(first_ms));
    let unused = plan::unused(
        objects.iter().map(String::as_str),
        &oldest_needed,
        &kept_manifests,
    );
    for name in &unused {
        repository.delete(name).await?;
    }

    Ok(BackupPruneSummary {
        deleted_backup_count: manifests_to_delete.len(),
        deleted_object_count: unused.len(),
    })
}
