//! Identities of members in replicated state.

use std::cmp::Ordering;
use std::fmt;

use crds::identity::IdentityKind;
use gikev2::crypto::PeerCertificate;
use gikev2::wire::{IdType, Identification};
use serde::{Deserialize, Serialize};

/// ID type for private use (RFC 7296 §3.5) under which the end of a certificate stands among the names that it gives: so
/// key servers of every release keep it. No member can prove such an identity.
const CERTIFICATE_END: u8 = 201;

/// The same for a member that speaks GDOI.
const GDOI: u8 = 202;

/// The same for one that does not, but has what it takes.
const ABLE_TO_SPEAK_GDOI: u8 = 203;

/// A proven IKE identity: type and octets, compared exactly. An FQDN is kept in lower case.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberIdentity {
    id_type: u8,
    octets: Vec<u8>,
    /// For people and patterns. Kept with the rest, so that every key server shows the same, but not compared: a subject can
    /// be written in several ways, and a member that was evicted must not come back by another one.
    text: String,
}

impl PartialEq for MemberIdentity {
    fn eq(&self, other: &Self) -> bool {
        self.proven() == other.proven()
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
        self.proven().cmp(&other.proven())
    }
}

impl MemberIdentity {
    /// The identity of `identification`. `subject` is the certificate's subject as text, used for distinguished names.
    pub fn new(identification: &Identification, subject: Option<&str>) -> Self {
        let mut octets = identification.data.clone();
        if identification.id_type == IdType::FQDN {
            octets.make_ascii_lowercase();
        }
        let canonical = Identification {
            id_type: identification.id_type,
            data: octets.clone(),
        };
        let text = match (identification.id_type, subject) {
            (IdType::DER_ASN1_DN, Some(subject)) => subject.to_owned(),
            _ => value_of(&canonical),
        };
        Self {
            id_type: identification.id_type.0,
            octets,
            text,
        }
    }

    /// The identity that `name` writes with its kind: `FQDN:m-1`, `KeyID:m-1`, `Address:192.0.2.1`, or the subject of a
    /// certificate in DER, `DistinguishedName:0x30…`, as [`Self::exact`] gives it.
    pub fn from_exact(name: &str) -> Option<Self> {
        let (kind, value) = name.split_once(':')?;
        let octets = value
            .strip_prefix("0x")
            .and_then(|digits| hex::decode(digits).ok());
        let identification = match (kind, octets) {
            ("FQDN", _) if !value.is_empty() => Identification::fqdn(value),
            ("KeyID", Some(octets)) => Identification::new(IdType::KEY_ID, &octets),
            ("KeyID", None) if !value.is_empty() => {
                Identification::new(IdType::KEY_ID, value.as_bytes())
            }
            ("Address", _) => Identification::address(value.parse().ok()?),
            ("DistinguishedName", Some(octets)) => Identification::distinguished_name(&octets),
            _ => return None,
        };
        Some(Self::new(&identification, None))
    }

    /// The identity written so that [`Self::from_exact`] gives it again.
    pub fn exact(&self) -> String {
        match self.kind() {
            Some(kind @ IdentityKind::DistinguishedName) => {
                format!("{kind}:{}", hexadecimal(&self.octets))
            }
            _ => self.to_string(),
        }
    }

    /// Not a name, but until when the certificate is valid that gives the others; in seconds of UNIX time.
    pub fn certificate_end(not_after: i64) -> Self {
        let seconds = u64::try_from(not_after).unwrap_or(0);
        Self {
            id_type: CERTIFICATE_END,
            octets: seconds.to_be_bytes().to_vec(),
            text: String::new(),
        }
    }

    /// What [`Self::certificate_end`] was made of, in milliseconds; `None` for a name.
    pub(crate) fn until_ms(&self) -> Option<u64> {
        let octets = self.octets.as_slice().try_into().ok()?;
        (self.id_type == CERTIFICATE_END).then(|| u64::from_be_bytes(octets).saturating_mul(1_000))
    }

    /// Not a name, but the word that a member speaks GDOI.
    pub(crate) fn gdoi() -> Self {
        Self {
            id_type: GDOI,
            octets: Vec::new(),
            text: String::new(),
        }
    }

    /// Not a name, but the word that a member could have registered by GDOI before, and so may know the KEK.
    pub(crate) fn able_to_speak_gdoi() -> Self {
        Self {
            id_type: ABLE_TO_SPEAK_GDOI,
            ..Self::gdoi()
        }
    }

    /// What is kept beside this identity of the certificate that proved it: its other names, and its end.
    pub(crate) fn others_of(&self, certificate: Option<&PeerCertificate>) -> Vec<Self> {
        let names = certificate.into_iter().flat_map(Self::all_of);
        let end = certificate.map(|it| Self::certificate_end(it.not_after()));
        names.filter(|name| name != self).chain(end).collect()
    }

    /// Whether it is [`Self::gdoi`].
    pub(crate) fn is_gdoi(&self) -> bool {
        self.id_type == GDOI
    }

