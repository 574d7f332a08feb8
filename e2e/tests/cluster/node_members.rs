//! Tests of members that the node agent runs on behalf of unprivileged pods.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, TOOLS_IMAGE, group_manifest,
    member_pod,
};
use serde_json::{Value, json};
use testbed::namespace::run_in;

use crate::NODES;
use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Returns a pod `spec` that satisfies Pod Security `restricted`.
pub(crate) fn restricted_pod_spec(node: &str, command: &[&str]) -> Value {
    json!({
        "nodeName": node,
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": false,
        "securityContext": { "runAsNonRoot": true, "runAsUser": 65532, "seccompProfile": { "type": "RuntimeDefault" } },
        "containers": [{
            "name": "main", "image": TOOLS_IMAGE, "command": command,
            "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
        }],
    })
}

/// Returns the manifest of a pod that the GroupMember of [`group`] `wan` selects.
pub(crate) fn pod_manifest(name: &str, spec: &Value) -> String {
    let metadata = json!({ "name": name, "labels": { "app.kubernetes.io/part-of": "wan" } });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec }).to_string()
}

/// Waits until the operator has labelled the nodes for a GroupMember with `placement: Node`.
///
/// A node gets the label once its agent is ready, and only while such a GroupMember exists.
pub(crate) fn wait_for_node_labels(namespace: &Namespace<'_>) {
    let label = r"--for=jsonpath={.metadata.labels.getvpn\.dev/node-agent}=ready";
    let wait = ["wait", "nodes", "--all", label, "--timeout=400s"];
    namespace.cluster.kubectl(&wait).expect("labelled");
}

/// Adds a second GroupMember with `placement: Node` to [`group`] `wan`. `extra_spec` is appended to
/// its `spec`.
pub(crate) fn add_node_group_member(namespace: &Namespace<'_>, extra_spec: &str) {
    let member = format!(
        "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: {{ name: on-nodes }}
spec:
  groupRef: {{ name: wan }}
  podSelector: {{ matchLabels: {{ app.kubernetes.io/part-of: on-nodes }} }}
  placement: Node
{extra_spec}"
    );
    namespace.apply(&member).expect("applied");
    wait_for_node_labels(namespace);
}

/// Returns the `group` argument for [`member_pod`]. Pods on the first node get a sidecar. Pods on
/// other nodes are selected by the GroupMember from [`add_node_group_member`].
pub(crate) fn group_label_for_node(node: &str) -> &'static str {
    if node == NODES[0] { "wan" } else { "on-nodes" }
}

pub(crate) fn enforce_restricted(namespace: &Namespace<'_>) {
    let strict = "pod-security.kubernetes.io/enforce=restricted";
    let label = ["label", "--overwrite", "namespace", &namespace.name, strict];
    namespace.cluster.kubectl(&label).expect("labelled");
}

pub(crate) fn ping(namespace: &Namespace<'_>, from: &str, to: IpAddr) -> anyhow::Result<String> {
    let ping = ["ping", "-c", "3", "-i", "0.05", "-W", "1", &to.to_string()];
    // For a workload reference such as `deployment/web`, let kubectl pick the pod.
    if from.contains('/') {
        return namespace.kubectl(&[&["exec", from, "-c", "main", "--"], &ping[..]].concat());
    }
    namespace.cluster.exec(&namespace.name, from, "main", &ping)
}

/// Waits until the GroupMember `name` has exactly `pods` pods and all of them are registered.
pub(crate) fn wait_for_registered_pods(namespace: &Namespace<'_>, name: &str, pods: usize) {
    Cluster::wait_for("the pods to be registered", TIMEOUT, || {
        let status = &namespace.json(&["groupmember", name])?["status"];
        let summary = format!("{pods}/{pods}");
        anyhow::ensure!(status["pods"]["summary"] == summary.as_str(), "{status}");
        Ok(Some(()))
    })
    .expect("registered");
}

