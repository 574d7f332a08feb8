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
        .map(|cidr| flow::prefix(cidr).map_err(|_| BuildError::Address(cidr.0.clone())))
        .collect::<Result<_, _>>()?;
    Ok(Authorization {
        identities,
        addresses,
    })
}

/// Excludes operator-issued certificates of other groups, whose subjects name those groups. Has no
/// effect with a user-provided CA, whose subject format the operator does not know.
pub(super) fn keep_to_own_certificates(group: &GetVpnGroup, authorization: &mut Authorization) {
    let by_subject = group.spec.authorization.mode == AuthorizationMode::Certificate;
    if by_subject && sharing::has_internal_certificates(group) {
        authorization.identities = subjects_of(group, &authorization.identities, &[String::new()]);
    }
}

/// Restricts `authorization` to members in `namespaces`. This is necessary because a namespace's
/// certificates stay valid after the group stops allowing the namespace.
pub fn keep_to_namespaces(
    group: &GetVpnGroup,
    authorization: &mut Authorization,
    namespaces: &BTreeSet<String>,
) {
    let endings = namespaces.iter().map(|it| crds::pod::identity("", it));
    let endings: Vec<String> = endings.collect();
    authorization.identities = if authorization.identities.is_empty() {
        let names: Vec<String> = endings.iter().map(|it| format!("*{it}")).collect();
        let subjects = subjects_of(group, &[subject("*")], &endings);
        [patterns(IdentityKind::Fqdn, &names), subjects].concat()
    } else {
        subjects_of(group, &authorization.identities, &endings)
    };
}

/// Narrows the `allowed` patterns to subjects that the operator issues for `group` and whose common
/// name ends with one of `suffixes`.
fn subjects_of(
    group: &GetVpnGroup,
    admitted: &[IdentityPattern],
    endings: &[String],
) -> Vec<IdentityPattern> {
    let namespace = group.metadata.namespace.as_deref().unwrap_or_default();
    let mut subjects = BTreeSet::new();
    for ending in endings {
        let subject = names::member_subject(ending, namespace, &name(&group.metadata));
        let ending = subject.trim_start_matches("CN=");
        subjects.extend(admitted.iter().flat_map(|it| ending_in(&it.value, ending)));
    }
    patterns(IdentityKind::DistinguishedName, &subjects)
}

/// Returns patterns that match exactly the subjects that both match `pattern` and end with
/// `suffix`.
fn ending_in(pattern: &str, ending: &str) -> Vec<String> {
    let mut found: Vec<String> = pattern
        .char_indices()
        .map(|(at, _)| pattern.split_at(at))
        .filter(|(_, rest)| subject(rest).matches(IdentityKind::DistinguishedName, ending))
        .map(|(begin, rest)| {
            // Keep a leading `*`, because the wildcard may also match text before the suffix.
            let star = if rest.starts_with('*') { "*" } else { "" };
            format!("{begin}{star}{ending}")
        })
        .collect();
    if found.is_empty() {
        // The pattern matches no subject of this group. Keep a pattern that matches nothing,
        // because an empty list would allow every member.
        found.push(format!("{pattern}{ending}"));
    }
    found
}

fn subject(pattern: &str) -> IdentityPattern {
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
    fn a_pattern_is_cut_down_to_the_subjects_of_one_group() {
        let own = ",OU=wan.b,O=getvpn";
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
            let found: BTreeSet<String> = ending_in(pattern, own).into_iter().collect();
            let found: Vec<&str> = found.iter().map(String::as_str).collect();
            assert_eq!(found, [expected], "{pattern}");
        }
    }
}
