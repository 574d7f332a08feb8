//! Checks the control traffic in packet captures: its endpoints, exchange types and ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::ensure;
use crds::admin::request::RekeyRequest;
use e2e::rig::resources::read_example;
use e2e::rig::{Rig, example_path};
use e2e::traffic::Traffic;
use e2e::wire::CapturedPacket;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Exchange types of a registration: IKE_SA_INIT, IKE_INTERMEDIATE, INFORMATIONAL and GSA_AUTH
/// (RFC 7296 §3.1, RFC 9242, RFC 9838 §9).
const REGISTRATION_EXCHANGES: [u8; 4] = [34, 43, 37, 39];
const REKEY_EXCHANGE: u8 = 41;
const REKEY_ACK_EXCHANGE: u8 = 240;
/// getvpn's private exchange type for querying the group's pseudotime.
const PSEUDOTIME_EXCHANGE: u8 = 241;
/// TCP port for Raft traffic between key servers.
const RAFT_PORT: u16 = 9443;

fn node_addresses(rig: &Rig, member: bool) -> BTreeSet<IpAddr> {
    let nodes: Vec<_> =
        if member { rig.lab.members().collect() } else { rig.lab.key_servers().collect() };
    let ips = nodes.iter().map(|node| IpAddr::V4(node.addresses.ipv4));
    ips.collect()
}

// GET VPN rows 1, 4, 34, 39, 65
#[test]
#[ignore = "needs root"]
fn members_talk_directly_and_exchange_keys_with_key_servers_only() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "wire", Some(5)).expect("lab");
    let term = rig.term().expect("primary");
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    // A member joins while the capture runs.
    rig.kill("m-5").expect("kill");
    rig.heal("m-5").expect("heal");
    assert_eq!(rig.ping_all().expect("ping"), (20, 20));
    for _ in 0..10 {
        rig.rekey_and_wait(&RekeyRequest::default()).expect("rekey");
    }
    let captured = recording.finish().expect("capture");
    let members = node_addresses(&rig, true);
    let key_servers = node_addresses(&rig, false);

    // All 20 flows are end-to-end ESP, and each member received only the packets addressed to it.
    let esp: Vec<&CapturedPacket> = captured.iter().filter(|packet| packet.esp).collect();
    let flows: BTreeSet<_> = esp.iter().map(|packet| (packet.source, packet.destination)).collect();
    assert_eq!(flows.len(), 20, "{flows:?}");
    for node in rig.members() {
        let address = IpAddr::V4(node.addresses.ipv4);
        let packets = rig.member_status(&node.name).expect("status")["packets"].clone();
        let count = |address_of: &dyn Fn(&CapturedPacket) -> IpAddr| {
            esp.iter().filter(|packet| address_of(packet) == address).count() as u64
        };
        assert_eq!(packets["sent"], count(&|packet| packet.source));
        assert_eq!(packets["received"], count(&|packet| packet.destination));
    }

    // Every IKE packet has a key server at one end, uses port 848 at both ends, and has a known
    // exchange type.
    let mut kinds: BTreeMap<u8, u32> = BTreeMap::new();
    for packet in captured.iter().filter(|packet| packet.exchange.is_some()) {
        let endpoints = [packet.source, packet.destination];
        assert!(endpoints.iter().any(|endpoint| key_servers.contains(endpoint)), "{packet:?}");
        assert_eq!(packet.ports, Some((848, 848)), "{packet:?}");
        *kinds.entry(packet.exchange.unwrap_or(0)).or_default() += 1;
    }
    println!("exchanges: {kinds:?}");
    let known = |kind: &u8| {
        REGISTRATION_EXCHANGES.contains(kind)
            || [REKEY_EXCHANGE, REKEY_ACK_EXCHANGE, PSEUDOTIME_EXCHANGE].contains(kind)
    };
    assert!(kinds.keys().all(known), "{kinds:?}");
    assert!(
        kinds.contains_key(&34) && kinds.contains_key(&39) && kinds.contains_key(&REKEY_EXCHANGE)
    );
    assert!(
        captured
            .iter()
            .filter(
                |packet| members.contains(&packet.source) && members.contains(&packet.destination)
            )
            .all(|packet| packet.esp),
        "between members there is nothing but ESP"
    );

    // Only the primary sends rekeys, so each election can add at most one sender.
    let senders: BTreeSet<IpAddr> = captured
        .iter()
        .filter(|packet| packet.exchange == Some(REKEY_EXCHANGE))
        .map(|packet| packet.source)
        .collect();
    let elections = rig.term().expect("primary") - term;
    assert!(!senders.is_empty());
    assert!(senders.len() as u64 <= 1 + elections, "{elections} elections: {senders:?}");

    // A member's pseudotime lies between two readings from the primary, with a tolerance of one
    // second.
    let pseudotime = || rig.primary().expect("primary").1.pseudotime_ms;
    let before = pseudotime();
    let member_pseudotime =
        rig.member_status("m-5").expect("status")["groups"][0]["pseudotimeMilliseconds"]
            .as_u64()
            .expect("a time");
    let after = pseudotime();
    assert!(before > 0);
    assert!(
        before < member_pseudotime + 1_000 && member_pseudotime < after + 1_000,
        "{before} {member_pseudotime} {after}"
    );
}

