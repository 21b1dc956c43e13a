use std::collections::BTreeSet;

use crate::manifest::{BackupManifest, since};
use crate::{BackupError, BackupRepository, plan};

/// Result of [`prune`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupPruneSummary {
    pub deleted_backup_count: usize,
    pub deleted_object_count: usize,
}

/// Deletes backups that no restore to `since_ms` or later needs, and the objects that only they
/// use. Backups with a name remain until their own time is over.
pub async fn prune(
    from: &BackupRepository,
    since_ms: i64,
    now_ms: i64,
) -> Result<BackupPruneSummary, BackupError> {
    prune_from(from, 0, since_ms, now_ms).await
}

/// The same, but backups and objects from before `first_ms` are left alone.
pub(crate) async fn prune_from(
    from: &BackupRepository,
    first_ms: i64,
    since_ms: i64,
    now_ms: i64,
) -> Result<BackupPruneSummary, BackupError> {
    let mut named = BTreeSet::new();
    for name in from.names().await? {
        match from.named(&name).await? {
            Some(one) if one.keep_until.is_some_and(|until| until < now_ms) => {
                from.remove_name(&name).await?;
            }
            one => named.extend(one.map(|one| one.manifest)),
        }
    }
    let mut names = from.manifests(None).await?;
    names.retain(|name| BackupManifest::time_of(name) >= Some(first_ms));
    let times: Vec<i64> = names
        .iter()
        .filter_map(|name| BackupManifest::time_of(name))
        .collect();
    let Some((oldest, _)) = plan::choose(&times, Some(since_ms)) else {
        return Ok(BackupPruneSummary::default());
    };
    let remains = from.manifest(&names[oldest]).await?;
    let (kept, old): (Vec<&String>, Vec<&String>) = names[..oldest]
        .iter()
        .partition(|name| named.contains(*name));
    let mut manifests = Vec::new();
    for name in kept {
        manifests.push(from.manifest(name).await?);
    }
    // First the backups, so that none is left with missing objects.
    for name in &old {
        from.delete(name).await?;
    }
    let mut objects = from.list("objects", None).await?;
    objects.retain(|name| since(name) >= Some(first_ms));
    let unused = plan::unused(objects.iter().map(String::as_str), &remains, &manifests);
    for name in &unused {
        from.delete(name).await?;
    }
    Ok(BackupPruneSummary {
        deleted_backup_count: old.len(),
        deleted_object_count: unused.len(),
    })
}
