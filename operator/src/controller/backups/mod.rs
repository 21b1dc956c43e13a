//! The controller of backups on request: `RocketBackup`. It asks the sidecar of each group's master
//! until all have saved their stores. The sidecars keep their part under the name of the object, so
//! a repeated request changes nothing.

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

/// Time until the next request while a backup is being made.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time until the next look if the user has to do something first.
const BLOCKED_REQUEUE_INTERVAL: Duration = Duration::from_secs(15);
/// The longest time until the next look at a backup that expires.
const MAX_REQUEUE_INTERVAL: Duration = Duration::from_secs(86_400);
/// Limit of brokers that are asked at the same time for one backup.
const IN_FLIGHT: usize = 32;

/// A RocketBackup, or the error if it cannot be parsed.
type RocketBackupParseResult = DeserializeGuard<RocketBackup>;

/// State that all reconciles of this controller share.
pub struct BackupReconcileContext {
    pub context: Arc<ReconcileContext>,
    pub agents: Arc<dyn BackupAgentClient>,
}

/// Serves the backups of these namespaces (all, if there are none in the list) until `shutdown`.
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
                    tracing::warn!(%error, "a watch failed, and is started again");
                }
                future::ready(())
            })
    })
    .await;
}

/// After a failure, the next reconcile of this object waits longer each time.
fn error_policy(
    object: Arc<RocketBackupParseResult>,
    error: &Error,
    shared: Arc<BackupReconcileContext>,
) -> Action {
    let counted = backoff_key(&object.name_any());
    retry(
        &shared.context,
        &*object,
        &counted,
        "reconcile of a backup",
        error,
    )
}

/// The name under which failures are counted. A slash is in no name of an object.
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
            // The status of a complete backup is not written again, so the report would stay.
            if backup.status["phase"] != serde_json::json!(BackupPhase::Completed) {
                unreadable::report(&shared.context, &object).await;
            }
            return Ok(Action::await_change());
        }
    };
    let next = reconcile_backup(backup, &shared).await?;
    let namespace = backup.namespace().unwrap_or_default();
    let name = backup.name_any();
    shared
        .context
        .reset_backoff(&namespace, &backoff_key(&name));
    Ok(next)
}

async fn reconcile_backup(
    backup: &RocketBackup,
    shared: &BackupReconcileContext,
) -> Result<Action, Error> {
    if backup.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let context = &shared.context;
    let status = backup.status.clone().unwrap_or_default();
    if status.phase == Some(BackupPhase::Completed) {
        return expire(context, backup, &status).await;
    }
    let namespace = backup.namespace().unwrap_or_default();
    let clusters: Api<DeserializeGuard<RocketCluster>> =
        Api::namespaced(context.client.clone(), &namespace);
    let name = &backup.spec.cluster_ref.name;
    let cluster = clusters.get_opt(name).await;
    let cluster = cluster.during(|| format!("read the RocketCluster {name}"))?;
    #[expect(clippy::result_large_err)] // the closure only takes the field
    let targets = match cluster.map(|cluster| cluster.0) {
        Some(Err(_)) => Err(format!(
            "this operator cannot read the RocketCluster {name}"
        )),
        cluster => backups::targets(backup, cluster.and_then(Result::ok).as_ref()),
    };
    let targets = match targets {
        Ok(targets) => targets,
        Err(why) => {
            write_status(
                context,
                backup,
                &backups::pending_status(backup, &why, &now()),
            )
            .await?;
            return Ok(Action::requeue(BLOCKED_REQUEUE_INTERVAL));
        }
    };
    let responses = futures::stream::iter(targets).map(|target| async {
        // A group that is saved stays saved if it has another master now.
        let done = status.broker_groups.iter().find(|g| g.name == target.group);
        if let Some(done) = done {
            let pod = Some(done.pod.clone());
            let time = done.time.0.as_millisecond();
            let bytes = done.size_bytes;
            return Ok((
                BackupSourcePod { pod, ..target },
                BackupProgress::Done { time, bytes },
            ));
        }
        let response = request_backup(shared, backup, &namespace, &target).await?;
        Ok::<_, Error>((target, response))
    });
    let responses: Vec<_> = responses.buffered(IN_FLIGHT).collect().await;
    let responses = responses.into_iter().collect::<Result<Vec<_>, _>>()?;
    let status = backups::status_from_progress(backup, &responses, &now());
    write_status(context, backup, &status).await?;
    Ok(match status.phase {
        Some(BackupPhase::Completed) => requeue_action(&status),
        _ => Action::requeue(POLL_INTERVAL),
    })
}

async fn request_backup(
    shared: &BackupReconcileContext,
    backup: &RocketBackup,
    namespace: &str,
    target: &BackupSourcePod,
) -> Result<BackupProgress, Error> {
    let Some(name) = &target.pod else {
        return Ok(BackupProgress::Waits(None));
    };
    let pods: Api<Pod> = Api::namespaced(shared.context.client.clone(), namespace);
    let pod = pods.get_opt(name).await;
    let pod = pod.during(|| format!("read the pod {name}"))?;
    let Some(ip) = pod.and_then(|pod| pod.status?.pod_ip) else {
        return Ok(BackupProgress::Waits(Some(
            "the pod does not run".to_owned(),
        )));
    };
    let wish = BackupAgentRequest {
        name: backup.name_any(),
        // Another object with the same name is another backup.
        id: backup.uid().unwrap_or_default(),
        keep_seconds: backups::keep_seconds(backup),
        secret: shared
            .context
            .clients
            .secret(namespace, &backup.spec.cluster_ref.name),
    };
    let response = shared
        .agents
        .request_backup(&host_port(&ip, BACKUP_PORT), &wish)
        .await;
    Ok(response.unwrap_or_else(|why| BackupProgress::Waits(Some(why.to_string()))))
}

/// Deletes the object when the brokers no longer keep its data.
async fn expire(
    context: &ReconcileContext,
    backup: &RocketBackup,
    status: &RocketBackupStatus,
) -> Result<Action, Error> {
    let expired = status.expires_at.as_ref().is_some_and(|at| at.0 <= now().0);
    if !expired {
        return Ok(requeue_action(status));
    }
    let namespace = backup.namespace().unwrap_or_default();
    let name = backup.name_any();
    let api: Api<RocketBackup> = Api::namespaced(context.client.clone(), &namespace);
    let this = DeleteParams::default().preconditions(Preconditions {
        uid: backup.uid(),
        resource_version: None,
    });
    match api.delete(&name, &this).await {
        Err(error) if !is_not_found(&error) => {
            Err(error).during(|| format!("delete the expired RocketBackup {name}"))
        }
        _ => Ok(Action::await_change()),
    }
}

fn requeue_action(status: &RocketBackupStatus) -> Action {
    let Some(at) = &status.expires_at else {
        return Action::await_change();
    };
    let rest = at.0.as_second() - now().0.as_second();
    let rest = Duration::from_secs(u64::try_from(rest).unwrap_or(0) + 1);
    Action::requeue(rest.min(MAX_REQUEUE_INTERVAL))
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
    let written = patch::<RocketBackup>(context, &namespace, &name, status);
    written.await.map(drop)
}

#[cfg(test)]
mod tests;
