//! Access control: who may do what with which topics and groups.
//!
//! [`plain`] implements the accounts of upstream's `plain_acl.yml`, and [`users`] implements the
//! users of RocketMQ 5.3. The broker's request table says which permissions a request needs. This
//! module decides whether the sender has those permissions.

pub mod address;
pub mod plain;
pub mod users;

use std::borrow::Cow;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use remoting::signature::SigningKey;
use smallvec::SmallVec;

/// A set of actions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AclActionSet(u8);

impl AclActionSet {
    /// No action.
    pub const NONE: Self = Self(0);
    /// Send messages.
    pub const PUB: Self = Self(1);
    /// Consume messages.
    pub const SUB: Self = Self(2);
    /// Create a resource.
    pub const CREATE: Self = Self(4);
    /// Update a resource.
    pub const UPDATE: Self = Self(8);
    /// Delete a resource.
    pub const DELETE: Self = Self(16);
    /// Read settings and statistics.
    pub const GET: Self = Self(32);
    /// List names.
    pub const LIST: Self = Self(64);
    /// All actions.
    pub const ALL: Self = Self(127);

    /// Returns the union of the two sets.
    #[must_use]
    pub const fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether the two sets have an action in common.
    pub const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Whether the set is empty.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// The kind of resource that a request accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclResourceType {
    /// A topic.
    Topic,
    /// A consumer group.
    Group,
    /// The broker itself.
    Cluster,
}

/// A resource that a request accesses, and the actions that the request performs on it. Permission
/// for any one of the actions is sufficient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedAclResource<'a> {
    /// The kind of the resource.
    pub kind: AclResourceType,
    /// The name of the resource.
    pub name: Cow<'a, str>,
    /// The actions that the request performs on the resource.
    pub actions: AclActionSet,
}

/// The permissions that a request requires.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredAclPermissions<'a> {
    /// All resources that the request accesses.
    pub resources: SmallVec<RequestedAclResource<'a>, 2>,
    /// Whether only administrators may send the request. Applies to `plain_acl.yml` accounts.
    pub needs_admin: bool,
    /// Whether only super users may send the request. Applies to the users of RocketMQ 5.3.
    pub needs_super_user: bool,
}

/// The maximum length in bytes of a name that is quoted in a denial message or in the audit log.
/// Valid user, topic and group names never exceed this length.
pub const MAX_QUOTED_BYTES: usize = 255;

/// Makes client-supplied text safe to quote in a denial message: truncates it and replaces control
/// characters.
pub fn quoted(text: &str) -> String {
    let prefix = &text[..text.floor_char_boundary(MAX_QUOTED_BYTES)];
    let ellipsis = if prefix.len() < text.len() { "…" } else { "" };
    prefix.replace(char::is_control, "?") + ellipsis
}

/// Why a request is denied. The message is sent to the client and does not reveal whether a user
/// exists.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AclAccessDenied {
    /// The request has no access key.
    #[error(
        "access control is on, and the request is not signed: give the client an access key and a secret key"
    )]
    Unsigned,
    /// The user is unknown.
    #[error("Check signature failed for accessKey={0}")]
    Unknown(String),
    /// The request was signed with the wrong secret, or was modified in transit.
    #[error("Check signature failed for accessKey={0}")]
    Signature(String),
    /// The RocketMQ 5.3 user is disabled.
    #[error("User:{0} is disabled")]
    Disabled(String),
    /// The RocketMQ 5.3 user lacks a permission.
    #[error("User:{user} has no permission: {missing}")]
    Forbidden {
        /// The user's name.
        user: String,
        /// The permission that the user lacks.
        missing: String,
    },
    /// The `plain_acl.yml` account lacks a permission.
    #[error("accessKey={user} has no permission: {missing}")]
    Permission {
        /// The user's name.
        user: String,
        /// The permission that the user lacks.
        missing: String,
    },
}

impl AclAccessDenied {
    /// Denies an unknown user. This function still checks the signature against a dummy key, so
    /// that the response time does not reveal whether the user exists.
    pub(crate) fn unknown(user: &str, is_signed: impl FnOnce(&SigningKey) -> bool) -> Self {
        static NOBODY: LazyLock<SigningKey> = LazyLock::new(|| SigningKey::new(""));
        std::hint::black_box(is_signed(&NOBODY));
        Self::Unknown(quoted(user))
    }
}

/// Counts of denied requests, for metrics.
#[derive(Debug, Default)]
pub struct AclDenialCounters {
    /// Requests without a user, or from an unknown or disabled user.
    pub unsigned: AtomicU64,
    /// Requests with an invalid signature.
    pub bad_signature: AtomicU64,
    /// Requests whose user lacks a permission.
    pub no_permission: AtomicU64,
}

impl AclDenialCounters {
    /// Counts one denied request.
    pub fn count(&self, denied: &AclAccessDenied) {
        let counter = match denied {
            AclAccessDenied::Unsigned
            | AclAccessDenied::Unknown(_)
            | AclAccessDenied::Disabled(_) => &self.unsigned,
            AclAccessDenied::Signature(_) => &self.bad_signature,
            AclAccessDenied::Permission { .. } | AclAccessDenied::Forbidden { .. } => {
                &self.no_permission
            }
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}
