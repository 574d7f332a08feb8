//! A client that keeps calling a Service in another namespace and on another node.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::{
    Cluster, Namespace, OPERATOR_NAMESPACE, delete_default_group, delete_test_namespaces,
};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;
use crate::node_members::restricted_pod_spec;
use crate::outages::fixture::{AGENTS, OnDrop};

pub(super) const TIMEOUT: Duration = Duration::from_secs(300);
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const OPERATOR: &str = "deployment/getvpn-operator";
pub(super) const GROUP: &str = "getvpngroup/cluster";
pub(super) const CALL_SERVER: &str =
    "while true; do timeout 3 probe tcp-get $SERVER:8080 1; sleep 1; done";

pub(super) struct Scene<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) front: Namespace<'a>,
    pub(super) shop: Namespace<'a>,
    pub(super) keys: Namespace<'a>,
    service: String,
}

impl<'a> Scene<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        delete_test_namespaces(cluster).expect("deleted");
        delete_default_group(cluster).expect("deleted");
        // An agent that an earlier test has killed stays a note, which would come before ours.
        cluster
            .kubectl(&["-n", OPERATOR_NAMESPACE, "rollout", "restart", AGENTS])
            .expect("restarted");
        cluster.wait_for_rollout(OPERATOR_NAMESPACE, AGENTS, TIMEOUT).expect("running");
        let [front, shop, keys] = ["front", "shop", "keys"].map(|name| {
            Namespace::new(cluster, &format!("e2e-blind-{name}")).expect("a namespace")
        });
        let spec = json!({ "selector": { "app": "server" }, "ports": [{ "port": 8080 }] });
        shop.apply(&object("v1", "Service", "server", spec)).expect("applied");
        let service = shop.json(&["service", "server"]).expect("a Service");
        let service = service["spec"]["clusterIP"].as_str().expect("an address").to_owned();
        let scene = Self { cluster, front, shop, keys, service };
        scene.deploy(&scene.shop, "server", NODES[1], "exec probe tcp-serve 8080");
        scene.deploy(&scene.front, "client", NODES[0], CALL_SERVER);
        scene.protect(&[&scene.front.name, &scene.shop.name]);
        scene.wait_for_health().expect("healthy at first");
        scene
    }

    pub(super) fn deploy(&self, namespace: &Namespace<'_>, name: &str, node: &str, script: &str) {
        let script = script.replace("$SERVER", &self.service);
        let labels = json!({ "app": name });
        let pod = restricted_pod_spec(node, &["sh", "-c", &script]);
        let template = json!({ "metadata": { "labels": labels }, "spec": pod });
        let spec = json!({ "selector": { "matchLabels": labels }, "template": template });
        namespace.apply(&object("apps/v1", "Deployment", name, spec)).expect("applied");
        let workload = format!("deployment/{name}");
        self.cluster.wait_for_rollout(&namespace.name, &workload, TIMEOUT).expect("running");
    }

    pub(super) fn protect(&self, namespaces: &[&str]) {
        let group = format!("--group={}/cluster", self.keys.name);
        let command = [&["protect", "--placement=node", &group, "namespace"], namespaces].concat();
        Plugin::new(&self.keys).run_until_ok(&command);
    }

    /// Returns a namespace that is gone when the result is dropped.
    pub(super) fn with_namespace(&self, fill: impl FnOnce(&Namespace<'_>)) -> OnDrop<'_> {
        let namespace = Namespace::new(self.cluster, "e2e-blind-other").expect("a namespace");
        namespace
            .kubectl(&["label", "namespace", &namespace.name, "getvpn.dev/injection-"])
            .expect("labelled");
        fill(&namespace);
        OnDrop::new(move || {
            drop(namespace.kubectl(&["delete", "namespace", &namespace.name, "--timeout=300s"]))
        })
    }

    /// Runs `kubectl` with `plant` now, and with `repair` when the result is dropped.
    pub(super) fn change(&self, namespace: &str, plant: &[&str], repair: &[&str]) -> OnDrop<'_> {
        self.cluster.kubectl(&[&["-n", namespace], plant].concat()).expect("planted");
        let repair: Vec<_> =
            ["-n", namespace].iter().chain(repair).map(|word| (*word).to_owned()).collect();
        OnDrop::new(move || {
            let repair: Vec<_> = repair.iter().map(String::as_str).collect();
            drop(Cluster::wait_for("the repair", TIMEOUT, || {
                self.cluster.kubectl(&repair).map(Some)
            }));
        })
    }

    pub(super) fn patch(
        &self,
        namespace: &str,
        object: &str,
        plant: Value,
        repair: Value,
    ) -> OnDrop<'_> {
        let [plant, repair] = [plant, repair].map(|patch| patch.to_string());
        let command = |patch| ["patch", object, "--type=merge", "-p", patch];
        self.change(namespace, &command(&plant), &command(&repair))
    }

    /// Creates objects, and deletes them when the result is dropped.
    pub(super) fn create(&self, namespace: &str, yaml: String) -> OnDrop<'_> {
        self.cluster.apply(namespace, &yaml).expect("applied");
        let namespace = namespace.to_owned();
        OnDrop::new(move || {
            drop(self.cluster.kubectl_with_input(&["-n", &namespace, "delete", "-f", "-"], &yaml))
        })
    }

    /// Makes `nodes` drop the forwarded packets that match.
    pub(super) fn firewall(&self, nodes: &'a [&str], matches: &str) -> OnDrop<'_> {
        let run = move |command: &str| {
            for node in nodes {
                let mut nft = self.cluster.command_on_machine(node, "nft");
                processes::run(nft.arg(command)).expect(command);
            }
        };
        run(&format!(
            "table inet e2e_blind {{ chain c {{ type filter hook forward priority -10; {matches} drop; }}; }}"
        ));
        OnDrop::new(move || run("delete table inet e2e_blind"))
    }

    pub(super) fn find_pods(&self, namespace: &str, selector: &str) -> Vec<Value> {
        let mut pods =
            self.cluster.items(&["-n", namespace, "pods", "-l", selector]).expect("pods");
        pods.retain(|pod| pod["metadata"]["deletionTimestamp"].is_null());
        pods
    }

    /// Returns the exit code and the findings of `diagnose -A`.
    fn diagnose(&self) -> Result<(i32, Vec<Value>)> {
        let (code, findings, errors) =
            Plugin::new(&self.keys).run(&["diagnose", "-A", "-o", "json"], None);
        ensure!([0, 3].contains(&code), "{errors}");
        Ok((code, serde_json::from_str(&findings)?))
    }

    /// Waits until the first finding has `reason`, and contains `words`.
    pub(super) fn wait_for_cause(&self, reason: &str, words: &[&str]) -> Result<()> {
        Cluster::wait_for(reason, DIAGNOSIS_TIMEOUT, || {
            let (code, findings) = self.diagnose()?;
            let first = findings.first().unwrap_or(&Value::Null);
            let text = first.to_string().replace(NODES[0], "FIRST").replace(NODES[1], "SECOND");
            let is_named =
                first["reason"] == reason && words.iter().all(|word| text.contains(word));
            ensure!(
                is_named && (code == 0) == (first["severity"] == "Note"),
                "{}",
                json!(findings)
            );
            Ok(Some(()))
        })
    }

    pub(super) fn wait_for_health(&self) -> Result<()> {
        for workload in [OPERATOR, AGENTS] {
            self.cluster.wait_for_rollout(OPERATOR_NAMESPACE, workload, TIMEOUT)?;
        }
        Cluster::wait_for("no problem", TIMEOUT, || {
            let address = format!("{}:8080", self.service);
            let call = [
                "exec",
                "deployment/client",
                "--",
                "timeout",
                "3",
                "probe",
                "tcp-get",
                &address,
                "1",
            ];
            self.front.kubectl(&call)?;
            let (code, findings) = self.diagnose()?;
            ensure!(code == 0, "{}", json!(findings));
            Ok(Some(()))
        })
    }

    /// Restarts the application and getvpn, and diagnoses all the time.
    pub(super) fn roll_out_without_problems(&self) {
        for (namespace, workload) in [
            (&*self.shop.name, "deployment/server"),
            (&self.front.name, "deployment/client"),
            (OPERATOR_NAMESPACE, OPERATOR),
            (OPERATOR_NAMESPACE, AGENTS),
        ] {
            self.cluster
                .kubectl(&["-n", namespace, "rollout", "restart", workload])
                .expect("restarted");
            self.diagnose_without_problems(workload, || {
                self.cluster.wait_for_rollout(namespace, workload, Duration::from_secs(1)).is_ok()
            });
        }
    }

    /// Diagnoses until `is_over`, and at least for as long as lost probes take to show.
    pub(super) fn diagnose_without_problems(&self, what: &str, is_over: impl Fn() -> bool) {
        let started = runtime::clock::now();
        while started.elapsed() < Duration::from_secs(50) || !is_over() {
            let (code, findings) = self.diagnose().expect("a diagnosis");
            assert_eq!(code, 0, "{what}: {:#}", json!(findings));
            assert!(started.elapsed() < TIMEOUT, "{what} does not end");
        }
    }
}

pub(super) fn object(version: &str, kind: &str, name: &str, spec: Value) -> String {
    json!({ "apiVersion": version, "kind": kind, "metadata": { "name": name }, "spec": spec })
        .to_string()
}
