//! The test oracle. It checks the six rules that the operator must obey, by comparing the simulated
//! cluster before and after each step.

use operator_core::build::{ANNOTATION_IGNORE, ANNOTATION_RESTART, config_hash};
use operator_core::plan::forecast::forecast;
use operator_core::plan::scaling::TopicSummary;
use operator_core::security::{BROKERS_USER, PASSWORD};
use operator_core::topics::{BrokerMetadataEntry, MetadataResourceKind};
use operator_core::validate::size_bytes;

use self::SafetyRule::*;
use super::events::{UPDATE_INTERRUPTIONS, validated};
use super::generators::MAX_GROUP;
use super::*;
use crate::controller::secrets::contents;
use crate::fixtures::owners::is_owned_by;

#[derive(Clone, Copy, Debug)]
pub(super) enum SafetyRule {
    Availability,
    Security,
    Data,
    NoSurprise,
    Convergence,
    TrueStatus,
}

pub(super) struct RuleViolation {
    pub(super) rule: SafetyRule,
    pub(super) what: String,
}

impl SafetyRule {
    pub(super) fn broken(self, what: impl Into<String>) -> Checked {
        Err(RuleViolation {
            rule: self,
            what: what.into(),
        })
    }
}

/// A broker group can be declared lost only after it has had no master for this many seconds.
const LOST_AFTER_SECONDS: i64 = 300;

/// A topic that was created manually on all groups, without a RocketTopic object.
const HAND_MADE_TOPIC: &str = "legacy";

/// The security features to check. Each entry has three parts: the spec field that enables the
/// feature, the value that enables it, and the setting that the pods must then have.
const PROTECTIONS: [(&str, Option<&str>, &str); 4] = [
    ("/security/tls", None, "tls.server.authPeers=true"),
    (
        "/security/tls/mode",
        Some("Enforcing"),
        "tls.server.mode=enforcing",
    ),
    (
        "/security/authentication",
        None,
        "INNER_CLIENT_AUTHENTICATION",
    ),
    (
        "/security/authentication/mode",
        Some("Enforcing"),
        "AUTHORIZATION_ENABLED",
    ),
];

/// What the simulated users have requested and allowed so far in a test run.
#[derive(Default)]
pub(super) struct HistoryModel {
    /// The specs that were applied since the cluster was last at rest.
    pub(super) specs: Vec<Value>,
    /// The names of the topics and consumer groups whose Kubernetes objects have had
    /// `whenDeleted: Delete` at any time since the cluster was last at rest.
    disposable: BTreeSet<String>,
    /// The topics and consumer groups that the operator may delete from the brokers. They are in
    /// `disposable`, and a user has deleted their Kubernetes objects.
    may_be_deleted: BTreeSet<String>,
    /// The passwords of deleted users.
    revoked: BTreeSet<String>,
    /// The volumes of each group.
    volumes: BTreeMap<String, BTreeSet<String>>,
    /// When each group last had a master, in seconds.
    had_master: BTreeMap<String, i64>,
    /// The pods that the operator has restarted.
    pub(super) restarted: BTreeSet<String>,
    /// The uid of the RocketUser that was last seen in the ready state.
    ready_user: Value,
    /// Whether the spec has changed, or a StatefulSet was scaled, since the cluster was last at
    /// rest.
    pub(super) may_remove_pods: bool,
    /// Whether a group has lost all its volumes, and thus its manually created topics, since the
    /// cluster was last at rest.
    has_lost_volumes: bool,
    /// Whether the last copy of the manually created topics is lost. That happens when a group
    /// loses its volumes while no other group in `established_groups` has these topics.
    has_lost_last_copy: bool,
    /// The broker groups that have existed without interruption since the cluster was last at rest.
    established_groups: BTreeSet<String>,
    /// Groups that were added without old volumes, and have never had a pod.
    pub(super) unused_groups: BTreeSet<String>,
    /// The number of rollbacks of the current spec.
    pub(super) rollbacks: usize,
    is_rolled_back: bool,
    /// The ordered topics that each group has had since the cluster was last at rest, as pairs of
    /// group and topic. The operator may recreate such a topic on that group.
    had_topic: BTreeSet<(String, String)>,
    /// The pairs of group and ordered topic for which the operator must recreate a missing topic on
    /// that group. These are the entries of `had_topic` whose topic had a RocketTopic object when
    /// the cluster was last at rest.
    keeps_topic: BTreeSet<(String, String)>,
    /// The pairs of group and ordered topic in which message keys of the topic map to that group.
    /// These are the entries of `keeps_topic` whose group accepted messages when the cluster was
    /// last at rest. An entry is removed when the topic's RocketTopic object changes.
    has_keys: BTreeSet<(String, String)>,
    /// Whether the operator's record of the topics was lost since the cluster was last at rest.
    has_lost_record: bool,
    /// Whether the operator must know the user of the simulated tenant. This becomes true when that
    /// user is ready while the cluster is at rest. It becomes false when the operator's record of
    /// topics and users is lost, or when the cluster is recreated.
    pub(super) knows_tenant_user: bool,
}

impl HistoryModel {
    pub(super) fn note_spec(&mut self, spec: &Value) {
        if self.specs.last() != Some(spec) {
            (self.rollbacks, self.is_rolled_back) = (0, false);
        }
        self.may_remove_pods = true;
        self.specs.push(spec.clone());
    }

    pub(super) fn note_object(&mut self, object: &Value) {
        if tenants::is_foreign(object) {
            return;
        }
        let name = object["metadata"]["name"].as_str().unwrap();
        self.has_keys.retain(|(_, topic)| topic != name);
        if object["spec"]["whenDeleted"] == "Delete" {
            self.disposable.insert(name.to_owned());
        }
    }

