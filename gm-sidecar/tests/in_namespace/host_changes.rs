//! Tests that a running member reacts to external network changes through kernel events, without
//! needless polling.

use std::io::{self, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;

use test_support::wait_until;

use super::{Namespace, has_firewall_table, set_up};

#[test]
#[ignore = "needs root"]
fn repairs_external_routing_and_sysctl_changes() {
    let (namespace, member) = set_up("gvt-news");
    let _process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    member.status(&namespace);
    // Watch the member's first routing rule, which is the rule that `ip rule delete` removes.
    let own = || namespace.output(&["ip", "rule"]).contains("fwmark 0x47");
    wait_until("the member's routing rules", own);
    let strict = "net.ipv4.conf.eth0.rp_filter";
    let mut changed = 0;
    wait_until("each change to be repaired", || {
        if own() && namespace.output(&["sysctl", "-n", strict]).trim() != "1" {
            // Simulate `sysctl --system` and a start of systemd-networkd.
            assert!(namespace.succeeds(&["sysctl", "-qw", &format!("{strict}=1")]));
            for table in ["7848", "7850", "7851"] {
                namespace.succeeds(&["ip", "route", "flush", "table", table]);
            }
            assert!(namespace.succeeds(&["ip", "rule", "delete", "proto", "179"]));
            changed += 1;
        }
        changed > 3
    });
}

#[test]
#[ignore = "needs root"]
fn exits_and_fails_closed_when_tun_device_is_deleted() {
    let (namespace, member) = set_up("gvt-device");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    member.status(&namespace);
    assert!(namespace.succeeds(&["ip", "link", "delete", "getvpn0"]));
    // The member exits with an error so that its supervisor restarts it.
    assert_eq!(process.wait().expect("wait for exit").code(), Some(1));
    assert!(has_firewall_table(&namespace, &member));
    assert!(!namespace.reaches_neighbour());
}

#[test]
#[ignore = "needs root"]
fn first_start_without_nft_fails_closed_with_routes() {
    let (namespace, member) = set_up("gvt-no-nft");
    wait_until("the neighbour to be reachable", || namespace.reaches_neighbour());
    let failed = member.run_without_nft(&namespace);
    assert_eq!(failed.status.code(), Some(2), "{failed:?}");
    assert!(!has_firewall_table(&namespace, &member));
    assert!(!namespace.reaches_neighbour());
    let socket = namespace.run_inside(|| std::net::UdpSocket::bind("0.0.0.0:0").expect("a socket"));
    std::thread::scope(|scope| {
        let attempts =
            scope.spawn(|| (0..3).for_each(|_| drop(member.run_without_nft(&namespace))));
        while !attempts.is_finished() {
            socket.send_to(b"secret", "10.99.0.1:7000").expect_err("blocked during each attempt");
        }
    });
    assert!(member.run(&namespace, "cleanup").status.success());
    wait_until("a ping reply", || namespace.reaches_neighbour());
}

#[test]
#[ignore = "needs root"]
fn start_without_nft_replaces_leftover_rules_that_do_not_block() {
    let (namespace, member) = set_up("gvt-no-nft-old");
    wait_until("the neighbour to be reachable", || namespace.reaches_neighbour());
    // An interrupted update leaves rules in both of the member's ranges.
    for preference in ["7000", "9000", "9001"] {
        let rule = ["pref", preference, "to", "10.99.0.1", "lookup", "main", "protocol", "179"];
        assert!(namespace.succeeds(&[&["ip", "rule", "add"], rule.as_slice()].concat()));
    }
    assert_eq!(member.run_without_nft(&namespace).status.code(), Some(2));
    assert!(!namespace.reaches_neighbour());

    // Further attempts leave nothing behind.
    let count = || {
        let rules = namespace.output(&["ip", "rule"]);
        let routes = namespace.output(&["ip", "route", "show", "table", "all", "protocol", "179"]);
        rules.lines().count() + routes.lines().count()
    };
    let first = count();
    for _ in 0..2 {
        member.run_without_nft(&namespace);
        assert_eq!(count(), first);
    }
}

#[test]
#[ignore = "needs root"]
fn idle_member_does_not_run_nft() {
    let (namespace, member) = set_up("gvt-idle");
    let directory = tempfile::tempdir().expect("temporary directory");
    let program = directory.path().join("nft");
    let calls = directory.path().join("calls");
    let script = format!("#!/bin/sh\necho >> {}\nexec /usr/sbin/nft \"$@\"\n", calls.display());
    std::fs::write(&program, script).expect("temporary file");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("our file");
    let system_path = std::env::var("PATH").expect("a search path");
    let paths = format!("{}:{system_path}", directory.path().display());
    let _process = member.start_with_env(&namespace, &[("PATH", &paths)]);
    wait_until("the member to listen", || member.socket().exists());
    let call_count = || std::fs::read(&calls).map_or(0, |calls| calls.len());
    wait_for_periodic_check(&namespace);
    let before = call_count();
    assert!(before > 0);
    for _ in 0..2 {
        wait_for_periodic_check(&namespace);
    }
    member.report(&namespace);
    assert_eq!(call_count(), before);
}

/// Sends packets that the firewall drops, and waits until the metrics count one. Without a status
/// request, only the periodic check reads the firewall's counters.
fn wait_for_periodic_check(namespace: &Namespace) {
    let drops = || namespace.run_inside(read_firewall_drops).unwrap_or(0.0);
    let before = drops();
    wait_until("a periodic check", || {
        assert!(!namespace.reaches_neighbour());
        drops() > before
    });
}

fn read_firewall_drops() -> io::Result<f64> {
    let mut stream = TcpStream::connect(("127.0.0.1", crds::pod::METRICS_PORT))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let metrics = io::read_to_string(stream)?;
    let samples = metrics.lines().filter(|it| it.contains("guard_drops_total{"));
    Ok(samples.filter_map(|it| it.rsplit_once(' ')?.1.parse::<f64>().ok()).sum())
}
