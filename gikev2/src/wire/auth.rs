//! Authentication payload (RFC 7296 §3.8, RFC 7427 §3).

use super::error::{ParseError, WriteError};
use super::reader::Reader;
use super::registry::AuthenticationMethod;
use super::writer::{Writer, length_to_u8};

/// An AUTH payload, which authenticates a peer or the origin of a GSA_REKEY.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Authentication {
    /// A message integrity code computed with a pre-shared key (authentication method 2,
    /// RFC 7296 §2.15).
    SharedKey(Vec<u8>),
    /// A digital signature and its algorithm identifier (authentication method 14, RFC 7427 §3).
    Signature {
        /// DER AlgorithmIdentifier, at most 255 bytes.
        algorithm_identifier: Vec<u8>,
        /// The signature value, which is a DER SEQUENCE for ECDSA.
        signature: Vec<u8>,
    },
    /// An unsupported authentication method.
    Other {
        /// The authentication method number.
        method: AuthenticationMethod,
        /// The raw authentication data.
        data: Vec<u8>,
    },
}

impl Authentication {
    /// Returns the authentication method number.
    pub fn method(&self) -> AuthenticationMethod {
        match self {
            Self::SharedKey(_) => AuthenticationMethod::SHARED_KEY,
            Self::Signature { .. } => AuthenticationMethod::DIGITAL_SIGNATURE,
            Self::Other { method, .. } => *method,
        }
    }

    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let method = AuthenticationMethod(reader.read_u8("authentication method")?);
        reader.take("authentication reserved", 3)?;
        match method {
            AuthenticationMethod::SHARED_KEY => Ok(Self::SharedKey(reader.take_rest().to_vec())),
            AuthenticationMethod::DIGITAL_SIGNATURE => {
                let length = usize::from(reader.read_u8("ASN.1 length")?);
                let algorithm_identifier = reader.take("algorithm identifier", length)?.to_vec();
                Ok(Self::Signature { algorithm_identifier, signature: reader.take_rest().to_vec() })
            }
            method => Ok(Self::Other { method, data: reader.take_rest().to_vec() }),
        }
    }

    pub(crate) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        writer.write_u8(self.method().0);
        writer.write_bytes(&[0; 3]);
        match self {
            Self::SharedKey(data) | Self::Other { data, .. } => writer.write_bytes(data),
            Self::Signature { algorithm_identifier, signature } => {
                let length = length_to_u8("algorithm identifier", algorithm_identifier.len())?;
                writer.write_u8(length);
                writer.write_bytes(algorithm_identifier);
                writer.write_bytes(signature);
            }
        }
        Ok(())
    }
}