// GET VPN rows 33, 78
#[test]
#[ignore = "needs root"]
fn only_rekeys_and_streams_are_multicast() {
    let mut rig = Rig::up(&example_path("multicast.yaml"), "wiremcast", None).expect("lab");
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    rig.kill("m-3").expect("kill");
    rig.heal("m-3").expect("heal");
    rig.rekey_and_wait(&RekeyRequest::default()).expect("rekey");
    let captured = recording.finish().expect("capture");
    let key_servers = node_addresses(&rig, false);
    let rekeys: Vec<&CapturedPacket> =
        captured.iter().filter(|packet| packet.exchange == Some(REKEY_EXCHANGE)).collect();
    assert!(!rekeys.is_empty());
    let group = IpAddr::V4(Ipv4Addr::new(239, 192, 0, 1));
    assert!(rekeys.iter().all(|packet| packet.destination == group));
    // The restarted member registered by unicast.
    let registration = captured.iter().filter(|packet| {
        packet.exchange.is_some_and(|kind| REGISTRATION_EXCHANGES.contains(&kind))
    });
    let mut count = 0;
    for packet in registration {
        assert!(!packet.destination.is_multicast(), "{packet:?}");
        count += 1;
    }
    assert!(count >= 4, "{count}");
    // Raft traffic between the key servers is unicast too.
    let tcp_packets: Vec<&CapturedPacket> = captured
        .iter()
        .filter(|packet| key_servers.contains(&packet.source) && packet.tcp_payload_len > 0)
        .collect();
    assert!(tcp_packets.iter().any(|packet| packet.ports.is_some_and(|(_, to)| to == RAFT_PORT)));
    assert!(tcp_packets.iter().all(|packet| !packet.destination.is_multicast()));
    let from_key_servers = captured
        .iter()
        .filter(|packet| key_servers.contains(&packet.source) && packet.destination == group);
    assert!(from_key_servers.clone().all(|packet| packet.exchange == Some(REKEY_EXCHANGE)));
}

// GET VPN row 35
#[test]
#[ignore = "needs root"]
fn member_behind_nat_floats_to_port_4500_and_receives_rekeys() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "wirenat", Some(2)).expect("lab");
    let member = rig.lab.node("m-1").expect("node").addresses;
    let outside = "198.18.0.7";
    // Assign the NAT's public address to the core, which is the key servers' default gateway.
    rig.run("core", &["ip", "address", "add", &format!("{outside}/32"), "dev", "lo"])
        .expect("address");
    let rules = format!(
        "table ip translator {{ chain out {{ type nat hook postrouting priority srcnat; ip saddr {} udp dport {{ 848, 4500 }} ip daddr 172.20.0.0/16 snat to {outside}; }}; }}",
        member.ipv4
    );
    rig.run("core", &["nft", &rules]).expect("rules");
    rig.kill("m-1").expect("kill");
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    rig.heal("m-1").expect("heal");
    // The queried key server may lag behind the key server that handled the registration, so poll.
    Rig::wait_for("the member at its public address", TIMEOUT, || {
        let rows = rig.member_rows()?;
        let mut own = rows.iter().filter(|row| row.identity.contains("m-1."));
        let outer = own.any(|row| row.address.ip().to_string() == outside);
        Ok(outer.then_some(()))
    })
    .expect("listed");
    let accepted = |rig: &Rig| {
        rig.member_status("m-1").expect("status")["groups"][0]["rekeysAccepted"]
            .as_u64()
            .unwrap_or(0)
    };
    let before = accepted(&rig);
    rig.rekey_and_wait(&RekeyRequest::default()).expect("rekey");
    assert!(accepted(&rig) > before);
    let captured = recording.finish().expect("capture");
    let own = IpAddr::V4(member.ipv4);
    let authentications: Vec<&CapturedPacket> = captured
        .iter()
        .filter(|packet| packet.source == own && packet.exchange == Some(39))
        .collect();
    assert!(!authentications.is_empty());
    assert!(authentications.iter().all(|packet| packet.ports.is_some_and(|(_, to)| to == 4500)));
    let outside: IpAddr = outside.parse().expect("an address");
    let pushes: Vec<&CapturedPacket> = captured
        .iter()
        .filter(|packet| packet.destination == outside && packet.exchange == Some(REKEY_EXCHANGE))
        .collect();
    assert!(!pushes.is_empty());
    assert!(pushes.iter().all(|packet| packet.ports.is_some_and(|(from, _)| from == 4500)));
}

