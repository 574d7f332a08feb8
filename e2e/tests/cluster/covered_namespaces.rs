//! Tests the admission policies of the chart's `protect` values. The installed operator covers no
//! namespace, so the test acts in its place.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::{Cluster, Namespace, OPERATOR_NAMESPACE, member_pod};
use serde_json::json;

use crate::NODES;
use crate::outages::fixture::OnDrop;
use crate::uninstallation::{chart_path, helm};

const TIMEOUT: Duration = Duration::from_secs(120);
const TENANT: &str = "--as=e2e-tenant";
const OPERATOR: &str = "system:serviceaccount:getvpn-system:getvpn-operator";

/// Lets the tenant do everything in the cluster, except change groups.
const TENANT_ROLE: &str = r#"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: e2e-tenant }
rules:
- { apiGroups: [""], resources: [namespaces, namespaces/status, pods], verbs: ["*"] }
- { apiGroups: [getvpn.dev], resources: [groupmembers], verbs: ["*"] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: e2e-tenant }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: e2e-tenant }
subjects: [{ apiGroup: rbac.authorization.k8s.io, kind: User, name: e2e-tenant }]
"#;

fn render_policies(cluster: &Cluster) -> String {
    let values = format!(
        "--set={},defaultKeying=Pairs,protect.namespaces={{e2e-covered-*}},protect.except={{e2e-covered-not}}",
        e2e_cluster::CHART_VALUES
    );
    let files = ["operator", "tenants", "unlabelled-namespaces"];
    let files = files.map(|name| format!("--show-only=templates/protect/{name}.yaml"));
    let chart = chart_path("getvpn");
    helm(cluster, &["template", "getvpn", &chart, &values, &files[0], &files[1], &files[2]])
        .expect("rendered")
}

/// Waits until the policies have the expected effect, because the API server loads them lazily.
/// `refusal` is a part of the message, or empty if the request must pass.
fn expect(description: &str, refusal: &str, request: impl Fn() -> Result<String>) {
    Cluster::wait_for(description, TIMEOUT, || {
        match request() {
            Ok(_) => ensure!(refusal.is_empty(), "it was accepted"),
            Err(error) => {
                ensure!(!refusal.is_empty() && format!("{error:#}").contains(refusal), "{error:#}")
            }
        }
        Ok(Some(()))
    })
    .expect(description);
}

fn check_pods(old: &Namespace<'_>, new: &Namespace<'_>, excepted: &Namespace<'_>) {
    let pod = member_pod("web", "none", NODES[0], &["sleep", "1"], "");
    let on_host = pod.replace("spec:", "spec:\n  hostNetwork: true");
    let opted_out = pod.replace("app: web", "getvpn.dev/inject: disabled");
    for (description, namespace, pod, refusal) in [
        ("a pod of a new namespace", new, &pod, "has not labelled it yet"),
        ("a pod of an older namespace", old, &pod, ""),
        ("a pod of an excepted namespace", excepted, &pod, ""),
        ("a pod on the host's network", new, &on_host, ""),
        ("a pod that opts out", new, &opted_out, ""),
    ] {
        let create = ["create", "-n", &namespace.name, "--dry-run=server", "-f", "-"];
        expect(description, refusal, || namespace.cluster.kubectl_with_input(&create, pod));
    }
}

fn check_labels(covered: &Namespace<'_>, excepted: &Namespace<'_>) {
    let only_protect = "may only add the label";
    let only_editors = "protect.except";
    let check = |rows: &[(&str, &Namespace<'_>, &str, &str)]| {
        for (user, namespace, label, refusal) in rows {
            let command = ["label", "namespace", &namespace.name, label, "--overwrite"];
            let arguments = [&command[..], &["--dry-run=server", user]].concat();
            let description = format!("{user} to set {label} in {}", namespace.name);
            expect(&description, refusal, || namespace.cluster.kubectl(&arguments));
        }
    };
    // `kubectl label` reads the namespace first, which the operator may not.
    let as_operator = |namespace: &Namespace<'_>, labels, refusal| {
        let patch = kube::api::Patch::Merge(json!({ "metadata": { "labels": labels } }));
        let request = kube::core::Request::new("/api/v1/namespaces");
        let parameters = kube::api::PatchParams::default().dry_run();
        expect(&format!("the operator to send {patch:?}"), refusal, || {
            let mut request = request.patch(&namespace.name, &parameters, &patch)?;
            request.headers_mut().insert("Impersonate-User", OPERATOR.parse()?);
            Ok(namespace.cluster.with_client(async |client| client.request_text(request).await)?)
        });
    };
    as_operator(covered, json!({ "getvpn.dev/injection": "enabled" }), only_protect);
    as_operator(covered, json!({ "team": "a" }), only_protect);
    as_operator(excepted, json!({ "getvpn.dev/injection": "protect" }), only_protect);
    as_operator(covered, json!({ "getvpn.dev/injection": "protect" }), "");

    // With `protect`, the installed operator would create the default group.
    let labels = ["getvpn.dev/injection=enabled", "getvpn.dev/protected=Node"];
    covered
        .kubectl(&["label", "namespace", &covered.name, labels[0], labels[1]])
        .expect("labelled");
    as_operator(covered, json!({ "getvpn.dev/injection": "protect" }), only_protect);
    check(&[
        (TENANT, covered, "getvpn.dev/injection=disabled", only_editors),
        (TENANT, covered, "getvpn.dev/injection-", only_editors),
        (TENANT, covered, "getvpn.dev/released=1", only_editors),
        (TENANT, covered, "team=a", ""),
        (TENANT, excepted, "getvpn.dev/injection=disabled", ""),
        ("--as=", covered, "getvpn.dev/released=1", ""),
    ]);
    for (label, refusal) in [("disabled", only_editors), ("protect", "")] {
        let metadata =
            json!({ "name": "e2e-covered-own", "labels": { "getvpn.dev/injection": label } });
        let object = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata });
        let create = ["create", "--dry-run=server", TENANT, "-f", "-"];
        let request = || covered.cluster.kubectl_with_input(&create, &object.to_string());
        expect(&format!("a namespace with the label {label}"), refusal, request);
    }
}

