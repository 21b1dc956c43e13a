//! The console that the operator runs.

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use kube::api::{DeleteParams, Patch, PatchParams};
use operator_core::api::RocketCluster;
use serde_json::{Value, json};

use crate::kubernetes::{TestNamespace, pod_incarnations, wait_until};
use crate::scenarios::cluster;

/// A console starts in a `restricted` namespace and shows the brokers. The operator undoes manual
/// changes to the console. When the spec no longer asks for a console, the operator deletes the
/// console. None of this restarts a broker.
pub(crate) async fn a_console_comes_shows_the_cluster_and_goes(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    space.wait_ready("demo").await?;
    let before = pod_incarnations(&space.pods("demo", "broker").await?);
    let ingress = json!({"host": "mq.example.org", "path": "/mq"});
    let console = json!({"spec": {"console": {"ingress": ingress}}});
    space.patch("demo", &console).await?;
    wait_for_console(&space).await?;
    let ingress = space.get::<Ingress>("demo-console").await?;
    let ingress = serde_json::to_value(ingress.spec)?;
    ensure!(ingress["rules"][0]["host"] == "mq.example.org", "{ingress}");

    let edit = json!({"spec": {"template": {"spec": {"containers": [{"name": "console", "args": ["--allow-changes"], "env": [{"name": "DEBUG", "value": "1"}]}]}}}});
    space
        .api::<Deployment>()
        .patch(
            "demo-console",
            &PatchParams::default(),
            &Patch::Strategic(&edit),
        )
        .await?;
    space
        .api::<Service>()
        .delete("demo-console", &DeleteParams::default())
        .await?;
    wait_until("the console to be put back", async || {
        space.get::<Service>("demo-console").await?;
        let deployment = serde_json::to_value(space.get::<Deployment>("demo-console").await?)?;
        let container = &deployment["spec"]["template"]["spec"]["containers"][0];
        ensure!(!container.to_string().contains("DEBUG"), "{container}");
        ensure!(container["args"][1] == "console", "{container}");
        Ok(())
    })
    .await?;
    wait_for_console(&space).await?;

    space
        .patch("demo", &json!({"spec": {"console": null}}))
        .await?;
    wait_until("the console to be gone", async || {
        let left = space
            .api::<Deployment>()
            .get_metadata_opt("demo-console")
            .await?;
        ensure!(left.is_none(), "the Deployment is still there");
        let left = space
            .api::<Ingress>()
            .get_metadata_opt("demo-console")
            .await?;
        ensure!(left.is_none(), "the Ingress is still there");
        Ok(())
    })
    .await?;
    let after = pod_incarnations(&space.pods("demo", "broker").await?);
    ensure!(after == before, "{before:?} became {after:?}");
    Ok(())
}

/// Waits until the status says that the console is ready, and the console's first page shows data
/// from the broker.
async fn wait_for_console(space: &TestNamespace) -> Result<()> {
    wait_until("the console to show the broker", async || {
        let status = space.get::<RocketCluster>("demo").await?.status;
        let status = status.context("no status")?;
        let row = status.console.context("no console in the status")?;
        ensure!(row.ready, "{:?}", status.waiting);
        let pods = space.pods("demo", "console").await?;
        let (pod, _) = pods.first_key_value().context("no pod")?;
        let path = format!(
            "/api/v1/namespaces/{}/pods/{pod}:8090/proxy/mq/cluster.json",
            space.name
        );
        let page: Value = serde_json::from_str(&space.kubectl(&["get", "--raw", &path]).await?)?;
        ensure!(page["answering"] == 1, "{page}");
        Ok(())
    })
    .await
}
