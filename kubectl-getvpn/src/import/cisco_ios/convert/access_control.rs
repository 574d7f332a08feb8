//! Converts a group's access control: authentication, identity type and authorization.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::ImportedGroup;
use crate::import::cisco_ios::address;
use crate::import::cisco_ios::device::{AccessList, CryptoIdentity};
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::yaml::YamlNode;

/// Maximum number of addresses or subjects in an authorization list.
pub(super) const MAX_AUTHORIZATION_ENTRIES: usize = 64;
const MAX_SUBJECT_LEN: usize = 256;
/// Warning shown when an IOS authorization setting cannot be converted.
const NO_AUTHORIZATION_WARNING: &str = "any authenticated member may join the imported group";

pub(super) struct AccessControl {
    pub(super) authentication: YamlNode,
    /// The group's `identity` field, or `None` for the default.
    pub(super) identity: Option<&'static str>,
    pub(super) authorization: Option<YamlNode>,
}

/// Builds the `authentication` field for a group that uses pre-shared keys.
pub(super) fn build_psk_authentication(group: &str) -> YamlNode {
    let secret = YamlNode::mapping_with_name(format!("{group}-psk"));
    build_yaml_with_mode_field("PreSharedKey").with_field("preSharedKeySecretRef", secret)
}

/// Builds an `authorization` field for pre-shared key mode. It accepts members whose source address
/// is in `nets`.
pub(super) fn build_address_authorization(nets: &[IpNet]) -> YamlNode {
    let addresses = YamlNode::string_list(nets.iter().map(ToString::to_string));
    build_yaml_with_mode_field("PreSharedKey").with_field("addresses", addresses)
}

fn build_yaml_with_mode_field(mode: &str) -> YamlNode {
    YamlNode::new_mapping().with_field("mode", mode)
}

/// Converts a group's authentication and authorization settings. They are read from the first key
/// server's configuration.
pub(super) fn convert(plan: &ImportedGroup<'_>, notes: &mut ImportNotes) -> AccessControl {
    let (device, _, server) = plan.first_key_server();
    let ike = &device.ike;
    let policy_methods: Vec<(usize, bool)> =
        ike.policies.iter().filter_map(|policy| Some((policy.line, policy.pre_shared?))).collect();
    // Prefer the authentication method of the IKEv2 profile. If members register with G-IKEv2, the
    // ISAKMP policies cover only connections between key servers.
    let profile = server.ikev2_profile.as_ref();
    let by_profile = profile.and_then(|name| ike.profiles.get(name).copied());
    let pre_shared = by_profile.unwrap_or_else(|| {
        policy_methods.first().map_or(!ike.pre_shared_key_lines.is_empty(), |(_, first)| *first)
    });
    if by_profile.is_none()
        && let Some((line, _)) = policy_methods.iter().find(|(_, other)| *other != pre_shared)
    {
        let message = format!(
            "a group supports only one authentication method; the first policy is used, so members authenticate by {}",
            if pre_shared { "pre-shared key" } else { "certificate" }
        );
        notes.add(device.source, *line, Severity::Lost, message);
    }
    if let (Some(line), true) = (ike.pre_shared_key_lines.first(), pre_shared) {
        let message = "pre-shared keys are not imported: put a new key for each member, at least 32 hexadecimal digits (`openssl rand -hex 32`), into the Secret that `preSharedKeySecretRef` names";
        notes.add(device.source, *line, Severity::Lost, message);
    }
    let mut identity = match ike.identity.as_deref() {
        Some("hostname") => Some("Hostname"),
        Some("dn") => Some("DistinguishedName"),
        _ => None,
    };
    let by_name = server.authorization_identity.as_ref();
    let by_address = server.authorization_address.as_ref();
    let mut authorization = None;
    if let Some((line, name)) = by_name {
        match convert_crypto_identity(device.identities.get(name), name, pre_shared) {
            Ok((kind, node)) => (identity, authorization) = (Some(kind), Some(node)),
            Err(reason) => notes.add(
                device.source,
                *line,
                Severity::Lost,
                format!("{reason}; {NO_AUTHORIZATION_WARNING}"),
            ),
        }
    }
    if let (Some((line, name)), None) = (by_address, &authorization) {
        match convert_authorization_acl(device.access_lists.get(name), name, pre_shared) {
            Ok(node) => authorization = Some(node),
            Err(reason) => notes.add(
                device.source,
                *line,
                Severity::Lost,
                format!("{reason}; {NO_AUTHORIZATION_WARNING}"),
            ),
        }
    } else if let Some((line, _)) = by_address {
        let message = "members are authorized by identity only; the address restriction is dropped";
        notes.add(device.source, *line, Severity::Changed, message);
    }
    let authentication = if pre_shared {
        build_psk_authentication(&plan.name)
    } else {
        build_yaml_with_mode_field("Certificate")
    };
    AccessControl { authentication, identity, authorization }
}

