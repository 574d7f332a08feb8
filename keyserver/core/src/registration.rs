//! Authorises registrations and builds the policy and keys that a new member receives
//! (RFC 9838 §2.3).

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds_base::identity::{IdentityKind, IdentityPattern};
use crds_base::policy::{
    AntiReplay, Encapsulation, EspEncryption, GroupPolicy, RekeyTransport, SignatureAlgorithm,
};
use gikev2::crypto::PeerCertificate;
use gikev2::responder::{
    RegistrationRejection, RegistrationRequest, RegistrationResponse, RegistrationResponseKeys,
    RekeySaKeyMaterial, RekeySaSpiAndKey,
};
use gikev2::wire::{Proposal, ProtocolId, Transform};

use crate::audit::RejectionCause;
use crate::group_policy::{self, GroupWideParams};
use crate::identity::MemberIdentity;
use crate::ike_proposal::convert_ike_proposal;
use crate::keying_material;
use crate::log_time::LogTime;
use crate::outcome::{CommandError, Outcome};
use crate::rekey::signing;
use crate::state::group::Group;
use crate::wire_policy;

/// Checks whether an authenticated G-IKEv2 member may join the group.
///
/// An authorised registration can still fail when Raft applies it. The member may have been evicted
/// by then, or the group may be out of Sender-IDs or LKH leaves.
///
/// The error is meant for the audit log. [`to_wire_rejection`] converts it into the response to the
/// member.
pub fn authorise_gikev2(
    group: &Group,
    identity: &MemberIdentity,
    request: &RegistrationRequest,
) -> Result<(), RejectionCause> {
    let certificate = request.certificate.as_ref();
    check_identity_and_address(group, identity, certificate, request.remote.ip())?;
    if group.policy.registration.is_gdoi_only() {
        return Err(RejectionCause::Protocol);
    }
    let mut accepted = group.policy.registration.proposals.iter();
    if !accepted.any(|proposal| convert_ike_proposal(*proposal) == request.proposal) {
        // IKE may have negotiated a weaker proposal that another group on this key server allows.
        // That proposal must not give access to this group, so reject the registration.
        return Err(RejectionCause::Proposal);
    }
    if let Some(capabilities) = &request.capabilities
        && !supports_policy(capabilities, &group.policy)
    {
        return Err(RejectionCause::Capabilities);
    }
    if !request.private_extensions {
        check_third_party_compatible(&group.policy)?;
    }
    if group.rekey_sa.is_none() || group.signing_key.is_none() {
        return Err(RejectionCause::NoKeys);
    }
    Ok(())
}

/// Checks whether an authenticated GDOI member may join the group.
pub fn authorise_gdoi(
    group: &Group,
    identity: &MemberIdentity,
    certificate: Option<&PeerCertificate>,
    address: IpAddr,
) -> Result<(), RejectionCause> {
    if group.policy.registration.gdoi.is_none() {
        return Err(RejectionCause::Protocol);
    }
    check_identity_and_address(group, identity, certificate, address)
}

/// Returns whether the member's credentials would also allow a GDOI registration with this group.
pub fn is_gdoi_capable(
    group: &Group,
    identity: &MemberIdentity,
    certificate: Option<&PeerCertificate>,
) -> bool {
    group.policy.registration.gdoi.is_some()
        && match certificate {
            Some(certificate) => certificate.public_key().is_rsa(),
            None => identity.kind() == Some(IdentityKind::Address),
        }
}

/// Checks that the group's policy allows the member's identity and source `address`, and that the
/// member has not been evicted.
fn check_identity_and_address(
    group: &Group,
    identity: &MemberIdentity,
    certificate: Option<&PeerCertificate>,
    address: IpAddr,
) -> Result<(), RejectionCause> {
    let authorization = &group.policy.authorization;
    // Apply the identity pattern `Address:*` only to routers that use a pre-shared key. It must not
    // match a member with a certificate, even if the certificate contains an IP address.
    let is_psk_wildcard = |pattern: &IdentityPattern| {
        group.policy.registration.gdoi.is_some()
            && (pattern.kind, pattern.value.as_str()) == (IdentityKind::Address, "*")
    };
    let matches_pattern = |kind| {
        authorization
            .identities
            .iter()
            .filter(|pattern| certificate.is_none() || !is_psk_wildcard(pattern))
            .any(|pattern| pattern.matches(kind, identity.text_without_kind()))
    };
    // Match `FqdnByPreSharedKey` patterns only if the member used a pre-shared key. The same key
    // server may accept certificates for other groups.
    let is_psk_fqdn = identity.kind() == Some(IdentityKind::Fqdn) && certificate.is_none();
    let admitted = authorization.identities.is_empty()
        || identity.kind().is_some_and(matches_pattern)
        || (is_psk_fqdn && matches_pattern(IdentityKind::FqdnByPreSharedKey));
    if !admitted {
        return Err(RejectionCause::Identity);
    }
    let address = address.to_canonical();
    let networks = &authorization.addresses;
    if !networks.is_empty() && !networks.iter().any(|net| net.contains(&address)) {
        return Err(RejectionCause::Address);
    }
    // Check every name in the certificate, so that a member evicted under one name cannot rejoin
    // under another.
    let evicted = group.members.evicted_identities();
    let mut names = certificate.into_iter().flat_map(MemberIdentity::identities_in_certificate);
    if evicted.contains(identity) || names.any(|name| evicted.contains(&name)) {
        return Err(RejectionCause::Evicted);
    }
    Ok(())
}

