//! Decodes each object of a list or watch separately.
//!
//! The API server stores values that our types cannot hold, and any tenant can write them. One such
//! object must not fail a whole list.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// An object without its `managedFields`, or the reason why it cannot be decoded.
#[derive(Clone, Debug)]
pub struct Decoded<K>(pub Result<K, Box<DecodeError>>);

#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot decode {kind} {}: {cause}", format_name(metadata))]
pub struct DecodeError {
    kind: String,
    /// Only the namespace, the name and the resource version are set.
    pub metadata: ObjectMeta,
    cause: String,
}

fn format_name(metadata: &ObjectMeta) -> String {
    let parts = metadata.namespace.iter().chain(&metadata.name);
    crate::objects::list_utils::join(parts, "/")
}

impl<'de, K: Resource<DynamicType = ()> + DeserializeOwned> Deserialize<'de> for Decoded<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut object = Value::deserialize(deserializer)?;
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("managedFields");
        }
        let field = |name| Some(object.get("metadata")?.get(name)?.as_str()?.to_owned());
        Ok(Self(K::deserialize(&object).map_err(|error| {
            Box::new(DecodeError {
                kind: K::kind(&()).into_owned(),
                metadata: ObjectMeta {
                    namespace: field("namespace"),
                    name: field("name"),
                    resource_version: field("resourceVersion"),
                    ..ObjectMeta::default()
                },
                cause: error.to_string(),
            })
        })))
    }
}

impl<K: Resource> Resource for Decoded<K> {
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

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        self.0.as_ref().map_or_else(|it| &it.metadata, K::meta)
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.as_mut().map_or_else(|it| &mut it.metadata, K::meta_mut)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_invalid_object_is_named_and_does_not_affect_the_others() {
        let late = "9999-12-31T23:59:59Z";
        let list = json!([
            { "metadata": { "name": "a", "managedFields": [{ "time": late }] } },
            { "metadata": { "name": "b", "namespace": "shop", "creationTimestamp": late } },
        ]);
        let [first, second]: [Decoded<Service>; 2] = serde_json::from_value(list).expect("a list");
        assert_eq!(first.0.expect("decoded").metadata.managed_fields, None);
        let error = second.0.expect_err("out of range").to_string();
        assert!(error.starts_with("cannot decode Service shop/b: "), "{error}");
    }
}
