//! Writes the number of broker groups into the spec if the user left it out. Autoscalers read it
//! through the scale subresource, which returns an error if the field is missing. The definition
//! cannot contain the default, because it depends on the mode.
//!
//! The operator must not stay the owner of the field, because that would cause a conflict when the
//! user sets it later with a server-side apply. So a second write removes the ownership that the
//! first one brought.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::api::RocketCluster;
use operator_core::validate::ValidatedClusterSpec;
use serde_json::json;

use super::RocketClusterParseResult;
use crate::controller::context::ReconcileContext;

/// The field manager for defaults. Its name differs from that for the status, so that the two can
/// be distinguished.
const MANAGER: &str = "rocketcluster-defaults";

/// Writes the missing default. Only autoscalers need it, so a failure does not stop the reconcile;
/// the next one tries again.
pub(super) async fn fill(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
) {
    if cluster.spec.paused {
        return;
    }
    let name = cluster.name_any();
    let api: Api<RocketClusterParseResult> =
        Api::namespaced(context.client.clone(), &validated.namespace);
    let params = PatchParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PatchParams::default()
    };
    // A patch applies only to the version of the object that was read, so it cannot overwrite a
    // change by the user.
    let only_this =
        |version: Option<String>| json!({"uid": cluster.uid(), "resourceVersion": version});
    let owned = if cluster.spec.broker.groups.is_none() {
        let patch = json!({
            "metadata": only_this(cluster.resource_version()),
            "spec": {"broker": {"groups": validated.broker.groups}},
        });
        api.patch(&name, &params, &Patch::Merge(patch)).await
    } else if cluster.managed_fields().iter().any(is_defaults_manager) {
        api.get(&name).await
    } else {
        return;
    };
    let written = match owned {
        Ok(cluster) => match without_defaults_manager(cluster.managed_fields()) {
            Some(others) => {
                let mut metadata = only_this(cluster.resource_version());
                metadata["managedFields"] = json!(others);
                let patch = json!({"metadata": metadata});
                let response = api.patch(&name, &params, &Patch::Merge(patch)).await;
                response.map(drop)
            }
            None => Ok(()),
        },
        Err(error) => Err(error),
    };
    if let Err(error) = written {
        tracing::info!(namespace = validated.namespace, name, %error, "could not write the default of spec.broker.groups; will try again");
    }
}

/// Whether this is the note of the API server that the manager for defaults has set a field.
pub(super) fn is_defaults_manager(entry: &ManagedFieldsEntry) -> bool {
    entry.manager.as_deref() == Some(MANAGER)
}

/// The owners of fields without the manager for defaults; `None` if it is not among them.
fn without_defaults_manager(fields: &[ManagedFieldsEntry]) -> Option<Vec<&ManagedFieldsEntry>> {
    let others: Vec<_> = fields
        .iter()
        .filter(|entry| !is_defaults_manager(entry))
        .collect();
    (others.len() < fields.len() && !others.is_empty()).then_some(others)
}
