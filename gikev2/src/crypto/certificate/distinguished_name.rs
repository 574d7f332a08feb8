//! Formats X.509 distinguished names as RFC 4514 strings.
//!
//! The strings are displayed, and matched against the patterns that decide which members may join a
//! group.

use x509_parser::asn1_rs::{Any, BmpString, Oid, Tag, ToDer};
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::x509::{AttributeTypeAndValue, RelativeDistinguishedName, X509Name};

/// Maximum length of a formatted distinguished name, in characters. Stops a crafted certificate
/// from flooding the log.
const MAX_NAME_CHARS: usize = 1024;

/// Formats a distinguished name in RFC 4514 order (last RDN first).
///
/// A long name is truncated and ends in `…`. The ellipsis matters for authorization. Without it, a
/// name cut off after `O=Example` would match the pattern `*,O=Example`.
pub(super) fn format_dn(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> = name.iter().map(format_rdn).collect();
    parts.reverse();
    let text = parts.join(",");
    if text.chars().count() <= MAX_NAME_CHARS {
        return text;
    }
    text.chars().take(MAX_NAME_CHARS).chain(['…']).collect()
}

/// Formats a relative distinguished name.
pub(super) fn format_rdn(part: &RelativeDistinguishedName<'_>) -> String {
    let attributes: Vec<String> = part.iter().map(format_attribute).collect();
    attributes.join("+")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let kind = attribute_type_name(attribute.attr_type());
    let value = format_attribute_value(attribute.attr_value());
    format!("{kind}={value}")
}

/// Returns the name of a distinguished name attribute, such as `CN`. Prefers the RFC 4514 §3 short
/// name, then the name in the OID registry, then the dotted OID.
fn attribute_type_name(oid: &Oid<'_>) -> String {
    let dotted = oid.to_id_string();
    let name = match dotted.as_str() {
        "2.5.4.3" => "CN",
        "2.5.4.6" => "C",
        "2.5.4.7" => "L",
        "2.5.4.8" => "ST",
        "2.5.4.9" => "STREET",
        "2.5.4.10" => "O",
        "2.5.4.11" => "OU",
        "0.9.2342.19200300.100.1.1" => "UID",
        "0.9.2342.19200300.100.1.25" => "DC",
        other => oid2sn(oid, oid_registry()).unwrap_or(other),
    };
    name.to_owned()
}

/// Formats an attribute value. Strings are escaped. Other values are written as `#` followed by
/// their hex-encoded DER.
fn format_attribute_value(value: &Any<'_>) -> String {
    let text = match value.tag() {
        Tag::BmpString => BmpString::try_from(value).ok().map(|text| text.string()),
        Tag::Utf8String
        | Tag::PrintableString
        | Tag::Ia5String
        | Tag::NumericString
        | Tag::VisibleString
        | Tag::TeletexString => std::str::from_utf8(value.data).ok().map(str::to_owned),
        _ => None,
    };
    match text {
        Some(text) => escape_attribute_value(&text),
        None => {
            let der = value.to_der_vec().unwrap_or_default();
            format!("#{}", encode_hex("", &der))
        }
    }
}

/// Hex-escapes the special characters in a distinguished name's attribute value (RFC 4514 §2.4).
///
/// The result contains no literal `,`, `+` or `=`. Otherwise the common name `x,OU=Branches` would
/// look like two attributes and match the authorization pattern `*,OU=Branches`.
fn escape_attribute_value(text: &str) -> String {
    text.char_indices()
        .map(|(index, character)| {
            let special = match character {
                '"' | '+' | ',' | ';' | '<' | '=' | '>' | '\\' => true,
                '#' => index == 0,
                ' ' => index == 0 || index + 1 == text.len(),
                _ => character.is_control(),
            };
            if special {
                encode_hex("\\", character.encode_utf8(&mut [0; 4]).as_bytes())
            } else {
                character.to_string()
            }
        })
        .collect()
}

/// Encodes each byte as `prefix` followed by two hex digits.
fn encode_hex(prefix: &str, bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{prefix}{byte:02X}")).collect()
}
