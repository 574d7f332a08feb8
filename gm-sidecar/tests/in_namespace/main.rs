//! Runs the `gm-sidecar` binary in its own network namespace. Checks that the firewall is installed
//! first, outlives the process and is fully removed by `cleanup`. Requires root.

mod check;
mod fail_close;
mod host_changes;
mod local_interface;
mod namespace;
mod source_specific;
mod traces;

use std::time::Duration;

use test_support::wait_until;

use namespace::{Member, Namespace};

const CONFIG: &str = r#"
name: NAME
interfaces: [eth0]
controlSocket: SOCKET
identity: { type: FQDN, value: m-1.member.getvpn }
allowClear:
- { name: neighbour-discovery-test, protocol: UDP, destinationPorts: [9] }
groups:
- groupID: 7
  keyServers: ["10.99.0.1:848"]
  keyServerIdentities: [ { type: FQDN, value: "*.keyserver.getvpn" } ]
  authentication: { preSharedKeyFile: psk.key }
"#;

/// Creates a member's files and a namespace with a neighbour that responds to pings.
fn scene(name: &str) -> (Namespace, Member) {
    scene_with(name, CONFIG)
}

fn scene_with(name: &str, config: &str) -> (Namespace, Member) {
    let namespace = Namespace::new(name);
    let member = Member::new(name, config);
    (namespace, member)
}

fn drop_rules(namespace: &Namespace, member: &Member) -> bool {
    namespace.succeeds(&["nft", "list", "table", "inet", &member.table()])
}

#[test]
#[ignore = "needs root"]
fn drop_rules_are_in_force_from_the_start_and_survive_the_process() {
    let (namespace, member) = scene("gvt-survive");
    // The first packet may be lost while the veth link comes up.
    wait_until("the neighbour to be reachable", || {
        namespace.reaches_neighbour()
    });
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    assert!(drop_rules(&namespace, &member));
    assert!(!namespace.reaches_neighbour(), "fail closed");

    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
    assert!(
        drop_rules(&namespace, &member),
        "the rules outlive the process"
    );
    assert!(!namespace.reaches_neighbour());

    let services = format!("{}_services", member.table());
    assert!(namespace.succeeds(&["nft", "add", "table", "inet", &services]));
    let cleaned = member.run(&namespace, "cleanup");
    assert_eq!(cleaned.status.code(), Some(0), "{cleaned:?}");
    assert!(!namespace.succeeds(&["nft", "list", "table", "inet", &services]));
    assert!(!drop_rules(&namespace, &member));
    wait_until("a ping reply", || namespace.reaches_neighbour());
    assert!(!namespace.output(&["ip", "rule"]).contains("proto 179"));
    assert!(!namespace.succeeds(&["ip", "link", "show", "getvpn0"]));
    assert!(!member.socket().exists());
}

#[test]
#[ignore = "needs root"]
fn the_kernel_hands_over_no_more_of_a_flow_than_fits_one_train() {
    let (namespace, member) = scene("gvt-bursts");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    wait_until("the GSO size limit to be set", || {
        namespace
            .output(&["ip", "-details", "link", "show", "getvpn0"])
            .contains("gso_max_size 61000")
    });
    member.terminate(&process);
    assert_eq!(process.wait().expect("wait for exit").code(), Some(0));
}

#[test]
#[ignore = "needs root"]
fn an_orderly_end_keeps_what_closes_and_removes_the_rest() {
    let (namespace, member) = scene("gvt-orderly");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    member.terminate(&process);
    let status = process.wait().expect("wait for exit");
    assert_eq!(status.code(), Some(0));
    assert!(drop_rules(&namespace, &member));
    assert!(!namespace.reaches_neighbour());
    assert!(!namespace.succeeds(&["ip", "link", "show", "getvpn0"]));
    assert!(!member.socket().exists());
    // Routes must also block traffic, because the member is no longer running to restore a flushed
    // ruleset.
    assert!(namespace.succeeds(&["nft", "flush", "ruleset"]));
    assert!(!namespace.reaches_neighbour());
    assert!(member.run(&namespace, "cleanup").status.success());
    wait_until("a ping reply", || namespace.reaches_neighbour());
}

#[test]
#[ignore = "needs root"]
fn removed_drop_rules_are_put_back() {
    let (namespace, member) = scene("gvt-restore");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    assert!(namespace.succeeds(&["nft", "delete", "table", "inet", &member.table()]));
    wait_until("the rules to come back", || drop_rules(&namespace, &member));
    // A flushed table must be restored just like a deleted table.
    assert!(namespace.succeeds(&["nft", "flush", "table", "inet", &member.table()]));
    wait_until("the emptied rules to come back", || {
        namespace
            .output(&["nft", "list", "table", "inet", &member.table()])
            .contains("meta mark")
    });
    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
}

