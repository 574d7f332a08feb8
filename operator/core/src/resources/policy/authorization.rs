//! Builds the authorization rules that determine which members may join a group.
//!
//! Shared key servers accept the authentication methods of all their groups. Each group's rules
//! must therefore enforce the group's own method.

use std::collections::BTreeSet;

use crds::identity::{IdentityKind, IdentityPattern};
use crds::policy::Authorization;
use crds::v1alpha1::{AuthorizationMode, GdoiMode, GetVpnGroup};

use super::BuildError;
use crate::objects::names;
use crate::resources::group::name_or_empty;
use crate::resources::{flow, group_sharing};

/// Builds the authorization rules from the group's `spec.authorization`. In `PreSharedKey` mode, a
/// member that authenticates with a certificate is denied even if its name is allowed.
pub(super) fn build_authorization(group: &GetVpnGroup) -> Result<Authorization, BuildError> {
    let authorization = &group.spec.authorization;
    let mut identities = match authorization.mode {
        AuthorizationMode::Disabled => Vec::new(),
        AuthorizationMode::Certificate => {
            build_identity_patterns(IdentityKind::DistinguishedName, &authorization.subjects)
        }
        AuthorizationMode::PreSharedKey if authorization.hostnames.is_empty() => {
            build_identity_patterns(IdentityKind::FqdnByPreSharedKey, &["*".to_owned()])
        }
        AuthorizationMode::PreSharedKey => {
            build_identity_patterns(IdentityKind::FqdnByPreSharedKey, &authorization.hostnames)
        }
    };
    // Cisco routers (GDOI) authenticate with a pre-shared key and use their IP address as their IKE
    // identity. Allow all IP address identities. This wildcard never admits a member that
    // authenticates with a certificate.
    if !identities.is_empty() && group.spec.registration.gdoi.mode != GdoiMode::Disabled {
        identities.extend(build_identity_patterns(IdentityKind::Address, &["*".to_owned()]));
    }
    let addresses = authorization
        .addresses
        .iter()
        .map(|cidr| {
            flow::parse_prefix(cidr).map_err(|_| BuildError::AuthorizedCidr(cidr.0.clone()))
        })
        .collect::<Result<_, _>>()?;
    Ok(Authorization { identities, addresses })
}

/// Restricts `authorization` to certificates whose subject contains this group's name.
///
/// Applies only to operator-issued certificates. The subject format of a user-provided CA is
/// unknown.
pub(super) fn restrict_to_group_certificates(
    group: &GetVpnGroup,
    authorization: &mut Authorization,
) {
    let by_subject = group.spec.authorization.mode == AuthorizationMode::Certificate;
    if by_subject && group_sharing::uses_operator_issued_certificates(group) {
        authorization.identities =
            restrict_subject_patterns_to_group(group, &authorization.identities, &[String::new()]);
    }
}

/// Restricts `authorization` to members in `namespaces`.
///
/// This locks out namespaces that were removed from the group, even though their member
/// certificates are still valid.
pub fn restrict_to_namespaces(
    group: &GetVpnGroup,
    authorization: &mut Authorization,
    namespaces: &BTreeSet<String>,
) {
    let suffixes = namespaces.iter().map(|it| crds::pod::identity("", it));
    let suffixes: Vec<String> = suffixes.collect();
    authorization.identities = if authorization.identities.is_empty() {
        let names: Vec<String> = suffixes.iter().map(|it| format!("*{it}")).collect();
        let subjects =
            restrict_subject_patterns_to_group(group, &[build_subject_pattern("*")], &suffixes);
        [build_identity_patterns(IdentityKind::Fqdn, &names), subjects].concat()
    } else {
        restrict_subject_patterns_to_group(group, &authorization.identities, &suffixes)
    };
}

/// Restricts certificate subject patterns to one group. The returned patterns match only
/// certificates that the operator issued for `group`. They also require the CN to end with one of
/// `suffixes`.
fn restrict_subject_patterns_to_group(
    group: &GetVpnGroup,
    allowed: &[IdentityPattern],
    suffixes: &[String],
) -> Vec<IdentityPattern> {
    let namespace = group.metadata.namespace.as_deref().unwrap_or_default();
    let mut subjects = BTreeSet::new();
    for suffix in suffixes {
        let subject = names::member_subject(suffix, namespace, &name_or_empty(&group.metadata));
        let suffix = subject.trim_start_matches("CN=");
        subjects
            .extend(allowed.iter().flat_map(|it| restrict_pattern_to_suffix(&it.value, suffix)));
    }
    build_identity_patterns(IdentityKind::DistinguishedName, &subjects)
}

/// Narrows a wildcard pattern so that it matches only subjects that end with `suffix`. Returns a
/// list, because the result may need more than one pattern.
fn restrict_pattern_to_suffix(pattern: &str, suffix: &str) -> Vec<String> {
    let mut found: Vec<String> = pattern
        .char_indices()
        .map(|(index, _)| pattern.split_at(index))
        .filter(|(_, rest)| {
            build_subject_pattern(rest).matches(IdentityKind::DistinguishedName, suffix)
        })
        .map(|(prefix, rest)| {
            // `suffix` replaces `rest`, the end of the pattern. If `rest` starts with `*`, keep
            // that wildcard, because it can also match characters before `suffix`.
            let star = if rest.starts_with('*') { "*" } else { "" };
            format!("{prefix}{star}{suffix}")
        })
        .collect();
    if found.is_empty() {
        // `pattern` matches no subject that ends with `suffix`, so it must authorize no member.
        // However, an empty list would authorize all members. Instead, return a pattern that
        // matches none of this group's certificates.
        found.push(format!("{pattern}{suffix}"));
    }
    found
}

fn build_subject_pattern(pattern: &str) -> IdentityPattern {
    IdentityPattern { kind: IdentityKind::DistinguishedName, value: pattern.to_owned() }
}

fn build_identity_patterns<'a>(
    kind: IdentityKind,
    values: impl IntoIterator<Item = &'a String>,
) -> Vec<IdentityPattern> {
    let values = values.into_iter();
    values.map(|value| IdentityPattern { kind, value: value.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrows_pattern_to_subjects_of_one_group() {
        let group_suffix = ",OU=wan.b,O=getvpn";
        for (pattern, expected) in [
            ("*", "*,OU=wan.b,O=getvpn"),
            ("CN=web-*", "CN=web-*,OU=wan.b,O=getvpn"),
            ("CN=web-*,O=getvpn", "CN=web-*,OU=wan.b,O=getvpn"),
            ("CN=x,OU=wan.b,O=getvpn", "CN=x,OU=wan.b,O=getvpn"),
            // These patterns match no member of the group.
            ("CN=*,OU=wan.a,O=getvpn", "CN=*,OU=wan.a,O=getvpn,OU=wan.b,O=getvpn"),
            ("CN=*,O=Example", "CN=*,O=Example,OU=wan.b,O=getvpn"),
        ] {
            let found: BTreeSet<String> =
                restrict_pattern_to_suffix(pattern, group_suffix).into_iter().collect();
            let found: Vec<&str> = found.iter().map(String::as_str).collect();
            assert_eq!(found, [expected], "{pattern}");
        }
    }
}
