//! Converts a GDOI policy to a G-IKEv2 GSA payload, so that both protocols share the code that
//! applies policies. Also detects unsupported TEKs.
//!
//! The result resembles a GSA from a third-party key server.

use gdoi::wire::{
    AddressPreservation, Direction, Encapsulation, Endpoint, EspTransform, GroupPolicy, KekPolicy,
    SenderIds, TekPolicy, TekSelector,
};
use gikev2::wire::{
    self, DataSaPolicy, EncryptionId, GroupSecurityAssociation, GroupWidePolicy, PortRange,
    RekeySaPolicy, SaPolicy, TrafficSelector, Transform,
};

use crate::esp::Spi;
use crate::ip::protocol::UDP;

/// Destination port for rekeys if the KEK policy specifies no port (RFC 6407 §2.2).
const DEFAULT_REKEY_PORT: u16 = 848;

/// A TEK that this member cannot use.
#[derive(Debug, thiserror::Error)]
#[error("SA {spi}: {problem}")]
pub(super) struct UnsupportedTek {
    pub(super) spi: Spi,
    /// An error message that names the unsupported setting and explains how to fix it.
    problem: &'static str,
}

/// Returns the TEKs of `policy` that this member cannot use.
pub(super) fn find_unsupported_teks(policy: &GroupPolicy) -> impl Iterator<Item = UnsupportedTek> {
    policy.teks.iter().filter_map(|tek| {
        Some(UnsupportedTek {
            spi: Spi(tek.spi.0),
            problem: describe_unsupported_setting(tek, &policy.teks)?,
        })
    })
}

fn describe_unsupported_setting(tek: &TekPolicy, all: &[TekPolicy]) -> Option<&'static str> {
    Some(if !matches!(tek.transform, EspTransform::AesGcm(_)) {
        "AES-CBC with HMAC is not supported; choose AES-GCM at the key server"
    } else if tek.encapsulation != Encapsulation::Tunnel {
        "transport mode is not supported; choose tunnel mode at the key server"
    } else if tek.address_preservation != AddressPreservation::Both {
        "only full address preservation is supported; configure the key server to preserve source and destination"
    } else if all.iter().filter(|other| other.spi == tek.spi).count() > 1 {
        "several rules share this AES-GCM key; the key server must use a separate key for each rule (RFC 6407 §3.5)"
    } else if tek.direction == Direction::Receive && !is_receive_only(all) {
        "this SA is receive-only but other SAs are not; give all SAs of the group the same direction"
    } else {
        return None;
    })
}

fn is_receive_only(teks: &[TekPolicy]) -> bool {
    teks.iter().all(|tek| tek.direction == Direction::Receive)
}

/// Converts a GDOI policy to a GSA payload. The policy must contain only supported TEKs (see
/// [`find_unsupported_teks`]).
pub(super) fn to_gsa(
    policy: &GroupPolicy,
    senders: Option<&SenderIds>,
) -> GroupSecurityAssociation {
    let delays = policy.group_wide.unwrap_or_default();
    let direction = if is_receive_only(&policy.teks) {
        wire::Direction::ReceiveOnly
    } else {
        wire::Direction::Both
    };
    let rekey = policy.kek.iter().map(to_rekey_sa_policy).map(SaPolicy::Rekey);
    let data = policy.teks.iter().map(to_data_sa_policy).map(SaPolicy::Data);
    GroupSecurityAssociation {
        policies: rekey.chain(data).collect(),
        group_wide: Some(GroupWidePolicy {
            activation_delay_seconds: delays.activation_delay_seconds,
            deactivation_delay_seconds: delays.deactivation_delay_seconds,
            sender_id_bits: senders.map(|senders| senders.bits.into()),
            direction: (!policy.teks.is_empty()).then_some(direction),
            ..GroupWidePolicy::default()
        }),
    }
}

/// Returns a group policy (GSA) that blocks `traffic`. The policy requires encryption but lists no
/// algorithms, so no SA can be installed.
pub(super) fn build_blocking_gsa(
    traffic: impl IntoIterator<Item = TekSelector>,
) -> GroupSecurityAssociation {
    let policy = |traffic| SaPolicy::Data(build_esp_policy(wire::Spi::ZERO, traffic, Vec::new()));
    GroupSecurityAssociation {
        policies: traffic.into_iter().map(policy).collect(),
        group_wide: Some(GroupWidePolicy {
            direction: Some(wire::Direction::Both),
            ..GroupWidePolicy::default()
        }),
    }
}

/// Converts a GDOI KEK policy to a Rekey SA policy. Only the destination address and port are used
/// afterwards. The GROUPKEY-PUSH receiver handles the other KEK settings.
fn to_rekey_sa_policy(kek: &KekPolicy) -> RekeySaPolicy {
    let port = Some(kek.destination.port).filter(|port| *port != 0);
    let destination = Endpoint { port: port.unwrap_or(DEFAULT_REKEY_PORT), ..kek.destination };
    RekeySaPolicy {
        spi: kek.spi,
        source: to_traffic_selector(UDP, kek.source),
        destination: to_traffic_selector(UDP, destination),
        transforms: Vec::new(),
        lifetime_seconds: Some(kek.lifetime_seconds),
        initial_message_id: None,
        next_spis: Vec::new(),
        unknown: Vec::new(),
    }
}

fn to_data_sa_policy(tek: &TekPolicy) -> DataSaPolicy {
    let transforms = match tek.transform {
        EspTransform::AesGcm(length) => {
            let bits = u16::try_from(length.byte_len() * 8).ok();
            vec![Transform::new_encryption(EncryptionId::AES_GCM_16, bits)]
        }
        // Return no transforms, because AES-CBC is unsupported. An SA without transforms is never
        // installed.
        EspTransform::AesCbc(..) => Vec::new(),
    };
    DataSaPolicy {
        lifetime_seconds: Some(tek.lifetime_seconds),
        lifetime_kilobytes: tek.lifetime_kilobytes.filter(|it| *it != 0).map(u64::from),
        encapsulation: Some(wire::Encapsulation::Raw),
        ..build_esp_policy(tek.spi, tek.into(), transforms)
    }
}

fn build_esp_policy(
    spi: wire::Spi,
    traffic: TekSelector,
    transforms: Vec<Transform>,
) -> DataSaPolicy {
    let source = to_traffic_selector(traffic.protocol, traffic.source);
    let destination = to_traffic_selector(traffic.protocol, traffic.destination);
    DataSaPolicy::new_esp(spi, source, destination, transforms)
}

fn to_traffic_selector(protocol: u8, endpoint: Endpoint) -> TrafficSelector {
    TrafficSelector {
        protocol,
        ports: match endpoint.port {
            0 => PortRange::ANY,
            port => PortRange::from_port(port),
        },
        addresses: endpoint.addresses,
    }
}
