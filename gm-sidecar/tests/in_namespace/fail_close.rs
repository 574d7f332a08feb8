//! Tests that fail-close protection survives a failed start, a flushed ruleset, and `cleanup` while
//! the member is running.

use test_support::{read_until_stable, wait_until};

use super::namespace::{Member, Namespace};
use super::{CONFIG, has_firewall_table, set_up, set_up_with_config};

/// Runs the member, asserts that it fails to start, and returns its stderr.
fn start_expecting_failure(namespace: &Namespace, member: &Member) -> String {
    let failed = member.run(namespace, "run");
    assert_eq!(failed.status.code(), Some(2), "{failed:?}");
    String::from_utf8_lossy(&failed.stderr).into_owned()
}

fn rules(namespace: &Namespace, member: &Member) -> String {
    let table = member.table();
    read_until_stable(|| namespace.output(&["nft", "--stateless", "list", "table", "inet", &table]))
}

#[test]
#[ignore = "needs root"]
fn invalid_config_keeps_existing_firewall_rules() {
    let (namespace, member) = set_up("gvt-mistake");
    start_and_kill(&namespace, &member);
    let before = rules(&namespace, &member);
    assert!(before.contains("eth0"), "{before}");
    for (right, wrong, expected_error) in [
        ("[eth0]", "[eth9]", "there is no interface `eth9`"),
        ("[eth0]", "[eth0", "member.yaml"),
        ("groupID: 7", "groupId: 7", "groupId"),
    ] {
        member.edit(right, wrong);
        let text = start_expecting_failure(&namespace, &member);
        assert!(text.contains(expected_error), "{text}");
        assert!(!member.run(&namespace, "check").status.success());
        assert!(rules(&namespace, &member).contains("goto drop_closed_outbound"));
        assert!(!namespace.reaches_neighbour(), "{wrong}");
        member.edit(wrong, right);
    }
}

#[test]
#[ignore = "needs root"]
fn failed_first_start_installs_fallback_rules() {
    for (name, right, wrong) in [
        ("gvt-first-name", "[eth0]", "[eth9]"),
        ("gvt-first-yaml", "[eth0]", "[eth0"),
        ("gvt-first-field", "groupID: 7", "groupId: 7"),
    ] {
        let (namespace, member) = set_up_with_config(name, &CONFIG.replace(right, wrong));
        wait_until("the neighbour to be reachable", || namespace.reaches_neighbour());
        start_expecting_failure(&namespace, &member);
        assert!(!namespace.reaches_neighbour(), "{wrong}");
        let rules = rules(&namespace, &member);
        assert!(
            rules.contains("udp dport 9 "),
            "`allowClear` flows must still be allowed: {rules}"
        );
        // A corrected configuration replaces the fallback rules.
        member.edit(wrong, right);
        let _process = member.start(&namespace);
        wait_until("the member to listen", || member.socket().exists());
        let rules = self::rules(&namespace, &member);
        assert!(rules.contains("iifname != \"eth0\" accept"), "{rules}");
    }
}

#[test]
#[ignore = "needs root"]
fn saved_rules_block_without_the_program_and_never_replace_its_own() {
    let (namespace, member) = set_up("gvt-boot");
    let file = member.boot_rules();
    let load = || namespace.succeeds(&["nft", "-f", file.to_str().expect("a path")]);
    start_and_kill(&namespace, &member);
    let own = rules(&namespace, &member);
    assert!(!load());
    assert_eq!(rules(&namespace, &member), own);

    assert!(member.run(&namespace, "cleanup").status.success());
    wait_until("a ping reply", || namespace.reaches_neighbour());
    assert!(load());
    assert!(!namespace.reaches_neighbour());
    assert!(rules(&namespace, &member).contains("udp dport 9 "), "`allowClear` applies");

    let list =
        "allowClear:\n- { name: neighbour-discovery-test, protocol: UDP, destinationPorts: [9] }";
    member.edit(list, "failureMode: FailOpen");
    start_and_kill(&namespace, &member);
    assert!(!file.exists());
}

