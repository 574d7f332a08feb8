//! Converts IKE policies to registration proposals and lifetimes.

use crate::import::cisco_ios::device::Device;
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::yaml::YamlNode;

/// Minimum and maximum lifetime of a registration IKE SA, in seconds.
const IKE_SA_LIFETIME_RANGE_SECONDS: (i64, i64) = (60, 86_400);
const DEFAULT_KEY_SERVER_LIFETIME_SECONDS: i64 = 86_400;
const DEFAULT_MEMBER_LIFETIME_SECONDS: i64 = 3_600;
const MAX_PROPOSALS: usize = 8;

/// Builds the `registration` field, or returns `None` if all its settings are defaults.
pub(super) fn build_registration_field(
    device: &Device,
    members: &[&Device],
    redundant: bool,
    notes: &mut ImportNotes,
) -> Option<YamlNode> {
    let proposals = convert_proposals(device, notes);
    let lifetime = |device: &Device| {
        let mut policies = device.ike.policies.iter();
        policies.find_map(|it| {
            Some((
                it.line,
                it.lifetime?
                    .clamp(IKE_SA_LIFETIME_RANGE_SECONDS.0, IKE_SA_LIFETIME_RANGE_SECONDS.1),
            ))
        })
    };
    let (line, key_server) = lifetime(device).unwrap_or((0, DEFAULT_KEY_SERVER_LIFETIME_SECONDS));
    let member_lifetime = members.iter().find_map(|member| lifetime(member));
    let mut member =
        member_lifetime.map_or(DEFAULT_MEMBER_LIFETIME_SECONDS, |(_, seconds)| seconds);
    if redundant && member > key_server {
        let message = format!(
            "the members' registration SA lifetime is reduced to {key_server} s, because it must not exceed the key servers' lifetime"
        );
        notes.add(device.source, line, Severity::Changed, message);
        member = key_server;
    }
    let key_server = (key_server != DEFAULT_KEY_SERVER_LIFETIME_SECONDS).then_some(key_server);
    let member = (member != DEFAULT_MEMBER_LIFETIME_SECONDS).then_some(member);
    YamlNode::new_mapping()
        .with_optional_field("proposals", YamlNode::list(proposals).none_if_empty())
        .with_optional_field("keyServerLifetimeSeconds", key_server)
        .with_optional_field("memberLifetimeSeconds", member)
        .none_if_empty()
}

/// Converts IOS IKE policies to IKE proposals for member registration. Skips unsupported policies.
/// If the result is empty, the group uses getvpn's default proposals, which are stronger.
fn convert_proposals(device: &Device, notes: &mut ImportNotes) -> Vec<YamlNode> {
    let mut proposals: Vec<(&'static str, &'static str)> = Vec::new();
    for policy in &device.ike.policies {
        let group = match policy.group {
            Some(19) => "ECP256",
            Some(20) => "ECP384",
            Some(31) => "X25519",
            other => {
                let group = other.unwrap_or(1);
                let message = format!(
                    "Diffie-Hellman group {group} is not supported; registration uses X25519 with ML-KEM-768, X25519 or P-384"
                );
                notes.add(device.source, policy.line, Severity::Changed, message);
                continue;
            }
        };
        let mut changed =
            |message| notes.add(device.source, policy.line, Severity::Changed, message);
        let original = policy.encryption.as_deref().unwrap_or("des");
        if original != "aes-gcm-256" {
            changed(format!("`encryption {original}`: registration is encrypted with AES-256-GCM"));
        }
        let prf = match policy.hash.as_deref().unwrap_or("sha") {
            "sha256" => "SHA256",
            "sha384" => "SHA384",
            "sha512" => "SHA512",
            original => {
                changed(format!(
                    "`hash {original}`: the pseudorandom function is HMAC with SHA-384"
                ));
                "SHA384"
            }
        };
        if !proposals.contains(&(prf, group)) {
            proposals.push((prf, group));
        }
    }
    proposals
        .into_iter()
        .take(MAX_PROPOSALS)
        .map(|(prf, group)| {
            YamlNode::new_mapping()
                .with_field("encryption", "AES256GCM")
                .with_field("prf", prf)
                .with_field("dhGroup", group)
        })
        .collect()
}
