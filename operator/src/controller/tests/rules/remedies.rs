//! Simulates an administrator who repairs a cluster, using only what the `Degraded` condition says.

use super::events::validated;
use super::oracle::pool_of;
use super::*;
use crate::fixtures::bad_changes::OVER_QUOTA;

/// Returns the part of `text` between `before` and `after`.
fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}

/// Returns the spec field, if any, that prevents the servers from running.
pub(super) fn mistake(spec: &Value) -> Option<&'static str> {
    if ["bad", "crashes"]
        .iter()
        .any(|tag| spec["image"]["tag"] == *tag)
    {
        return Some("image.tag");
    }
    spec["broker"]["config"]
        .get("endsTheStart")
        .map(|_| "broker.config")
}

impl History {
    /// Applies the remedy that the status names. Returns whether that changed anything.
    pub(super) async fn apply_remedy(&mut self) -> bool {
        let degraded = self.condition("Degraded");
        let message = degraded["message"].as_str().unwrap_or_default();
        let world = |fake: &FakeKube| {
            let state = fake.state();
            (state.progress(), state.taken_ports.len(), state.max_pods)
        };
        let before = world(&self.fake);

        if let Some(command) = between(message, "`kubectl annotate pod ", " --overwrite`") {
            let (pods, annotation) = command.rsplit_once(' ').unwrap();
            let (name, value) = annotation.split_once('=').unwrap();
            for pod in pods.split(' ') {
                annotate(&self.fake, pod, name, value);
            }
        } else if deletions::save_volume(&self.fake, message) {
            self.note_empty_groups();
        } else if message.contains(OVER_QUOTA) && self.needs_more_quota() {
            self.fake.state().max_pods = None;
        } else if message.contains("the Secret mine cannot be used: it does not exist")
            || message.contains("secret \"db\" not found")
                && self.fake.get("secrets", "db").is_none()
        {
            self.deliver_secret().await;
        } else if let Some(mistake) = mistake(&self.spec())
            && [
                "spec.image",
                "correct the spec",
                "CrashLoopBackOff: it ends",
            ]
            .iter()
            .any(|text| message.contains(text))
        {
            self.edit_spec(mistake, Value::Null);
        } else if message.contains("spec.broker.failover")
            && degraded["reason"] == "StorageClassChangeRefused"
        {
            if message.contains("use mode 2m-2s-async") {
                self.edit_spec("mode", json!("2m-2s-async"));
            }
            self.edit_spec("nameServer.replicas", json!(3));
            self.edit_spec("broker.failover", json!({}));
        } else if let Some(size) = between(message, "messages: set storage.size to ", " or more") {
            let mut pools = self.spec()["broker"]["pools"].take();
            for pool in pools.as_array_mut().into_iter().flatten() {
                pool["storage"]["size"] = json!(size);
            }
            self.edit_spec("broker.pools", pools);
            self.edit_spec("broker.storage.size", json!(size));
        } else if message.contains("free the port") {
            self.fake.state().taken_ports.clear();
        } else if message.contains("out of spec.broker.fenced") {
            self.edit_spec("broker.fenced", Value::Null);
        } else if let Some(topics) = between(message, "compacted topics (", ")") {
            self.add_names("rebalanceTopics", topics.split("; "));
        } else if let Some(group) = between(message, "consumer group ", " is offline") {
            self.add_names("scaleIn.ignoredConsumerGroups", [group]);
        } else if message.contains("each change of it is tried once") && self.has_had_its_retry() {
            let label = self.log.len().to_string();
            self.edit_spec(
                "networkPolicy.clients",
                json!([{"podSelector": {"matchLabels": {"retry": label}}}]),
            );
        }

        let helps = before != world(&self.fake);
        if helps {
            self.log.push(format!("the remedy of: {message}"));
        }
        helps
    }

    /// Whether the simulated administrator must raise the ResourceQuota. The quota is not raised
    /// for surplus brokers that have never run.
    fn needs_more_quota(&self) -> bool {
        let spec = self.spec();
        let replicas = validated(&spec, self.version)
            .unwrap()
            .broker
            .replicas_per_group;
        let state = self.fake.state();

        let is_surplus = |set: &String| {
            let mut pods = state
                .claims_of(set)
                .map(|(ordinal, _)| (ordinal, format!("{set}-{ordinal}")));
            let has_its_members = pods.all(|(ordinal, pod)| {
                state.all_of("pods").any(|(name, _)| *name == pod)
                    || (ordinal >= replicas.into() || pool_of(&spec, set).is_none())
                        && !state.values.contains_key(&pod)
            });
            has_its_members && state.master_of(set).is_some()
                || self.model.unused_groups.contains(set) && pool_of(&spec, set).is_none()
        };
        state.max_pods.is_some()
            && (state.no_pods.is_empty() || !state.no_pods.keys().all(is_surplus))
    }

    /// Whether the operator has already made its automatic retry after a rollback. The simulated
    /// administrator must not help before that retry, because the operator has to roll out a
    /// correct spec without help.
    fn has_had_its_retry(&self) -> bool {
        self.model.rollbacks > 1 || self.spec()["updates"]["skipImageCheck"] == true
    }

    /// Adds `names` to the list at `path` below `spec.broker`.
    fn add_names<'a>(&mut self, path: &str, names: impl IntoIterator<Item = &'a str>) {
        let pointer = format!("/broker/{}", path.replace('.', "/"));
        let old = self
            .spec()
            .pointer(&pointer)
            .and_then(Value::as_array)
            .cloned();
        let mut all = old.unwrap_or_default();
        for name in names.into_iter().map(Value::from) {
            if !all.contains(&name) {
                all.push(name);
            }
        }
        self.edit_spec(&format!("broker.{path}"), Value::Array(all));
    }
}
