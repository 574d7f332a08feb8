//! Builds the group policy for the key servers from a group's accepted resources.

mod authorization;
pub mod registration;

use std::net::IpAddr;

use crds::policy::{
    Action, AntiReplay, Direction, Encapsulation, EspEncryption, GroupPolicy, PolicyError,
    RekeyPolicy, RekeyTransport, Rule, SecurityAssociationPolicy, SignatureAlgorithm,
};
use crds::v1alpha1::{
    AntiReplayMode, Direction as ResourceDirection, Encapsulation as Form, Encryption, Keying,
    RekeySignature, RekeyTransport as Transport, SecurityAssociation,
};
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::objects::fingerprint;
use crate::objects::list_utils::join;
use crate::resources::flow::FlowParseError;
use crate::resources::group::ValidatedGroup;
use crate::resources::rule_expansion::expand_rule;
pub use authorization::restrict_to_namespaces;

/// Default window for time-based anti-replay, in milliseconds.
const DEFAULT_ANTI_REPLAY_WINDOW_MS: u32 = 5_000;
/// Name of the implicit rule that exempts multicast rekeys from ESP encryption.
pub const REKEY_EXEMPTION_RULE_NAME: &str = "implicit.rekey-address";
/// Name prefix of the rules that the operator adds. User-defined names cannot contain a dot, so
/// they cannot collide.
const IMPLICIT_RULE_NAME_PREFIX: &str = "implicit.";

/// An error converting resources into a group policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// A rule has an invalid CIDR or port range. In a cluster, the API server rejects such values.
    #[error("SecurityAssociation `{association}`: rule `{rule}`: `{field}`: {cause}")]
    Rule {
        association: String,
        rule: String,
        /// Name of the invalid field in the rule.
        field: &'static str,
        cause: FlowParseError,
    },
    #[error("`{field}` is {value}, which is out of range")]
    OutOfRange { field: &'static str, value: i64 },
    /// The multicast rekey address is not a valid IP address.
    #[error("`rekey.multicast.address` is `{0}`, which is not an IP address")]
    Address(String),
    #[error("`authorization.addresses` contains `{0}`, which is not a CIDR")]
    AuthorizedCidr(String),
    #[error("cannot build the group policy: `{0}` is required")]
    Missing(&'static str),
    #[error("the key servers would reject the policy: {}", join(.0, "; "))]
    InvalidPolicy(Vec<PolicyError>),
}

/// Builds the group policy. The same resources always produce the same policy.
///
/// # Errors
/// Returns [`BuildError`] for an invalid value. This cannot happen with objects that the API server
/// has validated.
pub fn build(validated: &ValidatedGroup<'_>) -> Result<GroupPolicy, BuildError> {
    let spec = &validated.group.spec;
    let rekey = build_rekey_policy(validated)?;
    let mut associations = validated
        .associations
        .iter()
        .map(|association| build_sa_policy(validated, association))
        .collect::<Result<Vec<_>, _>>()?;
    // A rekey delivers traffic keys, so members must be able to read it without those keys. Exempt
    // multicast rekeys from ESP with a rule that precedes all others.
    if let (RekeyTransport::Multicast { address, .. }, Some(first)) =
        (&rekey.transport, associations.first_mut())
    {
        first.rules.insert(0, build_rekey_exemption_rule(*address));
    }
    let policy = GroupPolicy {
        name: require_object_name(&validated.group.metadata)?,
        group_id: convert_int_field("groupID", spec.group_id)?,
        direction: match spec.direction {
            ResourceDirection::Bidirectional => Direction::Both,
            ResourceDirection::ReceiveOnly => Direction::ReceiveOnly,
        },
        sender_id_bits: convert_int_field("traffic.senderIDBits", spec.traffic.sender_id_bits)?,
        prestaged_keys: convert_int_field("traffic.prestagedKeys", spec.traffic.prestaged_keys)?,
        activation_delay_ms: seconds_to_millis(
            "traffic.activationDelaySeconds",
            spec.traffic.activation_delay_seconds,
        )?,
        deactivation_delay_ms: seconds_to_millis(
            "traffic.deactivationDelaySeconds",
            spec.traffic.deactivation_delay_seconds,
        )?,
        authorization: authorization::build_authorization(validated.group)?,
        registration: registration::build_registration_policy(&spec.registration)?,
        rekey,
        security_associations: associations,
    };
    policy.validate().map_err(BuildError::InvalidPolicy)?;
    Ok(policy)
}

/// Like [`build`], but the policy also rejects certificates that the operator issued for other
/// groups.
///
/// A key server that serves several groups trusts the CAs of all of them. A member of one group
/// could otherwise use its certificate to join another.
pub fn build_with_group_isolation(
    validated: &ValidatedGroup<'_>,
) -> Result<GroupPolicy, BuildError> {
    let mut policy = build(validated)?;
    authorization::restrict_to_group_certificates(validated.group, &mut policy.authorization);
    Ok(policy)
}

/// A summary of a policy for the group's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicySummary {
    /// Number of permit rules, including the generated reverse-direction rules.
    pub permit_rules: usize,
    /// Number of IPsec SAs on each member: one per direction for each permit rule.
    pub security_associations: usize,
    /// Number of rules that the operator added.
    pub implicit_rules: usize,
    /// The security associations that have pair keys.
    pub pair_keys: Vec<String>,
    /// The policy's fingerprint.
    pub revision: String,
    /// The security properties that the policy gives up by allowing GDOI.
    pub gdoi_losses: Vec<&'static str>,
}