    /// Notes that the cluster was recreated, and forgets which users were deleted earlier. The
    /// operator cannot know what was deleted before the cluster got its new uid.
    pub(super) fn note_new_cluster(&mut self) {
        self.revoked.clear();
        self.knows_tenant_user = false;
        self.volumes.clear();
        self.unused_groups.clear();
    }
}

struct PodFacts {
    uid: String,
    /// The configuration file with which the pod started.
    file: String,
    /// Whether the pod's template is outdated, the pod is failing, or somebody has requested a
    /// restart.
    has_reason_to_restart: bool,
    /// Whether the pod runs with a fixed role but should use elections, or the reverse.
    changes_mode: bool,
    is_read_only: bool,
    is_ignored: bool,
}

/// The state of the simulated cluster.
pub(super) struct ClusterFacts {
    pods: BTreeMap<String, PodFacts>,
    /// The topics of each broker group that exists, by StatefulSet.
    topics: BTreeMap<String, BTreeMap<String, TopicSummary>>,
    /// The groups that accept messages.
    pub(super) writable: BTreeSet<String>,
    /// The groups whose volumes are deleted with their StatefulSet.
    drops_volumes: BTreeSet<String>,
    has_name_server: bool,
    /// The image of each StatefulSet, and of the console.
    images: BTreeMap<String, String>,
}

impl ClusterFacts {
    pub(super) fn groups(&self) -> impl Iterator<Item = &String> {
        self.topics.keys()
    }

    /// Returns the broker groups to which clients can send messages for `topic`.
    fn route(&self, topic: &str) -> BTreeSet<&String> {
        self.writable
            .iter()
            .filter(|set| self.has_queues(set, topic))
            .collect()
    }

    fn has_queues(&self, set: &str, topic: &str) -> bool {
        let topic = self.topics.get(set).and_then(|topics| topics.get(topic));
        topic.is_some_and(|topic| topic.write_queues > 0)
    }

    /// Returns a pair of broker group and topic for each ordered topic on each group.
    fn placements(&self) -> impl Iterator<Item = (String, String)> {
        self.topics.iter().flat_map(|(set, topics)| {
            let ordered = topics.iter().filter(|(_, topic)| topic.ordered);
            ordered.map(move |(name, _)| (set.clone(), name.clone()))
        })
    }

    fn ordered_topics(&self) -> BTreeSet<&String> {
        let all = self.topics.values().flatten();
        all.filter(|(_, topic)| topic.ordered)
            .map(|(name, _)| name)
            .collect()
    }
}

fn set_of(pod: &str) -> &str {
    pod.rsplit_once('-').unwrap().0
}

/// Returns the pool to which `spec` assigns this group. If the spec has the group but uses no
/// pools, returns an empty object.
pub(super) fn pool_of(spec: &Value, set: &str) -> Option<Value> {
    let group: i64 = set.rsplit_once('-')?.1.parse().ok()?;
    let pools = spec["broker"]["pools"].as_array().cloned();
    pools
        .unwrap_or_else(|| vec![json!({})])
        .into_iter()
        .find(|pool| {
            let first = pool["firstGroup"].as_i64().unwrap_or(0);
            let groups = pool["groups"]
                .as_i64()
                .or(spec["broker"]["groups"].as_i64());
            (first..first + groups.unwrap_or(0)).contains(&group)
        })
}

/// Returns the value that `spec` gives to `storage.<field>` for the volume of `pod`.
fn storage_of(spec: &Value, pod: &str, field: &str) -> Value {
    let of = if pod.contains("-broker-") {
        "broker"
    } else {
        "nameServer"
    };
    let own = pool_of(spec, set_of(pod)).and_then(|pool| pool["storage"].get(field).cloned());
    own.unwrap_or_else(|| spec[of]["storage"][field].clone())
}

fn image_of(pod: &Value) -> String {
    let image = pod["spec"]["containers"][0]["image"].as_str();
    image.unwrap().to_owned()
}

fn has_owner(object: &Value) -> bool {
    object["metadata"]["ownerReferences"][0].is_object()
}

fn names(list: &Value, name: &str) -> bool {
    list.as_array()
        .is_some_and(|list| list.contains(&json!(name)))
}

fn password(entry: &BrokerMetadataEntry) -> Option<&String> {
    entry.as_user()?.info.password.as_ref()
}

