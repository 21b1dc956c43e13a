//! The users of RocketMQ 5.3 access control, and their permissions. Users are stored in
//! `config/users.json` and in the state log, and slaves copy the users from their master. (Upstream
//! keeps users in RocksDB, separately on each broker.)
//!
//! The super users that a broker's configuration defines always exist on that broker. If the user
//! table has a user with the same name as such a super user, the user in the table takes
//! precedence.
//!
//! The state log holds passwords only in encrypted form. If the passwords are in the state log, a
//! backup contains `users.json` without passwords. If that backup is restored with a different
//! encryption secret, the passwords cannot be decrypted. The users then keep their permissions, but
//! cannot sign in until they get a new password.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use protocol::body::DataVersion;
use protocol::json;
use remoting::signature::SigningKey;
use runtime::sync::Mutex;
use serde::{Deserialize, Serialize};
use store::{Clock, PutError};

use crate::access::users::{AclUser, AclUserValidationError, CompiledAclUser};
use crate::access::{AclAccessDenied, AclDenialCounters, RequiredAclPermissions};
use crate::config_file;
use crate::config_file::ConfigFileWriter;
use crate::metadata::changes::{
    AclUserTableChanges, MetadataChange, UnloggedMetadataChanges, json_size,
};
use crate::node::settings::AuthSettings;
use crate::quota::QuotaLimiter;

/// How many table versions are reserved for each millisecond. A new master starts its versions at
/// the current time multiplied by this number. No former master can have reached that version,
/// because a master makes fewer than this many changes per millisecond. See
/// [`AclUserManager::begin_term`].
const VERSIONS_PER_MS: i64 = 1_000;
/// The version of a user table that was restored from a backup, and therefore lacks the passwords.
/// This version is higher than the version of an empty table on a new replica. It is lower than the
/// version of any table in which a user has ever been changed.
const RESTORED_VERSION: i64 = 1;

/// A snapshot of all users, in the format of `users.json` and of the response to slaves.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AclUserTableSnapshot {
    /// The version of the table, which grows with each change.
    pub data_version: DataVersion,
    /// The users, sorted by name.
    pub users: Vec<AclUser>,
}

/// The content of `users.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct UsersFile {
    #[serde(default)]
    password_location: PasswordLocation,
    #[serde(flatten)]
    table: AclUserTableSnapshot,
}

/// Where the passwords of a [`UsersFile`] are stored.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum PasswordLocation {
    /// The passwords are only in the file, because the broker has no secret with which to encrypt
    /// them for the state log.
    #[default]
    File,
    FileAndLog,
    /// The passwords are only in the state log, because the file comes from a backup.
    Log,
}

type CompiledAclUsersByName =
    std::collections::HashMap<Arc<str>, Arc<CompiledAclUser>, foldhash::fast::RandomState>;

/// The users, compiled for fast access checks.
#[derive(Clone, Default)]
struct CompiledAclUserTable {
    /// Distinguishes this table from all tables that were in effect before it.
    generation: u64,
    data_version: DataVersion,
    accounts: CompiledAclUsersByName,
}

impl CompiledAclUserTable {
    fn of(data_version: DataVersion, users: impl IntoIterator<Item = AclUser>) -> Self {
        let mut table = Self {
            data_version,
            ..Self::default()
        };
        users.into_iter().for_each(|user| table.put(user));
        table
    }

    /// Builds a table to replace this one. Users that are in both tables keep their quota usage.
    fn build_replacement(&self, data_version: DataVersion, users: Vec<AclUser>) -> Self {
        Self {
            generation: 0,
            data_version,
            accounts: users.into_iter().map(|user| self.compile(user)).collect(),
        }
    }

    fn put(&mut self, user: AclUser) {
        let (name, account) = self.compile(user);
        self.accounts.insert(name, account);
    }

    fn compile(&self, user: AclUser) -> (Arc<str>, Arc<CompiledAclUser>) {
        let name: Arc<str> = user.username.as_str().into();
        let previous = self.accounts.get(&name).map(Arc::as_ref);
        (name, Arc::new(CompiledAclUser::new(user, previous)))
    }

    fn users(&self) -> Vec<AclUser> {
        let mut users: Vec<AclUser> = self.accounts.values().map(|a| a.user.clone()).collect();
        users.sort_by(|a, b| a.username.cmp(&b.username));
        users
    }

    fn to_table(&self) -> AclUserTableSnapshot {
        AclUserTableSnapshot {
            data_version: self.data_version,
            users: self.users(),
        }
    }
}

