//! Tests GDOI in a cluster, following the how-to guides. Routers register with the cluster's key
//! servers, and pods register with external key servers.

use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, PodNetns, member_pod, parse_pod_ip, pod_network,
};
use e2e::gdoi_peer::{DEFAULT_PSK, GdoiPeer};
use e2e::traffic::{Traffic, TrafficConfig};
use e2e_cluster::addresses::CONTROL_PLANE_IP;
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;
use crate::pre_shared_keys::code_blocks;

const TIMEOUT: Duration = Duration::from_secs(400);
const ROUTERS_GUIDE: &str = include_str!("../../../docs/how-to/routers.md");
const GDOI_KEY_SERVERS_GUIDE: &str = include_str!("../../../docs/how-to/gdoi-key-servers.md");
const KEY_SERVERS: [&str; 3] = ["wan-ks-0", "wan-ks-1", "wan-ks-2"];

fn set_pre_shared_keys(namespace: &Namespace<'_>, entries: &[&str]) {
    let entries = entries.iter().map(|it| ((*it).to_owned(), json!(hex::encode(DEFAULT_PSK))));
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": "wan-keys" },
        "stringData": Value::Object(entries.collect()),
    });
    namespace.apply(&secret.to_string()).expect("applied");
}

fn start_pod(namespace: &Namespace<'_>, name: &str, group: &str, node: &str) {
    let pod = member_pod(name, group, node, &["sleep", "86400"], "");
    namespace.apply(&pod).expect("applied");
}

/// Creates the guide's group and a Service for each key server. Returns the cluster IPs of the
/// Services.
fn create_group_with_services(namespace: &Namespace<'_>) -> [String; 3] {
    let blocks = code_blocks(ROUTERS_GUIDE, namespace, "yaml");
    let [group, service] = blocks.as_slice() else {
        panic!("expected two YAML blocks in the guide: {blocks:?}");
    };
    let pods = "  podSelector: { matchLabels: { app.kubernetes.io/part-of: wan } }\n";
    let group = group.replace("10.0.0.0/8", &pod_network()) + pods;
    set_pre_shared_keys(namespace, &["key"]);
    namespace.apply(&group).expect("applied");
    KEY_SERVERS.map(|name| {
        namespace.apply(&service.replace("wan-ks-0", name)).expect("applied");
        let service = namespace.json(&["service", name]).expect("the Service exists");
        service["spec"]["clusterIP"].as_str().expect("an address").to_owned()
    })
}

/// Makes the kubelets refresh the mounted Secret immediately, and waits until all key servers have
/// loaded it.
fn wait_for_keys(namespace: &Namespace<'_>) {
    let mut round = 0;
    Cluster::wait_for("the key servers to have the keys", TIMEOUT, || {
        round += 1;
        let mut waiting = 0;
        for name in KEY_SERVERS {
            if !namespace.kubectl(&["logs", name])?.contains("new credentials") {
                namespace.kubectl(&[
                    "annotate",
                    "--overwrite",
                    "pod",
                    name,
                    &format!("e2e={round}"),
                ])?;
                waiting += 1;
            }
        }
        Ok((waiting == 0).then_some(()))
    })
    .expect("loaded");
}

