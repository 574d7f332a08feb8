//! Tests of members that the node agent runs on behalf of unprivileged pods.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterWatch, Namespace, PodNetwork, SYSTEM, TOOLS, group, member_pod,
};
use serde_json::{Value, json};
use testbed::namespace::inside;

use crate::NODES;
use crate::command_line::Plugin;

const LIMIT: Duration = Duration::from_secs(400);

/// Returns a pod `spec` that satisfies Pod Security `restricted`.
pub(crate) fn restricted(node: &str, command: &[&str]) -> Value {
    json!({
        "nodeName": node,
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": false,
        "securityContext": { "runAsNonRoot": true, "runAsUser": 65532, "seccompProfile": { "type": "RuntimeDefault" } },
        "containers": [{
            "name": "main", "image": TOOLS, "command": command,
            "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
        }],
    })
}

/// Returns the manifest of a pod that the GroupMember of [`group`] `wan` selects.
pub(crate) fn pod(name: &str, spec: &Value) -> String {
    let metadata = json!({ "name": name, "labels": { "app.kubernetes.io/part-of": "wan" } });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec }).to_string()
}

/// Waits until the operator has labelled the nodes for a GroupMember with `placement: Node`.
///
/// The scheduler would wait for the label, but test pods set `nodeName`, and the kubelet rejects
/// them if the label is still missing.
pub(crate) fn nodes_labelled(space: &Namespace<'_>) {
    let label = r"--for=jsonpath={.metadata.labels.getvpn\.dev/node-agent}=ready";
    let wait = ["wait", "nodes", "--all", label, "--timeout=400s"];
    space.cluster.kubectl(&wait).expect("labelled");
}

/// Adds a second GroupMember with `placement: Node` to [`group`] `wan`. `extra_spec` is appended to
/// its `spec`.
pub(crate) fn add_on_nodes(space: &Namespace<'_>, more: &str) {
    let member = format!(
        "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: {{ name: on-nodes }}
spec:
  groupRef: {{ name: wan }}
  podSelector: {{ matchLabels: {{ app.kubernetes.io/part-of: on-nodes }} }}
  placement: Node
{more}"
    );
    space.apply(&member).expect("applied");
    nodes_labelled(space);
}

/// Returns the `group` argument for [`member_pod`]. Pods on the first node get a sidecar. Pods on
/// other nodes are selected by the GroupMember from [`add_node_group_member`].
pub(crate) fn placed(node: &str) -> &'static str {
    if node == NODES[0] { "wan" } else { "on-nodes" }
}

pub(crate) fn enforce_restricted(space: &Namespace<'_>) {
    let strict = "pod-security.kubernetes.io/enforce=restricted";
    let label = ["label", "--overwrite", "namespace", &space.name, strict];
    space.cluster.kubectl(&label).expect("labelled");
}

pub(crate) fn ping(space: &Namespace<'_>, from: &str, to: IpAddr) -> anyhow::Result<String> {
    let ping = ["ping", "-c", "3", "-i", "0.05", "-W", "1", &to.to_string()];
    // For a workload reference such as `deployment/web`, let kubectl pick the pod.
    if from.contains('/') {
        return space.kubectl(&[&["exec", from, "-c", "main", "--"], &ping[..]].concat());
    }
    space.cluster.exec(&space.name, from, "main", &ping)
}

/// Waits until the GroupMember `name` has exactly `pods` pods and all of them are registered.
pub(crate) fn registered(space: &Namespace<'_>, name: &str, pods: usize) {
    Cluster::wait_for("the pods to be registered", LIMIT, || {
        let status = &space.json(&["groupmember", name])?["status"];
        let summary = format!("{pods}/{pods}");
        anyhow::ensure!(status["pods"]["summary"] == summary.as_str(), "{status}");
        Ok(Some(()))
    })
    .expect("registered");
}

