//! Custom resources, parsed individually so that one invalid object cannot fail a diagnosis.

use crds::v1alpha1::{GetVpnGroup, GroupMember, Problem, SecurityAssociation, Severity};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use operator_core::health;
use serde::de::Error;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A custom resource of getvpn. It serializes to the JSON that it was parsed from.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct Resource {
    json: Value,
    #[serde(skip)]
    parsed: serde_json::Result<ParsedResource>,
}

#[derive(Debug)]
enum ParsedResource {
    Group(Box<GetVpnGroup>),
    Association(Box<SecurityAssociation>),
    Member(Box<GroupMember>),
}

impl Resource {
    /// Parses an object according to its `kind`. A parse error is stored in the result, so that the
    /// diagnosis can report it.
    pub fn parse(json: Value) -> Self {
        let parsed = match json["kind"].as_str().unwrap_or_default() {
            "GetVpnGroup" => Deserialize::deserialize(&json).map(ParsedResource::Group),
            "SecurityAssociation" => {
                Deserialize::deserialize(&json).map(ParsedResource::Association)
            }
            "GroupMember" => Deserialize::deserialize(&json).map(ParsedResource::Member),
            kind => Err(Error::custom(format!("unknown resource kind `{kind}`"))),
        };
        Self { json, parsed }
    }

    pub fn kind(&self) -> &str {
        self.json["kind"].as_str().unwrap_or_default()
    }

    pub fn name(&self) -> &str {
        self.json["metadata"]["name"].as_str().unwrap_or_default()
    }

    pub fn namespace(&self) -> &str {
        self.json["metadata"]["namespace"].as_str().unwrap_or_default()
    }

    /// Returns the resource if it is a valid GetVpnGroup.
    pub fn as_group(&self) -> Option<&GetVpnGroup> {
        match &self.parsed {
            Ok(ParsedResource::Group(group)) => Some(group),
            _ => None,
        }
    }

    /// Returns the resource if it is a valid GroupMember.
    pub fn as_member(&self) -> Option<&GroupMember> {
        match &self.parsed {
            Ok(ParsedResource::Member(member)) => Some(member),
            _ => None,
        }
    }

    /// Returns what the operator has found, or that the resource is invalid.
    pub(super) fn list_problems(&self, now: i64) -> Vec<Problem> {
        let (kind, name) = (self.kind(), self.name());
        match &self.parsed {
            Ok(ParsedResource::Group(group)) => health::read(&**group, now),
            Ok(ParsedResource::Member(member)) => health::read(&**member, now),
            Ok(ParsedResource::Association(_)) => {
                health::list_stated_problems(kind, name, self.conditions().unwrap_or_default())
            }
            Err(error) => vec![build_parse_failure(kind, name, "the resource", error)],
        }
    }

    /// Returns the status conditions, or the parse error of an invalid resource.
    pub fn conditions(&self) -> Result<&[Condition], &serde_json::Error> {
        let conditions = match self.parsed.as_ref()? {
            ParsedResource::Group(group) => group.status.as_ref().map(|status| &status.conditions),
            ParsedResource::Association(sa) => sa.status.as_ref().map(|status| &status.conditions),
            ParsedResource::Member(member) => {
                member.status.as_ref().map(|status| &status.conditions)
            }
        };
        Ok(conditions.map(Vec::as_slice).unwrap_or_default())
    }

    /// Returns the namespaces that this resource refers to. A GetVpnGroup lists the namespaces that
    /// use the group. A GroupMember refers to `groupRef.namespace`.
    pub fn referenced_namespaces(&self) -> impl Iterator<Item = &str> {
        let shared = self.as_group().and_then(|group| group.status.as_ref()?.namespaces.as_ref());
        let referenced =
            self.as_member().and_then(|member| member.spec.group_ref.namespace.as_ref());
        shared.into_iter().flatten().chain(referenced).map(String::as_str)
    }
}

/// Says that checks were skipped because `input` could not be parsed.
pub(super) fn build_parse_failure(
    kind: &str,
    name: &str,
    input: &str,
    error: &serde_json::Error,
) -> Problem {
    Problem::new(
        Severity::Warning,
        format!("{kind}/{name}"),
        "ParseFailed",
        format!("cannot parse {input}, so the checks that need it were skipped: {error}"),
        "use the same release of this plugin as of the operator and the members; see `kubectl getvpn version`",
    )
}
