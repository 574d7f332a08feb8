//! What a message says about a group: GSA policies for its keys at one moment (RFC 9838 §4.4).

use std::net::IpAddr;

use crds::policy::{self, AntiReplay, GroupPolicy, RekeyTransport};
use gikev2::wire::{AddressRange, PortRange};
use gikev2::wire::{
    DataSaPolicy, Direction, Encapsulation, EncryptionId, GroupSecurityAssociation,
    GroupWidePolicy, KeyWrapId, RekeySaPolicy, SaPolicy, TrafficSelector, Transform,
};

use crate::log_time::LogTime;
use crate::policy_terms;
use crate::state::rekey_sa::RekeySa;
use crate::state::traffic_key::{Association, Associations, TrafficKey};

/// The key wrap algorithm of every Rekey SA, as of every IKE SA: no cipher here has a longer key (RFC 9838 §3.1).
const KEY_WRAP: KeyWrapId = KeyWrapId::KW_5649_256;

/// UDP port of G-IKEv2.
pub(crate) const PORT: u16 = 848;
/// IP protocol number of UDP.
const UDP: u8 = 17;

/// A traffic key with what a policy has to say about it.
#[derive(Clone, Copy)]
pub struct KeyOfGroup<'a> {
    /// The association it belongs to.
    pub association: &'a Association,
    /// 4 or 6.
    pub family: u8,
    pub key: &'a TrafficKey,
}

/// The keys a member must hold at `time`: of each chain in force the current one and all staged ones.
pub fn current_and_staged(associations: &Associations, time: LogTime) -> Vec<KeyOfGroup<'_>> {
    let mut keys = Vec::new();
    for (association, family, chain) in associations.chains().filter(|(it, ..)| !it.removed) {
        let current = chain.current(time).map(|key| key.number);
        for key in chain.keys() {
            if Some(key.number) == current || (key.activates > time && key.retired.is_none()) {
                keys.push(KeyOfGroup {
                    association,
                    family,
                    key,
                });
            }
        }
    }
    keys
}

/// The GSA policy of a traffic key at `time`.
pub fn data_policy(entry: &KeyOfGroup<'_>, time: LogTime) -> SaPolicy {
    let policy = &entry.association.policy;
    let (source, destination) = policy_terms::selectors(policy, entry.family);
    let transforms = policy_terms::data_transforms(policy.encryption).to_vec();
    let mut data = DataSaPolicy::esp(entry.key.spi.into(), source, destination, transforms);
    data.lifetime_seconds = Some(seconds_up(entry.key.gone().millis_since(time)));
    data.activation_delay_ms = Some(saturating(entry.key.activates.millis_since(time)));
    data.association = Some(entry.association.number);
    data.pseudotime_window_ms = match policy.anti_replay {
        AntiReplay::TimeBased { window_ms } => Some(window_ms),
        AntiReplay::Disabled | AntiReplay::Counter => None,
    };
    data.encapsulation = Some(match policy.encapsulation {
        policy::Encapsulation::Udp => Encapsulation::Udp,
        policy::Encapsulation::Raw => Encapsulation::Raw,
    });
    data.lifetime_kilobytes = (policy.lifetime_kilobytes > 0).then_some(policy.lifetime_kilobytes);
    SaPolicy::Data(data)
}

/// Cipher and key wrap algorithm of every Rekey SA.
pub(crate) fn rekey_transforms() -> [Transform; 2] {
    [
        Transform::encryption(EncryptionId::AES_GCM_16, Some(256)),
        Transform::key_wrap(KEY_WRAP),
    ]
}

/// Where rekeys go. A policy names one destination; with unicast it is each member's own address, so none is named.
pub(crate) fn rekey_destination(group: &GroupPolicy) -> (IpAddr, u16) {
    match &group.rekey.transport {
        RekeyTransport::Multicast { address, port, .. } => (*address, *port),
        RekeyTransport::Unicast => (policy_terms::unspecified(4), PORT),
    }
}

/// The GSA policy of a Rekey SA at `time`. `signature` is the DER AlgorithmIdentifier of the signatures: given at
/// registration, absent in rekeys (RFC 9838 §4.4.2.1.1).
pub fn rekey_policy(
    sa: &RekeySa,
    group: &GroupPolicy,
    time: LogTime,
    signature: Option<&[u8]>,
) -> SaPolicy {
    let mut transforms = rekey_transforms().to_vec();
    transforms.extend(signature.map(Transform::digital_signature));
    let (address, port) = rekey_destination(group);
    let source = if address.is_ipv4() {
        AddressRange::ANY_V4
    } else {
        AddressRange::ANY_V6
    };
    SaPolicy::Rekey(RekeySaPolicy {
        spi: sa.spi.into(),
        source: TrafficSelector {
            protocol: UDP,
            ports: PortRange::ANY,
            addresses: source,
        },
        destination: TrafficSelector {
            protocol: UDP,
            ports: PortRange::single(port),
            addresses: AddressRange::single(address),
        },
        transforms,
        lifetime_seconds: Some(seconds_up(sa.ends.millis_since(time))),
        initial_message_id: (sa.next_message_id > 0).then_some(sa.next_message_id),
        next_spis: Vec::new(),
        unknown: Vec::new(),
    })
}

