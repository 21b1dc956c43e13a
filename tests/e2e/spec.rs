//! What `docs/api.md` promises about the spec of a RocketCluster.

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, ResourceQuota};
use kube::api::{Patch, PatchParams};
use operator_core::api::RocketCluster;
use serde_json::{Value, json};

use crate::kubernetes::{
    OPERATOR_NAMESPACE, TestNamespace, condition, expect_error_contains, wait_until,
};
use crate::scenarios::cluster;

/// The README's cluster starts under a quota that requires resource requests and a memory limit on
/// every container.
pub(crate) async fn the_smallest_file_fits_a_quota(space: TestNamespace) -> Result<()> {
    let hard = json!({"requests.cpu": "1", "requests.memory": "1Gi", "limits.memory": "5Gi"});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "team"}, "spec": {"hard": hard}});
    space.apply(&quota).await?;
    wait_until("the quota to be in force", async || {
        let status = space.get::<ResourceQuota>("team").await?.status;
        status.and_then(|status| status.hard).context("no status")
    })
    .await?;
    let mut demo = cluster("demo", "dledger", json!({}));
    demo["spec"]["console"] = json!({});
    space.apply(&demo).await?;
    space.wait_ready("demo").await?;
    wait_until("the console", async || {
        let status = space.get::<RocketCluster>("demo").await?.status;
        let console = status.and_then(|status| status.console);
        ensure!(console.as_ref().is_some_and(|c| c.ready), "{console:?}");
        Ok(())
    })
    .await
}

/// With `zoneSpread: Required` and only one usable zone, the second name server's pod must stay
/// pending. It must not run in the same zone as the first name server.
pub(crate) async fn zones_are_required(space: TestNamespace) -> Result<()> {
    let mut demo = cluster("demo", "single-master", json!({}));
    let one_zone = json!({"topology.kubernetes.io/zone": "zone1"});
    demo["spec"]["nameServer"]["replicas"] = json!(2);
    demo["spec"]["nameServer"]["pod"] = json!({"zoneSpread": "Required", "nodeSelector": one_zone});
    space.apply(&demo).await?;
    wait_until("the status to name the zones", async || {
        let status = json!(space.get::<RocketCluster>("demo").await?.status);
        let said = status["waiting"].to_string();
        ensure!(said.contains("topology spread"), "{said}");
        Ok(())
    })
    .await?;
    let anywhere = json!({"spec": {"nameServer": {"pod": {"nodeSelector": null}}}});
    space.patch("demo", &anywhere).await?;
    space.wait_ready("demo").await.map(drop)
}

/// The test sets an image tag that does not exist, together with valid digests. So the pods can
/// start only if their images are referenced by digest.
pub(crate) async fn images_are_pinned_by_digest(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    space.wait_ready("demo").await?;
    let mut digests = json!({});
    let pods = [
        ("nameServer", "demo-namesrv-0"),
        ("broker", "demo-broker-0-0"),
    ];

    for (field, pod) in pods {
        let pod = json!(space.get::<Pod>(pod).await?);
        let id = pod["status"]["containerStatuses"][0]["imageID"].as_str();
        let (_, digest) = id.and_then(|id| id.split_once('@')).context("no digest")?;
        digests[field] = json!(digest);
    }

    let image = json!({"spec": {"image": {"tag": "label", "digests": digests}}});
    space.patch("demo", &image).await?;
    space.wait_ready("demo").await?;
    for (field, pod) in pods {
        let pod = json!(space.get::<Pod>(pod).await?);
        let image = pod["spec"]["containers"][0]["image"].as_str();
        let digest = image.and_then(|image| Some(image.split_once(":label@")?.1));
        ensure!(digest == digests[field].as_str(), "{image:?}");
    }

    Ok(())
}

