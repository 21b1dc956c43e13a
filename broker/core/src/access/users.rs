//! The data model for the users and permissions of RocketMQ 5.3 (upstream's `auth` module), and the
//! access decisions that are based on it.
//!
//! If several policy entries match a request, the most specific one wins. An exact name takes
//! precedence over a prefix, a longer prefix over a shorter one, and `Topic:*` over `*`. For the
//! same resource, a deny entry wins over an allow entry. This is the order that upstream documents,
//! although RocketMQ 5.3.3 sorts some entries incorrectly.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use protocol::body::{AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo};
use protocol::json;
use protocol::quota::Quota;
use remoting::signature::SigningKey;
use serde::{Deserialize, Serialize};

use super::plain::PlainAccessConfig;
use super::{
    AclAccessDenied, AclActionSet, AclResourceType, RequestedAclResource, RequiredAclPermissions,
    quoted,
};
use crate::quota::{QuotaLimiter, QuotaScope};

/// The maximum length of a user name or password.
const MAX_TEXT_BYTES: usize = 255;
/// The maximum size of one user's permissions as JSON. The limit exists because a user's row in the
/// user table must fit into one dledger log entry.
const MAX_PERMISSIONS_BYTES: usize = 256 * 1024;

/// The prefix of an ACL subject, as in `User:billing`.
const SUBJECT: &str = "User:";
/// The policy type whose entries apply only if no custom entry matches.
const DEFAULT: &str = "Default";
const CUSTOM: &str = "Custom";

const ACTIONS: [(&str, AclActionSet); 8] = [
    ("All", AclActionSet::ALL),
    ("Pub", AclActionSet::PUB),
    ("Sub", AclActionSet::SUB),
    ("Create", AclActionSet::CREATE),
    ("Update", AclActionSet::UPDATE),
    ("Delete", AclActionSet::DELETE),
    ("Get", AclActionSet::GET),
    ("List", AclActionSet::LIST),
];

/// The type of a user, which decides whether the user is restricted by permissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclUserType {
    /// The user may do everything.
    Super,
    /// The user may do what the permissions allow.
    #[default]
    Normal,
}

/// Whether a user can sign in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AclUserStatus {
    /// The user can sign in.
    #[default]
    Enable,
    /// All requests of the user are refused.
    Disable,
}

/// A user and its permissions: one row of the user table.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AclUser {
    /// The user's name. Signed requests carry it as their access key.
    pub username: String,
    /// The secret with which the user signs requests. The password is empty if it could not be
    /// decrypted during a restore. In that case, no signature is valid.
    pub password: String,
    /// Whether this is a super user or a normal user. Only a normal user is restricted by
    /// permissions.
    #[serde(default)]
    pub user_type: AclUserType,
    /// Whether the user can sign in.
    #[serde(default)]
    pub user_status: AclUserStatus,
    /// The user's permissions, validated and normalized to upstream's letter case.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<PolicyInfo>,
    /// The user's rate limits, which apply separately on each broker.
    #[serde(default, skip_serializing_if = "Quota::is_empty")]
    pub quota: Quota,
}

impl std::fmt::Debug for AclUser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "User({})", self.username)
    }
}

/// Why a user or one of its permissions is invalid. The message never contains a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AclUserValidationError {
    #[error("{0}: expected User:name as the subject")]
    InvalidSubject(String),
    #[error("the user needs a name")]
    MissingName,
    #[error("the user needs a password")]
    MissingPassword,
    #[error("names and passwords have at most {MAX_TEXT_BYTES} bytes")]
    CredentialsTooLong,
    #[error("userType {0}: expected Super or Normal")]
    InvalidUserType(String),
    #[error("userStatus {0}: expected enable or disable")]
    InvalidUserStatus(String),
    #[error("no permission was given")]
    MissingPermissions,
    #[error(
        "the user would have too many permissions: {bytes} bytes of JSON, and {MAX_PERMISSIONS_BYTES} are the limit. Use a * at the end of names"
    )]
    TooManyPermissions { bytes: usize },
    #[error("policyType {0}: expected Custom or Default")]
    InvalidPolicyType(String),
    #[error(
        "resource {0}: expected Topic:name, Group:name or Cluster:name, with * at the end for all that begin like this, or *"
    )]
    InvalidResource(String),
    #[error("action {0}: expected All, Pub, Sub, Create, Update, Delete, Get or List")]
    InvalidAction(String),
    #[error("{0}: no action was given")]
    MissingAction(String),
    #[error("decision {0}: expected Allow or Deny")]
    InvalidDecision(String),
    #[error("sourceIp {0}: expected an address, or a network as 10.0.0.0/8")]
    InvalidSourceIp(String),
}

