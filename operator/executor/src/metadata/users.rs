//! Reads and writes users together with their permissions.

use std::collections::BTreeSet;

use admin::{AdminClient, AdminError, Result};
use operator_core::topics::{BrokerMetadataEntry, BrokerMetadataTable, UserAccount};
use protocol::body::{AclInfo, PolicyInfo, UserInfo};

const SUBJECT_PREFIX: &str = "User:";

pub(super) async fn read(
    admin: &AdminClient,
    broker: &str,
    names: &BTreeSet<String>,
) -> Result<BrokerMetadataTable> {
    let mut table = BrokerMetadataTable::new();
    for info in admin.users(broker, "").await? {
        if names.contains(&info.username) {
            let user = UserAccount {
                info,
                ..UserAccount::default()
            };
            table.insert(user.info.username.clone(), BrokerMetadataEntry::User(user));
        }
    }
    if table.is_empty() {
        return Ok(table);
    }
    for acl in admin.acls(broker, "", "").await? {
        let subject = acl.subject.as_deref().unwrap_or_default();
        let name = subject.strip_prefix(SUBJECT_PREFIX).unwrap_or(subject);
        let Some(BrokerMetadataEntry::User(user)) = table.get_mut(name) else {
            continue;
        };
        for policy in acl.policies {
            if policy.policy_type.as_deref() == Some("Default") {
                user.has_default_policy |= !policy.entries.is_empty();
            } else {
                user.permissions.extend(policy.entries);
            }
        }
        user.permissions.sort_by(|a, b| a.resource.cmp(&b.resource));
    }
    Ok(table)
}

/// Creates or changes a user. New permissions are granted before old ones are revoked.
///
/// If the broker refuses the password or the new permissions, the quota is set and old permissions
/// are revoked anyway. Otherwise a tenant could keep what it may not have any more.
pub(super) async fn write(
    admin: &AdminClient,
    broker: &str,
    before: Option<&UserAccount>,
    after: &UserAccount,
) -> Result<()> {
    if before.is_none() {
        admin.create_user(broker, &after.info).await?;
    }
    let mut refusal = None;
    // Upstream's brokers ignore the status of a new user.
    if before.is_none_or(|before| before.info != after.info) {
        // Without the field, the broker would keep a quota that is to be removed.
        let mut info = UserInfo {
            quota: Some(after.info.quota.unwrap_or_default()),
            ..after.info.clone()
        };
        if is_refused(admin.update_user(broker, &info).await, &mut refusal)? {
            info.password = None;
            admin.update_user(broker, &info).await?;
        }
    }
    let subject = format!("{SUBJECT_PREFIX}{}", after.info.username);
    let mut old = before.map_or(&[][..], |before| &before.permissions);
    if before.is_some_and(|before| before.has_default_policy) && !after.has_default_policy {
        // There is no other way to delete a permission of this type.
        admin.revoke(broker, &subject, None).await?;
        old = &[];
    }
    let new = &after.permissions;
    let entries: Vec<_> = new.iter().filter(|e| !old.contains(e)).cloned().collect();
    let mut is_granted = true;
    if !entries.is_empty() {
        let acl = AclInfo {
            subject: Some(subject.clone()),
            policies: vec![PolicyInfo {
                entries,
                policy_type: None,
            }],
        };
        is_granted = !is_refused(admin.grant(broker, &acl).await, &mut refusal)?;
    }
    for entry in old {
        let stays = if is_granted {
            new.iter().any(|other| other.resource == entry.resource)
        } else {
            // What was refused may have been meant to replace a denial.
            new.contains(entry) || entry.decision == "Deny"
        };
        if !stays {
            admin
                .revoke(broker, &subject, Some(&entry.resource))
                .await?;
        }
    }
    refusal.map_or(Ok(()), Err)
}

/// Keeps the first refusal for later. Other errors are returned.
fn is_refused(result: Result<()>, first: &mut Option<AdminError>) -> Result<bool> {
    match result {
        Err(refusal @ AdminError::Refused { .. }) => {
            first.get_or_insert(refusal);
            Ok(true)
        }
        other => other.map(|()| false),
    }
}
