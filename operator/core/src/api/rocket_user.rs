//! `RocketUser`: a user of a RocketCluster, with permissions and a Secret.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cluster_reference::ClusterReference;
use super::metadata_status::MetadataResourceStatus;
use super::quota::QuotaSpec;
use super::secret_reference::{PasswordSecretReference, SecretReference};
use super::security::RenewalSpec;

/// A user of a RocketCluster.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "rocketcluster.io",
    version = "v1beta1",
    kind = "RocketUser",
    plural = "rocketusers",
    namespaced,
    doc = "A user of a RocketCluster, with its permissions. The operator writes the username and the password to a Secret.",
    status = "MetadataResourceStatus",
    derive = "PartialEq",
    cel,
    label("servicebinding.io/provisioned-service", "true"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "User", type_ = "string", json_path = ".status.name"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status"),
    printcolumn(name = "Groups", type_ = "integer", json_path = ".status.readyBrokerGroups", description = "broker groups on which the user matches its spec"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("(has(self.spec.user) ? self.spec.user : self.metadata.name) == (has(oldSelf.spec.user) ? oldSelf.spec.user : oldSelf.metadata.name)")
        .message("spec.user cannot be changed, because clients sign in with it: create another RocketUser"),
    validation = Rule::new("!((has(self.spec.user) ? self.spec.user : self.metadata.name).matches('^(admin|rocketcluster(-[0-9]+)?)$'))")
        .message("the user names admin and rocketcluster are reserved for the RocketCluster itself: choose another name with spec.user"),
    validation = Rule::new("!has(self.spec.passwordSecretRef) || self.spec.passwordSecretRef.name != (has(self.spec.bindingSecretRef) ? self.spec.bindingSecretRef.name : self.metadata.name + '-rocketmq-user')")
        .message("spec.passwordSecretRef names the Secret that the operator writes: use different names for the password Secret and the binding Secret"),
)]
#[x_kube(
    validation = Rule::new("self.clusterRef == oldSelf.clusterRef").field_path(".clusterRef")
        .message("spec.clusterRef cannot be changed: create another RocketUser"),
)]
#[serde(rename_all = "camelCase")]
pub struct RocketUserSpec {
    /// The RocketCluster in which the user is created. The cluster must have
    /// `spec.security.authentication` set. The reference cannot be changed.
    pub cluster_ref: ClusterReference,
    /// The name of the user in RocketMQ. It cannot be changed. Default: `metadata.name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), regex(pattern = r"^[a-zA-Z0-9._-]+$"))]
    pub user: Option<String>,
    /// The topics to which the user may send messages. A name that ends with `*` matches all topics
    /// with that prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 256),
        inner(length(min = 1, max = 255), regex(pattern = r"^[%|a-zA-Z0-9_-]*[*]?$"))
    )]
    pub publish: Vec<String>,
    /// The topics that the user may consume, using one of the groups in `consumerGroups`. A name
    /// that ends with `*` matches all topics with that prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 256),
        inner(length(min = 1, max = 255), regex(pattern = r"^[%|a-zA-Z0-9_-]*[*]?$"))
    )]
    pub consume: Vec<String>,
    /// The consumer groups that the user may use. A name that ends with `*` matches all groups with
    /// that prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 256),
        inner(length(min = 1, max = 255), regex(pattern = r"^[%|a-zA-Z0-9_-]*[*]?$"))
    )]
    pub consumer_groups: Vec<String>,
    /// Additional permissions, with one entry for each resource. An entry overrides the permissions
    /// that the fields `publish`, `consume` and `consumerGroups` grant for the same resource.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 256),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["resource"])
    )]
    pub permissions: Vec<UserPermission>,
    /// If true, the user has all permissions.
    #[serde(default)]
    pub super_user: bool,
    /// Limits for the user across all topics. Each broker enforces them separately. Set `quota: {}`
    /// to remove all limits. If you omit this field, the brokers keep the existing limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<QuotaSpec>,
    /// Your own Secret that contains the user's password. The operator waits until this Secret
    /// exists, and never creates or changes it. Default: the operator generates a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret_ref: Option<PasswordSecretReference>,
    /// The Secret that the operator writes for the application. It contains the username, the
    /// password, the cluster's addresses and the certificates. Default: NAME-rocketmq-user, where
    /// NAME is the name of this resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding_secret_ref: Option<SecretReference>,
    /// Renews the user's password. The old password stays valid for an overlap period. The new
    /// password comes with a new username of the form NAME@GENERATION, which is also written to the
    /// Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub password_renewal: Option<RenewalSpec>,
    /// If true, the user's Secret also contains a client certificate, in tls.crt and tls.key. This
    /// requires a cluster whose certificates are issued by the operator's own CA.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub client_certificate: bool,
}

/// A permission of a user.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct UserPermission {
    /// The resource to which the permission applies, written as `Topic:name`, `Group:name` or
    /// `Cluster:name`. A name that ends with `*` matches all names with that prefix. A single `*`
    /// matches all resources.
    #[schemars(
        length(min = 1, max = 262),
        regex(pattern = r"^([*]|(Topic|Group|Cluster):[%|a-zA-Z0-9_-]*[*]?)$")
    )]
    pub resource: String,
    /// The actions that the permission allows or denies.
    #[schemars(length(min = 1, max = 8))]
    pub actions: Vec<UserAction>,
    /// Whether the actions are allowed or denied. If two permissions match a request, the more
    /// specific permission applies.
    #[serde(default)]
    pub decision: PermissionDecision,
    /// The client IP addresses or networks to which the permission applies, such as 10.0.0.0/8.
    /// Default: all addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 50)))]
    pub source_ips: Vec<String>,
}

/// An ACL action, named as in Apache RocketMQ.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserAction {
    All,
    Pub,
    Sub,
    Create,
    Update,
    Delete,
    Get,
    List,
}

impl UserAction {
    /// Returns the name of the action in the brokers' ACLs.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::All => "All",
            Self::Pub => "Pub",
            Self::Sub => "Sub",
            Self::Create => "Create",
            Self::Update => "Update",
            Self::Delete => "Delete",
            Self::Get => "Get",
            Self::List => "List",
        }
    }
}

/// Whether a permission allows or denies its actions.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PermissionDecision {
    #[default]
    Allow,
    Deny,
}

impl PermissionDecision {
    /// Returns the name of the decision in the brokers' ACLs.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "Allow",
            Self::Deny => "Deny",
        }
    }
}
