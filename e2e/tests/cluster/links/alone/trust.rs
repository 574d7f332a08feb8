//! What one site cannot do to the other, and what an eviction does to both.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterCapture, OPERATOR_NAMESPACE};
use e2e_cluster::topology::CONTROL_MACHINE;
use serde_json::{Value, json};

use crate::links::sites::{
    FEED, OUTSIDE, SHOP, Sites, assert_encrypted, assert_no_loss, count_served_by, serve_name,
    start_traffic,
};
use crate::outages::fixture::{OnDrop, TIMEOUT};

/// An operator that responds to each poll with the file `state`, until its input ends.
const TEST_PEER: &str = r#"
import http.server, ssl, sys, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        state = open("state", "rb").read()
        self.send_response(200)
        self.send_header("Content-Length", str(len(state)))
        self.end_headers()
        self.wfile.write(state)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("peer.crt", "peer.key")
server = http.server.HTTPServer(("10.100.0.1", 10253), Handler)
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
sys.stdin.read()
"#;

#[test]
#[ignore = "needs two clusters"]
fn an_evicted_pod_of_the_guest_is_cut_off_in_both_sites() {
    let sites = Sites::connect();
    sites.link();
    let servers = sites.both().map(|site| site.pod(SHOP, "server"));
    let stolen = sites.west.new_pod(SHOP, "stolen");
    for server in &servers {
        stolen.request(server.address).expect("a response");
    }
    let streams =
        [(0, 1), (1, 0)].map(|(from, to)| start_traffic(&servers[from], &servers[to], 7000));
    let identity = "FQDN:stolen.shop.member.getvpn";
    let started = Instant::now();
    sites.run(&format!("--context west -n {OPERATOR_NAMESPACE} evict cluster {identity}"));
    for server in &servers {
        let request = || stolen.request_within(server.address, Duration::from_secs(2));
        let is_cut_off = || Ok(request().is_err().then_some(()));
        Cluster::wait_for("the eviction", TIMEOUT, is_cut_off).expect("cut off");
        println!("{} refuses it after {:?}", server.address, started.elapsed());
    }
    let evicted =
        format!("--context east -n {OPERATOR_NAMESPACE} members link-east-west --evicted");
    sites.expect(&evicted, 0, "stolen.shop.west.site.getvpn");
    streams[0].wait_for_packets(100).expect("packets");
    assert_no_loss(streams);

    sites.run(&format!("--context west -n {OPERATOR_NAMESPACE} admit cluster {identity}"));
    stolen.wait_until_it_reaches(servers[1].address);
    sites.west.kubectl(SHOP, "delete pod stolen");
}

#[test]
#[ignore = "needs two clusters"]
fn rules_of_the_other_site_neither_stop_encryption_nor_reach_inside() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.link();
    let client = west.pod(SHOP, "client");
    let local = west.pod(SHOP, "server");
    let remote = east.pod(SHOP, "server");
    let outsider = west.pod(OUTSIDE, "server");
    let association = "securityassociation/link-east-west";
    let _restored =
        OnDrop::new(|| drop(east.kubectl(OPERATOR_NAMESPACE, &format!("delete {association}"))));
    let rules = json!([
        { "name": "plaintext", "action": "Deny", "source": west.network, "destination": east.network },
        { "name": "inside", "action": "Permit", "source": west.network, "destination": west.network },
    ]);
    let capture = sites.capture();
    east.patch(association, &json!({ "spec": { "rules": rules } }));
    let wait = format!("wait {association} --for=jsonpath={{.status.observedGeneration}}=2");
    east.kubectl(OPERATOR_NAMESPACE, &wait);
    east.kubectl(OPERATOR_NAMESPACE, &format!("wait {association} --for=condition=Accepted"));
    sites.run(&format!("--context east -n {OPERATOR_NAMESPACE} rekey link-east-west --replace"));
    let late = west.new_pod(SHOP, "late");
    let inside = ClusterCapture::start(&west.cluster, &[&west.node.name]).expect("a capture");
    inside.add_members([&client, &local, &late].map(|pod| pod.address.ip()));
    for pod in [&client, &late] {
        for to in [&local, &remote, &outsider] {
            pod.request(to.address).expect("a response");
        }
    }
    assert_eq!(inside.finish().expect("a capture").plaintext, 0);
    assert_encrypted(capture, [&late, &remote]);
}

