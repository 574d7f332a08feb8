//! What a group says about members that speak GDOI (RFC 6407), as routers do.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::validate::Findings;
use super::{
    Action, AntiReplay, Encapsulation, EspEncryption, GroupPolicy, RekeyTransport, Rule,
    SecurityAssociationPolicy, SignatureAlgorithm,
};

/// How rekeys are made for members that speak GDOI. Whether a group admits them at all is whether it has this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct GdoiPolicy {
    /// Hash of the signatures.
    pub signature_hash: GdoiSignatureHash,
    /// What is signed.
    pub signature_encoding: GdoiSignatureEncoding,
    /// Whether members acknowledge rekeys (RFC 8263).
    pub acknowledgements: bool,
}

impl Default for GdoiPolicy {
    fn default() -> Self {
        Self {
            signature_hash: GdoiSignatureHash::default(),
            signature_encoding: GdoiSignatureEncoding::default(),
            acknowledgements: true,
        }
    }
}

/// Hash of the signatures of rekeys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum GdoiSignatureHash {
    /// SHA-256.
    #[default]
    #[serde(rename = "SHA256")]
    Sha256,
    /// SHA-1, for routers that have nothing else.
    #[serde(rename = "SHA1")]
    Sha1,
}

/// What the signatures of rekeys sign.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum GdoiSignatureEncoding {
    /// The hash with its algorithm, as usual (RFC 8017 §9.2).
    #[default]
    DigestInfo,
    /// The hash alone, for routers that expect that.
    BareHash,
}

impl GroupPolicy {
    /// Whether senders need Sender-IDs: some association has a cipher whose IVs are counted.
    pub fn needs_sender_ids(&self) -> bool {
        let mut associations = self.security_associations.iter();
        associations.len() == 0 || associations.any(|it| !it.encryption.is_cbc())
    }

    /// What the security of the group loses by admitting GDOI, one sentence each; nothing when it does not.
    pub fn gdoi_losses(&self) -> Vec<&'static str> {
        let Some(gdoi) = &self.registration.gdoi else {
            return Vec::new();
        };
        let mut associations = self.security_associations.iter();
        let cbc = associations.any(|it| it.encryption.is_cbc());
        let losses = [
            (
                true,
                "traffic keys travel over IKEv1, which has no protection against quantum computers",
            ),
            (
                true,
                "a pre-shared key of one GDOI member opens the traffic of the whole group, and a short one can be guessed offline",
            ),
            (
                true,
                "evicting a GDOI member interrupts the traffic of all GDOI members until they have registered again",
            ),
            (
                true,
                "there is no time-based anti-replay, and no key in advance for an outage of all key servers",
            ),
            (
                gdoi.signature_hash == GdoiSignatureHash::Sha1,
                "rekeys are signed with SHA-1",
            ),
            (
                !gdoi.acknowledgements,
                "key servers do not learn whether a rekey has reached a GDOI member",
            ),
            (
                cbc,
                "packets encrypted with AES-CBC name no sender, so replays of them go unnoticed",
            ),
        ];
        let losses = losses.into_iter();
        losses
            .filter_map(|(holds, loss)| holds.then_some(loss))
            .collect()
    }
}

/// Checks that a group that admits such members says nothing that GDOI has no word for, and that no other has what is for them.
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

/// What the rules of an association say that a policy of GDOI cannot: it has one source and one destination.
fn unspeakable(
    association: &SecurityAssociationPolicy,
    transport: &RekeyTransport,
) -> Option<&'static str> {
    // Routers never encrypt rekeys, so a rule that says so is no news to them.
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