fn check_group_members(namespace: &Namespace<'_>) {
    let refused = "can add, weaken or delete a GroupMember";
    let member = |name: &str| {
        let spec = json!({
            "groupRef": { "namespace": OPERATOR_NAMESPACE, "name": "cluster" }, "podSelector": {},
            "outgoingPlaintext": "AllowPublic", "bypass": [{ "name": "old", "destination": "10.0.0.0/8" }],
        });
        json!({ "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember", "metadata": { "name": name }, "spec": spec })
            .to_string()
    };
    for name in ["protected", "second"] {
        let create = ["create", "-n", &namespace.name, "--dry-run=server", TENANT, "-f", "-"];
        expect(name, refused, || namespace.cluster.kubectl_with_input(&create, &member(name)));
    }
    namespace.apply(&member("protected")).expect("an administrator creates it");
    for (patch, refusal) in [
        (json!({ "spec": { "direction": "InboundOnly" } }), refused),
        (json!({ "spec": { "podSelector": { "matchLabels": { "a": "b" } } } }), refused),
        (json!({ "spec": { "outgoingPlaintext": null } }), refused),
        (json!({ "spec": { "outgoingPlaintext": "Allow" } }), refused),
        (json!({ "spec": { "bypass": [{ "name": "old" }] } }), refused),
        (json!({ "spec": { "rehearsal": "Enabled" } }), refused),
        (json!({ "metadata": { "annotations": { "getvpn.dev/unprotect": "true" } } }), refused),
        (json!({ "metadata": { "finalizers": ["example.com/hold"] } }), refused),
        (
            json!({ "spec": { "outgoingPlaintext": "Deny", "outsiders": "Deny", "bypass": null } }),
            "",
        ),
        (json!({ "spec": { "sidecar": { "logLevel": "Debug" } } }), ""),
        (json!({ "metadata": { "labels": { "team": "a" } } }), ""),
    ] {
        let patch = patch.to_string();
        let command = ["patch", "groupmember/protected", "--type=merge", "-p", &patch];
        let arguments = [&command[..], &["--dry-run=server", TENANT]].concat();
        expect(&patch, refusal, || namespace.kubectl(&arguments));
    }
    let delete = ["delete", "groupmember/protected", "--dry-run=server", TENANT];
    expect("the deletion", refused, || namespace.kubectl(&delete));
    let delete = ["delete", "namespace", &namespace.name, "--timeout=120s", TENANT];
    namespace.cluster.kubectl(&delete).expect("its owner can still delete the namespace");
}

#[test]
#[ignore = "needs a cluster"]
fn covered_namespaces_hold_new_pods_and_belong_to_the_groups_editors() {
    let cluster = &Cluster::connect().expect("a cluster");
    let old = Namespace::without_labels(cluster, "e2e-covered-old").expect("a namespace");
    let created = cluster.json(&["namespace", &old.name]).expect("a namespace");
    let created = created["metadata"]["creationTimestamp"].as_str().expect("a time").to_owned();
    // The API server's times have whole seconds.
    Cluster::wait_for("the next second", TIMEOUT, || {
        let later = ["create", "namespace", "e2e-clock", "--dry-run=server", "-o", "json"];
        Ok((!cluster.kubectl(&later)?.contains(&created)).then_some(()))
    })
    .expect("time passes");
    let objects = render_policies(cluster) + TENANT_ROLE;
    cluster.kubectl_with_input(&["apply", "-f", "-"], &objects).expect("applied");
    let _remove =
        OnDrop::new(|| drop(cluster.kubectl_with_input(&["delete", "-f", "-"], &objects)));
    let [new, excepted] = ["e2e-covered-new", "e2e-covered-not"]
        .map(|name| Namespace::without_labels(cluster, name).expect("a namespace"));
    check_pods(&old, &new, &excepted);
    check_labels(&new, &excepted);
    check_group_members(&new);
}
