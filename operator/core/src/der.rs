//! What rcgen lacks for issuing from a CA that others have created.

use std::error::Error;

use base64::prelude::{BASE64_STANDARD, Engine as _};

/// The position of the issuer's name among the signed fields (RFC 5280).
#[derive(Clone, Copy)]
pub enum IssuerField {
    RevocationList = 2,
    Certificate = 3,
}

/// Puts the bytes of the CA's name into a certificate or revocation list, and signs it again.
/// rcgen keeps one value of each attribute type, but Active Directory's names have several `DC`.
pub fn sign_with_exact_issuer<E: Error + 'static>(
    der: &[u8],
    field: IssuerField,
    issuer: &[u8],
    sign: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>,
) -> Result<Vec<u8>, Box<dyn Error>> {
    let split = |der: &[u8]| {
        yasna::parse_der(der, |reader| reader.collect_sequence_of(|item| item.read_der()))
            .map_err(|error| error.to_string())
    };
    let join = |fields: &[Vec<u8>]| {
        yasna::construct_der(|writer| {
            writer.write_sequence(|items| {
                fields.iter().for_each(|field| items.next().write_der(field))
            });
        })
    };
    let [signed, algorithm, _]: [Vec<u8>; 3] =
        split(der)?.try_into().map_err(|_| "no signature")?;
    let mut fields = split(&signed)?;
    *fields.get_mut(field as usize).ok_or("no issuer")? = issuer.to_vec();
    let signed = join(&fields);
    let signature = sign(&signed)?;
    let signature =
        yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, 8 * signature.len()));
    Ok(join(&[signed, algorithm, signature]))
}

pub fn encode_pem(label: &str, der: &[u8]) -> String {
    let encoded = BASE64_STANDARD.encode(der);
    let lines =
        encoded.as_bytes().chunks(64).map(String::from_utf8_lossy).collect::<Vec<_>>().join("\n");
    format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n")
}
