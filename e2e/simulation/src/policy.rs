//! Group policies for the simulation, with short key lifetimes so that a few minutes cover many
//! rekeys. Also contains a deny rule matcher that is independent of the production code.

use crds::policy::{
    Action, AntiReplay, Authorization, Direction, Encapsulation, EspEncryption, GdoiPolicy,
    GdoiSignatureEncoding, GdoiSignatureHash, GroupPolicy, RegistrationPolicy, RekeyPolicy,
    RekeyTransport, Rule, SecurityAssociationPolicy, SignatureAlgorithm,
};
use etherparse::{IpSlice, UdpSlice};

use super::rng::Rng;
use super::scenario::Scenario;

/// The ID of the simulated group.
pub(super) const GROUP_ID: u32 = 1234;
/// The name of the simulated group.
pub(super) const GROUP_NAME: &str = "simulated";
/// The ID of the optional second group, which encrypts only [`SECOND_GROUP_PORT`].
pub(super) const SECOND_GROUP_ID: u32 = 1235;
/// The destination ports of encrypted application traffic.
pub(super) const PROTECTED_PORTS: [u16; 3] = [5001, SECOND_GROUP_PORT, SECOND_SA_PORT];
const SECOND_GROUP_PORT: u16 = 5002;
const SECOND_SA_PORT: u16 = 5003;
pub(super) const LIFETIME_KILOBYTES: u64 = 4_608_000;
/// The DNS port, which an explicit deny rule exempts from encryption.
pub(super) const DENIED_PORT: u16 = 53;

pub(super) fn random_policy(rng: &mut Rng, scenario: Scenario) -> GroupPolicy {
    let anti_replay = match rng.below(3) {
        0 if !scenario.gdoi => AntiReplay::TimeBased { window_ms: 5_000 },
        _ => AntiReplay::Counter,
    };
    let prestaged = if rng.chance_per_mille(800) { 1 } else { 2 };
    GroupPolicy {
        name: GROUP_NAME.to_owned(),
        group_id: GROUP_ID,
        direction: Direction::Both,
        sender_id_bits: if rng.chance_per_mille(300) { 8 } else { 24 },
        prestaged_keys: if scenario.no_staged_keys { 0 } else { prestaged },
        activation_delay_ms: 2_000,
        deactivation_delay_ms: 6_000,
        authorization: Authorization::default(),
        registration: RegistrationPolicy {
            gdoi: scenario.gdoi.then_some(GdoiPolicy {
                signature_hash: GdoiSignatureHash::Sha256,
                signature_encoding: GdoiSignatureEncoding::DigestInfo,
                acknowledgements: true,
            }),
            ..RegistrationPolicy::default()
        },
        rekey: RekeyPolicy {
            signature: if scenario.rsa {
                SignatureAlgorithm::RsaPss3072
            } else {
                SignatureAlgorithm::Ed25519
            },
            transport: if scenario.multicast {
                RekeyTransport::Multicast {
                    address: [239, 192, 0, 1].into(),
                    port: 848,
                    hop_limit: 8,
                    interface: None,
                }
            } else {
                RekeyTransport::Unicast
            },
            kek_lifetime_seconds: if scenario.long_keys { 6 * 3_600 } else { 300 },
            lead_time_seconds: 10,
            retransmit_attempts: 3,
            retransmit_period_ms: 1_000,
            acknowledgement_timeout_ms: 500,
            ..RekeyPolicy::default()
        },
        security_associations: vec![SecurityAssociationPolicy {
            name: "all".to_owned(),
            order: 100,
            encryption: random_cipher(rng, scenario),
            lifetime_ms: if scenario.long_keys { 3_600_000 } else { 30_000 },
            lifetime_kilobytes: LIFETIME_KILOBYTES,
            anti_replay,
            encapsulation: if scenario.raw_esp { Encapsulation::Raw } else { Encapsulation::Udp },
            // GDOI cannot express the deny rule.
            rules: rules(if scenario.ipv6 { "fd00::/8" } else { "10.0.0.0/8" })
                .split_off(scenario.gdoi.into()),
        }],
    }
}

fn random_cipher(rng: &mut Rng, scenario: Scenario) -> EspEncryption {
    let ciphers = [
        EspEncryption::Aes256Gcm,
        EspEncryption::Aes128Gcm,
        EspEncryption::ChaCha20Poly1305,
        EspEncryption::Aes256GcmPairs,
    ];
    ciphers[rng.below(if scenario.gdoi { 2 } else { 4 })]
}

