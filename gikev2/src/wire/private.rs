//! Constants for getvpn's protocol extensions, which use the IANA private-use ranges. The
//! extensions are enabled only if the peer sent [`VENDOR_ID`] in IKE_SA_INIT.

/// The getvpn Vendor ID, which members and key servers send in IKE_SA_INIT. It is the first 16
/// bytes of SHA-256("getvpn private extensions 1").
pub const VENDOR_ID: [u8; 16] = [
    0x66, 0xe0, 0x37, 0x77, 0x73, 0x2c, 0x30, 0xc9, 0x00, 0xcd, 0xde, 0xad, 0x65, 0x72, 0xc2, 0xaa,
];

/// The string that is hashed to produce [`VENDOR_ID`].
pub const VENDOR_ID_HASH_INPUT: &str = "getvpn private extensions 1";

/// The label for deriving a member's rekey acknowledgement key. The key is the first
/// [`ACKNOWLEDGEMENT_KEY_LENGTH`] bytes of `prf+(SK_d, label)`.
pub const ACKNOWLEDGEMENT_KEY_LABEL: &[u8] = b"getvpn rekey acknowledgement";

/// Length in bytes of the MAC key for rekey acknowledgements.
pub const ACKNOWLEDGEMENT_KEY_LENGTH: usize = 32;

/// Length in bytes of the HMAC-SHA-256 tag in a rekey acknowledgement.
pub const ACKNOWLEDGEMENT_MAC_LENGTH: usize = 32;

/// The lowest attribute type reserved for private use (RFC 9838 §9.1). Applies to SA policy,
/// group-wide policy and Key Download attributes.
pub const FIRST_PRIVATE_ATTRIBUTE: u16 = 16384;

/// The decoding mode for IANA private-use values. These values are interpreted as getvpn extensions
/// only if the peer sent [`VENDOR_ID`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrivateUseMode {
    /// Decode IANA private-use values as getvpn extensions.
    Getvpn,
    /// Do not decode IANA private-use values. They belong to another vendor and have an unknown
    /// format.
    ThirdParty,
}

impl PrivateUseMode {
    /// Returns `Getvpn` if the peer sent [`VENDOR_ID`], and `ThirdParty` otherwise.
    pub fn for_peer(sent_vendor_id: bool) -> Self {
        if sent_vendor_id { Self::Getvpn } else { Self::ThirdParty }
    }

    /// Returns whether `attribute_type` is a third-party private attribute, which must be skipped.
    pub(crate) fn should_skip_attribute(self, attribute_type: u16) -> bool {
        self == Self::ThirdParty && attribute_type >= FIRST_PRIVATE_ATTRIBUTE
    }
}
