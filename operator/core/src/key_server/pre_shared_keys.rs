//! Converts a group's pre-shared key Secret into the key servers' pre-shared keys file.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use zeroize::Zeroizing;

/// The Secret entry that holds the key shared by all pods in the namespace.
pub const POD_PSK_SECRET_ENTRY: &str = "key";

/// Minimum length of a pre-shared key in hex digits.
const MIN_KEY_HEX_DIGITS: usize = 32;

/// An invalid pre-shared key Secret. The messages never include key material.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PreSharedKeyError {
    #[error(
        "Secret `{0}` has no entries; add an entry named `key` with the hex-encoded pre-shared key for this namespace's pods"
    )]
    Empty(String),
    #[error(
        "Secret `{secret}`: `{entry}` is not a valid key; use at least 32 hexadecimal digits, for example from `openssl rand -hex 32`"
    )]
    Malformed { secret: String, entry: String },
}

/// Converts a Secret into the YAML file of pre-shared keys that key servers read.
///
/// [`POD_PSK_SECRET_ENTRY`] holds the key for all sidecar pods in `namespace`. Each remaining entry
/// holds one external member's key. Its name is a host name, or an IPv4 address for a router.
pub fn render_psk_file(
    secret: &str,
    namespace: &str,
    entries: &BTreeMap<String, Vec<u8>>,
) -> Result<Zeroizing<String>, PreSharedKeyError> {
    if entries.is_empty() {
        return Err(PreSharedKeyError::Empty(secret.to_owned()));
    }
    // Allocate the full capacity up front, because reallocation would leave unzeroized copies of
    // the keys.
    let capacity = entries.iter().map(|(entry, key)| entry.len() + key.len() + 256);
    let mut file = Zeroizing::new(String::with_capacity(capacity.sum()));
    // Write the wildcard identity for pods last, so that exact identities take precedence.
    let (pods, named): (Vec<_>, Vec<_>) =
        entries.iter().partition(|(entry, _)| *entry == POD_PSK_SECRET_ENTRY);
    for (entry, key) in named.into_iter().chain(pods) {
        let identity = if entry == POD_PSK_SECRET_ENTRY {
            crds::pod::identity("*", namespace)
        } else {
            entry.clone()
        };
        let digits = std::str::from_utf8(key)
            .ok()
            .map(str::trim)
            .filter(|digits| {
                digits.len() >= MIN_KEY_HEX_DIGITS
                    && digits.len().is_multiple_of(2)
                    && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
            })
            .ok_or_else(|| PreSharedKeyError::Malformed {
                secret: secret.to_owned(),
                entry: entry.clone(),
            })?;
        let kind = match entry.parse::<Ipv4Addr>() {
            Ok(_) => "Address",
            Err(_) => "FQDN",
        };
        // Skip YAML escaping. The identity is safe to write, because Secret entry names contain
        // only letters, digits, '-', '_' and '.'.
        write!(
            file,
            "- identity: {{ type: {kind}, value: \"{identity}\" }}\n  key: \"{digits}\"\n"
        )
        .expect("writing to a String cannot fail");
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(pairs: &[(&str, &str)]) -> BTreeMap<String, Vec<u8>> {
        let pairs = pairs.iter();
        pairs.map(|(entry, key)| ((*entry).to_owned(), key.as_bytes().to_vec())).collect()
    }

    #[test]
    fn pod_wildcard_comes_after_exact_identities() {
        let digits = "00112233445566778899aabbccddeeff";
        let file = render_psk_file(
            "psk",
            "wan",
            &entries(&[("key", &format!("{digits}\n")), ("gw-1.example.com", digits)]),
        );
        assert_eq!(
            file.as_ref().map(|file| file.as_str()),
            Ok(
                "- identity: { type: FQDN, value: \"gw-1.example.com\" }\n  key: \"00112233445566778899aabbccddeeff\"\n- identity: { type: FQDN, value: \"*.wan.member.getvpn\" }\n  key: \"00112233445566778899aabbccddeeff\"\n"
            )
        );
    }

    #[test]
    fn error_names_invalid_entry_without_leaking_its_value() {
        for key in ["", "0011", "secret passphrase that is long enough to be one"] {
            let error = render_psk_file("psk", "wan", &entries(&[("key", key)]))
                .expect_err("the key is invalid");
            let text = error.to_string();
            assert!(text.contains("`psk`") && text.contains("`key`"), "{text}");
            assert!(key.is_empty() || !text.contains(key), "{text}");
        }
        let empty = render_psk_file("psk", "wan", &BTreeMap::new());
        assert_eq!(empty, Err(PreSharedKeyError::Empty("psk".to_owned())));
    }
}
