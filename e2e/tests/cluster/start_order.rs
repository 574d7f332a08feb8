//! Tests that getvpn's own pods can start without the pods that depend on them.

use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{
    Cluster, Namespace, OPERATOR_NAMESPACE, TOOLS_IMAGE, delete_test_namespaces, group_manifest,
};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(400);
const APPLICATION_PRIORITY: i64 = 1000;

/// Deletes objects outside the test's namespace on drop. Holds the arguments of `kubectl delete`.
struct Cleanup<'a>(&'a Cluster, &'a [&'a str]);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        let delete = ["delete", "-n", OPERATOR_NAMESPACE, "--ignore-not-found"];
        let _ = self.0.kubectl(&[&delete, self.1].concat());
    }
}

fn millicores(quantity: &Value) -> i64 {
    let text = quantity.as_str().unwrap_or("0");
    match text.strip_suffix('m') {
        Some(number) => number.parse().expect("a number"),
        None => text.parse::<i64>().expect("a number") * 1000,
    }
}

/// Returns the CPU that an application gets on `node` by preempting all pods that it may preempt.
fn available_millicores(cluster: &Cluster, node: &str) -> i64 {
    let on_node = format!("--field-selector=spec.nodeName={node},status.phase=Running");
    let pods = cluster.kubectl(&["get", "pods", "-A", &on_node, "-o", "json"]);
    let pods: Value = serde_json::from_str(&pods.expect("pods")).expect("JSON");
    let pods = pods["items"].as_array().expect("a list");
    let reserved: i64 = pods
        .iter()
        .map(|pod| &pod["spec"])
        .filter(|spec| spec["priority"].as_i64() >= Some(APPLICATION_PRIORITY))
        .flat_map(|spec| spec["containers"].as_array().expect("containers"))
        .map(|container| millicores(&container["resources"]["requests"]["cpu"]))
        .sum();
    let node = cluster.json(&["node", node]).expect("a node");
    millicores(&node["status"]["allocatable"]["cpu"]) - reserved
}

fn wait_for_event(namespace: &Namespace<'_>, reason: &str, text: &str) {
    Cluster::wait_for(reason, TIMEOUT, || {
        let events = namespace.json(&["events", &format!("--field-selector=reason={reason}")])?;
        ensure!(events.to_string().contains(text), "{events}");
        Ok(Some(()))
    })
    .expect("an Event");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn applications_that_fill_the_nodes_preempt_neither_the_operator_nor_its_key_servers() {
        let cluster = Cluster::connect().expect("a cluster");
        delete_test_namespaces(&cluster).expect("deleted");
        let tenant = Namespace::new(&cluster, "e2e-priority").expect("a namespace");
        let of_group = "--selector=getvpn.dev/group=priority";
        let _volumes = Cleanup(&cluster, &["persistentvolumeclaims,secrets", of_group]);
        let _objects = Cleanup(&cluster, &["getvpngroup,priorityclass", "priority"]);
        let manifest = group_manifest("priority", 1);
        let (group, _) = manifest.split_once("---").expect("several objects");
        let classes = [OPERATOR_NAMESPACE, &tenant.name].map(|namespace| {
            cluster.apply(namespace, group).expect("applied");
            Cluster::wait_for("the key server", TIMEOUT, || {
                let pod = cluster.json(&["-n", namespace, "pod", "priority-ks-0"])?;
                let class = pod["spec"]["priorityClassName"].clone();
                Ok((pod["status"]["phase"] == "Running").then_some(class))
            })
            .expect("running")
        });
        assert_eq!(classes, [json!("system-cluster-critical"), Value::Null]);

        let own_pods = || {
            let pods = cluster.items(&["-n", OPERATOR_NAMESPACE, "pods"]);
            pods.expect("pods")
                .iter()
                .map(|pod| &pod["metadata"])
                .filter(|metadata| metadata["deletionTimestamp"].is_null())
                .map(|metadata| metadata["uid"].clone())
                .collect::<Vec<_>>()
        };
        let before = own_pods();
        let value = format!("--value={APPLICATION_PRIORITY}");
        cluster.kubectl(&["create", "priorityclass", "priority", &value]).expect("created");
        for (name, node) in ["left", "right"].into_iter().zip(*NODES) {
            let cpu = json!({ "cpu": format!("{}m", available_millicores(&cluster, node)) });
            let pod = json!({
                "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name },
                "spec": {
                    "priorityClassName": "priority",
                    "nodeSelector": { "kubernetes.io/hostname": node },
                    "terminationGracePeriodSeconds": 0,
                    "containers": [{
                        "name": "main", "image": TOOLS_IMAGE, "command": ["sleep", "600"],
                        "resources": { "requests": cpu, "limits": cpu },
                    }],
                },
            });
            // The API server learns of the PriorityClass asynchronously.
            let create = || tenant.apply(&pod.to_string()).map(Some);
            Cluster::wait_for("the pod to be admitted", TIMEOUT, create).expect("created");
            tenant.wait_for_pod_ready(name, TIMEOUT).expect("ready");
        }
        assert_eq!(own_pods(), before);
        tenant.kubectl(&["delete", "pods", "left", "right"]).expect("deleted");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn a_namespace_whose_webhook_must_admit_the_operator_is_refused_or_reported() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "e2e-webhook-cycle").expect("a namespace");
        let _webhook = Cleanup(&cluster, &["validatingwebhookconfiguration", "e2e-policy"]);
        let configuration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "ValidatingWebhookConfiguration",
            "metadata": { "name": "e2e-policy" },
            "webhooks": [{
                "name": "pods.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
                "clientConfig": { "service": { "namespace": namespace.name, "name": "policy" } },
                "objectSelector": { "matchLabels": { "app.kubernetes.io/component": "operator" } },
                "rules": [{ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"] }],
            }],
        });
        namespace.apply(&configuration.to_string()).expect("applied");
        let cause = "`pods.example.com` of ValidatingWebhookConfiguration `e2e-policy`";

        let protect = ["protect", "namespace", &namespace.name, "--timeout=10s"];
        let (code, _, error) = Plugin::new(&namespace).run(&protect, None);
        assert!(code == 2 && error.contains(cause), "{code}: {error}");

        let label = |value: &str| {
            let label = format!("getvpn.dev/injection={value}");
            cluster
                .kubectl(&["label", "--overwrite", "namespace", &namespace.name, &label])
                .expect("labelled");
        };
        label("protect");
        wait_for_event(&namespace, "NotProtected", cause);
        let members = namespace.json(&["groupmembers"]).expect("a list");
        assert_eq!(members["items"], json!([]));

        // This is the state of a namespace that was protected before the webhook was registered.
        label("enabled");
        let member = json!({
            "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember", "metadata": { "name": "protected" },
            "spec": { "groupRef": { "name": "wan" }, "podSelector": {} },
        });
        namespace.apply(&member.to_string()).expect("applied");
        wait_for_event(&namespace, "WebhookCycle", cause);
    }
}
