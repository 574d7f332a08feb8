//! Security Association payload, proposals and transforms (RFC 7296 §3.3, RFC 9838 §4.3).

use super::attribute::Attribute;
use super::error::{ParseError, WriteError};
use super::reader::Reader;
use super::registry::{
    EncryptionId, GroupControllerAuthenticationId, IntegrityId, KeyExchangeMethod, KeyWrapId,
    PrfId, ProtocolId, SequenceNumbersId, TransformAttributeType, TransformType,
};
use super::writer::{Writer, length_to_u8};

/// Maximum number of proposals in an SA payload.
pub const MAX_PROPOSALS: usize = 32;
/// Maximum number of transforms in a proposal or policy.
pub const MAX_TRANSFORMS: usize = 64;
/// Maximum number of attributes in a transform.
const MAX_TRANSFORM_ATTRIBUTES: usize = 8;

/// The value of a proposal's Last Substructure field when another proposal follows.
const MORE_PROPOSALS: u8 = 2;
/// The value of a transform's Last Substructure field when another transform follows.
const MORE_TRANSFORMS: u8 = 3;

/// A Security Association payload. It lists the initiator's proposals, the responder's choice, or a
/// member's supported transforms (SAg).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecurityAssociation {
    /// The proposals, in order of preference.
    pub proposals: Vec<Proposal>,
}

/// A proposal in an SA payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// The proposal number.
    ///
    /// In an SAg payload, which lists a member's supported transforms, related proposals share a
    /// number (RFC 9838 §2.3.3).
    pub number: u8,
    /// The security protocol.
    pub protocol: ProtocolId,
    /// The proposal's SPI: 8 bytes when rekeying an IKE SA, and empty in IKE_SA_INIT and
    /// registration requests.
    pub spi: Vec<u8>,
    /// The transforms. Multiple transforms of the same type are alternatives.
    pub transforms: Vec<Transform>,
}

impl Proposal {
    /// Creates a proposal with no SPI.
    pub fn new(number: u8, protocol: ProtocolId, transforms: Vec<Transform>) -> Self {
        Self { number, protocol, spi: Vec::new(), transforms }
    }

    /// Returns the transforms of the given type.
    pub fn transforms_of_type(
        &self,
        transform_type: TransformType,
    ) -> impl Iterator<Item = &Transform> {
        self.transforms.iter().filter(move |transform| transform.transform_type == transform_type)
    }
}

/// A transform: an algorithm and its attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transform {
    /// The transform type, such as encryption or PRF.
    pub transform_type: TransformType,
    /// The transform ID, whose meaning depends on the transform type.
    pub id: u16,
    /// Attributes, for example Key Length.
    pub attributes: Vec<Attribute>,
}

impl Transform {
    /// Creates a transform with no attributes.
    pub fn new(transform_type: TransformType, id: u16) -> Self {
        Self { transform_type, id, attributes: Vec::new() }
    }

    /// Creates an encryption transform. `key_bits` is the Key Length attribute, which AES requires
    /// and ChaCha20-Poly1305 omits (RFC 7634 §4).
    pub fn new_encryption(id: EncryptionId, key_bits: Option<u16>) -> Self {
        let mut transform = Self::new(TransformType::ENCRYPTION, id.0);
        transform.attributes.extend(key_bits.map(|value| Attribute::Short {
            attribute_type: TransformAttributeType::KEY_LENGTH.0,
            value,
        }));
        transform
    }

    /// Creates a PRF transform.
    pub fn new_prf(id: PrfId) -> Self {
        Self::new(TransformType::PSEUDORANDOM_FUNCTION, id.0)
    }

    /// Creates an integrity transform.
    pub fn new_integrity(id: IntegrityId) -> Self {
        Self::new(TransformType::INTEGRITY, id.0)
    }

    /// Creates a transform for the IKE_SA_INIT key exchange method.
    pub fn new_key_exchange(method: KeyExchangeMethod) -> Self {
        Self::new(TransformType::KEY_EXCHANGE, method.0)
    }

