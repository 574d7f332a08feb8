//! Identities of members and key servers, and the patterns that select them.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Type of an IKE identity (RFC 7296 §3.5), as spelled in configuration files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum IdentityKind {
    /// ID_FQDN: a host name.
    #[serde(rename = "FQDN")]
    Fqdn,
    /// ID_KEY_ID: opaque bytes, written as text.
    #[serde(rename = "KeyID")]
    KeyId,
    /// ID_DER_ASN1_DN: the subject of a certificate, written as in RFC 4514.
    DistinguishedName,
    /// ID_IPV4_ADDR or ID_IPV6_ADDR.
    Address,
    /// ID_FQDN of a member that authenticated with a pre-shared key. Used only in the list of
    /// allowed identities in a group policy.
    ///
    /// Stored policies encode these variants by position, so add new variants at the end.
    #[serde(rename = "FQDNByPreSharedKey")]
    FqdnByPreSharedKey,
}

impl IdentityKind {
    /// Returns the name used in configuration and status.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fqdn => "FQDN",
            Self::KeyId => "KeyID",
            Self::DistinguishedName => "DistinguishedName",
            Self::Address => "Address",
            Self::FqdnByPreSharedKey => "FQDNByPreSharedKey",
        }
    }
}

impl fmt::Display for IdentityKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Default certificate subject pattern for read-only admin API clients. The operator issues
/// matching certificates.
pub const READERS: &str = "CN=*,OU=readers,O=getvpn";

/// An IKE identity, or an identity pattern if the value contains `*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IdentityPattern {
    /// Identity type. Identities of different types never match.
    #[serde(rename = "type")]
    pub kind: IdentityKind,
    /// Identity value. `*` matches any sequence of characters, including dots.
    pub value: String,
}

impl IdentityPattern {
    /// Returns whether this pattern matches the given identity. FQDNs are compared ASCII
    /// case-insensitively.
    pub fn matches(&self, kind: IdentityKind, value: &str) -> bool {
        if self.kind != kind {
            return false;
        }
        match kind {
            IdentityKind::Fqdn | IdentityKind::FqdnByPreSharedKey => {
                wildcard_match(&self.value.to_ascii_lowercase(), &value.to_ascii_lowercase())
            }
            IdentityKind::KeyId | IdentityKind::DistinguishedName | IdentityKind::Address => {
                wildcard_match(&self.value, value)
            }
        }
    }
}

impl fmt::Display for IdentityPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind, self.value)
    }
}

/// PEM files for certificate authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CertificateFiles {
    /// The local certificate, followed by intermediate CA certificates.
    pub chain_file: PathBuf,
    /// Private key of the certificate.
    pub key_file: PathBuf,
    /// CA bundle for verifying the peer's certificate.
    pub trust_file: PathBuf,
}

constructors! {
    IdentityPattern(kind: IdentityKind, value: impl Into<String>) {}
    CertificateFiles(
        chain_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>,
        trust_file: impl Into<PathBuf>,
    ) {}
}

/// Matches `text` against `pattern`, where `*` matches any sequence of characters. Does not recurse
/// or allocate.
fn wildcard_match(pattern: &str, text: &str) -> bool {
    let mut pieces = pattern.split('*');
    let first = pieces.next().unwrap_or("");
    let Some(mut rest) = text.strip_prefix(first) else {
        return false;
    };
    let mut last = None;
    for piece in pieces {
        if let Some(middle) = last.replace(piece) {
            match rest.find(middle) {
                Some(at) => rest = &rest[at + middle.len()..],
                None => return false,
            }
        }
    }
    match last {
        None => rest.is_empty(),
        Some(suffix) => rest.ends_with(suffix),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(kind: IdentityKind, value: &str) -> IdentityPattern {
        IdentityPattern { kind, value: value.to_owned() }
    }

    #[test]
    fn only_star_is_a_wildcard() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("*", "anything", true),
            ("", "", true),
            ("", "a", false),
            ("a", "a", true),
            ("a", "ab", false),
            ("*.member", "m-1.member", true),
            ("*.member", ".member", true),
            ("*.member", "m-1.members", false),
            ("m-*.member", "m-1.member", true),
            ("m-*-x-*.member", "m-1-x-2.member", true),
            ("m-*-x-*.member", "m-1-y-2.member", false),
            ("ab*ba", "aba", false),
            ("a.c", "abc", false),
        ] {
            assert_eq!(wildcard_match(pattern, text), expected, "{pattern:?} on {text:?}");
        }
    }

    #[test]
    fn kinds_never_match_each_other_and_host_names_ignore_case() {
        let host = pattern(IdentityKind::Fqdn, "*.Member.getvpn");
        assert!(host.matches(IdentityKind::Fqdn, "M-1.member.GETVPN"));
        assert!(!host.matches(IdentityKind::KeyId, "m-1.member.getvpn"));
        let by_key = pattern(IdentityKind::FqdnByPreSharedKey, "*.member.getvpn");
        assert!(by_key.matches(IdentityKind::FqdnByPreSharedKey, "M-1.member.getvpn"));
        assert!(!by_key.matches(IdentityKind::Fqdn, "m-1.member.getvpn"));
        let key = pattern(IdentityKind::KeyId, "abc");
        assert!(!key.matches(IdentityKind::KeyId, "ABC"));
    }
}
