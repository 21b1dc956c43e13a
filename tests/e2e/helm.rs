//! Tests what `docs/status.md` promises about a Helm chart that contains a RocketCluster.

use std::env;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use kube::ResourceExt as _;
use operator_core::api::RocketCluster;
use serde_json::{Value, json};

use crate::kubernetes::{
    TestEnvironment, TestNamespace, condition, expect_error_contains, is_ready, run,
};
use crate::scenarios::cluster;

/// The environment variable with the path of Helm 4.
const HELM4: &str = "E2E_HELM4";

pub(crate) fn needs_helm4(_: &TestEnvironment) -> Option<String> {
    env::var_os(HELM4)
        .is_none()
        .then(|| format!("{HELM4} does not name a Helm 4"))
}

/// Helm's `--wait` must return only after the pods run with the changed spec. It must fail if the
/// cluster cannot become ready with that spec.
pub(crate) async fn helm_waits_for_a_cluster(space: TestNamespace) -> Result<()> {
    let helm = env::var(HELM4)?;
    let chart = tempfile::tempdir()?;
    let description = "{apiVersion: v2, name: application, version: 1.0.0}";
    fs::write(chart.path().join("Chart.yaml"), description)?;
    fs::create_dir(chart.path().join("templates"))?;
    let template = chart.path().join("templates/cluster.yaml");

    let upgrade = async |broker: Value| {
        fs::write(
            &template,
            format!("{:#}", cluster("demo", "single-master", broker)),
        )?;
        let mut command = space.world.command(&helm);
        command.args(["upgrade", "--install", "--wait", "--timeout=15m"]);
        command.args(["--namespace", &space.name, "application"]);
        run(command.arg(chart.path()), None).await
    };

    for version in ["1", "2"] {
        upgrade(json!({"pod": {"annotations": {"version": version}}})).await?;
        let pods = space.pods("demo", "broker").await?;
        let pod = pods.get("demo-broker-0-0").context("no broker")?;
        let found = pod.annotations().get("version");
        ensure!(
            is_ready(pod) && found.is_some_and(|found| found == version),
            "Helm has not waited for version {version}: {found:?}"
        );
    }

    let fenced = json!({"pod": {"annotations": {"version": "2"}}, "fenced": ["demo-broker-0-0"]});
    let error = upgrade(fenced).await.err().context("Helm has succeeded")?;
    ensure!(!error.to_string().contains("deadline exceeded"), "{error}");
    expect_error_contains(&error, "RocketCluster")?;
    condition(
        &space.get::<RocketCluster>("demo").await?,
        "Stalled",
        "True",
    )
    .map(drop)
}
