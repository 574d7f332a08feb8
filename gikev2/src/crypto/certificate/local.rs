//! Checks the local certificate for problems that would make peers reject it.

use crate::crypto::public_key::PublicKey;
use crate::wire::Identification;

use super::CertificateError;
use super::peer::build_peer_certificate;
use super::validation::{check_leaf_usage, format_subject, parse_certificate, parse_public_key};

/// A problem with the local certificate that would make every peer reject it, regardless of the
/// peer's trusted CAs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LocalCertificateError {
    /// The private key matches a certificate that is not first in the chain.
    #[error(
        "the certificates are in the wrong order: certificate {number} (`{subject}`) matches the private key, so it must come first"
    )]
    WrongOrder {
        /// The subject of the certificate that matches the private key.
        subject: String,
        /// 1-based chain position of the certificate that matches the private key.
        number: usize,
    },
    /// The private key matches no certificate in the chain.
    #[error(
        "the private key does not match the certificate `{subject}`; replace both the key file and the certificate file"
    )]
    KeyMismatch {
        /// The subject of the first certificate in the chain.
        subject: String,
    },
    /// A CA certificate was configured in place of a leaf certificate.
    #[error("`{subject}` is a CA certificate; use the CA to issue a certificate for this host")]
    IsCa {
        /// The CA's subject.
        subject: String,
    },
    /// The certificate does not match the configured identity.
    #[error(
        "the certificate `{subject}` is not valid for the identity {identity} (valid for: {}); \
         use a certificate that lists this identity as a subjectAltName, or change `identity`",
        format_subject_alt_names(.names)
    )]
    IdentityMismatch {
        /// The certificate's subject.
        subject: String,
        /// The configured local identity.
        identity: Identification,
        /// The certificate's subject alternative names.
        names: Vec<Identification>,
    },
    /// The certificate cannot be parsed, or its key usage does not allow signing.
    #[error(transparent)]
    Unusable(#[from] CertificateError),
}

impl LocalCertificateError {
    /// Returns `true` if the certificate is malformed or does not match the private key. Returns
    /// `false` if it was only issued for the wrong name or key usage.
    pub fn is_parse_error_or_key_mismatch(&self) -> bool {
        match self {
            Self::WrongOrder { .. } | Self::KeyMismatch { .. } => true,
            Self::IsCa { .. } | Self::IdentityMismatch { .. } => false,
            Self::Unusable(error) => !matches!(error, CertificateError::Purpose { .. }),
        }
    }
}

/// Checks the local leaf certificate, which comes first in `chain`. The certificate must be valid
/// for `identity`. Its public key must equal `key`, a DER SubjectPublicKeyInfo.
///
/// Validity periods and issuers are not checked.
///
/// # Errors
/// [`LocalCertificateError`].
pub(crate) fn check_local_certificate(
    chain: &[Vec<u8>],
    key: &[u8],
    identity: &Identification,
) -> Result<(), LocalCertificateError> {
    let certificates = chain.iter().enumerate().map(|(index, der)| parse_certificate(der, index));
    let certificates = certificates.collect::<Result<Vec<_>, _>>()?;
    let leaf = certificates.first().ok_or(CertificateError::Missing)?;
    let key = PublicKey::from_spki(key)
        .map_err(|cause| CertificateError::Key { subject: format_subject(leaf), cause })?;
    let mut keys = certificates.iter().map(parse_public_key);
    match keys.position(|it| it.is_ok_and(|it| it.is_same_key(&key))) {
        Some(0) => {}
        Some(index) => {
            return Err(LocalCertificateError::WrongOrder {
                subject: certificates.get(index).map(format_subject).unwrap_or_default(),
                number: index + 1,
            });
        }
        None => {
            return Err(LocalCertificateError::KeyMismatch { subject: format_subject(leaf) });
        }
    }
    let leaf_info = build_peer_certificate(leaf, i64::MAX)?;
    let usage_check = check_leaf_usage(leaf);
    let identity_check = leaf_info.verify_identity(identity);
    if leaf.is_ca() && (usage_check.is_err() || identity_check.is_err()) {
        return Err(LocalCertificateError::IsCa { subject: format_subject(leaf) });
    }
    usage_check?;
    identity_check.map_err(|_| LocalCertificateError::IdentityMismatch {
        subject: format_subject(leaf),
        identity: identity.clone(),
        names: leaf_info.subject_alt_names().to_vec(),
    })
}

fn format_subject_alt_names(names: &[Identification]) -> String {
    /// Maximum number of names to list in an error message.
    const MAX_LISTED_NAMES: usize = 4;
    if names.is_empty() {
        return "its subject name".to_owned();
    }
    let names: Vec<String> = names.iter().take(MAX_LISTED_NAMES).map(ToString::to_string).collect();
    names.join(", ")
}
