//! Namespaces whose topics, consumer groups and users may refer to a cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::quota::QuotaSpec;

/// The most tenants. The API server compares each prefix with all others.
pub(super) const MAX_TENANTS: u32 = 128;
/// The most topics, consumer groups or users of a tenant.
const MAX_OBJECTS: i32 = 5_000;

/// A namespace that may use the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub struct TenantSpec {
    /// The namespace. The operator must watch it.
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub namespace: String,
    /// All topics and consumer groups that begin with it belong to the tenant, and its users have
    /// such names, too. It ends with '-', such as `billing-`.
    // Without capitals, `_` and `%`, it covers neither system names nor the retry topics of others.
    #[schemars(length(min = 2, max = 32), regex(pattern = r"^[a-z][-a-z0-9]*-$"))]
    pub prefix: String,
    /// What the tenant may have. A lower quota takes nothing away that exists.
    #[serde(default)]
    pub quota: TenantQuotaSpec,
}

/// What a tenant may have.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct TenantQuotaSpec {
    /// Topics, including those that were kept when their objects were deleted.
    #[schemars(range(min = 0, max = MAX_OBJECTS))]
    pub topics: i32,
    /// The sum of `queues` of these topics.
    #[schemars(range(min = 0))]
    pub queues: i32,
    /// Consumer groups, including those that were kept.
    #[schemars(range(min = 0, max = MAX_OBJECTS))]
    pub consumer_groups: i32,
    /// Users.
    #[schemars(range(min = 0, max = MAX_OBJECTS))]
    pub users: i32,
    /// Limits of each user on each broker. The quota of a RocketUser can only lower them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub per_user: Option<QuotaSpec>,
}

impl Default for TenantQuotaSpec {
    fn default() -> Self {
        Self {
            topics: 100,
            queues: 1_000,
            consumer_groups: 100,
            users: 20,
            per_user: None,
        }
    }
}
