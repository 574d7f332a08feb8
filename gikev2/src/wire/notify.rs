//! Notify payload (RFC 7296 §3.10).

use super::error::{ParseError, WriteError};
use super::reader::Reader;
use super::registry::{HashAlgorithmId, NotifyType, PayloadType, ProtocolId};
use super::spi::Spi;
use super::writer::{Writer, length_to_u8};

/// A Notify payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notify {
    /// The protocol of the SA that `spi` identifies, or [`ProtocolId::NONE`] if there is no SPI.
    pub protocol: ProtocolId,
    /// The SPI, which is empty for notifications about the IKE SA.
    pub spi: Vec<u8>,
    /// The Notify Message Type.
    pub notify_type: NotifyType,
    /// Notification data.
    pub data: Vec<u8>,
}

impl Notify {
    /// Creates a notification that carries `data`. It has no SPI, so it refers to the IKE SA.
    pub fn new(notify_type: NotifyType, data: &[u8]) -> Self {
        Self { protocol: ProtocolId::NONE, spi: Vec::new(), notify_type, data: data.to_vec() }
    }

    /// Creates a notification without data. It has no SPI, so it refers to the IKE SA.
    pub fn without_data(notify_type: NotifyType) -> Self {
        Self::new(notify_type, &[])
    }

    /// Creates an UNSUPPORTED_CRITICAL_PAYLOAD notification for `payload_type` (RFC 7296 §2.5).
    pub fn new_unsupported_critical_payload(payload_type: PayloadType) -> Self {
        Self::new(NotifyType::UNSUPPORTED_CRITICAL_PAYLOAD, &[payload_type.0])
    }

    /// Creates the error notification for a request that failed to parse.
    pub(crate) fn from_parse_error(error: ParseError) -> Self {
        match error {
            ParseError::UnsupportedCriticalPayload { payload_type } => {
                Self::new_unsupported_critical_payload(payload_type)
            }
            _ => Self::without_data(NotifyType::INVALID_SYNTAX),
        }
    }

    /// Creates a SIGNATURE_HASH_ALGORITHMS notification (RFC 7427 §4).
    pub fn new_signature_hash_algorithms(hashes: &[HashAlgorithmId]) -> Self {
        let data: Vec<u8> = hashes.iter().flat_map(|hash| hash.0.to_be_bytes()).collect();
        Self::new(NotifyType::SIGNATURE_HASH_ALGORITHMS, &data)
    }

    /// Returns the algorithms listed in a SIGNATURE_HASH_ALGORITHMS notification. Returns `None` if
    /// this is a different notification or the data has an odd length.
    pub fn parse_signature_hash_algorithms(&self) -> Option<Vec<HashAlgorithmId>> {
        let (hashes, rest) = self.data.as_chunks::<2>();
        let hashes = hashes.iter().copied().map(u16::from_be_bytes);
        (self.notify_type == NotifyType::SIGNATURE_HASH_ALGORITHMS && rest.is_empty())
            .then(|| hashes.map(HashAlgorithmId).collect())
    }

    /// Creates a GROUP_SENDER notification that requests the given number of Sender-IDs
    /// (RFC 9838 §4.7.4).
    pub fn new_sender_id_request(sender_ids: u32) -> Self {
        Self::new(NotifyType::GROUP_SENDER, &sender_ids.to_be_bytes())
    }

    /// Creates a GETVPN_TRAFFIC_KEYS_USED notification (a getvpn extension). A member sends it to
    /// report data SAs that are close to their usage limit.
    pub fn new_key_usage_report(spis: &[Spi]) -> Self {
        let data: Vec<u8> = spis.iter().flat_map(|spi| spi.0.to_be_bytes()).collect();
        Self::new(NotifyType::GETVPN_TRAFFIC_KEYS_USED, &data)
    }

    /// Parses the notification data as a list of 4-byte SPIs. Returns `None` if the length is not a
    /// multiple of four.
    pub fn data_as_spis(&self) -> Option<Vec<Spi>> {
        let (spis, rest) = self.data.as_chunks::<4>();
        let spis = spis.iter().copied().map(u32::from_be_bytes);
        rest.is_empty().then(|| spis.map(Spi).collect())
    }

    /// Returns the data as a big-endian `u32`, if it is exactly four bytes long.
    pub fn data_as_u32(&self) -> Option<u32> {
        Some(u32::from_be_bytes(self.data.as_slice().try_into().ok()?))
    }

    /// Returns the data as a big-endian `u64`, if it is exactly eight bytes long.
    pub fn data_as_u64(&self) -> Option<u64> {
        Some(u64::from_be_bytes(self.data.as_slice().try_into().ok()?))
    }

    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let protocol = ProtocolId(reader.read_u8("notify protocol")?);
        let spi_size = usize::from(reader.read_u8("notify SPI size")?);
        let notify_type = NotifyType(reader.read_u16("notify message type")?);
        let spi = reader.take("notify SPI", spi_size)?.to_vec();
        Ok(Self { protocol, spi, notify_type, data: reader.take_rest().to_vec() })
    }

    pub(crate) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        writer.write_u8(self.protocol.0);
        writer.write_u8(length_to_u8("notify SPI", self.spi.len())?);
        writer.write_u16(self.notify_type.0);
        writer.write_bytes(&self.spi);
        writer.write_bytes(&self.data);
        Ok(())
    }
}
