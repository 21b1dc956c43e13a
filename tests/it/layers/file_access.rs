//! Finds file operations of the broker that bypass `store::Disk`. The simulations cannot make such
//! an operation slow, hang or fail.

use std::collections::BTreeSet;
use std::path::Path;

use proc_macro2::TokenTree;

use super::source::{Module, example_crate, is_punct, is_word, read_crate, strip_path_separator};

/// The files below `broker/` that may bypass the `Disk`. Each is listed with the functions that do
/// so, or with `*` for all its functions.
const EXCEPTIONS: &[(&str, &str)] = &[
    // The real disk, and the fuzz targets.
    ("src/broker.rs", "start_with_clock"),
    ("store/src/fs/disk.rs", "*"),
    ("store/src/fuzz.rs", "*"),
    ("store/src/fuzz/light_queues.rs", "*"),
    ("store/src/fuzz/raft_logs.rs", "*"),
    ("store/src/fuzz/timers.rs", "*"),
    // Optional operations, whose failure the broker ignores or only logs.
    (
        "store/src/fs/platform.rs",
        "drop_page_cache fallocate has_data_from set_read_ahead sync_file_system",
    ),
    ("store/src/store/retention.rs", "move_file_times"),
    // Files outside the store.
    (
        "core/src/access/plain.rs",
        "collect_yaml_files edit read_file",
    ),
    ("core/src/node/mod.rs", "write_config"),
    ("src/cli.rs", "key_source load"),
    ("src/http/metrics.rs", "optional_row"),
    ("src/proxy_config.rs", "load read_keys"),
    // Tools that work on the store of a stopped broker, or in another process.
    ("store/src/commit_log/frame.rs", "write_compacted_mark"),
    ("store/src/java_dledger.rs", "*"),
    ("store/src/log_files.rs", "*"),
    // The import of Apache's timer wheel at startup, and its export at shutdown.
    ("store/src/timer/upstream.rs", "*"),
    // Other code that runs at startup.
    ("core/src/config_file.rs", "modified_at read_bytes"),
    ("src/replication/dledger/service.rs", "prepare"),
    (
        "src/replication/ha/catch_up.rs",
        "is_volume_lost may_have_lost",
    ),
    ("src/replication/ha/failover/files.rs", "read"),
    (
        "src/replication/ha/missing_log.rs",
        "is_copy_required require_log_copy",
    ),
    (
        "store/src/commit_log/segment.rs",
        "overwrite placeholder_segment recreate",
    ),
    ("store/src/fs/private_dir.rs", "ensure_private_dir"),
    ("store/src/fs/slot_file.rs", "exists read"),
    ("store/src/recovery/checkpoint.rs", "boot_id read"),
    ("store/src/recovery/flush_mark.rs", "read"),
    ("store/src/recovery/format_check.rs", "*"),
    (
        "store/src/recovery/identity.rs",
        "has_log_lost_content has_queue_files is_blank_at",
    ),
    (
        "store/src/store.rs",
        "began_in_this_boot create_abort_file lock lock_log_dir open",
    ),
    ("store/src/store/open.rs", "lock_and_check"),
];

/// Methods of `File`, its extension traits and `Path`, for which the `Disk` has a replacement.
const FILE_METHODS: &[&str] = &[
    "exists",
    "metadata",
    "read_at",
    "read_exact_at",
    "set_len",
    "set_modified",
    "sync_all",
    "sync_data",
    "try_exists",
    "write_all_at",
    "write_at",
];

const OPEN_OPTIONS: &[&str] = &[
    "append",
    "create",
    "create_new",
    "mode",
    "read",
    "truncate",
    "write",
];

/// Returns the name of each function in `module` that bypasses the `Disk`.
fn bypassing_functions(module: &Module) -> BTreeSet<String> {
    let mut functions = BTreeSet::new();
    scan(&module.tokens, "(no function)".to_owned(), &mut functions);
    functions
}