#[test]
#[ignore = "needs a cluster"]
fn pods_without_privilege_have_services_probes_metrics_and_the_plugin() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-node-members").expect("a namespace");
    enforce_restricted(&space);
    let service = "---\napiVersion: v1\nkind: Service\nmetadata: { name: web }\n\
                   spec: { selector: { app.kubernetes.io/part-of: wan }, ports: [{ port: 80, targetPort: 8080 }] }\n";
    let objects = group("wan", 1) + "  placement: Node\n" + service;
    space.apply(&objects).expect("applied");
    space.group_ready("wan", LIMIT).expect("served");
    nodes_labelled(&space);
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("a capture");
    for (name, node) in ["left", "right"].into_iter().zip(*NODES) {
        let mut spec = restricted(node, &["probe", "tcp-serve", "8080"]);
        let probe = json!({ "tcpSocket": { "port": 8080 }, "periodSeconds": 1 });
        spec["containers"][0]["readinessProbe"] = probe;
        space
            .apply(&pod(name, &spec))
            .expect("the pod passes Pod Security `restricted`");
    }
    let addresses = ["left", "right"].map(|name| space.pod_ready(name, LIMIT).expect("ready"));
    watch.protect(addresses);
    ping(&space, "left", addresses[1]).expect("ping succeeds");
    // The Service is reachable by name, whichever endpoint is selected.
    Cluster::wait_for("the Service to answer", LIMIT, || {
        let said = space.kubectl(&["exec", "left", "--", "probe", "tcp-get", "web:80", "8"])?;
        let said: Value = serde_json::from_str(&said)?;
        Ok((said["failed"] == 0).then_some(()))
    })
    .expect("translated");

    registered(&space, "wan", 2);
    let plugin = Plugin::new(&space);
    let status = plugin.json(&["encrypt-status", "left"]);
    assert_eq!(status["ready"], true, "{status:#}");
    plugin.succeeds(&["status"]);
    plugin.succeeds(&["connectivity-test", "wan"]);
    let (_, findings, _) = plugin.run(&["diagnose"], None);
    assert!(
        !findings.contains("left") && !findings.contains("Sidecar"),
        "{findings}"
    );
    let log = plugin.succeeds(&["logs", "left"]);
    assert!(log.contains("enrolled"), "{log}");
    // Scrape from the node. Like many Prometheus servers, the node is not a member and is not
    // covered by the group's rules.
    let mut scrape = cluster.on_machine(NODES[1], "curl");
    scrape.args([
        "-sf",
        "-m",
        "30",
        &format!("http://{}:9446/metrics", addresses[0]),
    ]);
    let metrics = processes::run(&mut scrape).expect("metrics");
    assert!(
        metrics.contains("getvpn_member_registered{group=\"100\"} 1"),
        "{metrics}"
    );

    let seen = watch.finish().expect("a complete capture");
    assert!(seen.esp > 0 && seen.clear == 0, "{seen:?}");
}

/// A Python script that tries to bypass the member with the socket features that `CAP_NET_RAW`
/// allows. It prints the name of each method that sent a packet.
const RAW_SOCKETS: &str = "
import socket, sys
from scapy.all import Ether, IP, UDP
packet = IP(src=sys.argv[1], dst=sys.argv[2]) / UDP(sport=9, dport=9)
def frame(device, bytes, past_the_queue):
    raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    raw.setsockopt(263, 20, past_the_queue)
    raw.sendto(bytes(bytes), (device, 0x800))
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

