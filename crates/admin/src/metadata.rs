//! Topics, consumer groups and users as JSON objects with upstream's names, for callers that
//! compare or change only some of their fields.

use std::collections::BTreeMap;

use protocol::body::{
    AclInfo, DataVersion, PolicyEntryInfo, PolicyInfo, SubscriptionGroupConfig, TopicConfig,
    UserInfo,
};
use protocol::response_code;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::{AdminClient, AdminError, Result};

/// The fields of one topic, consumer group or user.
pub type MetadataFields = Map<String, Value>;

/// Topics that exist only for a consumer group, by the beginning of their names: for repeated and
/// for given-up messages.
pub const GROUP_TOPIC_PREFIXES: [&str; 2] = ["%RETRY%", "%DLQ%"];

/// A table that every broker has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MetadataKind {
    Topics,
    ConsumerGroups,
    /// Only for super users. A row has the permissions, too; those of the type `Custom` are ordered
    /// by their resources.
    Users,
}

/// The permissions in a row of [`MetadataKind::Users`].
const PERMISSIONS: &str = "permissions";
/// In a permission that counts only if no other one matches.
const POLICY_TYPE: &str = "policyType";
const DEFAULT: &str = "Default";

impl AdminClient {
    /// The rows of a table that `wanted` selects by name; `None` if the table still has the version
    /// `known`. The table of users has no version.
    pub async fn settings(
        &self,
        broker: &str,
        table: MetadataKind,
        known: Option<DataVersion>,
        wanted: impl Fn(&str) -> bool,
    ) -> Result<Option<(DataVersion, BTreeMap<String, MetadataFields>)>> {
        fn of<T: Serialize>(
            rows: BTreeMap<String, T>,
            wanted: impl Fn(&str) -> bool,
        ) -> BTreeMap<String, MetadataFields> {
            rows.into_iter()
                .filter(|(name, _)| wanted(name))
                .map(|(name, row)| (name, fields(&row)))
                .collect()
        }
        Ok(match table {
            MetadataKind::Topics => self
                .changed_topic_configs(broker, known)
                .await?
                .map(|all| (all.data_version, of(all.topic_config_table, wanted))),
            MetadataKind::ConsumerGroups => self
                .changed_subscription_groups(broker, known)
                .await?
                .map(|all| (all.data_version, of(all.subscription_group_table, wanted))),
            MetadataKind::Users => Some((
                DataVersion::default(),
                self.user_rows(broker, wanted).await?,
            )),
        })
    }

    /// Creates or changes a row. `before` has the row's current fields. Fields that are missing in
    /// `after` get the defaults of a new row.
    pub async fn set_settings(
        &self,
        broker: &str,
        table: MetadataKind,
        name: &str,
        before: Option<&MetadataFields>,
        after: &MetadataFields,
    ) -> Result<()> {
        match table {
            MetadataKind::Topics => {
                let mut topic: TopicConfig = typed(broker, after)?;
                topic.topic_name = name.to_owned();
                let before: TopicConfig = match before {
                    Some(fields) => typed(broker, fields)?,
                    None => TopicConfig::default(),
                };
                let changes = attribute_changes(&before.attributes, &topic.attributes);
                self.change_topic(broker, &topic, changes.as_deref()).await
            }
            MetadataKind::ConsumerGroups => {
                let mut group: SubscriptionGroupConfig = typed(broker, after)?;
                group.group_name = name.to_owned();
                // Brokers take changes of attributes here, and keep the others.
                group.attributes.clear();
                self.create_subscription_group(broker, &group).await
            }
            MetadataKind::Users => self.set_user(broker, name, before, after).await,
        }
    }