#[test]
#[ignore = "needs root"]
fn removed_routing_rules_are_put_back() {
    let (namespace, member) = scene("gvt-rules");
    let _process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    // Wait for a status response, which the member sends only after installing its rules.
    drop(member.status(&namespace));
    let own = || -> Vec<String> {
        let rules = namespace.output(&["ip", "rule"]);
        let own = rules.lines().filter(|rule| rule.contains("proto 179"));
        own.map(str::to_owned).collect()
    };
    let before = own();
    let (preference, _) = before[0].split_once(':').expect("a rule");
    assert!(namespace.succeeds(&["ip", "rule", "delete", "preference", preference]));
    wait_until("the rule to come back", || own().len() == before.len());
}

#[test]
#[ignore = "needs root"]
fn a_start_that_fails_says_why_and_leaves_the_drop_rules() {
    let (namespace, member) = scene("gvt-refused");
    member.remove_key();
    let refused = member.run(&namespace, "run");
    assert_eq!(refused.status.code(), Some(2));
    let text = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(text.contains("psk.key: cannot be read"), "{text}");
    assert!(drop_rules(&namespace, &member));
    assert!(!namespace.reaches_neighbour());
}

#[test]
#[ignore = "needs root"]
fn a_member_that_is_not_ready_says_what_is_missing() {
    let (namespace, member) = scene("gvt-status");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    let text = member.status(&namespace);
    assert!(text.contains("not ready (keys: "), "{text}");
    assert!(text.contains("closed: only allowed flows pass"), "{text}");
    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
}

// GET VPN row 100
#[test]
#[ignore = "needs root"]
fn an_interface_that_carries_no_multicast_is_named_before_there_are_keys() {
    let (namespace, member) = scene("gvt-multicast");
    let multicast = |switch: &str| {
        assert!(namespace.succeeds(&["ip", "link", "set", "eth0", "multicast", switch]));
    };
    let named = || {
        let text = member.status(&namespace);
        text.contains("no multicast    eth0")
    };
    multicast("off");
    let _process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    assert!(named(), "the interface is reported from the start");
    multicast("on");
    wait_until("the interface to support multicast", || !named());
}

// GET VPN row 171
#[test]
#[ignore = "needs root"]
fn what_another_tunnel_sends_is_dropped_before_registration_and_the_check_names_the_tunnel() {
    let (namespace, member) = scene("gvt-others");
    let check = || {
        let checked = member.run(&namespace, "check");
        assert!(checked.status.success(), "{checked:?}");
        String::from_utf8_lossy(&checked.stdout).into_owned()
    };
    assert!(!check().contains("other tunnels"));
    assert_eq!(member.run_unheard(&namespace, "check").code(), Some(0));
    assert!(namespace.succeeds(&["ip", "tuntap", "add", "dev", "vpn0", "mode", "tun"]));
    let text = check();
    assert!(
        text.contains("other tunnels on this host: vpn0 (tun);"),
        "{text}"
    );

    let _process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    // Wait for a status response, which means that the rules are final. `nft monitor` misidentifies
    // rules installed after it starts.
    member.status(&namespace);
    let mark = "table inet traced { chain output { type filter hook output priority -300; udp dport 1194 meta nftrace set 1; }; }";
    assert!(namespace.succeeds(&["nft", mark]));
    let trace = namespace.trace();
    let mut verdict = None;
    wait_until("the trace of a packet of that tunnel", || {
        assert!(namespace.succeeds(&["bash", "-c", "echo > /dev/udp/10.99.0.1/1194 || true"]));
        verdict = trace.verdict("outbound_policy", 1194);
        verdict.is_some()
    });
    let verdict = verdict.expect("just seen");
    assert!(verdict.ends_with("(verdict drop)"), "{verdict}");
}

// GET VPN row 168
#[test]
#[ignore = "needs root"]
fn before_registration_a_packet_meets_the_local_list_and_then_that_of_what_may_be_clear() {
    let (namespace, _) = scene("gvt-order");
    let own = "  bypass: [ { name: own, protocol: UDP, destinationPorts: [10] } ]";
    let config = CONFIG.replace("destinationPorts: [9]", "destinationPorts: [\"9-10\"]");
    let member = Member::new("gvt-order", &format!("{config}{own}\n"));
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    // Wait for a status response, which means that the rules are final. `nft monitor` misidentifies
    // rules installed after it starts.
    member.status(&namespace);
    let marks = "table inet traced { chain output { type filter hook output priority -300; \
                 udp dport { 9, 10 } meta nftrace set 1; }; }";
    assert!(namespace.succeeds(&["nft", marks]));
    let trace = namespace.trace();
    // Port 10 is in both `bypass` and `allowClear`. Port 9 is only in `allowClear`.
    for (port, list) in [(10, "dport 10-10 "), (9, "dport 9-10 ")] {
        let destination = format!("echo > /dev/udp/10.99.0.1/{port}");
        let mut verdict = None;
        wait_until("the trace of a packet", || {
            assert!(namespace.succeeds(&["bash", "-c", &destination]));
            verdict = trace.verdict("outbound_policy", port);
            verdict.is_some()
        });
        let verdict = verdict.expect("just seen");
        assert!(verdict.contains(list), "{verdict}");
        assert!(verdict.ends_with("(verdict return)"), "{verdict}");
    }
    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
}

/// Timeout for every wait in these tests.
const LIMIT: Duration = Duration::from_secs(60);