/// The operator's account may write the status of a cluster, but not its spec.
pub(crate) async fn the_operator_cannot_write_a_spec(space: TestNamespace) -> Result<()> {
    let mut demo = cluster("demo", "single-master", json!({}));
    demo["spec"]["paused"] = json!(true);
    space.apply(&demo).await?;
    let account = format!("--as=system:serviceaccount:{OPERATOR_NAMESPACE}:rocketcluster-operator");
    let patch = async |options: &[&str]| {
        let command = ["patch", "rocket", "demo", "--type=merge", &account];
        space.kubectl(&[&command, options].concat()).await
    };
    patch(&["--subresource=status", r#"--patch={"status": {}}"#]).await?;
    let scale = r#"--patch={"spec": {"replicas": 2}}"#;
    for options in [
        &[r#"--patch={"spec": {"paused": false}}"#][..],
        &["--subresource=scale", scale],
    ] {
        let error = patch(options).await.err().context("the spec was written")?;
        expect_error_contains(&error, "is forbidden")?;
    }
    Ok(())
}

/// Checks that server-side apply can remove all fields from a feature's block in the spec, which
/// changes `x: {field: value}` to `x: {}`. Also checks that the apply does not conflict with a
/// `caRenewal` that a separate patch has added.
pub(crate) async fn features_survive_losing_their_fields(space: TestNamespace) -> Result<()> {
    let api = space.api::<RocketCluster>();
    let apply = async |features: Value| {
        let mut demo = json!({"apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster",
            "metadata": {"name": "demo"}, "spec": features});
        demo["spec"]["mode"] = json!("2m-2s-sync");
        demo["spec"]["paused"] = json!(true);
        let manager = PatchParams::apply("chart");
        let demo = Patch::Apply(demo);
        api.patch("demo", &manager, &demo).await
    };

    apply(json!({
        "security": {"authentication": {"mode": "Permissive"}, "tls": {"mode": "Permissive", "requireClientCertificates": true}},
        "console": {"signIn": false, "ingress": {"path": "/mq"}},
        "networkPolicy": {"egress": {"additionalRules": [{"ports": [{"port": 443}]}]}},
        "broker": {"failover": {"dataDurability": "Preferred"}, "backup": {"to": "s3://b", "drill": {"every": "1h"}}},
    }))
    .await?;
    let renewal = json!({"spec": {"security": {"caRenewal": {"generation": 2}}}});
    space.patch("demo", &renewal).await?;
    let mut expected = json!({
        "security": {"authentication": {}, "tls": {}},
        "console": {"ingress": {}},
        "networkPolicy": {"egress": {}},
        "broker": {"failover": {}, "backup": {"to": "s3://b", "drill": {}}},
    });
    let stored = apply(expected.clone()).await?.spec;

    expected["mode"] = json!("2m-2s-sync");
    expected["paused"] = json!(true);
    expected["security"]["caRenewal"] = json!({"generation": 2});
    ensure!(stored == serde_json::from_value(expected)?, "{stored:?}");
    Ok(())
}

/// If the spec has a field that the operator does not know, the operator reports the field and
/// changes nothing. The test puts the field inside an embedded Kubernetes type, where the CRD
/// accepts unknown fields. So the field reaches the operator just as a field of a newer CRD would.
pub(crate) async fn an_unknown_field_changes_nothing(space: TestNamespace) -> Result<()> {
    let pod = json!({"affinity": {"nodeAffinity": {"newer": true}}});
    let demo = cluster("demo", "single-master", json!({"pod": pod}));
    space.apply(&demo).await?;
    let message = wait_until("the field to be named", async || {
        condition(&space.get("demo").await?, "Stalled", "True")
    })
    .await?;
    let expected = "spec.broker.pod.affinity.nodeAffinity.newer: unknown field";
    ensure!(message.starts_with(expected), "{message}");
    let sets = space
        .list::<StatefulSet>("rocketcluster.io/cluster=demo")
        .await?;
    ensure!(sets.is_empty(), "{} StatefulSets were created", sets.len());
    Ok(())
}
