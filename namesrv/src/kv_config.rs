//! The key-value tables (requests 100–102 and 219). They are kept in memory and in one JSON file,
//! which is rewritten on every change. In practice the tables hold the configuration of ordered
//! topics, in the namespace `ORDER_TOPIC_CONFIG`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use protocol::file_checksum::{self, FileCorruption};
use protocol::json;
use serde::{Deserialize, Serialize};

/// The maximum size of all tables together. A limit is needed because each change rewrites all
/// tables, and because the response that lists a namespace must fit into one frame.
const MAX_BYTES: usize = 8 << 20;
/// The overhead that is charged for each entry, in addition to its key and value.
const ENTRY_BYTES: usize = 64;

pub type KvNamespace = BTreeMap<String, String>;

/// The content of the JSON file with the key-value tables, in upstream's format.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct KvConfigFile {
    #[serde(default)]
    config_table: BTreeMap<String, KvNamespace>,
}

#[derive(Debug, thiserror::Error)]
pub enum KvConfigError {
    #[error("the KV tables may have {MAX_BYTES} bytes: delete entries first")]
    Full,
    #[error("cannot read {path}: {source}")]
    Unreadable {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error(
        "{path} is corrupted ({source}). If you have edited the file, correct it and remove the field `checksum`. Otherwise copy the file from another name server, or delete it to start without KV tables"
    )]
    Corrupted {
        path: PathBuf,
        source: FileCorruption,
    },
    #[error("{path} is not a KV file: {source}")]
    Malformed {
        path: PathBuf,
        source: json::JsonError,
    },
    #[error("cannot write {path}: {source}")]
    Unwritable {
        path: PathBuf,
        source: std::io::Error,
    },
}

/// The size of the tables as it is charged against [`MAX_BYTES`].
fn size(tables: &BTreeMap<String, KvNamespace>) -> usize {
    let entry_sizes = tables
        .values()
        .flatten()
        .map(|(key, value)| key.len() + value.len());
    let namespace_sizes = tables.keys().map(String::len);
    entry_sizes
        .chain(namespace_sizes)
        .map(|bytes| ENTRY_BYTES + bytes)
        .sum()
}

/// The key-value tables. `put` and `delete` write the tables to their file before they return.
#[derive(Clone)]
pub struct KvConfigManager {
    path: PathBuf,
    entries_by_namespace: BTreeMap<String, KvNamespace>,
}

