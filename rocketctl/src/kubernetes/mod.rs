//! `kubectl rocket`: the kubectl plugin that inspects and operates RocketClusters in Kubernetes.
//!
//! It runs `kubectl` for every request, so it uses the user's contexts, logins and permissions.

mod bundle;
mod changes;
mod inspect_store;
mod promote;
mod status;
mod what_if;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand};
use operator_core::api::RocketCluster;
use operator_core::build::{
    ANNOTATION_REBUILD, ANNOTATION_RESTART, LABEL_CLUSTER, LABEL_COMPONENT, REBUILD_ACCEPT_LOSS,
};
use operator_core::survival::FailureDomain;
use serde_json::{Value, json};

use crate::confirm::ConfirmArgs;
use crate::output::OutputFormat;

/// Shows and operates RocketClusters in Kubernetes.
#[derive(Parser, Debug)]
#[command(
    name = "kubectl-rocket",
    bin_name = "kubectl rocket",
    version,
    max_term_width = 120
)]
pub(crate) struct KubectlPluginCli {
    #[command(flatten)]
    kubectl: Kubectl,
    #[command(subcommand)]
    command: KubectlPluginCommand,
}

#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Global options")]
struct Kubectl {
    /// Namespace (default: the namespace of the current context)
    #[arg(short = 'n', long, global = true)]
    namespace: Option<String>,
    /// The kubeconfig context to use
    #[arg(long, global = true)]
    context: Option<String>,
    /// Path to the kubeconfig file
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

/// Selects a RocketCluster.
#[derive(Args, Debug)]
struct TargetClusterArgs {
    /// Name of the RocketCluster (default: the only one in the namespace)
    cluster: Option<String>,
}

#[derive(Subcommand, Debug)]
enum KubectlPluginCommand {
    /// Show brokers, roles, and what the cluster is waiting for
    Status {
        #[command(flatten)]
        target: TargetClusterArgs,
        /// Output format
        #[arg(short = 'o', long, value_enum, default_value_t)]
        output: OutputFormat,
    },
    /// Show the operator's next steps and why it is waiting, or preview a changed file
    Plan {
        #[command(flatten)]
        target: TargetClusterArgs,
        /// Preview the effects of the RocketCluster in this file, without applying it
        #[arg(short = 'f', long = "file", value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Predict which topics would stop and which messages could be lost if a node or zone failed
    WhatIf {
        #[command(flatten)]
        target: TargetClusterArgs,
        /// The node or zone that fails, as `node/NAME` or `zone/NAME`
        #[arg(long, value_name = "KIND/NAME")]
        lose: FailureDomain,
        /// Output format
        #[arg(short = 'o', long, value_enum, default_value_t)]
        output: OutputFormat,
    },
    /// Restart all pods one at a time, slaves before their masters
    Roll {
        #[command(flatten)]
        target: TargetClusterArgs,
        /// Restart only the brokers, or only the name servers
        #[arg(long, value_parser = ["broker", "namesrv"])]
        component: Option<String>,
        /// Restart only this broker pod, given by its name or a suffix such as `broker-0-1`
        #[arg(long, conflicts_with = "component")]
        pod: Option<String>,
    },
    /// Stop the operator from changing the cluster until you run `resume`
    Pause(TargetClusterArgs),
    /// Resume normal operation after `pause` or `hibernate`
    Resume(TargetClusterArgs),
    /// Stop all pods until you run `resume`; volumes and addresses are kept
    Hibernate(TargetClusterArgs),
    /// Stop a broker from accepting new messages; consumers can still read its stored messages
    Drain {
        /// Name of the broker's pod, or a suffix such as `broker-0-1`
        pod: String,
        #[command(flatten)]
        target: TargetClusterArgs,
    },
    /// Let a broker accept new messages again after `drain`
    Undrain {
        /// Name of the broker's pod, or a suffix such as `broker-0-1`
        pod: String,
        #[command(flatten)]
        target: TargetClusterArgs,
    },
    /// Make a broker the master of its group (needs failover or dledger mode; works without the
    /// operator)
    Promote {
        /// Name of the broker's pod, or a suffix such as `broker-0-1`
        pod: String,
        #[command(flatten)]
        target: TargetClusterArgs,
        /// If the master is gone, promote this broker even if it may lack acknowledged messages
        #[arg(long)]
        accept_loss: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Replace the volume of a slave or follower, or an unreachable volume, with an empty one
    Rebuild {
        /// Name of the pod, or a suffix such as `broker-0-1`
        pod: String,
        #[command(flatten)]
        target: TargetClusterArgs,
        /// Abandon an unreachable volume even if no master has a copy of its messages
        #[arg(long)]
        accept_loss: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Print where a hibernated broker's commit log begins and ends, for `rocketctl store compare`
    InspectStore {
        /// Name of the broker's pod, or a suffix such as `broker-0-0`
        pod: String,
        #[command(flatten)]
        target: TargetClusterArgs,
    },
    /// Show the logs of all pods, or of one broker
    Logs {
        /// Name of a broker's pod, or a suffix such as `broker-0-1` (default: all pods)
        pod: Option<String>,
        /// Name of the RocketCluster (default: the only one in the namespace)
        #[arg(long)]
        cluster: Option<String>,
        /// Keep printing new lines as they are written
        #[arg(short = 'f', long)]
        follow: bool,
        /// Number of recent lines to show for each pod
        #[arg(long, default_value_t = 200, value_name = "LINES")]
        tail: usize,
    },
    /// Collect objects, events and logs in an archive for a problem report; Secrets are not
    /// included
    Bundle {
        #[command(flatten)]
        target: TargetClusterArgs,
        /// Namespace in which the operator runs
        #[arg(long, default_value = "rocketcluster-system", value_name = "NAMESPACE")]
        operator: String,
    },
}

/// Parses the command line, which begins with the program's name.
pub(crate) fn parse(args: &[OsString]) -> Result<KubectlPluginCli, clap::Error> {
    KubectlPluginCli::try_parse_from(args)
}

/// Runs the command that was given to the kubectl plugin.
pub(crate) fn run(cli: KubectlPluginCli) -> Result<()> {
    let kubectl = cli.kubectl;
    match cli.command {
        KubectlPluginCommand::Status { target, output } => {
            let clusters = match &target.cluster {
                Some(_) => vec![kubectl.cluster(&target)?],
                None => kubectl.clusters()?,
            };
            output.show(&clusters, || status::show(&clusters))
        }
        KubectlPluginCommand::Plan { target, file: None } => {
            status::show_plan(&kubectl.cluster(&target)?);
            Ok(())
        }
        KubectlPluginCommand::Plan {
            target,
            file: Some(file),
        } => {
            let kubectl_get = |query: &[&str]| kubectl.json_opt(&[&["get"], query].concat());
            changes::show(&file, target.cluster.as_deref(), kubectl_get)
        }
        KubectlPluginCommand::WhatIf {
            target,
            lose,
            output,
        } => what_if::run(&kubectl, &kubectl.cluster(&target)?, &lose, output),
        KubectlPluginCommand::Roll {
            target,
            component,
            pod,
        } => roll(&kubectl, &target, component.as_deref(), pod.as_deref()),
        KubectlPluginCommand::Pause(target) => {
            kubectl.update_spec(&target, json!({"paused": true}), "is paused")
        }
        KubectlPluginCommand::Resume(target) => {
            let spec = json!({"paused": false, "hibernated": false});
            kubectl.update_spec(&target, spec, "is resumed")
        }
        KubectlPluginCommand::Hibernate(target) => {
            kubectl.update_spec(&target, json!({"hibernated": true}), "is being hibernated")
        }
        KubectlPluginCommand::Drain { pod, target } => {
            let should_fence = true;
            kubectl.fence(&target, &pod, should_fence)
        }
        KubectlPluginCommand::Undrain { pod, target } => {
            let should_fence = false;
            kubectl.fence(&target, &pod, should_fence)
        }
        KubectlPluginCommand::Promote {
            pod,
            target,
            accept_loss,
            confirm,
        } => {
            confirm.confirm_loss(accept_loss)?;
            promote::run(&kubectl, &kubectl.cluster_name(&target)?, &pod, accept_loss)
        }
        KubectlPluginCommand::Rebuild {
            pod,
            target,
            accept_loss,
            confirm,
        } => {
            confirm.confirm_loss(accept_loss)?;
            rebuild(&kubectl, &target, &pod, accept_loss)
        }
        KubectlPluginCommand::InspectStore { pod, target } => {
            inspect_store::run(&kubectl, &kubectl.cluster(&target)?, &pod)
        }
        KubectlPluginCommand::Logs {
            pod,
            cluster,
            follow,
            tail,
        } => show_logs(
            &kubectl,
            &TargetClusterArgs { cluster },
            pod.as_deref(),
            follow,
            tail,
        ),
        KubectlPluginCommand::Bundle { target, operator } => {
            let name = kubectl.cluster_name(&target)?;
            bundle::collect(&kubectl, &name, &operator)
        }
    }
}

/// Annotates pods so that the operator restarts them one at a time.
///
/// `pod_suffix` selects a single broker by the end of its pod name. Without it, `component` selects
/// all pods of one component. Without either, all pods except the console are restarted.
fn roll(
    kubectl: &Kubectl,
    target: &TargetClusterArgs,
    component: Option<&str>,
    pod_suffix: Option<&str>,
) -> Result<()> {
    let cluster_name = kubectl.cluster_name(target)?;
    let annotation = format!("{ANNOTATION_RESTART}=in-turn");

    if let Some(pod_suffix) = pod_suffix {
        let pod = kubectl.broker_pod_name(&cluster_name, pod_suffix)?;
        kubectl.run(&["annotate", "pod", &pod, &annotation, "--overwrite"])?;
    } else {
        let selector = match component {
            Some(component) => {
                format!("{LABEL_CLUSTER}={cluster_name},{LABEL_COMPONENT}={component}")
            }
            None => format!("{LABEL_CLUSTER}={cluster_name},{LABEL_COMPONENT}!=console"),
        };
        kubectl.run(&[
            "annotate",
            "pods",
            "-l",
            &selector,
            &annotation,
            "--overwrite",
        ])?;
    }

    say!(
        "the operator restarts the pods one at a time; `kubectl rocket plan {cluster_name}` shows the progress"
    );
    Ok(())
}

/// Annotates a pod so that the operator replaces its volume with an empty one.
fn rebuild(
    kubectl: &Kubectl,
    target: &TargetClusterArgs,
    pod_suffix: &str,
    accept_loss: bool,
) -> Result<()> {
    let name = kubectl.cluster_name(target)?;
    let is_name_server = pod_suffix.contains("namesrv-") && !pod_suffix.contains("broker-");
    let component = if is_name_server { "namesrv" } else { "broker" };
    let pod = kubectl.pod_name(&name, component, pod_suffix)?;

    let value = if accept_loss {
        REBUILD_ACCEPT_LOSS
    } else {
        "true"
    };
    let annotation = format!("{ANNOTATION_REBUILD}={value}");
    kubectl.run(&["annotate", "pod", &pod, &annotation, "--overwrite"])?;

    say!(
        "{pod} gets an empty volume once all other replicas are complete; `kubectl rocket status {name}` shows the progress, or why the pod keeps its volume"
    );
    Ok(())
}

/// Runs `kubectl logs` for one broker, or for all pods of the cluster.
fn show_logs(
    kubectl: &Kubectl,
    target: &TargetClusterArgs,
    pod_suffix: Option<&str>,
    follow: bool,
    tail: usize,
) -> Result<()> {
    let cluster_name = kubectl.cluster_name(target)?;
    let pod = pod_suffix
        .map(|suffix| kubectl.broker_pod_name(&cluster_name, suffix))
        .transpose()?;
    let selector = format!("{LABEL_CLUSTER}={cluster_name}");
    let tail_option = format!("--tail={tail}");

    let mut arguments = vec!["logs", "--all-containers", &tail_option];
    if follow {
        arguments.push("--follow");
    }
    match &pod {
        Some(pod) => arguments.push(pod),
        // Select all pods, and prefix each line with its pod. By default, kubectl follows only five
        // logs at once, so raise that limit.
        None => arguments.extend(["--prefix", "--max-log-requests=1000", "-l", &selector]),
    }

    let status = kubectl
        .command(&arguments)
        .status()
        .context("cannot run kubectl")?;
    ensure!(status.success(), "kubectl logs ended with {status}");
    Ok(())
}

impl Kubectl {
    fn command(&self, arguments: &[&str]) -> Command {
        let program = std::env::var_os("KUBECTL").unwrap_or_else(|| "kubectl".into());
        let mut command = Command::new(program);
        if let Some(file) = &self.kubeconfig {
            command.arg("--kubeconfig").arg(file);
        }
        if let Some(context) = &self.context {
            command.args(["--context", context]);
        }
        if let Some(namespace) = &self.namespace {
            command.args(["--namespace", namespace]);
        }
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs kubectl and returns its output. If kubectl fails, its error output becomes the error.
    fn run(&self, arguments: &[&str]) -> Result<String> {
        let output = self
            .command(arguments)
            .output()
            .context("cannot run kubectl; is it installed?")?;
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn json(&self, arguments: &[&str]) -> Result<Value> {
        let text = self.run(&[arguments, &["-o", "json"]].concat())?;
        serde_json::from_str(&text).context("cannot parse the output of kubectl")
    }

    /// Like [`Self::json`], but returns `None` if kubectl prints nothing.
    fn json_opt(&self, arguments: &[&str]) -> Result<Option<Value>> {
        let text = self.run(&[arguments, &["-o", "json"]].concat())?;
        if text.trim().is_empty() {
            return Ok(None);
        }
        let object = serde_json::from_str(&text).context("cannot parse the output of kubectl")?;
        Ok(Some(object))
    }

    fn clusters(&self) -> Result<Vec<RocketCluster>> {
        let mut list = self.json(&["get", "rocketclusters"])?;
        serde_json::from_value(list["items"].take()).context("cannot parse the RocketClusters")
    }

    fn cluster(&self, target: &TargetClusterArgs) -> Result<RocketCluster> {
        let name = self.cluster_name(target)?;
        let cluster = self.json(&["get", "rocketcluster", &name])?;
        serde_json::from_value(cluster)
            .with_context(|| format!("cannot parse the RocketCluster {name}"))
    }

    fn cluster_name(&self, target: &TargetClusterArgs) -> Result<String> {
        if let Some(name) = &target.cluster {
            return Ok(name.clone());
        }

        let names: Vec<String> = self
            .clusters()?
            .into_iter()
            .filter_map(|cluster| cluster.metadata.name)
            .collect();
        match names.as_slice() {
            [name] => Ok(name.clone()),
            [] => bail!(
                "there is no RocketCluster in this namespace; use -n to select another namespace"
            ),
            _ => bail!(
                "this namespace has several RocketClusters; name one of {}",
                names.join(", ")
            ),
        }
    }

    /// Returns the full name of a broker's pod, given either that name or a suffix of it.
    fn broker_pod_name(&self, cluster: &str, suffix: &str) -> Result<String> {
        self.pod_name(cluster, "broker", suffix)
    }

    /// Returns the full name of a component's pod, given either that name or a suffix of it.
    fn pod_name(&self, cluster: &str, component: &str, suffix: &str) -> Result<String> {
        let selector = format!("{LABEL_CLUSTER}={cluster},{LABEL_COMPONENT}={component}");
        let list = self.json(&["get", "pods", "-l", &selector])?;
        let pods: Vec<&str> = list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|pod| pod["metadata"]["name"].as_str())
            .collect();

        find(&pods, suffix).map(str::to_owned).with_context(|| {
            format!(
                "{cluster} has no {component} {suffix}; there are {}",
                pods.join(", ")
            )
        })
    }

    /// Merges `spec` into the cluster's spec, and prints the cluster's name followed by `outcome`.
    fn update_spec(&self, target: &TargetClusterArgs, spec: Value, outcome: &str) -> Result<()> {
        let name = self.cluster_name(target)?;
        self.patch(&name, &json!({"spec": spec}))?;
        say!("{name} {outcome}");
        Ok(())
    }

    fn patch(&self, cluster: &str, patch: &Value) -> Result<()> {
        let patch = patch.to_string();
        let kind = "rocketcluster";
        self.run(&["patch", kind, cluster, "--type=merge", "-p", &patch])?;
        Ok(())
    }

    /// Adds a broker's pod to `spec.broker.fenced` if `should_fence` is set, and otherwise removes
    /// it from that list. A fenced broker accepts no new messages.
    fn fence(
        &self,
        target: &TargetClusterArgs,
        pod_suffix: &str,
        should_fence: bool,
    ) -> Result<()> {
        let cluster = self.cluster(target)?;
        let cluster_name = cluster.metadata.name.clone().unwrap_or_default();
        let mut fenced_pods = cluster.spec.broker.fenced.clone();

        // Resolve `pod_suffix` to a full pod name. Search the fenced list before asking Kubernetes,
        // because a fenced pod may not exist at the moment.
        let fenced_pod_refs: Vec<&str> = fenced_pods.iter().map(String::as_str).collect();
        let pod = match find(&fenced_pod_refs, pod_suffix) {
            Some(fenced_name) => fenced_name.to_owned(),
            None => self.broker_pod_name(&cluster_name, pod_suffix)?,
        };

        // First remove the pod from the list. This unfences the pod, or avoids a duplicate entry if
        // the pod is fenced again below.
        fenced_pods.retain(|other| *other != pod);
        if should_fence {
            fenced_pods.push(pod.clone());
        }

        // The resource version makes the patch fail if the list was changed concurrently.
        let patch = json!({
            "metadata": {"resourceVersion": cluster.metadata.resource_version},
            "spec": {"broker": {"fenced": fenced_pods}},
        });
        self.patch(&cluster_name, &patch)?;

        if should_fence {
            say!("{pod} takes no new messages until you run `kubectl rocket undrain {pod}`");
        } else {
            say!("{pod} takes new messages again");
        }
        Ok(())
    }
}

/// Finds the first pod whose name either equals `suffix` or ends with `-{suffix}`.
fn find<'a>(pods: &[&'a str], suffix: &str) -> Option<&'a str> {
    let is_match = |pod: &&&str| {
        **pod == suffix
            || pod
                .strip_suffix(suffix)
                .is_some_and(|rest| rest.ends_with('-'))
    };
    pods.iter().find(is_match).copied()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        KubectlPluginCli::command().debug_assert();
    }

    #[test]
    fn pods_are_found_by_name_suffix() {
        let pods = ["demo-broker-0-1", "demo-broker-10-1"];
        assert_eq!(find(&pods, "broker-0-1"), Some("demo-broker-0-1"));
        assert_eq!(find(&pods, "10-1"), Some("demo-broker-10-1"));
        assert_eq!(find(&pods, "0-2"), None);
    }
}
