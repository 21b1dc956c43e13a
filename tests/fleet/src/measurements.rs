//! The measurements.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource as _, ResourceExt as _};
use operator_core::api::RocketCluster;
use serde_json::{Value, json};

use crate::operator::OperatorProcess;
use crate::servers::FakeServers;
use crate::{baseline, nodes, servers};

pub(crate) const NAMESPACE: &str = "default";
/// A wait fails if no cluster has changed for this long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);
/// The number of clusters that are applied concurrently.
pub(crate) const CONCURRENCY: usize = 16;

#[derive(clap::Parser, Debug)]
#[command(name = "fleet", about, max_term_width = 120)]
pub(crate) struct Args {
    /// The operator's executable
    #[arg(long)]
    pub(crate) operator: PathBuf,
    /// The operator's kubeconfig
    #[arg(long)]
    pub(crate) kubeconfig: PathBuf,
    /// The file in which the API server logs the operator's requests
    #[arg(long)]
    pub(crate) requests: PathBuf,
    /// The file for the operator's log
    #[arg(long)]
    pub(crate) log: PathBuf,
    /// Clusters that are created at once, in the mode single-master
    #[arg(long, default_value_t = 0)]
    clusters: usize,
    /// Number of copies of one cluster's objects to create without the operator, to measure what
    /// Kubernetes alone needs
    #[arg(long, default_value_t = 0)]
    bare: usize,
    /// Seconds for which the clusters then stay idle
    #[arg(long, default_value_t = 0)]
    idle: u64,
    /// Groups of a 2m-2s-sync cluster whose pods are all restarted
    #[arg(long, default_value_t = 0)]
    groups: usize,
    /// Milliseconds until a new pod is ready
    #[arg(long, default_value_t = 0)]
    start: u64,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let client = Client::try_default().await.context("KUBECONFIG")?;
    let servers = Arc::new(FakeServers::default());
    servers::serve(servers.clone()).await?;
    nodes::run(client.clone(), servers, Duration::from_millis(args.start)).await?;
    let mut operator = OperatorProcess::start(&args)?;
    let fleet = ClusterFleet {
        client: client.clone(),
        clusters: Api::namespaced_with(
            client,
            NAMESPACE,
            &ApiResource::erase::<RocketCluster>(&()),
        ),
    };

    let mut times = Vec::new();
    for number in 0..5 {
        let name = format!("single{number}");
        let begun = Instant::now();
        fleet.apply(&name, json!({"mode": "single-master"})).await?;
        fleet.wait_for_all([name].into(), is_ready).await?;
        times.push(begun.elapsed().as_secs_f64());
    }
    // Drop the first measurement, which includes the operator's startup.
    times.remove(0);
    times.sort_by(f64::total_cmp);
    println!(
        "one cluster: ready after {:.2} s (median of {})",
        times[times.len() / 2],
        times.len()
    );

