//! Adds, uses and removes a link.

mod failures;
mod fleets;
mod services;
mod trust;

use std::time::Instant;

use anyhow::ensure;
use e2e::cluster::{Cluster, OPERATOR_NAMESPACE, TOOLS_IMAGE, member_pod};
use e2e::traffic::CANARY;
use e2e_cluster::APPLICATION_IMAGE;
use serde_json::{Value, json};

use super::sites::{
    OUTSIDE, SHOP, SIDECARS, Site, Sites, assert_encrypted, assert_no_loss, count_served_by,
    serve_name, start_traffic,
};
use crate::load::Load;
use crate::outages::fixture::{OnDrop, Pod, TIMEOUT};

#[test]
#[ignore = "needs two clusters"]
fn link_add_names_what_it_would_break_and_cuts_it_only_on_request() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.unlink();
    let client = west.pod(SHOP, "client");
    let local = west.pod(SHOP, "server");
    let server = east.pod(SHOP, "server");
    let outsider = east.pod(OUTSIDE, "server");
    let mut streams = vec![start_traffic(&client, &local, 7000)];
    let assert_unchanged = || {
        for site in sites.both() {
            assert_eq!(site.group()["spec"]["links"], Value::Null);
            let groups = site.kubectl(OPERATOR_NAMESPACE, "get getvpngroups -o name");
            assert!(!groups.contains("link-"), "{groups}");
        }
    };

    let overlap = "link add west east --pod-networks east=10.244.0.0/15";
    sites.expect(overlap, 2, "overlaps with 10.244.0.0/16");
    sites.expect("link add west west", 2, "the same cluster");
    let manifests = sites.run("link add west east --dry-run");
    assert!(manifests.contains("10.245.0.0/16") && !manifests.contains("PRIVATE KEY"));
    assert!(manifests.contains("is a guess") && manifests.contains("commit its output again"));
    assert!(!manifests.contains("  encryption: Required"));
    assert_unchanged();
    {
        let _masquerade = sites.both().map(|site| site.masquerade("e2e_nat", 100));
        let _unrouted = sites.drop_packets("ip daddr 10.244.0.0/15");
        sites.expect("link add west east", 3, "route the pod networks");
    }
    assert_unchanged();

    streams.push(start_traffic(&client, &server, 7001));
    let mut load = Load::default();
    load.add_persistent_client(&client.network, outsider.address, false);
    let flow = format!("to {} TCP 8080 (not a member)", outsider.address.ip());
    sites.expect("link add west east", 3, &flow);
    load.check("held back");
    sites.unlink();
    load.check("removed");
    assert_no_loss(streams);

    // The flag must not outlast its command, also if that times out.
    for (flags, code) in [("--timeout 1s", 3), ("", 0)] {
        sites.expect(format!("link add west east --cut-flows {flags}").trim(), code, "link ");
        for site in sites.both() {
            assert_eq!(site.group()["spec"]["links"][0]["blockedFlows"], "Wait");
        }
    }
    for site in sites.both() {
        let annotations = &site.group()["metadata"]["annotations"];
        assert_eq!(annotations["getvpn.dev/cut-flows"], Value::Null);
        assert_eq!(site.group()["spec"]["links"][0]["encryption"], "Required");
    }
    sites.expect("link add west east --dry-run", 0, "  encryption: Required");
}

#[test]
#[ignore = "needs two clusters"]
fn masquerading_nodes_link_with_agents_and_otherwise_name_the_cause() {
    let sites = Sites::connect();
    sites.unlink();
    let [west, east] = sites.both().map(|site| site.pod(SHOP, "server"));
    let sidecars = sites.both().map(|site| site.pod(SIDECARS, "server"));
    let _masquerade = sites.both().map(|site| site.masquerade("e2e_nat", 100));
    let mut load = Load::default();
    load.add_reconnecting_client(&west.network, east.address);
    load.add_reconnecting_client(&sidecars[1].network, west.address);
    {
        // No agent can exempt packets from this rule, as with a network plugin that uses eBPF.
        let _earlier = sites.west.masquerade("e2e_early_nat", -199);
        sites.expect("link add west east --timeout 70s", 3, "masquerading");
        load.check("held back");
        sites.unlink();
    }
    let started = Instant::now();
    sites.link();
    println!("encrypted after {:?}", started.elapsed());
    let capture = sites.capture();
    load.check("linked");
    assert_encrypted(capture, [&west, &east]);
    assert_encrypted(sites.capture(), sidecars.each_ref());
}

