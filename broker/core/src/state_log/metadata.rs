//! Converts topics, consumer groups and users to rows of the state log, and applies such rows.
//!
//! A broker derives its topics, groups and offsets from the log. Users are handled differently,
//! because a slave that replicates an old part of the log would accept revoked passwords again. So
//! a slave requests the users from its master. A broker adopts the users in the log only when it
//! has caught up with the log, and only if those users are newer than its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use protocol::body::{DataVersion, TopicConfig};
use serde::Serialize;

use super::record::{MergedMetadataChanges, StateLogRow};
use super::user_cipher::AclUserRecordCipher;
use crate::access::users::AclUser;
use crate::metadata::changes::{
    AclUserTableChanges, MetadataChange, UnloggedMetadataChanges, json_size,
};
use crate::metadata::subscription::SubscriptionGroupManager;
use crate::metadata::topic::{TopicConfigManager, validate_name};
use crate::metadata::users::{AclUserManager, AclUserTableSnapshot};

/// The tables of topics, consumer groups and users.
pub struct StateLogMetadataManagers {
    pub topics: Arc<TopicConfigManager>,
    pub groups: Arc<SubscriptionGroupManager>,
    pub users: Arc<AclUserManager>,
    /// The changes to topics, consumer groups and users that are not in the state log yet.
    pub changes_pending_state_log: Arc<UnloggedMetadataChanges>,
    /// Encrypts users for the log. Without a cipher, users are not logged.
    pub user_cipher: Option<AclUserRecordCipher>,
    /// A second cipher that is used only to decrypt, while the brokers' credentials are rotated.
    pub alternate_user_cipher: Option<AclUserRecordCipher>,
}

/// The table of users as replayed from the state log: the newest snapshot, with the later changes
/// applied.
#[derive(Default)]
pub(super) struct ReplayedAclUserTable {
    /// Rows that have not been decrypted and merged into `users` yet.
    pub(super) encrypted_rows: Vec<String>,
    version: Option<DataVersion>,
    users: BTreeMap<String, AclUser>,
    has_rows_of_other_cipher_key: bool,
    has_unreadable_rows: bool,
}

impl StateLogMetadataManagers {
    /// Converts these changes into rows of about `limit` bytes each.
    pub(super) fn change_rows(&self, changes: Vec<MetadataChange>, limit: u64) -> Vec<StateLogRow> {
        let mut rows = Vec::new();
        for change in changes {
            match change {
                MetadataChange::Topics(topics) => {
                    rows.extend(chunks(topics, limit).map(StateLogRow::Topics));
                }
                MetadataChange::Groups(groups) => {
                    rows.extend(chunks(groups, limit).map(StateLogRow::Groups));
                }
                MetadataChange::GroupDeleted { group, offsets } => {
                    rows.push(StateLogRow::GroupDeleted { group, offsets });
                }
                MetadataChange::Users(changes) => {
                    let sealed = self.user_cipher.as_ref().and_then(|c| c.seal(&changes));
                    rows.extend(sealed.map(StateLogRow::Users));
                }
            }
        }
        rows
    }

    /// Converts all three tables, including their unlogged changes, into rows of about `limit`
    /// bytes each.
    pub(super) fn snapshot_rows(&self, limit: u64) -> Vec<StateLogRow> {
        let mut tables = vec![
            MetadataChange::Topics(self.topics.rows()),
            MetadataChange::Groups(self.groups.rows()),
        ];
        let table = self.users.snapshot();
        tables.extend(chunks(table.users, limit).map(|users| {
            MetadataChange::Users(AclUserTableChanges {
                version: table.data_version,
                users,
                deleted: Vec::new(),
            })
        }));
        self.change_rows(tables, limit)
    }

    /// Applies changes of topics and groups that the master has logged.
    pub(super) fn apply(&self, mut changes: MergedMetadataChanges) {
        self.remove_unusable_topics(&mut changes.topics);
        self.topics.apply_logged(changes.topics);
        self.groups.apply_logged(changes.groups);
    }

