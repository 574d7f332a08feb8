//! Checks that NetworkPolicies are enforced on encrypted traffic. The test cluster's CNI enforces
//! no policies, so only members can block a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, Namespace, PodNetns, group_manifest, member_pod};
use serde_json::{Value, json};
use testbed::namespace::run_in;

use crate::NODES;
use crate::node_members::{add_node_group_member, group_label_for_node};

const TIMEOUT: Duration = Duration::from_secs(400);
/// Timeout for one response. Connections that are expected to succeed are retried.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);

/// Environment variable for validating the test cases themselves. If it is set, the pods join no
/// group, and you must run a third-party NetworkPolicy controller on the nodes.
const UNENCRYPTED_ENV_VAR: &str = "GETVPN_POLICIES_UNENCRYPTED";

/// Test cases: NetworkPolicies and the connections that they allow. Each connection is tried via
/// the pod IP, a cluster IP and a node port.
const CASES: &str = include_str!("../../../operator/core/tests/network-policies.yaml");

#[derive(Clone)]
struct Connection {
    letter: char,
    source_netns: String,
    destination: SocketAddr,
    udp: bool,
}

/// Starts a TCP or UDP echo server on `port` in a pod's network namespace.
fn spawn_echo_server(network: &str, port: u16, udp: bool) {
    let bind_address = (Ipv4Addr::UNSPECIFIED, port);
    if udp {
        let socket = run_in(network, || Ok(UdpSocket::bind(bind_address))).expect("inside");
        let socket = socket.expect("a free port");
        std::thread::spawn(move || {
            let mut buffer = [0; 64];
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(&buffer[..length], from);
            }
        });
        return;
    }
    let listener = run_in(network, || Ok(TcpListener::bind(bind_address))).expect("inside");
    let listener = listener.expect("a free port");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let mut byte = [0];
                while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
            });
        }
    });
}

/// Exposes a port of the pod `to`, and returns the cluster IP and the node port at which the pod
/// `from` reaches it.
fn expose_service(
    namespace: &Namespace<'_>,
    (from, to): (&str, &str),
    protocol: &str,
    port: u16,
) -> [SocketAddr; 2] {
    let name = format!("{to}-{protocol}-{port}").to_lowercase();
    let spec = json!({ "type": "NodePort", "selector": { "app": to }, "ports": [{ "protocol": protocol, "port": port }] });
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec });
    namespace.apply(&service.to_string()).expect("applied");
    let service = namespace.json(&["service", &name]).expect("the Service");
    let client = namespace.json(&["pod", from]).expect("the pod");
    let socket = |address: &Value, port: &Value| {
        let address = address.as_str().expect("an address");
        format!("{address}:{port}").parse().expect("IPv4 and a port")
    };
    let spec = &service["spec"];
    [
        socket(&spec["clusterIP"], &spec["ports"][0]["port"]),
        socket(&client["status"]["hostIP"], &spec["ports"][0]["nodePort"]),
    ]
}

fn is_reachable(connection: &Connection) -> bool {
    let probe = || {
        if connection.udp {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            // The send fails immediately if the local firewall drops the packet.
            socket.send_to(b"?", connection.destination)?;
            return socket.recv(&mut [0; 8]).map(drop);
        }
        let mut stream = TcpStream::connect_timeout(&connection.destination, RESPONSE_TIMEOUT)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(b"?")?;
        stream.read_exact(&mut [0])
    };
    run_in(&connection.source_netns, || Ok(probe().is_ok())).expect("inside")
}

fn reachable_letters(connections: &[Connection]) -> String {
    std::thread::scope(|scope| {
        let probes = connections.iter().map(|it| (it.letter, scope.spawn(|| is_reachable(it))));
        let probes: Vec<_> = probes.collect();
        let passing = probes
            .into_iter()
            .filter_map(|(letter, handle)| handle.join().expect("no panic").then_some(letter));
        passing.collect()
    })
}