/// Runs PostgreSQL. The primary keeps writing the canary into a row.
fn start_postgres(site: &Site, script: &str) {
    let script = format!(
        "export PGDATA=/tmp/data PGDATABASE=postgres; {script}
        echo 'host replication all all trust' >>$PGDATA/pg_hba.conf
        exec postgres -h '*' -k /tmp -c fsync=off -c shared_buffers=16MB -c wal_keep_size=64MB"
    );
    let mounts = "volumeMounts: [{ name: tmp, mountPath: /tmp }]";
    let manifest = member_pod("db", "db", &site.node.name, &["sh", "-ec", &script], mounts);
    let manifest = manifest.replace(TOOLS_IMAGE, APPLICATION_IMAGE);
    site.kubectl(SHOP, "delete pod db --ignore-not-found");
    let volumes = "  volumes: [{ name: tmp, emptyDir: {} }]\n";
    site.namespace(SHOP).apply(&(manifest + volumes)).expect("a pod");
}

fn query(site: &Site, sql: &str) -> String {
    let command = ["psql", "-h", "/tmp", "-d", "postgres", "-Atc", sql];
    let ask = || {
        let rows = site.cluster.exec(SHOP, "db", "main", &command)?;
        Ok((!rows.trim().is_empty()).then_some(rows))
    };
    Cluster::wait_for(sql, TIMEOUT, ask).expect("a row")
}

#[test]
#[ignore = "needs two clusters"]
fn postgres_standby_streams_through_the_commands_of_the_manual() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.unlink();
    let canary = str::from_utf8(CANARY).expect("text");
    start_postgres(
        west,
        &format!(
            "initdb --no-sync --no-locale
            echo 'create table notes (text text)' | postgres --single postgres
            while sleep 0.2; do psql -qh /tmp -c \"insert into notes values ('{canary}')\" || true; done &"
        ),
    );
    let primary = west.pod(SHOP, "db");
    let backup = format!("pg_basebackup -h {} -D $PGDATA -R -c fast -N", primary.address.ip());
    start_postgres(east, &format!("until {backup}; do sleep 1; done"));
    let standby = east.pod(SHOP, "db");
    let _pods = OnDrop::new(|| drop(sites.both().map(|site| site.kubectl(SHOP, "delete pod db"))));
    let session = "select pid, backend_start from pg_stat_replication where state = 'streaming' and application_name = 'walreceiver'";
    let first_session = query(west, session);
    let wait_for_rows = || {
        let goal = query(west, "select count(*) + 5 from notes");
        query(east, &format!("select 1 from notes having count(*) >= {goal}"));
        assert_eq!(query(west, session), first_session);
    };
    let count_rows_on_the_wire = || {
        let capture = sites.capture();
        wait_for_rows();
        capture.finish().expect("a capture").canary_by_hosts.into_values().sum::<u64>()
    };
    let sidecar = east.pod(SIDECARS, "server");
    let connect_both_ways = |load: &mut Load, peer: &Pod| {
        for is_idle in [false, true] {
            load.add_persistent_client(&primary.network, peer.address, is_idle);
            load.add_persistent_client(&peer.network, primary.address, is_idle);
        }
    };
    let mut load = Load::default();
    connect_both_ways(&mut load, &standby);
    load.add_reconnecting_client(&standby.network, primary.address);
    load.add_reconnecting_client(&primary.network, sidecar.address);
    // A sidecar cannot refresh its node's conntrack entries, so these would stall in the removal.
    // See `docs/reference/migration.md`.
    let mut until_linked = Load::default();
    connect_both_ways(&mut until_linked, &sidecar);

    assert!(count_rows_on_the_wire() > 0);
    let streams = [(&primary, &sidecar), (&standby, &primary)];
    let quiet = streams.map(|(from, to)| start_traffic(from, to, 7000));
    sites.run_section("Link them", "Share a Service");
    let capture = sites.capture();
    for site in sites.both() {
        site.share_service("none");
    }
    sites.run_section("Share a Service", "Reach one pod by name");
    sites.run_section("Which key protects what", "Remove the link");
    wait_for_rows();
    until_linked.check("linked, with a sidecar");
    drop(until_linked);
    connect_both_ways(&mut load, &sidecar);
    load.check("linked");
    sites.wait_for_output("--context west edges -n shop", "link key");
    let report = sites.run("--context west report -o json");
    let report: Value = serde_json::from_str(&report).expect("JSON");
    assert_eq!(report["links"]["items"][0]["state"], "Established");
    let explain = format!("--context west explain -n shop db {}", standby.address.ip());
    sites.expect(&explain, 0, "The link's group key encrypts");
    sites.expect("--context west status -n shop", 0, "Established");
    sites.expect("--context west unprotect namespace shop", 2, "east:shop/db");
    assert_encrypted(capture, [&primary, &standby]);

    sites.run_section("Remove the link", "");
    load.check("removed");
    assert_no_loss(quiet);
    assert!(count_rows_on_the_wire() > 0);
}

