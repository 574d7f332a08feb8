//! A lenient PEM (RFC 7468) parser for certificates and private keys.
//!
//! It accepts any text encoding and line ending, indentation, text between blocks, and files
//! concatenated without a newline. A malformed certificate is always an error and is never skipped.

mod block;
mod der_detection;

use std::path::Path;

use rustls_pki_types::pem::{PemObject, SectionKind};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use zeroize::Zeroizing;

use crate::standard_output::shell_quote;
use crate::text;
use block::PemBlock;
use der_detection::DerKind;

/// An error from reading a PEM file, with a suggested fix. The message never includes the file's
/// data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PemError(String);

/// PEM labels of a certificate. The last two are legacy labels (RFC 7468 §5.2).
const CERTIFICATE_LABELS: [&str; 3] = ["CERTIFICATE", "X509 CERTIFICATE", "X.509 CERTIFICATE"];
const CRL_LABEL: &str = "X509 CRL";

/// Reads all certificates from a PEM file. Fails if the file has no certificate. The caller should
/// add the file name to any [`PemError`].
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, PemError> {
    parse_certificates(&read_file(path)?, &path.display().to_string())
}

/// Reads the private key from a PEM file. The caller should add the file name to any [`PemError`].
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, PemError> {
    parse_private_key(&read_file(path)?, &path.display().to_string())
}

/// Reads zero or more CRLs from a PEM file. The caller should add the file name to any
/// [`PemError`].
pub fn read_revocation_lists(
    path: &Path,
) -> Result<Vec<CertificateRevocationListDer<'static>>, PemError> {
    parse_revocation_lists(&read_file(path)?)
}

fn read_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, PemError> {
    text::read_bytes(path).map_err(|error| PemError(error.to_string()))
}

/// Parses all certificates in `bytes`. Fails with a [`PemError`] if there are none or if any is
/// malformed.
///
/// `file` is the file name, used only in error messages.
pub fn parse_certificates(
    bytes: &[u8],
    file: &str,
) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let file = &shell_quote(file);
    if let Some(der_kind) = DerKind::from_der(bytes) {
        return Err(PemError(der_kind.certificate_error_message(file)));
    }
    let text = text::decode_lenient(bytes);
    let blocks = block::parse_blocks(&text)?;
    let mut found = Vec::new();
    for block in &blocks {
        let command = match block.label {
            label if CERTIFICATE_LABELS.contains(&label) => {
                found.push(CertificateDer::from(block.decode_der()?.to_vec()));
                continue;
            }
            "TRUSTED CERTIFICATE" => format!("openssl x509 -in {file} -out {file}.pem"),
            "PKCS7" => format!("openssl pkcs7 -print_certs -in {file} -out {file}.pem"),
            _ => continue,
        };
        let PemBlock { label, line, .. } = block;
        return Err(PemError(format!(
            "unsupported {label} block at line {line}; extract its certificates with `{command}`"
        )));
    }
    if found.is_empty() {
        return Err(missing_block_error("certificate", &blocks));
    }
    Ok(found)
}

/// Parses the CRLs in `bytes`. The result may be empty.
pub fn parse_revocation_lists(
    bytes: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, PemError> {
    block::parse_blocks(&text::decode_lenient(bytes))?
        .iter()
        .filter(|block| block.label == CRL_LABEL)
        .map(|block| Ok(block.decode_der()?.to_vec().into()))
        .collect()
}

/// Parses the first private key in PEM data. Supports PKCS#8, SEC1 and PKCS#1.
///
/// `file` is the file name, used only in error messages.
pub fn parse_private_key(bytes: &[u8], file: &str) -> Result<PrivateKeyDer<'static>, PemError> {
    let file = &shell_quote(file);
    if let Some(der_kind) = DerKind::from_der(bytes) {
        return Err(PemError(der_kind.private_key_error_message(file)));
    }
    let text = text::decode_lenient(bytes);
    let blocks = block::parse_blocks(&text)?;
    let key = blocks.iter().find(|it| it.label.ends_with("PRIVATE KEY"));
    let key = key.ok_or_else(|| missing_block_error("private key", &blocks))?;
    if key.encrypted || key.label == "ENCRYPTED PRIVATE KEY" {
        return Err(PemError(format!(
            "the key is encrypted, and passphrases are not supported; decrypt it with `(umask \
             077; openssl pkey -in {file} -out {file}.pem)`"
        )));
    }
    let der = key.decode_der()?;
    SectionKind::try_from(key.label.as_bytes())
        .ok()
        .and_then(|kind| PrivateKeyDer::from_pem(kind, der.to_vec()))
        .ok_or_else(|| {
            PemError(format!("unsupported key format {}; convert the key to PKCS#8", key.label))
        })
}

fn missing_block_error(expected: &str, blocks: &[PemBlock<'_>]) -> PemError {
    PemError(match blocks.first() {
        Some(PemBlock { label, .. }) => {
            format!("contains no PEM {expected}; found a {label} block instead")
        }
        None => format!("contains no PEM {expected}"),
    })
}

#[cfg(test)]
mod tests;
