//! The events of a test history: what users, Kubernetes and accidents do to a cluster.

use operator_core::build::ANNOTATION_IGNORE;
use operator_core::validate::size_bytes;

use self::HistoryEvent::*;
use super::generators::{draw, set};
use super::*;
use crate::controller::tests::security::tls_secret;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HistoryEvent {
    ChangeCluster,
    /// Applies an earlier spec again, even if the operator is in the middle of a change.
    RevertCluster,
    /// Creates or changes a RocketTopic, RocketConsumerGroup, RocketUser or RocketBackup.
    ChangeObject,
    DeleteObject,
    RecreateUser,
    ChangeTenantObject,
    DeleteTenantObject,
    DeleteTenantNamespace,
    /// Deletes an object of any kind except RocketCluster.
    DeleteAnything,
    DeleteService,
    DeletePod,
    /// Deletes the PersistentVolumeClaim of a pod. Kubernetes keeps the claim until the pod
    /// terminates.
    DeleteClaim,
    /// A broker starts again with an empty volume.
    EmptyVolume,
    /// Runs `kubectl scale` on a StatefulSet.
    ScaleByHand,
    /// A ResourceQuota leaves room for one more pod at most.
    LimitPods,
    /// Deletes the cluster, and applies it again.
    RecreateCluster,
    Evict,
    LoseNode,
    /// A slave loses its node, and an administrator tells the operator to ignore that slave.
    IgnoreLostSlave,
    Restore,
    DeliverSecret,
    /// Deletes the Secret that provides an environment variable of the pods.
    DeleteSecret,
    TakeNodePort,
    /// New messages arrive, so that consumers have a backlog.
    Backlog,
    KillOperator,
    UpgradeOperator,
}

#[rustfmt::skip]
const ALL_EVENTS: &[HistoryEvent] = &[
    ChangeCluster, ChangeCluster, ChangeCluster, ChangeCluster, ChangeObject, ChangeObject,
    DeleteObject, RecreateUser, DeleteAnything, DeleteService, DeletePod, Evict, LoseNode, Restore,
    DeliverSecret, TakeNodePort, Backlog, KillOperator, UpgradeOperator, DeleteClaim,
    RecreateCluster, RevertCluster, EmptyVolume, ScaleByHand, LimitPods, DeleteSecret,
    IgnoreLostSlave,
];

/// The spec fields and events that a history prefers when it draws at random. If a history drew
/// uniformly from all fields and events, related ones would hardly ever occur together.
pub(super) struct HistoryTheme {
    /// The template for the cluster's first spec. The first spec is made by setting some fields of
    /// this template to random values.
    start: &'static str,
    fields: &'static [&'static str],
    events: &'static [HistoryEvent],
}

impl HistoryTheme {
    pub(super) fn has_tenant(&self) -> bool {
        self.events.contains(&ChangeTenantObject)
    }
}