/// Maps a rejection cause to the error notification that is sent to the member.
pub fn to_wire_rejection(cause: RejectionCause) -> RegistrationRejection {
    match cause {
        RejectionCause::GroupNotFound | RejectionCause::NonNumericGroupId => {
            RegistrationRejection::InvalidGroupId
        }
        RejectionCause::Identity | RejectionCause::Address | RejectionCause::Evicted => {
            RegistrationRejection::AuthorizationFailed
        }
        RejectionCause::Proposal
        | RejectionCause::Protocol
        | RejectionCause::Rules
        | RejectionCause::Capabilities
        | RejectionCause::Encapsulation
        | RejectionCause::AntiReplay
        | RejectionCause::RekeyTransport => RegistrationRejection::NoProposalChosen,
        RejectionCause::NoKeys
        | RejectionCause::RateLimited
        | RejectionCause::NoQuorum
        | RejectionCause::SenderIdsExhausted
        | RejectionCause::Full
        | RejectionCause::TimedOut
        | RejectionCause::Internal => RegistrationRejection::RegistrationFailed,
    }
}

/// Extracts the registration ID or the rejection cause from the outcome of a `Register` command.
pub(crate) fn registration_id_from_outcome(outcome: &Outcome) -> Result<u64, RejectionCause> {
    match outcome {
        Outcome::Registered { registration_id, .. } => Ok(*registration_id),
        Outcome::Refused(error) => Err(to_rejection_cause(*error)),
        _ => Err(RejectionCause::Internal),
    }
}

/// Maps an error from the replicated state machine to a registration rejection cause.
fn to_rejection_cause(error: CommandError) -> RejectionCause {
    match error {
        CommandError::GroupNotFound => RejectionCause::GroupNotFound,
        CommandError::NoKeys => RejectionCause::NoKeys,
        CommandError::SenderIdsExhausted => RejectionCause::SenderIdsExhausted,
        CommandError::GroupFull => RejectionCause::Full,
        CommandError::Evicted => RejectionCause::Evicted,
        CommandError::GroupIdTaken
        | CommandError::GroupIdImmutable
        | CommandError::SigningKeyConflict
        | CommandError::SpiTaken
        | CommandError::Inconsistent
        | CommandError::Overtaken => RejectionCause::Internal,
    }
}

/// Builds the registration response for a member: the policy and the keys at `time`, with their
/// remaining lifetimes.
///
/// Returns `None` if the registration or the group's keys no longer exist.
pub fn build_registration_response(
    group: &Group,
    registration_id: u64,
    time: LogTime,
) -> Option<RegistrationResponse> {
    let member = group.members.get(registration_id).filter(|member| member.epoch == group.epoch)?;
    // A third-party member learns an SA's traffic selectors only together with a key. If an SA has
    // no key, the member would send that SA's traffic unencrypted, so fail the registration.
    // `acknowledges` is false only for third-party members.
    if !member.acknowledges && !group_policy::has_key_for_every_sa(&group.associations, time) {
        return None;
    }
    let rekey_sa = group.rekey_sa.as_ref()?;
    let signing_key = group.signing_key.as_ref()?;
    let algorithm = signing::algorithm_identifier(signing_key.algorithm);
    let keys = keying_material::extract_gikev2_keys(&rekey_sa.keying_material);
    let tree = group.tree.tree();
    let path = tree.build_registration_keys(member.leaf, &keys).ok()?;
    let mut response = build_response_without_rekey_sa(group, member.sender_ids.clone(), time);
    let policy =
        group_policy::build_rekey_sa_policy(rekey_sa, &group.policy, time, Some(&algorithm));
    response.gsa.policies.insert(0, policy);
    response.keys.rekey = Some(RekeySaSpiAndKey {
        spi: rekey_sa.spi.into(),
        key: RekeySaKeyMaterial::Wrapped(path.sa_key),
    });
    response.keys.plain_wrap_keys = vec![(path.leaf_key_id, path.leaf_key)];
    response.keys.wrap_keys = path.wrap_keys;
    response.keys.auth_key = Some(signing_key.public_key.clone());
    response.registration_id = registration_id;
    Some(response)
}

