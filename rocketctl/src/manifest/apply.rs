//! Joins the files of `up` and the last applied objects into the manifest of one local cluster.
//!
//! The files that come with the RocketCluster replace those that came with it before. Objects that
//! were applied without it stay, as with `kubectl apply`, and are kept behind [`ADDED`].

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{METADATA_KINDS, check, objects, read};
use crate::state::{LocalClusterDir, LocalClustersRootDir, running};

const ADDED: &str = "\n--- # applied without the RocketCluster\n";
const SEPARATOR: &str = "\n---\n";

/// The files of one call.
pub(crate) struct ManifestFiles {
    /// Their names, for messages.
    pub(crate) label: PathBuf,
    pub(crate) text: String,
    objects: Vec<Value>,
}

impl ManifestFiles {
    pub(crate) fn read(paths: &[PathBuf]) -> Result<Self> {
        let mut texts = Vec::new();
        let mut all = Vec::new();
        for path in paths {
            let text = read(path)?;
            all.extend(objects(&text).with_context(|| path.display().to_string())?);
            texts.push(text.trim_start_matches('\u{feff}').to_owned());
        }
        let names = Vec::from_iter(paths.iter().map(|path| path.display().to_string()));
        Ok(Self {
            label: names.join(", ").into(),
            text: texts.join(SEPARATOR),
            objects: all,
        })
    }

    pub(crate) fn has_cluster(&self) -> bool {
        self.objects.iter().any(is_cluster)
    }

    /// The whole manifest of the cluster to which the files belong.
    pub(crate) fn complete(&self, root: &LocalClustersRootDir) -> Result<String> {
        let has_cluster = self.has_cluster();
        let directory = if has_cluster {
            let cluster = check(&self.label, &self.text, None)?.cluster;
            root.cluster(&cluster.namespace, &cluster.name)
        } else {
            self.referenced_cluster(root)
                .with_context(|| self.label.display().to_string())?
        };
        let path = directory.manifest();
        if has_cluster && !path.exists() {
            return Ok(self.text.clone());
        }
        self.merge(&read(&path)?, &directory.namespace)
            .with_context(|| path.display().to_string())
    }

    /// The running cluster of objects that come without their RocketCluster.
    fn referenced_cluster(&self, root: &LocalClustersRootDir) -> Result<LocalClusterDir> {
        ensure!(
            self.objects.iter().any(is_applied),
            "it contains no RocketCluster, {} or Secret",
            METADATA_KINDS.join(", ")
        );
        let wanted = self.objects.iter().find_map(|object| {
            let reference = &object["spec"]["clusterRef"];
            let namespace = reference["namespace"]
                .as_str()
                .or(object["metadata"]["namespace"].as_str());
            let name = reference["name"].as_str()?;
            Some(namespace.map_or(name.to_owned(), |namespace| format!("{namespace}/{name}")))
        });
        match running(root, wanted.as_deref()) {
            Ok((directory, _)) => Ok(directory),
            Err(error) => bail!("{error:#}. A second -f with the RocketCluster starts it too"),
        }
    }

    fn merge(&self, stored: &str, namespace: &str) -> Result<String> {
        let is_kept = |old: &Value| {
            let mut given = self.objects.iter();
            !given.any(|new| identity(new, namespace) == identity(old, namespace))
        };
        let (base, added) = stored.split_once(ADDED).unwrap_or((stored, ""));
        let mut added = objects(added)?;
        added.retain(is_kept);
        let base = if self.has_cluster() {
            self.text.clone()
        } else {
            added.extend(self.objects.iter().filter(|o| is_applied(o)).cloned());
            let (kept, replaced): (Vec<_>, Vec<_>) = objects(base)?.into_iter().partition(is_kept);
            if replaced.is_empty() {
                base.to_owned()
            } else {
                documents(&kept)
            }
        };
        Ok(if added.is_empty() {
            base
        } else {
            base + ADDED + &documents(&added)
        })
    }
}

fn is_cluster(object: &Value) -> bool {
    object["kind"] == "RocketCluster"
}

/// Whether a local cluster uses objects of this kind.
fn is_applied(object: &Value) -> bool {
    let kind = object["kind"].as_str().unwrap_or_default();
    kind == "Secret" || METADATA_KINDS.contains(&kind)
}

fn identity<'a>(object: &'a Value, home: &'a str) -> (&'a Value, &'a str, &'a Value) {
    let metadata = &object["metadata"];
    let namespace = metadata["namespace"].as_str().unwrap_or(home);
    (&object["kind"], namespace, &metadata["name"])
}

/// As JSON, which means the same in every version of YAML.
fn documents(objects: &[Value]) -> String {
    Vec::from_iter(objects.iter().map(|object| format!("{object:#}"))).join(SEPARATOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies objects, written as `kind:name:version`, and returns the new manifest.
    fn apply(stored: &str, given: &str) -> String {
        let documents = given.split(' ').map(|object| {
            let [kind, name, v] = object.split(':').collect::<Vec<_>>()[..] else {
                panic!("{object}")
            };
            format!("kind: Rocket{kind}\nmetadata: {{name: {name}}}\nv: {v}")
        });
        let text = Vec::from_iter(documents).join(SEPARATOR);
        let files = ManifestFiles {
            label: PathBuf::new(),
            objects: objects(&text).unwrap(),
            text,
        };
        files.merge(stored, "default").unwrap()
    }

    #[test]
    fn objects_that_came_alone_stay_until_they_come_with_the_cluster() {
        let mut stored = String::new();
        for (given, expected) in [
            ("Cluster:c:1 User:a:1 User:b:1", "c1 a1 b1"),
            ("Topic:t:1", "c1 a1 b1 t1"),
            ("Topic:t:2 User:a:2", "c1 b1 t2 a2"),
            ("Cluster:c:2", "c2 t2 a2"),
            ("Cluster:c:2 User:a:3", "c2 a3 t2"),
            ("Cluster:c:2", "c2 t2"),
        ] {
            stored = apply(&stored, given);
            let show = |o: Value| format!("{}{}", o["metadata"]["name"].as_str().unwrap(), o["v"]);
            let found = Vec::from_iter(objects(&stored).unwrap().into_iter().map(show));
            assert_eq!(found.join(" "), expected, "{given}");
        }
    }
}
