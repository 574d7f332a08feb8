//! Builders that fill in the required fields of test inputs.

use crds::member_report::{GroupReport, Report};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use operator_core::health::{self, Subject};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::resource::Resource;

pub(super) fn parse<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).expect("a valid object")
}

/// Copies the fields of `defaults` that `json` lacks, recursively.
fn fill(json: &mut Value, defaults: &Value) {
    if json.is_null() {
        json.clone_from(defaults);
    }
    for (key, default) in defaults.as_object().into_iter().flatten() {
        fill(&mut json[key], default);
    }
}

/// Completes a GetVpnGroup or GroupMember.
pub(super) fn resource(mut json: Value) -> Resource {
    let spec = match json["kind"].as_str() {
        Some("GetVpnGroup") => json!({"groupID": 7, "keyServers": {}}),
        _ => json!({"groupRef": {"name": "wan"}}),
    };
    fill(&mut json, &json!({"apiVersion": "getvpn.dev/v1alpha1", "spec": spec}));
    for condition in json["status"]["conditions"].as_array_mut().expect("conditions") {
        condition["lastTransitionTime"] = "2026-01-01T00:00:00Z".into();
    }
    let mut conditions = parse(json["status"]["conditions"].clone());
    let stored = Resource::parse(json.clone());
    let subject = stored.as_group().map(Subject::from).or(stored.as_member().map(Subject::from));
    let now = Time(Timestamp::UNIX_EPOCH);
    let health = health::complete(subject.expect("valid"), &mut conditions, Vec::new(), &now);
    json["status"]["health"] = json!(health);
    Resource::parse(json)
}

/// Completes a member's report.
pub(super) fn report(mut json: Value) -> Value {
    fill(&mut json, &json!(Report::default()));
    for group in json["groups"].as_array_mut().expect("groups") {
        fill(group, &json!(GroupReport::default()));
    }
    json
}