fn scan(tokens: &[TokenTree], mut function: String, functions: &mut BTreeSet<String>) {
    let mut is_import = false;
    for (index, token) in tokens.iter().enumerate() {
        let (before, rest) = tokens.split_at(index);
        if before.last().is_some_and(|keyword| is_word(keyword, "fn")) {
            function = token.to_string();
        }

        is_import = is_word(token, "use") || (is_import && !is_punct(token, ';'));
        match token {
            _ if is_import => {}
            TokenTree::Group(group) => {
                scan(&Vec::from_iter(group.stream()), function.clone(), functions);
            }
            TokenTree::Ident(name) if is_bypass(before, &name.to_string(), &rest[1..]) => {
                functions.insert(function.clone());
            }
            _ => {}
        }
    }
}

/// Whether the identifier `name`, which stands between `before` and `after`, bypasses the `Disk`.
fn is_bypass(before: &[TokenTree], name: &str, after: &[TokenTree]) -> bool {
    let is_call = |tokens: &[TokenTree]| matches!(tokens, [TokenTree::Group(_), ..]);
    if let Some([member, rest @ ..]) = strip_path_separator(after) {
        let member = member.to_string();
        return match name {
            "fs" => is_call(rest),
            "File" | "FileExt" | "DirBuilder" | "tempfile" => true,
            "platform" => ["drop_page_cache", "fallocate", "sync_file_system"].contains(&&*member),
            _ => false,
        };
    }

    match before {
        // The method `open` of `OpenOptions`. Many other types have a method of that name.
        [.., option, TokenTree::Group(_), dot] if name == "open" && is_punct(dot, '.') => {
            OPEN_OPTIONS.iter().any(|name| is_word(option, name))
        }
        [.., receiver, dot] if name == "open" && is_punct(dot, '.') => is_word(receiver, "options"),
        [.., receiver, dot] if is_punct(dot, '.') && is_call(after) => {
            FILE_METHODS.contains(&name) && !is_word(receiver, "disk") && !is_word(receiver, "self")
        }
        _ => ["RealDisk", "read_full_at"].contains(&name),
    }
}

#[test]
fn the_broker_accesses_its_store_only_through_the_disk_trait() {
    let broker_dir = Path::new("../broker");
    let mut bypasses = BTreeSet::new();
    for root in ["src/lib.rs", "core/src/lib.rs", "store/src/lib.rs"] {
        for module in read_crate(&broker_dir.join(root)) {
            let file = module.file.strip_prefix(broker_dir).unwrap().display();
            let file = file.to_string();
            for function in bypassing_functions(&module) {
                let is_whole_file = EXCEPTIONS.contains(&(&file, "*"));
                bypasses.insert(format!(
                    "{file}: {}",
                    if is_whole_file { "*" } else { &function }
                ));
            }
        }
    }

    let mut exceptions = BTreeSet::new();
    for (file, functions) in EXCEPTIONS {
        exceptions.extend(
            functions
                .split(' ')
                .map(|function| format!("{file}: {function}")),
        );
    }
    let unlisted = Vec::from_iter(bypasses.difference(&exceptions));
    assert!(
        unlisted.is_empty(),
        "these functions must use the store's `Disk`: {unlisted:#?}"
    );
    let obsolete = Vec::from_iter(exceptions.difference(&bypasses));
    assert!(
        obsolete.is_empty(),
        "these exceptions are no longer needed: {obsolete:#?}"
    );
}

#[test]
fn direct_file_operations_are_found() {
    let code = "
        use store::{RealDisk, read_full_at};
        fn writes() { std::fs::write(path, bytes); }
        fn creates() { if is_new { File::create(path); } }
        fn opens() { OpenOptions::new().read(true).open(path); }
        fn syncs() { self.file.sync_data(); }
        fn replaces() { replace_file(&RealDisk, path, bytes); }
        fn uses_the_disk() { self.disk.sync_data(&file); crate::fs::disk::open_existing(disk, path); }
        fn lists() { fs::read_dir(path); }
        fn looks() { path.exists(); }
        #[cfg(test)]
        fn tests() { fs::remove_file(path); }";
    let functions = bypassing_functions(&example_crate(&[("lib.rs", code)])[0]);
    assert_eq!(
        Vec::from_iter(functions),
        [
            "creates", "lists", "looks", "opens", "replaces", "syncs", "writes"
        ]
    );
}
