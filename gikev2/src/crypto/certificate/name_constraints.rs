//! X.509 name constraints (RFC 5280 §4.2.1.10).

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree};
use x509_parser::x509::X509Name;

use super::validation::format_subject;
use super::{CertificateError, distinguished_name};

/// Checks a certificate's subject and subjectAltNames against a CA's name constraints. The CA can
/// be a direct or an indirect issuer.
pub(super) fn check_name_constraints(
    ca: &X509Certificate<'_>,
    certificate: &X509Certificate<'_>,
) -> Result<(), CertificateError> {
    let violation = || CertificateError::NameForbidden {
        subject: format_subject(certificate),
        ca: format_subject(ca),
    };
    let Some(constraints) = ca.name_constraints().map_err(|_| violation())? else {
        return Ok(());
    };
    let permitted = constraints.value.permitted_subtrees.as_deref();
    let excluded = constraints.value.excluded_subtrees.as_deref();
    let subject_name = certificate.subject();
    let subject_name =
        (subject_name.iter().count() > 0).then(|| GeneralName::DirectoryName(subject_name.clone()));
    let alt_names = certificate.subject_alternative_name().map_err(|_| violation())?;
    let alt_names = alt_names.iter().flat_map(|it| &it.value.general_names);
    for name in subject_name.iter().chain(alt_names) {
        let match_subtrees = |trees: Option<&[GeneralSubtree<'_>]>| -> Vec<Option<bool>> {
            let trees = trees.unwrap_or_default().iter();
            let trees = trees.filter(|it| is_same_name_type(&it.base, name));
            trees.map(|it| matches_name_constraint(name, &it.base)).collect()
        };
        let permitted = match_subtrees(permitted);
        let excluded = match_subtrees(excluded);
        let is_permitted = permitted.is_empty() || permitted.contains(&Some(true));
        // Reject the name unless the CA's constraints permit it and do not exclude it. If an
        // exclusion cannot be evaluated, assume that it matches (fail closed).
        if !is_permitted || excluded.iter().any(|it| *it != Some(false)) {
            return Err(violation());
        }
    }
    Ok(())
}

fn is_same_name_type(left: &GeneralName<'_>, right: &GeneralName<'_>) -> bool {
    std::mem::discriminant(left) == std::mem::discriminant(right)
}

/// Returns whether `name` falls under the X.509 name constraint `base`. Returns `None` if the two
/// have different or unsupported name types.
fn matches_name_constraint(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            Some(host_matches_constraint(name, base, true))
        }
        (GeneralName::RFC822Name(name), GeneralName::RFC822Name(base)) => {
            let host = name.rsplit_once('@').map_or(*name, |(_, host)| host);
            Some(match base.rsplit_once('@') {
                Some((mailbox, domain)) => {
                    let local_part =
                        name.strip_suffix(host).and_then(|local_part| local_part.strip_suffix('@'));
                    local_part == Some(mailbox) && host.eq_ignore_ascii_case(domain)
                }
                None => host_matches_constraint(host, base, false),
            })
        }
        (GeneralName::IPAddress(name), GeneralName::IPAddress(base)) => {
            if !matches!(base.len(), 8 | 32) {
                return None;
            }
            let (network, mask) = base.split_at(base.len() / 2);
            let mut bytes = name.iter().zip(network).zip(mask);
            let same = bytes.all(|((name, network), mask)| name & mask == network & mask);
            Some(name.len() == network.len() && same)
        }
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => {
            let name = normalize_rdns(name);
            let base = normalize_rdns(base);
            Some(name.starts_with(&base))
        }
        _ => None,
    }
}

/// Returns whether a host name matches an X.509 name constraint.
///
/// * `example.com` matches that host. With `allow_subdomains`, it also matches subdomains.
/// * `.example.com` matches only subdomains.
fn host_matches_constraint(name: &str, base: &str, allow_subdomains: bool) -> bool {
    let name = name.to_ascii_lowercase();
    let base = base.to_ascii_lowercase();
    if base.is_empty() || base == name {
        return true;
    }
    match name.strip_suffix(&base) {
        Some(rest) => {
            base.starts_with('.') && !rest.is_empty() || allow_subdomains && rest.ends_with('.')
        }
        None => false,
    }
}

/// Returns the RDNs of a distinguished name, normalized so that comparison ignores case and ASN.1
/// string type.
fn normalize_rdns(name: &X509Name<'_>) -> Vec<String> {
    name.iter().map(|part| distinguished_name::format_rdn(part).to_lowercase()).collect()
}
