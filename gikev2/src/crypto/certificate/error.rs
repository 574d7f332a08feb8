//! Errors from peer certificate validation.

use crate::crypto::signature::SignatureError;
use crate::wire::IdType;

use super::MAX_CHAIN_LEN;

/// A certificate validation error. It never contains raw peer input: subject and issuer names are
/// parsed and escaped first.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The peer sent no certificate.
    #[error("no certificate")]
    Missing,
    /// The certificate is not valid DER X.509, or is too large.
    #[error("the certificate at index {position} of the chain or CA bundle cannot be parsed")]
    Malformed {
        /// Index in the chain, where 0 is the leaf certificate.
        position: usize,
    },
    /// The certificate has expired.
    #[error("certificate `{subject}` expired on {}", format_timestamp(*.not_after))]
    Expired {
        /// The certificate's subject.
        subject: String,
        /// The expiry time, in Unix seconds.
        not_after: i64,
    },
    /// The certificate is not yet valid.
    #[error("certificate `{subject}` is not valid until {}", format_timestamp(*.not_before))]
    NotYetValid {
        /// The certificate's subject.
        subject: String,
        /// The start of the validity period, in Unix seconds.
        not_before: i64,
    },
    /// The issuer is neither a trust anchor nor among the certificates that the peer sent.
    #[error("certificate `{subject}` was issued by `{issuer}`, which is not trusted")]
    UnknownIssuer {
        /// The certificate's subject.
        subject: String,
        /// The certificate's issuer name.
        issuer: String,
    },
    /// The issuer name is known, but the signature does not verify. The certificate was modified,
    /// issued by a different CA with the same name, or signed with an unsupported algorithm.
    #[error("certificate `{subject}` has an invalid signature (issuer: `{issuer}`)")]
    BadSignature {
        /// The certificate's subject.
        subject: String,
        /// The certificate's issuer name.
        issuer: String,
    },
    /// The path to a trust anchor is longer than allowed.
    #[error("the certificate chain to a trusted CA is longer than {limit} certificates", limit = MAX_CHAIN_LEN)]
    TooLong,
    /// A certificate is used for a purpose that its keyUsage or basicConstraints extension forbids.
    #[error("certificate `{subject}` is not allowed to {purpose}")]
    Purpose {
        /// The certificate's subject.
        subject: String,
        /// The operation that the certificate does not permit.
        purpose: &'static str,
    },
    /// The certificate's public key has an unsupported type or size.
    #[error("the public key of certificate `{subject}` is not supported")]
    Key {
        /// The certificate's subject.
        subject: String,
        /// The reason the key was rejected.
        #[source]
        cause: SignatureError,
    },
    /// The certificate violates the name constraints of a CA in the path.
    #[error("certificate `{subject}` violates the name constraints of CA `{ca}`")]
    NameForbidden {
        /// The certificate's subject.
        subject: String,
        /// The subject of the CA that sets the name constraints.
        ca: String,
    },
    /// The certificate has been revoked.
    #[error("`{issuer}` has revoked the certificate of `{subject}`")]
    Revoked {
        /// The certificate's subject.
        subject: String,
        /// The certificate's issuer name.
        issuer: String,
    },
    /// A CRL is unusable, so the revocation status is unknown.
    #[error("the revocation list of `{issuer}` {problem}")]
    RevocationList {
        /// The CRL's issuer name.
        issuer: String,
        /// The reason the CRL is unusable.
        problem: &'static str,
    },
    /// The certificate has an unsupported critical extension.
    #[error("certificate `{subject}` has an unsupported critical extension")]
    CriticalExtension {
        /// The certificate's subject.
        subject: String,
    },
    /// The certificate does not match the identity that the peer claims.
    #[error("certificate `{subject}` does not match the claimed identity (type {claimed})")]
    NameNotCovered {
        /// The certificate's subject.
        subject: String,
        /// The ID type of the claimed identity.
        claimed: IdType,
    },
}

impl CertificateError {
    /// Returns whether the certificate is expired or not yet valid according to the local clock.
    pub fn is_validity_period_error(&self) -> bool {
        matches!(self, Self::Expired { .. } | Self::NotYetValid { .. })
    }
}

/// Formats a Unix timestamp (seconds) as a UTC date and time. Falls back to the plain number if the
/// date cannot be represented. That never happens for times from a certificate.
fn format_timestamp(seconds: i64) -> String {
    let Ok(time) = x509_parser::time::ASN1Time::from_timestamp(seconds) else {
        return format!("Unix time {seconds}");
    };
    let time = time.to_datetime();
    let date = time.date();
    let hour = time.hour();
    let minute = time.minute();
    format!("{date} at {hour:02}:{minute:02} UTC")
}
