//! Certificate revocation lists (RFC 5280 §5).

use std::collections::BTreeSet;

use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::revocation_list::CertificateRevocationList;

use crate::crypto::public_key::{PublicKey, strip_der_sequence_header};

use super::CertificateError;
use super::distinguished_name;
use super::validation::{format_subject, parse_public_key, parse_signature_algorithm};

/// The parts of a CRL that revocation checks need.
#[derive(Debug, Clone)]
pub(super) struct RevocationList {
    /// The issuer as a DER-encoded Name.
    issuer: Vec<u8>,
    /// Serial numbers of the revoked certificates.
    revoked: BTreeSet<Vec<u8>>,
    tbs_cert_list: Vec<u8>,
    /// The DER bytes that follow the signed part of the CRL (tbsCertList). They hold the signature
    /// algorithm and the signature.
    after_tbs: Vec<u8>,
    signature: Vec<u8>,
    /// The public key that has already verified this CRL's signature, if any. Caching the result
    /// avoids verifying a large CRL repeatedly.
    verified_by: Option<PublicKey>,
}

impl RevocationList {
    /// Parses a DER-encoded CRL. If a trust anchor issued the CRL, also verifies the CRL's
    /// signature.
    pub(super) fn new(
        der: &[u8],
        anchors: &[X509Certificate<'_>],
    ) -> Result<Self, CertificateError> {
        let Ok(([], list)) = CertificateRevocationList::from_der(der) else {
            return Err(CertificateError::RevocationList {
                issuer: "an unknown CA".to_owned(),
                problem: "cannot be parsed",
            });
        };
        let crl_error = |problem| CertificateError::RevocationList {
            issuer: distinguished_name::format_dn(list.issuer()),
            problem,
        };
        // Only complete CRLs are supported. Delta CRLs and partitioned CRLs are marked by a
        // critical extension, so reject any CRL that has one.
        let entries = list.iter_revoked_certificates();
        let mut extensions = entries.flat_map(|it| it.extensions()).chain(list.extensions());
        if extensions.any(|extension| extension.critical) {
            return Err(crl_error("is not a complete CRL"));
        }
        let signed = list.tbs_cert_list.as_ref();
        let after_tbs =
            strip_der_sequence_header(der).and_then(|fields| fields.get(signed.len()..));
        let is_well_formed = list.signature_value.unused_bits == 0
            && list.signature_algorithm == list.tbs_cert_list.signature;
        let mut crl = Self {
            issuer: list.issuer().as_raw().to_vec(),
            revoked: list.iter_revoked_certificates().map(|it| it.raw_serial().to_vec()).collect(),
            tbs_cert_list: signed.to_vec(),
            after_tbs: after_tbs
                .filter(|_| is_well_formed)
                .ok_or_else(|| crl_error("cannot be parsed"))?
                .to_vec(),
            signature: list.signature_value.data.to_vec(),
            verified_by: None,
        };
        let mut issuer_keys = anchors
            .iter()
            .filter(|it| it.subject().as_raw() == crl.issuer)
            .filter_map(|it| parse_public_key(it).ok())
            .peekable();
        if issuer_keys.peek().is_some() {
            let key = issuer_keys.find(|key| crl.is_signed_by(key));
            crl.verified_by = Some(key.ok_or_else(|| crl_error("is not signed by its issuer"))?);
        }
        Ok(crl)
    }

    fn is_signed_by(&self, key: &PublicKey) -> bool {
        self.verified_by.as_ref() == Some(key)
            || parse_signature_algorithm(key, &self.after_tbs).is_some_and(|algorithm| {
                key.verify_with_algorithm(algorithm, &self.tbs_cert_list, &self.signature).is_ok()
            })
    }
}

/// Checks that `certificate` has not been revoked.
///
/// Succeeds if no CRL is configured for the issuer. Fails if the issuer has CRLs but none has a
/// valid signature, because the revocation status is then unknown.
pub(super) fn check_revocation(
    lists: &[RevocationList],
    issuer: &X509Certificate<'_>,
    certificate: &X509Certificate<'_>,
) -> Result<(), CertificateError> {
    let issuer_crls = lists.iter().filter(|list| list.issuer == issuer.subject().as_raw());
    let issuer_crls: Vec<&RevocationList> = issuer_crls.collect();
    if issuer_crls.is_empty() {
        return Ok(());
    }
    let key = parse_public_key(issuer)?;
    let mut verified = issuer_crls.into_iter().filter(|list| list.is_signed_by(&key)).peekable();
    if verified.peek().is_none() {
        return Err(CertificateError::RevocationList {
            issuer: format_subject(issuer),
            problem: "is not signed by its issuer",
        });
    }
    if verified.any(|list| list.revoked.contains(certificate.raw_serial())) {
        return Err(CertificateError::Revoked {
            subject: format_subject(certificate),
            issuer: format_subject(issuer),
        });
    }
    Ok(())
}
