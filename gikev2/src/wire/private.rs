//! Constants of the getvpn private extensions, which use the IANA private-use ranges. They are only
//! used with peers that sent [`VENDOR_ID`] in IKE_SA_INIT.

/// Vendor ID payload data sent by both ends in IKE_SA_INIT: the first 16 bytes of SHA-256("getvpn
/// private extensions 1").
pub const VENDOR_ID: [u8; 16] = [
    0x66, 0xe0, 0x37, 0x77, 0x73, 0x2c, 0x30, 0xc9, 0x00, 0xcd, 0xde, 0xad, 0x65, 0x72, 0xc2, 0xaa,
];

/// The string that is hashed to produce [`VENDOR_ID`].
pub const VENDOR_ID_TEXT: &str = "getvpn private extensions 1";

/// Derivation label of a member's acknowledgement key, which is the first
/// [`ACKNOWLEDGEMENT_KEY_LENGTH`] bytes of `prf+(SK_d, label)`.
pub const ACKNOWLEDGEMENT_KEY_LABEL: &[u8] = b"getvpn rekey acknowledgement";

/// Length of an acknowledgement key in bytes.
pub const ACKNOWLEDGEMENT_KEY_LENGTH: usize = 32;

/// Length in bytes of the HMAC-SHA-256 tag in a rekey acknowledgement.
pub const ACKNOWLEDGEMENT_MAC_LENGTH: usize = 32;

/// First attribute type of the private-use range of the GSA, GW policy and key bag registries
/// (RFC 9838 §9.1).
pub const FIRST_PRIVATE_ATTRIBUTE: u16 = 16384;

/// The interpretation of a peer's private-use numbers, which depends on whether it sent
/// [`VENDOR_ID`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrivateUse {
    /// Private-use numbers refer to the getvpn extensions.
    Getvpn,
    /// Private-use numbers belong to another vendor, so their meaning and format are unknown.
    ThirdParty,
}

impl PrivateUse {
    /// Returns the interpretation for a peer, given whether it sent [`VENDOR_ID`].
    pub fn for_peer(sent_vendor_id: bool) -> Self {
        if sent_vendor_id {
            Self::Getvpn
        } else {
            Self::ThirdParty
        }
    }

    /// Returns whether `attribute_type` is a third-party private attribute, which must be skipped.
    pub(crate) fn should_skip(self, attribute_type: u16) -> bool {
        self == Self::ThirdParty && attribute_type >= FIRST_PRIVATE_ATTRIBUTE
    }
}
