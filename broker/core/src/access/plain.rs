//! Loads the ACL accounts from `plain_acl.yml`, and from the files in the `acl` directory next to
//! that file (upstream `PlainPermissionManager`).
//!
//! All files are reloaded when any of them changes. If a file is unreadable or invalid, the
//! previous accounts stay in effect.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use protocol::body::DataVersion;
use remoting::fingerprint::FileFingerprint;
use remoting::signature::SigningKey;
use runtime::descriptors;
use runtime::sync::Mutex;
use serde::{Deserialize, Serialize};
use serde_saphyr::Spanned;

use super::address::AddressWhitelist;
use super::{
    AclAccessDenied, AclActionSet, AclDenialCounters, AclResourceType, RequestedAclResource,
    RequiredAclPermissions, quoted,
};
use crate::config_file;

/// The main accounts file.
const ACL_FILE: &str = "plain_acl.yml";
/// The directory that holds additional accounts files.
const ACL_DIR: &str = "acl";
/// A file in [`ACL_DIR`] that belongs to upstream's tools and is skipped.
const TOOLS_ACL_FILE: &str = "tools.yml";
/// The maximum depth to which subdirectories of [`ACL_DIR`] are read. The limit prevents a symlink
/// loop from causing endless recursion.
const MAX_DEPTH: usize = 8;
/// An access key or a secret key must be longer than this, as in upstream.
const TOO_SHORT: usize = 6;
/// The message trace topic, to which every account may send.
const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";

/// Why an accounts file cannot be loaded. The message never contains a secret.
#[derive(Debug, thiserror::Error)]
#[error("{}{}: {reason}", .path.display(), .line.map_or_else(String::new, |line| format!(":{line}")))]
pub struct PlainAclError {
    path: PathBuf,
    line: Option<u64>,
    reason: PlainAclErrorKind,
}

impl PlainAclError {
    /// Whether a file could not be read for lack of file descriptors.
    fn is_descriptor_shortage(&self) -> bool {
        matches!(&self.reason, PlainAclErrorKind::Read(cause) if descriptors::is_shortage(cause))
    }
}

/// The cause of a [`PlainAclError`], without the path and line.
#[derive(Debug, thiserror::Error)]
pub enum PlainAclErrorKind {
    #[error(transparent)]
    Read(std::io::Error),
    #[error("{0}")]
    Syntax(String),
    #[error("accessKey {0} must have more than {TOO_SHORT} characters")]
    ShortAccessKey(String),
    #[error("the secretKey of {access_key} must have more than {TOO_SHORT} characters")]
    ShortSecretKey { access_key: String },
    #[error("{0} is no address")]
    InvalidAddress(String),
    #[error("{0}: expected DENY, PUB, SUB or PUB|SUB")]
    InvalidPermission(String),
    #[error("{0}: expected name=permission")]
    MissingPermission(String),
}

/// Why [`PlainAclManager::edit`] failed.
#[derive(Debug, thiserror::Error)]
pub enum PlainAclEditError {
    #[error(transparent)]
    Load(#[from] PlainAclError),
    #[error("there is no such account")]
    UnknownAccount,
    #[error("this is no file with accounts")]
    UnknownFile,
    #[error(transparent)]
    InvalidEdit(PlainAclErrorKind),
    #[error(transparent)]
    Encode(#[from] serde_saphyr::SerializeError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// The serialized form of an accounts file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PlainAclFile<A> {
    #[serde(skip_serializing_if = "Option::is_none")]
    global_white_remote_addresses: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    accounts: Option<Vec<A>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data_version: Option<Vec<AclFileVersion>>,
}

impl<A> Default for PlainAclFile<A> {
    fn default() -> Self {
        Self {
            global_white_remote_addresses: None,
            accounts: None,
            data_version: None,
        }
    }
}

/// The version of an accounts file. Upstream writes only these two fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct AclFileVersion {
    counter: i64,
    timestamp: i64,
}

/// The serialized form of an account, as used in the files and in admin requests.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PlainAccessConfig {
    /// The user's name.
    pub access_key: String,
    /// The secret that signs the user's requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<String>,
    /// Addresses from which the user's requests need no signature.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub white_remote_address: Option<String>,
    /// Whether the user is an administrator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin: Option<bool>,
    /// Permission for topics that are not listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_topic_perm: Option<String>,
    /// Permission for groups that are not listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_group_perm: Option<String>,
    /// Permissions for individual topics, each as `topic=permission`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic_perms: Option<Vec<String>>,
    /// Permissions for individual groups, each as `group=permission`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_perms: Option<Vec<String>>,
}

impl std::fmt::Debug for PlainAccessConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PlainAccessConfig({})", self.access_key)
    }
}

/// A change to the accounts files, requested by an admin tool.
#[derive(Clone, Debug)]
pub enum PlainAclEdit {
    /// Creates an account. If the account exists, changes only the fields that are set.
    Account(PlainAccessConfig),
    /// Deletes the account with this name.
    Delete(String),
    /// Sets the global address whitelist in the given file. If no file is given, the main accounts
    /// file is used.
    GlobalWhitelist(Vec<String>, Option<PathBuf>),
}

