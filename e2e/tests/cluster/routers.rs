//! Tests GDOI in a cluster, following the how-to guides. Routers register with the cluster's key
//! servers, and pods register with external key servers.

use std::time::Duration;

use e2e::cluster::{Cluster, ClusterWatch, Namespace, PodNetwork, ip, member_pod, pod_network};
use e2e::gdoi_peer::{KEY, Peer};
use e2e::traffic::{Plan, Traffic};
use e2e_cluster::network::CONTROL;
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;
use crate::pre_shared_keys::blocks;

const LIMIT: Duration = Duration::from_secs(400);
const ROUTERS: &str = include_str!("../../../docs/how-to/routers.md");
const THEIR_KEY_SERVERS: &str = include_str!("../../../docs/how-to/gdoi-key-servers.md");
const KEY_SERVERS: [&str; 3] = ["wan-ks-0", "wan-ks-1", "wan-ks-2"];

fn set_keys(space: &Namespace<'_>, entries: &[&str]) {
    let entries = entries
        .iter()
        .map(|it| ((*it).to_owned(), json!(hex::encode(KEY))));
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": "wan-keys" },
        "stringData": Value::Object(entries.collect()),
    });
    space.apply(&secret.to_string()).expect("applied");
}

fn start_pod(space: &Namespace<'_>, name: &str, group: &str, node: &str) {
    let pod = member_pod(name, group, node, &["sleep", "86400"], "");
    space.apply(&pod).expect("applied");
}

/// Creates the guide's group and a Service for each key server. Returns the cluster IPs of the
/// Services.
fn serve(space: &Namespace<'_>) -> [String; 3] {
    let blocks = blocks(ROUTERS, space, "yaml");
    let [group, service] = blocks.as_slice() else {
        panic!("expected two YAML blocks in the guide: {blocks:?}");
    };
    let pods = "  podSelector: { matchLabels: { app.kubernetes.io/part-of: wan } }\n";
    let group = group.replace("10.0.0.0/8", &pod_network()) + pods;
    set_keys(space, &["key"]);
    space.apply(&group).expect("applied");
    KEY_SERVERS.map(|name| {
        space
            .apply(&service.replace("wan-ks-0", name))
            .expect("applied");
        let service = space.json(&["service", name]).expect("the Service exists");
        service["spec"]["clusterIP"]
            .as_str()
            .expect("an address")
            .to_owned()
    })
}