/// Extracts the user name from a subject such as `User:billing`.
pub fn name_of(subject: &str) -> Result<&str, AclUserValidationError> {
    let name = subject
        .split_once(':')
        .filter(|(kind, _)| kind.eq_ignore_ascii_case("User"))
        .map(|(_, name)| name.trim());
    match name {
        None | Some("") => Err(AclUserValidationError::InvalidSubject(subject.to_owned())),
        Some(name) => Ok(name),
    }
}

/// Looks up `text` in `names`, ignoring case and surrounding whitespace.
fn find_by_name<T: Copy>(text: &str, names: &[(&'static str, T)]) -> Option<(&'static str, T)> {
    names
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(text.trim()))
        .copied()
}

impl AclUser {
    /// Creates a super user.
    pub fn administrator(username: &str, password: &str) -> Self {
        Self {
            username: username.to_owned(),
            password: password.to_owned(),
            user_type: AclUserType::Super,
            user_status: AclUserStatus::Enable,
            policies: Vec::new(),
            quota: Quota::default(),
        }
    }

    /// Creates a user from a request. The user type defaults to normal.
    pub fn create(info: &UserInfo) -> Result<Self, AclUserValidationError> {
        let defaults = Self {
            user_type: AclUserType::Normal,
            ..Self::administrator(info.username.trim(), "")
        };
        let new = defaults.updated(info)?;
        match (new.username.as_str(), new.password.as_str()) {
            ("", _) => Err(AclUserValidationError::MissingName),
            (_, "") => Err(AclUserValidationError::MissingPassword),
            _ => Ok(new),
        }
    }

    /// Returns a copy of the user with the password, quota, type and status from `info`. Fields
    /// that are missing or blank in `info` keep their values.
    pub fn updated(&self, info: &UserInfo) -> Result<Self, AclUserValidationError> {
        let mut updated_user = self.clone();
        let non_blank = |text: &Option<String>| text.clone().filter(|text| !text.trim().is_empty());

        if let Some(password) = non_blank(&info.password) {
            updated_user.password = password;
        }
        updated_user.quota = info.quota.unwrap_or(updated_user.quota);

        if let Some(text) = non_blank(&info.user_type) {
            let types = [
                ("Super", AclUserType::Super),
                ("Normal", AclUserType::Normal),
            ];
            let (_name, user_type) =
                find_by_name(&text, &types).ok_or(AclUserValidationError::InvalidUserType(text))?;
            updated_user.user_type = user_type;
        }

        if let Some(text) = non_blank(&info.user_status) {
            let statuses = [
                ("enable", AclUserStatus::Enable),
                ("disable", AclUserStatus::Disable),
            ];
            let (_name, user_status) = find_by_name(&text, &statuses)
                .ok_or(AclUserValidationError::InvalidUserStatus(text))?;
            updated_user.user_status = user_status;
        }

        if updated_user.username.len().max(updated_user.password.len()) > MAX_TEXT_BYTES {
            Err(AclUserValidationError::CredentialsTooLong)
        } else {
            Ok(updated_user)
        }
    }

    /// Returns a copy of the user with `policies` added. A new entry replaces an existing one that
    /// has the same policy type and resource.
    pub fn granted(&self, policies: &[PolicyInfo]) -> Result<Self, AclUserValidationError> {
        let mut new = self.clone();
        let mut has_entries = false;
        for policy in policies {
            let kind = policy_type(policy.policy_type.as_deref())?;
            for entry in &policy.entries {
                let (normalized, _) = parse_entry(entry)?;
                new.upsert_entry(kind, normalized);
                has_entries = true;
            }
        }
        if !has_entries {
            return Err(AclUserValidationError::MissingPermissions);
        }

        let bytes = json::to_string(&new.policies).len();
        if bytes > MAX_PERMISSIONS_BYTES {
            return Err(AclUserValidationError::TooManyPermissions { bytes });
        }
        Ok(new)
    }

    /// Adds `entry` to the policy of type `kind`, replacing any entry for the same resource.
    fn upsert_entry(&mut self, kind: &str, entry: PolicyEntryInfo) {
        let existing_index = self
            .policies
            .iter()
            .position(|policy| policy.policy_type.as_deref() == Some(kind));
        let index = existing_index.unwrap_or_else(|| {
            self.policies.push(PolicyInfo {
                policy_type: Some(kind.to_owned()),
                entries: Vec::new(),
            });
            self.policies.len() - 1
        });

        let entries = &mut self.policies[index].entries;
        match entries.iter_mut().find(|e| e.resource == entry.resource) {
            Some(old) => *old = entry,
            None => entries.push(entry),
        }
    }

    /// Returns a copy of the user without the entry for `resource` in the policy of type `kind`. If
    /// `kind` is not given, the custom policy is used. If `resource` is `None`, all permissions are
    /// removed.
    pub fn revoked(
        &self,
        kind: Option<&str>,
        resource: Option<&str>,
    ) -> Result<Self, AclUserValidationError> {
        let mut new = self.clone();
        match resource {
            None => new.policies.clear(),
            Some(resource) => {
                let kind = policy_type(kind)?;
                let resource = AclResourcePattern::read(resource)?.text();

                for policy in &mut new.policies {
                    if policy.policy_type.as_deref() == Some(kind) {
                        policy.entries.retain(|entry| entry.resource != resource);
                    }
                }
                new.policies.retain(|policy| !policy.entries.is_empty());
            }
        }
        Ok(new)
    }

    /// Describes the user for a response. The password is included only if `with_password` is set.
    pub fn info(&self, with_password: bool) -> UserInfo {
        let (user_type, user_status) = match (self.user_type, self.user_status) {
            (AclUserType::Super, AclUserStatus::Enable) => ("Super", "enable"),
            (AclUserType::Super, AclUserStatus::Disable) => ("Super", "disable"),
            (AclUserType::Normal, AclUserStatus::Enable) => ("Normal", "enable"),
            (AclUserType::Normal, AclUserStatus::Disable) => ("Normal", "disable"),
        };
        UserInfo {
            password: with_password.then(|| self.password.clone()),
            quota: Some(self.quota).filter(|quota| !quota.is_empty()),
            user_status: Some(user_status.to_owned()),
            user_type: Some(user_type.to_owned()),
            username: self.username.clone(),
        }
    }

    /// Returns the permissions whose resource name contains `resource`, or `None` if there are
    /// none.
    pub fn acl(&self, resource: &str) -> Option<AclInfo> {
        let mut policies = self.policies.clone();
        for policy in &mut policies {
            policy
                .entries
                .retain(|entry| entry.resource.contains(resource));
        }
        policies.retain(|policy| !policy.entries.is_empty());

        (!policies.is_empty()).then(|| AclInfo {
            policies,
            subject: Some(format!("{SUBJECT}{}", self.username)),
        })
    }

    /// Converts a `plain_acl.yml` account to a user (upstream `AuthMigrator`).
    ///
    /// An account with `admin: true` becomes a super user. The account's permissions for individual
    /// topics and groups become the user's custom policy. Its default permissions become the user's
    /// default policy. Its address whitelist is dropped.
    pub fn migrated(account: &PlainAccessConfig) -> Result<Self, AclUserValidationError> {
        // Start with a super user, and demote it unless the account is an administrator.
        let password = account.secret_key.as_deref().unwrap_or_default();
        let mut user = Self::administrator(&account.access_key, password);
        if account.admin != Some(true) {
            user.user_type = AclUserType::Normal;
        }

        let custom_entries = [
            migrate_listed_permissions("Topic", account.topic_perms.as_deref()),
            migrate_listed_permissions("Group", account.group_perms.as_deref()),
        ]
        .concat();
        let default_entries: Vec<PolicyEntryInfo> = [
            migrate_default_permission("Topic", account.default_topic_perm.as_deref()),
            migrate_default_permission("Group", account.default_group_perm.as_deref()),
        ]
        .into_iter()
        .flatten()
        .collect();

        let policies: Vec<PolicyInfo> = [(CUSTOM, custom_entries), (DEFAULT, default_entries)]
            .into_iter()
            .filter(|(_, entries)| !entries.is_empty())
            .map(|(kind, entries)| PolicyInfo {
                entries,
                policy_type: Some(kind.to_owned()),
            })
            .collect();

        // An account may have no permissions, but `granted` rejects an empty list of policies.
        if policies.is_empty() {
            Ok(user)
        } else {
            user.granted(&policies)
        }
    }
}

/// Converts the `name=permission` items of a `plain_acl.yml` account to policy entries.
fn migrate_listed_permissions(kind: &str, items: Option<&[String]>) -> Vec<PolicyEntryInfo> {
    items
        .unwrap_or_default()
        .iter()
        .filter_map(|item| item.split_once('='))
        .map(|(name, permission)| migrate_permission(kind, name, permission))
        .collect()
}

/// Converts a default permission of a `plain_acl.yml` account to a wildcard policy entry. Returns
/// `None` if the permission is not set.
fn migrate_default_permission(kind: &str, permission: Option<&str>) -> Option<PolicyEntryInfo> {
    permission
        .filter(|text| !text.trim().is_empty())
        .map(|text| migrate_permission(kind, "*", text))
}

/// Converts a `plain_acl.yml` permission such as `PUB|SUB` to a policy entry for `kind:name`. A
/// permission that allows nothing becomes an entry that denies all actions.
fn migrate_permission(kind: &str, name: &str, permission: &str) -> PolicyEntryInfo {
    let allowed_actions: Vec<String> = permission
        .split('|')
        .filter_map(|word| match word.trim() {
            "PUB" => Some(vec!["Pub"]),
            "SUB" => Some(vec!["Sub"]),
            "ANY" => Some(vec!["Pub", "Sub"]),
            _ => None,
        })
        .flatten()
        .map(str::to_owned)
        .collect();
    let (decision, actions) = if allowed_actions.is_empty() {
        ("Deny", vec!["All".to_owned()])
    } else {
        ("Allow", allowed_actions)
    };

    // A `plain_acl.yml` file may list a group under the name of its retry topic, so strip that
    // prefix.
    let name = name.trim();
    let name = name.strip_prefix(RETRY).unwrap_or(name);
    PolicyEntryInfo {
        actions,
        decision: decision.to_owned(),
        resource: format!("{kind}:{name}"),
        source_ips: Vec::new(),
    }
}

/// The prefix of retry topics. Some `plain_acl.yml` files list a consumer group under the name of
/// its retry topic.
const RETRY: &str = protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

/// Normalizes a policy type to upstream's letter case. A missing or blank type is [`CUSTOM`].
fn policy_type(text: Option<&str>) -> Result<&'static str, AclUserValidationError> {
    match text.map(str::trim).filter(|text| !text.is_empty()) {
        None => Ok(CUSTOM),
        Some(text) => find_by_name(text, &[(CUSTOM, ()), (DEFAULT, ())])
            .ok_or_else(|| AclUserValidationError::InvalidPolicyType(text.to_owned()))
            .map(|(name, ())| name),
    }
}

