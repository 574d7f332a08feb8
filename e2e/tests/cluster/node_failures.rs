//! Checks that pods protected by the node agent leak no plaintext and recover when their node or
//! its agent fails.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterWatch, Namespace, PodNetwork, SYSTEM, group, ip, member_pod, pod_process,
};
use e2e::traffic::{Plan, Report, Traffic};
use serde_json::{Value, json};

use crate::command_line::Plugin;
use crate::disruption::{go_on, process, signal, start_what_is_missing};
use crate::node_members::{enforce_restricted, nodes_labelled, ping, pod, registered, restricted};
use crate::{NODES, gateway};

const LIMIT: Duration = Duration::from_secs(400);
const AGENTS: &str = "daemonset/getvpn-node-agent";
const AGENT: &str = "getvpn.dev/role=node-agent";
/// The UDP port to which the workloads send as soon as they start.
const PORT: u16 = 7001;

const SIDECARS: &str = "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: { name: sidecars }
spec: { groupRef: { name: wan }, podSelector: { matchLabels: { app: sidecar } } }
";

/// A test fixture with a sidecar and a gateway on the first node, and unprivileged workloads on the
/// second node.
struct Site<'a> {
    space: Namespace<'a>,
    /// Addresses of the sidecar pod and the gateway.
    peers: [IpAddr; 2],
}

