//! A simulated Kubernetes API server, which keeps objects in a map and supports server-side apply
//! and preconditions. [`FakeKube::tick`] runs one step of all other programs: the StatefulSet
//! controller, the kubelet, and the servers in the pods. Time passes only with `tick`.

mod addresses;
pub(crate) mod bad_changes;
pub(crate) mod chaos;
mod claims;
mod clients;
pub(crate) mod clock;
mod failover;
mod groups;
pub(crate) mod metadata;
pub(crate) mod migration;
mod nodes;
pub(crate) mod owners;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use http::{Method, Request, Response, StatusCode};
use kube::Client;
use kube::client::Body;
use operator_core::build::config_hash;
use operator_core::plan::lending::MemberIdentity;
use operator_core::plan::scaling::PlannedMetadataCopy;
use operator_core::plan::{
    ObservedRaftMember, ObservedRaftPeer, ObservedServerStatus, ObservedSlave,
    PlannedMembershipChange, ReplicationStatus,
};
use operator_core::record::ANNOTATION_RECORD;
use operator_core::validate::OperatorDefaults;
use operator_executor::{AdminRequestError, ClusterAdmin, is_master};
use protocol::controller::ReplicaActivityInEpoch;
use remoting::RemotingClient;
use serde_json::{Value, json};

use self::chaos::CallFault;
use crate::controller::context::ReconcileContext;
use crate::metrics::OperatorMetrics;

/// Identifies an object: the plural resource name, the namespace, and the object's name.
type FakeObjectKey = (String, String, String);

#[derive(Clone, Default)]
pub(crate) struct FakeKubeState {
    pub(crate) objects: BTreeMap<FakeObjectKey, Value>,
    /// The fields that the last server-side apply has set in each object.
    applied: BTreeMap<FakeObjectKey, Value>,
    last_number: u64,
    /// A log of the write calls, such as `PATCH services/demo-namesrv`. It does not include Events.
    pub(crate) writes: Vec<String>,
    /// The recorded Events, each as `reason: note`.
    pub(crate) events: Vec<String>,
    /// The recorded Events of type `Warning`.
    pub(crate) warnings: Vec<String>,
    calls: usize,
    /// The planned crash, if any. The first value is the sequence number of the write call that
    /// will fail. The second says whether the call fails before or after it takes effect.
    pub(crate) crash: Option<(usize, CrashPoint)>,
    pub(crate) crashed: bool,
    /// Brokers that the name servers do not list.
    pub(crate) unregistered: BTreeSet<String>,
    /// The highest number of pods that were missing or not ready at the same time. Counting begins
    /// once all pods have been ready.
    pub(crate) worst: usize,
    all_were_there: bool,
    /// The number of pods at the last tick. It is 0 unless all pods were ready at that tick.
    there_now: usize,
    /// The number of ticks that each lagging pod still needs to catch up with its master's log.
    behind: BTreeMap<String, u32>,
    /// Additional lag that a slave reports, in bytes.
    pub(crate) lag: BTreeMap<String, i64>,
    /// Bytes that producers have added to every log.
    pub(crate) appended: i64,
    /// Pods that have been ready at least once and have not been scaled away.
    known: BTreeSet<String>,
    /// The highest number of pods of one broker group that were restarting at the same time.
    pub(crate) worst_of_group: usize,
    /// Dledger groups, by StatefulSet.
    pub(crate) elected: BTreeMap<String, FakeRaftGroup>,
    /// Groups with failover, by StatefulSet.
    pub(crate) failover: BTreeMap<String, failover::FakeFailoverGroup>,
    /// Whether the controller is unavailable: the name servers run, but have no quorum.
    pub(crate) controller_is_down: bool,
    /// The broker groups that are turning failover on or off. All brokers of such a group restart
    /// together.
    changes_mode: BTreeSet<String>,
    /// Descriptions of the invariant violations that have occurred.
    pub(crate) violations: Vec<String>,
    /// The current config values of the running brokers, by pod.
    pub(crate) values: BTreeMap<String, BTreeMap<String, String>>,
    /// The broker addresses that each name server gives to external clients, by name server pod.
    pub(crate) announced: BTreeMap<String, BTreeMap<String, String>>,
    /// Whether the storage class forbids volume expansion.
    pub(crate) no_growth: bool,
    /// If set, brokers reject every config change with this response.
    pub(crate) refuses: Option<String>,
    /// Brokers and name servers that are ready but do not answer.
    pub(crate) silent: BTreeSet<String>,
    /// If set, Kubernetes rejects every eviction with this message.
    pub(crate) evicts_none: Option<String>,
    /// The number of read-only calls so far.
    pub(crate) reads: usize,
    /// The clusters in which every request to a server times out.
    pub(crate) unreachable: BTreeSet<String>,
    /// Every past version of each RocketCluster, so that a watch can return a stale one.
    versions: BTreeMap<FakeObjectKey, Vec<Value>>,
    pub(crate) chaos: Option<chaos::ChaosState>,
    /// Topics, consumer groups and unread messages of broker groups.
    pub(crate) stores: groups::FakeBrokerStores,
    /// Masters of Apache RocketMQ, by broker name.
    pub(crate) sources: BTreeMap<String, migration::FakeSourceBroker>,
    /// The start offset of each log whose oldest files have been deleted, by pod.
    pub(crate) log_starts: BTreeMap<String, i64>,
    /// The fraction of the volume that is in use, by pod.
    pub(crate) disk_ratios: BTreeMap<String, f64>,
    /// Kinds that the operator may not read.
    pub(crate) forbidden: BTreeSet<&'static str>,
    /// Kinds whose changes the API server refuses as invalid.
    pub(crate) invalid: BTreeSet<&'static str>,
    /// If set, an admission webhook rejects every Ingress with this message.
    pub(crate) refuses_ingresses: Option<String>,
    /// The advertised address that each broker looked up when it started, by the uid of the
    /// broker's pod.
    advertised: BTreeMap<String, String>,
    /// Whether brokers are ready only while a name server runs, as real brokers are.
    pub(crate) needs_name_server: bool,
    /// Node ports that other applications have already allocated.
    pub(crate) taken_ports: BTreeSet<i64>,
    /// The reason why a StatefulSet cannot create pods, by the name of the StatefulSet.
    pub(crate) no_pods: BTreeMap<String, String>,
    /// The limit of a ResourceQuota on pods.
    pub(crate) max_pods: Option<usize>,
    /// Whether a claim is bound only once its pod exists, as with `WaitForFirstConsumer`.
    pub(crate) waits_for_first_consumer: bool,
    /// The retained volumes, by the name of their former claim. Each volume is reserved for the
    /// next claim that has this name.
    reserved_volumes: BTreeMap<String, String>,
}

