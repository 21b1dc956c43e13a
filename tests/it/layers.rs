//! Checks the structure of the code: which crates may depend on which others, that modules and
//! files have no import cycles, that errors are not plain strings, and that the broker's file
//! operations go through its `Disk`.

mod file_access;
mod imports;
pub(crate) mod source;
mod string_errors;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use serde::Deserialize;

use self::imports::{IgnoredUses, ImportGraph};
use self::source::{Module, read_crate};
use self::string_errors::string_errors;

/// Lists every crate outside `tests/`, each with the workspace crates that it may depend on.
const ALLOWED: &[(&str, &str)] = &[
    ("protobuf-build", ""),
    ("protocol", ""),
    ("config", ""),
    ("container", ""),
    ("logging", ""),
    ("runtime", ""),
    ("memory", "runtime"),
    ("controller", "protocol"),
    ("remoting", "config memory protocol runtime"),
    ("admin", "config protocol remoting"),
    (
        "namesrv",
        "broker-raft config container controller logging memory protocol remoting runtime",
    ),
    ("grpc", "memory runtime"),
    ("store", "runtime"),
    ("broker-raft", ""),
    (
        "broker-core",
        "admin broker-raft config controller memory protocol remoting runtime store",
    ),
    (
        "broker",
        "admin broker-core broker-raft config container controller grpc logging memory protocol remoting runtime store",
    ),
    ("operator-core", "config protocol"),
    (
        "operator-executor",
        "admin config operator-core protocol remoting",
    ),
    (
        "operator",
        "admin config operator-core operator-executor protocol remoting",
    ),
    ("operator-bin", "operator operator-core"),
    ("backup", "protocol store"),
    ("bench", "grpc protocol remoting"),
    ("health", "protocol"),
    (
        "console",
        "admin config health operator-executor protocol remoting",
    ),
    (
        "rocketctl",
        "admin backup bench broker config console container health logging namesrv operator-core operator-executor protocol remoting store",
    ),
];

/// Forbidden dependencies, as (external crates, workspace crates that must not use them, reason).
const FORBIDDEN: &[(&str, &str, &str)] = &[
    (
        "tokio hyper",
        "protocol config controller store broker-raft operator-core health",
        "it opens no socket and runs no task",
    ),
    (
        "kube",
        "remoting admin namesrv broker-core broker operator-executor rocketctl",
        "it works without Kubernetes",
    ),
];

/// The crates that are exempt from two rules: they may have import cycles of more than two files,
/// and they may use strings as errors.
const EXEMPT: &[&str] = &["operator", "operator-core", "operator-executor"];

const MAX_FILES_IN_CYCLE: usize = 2;

/// The part of `cargo metadata` that is needed here.
#[derive(Deserialize)]
struct Workspace {
    workspace_root: PathBuf,
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    kind: Vec<String>,
    src_path: PathBuf,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev`, `build`, or none for an ordinary dependency.
    kind: Option<String>,
    path: Option<PathBuf>,
    features: Vec<String>,
    uses_default_features: bool,
}

fn product_packages() -> Vec<Package> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut workspace: Workspace = serde_json::from_slice(&output.stdout).unwrap();
    let tests = workspace.workspace_root.join("tests");
    workspace
        .packages
        .retain(|package| !package.manifest_path.starts_with(&tests));
    assert_eq!(
        BTreeSet::from_iter(workspace.packages.iter().map(|package| &*package.name)),
        BTreeSet::from_iter(ALLOWED.iter().map(|(name, _)| *name)),
        "every crate has its line in ALLOWED"
    );
    workspace.packages
}

#[test]
fn crates_have_only_allowed_dependencies() {
    let lists = |words: &str, name: &str| words.split(' ').any(|word| word == name);
    for Package {
        name, dependencies, ..
    } in product_packages()
    {
        let (_, allowed) = ALLOWED.iter().find(|row| row.0 == name).unwrap();
        for used in dependencies
            .iter()
            .filter(|used| used.kind.as_deref() != Some("dev"))
        {
            let rule = format!("{name} must not use {}", used.name);
            assert!(used.path.is_none() || lists(allowed, &used.name), "{rule}");
            for (what, who, why) in FORBIDDEN {
                assert!(
                    !(lists(what, &used.name) && lists(who, &name)),
                    "{rule}: {why}"
                );
            }
            if name == "operator-core" && used.name == "kube" {
                assert!(!used.uses_default_features, "{rule}'s client");
                assert_eq!(used.features, ["derive", "cel"], "{rule}'s client");
            }
        }
    }
}

/// The modules of each library and binary of the product, except those of the `exempt` packages.
fn product_crates(exempt: &[&str]) -> Vec<Vec<Module>> {
    product_packages()
        .iter()
        .filter(|package| !exempt.contains(&&*package.name))
        .flat_map(|package| &package.targets)
        .filter(|target| target.kind == ["lib"] || target.kind == ["bin"])
        .map(|target| read_crate(&target.src_path))
        .collect()
}

#[test]
fn no_crate_has_a_module_cycle() {
    let mut cycles = Vec::new();
    for modules in product_crates(&[]) {
        let root = modules
            .iter()
            .find(|module| module.path.is_empty())
            .unwrap();
        for cycle in ImportGraph::of_top_level_modules(&modules).cycles() {
            cycles.push(format!("{}:\n{cycle}", root.file.display()));
        }
    }
    assert!(cycles.is_empty(), "{}", cycles.join("\n"));
}

/// A module and its descendants may import each other. For example, `store.rs` defines a struct,
/// while `store/*.rs` hold the struct's field types and `impl` blocks. So the test searches for
/// cycles twice. One search ignores imports from ancestors, and the other ignores imports from
/// descendants. A cycle that needs both kinds of import is therefore allowed.
///
/// Every other cycle is checked. That includes a cycle between siblings that import each other's
/// items through their parent.
#[test]
fn no_import_cycle_has_more_than_two_files() {
    let mut cycles = BTreeSet::new();
    for modules in product_crates(EXEMPT) {
        for ignored in IgnoredUses::ALL {
            for cycle in ImportGraph::of_files(&modules, ignored).cycles() {
                if cycle.nodes().len() > MAX_FILES_IN_CYCLE {
                    cycles.insert(cycle.to_string());
                }
            }
        }
    }
    assert!(cycles.is_empty(), "{}", Vec::from_iter(cycles).join("\n"));
}

#[test]
fn no_error_is_a_string() {
    let mut found = Vec::new();
    for module in product_crates(EXEMPT).iter().flatten() {
        for item in string_errors(module) {
            found.push(format!("{}: {item}", module.file.display()));
        }
    }
    assert!(
        found.is_empty(),
        "{} errors need a type:\n{}",
        found.len(),
        found.join("\n")
    );
}
