//! Member identities as stored in the replicated state.

use std::cmp::Ordering;
use std::fmt;

use crds_base::identity::IdentityKind;
use gikev2::crypto::PeerCertificate;
use gikev2::wire::{IdType, Identification};
use serde::{Deserialize, Serialize};

/// ID type of a metadata entry that holds a certificate's expiry time.
///
/// Each member has a list of alternative names, which every key server release preserves. Metadata
/// about the member is stored as extra entries in that list, so that no release discards it. These
/// entries have private-use IKE ID types (RFC 7296 §3.5). A member cannot authenticate with such a
/// type.
const ID_TYPE_CERTIFICATE_EXPIRY: u8 = 201;

/// Marker for a member that registered over GDOI. It is stored in the member's list of alternative
/// names, as an entry with this private-use IKE ID type.
const REGISTERED_VIA_GDOI_MARKER: u8 = 202;

/// Marker for a G-IKEv2 member whose credentials would also work for GDOI. It is stored in the
/// member's list of alternative names, as an entry with this private-use IKE ID type.
const HAS_GDOI_CREDENTIALS_MARKER: u8 = 203;

/// An authenticated IKE identity, compared by ID type and exact bytes. An FQDN is stored in lower
/// case.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberIdentity {
    id_type: u8,
    bytes: Vec<u8>,
    /// Text form, used for display and pattern matching. It is replicated so that all key servers
    /// show the same text.
    ///
    /// Comparisons ignore this field, because one certificate subject can have several text forms.
    /// If the text were compared, an evicted member could rejoin under another form.
    text: String,
}

impl PartialEq for MemberIdentity {
    fn eq(&self, other: &Self) -> bool {
        self.comparison_key() == other.comparison_key()
    }
}

impl Eq for MemberIdentity {}

impl PartialOrd for MemberIdentity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for MemberIdentity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.comparison_key().cmp(&other.comparison_key())
    }
}

impl MemberIdentity {
    /// Creates an identity from an ID payload. `subject` is the certificate's subject as a string,
    /// used for distinguished names.
    pub fn new(identification: &Identification, subject: Option<&str>) -> Self {
        let mut bytes = identification.data.clone();
        if identification.id_type == IdType::FQDN {
            bytes.make_ascii_lowercase();
        }
        let canonical = Identification { id_type: identification.id_type, data: bytes.clone() };
        let text = match (identification.id_type, subject) {
            (IdType::DER_ASN1_DN, Some(subject)) => subject.to_owned(),
            _ => format_id_value(&canonical),
        };
        Self { id_type: identification.id_type.0, bytes, text }
    }

    /// Parses the `kind:value` format that [`Self::to_lossless_string`] produces.
    ///
    /// Examples are `FQDN:m-1`, `KeyID:m-1`, `Address:192.0.2.1` and `DistinguishedName:0x30…`. A
    /// distinguished name is the DER certificate subject in hex.
    pub fn from_lossless_string(name: &str) -> Option<Self> {
        let (kind, value) = name.split_once(':')?;
        let bytes = value.strip_prefix("0x").and_then(|digits| hex::decode(digits).ok());
        let identification = match (kind, bytes) {
            ("FQDN", _) if !value.is_empty() => Identification::from_fqdn(value),
            ("KeyID", Some(bytes)) => Identification::new(IdType::KEY_ID, &bytes),
            ("KeyID", None) if !value.is_empty() => {
                Identification::new(IdType::KEY_ID, value.as_bytes())
            }
            ("Address", _) => Identification::from_ip_address(value.parse().ok()?),
            ("DistinguishedName", Some(bytes)) => Identification::from_distinguished_name(&bytes),
            _ => return None,
        };
        Some(Self::new(&identification, None))
    }

    /// Formats the identity so that [`Self::from_lossless_string`] can restore it exactly.
    pub fn to_lossless_string(&self) -> String {
        match self.kind() {
            Some(kind @ IdentityKind::DistinguishedName) => {
                format!("{kind}:{}", format_hex(&self.bytes))
            }
            _ => self.to_string(),
        }
    }

