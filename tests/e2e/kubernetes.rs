//! Helpers for the end-to-end scenarios. They create namespaces, apply manifests, wait for
//! conditions, and collect information after a failure.
//!
//! Objects are read through the Kubernetes client library. Where a user would type a command
//! (`kubectl`, `helm`), the tests run that same command.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::num::NonZero;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, ServiceAccount};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt as _};
use operator_core::api::RocketCluster;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::stats::DisruptionStats;

/// The namespace of the operator.
pub(crate) const OPERATOR_NAMESPACE: &str = "rocketcluster-system";
/// How often the helpers that wait for a condition check that condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Waiting for a condition fails if the observed state has not changed for this long.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout of a request that is not retried. It allows for a busy machine.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// After a failure, diagnostic commands are run. This many lines of each command's output are kept.
const DIAGNOSIS_LINES: usize = 150;
/// Label of every namespace that the tests create.
const SCENARIO_LABEL: &str = "rocketcluster-e2e";

/// The cluster and the images under test.
#[derive(Clone)]
pub(crate) struct TestEnvironment {
    pub(crate) client: Client,
    /// The image repository. Image names have the form `<repository>/mqbroker:<tag>`.
    pub(crate) repository: String,
    pub(crate) tag: String,
    /// The root directory of the source repository.
    pub(crate) root: PathBuf,
    /// The cluster's Kubernetes version and its number of nodes.
    version: String,
    nodes: usize,
    /// Whether volumes of the default storage class can grow.
    pub(crate) volume_expansion: bool,
    /// The disruption statistics that all scenarios collect.
    pub(crate) stats: DisruptionStats,
    /// The directory with the scripts that control the Kubernetes cluster. It is set only if
    /// `run.sh` has started the cluster. The tests need these scripts to cut a node's power.
    pub(crate) scripts: Option<PathBuf>,
}

impl TestEnvironment {
    pub(crate) async fn connect() -> Result<Self> {
        let root =
            PathBuf::from(std::env::var_os("E2E_ROOT").context("E2E_ROOT is not set: use run.sh")?);
        let variable =
            |name: &str, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
        let client = Client::try_default().await.context("KUBECONFIG")?;
        let version = client.apiserver_version().await?;
        println!("on Kubernetes {}", version.git_version);
        let nodes = Api::<Node>::all(client.clone())
            .list(&ListParams::default())
            .await?
            .items
            .len();
        let classes = Api::<StorageClass>::all(client.clone())
            .list(&ListParams::default())
            .await?;
        let volume_expansion = classes.items.iter().any(|class| {
            class.allow_volume_expansion == Some(true)
                && class
                    .annotations()
                    .get("storageclass.kubernetes.io/is-default-class")
                    .is_some_and(|value| value == "true")
        });

        Ok(Self {
            version: version.git_version,
            nodes,
            volume_expansion,
            stats: DisruptionStats::default(),
            client,
            repository: variable("REPOSITORY", "localhost/rocketcluster"),
            tag: variable("TAG", "dev"),
            scripts: std::env::var_os("E2E_CLUSTER_SCRIPTS").map(PathBuf::from),
            root,
        })
    }

    pub(crate) fn nodes(&self) -> usize {
        self.nodes
    }

    /// Describes the cluster and the machine, for the table of disruption statistics.
    pub(crate) fn description(&self) -> String {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        format!(
            "Kubernetes {} with {} nodes on a machine with {cores} cores",
            self.version, self.nodes
        )
    }

