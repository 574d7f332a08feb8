//! Checks that pods protected by the node agent leak no plaintext and recover when their node or
//! its agent fails.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, find_pod_pid, group_manifest,
    member_pod, parse_pod_ip,
};
use serde_json::{Value, json};

use crate::command_line::Plugin;
use crate::node_members::{
    enforce_restricted, ping, pod_manifest, restricted_pod_spec, wait_for_node_labels,
    wait_for_registered_pods,
};
use crate::send_signal;
use crate::{NODES, gateway};

const TIMEOUT: Duration = Duration::from_secs(400);
const AGENT_DAEMON_SET: &str = "daemonset/getvpn-node-agent";
const AGENT_SELECTOR: &str = "getvpn.dev/role=node-agent";
/// The UDP port to which the workloads send as soon as they start.
const STREAM_PORT: u16 = 7001;

const SIDECAR_GROUP_MEMBER: &str = "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: { name: sidecars }
spec: { groupRef: { name: wan }, podSelector: { matchLabels: { app: sidecar } } }
";

/// A test fixture with a sidecar and a gateway on the first node, and unprivileged workloads on the
/// second node.
struct Fixture<'a> {
    namespace: Namespace<'a>,
    /// Addresses of the sidecar pod and the gateway.
    peers: [IpAddr; 2],
}

