//! Nodes without a kubelet. Their pods start at once: this program gives each of them an address
//! and reports it as ready.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Service};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::runtime::watcher::{self, Event};
use kube::{Client, ResourceExt as _};
use operator_core::build::LABEL_CLUSTER;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::servers::{FakeServer, FakeServers};

/// The number of nodes. It is enough for the master and slaves of a group to run on different
/// nodes.
const NODES: usize = 4;
/// The interval of the nodes' heartbeats. It is less than a third of the time after which
/// Kubernetes considers a node lost.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The number of pods that are started or stopped concurrently.
const CONCURRENCY: usize = 32;
/// The first IP address that is given to a pod. `run.sh` makes all addresses of this network local
/// to the test machine.
const FIRST_POD: u32 = u32::from_be_bytes([10, 244, 0, 1]);

pub(crate) struct FakeNodes {
    client: Client,
    servers: Arc<FakeServers>,
    /// Time until a new pod is ready.
    start: Duration,
    /// The addresses of the pods, by uid.
    pods: Mutex<HashMap<String, IpAddr>>,
    slots: Semaphore,
}

/// Registers the nodes, and runs their pods until the program ends.
pub(crate) async fn run(client: Client, servers: Arc<FakeServers>, start: Duration) -> Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    for number in 0..NODES {
        let name = format!("simulated-{number}");
        let node = json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}});
        nodes
            .create(&PostParams::default(), &serde_json::from_value(node)?)
            .await?;
        let room = json!({"cpu": "100000", "memory": "100Ti", "pods": "100000", "ephemeral-storage": "100Ti"});
        let now = Timestamp::now().to_string();
        let status = json!({"status": {"capacity": room, "allocatable": room, "conditions": [{
            "type": "Ready", "status": "True", "reason": "Simulated", "message": "",
            "lastHeartbeatTime": now, "lastTransitionTime": now,
        }]}});
        nodes
            .patch_status(&name, &PatchParams::default(), &Patch::Merge(status))
            .await?;
    }

    tokio::spawn(renew_leases(client.clone()));
    let this = Arc::new(FakeNodes {
        client,
        servers,
        start,
        pods: Mutex::default(),
        slots: Semaphore::new(CONCURRENCY),
    });
    tokio::spawn(this.watch());
    Ok(())
}

/// Renews the Leases of all nodes.
async fn renew_leases(client: Client) {
    let leases: Api<Lease> = Api::namespaced(client, "kube-node-lease");
    let mut tick = tokio::time::interval(HEARTBEAT_INTERVAL);
    loop {
        tick.tick().await;
        for number in 0..NODES {
            let name = format!("simulated-{number}");
            let lease = json!({
                "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name},
                "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": format!("{:.6}", Timestamp::now())},
            });
            let owner = PatchParams::apply("fleet").force();
            if let Err(error) = leases.patch(&name, &owner, &Patch::Apply(lease)).await {
                eprintln!("{name} gives no sign of life: {error}");
            }
        }
    }
}

impl FakeNodes {
    async fn watch(self: Arc<Self>) {
        let pods: Api<Pod> = Api::all(self.client.clone());
        let mut events = pin!(watcher::watcher(pods, watcher::Config::default()));
        loop {
            match events.try_next().await {
                Ok(Some(Event::Apply(pod) | Event::InitApply(pod))) => {
                    let this = self.clone();
                    tokio::spawn(async move {
                        let Ok(_slot) = this.slots.acquire().await else {
                            return;
                        };
                        if let Err(error) = this.sync_pod(&pod).await {
                            eprintln!("{}: {error:#}", pod.name_any());
                        }
                    });
                }
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(error) => eprintln!("watch of pods: {error}"),
            }
        }
    }

    /// Does what the kubelet would do after a change to this pod.
    async fn sync_pod(&self, pod: &Pod) -> Result<()> {
        let (Some(uid), Some(namespace)) = (pod.uid(), pod.namespace()) else {
            return Ok(());
        };
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &namespace);
        let spec = pod.spec.as_ref();
        if spec.is_none_or(|spec| spec.node_name.is_none()) {
            return schedule(&pods, pod).await;
        }

        if pod.metadata.deletion_timestamp.is_some() {
            let address = self.pods.lock().remove(&uid);
            if let Some(ip) = address {
                self.servers.stop(ip);
                let now = DeleteParams::default().grace_period(0);
                pods.delete(&pod.name_any(), &now).await?;
            }
            return Ok(());
        }