    /// Creates a metadata entry that holds a certificate's expiry time. `not_after` is in UNIX
    /// seconds.
    ///
    /// Metadata is stored in the member's list of alternative names. That list holds
    /// `MemberIdentity` values, so the entry has this type although it is not a real identity.
    pub fn from_certificate_expiry(not_after: i64) -> Self {
        let seconds = u64::try_from(not_after).unwrap_or(0);
        Self {
            id_type: ID_TYPE_CERTIFICATE_EXPIRY,
            bytes: seconds.to_be_bytes().to_vec(),
            text: String::new(),
        }
    }

    /// Returns the certificate expiry time in UNIX milliseconds. Returns `None` unless this value
    /// was created by [`Self::from_certificate_expiry`].
    pub(crate) fn certificate_expiry_ms(&self) -> Option<u64> {
        let bytes = self.bytes.as_slice().try_into().ok()?;
        (self.id_type == ID_TYPE_CERTIFICATE_EXPIRY)
            .then(|| u64::from_be_bytes(bytes).saturating_mul(1_000))
    }

    /// Creates the marker that is added to a member's alternative names if it registered over GDOI.
    pub(crate) fn new_gdoi_member_marker() -> Self {
        Self { id_type: REGISTERED_VIA_GDOI_MARKER, bytes: Vec::new(), text: String::new() }
    }

    /// Creates the marker for a member whose credentials also work for GDOI. The marker is stored
    /// in the member's list of alternative names.
    ///
    /// Such a member may have registered over GDOI earlier, and so may know the GDOI KEK.
    pub(crate) fn new_gdoi_capable_marker() -> Self {
        Self { id_type: HAS_GDOI_CREDENTIALS_MARKER, ..Self::new_gdoi_member_marker() }
    }

    /// Returns the list of alternative names to store for a member: the certificate's identities
    /// except `self`. A final metadata entry holds the certificate's expiry time.
    pub(crate) fn alternative_names_with_expiry(
        &self,
        certificate: Option<&PeerCertificate>,
    ) -> Vec<Self> {
        let names = certificate.into_iter().flat_map(Self::identities_in_certificate);
        let expiry = certificate.map(|it| Self::from_certificate_expiry(it.not_after()));
        names.filter(|name| name != self).chain(expiry).collect()
    }

    /// Returns whether this is the "registered over GDOI" marker ([`Self::new_gdoi_member_marker`])
    /// rather than a real identity.
    pub(crate) fn is_gdoi_member_marker(&self) -> bool {
        self.id_type == REGISTERED_VIA_GDOI_MARKER
    }

    /// Returns every identity that the holder of `certificate` may claim (RFC 4945 §3.1). An empty
    /// subject is skipped.
    pub fn identities_in_certificate(certificate: &PeerCertificate) -> impl Iterator<Item = Self> {
        let subject = Some(certificate.subject()).filter(|subject| !subject.is_empty());
        let subject = subject.map(|subject| {
            let name = Identification::from_distinguished_name(certificate.subject_der());
            Self::new(&name, Some(subject))
        });
        let alt_names = certificate.subject_alt_names().iter();
        subject.into_iter().chain(alt_names.map(|name| Self::new(name, None)))
    }

    /// Returns the identity kind used in policies, or `None` for ID types that policies cannot
    /// match.
    pub fn kind(&self) -> Option<IdentityKind> {
        match IdType(self.id_type) {
            IdType::FQDN => Some(IdentityKind::Fqdn),
            IdType::KEY_ID => Some(IdentityKind::KeyId),
            IdType::DER_ASN1_DN => Some(IdentityKind::DistinguishedName),
            IdType::IPV4_ADDRESS | IdType::IPV6_ADDRESS => Some(IdentityKind::Address),
            _ => None,
        }
    }

    /// Returns the identity as text, without the kind prefix.
    pub fn text_without_kind(&self) -> &str {
        &self.text
    }

    /// Returns whether `name` refers to this identity, with or without the kind prefix (`FQDN:m-1`
    /// or `m-1`).
    pub fn matches_name(&self, name: &str) -> bool {
        name == self.text || name == self.to_string() || name == self.to_lossless_string()
    }

