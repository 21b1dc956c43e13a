//! Merges the files passed to `up` with the last applied objects into the manifest of one local
//! cluster.
//!
//! Files that are applied together with the RocketCluster replace the files that were previously
//! applied with it. Objects that were applied separately are kept, as with `kubectl apply`; they
//! are stored after the [`ADDED`] marker.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{METADATA_KINDS, check, objects, read};
use crate::state::{LocalClusterDir, LocalClustersRootDir, running};

const ADDED: &str = "\n--- # applied without the RocketCluster\n";
const SEPARATOR: &str = "\n---\n";

/// The files passed to one `rocketctl up`.
pub(crate) struct ManifestFiles {
    /// The names of the files, for error messages.
    pub(crate) label: PathBuf,
    pub(crate) text: String,
    objects: Vec<Value>,
}

impl ManifestFiles {
    pub(crate) fn read(paths: &[PathBuf]) -> Result<Self> {
        let mut texts = Vec::new();
        let mut all_objects = Vec::new();
        for path in paths {
            let text = read(path)?;
            all_objects.extend(objects(&text).with_context(|| path.display().to_string())?);
            texts.push(text.trim_start_matches('\u{feff}').to_owned());
        }

        let names = Vec::from_iter(paths.iter().map(|path| path.display().to_string()));
        Ok(Self {
            label: names.join(", ").into(),
            text: texts.join(SEPARATOR),
            objects: all_objects,
        })
    }

    pub(crate) fn has_cluster(&self) -> bool {
        self.objects.iter().any(is_cluster)
    }

    /// Returns the complete manifest of the files' cluster: the files merged with what was applied
    /// before.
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

    /// Finds the running cluster that the objects refer to, for files that contain no
    /// RocketCluster.
    fn referenced_cluster(&self, root: &LocalClustersRootDir) -> Result<LocalClusterDir> {
        ensure!(
            self.objects.iter().any(is_applied),
            "it contains no RocketCluster, {} or Secret",
            METADATA_KINDS.join(", ")
        );

        let cluster_name = self.objects.iter().find_map(|object| {
            let reference = &object["spec"]["clusterRef"];
            let namespace = reference["namespace"]
                .as_str()
                .or(object["metadata"]["namespace"].as_str());
            let name = reference["name"].as_str()?;
            Some(namespace.map_or(name.to_owned(), |namespace| format!("{namespace}/{name}")))
        });

        match running(root, cluster_name.as_deref()) {
            Ok((directory, _)) => Ok(directory),
            Err(error) => bail!(
                "{error:#}. To start the cluster as well, add its RocketCluster file with another -f"
            ),
        }
    }

    /// Merges the files into the `stored` manifest. An object in the files replaces a stored object with
    /// the same kind, namespace and name. `namespace` is the default namespace.
    fn merge(&self, stored: &str, namespace: &str) -> Result<String> {
        let is_kept = |old: &Value| {
            let mut new_objects = self.objects.iter();
            !new_objects.any(|new| identity(new, namespace) == identity(old, namespace))
        };

        let (stored_base, stored_added) = stored.split_once(ADDED).unwrap_or((stored, ""));
        let mut added = objects(stored_added)?;
        added.retain(is_kept);

        let base = if self.has_cluster() {
            self.text.clone()
        } else {
            added.extend(self.objects.iter().filter(|o| is_applied(o)).cloned());

            // Keep the original text unless one of its objects is replaced.
            let (kept, replaced): (Vec<_>, Vec<_>) =
                objects(stored_base)?.into_iter().partition(is_kept);
            if replaced.is_empty() {
                stored_base.to_owned()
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

fn identity<'a>(object: &'a Value, default_namespace: &'a str) -> (&'a Value, &'a str, &'a Value) {
    let metadata = &object["metadata"];
    let namespace = metadata["namespace"].as_str().unwrap_or(default_namespace);
    (&object["kind"], namespace, &metadata["name"])
}

/// Writes the objects as YAML documents in JSON syntax, which every YAML version reads the same
/// way.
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
    fn separately_applied_objects_are_kept_until_applied_with_the_cluster() {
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