/// Why a change of users was rejected.
#[derive(Debug, thiserror::Error)]
pub enum AclUserChangeError {
    #[error(transparent)]
    Invalid(#[from] AclUserValidationError),
    #[error("the user {0} exists already")]
    AlreadyExists(String),
    #[error("the user {0} does not exist")]
    NotFound(String),
    #[error(
        "the user {0} is in the configuration of this broker (initAuthenticationUser or innerClientAuthenticationCredentials): disable the user instead, or remove that line first"
    )]
    Configured(String),
    #[error("only super users may create, change or delete super users")]
    NeedsSuperUser,
    #[error(transparent)]
    Denied(#[from] AclAccessDenied),
    #[error(transparent)]
    Refused(#[from] PutError),
}

/// The users of this broker.
pub struct AclUserManager {
    path: PathBuf,
    config_writer: Arc<ConfigFileWriter>,
    clock: Arc<dyn Clock>,
    changes_pending_state_log: Arc<UnloggedMetadataChanges>,
    settings: AuthSettings,
    password_location: PasswordLocation,
    configured_super_users: CompiledAclUsersByName,
    table: ArcSwap<CompiledAclUserTable>,
    write_lock: Mutex<()>,
    master_since_ms: AtomicI64,
    /// Counts the requests that were denied.
    pub denial_counters: AclDenialCounters,
}

impl AclUserManager {
    /// Reads the users from the file at `path`. `is_in_state_log` says whether the users and their
    /// passwords are also stored in the state log, the replicated log of metadata changes.
    pub fn load(
        path: PathBuf,
        settings: AuthSettings,
        is_in_state_log: bool,
        config_writer: Arc<ConfigFileWriter>,
        clock: Arc<dyn Clock>,
        changes_pending_state_log: Arc<UnloggedMetadataChanges>,
    ) -> Result<Self, config_file::ConfigFileError> {
        let file: UsersFile = config_file::read(&path)?.unwrap_or_default();
        let mut stored_table = file.table;

        // A file that was restored from a backup has no passwords. Such a file is recognized by its
        // `password_location`, which says that the passwords are only in the state log. Give the
        // restored table a low version, so that the complete table from the state log will replace
        // it. Meanwhile the super users must work, so fill in their passwords from the
        // configuration.
        let is_from_backup = file.password_location == PasswordLocation::Log;
        if is_from_backup {
            stored_table.data_version.counter = RESTORED_VERSION;
            for super_user in &settings.super_users {
                let mut users = stored_table.users.iter_mut();
                if let Some(user) = users.find(|user| user.username == super_user.username) {
                    user.password.clone_from(&super_user.password);
                }
            }
        }

        let manager = Self {
            path,
            config_writer,
            clock,
            changes_pending_state_log,
            configured_super_users: CompiledAclUserTable::of(
                DataVersion::default(),
                settings.super_users.clone(),
            )
            .accounts,
            settings,
            password_location: if is_in_state_log {
                PasswordLocation::FileAndLog
            } else {
                PasswordLocation::File
            },
            table: ArcSwap::default(),
            write_lock: Mutex::default(),
            master_since_ms: AtomicI64::new(0),
            denial_counters: AclDenialCounters::default(),
        };

        // The file records where the passwords are stored. Rewrite the file if that location has
        // changed. Do not rewrite a file from a backup, because it must stay marked as lacking its
        // passwords.
        let has_wrong_password_location = !stored_table.users.is_empty()
            && !is_from_backup
            && file.password_location != manager.password_location;
        manager.publish(CompiledAclUserTable::of(
            stored_table.data_version,
            stored_table.users,
        ));
        if has_wrong_password_location {
            manager.save();
        }
        Ok(manager)
    }

    /// Authenticates and authorizes a request with the code `request_code`.
    ///
    /// `is_signed` verifies the request's signature with a given key. `required_permissions`
    /// computes the permissions that the request needs. Each closure is called only if the decision
    /// depends on its result.
    pub fn authorize<'a>(
        &self,
        request_code: i32,
        client_ip: IpAddr,
        access_key: Option<&str>,
        is_signed: impl FnOnce(&SigningKey) -> bool,
        required_permissions: impl FnOnce() -> RequiredAclPermissions<'a>,
    ) -> Result<(), AclAccessDenied> {
        let AuthSettings {
            authorization_enabled,
            authentication_exempt_codes,
            authorization_exempt_codes,
            ..
        } = &self.settings;

        // Permissions can only be checked for a known user. So a request that needs a permission is
        // authenticated even if its code is exempt from authentication.
        let needs_permission =
            *authorization_enabled && !authorization_exempt_codes.contains(&request_code);
        if !needs_permission && authentication_exempt_codes.contains(&request_code) {
            return Ok(());
        }

        let account = self.authenticate(access_key, is_signed)?;
        if needs_permission {
            account.authorize(client_ip, &required_permissions())
        } else {
            Ok(())
        }
    }

    /// Verifies the signature of a request, and returns the user who has signed it.
    pub fn authenticate(
        &self,
        access_key: Option<&str>,
        is_signed: impl FnOnce(&SigningKey) -> bool,
    ) -> Result<Arc<CompiledAclUser>, AclAccessDenied> {
        let name = access_key
            .filter(|key| !key.is_empty())
            .ok_or(AclAccessDenied::Unsigned)?;
        let Some(account) = self.find(name) else {
            return Err(AclAccessDenied::unknown(name, is_signed));
        };
        account.authenticate(is_signed)?;
        Ok(account)
    }

    /// A number that changes whenever the user table is replaced, and is never reused.
    pub fn generation(&self) -> u64 {
        self.table.load().generation
    }

    /// The user with this name.
    pub fn find(&self, name: &str) -> Option<Arc<CompiledAclUser>> {
        let table = self.table.load();
        table
            .accounts
            .get(name)
            .or_else(|| self.configured_super_users.get(name))
            .cloned()
    }

    /// The users that have a quota, in any order.
    pub fn quotas(&self) -> Vec<(String, Arc<QuotaLimiter>)> {
        let table = self.table.load();
        let accounts = table.accounts.values();
        accounts
            .filter_map(|account| Some((account.user.username.clone(), account.quota.clone()?)))
            .collect()
    }

    /// All users, sorted by name, including the configured super users.
    pub fn all(&self) -> Vec<AclUser> {
        let mut table = CompiledAclUserTable::clone(&self.table.load());
        for (name, account) in &self.configured_super_users {
            let entry = table.accounts.entry(Arc::clone(name));
            entry.or_insert_with(|| Arc::clone(account));
        }
        table.users()
    }

    /// Creates, changes or deletes a user. `update` receives the current user, if any, and returns
    /// the new user, or `None` to delete the user. If the new user equals the current one, nothing
    /// happens.
    pub fn change(
        &self,
        name: &str,
        update: impl FnOnce(Option<&AclUser>) -> Result<Option<AclUser>, AclUserChangeError>,
    ) -> Result<(), AclUserChangeError> {
        let _writing = self.write_lock.lock();
        let account = self.find(name);
        let old_user = account.as_ref().map(|account| &account.user);
        let new_user = update(old_user)?;

        if new_user.as_ref() == old_user {
            return Ok(());
        }
        if new_user.is_none() && self.configured_super_users.contains_key(name) {
            return Err(AclUserChangeError::Configured(name.to_owned()));
        }
        Ok(self.put(name, new_user)?)
    }

    /// Creates the users that do not exist yet, and returns how many were created.
    pub fn add_missing(&self, mut users: Vec<AclUser>) -> Result<usize, PutError> {
        let _writing = self.write_lock.lock();
        users.retain(|user| self.find(&user.username).is_none());
        for user in &users {
            self.put(&user.username, Some(user.clone()))?;
        }
        Ok(users.len())
    }

    /// Returns a snapshot of the user table, including the changes that are not in the state log
    /// yet.
    pub fn snapshot(&self) -> AclUserTableSnapshot {
        // A writer may have queued a change for the state log without having put the change into
        // the table yet. Take the lock to wait for that writer.
        drop(self.write_lock.lock());
        self.table.load().to_table()
    }

    /// The version of the table, which grows with each change.
    pub fn data_version(&self) -> DataVersion {
        self.table.load().data_version
    }

    /// One page of the table: the users whose names sort after `after`, up to about `max_bytes`. If
    /// more users remain, also returns the last name of the page.
    pub fn page_after(
        &self,
        after: &str,
        max_bytes: u64,
    ) -> (AclUserTableSnapshot, Option<String>) {
        let table = self.table.load();
        let mut page = AclUserTableSnapshot {
            data_version: table.data_version,
            users: Vec::new(),
        };

        let mut page_bytes = 0;
        for user in table.users() {
            if user.username.as_str() <= after {
                continue;
            }
            if page_bytes >= max_bytes {
                let last_name = page.users.last().map(|user| user.username.clone());
                return (page, last_name);
            }
            page_bytes += json_size(&user);
            page.users.push(user);
        }
        (page, None)
    }

    /// Replaces this slave's user table with the master's table.
    ///
    /// `version_before_fetch` is the version that the slave's table had before the master's table
    /// was fetched. If records from the state log have changed the slave's table since then, the
    /// slave keeps its own table, which may be newer than the fetched one.
    pub fn sync_from_master(
        &self,
        version_before_fetch: DataVersion,
        master: AclUserTableSnapshot,
    ) {
        let _writing = self.write_lock.lock();
        if self.data_version() == version_before_fetch
            && version_before_fetch != master.data_version
        {
            self.publish(
                self.table
                    .load()
                    .build_replacement(master.data_version, master.users),
            );
            self.save();
        }
    }

    /// Replaces the user table with `other` if `other` has a higher version, and returns whether
    /// the table was replaced. `other` comes from a slave or from the state log.
    pub fn replace_if_newer(&self, other: AclUserTableSnapshot) -> bool {
        let _writing = self.write_lock.lock();
        let is_newer = other.data_version.counter > self.data_version().counter;
        if is_newer {
            self.publish(
                self.table
                    .load()
                    .build_replacement(other.data_version, other.users),
            );
            self.save();
        }
        is_newer
    }

    /// Call this when the broker becomes master. From then on, this broker's changes to the user
    /// table get higher versions than the changes of any former master. That holds even if a former
    /// master does not know that it was replaced, and keeps making changes.
    pub(crate) fn begin_term(&self, now_ms: i64) {
        self.master_since_ms.store(now_ms, Ordering::Release);
    }

    /// Logs a warning if restored users have no password. Call this after the users from the state
    /// log have been applied.
    pub(crate) fn warn_of_missing_passwords(&self) {
        let mut users = self.all();
        users.retain(|user| user.password.is_empty());
        if !users.is_empty() {
            tracing::warn!(
                users = users.len(),
                "restored users cannot sign in: give them new passwords, or restore again with the former innerClientAuthenticationCredentials"
            );
        }
    }

    /// Stores a user, or deletes it if `user` is `None`. The caller holds `write_lock`.
    ///
    /// Each change gets its own version. So if the user tables of two brokers have the same
    /// version, the tables are equal, even if the logs of these brokers end at different positions.
    fn put(&self, name: &str, user: Option<AclUser>) -> Result<(), PutError> {
        let mut table = CompiledAclUserTable::clone(&self.table.load());

        // The new version must exceed the version of a restored table. It must also exceed all
        // versions that former masters have assigned. To ensure the latter, the new version has a
        // lower bound that is derived from the time at which this broker became master.
        let version = &mut table.data_version;
        version.next_version(self.clock.now_ms());
        let since_ms = self.master_since_ms.load(Ordering::Acquire);
        version.counter = version
            .counter
            .max(since_ms.saturating_mul(VERSIONS_PER_MS))
            .max(RESTORED_VERSION + 1);

        self.changes_pending_state_log
            .push(MetadataChange::Users(AclUserTableChanges {
                version: *version,
                users: Vec::from_iter(user.clone()),
                deleted: Vec::from_iter(user.is_none().then(|| name.to_owned())),
            }))?;

        match user {
            Some(user) => table.put(user),
            None => drop(table.accounts.remove(name)),
        }
        self.publish(table);
        self.save();
        Ok(())
    }

    /// Makes `table` the current user table, and gives it a new generation number.
    fn publish(&self, mut table: CompiledAclUserTable) {
        static GENERATION: AtomicU64 = AtomicU64::new(1);
        table.generation = GENERATION.fetch_add(1, Ordering::Relaxed);
        self.table.store(Arc::new(table));
    }

    fn save(&self) {
        let table = self.table.load_full();
        let path = self.path.clone();
        let password_location = self.password_location;
        let disk = Arc::clone(self.config_writer.disk());
        self.config_writer.save_later(self.path.clone(), move || {
            config_file::ensure_private_file(&*disk, &path);
            json::to_string_pretty(&UsersFile {
                password_location,
                table: table.to_table(),
            })
        });
    }
}