impl KvConfigManager {
    /// Loads the tables from `path`. They are empty if the file is missing. A damaged file is an
    /// error.
    pub fn load(path: &Path) -> Result<Self, KvConfigError> {
        let tables = match std::fs::read(path) {
            Ok(bytes) if bytes.is_empty() => BTreeMap::new(),
            Ok(bytes) => {
                file_checksum::verify(&bytes).map_err(|source| KvConfigError::Corrupted {
                    path: path.to_owned(),
                    source,
                })?;
                json::from_slice::<KvConfigFile>(&bytes)
                    .map_err(|source| KvConfigError::Malformed {
                        path: path.to_owned(),
                        source,
                    })?
                    .config_table
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => BTreeMap::new(),
            Err(source) => {
                return Err(KvConfigError::Unreadable {
                    path: path.to_owned(),
                    source,
                });
            }
        };

        Ok(Self {
            path: path.to_owned(),
            entries_by_namespace: tables,
        })
    }

    pub fn get(&self, namespace: &str, key: &str) -> Option<&str> {
        self.entries_by_namespace
            .get(namespace)?
            .get(key)
            .map(String::as_str)
    }

    pub fn list(&self, namespace: &str) -> Option<&KvNamespace> {
        self.entries_by_namespace.get(namespace)
    }

    pub fn put(&mut self, namespace: &str, key: &str, value: &str) -> Result<(), KvConfigError> {
        let mut next = self.entries_by_namespace.clone();
        next.entry(namespace.to_owned())
            .or_default()
            .insert(key.to_owned(), value.to_owned());

        // Reject a change that exceeds the size limit, unless the tables are already above the
        // limit and the change does not enlarge them.
        if size(&next) > MAX_BYTES.max(size(&self.entries_by_namespace)) {
            return Err(KvConfigError::Full);
        }
        self.replace(next)
    }

    pub fn delete(&mut self, namespace: &str, key: &str) -> Result<(), KvConfigError> {
        if self.get(namespace, key).is_none() {
            return Ok(());
        }

        let mut next = self.entries_by_namespace.clone();
        if let Some(table) = next.get_mut(namespace) {
            table.remove(key);
        }

        // As in upstream, a namespace stays when its last entry is deleted. But empty namespaces
        // take space, so drop them once the tables have reached half of their limit.
        if size(&next) > MAX_BYTES / 2 {
            next.retain(|_, table| !table.is_empty());
        }
        self.replace(next)
    }

    /// Replaces all tables with `next`. The file is written first, so that the name server never
    /// serves an entry that it could not save.
    fn replace(&mut self, next: BTreeMap<String, KvNamespace>) -> Result<(), KvConfigError> {
        let contents = KvConfigFile { config_table: next };
        self.write(&contents)
            .map_err(|source| KvConfigError::Unwritable {
                path: self.path.clone(),
                source,
            })?;
        self.entries_by_namespace = contents.config_table;
        Ok(())
    }

    fn write(&self, contents: &KvConfigFile) -> std::io::Result<()> {
        let text = file_checksum::add(&serde_json::to_string_pretty(contents)?);
        write_atomically(&self.path, text.as_bytes())
    }
}

pub(crate) fn read_if_exists(path: &Path) -> std::io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Replaces a file. A reader sees either the old or the new content, even after a crash.
pub(crate) fn write_atomically(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let directory = path
        .parent()
        .filter(|p| !p.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    std::fs::create_dir_all(directory)?;

    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".tmp");
    let temporary = directory.join(name);
    let mut file = std::fs::File::create(&temporary)?;
    // Keep the permissions of the old file, because it may contain a secret.
    if let Ok(old) = std::fs::metadata(path) {
        file.set_permissions(old.permissions())?;
    }

    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    std::fs::File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kv_entries_survive_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("deep/kvConfig.json");
        let mut kv = KvConfigManager::load(&path).unwrap();
        assert_eq!(kv.get("ns", "k"), None);
        kv.put("ns", "k", "v").unwrap();
        kv.put("ns", "gone", "v").unwrap();
        kv.delete("ns", "gone").unwrap();
        kv.delete("other", "never there").unwrap();
        let kv = KvConfigManager::load(&path).unwrap();
        assert_eq!(kv.list("ns").map(|t| t.len()), Some(1));
        assert_eq!(kv.get("ns", "k"), Some("v"));
        assert_eq!(kv.list("other"), None);
        let json: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        assert_eq!(json["configTable"], serde_json::json!({"ns": {"k": "v"}}));
    }

    #[test]
    fn a_file_written_by_hand_is_read_as_upstream_reads_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kvConfig.json");
        std::fs::write(&path, "{configTable:{'ns':{\"k\":5,}}}").unwrap();
        let kv = KvConfigManager::load(&path).unwrap();
        assert_eq!(kv.get("ns", "k"), Some("5"));
    }

    #[test]
    fn full_tables_do_not_grow() {
        let directory = tempfile::tempdir().unwrap();
        let mut kv = KvConfigManager::load(&directory.path().join("kvConfig.json")).unwrap();
        let half = "v".repeat(MAX_BYTES / 2);
        kv.put("ns", "a", &half).unwrap();
        assert!(matches!(kv.put("ns", "b", &half), Err(KvConfigError::Full)));
        assert_eq!(kv.get("ns", "b"), None);
        kv.delete("ns", "a").unwrap();
        kv.put("ns", "b", &half).unwrap();
    }

    #[test]
    fn a_damaged_file_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kvConfig.json");
        let mut kv = KvConfigManager::load(&path).unwrap();
        kv.put("ns", "k", "broker-a:8").unwrap();

        let mut versions = harness::corrupted_versions(&std::fs::read(&path).unwrap());
        // As in upstream, an empty file stands for empty tables.
        versions.retain(|version| !version.is_empty());
        for corrupted in versions {
            std::fs::write(&path, corrupted).unwrap();
            let result = KvConfigManager::load(&path);
            assert!(matches!(result, Err(KvConfigError::Corrupted { .. })));
        }
    }

    #[test]
    fn a_change_that_cannot_be_stored_is_not_served() {
        let directory = tempfile::tempdir().unwrap();
        let blocked = directory.path().join("file");
        std::fs::write(&blocked, "x").unwrap();
        let mut kv = KvConfigManager {
            path: blocked.join("kvConfig.json"),
            entries_by_namespace: BTreeMap::new(),
        };
        assert!(matches!(
            kv.put("ns", "k", "v"),
            Err(KvConfigError::Unwritable { .. })
        ));
        assert_eq!(kv.get("ns", "k"), None);
    }
}
