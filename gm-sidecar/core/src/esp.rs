//! ESP in tunnel mode with address preservation (RFC 4303, RFC 5374 §3.1).
//!
//! ```text
//! SPI 4 | sequence number 4 | IV 8 | [pseudotime header 12 | inner packet | padding | pad length | next header] | ICV 16
//! ```

pub mod aead;
pub mod iv;
mod key_material;
pub mod layout;
pub mod open;
pub mod pair_keys;
pub mod seal;
pub mod timestamp_header;

pub use aead::{AeadProvider, AuthenticationFailed, CipherFactory, KeyFingerprint, PacketAead};
pub use key_material::{Algorithm, KeyMaterial, KeyMaterialError, SequenceNumbering};
pub use layout::EspLayout;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Encapsulation {
    /// ESP in UDP to port 4500 (RFC 3948). The outer addresses are copied from the inner packet.
    #[default]
    Udp,
    /// IP protocol 50.
    Raw,
}

/// Security Parameters Index of an ESP SA (RFC 4303 §2.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Spi(pub u32);

impl std::fmt::Display for Spi {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:#010x}", self.0)
    }
}

/// A Sender-ID, assigned by the key server to make each member's IVs unique (RFC 9838 §2.5). The ID
/// is stored in the low-order bits of the `u32`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SenderId(pub u32);
