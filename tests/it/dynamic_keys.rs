//! Checks that the code always reads dynamic keys from the current configuration, and never from
//! the startup settings. A dynamic key is a key that takes effect without a restart.
//!
//! The store's settings are the only exception. They are computed from both sources, and are
//! updated after each change.

use std::fs;
use std::path::{Path, PathBuf};

use config::broker::KEYS;
use config::key::ConfigKeyMutability;

/// `defaultTopicQueueNums` → `default_topic_queue_nums`.
fn field(key: &str) -> String {
    let mut field = String::new();
    for letter in key.chars() {
        if letter.is_ascii_uppercase() {
            field.push('_');
        }
        field.push(letter.to_ascii_lowercase());
    }
    field
}

fn sources(directory: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, into);
        } else if path.extension().is_some_and(|e| e == "rs") {
            into.push(path);
        }
    }
}

#[test]
fn no_dynamic_key_is_read_from_the_startup_settings() {
    let broker = Path::new("../broker");
    let mut files = Vec::new();
    sources(&broker.join("src"), &mut files);
    sources(&broker.join("core/src"), &mut files);
    assert!(files.len() > 30);

    let dynamic: Vec<String> = KEYS
        .iter()
        .filter(|key| key.mutability == ConfigKeyMutability::Dynamic)
        .map(|key| field(key.name))
        .collect();
    assert!(dynamic.contains(&"max_message_size".to_owned()));

    let mut wrong = Vec::new();
    for file in files {
        // Skip two files that may use the startup settings: one defines the table of keys, and the
        // other computes the store's settings.
        if file.ends_with("node/config.rs") || file.ends_with("node/store_config.rs") {
            continue;
        }
        let text = fs::read_to_string(&file).unwrap();
        for (number, line) in text
            .lines()
            .enumerate()
            .filter(|(_, line)| line.contains("raw."))
        {
            let read = |field: &String| {
                let read = format!("raw.{field}");
                line.match_indices(&read).any(|(at, _)| {
                    let next = line[at + read.len()..].chars().next();
                    !next.is_some_and(|c| c.is_ascii_alphanumeric() || c == '_')
                })
            };
            if let Some(field) = dynamic.iter().find(|field| read(field)) {
                wrong.push(format!("{}:{}: {field}", file.display(), number + 1));
            }
        }
    }

    assert_eq!(wrong, [""; 0]);
}
