//! Certificate path validation and identity matching for IKE peers (RFC 5280, RFC 4945).
//!
//! Configured CRLs are enforced. CRLs are never fetched, because the certificates that getvpn
//! issues are short-lived.

mod constraint;
mod error;
mod local;
mod name;
mod peer;
mod revocation;
mod validation;

use x509_parser::certificate::X509Certificate;

use super::digest::sha1;

use constraint::check_names;
pub use error::CertificateError;
pub use local::OwnCertificateError;
pub use peer::PeerCertificate;

pub(crate) use local::can_prove;
use peer::describe;
use revocation::{RevocationList, check_revocation};
use validation::{
    check_extensions, check_validity, issued, may_authenticate, may_issue, not_issued, parse,
    public_key,
};

/// Maximum number of certificates in a path, including the leaf and excluding the trust anchor.
const MOST_LINKS: usize = 8;

/// Returns the subject of a DER certificate as an RFC 4514 string, without verifying the issuer.
///
/// # Errors
/// [`CertificateError`] if the certificate cannot be parsed.
pub fn subject(der: &[u8]) -> Result<String, CertificateError> {
    parse(der, 0).map(|certificate| validation::subject(&certificate))
}

/// Returns the subject of a DER certificate as a DER-encoded Name.
pub(crate) fn subject_der(der: &[u8]) -> Result<Vec<u8>, CertificateError> {
    parse(der, 0).map(|certificate| certificate.subject().as_raw().to_vec())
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
            let certificate = parse(&der, position)?;
            may_issue(&certificate, 0)?;
            public_key(&certificate)?;
            anchors
                .key_hashes
                .extend_from_slice(&sha1(&[certificate.public_key().raw]));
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
        let anchors = self.parsed()?;
        let lists = lists.into_iter();
        let lists = lists.map(|der| RevocationList::new(&der, &anchors));
        self.revocation_lists = lists.collect::<Result<_, _>>()?;
        Ok(self)
    }

    fn parsed(&self) -> Result<Vec<X509Certificate<'_>>, CertificateError> {
        let anchors = self.anchors.iter().enumerate();
        anchors
            .map(|(position, der)| parse(der, position))
            .collect()
    }

    /// Returns the concatenated SHA-1 hashes of each CA's SubjectPublicKeyInfo, for a CERTREQ
    /// payload (RFC 7296 §3.7).
    pub fn key_hashes(&self) -> Vec<u8> {
        self.key_hashes.clone()
    }

    /// Returns each CA's subject as a DER-encoded Name, for IKEv1 certificate requests
    /// (RFC 2408 §3.10).
    pub fn subjects(&self) -> Vec<Vec<u8>> {
        let anchors = self.anchors.iter();
        anchors.filter_map(|der| subject_der(der).ok()).collect()
    }

    /// Builds and validates a path from `chain` (leaf first, the rest in any order) to a trust
    /// anchor.
    ///
    /// Checks each certificate's signature, validity at `unix_time` (seconds), key usage, path
    /// length, name constraints, revocation and key size.
    ///
    /// # Errors
    /// [`CertificateError`] for the first certificate that fails a check.
    pub fn verify(
        &self,
        chain: &[&[u8]],
        unix_time: u64,
    ) -> Result<PeerCertificate, CertificateError> {
        let mut certificates = Vec::with_capacity(chain.len().min(MOST_LINKS));
        for (position, der) in chain.iter().take(MOST_LINKS).enumerate() {
            certificates.push(parse(der, position)?);
        }
        let own = certificates.first().ok_or(CertificateError::Missing)?;
        let anchors = self.parsed()?;
        may_authenticate(own)?;
        let now = i64::try_from(unix_time).unwrap_or(i64::MAX);
        let mut current = own;
        let mut path = vec![own];
        let mut ends = i64::MAX;
        for below in 0..MOST_LINKS {
            check_validity(current, now)?;
            check_extensions(current)?;
            ends = ends.min(current.validity().not_after.timestamp());
            if let Some(anchor) = anchors.iter().find(|anchor| issued(anchor, current)) {
                check_validity(anchor, now)?;
                may_issue(anchor, below)?;
                self.check_issuer(anchor, &path)?;
                let ends = ends.min(anchor.validity().not_after.timestamp());
                return describe(own, ends);
            }
            let sent = certificates.iter().skip(1);
            let Some(issuer) = sent.clone().find(|candidate| issued(candidate, current)) else {
                return Err(not_issued(current, anchors.iter().chain(sent)));
            };
            may_issue(issuer, below)?;
            self.check_issuer(issuer, &path)?;
            path.push(issuer);
            current = issuer;
        }
        Err(CertificateError::TooLong)
    }

    /// Checks `path` against the name constraints of `issuer`, and checks that `issuer` has not
    /// revoked the last certificate in `path`.
    fn check_issuer(
        &self,
        issuer: &X509Certificate<'_>,
        path: &[&X509Certificate<'_>],
    ) -> Result<(), CertificateError> {
        for (place, certificate) in path.iter().enumerate() {
            // Self-issued CA certificates, used for key rollover, are exempt from name constraints
            // (RFC 5280 §6.1.3 b).
            if place == 0 || certificate.subject() != certificate.issuer() {
                check_names(issuer, certificate)?;
            }
        }
        let issued = path.last().ok_or(CertificateError::Missing)?;
        check_revocation(&self.revocation_lists, issuer, issued)
    }
}
