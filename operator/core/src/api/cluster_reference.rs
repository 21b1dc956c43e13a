//! How the other kinds refer to their RocketCluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

// A doc comment would become part of the description of each field.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
pub struct LocalClusterReference {
    /// The name of a RocketCluster in the namespace of this object.
    #[schemars(length(min = 1, max = 41))]
    pub name: String,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
pub struct ClusterReference {
    /// The name of the RocketCluster.
    #[schemars(length(min = 1, max = 41))]
    pub name: String,
    /// Its namespace. Default: that of this object. A cluster in another one must have the
    /// namespace of this object in spec.tenants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub namespace: Option<String>,
}