/// The resources that a permission applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum AclResourcePattern {
    Exact(AclResourceType, Box<str>),
    Prefix(AclResourceType, Box<str>),
    /// All resources of one kind.
    Every(AclResourceType),
    /// Resources of every kind.
    All,
    /// A namespace. This pattern never matches, because this broker treats a namespace as a part of
    /// topic and group names, and not as a resource.
    Namespace(Box<str>),
}

impl AclResourcePattern {
    /// Parses `*`, `Kind:*`, `Kind:prefix*` or `Kind:name`.
    fn read(text: &str) -> Result<Self, AclUserValidationError> {
        let text = text.trim();
        if text == "*" {
            return Ok(Self::All);
        }

        let invalid = || AclUserValidationError::InvalidResource(text.to_owned());
        let (kind_text, name) = text.split_once(':').ok_or_else(invalid)?;
        let kinds = [
            ("Topic", Some(AclResourceType::Topic)),
            ("Group", Some(AclResourceType::Group)),
            ("Cluster", Some(AclResourceType::Cluster)),
            ("Namespace", None),
        ];
        let (_, kind) = find_by_name(kind_text, &kinds).ok_or_else(invalid)?;
        let Some(kind) = kind else {
            return Ok(Self::Namespace(name.into()));
        };

        match name.split_once('*') {
            Some(("", "")) => Ok(Self::Every(kind)),
            Some((prefix, "")) => Ok(Self::Prefix(kind, prefix.into())),
            None if !name.is_empty() => Ok(Self::Exact(kind, name.into())),
            _ => Err(invalid()),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Exact(kind, name) => format!("{}:{name}", kind_name(*kind)),
            Self::Prefix(kind, name) => format!("{}:{name}*", kind_name(*kind)),
            Self::Every(kind) => format!("{}:*", kind_name(*kind)),
            Self::All => "*".to_owned(),
            Self::Namespace(name) => format!("Namespace:{name}"),
        }
    }