impl<'a> Fixture<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let namespace = Namespace::new(cluster, "e2e-node-failures").expect("a namespace");
        let wan = group_manifest("wan", 1) + "  placement: Node\n";
        let objects = [&wan, SIDECAR_GROUP_MEMBER, gateway::GATEWAY_MANIFEST].join("---\n");
        namespace.apply(&objects).expect("applied");
        namespace.wait_for_group_ready("wan", TIMEOUT).expect("served");
        let serve = ["probe", "udp-serve", &STREAM_PORT.to_string()];
        let sidecar = member_pod("sidecar", "none", NODES[0], &serve, "");
        namespace.apply(&sidecar).expect("applied");
        let files = tempfile::tempdir().expect("a directory");
        let cert_dir = files.path().display().to_string();
        Plugin::new(&namespace).run_until_ok(&[
            "member",
            "certificate",
            "edge",
            "--directory",
            &cert_dir,
        ]);
        gateway::start(&namespace, files.path());
        let peers = ["sidecar", "machine"]
            .map(|it| namespace.wait_for_pod_ready(it, TIMEOUT).expect("ready"));
        // The sidecar and the gateway keep running. All later pods must meet Pod Security
        // `restricted`.
        enforce_restricted(&namespace);
        wait_for_node_labels(&namespace);
        Self { namespace, peers }
    }

    fn start_workloads(&self) {
        let [sidecar, gateway] = self.peers;
        let stream = format!("probe udp-stream {sidecar}:{STREAM_PORT} 20");
        let endless = format!("{stream} 86400");
        let once = format!("{stream} 1 && ping -c 1 {sidecar} && ping -c 1 {gateway}");
        for (version, kind, name, script) in [
            ("apps/v1", "Deployment", "web", &endless),
            ("apps/v1", "StatefulSet", "db", &endless),
            ("batch/v1", "Job", "once", &once),
        ] {
            let labels = json!({ "app.kubernetes.io/part-of": "wan", "app": name });
            let pod = restricted_pod_spec(NODES[1], &["sh", "-c", script]);
            let mut spec = json!({ "template": { "metadata": { "labels": labels }, "spec": pod } });
            if kind == "Job" {
                spec["template"]["spec"]["restartPolicy"] = json!("Never");
                spec["backoffLimit"] = json!(0);
            } else {
                spec["selector"] = json!({ "matchLabels": labels });
            }
            let metadata = json!({ "name": name });
            let object =
                json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec });
            self.namespace.apply(&object.to_string()).expect("applied");
        }
        let complete = ["wait", "--for=condition=Complete", "--timeout=300s", "job/once"];
        self.namespace.kubectl(&complete).expect("the Job reaches both peers");
        self.wait_for_connectivity();
    }

    fn wait_for_connectivity(&self) {
        for from in ["deployment/web", "db-0"] {
            for to in self.peers {
                let try_ping = || ping(&self.namespace, from, to).map(Some);
                Cluster::wait_for("a ping response", TIMEOUT, try_ping).expect(from);
            }
        }
    }

    fn kubectl_system(&self, arguments: &[&str]) {
        let all = [&["-n", OPERATOR_NAMESPACE], arguments].concat();
        self.namespace.cluster.kubectl(&all).expect("done");
    }

    fn wait_for_rollout(&self, workload: &str) {
        let result = self.namespace.cluster.wait_for_rollout(OPERATOR_NAMESPACE, workload, TIMEOUT);
        result.expect("all are ready");
    }

    /// Returns the agent pod on the second node.
    fn agent_pod(&self) -> anyhow::Result<Value> {
        let node_selector = format!("--field-selector=spec.nodeName={}", NODES[1]);
        let pods = self.namespace.cluster.items(&[
            "-n",
            OPERATOR_NAMESPACE,
            "pods",
            "-l",
            AGENT_SELECTOR,
            &node_selector,
        ])?;
        let mut pods = pods.into_iter();
        let live_pod = pods.find(|it| it["metadata"]["deletionTimestamp"].is_null());
        live_pod.ok_or_else(|| anyhow::anyhow!("no agent"))
    }

    /// Checks that running pods are reported as not ready while the second node has no agent.
    ///
    /// Also checks that the new pod `unchained` stays pending even though the container runtime
    /// does not call the CNI plugin.
    fn check_missing_agent(&self, cni_config_dir: &Path) {
        let wait = |condition: &str, object: &str| {
            let result = self.namespace.kubectl(&["wait", condition, object, "--timeout=400s"]);
            result.expect(condition);
        };
        wait("--for=condition=Ready=False", "pod/db-0");
        wait("--for=condition=Ready=False", "groupmember/wan");
        let (code, findings, _) = Plugin::new(&self.namespace).run(&["diagnose"], None);
        let expected = format!("`db-0` on node `{}`", NODES[1]);
        assert!(code == 3 && findings.contains(&expected), "{findings}");

        fs::remove_file(cni_config_dir.join("00-getvpn.conflist")).expect("removed");
        let stream = format!("probe udp-stream {}:{STREAM_PORT} 20 86400", self.peers[0]);
        let unchained = restricted_pod_spec(NODES[1], &["sh", "-c", &stream]);
        self.namespace.apply(&pod_manifest("unchained", &unchained)).expect("admitted");
        let is_pending = Cluster::wait_for("the pod to get an address", TIMEOUT, || {
            let pod = self.namespace.json(&["pod", "unchained"])?;
            Ok(parse_pod_ip(&pod).is_ok().then(|| pod["status"]["phase"] == "Pending"))
        });
        assert!(is_pending.expect("an address"), "its containers have started");
        Cluster::wait_for("the pod to log why it is waiting", TIMEOUT, || {
            let log = self.namespace.kubectl(&["logs", "unchained", "-c", "getvpn-wait"])?;
            Ok(log.contains("no member runs").then_some(()))
        })
        .expect("the init container logs the reason");
    }

    fn kill_agent(&self) {
        let agent = self.agent_pod().and_then(|it| find_pod_pid(&it, Some("gm-sidecar")));
        send_signal(agent.expect("its process"), "-9");
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn unprivileged_workloads_leak_no_plaintext_during_node_failures() {
        let cluster = Cluster::connect().expect("a cluster");
        let fixture = Fixture::new(&cluster);
        let namespace = &fixture.namespace;
        // Capture on the first node, which stays up and sees all traffic from the workloads.
        let watch = ClusterCapture::start(&cluster, &NODES[..1]).expect("a capture");
        watch.expect_encrypted_port(STREAM_PORT);
        watch.add_members(fixture.peers);
        fixture.start_workloads();
        let protect = || {
            let pods = cluster.items(&["-n", &namespace.name, "pods", "-l", "app in (web,db)"]);
            watch.add_members(pods.expect("pods").iter().filter_map(|it| parse_pod_ip(it).ok()));
        };
        protect();

        // Simulate a new agent that requests a handover and is removed before it becomes ready.
        let node = cluster.find_process("init", NODES[1]).expect("a process").pid;
        let socket = format!("/proc/{node}/root/run/getvpn/node/agent.sock");
        let mut successor = UnixStream::connect(&socket).expect("the agent");
        writeln!(successor, "\"HandOver\"").expect("the handover request is sent");
        fs::remove_file(&socket).expect("removed");
        let try_connect = || Ok(UnixStream::connect(&socket).ok());
        Cluster::wait_for("the agent to be back", TIMEOUT, try_connect).expect("restarted");
        fixture.wait_for_connectivity();
        fixture.wait_for_rollout(AGENT_DAEMON_SET);

        for name in ["kubelet", "containerd"] {
            let process = cluster.find_process(name, NODES[1]);
            process.and_then(|it| it.kill()).expect("the process exits");
        }
        fixture.kill_agent();
        e2e_cluster::up::restart_components(&cluster.paths, NODES[1]).expect("restarted");
        fixture.wait_for_connectivity();

        // An admission policy refuses a `nodeSelector` that takes the agent from member pods.
        let name =
            json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [NODES[0]] });
        let required = json!({ "nodeSelectorTerms": [{ "matchExpressions": [name] }] });
        let first_node_only = json!({ "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": required } });
        let set_agent_affinity = |nodes: Value| {
            let patch = json!({ "spec": { "template": { "spec": { "affinity": nodes } } } });
            fixture.kubectl_system(&["patch", AGENT_DAEMON_SET, "-p", &patch.to_string()]);
        };
        let cni_config_dir = cluster.paths.machine_dir(NODES[1]).join("lib/cni/net.d");

        // Remove the agent, and stop the container runtime from calling the agent's CNI plugin.
        set_agent_affinity(first_node_only.clone());
        fixture.check_missing_agent(&cni_config_dir);
        set_agent_affinity(Value::Null);
        watch.add_members([namespace.wait_for_pod_ready("unchained", TIMEOUT).expect("ready")]);
        namespace.wait_for_pod_ready("db-0", TIMEOUT).expect("ready again");
        namespace.kubectl(&["delete", "pod", "unchained"]).expect("deleted");
        fixture.wait_for_rollout(AGENT_DAEMON_SET);

        // Reboot the node without its agent, and simulate the primary CNI plugin rewriting its
        // configuration.
        e2e_cluster::up::reboot(&cluster.paths, NODES[1], || {
            set_agent_affinity(first_node_only);
            let gone = || Ok(fixture.agent_pod().is_err().then_some(()));
            Cluster::wait_for("the node to have no agent", TIMEOUT, gone).expect("none");
            let file = cni_config_dir.join("10-pods.conflist");
            let text = fs::read_to_string(&file).expect("the CNI configuration exists");
            fs::write(file, text + "\n").expect("written");
        })
        .expect("the node starts");
        let late = restricted_pod_spec(NODES[1], &["sleep", "86400"]);
        namespace.apply(&pod_manifest("late", &late)).expect("admitted");
        for pod in ["db-0", "late"] {
            Cluster::wait_for("the reason", TIMEOUT, || {
                let described = namespace.kubectl(&["describe", "pod", pod])?;
                let reason = "cannot reach the node agent";
                Ok(described.contains(reason).then_some(()))
            })
            .expect("an Event explains why the pod does not start");
        }
        set_agent_affinity(Value::Null);
        fixture.wait_for_connectivity();
        protect();
        watch.add_members([namespace.wait_for_pod_ready("late", TIMEOUT).expect("ready")]);
        wait_for_registered_pods(namespace, "wan", 3);
        fixture.wait_for_connectivity();
        fixture.wait_for_rollout(AGENT_DAEMON_SET);
        fixture.wait_for_rollout("deployment/getvpn-operator");

        let captured = watch.finish().expect("a complete capture");
        println!("{} ESP packets, {} unencrypted", captured.esp, captured.plaintext);
        assert_eq!((captured.plaintext, captured.canary), (0, 0), "{captured:?}");
    }
}