    /// Creates an Additional Key Exchange 1 transform (RFC 9370).
    pub fn new_additional_key_exchange(method: KeyExchangeMethod) -> Self {
        Self::new(TransformType::ADDITIONAL_KEY_EXCHANGE_1, method.0)
    }

    /// Creates a Sequence Numbers transform, which defines how ESP sequence numbers are used
    /// (RFC 9838 §4.4.2.1.3).
    pub fn new_sequence_numbers(id: SequenceNumbersId) -> Self {
        Self::new(TransformType::SEQUENCE_NUMBERS, id.0)
    }

    /// Creates a Key Wrap Algorithm transform (RFC 9838 §4.4.2.1.2).
    pub fn new_key_wrap(id: KeyWrapId) -> Self {
        Self::new(TransformType::KEY_WRAP, id.0)
    }

    /// Creates the transform that selects unsigned rekeys. RFC 9838 §4.4.2.1.1 calls this the
    /// Implicit method of group controller authentication (GCAUTH).
    pub fn new_implicit_rekey_authentication() -> Self {
        Self::new(
            TransformType::GROUP_CONTROLLER_AUTHENTICATION,
            GroupControllerAuthenticationId::IMPLICIT.0,
        )
    }

    /// Creates the transform that selects signed rekeys (GCAUTH, RFC 9838 §4.4.2.1.1).
    /// `algorithm_identifier` is the DER-encoded signature algorithm.
    pub fn new_rekey_signature_authentication(algorithm_identifier: &[u8]) -> Self {
        let mut transform = Self::new(
            TransformType::GROUP_CONTROLLER_AUTHENTICATION,
            GroupControllerAuthenticationId::DIGITAL_SIGNATURE.0,
        );
        transform.attributes.push(Attribute::Long {
            attribute_type: TransformAttributeType::SIGNATURE_ALGORITHM_IDENTIFIER.0,
            value: algorithm_identifier.to_vec(),
        });
        transform
    }

    /// Returns the Key Length attribute in bits, if present.
    pub fn key_length(&self) -> Option<u16> {
        let expected_type = TransformAttributeType::KEY_LENGTH.0;
        self.attributes.iter().find_map(|it| match it {
            Attribute::Short { value, .. } if it.attribute_type() == expected_type => Some(*value),
            _ => None,
        })
    }

    /// Returns the DER Signature Algorithm Identifier attribute, if present.
    pub fn signature_algorithm(&self) -> Option<&[u8]> {
        let expected_type = TransformAttributeType::SIGNATURE_ALGORITHM_IDENTIFIER.0;
        self.attributes.iter().find_map(|it| match it {
            Attribute::Long { value, .. } if it.attribute_type() == expected_type => {
                Some(&value[..])
            }
            _ => None,
        })
    }

    /// Returns whether the transform has an unknown attribute, which makes it unacceptable
    /// (RFC 7296 §3.3.6).
    pub fn has_unknown_attribute(&self) -> bool {
        self.attributes.iter().any(|attribute| match attribute {
            Attribute::Short { attribute_type, .. } => {
                *attribute_type != TransformAttributeType::KEY_LENGTH.0
            }
            Attribute::Long { attribute_type, .. } => {
                *attribute_type != TransformAttributeType::SIGNATURE_ALGORITHM_IDENTIFIER.0
            }
        })
    }

    fn parse_body(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let transform_type = TransformType(reader.read_u8("transform type")?);
        reader.read_u8("transform reserved")?;
        let id = reader.read_u16("transform ID")?;
        let mut attributes = Vec::new();
        while !reader.is_empty() {
            if attributes.len() == MAX_TRANSFORM_ATTRIBUTES {
                let field = reader.field_location("transform attributes");
                return Err(field.too_many_items_error(MAX_TRANSFORM_ATTRIBUTES));
            }
            attributes.push(Attribute::parse(reader)?);
        }
        Ok(Self { transform_type, id, attributes })
    }

