//! Converts a group policy to G-IKEv2 wire types: transforms, traffic selectors and the access
//! list.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds_base::policy::{
    Action, EspEncryption, GroupPolicy, RekeyPolicy, RekeyTransport, Rule,
    SecurityAssociationPolicy,
};
use gikev2::wire::{
    AccessAction, AccessEntry, AccessList, AddressRange, EncryptionId, PortRange,
    SequenceNumbersId, TrafficSelector, Transform,
};
use ipnet::IpNet;

use crate::state::traffic_key::{GroupSaTable, permit_rules};

/// Returns the cipher and sequence number transforms of a data SA. Sequence numbers have the
/// "unspecified" type because several senders share the SA (RFC 9838 §2.6).
pub fn build_data_sa_transforms(encryption: EspEncryption) -> [Transform; 2] {
    let cipher = match encryption {
        EspEncryption::Aes256Gcm => Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
        EspEncryption::Aes256GcmPairs => {
            Transform::new_encryption(EncryptionId::AES_GCM_16_PAIRS, Some(256))
        }
        EspEncryption::Aes128Gcm => Transform::new_encryption(EncryptionId::AES_GCM_16, Some(128)),
        EspEncryption::ChaCha20Poly1305 => {
            Transform::new_encryption(EncryptionId::CHACHA20_POLY1305, None)
        }
        // CBC ciphers are allowed only in GDOI-only groups, so this G-IKEv2 transform is never
        // sent. A G-IKEv2 member would reject it.
        EspEncryption::Aes256CbcSha256 | EspEncryption::Aes256CbcSha1 => {
            Transform::new_encryption(EncryptionId::AES_CBC, Some(256))
        }
        EspEncryption::Aes128CbcSha256 | EspEncryption::Aes128CbcSha1 => {
            Transform::new_encryption(EncryptionId::AES_CBC, Some(128))
        }
    };
    [cipher, Transform::new_sequence_numbers(SequenceNumbersId::UNSPECIFIED_32)]
}

/// Returns the source and destination traffic selectors of a data SA for one address family.
///
/// The selectors are ranges that cover all of the SA's Permit rules. Members receive the exact
/// rules separately, in the access list.
pub fn build_traffic_selectors(
    policy: &SecurityAssociationPolicy,
    family: u8,
) -> (TrafficSelector, TrafficSelector) {
    let permits: Vec<&Rule> = permit_rules(policy, family).collect();
    if let [rule] = permits.as_slice() {
        let protocol = rule.protocol.unwrap_or(0);
        return (
            build_selector_for_network(protocol, &rule.source, &rule.source_ports),
            build_selector_for_network(protocol, &rule.destination, &rule.destination_ports),
        );
    }
    let covering_selector = |networks: &mut dyn Iterator<Item = &IpNet>| {
        TrafficSelector::from_addresses(compute_enclosing_address_range(networks, family))
    };
    (
        covering_selector(&mut permits.iter().map(|rule| &rule.source)),
        covering_selector(&mut permits.iter().map(|rule| &rule.destination)),
    )
}

/// Returns whether an SA's traffic selectors cover only the traffic that its Permit rules match.
///
/// [`build_traffic_selectors`] merges the rules into one range, which can cover extra traffic. A
/// sender that knows only the selectors encrypts this extra traffic. A receiver that knows the
/// exact rules then drops it.
pub fn has_exact_selectors(policy: &SecurityAssociationPolicy) -> bool {
    [4, 6].into_iter().all(|family| {
        let mut permits = permit_rules(policy, family);
        let one_range =
            |rule: &Rule| rule.source_ports.len() <= 1 && rule.destination_ports.len() <= 1;
        permits.next().is_none_or(one_range) && permits.next().is_none()
    })
}

/// Builds the ordered access list, which tells members what to encrypt and what to send in
/// plaintext. Skips a Permit rule if its SA is not in `associations`.
pub fn build_access_list(policy: &GroupPolicy, associations: &GroupSaTable) -> AccessList {
    let mut ordered: Vec<_> = policy.security_associations.iter().collect();
    ordered.sort_by_key(|association| association.order);
    let mut entries = Vec::new();
    for association in ordered {
        let number = associations.find_compatible_sa(association).map(|known| known.number);
        for rule in &association.rules {
            let action = match (rule.action, number) {
                (Action::Deny, _) => AccessAction::Deny,
                (Action::Permit, Some(association)) => AccessAction::Permit { association },
                (Action::Permit, None) => continue,
            };
            entries.extend(build_access_list_entries(rule, action));
        }
    }
    AccessList { entries }
}

/// Returns one access list entry for each pair of source and destination port ranges in `rule`.
fn build_access_list_entries(
    rule: &Rule,
    action: AccessAction,
) -> impl Iterator<Item = AccessEntry> + '_ {
    build_port_ranges(&rule.source_ports).into_iter().flat_map(move |source_ports| {
        build_port_ranges(&rule.destination_ports).into_iter().map(move |destination_ports| {
            AccessEntry {
                action,
                protocol: rule.protocol.unwrap_or(0),
                source: AddressRange::from_network(rule.source),
                destination: AddressRange::from_network(rule.destination),
                source_ports,
                destination_ports,
            }
        })
    })
}