/// Parses a permission such as `PUB|SUB`. Returns `None` if it contains an unknown word.
fn parse_permission(text: &str) -> Option<AclActionSet> {
    let mut actions = AclActionSet::default();
    for word in text.split('|') {
        actions = actions.or(match word.trim() {
            "PUB" => AclActionSet::PUB,
            "SUB" => AclActionSet::SUB,
            "ANY" => AclActionSet::PUB.or(AclActionSet::SUB),
            "DENY" | "" => AclActionSet::default(),
            _ => return None,
        });
    }
    Some(actions)
}

/// The permissions of a user for topics, or for groups.
#[derive(Debug, Default)]
struct PlainAclPermissions {
    by_resource: HashMap<Box<str>, AclActionSet>,
    default_actions: AclActionSet,
}

impl PlainAclPermissions {
    /// Parses the `default` permission and the `name=permission` items in `entries`. A missing
    /// default allows nothing.
    fn read(
        default: Option<&String>,
        entries: Option<&Vec<String>>,
    ) -> Result<Self, PlainAclErrorKind> {
        let invalid = |text: &str| PlainAclErrorKind::InvalidPermission(text.to_owned());
        let default = default.map_or("", String::as_str);
        let mut permissions = Self {
            by_resource: HashMap::new(),
            default_actions: parse_permission(default).ok_or_else(|| invalid(default))?,
        };

        for entry in entries.into_iter().flatten() {
            let (name, text) = entry
                .split_once('=')
                .ok_or_else(|| PlainAclErrorKind::MissingPermission(entry.clone()))?;
            let actions = parse_permission(text).ok_or_else(|| invalid(entry))?;

            // Upstream stores a group's permissions under the name of the group's retry topic, so a
            // file may list the group under that name. Strip the retry prefix, because requests are
            // checked by group name.
            let name = name.trim();
            let name = name.strip_prefix(RETRY).unwrap_or(name);
            permissions.by_resource.insert(name.into(), actions);
        }

        Ok(permissions)
    }

    /// Whether at least one of the `needed` actions is allowed on the resource `name`.
    fn allow(&self, name: &str, needed: AclActionSet) -> bool {
        self.by_resource
            .get(name)
            .unwrap_or(&self.default_actions)
            .intersects(needed)
    }
}

/// The prefix of retry topics. Some files list a group under the name of its retry topic.
const RETRY: &str = protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

#[derive(Debug)]
struct PlainAclAccount {
    secret: SigningKey,
    address_whitelist: AddressWhitelist,
    is_admin: bool,
    /// Whether the account lists any topic or group permissions. If an administrator's account
    /// lists such permissions, the administrator may send and consume only as they allow, as in
    /// RocketMQ 4.9.
    has_listed_permissions: bool,
    topic_permissions: PlainAclPermissions,
    group_permissions: PlainAclPermissions,
    source_file: PathBuf,
}

impl PlainAclAccount {
    /// Validates and parses an account that is defined in `file`.
    fn read(config: &PlainAccessConfig, file: &Path) -> Result<Self, PlainAclErrorKind> {
        let access_key = &config.access_key;
        // The access key and the secret key must both be longer than `TOO_SHORT` bytes, as in
        // upstream.
        if access_key.len() <= TOO_SHORT {
            return Err(PlainAclErrorKind::ShortAccessKey(access_key.clone()));
        }

        let secret = config.secret_key.as_deref().unwrap_or_default();
        if secret.len() <= TOO_SHORT {
            return Err(PlainAclErrorKind::ShortSecretKey {
                access_key: access_key.clone(),
            });
        }

        let whitelist = config.white_remote_address.as_deref().unwrap_or_default();
        Ok(Self {
            secret: SigningKey::new(secret),
            address_whitelist: AddressWhitelist::read(whitelist)
                .ok_or_else(|| PlainAclErrorKind::InvalidAddress(whitelist.to_owned()))?,
            is_admin: config.admin == Some(true),
            has_listed_permissions: [&config.topic_perms, &config.group_perms]
                .into_iter()
                .flatten()
                .any(|listed| !listed.is_empty()),
            topic_permissions: PlainAclPermissions::read(
                config.default_topic_perm.as_ref(),
                config.topic_perms.as_ref(),
            )?,
            group_permissions: PlainAclPermissions::read(
                config.default_group_perm.as_ref(),
                config.group_perms.as_ref(),
            )?,
            source_file: file.to_owned(),
        })
    }

