//! Tests that a running member reacts to external network changes through kernel events, without
//! needless polling.

use std::os::unix::fs::PermissionsExt;

use test_support::wait_until;

use super::{has_firewall_table, set_up};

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
    wait_until("the neighbour to be reachable", || {
        namespace.reaches_neighbour()
    });
    let failed = member.run_without_nft(&namespace);
    assert_eq!(failed.status.code(), Some(2), "{failed:?}");
    assert!(!has_firewall_table(&namespace, &member));
    assert!(!namespace.reaches_neighbour());
    assert!(member.run(&namespace, "cleanup").status.success());
    assert!(namespace.reaches_neighbour());
}

#[test]
#[ignore = "needs root"]
fn idle_member_does_not_run_nft() {
    let (namespace, member) = set_up("gvt-idle");
    let directory = tempfile::tempdir().expect("temporary directory");
    let (program, calls) = (directory.path().join("nft"), directory.path().join("calls"));
    let script = format!(
        "#!/bin/sh\necho >> {}\nexec /usr/sbin/nft \"$@\"\n",
        calls.display()
    );
    std::fs::write(&program, script).expect("temporary file");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("our file");
    let system_path = std::env::var("PATH").expect("a search path");
    let paths = format!("{}:{system_path}", directory.path().display());
    let _process = member.start_with_env(&namespace, &[("PATH", &paths)]);
    wait_until("the member to listen", || member.socket().exists());
    let uptime = || -> u64 {
        let report = member.report(&namespace);
        report["uptimeSeconds"].as_u64().expect("a number")
    };
    let call_count = || std::fs::read(&calls).map_or(0, |calls| calls.len());
    wait_until("the first full check", || uptime() >= 2);
    let (begin, before) = (uptime(), call_count());
    assert!(before > 0);
    wait_until("two periodic checks", || uptime() >= begin + 11);
    assert_eq!(call_count(), before);
}
