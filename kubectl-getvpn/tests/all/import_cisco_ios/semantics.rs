//! Tests that traffic encrypted by a key server's ACLs is still encrypted after the import, unless
//! a note reports otherwise.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use crds::policy::{Action, Rule};
use crds::v1alpha1::{AuthenticationMode, FailureMode};
use ipnet::Ipv4Net;
use kubectl_getvpn::import::cisco_ios::Severity;
use proptest::prelude::*;

use super::support::{encrypts, first_group_policy, import_and_validate};

pub(super) fn key_server_config(list: &str) -> String {
    format!(
        "{list}crypto gdoi group G\n identity number 7\n server local\n  rekey transport unicast\n  sa ipsec 1\n   match address ipv4 101\n"
    )
}

pub(super) fn packet(
    protocol: u8,
    source: [u8; 4],
    ports: (u16, u16),
    destination: [u8; 4],
) -> Rule {
    let host = |bytes: [u8; 4]| Ipv4Net::from(Ipv4Addr::from(bytes)).into();
    let with_ports = matches!(protocol, 6 | 17);
    let range = |port: u16| {
        if with_ports { vec![(port, port)] } else { Vec::new() }
    };
    Rule {
        name: String::new(),
        action: Action::Permit,
        protocol: Some(protocol),
        source: host(source),
        destination: host(destination),
        source_ports: range(ports.0),
        destination_ports: range(ports.1),
    }
}

/// Returns whether the first matching entry permits `packet`. This reference implementation is
/// independent of the importer.
pub(super) fn is_permitted(entries: &[Entry], packet: &Rule) -> bool {
    let within = |(net, length): (u32, u8), host: &ipnet::IpNet| {
        let std::net::IpAddr::V4(host) = host.addr() else {
            return false;
        };
        let shift = 32 - u32::from(length);
        u64::from(u32::from(host)) >> shift == u64::from(net) >> shift
    };
    let is_match = |entry: &&Entry| {
        let port = packet.destination_ports.first().map_or(0, |(port, _)| *port);
        let protocol = [None, Some(6), Some(17), Some(89)][entry.protocol];
        protocol.is_none_or(|number| packet.protocol == Some(number))
            && within(entry.source, &packet.source)
            && within(entry.destination, &packet.destination)
            && (!matches!(entry.protocol, 1 | 2)
                || match entry.port {
                    (0, _) => true,
                    (1, it) => port == it,
                    (2, it) => port != it,
                    (3, it) => port > it,
                    (4, it) => port < it,
                    (_, it) => (it..=it + 5).contains(&port),
                })
    };
    entries.iter().find(is_match).is_some_and(|entry| entry.permit)
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    permit: bool,
    protocol: usize,
    source: (u32, u8),
    destination: (u32, u8),
    /// Index of the destination port operator, and the port.
    port: (usize, u16),
}

impl Entry {
    pub(super) fn text(&self) -> String {
        let end = |(net, length): (u32, u8)| match length {
            0 => "any".to_owned(),
            32 => format!("host {}", Ipv4Addr::from(net)),
            _ => {
                let wildcard = u32::MAX >> length;
                format!("{} {}", Ipv4Addr::from(net & !wildcard), Ipv4Addr::from(wildcard))
            }
        };
        let (operator, port) = self.port;
        let port = match (self.protocol, operator) {
            (0 | 3, _) | (_, 0) => String::new(),
            (_, 5) => format!(" range {port} {}", port + 5),
            _ => format!(" {} {port}", ["", "eq", "neq", "gt", "lt"][operator]),
        };
        format!(
            "{} {} {} {}{port}",
            if self.permit { "permit" } else { "deny" },
            ["ip", "tcp", "17", "ospf"][self.protocol],
            end(self.source),
            end(self.destination),
        )
    }
}

