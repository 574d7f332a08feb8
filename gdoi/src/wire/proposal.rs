//! The phase 1 SA payload with its nested proposals and transforms (RFC 2408 §3.4 to §3.6).

use gikev2::wire::WriteError;
use gikev2::wire::writer::{Writer, length_to_u8};

use super::error::WireError;
use super::payload::{Payload, PayloadChain, Payloads};
use super::registry::PayloadType;

/// Domain of interpretation (DOI) number for GDOI (RFC 6407 §2.1).
pub const DOI_GDOI: u32 = 2;

/// Protocol ID of a phase 1 proposal.
pub const PROTOCOL_ISAKMP: u8 = 1;

/// Content of a phase 1 SA payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Phase1Offer {
    /// Domain of interpretation (DOI). Normally 2 (GDOI); older members send 1 (IPsec). The key
    /// server echoes this value.
    pub doi: u32,
    /// The ISAKMP Situation field, whose value depends on `doi`: 0 for GDOI, or 1
    /// (SIT_IDENTITY_ONLY) for IPsec.
    pub situation: u32,
    /// Proposals in order of preference.
    pub proposals: Vec<Phase1Proposal>,
}

/// A Proposal payload inside a phase 1 SA payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Phase1Proposal {
    /// Proposal number.
    pub number: u8,
    /// Protocol ID.
    pub protocol: u8,
    /// SPI field, which has no meaning in phase 1.
    pub spi: Vec<u8>,
    /// Transform bodies in order of preference. They are kept unparsed because the response must
    /// echo the selected transform unchanged.
    pub transforms: Vec<Vec<u8>>,
}

impl Phase1Offer {
    /// Parses a phase 1 SA payload.
    ///
    /// # Errors
    /// [`WireError::Format`] if the payload is malformed.
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        let doi = reader.read_u32("DOI")?;
        let situation = reader.read_u32("situation")?;
        let inner = Payloads::parse_nested(PayloadType::PROPOSAL, reader)?;
        inner.check_allowed_payload_types(&[PayloadType::PROPOSAL], "2 (Proposal)")?;
        let proposals = inner.iter().map(Phase1Proposal::parse).collect::<Result<_, _>>()?;
        Ok(Self { doi, situation, proposals })
    }

    /// Writes the payload body.
    ///
    /// # Errors
    /// [`WriteError`] if a count or length overflows its field.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let mut chain = PayloadChain::new();
        for proposal in &self.proposals {
            chain.push(PayloadType::PROPOSAL, |writer| proposal.write(writer))?;
        }
        writer.write_u32(self.doi);
        writer.write_u32(self.situation);
        writer.write_bytes(chain.as_bytes());
        Ok(())
    }
}

impl Phase1Proposal {
    fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        let number = reader.read_u8("proposal number")?;
        let protocol = reader.read_u8("proposal protocol")?;
        let spi_size = usize::from(reader.read_u8("proposal SPI size")?);
        let count_field = reader.field_location("number of transforms");
        let count = usize::from(reader.read_u8(count_field.name)?);
        let spi = reader.take("proposal SPI", spi_size)?.to_vec();
        let inner = Payloads::parse_nested(PayloadType::TRANSFORM, reader)?;
        inner.check_allowed_payload_types(&[PayloadType::TRANSFORM], "3 (Transform)")?;
        let transforms: Vec<_> = inner.iter().map(|it| it.body().to_vec()).collect();
        if transforms.len() != count {
            let expected = "the number of transforms in the proposal";
            return Err(count_field.length_error(expected, count).into());
        }
        Ok(Self { number, protocol, spi, transforms })
    }

    fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let mut chain = PayloadChain::new();
        for transform in &self.transforms {
            chain.push_bytes(PayloadType::TRANSFORM, transform)?;
        }
        writer.write_u8(self.number);
        writer.write_u8(self.protocol);
        writer.write_u8(length_to_u8("proposal SPI", self.spi.len())?);
        writer.write_u8(length_to_u8("number of transforms", self.transforms.len())?);
        writer.write_bytes(&self.spi);
        writer.write_bytes(chain.as_bytes());
        Ok(())
    }
}
