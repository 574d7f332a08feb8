//! Tests that fail-close protection survives a failed start, a flushed ruleset, and `cleanup` while
//! the member is running.

use test_support::wait_until;

use super::namespace::{Member, Namespace};
use super::{CONFIG, drop_rules, scene, scene_with};

/// Runs the member, asserts that it fails to start, and returns its stderr.
fn start_in_vain(namespace: &Namespace, member: &Member) -> String {
    let refused = member.run(namespace, "run");
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    String::from_utf8_lossy(&refused.stderr).into_owned()
}

fn rules(namespace: &Namespace, member: &Member) -> String {
    namespace.output(&["nft", "list", "table", "inet", &member.table()])
}

#[test]
#[ignore = "needs root"]
fn a_mistake_in_the_file_takes_no_drop_rules_away() {
    let (namespace, member) = scene("gvt-mistake");
    start_and_kill(&namespace, &member);
    let before = rules(&namespace, &member);
    assert!(before.contains("eth0"), "{before}");
    for (right, wrong, complaint) in [
        ("[eth0]", "[eth9]", "there is no interface `eth9`"),
        ("[eth0]", "[eth0", "member.yaml"),
        ("groupID: 7", "groupId: 7", "groupId"),
    ] {
        member.edit(right, wrong);
        let text = start_in_vain(&namespace, &member);
        assert!(text.contains(complaint), "{text}");
        assert!(!member.run(&namespace, "check").status.success());
        assert!(rules(&namespace, &member).contains("closed_outbound\" drop"));
        assert!(!namespace.reaches_neighbour(), "{wrong}");
        member.edit(wrong, right);
    }
}

#[test]
#[ignore = "needs root"]
fn a_first_start_in_vain_closes_what_it_cannot_name() {
    for (name, right, wrong) in [
        ("gvt-first-name", "[eth0]", "[eth9]"),
        ("gvt-first-yaml", "[eth0]", "[eth0"),
        ("gvt-first-field", "groupID: 7", "groupId: 7"),
    ] {
        let (namespace, member) = scene_with(name, &CONFIG.replace(right, wrong));
        wait_until("the neighbour to be reachable", || {
            namespace.reaches_neighbour()
        });
        start_in_vain(&namespace, &member);
        assert!(!namespace.reaches_neighbour(), "{wrong}");
        let rules = rules(&namespace, &member);
        assert!(
            rules.contains("udp dport 9-9"),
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
fn whoever_types_a_first_start_in_vain_is_not_cut_off() {
    for (name, right, wrong) in [
        ("gvt-typed-name", "[eth0]", "[eth9]"),
        ("gvt-typed-field", "groupID: 7", "groupId: 7"),
        ("gvt-typed-key", "psk.key", "none.key"),
    ] {
        let (namespace, member) = scene_with(name, &CONFIG.replace(right, wrong));
        wait_until("the neighbour to be reachable", || {
            namespace.reaches_neighbour()
        });
        let refused = member.run_at_terminal(&namespace, "run");
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        let text = String::from_utf8_lossy(&refused.stderr);
        assert!(text.contains("Nothing was changed on this host"), "{text}");
        assert!(namespace.reaches_neighbour(), "{wrong}");
        assert_eq!(rules(&namespace, &member), "");
    }
}

#[test]
#[ignore = "needs root"]
fn who_is_open_before_registration_takes_rules_away_only_once_it_runs() {
    let (namespace, member) = scene("gvt-open");
    start_and_kill(&namespace, &member);
    let list =
        "allowClear:\n- { name: neighbour-discovery-test, protocol: UDP, destinationPorts: [9] }";
    member.edit(list, "failureMode: FailOpen");
    member.edit("psk.key", "none.key");
    let text = start_in_vain(&namespace, &member);
    assert!(text.contains("none.key"), "{text}");
    assert!(!namespace.reaches_neighbour());
    member.edit("none.key", "psk.key");
    let _process = member.start(&namespace);
    wait_until("the member to be open", || namespace.reaches_neighbour());
    assert!(drop_rules(&namespace, &member));
}

fn start_and_kill(namespace: &Namespace, member: &Member) {
    let mut process = member.start(namespace);
    wait_until("the member to listen", || member.socket().exists());
    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
}

#[test]
#[ignore = "needs root"]
fn rules_that_somebody_flushes_are_back_before_the_next_regular_look() {
    let (namespace, member) = scene("gvt-flush");
    let _process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    member.status(&namespace);
    // Periodic checks alone would need minutes for 40 flushes and exceed the timeout, so this
    // requires event-driven restores.
    let mut flushed = 0;
    wait_until("the rules to be restored after each of 40 flushes", || {
        if rules(&namespace, &member).contains("closed_outbound\" drop") {
            assert!(namespace.succeeds(&["nft", "flush", "ruleset"]));
            flushed += 1;
        }
        flushed > 40
    });
}

#[test]
#[ignore = "needs root"]
fn a_member_that_runs_is_not_cleaned_away() {
    let (namespace, member) = scene("gvt-cleanup");
    let mut process = member.start(&namespace);
    wait_until("the member to listen", || member.socket().exists());
    let refused = member.run(&namespace, "cleanup");
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    let text = String::from_utf8_lossy(&refused.stderr).into_owned();
    let named = format!(
        "process {} is listening on {}",
        process.id(),
        member.socket().display()
    );
    assert!(
        text.contains(&named) && text.contains("Stop the member first"),
        "{text}"
    );
    assert!(drop_rules(&namespace, &member));
    assert!(member.status(&namespace).contains("not ready"));
    process.kill().expect("kill -9");
    process.wait().expect("wait for exit");
    assert!(member.run(&namespace, "cleanup").status.success());
    assert!(!drop_rules(&namespace, &member));
}
