//! Extracts the names, validity and issuer of an existing certificate.

use operator_core::key_server::certificates::ExistingCertificate;
use runtime::pem;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

/// Summarizes the first certificate in `pem`, or returns `None` if it cannot be parsed. `ca` is the
/// PEM certificate of the current CA.
pub fn inspect_certificate(pem: &str, ca: &str) -> Option<ExistingCertificate> {
    let found = pem::parse_certificates(pem.as_bytes(), "tls.crt").ok()?;
    let (_, certificate) = X509Certificate::from_der(found.first()?).ok()?;
    let names = certificate.subject_alternative_name().ok()?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let mut dns_names: Vec<String> = names
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        })
        .collect();
    dns_names.sort_unstable();
    Some(ExistingCertificate {
        dns_names,
        not_before: certificate.validity().not_before.timestamp(),
        not_after: certificate.validity().not_after.timestamp(),
        issued_by_current_ca: authority_key_id_matches(&certificate, ca),
        ends_with_ca: read_not_after(ca).is_some_and(|end| Some(end) <= read_not_after(pem)),
    })
}

/// Returns the subject of the first certificate in `pem`, in DER.
pub(super) fn read_subject(pem: &str) -> Option<Vec<u8>> {
    let found = pem::parse_certificates(pem.as_bytes(), "tls.crt").ok()?;
    let (_, certificate) = X509Certificate::from_der(found.first()?).ok()?;
    Some(certificate.subject().as_raw().to_vec())
}

/// Returns when the first certificate in `pem` expires, in Unix seconds.
pub(super) fn read_not_after(pem: &str) -> Option<u64> {
    let found = pem::parse_certificates(pem.as_bytes(), "tls.crt").ok()?;
    let (_, certificate) = X509Certificate::from_der(found.first()?).ok()?;
    certificate.validity().not_after.timestamp().try_into().ok()
}

/// Returns whether the Authority Key Identifier of `certificate` matches the key of `ca`
/// (RFC 5280 §4.2.1.1). Comparing names is not enough, because a recreated CA has the same name and
/// a new key.
fn authority_key_id_matches(certificate: &X509Certificate<'_>, ca: &str) -> bool {
    let found = pem::parse_certificates(ca.as_bytes(), "ca.crt").unwrap_or_default();
    let Some(Ok((_, ca))) = found.first().map(|der| X509Certificate::from_der(der)) else {
        return false;
    };
    let mut named = certificate.extensions().iter();
    let issuer = named.find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref(),
        _ => None,
    });
    issuer.is_some_and(|issuer| {
        let named = ParsedExtension::SubjectKeyIdentifier(issuer.clone());
        let mut ca_extensions = ca.extensions().iter();
        ca_extensions.any(|extension| *extension.parsed_extension() == named)
    })
}
