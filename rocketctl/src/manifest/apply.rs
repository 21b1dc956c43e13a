//! Builds the manifest of one local cluster, by merging the files passed to `up` with the objects
//! that were applied before.
//!
//! The stored manifest is one YAML stream with two sections:
//!
//! 1. The *base* section holds the files that were applied together with the RocketCluster. This
//!    section is replaced entirely the next time that the applied files contain the RocketCluster.
//! 2. The *added* section holds the objects that were applied separately. These objects are kept,
//!    as with `kubectl apply`. The section follows [`ADDED_MARKER`]. If there are no such objects,
//!    both the marker and the section are omitted.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{METADATA_KINDS, check, parse_objects, read};
use crate::state::{LocalClusterDir, LocalClustersRootDir, running};

/// Separates the base section of a stored manifest from its added section. To a YAML parser, it is
/// an ordinary document separator with a comment.
const ADDED_MARKER: &str = "\n--- # applied without the RocketCluster\n";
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
            all_objects.extend(parse_objects(&text).with_context(|| path.display().to_string())?);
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

    /// Merges these files with what was applied before, and returns the complete manifest of their
    /// cluster.
    pub(crate) fn merged_manifest(&self, root: &LocalClustersRootDir) -> Result<String> {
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

    /// Finds the running cluster that the objects in these files refer to. This is needed if the
    /// files contain no RocketCluster.
    fn referenced_cluster(&self, root: &LocalClustersRootDir) -> Result<LocalClusterDir> {
        ensure!(
            self.objects.iter().any(can_be_added),
            "it contains no RocketCluster, {} or Secret",
            METADATA_KINDS.join(", ")
        );

        // Use the first `clusterRef`. There may be none, for example if the files contain only
        // Secrets. In that case, use the only running cluster.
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

    /// Merges the files that the user applies (`self`) into the `stored` manifest, and returns the
    /// new manifest to store.
    ///
    /// A stored manifest has two sections, separated by [`ADDED_MARKER`]. The base section has the
    /// RocketCluster and the objects that were applied with it. The added section has the objects
    /// that were applied separately. Files with a RocketCluster replace the base section, whereas
    /// other files extend the added section.
    ///
    /// In both cases, an object in the files replaces a stored object with the same kind, namespace
    /// and name, in either section. Objects without a namespace are in `default_namespace`.
    fn merge(&self, stored: &str, default_namespace: &str) -> Result<String> {
        let is_replaced = |stored_object: &Value| {
            let stored_identity = identity(stored_object, default_namespace);
            self.objects
                .iter()
                .any(|object| identity(object, default_namespace) == stored_identity)
        };

        let (stored_base, stored_added) = stored.split_once(ADDED_MARKER).unwrap_or((stored, ""));
        let mut added_objects = parse_objects(stored_added)?;
        added_objects.retain(|object| !is_replaced(object));

        let base_text = if self.has_cluster() {
            self.text.clone()
        } else {
            let new_objects = self.objects.iter().filter(|object| can_be_added(object));
            added_objects.extend(new_objects.cloned());

            // Remove the replaced objects from the base section. If no object is replaced, keep the
            // section's text as it is, so that the user's comments and formatting survive.
            let (replaced, kept): (Vec<_>, Vec<_>) = parse_objects(stored_base)?
                .into_iter()
                .partition(is_replaced);
            if replaced.is_empty() {
                stored_base.to_owned()
            } else {
                to_yaml_stream(&kept)
            }
        };

        if added_objects.is_empty() {
            return Ok(base_text);
        }
        Ok(base_text + ADDED_MARKER + &to_yaml_stream(&added_objects))
    }
}

fn is_cluster(object: &Value) -> bool {
    object["kind"] == "RocketCluster"
}

/// Whether `object` can be applied without its RocketCluster. That is the case for a Secret, a
/// topic, a consumer group and a user. A local cluster ignores all other kinds.
fn can_be_added(object: &Value) -> bool {
    let kind = object["kind"].as_str().unwrap_or_default();
    kind == "Secret" || METADATA_KINDS.contains(&kind)
}

/// The kind, namespace and name that identify an object.
fn identity<'a>(object: &'a Value, default_namespace: &'a str) -> (&'a Value, &'a str, &'a Value) {
    let metadata = &object["metadata"];
    let namespace = metadata["namespace"].as_str().unwrap_or(default_namespace);
    (&object["kind"], namespace, &metadata["name"])
}

/// Serializes each object as a YAML document, and joins the documents with `---`. The documents use
/// JSON syntax, which every YAML version reads the same way.
fn to_yaml_stream(objects: &[Value]) -> String {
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
            objects: parse_objects(&text).unwrap(),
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
            let found = Vec::from_iter(parse_objects(&stored).unwrap().into_iter().map(show));
            assert_eq!(found.join(" "), expected, "{given}");
        }
    }
}