// GET VPN row 51
#[test]
#[ignore = "needs root"]
fn members_contact_first_key_server_regardless_of_primary() {
    let text = read_example("quickstart.yaml").replacen(
        "    replicas: 3\n",
        "    replicas: 3\n    priorities: [{ ordinal: 0, priority: 50 }, { ordinal: 2, priority: 100 }]\n",
        1,
    );
    let mut rig = Rig::up_from_yaml(&text, "wireorder", Some(2)).expect("lab");
    Rig::wait_for("the highest priority to lead", TIMEOUT, || {
        Ok((rig.primary()?.0 == "ks-2").then_some(()))
    })
    .expect("primary");
    let first = IpAddr::V4(rig.lab.node("ks-0").expect("node").addresses.ipv4);
    for member in ["m-1", "m-2"] {
        rig.kill(member).expect("kill");
        let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
        rig.heal(member).expect("registered");
        let captured = recording.finish().expect("capture");
        // Check only the first request, because the member may fail over if that key server is
        // busy.
        let member_address = IpAddr::V4(rig.lab.node(member).expect("node").addresses.ipv4);
        let mut contacted = captured
            .iter()
            .filter(|packet| packet.source == member_address && packet.exchange.is_some());
        let contacted = contacted.next().map(|packet| packet.destination);
        assert_eq!(contacted, Some(first), "{member}");
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn in_a_network_without_multicast_every_member_gets_a_copy_by_unicast() {
        let rig =
            Rig::up(&example_path("multicast-over-unicast.yaml"), "wirecopy", None).expect("lab");
        let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
        let group = IpAddr::V4(Ipv4Addr::new(239, 1, 1, 1));
        let streams = ["m-2", "m-3"].map(|to| {
            rig.start_multicast("m-1", to, group, 200).expect("a stream with a listener")
        });
        Rig::wait_for("multicast to arrive everywhere", TIMEOUT, || {
            let all = streams.iter().all(|stream| stream.received() > 200);
            Ok(all.then_some(()))
        })
        .expect("multicast");
        let missed = streams.each_ref().map(Traffic::missing);
        rig.rekey_and_wait(&RekeyRequest::default()).expect("rekey");
        for (stream, missed) in streams.into_iter().zip(missed) {
            let report = stream.stop().expect("traffic");
            println!("{report:?}, {missed} before it joined");
            assert!(report.lost() <= missed, "{missed} missed before joining, {report:?}");
        }
        let captured = recording.finish().expect("capture");
        let members = node_addresses(&rig, true);
        let esp: Vec<&CapturedPacket> = captured.iter().filter(|packet| packet.esp).collect();
        for receiver in ["m-2", "m-3"] {
            let address = IpAddr::V4(rig.lab.node(receiver).expect("node").addresses.ipv4);
            let copies = esp.iter().filter(|packet| packet.destination == address);
            assert!(copies.count() > 200, "{receiver}");
        }
        assert!(
            esp.iter().all(|packet| members.contains(&packet.destination)),
            "an encrypted packet went to a multicast address"
        );
    }

    // GET VPN row 67
    #[test]
    #[ignore = "needs root"]
    fn in_idle_group_only_primary_sends_raft_requests() {
        let rig = Rig::up(&example_path("quickstart.yaml"), "wireidle", Some(2)).expect("lab");
        let is_request = |packet: &CapturedPacket| {
            packet.tcp_payload_len > 0 && matches!(packet.ports, Some((_, RAFT_PORT)))
        };
        let is_response = |packet: &CapturedPacket| {
            packet.tcp_payload_len > 0 && matches!(packet.ports, Some((RAFT_PORT, _)))
        };
        // Secondaries contact each other until the cluster has formed, so wait for an idle period.
        Rig::wait_for("an idle period", TIMEOUT, || {
            let primary = IpAddr::V4(rig.lab.node(&rig.primary()?.0)?.addresses.ipv4);
            let recording = e2e::wire::Recording::start(&rig.lab)?;
            for secondary in node_addresses(&rig, false).into_iter().filter(|it| *it != primary) {
                Rig::wait_for("20 heartbeats", TIMEOUT, || {
                    let count =
                        recording.count(|it| is_request(it) && it.is_between(primary, secondary));
                    Ok((count >= 20).then_some(()))
                })?;
            }
            for packet in recording.finish()? {
                ensure!(!is_request(&packet) || packet.source == primary, "{packet:?}");
                ensure!(!is_response(&packet) || packet.destination == primary, "{packet:?}");
            }
            Ok(Some(()))
        })
        .expect("only the primary sends Raft requests");
    }
}