    fn covers(&self, resource: &RequestedAclResource<'_>) -> bool {
        match self {
            Self::Exact(kind, name) => *kind == resource.kind && **name == *resource.name,
            Self::Prefix(kind, prefix) => {
                *kind == resource.kind && resource.name.starts_with(&**prefix)
            }
            Self::Every(kind) => *kind == resource.kind,
            Self::All => true,
            Self::Namespace(_) => false,
        }
    }

    /// The precedence of the pattern. Of the patterns that match, the one with the lowest rank
    /// wins.
    fn rank(&self) -> (u8, Reverse<usize>) {
        match self {
            Self::Exact(..) | Self::Namespace(_) => (0, Reverse(0)),
            Self::Prefix(_, prefix) => (1, Reverse(prefix.len())),
            Self::Every(_) => (2, Reverse(0)),
            Self::All => (3, Reverse(0)),
        }
    }
}

fn kind_name(kind: AclResourceType) -> &'static str {
    match kind {
        AclResourceType::Topic => "Topic",
        AclResourceType::Group => "Group",
        AclResourceType::Cluster => "Cluster",
    }
}

/// A policy entry, parsed for access decisions.
#[derive(Debug)]
struct AclPolicyRule {
    resource: AclResourcePattern,
    actions: AclActionSet,
    source_ips: Vec<IpNet>,
    is_allow_rule: bool,
}

