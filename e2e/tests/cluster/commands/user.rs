//! A user who may do everything but one thing.

use std::collections::BTreeSet;

use e2e::cluster::Cluster;
use serde_json::{Value, json};

use super::relay::Permission;
use crate::links::sites::Sites;
use crate::shared_group::TIMEOUT;

pub(super) const NAME: &str = "e2e-almost-admin";
#[rustfmt::skip]
const VERBS: [&str; 10] = [
    "bind", "create", "delete", "deletecollection", "escalate", "get", "list", "patch", "update", "watch",
];

pub(super) fn grant_all_but(sites: &Sites, missing: &Permission) {
    for site in sites.both() {
        let rules = if site.name == missing.site {
            build_rules(&site.cluster, missing)
        } else {
            json!([{ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] }])
        };
        let version = "rbac.authorization.k8s.io/v1";
        let group = "rbac.authorization.k8s.io";
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": [
            { "apiVersion": version, "kind": "ClusterRole", "metadata": { "name": NAME }, "rules": rules },
            {
                "apiVersion": version, "kind": "ClusterRoleBinding", "metadata": { "name": NAME },
                "roleRef": { "apiGroup": group, "kind": "ClusterRole", "name": NAME },
                "subjects": [{ "apiGroup": group, "kind": "User", "name": NAME }],
            },
        ] });
        site.cluster.apply("default", &list.to_string()).expect("applied");
        let (resource, subresource) =
            missing.resource.split_once('/').unwrap_or((&missing.resource, ""));
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
            "spec": { "user": NAME, "resourceAttributes": {
                "group": missing.group, "resource": resource, "subresource": subresource, "verb": missing.verb,
            } },
        });
        let applies = || {
            let is_allowed = site.cluster.create(&review)?["status"]["allowed"] == true;
            Ok((is_allowed != (site.name == missing.site)).then_some(()))
        };
        Cluster::wait_for("the role to apply", TIMEOUT, applies).expect("authorized");
    }
}

/// RBAC has no negation, so the rules name everything else.
fn build_rules(cluster: &Cluster, missing: &Permission) -> Value {
    let list_names = |path: &str, field: &str| {
        let document = cluster.kubectl(&["get", "--raw", path]).unwrap_or("{}".to_owned());
        let document: Value = serde_json::from_str(&document).expect("JSON");
        let entries = document[field].as_array().into_iter().flatten();
        entries
            .filter_map(|entry| Some(entry["name"].as_str()?.to_owned()))
            .collect::<BTreeSet<_>>()
    };
    let mut groups = list_names("/apis", "groups");
    groups.extend(["", "getvpn.dev", "monitoring.coreos.com"].map(str::to_owned));
    groups.remove(&missing.group);
    let mut resources = match missing.group.as_str() {
        "" => list_names("/api/v1", "resources"),
        "getvpn.dev" => {
            ["getvpngroups", "groupmembers", "securityassociations"].map(str::to_owned).into()
        }
        group => list_names(&format!("/apis/{group}/v1"), "resources"),
    };
    resources.remove(&missing.resource);
    // A rule must name a resource.
    resources.insert("none".to_owned());
    let verbs: Vec<_> = VERBS.into_iter().filter(|verb| *verb != missing.verb).collect();
    json!([
        { "apiGroups": groups, "resources": ["*"], "verbs": ["*"] },
        { "apiGroups": [missing.group], "resources": resources, "verbs": ["*"] },
        { "apiGroups": ["*"], "resources": ["*"], "verbs": verbs },
    ])
}