    if args.clusters > 0 {
        let names: BTreeSet<String> = (0..args.clusters).map(|n| format!("c{n}")).collect();
        let before = operator.usage()?;
        let begun = Instant::now();
        stream::iter(&names)
            .map(|name| fleet.apply(name, json!({"mode": "single-master"})))
            .buffer_unordered(CONCURRENCY)
            .try_collect::<()>()
            .await?;
        println!(
            "{} clusters: applied after {:.1} s",
            args.clusters,
            begun.elapsed().as_secs_f64()
        );
        fleet.wait_for_all(names, is_ready).await?;
        let after = operator.usage()?;
        println!(
            "{} clusters: all ready after {:.1} s; the operator used {:.1} s of CPU time, {} requests and {:.0} MiB at most",
            args.clusters,
            begun.elapsed().as_secs_f64(),
            after.cpu_seconds - before.cpu_seconds,
            after.requests - before.requests,
            operator.memory()?.1,
        );
    }
    if args.bare > 0 {
        let seconds = baseline::create(&fleet.client, "single0", args.bare).await?;
        println!(
            "the objects of {} clusters without the operator: all pods ready after {seconds:.1} s",
            args.bare
        );
    }
    if args.idle > 0 {
        wait_until_idle(&mut operator).await?;
        let before = operator.usage()?;
        tokio::time::sleep(Duration::from_secs(args.idle)).await;
        let after = operator.usage()?;
        let seconds = (after.at - before.at).as_secs_f64();
        println!(
            "{} idle clusters: {:.2} requests a second, {} writes in {seconds:.0} s, {:.2} % of a core, {:.0} MiB",
            args.clusters + 5,
            (after.requests - before.requests) as f64 / seconds,
            after.writes - before.writes,
            (after.cpu_seconds - before.cpu_seconds) / seconds * 100.0,
            operator.memory()?.0,
        );
    }
    if args.groups > 0 {
        let spec = |tag: &str| json!({"mode": "2m-2s-sync", "image": {"tag": tag}, "broker": {"groups": args.groups}, "updates": {"skipImageCheck": true}});
        let name = "rolled";
        fleet.apply(name, spec("1")).await?;
        fleet
            .wait_for_all([name.to_owned()].into(), is_done)
            .await?;
        let begun = Instant::now();
        fleet.apply(name, spec("2")).await?;
        fleet
            .wait_for_all([name.to_owned()].into(), is_done)
            .await?;
        println!(
            "roll of {} groups with a master and a slave: {:.1} s",
            args.groups,
            begun.elapsed().as_secs_f64()
        );
    }
    Ok(())
}

/// Waits until the operator has written nothing for ten seconds.
async fn wait_until_idle(operator: &mut OperatorProcess) -> Result<()> {
    let begun = Instant::now();
    let mut last = operator.usage()?;
    loop {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let now = operator.usage()?;
        if now.writes == last.writes {
            return Ok(());
        }
        if begun.elapsed() > TIMEOUT {
            bail!("the operator does not stop to write");
        }
        last = now;
    }
}

struct ClusterFleet {
    client: Client,
    clusters: Api<DynamicObject>,
}

impl ClusterFleet {
    async fn apply(&self, name: &str, spec: Value) -> Result<()> {
        let object = Patch::Apply(json!({
            "apiVersion": RocketCluster::api_version(&()), "kind": RocketCluster::kind(&()),
            "metadata": {"name": name}, "spec": spec,
        }));
        let owner = PatchParams::apply("fleet").force();
        let applied = self.clusters.patch(name, &owner, &object);
        applied.await.map(drop).with_context(|| name.to_owned())
    }

    /// Waits until all these clusters are in this state.
    async fn wait_for_all(
        &self,
        names: BTreeSet<String>,
        state: fn(&DynamicObject) -> bool,
    ) -> Result<()> {
        let mut missing = names;
        let mut events = pin!(watcher::watcher(
            self.clusters.clone(),
            watcher::Config::default()
        ));
        while !missing.is_empty() {
            let next = tokio::time::timeout(TIMEOUT, events.try_next()).await;
            let next = next.with_context(|| {
                let some: Vec<_> = missing.iter().take(5).collect();
                format!(
                    "nothing changes, and {} clusters are not ready: {some:?} …",
                    missing.len()
                )
            })?;
            match next? {
                Some(Event::Apply(cluster) | Event::InitApply(cluster)) if state(&cluster) => {
                    missing.remove(&cluster.name_any());
                }
                Some(_) => {}
                None => bail!("the watch ended"),
            }
        }

        Ok(())
    }
}

fn condition(cluster: &DynamicObject, name: &str) -> Option<String> {
    let status = &cluster.data["status"];
    if status["observedGeneration"].as_i64() != cluster.metadata.generation {
        return None;
    }
    let all = status["conditions"].as_array()?;
    let found = all.iter().find(|condition| condition["type"] == name)?;
    found["status"].as_str().map(str::to_owned)
}

fn is_ready(cluster: &DynamicObject) -> bool {
    condition(cluster, "Ready").is_some_and(|status| status == "True")
}

fn is_done(cluster: &DynamicObject) -> bool {
    is_ready(cluster) && condition(cluster, "Progressing").is_some_and(|status| status == "False")
}