        let ip = {
            let mut known = self.pods.lock();
            if known.contains_key(&uid) {
                return Ok(());
            }
            // Never reuse an address, so that a new pod cannot be mistaken for an old one.
            let ip = next_address();
            known.insert(uid, ip);
            ip
        };

        let server = self.server(pod, &namespace).await?;
        tokio::time::sleep(self.start).await;
        self.servers.start(ip, server);
        let status = PatchParams::default();
        pods.patch_status(&pod.name_any(), &status, &Patch::Merge(ready(pod, ip)))
            .await?;
        Ok(())
    }

    /// Creates the fake server of this pod. Its configuration is the pod's config file, which is
    /// taken from the first ConfigMap that the pod mounts.
    async fn server(&self, pod: &Pod, namespace: &str) -> Result<FakeServer> {
        let name = pod.name_any();
        let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
        let map = volumes
            .filter_map(|volume| volume.config_map.as_ref())
            .map(|map| map.name.clone())
            .next()
            .context("no configuration")?;
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), namespace);
        let data = maps.get(&map).await?.data.unwrap_or_default();
        let file = data.get(&format!("{name}.conf")).cloned();
        let file = file.with_context(|| format!("{map} has no file for {name}"))?;

        // Start with the default values that a running broker reports even if its config file does
        // not set them.
        let mut values: BTreeMap<String, String> = [
            ("fileReservedTime", "72"),
            ("slaveReadEnable", "false"),
            ("traceOn", "true"),
            ("brokerPermission", "6"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();

        let pairs = file.lines().filter_map(|line| line.split_once('='));
        values.extend(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let mut registered = None;
        if values.contains_key("brokerName") {
            let services: Api<Service> = Api::namespaced(self.client.clone(), namespace);
            let service = services.get(&name).await?;
            let ip = service.spec.and_then(|spec| spec.cluster_ip);
            registered = ip.map(|ip| format!("{ip}:{}", crate::servers::BROKER_PORT));
        }

        let cluster = pod.labels().get(LABEL_CLUSTER).cloned().unwrap_or_default();
        Ok(FakeServer {
            cluster: (namespace.to_owned(), cluster),
            file,
            values,
            registered,
        })
    }
}

/// Binds a pod to a node, as the scheduler does, but without regard to its volumes.
async fn schedule(pods: &Api<Pod>, pod: &Pod) -> Result<()> {
    let name = pod.name_any();
    let ordinal = name.rsplit('-').next().and_then(|o| o.parse().ok());
    let node = format!("simulated-{}", ordinal.unwrap_or(0) % NODES);
    let binding = json!({
        "apiVersion": "v1", "kind": "Binding", "metadata": {"name": name},
        "target": {"apiVersion": "v1", "kind": "Node", "name": node},
    });
    let params = PostParams::default();
    let placed = pods.create_subresource::<_, Value>("binding", &name, &params, &binding);
    match placed.await {
        // The event is stale: the pod has already been bound to a node, or has been deleted.
        Err(kube::Error::Api(status)) if status.code == 409 || status.code == 404 => Ok(()),
        placed => Ok(placed.map(drop)?),
    }
}

fn next_address() -> IpAddr {
    use std::sync::atomic::{AtomicU32, Ordering};
    static NEXT: AtomicU32 = AtomicU32::new(FIRST_POD);
    IpAddr::V4(Ipv4Addr::from_bits(NEXT.fetch_add(1, Ordering::Relaxed)))
}

/// The status of a pod whose containers all run.
fn ready(pod: &Pod, ip: IpAddr) -> Value {
    let now = Timestamp::now().to_string();
    let names = ["PodScheduled", "Initialized", "ContainersReady", "Ready"];
    let conditions =
        names.map(|name| json!({"type": name, "status": "True", "lastTransitionTime": now}));
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers).map(|container| {
        json!({
            "name": container.name, "image": container.image, "imageID": "", "ready": true, "started": true,
            "restartCount": 0, "state": {"running": {"startedAt": now}},
        })
    });
    json!({"status": {
        "phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "startTime": now,
        "conditions": conditions, "containerStatuses": containers.collect::<Vec<_>>(),
    }})
}
