//! Parses only the AdmissionReview fields that sidecar injection needs. The input is untrusted and
//! can have any size or shape.

use std::cell::Cell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Maximum number of JSON values to keep when parsing an AdmissionReview. This is enough for a pod
/// with 4,000 container ports.
const MAX_JSON_VALUES: usize = 20_000;

/// A mask that selects which parts of a JSON value to keep.
///
/// Scalars are kept as they are. Arrays and objects keep only their selected children.
enum FieldMask {
    Shallow,
    /// Keeps all key-value pairs of a JSON object. Nested arrays and objects are emptied.
    Entries,
    /// Keeps only the listed fields of an object.
    Fields(&'static [(&'static str, FieldMask)]),
    /// Keeps all elements of an array, each filtered by the given mask.
    Elements(&'static FieldMask),
}

/// The pod fields that the injector reads, and the request fields that the response needs.
const REVIEW_MASK: FieldMask = FieldMask::Fields(&[(
    "request",
    FieldMask::Fields(&[
        ("uid", FieldMask::Shallow),
        ("namespace", FieldMask::Shallow),
        ("dryRun", FieldMask::Shallow),
        ("object", POD_MASK),
    ]),
)]);

const POD_MASK: FieldMask = FieldMask::Fields(&[
    (
        "metadata",
        FieldMask::Fields(&[
            ("name", FieldMask::Shallow),
            ("generateName", FieldMask::Shallow),
            ("labels", FieldMask::Entries),
            ("annotations", FieldMask::Entries),
        ]),
    ),
    (
        "spec",
        FieldMask::Fields(&[
            ("hostNetwork", FieldMask::Shallow),
            ("hostUsers", FieldMask::Shallow),
            ("os", FieldMask::Fields(&[("name", FieldMask::Shallow)])),
            ("nodeSelector", FieldMask::Entries),
            ("initContainers", FieldMask::Elements(&CONTAINER_MASK)),
            ("containers", FieldMask::Elements(&CONTAINER_MASK)),
            ("volumes", FieldMask::Elements(&VOLUME_MASK)),
            ("readinessGates", FieldMask::Elements(&FieldMask::Entries)),
            ("securityContext", FieldMask::Fields(&[("runAsUser", FieldMask::Shallow)])),
        ]),
    ),
]);

const CONTAINER_MASK: FieldMask = FieldMask::Fields(&[
    ("name", FieldMask::Shallow),
    ("restartPolicy", FieldMask::Shallow),
    ("startupProbe", FieldMask::Shallow),
    (
        "securityContext",
        FieldMask::Fields(&[
            ("runAsUser", FieldMask::Shallow),
            (
                "capabilities",
                FieldMask::Fields(&[("add", FieldMask::Elements(&FieldMask::Shallow))]),
            ),
        ]),
    ),
    (
        "resources",
        FieldMask::Fields(&[("requests", FieldMask::Entries), ("limits", FieldMask::Entries)]),
    ),
    ("ports", FieldMask::Elements(&FieldMask::Entries)),
    ("volumeMounts", FieldMask::Elements(&NAME_ONLY_MASK)),
]);

const VOLUME_MASK: FieldMask = FieldMask::Fields(&[
    ("name", FieldMask::Shallow),
    (
        "projected",
        FieldMask::Fields(&[("sources", FieldMask::Elements(&PROJECTED_VOLUME_SOURCE_MASK))]),
    ),
]);

const PROJECTED_VOLUME_SOURCE_MASK: FieldMask = FieldMask::Fields(&[(
    "serviceAccountToken",
    FieldMask::Fields(&[("audience", FieldMask::Shallow)]),
)]);

const NAME_ONLY_MASK: FieldMask = FieldMask::Fields(&[("name", FieldMask::Shallow)]);

/// Parses the AdmissionReview fields that injection needs. Fails if the JSON is invalid or these
/// fields contain more than `MAX_JSON_VALUES` values.
pub fn parse(bytes: &[u8]) -> Result<Value, serde_json::Error> {
    let remaining = Cell::new(MAX_JSON_VALUES);
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let review = FieldMaskVisitor { mask: &REVIEW_MASK, remaining: &remaining };
    let review = review.deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(review)
}