    /// Installs the operator with the image tag `tag`, or upgrades an installed operator to that
    /// tag.
    pub(crate) async fn install_operator(&self, tag: &str) -> Result<()> {
        let chart = std::env::var("E2E_CHART");
        let chart = chart.as_deref().unwrap_or("charts/rocketcluster-operator");
        run(
            self.command("helm")
                .args(["upgrade", "--install", "rocketcluster", chart])
                .args([
                    "--namespace",
                    OPERATOR_NAMESPACE,
                    "--create-namespace",
                    "--set",
                    &format!(
                        "image.repository={},image.tag={tag},log.format=text,clusters.security=true",
                        self.repository
                    ),
                    "--wait",
                    "--timeout",
                    "30m",
                ]),
            None,
        )
        .await
        .map(drop)
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.root).kill_on_drop(true);
        command
    }

    /// Creates a namespace for a scenario, and waits until it accepts pods.
    pub(crate) async fn namespace(&self, scenario: &str) -> Result<TestNamespace> {
        let name = format!(
            "e2e-{}-{:x}",
            scenario.replace('_', "-"),
            std::process::id()
        );
        let namespace: Namespace = serde_json::from_value(json!({
            "metadata": {"name": name, "labels": {
                SCENARIO_LABEL: scenario,
                "pod-security.kubernetes.io/enforce": "restricted",
            }},
        }))?;
        Api::<Namespace>::all(self.client.clone())
            .create(&PostParams::default(), &namespace)
            .await?;

        // Create the default ServiceAccount instead of waiting for Kubernetes to create it. The
        // admission cache can still hold a terminating namespace of the same name. In that case,
        // Kubernetes fails to create the account and never retries (see `syncNamespace` in its
        // `ServiceAccountsController`).
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), &name);
        let account = Patch::Apply(
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}),
        );
        let params = PatchParams::apply("e2e");
        wait_until("the default service account", async || {
            Ok(accounts.patch("default", &params, &account).await?)
        })
        .await?;
        Ok(TestNamespace {
            world: self.clone(),
            name,
        })
    }

    async fn namespaces(&self, scenario: &str) -> Vec<String> {
        Api::<Namespace>::all(self.client.clone())
            .list(&ListParams::default().labels(&format!("{SCENARIO_LABEL}={scenario}")))
            .await
            .map(|list| list.items.iter().map(|n| n.name_any()).collect())
            .unwrap_or_default()
    }

    /// Deletes the scenario's namespaces, without waiting for the deletion. If `E2E_KEEP` is set,
    /// the namespaces are kept for inspection instead.
    pub(crate) async fn delete_namespaces(&self, scenario: &str) {
        if std::env::var_os("E2E_KEEP").is_some() {
            return;
        }
        let api = Api::<Namespace>::all(self.client.clone());
        for name in self.namespaces(scenario).await {
            if let Err(e) = api.delete(&name, &DeleteParams::default()).await {
                eprintln!("namespace {name}: {e}");
            }
        }
    }

    /// Collects everything that helps to understand a failure.
    pub(crate) async fn diagnosis(&self, scenario: &str) -> String {
        let mut text = String::new();
        let spaces = self.namespaces(scenario).await;
        let everything = [
            "get",
            "rocketclusters,statefulsets,pods,services,configmaps,pvc,pdb",
            "-o",
            "wide",
        ];

        for space in &spaces {
            let mut commands: Vec<Vec<&str>> = vec![
                everything.to_vec(),
                vec!["get", "rocketclusters", "-o", "yaml"],
                vec!["describe", "pods"],
                vec!["events"],
            ];
            let pods = Api::<Pod>::namespaced(self.client.clone(), space)
                .list(&ListParams::default())
                .await;
            let names: Vec<String> = pods
                .map(|list| list.items.iter().map(|p| p.name_any()).collect())
                .unwrap_or_default();

            for pod in &names {
                commands.push(vec!["logs", "--timestamps", "--tail=60", pod]);
                commands.push(vec!["logs", "--timestamps", "--tail=20", "--previous", pod]);
            }
            for arguments in commands {
                self.append_output(&mut text, space, &arguments).await;
            }
        }

        let operator = [
            "logs",
            "--timestamps",
            "--tail=120",
            "-l",
            "app.kubernetes.io/name=rocketcluster-operator",
        ];
        self.append_output(&mut text, OPERATOR_NAMESPACE, &operator)
            .await;
        self.append_output(
            &mut text,
            OPERATOR_NAMESPACE,
            &["get", "pods,nodes", "-o", "wide"],
        )
        .await;
        text
    }

    async fn append_output(&self, text: &mut String, space: &str, arguments: &[&str]) {
        let output = self
            .command("kubectl")
            .arg("-n")
            .arg(space)
            .args(arguments)
            .output()
            .await;
        let Ok(output) = output else { return };
        if !output.status.success() && arguments.contains(&"--previous") {
            return;
        }
        let all = [output.stdout, output.stderr].concat();
        let all = String::from_utf8_lossy(&all);
        let lines: Vec<&str> = all.lines().collect();
        let _ = writeln!(text, "---- kubectl -n {space} {}", arguments.join(" "));
        for line in &lines[lines.len().saturating_sub(DIAGNOSIS_LINES)..] {
            let _ = writeln!(text, "{line}");
        }
    }

    /// Runs one of the scripts that control the Kubernetes cluster, such as `node-down.sh`.
    pub(crate) async fn script(&self, name: &str, arguments: &[&str]) -> Result<()> {
        let directory = self.scripts.as_ref().context("no cluster of our own")?;
        run(
            self.command("bash")
                .arg(directory.join(name))
                .args(arguments),
            None,
        )
        .await
        .map(drop)
    }
}

