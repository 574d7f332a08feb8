//! Field types, defaults and schemas shared by the custom resources: references, addresses and port
//! ranges.
//!
//! Each type's schema carries its bounds and CEL rule, so the API server rejects malformed values
//! before they reach a controller.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kube::KubeSchema;
use kube::core::Rule;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// Returns a constant `i32`, for use as a serde default: `#[serde(default = "default_i32::<10>")]`.
pub(crate) fn default_i32<const VALUE: i32>() -> i32 {
    VALUE
}

/// Returns a constant `i64`, for use as a serde default: `#[serde(default = "default_i64::<10>")]`.
pub(crate) fn default_i64<const VALUE: i64>() -> i64 {
    VALUE
}

/// Implements `Default` by deserializing an empty JSON object. This reuses each field's serde
/// default, so no default is declared twice.
macro_rules! default_is_empty_object {
    ($($name:ty),+ $(,)?) => {$(
        impl Default for $name {
            fn default() -> Self {
                serde_json::from_value(serde_json::Value::Object(serde_json::Map::new()))
                    .expect("every field of this type has a default or is optional")
            }
        }
    )+};
}
pub(crate) use default_is_empty_object;

/// CEL rule that makes a field, such as `groupRef` or `groupID`, immutable.
pub(crate) const IMMUTABLE_RULE: (&str, &str) = ("self == oldSelf", "is immutable");

/// CEL rule that forbids duplicates in an ordered list. An ordered list cannot use
/// `x-kubernetes-list-type: set`.
pub(crate) const NO_DUPLICATES_RULE: (&str, &str) =
    ("self.all(item, self.exists_one(other, other == item))", "must not contain duplicates");

/// A reference to a GetVpnGroup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct GroupRef {
    /// Name of the GetVpnGroup.
    #[schemars(length(min = 1, max = 49))]
    pub name: String,
    /// Namespace of the GetVpnGroup. Defaults to this object's namespace. Only a GroupMember can
    /// set this field. The group must allow the GroupMember's namespace in `allowedNamespaces`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = DNS_LABEL_RULE)]
    pub namespace: Option<String>,
}

/// Returns a CEL rule that forbids a cross-namespace `groupRef`.
pub(crate) fn forbid_cross_namespace_group_ref() -> Rule {
    Rule::new("!has(self.groupRef.__namespace__)")
        .message("may not be set: this object must be in the namespace of the group that it names")
        .field_path(".groupRef.namespace")
}

/// A reference to a Secret in the same namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecretRef {
    /// Name of the Secret, in the same namespace.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

constructors! {
    GroupRef(name: impl Into<String>) { namespace }
    SecretRef(name: impl Into<String>) {}
}

/// An IP prefix without host bits, such as `10.0.0.0/8` or `fd00::/16`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Cidr(pub String);

impl Cidr {
    /// Returns whether the CIDR is unset.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl JsonSchema for Cidr {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Cidr".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "minLength": 1,
            "maxLength": 43,
            "x-kubernetes-validations": [{
                // Compare with `in` instead of `==`. Kubernetes 1.31 treats the CEL cost of `==` on
                // CIDRs as unbounded.
                "rule": "isCIDR(self) && cidr(self) in [cidr(self).masked()]",
                "message": "must be a CIDR without host bits, for example '10.0.0.0/8'",
            }],
        })
    }
}

/// A single port such as `22`, or an inclusive range such as `16384-32767`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PortRange(pub String);

impl JsonSchema for PortRange {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "PortRange".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "minLength": 1,
            "maxLength": 11,
            "x-kubernetes-validations": [{
                "rule": "self.matches('^[0-9]{1,5}(-[0-9]{1,5})?$') && \
                         self.split('-').all(port, int(port) <= 65535) && \
                         int(self.split('-')[0]) <= int(self.split('-')[size(self.split('-')) - 1])",
                "message": "must be a port or an ascending range of ports in 0-65535, for example '22' or '16384-32767'",
            }],
        })
    }
}

/// StatefulSet ordinal of a key server: the number at the end of its pod's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ordinal(pub i32);

