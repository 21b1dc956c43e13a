//! References from the other custom resources to their RocketCluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

// This type has no doc comment, because schemars would add it to the description of every field of
// this type.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
pub struct LocalClusterReference {
    /// The name of a RocketCluster in the same namespace as this resource.
    #[schemars(length(min = 1, max = 41))]
    pub name: String,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
pub struct ClusterReference {
    /// The name of the RocketCluster.
    #[schemars(length(min = 1, max = 41))]
    pub name: String,
    /// The namespace of the RocketCluster. A cluster in another namespace must list this resource's
    /// namespace in `spec.tenants`. Default: the namespace of this resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub namespace: Option<String>,
}
