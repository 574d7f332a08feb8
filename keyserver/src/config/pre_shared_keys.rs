//! Parser for the file of per-member pre-shared keys.

use std::path::Path;

use crds::identity::IdentityPattern;
use serde::Deserialize;
use zeroize::Zeroizing;

use super::{ConfigError, parse, read_config_file};

pub struct PreSharedKey {
    pub identity: IdentityPattern,
    /// The key, at least 16 bytes long.
    pub key: Zeroizing<Vec<u8>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PreSharedKeyEntry {
    identity: IdentityPattern,
    key: String,
}

/// Reads the pre-shared keys from `path`. A returned [`ConfigError`] never contains a key.
pub fn load_pre_shared_keys(path: &Path) -> Result<Vec<PreSharedKey>, ConfigError> {
    let text = read_config_file(path)?;
    let entries: Vec<PreSharedKeyEntry> = parse(&text, path)?;
    let mut keys = Vec::with_capacity(entries.len());
    for (index, entry) in entries.into_iter().enumerate() {
        let digits = Zeroizing::new(entry.key);
        let field_error = |message: &str| ConfigError::Field {
            path: path.to_owned(),
            field: format!("[{index}].key of {}", entry.identity),
            message: message.to_owned(),
        };
        let key = Zeroizing::new(hex::decode(digits.trim()).map_err(|_| {
            field_error("is not hexadecimal; write an even number of digits 0-9 and a-f")
        })?);
        if key.len() < 16 {
            return Err(field_error(
                "has fewer than 32 hexadecimal digits; use at least 16 random bytes, for example from `openssl rand -hex 32`",
            ));
        }
        keys.push(PreSharedKey {
            identity: entry.identity,
            key,
        });
    }
    Ok(keys)
}
