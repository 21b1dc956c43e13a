//! What a change of the spec will do to a cluster that runs as its old spec says: which pods come,
//! go and restart, and whose keys move. `kubectl rocket plan` prints it.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;

use super::gate::may_take_messages;
use super::{desired_pods, pools, update};
use crate::build::{DYNAMIC_MARK, build};
use crate::names;
use crate::record::StatefulSetRecord;
use crate::validate::ValidatedClusterSpec;

/// The effects of a change, apart from those on objects that restart nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpecChangeForecast {
    pub created: Vec<String>,
    pub removed: Vec<String>,
    /// The pods that restart at least once, with the reasons.
    pub restarts: BTreeMap<String, Vec<String>>,
    /// The other pods that get new values, with the keys.
    pub reconfigured: BTreeMap<String, Vec<String>>,
    /// The groups that keep their pool, because the mode does not let them replace their volumes.
    pub refused_groups: Vec<String>,
    /// Ordered and compacted topics whose keys go to other queues.
    pub key_moves: Vec<String>,
    /// Those that keep groups from being removed, until `rebalanceTopics` names them.
    pub blocking_topics: Vec<String>,
}

/// Compares two specs that were validated with the same defaults. `live` are the cluster's
/// StatefulSets, and `ordered_topics` has the number of broker groups of each ordered or compacted
/// topic; they are taken to be the lowest.
pub fn forecast(
    old: &ValidatedClusterSpec,
    new: &ValidatedClusterSpec,
    live: &[StatefulSet],
    ordered_topics: &BTreeMap<String, i32>,
) -> SpecChangeForecast {
    let mut forecast = SpecChangeForecast::default();
    if new.paused {
        return forecast;
    }
    let pods = |cluster| -> BTreeMap<String, String> {
        let pods = desired_pods(cluster).into_iter();
        pods.map(|wanted| (wanted.pod, wanted.stateful_set))
            .collect()
    };
    let mut before = pods(old);
    let after = pods(new);
    let mut new = new.clone();
    let mut moving = BTreeSet::new();
    for (group, pool) in &old.broker.groups {
        let next = new.broker.groups.get(group);
        if next.is_none_or(|next| next.storage_class_name == pool.storage_class_name) {
            continue;
        }
        if pools::obstacle(&new).is_some() {
            forecast.refused_groups.push(old.broker.name(*group));
            new.broker.groups.insert(*group, pool.clone());
        } else {
            moving.insert(names::broker_group(&new.name, *group));
        }
    }
    let new = &new;
    let old_objects = build(old);
    let new_objects = build(new);
    let live = StatefulSetRecord::read_all(live.iter().map(|set| &set.metadata));
    for (pod, set) in after {
        if before.remove(&pod).is_none() {
            forecast.created.push(pod);
            continue;
        }
        let [old_file, new_file] =
            [&old_objects, &new_objects].map(|objects| objects.config_of(&pod).unwrap_or_default());
        let [mut reasons, dynamic_keys] = changed_keys(old_file, new_file);
        let [from, to] = [&old_objects, &new_objects]
            .map(|objects| objects.records.get(&set).map(|record| &record.applied));
        if from.map(|from| &from.template) != to.map(|to| &to.template) {
            reasons.push("pod settings".to_owned());
        }
        if moving.contains(&set) {
            reasons.push("another storage class".to_owned());
        }
        if let (Some(live), Some(to)) = (live.get(&set), to)
            && live.pending_update.is_some()
            && live.applied.spec_hash != to.spec_hash
            && from.map(|from| update::fingerprint(old, from)) != Some(update::fingerprint(new, to))
        {
            reasons.push("the pending update of the operator".to_owned());
        }
        if !reasons.is_empty() {
            forecast.restarts.insert(pod, reasons);
        } else if !dynamic_keys.is_empty() {
            forecast.reconfigured.insert(pod, dynamic_keys);
        }
    }
    forecast.removed = before.into_keys().collect();
    for (topic, &groups) in ordered_topics.iter().filter(|_| !new.hibernated) {
        let writable = |cluster, groups: &BTreeSet<i32>| {
            Vec::from_iter(
                groups
                    .iter()
                    .copied()
                    .filter(|group| may_take_messages(cluster, *group)),
            )
        };
        let lowest = old
            .broker
            .groups
            .keys()
            .take(usize::try_from(groups).unwrap_or(0));
        let now = BTreeSet::from_iter(lowest.copied());
        let desired = &new.broker.desired_groups;
        let is_named = new.broker.rebalance_topics.contains(topic);
        let later = if is_named { desired } else { &now };
        if !later.is_subset(desired) {
            forecast.blocking_topics.push(topic.clone());
        } else if writable(old, &now) != writable(new, later) {
            forecast.key_moves.push(topic.clone());
        }
    }
    forecast
}

/// The keys whose values differ: those that need a restart, and those that do not.
fn changed_keys(old: &str, new: &str) -> [Vec<String>; 2] {
    fn parts(file: &str) -> [BTreeSet<&str>; 2] {
        let mut lines = file.lines();
        let fixed = lines.by_ref().take_while(|line| *line != DYNAMIC_MARK);
        [fixed.collect(), lines.collect()]
    }
    let old = parts(old);
    let new = parts(new);
    [0, 1].map(|part| {
        let lines = old[part].symmetric_difference(&new[part]);
        let keys = lines.filter_map(|line| Some(line.split_once('=')?.0.to_owned()));
        BTreeSet::from_iter(keys).into_iter().collect()
    })
}
