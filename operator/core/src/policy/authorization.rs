//! Builds the authorization rules that determine which members may join a group.
//!
//! Shared key servers accept the authentication methods of all their groups. Each group's rules
//! must therefore be restricted to its own method.

use std::collections::BTreeSet;

use crds::identity::{IdentityKind, IdentityPattern};
use crds::policy::Authorization;
use crds::v1alpha1::{AuthorizationMode, GdoiMode, GetVpnGroup};

use super::BuildError;
use crate::group::name;
use crate::{flow, names, sharing};

/// Converts the group's `spec.authorization`. In pre-shared key mode, a certificate for an allowed
/// name does not authorize a member.
pub(super) fn authorization(group: &GetVpnGroup) -> Result<Authorization, BuildError> {
    let authorization = &group.spec.authorization;
    let mut identities = match authorization.mode {
        AuthorizationMode::Disabled => Vec::new(),
        AuthorizationMode::Certificate => {
            patterns(IdentityKind::DistinguishedName, &authorization.subjects)
        }
        AuthorizationMode::PreSharedKey if authorization.hostnames.is_empty() => {
            patterns(IdentityKind::FqdnByPreSharedKey, &["*".to_owned()])
        }
        AuthorizationMode::PreSharedKey => {
            patterns(IdentityKind::FqdnByPreSharedKey, &authorization.hostnames)
        }
    };
    // GDOI routers with a pre-shared key identify themselves by address. Key servers do not apply
    // this pattern to certificates.
    if !identities.is_empty() && group.spec.registration.gdoi.mode != GdoiMode::Disabled {
        identities.extend(patterns(IdentityKind::Address, &["*".to_owned()]));
    }
    let addresses = authorization
        .addresses
        .iter()
        .map(|cidr| flow::parse_prefix(cidr).map_err(|_| BuildError::Address(cidr.0.clone())))
        .collect::<Result<_, _>>()?;
    Ok(Authorization {
        identities,
        addresses,
    })
}

/// Excludes operator-issued certificates of other groups, whose subjects name those groups. Has no
/// effect with a user-provided CA, whose subject format the operator does not know.
pub(super) fn restrict_to_own_certificates(group: &GetVpnGroup, authorization: &mut Authorization) {
    let by_subject = group.spec.authorization.mode == AuthorizationMode::Certificate;
    if by_subject && sharing::has_internal_certificates(group) {
        authorization.identities =
            narrow_subjects(group, &authorization.identities, &[String::new()]);
    }
}

/// Restricts `authorization` to members in `namespaces`. This is necessary because a namespace's
/// certificates stay valid after the group stops allowing the namespace.
pub fn restrict_to_namespaces(
    group: &GetVpnGroup,
    authorization: &mut Authorization,
    namespaces: &BTreeSet<String>,
) {
    let suffixes = namespaces.iter().map(|it| crds::pod::identity("", it));
    let suffixes: Vec<String> = suffixes.collect();
    authorization.identities = if authorization.identities.is_empty() {
        let names: Vec<String> = suffixes.iter().map(|it| format!("*{it}")).collect();
        let subjects = narrow_subjects(group, &[subject_pattern("*")], &suffixes);
        [patterns(IdentityKind::Fqdn, &names), subjects].concat()
    } else {
        narrow_subjects(group, &authorization.identities, &suffixes)
    };
}

/// Narrows the `allowed` patterns to subjects that the operator issues for `group` and whose common
/// name ends with one of `suffixes`.
fn narrow_subjects(
    group: &GetVpnGroup,
    allowed: &[IdentityPattern],
    suffixes: &[String],
) -> Vec<IdentityPattern> {
    let namespace = group.metadata.namespace.as_deref().unwrap_or_default();
    let mut subjects = BTreeSet::new();
    for suffix in suffixes {
        let subject = names::member_subject(suffix, namespace, &name(&group.metadata));
        let suffix = subject.trim_start_matches("CN=");
        subjects.extend(
            allowed
                .iter()
                .flat_map(|it| restrict_to_suffix(&it.value, suffix)),
        );
    }
    patterns(IdentityKind::DistinguishedName, &subjects)
}

/// Returns patterns that match exactly the subjects that both match `pattern` and end with
/// `suffix`.
fn restrict_to_suffix(pattern: &str, suffix: &str) -> Vec<String> {
    let mut found: Vec<String> = pattern
        .char_indices()
        .map(|(index, _)| pattern.split_at(index))
        .filter(|(_, rest)| subject_pattern(rest).matches(IdentityKind::DistinguishedName, suffix))
        .map(|(prefix, rest)| {
            // Keep a leading `*`, because the wildcard may also match text before the suffix.
            let star = if rest.starts_with('*') { "*" } else { "" };
            format!("{prefix}{star}{suffix}")
        })
        .collect();
    if found.is_empty() {
        // The pattern matches no subject of this group. Keep a pattern that matches nothing,
        // because an empty list would allow every member.
        found.push(format!("{pattern}{suffix}"));
    }
    found
}

fn subject_pattern(pattern: &str) -> IdentityPattern {
    IdentityPattern {
        kind: IdentityKind::DistinguishedName,
        value: pattern.to_owned(),
    }
}

fn patterns<'a>(
    kind: IdentityKind,
    values: impl IntoIterator<Item = &'a String>,
) -> Vec<IdentityPattern> {
    let values = values.into_iter();
    values
        .map(|value| IdentityPattern {
            kind,
            value: value.clone(),
        })
        .collect()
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
            (
                "CN=*,OU=wan.a,O=getvpn",
                "CN=*,OU=wan.a,O=getvpn,OU=wan.b,O=getvpn",
            ),
            ("CN=*,O=Example", "CN=*,O=Example,OU=wan.b,O=getvpn"),
        ] {
            let found: BTreeSet<String> = restrict_to_suffix(pattern, group_suffix)
                .into_iter()
                .collect();
            let found: Vec<&str> = found.iter().map(String::as_str).collect();
            assert_eq!(found, [expected], "{pattern}");
        }
    }
}
