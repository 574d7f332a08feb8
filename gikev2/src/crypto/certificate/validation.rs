//! Checks on a single certificate in a chain: issuer signature, validity period and key usage
//! (RFC 5280 §6.1).

use aws_lc_rs::signature::{
    RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512,
    VerificationAlgorithm,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::crypto::public_key::{PublicKey, strip_der_sequence_header};
use crate::crypto::signature::SignatureAlgorithm;

use super::{CertificateError, distinguished_name};

/// Maximum size of a certificate in bytes.
const MAX_CERTIFICATE_LEN: usize = 16 * 1024;

/// Parses a DER certificate. `position` is its index in the chain or CA bundle, for error messages.
pub(super) fn parse_certificate(
    der: &[u8],
    position: usize,
) -> Result<X509Certificate<'_>, CertificateError> {
    let malformed = CertificateError::Malformed { position };
    if der.len() > MAX_CERTIFICATE_LEN {
        return Err(malformed);
    }
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(malformed),
    }
}

/// Returns the certificate's subject as an RFC 4514 string.
pub(super) fn format_subject(certificate: &X509Certificate<'_>) -> String {
    distinguished_name::format_dn(certificate.subject())
}

/// Returns the certificate's public key, or an error if the key is unsupported.
pub(super) fn parse_public_key(
    certificate: &X509Certificate<'_>,
) -> Result<PublicKey, CertificateError> {
    PublicKey::from_spki(certificate.public_key().raw)
        .map_err(|cause| CertificateError::Key { subject: format_subject(certificate), cause })
}

/// Returns whether the issuer name of `certificate` equals the subject of `issuer`.
fn issuer_name_matches(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == certificate.issuer().as_raw()
}

/// Returns whether `issuer` issued `certificate`. Checks both the issuer name and the signature.
pub(super) fn is_issuer_of(
    issuer: &X509Certificate<'_>,
    certificate: &X509Certificate<'_>,
) -> bool {
    if !issuer_name_matches(certificate, issuer) {
        return false;
    }
    // Reject a signature BIT STRING with unused bits. Otherwise one signature would have two valid
    // encodings.
    if certificate.signature_value.unused_bits != 0 {
        return false;
    }
    let Ok(key) = PublicKey::from_spki(issuer.public_key().raw) else {
        return false;
    };
    // Reject the certificate if signatureAlgorithm differs from the algorithm in tbsCertificate
    // (RFC 5280 §4.1.1.2).
    if certificate.signature_algorithm != certificate.tbs_certificate.signature {
        return false;
    }
    // Locate the raw signatureAlgorithm field. It directly follows tbsCertificate in the
    // certificate's outer SEQUENCE.
    let signed: &[u8] = certificate.tbs_certificate.as_ref();
    let after_tbs = strip_der_sequence_header(certificate.as_raw())
        .and_then(|fields| fields.get(signed.len()..));
    let Some(algorithm) =
        after_tbs.and_then(|after_tbs| parse_signature_algorithm(&key, after_tbs))
    else {
        return false;
    };
    let signature = &certificate.signature_value.data;
    key.verify_with_algorithm(algorithm, signed, signature).is_ok()
}

/// Builds the error for a certificate without a valid issuer. Returns `BadSignature` if a known CA
/// has the issuer's name, and `UnknownIssuer` otherwise.
pub(super) fn build_issuer_error<'a, 'c: 'a>(
    certificate: &X509Certificate<'_>,
    mut known: impl Iterator<Item = &'a X509Certificate<'c>>,
) -> CertificateError {
    let issuer = distinguished_name::format_dn(certificate.issuer());
    let subject = format_subject(certificate);
    if known.any(|ca| issuer_name_matches(certificate, ca)) {
        return CertificateError::BadSignature { subject, issuer };
    }
    CertificateError::UnknownIssuer { subject, issuer }
}