/// Validates a policy entry. Returns a normalized copy of the entry, whose names are spelled as
/// upstream spells them, and the access rule that the entry describes.
fn parse_entry(
    entry: &PolicyEntryInfo,
) -> Result<(PolicyEntryInfo, AclPolicyRule), AclUserValidationError> {
    let resource = AclResourcePattern::read(&entry.resource)?;

    let mut actions = AclActionSet::NONE;
    let mut action_names = Vec::new();
    for text in &entry.actions {
        let (name, action) = find_by_name(text, &ACTIONS)
            .ok_or_else(|| AclUserValidationError::InvalidAction(text.clone()))?;
        actions = actions.or(action);
        action_names.push(name.to_owned());
    }
    if actions.is_empty() {
        return Err(AclUserValidationError::MissingAction(
            entry.resource.clone(),
        ));
    }

    let (decision_name, is_allow) =
        find_by_name(&entry.decision, &[("Allow", true), ("Deny", false)])
            .ok_or_else(|| AclUserValidationError::InvalidDecision(entry.decision.clone()))?;

    // Each item of `source_ips` is a single address, or a network such as `10.0.0.0/8`.
    let parse_source = |text: &String| {
        let text = text.trim();
        text.parse::<IpAddr>()
            .map(IpNet::from)
            .or_else(|_| text.parse::<IpNet>())
            .map_err(|_| AclUserValidationError::InvalidSourceIp(text.to_owned()))
    };
    let source_ips = entry
        .source_ips
        .iter()
        .map(parse_source)
        .collect::<Result<_, _>>()?;

    let normalized = PolicyEntryInfo {
        actions: action_names,
        decision: decision_name.to_owned(),
        resource: resource.text(),
        source_ips: entry.source_ips.clone(),
    };
    let rule = AclPolicyRule {
        resource,
        actions,
        source_ips,
        is_allow_rule: is_allow,
    };
    Ok((normalized, rule))
}