#[cfg(test)]
mod tests {
    use protocol::body::UserInfo;

    use super::*;

    fn open(directory: &std::path::Path, config_writer: &Arc<ConfigFileWriter>) -> AclUserManager {
        let settings = AuthSettings {
            super_users: vec![AclUser::administrator("root", "first")],
            alternate_inner_credentials: None,
            authorization_enabled: true,
            authentication_exempt_codes: vec![31],
            authorization_exempt_codes: vec![30, 31],
        };
        let unlogged = Arc::default();
        let clock = Arc::new(store::SystemClock);
        let path = directory.join("users.json");
        let config_writer = Arc::clone(config_writer);
        AclUserManager::load(path, settings, true, config_writer, clock, unlogged).unwrap()
    }

    fn create(users: &AclUserManager, name: &str) {
        let info = UserInfo {
            username: name.to_owned(),
            password: Some("secret".to_owned()),
            ..UserInfo::default()
        };
        let made = users.change(name, |_| Ok(Some(AclUser::create(&info)?)));
        made.unwrap();
    }

    #[test]
    fn late_changes_of_a_replaced_master_are_older_than_those_of_its_successor() {
        let directory = tempfile::tempdir().unwrap();
        let config_writer = Arc::new(ConfigFileWriter::without_thread());
        let [replaced, successor] = [1_000, 3_000].map(|since_ms| {
            let users = open(directory.path(), &config_writer);
            users.begin_term(since_ms);
            users
        });
        create(&successor, "confirmed");
        create(&replaced, "late");
        create(&replaced, "later");
        assert!(!successor.replace_if_newer(replaced.snapshot()));
        assert!(replaced.replace_if_newer(successor.snapshot()));
    }

