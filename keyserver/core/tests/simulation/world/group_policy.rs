//! The default test group and its policy.

use crds::policy::{
    Action, AntiReplay, Authorization, Direction, Encapsulation, EspEncryption, GroupPolicy,
    RegistrationPolicy, RekeyPolicy, RekeyTransport, Rule, SecurityAssociationPolicy,
    SignatureAlgorithm,
};
use test_support::member::GROUP_ID;

/// Name of the default test group.
pub(crate) const GROUP: &str = "branch-voice";

pub(crate) fn multicast() -> RekeyTransport {
    RekeyTransport::Multicast {
        address: "239.1.2.3".parse().expect("an address"),
        port: 848,
        hop_limit: 8,
        interface: None,
    }
}

/// Returns the default test policy, with a traffic key lifetime of 20 s.
pub(crate) fn policy() -> GroupPolicy {
    let rule = |name: &str, network: &str| Rule {
        name: name.to_owned(),
        action: Action::Permit,
        protocol: None,
        source: network.parse().expect("a network"),
        destination: network.parse().expect("a network"),
        source_ports: Vec::new(),
        destination_ports: Vec::new(),
    };
    GroupPolicy {
        name: GROUP.to_owned(),
        group_id: GROUP_ID,
        direction: Direction::Both,
        sender_id_bits: 24,
        prestaged_keys: 1,
        activation_delay_ms: 1_000,
        deactivation_delay_ms: 3_000,
        authorization: Authorization::default(),
        registration: RegistrationPolicy::default(),
        rekey: RekeyPolicy {
            signature: SignatureAlgorithm::Ed25519,
            kek_lifetime_seconds: 3_600,
            lead_time_seconds: 10,
            retransmit_attempts: 3,
            retransmit_period_ms: 200,
            acknowledgement_timeout_ms: 200,
            ..RekeyPolicy::default()
        },
        security_associations: vec![SecurityAssociationPolicy {
            name: "voice".to_owned(),
            order: 100,
            encryption: EspEncryption::Aes256Gcm,
            lifetime_ms: 20_000,
            lifetime_kilobytes: 0,
            anti_replay: AntiReplay::TimeBased { window_ms: 5_000 },
            encapsulation: Encapsulation::Udp,
            rules: vec![rule("all", "10.0.0.0/8")],
        }],
    }
}
