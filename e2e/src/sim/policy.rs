//! Group policies for the simulation, with short key lifetimes so that a few minutes cover many
//! rekeys. Also contains a deny rule matcher that is independent of the production code.

use std::net::IpAddr;

use crds::policy::{
    Action, AntiReplay, Authorization, Direction, Encapsulation, EspEncryption, GroupPolicy,
    RegistrationPolicy, RekeyPolicy, Rule, SecurityAssociationPolicy, SignatureAlgorithm,
};

use super::rng::Rng;

/// The ID of the simulated group.
pub(super) const GROUP_ID: u32 = 1234;
/// The name of the simulated group.
pub(super) const GROUP_NAME: &str = "simulated";
/// The destination port of encrypted application traffic.
pub(super) const PROTECTED_PORT: u16 = 5001;
/// The DNS port, which an explicit deny rule exempts from encryption.
pub(super) const DENIED_PORT: u16 = 53;

/// Generates a randomized group policy. Rekeys are signed with Ed25519, because RSA signing would
/// cost as much as the rest of the simulation.
pub(super) fn random_policy(rng: &mut Rng) -> GroupPolicy {
    let anti_replay = match rng.below(3) {
        0 => AntiReplay::TimeBased { window_ms: 5_000 },
        _ => AntiReplay::Counter,
    };
    let prestaged = if rng.chance_per_mille(800) { 1 } else { 2 };
    GroupPolicy {
        name: GROUP_NAME.to_owned(),
        group_id: GROUP_ID,
        direction: Direction::Both,
        sender_id_bits: if rng.chance_per_mille(300) { 8 } else { 24 },
        prestaged_keys: prestaged,
        activation_delay_ms: 2_000,
        deactivation_delay_ms: 6_000,
        authorization: Authorization::default(),
        registration: RegistrationPolicy::default(),
        rekey: RekeyPolicy {
            signature: SignatureAlgorithm::Ed25519,
            kek_lifetime_seconds: 300,
            lead_time_seconds: 10,
            retransmit_attempts: 3,
            retransmit_period_ms: 1_000,
            acknowledgement_timeout_ms: 500,
            ..RekeyPolicy::default()
        },
        security_associations: vec![SecurityAssociationPolicy {
            name: "all".to_owned(),
            order: 100,
            encryption: EspEncryption::Aes256Gcm,
            lifetime_ms: 30_000,
            lifetime_kilobytes: 0,
            anti_replay,
            encapsulation: Encapsulation::Udp,
            rules: rules("10.0.0.0/8"),
        }],
    }
}

/// Generates a policy that encrypts everything except DNS and has production-scale key lifetimes.
pub(super) fn encrypt_all_policy(rng: &mut Rng) -> GroupPolicy {
    let mut policy = random_policy(rng);
    policy.sender_id_bits = 24;
    policy.rekey.kek_lifetime_seconds = 6 * 3_600;
    policy.rekey.lead_time_seconds = 120;
    let association = &mut policy.security_associations[0];
    association.lifetime_ms = 3_600_000;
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

/// Returns whether the first rule that matches `packet` is an explicit deny. The packet must be
/// IPv4, without options and with ports.
pub(super) fn matches_deny_rule(policy: &GroupPolicy, packet: &[u8]) -> bool {
    let ipv4_at = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<4>()?));
    let port = |at: usize| Some(u16::from_be_bytes(*packet.get(at..)?.first_chunk()?));
    let (Some(0x45), Some(&protocol)) = (packet.first().copied(), packet.get(9)) else {
        return false;
    };
    let (Some(source), Some(destination), Some(from), Some(to)) =
        (ipv4_at(12), ipv4_at(16), port(20), port(22))
    else {
        return false;
    };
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
            rule.protocol.is_none_or(|it| it == protocol)
                && rule.source.contains(&source)
                && rule.destination.contains(&destination)
                && within(&rule.source_ports, from)
                && within(&rule.destination_ports, to)
        })
        .is_some_and(|rule| rule.action == Action::Deny)
}