    /// Returns whether the account may access `resource`.
    ///
    /// Accounts only have `PUB` and `SUB` permissions. An account with `PUB` or `SUB` on a topic
    /// may also read the topic's statistics and change its offsets. The same holds for an account
    /// with `SUB` on a group.
    fn allows(&self, resource: &RequestedAclResource<'_>) -> bool {
        let message_actions = AclActionSet::PUB.or(AclActionSet::SUB);
        let uses_messages = resource.actions.intersects(message_actions);
        let is_restricted = self.has_listed_permissions && uses_messages;
        if self.is_admin && !is_restricted {
            return true;
        }

        let name = &resource.name;
        match resource.kind {
            AclResourceType::Topic
                if name == TRACE_TOPIC && resource.actions == AclActionSet::PUB =>
            {
                true
            }
            AclResourceType::Topic if uses_messages => {
                self.topic_permissions.allow(name, resource.actions)
            }
            AclResourceType::Topic => self.topic_permissions.allow(name, message_actions),
            AclResourceType::Group => self.group_permissions.allow(name, AclActionSet::SUB),
            AclResourceType::Cluster => false,
        }
    }
}

/// All accounts of all files.
#[derive(Debug, Default)]
pub struct PlainAclAccountTable {
    generation: u64,
    global_whitelists: Vec<AddressWhitelist>,
    by_access_key: HashMap<Box<str>, PlainAclAccount>,
    file_versions: Vec<(PathBuf, AclFileVersion)>,
}

impl PlainAclAccountTable {
    /// Decides whether a request from the address `from` is allowed. A request from a whitelisted
    /// address is always allowed. Any other request needs an account's signature and permissions.
    ///
    /// `is_signed` verifies the request's signature, and `required_permissions` computes the
    /// permissions that the request needs. Each closure is called only if the decision depends on
    /// its result.
    pub fn authorize<'a>(
        &self,
        from: IpAddr,
        access_key: Option<&str>,
        is_signed: impl FnOnce(&SigningKey) -> bool,
        required_permissions: impl FnOnce() -> RequiredAclPermissions<'a>,
    ) -> Result<(), AclAccessDenied> {
        let is_globally_whitelisted = self
            .global_whitelists
            .iter()
            .any(|whitelist| whitelist.contains(from));
        if is_globally_whitelisted {
            return Ok(());
        }

        // Authenticate the account. A request from an address in the account's own whitelist needs
        // neither a signature nor permissions.
        let user = access_key
            .filter(|key| !key.is_empty())
            .ok_or(AclAccessDenied::Unsigned)?;
        let Some(account) = self.by_access_key.get(user) else {
            return Err(AclAccessDenied::unknown(user, is_signed));
        };
        if account.address_whitelist.contains(from) {
            return Ok(());
        }
        if !is_signed(&account.secret) {
            return Err(AclAccessDenied::Signature(user.to_owned()));
        }

        let deny = |missing: String| AclAccessDenied::Permission {
            user: user.to_owned(),
            missing,
        };
        let required = required_permissions();
        let resources = &required.resources;

        // A request may need a super user or a permission on the cluster. Plain ACL accounts have
        // neither concept, so such a request is reserved for administrators.
        let needs_admin = required.needs_admin
            || required.needs_super_user
            || resources.iter().any(|r| r.kind == AclResourceType::Cluster);
        if needs_admin && !account.is_admin {
            return Err(deny("only administrators may send this request".to_owned()));
        }

        match resources.iter().find(|resource| !account.allows(resource)) {
            Some(resource) => Err(deny(describe_permission(resource))),
            None => Ok(()),
        }
    }

    /// A number that identifies this table. Every reload produces a new number.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The number of accounts.
    pub fn len(&self) -> usize {
        self.by_access_key.len()
    }

    /// Whether the table has neither an account nor a global whitelist.
    pub fn is_empty(&self) -> bool {
        self.by_access_key.is_empty() && self.global_whitelists.is_empty()
    }

    /// Parses `text`, the content of the accounts file at `path`, and adds the file's whitelists,
    /// accounts and version to this table.
    fn add_file(&mut self, path: &Path, text: &str) -> Result<(), PlainAclError> {
        let file: PlainAclFile<Spanned<PlainAccessConfig>> = parse(path, text)?;
        let error_at = |line, reason| PlainAclError {
            path: path.to_owned(),
            line,
            reason,
        };

        for addresses in file.global_white_remote_addresses.into_iter().flatten() {
            let whitelist = AddressWhitelist::read(&addresses)
                .ok_or_else(|| error_at(None, PlainAclErrorKind::InvalidAddress(addresses)))?;
            self.global_whitelists.push(whitelist);
        }

        for config in file.accounts.into_iter().flatten() {
            let line = Some(config.referenced.line()); // Where the account is defined in the file.
            let account = PlainAclAccount::read(&config.value, path)
                .map_err(|reason| error_at(line, reason))?;
            let access_key = config.value.access_key.into_boxed_str();

            // The first account with a given access key takes effect, as in upstream.
            if let Some(existing) = self.by_access_key.get(&access_key) {
                tracing::warn!(
                    "{}:{}: the accessKey {access_key} is in {} already; this account has no effect",
                    path.display(),
                    config.referenced.line(),
                    existing.source_file.display()
                );
            } else {
                self.by_access_key.insert(access_key, account);
            }
        }

        let version = file
            .data_version
            .and_then(|versions| versions.first().copied());
        self.file_versions
            .push((path.to_owned(), version.unwrap_or_default()));
        Ok(())
    }
}

