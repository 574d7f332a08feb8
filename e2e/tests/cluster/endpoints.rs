//! Compares the endpoints that a member chooses with those of kube-proxy, for generated Services.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use e2e::cluster::{Cluster, Namespace};
use serde_json::{Value, json};
use simulation::Rng;
use testbed::namespace::run_in;

use crate::NODES;
use crate::shared_group::{EchoPod, SharedGroup, TIMEOUT};

const SERVICES: u64 = 40;
/// Number of flows for each Service. They miss one of three endpoints once in 10^10 samples.
const FLOWS: usize = 60;
const PORT: u16 = 7000;

/// Responds to each datagram with the pod's `number`.
fn serve(pod: &EchoPod, number: u8) {
    let socket = run_in(&pod.network.name, || Ok(UdpSocket::bind(("0.0.0.0", PORT))));
    let socket = socket.expect("inside").expect("a free port");
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 1]) {
            let _ = socket.send_to(&[number], from);
        }
    });
}

fn sample_responders(client: &EchoPod, service: IpAddr) -> BTreeSet<u8> {
    let sample = || {
        let sockets = [(); FLOWS].map(|()| UdpSocket::bind("0.0.0.0:0").expect("a socket"));
        let mut responders = BTreeSet::new();
        for socket in sockets {
            socket.set_read_timeout(Some(Duration::from_millis(300))).expect("set");
            let mut number = [0];
            let sent = socket.connect((service, PORT)).and_then(|()| socket.send(b"?"));
            if sent.and_then(|_| socket.recv(&mut number)).is_err() {
                break;
            }
            responders.extend(number);
        }
        Ok(responders)
    };
    run_in(&client.network.name, sample).expect("inside")
}

/// Generates a Service and its EndpointSlices. `servers` are addresses with their nodes.
fn generate(seed: u64, servers: &[(IpAddr, &str)], zone: &str) -> Vec<Value> {
    let mut rng = Rng::new(seed, 0);
    let name = format!("s{seed}");
    let mut pick = |values: Value| {
        let values = values.as_array().expect("a list");
        values[rng.below(values.len())].clone()
    };
    let spec = json!({
        "ports": [{ "name": "echo", "port": PORT, "protocol": "UDP" }],
        "internalTrafficPolicy": pick(json!(["Cluster", "Cluster", "Local"])),
    });
    let mut objects = vec![
        json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec }),
    ];
    let is_hinted = pick(json!([true, false])) == true;
    for (index, (address, node)) in servers.iter().enumerate() {
        let mut endpoint = json!({
            "addresses": pick(json!([[address], [address], [address, servers[(index + 1) % servers.len()].0]])),
            "nodeName": pick(json!([node, node, node, null])),
            "conditions": {
                "ready": pick(json!([true, null, false, false])),
                "serving": pick(json!([true, null, false])),
                "terminating": pick(json!([true, true, null, false])),
            },
        });
        if is_hinted {
            endpoint["hints"] = json!({
                "forNodes": pick(json!([[{ "name": NODES[0] }], [{ "name": NODES[1] }], null])),
                "forZones": pick(json!([[{ "name": zone }], [{ "name": "other" }], [{ "name": zone }], null])),
            });
        }
        let port = json!({ "name": pick(json!(["echo", "echo", "echo", "echo", "other"])), "port": PORT, "protocol": "UDP" });
        objects.push(json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": { "name": format!("{name}-{index}"), "labels": { "kubernetes.io/service-name": name } },
            "addressType": "IPv4",
            "ports": [port],
            "endpoints": [endpoint],
        }));
    }
    objects
}

#[test]
#[ignore = "needs a cluster"]
fn a_member_chooses_the_same_endpoints_as_kube_proxy() {
    let cluster = Cluster::connect().expect("a cluster");
    let [inside, outside] = ["e2e-endpoints", "e2e-endpoints-plain"]
        .map(|it| Namespace::new(&cluster, it).expect("a namespace"));
    let group = SharedGroup::new(&cluster, "e2e-endpoints-keys", &[&inside]);
    let [member, outsider, servers @ ..] = EchoPod::start([
        (&inside, "client", 0),
        (&outside, "client", 0),
        (&inside, "a", 0),
        (&inside, "b", 1),
        (&inside, "c", 1),
    ]);
    servers.iter().zip(0..).for_each(|(pod, number)| serve(pod, number));
    group.expect("protect", &[&inside], &[], (0, "is encrypted"));
    let node = cluster.json(&["node", NODES[0]]).expect("a node");
    let zone = node["metadata"]["labels"]["topology.kubernetes.io/zone"].as_str();
    let located = [0, 1, 2].map(|it| (servers[it].address, NODES[it.min(1)]));
    let items: Vec<_> =
        (0..SERVICES).flat_map(|it| generate(it, &located, zone.unwrap_or("none"))).collect();
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    inside.apply(&list.to_string()).expect("applied");
    let services = cluster.items(&["-n", &inside.name, "services"]).expect("listed");

    let outcomes = Cluster::wait_for("both clients to agree", TIMEOUT, || {
        let mut outcomes = BTreeSet::new();
        for service in &services {
            let address = serde_json::from_value(service["spec"]["clusterIP"].clone())?;
            let [found, expected] = [&member, &outsider].map(|it| sample_responders(it, address));
            anyhow::ensure!(
                found == expected,
                "{}: {found:?}, not {expected:?}",
                service["metadata"]["name"]
            );
            outcomes.insert(found);
        }
        // Both would also agree before they know any Service.
        anyhow::ensure!(outcomes.len() >= 7, "only {outcomes:?}");
        Ok(Some(outcomes))
    });
    println!("{SERVICES} Services agree: {:?}", outcomes.expect("the same endpoints"));
}
