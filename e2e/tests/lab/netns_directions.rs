//! Checks the packets on the wire for members that send plaintext, accept plaintext, or bypass
//! encryption for a flow.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use e2e::rig::Rig;
use e2e::rig::resources::{encrypt_everything, read_example, with_members};
use e2e::wire::CapturedPacket;

const TIMEOUT: Duration = Duration::from_secs(120);
/// IP protocol number of ICMP.
const ICMP: u8 = 1;

/// Returns the quickstart resources with a `ReceiveOnly` group, whose members accept ESP but send
/// plaintext.
fn receive_only_resources() -> String {
    read_example("quickstart.yaml").replacen(
        "  groupID: 1234\n",
        "  groupID: 1234\n  direction: ReceiveOnly\n",
        1,
    )
}

fn address(rig: &Rig, name: &str) -> IpAddr {
    rig.lab.node(name).expect("node").addresses.ipv4.into()
}

/// Returns whether any ESP packet, and whether any plaintext ICMP packet, went from one member to
/// another.
fn packet_kinds(rig: &Rig, packets: &[CapturedPacket], from: &str, to: &str) -> (bool, bool) {
    let from = address(rig, from);
    let to = address(rig, to);
    let between = || packets.iter().filter(|packet| packet.is_between(from, to));
    (between().any(|packet| packet.esp), between().any(|packet| packet.protocol == ICMP))
}

const ESP_ONLY: (bool, bool) = (true, false);
const PLAINTEXT_ONLY: (bool, bool) = (false, true);

fn sends_encrypted(rig: &Rig, name: &str) -> bool {
    let status = rig.member_status(name).expect("status");
    let group = &status["groups"][0];
    assert_eq!(group["registered"], true, "{name}");
    group["sendsEncrypted"].as_bool().expect("a direction")
}

// GET VPN rows 181, 188, 189
#[test]
#[ignore = "needs root"]
fn receive_only_group_sends_plaintext_and_accepts_esp() {
    let text = with_members(
        &receive_only_resources(),
        &[("first", 2, ""), ("early", 1, "  direction: InboundOptional\n")],
    );
    let rig = Rig::up_from_yaml(&text, "receiveonly", None).expect("lab");
    let names: Vec<String> = rig.members().into_iter().map(|node| node.name).collect();
    let [first, second, early] = names.as_slice() else {
        panic!("three members: {names:?}");
    };
    let decrypted_count = |name: &str| -> u64 {
        let status = rig.member_status(name).expect("status");
        let keys = status["groups"][0]["trafficKeys"].as_array().cloned();
        let keys = keys.unwrap_or_default();
        let received = keys.iter().filter_map(|key| key["receivedPackets"].as_u64());
        received.sum()
    };
    for passive in [first, second] {
        assert!(!sends_encrypted(&rig, passive), "the member must inherit ReceiveOnly");
        assert_eq!(decrypted_count(passive), 0, "no ESP packet was sent yet");
    }
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    assert_eq!(rig.ping_all().expect("ping"), (6, 6));
    let packets = recording.finish().expect("capture");
    assert_eq!(packet_kinds(&rig, &packets, first, second), PLAINTEXT_ONLY);
    assert_eq!(packet_kinds(&rig, &packets, second, first), PLAINTEXT_ONLY);
    // One member already encrypts. Its pings succeeded, so the passive members can decrypt them.
    for passive in [first, second] {
        assert_eq!(packet_kinds(&rig, &packets, early, passive), ESP_ONLY);
        assert_eq!(packet_kinds(&rig, &packets, passive, early), PLAINTEXT_ONLY);
        // The packet counters lag slightly behind delivery, so poll.
        Rig::wait_for("decrypted packets to be counted", TIMEOUT, || {
            Ok((decrypted_count(passive) > 0).then_some(()))
        })
        .expect("the status shows decrypted packets");
    }
}

// GET VPN row 190
#[test]
#[ignore = "needs root"]
fn receive_only_group_with_inbound_only_members_sends_no_esp() {
    let text = with_members(
        &receive_only_resources(),
        &[("first", 2, ""), ("rest", 2, "  direction: InboundOnly\n")],
    );
    let rig = Rig::up_from_yaml(&text, "allpassive", None).expect("lab");
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    assert_eq!(rig.ping_all().expect("ping"), (12, 12));
    let packets = recording.finish().expect("capture");
    let members = rig.members();
    assert_eq!(members.len(), 4);
    for node in &members {
        assert!(!sends_encrypted(&rig, &node.name), "{}", node.name);
    }
    assert!(packets.iter().all(|packet| !packet.esp));
}