#[test]
#[ignore = "needs two clusters"]
fn foreign_names_and_endpoints_and_large_responses_are_refused() {
    let sites = Sites::connect();
    let Sites { west, east, .. } = &sites;
    sites.link();
    let client = west.pod(SHOP, "client");
    let outsider = west.pod(OUTSIDE, "server");
    let servers = sites.both().map(|site| site.pod(SHOP, "server"));
    for (pod, name) in [(&servers[0], "west"), (&servers[1], "east"), (&outsider, "foreign")] {
        serve_name(pod, name);
    }
    let service = west.share_service("All");
    east.share_service("none");

    let directory = tempfile::tempdir().expect("a directory");
    let certificates = "new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        $new -subj /CN=ca -keyout ca.key -out ca.crt
        $new -subj /CN=peer -keyout peer.key -out peer.crt -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:operator.getvpn
        cat ca.crt";
    let mut shell = Command::new("sh");
    let ca =
        processes::run(shell.current_dir(&directory).args(["-ec", certificates])).expect("a CA");
    let [own, theirs] = sites.both().map(|site| site.group()["status"]["links"][0].take());
    let addresses = [&servers[1], &outsider].map(|pod| pod.address.ip());
    let state = json!({
        "networks": [east.network],
        "peerNetworks": [west.network],
        "progress": theirs["progress"],
        // This CA could certify any name.
        "registrants": { "caBundle": ca },
        "keyServers": { "addresses": [addresses[1]], "identity": "a", "origin": "b", "caBundle": ca },
        "members": { addresses[0].to_string(): "shop/server", addresses[1].to_string(): "shop/server" },
        "endpoints": { "shop/echo:8081/TCP": addresses.map(|address| format!("{address}:8081")) },
    });
    let mut peer = west.cluster.command_on_machine(CONTROL_MACHINE, "python3");
    peer.current_dir(&directory).stdin(Stdio::piped()).stderr(Stdio::null());
    let respond = |state: &Value| {
        let [next, current] = ["next", "state"].map(|name| directory.path().join(name));
        std::fs::write(&next, json!({ "revision": "1", "state": state }).to_string())
            .expect("written");
        std::fs::rename(next, current).expect("renamed");
    };
    respond(&state);
    let mut peer = peer.args(["-c", TEST_PEER]).spawn().expect("python3");
    let cut = sites.drop_packets(FEED);
    let mut link = own["link"].clone();
    link["addresses"] = json!(["10.100.0.1:10253"]);
    link["caBundle"] = json!(ca);
    west.patch("getvpngroup/cluster", &json!({ "spec": { "links": [link] } }));

    west.wait_for_link("has sent names or addresses that are not its own");
    let status = west.group()["status"]["links"][0].take();
    for field in ["remoteMembers", "keyServers"] {
        assert_eq!(status[field], own[field]);
    }
    let is_shared = || Ok((count_served_by("east", &client, service, 20)? > 0).then_some(()));
    Cluster::wait_for("the peer's own endpoint", TIMEOUT, is_shared).expect("served");
    assert_eq!(count_served_by("foreign", &client, service, 200).expect("served"), 0);

    // The operator has the chart's memory limit.
    let restarts = "get pods -l app.kubernetes.io/component=operator -o jsonpath={..restartCount}";
    let before = west.kubectl(OPERATOR_NAMESPACE, restarts);
    for (count, message) in [
        (5_400_000, "more than 8388608 bytes\""),
        (2_700_000, "131072 values"),
        (130_000, "declares other `networks`"),
    ] {
        respond(&json!({ "networks": vec![""; count] }));
        west.wait_for_link(message);
    }
    assert_eq!(west.kubectl(OPERATOR_NAMESPACE, restarts), before);
    drop(cut);
    peer.wait().expect("its input has ended");
    sites.run("link add west east --rebuilt east");
}