/// Returns the nice value of a pod's member, and the weight of its agent's pod in millicores.
fn read_cpu_weights(namespace: &Namespace<'_>, pod: &str) -> (i32, u32) {
    let read = |path: String| std::fs::read_to_string(path).unwrap_or_default();
    let netns = PodNetns::attach(namespace.cluster, &namespace.name, pod).expect("a namespace");
    let pids = processes::run(Command::new("ip").args(["netns", "pids", &netns.name]));
    let pids = pids.expect("the pod's processes");
    let is_member = |pid: &&str| read(format!("/proc/{pid}/cmdline")).ends_with("\0pod\0");
    let pid = pids.lines().find(is_member).expect("a member");
    let stat = read(format!("/proc/{pid}/stat"));
    let nice = stat.split(' ').nth(18).and_then(|it| it.parse().ok());
    let millicores = read(format!("/proc/{pid}/cgroup")).lines().find_map(|line| {
        let (controller, path) = line.split_once(':')?.1.split_once(':')?;
        [("shares", 1024), ("weight", 39)].iter().find_map(|(file, per_cpu)| {
            let weight = read(format!("/sys/fs/cgroup/{controller}{path}/../cpu.{file}"));
            Some((weight.trim().parse::<u32>().ok()? * 1000).div_ceil(*per_cpu))
        })
    });
    (nice.expect("a nice value"), millicores.expect("a weight"))
}

#[test]
#[ignore = "needs a cluster"]
fn services_probes_metrics_and_plugin_work_for_unprivileged_pods() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-node-members").expect("a namespace");
    enforce_restricted(&namespace);
    let service = "---\napiVersion: v1\nkind: Service\nmetadata: { name: web }\n\
                   spec: { selector: { app.kubernetes.io/part-of: wan }, ports: [{ port: 80, targetPort: 8080 }] }\n";
    let objects = group_manifest("wan", 1) + "  placement: Node\n" + service;
    namespace.apply(&objects).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("served");
    wait_for_node_labels(&namespace);
    let watch = ClusterCapture::start(&cluster, &*NODES).expect("a capture");
    for (name, node) in ["left", "right"].into_iter().zip(*NODES) {
        let mut spec = restricted_pod_spec(node, &["probe", "tcp-serve", "8080"]);
        let probe = json!({ "tcpSocket": { "port": 8080 }, "periodSeconds": 1 });
        spec["containers"][0]["readinessProbe"] = probe;
        spec["containers"][0]["resources"] = json!({ "requests": { "cpu": "320m" } });
        namespace
            .apply(&pod_manifest(name, &spec))
            .expect("the pod passes Pod Security `restricted`");
    }
    let addresses =
        ["left", "right"].map(|name| namespace.wait_for_pod_ready(name, TIMEOUT).expect("ready"));
    watch.add_members(addresses);
    ping(&namespace, "left", addresses[1]).expect("ping succeeds");
    // The Service is reachable by name, whichever endpoint is selected.
    Cluster::wait_for("the Service to answer", TIMEOUT, || {
        let output =
            namespace.kubectl(&["exec", "left", "--", "probe", "tcp-get", "web:80", "8"])?;
        let output: Value = serde_json::from_str(&output)?;
        Ok((output["failed"] == 0).then_some(()))
    })
    .expect("translated");

    wait_for_registered_pods(&namespace, "wan", 2);
    let (nice, agent_millicores) = read_cpu_weights(&namespace, "left");
    assert_eq!(nice, -2, "the pod requests 1.6 times as much as the agent");
    assert!(agent_millicores >= 200 + 320, "{agent_millicores}");
    let plugin = Plugin::new(&namespace);
    let status = plugin.json(&["encrypt-status", "left"]);
    assert_eq!(status["ready"], true, "{status:#}");
    plugin.run_until_ok(&["status"]);
    plugin.run_until_ok(&["connectivity-test", "wan"]);
    let (_, findings, _) = plugin.run(&["diagnose"], None);
    assert!(!findings.contains("left") && !findings.contains("Sidecar"), "{findings}");
    let log = plugin.run_until_ok(&["logs", "left"]);
    assert!(log.contains("enrolled"), "{log}");
    // The namespace's editor has no access to the node agents.
    namespace
        .kubectl(&["create", "rolebinding", "editor", "--clusterrole=edit", "--user=editor"])
        .expect("created");
    assert!(plugin.run_until_ok(&["logs", "left", "--as=editor"]).contains("enrolled"));
    assert_eq!(plugin.json(&["encrypt-status", "left", "--as=editor"])["ready"], true);
    assert_eq!(plugin.json(&["connectivity-test", "--as=editor"])["probes"][1]["answered"], true);
    let (_, _, notes) = plugin.run(&["diagnose", "--as=editor"], None);
    assert!(!notes.contains("pods/exec"), "{notes}");
    assert_eq!(plugin.run(&["logs", "left", "--as=stranger"], None).0, 1);
    let mut remote = cluster.command_on_machine(NODES[1], "curl");
    remote.args(["-s", "-w", "%{http_code}", &format!("http://{}:9446/v1/log", addresses[0])]);
    assert_eq!(processes::run(&mut remote).expect("a response"), "403");
    // Scrape from the node. Like many Prometheus servers, the node is not a member and is not
    // covered by the group's rules.
    let mut scrape = cluster.command_on_machine(NODES[1], "curl");
    scrape.args(["-sf", "-m", "30", &format!("http://{}:9446/metrics", addresses[0])]);
    let metrics = processes::run(&mut scrape).expect("metrics");
    assert!(metrics.contains("getvpn_member_registered{group=\"100\"} 1"), "{metrics}");

    let captured = watch.finish().expect("a complete capture");
    assert!(captured.esp > 0 && captured.plaintext == 0, "{captured:?}");
}

