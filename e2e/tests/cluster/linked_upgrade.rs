//! Links two clusters with the last release, and upgrades one after the other under traffic.
//! `cargo xtask test-upgrade` installs that release first.

use std::process::Command;

use e2e::cluster::{Cluster, OPERATOR_NAMESPACE};
use serde_json::Value;

use crate::command_line::Plugin;
use crate::links::sites::{
    SHOP, SIDECARS, Site, Sites, assert_encrypted, assert_no_loss, count_served_by, serve_name,
    start_traffic,
};
use crate::load::Load;
use crate::outages::fixture::TIMEOUT;

fn upgrade(site: &Site) {
    let mut helm =
        Command::new(e2e_cluster::kubectl::helm_path(&site.cluster.paths).expect("helm"));
    helm.env("KUBECONFIG", site.cluster.paths.kubeconfig())
        .args(["upgrade", "getvpn", concat!(env!("CARGO_MANIFEST_DIR"), "/../charts/getvpn")])
        .args(["-n", OPERATOR_NAMESPACE, "--wait", "--reset-then-reuse-values"]);
    processes::run(&mut helm).expect("upgraded");
    for workload in ["deployment/getvpn-operator", "daemonset/getvpn-node-agent"] {
        site.cluster.wait_for_rollout(OPERATOR_NAMESPACE, workload, TIMEOUT).expect("rolled out");
    }
}

#[test]
#[ignore = "needs two clusters"]
fn a_link_survives_the_upgrade_of_one_site_and_then_the_other() {
    let released = std::env::var_os("GETVPN_RELEASE_PLUGIN").expect("the plugin of a release");
    let mut sites = Sites::connect_with(released.into());
    sites.link();
    sites.plugin = Plugin::binary_path();
    let Sites { west, east, .. } = &sites;
    let servers = sites.both().map(|site| site.pod(SHOP, "server"));
    let sidecar = west.pod(SIDECARS, "server");
    let [service, _] = sites.both().map(|site| site.share_service("All"));
    serve_name(&servers[0], "west");
    serve_name(&servers[1], "east");
    let reaches_east = || Ok((count_served_by("east", &sidecar, service, 20)? > 0).then_some(()));
    Cluster::wait_for("both endpoints", TIMEOUT, reaches_east).expect("served");

    let capture = sites.capture();
    capture.add_members([&servers[0], &servers[1], &sidecar].map(|pod| pod.address.ip()));
    let pairs = [(&servers[0], &servers[1]), (&servers[1], &sidecar)];
    let streams = pairs.map(|(from, to)| start_traffic(from, to, 7000));
    let mut load = Load::default();
    for (from, to) in pairs {
        load.add_persistent_client(&from.network, to.address, false);
        load.add_reconnecting_client(&from.network, to.address);
    }
    for (site, other) in [(west, &servers[1]), (east, &servers[0])] {
        upgrade(site);
        site.new_pod(SHOP, "late").request(other.address).expect("a response");
        Cluster::wait_for("both endpoints", TIMEOUT, reaches_east).expect("served");
        for site in sites.both() {
            site.wait_for_link("Established");
        }
        sites.link();
        assert_eq!(site.group()["spec"]["links"][0]["encryption"], "Required");
        load.check(site.name);
    }
    let are_upgraded = || {
        let set = east.kubectl(OPERATOR_NAMESPACE, "get statefulset link-east-west-ks -o json");
        let status = &serde_json::from_str::<Value>(&set)?["status"];
        let counts = [&status["updatedReplicas"], &status["readyReplicas"]];
        let is_new = set.contains(concat!("keyserver:", env!("CARGO_PKG_VERSION")));
        Ok((is_new && counts == [&status["replicas"]; 2]).then_some(()))
    };
    Cluster::wait_for("the link's new key servers", TIMEOUT, are_upgraded).expect("rolled out");
    assert_encrypted(capture, servers.each_ref());
    sites.unlink();
    load.check("removed");
    assert_no_loss(streams);
}
