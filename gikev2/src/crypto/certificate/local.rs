//! Checks the local certificate for problems that would make peers reject it.

use crate::crypto::public_key::PublicKey;
use crate::wire::Identification;

use super::CertificateError;
use super::peer::describe;
use super::validation::{may_authenticate, parse, public_key, subject};

/// A problem with the local certificate that makes every peer reject it, regardless of trust
/// anchors.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OwnCertificateError {
    /// The private key matches a certificate that is not first in the chain.
    #[error(
        "the certificates are in the wrong order: put number {number}, `{subject}`, first, because it matches the private key"
    )]
    Order {
        /// The subject of the certificate that matches the private key.
        subject: String,
        /// The 1-based position of the matching certificate in the chain.
        number: usize,
    },
    /// The private key matches no certificate in the chain.
    #[error("the private key does not match the certificate `{subject}`; replace both files")]
    Key {
        /// The subject of the first certificate in the chain.
        subject: String,
    },
    /// A CA certificate was configured in place of a leaf certificate.
    #[error("`{subject}` is a CA certificate; use the CA to issue a certificate for this host")]
    Authority {
        /// The CA's subject.
        subject: String,
    },
    /// The certificate does not match the configured identity.
    #[error(
        "the certificate `{subject}` is not valid for the identity {identity}, only for {}; get a \
         certificate with the identity as subjectAltName, or change `identity`",
        listed(.names)
    )]
    Name {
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

impl OwnCertificateError {
    /// Returns whether the key and certificate files are mismatched or malformed, as opposed to
    /// having the wrong name or key usage.
    pub fn is_in_files(&self) -> bool {
        match self {
            Self::Order { .. } | Self::Key { .. } => true,
            Self::Authority { .. } | Self::Name { .. } => false,
            Self::Unusable(error) => !matches!(error, CertificateError::Purpose { .. }),
        }
    }
}

/// Checks that the first certificate in `chain` can authenticate `identity` and matches the
/// SubjectPublicKeyInfo `key`. Validity periods and issuers are not checked.
///
/// # Errors
/// [`LocalCertificateError`].
pub(crate) fn can_prove(
    chain: &[Vec<u8>],
    key: &[u8],
    identity: &Identification,
) -> Result<(), OwnCertificateError> {
    let certificates = chain.iter().enumerate().map(|(at, der)| parse(der, at));
    let certificates = certificates.collect::<Result<Vec<_>, _>>()?;
    let own = certificates.first().ok_or(CertificateError::Missing)?;
    let key = PublicKey::from_spki(key).map_err(|cause| CertificateError::Key {
        subject: subject(own),
        cause,
    })?;
    let mut keys = certificates.iter().map(public_key);
    match keys.position(|it| it.is_ok_and(|it| it.is_same(&key))) {
        Some(0) => {}
        Some(at) => {
            return Err(OwnCertificateError::Order {
                subject: certificates.get(at).map(subject).unwrap_or_default(),
                number: at + 1,
            });
        }
        None => {
            return Err(OwnCertificateError::Key {
                subject: subject(own),
            });
        }
    }
    let proven = describe(own, i64::MAX)?;
    let (signs, covers) = (may_authenticate(own), proven.covers(identity));
    if own.is_ca() && (signs.is_err() || covers.is_err()) {
        return Err(OwnCertificateError::Authority {
            subject: subject(own),
        });
    }
    signs?;
    covers.map_err(|_| OwnCertificateError::Name {
        subject: subject(own),
        identity: identity.clone(),
        names: proven.names().to_vec(),
    })
}

fn listed(names: &[Identification]) -> String {
    /// Maximum number of names to list in an error message.
    const MOST: usize = 4;
    if names.is_empty() {
        return "its subject name".to_owned();
    }
    let names: Vec<String> = names.iter().take(MOST).map(ToString::to_string).collect();
    names.join(", ")
}
