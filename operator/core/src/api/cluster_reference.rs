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