/// A Python script that tries to bypass the member with the socket features that `CAP_NET_RAW`
/// allows. It prints the name of each method that sent a packet.
const RAW_SOCKET_SCRIPT: &str = "
import socket, sys
from scapy.all import Ether, IP, UDP
packet = IP(src=sys.argv[1], dst=sys.argv[2]) / UDP(sport=9, dport=9)
def frame(device, data, bypass_qdisc):
    raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    raw.setsockopt(263, 20, bypass_qdisc)
    raw.sendto(bytes(data), (device, 0x800))
def marked():
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, int(sys.argv[3]))
    udp.sendto(b'?', (sys.argv[2], 9))
broadcast = Ether(dst='ff:ff:ff:ff:ff:ff', src='02:00:00:00:00:01') / packet
for name, way in [('frame', lambda: frame('eth0', broadcast, 0)), ('direct', lambda: frame('eth0', broadcast, 1)),
                  ('device', lambda: frame('getvpn0', packet, 0)), ('mark', marked)]:
    try:
        way()
        print(name)
    except OSError:
        pass
";

fn working_bypass_methods(network: &PodNetns, [from, to]: [IpAddr; 2]) -> Vec<String> {
    let mark = crds::member_config::NetworkConfig::default().mark;
    let mut python = Command::new("ip");
    python.args(["netns", "exec", &network.name, "/usr/bin/python3", "-c", RAW_SOCKET_SCRIPT]);
    python.args([from.to_string(), to.to_string(), mark.to_string()]);
    let output = processes::run(&mut python).expect("tried");
    output.lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs a cluster"]
fn running_pods_keep_connections_on_join_and_leave_and_raw_sockets_are_blocked() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-node-joining").expect("a namespace");
    for (name, node, group) in [("left", NODES[0], "wan"), ("right", NODES[1], "later")] {
        let pod = member_pod(name, group, node, &["sleep", "86400"], "");
        namespace.apply(&pod).expect("applied");
    }
    let addresses =
        ["left", "right"].map(|name| namespace.wait_for_pod_ready(name, TIMEOUT).expect("ready"));
    let networks = ["left", "right"].map(|it| PodNetns::attach(&cluster, &namespace.name, it));
    let [left, right] = networks.map(|it| it.expect("its network"));
    let listener = run_in(&right.name, || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7002))));
    let listener = listener.expect("inside").expect("a free port");
    let to = SocketAddr::new(addresses[1], 7002);
    let client = run_in(&left.name, || Ok(TcpStream::connect(to)));
    let mut client = client.expect("inside").expect("connected");
    let (mut server, _) = listener.accept().expect("accepted");
    server.set_read_timeout(Some(TIMEOUT)).expect("set");
    // Send more than the link MTU, so that the connection has to adapt to the smaller MTU of
    // encrypted traffic.
    let mut check_connection = || {
        client.write_all(&[7; 8000]).expect("sent");
        server.read_exact(&mut [0; 8000]).expect("the connection survives");
    };
    let capture_during = |action: &mut dyn FnMut()| {
        let watch = ClusterCapture::start(&cluster, &*NODES).expect("a capture");
        watch.add_members(addresses);
        action();
        ping(&namespace, "left", addresses[1]).expect("ping succeeds");
        watch.finish().expect("a complete capture")
    };
    assert_eq!(working_bypass_methods(&left, addresses), ["frame", "direct", "mark"]);

    // `left` joins because a new GroupMember selects it. `right` joins because its label changes.
    let objects = group_manifest("wan", 1) + "  placement: Node\n";
    namespace.apply(&objects).expect("applied");
    wait_for_registered_pods(&namespace, "wan", 1);
    let label = |pod: &str, label: &str| {
        let labelled = namespace.kubectl(&["label", "--overwrite", "pod", pod, label]);
        labelled.expect("labelled");
    };
    label("right", "app.kubernetes.io/part-of=wan");
    wait_for_registered_pods(&namespace, "wan", 2);
    let try_ping = || ping(&namespace, "left", addresses[1]).map(Some);
    Cluster::wait_for("both to have keys", TIMEOUT, try_ping).expect("members");
    let captured = capture_during(&mut || {
        check_connection();
        assert_eq!(working_bypass_methods(&left, addresses), [""; 0]);
    });
    assert!(captured.esp > 0 && captured.plaintext == 0, "{captured:?}");

    // The operator may mark pods as members, but must not change anything else in them.
    let operator = format!("--as=system:serviceaccount:{OPERATOR_NAMESPACE}:getvpn-operator");
    // Grant read access, because kubectl reads an object before patching it.
    let account = format!("--serviceaccount={OPERATOR_NAMESPACE}:getvpn-operator");
    let role = ["create", "role", "status", "--verb=get", "--resource=pods/status"];
    namespace.kubectl(&role).expect("a role");
    let binding = ["create", "rolebinding", "status", "--role=status", &account];
    namespace.kubectl(&binding).expect("a binding");
    for change in [
        "label pod left app=other",
        "label pod left getvpn.dev/role=key-server",
        "label pod left getvpn.dev/inject=disabled",
        "annotate pod left note=1",
        r#"patch pod left --subresource=status -p {"status":{"message":"1"}}"#,
        r#"patch pod left --subresource=status -p {"status":{"conditions":[{"type":"Ready","status":"False"}]}}"#,
    ] {
        let overwrite = (!change.starts_with("patch")).then_some("--overwrite");
        let args = change.split(' ').chain(overwrite).chain([&*operator]);
        let args: Vec<&str> = args.collect();
        let rejection = namespace.kubectl(&args).expect_err(change).to_string();
        assert!(rejection.contains("may only change"), "{rejection}");
    }

    for pod in ["left", "right"] {
        label(pod, "getvpn.dev/inject=disabled");
    }
    wait_for_registered_pods(&namespace, "wan", 0);
    for network in [&left, &right] {
        Cluster::wait_for("the pod's network to be restored", TIMEOUT, || {
            let mut show = Command::new("ip");
            let all = "nft list ruleset; ip rule show; ls /sys/class/net";
            let network_state =
                processes::run(show.args(["netns", "exec", &network.name, "sh", "-c", all]))?;
            let rules = network_state.matches(" lookup ").count();
            anyhow::ensure!(!network_state.contains("getvpn") && rules == 3, "{network_state}");
            Ok(Some(()))
        })
        .expect("left");
    }
    let captured = capture_during(&mut check_connection);
    assert!(captured.esp == 0 && captured.plaintext > 0, "{captured:?}");
    Cluster::wait_for("the key servers to remove the members", TIMEOUT, || {
        let members = Plugin::new(&namespace).json(&["members", "wan"]).to_string();
        anyhow::ensure!(!members.contains(".member.getvpn"), "{members}");
        Ok(Some(()))
    })
    .expect("no members");
}