/// The state that the members of a dledger group share.
#[derive(Clone, Debug, Default)]
pub(crate) struct FakeRaftGroup {
    /// Whether each member is a voter, by id.
    pub(crate) members: BTreeMap<String, bool>,
    pub(crate) leader: Option<String>,
    pub(crate) term: i64,
    whole: bool,
}

/// The end offset of every master's log.
const LOG_END: i64 = 1 << 40;
/// The number of ticks that a slave or follower needs to catch up after it starts.
const CATCH_UP_TICKS: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashPoint {
    Before,
    After,
}

#[derive(Clone, Default)]
pub(crate) struct FakeKube(Arc<Mutex<FakeKubeState>>);

const NAMESPACE: &str = "shop";
/// The kinds whose objects have a `metadata.generation`, which increases whenever their spec
/// changes.
const WITH_GENERATION: [&str; 6] = [
    "rocketclusters",
    "statefulsets",
    "deployments",
    "poddisruptionbudgets",
    "networkpolicies",
    "ingresses",
];

impl FakeKube {
    pub(crate) fn state(&self) -> MutexGuard<'_, FakeKubeState> {
        self.0.lock().unwrap()
    }

    /// Returns the context of a newly started operator process.
    pub(crate) fn context(&self) -> Arc<ReconcileContext> {
        self.context_of(OperatorDefaults::default())
    }

    /// Returns the context of a newly started operator that has the given defaults. For example,
    /// these can be the defaults of a new operator version.
    pub(crate) fn context_of(&self, defaults: OperatorDefaults) -> Arc<ReconcileContext> {
        let fake = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let fake = fake.clone();
            async move { Ok::<_, std::convert::Infallible>(fake.handle_request(request).await) }
        });
        let client = Client::new(service, "default");
        let mut context = ReconcileContext::new(
            client,
            defaults,
            Arc::new(self.clone()),
            Arc::new(OperatorMetrics::default()),
            Some("test".to_owned()),
            vec![NAMESPACE.to_owned()],
        );
        context.fleet_cache_ttl = Duration::ZERO;
        Arc::new(context)
    }

    /// Applies a RocketCluster, as `kubectl apply` does.
    pub(crate) fn user_applies(&self, name: &str, spec: Value) {
        let mut state = self.state();
        let key = key("rocketclusters", name);
        let mut object = state.objects.get(&key).cloned().unwrap_or_else(|| {
            json!({
                "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster",
                "metadata": {"name": name, "namespace": NAMESPACE, "uid": format!("uid-of-{name}")},
                "status": operator_core::api::initial_status(),
            })
        });
        if object["spec"] != spec {
            object["spec"] = spec;
        }
        state.put(key, object);
    }

    pub(crate) fn get(&self, plural: &str, name: &str) -> Option<Value> {
        self.state().objects.get(&key(plural, name)).cloned()
    }

    /// Changes an object, as another program would.
    pub(crate) fn edit(&self, plural: &str, name: &str, edit: impl FnOnce(&mut Value)) {
        let mut state = self.state();
        let mut object = state.objects[&key(plural, name)].clone();
        edit(&mut object);
        state.put(key(plural, name), object);
    }

    pub(crate) fn insert(&self, plural: &str, object: Value) {
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        self.state().put(key(plural, &name), object);
    }

    pub(crate) fn remove(&self, plural: &str, name: &str) {
        self.state().objects.remove(&key(plural, name)).unwrap();
    }

    pub(crate) fn names(&self, plural: &str) -> Vec<String> {
        self.state()
            .objects
            .keys()
            .filter(|(p, ..)| p == plural)
            .map(|(.., name)| name.clone())
            .collect()
    }

    /// Returns all objects without their counters and versions, so that two states can be compared.
    pub(crate) fn normalized_objects(&self) -> BTreeMap<String, Value> {
        let state = self.state();
        state
            .objects
            .iter()
            .filter(|((plural, ..), _)| plural != "pods" && plural != "persistentvolumeclaims")
            .map(|((plural, _, name), object)| {
                let mut object = object.clone();
                for field in ["resourceVersion", "uid", "generation"] {
                    object["metadata"].as_object_mut().unwrap().remove(field);
                }
                if plural == "services" && object["spec"]["clusterIP"] != "None" {
                    object["spec"]["clusterIP"] = Value::Null;
                }
                // The record annotation lists volume names. These names contain the uids of their
                // claims, so they differ between runs. Keep only the number of volumes.
                let annotations = object["metadata"].get_mut("annotations");
                if let Some(text) = annotations.and_then(|all| all.get_mut(ANNOTATION_RECORD)) {
                    let mut record: Value = serde_json::from_str(text.as_str().unwrap()).unwrap();
                    record["volumes"] = json!(record["volumes"].as_array().map(Vec::len));
                    *text = record;
                }
                let status = object["status"].take();
                object["conditions"] = status["conditions"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(|c| json!([c["type"], c["status"], c["reason"]]))
                    .collect();
                (format!("{plural}/{name}"), object)
            })
            .collect()
    }

    /// Schedules a simulated crash: counting from now, write call number `calls` will fail.
    pub(crate) fn crash_after(&self, calls: usize, when: CrashPoint) {
        let mut state = self.state();
        let at = state.calls + calls;
        state.crash = Some((at, when));
    }

    pub(crate) fn all_are_ready(&self) -> bool {
        let state = self.state();
        let pods = state.objects.keys().filter(|(plural, ..)| plural == "pods");
        state.there_now > 0 && pods.count() == state.there_now && state.behind.is_empty()
    }

    /// Runs one step of all simulated programs other than the operator. StatefulSets create and
    /// delete pods. Pods start with the current config files, and become ready.
    pub(crate) fn tick(&self) {
        let mut state = self.state();
        let sets: Vec<(FakeObjectKey, Value)> = state
            .objects
            .iter()
            .filter(|((plural, ..), _)| plural == "statefulsets")
            .map(|(k, v)| (k.clone(), v.clone()))
            .collect();

        state.run_deployments();
        state.release_claims();
        state.run_checks();
        state
            .no_pods
            .retain(|_, why| why != bad_changes::OVER_QUOTA);
        let mut wanted = 0;
        let mut away = 0;
        let mut keep = BTreeSet::new();

        for (key, mut set) in sets {
            let is_seen = set["status"]["observedGeneration"] == set["metadata"]["generation"];
            let revision = match set["status"]["updateRevision"].as_str() {
                Some(revision) if is_seen => revision.to_owned(),
                _ => config_hash(&serde_json::to_vec(&set["spec"]["template"]).unwrap()),
            };
            let replicas = set["spec"]["replicas"].as_i64().unwrap();
            let status = json!({"replicas": replicas, "observedGeneration": set["metadata"]["generation"], "updateRevision": revision});

            if set["status"] != status {
                set["status"] = status;
                state.put(key.clone(), set.clone());
            }
            for ordinal in 0..replicas {
                let name = format!("{}-{ordinal}", key.2);
                keep.insert(name.clone());
                state.provide_volume(&set, &name);
                wanted += 1;
                let there = state.objects.get(&self::key("pods", &name)).cloned();
                if there.as_ref().is_none_or(|pod| !is_ready(pod)) {
                    away += 1;
                }
                let ready = state.advance(&name) && state.finds_name_server(&name);

                let mut pod = match there {
                    Some(mut pod) => {
                        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": set["metadata"]["name"], "uid": set["metadata"]["uid"]}]);
                        if let Some(failure) = state.failure_of(&pod) {
                            bad_changes::set_state(&mut pod, &failure);
                        } else {
                            if let Some(status) = pod["status"].as_object_mut() {
                                status.remove("containerStatuses");
                            }
                            pod["metadata"]["annotations"]["alive"] = json!("yes");
                            let ready = if ready { "True" } else { "False" };
                            let old = &pod["status"]["conditions"][0];
                            if old["type"] != "Ready" || old["status"] != ready {
                                pod["status"]["conditions"] = json!([{"type": "Ready", "status": ready, "lastTransitionTime": clock::simulated().map(|now| now.to_string())}]);
                            }
                        }
                        pod
                    }
                    None if state.no_pods.contains_key(&key.2) || !state.has_file(&name) => {
                        continue;
                    }
                    None if state.is_at_quota() => {
                        state
                            .no_pods
                            .insert(key.2.clone(), bad_changes::OVER_QUOTA.to_owned());
                        continue;
                    }
                    None => {
                        state.bind_volume(&name);
                        state.new_pod(&set, &revision, &name)
                    }
                };
                state.leave_unscheduled(&name, &mut pod);
                state.put(self::key("pods", &name), pod);
            }
        }

        for ((plural, _, name), pod) in &state.objects {
            // Detect orphaned pods: their StatefulSet was deleted, and no new one has adopted them.
            if plural == "pods"
                && pod["metadata"]["ownerReferences"] == json!([])
                && !state
                    .objects
                    .contains_key(&key("statefulsets", &split_pod_name(name).0))
            {
                keep.insert(name.clone());
            }
        }

        state
            .objects
            .retain(|(plural, _, name), _| plural != "pods" || keep.contains(name));
        state.look_up_addresses();
        state.elect();
        state.fail_over();
        state.check_invariants(&keep);
        state.there_now = if away == 0 { wanted } else { 0 };

        if away == 0 && wanted > 0 {
            state.all_were_there = true;
        } else if state.all_were_there {
            state.worst = state.worst.max(away);
        }
    }

    async fn handle_request(&self, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let body = body.collect_bytes().await.unwrap();
        let body: Value = serde_json::from_slice(&body).unwrap_or(Value::Null);
        let segments: Vec<&str> = parts
            .uri
            .path()
            .split('/')
            .filter(|s| !s.is_empty())
            .collect();

        if let [.., "v1", "nodes", name] = segments[..] {
            return self.state().node(name);
        }
        let at = segments
            .iter()
            .position(|s| *s == "namespaces")
            .expect("only namespaced calls are made");
        let plural = segments[at + 2];
        let name = segments.get(at + 3).copied();
        let sub = segments.get(at + 4).copied();

        // An object in another namespace is stored under a plural that includes its namespace, such
        // as `billing/secrets`.
        let qualified = format!("{}/{plural}", segments[at + 1]);
        let is_elsewhere = segments[at + 1] != NAMESPACE && plural != "events";
        let plural = if is_elsewhere { &qualified } else { plural };
        let plural = bad_changes::plural_of(plural, name, &body);
        let fault = self.inject_fault(parts.method == Method::GET);
        let mut state = self.state();

        match fault {
            Some(CallFault::Refused(code)) => return failure(code, "not now"),
            Some(CallFault::AnswerLost) if plural != "events" => {
                let query = parts.uri.query().unwrap_or_default();
                state.perform(&parts.method, plural, name, sub, query, body);
                return failure(500, "the connection was closed");
            }
            _ => {}
        }

        if plural == "events" && parts.method == Method::GET {
            return state.warnings_about(parts.uri.query().unwrap_or_default());
        }
        if plural == "events" {
            let text = |field: &str| body[field].as_str().unwrap_or_default().to_owned();
            let event = format!("{}: {}", text("reason"), text("note"));
            if text("type") == "Warning" {
                state.warnings.push(event.clone());
            }
            state.events.push(event);
            return respond(200, &body);
        }

        if state.forbidden.contains(plural) {
            let message = format!("the service account cannot get resource \"{plural}\"");
            return failure(403, &message);
        }
        if parts.method == Method::PATCH && state.invalid.contains(plural) {
            return failure(422, "spec: Invalid value");
        }
        let ports = body["spec"]["ports"].as_array().into_iter().flatten();
        let mut node_ports = ports.filter_map(|port| port["nodePort"].as_i64());

        if let Some(port) = node_ports.find(|port| state.taken_ports.contains(port)) {
            let message = format!(
                "spec.ports[0].nodePort: Invalid value: {port}: provided port is already allocated"
            );
            return failure(422, &message);
        }

        let is_patched = |(kind, _, own): &FakeObjectKey| {
            parts.method == Method::PATCH && kind == plural && Some(own.as_str()) == name
        };
        if body.get("data").is_some()
            && state
                .objects
                .iter()
                .any(|(key, o)| is_patched(key) && o["immutable"] == true)
        {
            return failure(422, "data: the field is immutable");
        }

        state.reads += usize::from(parts.method == Method::GET);
        // Only writes are numbered as crash points. A failed read needs no test of its own, because
        // it has the same effect as a crash before the next write.
        state.calls += usize::from(parts.method != Method::GET);
        let call = state.calls;
        let crash = state
            .crash
            .filter(|(at, _)| *at == call && parts.method != Method::GET);

        if let Some((_, crash)) = crash {
            state.crashed = true;
            if crash == CrashPoint::After {
                state.perform(
                    &parts.method,
                    plural,
                    name,
                    sub,
                    parts.uri.query().unwrap_or_default(),
                    body,
                );
            }
            return failure(500, "the process died");
        }

        state.perform(
            &parts.method,
            plural,
            name,
            sub,
            parts.uri.query().unwrap_or_default(),
            body,
        )
    }
}