/// Summarizes `policy` for the group's status.
pub fn summarize(policy: &GroupPolicy) -> PolicySummary {
    let permits = policy.rules().filter(|rule| rule.action == Action::Permit);
    let permit_rules = permits.count();
    PolicySummary {
        permit_rules,
        security_associations: 2 * permit_rules,
        implicit_rules: policy
            .rules()
            .filter(|rule| rule.name.starts_with(IMPLICIT_RULE_NAME_PREFIX))
            .count(),
        pair_keys: policy.pair_associations().map(|it| it.name.clone()).collect(),
        revision: compute_revision_hash(policy),
        gdoi_losses: policy.gdoi_losses(),
    }
}

/// Returns the policy's fingerprint, which is stable across machines and operator versions.
pub fn compute_revision_hash(policy: &GroupPolicy) -> String {
    fingerprint::hash_hex(policy)
}

/// Returns the policy to push while a switch to pair keys waits. `active` has no pair keys, so the
/// result weakens nothing.
pub fn with_previous_keying(desired: &GroupPolicy, active: &GroupPolicy) -> GroupPolicy {
    let mut policy = desired.clone();
    for association in &mut policy.security_associations {
        if association.encryption == EspEncryption::Aes256GcmPairs {
            let previous =
                active.security_associations.iter().find(|old| old.name == association.name);
            association.encryption =
                previous.map_or(EspEncryption::Aes256Gcm, |old| old.encryption);
        }
    }
    policy
}

fn require_object_name(object: &ObjectMeta) -> Result<String, BuildError> {
    let name = object.name.clone();
    name.ok_or(BuildError::Missing("metadata.name"))
}

pub(crate) fn convert_int_field<T: TryFrom<i32>>(
    field: &'static str,
    value: i32,
) -> Result<T, BuildError> {
    T::try_from(value).map_err(|_| BuildError::OutOfRange { field, value: value.into() })
}

fn seconds_to_millis(field: &'static str, seconds: i32) -> Result<u32, BuildError> {
    convert_int_field::<u32>(field, seconds)?
        .checked_mul(1000)
        .ok_or(BuildError::OutOfRange { field, value: seconds.into() })
}

fn build_rekey_exemption_rule(address: IpAddr) -> Rule {
    let any: IpNet = match address {
        IpAddr::V4(_) => IpNet::V4(ipnet::Ipv4Net::default()),
        IpAddr::V6(_) => IpNet::V6(ipnet::Ipv6Net::default()),
    };
    Rule {
        name: REKEY_EXEMPTION_RULE_NAME.to_owned(),
        action: Action::Deny,
        protocol: Some(17),
        source: any,
        destination: IpNet::from(address),
        source_ports: Vec::new(),
        destination_ports: Vec::new(),
    }
}