impl JsonSchema for Ordinal {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Ordinal".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "integer", "format": "int32", "minimum": 0, "maximum": 7 })
    }
}

/// Returns the schema of a map of short strings with at most `MAX` entries.
pub(crate) fn string_map_schema<const MAX: u32>(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": MAX,
        "additionalProperties": { "type": "string", "maxLength": 1024 },
    })
}

/// Returns the schema of a map of resource quantities, as in a container's `resources`.
pub(crate) fn quantity_map_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 8,
        "additionalProperties": {
            "type": "string",
            "maxLength": 32,
            "x-kubernetes-validations": [{ "rule": POSITIVE_QUANTITY_RULE.0, "message": POSITIVE_QUANTITY_RULE.1 }],
        },
    })
}

/// CEL rule that requires a positive Kubernetes quantity, such as `500m`, `1Gi` or `2`.
pub(crate) const POSITIVE_QUANTITY_RULE: (&str, &str) = (
    "isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))",
    "must be a quantity greater than 0, for example '1Gi' or '500m'",
);

/// CEL rule that requires a name to be a valid DNS label. Applies to traffic rules, flows and
/// namespaces.
pub(crate) const DNS_LABEL_RULE: (&str, &str) = (
    "self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')",
    "must contain only lower-case letters, digits and '-', and start and end with a letter or digit",
);

/// Builds a CEL rule that requires `field` if `self.<discriminator> == value`, and forbids it
/// otherwise.
pub(crate) fn require_field_iff(field: &str, discriminator: &str, value: &str) -> Rule {
    let message = format!(
        "`{field}` must be set when `{discriminator}` is '{value}' and may not be set otherwise"
    );
    Rule::new(format!("(self.{discriminator} == '{value}') == has(self.{field})"))
        .message(message.as_str())
        .field_path(format!(".{field}"))
}

/// Builds a CEL rule that allows `field` only if `self.<discriminator> == value`.
pub(crate) fn allow_field_only_if(field: &str, discriminator: &str, value: &str) -> Rule {
    let message = format!("`{field}` may be set only when `{discriminator}` is '{value}'");
    Rule::new(format!("self.{discriminator} == '{value}' || !has(self.{field})"))
        .message(message.as_str())
        .field_path(format!(".{field}"))
}

/// Builds a CEL rule that allows `field` only if the protocol is TCP or UDP. Used for port lists.
pub(crate) fn allow_field_only_for_tcp_or_udp(field: &str) -> Rule {
    let message = format!("`{field}` may be set only when `protocol` is 'TCP' or 'UDP'");
    Rule::new(format!("!has(self.{field}) || self.protocol in ['TCP', 'UDP']"))
        .message(message.as_str())
        .field_path(format!(".{field}"))
}

/// CEL rule that restricts interface names to safe characters. Members insert these names into
/// firewall rules.
pub(crate) const INTERFACE_NAMES_RULE: (&str, &str) = (
    "self.all(name, name.matches('^[A-Za-z0-9_.@-]+$'))",
    "names must contain only letters, digits, '_', '.', '@' and '-'",
);

/// A map of string keys to string values.
pub type StringMap = BTreeMap<String, String>;

/// Resource requests and limits of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Resources {
    /// Requests by resource name: `cpu`, `memory`, `ephemeral-storage`. Values are quantities
    /// written as strings, such as `500m` or `128Mi`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "quantity_map_schema")]
    pub requests: StringMap,
    /// Limits by resource name. Values are quantities written as strings.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "quantity_map_schema")]
    pub limits: StringMap,
}

impl Resources {
    /// Returns whether no requests or limits are set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.limits.is_empty()
    }
}

/// Log verbosity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum LogLevel {
    /// Logs only errors.
    Error,
    /// Logs warnings and errors.
    Warn,
    /// Logs state changes, warnings and errors.
    #[default]
    Info,
    /// Logs the reasons for state changes, in addition to the `Info` output.
    Debug,
    /// Logs every packet, in addition to the `Debug` output.
    Trace,
}

impl LogLevel {
    /// Returns the level as a log filter directive.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
            Self::Trace => "trace",
        }
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `as_str`")]
    pub const fn word(self) -> &'static str {
        self.as_str()
    }
}
