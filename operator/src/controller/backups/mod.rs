//! The controller of `RocketBackup`, which makes backups on request.
//!
//! The controller polls the backup sidecar of each broker group's master until all sidecars have
//! saved their stores. Each sidecar saves its part of the backup under the name of the
//! RocketBackup, so repeating a request is harmless.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, future};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, Preconditions};
use kube::runtime::controller::{Action, Config};
use kube::{Api, ResourceExt};
use operator_core::api::{BackupPhase, RocketBackup, RocketBackupStatus, RocketCluster};
use operator_core::backups::{self, BackupProgress, BackupSourcePod};
use operator_core::build::BACKUP_PORT;
use operator_core::ports::host_port;
use operator_executor::backup_agent::{BackupAgentClient, BackupAgentRequest};
use tokio_util::sync::CancellationToken;

use super::status::{now, patch};
use super::unreadable::{self, DeserializeGuard};
use super::{DEBOUNCE, new_controller, retry, run_per_namespace};
use crate::controller::context::ReconcileContext;
use crate::error::{Error, KubeResultExt, is_not_found};

/// The interval at which the sidecars are polled while a backup is being made.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time until the next reconcile of a backup that is blocked until the user acts.
const BLOCKED_REQUEUE_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum time until the next reconcile of a backup that has an expiry time.
const MAX_REQUEUE_INTERVAL: Duration = Duration::from_secs(86_400);
/// Maximum number of sidecars that are queried concurrently for one backup.
const IN_FLIGHT: usize = 32;

/// A RocketBackup, or the error if it cannot be parsed.
type RocketBackupParseResult = DeserializeGuard<RocketBackup>;

/// State that all reconciles of this controller share.
pub struct BackupReconcileContext {
    pub context: Arc<ReconcileContext>,
    pub agents: Arc<dyn BackupAgentClient>,
}

/// Reconciles the backups in `namespaces` until `shutdown` is cancelled. An empty list means all
/// namespaces.
pub async fn run(
    shared: Arc<BackupReconcileContext>,
    namespaces: &[String],
    concurrency: u16,
    shutdown: CancellationToken,
) {
    run_per_namespace(namespaces, |scope| {
        let shared = shared.clone();
        let shutdown = shutdown.clone();
        let config = Config::default().concurrency(concurrency);
        new_controller::<RocketBackupParseResult>(&shared.context, scope)
            .with_config(config.debounce(DEBOUNCE))
            .graceful_shutdown_on(async move { shutdown.cancelled().await })
            .run(
                |backup, shared| reconcile(backup, shared).boxed(),
                error_policy,
                shared,
            )
            .for_each(|result| {
                use kube::runtime::controller::Error;
                if let Err(error @ (Error::QueueError(_) | Error::RunnerError(_))) = result {
                    tracing::warn!(%error, "a watch failed and will be restarted");
                }
                future::ready(())
            })
    })
    .await;
}

/// Requeues a backup whose reconcile has failed, with exponential backoff.
fn error_policy(
    object: Arc<RocketBackupParseResult>,
    error: &Error,
    shared: Arc<BackupReconcileContext>,
) -> Action {
    let key = backoff_key(&object.name_any());
    retry(
        &shared.context,
        &*object,
        &key,
        "reconcile of a backup",
        error,
    )
}

/// Returns the key under which a backup's failed reconciles are counted. The key contains a slash,
/// so it cannot collide with the name of a Kubernetes object.
fn backoff_key(backup: &str) -> String {
    format!("{backup}/backup")
}

/// Reconciles one RocketBackup.
pub async fn reconcile(
    object: Arc<RocketBackupParseResult>,
    shared: Arc<BackupReconcileContext>,
) -> Result<Action, Error> {
    let backup = match &object.0 {
        Ok(backup) => backup,
        Err(backup) => {
            // The RocketBackup cannot be parsed. Report the error in its status, unless the backup
            // is completed. A completed backup's status is never written again, so the error would
            // stay there even after the object has become readable.
            if backup.status["phase"] != serde_json::json!(BackupPhase::Completed) {
                unreadable::report(&shared.context, &object).await;
            }
            return Ok(Action::await_change());
        }
    };

    let action = reconcile_backup(backup, &shared).await?;
    let namespace = backup.namespace().unwrap_or_default();
    let name = backup.name_any();
    shared
        .context
        .reset_backoff(&namespace, &backoff_key(&name));
    Ok(action)
}

/// Advances a backup by one step: polls the sidecar of each broker group, and writes the combined
/// progress to the status. A completed backup only waits until it expires.
async fn reconcile_backup(
    backup: &RocketBackup,
    backup_context: &BackupReconcileContext,
) -> Result<Action, Error> {
    if backup.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }

    let context = &backup_context.context;
    let old_status = backup.status.clone().unwrap_or_default();
    if old_status.phase == Some(BackupPhase::Completed) {
        return expire(context, backup, &old_status).await;
    }

    // Find the pod to back up in each group. If the cluster cannot be backed up yet, write the
    // reason to the status.
    let namespace = backup.namespace().unwrap_or_default();
    let clusters: Api<DeserializeGuard<RocketCluster>> =
        Api::namespaced(context.client.clone(), &namespace);
    let cluster_name = &backup.spec.cluster_ref.name;
    let cluster = clusters
        .get_opt(cluster_name)
        .await
        .during(|| format!("read the RocketCluster {cluster_name}"))?;
    let targets = match find_targets(backup, cluster) {
        Ok(targets) => targets,
        Err(reason) => {
            let status = backups::pending_status(backup, &reason, &now());
            write_status(context, backup, &status).await?;
            return Ok(Action::requeue(BLOCKED_REQUEUE_INTERVAL));
        }
    };

    // The first request to a sidecar starts its backup, and later ones return the progress.
    let polls = futures::stream::iter(targets)
        .map(|target| poll_group(backup_context, backup, &namespace, &old_status, target));
    let results: Vec<_> = polls.buffered(IN_FLIGHT).collect().await;
    let progress = results.into_iter().collect::<Result<Vec<_>, _>>()?;

    let status = backups::status_from_progress(backup, &progress, &now());
    write_status(context, backup, &status).await?;
    Ok(match status.phase {
        Some(BackupPhase::Completed) => requeue_after_expiry(&status),
        _ => Action::requeue(POLL_INTERVAL),
    })
}