/// Returns the name of the permission that is needed to access `resource`. The name is used in
/// denial messages.
fn describe_permission(resource: &RequestedAclResource<'_>) -> String {
    let verb = if resource.actions.intersects(AclActionSet::PUB) {
        "PUB"
    } else {
        "SUB"
    };
    let kind = match resource.kind {
        AclResourceType::Group => "group",
        _ => "topic",
    };
    format!("{verb} on the {kind} {}", quoted(&resource.name))
}

/// Parses an accounts file. An error gives the line number but does not quote the line, which may
/// contain a secret.
fn parse<A: for<'a> Deserialize<'a>>(
    path: &Path,
    text: &str,
) -> Result<PlainAclFile<A>, PlainAclError> {
    let is_blank = |line: &str| line.trim().is_empty() || line.trim_start().starts_with('#');
    if text.lines().all(is_blank) {
        return Ok(PlainAclFile::default());
    }

    let options = serde_saphyr::options! {
        with_snippet: false,
        duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins,
    };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| PlainAclError {
        path: path.to_owned(),
        line: error.location().map(|location| location.line()),
        reason: PlainAclErrorKind::Syntax(error.to_string().lines().take(1).collect()),
    })
}

/// Lists the accounts files in order of precedence: those in [`ACL_DIR`], then the main file.
fn list_files(directory: &Path) -> Result<Vec<PathBuf>, PlainAclError> {
    let mut files = Vec::new();
    collect_yaml_files(&directory.join(ACL_DIR), 0, &mut files)?;
    files.push(directory.join(ACL_FILE));
    Ok(files)
}

/// Appends the YAML files under `directory` to `files`, recursively and in sorted order. A missing
/// directory counts as empty. `depth` is the number of directories that the recursion has entered.
fn collect_yaml_files(
    directory: &Path,
    depth: usize,
    files: &mut Vec<PathBuf>,
) -> Result<(), PlainAclError> {
    use std::io::ErrorKind::{NotADirectory, NotFound};

    let listing = std::fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = match listing {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(()),
        result => result.map_err(|error| PlainAclError {
            path: directory.to_owned(),
            line: None,
            reason: PlainAclErrorKind::Read(error),
        })?,
    };
    paths.sort();

    for path in paths {
        // Skip `TOOLS_ACL_FILE`, which belongs to upstream's tools. Also skip hidden entries,
        // because Kubernetes keeps the files of a mounted Secret in hidden directories and adds
        // visible links to those files. Each file would otherwise be read twice.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_ignored = name.starts_with('.') || name == TOOLS_ACL_FILE;
        let is_yaml = name.ends_with(".yml") || name.ends_with(".yaml");
        if path.is_dir() && !is_ignored && depth < MAX_DEPTH {
            collect_yaml_files(&path, depth + 1, files)?;
        } else if is_yaml && !is_ignored {
            files.push(path);
        }
    }
    Ok(())
}

/// Returns the accounts in their serialized form, so that they can be migrated to RocketMQ 5.3
/// users. If several accounts have the same name, only the first is returned.
pub fn raw_accounts(directory: &Path) -> Result<Vec<PlainAccessConfig>, PlainAclError> {
    let files = fingerprint_files(directory)?;
    // Load the files once to validate them. The loaded table does not keep the serialized form, so
    // the files are parsed again below.
    let accounts = load(&files)?;
    if !accounts.global_whitelists.is_empty() {
        tracing::warn!(
            "globalWhiteRemoteAddresses has no effect with authenticationEnabled: clients at these addresses need a user"
        );
    }

    let mut configs = Vec::new();
    for (path, _) in files {
        let Some(text) = read_file(&path)? else {
            continue;
        };
        let file: PlainAclFile<PlainAccessConfig> = parse(&path, &text)?;
        configs.extend(file.accounts.into_iter().flatten());
    }

    let mut names = std::collections::HashSet::new();
    configs.retain(|account| names.insert(account.access_key.clone()));
    Ok(configs)
}

/// Holds the accounts that are in effect, and reloads and edits their files.
pub struct PlainAclManager {
    directory: PathBuf,
    accounts: ArcSwap<PlainAclAccountTable>,
    /// The fingerprints of the files at the last reload. The lock also serializes all reading and
    /// writing of the files.
    loaded_files: Mutex<Vec<(PathBuf, FileFingerprint)>>,
    has_reload_failed: AtomicBool,
    /// Counts of denied requests.
    pub denial_counters: AclDenialCounters,
}

impl PlainAclManager {
    /// Reads the files in `directory`.
    pub fn open(directory: &Path) -> Result<Self, PlainAclError> {
        let files = fingerprint_files(directory)?;
        let accounts = load(&files)?;
        if accounts.is_empty() {
            tracing::warn!(
                "aclEnable=true, but {} has no account: every request is refused",
                directory.join(ACL_FILE).display()
            );
        }

        Ok(Self {
            directory: directory.to_owned(),
            accounts: ArcSwap::from_pointee(accounts),
            loaded_files: Mutex::new(files),
            has_reload_failed: AtomicBool::new(false),
            denial_counters: AclDenialCounters::default(),
        })
    }

