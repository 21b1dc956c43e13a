//! Finds the limits of the broker and the name server in their source code, and checks that
//! `limits.txt` says for each of them how users share it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use memory::MemoryBudget;

const TABLE: &str = include_str!("limits.txt");
/// The code of the servers, apart from the libraries in `crates`. All paths are relative to the
/// root of the repository.
const SERVER_DIRECTORIES: [&str; 5] = [
    "broker/src",
    "broker/core/src",
    "broker/grpc/src",
    "broker/store/src",
    "namesrv/src",
];
/// The libraries in `crates` that serve no clients. All others are scanned.
const CLIENT_AND_BUILD_CRATES: [&str; 2] = ["admin", "protobuf-build"];
/// The names of the modules and directories that contain only test code.
const TEST_MODULES: [&str; 4] = ["tests", "fuzz", "simulation", "request_costs"];
/// Each configuration file, and the source file that defines its keys.
const CONFIG_FILES: [(&str, &str); 2] = [
    ("broker.conf", "crates/config/src/broker.rs"),
    ("namesrv.conf", "crates/config/src/namesrv.rs"),
];
/// The calls that create a bounded resource. A constant that is passed to one of them is a limit,
/// whatever its name.
const CONSTRUCTORS: [&str; 4] = [
    "SharedLimit::new(",
    "MemoryPool::new(",
    "BlockingPool::new(",
    "Semaphore::new(",
];

/// A limit, as the place that defines it and its name.
type Limit = (String, String);

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(Path::new("..").join(path)).unwrap()
}

/// Returns the Rust files below `directory`. All paths are relative to the root of the repository.
fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(Path::new("..").join(directory)).unwrap() {
        let entry = entry.unwrap();
        let path = directory.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

fn source_files() -> impl Iterator<Item = PathBuf> {
    let mut directories = Vec::from(SERVER_DIRECTORIES.map(PathBuf::from));
    for entry in fs::read_dir("../crates").unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() && !CLIENT_AND_BUILD_CRATES.contains(&name.as_str()) {
            directories.push(Path::new("crates").join(name).join("src"));
        }
    }

    directories
        .into_iter()
        .flat_map(|directory| rust_files(&directory))
}

/// Returns the name of the constant with which `text` begins, if any.
fn leading_constant(text: &str) -> Option<&str> {
    let name = text
        .split(|c: char| !c.is_alphanumeric() && c != '_')
        .next()?;
    let is_constant = name.starts_with(char::is_uppercase) && !name.contains(char::is_lowercase);
    is_constant.then_some(name)
}

/// Returns the names of the limits in the text of one source file.
fn limits_in(source: &str) -> BTreeSet<&str> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut names = BTreeSet::new();

    for declaration in code.split("const ").skip(1) {
        if let Some(name) = leading_constant(declaration)
            && name.starts_with("MAX_")
            && !declaration[name.len()..].starts_with(": Duration")
            && !declaration[name.len()..].starts_with(": &str")
        {
            names.insert(name);
        }
    }
    for constructor in CONSTRUCTORS {
        let arguments = code.split(constructor).skip(1);
        names.extend(arguments.filter_map(|argument| leading_constant(argument.trim_start())));
    }
    names
}

fn limits_of_the_servers() -> BTreeSet<Limit> {
    let mut limits = BTreeSet::new();

    let is_test_code = |part: &str| TEST_MODULES.contains(&part);
    for file in source_files() {
        let path = file.to_str().unwrap();
        if !path.split(['/', '.']).any(is_test_code) {
            let source = read(path);
            let names = limits_in(&source).into_iter();
            limits.extend(names.map(|name| (path.to_owned(), name.to_owned())));
        }
    }

    for (config_file, definitions) in CONFIG_FILES {
        for line in read(definitions).lines() {
            if let Some(key) = line.split('"').nth(1)
                && line.contains(&format!("\"{key}\" max_"))
            {
                limits.insert((config_file.to_owned(), key.to_owned()));
            }
        }
    }

    for (pool, _) in MemoryBudget::unlimited().pools() {
        limits.insert(("MemoryBudget".to_owned(), pool.to_owned()));
    }
    limits
}

/// A line of `limits.txt`.
struct Row {
    section: &'static str,
    place: &'static str,
    names: &'static str,
    evidence: &'static str,
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    let mut section = "";
    for line in TABLE
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if line.starts_with('[') {
            section = line;
            continue;
        }
        let (limits, evidence) = line.split_once(" -> ").unwrap_or((line, ""));
        let (place, names) = limits.split_once(": ").unwrap();
        rows.push(Row {
            section,
            place,
            names,
            evidence,
        });
    }
    rows
}

#[test]
fn every_limit_says_how_users_share_it() {
    let mut listed_limits = BTreeSet::new();
    for row in rows() {
        for name in row.names.split(' ') {
            let is_new = listed_limits.insert((row.place.to_owned(), name.to_owned()));
            assert!(is_new, "{}: {name} is listed twice", row.place);
        }
    }

    let limits = limits_of_the_servers();
    let missing = Vec::from_iter(limits.difference(&listed_limits));
    let obsolete = Vec::from_iter(listed_limits.difference(&limits));
    assert!(
        missing.is_empty() && obsolete.is_empty(),
        "update broker/tests/it/shares/limits.txt\nadd: {missing:#?}\nremove: {obsolete:#?}"
    );
}

#[test]
fn every_shared_limit_has_a_test_or_is_a_documented_limitation() {
    let test_files = source_files().chain(rust_files(Path::new("broker/tests")));
    let code: String = test_files.map(read).collect();
    let memory_page = read("docs/memory.md");
    let (_, limitations) = memory_page.split_once("## Limitations").unwrap();
    let limitations = Vec::from_iter(limitations.split_whitespace()).join(" ");

    for row in rows() {
        let has_evidence = match row.section {
            "[share per user]" => {
                let mut tests = row.evidence.split(' ');
                tests.all(|test| code.contains(&format!("fn {test}()")))
            }
            "[no share]" => !row.evidence.is_empty() && limitations.contains(row.evidence),
            "[one owner]" | "[refuses nobody]" | "[not for users]" => true,
            section => panic!("unknown section {section}"),
        };
        assert!(
            has_evidence,
            "{}: {} -> {}",
            row.place, row.names, row.evidence
        );
    }
}

#[test]
fn limits_are_recognized_by_their_name_or_their_use() {
    let source = "pub const MAX_ROWS: usize = 1;\nconst MAX_WAIT: Duration = ZERO;\n\
        const MAX_OFFSET: &str = NAME;\n\
        const PAUSE_MS: u64 = 1;\nlet pool = MemoryPool::new(\n    POOL_BYTES,\n);\n\
        #[cfg(test)]\nmod tests {\nconst MAX_STEPS: usize = 1;\n}";
    assert_eq!(
        limits_in(source),
        BTreeSet::from(["MAX_ROWS", "POOL_BYTES"])
    );
}
