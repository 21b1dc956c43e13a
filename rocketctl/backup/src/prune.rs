use std::collections::BTreeSet;

use crate::manifest::{BackupManifest, object_time};
use crate::{BackupError, BackupRepository, plan};

/// Result of [`prune`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupPruneSummary {
    pub deleted_backup_count: usize,
    pub deleted_object_count: usize,
}

/// Deletes the backups that are not needed for a restore to the time `since_ms` or to any later
/// time. Also deletes the objects that only those backups use. A named backup is kept until its
/// name expires.
pub async fn prune(
    repository: &BackupRepository,
    since_ms: i64,
    now_ms: i64,
) -> Result<BackupPruneSummary, BackupError> {
    prune_from(repository, 0, since_ms, now_ms).await
}

/// Deletes every backup that is not needed for a restore to `restorable_since_ms` or a later time.
/// A backup is a *manifest*, which lists the *objects* that hold the data. Objects that only the
/// deleted backups use are deleted too. A backup may have been given a name, which protects the
/// backup until the name expires.
///
/// Unlike [`prune`], this function ignores all backups and objects from before
/// `untouched_before_ms`, so it never deletes them.
pub(crate) async fn prune_from(
    repository: &BackupRepository,
    untouched_before_ms: i64,
    restorable_since_ms: i64,
    now_ms: i64,
) -> Result<BackupPruneSummary, BackupError> {
    let named_manifests = remove_expired_names(repository, now_ms).await?;

    // List the backups, oldest first, without those that must stay untouched.
    let mut manifest_keys = repository.manifests(None).await?;
    manifest_keys.retain(|key| BackupManifest::time_of(key) >= Some(untouched_before_ms));

    // Find the oldest backup that a restore to `restorable_since_ms` needs. If all backups are
    // newer than `restorable_since_ms`, there is nothing to delete.
    let times: Vec<i64> = manifest_keys
        .iter()
        .filter_map(|key| BackupManifest::time_of(key))
        .collect();
    let Some((oldest_index, _)) = plan::choose_metadata_and_log(&times, Some(restorable_since_ms))
    else {
        return Ok(BackupPruneSummary::default());
    };
    let oldest_needed = repository.manifest(&manifest_keys[oldest_index]).await?;

    // Of the backups that are older than `oldest_needed`, keep only the named ones.
    let (manifests_to_keep, manifests_to_delete): (Vec<&String>, Vec<&String>) = manifest_keys
        [..oldest_index]
        .iter()
        .partition(|key| named_manifests.contains(*key));
    let mut kept_manifests = Vec::new();
    for key in manifests_to_keep {
        kept_manifests.push(repository.manifest(key).await?);
    }

    // Delete the manifests first, so that no backup is left with missing objects.
    for key in &manifests_to_delete {
        repository.delete(key).await?;
    }

    // Delete the objects that none of the remaining backups uses. `plan::unused` considers only
    // objects older than `oldest_needed`. A later backup uses such an object only if
    // `oldest_needed` uses it too, so the later backups need not be read.
    let mut objects = repository.list("objects", None).await?;
    objects.retain(|name| object_time(name) >= Some(untouched_before_ms));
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

/// Removes the backup names that have expired. Returns the keys of the manifests that still have a
/// name.
async fn remove_expired_names(
    repository: &BackupRepository,
    now_ms: i64,
) -> Result<BTreeSet<String>, BackupError> {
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
    Ok(named_manifests)
}