    /// The accounts that are in effect.
    pub fn accounts(&self) -> arc_swap::Guard<Arc<PlainAclAccountTable>> {
        self.accounts.load()
    }

    /// Whether the last reload failed, so that earlier accounts are still in effect.
    pub fn is_outdated(&self) -> bool {
        self.has_reload_failed.load(Ordering::Relaxed)
    }

    /// Reloads the accounts files if any of them has changed. Returns whether they were reloaded.
    /// Blocks on file I/O.
    pub fn refresh(&self) -> Result<bool, PlainAclError> {
        self.reload_if_changed(&mut self.loaded_files.lock())
    }

    /// Reloads the accounts if the accounts files have changed, and returns whether it did so. If
    /// the reload fails, the previous accounts stay in effect.
    ///
    /// `attempted_files` has the fingerprints of the files at the last attempt, and is updated.
    fn reload_if_changed(
        &self,
        attempted_files: &mut Vec<(PathBuf, FileFingerprint)>,
    ) -> Result<bool, PlainAclError> {
        // If the files cannot be listed, use an empty list of fingerprints. A successful listing is
        // never empty, because it includes the main file. So the first failure to list the files
        // counts as a change, and is reported. After a repeated failure, the list is unchanged, and
        // nothing is reported.
        let listing = fingerprint_files(&self.directory);
        let current_files = listing.as_ref().cloned().unwrap_or_default();
        if *attempted_files == current_files {
            return Ok(false);
        }

        let load_result = listing.and_then(|files| load(&files));

        // Remember the fingerprints even if the load failed, so that an invalid file is reported
        // only once. But if the load failed for lack of file descriptors, forget the fingerprints,
        // so that the next call retries.
        *attempted_files = match &load_result {
            Err(error) if error.is_descriptor_shortage() => Vec::new(),
            _ => current_files,
        };

        self.has_reload_failed
            .store(load_result.is_err(), Ordering::Relaxed);
        self.accounts.store(Arc::new(load_result?));
        Ok(true)
    }

    /// The version of each file.
    pub fn versions(&self) -> Vec<(PathBuf, DataVersion)> {
        let accounts = self.accounts.load();
        accounts
            .file_versions
            .iter()
            .map(|(path, version)| {
                let version = DataVersion {
                    counter: version.counter,
                    timestamp: version.timestamp,
                    ..DataVersion::default()
                };
                (path.clone(), version)
            })
            .collect()
    }

    /// Applies `edit` to the affected accounts file. Comments in the file are lost, as in upstream.
    /// Blocks on file I/O.
    pub fn edit(&self, edit: PlainAclEdit, now_ms: i64) -> Result<(), PlainAclEditError> {
        // Reload first, so that changes made to the files by others are not lost.
        let mut loaded_files = self.loaded_files.lock();
        self.reload_if_changed(&mut loaded_files)?;

        let path = self.file_to_edit(&edit)?;
        let old_text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            result => result?,
        };
        let new_text = apply_edit(&path, &old_text, edit, now_ms)?;

        // Validate the new text before it replaces the old one.
        PlainAclAccountTable::default()
            .add_file(&path, &new_text)
            .map_err(|error| PlainAclEditError::InvalidEdit(error.reason))?;

        config_file::write(&store::RealDisk, &path, &new_text)?;
        self.reload_if_changed(&mut loaded_files)?;
        Ok(())
    }

    /// Returns the path of the file that `edit` applies to.
    fn file_to_edit(&self, edit: &PlainAclEdit) -> Result<PathBuf, PlainAclEditError> {
        let main_file = self.directory.join(ACL_FILE);
        let accounts = self.accounts.load();
        let file_of = |access_key: &str| {
            accounts
                .by_access_key
                .get(access_key)
                .map(|account| account.source_file.clone())
        };

        match edit {
            PlainAclEdit::Account(config) => Ok(file_of(&config.access_key).unwrap_or(main_file)),
            PlainAclEdit::Delete(key) => file_of(key).ok_or(PlainAclEditError::UnknownAccount),
            PlainAclEdit::GlobalWhitelist(_, None) => Ok(main_file),
            PlainAclEdit::GlobalWhitelist(_, Some(path)) => {
                if accounts.file_versions.iter().any(|(file, _)| file == path) {
                    Ok(path.clone())
                } else {
                    Err(PlainAclEditError::UnknownFile)
                }
            }
        }
    }
}