#[derive(Clone, Copy)]
struct FieldMaskVisitor<'a> {
    mask: &'static FieldMask,
    remaining: &'a Cell<usize>,
}

impl FieldMaskVisitor<'_> {
    fn with_mask(self, mask: &'static FieldMask) -> Self {
        Self { mask, ..self }
    }
}

impl<'de> DeserializeSeed<'de> for FieldMaskVisitor<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        let remaining = self.remaining.get().checked_sub(1);
        let remaining = remaining.ok_or_else(|| {
            D::Error::custom(format!(
                "the AdmissionReview has too many JSON values; the limit is {MAX_JSON_VALUES}"
            ))
        })?;
        self.remaining.set(remaining);
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldMaskVisitor<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        if let FieldMask::Elements(mask) = self.mask {
            while let Some(value) = list.next_element_seed(self.with_mask(mask))? {
                values.push(value);
            }
        } else {
            while list.next_element::<IgnoredAny>()?.is_some() {}
        }
        Ok(Value::Array(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut values = Map::new();
        match self.mask {
            FieldMask::Entries => {
                while let Some(key) = map.next_key::<String>()? {
                    let value = map.next_value_seed(self.with_mask(&FieldMask::Shallow))?;
                    values.insert(key, value);
                }
            }
            FieldMask::Fields(fields) => {
                while let Some(key) = map.next_key::<String>()? {
                    match fields.iter().find(|(name, _)| *name == key) {
                        Some((_, mask)) => {
                            let value = map.next_value_seed(self.with_mask(mask))?;
                            values.insert(key, value);
                        }
                        None => {
                            map.next_value::<IgnoredAny>()?;
                        }
                    }
                }
            }
            FieldMask::Shallow | FieldMask::Elements(_) => {
                while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
            }
        }
        Ok(Value::Object(values))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn keeps_only_fields_needed_for_injection() {
        let container = json!({
            "name": "getvpn",
            "restartPolicy": "Always",
            "startupProbe": { "exec": { "command": ["/gm-sidecar"] } },
            "securityContext": { "runAsUser": 0, "capabilities": { "add": ["NET_ADMIN"] } },
            "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
            "env": [{ "name": "A", "value": "b" }],
        });
        let review = json!({
            "kind": "AdmissionReview",
            "request": {
                "uid": "1",
                "namespace": "shop",
                "dryRun": true,
                "userInfo": { "username": "somebody" },
                "object": {
                    "metadata": { "name": "web", "labels": { "app": "web", "odd": 1 }, "annotations": null },
                    "spec": {
                        "hostNetwork": false,
                        "hostUsers": false,
                        "initContainers": [container],
                        "containers": {},
                        "volumes": [{ "name": "data", "emptyDir": {} }],
                    },
                },
            },
        });
        let expected = json!({ "request": {
            "uid": "1",
            "namespace": "shop",
            "dryRun": true,
            "object": {
                "metadata": { "name": "web", "labels": { "app": "web", "odd": 1 }, "annotations": null },
                "spec": {
                    "hostNetwork": false,
                    "hostUsers": false,
                    "initContainers": [{
                        "name": "getvpn",
                        "restartPolicy": "Always",
                        "startupProbe": {},
                        "securityContext": { "runAsUser": 0, "capabilities": { "add": ["NET_ADMIN"] } },
                        "volumeMounts": [{ "name": "data" }],
                    }],
                    "containers": {},
                    "volumes": [{ "name": "data" }],
                },
            },
        } });
        assert_eq!(parse(review.to_string().as_bytes()).expect("read"), expected);
        assert!(parse(b"{} {}").is_err(), "two documents");
    }

    #[test]
    fn skips_long_irrelevant_list_and_rejects_long_relevant_list() {
        let zeros = format!("[0{}]", ",0".repeat(MAX_JSON_VALUES));
        assert_eq!(parse(zeros.as_bytes()).expect("read"), json!([]));
        let containers =
            format!(r#"{{"request":{{"object":{{"spec":{{"containers":{zeros}}}}}}}}}"#);
        let error = parse(containers.as_bytes()).expect_err("too many").to_string();
        assert!(error.starts_with("the AdmissionReview has too many JSON values"), "{error}");
    }
}
