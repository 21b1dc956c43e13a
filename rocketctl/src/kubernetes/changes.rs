//! What a changed file would do to a running RocketCluster: which pods would restart, and what
//! changes without a restart. It compares the objects that the operator makes of both.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;
use k8s_openapi::api::apps::v1::StatefulSet;
use operator_core::build::{DYNAMIC_MARK, DesiredKubeObjects};
use operator_core::plan::desired_pods;
use serde_json::Value;

use crate::manifest::{self, ClusterManifest};

/// Prints the changes. `running` returns the RocketCluster of this name, if there is one.
pub(super) fn show(file: &Path, running: impl Fn(&str) -> Result<Option<Value>>) -> Result<()> {
    let text = manifest::read(file)?;
    // The first look only finds the name, so the rules about changes do not apply yet.
    let new = manifest::check(file, &text, None)?;
    let old = running(&new.cluster.name)?;
    let Some(old) = old else {
        let pods = desired_pods(&new.cluster).len();
        say!(
            "there is no {} yet: it would be created, with {pods} pods",
            new.cluster.name
        );
        return Ok(());
    };
    let new = manifest::check(file, &text, Some(&old))?;
    let old = manifest::check(Path::new("the running cluster"), &old.to_string(), None)?;
    let changes = compare(&old, &new);
    if changes.is_empty() {
        say!("nothing would change");
    }
    for change in changes {
        say!("{change}");
    }
    Ok(())
}

/// One line for each kind of change.
fn compare(old: &ClusterManifest, new: &ClusterManifest) -> Vec<String> {
    let pods = |manifest: &ClusterManifest| -> BTreeMap<String, String> {
        desired_pods(&manifest.cluster)
            .into_iter()
            .map(|wanted| (wanted.pod, wanted.stateful_set))
            .collect()
    };
    let (before, after) = (pods(old), pods(new));
    let only_in = |here: &BTreeMap<String, String>, there: &BTreeMap<String, String>| {
        let names: Vec<&str> = here
            .keys()
            .filter(|pod| !there.contains_key(*pod))
            .map(String::as_str)
            .collect();
        names.join(", ")
    };
    let mut lines = Vec::new();
    for (verb, names) in [
        ("create", only_in(&after, &before)),
        ("remove", only_in(&before, &after)),
    ] {
        if !names.is_empty() {
            lines.push(format!("{verb}: {names}"));
        }
    }
    // Pods with the same reasons are in one line.
    let mut restarts: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut at_once: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (pod, set) in after.iter().filter(|(pod, _)| before.contains_key(*pod)) {
        let file =
            |objects: &DesiredKubeObjects| objects.config_of(pod).unwrap_or_default().to_owned();
        let (static_keys, dynamic_keys) = changed_keys(&file(&old.objects), &file(&new.objects));
        let mut reasons: Vec<String> = static_keys.into_iter().collect();
        if template(&old.objects, set) != template(&new.objects, set) {
            reasons.push("pod settings".to_owned());
        }
        if !reasons.is_empty() {
            restarts.entry(reasons.join(", ")).or_default().push(pod);
        } else if !dynamic_keys.is_empty() {
            let keys: Vec<String> = dynamic_keys.into_iter().collect();
            at_once.entry(keys.join(", ")).or_default().push(pod);
        }
    }
    for (why, pods) in restarts {
        lines.push(format!(
            "restart one at a time, because of {why}: {}",
            pods.join(", ")
        ));
    }
    for (keys, pods) in at_once {
        lines.push(format!(
            "change {keys} without a restart: {}",
            pods.join(", ")
        ));
    }
    if lines.is_empty() && old.objects != new.objects {
        lines.push("change Services, labels or other objects, without a restart".to_owned());
    }
    lines
}

fn template<'a>(
    objects: &'a DesiredKubeObjects,
    set: &str,
) -> Option<&'a k8s_openapi::api::core::v1::PodTemplateSpec> {
    let named = |s: &&StatefulSet| s.metadata.name.as_deref() == Some(set);
    let found = objects.stateful_sets.iter().find(named)?;
    Some(&found.spec.as_ref()?.template)
}

/// The keys whose values differ: those that need a restart, and those that do not.
fn changed_keys(old: &str, new: &str) -> (BTreeSet<String>, BTreeSet<String>) {
    let parts = |file: &str| -> [BTreeSet<String>; 2] {
        let mut parts = [BTreeSet::new(), BTreeSet::new()];
        let mut part = 0;
        for line in file.lines() {
            if line == DYNAMIC_MARK {
                part = 1;
            } else {
                parts[part].insert(line.to_owned());
            }
        }
        parts
    };
    let keys = |old: &BTreeSet<String>, new: &BTreeSet<String>| {
        let lines = old.symmetric_difference(new);
        lines
            .filter_map(|line| Some(line.split_once('=')?.0.to_owned()))
            .collect()
    };
    let ([old_static, old_dynamic], [new_static, new_dynamic]) = (parts(old), parts(new));
    (
        keys(&old_static, &new_static),
        keys(&old_dynamic, &new_dynamic),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(spec: &str) -> ClusterManifest {
        let text = format!(
            "apiVersion: rocketcluster.io/v1alpha1\nkind: RocketCluster\nmetadata: {{name: demo}}\nspec: {spec}\n"
        );
        manifest::parse(&text, None).unwrap()
    }

    #[test]
    fn what_a_change_does() {
        let old = cluster("{mode: multi-master}");
        for (spec, expected) in [
            ("{mode: multi-master}", vec![]),
            (
                "{mode: multi-master, broker: {groups: 3}}",
                vec!["create: demo-broker-2-0"],
            ),
            (
                "{mode: multi-master, broker: {groups: 1}}",
                vec!["remove: demo-broker-1-0"],
            ),
            (
                "{mode: multi-master, broker: {config: {flushDiskType: SYNC_FLUSH}}}",
                vec![
                    "restart one at a time, because of flushDiskType: demo-broker-0-0, demo-broker-1-0",
                ],
            ),
            (
                "{mode: multi-master, broker: {config: {fileReservedTime: 48}}}",
                vec!["change fileReservedTime without a restart: demo-broker-0-0, demo-broker-1-0"],
            ),
            (
                "{mode: multi-master, nameServer: {pod: {nodeSelector: {disk: fast}}}}",
                vec![
                    "restart one at a time, because of pod settings: demo-namesrv-0, demo-namesrv-1",
                ],
            ),
        ] {
            assert_eq!(compare(&old, &cluster(spec)), expected, "{spec}");
        }
    }
}
