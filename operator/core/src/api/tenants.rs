//! Namespaces whose topics, consumer groups and users may refer to a cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::quota::QuotaSpec;

/// The maximum number of tenants. It bounds the cost of the CEL rule that compares every prefix
/// with all others.
pub(super) const MAX_TENANTS: u32 = 128;
/// The maximum number of topics, consumer groups or users of a tenant.
const MAX_OBJECTS: i32 = 5_000;

/// A namespace that may use the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct TenantSpec {
    /// The tenant's namespace. The operator must be configured to watch this namespace.
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub namespace: String,
    /// The tenant's name prefix, which must end with a hyphen, as in `billing-`. All topics and
    /// consumer groups whose names begin with the prefix belong to the tenant. The names of the
    /// tenant's users also begin with it.
    // The pattern excludes capitals, `_` and `%`, so a prefix cannot match system names or the
    // retry topics of other tenants.
    #[schemars(length(min = 2, max = 32), regex(pattern = r"^[a-z][-a-z0-9]*-$"))]
    pub prefix: String,
    /// Limits on the resources that the tenant may create. Lowering a limit does not remove
    /// existing resources.
    #[serde(default)]
    pub quota: TenantQuotaSpec,
    /// Whether the tenant may create topics with `cleanupPolicy: Compaction`. The messages of such a
    /// topic do not expire, so the tenant's quota does not limit the disk space that they use.
    #[serde(default)]
    pub allow_compaction: bool,
}

/// Limits on the resources that a tenant may create.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct TenantQuotaSpec {
    /// The maximum number of topics, including topics that were retained when their RocketTopic was
    /// deleted.
    #[schemars(range(min = 0, max = MAX_OBJECTS))]
    pub topics: i32,
    /// The maximum total number of queues, calculated by adding up the `queues` fields of the
    /// tenant's topics.
    #[schemars(range(min = 0))]
    pub queues: i32,
    /// The maximum number of consumer groups, including groups that were retained when their
    /// RocketConsumerGroup was deleted.
    #[schemars(range(min = 0, max = MAX_OBJECTS))]
    pub consumer_groups: i32,
    /// The maximum number of users.
    #[schemars(range(min = 0, max = MAX_OBJECTS))]
    pub users: i32,
    /// Limits for each user of the tenant. Each broker enforces them separately. The quota of a
    /// RocketUser can lower these limits, but cannot raise them.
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
