//! What clusters bring with them, and what happens to them: other names and networks, node ports,
//! load balancers and rebuilds.

use e2e::cluster::{Namespace, OPERATOR_NAMESPACE};
use serde_json::{Value, json};

use crate::links::sites::{FEED, SHOP, Site, Sites, assert_encrypted};
use crate::load::{Load, PORT};
use crate::outages::fixture::OnDrop;

const NODE_PORT: u16 = 30080;

fn apply_node_port(site: &Site, namespace: &str, policy: &str) -> std::net::SocketAddr {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "front" },
        "spec": {
            "type": "NodePort", "externalTrafficPolicy": policy, "selector": { "app": "server" },
            "ports": [{ "port": PORT, "nodePort": NODE_PORT }],
        },
    });
    site.namespace(namespace).apply(&service.to_string()).expect("a Service");
    (site.node.primary().address, NODE_PORT).into()
}

#[test]
#[ignore = "needs two clusters"]
fn a_call_through_a_node_port_holds_the_link_or_is_named() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.unlink();
    let client = west.new_pod(SHOP, "client");
    let server = east.pod(SHOP, "server");
    let _service = OnDrop::new(|| drop(east.kubectl(SHOP, "delete service front")));
    let front = apply_node_port(east, SHOP, "Local");
    client.wait_until_it_reaches(front);
    let mut load = Load::default();
    load.add_reconnecting_client(&client.network, front);
    load.add_reconnecting_client(&client.network, server.address);
    let call = format!("to {} TCP {NODE_PORT}", front.ip());
    sites.expect("link add west east", 3, &format!("`shop/client` {call} (`shop/front`)"));
    load.check("held back");

    // The node now hides the client's address.
    apply_node_port(east, SHOP, "Cluster");
    west.wait_for_link("Established");
    load.check("linked");
    sites.expect("link add west east", 0, &format!("{call} reaches `shop/front` of `east`"));
    sites.expect("--context west diagnose -n getvpn-system", 3, "is not encrypted");
    drop(load);
    west.kubectl(SHOP, "delete pod client");
}

#[test]
#[ignore = "needs two clusters"]
fn protect_stops_for_a_linked_members_call_through_a_node_port() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.link();
    let _namespace = Namespace::new(&east.cluster, "late").expect("created");
    let client = west.new_pod(SHOP, "client");
    let _server = east.pod("late", "server");
    let front = apply_node_port(east, "late", "Local");
    client.wait_until_it_reaches(front);
    let mut load = Load::default();
    load.add_reconnecting_client(&client.network, front);
    let protect = "--context east protect namespace late --placement node --timeout";
    sites.expect(&format!("{protect} 45s"), 3, "(through a node port or load balancer)");
    load.check("held back");
    drop(load);
    sites.run(&format!("{protect} 3m"));
    west.kubectl(SHOP, "delete pod client");
    sites.run("--context east unprotect namespace late --force");
}

#[test]
#[ignore = "needs two clusters"]
fn a_node_outside_the_networks_is_a_problem_on_both_sides_until_they_are_widened() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.link();
    let [client, server] = sites.both().map(|site| site.pod(SHOP, "server"));
    let mut load = Load::default();
    load.add_reconnecting_client(&client.network, server.address);
    {
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": { "name": "late" },
            "spec": { "podCIDR": "10.247.2.0/24" },
        });
        east.namespace(SHOP).apply(&node.to_string()).expect("a Node");
        let _node = OnDrop::new(|| drop(east.kubectl(SHOP, "delete node late")));
        for site in sites.both() {
            site.wait_for_link("of `east` lacks 10.247.2.0/24");
        }
        let flag = "east=10.245.0.0/16,10.247.0.0/16";
        sites.expect("link add west east", 3, &format!("--pod-networks '{flag}'"));
        assert_eq!(west.group()["spec"]["links"][0]["networks"], json!([east.network]));
        sites.expect(
            "link add west east --pod-networks east=10.247.0.0/16",
            3,
            "its networks lack 10.245.",
        );
        sites.run(&format!("link add west east --pod-networks {flag}"));
    }
    sites.run(&format!("link add west east --pod-networks east={}", east.network));
    load.check("widened and narrowed");
}