fn ways_around(network: &PodNetwork, [from, to]: [IpAddr; 2]) -> Vec<String> {
    let mark = crds::member_config::NetworkConfig::default().mark;
    let mut python = Command::new("ip");
    python.args([
        "netns",
        "exec",
        &network.name,
        "/usr/bin/python3",
        "-c",
        RAW_SOCKETS,
    ]);
    python.args([from.to_string(), to.to_string(), mark.to_string()]);
    let said = processes::run(&mut python).expect("tried");
    said.lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs a cluster"]
fn running_pods_join_and_leave_with_their_connections_and_raw_sockets_get_nothing_past_a_member() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-node-joining").expect("a namespace");
    for (name, node, group) in [("left", NODES[0], "wan"), ("right", NODES[1], "later")] {
        let pod = member_pod(name, group, node, &["sleep", "86400"], "");
        space.apply(&pod).expect("applied");
    }
    let addresses = ["left", "right"].map(|name| space.pod_ready(name, LIMIT).expect("ready"));
    let networks = ["left", "right"].map(|it| PodNetwork::of(&cluster, &space.name, it));
    let [left, right] = networks.map(|it| it.expect("its network"));
    let listener = inside(&right.name, || {
        Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7002)))
    });
    let listener = listener.expect("inside").expect("a free port");
    let to = SocketAddr::new(addresses[1], 7002);
    let client = inside(&left.name, || Ok(TcpStream::connect(to)));
    let mut client = client.expect("inside").expect("connected");
    let (mut server, _) = listener.accept().expect("accepted");
    server.set_read_timeout(Some(LIMIT)).expect("set");
    // Send more than the link MTU, so that the connection has to adapt to the smaller MTU of
    // encrypted traffic.
    let mut carries = || {
        client.write_all(&[7; 8000]).expect("sent");
        server
            .read_exact(&mut [0; 8000])
            .expect("the connection survives");
    };
    let seen_while = |act: &mut dyn FnMut()| {
        let watch = ClusterWatch::start(&cluster, &*NODES).expect("a capture");
        watch.protect(addresses);
        act();
        ping(&space, "left", addresses[1]).expect("ping succeeds");
        watch.finish().expect("a complete capture")
    };
    assert_eq!(ways_around(&left, addresses), ["frame", "direct", "mark"]);

    // `left` joins because a new GroupMember selects it. `right` joins because its label changes.
    let objects = group("wan", 1) + "  placement: Node\n";
    space.apply(&objects).expect("applied");
    registered(&space, "wan", 1);
    let label = |pod: &str, label: &str| {
        let labelled = space.kubectl(&["label", "--overwrite", "pod", pod, label]);
        labelled.expect("labelled");
    };
    label("right", "app.kubernetes.io/part-of=wan");
    registered(&space, "wan", 2);
    let answers = || ping(&space, "left", addresses[1]).map(Some);
    Cluster::wait_for("both to have keys", LIMIT, answers).expect("members");
    let seen = seen_while(&mut || {
        carries();
        assert_eq!(ways_around(&left, addresses), [""; 0]);
    });
    assert!(seen.esp > 0 && seen.clear == 0, "{seen:?}");

    // The operator may mark pods as members, but must not change anything else in them.
    let operator = format!("--as=system:serviceaccount:{SYSTEM}:getvpn-operator");
    // Grant read access, because kubectl reads an object before patching it.
    let account = format!("--serviceaccount={SYSTEM}:getvpn-operator");
    let role = [
        "create",
        "role",
        "status",
        "--verb=get",
        "--resource=pods/status",
    ];
    space.kubectl(&role).expect("a role");
    let binding = ["create", "rolebinding", "status", "--role=status", &account];
    space.kubectl(&binding).expect("a binding");
    for change in [
        "label pod left app=other",
        "label pod left getvpn.dev/role=key-server",
        "label pod left getvpn.dev/inject=disabled",
        "annotate pod left note=1",
        r#"patch pod left --subresource=status -p {"status":{"message":"1"}}"#,
        r#"patch pod left --subresource=status -p {"status":{"conditions":[{"type":"Ready","status":"False"}]}}"#,
    ] {
        let overwrite = (!change.starts_with("patch")).then_some("--overwrite");
        let words = change.split(' ').chain(overwrite).chain([&*operator]);
        let words: Vec<&str> = words.collect();
        let refused = space.kubectl(&words).expect_err(change).to_string();
        assert!(refused.contains("may only change"), "{refused}");
    }

    for pod in ["left", "right"] {
        label(pod, "getvpn.dev/inject=disabled");
    }
    registered(&space, "wan", 0);
    for network in [&left, &right] {
        Cluster::wait_for("the pod's network to be restored", LIMIT, || {
            let mut show = Command::new("ip");
            let all = "nft list ruleset; ip rule show; ls /sys/class/net";
            let shown =
                processes::run(show.args(["netns", "exec", &network.name, "sh", "-c", all]))?;
            let rules = shown.matches(" lookup ").count();
            anyhow::ensure!(!shown.contains("getvpn") && rules == 3, "{shown}");
            Ok(Some(()))
        })
        .expect("left");
    }
    let seen = seen_while(&mut carries);
    assert!(seen.esp == 0 && seen.clear > 0, "{seen:?}");
    Cluster::wait_for("the key servers to remove the members", LIMIT, || {
        let members = Plugin::new(&space).json(&["members", "wan"]).to_string();
        anyhow::ensure!(!members.contains(".member.getvpn"), "{members}");
        Ok(Some(()))
    })
    .expect("no members");
}
