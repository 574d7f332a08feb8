//! Certificate and Certificate Request payloads (RFC 7296 §3.6, §3.7).

use super::error::ParseError;
use super::reader::Reader;
use super::registry::CertificateEncoding;
use super::writer::Writer;

/// A CERT payload, which holds one certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate encoding. getvpn uses [`CertificateEncoding::X509_SIGNATURE`].
    pub encoding: CertificateEncoding,
    /// The certificate data. For X.509, this is one DER certificate.
    pub data: Vec<u8>,
}

/// A CERTREQ payload, which requests a certificate issued by one of the listed CAs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateRequest {
    /// The requested certificate encoding.
    pub encoding: CertificateEncoding,
    /// The trusted CAs, if any. For X.509, each CA is identified by the SHA-1 hash of its
    /// SubjectPublicKeyInfo. The hashes are concatenated.
    pub ca_hashes: Vec<u8>,
}

impl Certificate {
    /// Creates a CERT payload from a DER X.509 certificate.
    pub fn from_x509_der(der: &[u8]) -> Self {
        Self { encoding: CertificateEncoding::X509_SIGNATURE, data: der.to_vec() }
    }

    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        Ok(Self {
            encoding: CertificateEncoding(reader.read_u8("certificate encoding")?),
            data: reader.take_rest().to_vec(),
        })
    }

    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.write_u8(self.encoding.0);
        writer.write_bytes(&self.data);
    }
}

impl CertificateRequest {
    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        Ok(Self {
            encoding: CertificateEncoding(reader.read_u8("certificate request encoding")?),
            ca_hashes: reader.take_rest().to_vec(),
        })
    }

    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.write_u8(self.encoding.0);
        writer.write_bytes(&self.ca_hashes);
    }
}
