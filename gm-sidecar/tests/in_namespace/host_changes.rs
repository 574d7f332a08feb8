//! Tests that a running member reacts to external network changes through kernel events, without
//! needless polling.

use std::os::unix::fs::PermissionsExt;

use test_support::wait_until;

use super::{drop_rules, scene};

#[test]
#[ignore = "needs root"]
fn what_others_change_in_the_network_is_set_right() {
    let (namespace, member) = scene("gvt-news");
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
fn a_member_whose_device_is_deleted_ends_and_leaves_everything_closed() {
    let (namespace, member) = scene("gvt-device");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    member.status(&namespace);
    assert!(namespace.succeeds(&["ip", "link", "delete", "getvpn0"]));
    // The member exits with an error so that its supervisor restarts it.
    assert_eq!(process.wait().expect("wait for exit").code(), Some(1));
    assert!(drop_rules(&namespace, &member));
    assert!(!namespace.reaches_neighbour());
}

#[test]
#[ignore = "needs root"]
fn a_first_start_without_the_program_for_drop_rules_closes_by_routes() {
    let (namespace, member) = scene("gvt-no-nft");
    wait_until("the neighbour to be reachable", || {
        namespace.reaches_neighbour()
    });
    let refused = member.run_without_nft(&namespace);
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(!drop_rules(&namespace, &member));
    assert!(!namespace.reaches_neighbour());
    assert!(member.run(&namespace, "cleanup").status.success());
    assert!(namespace.reaches_neighbour());
}

#[test]
#[ignore = "needs root"]
fn an_idle_member_starts_no_program() {
    let (namespace, member) = scene("gvt-idle");
    let folder = tempfile::tempdir().expect("temporary directory");
    let (program, calls) = (folder.path().join("nft"), folder.path().join("calls"));
    let script = format!(
        "#!/bin/sh\necho >> {}\nexec /usr/sbin/nft \"$@\"\n",
        calls.display()
    );
    std::fs::write(&program, script).expect("temporary file");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("our file");
    let others = std::env::var("PATH").expect("a search path");
    let paths = format!("{}:{others}", folder.path().display());
    let _process = member.start_with(&namespace, &[("PATH", &paths)]);
    wait_until("the member to listen", || member.socket().exists());
    let runs_for = || -> u64 {
        let shown = member.report(&namespace);
        shown["uptimeSeconds"].as_u64().expect("a number")
    };
    let called = || std::fs::read(&calls).map_or(0, |calls| calls.len());
    wait_until("the first full check", || runs_for() >= 2);
    let (begin, before) = (runs_for(), called());
    assert!(before > 0);
    wait_until("two periodic checks", || runs_for() >= begin + 11);
    assert_eq!(called(), before);
}
