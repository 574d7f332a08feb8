//! Who may join a group, as its key servers are told.
//!
//! Key servers of several groups take every way in which a member of any of them proves itself. So each group says which of
//! them is its own.

use std::collections::BTreeSet;

use crds::identity::{IdentityKind, IdentityPattern};
use crds::policy::Authorization;
use crds::v1alpha1::{AuthorizationMode, GdoiMode, GetVpnGroup};

use super::BuildError;
use crate::group::name;
use crate::{flow, names, sharing};

/// What the resource says. With pre-shared keys a certificate for the same name is not enough.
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
    // Routers with a pre-shared key have no names. Key servers do not apply this pattern to certificates.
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

/// Keeps out the members of other groups whose certificates are from the operator: their subjects name those groups. Where
/// the user certifies members, only the user knows how subjects tell them apart.
pub(super) fn keep_to_own_certificates(group: &GetVpnGroup, authorization: &mut Authorization) {
    let by_subject = group.spec.authorization.mode == AuthorizationMode::Certificate;
    if by_subject && sharing::has_internal_certificates(group) {
        authorization.identities = subjects_of(group, &authorization.identities, &[String::new()]);
    }
}

/// Admits only members of these namespaces. The certificates of another namespace stay valid after the group stops allowing it.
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

/// Narrows `admitted` to the subjects that the operator issues for `group` and whose common name has one of `endings`.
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

/// Patterns for just those subjects that `pattern` means and that end in `ending`.
fn ending_in(pattern: &str, ending: &str) -> Vec<String> {
    let mut found: Vec<String> = pattern
        .char_indices()
        .map(|(at, _)| pattern.split_at(at))
        .filter(|(_, rest)| subject(rest).matches(IdentityKind::DistinguishedName, ending))
        .map(|(begin, rest)| {
            // What a star stands for may begin before the ending.
            let star = if rest.starts_with('*') { "*" } else { "" };
            format!("{begin}{star}{ending}")
        })
        .collect();
    if found.is_empty() {
        // It means nobody here, and must go on to do so: without any pattern everybody may join.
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
            // Nobody of this group has such a subject.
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