/// Converts a `crypto identity` to the `identity` and `authorization` fields, or returns the reason
/// why it cannot be converted.
fn convert_crypto_identity(
    found: Option<&CryptoIdentity>,
    name: &str,
    pre_shared: bool,
) -> Result<(&'static str, YamlNode), String> {
    let missing = || format!("there is no `crypto identity {name}` in this configuration");
    let found = found.ok_or_else(missing)?;
    match (pre_shared, &found.domain) {
        (false, None) => {
            let unsupported = "the DN attributes of the crypto identity cannot be converted to subject patterns";
            let subjects = YamlNode::string_list(build_subject_patterns(found).ok_or(unsupported)?);
            Ok(("DistinguishedName", build_yaml_with_mode_field("Certificate").with_field("subjects", subjects)))
        }
        (true, Some(domain)) if domain.len() <= 250 && !domain.is_empty() => {
            let names = YamlNode::string_list([domain.clone(), format!("*.{domain}")]);
            Ok(("Hostname", build_yaml_with_mode_field("PreSharedKey").with_field("hostnames", names)))
        }
        _ => Err("cannot convert the crypto identity: certificates need authorization by subject, and pre-shared keys need authorization by name or address".into()),
    }
}

/// Converts an access list to the `authorization` field, or returns the reason why it cannot be
/// converted.
fn convert_authorization_acl(
    list: Option<&AccessList>,
    name: &str,
    pre_shared: bool,
) -> Result<YamlNode, String> {
    let missing = || format!("there is no access list `{name}` in this configuration");
    let nets = permitted_sources(list.ok_or_else(missing)?);
    match nets.len() {
        _ if !pre_shared => {
            Err("cannot convert the access list: members with certificates are authorized by subject, not by address".into())
        }
        1..=MAX_AUTHORIZATION_ENTRIES => Ok(build_address_authorization(&nets)),
        count => Err(format!(
            "the access list `{name}` expands to {count} prefixes, but only 1 to {MAX_AUTHORIZATION_ENTRIES} are supported"
        )),
    }
}

/// Returns the source prefixes that an ACL permits: each `permit` entry minus all preceding `deny`
/// entries.
pub(super) fn permitted_sources(list: &AccessList) -> Vec<IpNet> {
    let mut denied: Vec<IpNet> = Vec::new();
    let mut allowed: Vec<IpNet> = Vec::new();
    for entry in &list.entries {
        if !entry.permit {
            denied.extend(&entry.source.nets);
            continue;
        }
        // Skip a permit entry that has unsupported match conditions or a parse error. Importing
        // only part of it would authorize too many members.
        if !entry.conditions.is_empty() || entry.parse_error.is_some() {
            continue;
        }
        let mut remaining = entry.source.nets.clone();
        for excluded in &denied {
            remaining = remaining
                .into_iter()
                .flat_map(|net| address::subtract_prefix(net, *excluded))
                .collect();
            if remaining.len() > 4 * MAX_AUTHORIZATION_ENTRIES {
                break;
            }
        }
        allowed.extend(remaining);
        if allowed.len() > 4 * MAX_AUTHORIZATION_ENTRIES {
            break;
        }
    }
    IpNet::aggregate(&allowed)
}

/// Converts an IOS `crypto identity` to wildcard patterns for certificate subjects. A subject
/// matches if it contains all of the identity's DN attributes in the same order.
///
/// Returns `None` if the identity has no attributes, or if the patterns exceed the count or length
/// limit.
fn build_subject_patterns(identity: &CryptoIdentity) -> Option<Vec<String>> {
    let configured = identity.attributes.iter();
    let attributes: Vec<String> = configured
        .filter_map(|attribute| attribute.split_once('='))
        .map(|(name, value)| format!("{}={}", name.trim().to_ascii_uppercase(), value.trim()))
        .collect();
    let (first, rest) = attributes.split_first()?;
    // Put a comma between each `*` wildcard and the adjacent DN attribute, so that values match
    // exactly. For example, `OU=A` must not match `OU=AB`.
    let mut patterns = vec![first.clone(), format!("*,{first}")];
    for attribute in rest {
        let longer = |pattern| [",", ",*,"].map(|gap| format!("{pattern}{gap}{attribute}"));
        patterns = patterns.into_iter().flat_map(longer).collect();
        if patterns.len() > MAX_AUTHORIZATION_ENTRIES {
            return None;
        }
    }
    let patterns: Vec<String> =
        patterns.iter().flat_map(|pattern| [pattern.clone(), format!("{pattern},*")]).collect();
    let short = |pattern: &String| pattern.chars().count() <= MAX_SUBJECT_LEN;
    let distinct = BTreeSet::from_iter(&patterns).len() == patterns.len();
    (patterns.len() <= MAX_AUTHORIZATION_ENTRIES && patterns.iter().all(short) && distinct)
        .then_some(patterns)
}