    /// Replaces this broker's topics and consumer groups with those in `changes`. `changes` holds a
    /// snapshot from the state log, merged with the changes that were logged after the snapshot.
    pub(super) fn replace(&self, mut changes: MergedMetadataChanges) {
        self.remove_unusable_topics(&mut changes.topics);
        let topics = Vec::from_iter(changes.topics.into_values().flatten());
        let groups = Vec::from_iter(changes.groups.into_values().flatten());

        // Replace a table only if its new content differs. An unchanged table keeps its version, so
        // it is neither saved to disk nor registered with the name servers again.
        if self.topics.rows() != topics {
            self.topics.replace(topics);
        }
        if self.groups.rows() != groups {
            self.groups.replace(groups);
        }

        self.changes_pending_state_log
            .remove_first(self.changes_pending_state_log.len());
    }

    /// Removes system topics and topics with invalid names from `topics`. Each broker derives its
    /// system topics from its own configuration. Invalid names are unsafe, because a topic's name
    /// becomes a directory name.
    fn remove_unusable_topics(&self, topics: &mut BTreeMap<String, Option<TopicConfig>>) {
        let system = self.topics.system_topics();
        topics.retain(|name, _| !system.contains(name) && validate_name(name).is_ok());
    }

    /// Adopts the users from the log if they are newer than this broker's user table. Returns true
    /// if the log has the same users that this broker would now write into a snapshot. Returns
    /// false if the log needs a new snapshot.
    pub(super) fn merge_users(&self, logged: &mut ReplayedAclUserTable) -> bool {
        for row in std::mem::take(&mut logged.encrypted_rows) {
            self.decrypt_users(&row, logged);
        }

        if logged.has_unreadable_rows {
            return false;
        }

        // The log contains no users. That is correct if this broker has no cipher, because users
        // are logged only in encrypted form. Otherwise the log needs a new snapshot.
        let Some(data_version) = logged.version else {
            return self.user_cipher.is_none();
        };

        let table = AclUserTableSnapshot {
            data_version,
            users: logged.users.values().cloned().collect(),
        };
        self.users.replace_if_newer(table.clone());
        !logged.has_rows_of_other_cipher_key && self.users.snapshot() == table
    }

    /// Decrypts a row with either cipher, and merges its changes into `logged`.
    fn decrypt_users(&self, row: &str, logged: &mut ReplayedAclUserTable) {
        let decrypt = |cipher: &Option<AclUserRecordCipher>| cipher.as_ref()?.open(row);
        let decrypted = decrypt(&self.user_cipher);
        logged.has_rows_of_other_cipher_key |= decrypted.is_none();
        let Some(changes) = decrypted.or_else(|| decrypt(&self.alternate_user_cipher)) else {
            if !logged.has_unreadable_rows {
                logged.has_unreadable_rows = true;
                tracing::info!("the users in the log were encrypted with other credentials");
            }
            return;
        };

        // A snapshot may already include a change whose record follows the snapshot in the log. So
        // skip a change if its version is older than the version of the replayed table.
        if logged
            .version
            .is_none_or(|v| v.counter <= changes.version.counter)
        {
            logged.version = Some(changes.version);
            let users = changes.users.into_iter();
            logged.users.extend(users.map(|u| (u.username.clone(), u)));
            for name in &changes.deleted {
                logged.users.remove(name);
            }
        }
    }
}

/// Splits rows into lists of about `limit` bytes. Returns at least one list, because the version of
/// an empty user table has to be logged, too.
fn chunks<T: Serialize>(rows: Vec<T>, limit: u64) -> impl Iterator<Item = Vec<T>> {
    let mut full_chunks = Vec::new();
    let mut current_chunk = Vec::new();
    let mut bytes = 0;
    for row in rows {
        let size = json_size(&row);
        if bytes > 0 && bytes + size > limit {
            full_chunks.push(std::mem::take(&mut current_chunk));
            bytes = 0;
        }
        bytes += size;
        current_chunk.push(row);
    }
    full_chunks.into_iter().chain([current_chunk])
}