    /// All that the holder of `certificate` may call itself (RFC 4945 §3.1). An empty subject names nobody.
    pub fn all_of(certificate: &PeerCertificate) -> impl Iterator<Item = Self> {
        let subject = Some(certificate.subject()).filter(|subject| !subject.is_empty());
        let subject = subject.map(|subject| {
            let name = Identification::distinguished_name(certificate.subject_der());
            Self::new(&name, Some(subject))
        });
        let others = certificate.names().iter();
        subject
            .into_iter()
            .chain(others.map(|name| Self::new(name, None)))
    }

    /// The kind used in policies; `None` for types no policy can name.
    pub fn kind(&self) -> Option<IdentityKind> {
        match IdType(self.id_type) {
            IdType::FQDN => Some(IdentityKind::Fqdn),
            IdType::KEY_ID => Some(IdentityKind::KeyId),
            IdType::DER_ASN1_DN => Some(IdentityKind::DistinguishedName),
            IdType::IPV4_ADDRESS | IdType::IPV6_ADDRESS => Some(IdentityKind::Address),
            _ => None,
        }
    }

    /// The value without its kind.
    pub fn value(&self) -> &str {
        &self.text
    }

    /// Whether this identity is meant by `name`: with its kind (`FQDN:m-1`) or without.
    pub fn is_named(&self, name: &str) -> bool {
        name == self.text || name == self.to_string() || name == self.exact()
    }

    /// What makes it this identity and no other.
    fn proven(&self) -> (u8, &[u8]) {
        (self.id_type, &self.octets)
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

/// What follows the type in the printed form: printable text, or hexadecimal with `0x`.
fn value_of(identification: &Identification) -> String {
    if identification.id_type == IdType::KEY_ID {
        // Printed as text also when it happens to have the four octets of a group number.
        return match std::str::from_utf8(&identification.data) {
            Ok(text) if !text.is_empty() && text.bytes().all(|octet| octet.is_ascii_graphic()) => {
                text.to_owned()
            }
            _ => hexadecimal(&identification.data),
        };
    }
    let printed = identification.to_string();
    printed
        .split_once(':')
        .map_or(printed.as_str(), |(_, value)| value)
        .to_owned()
}

fn hexadecimal(octets: &[u8]) -> String {
    format!("0x{}", hex::encode(octets))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn host_names_are_lower_case_and_can_be_named_with_or_without_kind() {
        let identity = MemberIdentity::new(&Identification::new(IdType::FQDN, b"M-1.Member"), None);
        assert_eq!(identity.to_string(), "FQDN:m-1.member");
        assert!(identity.is_named("m-1.member") && identity.is_named("FQDN:m-1.member"));
        assert_eq!(
            identity,
            MemberIdentity::new(&Identification::new(IdType::FQDN, b"m-1.member"), None)
        );
    }

    #[test]
    fn a_subject_written_otherwise_is_the_same_member() {
        let name = Identification::new(IdType::DER_ASN1_DN, b"name");
        let other = Identification::new(IdType::DER_ASN1_DN, b"other");
        let evicted = BTreeSet::from([MemberIdentity::new(&name, Some("CN=m-1"))]);
        for subject in [Some("CN=m-1"), Some("cn = m-1"), None] {
            assert!(evicted.contains(&MemberIdentity::new(&name, subject)));
            assert!(!evicted.contains(&MemberIdentity::new(&other, subject)));
        }
    }

    #[test]
    fn an_identity_can_be_written_down_and_read_again() {
        let identities = [
            Identification::fqdn("M-1.member"),
            Identification::new(IdType::KEY_ID, b"m-1"),
            Identification::new(IdType::KEY_ID, &[0, 27, 255]),
            Identification::address([192, 0, 2, 1].into()),
            Identification::address("2001:db8::1".parse().expect("an address")),
            Identification::distinguished_name(&[0x30, 3, 1, 2, 3]),
        ];
        for identification in identities {
            let identity = MemberIdentity::new(&identification, Some("CN=m-1"));
            let exact = identity.exact();
            assert_eq!(
                MemberIdentity::from_exact(&exact),
                Some(identity),
                "{exact}"
            );
        }
        let text = Identification::new(IdType::KEY_ID, b"0x+f");
        assert_eq!(
            MemberIdentity::from_exact("KeyID:0x+f"),
            Some(MemberIdentity::new(&text, None)),
            "no hexadecimal"
        );
        for name in [
            "m-1",
            "FQDN:",
            "DistinguishedName:CN=m-1",
            "Address:m-1",
            "Name:m",
        ] {
            assert_eq!(MemberIdentity::from_exact(name), None, "{name}");
        }
    }

    #[test]
    fn the_end_of_a_certificate_is_no_name() {
        let end = MemberIdentity::certificate_end(1_782_864_000);
        assert_eq!(
            (end.until_ms(), end.kind()),
            (Some(1_782_864_000_000), None)
        );
        let name = MemberIdentity::new(&Identification::new(IdType::KEY_ID, &[0; 8]), None);
        assert_eq!(name.until_ms(), None);
    }

    #[test]
    fn octets_that_are_not_text_are_shown_in_hexadecimal() {
        let identity =
            MemberIdentity::new(&Identification::new(IdType::KEY_ID, &[0, 27, 255]), None);
        assert_eq!(identity.to_string(), "KeyID:0x001bff");
    }
}