impl<'a> Site<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let space = Namespace::new(cluster, "e2e-node-failures").expect("a namespace");
        let wan = group("wan", 1) + "  placement: Node\n";
        let objects = [&wan, SIDECARS, gateway::GATEWAY].join("---\n");
        space.apply(&objects).expect("applied");
        space.group_ready("wan", LIMIT).expect("served");
        let serve = ["probe", "udp-serve", &PORT.to_string()];
        let sidecar = member_pod("sidecar", "none", NODES[0], &serve, "");
        space.apply(&sidecar).expect("applied");
        let files = tempfile::tempdir().expect("a directory");
        let place = files.path().display().to_string();
        Plugin::new(&space).succeeds(&["member", "certificate", "edge", "--directory", &place]);
        gateway::start(&space, files.path());
        let peers = ["sidecar", "machine"].map(|it| space.pod_ready(it, LIMIT).expect("ready"));
        // The sidecar and the gateway keep running. All later pods must meet Pod Security
        // `restricted`.
        enforce_restricted(&space);
        nodes_labelled(&space);
        Self { space, peers }
    }

    fn start_workloads(&self) {
        let [sidecar, gateway] = self.peers;
        let stream = format!("probe udp-stream {sidecar}:{PORT} 20");
        let endless = format!("{stream} 86400");
        let once = format!("{stream} 1 && ping -c 1 {sidecar} && ping -c 1 {gateway}");
        for (version, kind, name, script) in [
            ("apps/v1", "Deployment", "web", &endless),
            ("apps/v1", "StatefulSet", "db", &endless),
            ("batch/v1", "Job", "once", &once),
        ] {
            let labels = json!({ "app.kubernetes.io/part-of": "wan", "app": name });
            let pod = restricted(NODES[1], &["sh", "-c", script]);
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
            self.space.apply(&object.to_string()).expect("applied");
        }
        let complete = [
            "wait",
            "--for=condition=Complete",
            "--timeout=300s",
            "job/once",
        ];
        self.space
            .kubectl(&complete)
            .expect("the Job reaches both peers");
        self.all_talk();
    }

    fn all_talk(&self) {
        for from in ["deployment/web", "db-0"] {
            for to in self.peers {
                let answers = || ping(&self.space, from, to).map(Some);
                Cluster::wait_for("a ping response", LIMIT, answers).expect(from);
            }
        }
    }

    /// Sends traffic in both directions between the StatefulSet pod and the sidecar pod while
    /// `disrupt` runs. Returns a report per direction.
    fn while_broken(&self, what: &str, act: impl FnOnce()) -> [Report; 2] {
        let end = |name: &str| {
            let network = PodNetwork::of(self.space.cluster, &self.space.name, name);
            let address = self.space.json(&["pod", name]).and_then(|it| ip(&it));
            (network.expect("its network"), address.expect("an address"))
        };
        let (member, sidecar) = (end("db-0"), end("sidecar"));
        let traffic = [(&member, &sidecar), (&sidecar, &member)].map(|(from, to)| {
            let plan = Plan {
                from: (from.0.name.clone(), from.1),
                to: (to.0.name.clone(), to.1),
                port: 7000,
                rate: 500,
                size: 200,
            };
            Traffic::start(&plan).expect("traffic")
        });
        act();
        self.all_talk();
        let reports = traffic.map(|it| it.stop().expect("a report"));
        println!("{what}: {reports:?}");
        reports
    }

    fn agents(&self, what: &[&str]) {
        let all = [&["-n", SYSTEM], what].concat();
        self.space.cluster.kubectl(&all).expect("done");
    }

    fn settled(&self, what: &str) {
        let settled = self.space.cluster.rolled_out(SYSTEM, what, LIMIT);
        settled.expect("all are ready");
    }

    /// Returns the agent pod on the second node.
    fn agent(&self) -> anyhow::Result<Value> {
        let there = format!("--field-selector=spec.nodeName={}", NODES[1]);
        let pods = self
            .space
            .cluster
            .items(&["-n", SYSTEM, "pods", "-l", AGENT, &there])?;
        let mut pods = pods.into_iter();
        let stays = pods.find(|it| it["metadata"]["deletionTimestamp"].is_null());
        stays.ok_or_else(|| anyhow::anyhow!("no agent"))
    }

    /// Checks that running pods are reported as not ready while the second node has no agent.
    ///
    /// Also checks that the new pod `unchained` stays pending even though the container runtime
    /// does not call the CNI plugin.
    fn without_agent(&self, networks: &Path) {
        let wait = |condition: &str, object: &str| {
            let waited = self
                .space
                .kubectl(&["wait", condition, object, "--timeout=400s"]);
            waited.expect(condition);
        };
        wait("--for=condition=Ready=False", "pod/db-0");
        wait("--for=condition=Ready=False", "groupmember/wan");
        let (code, findings, _) = Plugin::new(&self.space).run(&["diagnose"], None);
        let named = format!("`db-0` on node `{}`", NODES[1]);
        assert!(code == 3 && findings.contains(&named), "{findings}");

        fs::remove_file(networks.join("00-getvpn.conflist")).expect("removed");
        let stream = format!("probe udp-stream {}:{PORT} 20 86400", self.peers[0]);
        let unchained = restricted(NODES[1], &["sh", "-c", &stream]);
        self.space
            .apply(&pod("unchained", &unchained))
            .expect("admitted");
        let waits = Cluster::wait_for("the pod to get an address", LIMIT, || {
            let pod = self.space.json(&["pod", "unchained"])?;
            Ok(ip(&pod)
                .is_ok()
                .then(|| pod["status"]["phase"] == "Pending"))
        });
        assert!(waits.expect("an address"), "its containers have started");
        Cluster::wait_for("the pod to log why it is waiting", LIMIT, || {
            let log = self
                .space
                .kubectl(&["logs", "unchained", "-c", "getvpn-wait"])?;
            Ok(log.contains("no member runs").then_some(()))
        })
        .expect("the init container logs the reason");
    }

    fn kill_agent(&self) {
        let agent = self
            .agent()
            .and_then(|it| pod_process(&it, Some("gm-sidecar")));
        signal(agent.expect("its process"), "-9");
    }
}