fn build_rekey_policy(validated: &ValidatedGroup<'_>) -> Result<RekeyPolicy, BuildError> {
    let rekey = &validated.group.spec.rekey;
    let transport = match rekey.transport {
        Transport::Unicast => RekeyTransport::Unicast,
        Transport::Multicast => {
            let multicast =
                rekey.multicast.as_ref().ok_or(BuildError::Missing("rekey.multicast"))?;
            RekeyTransport::Multicast {
                address: multicast
                    .address
                    .parse()
                    .map_err(|_| BuildError::Address(multicast.address.clone()))?,
                port: convert_int_field("rekey.multicast.port", multicast.port)?,
                hop_limit: convert_int_field("rekey.multicast.hopLimit", multicast.hop_limit)?,
                interface: multicast.interface_name.clone(),
            }
        }
    };
    Ok(RekeyPolicy {
        transport,
        kek_lifetime_seconds: convert_int_field(
            "rekey.kekLifetimeSeconds",
            rekey.kek_lifetime_seconds,
        )?,
        lead_time_seconds: convert_int_field("rekey.leadTimeSeconds", rekey.lead_time_seconds)?,
        retransmit_attempts: convert_int_field(
            "rekey.retransmit.attempts",
            rekey.retransmit.attempts,
        )?,
        retransmit_period_ms: seconds_to_millis(
            "rekey.retransmit.periodSeconds",
            rekey.retransmit.period_seconds,
        )?,
        batch_size: convert_int_field("rekey.unicast.batchSize", rekey.unicast.batch_size)?,
        acknowledgement_timeout_ms: seconds_to_millis(
            "rekey.unicast.acknowledgementTimeoutSeconds",
            rekey.unicast.acknowledgement_timeout_seconds,
        )?,
        eviction_threshold: convert_int_field(
            "rekey.unicast.evictionThreshold",
            rekey.unicast.eviction_threshold,
        )?,
        signature: match rekey.signature {
            RekeySignature::RsaPss3072 => SignatureAlgorithm::RsaPss3072,
            RekeySignature::Ed25519 => SignatureAlgorithm::Ed25519,
        },
    })
}

fn build_sa_policy(
    validated: &ValidatedGroup<'_>,
    association: &SecurityAssociation,
) -> Result<SecurityAssociationPolicy, BuildError> {
    let spec = &association.spec;
    let traffic = &validated.group.spec.traffic;
    let name = require_object_name(&association.metadata)?;
    let mut rules = Vec::new();
    for rule in &spec.rules {
        let rule_error = |(field, cause)| BuildError::Rule {
            association: name.clone(),
            rule: rule.name.clone(),
            field,
            cause,
        };
        rules.extend(expand_rule(rule).map_err(rule_error)?);
    }
    let seconds = spec.lifetime_seconds.unwrap_or(traffic.lifetime_seconds);
    let kilobytes = spec.lifetime_kilobytes.unwrap_or(traffic.lifetime_kilobytes);
    Ok(SecurityAssociationPolicy {
        name,
        order: convert_int_field("order", spec.order)?,
        encryption: match spec.transform.encryption {
            _ if spec.transform.keying == Keying::Pairs => EspEncryption::Aes256GcmPairs,
            Encryption::Aes256Gcm => EspEncryption::Aes256Gcm,
            Encryption::Aes128Gcm => EspEncryption::Aes128Gcm,
            Encryption::ChaCha20Poly1305 => EspEncryption::ChaCha20Poly1305,
            Encryption::Aes256CbcSha256 => EspEncryption::Aes256CbcSha256,
            Encryption::Aes128CbcSha256 => EspEncryption::Aes128CbcSha256,
            Encryption::Aes256CbcSha1 => EspEncryption::Aes256CbcSha1,
            Encryption::Aes128CbcSha1 => EspEncryption::Aes128CbcSha1,
        },
        lifetime_ms: u64::from(seconds_to_millis("lifetimeSeconds", seconds)?),
        lifetime_kilobytes: u64::try_from(kilobytes)
            .map_err(|_| BuildError::OutOfRange { field: "lifetimeKilobytes", value: kilobytes })?,
        anti_replay: match spec.anti_replay.mode {
            AntiReplayMode::Disabled => AntiReplay::Disabled,
            AntiReplayMode::Counter => AntiReplay::Counter,
            AntiReplayMode::TimeBased => {
                AntiReplay::TimeBased { window_ms: anti_replay_window_ms(association)? }
            }
        },
        encapsulation: match spec.transform.encapsulation {
            Form::Udp => Encapsulation::Udp,
            Form::Esp => Encapsulation::Raw,
        },
        rules,
    })
}

fn anti_replay_window_ms(association: &SecurityAssociation) -> Result<u32, BuildError> {
    let anti_replay = &association.spec.anti_replay;
    match (anti_replay.window_seconds, anti_replay.window_milliseconds) {
        (Some(seconds), _) => seconds_to_millis("antiReplay.windowSeconds", seconds),
        (None, Some(window)) => convert_int_field("antiReplay.windowMilliseconds", window),
        (None, None) => Ok(DEFAULT_ANTI_REPLAY_WINDOW_MS),
    }
}
