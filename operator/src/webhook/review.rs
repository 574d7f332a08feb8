//! Parses only the AdmissionReview fields that injection needs, because any client can send a
//! review of arbitrary size and shape.

use std::cell::Cell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Maximum number of JSON values retained from one review. Even the largest pod that etcd accepts
/// has fewer relevant values.
const MOST_VALUES: usize = 20_000;

/// Selects the children of a JSON value to retain. Scalars are always kept. Arrays and objects with
/// no selected children are kept empty.
enum Kept {
    Kind,
    /// Keeps all entries of an object.
    Entries,
    /// Keeps only the listed fields of an object.
    Fields(&'static [(&'static str, Kept)]),
    /// Keeps all elements of an array, each filtered by the given mask.
    Elements(&'static Kept),
}

/// The pod fields that the injector reads, and the request fields that the response needs.
const REVIEW: Kept = Kept::Fields(&[(
    "request",
    Kept::Fields(&[
        ("uid", Kept::Kind),
        ("namespace", Kept::Kind),
        ("dryRun", Kept::Kind),
        ("object", POD),
    ]),
)]);

const POD: Kept = Kept::Fields(&[
    (
        "metadata",
        Kept::Fields(&[
            ("name", Kept::Kind),
            ("generateName", Kept::Kind),
            ("labels", Kept::Entries),
            ("annotations", Kept::Entries),
        ]),
    ),
    (
        "spec",
        Kept::Fields(&[
            ("hostNetwork", Kept::Kind),
            ("hostUsers", Kept::Kind),
            ("os", Kept::Fields(&[("name", Kept::Kind)])),
            ("nodeSelector", Kept::Entries),
            ("initContainers", Kept::Elements(&CONTAINER)),
            ("containers", Kept::Elements(&CONTAINER)),
            ("volumes", Kept::Elements(&VOLUME)),
            ("readinessGates", Kept::Elements(&Kept::Entries)),
            (
                "securityContext",
                Kept::Fields(&[("runAsUser", Kept::Kind)]),
            ),
        ]),
    ),
]);

const CONTAINER: Kept = Kept::Fields(&[
    ("name", Kept::Kind),
    ("restartPolicy", Kept::Kind),
    ("startupProbe", Kept::Kind),
    (
        "securityContext",
        Kept::Fields(&[
            ("runAsUser", Kept::Kind),
            (
                "capabilities",
                Kept::Fields(&[("add", Kept::Elements(&Kept::Kind))]),
            ),
        ]),
    ),
    (
        "resources",
        Kept::Fields(&[("requests", Kept::Entries), ("limits", Kept::Entries)]),
    ),
    ("volumeMounts", Kept::Elements(&NAMED)),
]);

const VOLUME: Kept = Kept::Fields(&[
    ("name", Kept::Kind),
    (
        "projected",
        Kept::Fields(&[("sources", Kept::Elements(&PROJECTION))]),
    ),
]);

const PROJECTION: Kept = Kept::Fields(&[(
    "serviceAccountToken",
    Kept::Fields(&[("audience", Kept::Kind)]),
)]);

const NAMED: Kept = Kept::Fields(&[("name", Kept::Kind)]);

/// Parses the AdmissionReview fields that injection needs. Fails on invalid JSON or more than
/// `MAX_VALUES` retained values.
pub(super) fn read(octets: &[u8]) -> Result<Value, serde_json::Error> {
    let left = Cell::new(MOST_VALUES);
    let mut deserializer = serde_json::Deserializer::from_slice(octets);
    let review = Reader {
        kept: &REVIEW,
        left: &left,
    };
    let review = review.deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(review)
}

#[derive(Clone, Copy)]
struct Reader<'a> {
    kept: &'static Kept,
    left: &'a Cell<usize>,
}

impl Reader<'_> {
    fn of(self, kept: &'static Kept) -> Self {
        Self { kept, ..self }
    }
}

impl<'de> DeserializeSeed<'de> for Reader<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        let left = self.left.get().checked_sub(1);
        let left =
            left.ok_or_else(|| D::Error::custom("the AdmissionReview has too many values"))?;
        self.left.set(left);
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Reader<'_> {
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
        if let Kept::Elements(kept) = self.kept {
            while let Some(value) = list.next_element_seed(self.of(kept))? {
                values.push(value);
            }
        } else {
            while list.next_element::<IgnoredAny>()?.is_some() {}
        }
        Ok(Value::Array(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut values = Map::new();
        match self.kept {
            Kept::Entries => {
                while let Some(key) = map.next_key::<String>()? {
                    let value = map.next_value_seed(self.of(&Kept::Kind))?;
                    values.insert(key, value);
                }
            }
            Kept::Fields(fields) => {
                while let Some(key) = map.next_key::<String>()? {
                    match fields.iter().find(|(name, _)| *name == key) {
                        Some((_, kept)) => {
                            let value = map.next_value_seed(self.of(kept))?;
                            values.insert(key, value);
                        }
                        None => {
                            map.next_value::<IgnoredAny>()?;
                        }
                    }
                }
            }
            Kept::Kind | Kept::Elements(_) => {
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
    fn what_decides_about_a_pod_is_read_and_nothing_else() {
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
        let kept = json!({ "request": {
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
        assert_eq!(read(review.to_string().as_bytes()).expect("read"), kept);
        assert!(read(b"{} {}").is_err(), "two documents");
    }

    #[test]
    fn a_long_list_is_passed_over_where_it_means_nothing_and_refused_where_it_does() {
        let zeros = format!("[0{}]", ",0".repeat(MOST_VALUES));
        assert_eq!(read(zeros.as_bytes()).expect("read"), json!([]));
        let containers =
            format!(r#"{{"request":{{"object":{{"spec":{{"containers":{zeros}}}}}}}}}"#);
        let refused = read(containers.as_bytes())
            .expect_err("too many")
            .to_string();
        assert!(
            refused.starts_with("the AdmissionReview has too many values"),
            "{refused}"
        );
    }
}
