//! Finds the decoders of the servers in their source code, and checks that `decoders.txt` names a
//! fuzz target for each of them, or says why it needs none.

use std::fs;
use std::path::Path;

use super::TARGET_NAMES;

const TABLE: &str = include_str!("decoders.txt");
/// The root of the repository. Cargo runs tests in the directory of their package.
const ROOT: &str = "../..";
/// The directories that contain the crates of the servers.
const SERVER_DIRECTORIES: [&str; 3] = ["broker", "crates", "namesrv"];

/// A function that takes bytes or text is a decoder if its name begins with one of these words, or
/// if its name is `read`.
const DECODER_VERBS: [&str; 5] = ["decode", "decompress", "from", "inflate", "parse"];
/// The types of bytes and text, as they appear in a list of parameters. Mutable buffers are
/// outputs, and are ignored.
const RAW_TYPES: [&str; 6] = ["[u8", "<u8>", "&str", " str", "&Bytes", ": Bytes"];
/// A function that makes one of these calls is a decoder, whatever its name.
const DECODING_CALLS: [&str; 7] = [
    "from_be_bytes",
    "from_le_bytes",
    "i32_at(",
    "i64_at(",
    "serde_json::from_",
    "serde_saphyr::from_",
    "Deserializer::from_",
];

/// Returns the Rust files below `directory`. All paths are relative to the root of the repository.
fn rust_files(directory: &str) -> Vec<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join(directory)).unwrap() {
        let entry = entry.unwrap();
        let path = format!("{directory}/{}", entry.file_name().display());
        if entry.file_type().unwrap().is_dir() {
            files.extend(rust_files(&path));
        } else if path.ends_with(".rs") {
            files.push(path);
        }
    }
    files
}

/// Returns the names of the decoders in the text of one source file. A name occurs once for each
/// decoder that has it.
fn decoders_in(source: &str) -> Vec<String> {
    let code_lines = source
        .lines()
        .take_while(|line| !line.ends_with("mod tests {"))
        .filter(|line| !line.trim_start().starts_with("//"));
    let code = Vec::from_iter(code_lines).join("\n");

    // The text of a function is taken to reach up to the next function.
    let mut names = Vec::new();
    for function in code.split("fn ").skip(1) {
        let name = function.split(['(', '<']).next().unwrap();
        let verb = name.split('_').next().unwrap();
        let signature = function.split('{').next().unwrap();
        let parameters = signature.split("->").next().unwrap();
        let inputs = parameters
            .replace("&mut [u8]", "")
            .replace("&mut Vec<u8>", "");

        let has_decoder_name = name == "read" || DECODER_VERBS.contains(&verb);
        let takes_raw_input = RAW_TYPES.iter().any(|raw| inputs.contains(raw));
        let makes_decoding_call = DECODING_CALLS.iter().any(|call| function.contains(call));
        if (has_decoder_name && takes_raw_input) || makes_decoding_call {
            names.push(name.to_owned());
        }
    }
    names
}

/// Returns each decoder in the form `path: name`.
fn decoders_of_the_servers() -> Vec<String> {
    let is_test_code = |part: &str| ["tests", "fuzz", "simulation"].contains(&part);

    let mut decoders = Vec::new();
    for path in SERVER_DIRECTORIES.into_iter().flat_map(rust_files) {
        if path.contains("/src/") && !path.split(['/', '.']).any(is_test_code) {
            let source = fs::read_to_string(Path::new(ROOT).join(&path)).unwrap();
            let names = decoders_in(&source).into_iter();
            decoders.extend(names.map(|name| format!("{path}: {name}")));
        }
    }
    decoders.sort();
    decoders
}

/// A line of `decoders.txt`.
struct Row {
    section: &'static str,
    path: &'static str,
    names: &'static str,
    targets: &'static str,
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    let mut section = "";
    for line in TABLE.lines() {
        if line.starts_with('[') {
            section = line;
        } else if !line.is_empty() && !line.starts_with('#') {
            let (decoders, targets) = line.split_once(" -> ").unwrap_or((line, ""));
            let (path, names) = decoders.split_once(": ").unwrap();
            rows.push(Row {
                section,
                path,
                names,
                targets,
            });
        }
    }
    rows
}

#[test]
fn every_decoder_is_listed() {
    let (wildcard_rows, named_rows): (Vec<_>, Vec<_>) =
        rows().into_iter().partition(|row| row.names == "*");
    let mut missing = decoders_of_the_servers();
    let mut obsolete = Vec::new();

    for row in named_rows {
        for name in row.names.split(' ') {
            let listed_decoder = format!("{}: {name}", row.path);
            match missing.binary_search(&listed_decoder) {
                Ok(index) => drop(missing.remove(index)),
                Err(_) => obsolete.push(listed_decoder),
            }
        }
    }
    for row in wildcard_rows {
        let count_before = missing.len();
        missing.retain(|decoder| !decoder.starts_with(row.path));
        if missing.len() == count_before {
            obsolete.push(format!("{}: *", row.path));
        }
    }

    assert!(
        missing.is_empty() && obsolete.is_empty(),
        "update tests/fuzz/src/tests/decoders.txt\nadd: {missing:#?}\nremove: {obsolete:#?}"
    );
}

#[test]
fn every_listed_decoder_has_a_fuzz_target_or_a_reason() {
    for row in rows() {
        let is_target = |target| TARGET_NAMES.contains(&target);
        let has_targets = row.targets.split(' ').all(is_target);
        let is_wildcard = row.names == "*";

        let is_justified = match row.section {
            "[fuzzed]" | "[wrapper]" => has_targets && !is_wildcard,
            "[fixed fields]" | "[derived]" | "[not from outside]" => !is_wildcard,
            "[configuration]" | "[not in the servers]" => true,
            section => panic!("unknown section {section}"),
        };
        assert!(
            is_justified,
            "{} {}: {} -> {}",
            row.section, row.path, row.names, row.targets
        );
    }
}

#[test]
fn decoders_are_recognized_by_their_signature_or_their_calls() {
    let source = "
        fn decode(bytes: &[u8]) {}
        fn decode<'a>(text: &'a str) {}
        fn length(head: Head) -> u32 { u32::from_be_bytes(head.0) }
        fn parse_next(&mut self) -> &str {}
        fn read(output: &mut [u8]) {}
        fn encode(text: &str) {}
        /// fn parse(text: &str) {}
        mod tests {
            fn parse(text: &str) {}
        }";
    assert_eq!(decoders_in(source), ["decode", "decode", "length"]);
}
