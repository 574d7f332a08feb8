//! Validates that GDOI can express the policy of a group that allows GDOI.

use ipnet::IpNet;

use super::Findings;
use crate::policy::{
    Action, AntiReplay, Encapsulation, EspEncryption, GroupPolicy, RekeyTransport, Rule,
    SecurityAssociationPolicy, SignatureAlgorithm,
};

/// Validates that a group with GDOI enabled uses only features that GDOI supports, and that only
/// GDOI-only groups use AES-CBC.
pub(super) fn validate(group: &GroupPolicy, findings: &mut Findings) {
    for (index, association) in group.security_associations.iter().enumerate() {
        if association.encryption.is_cbc() && !group.registration.is_gdoi_only() {
            findings.add(
                format!("securityAssociations[{index}].encryption"),
                format!("{:?}", association.encryption),
                "only routers have AES-CBC, so the group must admit nothing but GDOI",
                "use Aes256Gcm, or set registration.gdoi.mode to Only (in a group policy: registration.gdoi, and no registration.proposals)",
            );
        }
    }
    if group.registration.gdoi.is_none() {
        return;
    }
    let mut refuse = |field: String, value: String, rule: &str, remedy: &str| {
        findings.add(
            field,
            value,
            format!("with registration.gdoi {rule}"),
            remedy,
        );
    };
    if group.prestaged_keys > 0 {
        refuse(
            "prestagedKeys".to_owned(),
            group.prestaged_keys.to_string(),
            "no key may be there before its time, since routers would use it at once",
            "set it to 0",
        );
    }
    if group.rekey.signature != SignatureAlgorithm::RsaPss3072 {
        refuse(
            "rekey.signature".to_owned(),
            "Ed25519".to_owned(),
            "it must be an RSA key that signs",
            "use RsaPss3072",
        );
    }
    for (index, association) in group.security_associations.iter().enumerate() {
        let field = |name: &str| format!("securityAssociations[{index}].{name}");
        if association.encryption == EspEncryption::ChaCha20Poly1305 {
            refuse(
                field("encryption"),
                "ChaCha20Poly1305".to_owned(),
                "it must be an algorithm that routers have",
                "use Aes256Gcm or Aes128Gcm",
            );
        }
        if association.encapsulation != Encapsulation::Raw {
            refuse(
                field("encapsulation"),
                "Udp".to_owned(),
                "packets must travel as routers send them",
                "set it to Raw",
            );
        }
        if matches!(association.anti_replay, AntiReplay::TimeBased { .. }) {
            refuse(
                field("antiReplay"),
                "TimeBased".to_owned(),
                "packets cannot carry their time",
                "use Counter or Disabled",
            );
        }
        if let Some(what) = unspeakable(association, &group.rekey.transport) {
            refuse(
                field("rules"),
                what.to_owned(),
                "an association has one Permit rule for each IP family and no Deny rule, with one port or all on each side",
                "make a security association of each Permit rule, and leave Deny rules to the routers",
            );
        }
    }
}

/// Describes the first feature of the association's rules that GDOI cannot express, if any. A GDOI
/// policy has only one source and one destination.
fn unspeakable(
    association: &SecurityAssociationPolicy,
    transport: &RekeyTransport,
) -> Option<&'static str> {
    // Routers never encrypt rekeys, so a Deny rule for the rekey address can be ignored.
    let of_rekeys = |rule: &Rule| match transport {
        RekeyTransport::Unicast => false,
        RekeyTransport::Multicast { address, .. } => {
            rule.action == Action::Deny && rule.destination == IpNet::from(*address)
        }
    };
    let rules = association.rules.iter().filter(|rule| !of_rekeys(rule));
    let rules: Vec<&Rule> = rules.collect();
    let ports = |ports: &[(u16, u16)]| {
        ports.len() > 1 || ports.iter().any(|(lowest, highest)| lowest != highest)
    };
    let of_ipv4 = rules.iter().filter(|rule| rule.source.addr().is_ipv4());
    let of_ipv4 = of_ipv4.count();
    if rules.iter().any(|rule| rule.action == Action::Deny) {
        Some("with a Deny rule")
    } else if of_ipv4 > 1 || rules.len() - of_ipv4 > 1 {
        Some("with several Permit rules")
    } else {
        let mut rules = rules.iter();
        rules
            .any(|rule| ports(&rule.source_ports) || ports(&rule.destination_ports))
            .then_some("with several ports")
    }
}