    async fn user_rows(
        &self,
        broker: &str,
        wanted: impl Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, MetadataFields>> {
        let users = self.users(broker, "").await?.into_iter();
        let users = users.filter(|user| wanted(&user.username));
        let mut rows: BTreeMap<String, MetadataFields> = users
            .map(|user| (user.username.clone(), user_row(&user)))
            .collect();
        if rows.is_empty() {
            return Ok(rows);
        }
        for acl in self.acls(broker, "", "").await? {
            let subject = acl.subject.as_deref().unwrap_or_default();
            let name = subject.strip_prefix(SUBJECT).unwrap_or(subject);
            if let Some(row) = rows.get_mut(name) {
                row.insert(PERMISSIONS.to_owned(), permissions_of(&acl));
            }
        }
        Ok(rows)
    }

    /// Creates or changes a user. New permissions are there before old ones are taken away.
    async fn set_user(
        &self,
        broker: &str,
        name: &str,
        before: Option<&MetadataFields>,
        after: &MetadataFields,
    ) -> Result<()> {
        let user = UserInfo {
            username: name.to_owned(),
            ..typed(broker, after)?
        };
        match before {
            None => {
                self.create_user(broker, &user).await?;
                // Upstream's brokers ignore the status of a new user.
                self.update_user(broker, &user).await?;
            }
            Some(before) if user_row(&user) != without_permissions(before) => {
                self.update_user(broker, &user).await?;
            }
            Some(_) => {}
        }
        let list = |row: Option<&MetadataFields>| -> Vec<Value> {
            row.and_then(|row| row.get(PERMISSIONS)?.as_array())
                .cloned()
                .unwrap_or_default()
        };
        let (mut old, new) = (list(before), list(Some(after)));
        let subject = format!("{SUBJECT}{name}");
        if old.iter().any(|entry| entry[POLICY_TYPE] == DEFAULT) && old != new {
            // There is no other way to delete one of this type.
            self.revoke(broker, &subject, None).await?;
            old.clear();
        }
        let added: Result<Vec<PolicyEntryInfo>> = new
            .iter()
            .filter(|entry| !old.contains(entry))
            .map(|entry| typed(broker, &fields(entry)))
            .collect();
        let added = added?;
        if !added.is_empty() {
            let policies = vec![PolicyInfo {
                entries: added,
                policy_type: None,
            }];
            let acl = AclInfo {
                subject: Some(subject.clone()),
                policies,
            };
            self.grant(broker, &acl).await?;
        }
        let resources: Vec<&Value> = new.iter().map(|entry| &entry["resource"]).collect();
        for gone in old.iter().map(|entry| &entry["resource"]) {
            if !resources.contains(&gone) {
                self.revoke(broker, &subject, gone.as_str()).await?;
            }
        }
        Ok(())
    }

    /// Deletes a row with everything that belongs to it: messages, or offsets and the group's own
    /// topics.
    pub async fn delete_settings(
        &self,
        broker: &str,
        table: MetadataKind,
        name: &str,
    ) -> Result<()> {
        match table {
            MetadataKind::Topics => self.delete_topic_in_broker(broker, name).await,
            MetadataKind::ConsumerGroups => {
                self.delete_subscription_group(broker, name, true).await?;
                for kind in GROUP_TOPIC_PREFIXES {
                    let topic = format!("{kind}{name}");
                    match self.delete_topic_in_broker(broker, &topic).await {
                        Err(error) if error.code() == Some(response_code::TOPIC_NOT_EXIST) => {}
                        other => other?,
                    }
                }
                Ok(())
            }
            MetadataKind::Users => self.delete_user(broker, name).await,
        }
    }
}

/// Begins the subject of permissions.
const SUBJECT: &str = "User:";

/// A user without permissions.
fn user_row(user: &UserInfo) -> MetadataFields {
    let mut row = fields(user);
    row.remove("username");
    row.insert(PERMISSIONS.to_owned(), Value::Array(Vec::new()));
    row
}

fn without_permissions(row: &MetadataFields) -> MetadataFields {
    let mut row = row.clone();
    row.insert(PERMISSIONS.to_owned(), Value::Array(Vec::new()));
    row
}

fn permissions_of(acl: &AclInfo) -> Value {
    let mut all: Vec<Value> = Vec::new();
    for policy in &acl.policies {
        for entry in &policy.entries {
            let mut entry = fields(entry);
            if policy.policy_type.as_deref() == Some(DEFAULT) {
                entry.insert(POLICY_TYPE.to_owned(), DEFAULT.into());
            }
            all.push(entry.into());
        }
    }
    let key = |entry: &Value| {
        let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
        (text(POLICY_TYPE), text("resource"))
    };
    all.sort_by_key(key);
    all.into()
}

fn fields(row: &impl Serialize) -> MetadataFields {
    match serde_json::to_value(row) {
        Ok(Value::Object(fields)) => fields,
        // All types are structs, which always become objects.
        _ => MetadataFields::new(),
    }
}

fn typed<T: DeserializeOwned>(broker: &str, fields: &MetadataFields) -> Result<T> {
    let text = Value::Object(fields.clone()).to_string();
    protocol::json::from_slice(text.as_bytes()).map_err(|source| AdminError::Body {
        address: broker.to_owned(),
        source,
    })
}

/// The change in the form of the protocol: `+key=value,-key`. Brokers refuse to set an attribute
/// that cannot be changed again, even to the same value, so only differences are in it.
fn attribute_changes(
    before: &BTreeMap<String, String>,
    after: &BTreeMap<String, String>,
) -> Option<String> {
    let set = after
        .iter()
        .filter(|(key, value)| before.get(*key) != Some(*value))
        .map(|(key, value)| format!("+{key}={value}"));
    let removed = before
        .keys()
        .filter(|key| !after.contains_key(*key))
        .map(|key| format!("-{key}"));
    let changes: Vec<String> = set.chain(removed).collect();
    (!changes.is_empty()).then(|| changes.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_attributes_are_sent() {
        let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect()
        };
        let before = map(&[
            ("message.type", "FIFO"),
            ("queue.type", "SimpleCQ"),
            ("x", "1"),
        ]);
        let after = map(&[("message.type", "NORMAL"), ("queue.type", "SimpleCQ")]);
        assert_eq!(
            attribute_changes(&before, &after).as_deref(),
            Some("+message.type=NORMAL,-x")
        );
        assert_eq!(attribute_changes(&before, &before), None);
    }

    #[test]
    fn settings_become_the_same_row_again() {
        let topic = TopicConfig::new("orders", 4, 6);
        assert_eq!(typed::<TopicConfig>("b", &fields(&topic)).unwrap(), topic);
        let group = SubscriptionGroupConfig::new("billing");
        let read: SubscriptionGroupConfig = typed("b", &fields(&group)).unwrap();
        assert_eq!(read, group);
    }
}