#[test]
#[ignore = "needs two clusters"]
fn a_site_with_another_ca_gets_no_plaintext_and_replaces_no_link_unconfirmed() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.link();
    let [client, server] = sites.both().map(|site| site.pod(SHOP, "server"));
    let capture = sites.capture();
    capture.add_members([client.address.ip(), server.address.ip()]);
    {
        // A restored group has no status, and so no step.
        let _apart = sites.drop_packets(FEED);
        west.restart_operator();
        west.wait_for_link("OperatorUnreachable");
        let patch = r#"patch getvpngroup/cluster --subresource=status --type=merge -p {"status":{"links":null,"observedGeneration":-1}}"#;
        west.kubectl(OPERATOR_NAMESPACE, patch);
        west.wait_for_link(r#""applied":"True""#);
        assert_eq!(west.group()["status"]["links"][0]["keyServers"], Value::Null);
        let late = west.new_pod(SHOP, "late");
        capture.add_members([late.address.ip()]);
        assert!(late.request(server.address).is_err(), "it knows no key server");
        west.kubectl(SHOP, "delete pod late");
    }
    client.wait_until_it_reaches(server.address);

    // To west, east now looks rebuilt.
    let mut link = west.group()["spec"]["links"][0].take();
    link["caBundle"] = east.group()["spec"]["links"][0]["caBundle"].take();
    west.patch("getvpngroup/cluster", &json!({ "spec": { "links": [link] } }));
    for site in sites.both() {
        site.wait_for_link("link add east west --rebuilt east");
    }
    for command in ["link add west east", "link remove west east", "link remove west east --now"] {
        sites.expect(command, 2, "add --rebuilt 'east'");
    }
    sites.expect("link remove west gke_shop_europe-west1_east --now", 2, "the site names `east`");
    assert_eq!(west.group()["spec"]["links"][0], link);
    sites.run("link add east west --rebuilt east");
    assert_encrypted(capture, [&client, &server]);
}

#[test]
#[ignore = "needs two clusters"]
fn clusters_link_from_two_files_with_their_configuration_and_a_host_name() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.unlink();
    let directory = tempfile::tempdir().expect("a directory");
    // Their contexts, clusters and users have the same names.
    let [first, second] = sites.both().map(|site| {
        let file = directory.path().join(format!("{}.yaml", site.name));
        std::fs::copy(site.cluster.paths.kubeconfig(), &file).expect("copied");
        file.display().to_string()
    });
    let _restored = OnDrop::new(|| {
        east.kubectl("kube-system", "delete configmap kubeadm-config");
        east.patch("service/getvpn-external", &json!({ "spec": { "type": "NodePort" } }));
        west.kubectl(OPERATOR_NAMESPACE, "delete service,endpointslice balancer");
    });
    let kubeadm = "create configmap kubeadm-config --from-literal=ClusterConfiguration=";
    let networking = json!({ "networking": { "podSubnet": "10.245.0.0/17" } });
    east.kubectl("kube-system", &format!("{kubeadm}{networking}"));
    let metadata =
        json!({ "name": "balancer", "labels": { "kubernetes.io/service-name": "balancer" } });
    for object in [
        json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": { "clusterIP": "None" } }),
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
            "addressType": "IPv4", "endpoints": [{ "addresses": [east.node.primary().address] }],
        }),
    ] {
        west.namespace(OPERATOR_NAMESPACE).apply(&object.to_string()).expect("a host name");
    }
    east.patch("service/getvpn-external", &json!({ "spec": { "type": "LoadBalancer" } }));
    let status =
        json!({ "status": { "loadBalancer": { "ingress": [{ "hostname": "balancer" }] } } });
    east.kubectl(
        OPERATOR_NAMESPACE,
        &format!("patch service/getvpn-external --subresource=status --type=merge -p {status}"),
    );
    let output = sites.expect(&format!("link add {first} {second} --dry-run"), 0, "balancer:10252");
    assert!(output.contains("10.245.0.0/17, according to ConfigMap kubeadm-config"));

    let service = east.namespace(OPERATOR_NAMESPACE).json(&["service", "getvpn-external"]);
    let port: Value = service.expect("a Service")["spec"]["ports"][0]["nodePort"].take();
    sites.run(&format!("link add {first} {second} --operator {second}=balancer:{port}"));
    sites.expect(&format!("link status {first} {second}"), 0, "10.245.0.0/17");
    let [client, server] = sites.both().map(|site| site.pod(SHOP, "server"));
    assert_encrypted(sites.capture(), [&client, &server]);
    sites.run(&format!("link remove {first} {second}"));
}
