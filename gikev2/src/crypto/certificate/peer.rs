//! Verified peer certificates and the identities that they are valid for (RFC 4945 §3.1).

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::crypto::public_key::PublicKey;
use crate::wire::{IdType, Identification};

use super::CertificateError;
use super::validation::{format_subject, parse_public_key};

/// A peer certificate that chains to a trust anchor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerCertificate {
    der: Vec<u8>,
    subject: String,
    subject_der: Vec<u8>,
    names: Vec<Identification>,
    public_key: PublicKey,
    not_after: i64,
}

impl PeerCertificate {
    /// Returns the DER-encoded certificate.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Returns the subject as an RFC 4514 string, for display and pattern matching. Any `,`, `+` or
    /// `=` inside a value is hex-escaped.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns the subject as a DER-encoded Name.
    pub fn subject_der(&self) -> &[u8] {
        &self.subject_der
    }

    /// Returns the subjectAltName entries that can be used as an IKE identity.
    pub fn subject_alt_names(&self) -> &[Identification] {
        &self.names
    }

    /// Returns the certificate's public key.
    pub fn public_key(&self) -> &PublicKey {
        &self.public_key
    }

    /// Returns the earliest expiry time in the certificate chain, in Unix seconds.
    pub fn not_after(&self) -> i64 {
        self.not_after
    }

    /// Checks that the certificate is valid for `identity` (RFC 4945 §3.1).
    ///
    /// A distinguished name must equal the subject. Any other identity must equal a subjectAltName
    /// of the same type. Host names are compared case-insensitively.
    ///
    /// # Errors
    /// [`CertificateError::NameNotCovered`].
    pub fn verify_identity(&self, identity: &Identification) -> Result<(), CertificateError> {
        let covered = match identity.id_type {
            IdType::DER_ASN1_DN => identity.data == self.subject_der,
            IdType::FQDN | IdType::RFC822_ADDRESS => self.names.iter().any(|name| {
                name.id_type == identity.id_type && name.data.eq_ignore_ascii_case(&identity.data)
            }),
            _ => self.names.contains(identity),
        };
        if covered {
            return Ok(());
        }
        Err(CertificateError::NameNotCovered {
            subject: self.subject.clone(),
            claimed: identity.id_type,
        })
    }
}

/// Builds a `PeerCertificate` from a verified certificate. `not_after` is the earliest expiry time
/// in the certificate chain.
pub(super) fn build_peer_certificate(
    certificate: &X509Certificate<'_>,
    not_after: i64,
) -> Result<PeerCertificate, CertificateError> {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|it| &it.value.general_names);
    Ok(PeerCertificate {
        der: certificate.as_raw().to_vec(),
        subject: format_subject(certificate),
        subject_der: certificate.subject().as_raw().to_vec(),
        names: names.filter_map(identity_from_alt_name).collect(),
        public_key: parse_public_key(certificate)?,
        not_after,
    })
}

fn identity_from_alt_name(name: &GeneralName<'_>) -> Option<Identification> {
    match name {
        GeneralName::DNSName(name) => Some(Identification::from_fqdn(name)),
        GeneralName::RFC822Name(address) => Some(Identification::from_email(address)),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => Some(Identification::new(IdType::IPV4_ADDRESS, bytes)),
            16 => Some(Identification::new(IdType::IPV6_ADDRESS, bytes)),
            _ => None,
        },
        _ => None,
    }
}
