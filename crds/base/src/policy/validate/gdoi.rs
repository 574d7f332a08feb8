//! Policy validation for groups that enable GDOI.

use ipnet::IpNet;

use super::PolicyErrors;
use crate::policy::{
    Action, AntiReplay, Encapsulation, EspEncryption, GroupPolicy, RekeyTransport, Rule,
    SecurityAssociationPolicy, SignatureAlgorithm,
};

/// Validates the GDOI constraints of a policy. A group that enables GDOI can use only features that
/// GDOI supports. A group that uses AES-CBC must admit only GDOI members.
pub(super) fn validate(group: &GroupPolicy, errors: &mut PolicyErrors) {
    for (index, association) in group.security_associations.iter().enumerate() {
        if association.encryption.is_cbc() && !group.registration.is_gdoi_only() {
            errors.add_error(
                format!("securityAssociations[{index}].encryption"),
                format!("{:?}", association.encryption),
                "AES-CBC is supported only for routers, so the group must be GDOI-only",
                "use Aes256Gcm, or set registration.gdoi.mode to Only (in a group policy: registration.gdoi, and no registration.proposals)",
            );
        }
    }
    if group.registration.gdoi.is_none() {
        return;
    }
    let mut reject = |field: String, value: String, rule: &str, remedy: &str| {
        errors.add_error(field, value, format!("with registration.gdoi {rule}"), remedy);
    };
    if group.prestaged_keys > 0 {
        reject(
            "prestagedKeys".to_owned(),
            group.prestaged_keys.to_string(),
            "keys cannot be pre-staged, because routers would use them immediately",
            "set it to 0",
        );
    }
    if group.rekey.signature != SignatureAlgorithm::RsaPss3072 {
        reject(
            "rekey.signature".to_owned(),
            "Ed25519".to_owned(),
            "rekeys must be signed with RSA",
            "use RsaPss3072",
        );
    }
    for (index, association) in group.security_associations.iter().enumerate() {
        let field = |name: &str| format!("securityAssociations[{index}].{name}");
        if matches!(
            association.encryption,
            EspEncryption::ChaCha20Poly1305 | EspEncryption::Aes256GcmPairs
        ) {
            reject(
                field("encryption"),
                format!("{:?}", association.encryption),
                "the cipher must be supported by routers",
                "use Aes256Gcm or Aes128Gcm",
            );
        }
        if association.encapsulation != Encapsulation::Raw {
            reject(
                field("encapsulation"),
                "Udp".to_owned(),
                "ESP cannot be UDP-encapsulated, because routers send native ESP",
                "set it to Raw",
            );
        }
        if matches!(association.anti_replay, AntiReplay::TimeBased { .. }) {
            reject(
                field("antiReplay"),
                "TimeBased".to_owned(),
                "time-based anti-replay is not supported",
                "use Counter or Disabled",
            );
        }
        if let Some(feature) = find_unsupported_rule_feature(association, &group.rekey.transport) {
            reject(
                field("rules"),
                feature.to_owned(),
                "a security association may have only one Permit rule per IP family and no Deny rule, and each side must match one port or all ports",
                "create one security association per Permit rule, and configure Deny rules on the routers",
            );
        }
    }
}

/// Describes the first feature of the SA's traffic rules that GDOI cannot express, if there is one.
/// A GDOI policy has only one source and one destination.
fn find_unsupported_rule_feature(
    association: &SecurityAssociationPolicy,
    transport: &RekeyTransport,
) -> Option<&'static str> {
    // Ignore a `Deny` rule that only exempts multicast rekeys from ESP. GDOI does not have to
    // express it, because routers never apply ESP to rekeys.
    let exempts_rekeys = |rule: &Rule| match transport {
        RekeyTransport::Unicast => false,
        RekeyTransport::Multicast { address, .. } => {
            rule.action == Action::Deny && rule.destination == IpNet::from(*address)
        }
    };
    let rules = association.rules.iter().filter(|rule| !exempts_rekeys(rule));
    let rules: Vec<&Rule> = rules.collect();
    let ports = |ports: &[(u16, u16)]| {
        ports.len() > 1 || ports.iter().any(|(lowest, highest)| lowest != highest)
    };
    let ipv4_rules = rules.iter().filter(|rule| rule.source.addr().is_ipv4());
    let ipv4_rules = ipv4_rules.count();
    if rules.iter().any(|rule| rule.action == Action::Deny) {
        Some("with a Deny rule")
    } else if ipv4_rules > 1 || rules.len() - ipv4_rules > 1 {
        Some("with several Permit rules")
    } else {
        let mut rules = rules.iter();
        rules
            .any(|rule| ports(&rule.source_ports) || ports(&rule.destination_ports))
            .then_some("with several ports")
    }
}