pub(super) fn second_group_policy(first: &GroupPolicy) -> GroupPolicy {
    GroupPolicy {
        name: "second".to_owned(),
        group_id: SECOND_GROUP_ID,
        security_associations: vec![association_for_port(first, SECOND_GROUP_PORT)],
        ..first.clone()
    }
}

/// Changes the cipher or the Sender-ID length, or adds or removes a second SA.
pub(super) fn change_policy(policy: &mut GroupPolicy, rng: &mut Rng, scenario: Scenario) {
    match rng.below(3) {
        0 => policy.sender_id_bits = [8, 16, 24][rng.below(3)],
        1 => {
            policy.security_associations.last_mut().expect("an SA").encryption =
                random_cipher(rng, scenario)
        }
        _ if policy.security_associations.len() > 1 => drop(policy.security_associations.remove(0)),
        _ => {
            let added = association_for_port(policy, SECOND_SA_PORT);
            policy.security_associations.insert(0, added);
        }
    }
}

fn association_for_port(policy: &GroupPolicy, port: u16) -> SecurityAssociationPolicy {
    let mut association = policy.security_associations[0].clone();
    (association.name, association.order) = (format!("port-{port}"), 50);
    association.rules.retain(|rule| rule.action == Action::Permit);
    association.rules[0].protocol = Some(UDP);
    association.rules[0].destination_ports = vec![(port, port)];
    association
}

/// Generates a policy that encrypts everything except DNS and has production-scale key lifetimes.
pub(super) fn encrypt_all_policy(rng: &mut Rng) -> GroupPolicy {
    let mut policy = random_policy(rng, Scenario { long_keys: true, ..Scenario::default() });
    policy.sender_id_bits = 24;
    policy.rekey.lead_time_seconds = 120;
    let association = &mut policy.security_associations[0];
    association.anti_replay = AntiReplay::TimeBased { window_ms: 5_000 };
    association.rules = rules("0.0.0.0/0");
    policy
}

/// Returns rules that leave DNS queries unencrypted and encrypt all other traffic within `network`.
fn rules(network: &str) -> Vec<Rule> {
    let rule = |name: &str, action, protocol, ports| Rule {
        name: name.to_owned(),
        action,
        protocol,
        source: network.parse().expect("a network"),
        destination: network.parse().expect("a network"),
        source_ports: Vec::new(),
        destination_ports: ports,
    };
    let dns_ports = vec![(DENIED_PORT, DENIED_PORT)];
    vec![
        rule("names", Action::Deny, Some(UDP), dns_ports),
        rule("all", Action::Permit, None, Vec::new()),
    ]
}

/// The IP protocol number of UDP.
const UDP: u8 = 17;

/// Returns whether the first rule that matches `packet` is an explicit deny.
pub(super) fn matches_deny_rule(policy: &GroupPolicy, packet: &[u8]) -> bool {
    let ip = IpSlice::from_slice(packet).expect("an IP packet");
    let udp = UdpSlice::from_slice(ip.payload().payload).expect("a UDP datagram");
    let source = ip.source_addr();
    let destination = ip.destination_addr();
    let from = udp.source_port();
    let to = udp.destination_port();
    let within = |ports: &[(u16, u16)], port: u16| {
        let contains_port = |(first, last): &(u16, u16)| (*first..=*last).contains(&port);
        ports.is_empty() || ports.iter().any(contains_port)
    };
    let mut associations: Vec<_> = policy.security_associations.iter().collect();
    associations.sort_by_key(|association| association.order);
    associations
        .iter()
        .flat_map(|association| &association.rules)
        .find(|rule| {
            rule.protocol.is_none_or(|it| it == UDP)
                && rule.source.contains(&source)
                && rule.destination.contains(&destination)
                && within(&rule.source_ports, from)
                && within(&rule.destination_ports, to)
        })
        .is_some_and(|rule| rule.action == Action::Deny)
}

/// Returns the ID of the group that protects traffic to `port`.
pub(super) fn group_of_port(scenario: Scenario, port: u16) -> u32 {
    if scenario.two_groups && port == SECOND_GROUP_PORT { SECOND_GROUP_ID } else { GROUP_ID }
}