fn build_port_ranges(ports: &[(u16, u16)]) -> Vec<PortRange> {
    if ports.is_empty() {
        return vec![PortRange::ANY];
    }
    ports.iter().map(|&(start, end)| PortRange { start, end }).collect()
}

fn build_selector_for_network(
    protocol: u8,
    network: &IpNet,
    ports: &[(u16, u16)],
) -> TrafficSelector {
    let start = ports.iter().map(|(start, _)| *start).min();
    let end = ports.iter().map(|(_, end)| *end).max();
    let covering = start.zip(end).map(|(start, end)| PortRange { start, end });
    TrafficSelector {
        protocol,
        ports: covering.unwrap_or(PortRange::ANY),
        addresses: AddressRange::from_network(*network),
    }
}

fn compute_enclosing_address_range(
    networks: &mut dyn Iterator<Item = &IpNet>,
    family: u8,
) -> AddressRange {
    let any = if family == 4 { AddressRange::ANY_V4 } else { AddressRange::ANY_V6 };
    networks
        .map(|network| AddressRange::from_network(*network))
        .reduce(|a, b| {
            AddressRange::new(a.start().min(b.start()), a.end().max(b.end())).unwrap_or(any)
        })
        .unwrap_or(any)
}

/// Returns the unspecified address of IP version `family`.
pub fn unspecified_address(family: u8) -> IpAddr {
    if family == 4 { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) }
}

/// Returns how long a rekey may keep being retransmitted, in milliseconds. Allows for two full
/// rounds of retransmissions, because a key server failover restarts them.
pub fn max_rekey_age_ms(policy: &RekeyPolicy, transport: &RekeyTransport) -> u32 {
    let retransmissions = u32::from(policy.retransmit_attempts);
    let delivery_ms = match transport {
        RekeyTransport::Unicast => {
            let attempts = retransmissions.saturating_add(1);
            policy.acknowledgement_timeout_ms.saturating_mul(attempts)
        }
        RekeyTransport::Multicast { .. } => {
            policy.retransmit_period_ms.saturating_mul(retransmissions)
        }
    };
    delivery_ms.saturating_mul(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(action: Action, network: &str, ports: &[(u16, u16)]) -> Rule {
        Rule {
            name: network.to_owned(),
            action,
            protocol: Some(17),
            source: network.parse().expect("a network"),
            destination: network.parse().expect("a network"),
            source_ports: Vec::new(),
            destination_ports: ports.to_vec(),
        }
    }

    fn association(name: &str, order: u16, rules: Vec<Rule>) -> SecurityAssociationPolicy {
        SecurityAssociationPolicy {
            name: name.to_owned(),
            order,
            encryption: EspEncryption::Aes256Gcm,
            lifetime_ms: 20_000,
            lifetime_kilobytes: 0,
            anti_replay: crds_base::policy::AntiReplay::Counter,
            encapsulation: crds_base::policy::Encapsulation::Udp,
            rules,
        }
    }

    #[test]
    fn selectors_match_single_permit_rule_or_cover_several() {
        let denied = rule(Action::Deny, "10.9.0.0/16", &[]);
        let single = association(
            "a",
            1,
            vec![denied.clone(), rule(Action::Permit, "10.1.0.0/16", &[(5, 9), (20, 30)])],
        );
        let (source, destination) = build_traffic_selectors(&single, 4);
        assert_eq!(
            source.addresses,
            AddressRange::from_network("10.1.0.0/16".parse().expect("a network"))
        );
        assert_eq!(
            (destination.protocol, destination.ports),
            (17, PortRange { start: 5, end: 30 })
        );

        let several = association(
            "b",
            1,
            vec![
                rule(Action::Permit, "10.1.0.0/16", &[]),
                rule(Action::Permit, "10.4.0.0/16", &[]),
            ],
        );
        let (source, _) = build_traffic_selectors(&several, 4);
        assert_eq!(source.protocol, 0);
        assert_eq!(source.addresses.start().to_string(), "10.1.0.0");
        assert_eq!(source.addresses.end().to_string(), "10.4.255.255");
    }

    #[test]
    fn data_sa_uses_unspecified_32_bit_sequence_numbers() {
        for encryption in
            [EspEncryption::Aes256Gcm, EspEncryption::Aes128Gcm, EspEncryption::ChaCha20Poly1305]
        {
            let numbers: Vec<u16> = build_data_sa_transforms(encryption)
                .iter()
                .filter(|it| it.transform_type == gikev2::wire::TransformType::SEQUENCE_NUMBERS)
                .map(|it| it.id)
                .collect();
            assert_eq!(numbers, [2]);
        }
    }

    #[test]
    fn selectors_use_only_rules_of_requested_family() {
        let both = association(
            "a",
            1,
            vec![rule(Action::Permit, "10.1.0.0/16", &[]), rule(Action::Permit, "fd00::/16", &[])],
        );
        assert!(build_traffic_selectors(&both, 4).0.addresses.is_ipv4());
        assert!(!build_traffic_selectors(&both, 6).0.addresses.is_ipv4());
    }

    #[test]
    fn each_pair_of_port_ranges_is_an_entry() {
        let mut several = rule(Action::Permit, "10.1.0.0/16", &[(1, 2), (3, 4)]);
        several.source_ports = vec![(10, 20), (30, 40), (50, 60)];
        assert_eq!(build_access_list_entries(&several, AccessAction::Deny).count(), 6);
    }
}