// GET VPN rows 182, 183, 185-187, 191
#[test]
#[ignore = "needs root"]
fn inbound_only_and_inbound_optional_members_interoperate() {
    let text = with_members(
        &read_example("quickstart.yaml"),
        &[
            ("only", 2, "  direction: InboundOnly\n"),
            ("optional", 1, "  direction: InboundOptional\n"),
        ],
    );
    let rig = Rig::up_from_yaml(&text, "directions", None).expect("lab");
    let names: Vec<String> = rig.members().into_iter().map(|node| node.name).collect();
    let [inbound_only, other_inbound_only, optional] = names.as_slice() else {
        panic!("three members: {names:?}");
    };
    assert!(!sends_encrypted(&rig, inbound_only));
    assert!(sends_encrypted(&rig, optional));
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    assert_eq!(rig.ping_all().expect("ping"), (6, 6));
    let packets = recording.finish().expect("capture");
    assert_eq!(packet_kinds(&rig, &packets, optional, inbound_only), ESP_ONLY);
    assert_eq!(packet_kinds(&rig, &packets, inbound_only, optional), PLAINTEXT_ONLY);
    assert_eq!(packet_kinds(&rig, &packets, inbound_only, other_inbound_only), PLAINTEXT_ONLY);
    assert_eq!(packet_kinds(&rig, &packets, other_inbound_only, inbound_only), PLAINTEXT_ONLY);
}

/// Returns the total number of packets that a member has sent with its traffic keys.
fn encrypted_packet_count(rig: &Rig, name: &str) -> u64 {
    let status = rig.member_status(name).expect("status");
    let keys = status["groups"][0]["trafficKeys"].as_array().cloned();
    let sent = keys.unwrap_or_default();
    let sent = sent.iter().filter_map(|key| key["sentPackets"].as_u64());
    sent.sum()
}

mod alone {
    use super::*;

    // GET VPN rows 102, 104, 106, 112
    #[test]
    #[ignore = "needs root"]
    fn local_bypass_takes_precedence_over_group_rule() {
        let bypass = "  bypass: [{ name: icmp, protocol: ICMP, destination: 10.1.0.0/16 }]\n";
        let text = with_members(&encrypt_everything(), &[("branch", 2, bypass)]);
        let rig = Rig::up_from_yaml(&text, "bypass", None).expect("lab");
        // Add a counter that stands in for another security tool on the same interface, hooked in after
        // getvpn.
        rig.run(
        "m-1",
        &[
            "nft",
            "table ip observer { counter seen { }; chain leaving { type filter hook postrouting priority 200; oifname eth0 ip protocol icmp counter name seen; }; }",
        ],
    )
    .expect("rules");
        let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
        let before = encrypted_packet_count(&rig, "m-1");
        assert_eq!(rig.ping_all().expect("ping"), (2, 2));
        assert_eq!(
            encrypted_packet_count(&rig, "m-1"),
            before,
            "bypassed pings must not be encrypted"
        );
        let traffic = rig.start_traffic("m-1", "m-2", 200).expect("traffic");
        Rig::wait_for("traffic", TIMEOUT, || Ok((traffic.received() > 50).then_some(())))
            .expect("traffic");
        assert_eq!(traffic.stop().expect("traffic").lost(), 0);
        assert!(encrypted_packet_count(&rig, "m-1") >= before + 50);
        let packets = recording.finish().expect("capture");
        let first = address(&rig, "m-1");
        let second = address(&rig, "m-2");
        let kinds: BTreeSet<(u8, bool)> = packets
            .iter()
            .filter(|packet| packet.is_between(first, second))
            .map(|packet| (packet.protocol, packet.esp))
            .collect();
        assert_eq!(
            kinds.into_iter().collect::<Vec<_>>(),
            [(ICMP, false), (17, true)],
            "pings unencrypted, everything else encrypted"
        );
        let counter =
            rig.run("m-1", &["nft", "list", "counter", "ip", "observer", "seen"]).expect("counter");
        assert!(
            counter.contains("packets ") && !counter.contains("packets 0 "),
            "bypassed packets must reach later netfilter hooks: {counter}"
        );
    }
}