/// Builds a registration response with the policy and traffic keys at `time`, but without a Rekey
/// SA. The registration ID is 0, which means unassigned.
pub(crate) fn build_response_without_rekey_sa(
    group: &Group,
    sender_ids: Vec<u32>,
    time: LogTime,
) -> RegistrationResponse {
    let keys = group_policy::current_and_staged_keys(&group.associations, time);
    let policies =
        keys.iter().map(|entry| group_policy::build_data_sa_policy(entry, time)).collect();
    let group_wide = group_policy::build_group_wide_policy(&GroupWideParams {
        policy: &group.policy,
        revision: group.policy_revision,
        transport: &group.policy.rekey.transport,
        associations: &group.associations,
        pseudotime_ms: group.pseudotime_ms(time),
        deactivation_delay_ms: group.policy.deactivation_delay_ms,
        assigns_sender_ids: !sender_ids.is_empty(),
        include_access_list: true,
        next_signing_key: group.announced_signing_key(),
    });
    RegistrationResponse {
        gsa: group_policy::build_gsa_payload(policies, group_wide),
        keys: RegistrationResponseKeys {
            data: keys
                .iter()
                .map(|entry| (entry.key.spi.into(), entry.key.keying_material.to_secret()))
                .collect(),
            sender_ids,
            ..RegistrationResponseKeys::default()
        },
        registration_id: 0,
    }
}

/// Checks that standard G-IKEv2 can express the policy without getvpn's private attributes.
/// Otherwise a third-party member would register and then send packets that all other members drop.
fn check_third_party_compatible(policy: &GroupPolicy) -> Result<(), RejectionCause> {
    let associations = || policy.security_associations.iter();
    if associations().any(|it| it.encapsulation != Encapsulation::Raw) {
        return Err(RejectionCause::Encapsulation);
    }
    if associations().any(|it| matches!(it.anti_replay, AntiReplay::TimeBased { .. })) {
        return Err(RejectionCause::AntiReplay);
    }
    if !associations().all(wire_policy::has_exact_selectors) {
        return Err(RejectionCause::Rules);
    }
    match policy.rekey.transport {
        RekeyTransport::Multicast { .. } => Ok(()),
        RekeyTransport::Unicast => Err(RejectionCause::RekeyTransport),
    }
}

/// Returns whether the member supports the group's algorithms, according to its SAg payload
/// (RFC 9838 §4.3).
///
/// Proposals with the same number form a set. One set must cover both the ESP ciphers and the Rekey
/// SA's algorithms.
fn supports_policy(capabilities: &[Proposal], policy: &GroupPolicy) -> bool {
    let numbers: BTreeSet<u8> = capabilities.iter().map(|it| it.number).collect();
    numbers.into_iter().any(|number| {
        let proposals_for = |protocol| {
            capabilities
                .iter()
                .filter(move |proposal| proposal.number == number && proposal.protocol == protocol)
        };
        let supports_ciphers = policy.security_associations.iter().all(|association| {
            proposals_for(ProtocolId::ESP)
                .any(|proposal| supports_esp_cipher(proposal, association.encryption))
        });
        // Accept any rekey algorithms if the member sent no GIKE_UPDATE proposal.
        let mut rekey = proposals_for(ProtocolId::GIKE_UPDATE).peekable();
        supports_ciphers
            && (rekey.peek().is_none()
                || rekey.any(|it| supports_rekey_algorithms(it, policy.rekey.signature)))
    })
}

fn supports_esp_cipher(proposal: &Proposal, encryption: EspEncryption) -> bool {
    let [cipher, sequence_numbers] = wire_policy::build_data_sa_transforms(encryption);
    has_transform(proposal, &cipher) && allows_transform(proposal, &sequence_numbers)
}

fn supports_rekey_algorithms(proposal: &Proposal, signature: SignatureAlgorithm) -> bool {
    let signature = signing::algorithm_identifier(signature);
    let [cipher, key_wrap] = group_policy::rekey_transforms();
    has_transform(proposal, &key_wrap)
        && allows_transform(proposal, &cipher)
        && allows_transform(proposal, &Transform::new_rekey_signature_authentication(&signature))
}

/// Returns whether the proposal lists the `required` transform.
fn has_transform(proposal: &Proposal, required: &Transform) -> bool {
    proposal.transforms_of_type(required.transform_type).any(|transform| transform == required)
}

/// Returns whether the proposal allows the given transform. A proposal that omits a transform type
/// allows every transform of that type.
fn allows_transform(proposal: &Proposal, required: &Transform) -> bool {
    proposal.transforms_of_type(required.transform_type).next().is_none()
        || has_transform(proposal, required)
}