pub(super) fn arbitrary_entry() -> impl Strategy<Value = Entry> {
    let end = || {
        (0_u8..4, 0_u8..4, prop::sample::select(vec![0_u8, 8, 16, 24, 30, 32]))
            .prop_map(|(second, last, length)| (u32::from_be_bytes([10, second, 0, last]), length))
    };
    (any::<bool>(), 0_usize..4, end(), end(), (0_usize..6, 1_u16..12)).prop_map(
        |(permit, protocol, source, destination, port)| Entry {
            permit,
            protocol,
            source,
            destination,
            port,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn encrypted_traffic_stays_encrypted_unless_noted(
        entries in prop::collection::vec(arbitrary_entry(), 1..50),
        // Rotates the input lines, to check that sequence numbers determine the order.
        rotation in 0_usize..50,
        packets in prop::collection::vec(
            (prop::sample::select(vec![6_u8, 17, 89, 1]), 0_u8..4, 0_u8..4, 0_u8..4, 0_u8..4, 0_u16..20), 60),
    ) {
        let mut lines: Vec<String> = (1..).zip(&entries).map(|(number, entry)| format!(" {number} {}\n", entry.text())).collect();
        let rotation = rotation % lines.len();
        lines.rotate_left(rotation);
        let text = key_server_config(&format!("ip access-list extended 101\n{}", lines.concat()));
        if !entries.iter().any(|entry| entry.permit) {
            return Ok(());
        }
        let import = kubectl_getvpn::import::cisco_ios::convert(&[kubectl_getvpn::import::cisco_ios::IosConfigFile { name: "x", text: &text }]);
        if import.notes.iter().any(|note| note.severity == Severity::Lost && note.message.contains("encrypt") && !note.message.contains("profile")
            || note.message.contains("would reject")) {
            return Ok(());
        }
        let policy = first_group_policy(&super::support::load(&import));
        for (protocol, a, b, c, d, port) in packets {
            let packet = packet(protocol, [10, a, 0, b], (1, port), [10, c, 0, d]);
            prop_assert_eq!(
                encrypts(&policy, &packet), is_permitted(&entries, &packet),
                "{:?}\n{}\n{}", packet, text, import.to_yaml()
            );
        }
    }
}

#[test]
fn any_number_of_denies_stays_ahead_of_the_permit() {
    for pairs in [31, 32, 200] {
        let mut list = String::new();
        for host in 0..pairs {
            let _ = writeln!(list, "access-list 101 deny ip host 10.1.0.{host} any");
            let _ = writeln!(list, "access-list 101 deny ip any host 10.1.0.{host}");
        }
        list += "access-list 101 permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255\n";
        let (_, manifests) = import_and_validate(&key_server_config(&list));
        let policy = first_group_policy(&manifests);
        for host in 0..=pairs {
            let packet = packet(1, [10, 1, 0, host], (0, 0), [10, 9, 9, 9]);
            assert_eq!(encrypts(&policy, &packet), host == pairs, "{pairs} pairs, host {host}");
        }
    }
}

#[test]
fn long_acl_is_aggregated_or_reports_omitted_lines() {
    let list = |step: u8| -> String {
        (0..120_u8)
            .map(|site| {
                format!(
                    "access-list 101 permit ip 10.{}.0.0 0.0.255.255 10.0.0.0 0.255.255.255\n",
                    site * step
                )
            })
            .collect()
    };
    let (import, manifests) = import_and_validate(&key_server_config(&list(1)));
    let policy = first_group_policy(&manifests);
    assert!(
        (0..120)
            .all(|site| encrypts(&policy, &packet(1, [10, site, 0, 1], (0, 0), [10, 200, 0, 1])))
    );
    assert!(!encrypts(&policy, &packet(1, [10, 120, 0, 1], (0, 0), [10, 200, 0, 1])));
    assert!(import.notes.iter().all(|note| !note.message.contains("are omitted, and")));
    // Non-adjacent site prefixes cannot be aggregated.
    let (import, _) = import_and_validate(&key_server_config(&list(2)));
    let missing = "20 access list lines of `sa ipsec 1`, from line 101 on, are omitted";
    assert!(
        import.notes.iter().any(|note| note.message.starts_with(missing)),
        "{:#?}",
        import.notes
    );
}

#[test]
fn unparsable_permit_is_widened_with_a_note() {
    for (entry, source, destination) in [
        ("permit ip 10.1.0.0 0.0.255.255 10.2.0.0", [10, 1, 0, 1], [10, 2, 7, 7]),
        ("permit tcp 10.1.0.0 0.0.255.255 any eq nosuchport", [10, 1, 0, 1], [10, 2, 7, 7]),
        ("permit ip object-group MISSING any", [10, 1, 0, 1], [10, 2, 7, 7]),
        ("permit ip 10.0.5.0 0.255.0.255 any", [10, 77, 5, 1], [10, 2, 7, 7]),
        ("permit frob 10.1.0.0 0.0.255.255 any", [10, 1, 0, 1], [10, 2, 7, 7]),
    ] {
        let (import, manifests) =
            import_and_validate(&key_server_config(&format!("access-list 101 {entry}\n")));
        assert!(
            encrypts(&first_group_policy(&manifests), &packet(6, source, (9, 9), destination)),
            "{entry}"
        );
        assert!(
            import.notes.iter().any(|note| note.line == 1
                && note.severity == Severity::Changed
                && note.message.contains("the rest of the entry are encrypted")),
            "{entry}: {:#?}",
            import.notes
        );
    }
}

#[test]
fn object_groups_expand_to_networks_and_services() {
    let text = key_server_config(
        "object-group network DC\n host 10.7.7.7\n 10.8.0.0 255.255.0.0\n group-object MORE\nobject-group network MORE\n range 10.9.0.1 10.9.0.4\n\
         object-group service WEB\n tcp eq 443\n udp source gt 5 range 8080 8090\nip access-list extended 101\n\
         \x20permit object-group WEB object-group DC any\n",
    );
    let (_, manifests) = import_and_validate(&text);
    let policy = first_group_policy(&manifests);
    for (protocol, ports, from, expected) in [
        (6, (1, 443), [10, 7, 7, 7], true),
        (6, (1, 443), [10, 9, 0, 4], true),
        (17, (6, 8085), [10, 8, 3, 3], true),
        (17, (5, 8085), [10, 8, 3, 3], false),
        (6, (1, 80), [10, 7, 7, 7], false),
        (6, (1, 443), [10, 9, 0, 5], false),
    ] {
        let packet = packet(protocol, from, ports, [10, 1, 1, 1]);
        assert_eq!(encrypts(&policy, &packet), expected, "{packet:?}");
    }
}

#[test]
fn permit_with_unknown_object_groups_keeps_its_ip_version() {
    let list = "ipv6 access-list SIX\n permit ipv6 object-group FROM object-group TO\n";
    let text =
        key_server_config(list).replace("group G", "group ipv6 G").replace("ipv4 101", "ipv6 SIX");
    let packet = Rule {
        source: "2001:db8::1/128".parse().expect("a host"),
        destination: "2001:db8::2/128".parse().expect("a host"),
        ..packet(6, [0; 4], (9, 9), [0; 4])
    };
    assert!(encrypts(&first_group_policy(&import_and_validate(&text).1), &packet));
}

#[test]
fn shared_nested_object_group_is_expanded_once() {
    // There are 30^6 reference paths to the innermost host.
    let mut text = String::new();
    for (level, index) in (0..7).flat_map(|level| (0..30).map(move |index| (level, index))) {
        writeln!(text, "object-group network G{level}-{index}\n host 10.7.7.{level}")
            .expect("writing to a String succeeds");
        for inner in (0..30).filter(|_| level < 6) {
            writeln!(text, " group-object G{}-{inner}", level + 1)
                .expect("writing to a String succeeds");
        }
    }
    text.push_str("access-list 101 permit ip object-group G0-0 any\n");
    let policy = first_group_policy(&import_and_validate(&key_server_config(&text)).1);
    for (host, expected) in [(6, true), (7, false)] {
        let packet = packet(6, [10, 7, 7, host], (9, 9), [10, 1, 1, 1]);
        assert_eq!(encrypts(&policy, &packet), expected);
    }
}

#[test]
fn gikev2_profile_determines_member_authentication() {
    for (remote, mode) in [
        ("pre-share key s3cr3t", AuthenticationMode::PreSharedKey),
        ("rsa-sig", AuthenticationMode::Certificate),
    ] {
        // Give the ISAKMP policy, which applies between key servers, the opposite authentication
        // method.
        let isakmp = if remote == "rsa-sig" { "pre-share" } else { "rsa-sig" };
        let text = format!(
            "crypto isakmp policy 5\n authentication {isakmp}\ncrypto ikev2 profile MEMBERS\n authentication remote {remote}\n{}",
            key_server_config("access-list 101 permit ip any any\n")
                .replace("  sa ipsec", "  gikev2 MEMBERS\n  sa ipsec")
        );
        let (_, manifests) = import_and_validate(&text);
        assert_eq!(manifests.groups[0].spec.authentication.mode, mode, "{remote}");
    }
}

#[test]
fn unused_default_lifetime_does_not_extend_kek_lifetime() {
    let text = format!(
        "crypto ipsec profile P\n set security-association lifetime seconds 600\n{}",
        key_server_config("access-list 101 permit ip any any\n").replace(
            "  sa ipsec 1\n",
            "  rekey lifetime seconds 900\n  sa ipsec 1\n   profile P\n"
        )
    );
    let (_, manifests) = import_and_validate(&text);
    assert_eq!(manifests.groups[0].spec.rekey.kek_lifetime_seconds, 900);
}

#[test]
fn finds_interface_crypto_map_after_unrelated_commands() {
    let text = "crypto gdoi group G\nidentity number 7\nserver address ipv4 10.9.0.1\ncrypto map M 10 gdoi\nset group G\n\
        crypto map M 10\nmatch address 110\ncrypto map M gdoi fail-close\nactivate\naccess-list 110 deny tcp any any eq 22\n\
        int gi0/0\nencapsulation dot1Q 12\nservice-policy output SHAPE\nip nat outside\nmpls ip\ncrypto map M\nrouter ospf 1\n";
    let (_, manifests) = import_and_validate(text);
    let member = &manifests.members[0].spec;
    assert_eq!((member.bypass.len(), member.failure_mode), (1, FailureMode::FailClosed));
}

#[test]
fn misplaced_commands_are_reported() {
    let (import, _) = import_and_validate(&format!(
        "{}exit\nexit\nexit\nsa ipsec 2\nmatch address ipv4 101\n",
        key_server_config("access-list 101 permit ip any any\n")
    ));
    for line in [8, 9] {
        assert!(
            import.notes.iter().any(|note| note.line >= line
                && note.severity == Severity::Lost
                && note.message.contains("outside its configuration mode")),
            "{:#?}",
            import.notes
        );
    }
}
