//! SPI types for IKE SAs, Rekey SAs and Data-Security SAs.

use std::fmt;

/// One of an IKE SA's two SPIs (RFC 7296 §3.1). An SPI is zero until it is assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IkeSpi(pub [u8; 8]);

impl IkeSpi {
    /// The all-zero SPI. The first IKE_SA_INIT request uses it as the responder SPI.
    pub const ZERO: Self = Self([0; 8]);

    /// Returns whether the SPI is zero.
    pub fn is_zero(self) -> bool {
        self == Self::ZERO
    }
}

impl fmt::Display for IkeSpi {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// The SPI of a Rekey SA (GIKE_UPDATE, RFC 9838 §4.4.2). The IKE header carries bytes 0 to 7 as the
/// initiator SPI and bytes 8 to 15 as the responder SPI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RekeySpi(pub [u8; 16]);

impl RekeySpi {
    /// The all-zero SPI. A Delete payload with this SPI excludes its recipient from the group
    /// (RFC 9838 §2.4.3).
    pub const ZERO: Self = Self([0; 16]);

    /// Concatenates the header's initiator and responder SPI fields.
    pub fn from_halves(initiator: IkeSpi, responder: IkeSpi) -> Self {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&initiator.0);
        bytes[8..].copy_from_slice(&responder.0);
        Self(bytes)
    }

    /// Returns the first eight bytes, used as the header's initiator SPI.
    pub fn initiator_half(self) -> IkeSpi {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.0[..8]);
        IkeSpi(bytes)
    }

    /// Returns the last eight bytes, used as the header's responder SPI.
    pub fn responder_half(self) -> IkeSpi {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.0[8..]);
        IkeSpi(bytes)
    }
}

impl fmt::Display for RekeySpi {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// SPI of a Data-Security SA, ESP or AH (RFC 4303 §2.1). Values below 256 are reserved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Spi(pub u32);

impl Spi {
    /// The zero SPI. In a Delete payload, it means all data SAs (RFC 9838 §2.4.3).
    pub const ZERO: Self = Self(0);

    /// The lowest SPI that is not reserved (RFC 4303 §2.1).
    pub const MIN_UNRESERVED: Self = Self(256);
}

impl fmt::Display for Spi {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:08x}", self.0)
    }
}