/// What a group-wide policy says besides delays.
#[derive(Clone, Copy)]
pub struct GroupWide<'a> {
    /// Policy in force when the message is applied.
    pub policy: &'a GroupPolicy,
    pub revision: u64,
    /// How the message travels, if it is a rekey.
    pub transport: &'a RekeyTransport,
    pub associations: &'a Associations,
    pub pseudotime_ms: u64,
    /// Whether the receiver gets Sender-IDs: only in a registration of a sender.
    pub sender: bool,
    /// Whether the access list is repeated.
    pub complete: bool,
    /// Public half of the key that is going to sign rekeys, while members are told of one.
    pub next_signing_key: Option<&'a [u8]>,
}

/// The group-wide policy of a message.
pub fn group_wide(content: &GroupWide<'_>) -> GroupWidePolicy {
    let policy = content.policy;
    let span_ms = policy_terms::span_ms(&policy.rekey, content.transport);
    GroupWidePolicy {
        activation_delay_seconds: Some(short_seconds(policy.activation_delay_ms)),
        deactivation_delay_seconds: Some(short_seconds(policy.deactivation_delay_ms)),
        sender_id_bits: content.sender.then(|| u16::from(policy.sender_id_bits)),
        pseudotime_ms: Some(content.pseudotime_ms),
        access_list: content
            .complete
            .then(|| policy_terms::access_list(policy, content.associations)),
        direction: content.complete.then_some(match policy.direction {
            policy::Direction::Both => Direction::Both,
            policy::Direction::ReceiveOnly => Direction::ReceiveOnly,
        }),
        policy_revision: Some(content.revision),
        next_auth_key: content.next_signing_key.map(<[u8]>::to_vec),
        rekey_span_seconds: Some(short_seconds(span_ms)),
        unknown: Vec::new(),
    }
}

/// A GSA payload of these policies.
pub fn payload(policies: Vec<SaPolicy>, group_wide: GroupWidePolicy) -> GroupSecurityAssociation {
    GroupSecurityAssociation {
        policies,
        group_wide: Some(group_wide),
    }
}

/// Whole seconds, rounded up and at least one: an SA must not end early at the receiver, and zero is not a lifetime.
pub(crate) fn seconds_up(milliseconds: u64) -> u32 {
    u32::try_from(milliseconds.div_ceil(1_000).max(1)).unwrap_or(u32::MAX)
}

pub(crate) fn short_seconds(milliseconds: u32) -> u16 {
    u16::try_from(milliseconds.div_ceil(1_000)).unwrap_or(u16::MAX)
}

fn saturating(milliseconds: u64) -> u32 {
    u32::try_from(milliseconds).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keying_material::REKEY_KEYING_MATERIAL_OCTETS;
    use crds::policy::EspEncryption;
    use gikev2::crypto::aead::AeadAlgorithm;

    #[test]
    fn the_key_wrap_key_is_not_shorter_than_any_cipher_key_of_a_group() {
        let ciphers = [
            EspEncryption::Aes256Gcm,
            EspEncryption::Aes128Gcm,
            EspEncryption::ChaCha20Poly1305,
        ];
        let mut transforms: Vec<Transform> = ciphers
            .into_iter()
            .flat_map(policy_terms::data_transforms)
            .collect();
        let sa = RekeySa {
            spi: crate::state::spi::RekeySaSpi([1; 16]),
            keying_material: crate::secret::SecretBytes::new(vec![0; REKEY_KEYING_MATERIAL_OCTETS]),
            next_message_id: 0,
            began: LogTime::ZERO,
            ends: LogTime::ZERO.plus_millis(60_000),
        };
        let group: GroupPolicy = serde_json::from_value(serde_json::json!({
            "name": "voice", "groupId": 7, "securityAssociations": [],
        }))
        .expect("a policy");
        let policy = rekey_policy(&sa, &group, LogTime::ZERO, None);
        transforms.extend_from_slice(policy.transforms());
        let wrap = policy
            .transforms()
            .iter()
            .find(|it| it.transform_type == gikev2::wire::TransformType::KEY_WRAP)
            .and_then(|it| KeyWrapId(it.id).key_length())
            .expect("a key wrap algorithm");
        let keys: Vec<usize> = transforms
            .iter()
            .filter_map(AeadAlgorithm::from_transform)
            .map(AeadAlgorithm::key_length)
            .collect();
        assert_eq!(keys.len(), 4, "three of data SAs and one of the Rekey SA");
        assert!(keys.iter().all(|length| *length <= wrap), "{keys:?}");
        assert_eq!(wrap + 36, REKEY_KEYING_MATERIAL_OCTETS);
    }
}
