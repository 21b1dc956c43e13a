//! The one way in which the API refers to a Secret.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

// A doc comment would become part of the description of each field.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
pub struct SecretReference {
    /// The name of a Secret in the namespace of this object.
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$")
    )]
    pub name: String,
}