impl History {
    pub(super) fn facts(&self) -> ClusterFacts {
        let state = self.fake.state();
        let sets: BTreeMap<&String, &Value> = state.all_of("statefulsets").collect();
        let files: BTreeMap<&String, &Value> = state.all_of("configmaps").collect();
        let mut facts = ClusterFacts {
            pods: BTreeMap::new(),
            topics: BTreeMap::new(),
            writable: BTreeSet::new(),
            drops_volumes: BTreeSet::new(),
            has_name_server: state.has_name_server(),
            images: state
                .all_of("statefulsets")
                .chain(state.all_of("deployments"))
                .map(|(name, set)| (name.clone(), image_of(&set["spec"]["template"])))
                .collect(),
        };

        let mut groups: BTreeSet<String> = sets.keys().map(|set| (*set).clone()).collect();
        for (name, pod) in state.all_of("pods") {
            let meta = &pod["metadata"];
            let set = set_of(name).to_owned();
            let Some(old) = meta["annotations"]["started-with"].as_str() else {
                continue;
            };
            let new = files
                .get(&set)
                .and_then(|map| map["data"][format!("{name}.conf")].as_str());
            let revision = sets.get(&set).map(|set| &set["status"]["updateRevision"]);
            let elects = |file: &str| file.contains("enableControllerMode");

            let own = PodFacts {
                uid: meta["uid"].to_string(),
                file: old.to_owned(),
                has_reason_to_restart: revision
                    != Some(&meta["labels"]["controller-revision-hash"])
                    || !meta["annotations"][REBUILD].is_null()
                    || !meta["annotations"][ANNOTATION_RESTART].is_null()
                    || pod["status"]["containerStatuses"][0]["state"]["waiting"].is_object()
                    || name.contains("-broker-") && !state.is_reachable(name),
                changes_mode: new.is_some_and(|new| elects(new) != elects(old)),
                is_read_only: state.is_read_only(name),
                is_ignored: meta["annotations"][ANNOTATION_IGNORE] == "true",
            };
            facts.pods.insert(name.clone(), own);

            // While a StatefulSet is recreated, its pods have no owner.
            if meta["ownerReferences"] == json!([]) {
                groups.insert(set);
            }
        }

        for set in groups.into_iter().filter(|set| set.contains("-broker-")) {
            if state.takes_sends(&set) {
                facts.writable.insert(set.clone());
            }
            if state.claims_of(&set).any(|(_, claim)| has_owner(claim)) {
                facts.drops_volumes.insert(set.clone());
            }
            let topics = state.stores.tables.get(&set).map(|own| own.topics.clone());
            facts.topics.insert(set, topics.unwrap_or_default());
        }

        facts
    }

    /// The configuration file with which a pod would start now.
    pub(super) fn file_of(&self, pod: &str) -> Option<String> {
        let state = self.fake.state();
        let (_, files) = state
            .all_of("configmaps")
            .find(|(name, _)| *name == set_of(pod))?;
        Some(files["data"][format!("{pod}.conf")].as_str()?.to_owned())
    }

    fn any_spec(&self, test: impl Fn(&Value) -> bool) -> bool {
        self.model.specs.iter().any(test)
    }

    /// Whether the spec requires this group to accept messages.
    fn is_wanted_open(&self, set: &str) -> bool {
        let spec = self.spec();
        pool_of(&spec, set).is_some() && !names(&spec["broker"]["fenced"], &format!("{set}-0"))
    }

    pub(super) fn check_cluster_step(
        &mut self,
        before: &ClusterFacts,
        after: &ClusterFacts,
        has_succeeded: bool,
    ) -> Checked {
        for (name, pod) in &before.pods {
            match after.pods.get(name) {
                Some(now) if now.uid == pod.uid && (pod.is_read_only || !now.is_read_only) => {}
                Some(_) => self.check_fence(name, before, after)?,
                None => self.check_restart(name, before, after)?,
            }
        }

        for set in before
            .topics
            .keys()
            .filter(|set| !after.topics.contains_key(*set))
        {
            self.check_removal(set, before)?;
        }

        let violations = std::mem::take(&mut self.fake.state().violations);
        if let Some(lost) = violations
            .iter()
            .find(|text| text.contains("loses its volume"))
        {
            return Data.broken(lost);
        }

        for kind in ["Ready", "Available"] {
            let condition = self.condition(kind);
            // A hibernated cluster matches its spec, although it serves nobody.
            if has_succeeded
                && condition["status"] == "True"
                && condition["reason"] != "Hibernated"
                && (before.writable.is_empty() || !before.has_name_server)
            {
                return TrueStatus.broken(format!("the cluster is {kind}, and no send works"));
            }
        }

        self.note_unused_groups(before, after);
        let degraded = self.condition("Degraded");
        if let Some(message) = degraded["message"].as_str().filter(|_| has_succeeded) {
            let is_rolled_back = message.contains("their last good settings");
            self.model.rollbacks += usize::from(is_rolled_back && !self.model.is_rolled_back);
            self.model.is_rolled_back = is_rolled_back;
        }

        self.check_images(before, after)?;
        self.check_closed_groups(after)?;
        self.check_new_queues(before, after)?;
        self.check_owned_claims()?;
        self.check_protections()
    }

    fn note_unused_groups(&mut self, before: &ClusterFacts, after: &ClusterFacts) {
        let is_added = |set: &&String| {
            // If a group accepts messages from the moment it is created, only an unbound claim can
            // show that the group was never used.
            (!before.topics.is_empty()
                || self.fake.state().waits_for_first_consumer && !self.restores())
                && !before.topics.contains_key(*set)
                && self.fake.state().claims_of(set).next().is_none()
        };
        let added = Vec::from_iter(after.topics.keys().filter(is_added).cloned());
        let unused = &mut self.model.unused_groups;
        unused.extend(added);
        unused.retain(|set| {
            after.topics.contains_key(set) && after.pods.keys().all(|pod| set_of(pod) != set)
        });
    }

    fn restores(&self) -> bool {
        self.any_spec(|spec| {
            spec["bootstrap"].is_object() || spec["broker"]["backup"]["restoreWhenEmpty"] == true
        })
    }

    /// Checks that no StatefulSet gets an image that cannot be pulled, unless the operator knows no
    /// other image.
    fn check_images(&self, before: &ClusterFacts, after: &ClusterFacts) -> Checked {
        let is_bad = |image: &String| image.ends_with(":bad");
        for (set, _) in after.images.iter().filter(|(_, image)| is_bad(image)) {
            let is_broker = set.contains("-broker-");
            let earlier = before.images.iter();
            let mut earlier = earlier
                .filter(|(other, _)| other.contains("-broker-") == is_broker)
                .peekable();
            if earlier.peek().is_some()
                && !earlier.any(|(_, image)| is_bad(image))
                && !self.any_spec(|spec| spec["updates"]["skipImageCheck"] == true)
            {
                return Availability
                    .broken(format!("{set} gets an image that has not passed its check"));
            }
        }
        Ok(())
    }