/// Returns the pod to back up for each broker group, or the reason why the backup has to wait.
fn find_targets(
    backup: &RocketBackup,
    cluster: Option<DeserializeGuard<RocketCluster>>,
) -> Result<Vec<BackupSourcePod>, String> {
    let name = &backup.spec.cluster_ref.name;
    match cluster {
        Some(DeserializeGuard(Ok(cluster))) => backups::targets(backup, Some(&cluster)),
        Some(DeserializeGuard(Err(_))) => Err(format!(
            "this operator cannot read the RocketCluster {name}"
        )),
        None => backups::targets(backup, None),
    }
}

/// Returns the backup progress of one broker group, together with the pod that saves the group's
/// store.
async fn poll_group(
    shared: &BackupReconcileContext,
    backup: &RocketBackup,
    namespace: &str,
    status: &RocketBackupStatus,
    target: BackupSourcePod,
) -> Result<(BackupSourcePod, BackupProgress), Error> {
    // If the status already lists the group as saved, do not back it up again, even if the group
    // has another master now.
    if let Some(saved_group) = status.broker_groups.iter().find(|g| g.name == target.group) {
        let source = BackupSourcePod {
            pod: Some(saved_group.pod.clone()),
            ..target
        };
        let progress = BackupProgress::Done {
            time: saved_group.time.0.as_millisecond(),
            bytes: saved_group.size_bytes,
        };
        return Ok((source, progress));
    }

    let progress = request_backup(shared, backup, namespace, &target).await?;
    Ok((target, progress))
}

/// Asks the backup sidecar in the pod of `target` to make the backup, and returns the backup's
/// progress. If the broker group has no pod to ask, or the request fails, the backup stays pending
/// and is requested again later.
async fn request_backup(
    backup_context: &BackupReconcileContext,
    backup: &RocketBackup,
    namespace: &str,
    target: &BackupSourcePod,
) -> Result<BackupProgress, Error> {
    let Some(pod_name) = &target.pod else {
        let delay_reason = None;
        return Ok(BackupProgress::Pending(delay_reason));
    };

    let pods: Api<Pod> = Api::namespaced(backup_context.context.client.clone(), namespace);
    let pod = pods
        .get_opt(pod_name)
        .await
        .during(|| format!("read the pod {pod_name}"))?;
    let Some(ip) = pod.and_then(|pod| pod.status?.pod_ip) else {
        return Ok(BackupProgress::Pending(Some(
            "the pod is not running".to_owned(),
        )));
    };

    let request = BackupAgentRequest {
        name: backup.name_any(),
        // The UID distinguishes this backup from an earlier RocketBackup with the same name.
        id: backup.uid().unwrap_or_default(),
        keep_seconds: backups::keep_seconds(backup),
        secret: backup_context
            .context
            .clients
            .secret(namespace, &backup.spec.cluster_ref.name),
    };
    let response = backup_context
        .agents
        .request_backup(&host_port(&ip, BACKUP_PORT), &request)
        .await;
    Ok(response.unwrap_or_else(|why| BackupProgress::Pending(Some(why.to_string()))))
}

/// Deletes the RocketBackup once the brokers no longer keep its data.
async fn expire(
    context: &ReconcileContext,
    backup: &RocketBackup,
    status: &RocketBackupStatus,
) -> Result<Action, Error> {
    let is_expired = status.expires_at.as_ref().is_some_and(|at| at.0 <= now().0);
    if !is_expired {
        return Ok(requeue_after_expiry(status));
    }

    let namespace = backup.namespace().unwrap_or_default();
    let name = backup.name_any();
    let api: Api<RocketBackup> = Api::namespaced(context.client.clone(), &namespace);
    let delete_params = DeleteParams::default().preconditions(Preconditions {
        uid: backup.uid(),
        resource_version: None,
    });
    match api.delete(&name, &delete_params).await {
        Err(error) if !is_not_found(&error) => {
            Err(error).during(|| format!("delete the expired RocketBackup {name}"))
        }
        _ => Ok(Action::await_change()),
    }
}

/// Schedules the next reconcile of a completed backup for just after it expires.
fn requeue_after_expiry(status: &RocketBackupStatus) -> Action {
    let Some(expires_at) = &status.expires_at else {
        return Action::await_change();
    };
    let seconds_left = expires_at.0.as_second() - now().0.as_second();
    let delay = Duration::from_secs(u64::try_from(seconds_left).unwrap_or(0) + 1);
    Action::requeue(delay.min(MAX_REQUEUE_INTERVAL))
}

async fn write_status(
    context: &ReconcileContext,
    backup: &RocketBackup,
    status: &RocketBackupStatus,
) -> Result<(), Error> {
    if backup.status.as_ref() == Some(status) {
        return Ok(());
    }
    let namespace = backup.namespace().unwrap_or_default();
    let name = backup.name_any();
    patch::<RocketBackup>(context, &namespace, &name, status)
        .await
        .map(drop)
}

#[cfg(test)]
mod tests;
