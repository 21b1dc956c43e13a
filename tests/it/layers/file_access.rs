//! Finds file operations of the broker that bypass `store::Disk`. The simulations cannot make such
//! an operation slow, hang or fail. Listing a directory and reading a file's metadata are allowed
//! everywhere.

use std::collections::BTreeSet;
use std::path::Path;

use proc_macro2::TokenTree;

use super::source::{Module, example_crate, is_punct, is_word, read_crate, strip_path_separator};

/// The files below `broker/` that may bypass the `Disk`. Each is listed with the functions that do
/// so, or with `*` for all its functions.
const EXCEPTIONS: &[(&str, &str)] = &[];

/// Methods of `File`, and of its extension traits, for which the `Disk` has a replacement.
const FILE_METHODS: &[&str] = &[
    "read_at",
    "read_exact_at",
    "set_len",
    "set_modified",
    "sync_all",
    "sync_data",
    "write_all_at",
    "write_at",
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
            "fs" => is_call(rest) && !["metadata", "read_dir"].contains(&&*member),
            "File" | "FileExt" | "DirBuilder" | "tempfile" => true,
            "platform" => member != "memory_bytes",
            _ => false,
        };
    }

    match before {
        [.., receiver, dot] if is_punct(dot, '.') && is_call(after) => {
            let is_file_method = FILE_METHODS.contains(&name) || name == "open";
            is_file_method && !is_word(receiver, "disk") && !is_word(receiver, "self")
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
        #[cfg(test)]
        fn tests() { fs::remove_file(path); }";
    let functions = bypassing_functions(&example_crate(&[("lib.rs", code)])[0]);
    assert_eq!(
        Vec::from_iter(functions),
        ["creates", "opens", "replaces", "syncs", "writes"]
    );
}