#[test]
#[ignore = "needs a cluster"]
fn workloads_without_privilege_send_nothing_unencrypted_whatever_happens_to_their_node() {
    let cluster = Cluster::running().expect("a cluster");
    let site = Site::new(&cluster);
    let space = &site.space;
    // Capture on the first node, which stays up and sees all traffic from the workloads.
    let watch = ClusterWatch::start(&cluster, &NODES[..1]).expect("a capture");
    watch.protect_port(PORT);
    watch.protect(site.peers);
    site.start_workloads();
    let protect = || {
        let pods = cluster.items(&["-n", &space.name, "pods", "-l", "app in (web,db)"]);
        watch.protect(pods.expect("pods").iter().filter_map(|it| ip(it).ok()));
    };
    protect();

    // Simulate a new agent that requests a handover and is removed before it becomes ready.
    let node = process(&cluster, "init", NODES[1]).pid;
    let socket = format!("/proc/{node}/root/run/getvpn/node/agent.sock");
    let mut successor = UnixStream::connect(&socket).expect("the agent");
    writeln!(successor, "\"HandOver\"").expect("the handover request is sent");
    fs::remove_file(&socket).expect("removed");
    let listens = || Ok(UnixStream::connect(&socket).ok());
    Cluster::wait_for("the agent to be back", LIMIT, listens).expect("restarted");
    site.all_talk();
    site.settled(AGENTS);

    let reports = site.while_broken("agents replaced", || {
        site.agents(&["rollout", "restart", AGENTS]);
        site.settled(AGENTS);
    });
    assert_eq!(reports.each_ref().map(Report::lost), [0, 0], "{reports:?}");

    let server = process(&cluster, "kube-apiserver", "control").pid;
    let reports = site.while_broken("API server outage", || {
        let before = watch.so_far().esp;
        signal(server, "-STOP");
        let carried = || Ok((watch.so_far().esp > before + 10_000).then_some(()));
        let carried = Cluster::wait_for("traffic", LIMIT, carried);
        go_on(server);
        carried.expect("members keep forwarding traffic");
    });
    assert_eq!(reports.each_ref().map(Report::lost), [0, 0], "{reports:?}");

    site.while_broken("the agent killed", || site.kill_agent());
    site.while_broken("kubelet, containerd and agent killed", || {
        for name in ["kubelet", "containerd"] {
            process(&cluster, name, NODES[1])
                .kill()
                .expect("the process exits");
        }
        site.kill_agent();
        start_what_is_missing();
    });

    let elsewhere = json!({ "kubernetes.io/hostname": NODES[0] });
    let only = |nodes: Value| {
        let patch = json!({ "spec": { "template": { "spec": { "nodeSelector": nodes } } } });
        site.agents(&["patch", AGENTS, "-p", &patch.to_string()]);
    };
    let networks = cluster.place.machine(NODES[1]).join("lib/cni/net.d");

    // Remove the agent, and stop the container runtime from calling the agent's CNI plugin.
    only(elsewhere.clone());
    site.without_agent(&networks);
    only(Value::Null);
    watch.protect([space.pod_ready("unchained", LIMIT).expect("ready")]);
    space.pod_ready("db-0", LIMIT).expect("ready again");
    space
        .kubectl(&["delete", "pod", "unchained"])
        .expect("deleted");
    site.settled(AGENTS);

    // Reboot the node without its agent, and simulate the primary CNI plugin rewriting its
    // configuration.
    e2e_cluster::up::reboot(&cluster.place, NODES[1], || {
        only(elsewhere);
        let gone = || Ok(site.agent().is_err().then_some(()));
        Cluster::wait_for("the node to have no agent", LIMIT, gone).expect("none");
        let file = networks.join("10-pods.conflist");
        let text = fs::read_to_string(&file).expect("the CNI configuration exists");
        fs::write(file, text + "\n").expect("written");
    })
    .expect("the node starts");
    let late = restricted(NODES[1], &["sleep", "86400"]);
    space.apply(&pod("late", &late)).expect("admitted");
    for pod in ["db-0", "late"] {
        Cluster::wait_for("the reason", LIMIT, || {
            let described = space.kubectl(&["describe", "pod", pod])?;
            let reason = "cannot reach the node agent";
            Ok(described.contains(reason).then_some(()))
        })
        .expect("an Event explains why the pod does not start");
    }
    only(Value::Null);
    site.all_talk();
    protect();
    watch.protect([space.pod_ready("late", LIMIT).expect("ready")]);
    registered(space, "wan", 3);
    site.all_talk();
    site.settled(AGENTS);
    site.settled("deployment/getvpn-operator");

    let seen = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", seen.esp, seen.clear);
    assert_eq!((seen.clear, seen.canary), (0, 0), "{seen:?}");
}