/// Starts the GDOI peer outside of the nodes. It reaches the first key server at a load balancer's
/// address.
fn start_router(namespace: &Namespace<'_>) -> GdoiPeer {
    let pod = namespace.json(&["pod", KEY_SERVERS[0]]).expect("a pod");
    // Simulate a load balancer address. It differs in each run, because the node's conntrack may
    // still map the previous address to an old pod.
    let pod_ip = pod["status"]["podIP"].as_str().expect("an address");
    let load_balancer_ip = &format!("198.18.{}", pod_ip.splitn(3, '.').last().expect("IPv4"));
    let status =
        json!({ "status": { "loadBalancer": { "ingress": [{ "ip": load_balancer_ip }] } } });
    let patch =
        ["patch", "service", KEY_SERVERS[0], "--subresource=status", "-p", &status.to_string()];
    namespace.kubectl(&patch).expect("an address");
    let node = pod["status"]["hostIP"].as_str().expect("its node");
    let control_netns = e2e_cluster::netns::name_for(&namespace.cluster.paths, "control");
    let route = ["route", "replace", load_balancer_ip, "via", node];
    processes::run(processes::build_netns_command(&control_netns, "ip").args(route))
        .expect("a route");
    let inside = e2e_cluster::netns::name_for(
        &namespace.cluster.paths,
        pod["spec"]["nodeName"].as_str().expect("its node"),
    );
    // Wait for the kube-proxy rule. An earlier packet would create a conntrack entry without DNAT.
    Cluster::wait_for("the node to have a rule for the load balancer address", TIMEOUT, || {
        let rules = processes::run(
            processes::build_netns_command(&inside, "nft").args(["list", "ruleset"]),
        )?;
        Ok(rules.contains(load_balancer_ip).then_some(()))
    })
    .expect("known");
    GdoiPeer::start_member(&control_netns, CONTROL_PLANE_IP, load_balancer_ip, 200, DEFAULT_PSK)
        .expect("the GDOI peer starts")
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn routers_and_pods_with_external_key_servers_share_the_keys_of_a_group_through_rekeys() {
        let cluster = Cluster::connect().expect("a cluster");
        let [server_namespace, client_namespace] = ["e2e-routers", "e2e-external"]
            .map(|it| Namespace::new(&cluster, it).expect("a namespace"));
        let addresses = create_group_with_services(&server_namespace).join(", ");
        start_pod(&server_namespace, "native", "wan", NODES[0]);

        // The second namespace uses the same key servers as external key servers.
        let gdoi_manifest = code_blocks(GDOI_KEY_SERVERS_GUIDE, &client_namespace, "yaml")[1]
            .replace("1234", "200")
            .replace("192.0.2.10, 192.0.2.11", &addresses);
        let hostnames = format!(
            "hostnames: [{}]",
            crds::pod::key_server_identity("wan-ks", &server_namespace.name)
        );
        let gikev2_manifest =
            gdoi_manifest.replace("wan\n", "modern\n").replace("protocol: GDOI", &hostnames);
        set_pre_shared_keys(&client_namespace, &["key"]);
        client_namespace.apply(&format!("{gdoi_manifest}---\n{gikev2_manifest}")).expect("applied");
        client_namespace.wait_for_group_ready("modern", TIMEOUT).expect("accepted");
        start_pod(&client_namespace, "guest", "wan", NODES[1]);
        start_pod(&client_namespace, "modern", "modern", NODES[1]);
        let has_address = || parse_pod_ip(&client_namespace.json(&["pod", "guest"])?).map(Some);
        let guest = Cluster::wait_for("an address", TIMEOUT, has_address).expect("a network");
        server_namespace.wait_for_group_ready("wan", TIMEOUT).expect("served");
        let modern = crds::pod::identity("modern", &client_namespace.name);
        set_pre_shared_keys(
            &server_namespace,
            &["key", &guest.to_string(), &modern, &CONTROL_PLANE_IP.to_string()],
        );
        wait_for_keys(&server_namespace);
        let router = start_router(&server_namespace);

        let pods = [
            (&server_namespace, "native"),
            (&client_namespace, "guest"),
            (&client_namespace, "modern"),
        ];
        let endpoints = pods.map(|(namespace, pod)| {
            let address = namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready");
            let network = PodNetns::attach(&cluster, &namespace.name, pod).expect("its network");
            (network, address)
        });
        let group_state = |(namespace, pod): (&Namespace<'_>, &str)| {
            namespace.member_state(pod).map(|mut it| it["groups"][0].take())
        };
        let protocols = pods.map(|pod| group_state(pod).expect("a state")["protocol"].take());
        assert_eq!(protocols, ["G-IKEv2", "GDOI", "G-IKEv2"]);
        router.wait_for_log_line("registered").expect("a registration");

        let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
        watch.add_members(endpoints.iter().map(|endpoint| endpoint.1));
        let flows = [(0, 1), (1, 2), (2, 0)].map(|(from, to)| {
            let [from, to] = [from, to]
                .map(|endpoint: usize| (endpoints[endpoint].0.name.clone(), endpoints[endpoint].1));
            let plan = TrafficConfig { from, to, port: 7000, rate: 200, size: 200 };
            Traffic::start(&plan).expect("traffic")
        });
        let plugin = Plugin::new(&server_namespace);
        for rekey in 1..=2 {
            plugin.run_until_ok(&["rekey", "wan"]);
            for pod in pods {
                let accepted = || {
                    Ok((group_state(pod)?["rekeysAccepted"].as_u64() >= Some(rekey)).then_some(()))
                };
                Cluster::wait_for("the rekey", TIMEOUT, accepted).expect(pod.1);
            }
            router.wait_for_log_line(&format!("acknowledged rekey {rekey}")).expect("the rekey");
        }
        // Keep sending for longer than members need to switch to the new key.
        let before = flows[0].sent();
        let sent_enough = || Ok((flows[0].sent() > before + 1500).then_some(()));
        Cluster::wait_for("traffic", TIMEOUT, sent_enough).expect("sent");
        let reports = flows.map(|flow| flow.stop().expect("a report"));
        let captured = watch.finish().expect("a complete capture");
        println!("{reports:?}; {} ESP packets, {} unencrypted", captured.esp, captured.plaintext);
        assert!(reports.iter().all(|it| it.lost() == 0), "{reports:?}");
        assert!(captured.esp > 1500 && captured.plaintext == 0, "{captured:?}");
        assert_eq!(group_state(pods[1]).expect("a state")["registrations"], 1);
        let members = plugin.json(&["members", "wan"]).to_string();
        assert!(members.contains(&format!("Address:{CONTROL_PLANE_IP}")), "{members}");

        Cluster::wait_for("the pod to be counted", TIMEOUT, || {
            let status = client_namespace.wait_for_group_ready("wan", TIMEOUT)?;
            Ok((status["members"]["summary"] == "1/1").then_some(()))
        })
        .expect("a status");
        let plugin = Plugin::new(&client_namespace);
        assert!(plugin.run_until_ok(&["encrypt-status", "guest"]).contains("group 200  encrypt"));
        let (_, stdout, _) = plugin.run(&["diagnose"], None);
        assert!(stdout.contains("GDOIKeyServers") && !stdout.contains("NoAnswer"), "{stdout}");
        let gateway = crate::gateway::GATEWAY_MANIFEST.split("---").next();
        client_namespace.apply(gateway.expect("a GroupMember")).expect("applied");
        let file = plugin.json(&["member", "config", "edge"]);
        let group = &file["groups"][0];
        assert_eq!((&group["protocol"], &group["groupID"]), (&"GDOI".into(), &200.into()));
        let key_servers = addresses.split(", ").map(|it| format!("{it}:848"));
        assert_eq!(group["keyServers"], key_servers.collect::<serde_json::Value>());
        let (code, _, stderr) = plugin.run(&["rekey", "wan"], None);
        assert!(code == 2 && stderr.contains("externalKeyServers"), "{stderr}");
    }
}
