//! Tests that no selected pod starts without its member when a namespace's label is lost or returns.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::{Cluster, Namespace, TOOLS_IMAGE, group_manifest, member_pod};
use e2e_cluster::topology::CONTROL_MACHINE;
use e2e_cluster::up;
use operator_core::pods::injection::STRICT_LABEL_POLICY;
use operator_core::rbac::GROUP_MEMBER_CRD;

use crate::NODES;
use crate::outages::fixture::OnDrop;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Creates a namespace with a member pod. The group's index of selectors omits `matchExpressions`,
/// so only the policies for the label apply.
fn create_encrypting_namespace<'a>(cluster: &'a Cluster, name: &str) -> Namespace<'a> {
    let namespace = Namespace::new(cluster, name).expect("a namespace");
    let manifest = group_manifest("wan", 1).replace(
        "matchLabels: { app.kubernetes.io/part-of: wan }",
        "matchExpressions: [{ key: app.kubernetes.io/part-of, operator: Exists }]",
    );
    namespace.apply(&manifest).expect("applied");
    let pod = member_pod("first", "wan", NODES[0], &["sleep", "3600"], "");
    namespace.apply(&pod).expect("applied");
    for (object, text) in [
        ("groupmember/wan", "injected: 1"),
        (&format!("validatingadmissionpolicy/{STRICT_LABEL_POLICY}"), name),
    ] {
        Cluster::wait_for(text, TIMEOUT, || {
            let found = namespace.kubectl(&["get", "-o", "yaml", object])?;
            Ok(found.contains(text).then_some(()))
        })
        .expect("reconciled");
    }
    namespace
}

fn create_pod(namespace: &Namespace<'_>) -> Result<String> {
    let image = format!("--image={TOOLS_IMAGE}");
    let labels = "--labels=app.kubernetes.io/part-of=wan";
    namespace.kubectl(&["run", "late", &image, labels, "--dry-run=server"])
}

fn wait_for_refusal(namespace: &Namespace<'_>, text: &str) {
    Cluster::wait_for(text, TIMEOUT, || {
        let created = create_pod(namespace);
        ensure!(format!("{created:?}").contains(text), "{created:?}");
        Ok(Some(()))
    })
    .expect("refused");
}

/// Sets a field of a cluster-scoped object.
fn set(cluster: &Cluster, object: &str, path: &str, value: &str) -> Result<String> {
    let patch = format!(r#"[{{"op": "add", "path": "{path}", "value": {value}}}]"#);
    cluster.kubectl(&["patch", object, "--type=json", "-p", &patch])
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn the_operators_own_policy_can_refuse_only_new_pods_outside_system_namespaces() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = create_encrypting_namespace(&cluster, "e2e-strict-policy");
        let everything = r#"{"matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["*"], "operations": ["*"], "resources": ["*"]}]},
            "validations": [{"expression": "!request.dryRun", "message": "refuses everything"}]}"#;
        let patch = format!(r#"[{{"op": "replace", "path": "/spec", "value": {everything}}}]"#);
        let operator = "--as=system:serviceaccount:getvpn-system:getvpn-operator";
        let policy = format!("validatingadmissionpolicy/{STRICT_LABEL_POLICY}");
        let image = format!("--image={TOOLS_IMAGE}");
        // The operator repairs the policy, so it is written for each attempt.
        Cluster::wait_for("the policy to take effect", TIMEOUT, || {
            cluster.kubectl(&["patch", &policy, operator, "--type=json", "-p", &patch])?;
            let is_refusing =
                || format!("{:?}", create_pod(&namespace)).contains("refuses everything");
            ensure!(is_refusing());
            let others = [
                namespace.kubectl(&["create", "configmap", "settings", "--dry-run=server"]),
                namespace.kubectl(&["label", "pod", "first", "a=b", "--dry-run=server"]),
                cluster.kubectl(&["-n", "kube-system", "run", "dns", &image, "--dry-run=server"]),
            ];
            assert!(others.iter().all(Result::is_ok), "{others:?}");
            Ok(is_refusing().then_some(()))
        })
        .expect("pods are refused");
        cluster.kubectl(&["delete", &policy]).expect("the operator creates it again");
        drop(create_encrypting_namespace(&cluster, "e2e-strict-policy-repaired"));
    }

    /// A label that returns in the middle of a request has the same effect, but cannot be timed.
    #[test]
    #[ignore = "needs a cluster"]
    fn a_labelled_namespace_refuses_a_pod_that_skipped_the_webhook() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = create_encrypting_namespace(&cluster, "e2e-label-returns");
        create_pod(&namespace).expect("admitted");
        let call_for = |operation: &str| {
            let webhook = "mutatingwebhookconfiguration/getvpn-injection";
            set(&cluster, webhook, "/webhooks/0/rules/0/operations", operation)
        };
        let restore = OnDrop::new(|| drop(call_for(r#"["CREATE"]"#)));
        call_for(r#"["CONNECT"]"#).expect("patched");
        wait_for_refusal(&namespace, STRICT_LABEL_POLICY);
        drop(restore);
        Cluster::wait_for("the webhook", TIMEOUT, || create_pod(&namespace).map(Some))
            .expect("admitted");
    }

    /// An API server rarely starts before it has discovered the CRD, so this test hides the CRD.
    #[test]
    #[ignore = "needs a cluster"]
    fn an_api_server_without_group_members_refuses_pods_only_where_the_label_was_lost() {
        let cluster = Cluster::connect().expect("a cluster");
        // A namespace that goes while the CRD is hidden leaves its GroupMembers behind.
        e2e::cluster::delete_test_namespaces(&cluster).expect("deleted");
        let lost = create_encrypting_namespace(&cluster, "e2e-lost-label");
        let other = Namespace::new(&cluster, "e2e-no-label").expect("a namespace");
        let unlabel = ["label", "namespace", &lost.name, &other.name, "getvpn.dev/injection-"];
        cluster.kubectl(&unlabel).expect("removed");
        let serve = |is_served: &str| {
            let crd = format!("customresourcedefinition/{GROUP_MEMBER_CRD}");
            set(&cluster, &crd, "/spec/versions/0/served", is_served)
        };
        let restore = OnDrop::new(|| drop(serve("true")));
        serve("false").expect("patched");
        up::restart_component(&cluster.paths, CONTROL_MACHINE, "kube-apiserver")
            .expect("restarted");
        Cluster::wait_for("an unrelated pod", TIMEOUT, || create_pod(&other).map(Some))
            .expect("admitted");
        let refusal = format!("{:#}", create_pod(&lost).expect_err("refused"));
        assert!(refusal.contains("failed to configure policy"), "{refusal}");

        drop(restore);
        wait_for_refusal(&lost, "has lost its label");
        Cluster::wait_for("the operator to watch GroupMembers again", TIMEOUT, || {
            let status = lost.json(&["groupmember", "wan"])?["status"].to_string();
            Ok(status.contains("NamespaceLabelRemoved").then_some(()))
        })
        .expect("reported");
    }
}
