//! Notification payloads (RFC 2408 §3.14).

use gikev2::wire::WriteError;
use gikev2::wire::writer::{Writer, length_to_u8};

use super::error::WireError;
use super::payload::Payload;
use super::registry::NotifyType;

/// An ISAKMP Notification payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    /// Domain of interpretation. A response echoes the request's value.
    pub doi: u32,
    /// Protocol that the notification refers to: 1 (ISAKMP) for phase 1.
    pub protocol: u8,
    /// SPI field of the notification. Holds the phase 1 SA's cookie pair, or is empty.
    pub spi: Vec<u8>,
    /// Notify message type.
    pub notify_type: NotifyType,
    /// Type-specific notification data.
    pub data: Vec<u8>,
}

impl Notification {
    /// Parses a Notification payload.
    ///
    /// # Errors
    /// [`WireError::Format`] if the payload is truncated.
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        let doi = reader.read_u32("notification DOI")?;
        let protocol = reader.read_u8("notification protocol")?;
        let spi_size = usize::from(reader.read_u8("notification SPI size")?);
        let notify_type = NotifyType(reader.read_u16("notification type")?);
        let spi = reader.take("notification SPI", spi_size)?.to_vec();
        Ok(Self { doi, protocol, spi, notify_type, data: reader.take_rest().to_vec() })
    }

    /// Writes the payload body.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if the SPI is too long.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        writer.write_u32(self.doi);
        writer.write_u8(self.protocol);
        writer.write_u8(length_to_u8("notification SPI", self.spi.len())?);
        writer.write_u16(self.notify_type.0);
        writer.write_bytes(&self.spi);
        writer.write_bytes(&self.data);
        Ok(())
    }
}