#[test]
#[ignore = "needs root"]
fn cleanup_names_the_rules_that_a_renamed_member_has_left() {
    let (namespace, member) = set_up("gvt-renamed");
    start_and_kill(&namespace, &member);
    member.edit("name: gvt-renamed", "name: other");
    let notes = || String::from_utf8(member.run(&namespace, "cleanup").stderr).expect("text");
    assert!(notes().contains("remain: getvpn_gvt-renamed"));
    member.edit("name: other", "name: gvt-renamed");
    assert!(!notes().contains("remain"));
}

#[test]
#[ignore = "needs root"]
fn failed_first_start_on_terminal_installs_no_rules() {
    for (name, right, wrong) in [
        ("gvt-typed-name", "[eth0]", "[eth9]"),
        ("gvt-typed-field", "groupID: 7", "groupId: 7"),
        ("gvt-typed-key", "psk.key", "none.key"),
    ] {
        let (namespace, member) = set_up_with_config(name, &CONFIG.replace(right, wrong));
        wait_until("the neighbour to be reachable", || namespace.reaches_neighbour());
        let failed = member.run_at_terminal(&namespace, "run");
        assert_eq!(failed.status.code(), Some(2), "{failed:?}");
        let text = String::from_utf8_lossy(&failed.stderr);
        assert!(text.contains("Nothing was changed on this host"), "{text}");
        wait_until("a ping reply", || namespace.reaches_neighbour());
        assert_eq!(rules(&namespace, &member), "");
    }
}

#[test]
#[ignore = "needs root"]
fn fail_open_member_keeps_old_rules_until_it_runs() {
    let (namespace, member) = set_up("gvt-open");
    start_and_kill(&namespace, &member);
    let list =
        "allowClear:\n- { name: neighbour-discovery-test, protocol: UDP, destinationPorts: [9] }";
    member.edit(list, "failureMode: FailOpen");
    member.edit("psk.key", "none.key");
    let text = start_expecting_failure(&namespace, &member);
    assert!(text.contains("none.key"), "{text}");
    assert!(!namespace.reaches_neighbour());
    member.edit("none.key", "psk.key");
    let _process = member.start(&namespace);
    wait_until("the member to be open", || namespace.reaches_neighbour());
    assert!(has_firewall_table(&namespace, &member));
}

fn start_and_kill(namespace: &Namespace, member: &Member) {
    let mut process = member.start(namespace);
    wait_until("the member to listen", || member.socket().exists());
    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
}

#[test]
#[ignore = "needs root"]
fn restores_flushed_rules_before_next_periodic_check() {
    let (namespace, member) = set_up("gvt-flush");
    let _process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    member.status(&namespace);
    // Periodic checks alone would need minutes for 40 flushes and exceed the timeout, so this
    // requires event-driven restores.
    let mut flushed = 0;
    wait_until("the rules to be restored after each of 40 flushes", || {
        if rules(&namespace, &member).contains("goto drop_closed_outbound") {
            assert!(namespace.succeeds(&["nft", "flush", "ruleset"]));
            flushed += 1;
        }
        flushed > 40
    });
}

#[test]
#[ignore = "needs root"]
fn cleanup_fails_while_member_is_running() {
    let (namespace, member) = set_up("gvt-cleanup");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    let failed = member.run(&namespace, "cleanup");
    assert_eq!(failed.status.code(), Some(1), "{failed:?}");
    let text = String::from_utf8_lossy(&failed.stderr).into_owned();
    let expected =
        format!("process {} is listening on {}", process.id(), member.socket().display());
    assert!(text.contains(&expected) && text.contains("Stop the member first"), "{text}");
    assert!(has_firewall_table(&namespace, &member));
    assert!(member.status(&namespace).contains("not ready"));
    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
    assert!(member.run(&namespace, "cleanup").status.success());
    assert!(!has_firewall_table(&namespace, &member));
}