fn key(plural: &str, name: &str) -> FakeObjectKey {
    (plural.to_owned(), NAMESPACE.to_owned(), name.to_owned())
}

pub(crate) fn is_ready(pod: &Value) -> bool {
    pod["status"]["conditions"][0]["status"] == "True"
}

/// Parses a properties file into key-value pairs.
fn pairs(file: &str) -> BTreeMap<String, String> {
    file.lines()
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

/// Splits `demo-broker-0-2` into `demo-broker-0` and `2`.
fn split_pod_name(pod: &str) -> (String, String) {
    let (set, ordinal) = pod.rsplit_once('-').unwrap();
    (set.to_owned(), ordinal.to_owned())
}

impl FakeKubeState {
    /// Marks every Deployment as having all its replicas. The pods themselves are not simulated.
    fn run_deployments(&mut self) {
        let all = self.objects.iter();
        let deployments: Vec<(FakeObjectKey, Value)> = all
            .filter(|((plural, ..), _)| plural == "deployments")
            .map(|(key, object)| (key.clone(), object.clone()))
            .collect();
        for (key, mut deployment) in deployments {
            let replicas = &deployment["spec"]["replicas"];
            deployment["status"] = json!({"availableReplicas": replicas, "observedGeneration": deployment["metadata"]["generation"]});
            self.put(key, deployment);
        }
    }

    /// Returns the config file with which a pod started, if its process is running.
    fn running_file(&self, pod: &str) -> Option<&str> {
        let annotations = &self.objects.get(&key("pods", pod))?["metadata"]["annotations"];
        (annotations["alive"] == "yes")
            .then(|| annotations["started-with"].as_str().unwrap_or_default())
    }

    fn is_running(&self, pod: &str) -> bool {
        self.running_file(pod).is_some()
    }

    /// Returns the value of a key in the config file with which a running pod started.
    fn running_value(&self, pod: &str, key: &str) -> Option<&str> {
        let mut lines = self.running_file(pod)?.lines();
        lines.find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    }

    fn started_with(&self, pod: &str, key: &str) -> bool {
        self.running_value(pod, key).is_some()
    }

    fn is_dledger(&self, pod: &str) -> bool {
        self.started_with(pod, "enableDLegerCommitLog")
    }

    /// Lets a running broker catch up with its master by one tick. Returns whether the broker is
    /// ready.
    fn advance(&mut self, pod: &str) -> bool {
        if !self.is_running(pod) {
            return !self.behind.contains_key(pod) || !pod.contains("broker");
        }
        if let Some(ticks) = self.behind.get_mut(pod) {
            *ticks = ticks.saturating_sub(1);
            if *ticks > 0 {
                return false;
            }
            self.behind.remove(pod);
        }

        if let Some(member) = self.member_status(pod) {
            let in_sync = member.state.map(|state| state.in_sync).unwrap_or_default();
            return member.report.activity != ReplicaActivityInEpoch::Waiting
                && in_sync.contains(&member.report.id);
        }

        if !self.is_dledger(pod) {
            return true;
        }
        let (set, ordinal) = split_pod_name(pod);
        self.elected.get(&set).is_some_and(|g| {
            g.leader.is_some() && g.members.get(&format!("n{ordinal}")) == Some(&true)
        })
    }

    /// Returns the voting members of a dledger group that are running and have caught up.
    fn active(&self, set: &str) -> Vec<String> {
        let group = self.elected.get(set).cloned().unwrap_or_default();
        let there = |id: &&String| {
            let pod = format!("{set}-{}", id.trim_start_matches('n'));
            self.is_running(&pod) && !self.behind.contains_key(&pod)
        };
        group
            .members
            .iter()
            .filter(|(_, votes)| **votes)
            .map(|(id, _)| id)
            .filter(there)
            .cloned()
            .collect()
    }

    fn elect(&mut self) {
        let pods: Vec<String> = self
            .objects
            .keys()
            .filter(|(plural, ..)| plural == "pods")
            .map(|(.., name)| name.clone())
            .filter(|pod| self.is_dledger(pod))
            .collect();

        for pod in &pods {
            let (set, _) = split_pod_name(pod);
            let peers = self.running_value(pod, "dLegerPeers").unwrap().to_owned();
            let group = self.elected.entry(set).or_default();
            if group.members.is_empty() {
                let peers = peers.split(';');
                group.members = peers
                    .map(|peer| (peer.split_once('-').unwrap().0.to_owned(), true))
                    .collect();
            }
        }

        let sets: Vec<String> = self.elected.keys().cloned().collect();
        for set in sets {
            let learners: Vec<String> = self.elected[&set]
                .members
                .iter()
                .filter(|(_, votes)| !**votes)
                .map(|(id, _)| id.clone())
                .collect();

            for id in learners {
                let pod = format!("{set}-{}", id.trim_start_matches('n'));
                if self.is_running(&pod) && !self.behind.contains_key(&pod) {
                    self.elected.get_mut(&set).unwrap().members.insert(id, true);
                }
            }

            let active = self.active(&set);
            let group = self.elected.get_mut(&set).unwrap();
            let voters = group.members.values().filter(|votes| **votes).count();
            if active.len() == voters {
                group.whole = true;
            }

            // The first election needs all members.
            let has_quorum = group.whole && active.len() > voters / 2;
            if group
                .leader
                .as_ref()
                .is_none_or(|leader| !active.contains(leader))
                || !has_quorum
            {
                group.leader = active.first().filter(|_| has_quorum).cloned();
                group.term += 1;
            }

            if group.whole && !has_quorum {
                self.violations.push(format!(
                    "{set}: {} of {voters} members are up and caught up",
                    active.len()
                ));
            }
        }
    }

    fn check_invariants(&mut self, keep: &BTreeSet<String>) {
        let gone: Vec<String> = self.known.difference(keep).cloned().collect();
        for pod in gone {
            self.known.remove(&pod);
            let (set, ordinal) = split_pod_name(&pod);
            if let Some(group) = self.elected.get(&set)
                && group.members.contains_key(&format!("n{ordinal}"))
            {
                self.violations
                    .push(format!("{pod} was removed while it was a member"));
            }
            let slaves = keep
                .iter()
                .filter(|p| split_pod_name(p).0 == set && !p.ends_with("-0"));
            let bare = slaves.count() == 0;
            if bare && self.running_value(&format!("{set}-0"), "brokerRole") == Some("SYNC_MASTER")
            {
                self.violations.push(format!(
                    "{pod} was removed while {set}-0 waited for its copies"
                ));
            }
        }

        let ready = |name: &String| self.objects.get(&key("pods", name)).is_some_and(is_ready);
        let now_ready: Vec<String> = keep.iter().filter(|name| ready(name)).cloned().collect();
        let mut away: BTreeMap<String, usize> = BTreeMap::new();
        for pod in self.known.iter().filter(|pod| !now_ready.contains(pod)) {
            let (set, ordinal) = split_pod_name(pod);
            // A pod that has been removed from its dledger group does not count as unavailable.
            let id = format!("n{ordinal}");
            let group = self.elected.get(&set);
            if group.is_none_or(|group| group.members.contains_key(&id)) {
                *away.entry(set).or_default() += 1;
            }
        }

        self.changes_mode.retain(|set| away.remove(set).is_some());
        let most = away.into_values().max().unwrap_or(0);
        self.worst_of_group = self.worst_of_group.max(most);
        self.known.extend(now_ready);
    }

    fn replication(&self, pod: &str) -> ReplicationStatus {
        let (set, ordinal) = split_pod_name(pod);
        if let Some(member) = self.member_status(pod) {
            return ReplicationStatus::Failover(Box::new(member));
        }
        let lag_of = |pod: &str| {
            let ticks = i64::from(self.behind.get(pod).copied().unwrap_or(0));
            self.lag.get(pod).copied().unwrap_or(0) + (ticks << 30)
        };

        if let Some(group) = self.elected.get(&set) {
            let id = format!("n{ordinal}");
            let active = self.active(&set);
            let peers = group.members.iter().map(|(peer, votes)| ObservedRaftPeer {
                id: peer.clone(),
                lag_bytes: lag_of(&format!("{set}-{}", peer.trim_start_matches('n'))),
                voter: *votes,
                active: active.contains(peer),
                recovered: true,
            });
            return ReplicationStatus::Member(ObservedRaftMember {
                leads: group.leader.as_ref() == Some(&id),
                id,
                term: group.term,
                peers: peers.collect(),
            });
        }

        match self.running_value(pod, "brokerRole") {
            Some("SLAVE") => ReplicationStatus::Slave {
                end: LOG_END + self.appended - lag_of(pod),
            },
            Some(_) => {
                let slaves = self.objects.iter().filter(|((plural, _, name), object)| {
                    plural == "pods"
                        && split_pod_name(name).0 == set
                        && name != pod
                        && is_ready(object)
                });
                ReplicationStatus::Master {
                    end: LOG_END + self.appended,
                    slaves: slaves
                        .map(|(_, object)| ObservedSlave {
                            ip: object["status"]["podIP"].as_str().unwrap().to_owned(),
                            in_sync: true,
                        })
                        .collect(),
                }
            }
            None => ReplicationStatus::Unknown,
        }
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Stores an object. If the object has changed, it gets a new version.
    fn put(&mut self, key: FakeObjectKey, mut object: Value) {
        let before = self.objects.get(&key);
        if WITH_GENERATION.contains(&key.0.as_str()) {
            let is_new = before.is_none_or(|before| before["spec"] != object["spec"]);
            let last = before.and_then(|before| before["metadata"]["generation"].as_i64());
            object["metadata"]["generation"] = json!(last.unwrap_or(0) + i64::from(is_new));
        }
        if let Some(before) = before {
            object["metadata"]["resourceVersion"] = before["metadata"]["resourceVersion"].clone();
            if *before == object {
                return;
            }
        }
        object["metadata"]["resourceVersion"] = json!(self.number().to_string());
        if self.chaos.is_some() && key.0 == "rocketclusters" {
            let versions = self.versions.entry(key.clone()).or_default();
            versions.push(object.clone());
        }
        self.objects.insert(key, object);
    }

    fn new_pod(&mut self, set: &Value, revision: &str, name: &str) -> Value {
        let number = self.number();
        let mut pod = set["spec"]["template"].clone();
        let config = pod["spec"]["volumes"][0]["configMap"]["name"]
            .as_str()
            .unwrap()
            .to_owned();
        let file = self.objects.get(&key("configmaps", &config)).map(|map| {
            map["data"][format!("{name}.conf")]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        });

        pod["apiVersion"] = json!("v1");
        pod["kind"] = json!("Pod");
        pod["metadata"]["name"] = json!(name);
        pod["metadata"]["namespace"] = json!(NAMESPACE);
        pod["metadata"]["uid"] = json!(format!("uid-{number}"));
        pod["metadata"]["labels"]["controller-revision-hash"] = json!(revision);
        pod["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"] = json!(name);
        pod["metadata"]["annotations"] = json!({"started-with": file});
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": set["metadata"]["name"], "uid": set["metadata"]["uid"]}]);
        pod["status"] = json!({"podIP": format!("10.0.{}.{}", number / 250, number % 250)});
        let file = pairs(file.as_deref().unwrap_or_default());

        if file.get("brokerRole").is_some_and(|role| role == "SLAVE")
            || file.contains_key("enableDLegerCommitLog")
            || file.contains_key("enableControllerMode")
        {
            self.behind.insert(name.to_owned(), CATCH_UP_TICKS);
        }

        let mut values: BTreeMap<String, String> = [
            ("fileReservedTime", "72"),
            ("slaveReadEnable", "false"),
            ("traceOn", "true"),
            ("totalReplicas", "1"),
            ("lostBrokerGroups", ""),
            ("brokerPermission", "6"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
        values.extend(file);
        let mode = |values: &BTreeMap<_, _>| values.contains_key("enableControllerMode");

        if self
            .values
            .get(name)
            .is_some_and(|old| mode(old) != mode(&values))
        {
            self.changes_mode.insert(split_pod_name(name).0);
        }

        self.values.insert(name.to_owned(), values);
        pod
    }

    fn perform(
        &mut self,
        method: &Method,
        plural: &str,
        name: Option<&str>,
        sub: Option<&str>,
        query: &str,
        body: Value,
    ) -> Response<Body> {
        let Some(name) = name else {
            return if *method == Method::POST {
                self.create(plural, body)
            } else {
                self.list(plural, query)
            };
        };
        assert!(
            !plural.contains("rocket") || body["spec"].is_null(),
            "the operator writes the spec of {plural}/{name}"
        );

        let key = key(plural, name);
        let is_dry = !body["dryRun"].is_null() || !body["deleteOptions"]["dryRun"].is_null();
        if *method != Method::GET && !is_dry {
            self.writes.push(format!(
                "{method} {plural}/{name}{}",
                sub.map(|s| format!("/{s}")).unwrap_or_default()
            ));
        }

        let there = self.objects.get(&key).cloned();
        match (method, there) {
            (&Method::POST, Some(object)) if sub == Some("eviction") => {
                if let Some(why) = &self.evicts_none {
                    return failure(429, why);
                }
                if let Some(budget) = self.refusing_budget(name) {
                    return failure(429, &format!("the budget {budget} needs it"));
                }
                let wanted = &body["deleteOptions"]["preconditions"]["uid"];
                if *wanted != object["metadata"]["uid"] {
                    return failure(409, "the uid differs");
                }
                if !is_dry {
                    self.check_eviction_safety(name);
                    self.pod_is_stopped(name);
                    self.objects.remove(&key);
                }
                respond(
                    201,
                    &json!({"apiVersion": "v1", "kind": "Status", "status": "Success", "code": 201}),
                )
            }
            (&Method::PATCH, Some(_)) if plural == "persistentvolumeclaims" && self.no_growth => {
                failure(403, "the storage class does not allow it")
            }
            (&Method::PATCH, Some(claim))
                if plural == "persistentvolumeclaims"
                    && claim["spec"]["volumeName"].is_null()
                    && body["spec"]["resources"].is_object() =>
            {
                failure(422, "spec is immutable except for bound claims")
            }
            (&Method::PATCH, _) if plural == "ingresses" && self.refuses_ingresses.is_some() => {
                failure(403, self.refuses_ingresses.as_deref().unwrap_or_default())
            }
            (&Method::PATCH, Some(mut object)) if !query.contains("force") => {
                let version = &body["metadata"]["resourceVersion"];
                if !version.is_null() && *version != object["metadata"]["resourceVersion"] {
                    return failure(409, "the version differs");
                }
                merge_patch(&mut object, &body);
                self.put(key.clone(), object);
                respond(200, &self.objects[&key])
            }
            (&Method::PATCH, there) if query.contains("force") => {
                assert!(
                    query.contains("fieldManager=rocketcluster-operator")
                        && query.contains("force=true"),
                    "{query}"
                );
                self.apply(key, there, sub, body)
            }
            (_, None) => failure(404, "not found"),
            (&Method::GET, Some(object)) => respond(200, &object),
            (&Method::DELETE, Some(object)) => {
                let wanted = &body["preconditions"]["uid"];
                if !wanted.is_null() && *wanted != object["metadata"]["uid"] {
                    return failure(409, "the uid differs");
                }
                if is_dry {
                    return respond(200, &object);
                }
                if plural == "persistentvolumeclaims" {
                    self.volume_is_deleted(name);
                    return respond(200, &object);
                }
                if plural == "pods" {
                    self.pod_is_stopped(name);
                } else if plural == "statefulsets" && body["propagationPolicy"] == "Orphan" {
                    self.orphan_dependents(name);
                } else if plural == "statefulsets" {
                    self.group_is_removed(name);
                    let policy = &object["spec"]["persistentVolumeClaimRetentionPolicy"];
                    if policy["whenDeleted"] != "Delete" {
                        self.pods_are_stopped(name, 0);
                    }
                }
                self.objects.remove(&key);
                respond(200, &object)
            }
            (&Method::PUT, Some(object)) => {
                if body["metadata"]["resourceVersion"] != object["metadata"]["resourceVersion"] {
                    return failure(409, "the version differs");
                }
                self.put(key.clone(), body);
                respond(200, &self.objects[&key])
            }
            (method, _) => panic!("{method} {plural}/{name}"),
        }
    }

    /// Returns the Events that explain why a StatefulSet cannot create pods.
    fn warnings_about(&self, query: &str) -> Response<Body> {
        let events: Vec<Value> = self
            .no_pods
            .iter()
            .filter(|(set, _)| {
                let selector: String = form_urlencoded::byte_serialize(
                    format!("involvedObject.kind=StatefulSet,involvedObject.name={set},type=Warning").as_bytes(),
                )
                .collect();
                query.contains(&selector)
            })
            .map(|(set, why)| {
                json!({"metadata": {"name": "x"}, "type": "Warning", "reason": "FailedCreate", "involvedObject": {"kind": "StatefulSet", "name": set},
                    "lastTimestamp": "2999-01-01T00:00:00Z",
                    "message": format!("create Pod {set}-0 in StatefulSet {set} failed error: {why}")})
            })
            .collect();
        respond(
            200,
            &json!({"apiVersion": "v1", "kind": "EventList", "metadata": {}, "items": events}),
        )
    }

    fn create(&mut self, plural: &str, mut body: Value) -> Response<Body> {
        if plural == bad_changes::IMAGE_CHECKS {
            if self.is_at_quota() {
                return failure(403, bad_changes::OVER_QUOTA);
            }
            body["metadata"]["uid"] = json!(format!("uid-{}", self.number()));
            self.run_check(&mut body);
        }
        let key = key(plural, body["metadata"]["name"].as_str().unwrap());
        self.writes.push(format!("POST {plural}/{}", key.2));
        if self.objects.contains_key(&key) {
            return failure(409, "it exists");
        }
        self.put(key.clone(), body);
        respond(201, &self.objects[&key])
    }

    /// Answers a LIST request with the objects of `plural` that match the query's label selector.
    fn list(&self, plural: &str, query: &str) -> Response<Body> {
        let query: BTreeMap<String, String> = form_urlencoded::parse(query.as_bytes())
            .into_owned()
            .collect();
        let required_labels: Vec<(&str, &str)> =
            query.get("labelSelector").map_or(Vec::new(), |s| {
                s.split(',')
                    .filter_map(|part| part.split_once('='))
                    .collect()
            });

        // Pods that check an image are stored in a collection of their own, but are listed as pods.
        let mut collections = vec![plural];
        if plural == "pods" {
            collections.push(bad_changes::IMAGE_CHECKS);
        }

        let items: Vec<&Value> = collections
            .into_iter()
            .flat_map(|collection| {
                let lowest_key = (collection.to_owned(), String::new(), String::new());
                self.objects
                    .range(lowest_key..)
                    .take_while(move |((name, ..), _)| name == collection)
            })
            .filter(|(_, object)| {
                let labels = &object["metadata"]["labels"];
                required_labels.iter().all(|(k, v)| labels[k] == *v)
            })
            .map(|(_, object)| object)
            .collect();

        // Build the JSON text by hand, because `json!` would copy the items.
        let version = self.last_number;
        let items = serde_json::to_string(&items).unwrap();
        let list = format!(
            r#"{{"apiVersion":"v1","kind":"List","metadata":{{"resourceVersion":"{version}"}},"items":{items}}}"#
        );
        Response::new(Body::from(list.into_bytes()))
    }

    fn apply(
        &mut self,
        key: FakeObjectKey,
        there: Option<Value>,
        sub: Option<&str>,
        body: Value,
    ) -> Response<Body> {
        if sub == Some("status") {
            let Some(mut object) = there else {
                return failure(404, "not found");
            };
            object["status"] = body["status"].clone();
            self.put(key.clone(), object);
            return respond(200, &self.objects[&key]);
        }

        let is_new = there.is_none();
        let mut object = there.unwrap_or_else(|| json!({"metadata": {}}));
        if let Some(before) = self.applied.get(&key) {
            drop_fields(&mut object, before, &body);
        }
        let ports_before = object["spec"]["ports"].clone();
        merge(&mut object, &body);
        if let Err(duplicate) = merge_ports(&mut object["spec"], &ports_before) {
            return failure(422, &format!("spec.ports: Duplicate value: {duplicate}"));
        }

        if is_new {
            object["metadata"]["uid"] = json!(format!("uid-{}", self.number()));
            if key.0 == "services" && object["spec"]["clusterIP"].is_null() {
                object["spec"]["clusterIP"] = self.new_cluster_ip();
            }
        }

        if key.0 == "statefulsets" {
            self.pods_are_stopped(&key.2, object["spec"]["replicas"].as_i64().unwrap());
        }
        self.applied.insert(key.clone(), body);
        self.put(key.clone(), object);
        respond(200, &self.objects[&key])
    }
}

/// Merges the existing ports in `before` into the ports of `spec`, matching them by port number.
/// Ports that only `before` has are kept. Fails if two of the merged ports have the same name.
fn merge_ports(spec: &mut Value, before: &Value) -> Result<(), String> {
    let (Some(ports), Some(before)) = (spec["ports"].as_array().cloned(), before.as_array()) else {
        return Ok(());
    };
    let mut all = ports.clone();
    all.extend(
        before
            .iter()
            .filter(|old| ports.iter().all(|new| new["port"] != old["port"]))
            .cloned(),
    );
    let mut names = BTreeSet::new();

    if let Some(twice) = all
        .iter()
        .find(|port| !names.insert(port["name"].to_string()))
    {
        return Err(twice["name"].to_string());
    }

    spec["ports"] = Value::Array(all);
    Ok(())
}

/// Removes from `object` the fields that a field manager applied in `before` but omits in `now`.
fn drop_fields(object: &mut Value, before: &Value, now: &Value) {
    let (Some(object), Some(before)) = (object.as_object_mut(), before.as_object()) else {
        return;
    };
    for (field, old) in before {
        match now.get(field) {
            None => {
                object.remove(field);
            }
            Some(new) => {
                if let Some(inner) = object.get_mut(field) {
                    drop_fields(inner, old, new);
                }
            }
        }
    }
}

fn merge(object: &mut Value, patch: &Value) {
    match (object.as_object_mut(), patch.as_object()) {
        (Some(object), Some(patch)) => {
            for (field, value) in patch {
                merge(object.entry(field).or_insert(Value::Null), value);
            }
        }
        _ => *object = patch.clone(),
    }
}

/// Applies a JSON merge patch (RFC 7396). Unlike in [`merge`], a null removes a field.
pub(crate) fn merge_patch(object: &mut Value, patch: &Value) {
    let Some(patch) = patch.as_object() else {
        *object = patch.clone();
        return;
    };
    if !object.is_object() {
        *object = json!({});
    }
    for (field, value) in patch {
        let fields = object.as_object_mut().unwrap();
        if value.is_null() {
            fields.remove(field);
        } else {
            merge_patch(fields.entry(field).or_insert(Value::Null), value);
        }
    }
}

fn respond(code: u16, body: &Value) -> Response<Body> {
    let body = serde_json::to_vec(body).unwrap();
    Response::builder()
        .status(StatusCode::from_u16(code).unwrap())
        .body(Body::from(body))
        .unwrap()
}

fn failure(code: u16, message: &str) -> Response<Body> {
    let reason = match code {
        404 => "NotFound",
        409 => "Conflict",
        _ => "InternalError",
    };
    respond(
        code,
        &json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "message": message, "reason": reason, "code": code}),
    )
}

#[async_trait]
impl ClusterAdmin for FakeKube {
    fn with_client(&self, _: &RemotingClient) -> Arc<dyn ClusterAdmin> {
        Arc::new(self.clone())
    }

    async fn inspect(
        &self,
        request: operator_executor::InspectServersRequest,
    ) -> BTreeMap<String, ObservedServerStatus> {
        let mut names = request.name_servers.iter().map(|target| &target.pod);
        let is_slow = |pod: &String| {
            self.state()
                .unreachable
                .iter()
                .any(|name| pod.starts_with(name))
        };

        if names.any(is_slow) {
            tokio::time::sleep(Duration::from_secs(4)).await;
            return BTreeMap::new();
        }
        let state = self.state();
        let with_inventory = request.inventory;
        let with_users = request.users;
        let unread = request.unread;
        let with_readers = request.readers;

        let targets = request
            .name_servers
            .into_iter()
            .map(|t| (t.pod, true))
            .chain(request.brokers.into_iter().map(|t| {
                let own = state.advertised_ip(&t.pod).map(|ip| format!("{ip}:10911"));
                let known = own.is_some()
                    && t.registered_address == own
                    && !state.unregistered.contains(&t.pod);
                (t.pod, known)
            }));

        targets
            .filter(|(name, _)| !state.silent.contains(name))
            .filter_map(|(name, registered)| {
                state.running_file(&name)?;
                let pod = state.objects.get(&key("pods", &name))?;
                let file = pod["metadata"]["annotations"]["started-with"].as_str()?;
                let replication = state.replication(&name);
                let report = state.store_report(&name, is_master(&replication));
                Some((
                    name.clone(),
                    ObservedServerStatus {
                        inventory: report.inventory.filter(|_| with_inventory).map(|mut own| {
                            own.users.retain(|_, _| with_users);
                            own.readers.retain(|_, _| with_readers);
                            Arc::new(own)
                        }),
                        unread: report.unread.filter(|_| {
                            let asked = unread.as_ref().map(|group| format!("demo-{group}"));
                            asked == Some(split_pod_name(&name).0)
                        }),
                        order_topics: report.order_topics,
                        uses_pod_ip: pod["spec"].to_string().contains("ROCKETMQ_BROKER_IP2"),
                        controller: state.controller_groups(&name),
                        config_hash: Some(config_hash(file.as_bytes())),
                        version: Some("V4_9_8".to_owned()),
                        registered: registered && is_ready(pod),
                        group_ips: state.registered_ips(&split_pod_name(&name).0),
                        values: state.values.get(&name).cloned().unwrap_or_default(),
                        replication,
                        log_start: state.log_starts.get(&name).copied().unwrap_or(0),
                        disk_ratio: state.disk_ratios.get(&name).copied(),
                        ..ObservedServerStatus::default()
                    },
                ))
            })
            .collect()
    }

    async fn inspect_source(
        &self,
        target: &operator_executor::SourceToInspect,
    ) -> Result<operator_core::plan::migration::ObservedSourceBroker, String> {
        self.state().source_report(&target.broker_name)
    }

    async fn is_elected(&self, broker: &str, identity: &MemberIdentity) -> bool {
        let pod = match identity {
            MemberIdentity::DLedger { group, id } => format!("demo-{group}-{}", &id[1..]),
            MemberIdentity::Failover {
                broker_name, id, ..
            } => format!("demo-{broker_name}-{}", id - 1),
        };
        let state = self.state();
        state.pod_at(broker) == pod && is_master(&state.replication(&pod))
    }

    async fn check_send(&self, master: &str, _: &str) -> Result<(), AdminRequestError> {
        let checked = self.state().check_send(master);
        checked.map_err(AdminRequestError::Refused)
    }

    async fn configure(
        &self,
        broker: &str,
        changes: &BTreeMap<String, String>,
    ) -> Result<(), AdminRequestError> {
        if let Some(message) = self.fails() {
            return Err(AdminRequestError::Refused(message));
        }
        let mut state = self.state();
        if let Some(source) = state.sources.get_mut(broker) {
            source.keys.extend(changes.clone());
            return Ok(());
        }
        let pod = state.pod_at(broker);
        let response = match state.refuses.clone() {
            Some(message) => Err(message),
            None => {
                state.permission_changes(&pod, changes);
                state.values.entry(pod).or_default().extend(changes.clone());
                Ok(())
            }
        };
        response.map_err(AdminRequestError::Refused)
    }

    async fn copy_metadata(
        &self,
        from: &str,
        to: &str,
        tables: &PlannedMetadataCopy,
    ) -> Result<(), AdminRequestError> {
        if let Some(message) = self.fails() {
            return Err(AdminRequestError::Refused(message));
        }
        let response = self.state().copy_metadata(from, to, tables);
        response.map_err(AdminRequestError::Refused)
    }

    async fn set_order_topics(
        &self,
        name_servers: &[String],
        lists: &BTreeMap<String, String>,
    ) -> Result<(), AdminRequestError> {
        assert!(!name_servers.is_empty());
        self.state().stores.order_topics.extend(lists.clone());
        Ok(())
    }

    async fn publish_external_addresses(
        &self,
        name_server: &str,
        addresses: &BTreeMap<String, Option<String>>,
    ) -> Result<(), AdminRequestError> {
        let mut state = self.state();
        let pod = state.pod_at(name_server);
        let table = state.announced.entry(pod).or_default();
        table.retain(|own, _| addresses.contains_key(own));
        table.extend(
            addresses
                .iter()
                .filter_map(|(own, new)| Some((own.clone(), new.clone()?))),
        );
        Ok(())
    }

    async fn change_members(
        &self,
        leader: &str,
        group: &str,
        change: &PlannedMembershipChange,
    ) -> Result<(), AdminRequestError> {
        if let Some(message) = self.fails() {
            return Err(AdminRequestError::Refused(message));
        }
        let mut state = self.state();

        // A request to a broker is numbered as a crash point, like a write call. So the operator
        // may crash before or after the request takes effect.
        state.calls += 1;
        let call = state.calls;
        let crash = state.crash.filter(|(at, _)| *at == call);
        state.crashed |= crash.is_some();
        let mut response = Ok(());

        if crash.is_none_or(|(_, crash)| crash == CrashPoint::After) {
            response = if state.pod_at(leader).contains("-namesrv-") {
                state.ask_controller(group, change)
            } else {
                state.change_members(leader, change)
            };
        }

        if crash.is_some() {
            response = Err("the process died".to_owned());
        }
        response.map_err(AdminRequestError::Refused)
    }
}

impl FakeKubeState {
    fn pod_at(&self, address: &str) -> String {
        let ip = address.rsplit_once(':').unwrap().0;
        let found = self
            .objects
            .iter()
            .find(|((plural, ..), object)| plural == "pods" && object["status"]["podIP"] == ip);
        found.unwrap().0.2.clone()
    }

    fn change_members(
        &mut self,
        leader: &str,
        change: &PlannedMembershipChange,
    ) -> Result<(), String> {
        let (set, ordinal) = split_pod_name(&self.pod_at(leader));
        let active = self.active(&set);
        let group = self.elected.get_mut(&set).unwrap();
        if group.leader != Some(format!("n{ordinal}")) {
            return Err("this is not the leader".to_owned());
        }
        let learns = group.members.values().any(|votes| !votes);

        match change {
            PlannedMembershipChange::Transfer { to } => {
                if !active.contains(to) {
                    return Err(format!("{to} has not caught up"));
                }
                group.leader = Some(to.clone());
                group.term += 1;
            }
            PlannedMembershipChange::Add { id, address } => {
                let pod = format!("{set}-{}", id.trim_start_matches('n'));
                assert!(
                    address.starts_with(&format!("{pod}.{set}.{NAMESPACE}.svc:")),
                    "{address}"
                );
                if learns {
                    self.violations.push(format!("{set}: two changes at once"));
                }
                group.members.entry(id.clone()).or_insert(false);
                self.behind.insert(pod, CATCH_UP_TICKS);
            }
            PlannedMembershipChange::Remove { id } => {
                if group.leader.as_ref() == Some(id) {
                    return Err("the leader cannot remove itself".to_owned());
                }
                group.members.remove(id);
            }
            other => panic!("{other} is asked of a dledger group"),
        }

        Ok(())
    }
}
