//! Reads and writes users together with their permissions.

use std::collections::BTreeSet;

use admin::{AdminClient, AdminError, Result};
use operator_core::topics::{BrokerMetadataEntry, BrokerMetadataTable, UserAccount};
use protocol::body::{AclInfo, PolicyInfo, UserInfo};

const SUBJECT_PREFIX: &str = "User:";

/// Reads the users with these names from a broker, including their permissions. Users that the
/// broker does not have are left out.
pub(super) async fn read(
    admin: &AdminClient,
    broker: &str,
    names: &BTreeSet<String>,
) -> Result<BrokerMetadataTable> {
    // Users and permissions are listed by separate requests.
    let no_filter = "";
    let mut table = BrokerMetadataTable::new();
    for info in admin.users(broker, no_filter).await? {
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

    // Add each ACL to the user that it names as its subject (`User:name`).
    for acl in admin.acls(broker, no_filter, no_filter).await? {
        let subject = acl.subject.as_deref().unwrap_or_default();
        let name = subject.strip_prefix(SUBJECT_PREFIX).unwrap_or(subject);
        let Some(BrokerMetadataEntry::User(user)) = table.get_mut(name) else {
            continue;
        };

        // An ACL can have a custom and a default policy. The operator keeps its permissions in the
        // custom policy, and deletes a default policy as a whole. So it needs to know only whether
        // a default policy exists, not its entries.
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

/// Creates or changes a user, so that the broker has the account `after`. `before` is the account
/// that the broker has now, or `None` for a new user. New permissions are granted before old ones
/// are revoked.
///
/// If the broker refuses the password or the new permissions, this function still sets the quota
/// and revokes the old permissions. Otherwise a tenant could keep rights that it is no longer
/// allowed to have. The first refusal is returned at the end.
pub(super) async fn write(
    admin: &AdminClient,
    broker: &str,
    before: Option<&UserAccount>,
    after: &UserAccount,
) -> Result<()> {
    if before.is_none() {
        admin.create_user(broker, &after.info).await?;
    }

    let mut first_refusal = None;
    // Update even a user that was just created, because Apache's brokers ignore the user's status
    // in a create request.
    if before.is_none_or(|before| before.info != after.info) {
        // Always send a quota, even an empty one. If the field were absent, the broker would keep a
        // quota that is to be removed.
        let mut info = UserInfo {
            quota: Some(after.info.quota.unwrap_or_default()),
            ..after.info.clone()
        };
        let update_result = admin.update_user(broker, &info).await;
        let is_refused = record_if_refused(update_result, &mut first_refusal)?;
        if is_refused {
            // The broker may have refused the update because of the password, so retry with only
            // the other fields.
            info.password = None;
            admin.update_user(broker, &info).await?;
        }
    }

    write_permissions(admin, broker, before, after, &mut first_refusal).await?;
    first_refusal.map_or(Ok(()), Err)
}

/// Changes a user's permissions from those of `before` to those of `after`: first grants the new
/// permissions, and then revokes the obsolete ones. `before` is `None` for a new user.
///
/// If the broker refuses the grant, the function continues. It stores the error in `first_refusal`,
/// unless an earlier error is already there.
async fn write_permissions(
    admin: &AdminClient,
    broker: &str,
    before: Option<&UserAccount>,
    after: &UserAccount,
    first_refusal: &mut Option<AdminError>,
) -> Result<()> {
    let subject = format!("{SUBJECT_PREFIX}{}", after.info.username);
    let new_entries = &after.permissions;
    let mut old_entries = before.map_or(&[][..], |before| &before.permissions);

    // A user may have a *default policy*, a second list of entries that the operator does not
    // manage. The only way to delete it is to revoke all permissions of the user. After that, no
    // old entry is left, so all desired entries are granted below.
    if before.is_some_and(|before| before.has_default_policy) && !after.has_default_policy {
        let all_resources = None;
        admin.revoke(broker, &subject, all_resources).await?;
        old_entries = &[];
    }

    // Grant the new and changed entries. Each replaces the old entry for the same resource.
    let added_entries: Vec<_> = new_entries
        .iter()
        .filter(|e| !old_entries.contains(e))
        .cloned()
        .collect();
    let mut is_grant_refused = false;
    if !added_entries.is_empty() {
        let acl = AclInfo {
            subject: Some(subject.clone()),
            policies: vec![PolicyInfo {
                entries: added_entries,
                policy_type: None,
            }],
        };
        let grant_result = admin.grant(broker, &acl).await;
        is_grant_refused = record_if_refused(grant_result, first_refusal)?;
    }

    // Revoke the obsolete entries.
    for old_entry in old_entries {
        let is_kept = if is_grant_refused {
            // The broker has refused to grant the new entries, so it still has the old ones. Keep
            // those that are still desired. Also keep every "Deny" entry: if its replacement was
            // refused, revoking it could give the user more access than intended.
            new_entries.contains(old_entry) || old_entry.decision == "Deny"
        } else {
            // Granting a new entry has already overwritten the old entry for the same resource. A
            // revoke request names only the resource, so it would now delete the new entry. Do not
            // revoke such a resource.
            new_entries
                .iter()
                .any(|new_entry| new_entry.resource == old_entry.resource)
        };
        if !is_kept {
            admin
                .revoke(broker, &subject, Some(&old_entry.resource))
                .await?;
        }
    }
    Ok(())
}

/// Returns whether the broker refused the request whose outcome is `result`. The refusal is stored
/// in `first_refusal`, unless an earlier one is already there. Other errors are propagated.
fn record_if_refused(result: Result<()>, first_refusal: &mut Option<AdminError>) -> Result<bool> {
    match result {
        Err(refusal @ AdminError::Refused { .. }) => {
            first_refusal.get_or_insert(refusal);
            Ok(true)
        }
        other => other.map(|()| false),
    }
}