#[test]
#[ignore = "needs two clusters"]
fn protect_names_the_flows_to_outsiders_of_a_linked_cluster() {
    let sites = Sites::connect();
    sites.link();
    let _namespace = e2e::cluster::Namespace::new(&sites.west.cluster, "late").expect("created");
    let client = sites.west.pod("late", "client");
    let outsider = sites.east.pod(OUTSIDE, "server");
    let mut load = Load::default();
    load.add_persistent_client(&client.network, outsider.address, false);
    let protect = "--context west protect namespace late --placement node --timeout";
    let flow = format!("to {} TCP 8080", outsider.address.ip());
    let member = sites.east.pod(SHOP, "server");
    let output = sites.expect(&format!("{protect} 45s"), 3, &flow);
    assert!(!output.contains("` with 10."), "only that flow is named");
    load.check("held back");
    drop(load);
    sites.run(&format!("{protect} 3m"));
    assert_encrypted(sites.capture(), [&client, &member]);
    sites.run("--context west unprotect namespace late --force");
}

#[test]
#[ignore = "needs two clusters"]
fn with_announcements_the_network_decides_about_the_flows_of_a_link() {
    let sites = Sites::connect();
    sites.unlink();
    let _restored = OnDrop::new(|| {
        for site in sites.both() {
            site.patch("getvpngroup/cluster", &json!({ "spec": { "flowAnnouncements": null } }));
        }
    });
    let announce = |site: &Site| {
        // The sidecars of earlier tests lack the capability to announce until they restart.
        site.kubectl(SIDECARS, "delete pods --all");
        site.patch("getvpngroup/cluster", &json!({ "spec": { "flowAnnouncements": {} } }));
        let wait = "wait getvpngroup/cluster --for=jsonpath={.status.flowAnnouncements}=Enforced --timeout=120s";
        site.kubectl(OPERATOR_NAMESPACE, wait);
    };
    announce(&sites.west);
    sites.expect("link add west east", 3, "so both must");
    announce(&sites.east);
    let [west, east] = sites.both().map(|site| site.pod(SHOP, "server"));
    let mut load = Load::default();
    load.add_persistent_client(&west.network, east.address, false);
    sites.link();
    let capture = sites.capture();
    capture.add_members([west.address.ip(), east.address.ip()]);
    {
        // Only an announcement shows this port to the router.
        let _denied = sites.drop_packets("ip daddr 10.245.0.0/16 tcp dport 8080");
        assert!(west.request(east.address).is_err());
        east.request(west.address).expect("a response");
        load.check("denied");
    }
    assert!(capture.counts().announcements > 0);
    assert_encrypted(capture, [&west, &east]);
}

#[test]
#[ignore = "needs two clusters"]
fn shared_service_passes_default_deny_on_both_sides() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.link();
    let apply = |site: &Site, name: &str, rules: Value| {
        let mut spec = json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] });
        for (field, direction) in [("ingress", "from"), ("egress", "to")] {
            spec[field] = Value::from_iter(
                (!rules.is_null())
                    .then(|| json!({ direction: rules, "ports": [{ "port": 8081 }] })),
            );
        }
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": name }, "spec": spec,
        });
        site.namespace(SHOP).apply(&policy.to_string()).expect("a policy");
    };
    let _policies = OnDrop::new(|| {
        for site in sites.both() {
            site.kubectl(SHOP, "delete networkpolicies deny local remote --ignore-not-found");
        }
    });
    let [service, _] = sites.both().map(|site| {
        apply(site, "deny", Value::Null);
        apply(site, "local", json!([{ "podSelector": {} }]));
        site.share_service("All")
    });
    west.wait_for_link("allow the `ipBlock` 10.245.0.0/16");
    east.wait_for_link("allow the `ipBlock` 10.244.0.0/16");
    sites.expect("--context west diagnose -n getvpn-system", 3, "a NetworkPolicy keeps");

    for (site, other) in [(west, east), (east, west)] {
        apply(site, "remote", json!([{ "ipBlock": { "cidr": other.network } }]));
    }
    // New pods register for the link under the policies.
    let servers = sites.both().map(|site| {
        let server = site.new_pod(SHOP, "server");
        serve_name(&server, site.name);
        server
    });
    let client = west.new_pod(SHOP, "client");
    let capture = sites.capture();
    let reaches_east = || Ok((count_served_by("east", &client, service, 20)? > 0).then_some(()));
    Cluster::wait_for("both endpoints", TIMEOUT, reaches_east).expect("served");
    assert!(client.request(servers[1].address).is_err(), "no policy allows this port");
    let counts = capture.finish().expect("a capture");
    assert_eq!(counts.plaintext, 0, "{counts:?}");
    let has_no_warning = || {
        let link = &west.group()["status"]["links"][0];
        ensure!(link["warnings"].is_null(), "{link}");
        Ok(Some(()))
    };
    Cluster::wait_for("no warning", TIMEOUT, has_no_warning).expect("none");

    west.share_service("PreferLocal");
    let stays_local = || Ok((count_served_by("east", &client, service, 50)? == 0).then_some(()));
    Cluster::wait_for("only the local endpoint", TIMEOUT, stays_local).expect("served");
    west.kubectl(SHOP, "delete pod server");
    let fails_over = || Ok((count_served_by("east", &client, service, 50)? == 50).then_some(()));
    Cluster::wait_for("only the remote endpoint", TIMEOUT, fails_over).expect("served");
}
