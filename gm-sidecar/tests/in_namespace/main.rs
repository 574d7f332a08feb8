//! Runs the `gm-sidecar` binary in its own network namespace. Checks that the firewall is installed
//! first, outlives the process and is fully removed by `cleanup`. Requires root.

mod check;
mod fail_close;
mod host_changes;
mod local_interface;
mod namespace;
mod source_specific;
mod traces;
mod user_namespace;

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
fn set_up(name: &str) -> (Namespace, Member) {
    set_up_with_config(name, CONFIG)
}

fn set_up_with_config(name: &str, config: &str) -> (Namespace, Member) {
    let namespace = Namespace::new(name);
    let member = Member::new(name, config);
    (namespace, member)
}

fn has_firewall_table(namespace: &Namespace, member: &Member) -> bool {
    namespace.succeeds(&["nft", "list", "table", "inet", &member.table()])
}

#[test]
#[ignore = "needs root"]
fn firewall_is_active_from_start_and_survives_kill() {
    let (namespace, member) = set_up("gvt-survive");
    // The first packet may be lost while the veth link comes up.
    wait_until("the neighbour to be reachable", || namespace.reaches_neighbour());
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    assert!(has_firewall_table(&namespace, &member));
    assert!(!namespace.reaches_neighbour(), "fail closed");

    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
    assert!(has_firewall_table(&namespace, &member), "the rules outlive the process");
    assert!(!namespace.reaches_neighbour());

    let services = format!("{}_services", member.table());
    assert!(namespace.succeeds(&["nft", "add", "table", "inet", &services]));
    let cleaned = member.run(&namespace, "cleanup");
    assert_eq!(cleaned.status.code(), Some(0), "{cleaned:?}");
    assert!(!namespace.succeeds(&["nft", "list", "table", "inet", &services]));
    assert!(!has_firewall_table(&namespace, &member));
    wait_until("a ping reply", || namespace.reaches_neighbour());
    assert!(!namespace.output(&["ip", "rule"]).contains("proto 179"));
    assert!(!namespace.succeeds(&["ip", "link", "show", "getvpn0"]));
    assert!(!member.socket().exists());
}

#[test]
#[ignore = "needs root"]
fn limits_tun_gso_size_to_one_batch() {
    let (namespace, member) = set_up("gvt-bursts");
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
fn clean_shutdown_keeps_fail_close_and_removes_device_and_socket() {
    let (namespace, member) = set_up("gvt-orderly");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    member.terminate(&process);
    let status = process.wait().expect("wait for exit");
    assert_eq!(status.code(), Some(0));
    assert!(has_firewall_table(&namespace, &member));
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
fn restores_removed_firewall_rules() {
    let (namespace, member) = set_up("gvt-restore");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    assert!(namespace.succeeds(&["nft", "delete", "table", "inet", &member.table()]));
    wait_until("the rules to come back", || has_firewall_table(&namespace, &member));
    // A flushed table must be restored just like a deleted table.
    assert!(namespace.succeeds(&["nft", "flush", "table", "inet", &member.table()]));
    wait_until("the emptied rules to come back", || {
        namespace.output(&["nft", "list", "table", "inet", &member.table()]).contains("meta mark")
    });
    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
}

#[test]
#[ignore = "needs root"]
fn restores_removed_routing_rules() {
    let (namespace, member) = set_up("gvt-rules");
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
fn failed_start_reports_cause_and_keeps_firewall() {
    let (namespace, member) = set_up("gvt-refused");
    member.remove_key();
    let failed = member.run(&namespace, "run");
    assert_eq!(failed.status.code(), Some(2));
    let text = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert!(text.contains("psk.key: cannot be read"), "{text}");
    assert!(has_firewall_table(&namespace, &member));
    assert!(!namespace.reaches_neighbour());
}

#[test]
#[ignore = "needs root"]
fn status_shows_why_member_is_not_ready() {
    let (namespace, member) = set_up("gvt-status");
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
fn reports_interface_without_multicast_before_registration() {
    let (namespace, member) = set_up("gvt-multicast");
    let multicast = |state: &str| {
        assert!(namespace.succeeds(&["ip", "link", "set", "eth0", "multicast", state]));
    };
    let is_reported = || {
        let text = member.status(&namespace);
        text.contains("no multicast    eth0")
    };
    multicast("off");
    let _process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    assert!(is_reported(), "the interface is reported from the start");
    multicast("on");
    wait_until("the interface to support multicast", || !is_reported());
}

// GET VPN row 171
#[test]
#[ignore = "needs root"]
fn check_lists_other_tunnel_and_fail_close_drops_its_traffic() {
    let (namespace, member) = set_up("gvt-others");
    let check = || {
        let checked = member.run(&namespace, "check");
        assert!(checked.status.success(), "{checked:?}");
        String::from_utf8_lossy(&checked.stdout).into_owned()
    };
    assert!(!check().contains("other tunnels"));
    assert_eq!(member.run_with_closed_stdout(&namespace, "check").code(), Some(0));
    assert!(namespace.succeeds(&["ip", "tuntap", "add", "dev", "vpn0", "mode", "tun"]));
    let text = check();
    assert!(text.contains("other tunnels on this host: vpn0 (tun);"), "{text}");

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
    assert!(verdict.ends_with("goto drop_closed_outbound)"), "{verdict}");
}

// GET VPN row 168
#[test]
#[ignore = "needs root"]
fn bypass_is_evaluated_before_allow_clear() {
    let (namespace, _) = set_up("gvt-order");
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
    for (port, list) in [(10, "dport 10 "), (9, "dport 9-10 ")] {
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
const TIMEOUT: Duration = Duration::from_secs(60);