    fn write(&self, writer: &mut Writer, last: bool) -> Result<(), WriteError> {
        let more = if last { 0 } else { MORE_TRANSFORMS };
        writer.write_length_prefixed("transform", [more, 0], |writer| {
            writer.write_u8(self.transform_type.0);
            writer.write_u8(0);
            writer.write_u16(self.id);
            Attribute::write_all(&self.attributes, writer)
        })
    }
}

/// Parses a list of transforms. Uses the Last Substructure field to find the end, because a GSA
/// policy has no transform count (RFC 9838 §4.4.2).
pub(crate) fn parse_transforms(reader: &mut Reader<'_>) -> Result<Vec<Transform>, ParseError> {
    let mut transforms = Vec::new();
    loop {
        if transforms.len() == MAX_TRANSFORMS {
            return Err(reader.field_location("transforms").too_many_items_error(MAX_TRANSFORMS));
        }
        let field = reader.field_location("transform last substructure");
        let last = reader.read_u8(field.name)?;
        if last != 0 && last != MORE_TRANSFORMS {
            return Err(field.invalid_value_error("0 or 3", last));
        }
        reader.read_u8("transform reserved")?;
        let mut body = reader.read_length_prefixed("transform")?;
        transforms.push(Transform::parse_body(&mut body)?);
        if last == 0 {
            return Ok(transforms);
        }
    }
}

/// Writes a non-empty list of transforms.
pub(crate) fn write_transforms(
    writer: &mut Writer,
    transforms: &[Transform],
) -> Result<(), WriteError> {
    let Some((last, others)) = transforms.split_last() else {
        return Err(WriteError::invalid_value("transforms", "at least one"));
    };
    for transform in others {
        transform.write(writer, false)?;
    }
    last.write(writer, true)
}

impl SecurityAssociation {
    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let mut proposals = Vec::new();
        loop {
            if proposals.len() == MAX_PROPOSALS {
                return Err(reader.field_location("proposals").too_many_items_error(MAX_PROPOSALS));
            }
            let field = reader.field_location("proposal last substructure");
            let last = reader.read_u8(field.name)?;
            if last != 0 && last != MORE_PROPOSALS {
                return Err(field.invalid_value_error("0 or 2", last));
            }
            reader.read_u8("proposal reserved")?;
            let body = reader.read_length_prefixed("proposal")?;
            proposals.push(Proposal::parse_body(body)?);
            if last == 0 {
                return Ok(Self { proposals });
            }
        }
    }

    pub(crate) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let Some((last, others)) = self.proposals.split_last() else {
            return Err(WriteError::invalid_value("proposals", "at least one"));
        };
        for proposal in others {
            proposal.write(writer, false)?;
        }
        last.write(writer, true)
    }
}

impl Proposal {
    fn parse_body(mut reader: Reader<'_>) -> Result<Self, ParseError> {
        let number = reader.read_u8("proposal number")?;
        let protocol = ProtocolId(reader.read_u8("proposal protocol")?);
        let spi_size = usize::from(reader.read_u8("proposal SPI size")?);
        let count_field = reader.field_location("number of transforms");
        let count = usize::from(reader.read_u8(count_field.name)?);
        let spi = reader.take("proposal SPI", spi_size)?.to_vec();
        let transforms = if count == 0 && reader.is_empty() {
            Vec::new()
        } else {
            parse_transforms(&mut reader)?
        };
        if transforms.len() != count {
            let expected = "the number of transforms present";
            return Err(count_field.length_error(expected, count));
        }
        reader.expect_end("proposal")?;
        Ok(Self { number, protocol, spi, transforms })
    }

    fn write(&self, writer: &mut Writer, last: bool) -> Result<(), WriteError> {
        let more = if last { 0 } else { MORE_PROPOSALS };
        let spi_size = length_to_u8("proposal SPI", self.spi.len())?;
        let count = length_to_u8("number of transforms", self.transforms.len())?;
        writer.write_length_prefixed("proposal", [more, 0], |writer| {
            writer.write_bytes(&[self.number, self.protocol.0, spi_size, count]);
            writer.write_bytes(&self.spi);
            if self.transforms.is_empty() {
                return Ok(());
            }
            write_transforms(writer, &self.transforms)
        })
    }
}