/// Returns the text of an accounts file with `edit` applied and the data version incremented.
fn apply_edit(
    path: &Path,
    text: &str,
    edit: PlainAclEdit,
    now_ms: i64,
) -> Result<String, PlainAclEditError> {
    let mut file: PlainAclFile<PlainAccessConfig> = parse(path, text)?;

    let accounts = file.accounts.get_or_insert_default();
    match edit {
        PlainAclEdit::Account(new_account) => {
            match accounts
                .iter_mut()
                .find(|a| a.access_key == new_account.access_key)
            {
                Some(old_account) => merge(old_account, new_account),
                None => accounts.push(new_account),
            }
        }
        PlainAclEdit::Delete(access_key) => {
            accounts.retain(|account| account.access_key != access_key)
        }
        PlainAclEdit::GlobalWhitelist(addresses, _target_file) => {
            file.global_white_remote_addresses = Some(addresses)
        }
    }

    // The file format has a list of versions, but only the first entry counts.
    let old_version = file
        .data_version
        .and_then(|versions| versions.first().copied());
    file.data_version = Some(vec![AclFileVersion {
        counter: old_version.unwrap_or_default().counter + 1,
        timestamp: now_ms,
    }]);
    Ok(serde_saphyr::to_string(&file)?)
}

/// Overwrites the fields of `old` that are set in `new`.
fn merge(old: &mut PlainAccessConfig, new: PlainAccessConfig) {
    fn overwrite<T>(old: &mut Option<T>, new: Option<T>) {
        if new.is_some() {
            *old = new;
        }
    }

    overwrite(&mut old.secret_key, new.secret_key);
    overwrite(&mut old.white_remote_address, new.white_remote_address);
    overwrite(&mut old.admin, new.admin);
    overwrite(&mut old.default_topic_perm, new.default_topic_perm);
    overwrite(&mut old.default_group_perm, new.default_group_perm);
    overwrite(&mut old.topic_perms, new.topic_perms);
    overwrite(&mut old.group_perms, new.group_perms);
}

/// Lists the accounts files, each with its current fingerprint.
fn fingerprint_files(directory: &Path) -> Result<Vec<(PathBuf, FileFingerprint)>, PlainAclError> {
    let stamp = |path: PathBuf| (path.clone(), FileFingerprint::of(&path));
    Ok(list_files(directory)?.into_iter().map(stamp).collect())
}

/// Reads `files` into a new table.
fn load(files: &[(PathBuf, FileFingerprint)]) -> Result<PlainAclAccountTable, PlainAclError> {
    static GENERATION: AtomicU64 = AtomicU64::new(1);
    let mut accounts = PlainAclAccountTable {
        generation: GENERATION.fetch_add(1, Ordering::Relaxed),
        ..PlainAclAccountTable::default()
    };
    for (path, _) in files {
        if let Some(text) = read_file(path)? {
            accounts.add_file(path, &text)?;
        }
    }
    Ok(accounts)
}

