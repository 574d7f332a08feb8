//! Certificate path validation and identity matching for IKE peers (RFC 5280, RFC 4945).
//!
//! Revocation checks use only locally configured CRLs. getvpn relies on short-lived certificates
//! instead of downloading CRLs.

mod distinguished_name;
mod error;
mod local;
mod name_constraints;
mod peer;
mod revocation;
mod validation;

use x509_parser::certificate::X509Certificate;

use super::digest::sha1;

pub use error::CertificateError;
pub use local::LocalCertificateError;
use name_constraints::check_name_constraints;
pub use peer::PeerCertificate;

pub(crate) use local::check_local_certificate;
use peer::build_peer_certificate;
use revocation::{RevocationList, check_revocation};
use validation::{
    build_issuer_error, check_ca_usage, check_critical_extensions, check_leaf_usage,
    check_validity_period, is_issuer_of, parse_certificate, parse_public_key,
};

/// Maximum number of certificates in a path, including the leaf and excluding the trust anchor.
const MAX_CHAIN_LEN: usize = 8;

/// Returns the subject of a DER certificate as an RFC 4514 string, without verifying the issuer.
///
/// # Errors
/// [`CertificateError`] if the certificate cannot be parsed.
pub fn parse_subject(der: &[u8]) -> Result<String, CertificateError> {
    parse_certificate(der, 0).map(|certificate| validation::format_subject(&certificate))
}

/// Returns the subject of a DER certificate as a DER-encoded Name.
pub(crate) fn parse_subject_der(der: &[u8]) -> Result<Vec<u8>, CertificateError> {
    parse_certificate(der, 0).map(|certificate| certificate.subject().as_raw().to_vec())
}

/// The trusted CA certificates and the CRLs to enforce.
#[derive(Debug, Clone, Default)]
pub struct TrustAnchors {
    anchors: Vec<Vec<u8>>,
    key_hashes: Vec<u8>,
    revocation_lists: Vec<RevocationList>,
}

impl TrustAnchors {
    /// Creates trust anchors from DER-encoded CA certificates.
    ///
    /// # Errors
    /// [`CertificateError`] if a certificate cannot be parsed or is not a CA. The error identifies
    /// the certificate by position or subject.
    pub fn new(certificates: impl IntoIterator<Item = Vec<u8>>) -> Result<Self, CertificateError> {
        let mut anchors = Self::default();
        for (position, der) in certificates.into_iter().enumerate() {
            let certificate = parse_certificate(&der, position)?;
            check_ca_usage(&certificate, 0)?;
            parse_public_key(&certificate)?;
            anchors.key_hashes.extend_from_slice(&sha1(&[certificate.public_key().raw]));
            anchors.anchors.push(der);
        }
        Ok(anchors)
    }

    /// Sets the DER-encoded CRLs, which may be issued by trust anchors or intermediate CAs.
    ///
    /// # Errors
    /// [`CertificateError::RevocationList`].
    pub fn with_revocation_lists(
        mut self,
        lists: impl IntoIterator<Item = Vec<u8>>,
    ) -> Result<Self, CertificateError> {
        let anchors = self.parse_anchors()?;
        let lists = lists.into_iter();
        let lists = lists.map(|der| RevocationList::new(&der, &anchors));
        self.revocation_lists = lists.collect::<Result<_, _>>()?;
        Ok(self)
    }

    fn parse_anchors(&self) -> Result<Vec<X509Certificate<'_>>, CertificateError> {
        let anchors = self.anchors.iter().enumerate();
        anchors.map(|(position, der)| parse_certificate(der, position)).collect()
    }

    /// Returns the concatenated SHA-1 hashes of each CA's SubjectPublicKeyInfo, for a CERTREQ
    /// payload (RFC 7296 §3.7).
    pub fn ca_key_hashes(&self) -> Vec<u8> {
        self.key_hashes.clone()
    }

    /// Returns each CA's subject as a DER-encoded Name, for IKEv1 certificate requests
    /// (RFC 2408 §3.10).
    pub fn ca_subjects(&self) -> Vec<Vec<u8>> {
        let anchors = self.anchors.iter();
        anchors.filter_map(|der| parse_subject_der(der).ok()).collect()
    }

    /// Builds and validates a path from `chain` (leaf first, the rest in any order) to a trust
    /// anchor.
    ///
    /// Checks each certificate's signature, validity at `unix_time` (seconds), key usage, path
    /// length, name constraints, revocation and key size.
    ///
    /// # Errors
    /// [`CertificateError`] for the first certificate that fails a check.
    pub fn verify_chain(
        &self,
        chain: &[&[u8]],
        unix_time: u64,
    ) -> Result<PeerCertificate, CertificateError> {
        let mut certificates = Vec::with_capacity(chain.len().min(MAX_CHAIN_LEN));
        for (position, der) in chain.iter().take(MAX_CHAIN_LEN).enumerate() {
            certificates.push(parse_certificate(der, position)?);
        }
        let leaf = certificates.first().ok_or(CertificateError::Missing)?;
        let anchors = self.parse_anchors()?;
        check_leaf_usage(leaf)?;
        let now = i64::try_from(unix_time).unwrap_or(i64::MAX);
        let mut current = leaf;
        let mut path = vec![leaf];
        let mut not_after = i64::MAX;
        for depth in 0..MAX_CHAIN_LEN {
            check_validity_period(current, now)?;
            check_critical_extensions(current)?;
            not_after = not_after.min(current.validity().not_after.timestamp());
            if let Some(anchor) = anchors.iter().find(|anchor| is_issuer_of(anchor, current)) {
                check_validity_period(anchor, now)?;
                check_ca_usage(anchor, depth)?;
                self.check_name_constraints_and_revocation(anchor, &path)?;
                let not_after = not_after.min(anchor.validity().not_after.timestamp());
                return build_peer_certificate(leaf, not_after);
            }
            let intermediates = certificates.iter().skip(1);
            let Some(issuer) =
                intermediates.clone().find(|candidate| is_issuer_of(candidate, current))
            else {
                return Err(build_issuer_error(current, anchors.iter().chain(intermediates)));
            };
            check_ca_usage(issuer, depth)?;
            self.check_name_constraints_and_revocation(issuer, &path)?;
            path.push(issuer);
            current = issuer;
        }
        Err(CertificateError::TooLong)
    }

    /// Checks the certificates below an issuer, which `path` lists leaf first.
    ///
    /// The issuer's name constraints apply to all of them. Its CRLs apply only to the last one,
    /// which it signed directly.
    fn check_name_constraints_and_revocation(
        &self,
        issuer: &X509Certificate<'_>,
        path: &[&X509Certificate<'_>],
    ) -> Result<(), CertificateError> {
        for (index, certificate) in path.iter().enumerate() {
            // Skip the name constraint check for self-issued CA certificates (RFC 5280 §6.1.3 b).
            // CAs use such certificates for key rollover.
            if index == 0 || certificate.subject() != certificate.issuer() {
                check_name_constraints(issuer, certificate)?;
            }
        }
        let issued = path.last().ok_or(CertificateError::Missing)?;
        check_revocation(&self.revocation_lists, issuer, issued)
    }
}