#[rustfmt::skip]
pub(super) const THEMES: &[HistoryTheme] = &[
    HistoryTheme {
        start: r#"{"mode": "multi-master", "broker": {"groups": 2, "fenced": ["demo-broker-0-0"]}}"#,
        fields: &["broker.groups", "broker.groups", "broker.fenced", "broker.rebalanceTopics"],
        events: &[ChangeCluster, ChangeCluster, ChangeCluster, ChangeObject, DeletePod],
    },
    HistoryTheme {
        start: r#"{"mode": "multi-master", "security": {"authentication": {}, "tls": {"mode": "Enforcing"}}}"#,
        fields: &["security.tls.secretRef", "security.tls.secretRef", "security.authentication", "security.tls", "broker.groups"],
        events: &[ChangeCluster, ChangeCluster, DeliverSecret, RecreateUser, DeleteObject],
    },
    HistoryTheme {
        start: r#"{"mode": "multi-master", "broker": {"groups": 2}}"#,
        fields: &["broker.groups", "mode", "broker.storage.size", "broker.storage.whenScaled", "broker.storage.whenDeleted", "hibernated"],
        events: &[ChangeCluster, ChangeObject, DeleteObject, Restore, DeleteAnything, DeleteService, DeleteClaim],
    },
    HistoryTheme {
        start: r#"{"mode": "2m-2s-async", "updates": {"policy": "Manual"}}"#,
        fields: &["image.tag", "image.tag", "mode", "broker.config", "broker.failover", "listeners", "updates.skipImageCheck", "console", "broker.backup"],
        events: &[ChangeCluster, ChangeCluster, UpgradeOperator, KillOperator, TakeNodePort, Evict, DeleteClaim],
    },
    HistoryTheme {
        start: r#"{"mode": "2m-2s-sync"}"#,
        fields: &["mode", "broker.replicasPerGroup", "broker.failover", "broker.fenced", "broker.groups"],
        events: &[ChangeCluster, ChangeCluster, LoseNode, DeleteService, DeletePod, Evict, DeleteClaim, ScaleByHand, RecreateCluster],
    },
    HistoryTheme {
        start: r#"{"mode": "dledger"}"#,
        fields: &["broker.replicasPerGroup", "broker.fenced", "broker.config", "broker.groups"],
        events: ALL_EVENTS,
    },
    HistoryTheme {
        start: r#"{"mode": "multi-master", "broker": {"groups": 3, "rebalanceTopics": ["orders", "audit"],
            "scaleIn": {"lostBrokerGroups": ["broker-1", "broker-2"]}, "storage": {"whenScaled": "Delete"}}}"#,
        fields: &["broker.groups"],
        events: &[ChangeCluster, ChangeCluster, Backlog, Backlog, DeletePod, DeletePod, RecreateCluster, ScaleByHand],
    },
    HistoryTheme {
        start: r#"{"mode": "multi-master"}"#,
        fields: &["broker.groups", "broker.groups", "hibernated", "image.tag", "broker.pod.env", "broker.resources"],
        events: &[ChangeCluster, ChangeCluster, ChangeCluster, RevertCluster, LimitPods, DeleteSecret, DeletePod],
    },
    HistoryTheme {
        start: r#"{"mode": "dledger", "broker": {"replicasPerGroup": 5, "storage": {"whenScaled": "Delete"}}}"#,
        fields: &["broker.replicasPerGroup", "hibernated"],
        events: &[ChangeCluster, RevertCluster, ScaleByHand, LimitPods, DeleteAnything, RecreateCluster],
    },
    HistoryTheme {
        start: r#"{"mode": "multi-master", "broker": {"groups": 2}}"#,
        fields: &["broker.pools", "broker.pools", "broker.groups", "broker.storage.whenScaled"],
        events: &[ChangeCluster, ChangeCluster, RevertCluster, Backlog, LimitPods, RecreateCluster, DeleteAnything, KillOperator],
    },
    HistoryTheme {
        start: r#"{"mode": "dledger"}"#,
        fields: &["broker.pools", "broker.pools", "broker.pools", "hibernated", "image.tag"],
        events: &[ChangeCluster, ChangeCluster, RevertCluster, KillOperator, DeletePod, LoseNode, DeleteClaim, DeleteAnything],
    },
    HistoryTheme {
        start: r#"{"mode": "multi-master", "security": {"authentication": {}}, "tenants": [{"namespace": "team", "prefix": "team-"}]}"#,
        fields: &["tenants", "tenants", "broker.groups", "hibernated"],
        events: &[ChangeCluster, RevertCluster, ChangeTenantObject, ChangeTenantObject, DeleteTenantObject, DeleteTenantNamespace, KillOperator, EmptyVolume],
    },
    HistoryTheme {
        start: r#"{"mode": "multi-master", "broker": {"groups": 3}}"#,
        fields: &["broker.groups"],
        events: &[ChangeCluster, ChangeCluster, EmptyVolume, EmptyVolume, RecreateCluster, LimitPods],
    },
    HistoryTheme {
        start: r#"{"mode": "2m-2s-async", "broker": {"replicasPerGroup": 3}}"#,
        fields: &["broker.replicasPerGroup", "broker.replicasPerGroup", "broker.pod.annotations", "broker.storage.size", "mode", "broker.groups"],
        events: &[ChangeCluster, ChangeCluster, RevertCluster, LimitPods, IgnoreLostSlave],
    },
    HistoryTheme {
        start: r#"{"mode": "single-master", "updates": {"policy": "Manual"}}"#,
        fields: &["broker.config", "broker.pod.env", "console", "broker.backup", "hibernated"],
        events: &[ChangeCluster, RevertCluster, UpgradeOperator, KillOperator, DeleteSecret],
    },
];

