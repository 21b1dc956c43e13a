//! Removes passwords and other secrets from users and configurations before the console keeps them.

use std::collections::BTreeMap;

use protocol::body::{AclInfo, PolicyEntryInfo, UserInfo};
use protocol::quota::Quota;
use serde::Serialize;

/// The settings of a user on one broker. There is deliberately no field for the password.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct UserSettings {
    is_super: bool,
    pub(crate) is_enabled: bool,
    permissions: Vec<PolicyEntryInfo>,
    pub(crate) quota: Quota,
}

/// The users of one broker, by name.
pub(crate) fn user_settings(
    users: Vec<UserInfo>,
    acls: Vec<AclInfo>,
) -> BTreeMap<String, UserSettings> {
    let by_subject = acls.into_iter().map(|acl| (acl.subject, acl.policies));
    let mut policies: BTreeMap<_, _> = by_subject.collect();

    let equals = |value: Option<String>, word| value.is_some_and(|v| v.eq_ignore_ascii_case(word));
    let to_entry = |user: UserInfo| {
        let user_policies = policies.remove(&Some(format!("User:{}", user.username)));
        let entries = user_policies
            .into_iter()
            .flatten()
            .flat_map(|policy| policy.entries);
        let settings = UserSettings {
            is_super: equals(user.user_type, "super"),
            is_enabled: !equals(user.user_status, "disable"),
            permissions: entries.collect(),
            quota: user.quota.unwrap_or_default(),
        };
        (user.username, settings)
    };
    users.into_iter().map(to_entry).collect()
}

/// Hides the values of config keys that may hold a secret. Apache's brokers send these values in
/// clear text.
pub(crate) fn redact(config: &mut BTreeMap<String, String>) {
    const SECRET_WORDS: [&str; 8] = [
        "password",
        "secret",
        "credential",
        "token",
        "accesskey",
        "privatekey",
        "authenticationuser",
        "exporterheader",
    ];
    for (key, value) in config {
        let key = key.to_lowercase();
        if !value.is_empty() && SECRET_WORDS.iter().any(|word| key.contains(word)) {
            "******".clone_into(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_of_apaches_brokers_are_hidden() {
        let keys = [
            "initAuthenticationUser",
            "innerClientAuthenticationCredentials",
            "metricsGrpcExporterHeader",
            "objectStoreSecretKey",
            "authenticationEnabled",
        ];
        let mut config = BTreeMap::from(keys.map(|key| (key.to_owned(), "plain".to_owned())));
        redact(&mut config);
        config.retain(|_, value| value == "plain");
        assert_eq!(Vec::from_iter(config.keys()), ["authenticationEnabled"]);
    }
}