/// A user whose permissions are parsed and sorted for access decisions.
#[derive(Debug)]
pub struct CompiledAclUser {
    /// The user's row in the user table.
    pub user: AclUser,
    /// Enforces the user's quota, if there is one.
    pub quota: Option<Arc<QuotaLimiter>>,
    secret: SigningKey,
    /// The rules of the custom policy, in order of precedence.
    custom_rules: Vec<AclPolicyRule>,
    /// The rules of the default policy, which apply only if no custom rule matches.
    default_rules: Vec<AclPolicyRule>,
}

impl CompiledAclUser {
    /// Compiles a stored user's policies into rules for access checks. `previous` is the previous
    /// version of the same user, whose quota usage carries over.
    ///
    /// If any policy entry is invalid, the user gets no permissions at all.
    pub fn new(user: AclUser, previous: Option<&Self>) -> Self {
        let previous_limiter = previous.and_then(|previous| previous.quota.as_ref());

        let rules_by_policy_type = Self::compile_rules(&user, CUSTOM)
            .and_then(|custom_rules| Ok((custom_rules, Self::compile_rules(&user, DEFAULT)?)));
        let (custom_rules, default_rules) = rules_by_policy_type.unwrap_or_else(|reason| {
            // Drop all of the user's rules. The invalid entry may be a deny rule, so skipping only
            // that entry could grant the access that the entry was meant to forbid.
            tracing::error!(
                user = user.username,
                "the user has no permission, because one cannot be read: {reason}"
            );
            (Vec::new(), Vec::new())
        });

        Self {
            secret: SigningKey::new(&user.password),
            quota: QuotaLimiter::new(QuotaScope::User, user.quota, previous_limiter),
            custom_rules,
            default_rules,
            user,
        }
    }

    /// Compiles the user's policies of one type into rules, in the order in which they are checked.
    fn compile_rules(
        user: &AclUser,
        policy_type: &str,
    ) -> Result<Vec<AclPolicyRule>, AclUserValidationError> {
        let mut rules = user
            .policies
            .iter()
            .filter(|policy| policy.policy_type.as_deref() == Some(policy_type))
            .flat_map(|policy| &policy.entries)
            .map(|entry| parse_entry(entry).map(|(_, rule)| rule))
            .collect::<Result<Vec<_>, _>>()?;

        // The first matching rule decides, so put the rules with the most specific resources first.
        // Among equally specific rules, deny rules come before allow rules.
        rules.sort_by_key(|rule| (rule.resource.rank(), rule.is_allow_rule));
        Ok(rules)
    }

    /// Whether this is a super user, who may do everything regardless of permissions.
    pub fn is_super(&self) -> bool {
        self.user.user_type == AclUserType::Super
    }

    /// Checks that the user has signed a request and is not disabled.
    pub fn authenticate(
        &self,
        is_signed: impl FnOnce(&SigningKey) -> bool,
    ) -> Result<(), AclAccessDenied> {
        let name = || self.user.username.clone();
        if !is_signed(&self.secret) || self.user.password.is_empty() {
            return Err(AclAccessDenied::Signature(name()));
        }
        match self.user.user_status {
            AclUserStatus::Enable => Ok(()),
            AclUserStatus::Disable => Err(AclAccessDenied::Disabled(name())),
        }
    }

    /// Checks that the user has all the `required` permissions when connecting from the address
    /// `from`.
    pub fn authorize(
        &self,
        from: IpAddr,
        required: &RequiredAclPermissions<'_>,
    ) -> Result<(), AclAccessDenied> {
        if self.is_super() {
            return Ok(());
        }

        let forbidden = |missing: String| AclAccessDenied::Forbidden {
            user: self.user.username.clone(),
            missing,
        };
        if required.needs_super_user {
            return Err(forbidden(
                "only super users may send this request".to_owned(),
            ));
        }

        match required.resources.iter().find(|r| !self.allows(from, r)) {
            Some(resource) => Err(forbidden(describe_permission(resource))),
            None => Ok(()),
        }
    }

