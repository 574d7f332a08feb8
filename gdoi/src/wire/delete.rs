//! Delete payloads (RFC 2408 §3.15, RFC 6407 §5.9).

use gikev2::wire::reader::Reader;
use gikev2::wire::writer::{Writer, length_to_u16};
use gikev2::wire::{ParseError, RekeySpi, Spi, WriteError};

use super::error::WireError;
use super::header::Cookies;
use super::payload::Payload;
use super::proposal::DOI_GDOI;

/// A Delete payload, which lists SAs of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delete {
    /// SPIs of KEKs. [`RekeySpi::ZERO`] means all KEKs.
    Keks(Vec<RekeySpi>),
    /// SPIs of ESP TEKs. [`Spi::ZERO`] means all TEKs.
    Teks(Vec<Spi>),
    /// Cookies of phase 1 SAs. Sent in an Informational exchange.
    Associations(Vec<Cookies>),
}

impl Delete {
    /// Parses a Delete payload.
    ///
    /// # Errors
    /// [`WireError::Format`] if the SPI size is invalid for the protocol, or the SPI count does not
    /// match the payload length.
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        /// Reads a list of SPIs. `count` is the number of SPIs, and `N` is the SPI size in bytes.
        fn read_spis<const N: usize, T>(
            reader: &mut Reader<'_>,
            count: u16,
            kind: impl Fn([u8; N]) -> T,
        ) -> Result<Vec<T>, ParseError> {
            let read = |_| reader.read_array("deleted SPI").map(&kind);
            (0..count).map(read).collect()
        }
        let mut reader = payload.reader();
        // Ignore the DOI, because older implementations send the IPsec DOI here.
        reader.read_u32("delete DOI")?;
        let field = reader.field_location("delete protocol");
        let protocol = reader.read_u8(field.name)?;
        let size = reader.read_u8("delete SPI size")?;
        let count = reader.read_u16("number of SPIs")?;
        let found = match (protocol, size) {
            (0, 16) => Self::Keks(read_spis(&mut reader, count, RekeySpi)?),
            (1, 4) => {
                let spi = |bytes| Spi(u32::from_be_bytes(bytes));
                Self::Teks(read_spis(&mut reader, count, spi)?)
            }
            (1, 16) => {
                let cookies = |bytes| Cookies::from(RekeySpi(bytes));
                Self::Associations(read_spis(&mut reader, count, cookies)?)
            }
            _ => {
                let expected = "0 with SPIs of 16 bytes, or 1 with SPIs of 4 or 16";
                return Err(field.invalid_value_error(expected, protocol).into());
            }
        };
        reader.expect_end("delete")?;
        Ok(found)
    }

    /// Writes the payload body.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if there are too many SPIs.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let (protocol, size, count) = match self {
            Self::Keks(spis) => (0, 16, spis.len()),
            Self::Teks(spis) => (1, 4, spis.len()),
            Self::Associations(cookies) => (1, 16, cookies.len()),
        };
        writer.write_u32(DOI_GDOI);
        writer.write_u8(protocol);
        writer.write_u8(size);
        writer.write_u16(length_to_u16("number of SPIs", count)?);
        match self {
            Self::Keks(spis) => spis.iter().for_each(|spi| writer.write_bytes(&spi.0)),
            Self::Teks(spis) => spis.iter().for_each(|spi| writer.write_u32(spi.0)),
            Self::Associations(cookies) => {
                cookies.iter().for_each(|cookies| writer.write_bytes(&cookies.spi().0))
            }
        }
        Ok(())
    }
}