#[test]
#[ignore = "needs a cluster"]
fn policies_apply_to_encrypted_traffic_and_keep_established_connections() {
    let matrix: Value = serde_saphyr::from_str(CASES).expect("the cases");
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-policies").expect("a namespace");
    cluster.kubectl(&["label", "namespace", &namespace.name, "team=a"]).expect("labelled");
    if std::env::var_os(UNENCRYPTED_ENV_VAR).is_none() {
        let enforce = "  networkPolicies: Enforce\n";
        namespace.apply(&(group_manifest("wan", 1) + enforce)).expect("applied");
        add_node_group_member(&namespace, enforce);
    }
    let pods = matrix["pods"].as_object().expect("pods");
    for ((name, pod_spec), node) in pods.iter().zip(NODES.iter().cycle()) {
        let ports = pod_spec["ports"].as_object().expect("ports").iter();
        let ports: Vec<Value> =
            ports.map(|(name, port)| json!({ "name": name, "containerPort": port })).collect();
        let ports = format!("ports: {}\n", Value::from(ports));
        let pod = member_pod(name, group_label_for_node(node), node, &["sleep", "86400"], &ports);
        namespace.apply(&pod).expect("applied");
        if let Some(tier) = pod_spec["labels"]["tier"].as_str() {
            let label = format!("tier={tier}");
            namespace.kubectl(&["label", "pod", name, &label]).expect("labelled");
        }
    }
    let addresses: BTreeMap<&str, (IpAddr, PodNetns)> = pods
        .keys()
        .map(|name| {
            let address = namespace.wait_for_pod_ready(name, TIMEOUT).expect("ready");
            let network = PodNetns::attach(&cluster, &namespace.name, name).expect("its network");
            (name.as_str(), (address, network))
        })
        .collect();
    let mut served = BTreeSet::new();
    let all = matrix["connections"].as_object().expect("connections").iter();
    let connections = all.filter_map(|(letter, words)| {
        let words: Vec<&str> = words.as_str()?.split(' ').collect();
        let [from, "to", to, protocol, port] = words[..] else {
            panic!("{words:?}");
        };
        // Skip connections that involve the gateway, because this test has no gateway.
        let (_, from) = addresses.get(from)?;
        let (address, network) = addresses.get(to)?;
        let port = port.parse().expect("a port");
        let udp = protocol == "UDP";
        if served.insert((to.to_owned(), port, udp)) {
            spawn_echo_server(&network.name, port, udp);
        }
        let letter = letter.chars().next()?;
        let [cluster_ip, node_port] = expose_service(&namespace, (words[0], to), protocol, port);
        let connection =
            |to| Connection { letter, source_netns: from.name.clone(), destination: to, udp };
        Some([(*address, port).into(), cluster_ip, node_port].map(connection))
    });
    let connections: Vec<Connection> = connections.flatten().collect();
    let letters: String = connections.iter().map(|it| it.letter).collect();
    Cluster::wait_for("all connections to succeed", TIMEOUT, || {
        Ok((reachable_letters(&connections) == letters).then_some(()))
    })
    .expect("without a policy");
    let first = &connections[0];
    let mut open_stream = run_in(&first.source_netns, || Ok(TcpStream::connect(first.destination)))
        .expect("inside")
        .expect("connected");
    open_stream.set_read_timeout(Some(TIMEOUT)).expect("set");

    let wait_for_policy = |name: &dyn std::fmt::Display, expected: &str| {
        let changed = Instant::now();
        let converged = Cluster::wait_for("members to apply the policies", TIMEOUT, || {
            let after = changed.elapsed();
            // Check twice, because an intermediate policy may briefly give the expected result.
            for _ in 0..2 {
                let passing = reachable_letters(&connections);
                anyhow::ensure!(
                    passing == expected,
                    "allowed connections are {passing}, expected {expected}"
                );
            }
            Ok(Some(after))
        });
        let after = converged.unwrap_or_else(|error| panic!("{name}: {error:#}"));
        println!("{name}: applied after {after:.1?} at most");
    };
    let mut before = 0;
    for case in matrix["cases"].as_array().expect("cases") {
        let name = &case["name"];
        let specs = case["specs"].as_array().expect("specs");
        let policies = specs.iter().enumerate().map(|(number, spec)| {
            json!({
                "apiVersion": "networking.k8s.io/v1",
                "kind": "NetworkPolicy",
                "metadata": { "name": format!("p-{number}") },
                "spec": spec,
            })
        });
        for policy in policies {
            namespace.apply(&policy.to_string()).expect("applied");
        }
        for number in specs.len()..before {
            let surplus = format!("p-{number}");
            namespace.kubectl(&["delete", "networkpolicy", &surplus]).expect("deleted");
        }
        before = specs.len();
        let expected = case["passes"].as_str().expect("letters");
        let expected: String = letters.chars().filter(|it| expected.contains(*it)).collect();
        wait_for_policy(name, &expected);
        open_stream.write_all(b"!").expect("sent");
        let mut byte = [0];
        open_stream
            .read_exact(&mut byte)
            .unwrap_or_else(|error| panic!("{name} broke an established connection: {error}"));
    }

    // A change to a pod's own labels also takes effect immediately.
    namespace.kubectl(&["delete", "networkpolicies", "--all"]).expect("deleted");
    let quarantine = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: { name: quarantine }\n\
                      spec: { podSelector: { matchLabels: { suspect: 'yes' } }, policyTypes: [Ingress, Egress] }\n";
    namespace.apply(quarantine).expect("applied");
    wait_for_policy(&"no pod in quarantine", &letters);
    namespace.kubectl(&["label", "pod", "db", "suspect=yes"]).expect("labelled");
    wait_for_policy(&"one end of all connections in quarantine", "");
}
