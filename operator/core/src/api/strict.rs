//! Deserializes a custom resource, and rejects spec fields that this version does not know.
//!
//! `deny_unknown_fields` cannot do this. It would appear in the schema in a form that Kubernetes
//! rejects, and the embedded Kubernetes types do not use it.

use std::cell::OnceCell;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Error as _, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Value};

/// The first field of an object that is unknown or has an invalid value.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {source}")]
pub struct UnreadableField {
    path: String,
    source: Error,
}

/// Deserializes a custom resource. Unknown fields are an error inside `spec`, and are ignored
/// elsewhere.
pub fn from_value_strict<K: DeserializeOwned>(object: &Value) -> Result<K, UnreadableField> {
    let failed = OnceCell::new();
    let root = Field {
        value: object,
        path: String::new(),
        failed: &failed,
    };
    K::deserialize(root).map_err(|source| {
        let failed_path = failed.get().and_then(|path| path.strip_prefix('.'));
        let path = failed_path.unwrap_or("the object").to_owned();
        UnreadableField { path, source }
    })
}

/// A deserializer for a JSON value that tracks the value's path within the object.
struct Field<'a> {
    value: &'a Value,
    /// The path from the root of the object, such as `.spec.broker.pod.env[0]`.
    path: String,
    /// The path of the innermost field with an error.
    failed: &'a OnceCell<String>,
}

impl<'a> Field<'a> {
    fn child(&self, value: &'a Value, path: String) -> Self {
        let failed = self.failed;
        Self {
            value,
            path,
            failed,
        }
    }

    /// Records the path of this field if `result` is the first error, and returns `result`.
    fn locate<T>(self, result: Result<T, Error>) -> Result<T, Error> {
        if result.is_err() {
            self.failed.get_or_init(|| self.path);
        }
        result
    }
}

impl<'de> Deserializer<'de> for Field<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let path = &self.path;
        let result = match self.value {
            Value::Object(fields) => {
                // Treat `null` as absent. The API server drops a `null` only for fields that the
                // CRD declares.
                let fields = fields
                    .iter()
                    .filter(|(_, value)| !value.is_null())
                    .map(|(name, value)| (&**name, self.child(value, format!("{path}.{name}"))));
                MapDeserializer::new(fields).deserialize_any(visitor)
            }
            Value::Array(items) => {
                let items = items
                    .iter()
                    .enumerate()
                    .map(|(index, value)| self.child(value, format!("{path}[{index}]")));
                SeqDeserializer::new(items).deserialize_any(visitor)
            }
            scalar => scalar.deserialize_any(visitor),
        };

        self.locate(result)
    }

    /// Serde calls this method to skip the value of a field that the target struct does not have.
    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.path.starts_with(".spec.") {
            return self.locate(Err(Error::custom("unknown field")));
        }
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let result = self.value.deserialize_enum(name, variants, visitor);
        self.locate(result)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map struct identifier
    }
}

impl<'de> IntoDeserializer<'de, Error> for Field<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::RocketCluster;

    fn read(broker: Value) -> Result<RocketCluster, UnreadableField> {
        from_value_strict(&json!({
            "metadata": {"name": "demo", "newer": 1},
            "spec": {"mode": "dledger", "broker": broker},
            "status": {"newer": 1},
        }))
    }

    #[test]
    fn an_error_names_its_field() {
        let sidecar = |more: Value| json!({"pod": {"sidecars": [{"name": "a"}, more]}});
        for (broker, expected) in [
            (json!({"shards": []}), "shards: unknown field"),
            (
                json!({"failover": {"fencing": {}}}),
                "failover.fencing: unknown field",
            ),
            (
                json!({"failover": {"dataDurability": "Never"}}),
                "failover.dataDurability: unknown variant `Never`",
            ),
            (
                sidecar(json!({"securityContext": {"runAsUsr": 1}})),
                "pod.sidecars[1].securityContext.runAsUsr: unknown field",
            ),
            (
                sidecar(json!({"ports": [{"containerPort": "80"}]})),
                "pod.sidecars[1].ports[0].containerPort: invalid type: string",
            ),
        ] {
            let error = read(broker).unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("spec.broker.{expected}")),
                "{error}"
            );
        }
    }

    #[test]
    fn a_value_that_a_template_left_empty_is_absent() {
        let [with, without] = [
            json!({"cpu": null, "memory": "1Gi"}),
            json!({"memory": "1Gi"}),
        ]
        .map(|limits| read(json!({"resources": {"limits": limits}})).unwrap());
        assert_eq!(with, without);
    }

    #[test]
    fn maps_empty_values_and_fields_outside_of_the_spec_are_accepted() {
        let broker = json!({
            "config": {"anyKey": 1}, "fenced": [], "failover": null, "newer": null,
            "resources": {"limits": {"cpu": 0.5, "example.org/gpu": 1}},
        });
        let lenient = serde_json::from_value(broker.clone()).unwrap();
        assert_eq!(read(broker).unwrap().spec.broker, lenient);
    }
}
