//! Tests the checks against real rules. Each test has its own network namespaces.

use std::net::UdpSocket;

use crds::feed::MigrationStep::InboundOnly;
use test_support::wait_until;

use super::*;
use crate::kernel::netfilter::{connect, has_table};
use crate::test_support::test_netns::{in_new_netns, ip, nft};
use crate::test_support::test_pod::{OWN, TestPod, address};

const PEER: &str = "10.1.0.2";

#[test]
#[ignore = "needs root"]
fn a_routing_rule_that_covers_a_member_makes_an_encrypting_pod_unready() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER]);
        pod.redirect = crate::kernel::Redirect::Off;
        pod.restart(|_| {});
        let is_blocked = |pod: &TestPod| {
            let problems = pod.health.check_readiness().err().unwrap_or_default();
            problems.contains("routing rule 99 keeps packets to 10.1.0.0/30 away from getvpn0")
        };
        ip("route add default via 10.1.0.1 table 199");
        ip("rule add to 192.0.2.0/24 lookup 199 pref 98");
        ip("rule add to 10.1.0.0/30 lookup 199 pref 99");
        wait_until("the pod is unready", || is_blocked(&pod));

        pod.change(|it| it.steps = [(address(OWN), InboundOnly)].into());
        assert!(!is_blocked(&pod), "plaintext still passes");
        let peer = pod.kernel.status().cut_off.as_ref().and_then(|it| it.peer);
        assert_eq!(peer, Some(address(PEER)));

        ip("rule del pref 99");
        wait_until("the cause is gone", || pod.kernel.status().cut_off.is_none());
    });
}

#[test]
#[ignore = "needs root"]
fn a_firewall_that_drops_all_esp_is_named_until_its_rules_change() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER]);
        pod.stop();
        nft("delete table inet observer");
        let socket = connect().expect("a socket");
        let rules = pod.kernel.desired_rules();
        let mut check = FirewallCheck::default();
        let mut run = || check.run(&socket, &rules.firewall).expect("checked");
        assert_eq!(run(), None);
        assert!(!has_table(&TableName::inet(FIREWALL_CHECK_TABLE)));

        nft(
            "table inet own { chain input { type filter hook input priority 0; udp dport 4500 counter drop; }; }",
        );
        assert_eq!(run(), None);
        let sender = pod.far_away(|| UdpSocket::bind((PEER, 0)).expect("a socket"));
        let send_and_check = |run: &mut dyn FnMut() -> Option<CutOff>| {
            let count = || read_packet_counts(&socket, FIREWALL_CHECK_TABLE).expect("counters");
            let before = count();
            sender.send_to(b"esp", (OWN, 4500)).expect("sent");
            wait_until("the packet arrives", || count() != before);
            run()
        };
        assert_eq!(send_and_check(&mut run), None);
        let cut_off = send_and_check(&mut run).expect("cut off");
        assert!(cut_off.cause.contains("drops incoming encrypted packets"));
        assert_eq!(send_and_check(&mut run).as_ref(), Some(&cut_off));
        assert_eq!(run(), Some(cut_off), "silence is no recovery");

        nft("insert rule inet own input udp dport 4500 accept");
        assert_eq!(run(), None);
        assert_eq!([(); 2].map(|()| send_and_check(&mut run)), [None, None]);
    });
}

#[test]
fn dropped_decrypted_packets_count_only_if_the_rules_depend_on_the_interface() {
    for (rules, is_cut_off) in [
        ("iifname \"eth0\" accept", true),
        ("iifname \"lo\" accept\ntcp dport 80 accept", false),
        ("iifname { \"eth0\", \"getvpn0\" } tcp dport 80 accept", false),
    ] {
        let cause = describe(Stage::DecryptedIn, rules, "getvpn0");
        assert_eq!(cause.is_some(), is_cut_off, "{rules}");
    }
}