/// The plural resource name, the kind and the name of a Kubernetes object. For a tenant's object,
/// the plural is prefixed with the tenant's namespace.
pub(super) type ObjectName = (&'static str, &'static str, &'static str);

/// The topics, consumer groups, users and backups that a history may create in addition to the
/// cluster.
const OBJECTS: [ObjectName; 5] = [
    ("rockettopics", "RocketTopic", "orders"),
    ("rockettopics", "RocketTopic", "audit"),
    ("rocketconsumergroups", "RocketConsumerGroup", "billing"),
    ("rocketusers", "RocketUser", "app"),
    ("rocketbackups", "RocketBackup", "nightly"),
];
/// Events that can happen to a cluster while its update is pending.
pub(super) const UPDATE_INTERRUPTIONS: [fn(&mut History); 6] = [
    |_| {},
    |history| history.edit_spec("hibernated", json!(true)),
    |history| history.delete("statefulsets", "demo-broker-0"),
    |history| history.delete("configmaps", "demo-broker-0"),
    History::resize_first_pool,
    |history| {
        if history.spec()["broker"]["storage"]["whenDeleted"] != "Delete" {
            assert!(history.recreate_cluster(history.spec()).is_ok());
        }
    },
];
/// The number of fields that get a random value when an object is created.
const FIRST_FIELDS: usize = 4;
/// The maximum number of attempts to draw a change that the API server accepts.
const MAX_DRAWS: usize = 10;

/// Validates `spec` as the operator would. Returns `None` if the spec is invalid.
pub(super) fn validated(spec: &Value, version: u32) -> Option<ValidatedClusterSpec> {
    let cluster = json!({"metadata": {"name": "demo", "namespace": "shop"}, "spec": spec});
    let defaults = OperatorDefaults {
        tag: format!("v{version}"),
        ..OperatorDefaults::default()
    };
    validate(&serde_json::from_value(cluster).unwrap(), &defaults).ok()
}

/// Whether the API server's transition rules allow a change from `old` to `new`.
fn may_follow(old: &Value, new: &Value) -> bool {
    let size = |spec: &Value, of: &str| spec[of]["storage"]["size"].as_str().and_then(size_bytes);
    let has_failover = |spec: &Value| spec["broker"]["failover"].is_object();
    let name_servers = |spec: &Value| spec["nameServer"]["replicas"].as_i64().unwrap_or(3);
    (old["mode"] == "dledger") == (new["mode"] == "dledger")
        && ["broker", "nameServer"]
            .iter()
            .all(|of| size(new, of) >= size(old, of))
        && !(has_failover(old) && has_failover(new) && name_servers(old) != name_servers(new))
}

impl History {
    pub(super) fn pick<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        all.get(self.dice.below(all.len().max(1))).cloned()
    }

    pub(super) fn apply_spec(&mut self, spec: Value) {
        self.model.note_spec(&spec);
        self.fake.user_applies("demo", spec);
    }

    pub(super) fn edit_spec(&mut self, path: &str, value: Value) {
        self.log.push(format!("{path}: {value}"));
        let mut spec = self.spec();
        set(&mut spec, path, value);
        self.apply_spec(spec);
    }

    /// Returns a valid spec in which one field of `old` has a new random value. If another field
    /// conflicts with the new value, that field is reset, as a user would reset it.
    fn draw_spec(&mut self, old: &Value, is_new: bool) -> Value {
        for _ in 0..MAX_DRAWS {
            let among = if self.dice.below(4) == 0 {
                &[]
            } else {
                self.theme.fields
            };
            let drawn = draw(&mut self.dice, ("rocketclusters", "demo"), among, is_new);
            let (path, value) = drawn.unwrap();
            let mut new = old.clone();
            set(&mut new, &path, value.clone());
            let others = [
                ("broker.fenced", Value::Null),
                ("broker.replicasPerGroup", Value::Null),
                ("broker.failover", Value::Null),
                ("nameServer.replicas", json!(3)),
                ("broker.groups", json!(1)),
            ];
            let fitted = others.into_iter().filter(|(other, _)| *other != path);
            let fitted = fitted.map(|(other, value)| {
                let mut spec = new.clone();
                set(&mut spec, other, value);
                spec
            });
            let found = [new.clone()].into_iter().chain(fitted).find(|spec| {
                validated(spec, self.version).is_some() && (is_new || may_follow(old, spec))
            });

            if let Some(spec) = found.filter(|_| new != *old) {
                self.log.push(format!("{path}: {value}"));
                return spec;
            }
        }

        old.clone()
    }

    pub(super) fn change_cluster(&mut self) {
        let spec = self.draw_spec(&self.spec(), false);
        self.apply_spec(spec);
    }

    pub(super) async fn create_all(&mut self) -> Checked {
        self.fake.state().waits_for_first_consumer = self.dice.below(2) == 0;
        let mut spec: Value = serde_json::from_str(self.theme.start).unwrap();
        spec["nameServer"] = json!({"replicas": 1, "storage": {"size": "1Gi"}});
        spec["broker"]["storage"]["size"] = json!("1Gi");
        if spec["broker"]["groups"].is_null() {
            spec["broker"]["groups"] = json!(1 + usize::from(spec["mode"] == "2m-2s-sync"));
        }
        for _ in 0..self.dice.below(FIRST_FIELDS) {
            spec = self.draw_spec(&spec, true);
        }
        self.create(spec);
        for object in OBJECTS {
            self.change_object(object);
        }

        if self.theme.has_tenant() {
            for object in tenants::OBJECTS {
                self.change_object(object);
            }
        }

        if self.dice.below(2) == 0 {
            self.deliver_secret().await;
        }

        // Sometimes add a ResourceQuota that the first spec exceeds, so that the user has to try
        // another spec.
        if self.theme.events.contains(&LimitPods) && self.dice.below(4) == 0 {
            let room = 2 + self.dice.below(3);
            self.limit_pods(room);
            self.some_steps(6).await?;
            self.change_cluster();
        }

        Ok(())
    }

    pub(super) fn create(&mut self, spec: Value) {
        self.log.push(format!("created with {spec}"));
        self.apply_spec(spec);
    }

    fn resize_first_pool(&mut self) {
        let mut pools = self.spec()["broker"]["pools"].take();
        if pools.is_null() {
            pools = json!([{"name": "standard"}]);
        }
        pools[0]["resources"] = json!({"limits": {"memory": "5Gi"}});
        self.edit_spec("broker.pools", pools);
    }

    fn revert_cluster(&mut self) {
        let earlier = self.pick(&self.model.specs.clone());
        if let Some(spec) = earlier.filter(|spec| may_follow(&self.spec(), spec)) {
            self.log.push(format!("to {spec}"));
            self.apply_spec(spec);
        }
    }

    pub(super) fn scale_by_hand(&mut self, set: &str, replicas: usize) {
        let Some(live) = self.fake.get("statefulsets", set) else {
            return;
        };
        // Skip the event if two conditions hold: the operator may be removing pods, and the
        // StatefulSet deletes claims when it is scaled down. Kubernetes could not tell whether the
        // user or the operator has lowered `replicas`.
        let policy = &live["spec"]["persistentVolumeClaimRetentionPolicy"];
        if policy["whenScaled"] == "Delete" && self.model.may_remove_pods {
            return;
        }
        self.log.push(format!("{set} is scaled to {replicas}"));
        self.model.may_remove_pods = true;
        self.fake.edit("statefulsets", set, |set| {
            set["spec"]["replicas"] = json!(replicas)
        });
    }

    /// Removes the labels from the pod's claim. The claim then looks as if an administrator had
    /// created it, for example from a snapshot.
    pub(super) fn unlabel_claim_of(&mut self, pod: &str) {
        self.log.push(format!("the claim of {pod} has no labels"));
        self.fake
            .edit("persistentvolumeclaims", &format!("data-{pod}"), |claim| {
                claim["metadata"]["labels"] = json!({});
            });
    }

    /// Adds a ResourceQuota that leaves room for `room` more pods.
    pub(super) fn limit_pods(&mut self, room: usize) {
        let pods = self.fake.names("pods").len() + room;
        self.log.push(format!("a quota of {pods} pods"));
        self.fake.state().max_pods = Some(pods);
    }

    fn change_object(&mut self, (plural, kind, name): ObjectName) {
        let (namespace, resource) = plural.split_once('/').unwrap_or(("shop", plural));
        let there = self.fake.get(plural, name);
        let is_new = there.is_none();
        let is_late = |(_, late): &(&str, Value)| late["metadata"]["name"] == name;
        if self.late.iter().any(is_late) || !is_new && plural == "rocketbackups" {
            return;
        }
        let mut object = there.unwrap_or_else(|| {
            json!({
                "apiVersion": "rocketcluster.io/v1beta1", "kind": kind, "spec": {"clusterRef": {"name": "demo"}},
                "metadata": {"name": name, "namespace": namespace, "uid": self.new_uid(), "generation": 0},
                "status": operator_core::api::initial_status(),
            })
        });

        for _ in 0..if is_new { FIRST_FIELDS } else { 1 } {
            let (path, value) = draw(&mut self.dice, (resource, name), &[], is_new).unwrap();
            set(&mut object["spec"], &path, value);
        }
        if is_new && name == "orders" && self.dice.below(3) == 0 {
            object["spec"]["messageType"] = json!("FIFO");
        }
        if namespace == tenants::NAMESPACE {
            object["spec"]["clusterRef"]["namespace"] = json!("shop");
        }
        let generation = &mut object["metadata"]["generation"];
        *generation = json!(generation.as_i64().unwrap() + 1);
        self.log
            .push(format!("{plural}/{name}: {}", object["spec"]));
        self.model.note_object(&object);
        self.fake.insert(plural, object);
    }

    fn new_uid(&self) -> String {
        format!("uid-event-{}", self.log.len())
    }

    pub(super) fn delete(&mut self, plural: &str, name: &str) {
        self.log.push(format!("{plural}/{name} is deleted"));
        self.note_deletion(plural, name);
        let mut state = self.fake.state();
        state.delete(plural, name);
        if plural == "statefulsets" {
            state.collect_garbage();
        } else if plural == "persistentvolumeclaims" {
            state.delete("pods", name.trim_start_matches("data-"));
        }
    }

    pub(super) async fn deliver_secret(&mut self) {
        static SECRET: tokio::sync::OnceCell<Value> = tokio::sync::OnceCell::const_new();
        let make = async || {
            // All histories share this Secret. Create it on a thread with a freshly started clock,
            // so that its certificate is valid from the start of every history.
            let thread = std::thread::spawn(|| {
                clock::start();
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build();
                runtime.unwrap().block_on(tls_secret("mine"))
            });
            thread.join().unwrap()
        };
        self.fake
            .insert("secrets", SECRET.get_or_init(make).await.clone());
        self.fake
            .insert("secrets", json!({"metadata": {"name": "db"}}));
    }

    pub(super) fn deliver_late_objects(&mut self) {
        for (plural, object) in std::mem::take(&mut self.late) {
            self.fake.insert(plural, object);
        }
    }

    /// Lets online consumers read what they can. Returns whether they read anything.
    pub(super) fn consume(&mut self) -> bool {
        let unread = &mut self.fake.state().stores.unread;
        let before = unread.len();
        unread.retain(|_, unread| !unread.groups[0].online);
        unread.len() < before
    }

    pub(super) fn brokers(&self) -> Vec<String> {
        let mut pods = self.fake.names("pods");
        pods.retain(|pod| operator_core::names::group_of(pod).is_some());
        pods
    }

    /// Returns the pods of a broker group, except for the pod of the current master, if there is
    /// one.
    pub(super) fn slaves(&self, set: &str) -> Vec<String> {
        let master = self.fake.state().master_of(set).cloned();
        let mut pods = self.brokers();
        pods.retain(|pod| pod.starts_with(set) && master.as_ref().is_some_and(|own| own != pod));
        pods
    }

    pub(super) async fn ignore_lost_pod(&mut self, pod: &str) -> Checked {
        self.log.push(format!("{pod} has no node and is ignored"));
        self.fake.lose_node_of(&[pod]);
        self.step(STEP_TIME).await?;
        if self.fake.get("pods", pod).is_some() {
            annotate(&self.fake, pod, ANNOTATION_IGNORE, "true");
        }
        Ok(())
    }

    pub(super) async fn happen(&mut self, event: HistoryEvent) -> Checked {
        let brokers = self.brokers();
        let broker = self.pick(&brokers);
        let object = self.pick(&OBJECTS).unwrap();
        self.log.push(format!("{event:?}"));
        match (event, broker) {
            (ChangeCluster, _) => self.change_cluster(),
            (RevertCluster, _) => self.revert_cluster(),
            (EmptyVolume, Some(broker)) => {
                self.delete("persistentvolumeclaims", &format!("data-{broker}"));
            }
            (ScaleByHand, _) => {
                if let Some(set) = self.pick(&self.fake.names("statefulsets")) {
                    let replicas = self.pick(&[0, 0, 1, 2, 4]).unwrap();
                    self.scale_by_hand(&set, replicas);
                    // Kubernetes is usually faster than the operator.
                    return self.run_kubernetes();
                }
            }
            (LimitPods, _) => {
                let room = self.pick(&[0, 0, 1]).unwrap();
                self.limit_pods(room);
            }
            (DeleteSecret, _) => self.delete("secrets", "db"),
            (ChangeObject, _) => self.change_object(object),
            (DeleteObject, _) => self.delete(object.0, object.2),
            (ChangeTenantObject, _) => {
                let object = self.pick(&tenants::OBJECTS).unwrap();
                self.change_object(object);
            }
            (DeleteTenantObject, _) => {
                let (plural, _, name) = self.pick(&tenants::OBJECTS).unwrap();
                self.delete(plural, name);
            }
            (DeleteTenantNamespace, _) => self.delete_namespace(),
            (IgnoreLostSlave, _) => {
                if let Some(slave) = self.pick(&self.slaves("demo-broker-0")) {
                    return self.ignore_lost_pod(&slave).await;
                }
            }
            (RecreateUser, _) => {
                let user = OBJECTS[3];
                self.delete(user.0, user.2);
                self.change_object(user);
            }
            (DeleteAnything, _) => {
                let mut all = Vec::from_iter(self.fake.state().objects.keys().cloned());
                all.retain(|(plural, ..)| plural != "rocketclusters");
                if let Some((plural, _, name)) = self.pick(&all) {
                    self.delete(&plural, &name);
                }
            }
            (DeleteService, Some(broker)) => self.delete("services", &broker),
            (DeletePod, Some(broker)) => self.delete("pods", &broker),
            (DeleteClaim, Some(broker)) => {
                let mut pods = self.fake.names("pods");
                // Usually, delete only one broker's claim. Otherwise delete all claims, as
                // `kubectl delete pvc` does when it selects the cluster's label.
                if self.dice.below(4) > 0 {
                    pods = vec![broker];
                }
                self.log.push(format!("of {pods:?}"));
                if self.dice.below(4) == 0 {
                    self.unlabel_claim_of(&pods[0]);
                }
                pods.iter().for_each(|pod| self.fake.delete_claim_of(pod));
            }
            (RecreateCluster, _) => return self.recreate_cluster(self.spec()),
            (Evict, Some(broker)) => drop(self.fake.evict(&broker)),
            (LoseNode, Some(broker)) => {
                let mut pods = vec![broker.as_str(), "demo-namesrv-0"];
                pods.truncate(1 + self.dice.below(2));
                pods.retain(|pod| self.fake.state().has_volume(pod));
                self.log.push(format!("with {pods:?}"));
                self.fake.lose_node_of(&pods);
            }
            (Restore, _) => return self.restore().await,
            (DeliverSecret, _) => self.deliver_secret().await,
            (TakeNodePort, _) => self.fake.state().taken_ports.extend([30_003, 31_000]),
            (Backlog, _) => self.add_backlog(),
            (KillOperator, _) => {
                let when = [CrashPoint::Before, CrashPoint::After][self.dice.below(2)];
                self.fake.crash_after(1 + self.dice.below(6), when);
            }
            (UpgradeOperator, _) => self.upgrade_operator(),
            (DeleteService | DeletePod | DeleteClaim | EmptyVolume | Evict | LoseNode, None) => {}
        }

        Ok(())
    }

    pub(super) fn upgrade_operator(&mut self) {
        self.version += 1;
        self.restart_operator();
    }

    pub(super) fn add_backlog(&mut self) {
        let unread = protocol::body::UnreadMessages {
            groups: vec![protocol::body::UnreadByGroup {
                group: "billing".to_owned(),
                messages: 48,
                online: self.dice.below(2) == 0,
            }],
            ..Default::default()
        };
        for set in self.facts().writable {
            self.fake.state().stores.unread.insert(set, unread.clone());
        }
    }

    /// Simulates a restore of the Kubernetes objects from a backup. The RocketTopics and
    /// RocketConsumerGroups are restored later than the other objects, when the brokers are running
    /// again.
    async fn restore(&mut self) -> Checked {
        const STEPS_TO_START: usize = 6;
        self.fake.restore();
        self.model.note_new_cluster();
        for (plural, _, name) in &OBJECTS[..3] {
            if let Some(object) = self.fake.get(plural, name) {
                self.fake.remove(plural, name);
                self.late.push((plural, object));
            }
        }
        for _ in 0..self.dice.below(2) * STEPS_TO_START {
            self.step(STEP_TIME).await?;
        }
        Ok(())
    }

    /// Deletes the cluster, and applies it again with this spec.
    pub(super) fn recreate_cluster(&mut self, spec: Value) -> Checked {
        self.log
            .push("the cluster is deleted and applied again".to_owned());
        self.check_owned_claims()?;
        self.delete("rocketclusters", "demo");
        self.fake.state().collect_garbage();
        self.note_empty_groups();
        self.model.note_new_cluster();
        self.apply_spec(spec);
        let uid = self.new_uid();
        self.fake.edit("rocketclusters", "demo", |o| {
            o["metadata"]["uid"] = json!(uid)
        });
        Ok(())
    }

    /// Runs one round of events. The cluster is at rest before and after the round.
    pub(super) async fn round(&mut self) -> Checked {
        match self.dice.below(6) {
            0 | 1 => {
                if self.theme.events.contains(&UpgradeOperator) {
                    self.log.push(format!("{UpgradeOperator:?}"));
                    self.upgrade_operator();
                    let interruption = self.pick(&UPDATE_INTERRUPTIONS).unwrap();
                    self.check_update_policy(interruption).await?;
                }
                return self.check_forecast().await;
            }
            2 => {
                let mut spec = self.spec();
                let secrets = self.secrets_in_use();
                set(&mut spec, "broker.storage.size", json!("3Gi"));
                self.recreate_cluster(spec)?;
                self.check_secrets_outlive_volumes(&secrets)?;
            }
            3 => {
                let mut brokers = self.brokers();
                let first = self.dice.below(brokers.len());
                brokers.rotate_left(first);
                self.check_drain(&brokers)?;
            }
            4 => self.check_ignored_pod().await?,
            _ if self.spec()["updates"]["policy"] == "Manual" => self.check_failed_change().await?,
            _ => {}
        }

        for _ in 0..EVENTS_PER_ROUND {
            let among = if self.dice.below(4) == 0 {
                ALL_EVENTS
            } else {
                self.theme.events
            };
            let event = self.pick(among).unwrap();
            self.happen(event).await?;
            self.some_steps(4).await?;
        }

        self.come_to_rest().await
    }

    /// Simulates one step of Kubernetes, including its handling of load balancers, nodes and volume
    /// retention.
    pub(super) fn run_kubernetes(&mut self) -> Checked {
        self.fake.state().collect_garbage();
        let deletes_claims = |(name, set): (&String, &Value)| {
            let policy = &set["spec"]["persistentVolumeClaimRetentionPolicy"];
            let replicas = set["spec"]["replicas"].as_i64().unwrap();
            (policy["whenScaled"] == "Delete").then(|| (name.clone(), replicas))
        };
        let sets = Vec::from_iter(
            self.fake
                .state()
                .all_of("statefulsets")
                .filter_map(deletes_claims),
        );

        for (name, replicas) in sets {
            self.delete_claims(&name, replicas)?;
        }

        // A container that exits because of its config file is restarted, and then reads the
        // current version of that file.
        let ends = |file: Option<&str>| file.is_none_or(|file| file.contains("endsTheStart="));
        let has_ended = |(name, pod): (&String, &Value)| {
            ends(pod["metadata"]["annotations"]["started-with"].as_str()).then(|| name.clone())
        };
        let ended = Vec::from_iter(self.fake.state().all_of("pods").filter_map(has_ended));

        for name in ended {
            if !ends(self.file_of(&name).as_deref()) {
                self.fake.state().delete("pods", &name);
            }
        }

        self.note_empty_groups();
        self.fake.tick();
        self.note_empty_groups();
        for ((plural, ..), object) in &mut self.fake.state().objects {
            if plural == "pods" && object["status"]["podIP"].is_string() {
                object["status"]["hostIP"] = json!("192.0.2.1");
            } else if plural == "persistentvolumeclaims" && object["status"]["phase"] == "Bound" {
                // A volume grows even if no pod uses it.
                let size = object["spec"]["resources"]["requests"].clone();
                object["status"]["capacity"] = size;
            } else if plural == "services" && object["spec"]["type"] == "LoadBalancer" {
                object["status"] = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}});
            }
        }

        Ok(())
    }
}
