//! Why a peer's certificate is not accepted, by cause.

use crate::crypto::signature::SignatureError;
use crate::wire::IdType;

use super::MOST_LINKS;

/// Why a certificate is not accepted. Names in it come from certificates that parsed, never from raw octets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The peer sent none.
    #[error("no certificate")]
    Missing,
    /// Not a DER X.509 certificate, or too large.
    #[error("certificate {position} cannot be parsed")]
    Malformed {
        /// Zero is the peer's own.
        position: usize,
    },
    /// Its time is over.
    #[error("`{subject}` expired on {}", moment(*.not_after))]
    Expired {
        /// Whose certificate.
        subject: String,
        /// Its end, in seconds since 1970.
        not_after: i64,
    },
    /// Its time has not come.
    #[error("`{subject}` is valid only from {}", moment(*.not_before))]
    NotYetValid {
        /// Whose certificate.
        subject: String,
        /// Its beginning, in seconds since 1970.
        not_before: i64,
    },
    /// No trust anchor and no certificate the peer sent issued it.
    #[error("`{subject}` was issued by `{issuer}`, which is not trusted here")]
    UnknownIssuer {
        /// Whose certificate.
        subject: String,
        /// The issuer it names.
        issuer: String,
    },
    /// Its issuer is known by name, but did not sign it: changed on the way, made by somebody else of the same name, or
    /// signed with an algorithm that is not accepted.
    #[error("the signature of `{issuer}` on `{subject}` does not verify")]
    BadSignature {
        /// Whose certificate.
        subject: String,
        /// The issuer it names.
        issuer: String,
    },
    /// The path to a trust anchor is longer than allowed.
    #[error("the path to a trust anchor is longer than {limit} certificates", limit = MOST_LINKS)]
    TooLong,
    /// A certificate in the path may not do what it does there.
    #[error("`{subject}` may not {purpose}")]
    Purpose {
        /// Whose certificate.
        subject: String,
        /// What it may not do.
        purpose: &'static str,
    },
    /// Its public key is not of a kind we accept.
    #[error("the key of `{subject}` is not accepted")]
    Key {
        /// Whose certificate.
        subject: String,
        /// Why.
        #[source]
        cause: SignatureError,
    },
    /// An authority in the path may not vouch for such names.
    #[error("`{authority}` may not vouch for a name of `{subject}` (name constraints)")]
    NameForbidden {
        /// Whose certificate.
        subject: String,
        /// The authority.
        authority: String,
    },
    /// Its issuer took it back.
    #[error("`{issuer}` has revoked the certificate of `{subject}`")]
    Revoked {
        /// Whose certificate.
        subject: String,
        /// Its issuer.
        issuer: String,
    },
    /// A revocation list cannot be used, so that it is not known what was revoked.
    #[error("the revocation list of `{issuer}` {problem}")]
    RevocationList {
        /// Whose list.
        issuer: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// It has a critical extension that we do not understand.
    #[error("`{subject}` has a critical extension that is not understood")]
    CriticalExtension {
        /// Whose certificate.
        subject: String,
    },
    /// It does not vouch for the identity its holder claims.
    #[error("`{subject}` does not cover the identity {claimed}")]
    NameNotCovered {
        /// Whose certificate.
        subject: String,
        /// The kind of the identity claimed.
        claimed: IdType,
    },
}

impl CertificateError {
    /// Whether it is the date alone that is wrong, by this clock.
    pub fn is_temporal(&self) -> bool {
        matches!(self, Self::Expired { .. } | Self::NotYetValid { .. })
    }
}

/// Date and time of day, in UTC. A certificate's own limits always have one; what is beyond the calendar stays a number.
fn moment(seconds: i64) -> String {
    let Ok(time) = x509_parser::time::ASN1Time::from_timestamp(seconds) else {
        return format!("second {seconds} since 1970");
    };
    let time = time.to_datetime();
    let (date, hour, minute) = (time.date(), time.hour(), time.minute());
    format!("{date} at {hour:02}:{minute:02} UTC")
}