/// Reads an accounts file. A missing file gives `None` rather than an error, because the main
/// accounts file is optional.
fn read_file(path: &Path) -> Result<Option<String>, PlainAclError> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(PlainAclError {
            path: path.to_owned(),
            line: None,
            reason: PlainAclErrorKind::Read(error),
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The `plain_acl.yml` that ships with upstream.
    const ORIGINAL: &str = "# comment\nglobalWhiteRemoteAddresses:\n  - 10.10.103.*\n  - 192.168.0.*\n\naccounts:\n  - accessKey: RocketMQ\n    secretKey: 12345678\n    whiteRemoteAddress:\n    admin: false\n    defaultTopicPerm: DENY\n    defaultGroupPerm: SUB\n    topicPerms:\n      - topicA=DENY\n      - topicB=PUB|SUB\n      - topicC=SUB\n    groupPerms:\n      # the group should convert to retry topic\n      - groupA=DENY\n      - groupB=PUB|SUB\n      - groupC=SUB\n\n  - accessKey: rocketmq2\n    secretKey: 12345678\n    whiteRemoteAddress: 192.168.1.*\n    # if it is admin, it could access all resources\n    admin: true\n";

    fn ask(
        accounts: &PlainAclAccountTable,
        from: &str,
        user: &str,
        signed: bool,
        wanted: &str,
    ) -> String {
        let wanted = wanted.split(' ').filter_map(|text| {
            let (kind, name) = text.split_once(':')?;
            let (kind, actions) = match kind {
                "pub" => (AclResourceType::Topic, AclActionSet::PUB),
                "sub" => (AclResourceType::Topic, AclActionSet::SUB),
                "get" => (AclResourceType::Topic, AclActionSet::GET),
                _ => (AclResourceType::Group, AclActionSet::SUB),
            };
            Some(RequestedAclResource {
                kind,
                name: name.into(),
                actions,
            })
        });

        let wanted = RequiredAclPermissions {
            resources: wanted.collect(),
            needs_admin: wanted_admin(user),
            needs_super_user: false,
        };
        let user = user.trim_end_matches('!');
        let user = (!user.is_empty()).then_some(user);
        let decided = accounts.authorize(from.parse().unwrap(), user, |_| signed, || wanted);
        decided.map_or_else(|denied| denied.to_string(), |()| "yes".to_owned())
    }

    /// Whether the test request is an admin request. Tests mark an admin request by appending `!`
    /// to the user name.
    fn wanted_admin(user: &str) -> bool {
        user.ends_with('!')
    }

    #[test]
    fn access_decisions_match_upstream() {
        let mut accounts = PlainAclAccountTable::default();
        accounts
            .add_file(Path::new("plain_acl.yml"), ORIGINAL)
            .unwrap();
        for (from, user, signed, wanted, expected) in [
            ("10.10.103.7", "", false, "pub:topicA", "yes"),
            ("10.0.0.1", "", true, "", "is not signed"),
            (
                "10.0.0.1",
                "nobody",
                true,
                "",
                "Check signature failed for accessKey=nobody",
            ),
            (
                "10.0.0.1",
                "RocketMQ",
                false,
                "",
                "Check signature failed for accessKey=RocketMQ",
            ),
            ("192.168.1.9", "rocketmq2", false, "pub:x", "yes"),
            (
                "192.168.1.9",
                "RocketMQ",
                false,
                "pub:x",
                "Check signature failed",
            ),
            ("10.0.0.1", "RocketMQ", true, "get:topicC", "yes"),
            ("10.0.0.1", "RocketMQ", true, "get:topicA", "topic topicA"),
            ("10.0.0.1", "RocketMQ", true, "pub:topicB", "yes"),
            (
                "10.0.0.1",
                "RocketMQ",
                true,
                "pub:topicC",
                "PUB on the topic topicC",
            ),
            (
                "10.0.0.1",
                "RocketMQ",
                true,
                "sub:topicC group:groupC",
                "yes",
            ),
            (
                "10.0.0.1",
                "RocketMQ",
                true,
                "sub:topicC group:groupA",
                "SUB on the group groupA",
            ),
            (
                "10.0.0.1",
                "RocketMQ",
                true,
                "sub:other group:groupC",
                "SUB on the topic other",
            ),
            ("10.0.0.1", "RocketMQ", true, "group:other", "yes"),
            (
                "10.0.0.1",
                "RocketMQ",
                true,
                "pub:RMQ_SYS_TRACE_TOPIC",
                "yes",
            ),
            (
                "10.0.0.1",
                "RocketMQ",
                true,
                "sub:RMQ_SYS_TRACE_TOPIC",
                "SUB on the topic",
            ),
            ("10.0.0.1", "RocketMQ!", true, "", "only administrators"),
            ("10.0.0.1", "rocketmq2!", true, "pub:x sub:y group:z", "yes"),
        ] {
            let response = ask(&accounts, from, user, signed, wanted);
            assert!(response.contains(expected), "{user} {wanted}: {response}");
        }
    }

    #[test]
    fn a_refusal_is_one_short_line() {
        let mut accounts = PlainAclAccountTable::default();
        accounts
            .add_file(Path::new("plain_acl.yml"), ORIGINAL)
            .unwrap();
        let long = "ä\n".repeat(10_000);
        for (user, wanted) in [(&*long, String::new()), ("RocketMQ", format!("pub:{long}"))] {
            let refusal = ask(&accounts, "10.0.0.1", user, true, &wanted);
            assert!(refusal.contains("ä?") && refusal.len() < 400, "{refusal}");
        }
    }

    #[test]
    fn an_administrator_with_permissions_has_only_these_for_messages() {
        let text = "accounts:\n- {accessKey: limited, secretKey: '1234567', admin: true, topicPerms: [a=PUB]}\n";
        let mut accounts = PlainAclAccountTable::default();
        accounts.add_file(Path::new("a.yml"), text).unwrap();
        assert_eq!(
            ask(&accounts, "::1", "limited!", true, "pub:a get:b"),
            "yes"
        );
        assert!(ask(&accounts, "::1", "limited!", true, "pub:b").contains("PUB on the topic b"));
    }

    #[test]
    fn an_invalid_file_is_reported_with_its_line_and_without_secrets() {
        for (text, expected) in [
            (
                "accounts:\n  - accessKey: short\n    secretKey: 12345678\n",
                "a.yml:2: accessKey short must have more than 6",
            ),
            (
                "\naccounts:\n  - accessKey: RocketMQ\n    secretKey: hidden\n",
                "a.yml:3: the secretKey of RocketMQ must",
            ),
            (
                "accounts:\n- {accessKey: RocketMQ, secretKey: hidden1, topicPerms: [topicA]}\n",
                "a.yml:2: topicA: expected name=permission",
            ),
            (
                "accounts:\n- {accessKey: RocketMQ, secretKey: hidden1, topicPerms: [a=PUP]}\n",
                "a.yml:2: a=PUP: expected DENY, PUB",
            ),
            (
                "accounts:\n- {accessKey: RocketMQ, secretKey: hidden1, whiteRemoteAddress: 10.0}\n",
                "a.yml:2: 10.0 is no address",
            ),
            (
                "accounts:\n  - accessKey: RocketMQ\n    secretKey: 'hidden1\n",
                "a.yml:",
            ),
            (
                "accounts:\n  - accessKey: RocketMQ\n   secretKey: hidden1\n",
                "a.yml:",
            ),
            (
                "globalWhiteRemoteAddresses: [x]\n",
                "a.yml: x is no address",
            ),
        ] {
            let error = PlainAclAccountTable::default()
                .add_file(Path::new("a.yml"), text)
                .unwrap_err();
            let error = error.to_string();
            assert!(error.starts_with(expected), "{error}");
            assert!(!error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn files_are_loaded_in_upstream_order_and_reloaded_on_change() {
        let directory = tempfile::tempdir().unwrap();
        let put = |name: &str, text: &str| {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let account =
            |secret: &str| format!("accounts:\n- {{accessKey: RocketMQ, secretKey: {secret}}}\n");
        put("plain_acl.yml", &account("of-main"));
        put("acl/team/a.yaml", &account("of-team"));
        put("acl/tools.yml", "accessKey: x\nsecretKey: y\n");
        put("acl/..data/a.yml", "not: [read");
        let acl = PlainAclManager::open(directory.path()).unwrap();
        let file =
            |acl: &PlainAclManager| acl.accounts().by_access_key["RocketMQ"].source_file.clone();
        assert_eq!(file(&acl), directory.path().join("acl/team/a.yaml"));
        assert!(!acl.refresh().unwrap(), "nothing has changed");

        put("acl/team/a.yaml", "accounts:\n- {accessKey: RocketMQ, secr");
        assert!(acl.refresh().is_err());
        assert!(acl.is_outdated());
        assert_eq!(acl.accounts().len(), 1, "the last good state stays");
        fs::remove_file(directory.path().join("acl/team/a.yaml")).unwrap();
        assert!(acl.refresh().unwrap());
        assert!(!acl.is_outdated());
        assert_eq!(file(&acl), directory.path().join("plain_acl.yml"));
    }

    #[test]
    fn a_directory_that_cannot_be_listed_does_not_count_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let below = directory.path().join(ACL_DIR);
        fs::create_dir(&below).unwrap();
        fs::write(below.join("a.yml"), ORIGINAL).unwrap();
        let acl = PlainAclManager::open(directory.path()).unwrap();

        // Use a symlink loop to make the directory listing fail. Removing permissions would not
        // work if the test runs as root.
        fs::remove_dir_all(&below).unwrap();
        std::os::unix::fs::symlink(&below, &below).unwrap();
        assert!(PlainAclManager::open(directory.path()).is_err());
        assert!(acl.refresh().is_err() && acl.is_outdated());
        assert_eq!(acl.accounts().len(), 2, "the last good state stays");
        fs::remove_file(&below).unwrap();
        assert!(acl.refresh().unwrap() && !acl.is_outdated());
    }

    #[test]
    fn the_tools_change_accounts_in_their_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("plain_acl.yml");
        fs::write(&path, ORIGINAL).unwrap();
        let acl = PlainAclManager::open(directory.path()).unwrap();
        let new = |key: &str, secret: Option<&str>| PlainAccessConfig {
            access_key: key.to_owned(),
            secret_key: secret.map(str::to_owned),
            default_topic_perm: Some("PUB".to_owned()),
            ..PlainAccessConfig::default()
        };
        acl.edit(PlainAclEdit::Account(new("another", Some("0123456"))), 5)
            .unwrap();
        acl.edit(PlainAclEdit::Account(new("RocketMQ", None)), 6)
            .unwrap();
        let asked = ask(&acl.accounts(), "::1", "another", true, "pub:x");
        assert_eq!(asked, "yes");
        let asked = ask(&acl.accounts(), "::1", "RocketMQ", true, "pub:x pub:topicB");
        assert_eq!(asked, "yes", "the other fields stay");
        acl.edit(
            PlainAclEdit::GlobalWhitelist(vec!["::1".to_owned()], None),
            7,
        )
        .unwrap();
        assert_eq!(ask(&acl.accounts(), "::1", "", false, "pub:x"), "yes");
        acl.edit(PlainAclEdit::Delete("another".to_owned()), 8)
            .unwrap();
        assert_eq!(acl.accounts().len(), 2);
        let (of, version) = acl.versions().remove(0);
        assert_eq!(
            (of, version.counter, version.timestamp),
            (path.clone(), 4, 8)
        );
        let text = fs::read_to_string(&path).unwrap();
        let read: PlainAclFile<PlainAccessConfig> = parse(&path, &text).unwrap();
        assert_eq!(
            read.accounts.unwrap()[0].secret_key.as_deref(),
            Some("12345678")
        );

        for (edit, expected) in [
            (PlainAclEdit::Delete("nobody".to_owned()), "no such account"),
            (
                PlainAclEdit::Account(new("RocketMQ", Some("short"))),
                "the secretKey of RocketMQ",
            ),
            (
                PlainAclEdit::GlobalWhitelist(vec!["x".to_owned()], None),
                "x is no address",
            ),
            (
                PlainAclEdit::GlobalWhitelist(Vec::new(), Some("/etc/passwd".into())),
                "no file with accounts",
            ),
        ] {
            let error = acl.edit(edit, 9).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert_eq!(
                fs::read_to_string(&path).unwrap(),
                text,
                "nothing is written"
            );
        }
    }
}
