//! Access control: who may do what with which topics and groups.
//!
//! [`plain`] has the accounts of upstream's `plain_acl.yml`, [`users`] the users of 5.3. What a
//! request needs is in the broker's table of requests; the decisions here are functions over data.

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
    /// Nothing.
    pub const NONE: Self = Self(0);
    /// Send messages.
    pub const PUB: Self = Self(1);
    /// Consume messages.
    pub const SUB: Self = Self(2);
    /// Create.
    pub const CREATE: Self = Self(4);
    /// Change.
    pub const UPDATE: Self = Self(8);
    /// Delete.
    pub const DELETE: Self = Self(16);
    /// Read settings and statistics.
    pub const GET: Self = Self(32);
    /// List names.
    pub const LIST: Self = Self(64);
    /// Everything.
    pub const ALL: Self = Self(127);

    /// Both sets together.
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

/// Something that a request concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclResourceType {
    /// A topic.
    Topic,
    /// A consumer group.
    Group,
    /// The broker itself.
    Cluster,
}

/// A topic or group that a request names, and what the request does with it. The permission for one
/// of the actions is enough.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedAclResource<'a> {
    /// Topic or group.
    pub kind: AclResourceType,
    /// Its name.
    pub name: Cow<'a, str>,
    /// What the request does.
    pub actions: AclActionSet,
}

/// What a request needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredAclPermissions<'a> {
    /// Everything that it names.
    pub resources: SmallVec<[RequestedAclResource<'a>; 2]>,
    /// With the accounts of `plain_acl.yml`, only administrators may send it.
    pub needs_admin: bool,
    /// With the users of 5.3, only super users may send it.
    pub needs_super_user: bool,
}

/// Most bytes of a name that a refusal or a line of the audit log repeats. Valid names of users,
/// topics and groups are not longer.
pub const MAX_QUOTED_BYTES: usize = 255;

/// A client's text as a refusal may repeat it: short, and without control characters.
pub fn quoted(text: &str) -> String {
    let kept = &text[..text.floor_char_boundary(MAX_QUOTED_BYTES)];
    let cut = if kept.len() < text.len() { "…" } else { "" };
    kept.replace(char::is_control, "?") + cut
}

/// Why a request is refused. The text is for the client, and does not tell whether a user exists.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AclAccessDenied {
    /// It has no user.
    #[error(
        "access control is on, and the request is not signed: give the client an access key and a secret key"
    )]
    Unsigned,
    /// The user is unknown.
    #[error("Check signature failed for accessKey={0}")]
    Unknown(String),
    /// Another secret, or the request was changed on its way.
    #[error("Check signature failed for accessKey={0}")]
    Signature(String),
    /// A user of 5.3 is disabled.
    #[error("User:{0} is disabled")]
    Disabled(String),
    /// A user of 5.3 lacks a permission.
    #[error("User:{user} has no permission: {missing}")]
    Forbidden {
        /// The user's name.
        user: String,
        /// What the user may not do.
        missing: String,
    },
    /// The user lacks a permission.
    #[error("accessKey={user} has no permission: {missing}")]
    Permission {
        /// The user's name.
        user: String,
        /// What the user may not do.
        missing: String,
    },
}

impl AclAccessDenied {
    /// Refuses an unknown user, after the same work as for a wrong signature.
    pub(crate) fn unknown(user: &str, is_signed: impl FnOnce(&SigningKey) -> bool) -> Self {
        static NOBODY: LazyLock<SigningKey> = LazyLock::new(|| SigningKey::new(""));
        std::hint::black_box(is_signed(&NOBODY));
        Self::Unknown(quoted(user))
    }
}

/// Numbers of refused requests, for metrics.
#[derive(Debug, Default)]
pub struct AclDenialCounters {
    /// Without a user, or with an unknown one.
    pub unsigned: AtomicU64,
    /// With a wrong signature.
    pub bad_signature: AtomicU64,
    /// Without permission.
    pub no_permission: AtomicU64,
}

impl AclDenialCounters {
    /// Counts a refusal.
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
