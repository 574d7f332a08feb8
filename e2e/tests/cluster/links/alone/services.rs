//! Shared Services while the link or an operator fails, and the name of a single pod.

use std::net::SocketAddr;

use e2e::cluster::{Cluster, TOOLS_IMAGE};
use serde_json::json;

use crate::links::sites::{
    FEED, SHOP, Site, Sites, assert_encrypted, count_served_by, serve_name, serve_name_at,
};
use crate::load::{Load, PORT};
use crate::outages::fixture::{OnDrop, Pod, TIMEOUT};

fn wait_until_served_by(name: &str, client: &Pod, service: SocketAddr, count: usize) {
    let is_served = || Ok((count_served_by(name, client, service, count)? == count).then_some(()));
    Cluster::wait_for(name, TIMEOUT, is_served).expect("served");
}

#[test]
#[ignore = "needs two clusters"]
fn remote_endpoints_outlast_a_restart_while_the_operators_are_apart() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.link();
    let client = west.pod(SHOP, "client");
    let _server = east.pod(SHOP, "server");
    let _services =
        OnDrop::new(|| drop(sites.both().map(|site| site.kubectl(SHOP, "delete service remote"))));
    let apply = |site: &Site, value: &str, app: &str| {
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": { "name": "remote", "annotations": { "getvpn.dev/sites": value } },
            "spec": { "selector": { "app": app }, "ports": [{ "port": PORT }] },
        });
        site.namespace(SHOP).apply(&service.to_string()).expect("a Service");
    };
    apply(west, "All", "none");
    apply(east, "true", "server");
    sites.wait_for_output("link status west", "no: `east` shares no Service of this name");
    sites.wait_for_output("link status east", "no: `getvpn.dev/sites` must be `All`");
    apply(east, "All", "server");
    west.wait_for_link(&format!(":{PORT}\"]"));
    let address = west.kubectl(SHOP, "get service remote -o jsonpath={.spec.clusterIP}");
    let service = SocketAddr::new(address.trim().parse().expect("an address"), PORT);
    client.wait_until_it_reaches(service);

    let mut load = Load::default();
    load.add_reconnecting_client(&client.network, service);
    let _apart = sites.drop_packets(FEED);
    west.wait_for_link("OperatorUnreachable");
    west.restart_operator();
    // Only the new leader can admit this pod.
    west.new_pod(SHOP, "late").request(service).expect("a response");
    load.check("restarted");
    west.kubectl(SHOP, "delete pod late");
}

#[test]
#[ignore = "needs two clusters"]
fn a_blocked_data_port_shows_on_both_sides_and_takes_the_remote_endpoints_out() {
    let sites = Sites::connect();
    let west = &sites.west;
    sites.link();
    let client = west.new_pod(SHOP, "client");
    let [service, _] = sites.both().map(|site| {
        serve_name(&site.new_pod(SHOP, "server"), site.name);
        site.share_service("All")
    });
    wait_until_served_by("east", &client, service, 1);
    let blocked = sites.drop_packets("udp dport 4500");
    wait_until_served_by("west", &client, service, 50);
    west.wait_for_link("ProbesLost");
    sites.wait_for_output("link status east", "ProbesLost");
    // This pod sends nothing but the probes that keep the problem from ending early.
    west.wait_for_link("`shop/server` with");
    drop(blocked);
    for site in sites.both() {
        site.wait_for_link("Established");
    }
    wait_until_served_by("east", &client, service, 1);
}

#[test]
#[ignore = "needs two clusters"]
fn the_guides_name_follows_one_pod_of_a_remote_stateful_set() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.link();
    let _objects = OnDrop::new(|| {
        for site in sites.both() {
            site.kubectl(SHOP, "delete service/db-0-east statefulset/db --ignore-not-found");
        }
    });
    let labels = json!({ "app": "replica" });
    let container = json!({ "name": "main", "image": TOOLS_IMAGE, "command": ["sleep", "86400"] });
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "db" },
        "spec": {
            "replicas": 2, "serviceName": "db", "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": { "terminationGracePeriodSeconds": 1, "containers": [container] },
            },
        },
    });
    let attach = |site: &Site, pod: &str, name| {
        site.kubectl(SHOP, &format!("wait --for=create pod/{pod} --timeout=120s"));
        let pod = site.pod(SHOP, pod);
        serve_name_at(&pod, 5432, name);
        pod
    };
    for site in sites.both() {
        site.namespace(SHOP).apply(&set.to_string()).expect("a StatefulSet");
    }
    let client = attach(west, "db-0", "west");
    let _pods = [attach(east, "db-0", "first"), attach(east, "db-1", "other")];
    sites.run_section("Reach one pod by name", "Which key protects what");
    let expect = |name: &str| {
        let script = "for i in $(seq 10); do nc -w 2 db-0-east.shop 5432 </dev/null; done";
        let ask = || {
            let names = west.cluster.exec(SHOP, "db-0", "main", &["sh", "-c", script])?;
            Ok((names.trim() == name.repeat(10)).then_some(()))
        };
        Cluster::wait_for(name, TIMEOUT, ask).expect("served");
    };
    expect("first");
    east.kubectl(SHOP, "delete pod db-0");
    let replaced = attach(east, "db-0", "second");
    expect("second");
    assert_encrypted(sites.capture(), [&client, &replaced]);
}
