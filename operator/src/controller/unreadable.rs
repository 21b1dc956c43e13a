//! Handles objects that this operator cannot parse, most often because a newer CRD has more fields.
//! The operator changes nothing for such an object. If it just ignored the unknown fields, it might
//! ignore a safeguard that the user has asked for.

use std::borrow::Cow;
use std::fmt::Debug;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use kube::core::NamespaceResourceScope;
use kube::{Resource, ResourceExt as _};
use operator_core::api::from_value_strict;
use operator_core::status::{NOT_READABLE, unreadable_conditions};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::context::ReconcileContext;
use super::status::{now, patch};
use super::warn;

/// Wraps the result of parsing an object, so that a list or a watch can continue past an object
/// that cannot be parsed. The `kube` crate has a type of the same name. This type differs in two
/// ways: it treats unknown fields in the spec as a parse error, and it keeps the spec and status of
/// an object that it cannot parse.
#[derive(Clone, Debug)]
pub struct DeserializeGuard<K>(pub Result<K, UnreadableObject>);

/// What is known of an object that cannot be read.
#[derive(Clone, Debug)]
pub struct UnreadableObject {
    pub error: String,
    pub metadata: ObjectMeta,
    pub spec: Value,
    pub status: Value,
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for DeserializeGuard<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let object = Value::deserialize(deserializer)?;
        Ok(Self(match from_value_strict(&object) {
            Ok(parsed) => Ok(parsed),
            Err(error) => Err(UnreadableObject {
                error: error.to_string(),
                metadata: ObjectMeta::deserialize(&object["metadata"]).map_err(D::Error::custom)?,
                spec: object["spec"].clone(),
                status: object["status"].clone(),
            }),
        }))
    }
}

impl<K: Resource> Resource for DeserializeGuard<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic)
    }

    fn group(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::group(dynamic)
    }

    fn version(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::version(dynamic)
    }

    fn plural(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic)
    }

    fn meta(&self) -> &ObjectMeta {
        match &self.0 {
            Ok(object) => object.meta(),
            Err(unreadable) => &unreadable.metadata,
        }
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        match &mut self.0 {
            Ok(object) => object.meta_mut(),
            Err(unreadable) => &mut unreadable.metadata,
        }
    }
}

/// Reports an object that the operator cannot deserialize. The problem is written to the object's
/// conditions and to an event, and the new conditions are returned. Returns `None` for a readable
/// object.
///
/// The rest of the status is kept, including what a newer operator has written.
pub(super) async fn report<K>(
    context: &ReconcileContext,
    object: &DeserializeGuard<K>,
) -> Option<Vec<Condition>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned,
{
    let UnreadableObject {
        error,
        metadata,
        status,
        ..
    } = object.0.as_ref().err()?;

    let message = format!(
        "{error}. Nothing is changed for this object: correct it, or upgrade the operator, which has version {}",
        context.defaults.tag
    );
    let old_conditions: Vec<Condition> =
        Vec::deserialize(&status["conditions"]).unwrap_or_default();
    let conditions = unreadable_conditions(&old_conditions, metadata.generation, &message, &now());

    // If the conditions are unchanged, the problem has been reported already.
    if conditions == old_conditions {
        return Some(conditions);
    }

    let namespace = object.namespace().unwrap_or_default();
    let name = object.name_any();
    tracing::warn!(namespace, name, kind = %K::kind(&()), error, "cannot read the resource");
    warn(context, object, NOT_READABLE, &message).await;

    let mut status = status.as_object().cloned().unwrap_or_default();
    status.insert("observedGeneration".to_owned(), json!(metadata.generation));
    status.insert("conditions".to_owned(), json!(conditions));
    // A failed patch is only logged, because the API server may reject every write to an unreadable
    // object. The user still gets the event.
    if let Err(error) = patch::<K>(context, &namespace, &name, &status).await {
        tracing::warn!(namespace, name, %error, "cannot write the status");
    }
    Some(conditions)
}