    #[test]
    fn users_survive_a_restart_and_a_truncated_file() {
        let directory = tempfile::tempdir().unwrap();
        let config_writer = Arc::new(ConfigFileWriter::start().unwrap());
        let users = open(directory.path(), &config_writer);
        for name in ["a", "b"] {
            create(&users, name);
            assert!(config_writer.flush());
        }

        let names = |users: &AclUserManager| -> Vec<String> {
            users.all().into_iter().map(|user| user.username).collect()
        };
        assert_eq!(
            names(&open(directory.path(), &config_writer)),
            ["a", "b", "root"]
        );

        let path = directory.path().join("users.json");
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, &text[..text.len() / 2]).unwrap();
        config_file::set_aside_if_corrupted(&store::RealDisk, &path, || Ok(false)).unwrap();
        assert_eq!(
            names(&open(directory.path(), &config_writer)),
            ["a", "root"]
        );

        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt as _;
            let kept_path = path.with_added_extension("corrupted");
            let mode = std::fs::metadata(kept_path).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "others cannot read the passwords");
        }
    }

    #[test]
    fn configured_users_can_be_changed_but_not_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let config_writer = Arc::new(ConfigFileWriter::start().unwrap());
        let users = open(directory.path(), &config_writer);
        let deleted = users.change("root", |_| Ok(None)).unwrap_err().to_string();
        assert!(deleted.contains("initAuthenticationUser"), "{deleted}");
        let info = UserInfo {
            user_status: Some("disable".to_owned()),
            ..UserInfo::default()
        };
        let update = |user: Option<&AclUser>| Ok(Some(user.unwrap().updated(&info)?));
        users.change("root", update).unwrap();
        let refused = users.authenticate(Some("root"), |_| true).unwrap_err();
        assert_eq!(refused, AclAccessDenied::Disabled("root".to_owned()));
    }

    #[test]
    fn white_lists_name_requests_that_need_no_user_or_no_permission() {
        let directory = tempfile::tempdir().unwrap();
        let config_writer = Arc::new(ConfigFileWriter::start().unwrap());
        let users = open(directory.path(), &config_writer);
        create(&users, "a");
        let here = "::1".parse().unwrap();
        let decide = |request, user| {
            let wanted = || RequiredAclPermissions {
                needs_super_user: true,
                ..RequiredAclPermissions::default()
            };
            users.authorize(request, here, user, |_| true, wanted)
        };
        assert_eq!(decide(31, None), Ok(()));
        assert_eq!(decide(30, None), Err(AclAccessDenied::Unsigned));
        assert_eq!(decide(30, Some("a")), Ok(()));
        assert!(matches!(
            decide(29, Some("a")),
            Err(AclAccessDenied::Forbidden { .. })
        ));
        assert_eq!(decide(29, Some("root")), Ok(()));
    }

    #[test]
    fn slaves_fetch_the_table_in_pages() {
        let directory = tempfile::tempdir().unwrap();
        let config_writer = Arc::new(ConfigFileWriter::start().unwrap());
        let users = open(directory.path(), &config_writer);
        ["a", "b", "c"].iter().for_each(|name| create(&users, name));
        let mut all = AclUserTableSnapshot::default();
        let mut after = Some(String::new());
        let mut parts = 0;
        while let Some(last) = after {
            let (part, next) = users.page_after(&last, 1);
            all.data_version = part.data_version;
            all.users.extend(part.users);
            (after, parts) = (next, parts + 1);
        }
        assert_eq!(parts, 3);
        let slave = open(&directory.path().join("slave"), &config_writer);
        slave.sync_from_master(slave.data_version(), all);
        assert_eq!(slave.snapshot().users, users.snapshot().users);
        assert_eq!(slave.data_version(), users.data_version());
    }
}
