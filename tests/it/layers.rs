//! Checks which crates of the workspace may use which others. Cargo itself refuses only cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Every crate, and the crates that it may use. `store`, `broker-raft` and `operator-core` use no
/// other one, so that the first two stay without sockets, and the last without a Kubernetes client.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("remoting", &[]),
    ("grpc", &[]),
    ("protobuf-build", &[]),
    ("store", &[]),
    ("operator-core", &[]),
    ("fault-proxy", &[]),
    ("namesrv", &["remoting"]),
    ("broker-raft", &[]),
    ("broker-core", &["broker-raft", "remoting", "store"]),
    (
        "broker",
        &["broker-core", "broker-raft", "grpc", "remoting", "store"],
    ),
    ("backup", &["store"]),
    ("operator", &["operator-core", "remoting"]),
    ("bench", &["grpc", "remoting"]),
    ("console", &["remoting"]),
    ("fleet", &["bench", "operator-core", "remoting"]),
    (
        "rocketctl",
        &[
            "operator-core",
            "remoting",
            "backup",
            "broker",
            "namesrv",
            "bench",
            "console",
        ],
    ),
    (
        "tests",
        &[
            "remoting",
            "store",
            "backup",
            "operator-core",
            "namesrv",
            "broker-core",
            "broker",
            "operator",
            "console",
            "rocketctl",
        ],
    ),
];

/// External crates that a crate must not use, with the reason.
const FORBIDDEN_DEPENDENCIES: &[(&str, &str, &str)] = &[
    (
        "store",
        "tokio",
        "the store opens no socket and runs no task",
    ),
    ("store", "hyper", "the store opens no socket"),
    (
        "broker-raft",
        "tokio",
        "a member decides, and others send, wait and write for it",
    ),
    (
        "operator-core",
        "tokio",
        "building objects needs no runtime",
    ),
    (
        "broker",
        "kube",
        "the data plane does not pay for Kubernetes",
    ),
    (
        "namesrv",
        "kube",
        "the data plane does not pay for Kubernetes",
    ),
    (
        "broker",
        "backup",
        "a broker does not pay for the client of an object store",
    ),
    (
        "remoting",
        "kube",
        "the data plane does not pay for Kubernetes",
    ),
];

/// Name and dependencies of a manifest, without dependencies for tests.
fn manifest(path: &Path) -> (String, BTreeSet<String>) {
    let text =
        std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let (mut name, mut uses, mut section) = (String::new(), BTreeSet::new(), String::new());
    for line in text
        .lines()
        .map(|line| line.split('#').next().unwrap().trim())
    {
        if let Some(header) = line.strip_prefix('[') {
            section = header.trim_matches(['[', ']']).to_owned();
            // `[dependencies.name]` is a dependency, too.
            if let Some((kind, dependency)) = section.rsplit_once('.')
                && kind.ends_with("dependencies")
                && kind != "dev-dependencies"
            {
                uses.insert(dependency.to_owned());
            }
        } else if let Some((key, value)) = line.split_once('=') {
            let key = key.trim().split('.').next().unwrap();
            if section == "package" && key == "name" {
                name = value.trim().trim_matches('"').to_owned();
            } else if section.ends_with("dependencies") && section != "dev-dependencies" {
                uses.insert(key.to_owned());
            }
        }
    }
    (name, uses)
}

/// The derive macro for custom resources is in the `kube` crate. Its client must not be enabled.
#[test]
fn building_objects_needs_no_client() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let text = std::fs::read_to_string(root.join("operator/core/Cargo.toml")).unwrap();
    let kube = text.lines().find(|line| line.starts_with("kube ")).unwrap();
    assert!(kube.contains("default-features = false"), "{kube}");
    for feature in ["client", "runtime", "workspace"] {
        assert!(!kube.contains(feature), "{kube}");
    }
}

#[test]
fn members_use_only_what_they_may() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let workspace = std::fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let members = workspace
        .lines()
        .find_map(|line| line.strip_prefix("members = ["))
        .unwrap();
    let members: BTreeMap<String, BTreeSet<String>> = members
        .trim_end_matches(']')
        .split(',')
        .map(|member| {
            manifest(
                &root
                    .join(member.trim().trim_matches('"'))
                    .join("Cargo.toml"),
            )
        })
        .collect();
    let known: BTreeMap<&str, &[&str]> = ALLOWED_DEPENDENCIES.iter().copied().collect();
    assert_eq!(
        members.keys().map(String::as_str).collect::<BTreeSet<_>>(),
        known.keys().copied().collect(),
        "every member has its line in ARROWS"
    );
    for (member, uses) in &members {
        for used in uses.iter().filter(|used| known.contains_key(used.as_str())) {
            assert!(
                known[member.as_str()].contains(&used.as_str()),
                "{member} must not use {used}"
            );
        }
        for (who, what, why) in FORBIDDEN_DEPENDENCIES {
            assert!(
                member != who || !uses.contains(*what),
                "{who} must not use {what}: {why}"
            );
        }
    }
}