/// Parses a certificate's signature algorithm. `after_tbs` holds the bytes that follow the signed
/// part of the certificate (tbsCertificate).
///
/// Accepts PKCS#1 v1.5 with SHA-2, because CAs sign certificates with it. This crate does not
/// accept that algorithm in IKE AUTH payloads.
pub(super) fn parse_signature_algorithm(
    key: &PublicKey,
    after_tbs: &[u8],
) -> Option<&'static dyn VerificationAlgorithm> {
    PKCS1_ALGORITHMS
        .into_iter()
        .find(|(identifier, _)| key.is_rsa() && after_tbs.starts_with(identifier))
        .map(|(_, algorithm)| algorithm)
        .or_else(|| key.verification_algorithm(SignatureAlgorithm::from_der_prefix(after_tbs)?))
}

/// RSASSA-PKCS1-v1_5 with SHA-256, SHA-384 and SHA-512 (RFC 4055 §5).
const PKCS1_ALGORITHMS: [([u8; 15], &dyn VerificationAlgorithm); 3] = [
    (pkcs1_algorithm_identifier(11), &RSA_PKCS1_2048_8192_SHA256),
    (pkcs1_algorithm_identifier(12), &RSA_PKCS1_2048_8192_SHA384),
    (pkcs1_algorithm_identifier(13), &RSA_PKCS1_2048_8192_SHA512),
];

const fn pkcs1_algorithm_identifier(hash: u8) -> [u8; 15] {
    [0x30, 0x0d, 0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, hash, 0x05, 0x00]
}

/// Checks that the certificate is valid at `now`, in Unix seconds.
pub(super) fn check_validity_period(
    certificate: &X509Certificate<'_>,
    now: i64,
) -> Result<(), CertificateError> {
    let validity = certificate.validity();
    let not_before = validity.not_before.timestamp();
    let not_after = validity.not_after.timestamp();
    if now > not_after {
        return Err(CertificateError::Expired { subject: format_subject(certificate), not_after });
    }
    if now < not_before {
        return Err(CertificateError::NotYetValid {
            subject: format_subject(certificate),
            not_before,
        });
    }
    Ok(())
}

/// Rejects a certificate that has an unsupported critical extension (RFC 5280 §4.2). This includes
/// a critical extendedKeyUsage extension.
pub(super) fn check_critical_extensions(
    certificate: &X509Certificate<'_>,
) -> Result<(), CertificateError> {
    const SUPPORTED_EXTENSION_OIDS: [&str; 4] =
        ["2.5.29.15", "2.5.29.17", "2.5.29.19", "2.5.29.30"];
    let all_supported =
        certificate.extensions().iter().filter(|extension| extension.critical).all(|extension| {
            SUPPORTED_EXTENSION_OIDS.contains(&extension.oid.to_id_string().as_str())
        });
    if all_supported {
        return Ok(());
    }
    Err(CertificateError::CriticalExtension { subject: format_subject(certificate) })
}

/// Checks that a leaf certificate has a supported key and that its key usage, if present, allows
/// signing.
pub(super) fn check_leaf_usage(certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    parse_public_key(certificate)?;
    match certificate.key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.digital_signature() || usage.value.non_repudiation() => {
            Ok(())
        }
        _ => Err(CertificateError::Purpose {
            subject: format_subject(certificate),
            purpose: "be used for digital signatures",
        }),
    }
}

/// Checks that `certificate` may act as a CA. `depth` is the number of intermediate CAs below it in
/// the chain.
pub(super) fn check_ca_usage(
    certificate: &X509Certificate<'_>,
    depth: usize,
) -> Result<(), CertificateError> {
    let usage_error =
        |purpose| CertificateError::Purpose { subject: format_subject(certificate), purpose };
    let constraints = match certificate.basic_constraints() {
        Ok(Some(constraints)) if constraints.value.ca => constraints.value,
        _ => return Err(usage_error("issue certificates")),
    };
    let within_limit = constraints
        .path_len_constraint
        .is_none_or(|max_depth| u32::try_from(depth).is_ok_and(|depth| depth <= max_depth));
    if !within_limit {
        return Err(usage_error("issue certificates beyond its path length constraint"));
    }
    match certificate.key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.key_cert_sign() => Ok(()),
        _ => Err(usage_error("sign certificates")),
    }
}