    /// Whether the first rule that matches the request is an allow rule. Without a matching rule,
    /// access is denied.
    fn allows(&self, from: IpAddr, resource: &RequestedAclResource<'_>) -> bool {
        let is_match = |rule: &&AclPolicyRule| {
            rule.actions.intersects(resource.actions)
                && rule.resource.covers(resource)
                && (rule.source_ips.is_empty()
                    || rule.source_ips.iter().any(|net| net.contains(&from)))
        };
        self.custom_rules
            .iter()
            .find(is_match)
            .or_else(|| self.default_rules.iter().find(is_match))
            .is_some_and(|rule| rule.is_allow_rule)
    }
}

/// Returns the name of the permission that is needed to access `resource`. The name is shown in the
/// error message when access is denied.
fn describe_permission(resource: &RequestedAclResource<'_>) -> String {
    // Skip the first element of `ACTIONS`. It is `All`, which would match every action.
    let actions: Vec<&str> = ACTIONS[1..]
        .iter()
        .filter(|(_, action)| resource.actions.intersects(*action))
        .map(|(name, _)| *name)
        .collect();
    let kind = kind_name(resource.kind);
    format!(
        "{} on {kind}:{}",
        actions.join(" or "),
        quoted(&resource.name)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a user from permissions such as `Topic:a Pub,Sub Allow 10.0.0.0/8`. The permissions
    /// that follow the word `Default` belong to the default policy.
    fn account(permissions: &[&str]) -> Result<CompiledAclUser, AclUserValidationError> {
        let info = UserInfo {
            password: Some("secret".to_owned()),
            username: "u".to_owned(),
            ..UserInfo::default()
        };
        let mut user = AclUser::create(&info)?;

        for text in permissions {
            let (kind, text) = match text.strip_prefix("Default ") {
                Some(text) => ("default", text),
                None => ("custom", *text),
            };
            let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
            let words: Vec<&str> = text.split(' ').collect();
            let entry = PolicyEntryInfo {
                resource: words[0].to_owned(),
                actions: list(words[1]),
                decision: words[2].to_owned(),
                source_ips: words.get(3).map(|text| list(text)).unwrap_or_default(),
            };
            user = user.granted(&[PolicyInfo {
                entries: vec![entry],
                policy_type: Some(kind.to_owned()),
            }])?;
        }

        Ok(CompiledAclUser::new(user, None))
    }

    fn may(
        account: &CompiledAclUser,
        kind: AclResourceType,
        name: &str,
        actions: AclActionSet,
    ) -> bool {
        let resource = RequestedAclResource {
            kind,
            name: name.into(),
            actions,
        };
        let wanted = RequiredAclPermissions {
            resources: [resource].into_iter().collect(),
            ..RequiredAclPermissions::default()
        };
        account
            .authorize("10.1.2.3".parse().unwrap(), &wanted)
            .is_ok()
    }

    #[test]
    fn the_most_specific_entry_wins_and_deny_wins_over_allow() {
        let publish = AclActionSet::PUB;
        let subscribe = AclActionSet::SUB;
        for (permissions, name, actions, expected) in [
            (&[][..], "a", publish, false),
            (&["Topic:a pub ALLOW"], "a", publish, true),
            (&["Topic:a Pub Allow"], "a", subscribe, false),
            (&["Topic:a Pub Allow"], "a", subscribe.or(publish), true),
            (&["Topic:a Pub Allow"], "ab", publish, false),
            (&["Group:a Pub Allow"], "a", publish, false),
            (&["Namespace:a Pub Allow"], "a", publish, false),
            (
                &["Topic:a* Pub Allow", "Topic:ab Pub Deny"],
                "ab",
                publish,
                false,
            ),
            (
                &["Topic:a* Pub Deny", "Topic:ab Pub Allow"],
                "ab",
                publish,
                true,
            ),
            (
                &["Topic:a* Pub Deny", "Topic:ab* Pub Allow"],
                "abc",
                publish,
                true,
            ),
            (
                &["Topic:ab* Pub Deny", "Topic:a* Pub Allow"],
                "abc",
                publish,
                false,
            ),
            (
                &["Topic:* Pub Deny", "Topic:a* Pub Allow"],
                "abc",
                publish,
                true,
            ),
            (&["* All Deny", "Topic:* Pub Allow"], "abc", publish, true),
            (&["* All Allow", "Topic:* Pub Deny"], "abc", publish, false),
            (
                &["Topic:a Pub Deny 10.1.0.0/16", "* Pub Allow"],
                "a",
                publish,
                false,
            ),
            (
                &["Topic:a Pub Deny 10.2.0.0/16", "* Pub Allow"],
                "a",
                publish,
                true,
            ),
            (&["Topic:a Pub Allow 10.1.2.4,10.1.2.3"], "a", publish, true),
            (
                &["Default Topic:a Pub Deny", "* Pub Allow"],
                "a",
                publish,
                true,
            ),
            (
                &["Default Topic:* Pub Allow", "Topic:b Pub Deny"],
                "a",
                publish,
                true,
            ),
            (
                &["Default Topic:* Pub Allow", "Topic:a Pub Deny"],
                "a",
                publish,
                false,
            ),
        ] {
            let account = account(permissions).unwrap();
            let allowed = may(&account, AclResourceType::Topic, name, actions);
            assert_eq!(allowed, expected, "{permissions:?} {name}");
        }
    }

    #[test]
    fn invalid_permissions_are_rejected_with_an_explanation() {
        for (permission, expected) in [
            (
                "topics:a Pub Allow",
                "resource topics:a: expected Topic:name",
            ),
            ("Topic: Pub Allow", "resource Topic:: expected"),
            ("Topic:a*b Pub Allow", "resource Topic:a*b: expected"),
            ("Topic:a Publish Allow", "action Publish: expected All"),
            ("Topic:a Any Allow", "action Any: expected All"),
            ("Topic:a Pub Grant", "decision Grant: expected Allow"),
            (
                "Topic:a Pub Allow 10.0.0",
                "sourceIp 10.0.0: expected an address",
            ),
        ] {
            let error = account(&[permission]).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn permissions_are_replaced_and_revoked_by_resource() {
        let user = account(&["Topic:a Pub Allow", "topic:b pub allow", "Topic:a Sub Deny"]);
        let user = user.unwrap().user;
        let entries = &user.policies[0].entries;
        assert_eq!(entries.len(), 2);
        assert_eq!(
            (&*entries[0].actions[0], &*entries[0].decision),
            ("Sub", "Deny")
        );
        let less = user.revoked(None, Some("Topic:a")).unwrap();
        assert_eq!(less.policies[0].entries[0].resource, "Topic:b");
        assert_eq!(less.revoked(None, Some("Topic:b")).unwrap().acl(""), None);
        assert!(user.revoked(None, None).unwrap().policies.is_empty());
    }

    #[test]
    fn accounts_of_plain_acl_become_users_with_the_same_permissions() {
        let text = |text: &str| Some(text.to_owned());
        let config = PlainAccessConfig {
            access_key: "billing".to_owned(),
            secret_key: text("a-secret"),
            default_topic_perm: text("SUB"),
            default_group_perm: text("DENY"),
            topic_perms: Some(vec!["a=DENY".to_owned(), "b = PUB|SUB".to_owned()]),
            group_perms: Some(vec!["%RETRY%g=SUB".to_owned()]),
            ..PlainAccessConfig::default()
        };
        let account = CompiledAclUser::new(AclUser::migrated(&config).unwrap(), None);

        for (kind, name, actions, expected) in [
            (AclResourceType::Topic, "a", AclActionSet::SUB, false),
            (AclResourceType::Topic, "b", AclActionSet::PUB, true),
            (AclResourceType::Topic, "c", AclActionSet::SUB, true),
            (AclResourceType::Topic, "c", AclActionSet::PUB, false),
            (AclResourceType::Group, "g", AclActionSet::SUB, true),
            (AclResourceType::Group, "h", AclActionSet::SUB, false),
        ] {
            assert_eq!(may(&account, kind, name, actions), expected, "{name}");
        }

        let admin = PlainAccessConfig {
            admin: Some(true),
            ..config
        };
        assert!(CompiledAclUser::new(AclUser::migrated(&admin).unwrap(), None).is_super());
    }
}
