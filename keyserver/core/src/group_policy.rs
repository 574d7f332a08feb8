//! Builds the GSA policies that describe a group's keys at a given time (RFC 9838 §4.4).

use std::net::IpAddr;

use crds_base::policy::{self, AntiReplay, GroupPolicy, RekeyTransport};
use gikev2::wire::{AddressRange, PortRange};
use gikev2::wire::{
    DataSaPolicy, Direction, Encapsulation, EncryptionId, GroupSecurityAssociation,
    GroupWidePolicy, KeyWrapId, RekeySaPolicy, SaPolicy, TrafficSelector, Transform,
};

use crate::log_time::LogTime;
use crate::state::rekey_sa::RekeySa;
use crate::state::traffic_key::{GroupSa, GroupSaTable, TrafficKey};
use crate::wire_policy;

/// Key wrap algorithm of all Rekey SAs. IKE SAs use the same algorithm. Its 256-bit key is at least
/// as long as the key of any supported cipher (RFC 9838 §3.1).
const KEY_WRAP_ALGORITHM: KeyWrapId = KeyWrapId::KW_5649_256;

/// UDP port of G-IKEv2.
pub(crate) const GIKEV2_PORT: u16 = 848;
/// IP protocol number of UDP.
const IPPROTO_UDP: u8 = 17;

/// A traffic key together with its SA and IP version.
#[derive(Clone, Copy)]
pub struct TrafficKeyEntry<'a> {
    /// The security association that the key belongs to.
    pub association: &'a GroupSa,
    /// IP version: 4 or 6.
    pub family: u8,
    pub key: &'a TrafficKey,
}

/// Returns the current and future traffic keys of every active SA, as of `time`.
pub fn current_and_staged_keys(
    associations: &GroupSaTable,
    time: LogTime,
) -> Vec<TrafficKeyEntry<'_>> {
    let mut keys = Vec::new();
    for (association, family, chain) in associations.chains().filter(|(it, ..)| !it.removed) {
        let current = chain.active_key(time).map(|key| key.number);
        for key in chain.keys() {
            if Some(key.number) == current || (key.activates > time && key.retired.is_none()) {
                keys.push(TrafficKeyEntry { association, family, key });
            }
        }
    }
    // Sort the keys in policy order. A member that has no access list matches packets against the
    // SAs in the order received.
    keys.sort_by_key(|entry| entry.association.policy.order);
    keys
}

/// Returns whether every SA has a current or future traffic key.
///
/// GDOI and third-party members learn an SA's traffic selectors only together with its keys.
/// Without a key, they would send that traffic unencrypted.
pub(crate) fn has_key_for_every_sa(associations: &GroupSaTable, time: LogTime) -> bool {
    let mut chains = associations.required_key_chains().map(|slot| slot.chain);
    chains.all(|chain| {
        chain.is_some_and(|it| {
            it.active_key(time).is_some() || it.upcoming_keys(time).next().is_some()
        })
    })
}

/// Builds the GSA policy of a traffic key at `time`.
pub fn build_data_sa_policy(entry: &TrafficKeyEntry<'_>, time: LogTime) -> SaPolicy {
    let policy = &entry.association.policy;
    let (source, destination) = wire_policy::build_traffic_selectors(policy, entry.family);
    let transforms = wire_policy::build_data_sa_transforms(policy.encryption).to_vec();
    let mut data = DataSaPolicy::new_esp(entry.key.spi.into(), source, destination, transforms);
    data.lifetime_seconds = Some(ceil_lifetime_seconds(entry.key.expires_at().millis_since(time)));
    data.activation_delay_ms = Some(saturate_to_u32(entry.key.activates.millis_since(time)));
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

/// Returns the cipher and key wrap transforms that all Rekey SAs use.
pub(crate) fn rekey_transforms() -> [Transform; 2] {
    [
        Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
        Transform::new_key_wrap(KEY_WRAP_ALGORITHM),
    ]
}

/// Returns the destination address and port for the Rekey SA policy.
///
/// The policy holds a single destination. Unicast rekeys go to each member's own address, so the
/// address is then left unspecified.
pub(crate) fn rekey_destination(group: &GroupPolicy) -> (IpAddr, u16) {
    match &group.rekey.transport {
        RekeyTransport::Multicast { address, port, .. } => (*address, *port),
        RekeyTransport::Unicast => (wire_policy::unspecified_address(4), GIKEV2_PORT),
    }
}

/// Builds the GSA policy of a Rekey SA at `time`.
///
/// `signature` is the rekey signature algorithm, as a DER AlgorithmIdentifier. Pass it for a
/// registration response, and pass `None` for a rekey (RFC 9838 §4.4.2.1.1).
pub fn build_rekey_sa_policy(
    sa: &RekeySa,
    group: &GroupPolicy,
    time: LogTime,
    signature: Option<&[u8]>,
) -> SaPolicy {
    let mut transforms = rekey_transforms().to_vec();
    transforms.extend(signature.map(Transform::new_rekey_signature_authentication));
    let (address, port) = rekey_destination(group);
    let source = if address.is_ipv4() { AddressRange::ANY_V4 } else { AddressRange::ANY_V6 };
    SaPolicy::Rekey(RekeySaPolicy {
        spi: sa.spi.into(),
        source: TrafficSelector { protocol: IPPROTO_UDP, ports: PortRange::ANY, addresses: source },
        destination: TrafficSelector {
            protocol: IPPROTO_UDP,
            ports: PortRange::from_port(port),
            addresses: AddressRange::from_address(address),
        },
        transforms,
        lifetime_seconds: Some(ceil_lifetime_seconds(sa.ends.millis_since(time))),
        initial_message_id: (sa.next_message_id > 0).then_some(sa.next_message_id),
        next_spis: Vec::new(),
        unknown: Vec::new(),
    })
}

/// Inputs for building the group-wide policy of a GSA payload.
#[derive(Clone, Copy)]
pub struct GroupWideParams<'a> {
    /// The group policy that the GSA payload announces.
    pub policy: &'a GroupPolicy,
    pub revision: u64,
    /// Rekey transport (unicast or multicast). Relevant if the GSA payload is sent in a rekey.
    pub transport: &'a RekeyTransport,
    pub associations: &'a GroupSaTable,
    pub pseudotime_ms: u64,
    pub deactivation_delay_ms: u32,
    /// Whether the recipient is assigned Sender-IDs. True only when a sender registers.
    pub assigns_sender_ids: bool,
    /// Whether the GSA payload includes the access list and the traffic direction.
    pub include_access_list: bool,
    /// Public half of the next rekey signing key. Set only while that key is being announced to
    /// members.
    pub next_signing_key: Option<&'a [u8]>,
}