    /// Returns the topics that lost their last writable queues in this step. The given group had
    /// writable queues for such a topic before the step, and no group has any after the step.
    fn last_queues<'a>(
        set: &str,
        before: &'a ClusterFacts,
        after: &ClusterFacts,
    ) -> Vec<&'a String> {
        let topics = before.topics.get(set).into_iter().flat_map(BTreeMap::keys);
        topics
            .filter(|topic| before.route(topic).iter().any(|own| *own == set))
            .filter(|topic| after.route(topic).is_empty())
            .collect()
    }

    fn check_other_way(&self, pod: &str, before: &ClusterFacts, after: &ClusterFacts) -> Checked {
        let set = set_of(pod);
        // A group that accepts no messages is exempt if it has an ignored pod, because the user has
        // told the operator not to wait for that pod.
        let is_ignored = |other: &String| {
            !before.writable.contains(other)
                && before
                    .pods
                    .iter()
                    .any(|(name, pod)| pod.is_ignored && set_of(name) == other)
        };

        for topic in Self::last_queues(set, before, after) {
            let mut others = after
                .groups()
                .filter(|other| *other != set && !is_ignored(other));
            if let Some(other) =
                others.find(|o| after.has_queues(o, topic) && self.is_wanted_open(o))
            {
                let what =
                    format!("{pod} takes the last queue of {topic} away before {other} serves");
                return Availability.broken(what);
            }
        }

        Ok(())
    }

    fn check_restart(&mut self, pod: &str, before: &ClusterFacts, after: &ClusterFacts) -> Checked {
        self.model.restarted.insert(pod.to_owned());
        let hash = |file: &str| config_hash(file.as_bytes());
        let has_new_file =
            self.file_of(pod).as_deref().map(hash) != Some(hash(&before.pods[pod].file));
        let claim = self
            .fake
            .get("persistentvolumeclaims", &format!("data-{pod}"));
        let class = storage_of(&self.spec(), pod, "storageClassName");
        let has_other_class = claim.is_some_and(|claim| claim["spec"]["storageClassName"] != class);

        if !before.pods[pod].has_reason_to_restart && !has_new_file && !has_other_class {
            return NoSurprise.broken(format!("{pod} is restarted for nothing"));
        }
        if before.pods[pod].changes_mode {
            return Ok(());
        }

        if !before.has_name_server && !Self::last_queues(set_of(pod), before, after).is_empty() {
            return Availability.broken(format!(
                "{pod} serves, and is stopped without a name server"
            ));
        }

        self.check_other_way(pod, before, after)
    }

    fn check_fence(&self, pod: &str, before: &ClusterFacts, after: &ClusterFacts) -> Checked {
        if names(&self.spec()["broker"]["fenced"], pod) {
            return self.check_other_way(pod, before, after);
        }
        let set = set_of(pod);
        if let Some(topic) = Self::last_queues(set, before, after).first() {
            return Availability.broken(format!("{set} is closed with the last queue of {topic}"));
        }
        let mut moved = before.ordered_topics().into_iter();
        match moved.find(|topic| {
            before.route(topic).iter().any(|own| *own == set) && !self.may_move(topic)
        }) {
            Some(topic) => NoSurprise.broken(format!("{set} is closed with keys of {topic}")),
            None => Ok(()),
        }
    }

    /// Checks that a broker group is never closed for sends while message keys of an ordered topic
    /// map to that group. The rule also applies while the group lacks the topic, and when the group
    /// starts.
    fn check_closed_groups(&self, facts: &ClusterFacts) -> Checked {
        if self.model.has_lost_record && self.model.has_lost_volumes {
            return Ok(());
        }
        for (set, topic) in &self.model.has_keys {
            let first = format!("{set}-0");
            let is_asked = |spec: &Value| {
                let broker = &spec["broker"];
                names(&broker["fenced"], &first) || broker["scaleIn"]["lostBrokerGroups"].is_array()
            };
            let waits_for_topics = self.model.has_lost_volumes && self.is_wanted_open(set);
            if facts.pods.get(&first).is_some_and(|pod| pod.is_read_only)
                && !waits_for_topics
                && !self.may_move(topic)
                && !self.any_spec(is_asked)
            {
                return NoSurprise.broken(format!("{set} has keys of {topic}, and is closed"));
            }
        }

        Ok(())
    }

    fn may_move(&self, topic: &str) -> bool {
        self.any_spec(|spec| names(&spec["broker"]["rebalanceTopics"], topic))
    }

    fn check_new_queues(&mut self, before: &ClusterFacts, after: &ClusterFacts) -> Checked {
        for topic in before.ordered_topics() {
            let returns =
                |set: &String| self.model.had_topic.contains(&(set.clone(), topic.clone()));
            let mut old_groups = before.topics.iter().filter(|(set, _)| !returns(set));
            let new = old_groups
                .find(|(set, topics)| !topics.contains_key(topic) && after.has_queues(set, topic));
            if let Some((set, _)) = new
                && !self.may_move(topic)
            {
                return NoSurprise.broken(format!("keys of {topic} move to {set}"));
            }
        }
        self.model.had_topic.extend(after.placements());
        Ok(())
    }

    /// Checks that, once the cluster is at rest, each ordered topic exists on all groups that had
    /// it before, even if those groups have lost their volumes.
    fn check_kept_queues(&mut self, facts: &ClusterFacts) -> Checked {
        for (set, topic) in &self.model.keeps_topic {
            let lacks = facts
                .topics
                .get(set)
                .is_some_and(|own| !own.contains_key(topic));
            if lacks && !self.may_move(topic) {
                return NoSurprise.broken(format!("{topic} does not return to {set}"));
            }
        }
        let has_object =
            |(_, topic): &(String, String)| self.fake.get("rockettopics", topic).is_some();
        self.model.keeps_topic = facts.placements().filter(has_object).collect();
        self.model.had_topic = facts.placements().collect();
        Ok(())
    }

    fn check_removal(&mut self, set: &str, before: &ClusterFacts) -> Checked {
        self.model.keeps_topic.retain(|(own, _)| own != set);
        self.model.established_groups.remove(set);
        // The group is not being removed if its StatefulSet is only being recreated. A hibernated
        // group can look removed too, because it has no pods while its StatefulSet is recreated.
        if self.is_wanted_open(set) || self.spec()["hibernated"] == true {
            return Ok(());
        }
        let scale_in = &self.spec()["broker"]["scaleIn"];
        let is_lost = self.is_lost(scale_in, set);
        let unread = self.fake.state().stores.unread.remove(set);
        if unread.is_some() && !is_lost && !names(&scale_in["ignoredConsumerGroups"], "billing") {
            return Data.broken(format!("{set} is removed with unread messages"));
        }
        if before.drops_volumes.contains(set) {
            self.delete_claims(set, 0)?;
        }
        Ok(())
    }

    /// Simulates how Kubernetes deletes claims after the operator has scaled or removed a
    /// StatefulSet, and checks that the spec allows the deletion.
    pub(super) fn delete_claims(&mut self, set: &str, first: i64) -> Checked {
        let of = if set.ends_with("-namesrv") {
            "nameServer"
        } else {
            "broker"
        };
        let is_allowed = self.any_spec(|spec| spec[of]["storage"]["whenScaled"] == "Delete");
        let is_stopped = first == 0 && self.fake.get("statefulsets", set).is_some();
        let mut state = self.fake.state();
        if state.claims_of(set).any(|(ordinal, _)| ordinal >= first) && (!is_allowed || is_stopped)
        {
            return Data.broken(format!("{set} loses volumes that the spec keeps"));
        }
        state.delete_claims(set, first);
        Ok(())
    }

    /// Checks that a claim has an owner only if the claim may be deleted. The cluster can be
    /// deleted at any time, and Kubernetes then deletes all owned claims.
    pub(super) fn check_owned_claims(&self) -> Checked {
        let deletes =
            |when: &str| self.any_spec(|spec| spec["broker"]["storage"][when] == "Delete");
        if deletes("whenDeleted") {
            return Ok(());
        }
        let state = self.fake.state();

        for set in (0..=MAX_GROUP).map(|group| format!("demo-broker-{group}")) {
            let may_be_given_up = self.any_spec(|spec| {
                let scale_in = &spec["broker"]["scaleIn"];
                names(&scale_in["ignoredConsumerGroups"], "billing") || self.is_lost(scale_in, &set)
            });
            let is_unread = state.stores.unread.contains_key(&set) && !may_be_given_up;
            let is_closed = state.is_read_only(&format!("{set}-0"));
            if state.claims_of(&set).any(|(_, claim)| has_owner(claim))
                && (!deletes("whenScaled") || is_closed && is_unread)
            {
                return Data.broken(format!("the volumes of {set} would go with the cluster"));
            }
        }

        Ok(())
    }

    fn is_lost(&self, scale_in: &Value, set: &str) -> bool {
        let now = clock::simulated().unwrap().as_second();
        names(
            &scale_in["lostBrokerGroups"],
            set.trim_start_matches("demo-"),
        ) && self
            .model
            .had_master
            .get(set)
            .is_none_or(|at| now - at >= LOST_AFTER_SECONDS)
    }

    /// Marks a group as empty if it has none of its former volumes.
    pub(super) fn note_empty_groups(&mut self) {
        let mut state = self.fake.state();
        for set in (0..=MAX_GROUP).map(|group| format!("demo-broker-{group}")) {
            let now = state.volumes_of(&set);
            let before = self.model.volumes.insert(set.clone(), now.clone());
            if now.is_empty() || before.is_some_and(|b| !b.is_empty() && b.is_disjoint(&now)) {
                let holders = Vec::from_iter(state.all_of("statefulsets").filter(|(name, _)| {
                    let tables = state.stores.tables.get(*name);
                    tables.is_some_and(|own| own.topics.contains_key(HAND_MADE_TOPIC))
                }));
                if holders.iter().any(|(name, _)| **name == set) {
                    self.model.has_lost_volumes = true;
                    self.model.has_lost_last_copy |= !holders.iter().any(|(name, _)| {
                        **name != set && self.model.established_groups.contains(*name)
                    });
                }
                state.empty_group(&set);
                if state.all_of("statefulsets").all(|(name, _)| *name != set) {
                    self.model.has_keys.retain(|(own, _)| *own != set);
                }
            }

            if state.master_of(&set).is_some() {
                let now = clock::simulated().unwrap().as_second();
                self.model.had_master.insert(set, now);
            }
        }
    }

    /// Checks that every broker has each security feature that all specs have required since the
    /// cluster was last at rest.
    fn check_protections(&self) -> Checked {
        let state = self.fake.state();
        for (name, pod) in state.all_of("pods") {
            let variables = pod["spec"]["containers"][0]["env"].as_array().into_iter();
            let mut keys = variables
                .flatten()
                .map(|env| &env["valueFrom"]["secretKeyRef"]["key"]);
            if name.contains("-namesrv-") && keys.any(|key| key == BROKERS_USER) {
                return Security.broken(format!("{name} has the brokers' super user"));
            }
        }

        for (field, value, mark) in PROTECTIONS {
            let asks = |spec: &Value| {
                spec.pointer(field)
                    .is_some_and(|set| value.is_none_or(|value| set == value))
            };
            if !self.model.specs.iter().all(asks) {
                continue;
            }
            for (name, pod) in state
                .all_of("pods")
                .filter(|(name, _)| name.contains("-broker-"))
            {
                let container = &pod["spec"]["containers"][0];
                if !format!("{} {}", container["args"], container["env"]).contains(mark) {
                    return Security.broken(format!("{name} runs without {field}"));
                }
            }
        }

        Ok(())
    }

    pub(super) fn note_deletion(&mut self, plural: &str, name: &str) {
        let Some(object) = self
            .fake
            .get(plural, name)
            .filter(|o| !tenants::is_foreign(o))
        else {
            return;
        };

        self.model.has_keys.retain(|(_, topic)| topic != name);
        let notes = self
            .fake
            .get("configmaps", "demo-rocketmq-topics")
            .unwrap_or_default();
        if object == notes || plural == "rocketclusters" || plural == "rockettopics" {
            self.model.keeps_topic.clear();
        }
        self.model.has_lost_record |= object == notes || plural == "rocketclusters";

        if object == notes {
            self.model.knows_tenant_user = false;
            self.model.revoked.clear();
        } else if plural == "secrets" {
            // The operator notices that a Secret is missing only when it reads the Secret again.
            let user = self.fake.get("rocketusers", "app").unwrap_or_default();
            self.model.ready_user = user["metadata"]["uid"].clone();
        } else if plural == "rocketusers" && self.model.ready_user == object["metadata"]["uid"] {
            let is_noted = notes["data"]["clusterUid"] == self.cluster()["metadata"]["uid"]
                && notes["data"]["users"] != "";
            let passwords = self.passwords_of(&object).into_iter().filter(|_| is_noted);
            self.model.revoked.extend(passwords);
        } else if plural.contains("rocket") && self.model.disposable.contains(name) {
            self.model.may_be_deleted.insert(name.to_owned());
        }
    }

    /// The passwords in the Secrets of a user.
    fn passwords_of(&self, user: &Value) -> Vec<String> {
        let state = self.fake.state();
        let owner = |secret: &Value| secret["metadata"]["ownerReferences"][0]["uid"].clone();
        state
            .all_of("secrets")
            .filter(|(_, secret)| owner(secret) == user["metadata"]["uid"])
            .filter_map(|(_, secret)| {
                contents(&serde_json::from_value(secret.clone()).unwrap()).remove(PASSWORD)
            })
            .collect()
    }

    pub(super) fn check_metadata_step(&mut self, before: &ClusterFacts) -> Checked {
        let (deleted, written) = {
            let store = &mut self.fake.state().stores.metadata;
            (
                std::mem::take(&mut store.deleted),
                std::mem::take(&mut store.written),
            )
        };

        for (kind, name) in deleted {
            if kind != MetadataResourceKind::User && !self.model.may_be_deleted.contains(&name) {
                return Data.broken(format!("the {} {name} is deleted unasked", kind.noun()));
            }
        }

        for (name, entry) in &written {
            if password(entry).is_some_and(|p| self.model.revoked.contains(p)) {
                return Security.broken("a revoked password is given to a broker");
            }
            self.check_tenant_write(name, entry)?;
        }

        let user = self.fake.get("rocketusers", "app").unwrap_or_default();
        if self.fake.get("secrets", "app-password").is_some() {
            return Security.broken("the operator makes a Secret that somebody else delivers");
        }
        let is_ready = user["status"]["conditions"][0]["status"] == "True";
        if is_ready && self.model.ready_user != user["metadata"]["uid"] {
            self.model.ready_user = user["metadata"]["uid"].clone();
            if self.passwords_of(&user).is_empty() {
                return TrueStatus.broken("a user is ready without a Secret");
            }
        }

        self.check_new_queues(before, &self.facts())
    }

    /// Checks the rules that apply when the cluster is at rest, which means that the operator has
    /// nothing left to do.
    pub(super) fn check_rest(&mut self) -> Checked {
        let spec = self.spec();
        let facts = self.facts();
        self.check_kept_queues(&facts)?;
        if let Some((pod, _)) = facts.pods.iter().find(|(_, pod)| pod.has_reason_to_restart) {
            return Convergence.broken(format!("{pod} stays as it should not be"));
        }
        let mut closed = facts
            .topics
            .keys()
            .filter(|set| !facts.writable.contains(*set));

        if let Some(set) = closed.find(|set| self.is_wanted_open(set)) {
            return Convergence.broken(format!("{set} takes no sends"));
        }
        for pod in facts.pods.keys() {
            let claim = self
                .fake
                .get("persistentvolumeclaims", &format!("data-{pod}"))
                .unwrap();
            if is_owned_by(&claim, "StatefulSet") && !is_owned_by(&claim, "RocketCluster") {
                return Data.broken(format!("the volume of {pod} would go with its StatefulSet"));
            }
            let size = |text: &Value| text.as_str().and_then(size_bytes);
            if size(&claim["status"]["capacity"]["storage"]) < size(&storage_of(&spec, pod, "size"))
            {
                return Convergence.broken(format!("the volume of {pod} stays small"));
            }
            if claim["spec"]["storageClassName"] != storage_of(&spec, pod, "storageClassName") {
                return Convergence.broken(format!("the volume of {pod} keeps its class"));
            }
        }

        self.check_hand_made_topic(&facts)?;
        self.check_tenant_at_rest(&facts)?;
        let state = self.fake.state();
        if let Some(set) = state
            .stores
            .unread
            .keys()
            .find(|set| !facts.topics.contains_key(*set))
        {
            return Data.broken(format!("no broker has the unread messages of {set}"));
        }

        for ((set, _), table) in &state.stores.metadata.tables {
            if spec["security"]["authentication"].is_object()
                && facts.topics.contains_key(set)
                && table
                    .values()
                    .filter_map(password)
                    .any(|p| self.model.revoked.contains(p))
            {
                return Security.broken(format!("{set} accepts a revoked password"));
            }
        }

        for plural in ["rockettopics", "rocketconsumergroups"] {
            for (name, object) in state.all_of(plural) {
                if object["status"]["conditions"][0]["status"] != "True"
                    && object["status"]["conditions"][1]["type"] != "Stalled"
                {
                    return Convergence.broken(format!("{name} has {}", object["status"]));
                }
                self.model.may_be_deleted.remove(name);
                self.model.disposable.remove(name);
                self.model.note_object(object);
            }
        }

        self.model.has_keys.clone_from(&self.model.keeps_topic);
        self.model
            .has_keys
            .retain(|(set, topic)| facts.route(topic).contains(set));
        self.model.has_lost_record = false;
        self.model.specs = vec![spec];
        self.model.may_remove_pods = false;
        Ok(())
    }

    /// Checks that every group has the manually created topic, no matter how the group was created.
    /// If all groups have lost the topic, a simulated administrator recreates it.
    fn check_hand_made_topic(&mut self, facts: &ClusterFacts) -> Checked {
        let (with, without): (Vec<_>, Vec<_>) = facts
            .topics
            .keys()
            .partition(|set| facts.has_queues(set, HAND_MADE_TOPIC));
        self.model.has_lost_volumes = false;
        self.model.established_groups = facts.groups().cloned().collect();
        let is_lost = std::mem::take(&mut self.model.has_lost_last_copy);

        if !with.is_empty() && !without.is_empty() && !is_lost {
            return Convergence.broken(format!("{without:?} lack a topic that {with:?} have"));
        }
        let topic = TopicSummary {
            write_queues: 4,
            ..TopicSummary::default()
        };
        let tables = &mut self.fake.state().stores.tables;

        for set in without {
            let topics = &mut tables.entry(set.clone()).or_default().topics;
            topics.insert(HAND_MADE_TOPIC.to_owned(), topic);
        }
        Ok(())
    }

    /// The Secrets that the brokers' pods refer to.
    pub(super) fn secrets_in_use(&self) -> Vec<String> {
        let pod = self
            .fake
            .get("pods", &self.brokers()[0])
            .unwrap()
            .to_string();
        let mut secrets = self.fake.names("secrets");
        secrets.retain(|name| pod.contains(&format!("\"{name}\"")));
        secrets
    }

    pub(super) fn check_secrets_outlive_volumes(&self, secrets: &[String]) -> Checked {
        let claims = self.fake.names("persistentvolumeclaims");
        let volume = claims.iter().find(|claim| claim.contains("-broker-"));
        match secrets
            .iter()
            .find(|name| self.fake.get("secrets", name).is_none())
        {
            Some(name) if volume.is_some() => {
                Convergence.broken(format!("{name} goes before the volumes"))
            }
            _ => Ok(()),
        }
    }

    /// Drains all nodes at once and checks the result. Kubernetes evicts as many brokers as the
    /// disruption budgets allow.
    pub(super) fn check_drain(&mut self, brokers: &[String]) -> Checked {
        let before = self.facts();
        let broker = self.spec()["broker"].take();
        let evicted = Vec::from_iter(brokers.iter().filter(|pod| self.fake.evict(pod)));
        self.log.push(format!("drains evict {evicted:?}"));
        let has_defaults = broker["disruptionBudget"].is_null() && broker["fenced"].is_null();
        if has_defaults && before.writable.len() > 1 && self.facts().writable.is_empty() {
            return Availability.broken("drains stop all groups");
        }
        Ok(())
    }

    /// Checks that the update policy is respected after an upgrade of the operator.
    pub(super) async fn check_update_policy(&mut self, interruption: fn(&mut Self)) -> Checked {
        let images = self.facts().images;
        self.model.restarted.clear();
        self.come_to_rest().await?;
        if self.spec()["updates"]["policy"] != "Manual" {
            return Ok(());
        }
        if !self.model.restarted.is_empty() {
            return NoSurprise.broken("an update begins against the policy");
        }
        interruption(self);
        self.come_to_rest().await?;
        if self.facts().images != images {
            return NoSurprise.broken("the cluster takes an update against the policy");
        }
        Ok(())
    }

    /// Checks that a failed change does not trigger an operator update if the update policy is
    /// `Manual`. The test makes a change that fails, upgrades the operator, and reverts the change.
    /// The rule must hold wherever the upgrade falls between the change and its revert.
    pub(super) async fn check_failed_change(&mut self) -> Checked {
        let mistakes = [
            ("image.tag", json!("bad")),
            ("image.tag", json!("crashes")),
            ("broker.config.endsTheStart", json!(true)),
        ];
        let (path, value) = self.pick(&mistakes).unwrap();
        let spec = self.spec();
        let images = self.facts().images;

        self.fake.state().max_pods = None;
        if self.dice.below(4) == 0 {
            self.change("hibernated", json!(true)).await?;
        }
        self.edit_spec(path, value);
        self.some_steps(8).await?;
        self.log.push("the operator is upgraded".to_owned());
        self.upgrade_operator();
        self.some_steps(12).await?;
        self.pick(&UPDATE_INTERRUPTIONS).unwrap()(self);
        self.some_steps(4).await?;
        self.log.push("the change is reverted".to_owned());
        self.apply_spec(spec);
        self.come_to_rest().await?;
        if self.facts().images != images {
            return NoSurprise.broken("a failed change brings an update against the policy");
        }
        Ok(())
    }

    /// Checks that one slave can be restarted while another slave is marked as ignored and has no
    /// node. The check applies only if the group can spare two slaves.
    pub(super) async fn check_ignored_pod(&mut self) -> Checked {
        const STEPS: usize = 4;
        let spec = self.spec();
        let slaves = self.slaves("demo-broker-0");
        let needed = if spec["mode"] == "dledger" { 4 } else { 3 };
        if slaves.len() < needed {
            return Ok(());
        }
        let lost = &slaves[0];
        let asked = &slaves[1];

        self.ignore_lost_pod(lost).await?;
        self.log.push(format!("{asked} is to restart"));
        annotate(&self.fake, asked, ANNOTATION_RESTART, "in-turn");
        self.model.restarted.clear();
        for _ in 0..STEPS {
            self.step(STEP_TIME).await?;
        }
        if !self.model.restarted.contains(asked) {
            return Convergence.broken(format!("{lost} is ignored, and holds {asked} back"));
        }
        self.come_to_rest().await
    }

    /// Checks that a single change to a cluster at rest does what `kubectl rocket plan` predicts.
    pub(super) async fn check_forecast(&mut self) -> Checked {
        let old = self.spec();
        let before = self.facts();
        let live = Vec::from_iter(
            self.fake
                .state()
                .all_of("statefulsets")
                .map(|(_, set)| serde_json::from_value::<StatefulSet>(set.clone()).unwrap()),
        );

        // The forecast cannot know which topics are on retained volumes, or which topics were on
        // lost volumes.
        let has_kept_volumes = self
            .fake
            .state()
            .stores
            .tables
            .keys()
            .any(|set| !before.topics.contains_key(set));

        let placement = |topic: &String| {
            let has = Vec::from_iter(
                before
                    .topics
                    .keys()
                    .map(|set| before.has_queues(set, topic)),
            );
            let groups = has.iter().filter(|has| **has).count();
            (groups > 0 && !has[..groups].contains(&false) && !has_kept_volumes)
                .then(|| (topic.clone(), i32::try_from(groups).unwrap()))
        };
        let ordered =
            BTreeMap::from_iter(before.ordered_topics().into_iter().filter_map(placement));
        let was_pending = self.condition("UpdatePending")["status"] == "True";

        self.model.restarted.clear();
        self.change_cluster();
        let asked = self.spec();
        self.come_to_rest().await?;
        let new = self.spec();
        let after = self.facts();
        if remedies::mistake(&asked).is_some() || was_pending && old["updates"] != new["updates"] {
            return Ok(());
        }
        let [old, new] = [old, new].map(|spec| validated(&spec, self.version).unwrap());
        let expected = forecast(&old, &new, &live, &ordered);
        let stays = |pod: &&String| before.pods.contains_key(*pod) && after.pods.contains_key(*pod);
        let restarted = Vec::from_iter(self.model.restarted.iter().filter(stays));
        let moved = Vec::from_iter(
            ordered
                .keys()
                .filter(|topic| before.route(topic) != after.route(topic)),
        );

        if !restarted.iter().copied().eq(expected.restarts.keys())
            || !moved.iter().copied().eq(&expected.key_moves)
        {
            return NoSurprise.broken(format!(
                "{restarted:?} restart and {moved:?} move, not {expected:?}"
            ));
        }

        Ok(())
    }

    /// Checks that this cluster equals `fresh`, a cluster that was created directly from the last
    /// spec.
    pub(super) fn check_equal(&self, fresh: &Self) -> Checked {
        let essence = |history: &Self| {
            let mut all = BTreeMap::new();
            for (name, object) in history.fake.normalized_objects() {
                let is_own = object["metadata"]["labels"][LABEL_MANAGED_BY] == MANAGED_BY;
                if is_own && !name.contains("secrets/") {
                    all.insert(
                        name,
                        json!([object["metadata"]["labels"], object["spec"], object["data"]]),
                    );
                }
            }
            for pod in history.facts().pods.into_keys() {
                let mut values = history.fake.state().values[&pod].clone();
                // Ignore `dLegerPeers`, because running members learn the current peers from their
                // leader.
                values.remove("dLegerPeers");
                all.insert(pod, json!(values));
            }
            all
        };
        let own = essence(self);
        let expected = essence(fresh);
        let mut names = own.keys().chain(expected.keys());

        match names.find(|name| own.get(*name) != expected.get(*name)) {
            Some(name) => {
                let [own, expected] = [&own, &expected].map(|all| json!(all.get(name)));
                Convergence.broken(format!("{name} is\n{own}, not\n{expected}"))
            }
            None => Ok(()),
        }
    }
}