/// Makes the kubelets refresh the mounted Secret immediately, and waits until all key servers have
/// loaded it.
fn wait_for_keys(space: &Namespace<'_>) {
    let mut round = 0;
    Cluster::wait_for("the key servers to have the keys", LIMIT, || {
        round += 1;
        let mut waiting = 0;
        for name in KEY_SERVERS {
            if !space.kubectl(&["logs", name])?.contains("new credentials") {
                space.kubectl(&[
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
fn start_router(space: &Namespace<'_>) -> Peer {
    let pod = space.json(&["pod", KEY_SERVERS[0]]).expect("a pod");
    // Simulate a load balancer address. It differs in each run, because the node's conntrack may
    // still map the previous address to an old pod.
    let own = pod["status"]["podIP"].as_str().expect("an address");
    let balanced = &format!("198.18.{}", own.splitn(3, '.').last().expect("IPv4"));
    let status = json!({ "status": { "loadBalancer": { "ingress": [{ "ip": balanced }] } } });
    let patch = [
        "patch",
        "service",
        KEY_SERVERS[0],
        "--subresource=status",
        "-p",
        &status.to_string(),
    ];
    space.kubectl(&patch).expect("an address");
    let node = pod["status"]["hostIP"].as_str().expect("its node");
    let outside = e2e_cluster::netns::of(&space.cluster.place, "control");
    let route = ["route", "replace", balanced, "via", node];
    processes::run(processes::inside(&outside, "ip").args(route)).expect("a route");
    let inside = e2e_cluster::netns::of(
        &space.cluster.place,
        pod["spec"]["nodeName"].as_str().expect("its node"),
    );
    // Wait for the kube-proxy rule. An earlier packet would create a conntrack entry without DNAT.
    Cluster::wait_for(
        "the node to have a rule for the load balancer address",
        LIMIT,
        || {
            let rules =
                processes::run(processes::inside(&inside, "nft").args(["list", "ruleset"]))?;
            Ok(rules.contains(balanced).then_some(()))
        },
    )
    .expect("known");
    Peer::member(&outside, CONTROL, balanced, 200, KEY).expect("the GDOI peer starts")
}

#[test]
#[ignore = "needs a cluster"]
fn routers_and_pods_with_external_key_servers_share_the_keys_of_a_group_through_rekeys() {
    let cluster = Cluster::running().expect("a cluster");
    let [home, away] = ["e2e-routers", "e2e-external"]
        .map(|it| Namespace::new(&cluster, it).expect("a namespace"));
    let addresses = serve(&home).join(", ");
    start_pod(&home, "native", "wan", NODES[0]);

    // The second namespace uses the same key servers as external key servers.
    let by_gdoi = blocks(THEIR_KEY_SERVERS, &away, "yaml")[1]
        .replace("1234", "200")
        .replace("192.0.2.10, 192.0.2.11", &addresses);
    let hostnames = format!(
        "hostnames: [{}]",
        crds::pod::key_server_identity("wan-ks", &home.name)
    );
    let by_gikev2 = by_gdoi
        .replace("wan\n", "modern\n")
        .replace("protocol: GDOI", &hostnames);
    set_keys(&away, &["key"]);
    away.apply(&format!("{by_gdoi}---\n{by_gikev2}"))
        .expect("applied");
    away.group_ready("modern", LIMIT).expect("accepted");
    start_pod(&away, "guest", "wan", NODES[1]);
    start_pod(&away, "modern", "modern", NODES[1]);
    let has_address = || ip(&away.json(&["pod", "guest"])?).map(Some);
    let guest = Cluster::wait_for("an address", LIMIT, has_address).expect("a network");
    home.group_ready("wan", LIMIT).expect("served");
    let modern = crds::pod::identity("modern", &away.name);
    set_keys(
        &home,
        &["key", &guest.to_string(), &modern, &CONTROL.to_string()],
    );
    wait_for_keys(&home);
    let router = start_router(&home);

    let pods = [(&home, "native"), (&away, "guest"), (&away, "modern")];
    let ends = pods.map(|(space, pod)| {
        let address = space.pod_ready(pod, LIMIT).expect("ready");
        let network = PodNetwork::of(&cluster, &space.name, pod).expect("its network");
        (network, address)
    });
    let group_of = |(space, pod): (&Namespace<'_>, &str)| {
        space.member_state(pod).map(|mut it| it["groups"][0].take())
    };
    let protocols = pods.map(|pod| group_of(pod).expect("a state")["protocol"].take());
    assert_eq!(protocols, ["G-IKEv2", "GDOI", "G-IKEv2"]);
    router.wait_for("registered").expect("a registration");

    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect(ends.iter().map(|end| end.1));
    let flows = [(0, 1), (1, 2), (2, 0)].map(|(from, to)| {
        let [from, to] = [from, to].map(|end: usize| (ends[end].0.name.clone(), ends[end].1));
        let plan = Plan {
            from,
            to,
            port: 7000,
            rate: 200,
            size: 200,
        };
        Traffic::start(&plan).expect("traffic")
    });
    let plugin = Plugin::new(&home);
    for rekey in 1..=2 {
        plugin.succeeds(&["rekey", "wan"]);
        for pod in pods {
            let accepted =
                || Ok((group_of(pod)?["rekeysAccepted"].as_u64() >= Some(rekey)).then_some(()));
            Cluster::wait_for("the rekey", LIMIT, accepted).expect(pod.1);
        }
        router
            .wait_for(&format!("acknowledged rekey {rekey}"))
            .expect("the rekey");
    }
    // Keep sending for longer than members need to switch to the new key.
    let before = flows[0].sent();
    let carried = || Ok((flows[0].sent() > before + 1500).then_some(()));
    Cluster::wait_for("traffic", LIMIT, carried).expect("sent");
    let reports = flows.map(|flow| flow.stop().expect("a report"));
    let seen = watch.finish().expect("a complete capture");
    println!(
        "{reports:?}; {} ESP packets, {} unencrypted",
        seen.esp, seen.clear
    );
    assert!(reports.iter().all(|it| it.lost() == 0), "{reports:?}");
    assert!(seen.esp > 1500 && seen.clear == 0, "{seen:?}");
    assert_eq!(group_of(pods[1]).expect("a state")["registrations"], 1);
    let members = plugin.json(&["members", "wan"]).to_string();
    assert!(members.contains(&format!("Address:{CONTROL}")), "{members}");

    Cluster::wait_for("the pod to be counted", LIMIT, || {
        let status = away.group_ready("wan", LIMIT)?;
        Ok((status["members"]["summary"] == "1/1").then_some(()))
    })
    .expect("a status");
    let plugin = Plugin::new(&away);
    assert!(
        plugin
            .succeeds(&["encrypt-status", "guest"])
            .contains("group 200  encrypt")
    );
    let (_, said, _) = plugin.run(&["diagnose"], None);
    assert!(
        said.contains("GDOIKeyServers") && !said.contains("NoAnswer"),
        "{said}"
    );
    let gateway = crate::gateway::GATEWAY.split("---").next();
    away.apply(gateway.expect("a GroupMember"))
        .expect("applied");
    let file = plugin.json(&["member", "config", "edge"]);
    let group = &file["groups"][0];
    assert_eq!(
        (&group["protocol"], &group["groupID"]),
        (&"GDOI".into(), &200.into())
    );
    let key_servers = addresses.split(", ").map(|it| format!("{it}:848"));
    assert_eq!(
        group["keyServers"],
        key_servers.collect::<serde_json::Value>()
    );
    let (code, _, complained) = plugin.run(&["rekey", "wan"], None);
    assert!(
        code == 2 && complained.contains("externalKeyServers"),
        "{complained}"
    );
}