/// Builds the group-wide policy of a GSA payload.
pub fn build_group_wide_policy(params: &GroupWideParams<'_>) -> GroupWidePolicy {
    let policy = params.policy;
    let span_ms = wire_policy::max_rekey_age_ms(&policy.rekey, params.transport);
    GroupWidePolicy {
        activation_delay_seconds: Some(ceil_seconds_u16(policy.activation_delay_ms)),
        deactivation_delay_seconds: Some(ceil_seconds_u16(params.deactivation_delay_ms)),
        sender_id_bits: params.assigns_sender_ids.then(|| u16::from(policy.sender_id_bits)),
        pseudotime_ms: Some(params.pseudotime_ms),
        access_list: params
            .include_access_list
            .then(|| wire_policy::build_access_list(policy, params.associations)),
        direction: params.include_access_list.then_some(match policy.direction {
            policy::Direction::Both => Direction::Both,
            policy::Direction::ReceiveOnly => Direction::ReceiveOnly,
        }),
        policy_revision: Some(params.revision),
        next_auth_key: params.next_signing_key.map(<[u8]>::to_vec),
        rekey_span_seconds: Some(ceil_seconds_u16(span_ms)),
        unknown: Vec::new(),
    }
}

/// Builds a GSA payload from SA policies and a group-wide policy.
pub fn build_gsa_payload(
    policies: Vec<SaPolicy>,
    group_wide: GroupWidePolicy,
) -> GroupSecurityAssociation {
    GroupSecurityAssociation { policies, group_wide: Some(group_wide) }
}

/// Converts a lifetime to whole seconds. Rounds up so that the SA does not expire early on the
/// member, and returns at least 1 because zero is not a valid lifetime.
pub(crate) fn ceil_lifetime_seconds(milliseconds: u64) -> u32 {
    u32::try_from(milliseconds.div_ceil(1_000).max(1)).unwrap_or(u32::MAX)
}

pub(crate) fn ceil_seconds_u16(milliseconds: u32) -> u16 {
    u16::try_from(milliseconds.div_ceil(1_000)).unwrap_or(u16::MAX)
}

fn saturate_to_u32(milliseconds: u64) -> u32 {
    u32::try_from(milliseconds).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keying_material::REKEY_KEYING_MATERIAL_LEN;
    use crds_base::policy::EspEncryption;
    use gikev2::crypto::aead::AeadAlgorithm;

    #[test]
    fn the_key_wrap_key_is_not_shorter_than_any_cipher_key_of_a_group() {
        let ciphers =
            [EspEncryption::Aes256Gcm, EspEncryption::Aes128Gcm, EspEncryption::ChaCha20Poly1305];
        let mut transforms: Vec<Transform> =
            ciphers.into_iter().flat_map(wire_policy::build_data_sa_transforms).collect();
        let sa = RekeySa {
            spi: crate::state::spi::RekeySaSpi([1; 16]),
            keying_material: crate::secret::SecretBytes::new(vec![0; REKEY_KEYING_MATERIAL_LEN]),
            next_message_id: 0,
            began: LogTime::ZERO,
            ends: LogTime::ZERO.plus_millis(60_000),
        };
        let group: GroupPolicy = serde_json::from_value(serde_json::json!({
            "name": "voice", "groupId": 7, "securityAssociations": [],
        }))
        .expect("a policy");
        let policy = build_rekey_sa_policy(&sa, &group, LogTime::ZERO, None);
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
        assert_eq!(keys.len(), 4, "expected three data SA ciphers and one Rekey SA cipher");
        assert!(keys.iter().all(|length| *length <= wrap), "{keys:?}");
        assert_eq!(wrap + 36, REKEY_KEYING_MATERIAL_LEN);
    }
}
