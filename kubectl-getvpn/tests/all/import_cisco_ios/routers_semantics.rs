//! Tests that routers and gateways still encrypt everything the old key server's ACLs did, after
//! deny entries move to local ACLs.

use std::net::Ipv4Addr;

use crds::policy::{Action, Rule};
use crds::v1alpha1::Flow;
use ipnet::{IpNet, Ipv4Net};
use operator_core::resources::flow;
use operator_core::resources::rule_expansion::rule_covers;
use proptest::prelude::*;

use super::semantics::{arbitrary_entry, is_permitted, key_server_config, packet};
use super::support::{assert_valid, encrypts, first_group_policy, import_for_routers};

/// Parses an ACL entry from a generated script, independently of the importer's parser.
fn parse_acl_entry(line: &str) -> Rule {
    let mut words = line.split_whitespace().peekable();
    let action = match words.next() {
        Some("permit") => Action::Permit,
        _ => Action::Deny,
    };
    let protocol = match words.next().expect("a protocol") {
        "ip" => None,
        "tcp" => Some(6),
        "udp" => Some(17),
        "ospf" => Some(89),
        other => panic!("{other}"),
    };
    let mut end = || {
        let address =
            |word: Option<&str>| -> Ipv4Addr { word.expect("an address").parse().expect("IPv4") };
        let net = match words.next() {
            Some("any") => Ipv4Net::default(),
            Some("host") => address(words.next()).into(),
            first => Ipv4Net::with_netmask(address(first), !address(words.next())).expect("a mask"),
        };
        let operator = words.next_if(|word| matches!(*word, "eq" | "range"));
        let mut port = || -> u16 { words.next().expect("a port").parse().expect("a number") };
        let ports = operator.map(|operator| {
            let first = port();
            (first, if operator == "eq" { first } else { port() })
        });
        (IpNet::V4(net), Vec::from_iter(ports))
    };
    let ((source, source_ports), (destination, destination_ports)) = (end(), end());
    Rule {
        name: String::new(),
        action,
        protocol,
        source,
        destination,
        source_ports,
        destination_ports,
    }
}

/// Returns the action of the first entry that matches `packet` in the script's ACL named `list`.
fn acl_action(commands: &str, list: &str, packet: &Rule) -> Option<Action> {
    let (_, rest) = commands.split_once(&format!("ip access-list extended {list}\n"))?;
    let mut entries = rest.lines().take_while(|line| *line != " exit").map(parse_acl_entry);
    Some(entries.find(|entry| rule_covers(entry, packet))?.action)
}

/// Converts a bypass flow to a rule that matches the packets a member sends unencrypted.
fn outbound_rule(bypass: &Flow) -> Rule {
    let entry = flow::to_config_entry(bypass).expect("a flow");
    Rule {
        name: String::new(),
        action: Action::Deny,
        protocol: flow::protocol_number(bypass.protocol, bypass.protocol_number),
        source: entry.source.expect("source is set, or the flow would also match IPv6"),
        destination: entry.destination.expect("destination is set"),
        source_ports: flow::parse_port_ranges(&bypass.source_ports).expect("ports"),
        destination_ports: flow::parse_port_ranges(&bypass.destination_ports).expect("ports"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn encryption_is_preserved_and_only_widened_with_a_note(
        entries in prop::collection::vec(arbitrary_entry(), 1..12),
        packets in prop::collection::vec(
            (prop::sample::select(vec![6_u8, 17, 89, 1]), any::<[u8; 4]>(), 0_u16..20, 0_u16..20), 200),
    ) {
        let lines = entries.iter().map(|entry| format!("access-list 101 {}\n", entry.text()));
        let text = key_server_config(&lines.collect::<String>());
        let (import, routers) = match import_for_routers(&[("x", &text)], &[]) {
            Ok(result) => result,
            Err(blockers) => {
                prop_assert!(blockers[0].message.contains("encrypts nothing"), "{:?}", blockers);
                return Ok(());
            }
        };
        let manifests = assert_valid(&import);
        let policy = first_group_policy(&manifests);
        let bypass: Vec<_> = manifests.members[0].spec.bypass.iter().map(outbound_rule).collect();
        let commands = routers[0].migrate.render(None);
        let mut notes = import.notes.iter().map(|note| &note.message);
        let widened = notes.any(|it| it.contains("encrypted too") || it.contains("is encrypted where later entries"));
        for (protocol, hosts, from, to) in packets {
            let [a, b, c, d] = hosts.map(|it| it % 4);
            let packet = packet(protocol, [10, a, 0, b], (from, to), [10, c, 0, d]);
            let by_group = encrypts(&policy, &packet);
            let by_router = by_group && acl_action(&commands, "GETVPN-7-LOCAL", &packet).is_none();
            let blocked = acl_action(&commands, "GETVPN-FAIL-CLOSE", &packet) == Some(Action::Permit);
            let by_gateway = by_group && !bypass.iter().any(|it| rule_covers(it, &packet));
            let context = || format!("{packet:?}\n{text}\n{}\n{}", import.to_yaml(), *commands);
            prop_assert_eq!([blocked, by_gateway], [by_router; 2], "{}", context());
            if is_permitted(&entries, &packet) {
                prop_assert!(by_router, "{}", context());
            } else {
                prop_assert!(!by_router || widened, "{}", context());
            }
        }
    }
}

#[test]
fn deny_is_not_moved_ahead_of_overlapping_permit() {
    let text = key_server_config(
        "access-list 101 permit tcp host 10.1.0.1 any eq 22\naccess-list 101 deny tcp any any eq 22\n\
         access-list 101 deny udp any any eq 53\naccess-list 101 permit ip any any\naccess-list 101 deny ip any any\n",
    );
    let (import, routers) = import_for_routers(&[("x", &text)], &[]).expect("a result");
    let commands = routers[0].migrate.render(None);
    let local = |protocol, port| {
        let packet = packet(protocol, [10, 1, 0, 1], (9, port), [10, 2, 0, 1]);
        acl_action(&commands, "GETVPN-7-LOCAL", &packet)
    };
    assert_eq!([local(6, 22), local(17, 53)], [None, Some(Action::Deny)]);
    assert_eq!(assert_valid(&import).members[0].spec.bypass.len(), 1);
    for (line, fragment) in
        [(2, "is omitted"), (3, "no entry for the reverse direction"), (5, "not needed")]
    {
        let mut notes = import.notes.iter();
        assert!(notes.any(|it| it.line == line && it.message.contains(fragment)), "{line}");
    }
}
