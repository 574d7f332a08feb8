//! Cuts the operators' connection, and stops whole clusters.

use std::time::{Duration, Instant};

use e2e::cluster::Cluster;
use serde_json::json;

use crate::links::sites::{
    FEED, SHOP, SIDECARS, Site, Sites, assert_encrypted, assert_no_loss, count_served_by,
    serve_name, start_traffic,
};
use crate::outages::fixture::{Pod, TIMEOUT};

/// Longer than the current and the staged key last.
const OUTAGE: Duration = Duration::from_secs(300);

#[test]
#[ignore = "needs two clusters"]
fn old_and_new_pods_encrypt_while_the_operators_are_apart() {
    let sites = Sites::connect();
    sites.link();
    let old = sites.both().map(|site| site.pod(SHOP, "server"));
    let capture = sites.capture();
    let streams = [(0, 1), (1, 0)].map(|(from, to)| start_traffic(&old[from], &old[to], 7000));
    let cut = sites.drop_packets(FEED);
    for site in sites.both() {
        site.wait_for_link("OperatorUnreachable");
    }
    sites.expect("link status west east", 3, "cannot reach the operator");
    sites.expect("--context west diagnose -n getvpn-system", 3, "#a-link-is-not-established");
    let new = [
        [sites.west.new_pod(SHOP, "new"), sites.east.new_pod(SIDECARS, "new")],
        [sites.west.new_pod(SIDECARS, "new"), sites.east.new_pod(SHOP, "new")],
    ];
    for [west, east] in &new {
        for (from, to) in [(west, east), (&old[0], east), (&old[1], west)] {
            from.request(to.address).expect("a response");
        }
    }
    assert_encrypted(capture, new[0].each_ref());
    assert_no_loss(streams);
    drop(cut);
    for site in sites.both() {
        site.wait_for_link("Established");
    }
}

fn start_pod(site: &Site, name: &str) -> (Pod, Duration) {
    site.kubectl(SHOP, &format!("delete pod {name} --ignore-not-found"));
    let started = Instant::now();
    (site.pod(SHOP, name), started.elapsed())
}

fn survive(sites: &Sites, survivor: &Site, lost: &Site) {
    sites.link();
    let short_keys = json!({ "spec": { "lifetimeSeconds": 120 } });
    for site in sites.both() {
        site.patch("securityassociation/cluster", &short_keys);
    }
    sites.east.patch("securityassociation/link-east-west", &short_keys);
    sites.run("--context east rekey link-east-west -n getvpn-system");
    let local_server = survivor.pod(SHOP, "server");
    let server = lost.pod(SHOP, "server");
    serve_name(&local_server, survivor.name);
    serve_name(&server, lost.name);
    let (client, usual_start) = start_pod(survivor, "client");
    lost.share_service("All");
    let service = survivor.share_service("All");
    let is_shared = || Ok((count_served_by(lost.name, &client, service, 20)? > 0).then_some(()));
    Cluster::wait_for("both endpoints", TIMEOUT, is_shared).expect("served");
    let remote = count_served_by(lost.name, &client, service, 2000).expect("served");
    println!("{} served {remote} of 2000 connections", lost.name);
    assert!((800..=1200).contains(&remote));
    drop(server);

    let capture = sites.capture();
    let local = start_traffic(&client, &local_server, 7000);
    let mut late = None;
    let outage = || {
        let stopped = Instant::now();
        let stays_local =
            || Ok((count_served_by(lost.name, &client, service, 30)? == 0).then_some(()));
        Cluster::wait_for("the failover", TIMEOUT, stays_local).expect("served");
        println!("no connection fails after {:?}", stopped.elapsed());
        while stopped.elapsed() < OUTAGE {
            let served = count_served_by(survivor.name, &client, service, 20);
            assert_eq!(served.expect("no failure"), 20);
            local.wait_for_packets(100).expect("packets");
        }
        let (pod, start) = start_pod(survivor, "late");
        println!("a pod starts in {start:?} instead of {usual_start:?}");
        pod.request(local_server.address).expect("a response");
        late = Some(pod);
    };
    e2e_cluster::up::reboot(&lost.cluster.paths, &lost.node.name, outage).expect("a reboot");
    let booted = Instant::now();
    let late = late.expect("a pod");
    let server = lost.new_pod(SHOP, "server");
    for pod in [&client, &late] {
        pod.wait_until_it_reaches(server.address);
    }
    println!("the link works {:?} after the boot", booted.elapsed());
    assert_encrypted(capture, [&late, &server]);
    assert_no_loss([local]);
    survivor.wait_for_link("Established");
}

#[test]
#[ignore = "needs two clusters"]
fn the_guest_survives_the_cluster_with_the_key_servers() {
    let sites = Sites::connect();
    survive(&sites, &sites.west, &sites.east);
}

#[test]
#[ignore = "needs two clusters"]
fn the_key_servers_survive_the_guest() {
    let sites = Sites::connect();
    survive(&sites, &sites.east, &sites.west);
}