    /// Returns the fields that determine equality and ordering.
    fn comparison_key(&self) -> (u8, &[u8]) {
        (self.id_type, &self.bytes)
    }
}

impl fmt::Display for MemberIdentity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind() {
            Some(kind) => write!(formatter, "{kind}:{}", self.text),
            None => write!(formatter, "ID{}:{}", self.id_type, self.text),
        }
    }
}

/// Formats the value of an ID payload, without its type, as printable text or as `0x`-prefixed hex.
fn format_id_value(identification: &Identification) -> String {
    if identification.id_type == IdType::KEY_ID {
        // A four-byte key ID looks like a numeric group ID, but must not be formatted as a number
        // here. Format it like any other key ID.
        return match std::str::from_utf8(&identification.data) {
            Ok(text) if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()) => {
                text.to_owned()
            }
            _ => format_hex(&identification.data),
        };
    }
    let printed = identification.to_string();
    printed.split_once(':').map_or(printed.as_str(), |(_, value)| value).to_owned()
}

fn format_hex(bytes: &[u8]) -> String {
    format!("0x{}", hex::encode(bytes))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn host_names_are_lower_case_and_can_be_named_with_or_without_kind() {
        let identity = MemberIdentity::new(&Identification::new(IdType::FQDN, b"M-1.Member"), None);
        assert_eq!(identity.to_string(), "FQDN:m-1.member");
        assert!(identity.matches_name("m-1.member") && identity.matches_name("FQDN:m-1.member"));
        assert_eq!(
            identity,
            MemberIdentity::new(&Identification::new(IdType::FQDN, b"m-1.member"), None)
        );
    }

    #[test]
    fn subject_spelling_does_not_affect_equality() {
        let name = Identification::new(IdType::DER_ASN1_DN, b"name");
        let other = Identification::new(IdType::DER_ASN1_DN, b"other");
        let evicted = BTreeSet::from([MemberIdentity::new(&name, Some("CN=m-1"))]);
        for subject in [Some("CN=m-1"), Some("cn = m-1"), None] {
            assert!(evicted.contains(&MemberIdentity::new(&name, subject)));
            assert!(!evicted.contains(&MemberIdentity::new(&other, subject)));
        }
    }

    #[test]
    fn exact_string_round_trips() {
        let identities = [
            Identification::from_fqdn("M-1.member"),
            Identification::new(IdType::KEY_ID, b"m-1"),
            Identification::new(IdType::KEY_ID, &[0, 27, 255]),
            Identification::from_ip_address([192, 0, 2, 1].into()),
            Identification::from_ip_address("2001:db8::1".parse().expect("an address")),
            Identification::from_distinguished_name(&[0x30, 3, 1, 2, 3]),
        ];
        for identification in identities {
            let identity = MemberIdentity::new(&identification, Some("CN=m-1"));
            let exact = identity.to_lossless_string();
            assert_eq!(MemberIdentity::from_lossless_string(&exact), Some(identity), "{exact}");
        }
        let text = Identification::new(IdType::KEY_ID, b"0x+f");
        assert_eq!(
            MemberIdentity::from_lossless_string("KeyID:0x+f"),
            Some(MemberIdentity::new(&text, None)),
            "invalid hex should be parsed as text"
        );
        for name in ["m-1", "FQDN:", "DistinguishedName:CN=m-1", "Address:m-1", "Name:m"] {
            assert_eq!(MemberIdentity::from_lossless_string(name), None, "{name}");
        }
    }

    #[test]
    fn certificate_expiry_marker_has_no_identity_kind() {
        let end = MemberIdentity::from_certificate_expiry(1_782_864_000);
        assert_eq!((end.certificate_expiry_ms(), end.kind()), (Some(1_782_864_000_000), None));
        let name = MemberIdentity::new(&Identification::new(IdType::KEY_ID, &[0; 8]), None);
        assert_eq!(name.certificate_expiry_ms(), None);
    }

    #[test]
    fn bytes_that_are_not_text_are_shown_in_hexadecimal() {
        let identity =
            MemberIdentity::new(&Identification::new(IdType::KEY_ID, &[0, 27, 255]), None);
        assert_eq!(identity.to_string(), "KeyID:0x001bff");
    }
}