/// Runs a command and returns its output. If the command fails, the error contains the output.
pub(crate) async fn run(command: &mut Command, input: Option<&str>) -> Result<String> {
    let shown = format!("{:?}", command.as_std()).replace('"', "");
    command
        .stdin(if input.is_some() {
            Stdio::piped()
        } else {
            Stdio::null()
        })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let mut child = command.spawn().with_context(|| shown.clone())?;
    if let (Some(text), Some(mut stdin)) = (input, child.stdin.take()) {
        stdin.write_all(text.as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(
        output.status.success(),
        "{shown}: {}\n{out}{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(out)
}

/// Calls `look` repeatedly until it returns `Ok`. If `look` keeps returning the same error for
/// [`TIMEOUT`], fails with that error. There is no limit on the total time, because a wait may take
/// long on a slow machine.
pub(crate) async fn wait_until<T>(
    what: &str,
    mut look: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let mut seen = String::new();
    let mut changed = Instant::now();
    loop {
        let problem = match look().await {
            Ok(found) => return Ok(found),
            Err(problem) => problem,
        };
        let now = format!("{problem:#}");
        if now != seen {
            seen = now;
            changed = Instant::now();
        } else if changed.elapsed() >= TIMEOUT {
            let told = format!("nothing changed for {TIMEOUT:?} while waiting for {what}");
            return Err(problem.context(told));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The namespace of a scenario.
#[derive(Clone)]
pub(crate) struct TestNamespace {
    pub(crate) world: TestEnvironment,
    pub(crate) name: String,
}

/// A namespaced kind of object that the client library can read.
pub(crate) trait NamespacedResource:
    kube::Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>
    + Clone
    + DeserializeOwned
    + std::fmt::Debug
{
}
impl<
    K: kube::Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + std::fmt::Debug,
> NamespacedResource for K
{
}

impl TestNamespace {
    pub(crate) fn api<K: NamespacedResource>(&self) -> Api<K> {
        Api::namespaced(self.world.client.clone(), &self.name)
    }

    pub(crate) async fn get<K: NamespacedResource>(&self, name: &str) -> Result<K> {
        Ok(self.api::<K>().get(name).await?)
    }

    pub(crate) async fn list<K: NamespacedResource>(&self, labels: &str) -> Result<Vec<K>> {
        Ok(self
            .api::<K>()
            .list(&ListParams::default().labels(labels))
            .await?
            .items)
    }

    /// Runs `kubectl` in this namespace.
    pub(crate) async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        run(
            self.world
                .command("kubectl")
                .arg("-n")
                .arg(&self.name)
                .args(arguments),
            None,
        )
        .await
    }

    /// Runs `kubectl apply` with a manifest.
    pub(crate) async fn apply(&self, manifest: &Value) -> Result<()> {
        let command = &mut self.world.command("kubectl");
        run(
            command.args(["-n", &self.name, "apply", "-f", "-"]),
            Some(&manifest.to_string()),
        )
        .await
        .map(drop)
    }

    /// Checks that the API server refuses the manifest with an error that contains `sentence`.
    pub(crate) async fn expect_rejected(&self, manifest: &Value, sentence: &str) -> Result<()> {
        match self.apply(manifest).await {
            Ok(()) => bail!("accepted, instead of refused with \"{sentence}\": {manifest}"),
            Err(e) => expect_error_contains(&e, sentence),
        }
    }

    /// Changes a RocketCluster with a merge patch.
    pub(crate) async fn patch(&self, name: &str, patch: &Value) -> Result<RocketCluster> {
        let api = self.api::<RocketCluster>();
        Ok(api
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await?)
    }

    /// Waits until the cluster is ready and matches its latest spec.
    pub(crate) async fn wait_ready(&self, name: &str) -> Result<RocketCluster> {
        self.wait_condition(name, "Ready").await
    }

    /// Waits until the condition `type_` of a RocketCluster is true for the object's newest
    /// generation.
    pub(crate) async fn wait_condition(&self, name: &str, type_: &str) -> Result<RocketCluster> {
        wait_until(&format!("RocketCluster {name} to be {type_}"), async || {
            let cluster = self.get::<RocketCluster>(name).await?;
            condition(&cluster, type_, "True")?;
            Ok(cluster)
        })
        .await
    }

    /// Runs `kubectl wait` for a condition of a RocketCluster, such as `Available=false`.
    pub(crate) async fn kubectl_wait(&self, name: &str, condition: &str) -> Result<()> {
        let object = format!("rocketcluster/{name}");
        let condition = format!("--for=condition={condition}");
        let timeout = format!("--timeout={}s", crate::SCENARIO_TIMEOUT.as_secs());
        self.kubectl(&["wait", &object, &condition, &timeout])
            .await
            .map(drop)
    }

    /// The pods of a component (`broker`, `namesrv`), by name.
    pub(crate) async fn pods(
        &self,
        cluster: &str,
        component: &str,
    ) -> Result<BTreeMap<String, Pod>> {
        let labels =
            format!("rocketcluster.io/cluster={cluster},rocketcluster.io/component={component}");
        Ok(self
            .list::<Pod>(&labels)
            .await?
            .into_iter()
            .map(|pod| (pod.name_any(), pod))
            .collect())
    }

    /// Waits until the pod `name` has been replaced by a ready pod whose uid differs from
    /// `old_uid`.
    pub(crate) async fn wait_replaced(&self, name: &str, old_uid: &str) -> Result<Pod> {
        wait_until(&format!("pod {name} to be there again"), async || {
            let pod = self.get::<Pod>(name).await?;
            ensure!(
                pod.uid().as_deref() != Some(old_uid),
                "it is still the old one"
            );
            ensure!(
                is_ready(&pod),
                "it is not ready: {:?}",
                pod.status.and_then(|s| s.conditions)
            );
            Ok(pod)
        })
        .await
    }
}

pub(crate) fn is_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none()
        && pod
            .status
            .iter()
            .flat_map(|s| s.conditions.iter().flatten())
            .any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Tracks which pods are restarting. A pod is restarting if it is missing, stopping, or new and not
/// ready yet. An existing pod that is temporarily not ready, such as a slave without its master,
/// does not count.
#[derive(Default)]
pub(crate) struct RestartTracker {
    /// The uid that each pod had when it was last ready.
    ready: BTreeMap<String, Option<String>>,
}

impl RestartTracker {
    pub(crate) fn observe(&mut self, now: &BTreeMap<String, Pod>) -> Vec<String> {
        for (name, pod) in now.iter().filter(|(_, pod)| is_ready(pod)) {
            self.ready.insert(name.clone(), pod.uid());
        }
        let well = |name: &String, uid: &Option<String>| {
            now.get(name)
                .is_some_and(|pod| pod.metadata.deletion_timestamp.is_none() && pod.uid() == *uid)
        };
        self.ready
            .iter()
            .filter(|(name, uid)| !well(name, uid))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

/// Number of restarts of a pod's containers.
pub(crate) fn restarts(pod: &Pod) -> i32 {
    pod.status
        .iter()
        .flat_map(|s| s.container_statuses.iter().flatten())
        .map(|c| c.restart_count)
        .sum()
}

/// Returns the uid and the restart count of every pod. The result stays the same as long as no pod
/// is replaced or restarted.
pub(crate) fn pod_incarnations(
    pods: &BTreeMap<String, Pod>,
) -> BTreeMap<String, (Option<String>, i32)> {
    pods.iter()
        .map(|(name, pod)| (name.clone(), (pod.uid(), restarts(pod))))
        .collect()
}

/// Returns the message of the condition `type_`. Fails unless the condition refers to the cluster's
/// newest generation and has the given `status`.
pub(crate) fn condition(cluster: &RocketCluster, type_: &str, status: &str) -> Result<String> {
    let generation = cluster.metadata.generation;
    let found = cluster
        .status
        .iter()
        .flat_map(|s| &s.conditions)
        .find(|c| c.type_ == type_)
        .ok_or_else(|| anyhow!("no condition {type_} in {:?}", cluster.status))?;
    ensure!(
        found.observed_generation == generation,
        "condition {type_} is about generation {:?}, not {generation:?}",
        found.observed_generation
    );
    ensure!(
        found.status == status,
        "{type_} is {}: {}: {}",
        found.status,
        found.reason,
        found.message
    );
    Ok(found.message.clone())
}

/// Checks that an error contains this text.
pub(crate) fn expect_error_contains(error: &anyhow::Error, sentence: &str) -> Result<()> {
    let told = format!("{error:#}");
    ensure!(
        told.contains(sentence),
        "refused, but not with \"{sentence}\": {told}"
    );
    Ok(())
}
