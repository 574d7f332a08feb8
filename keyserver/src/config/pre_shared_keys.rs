//! Parser for the file of per-member pre-shared keys.

use std::path::Path;

use crds::identity::IdentityPattern;
use crds::key_server_config::PreSharedKeyEntry;
use zeroize::Zeroizing;

use super::{ConfigError, parse, read_config_file};

pub struct PreSharedKey {
    pub identity: IdentityPattern,
    /// The key, at least 16 bytes long.
    pub key: Zeroizing<Vec<u8>>,
}

/// Reads the pre-shared keys from `path`. A returned [`ConfigError`] never contains a key.
pub fn load_pre_shared_keys(path: &Path) -> Result<Vec<PreSharedKey>, ConfigError> {
    let text = read_config_file(path)?;
    let entries: Vec<PreSharedKeyEntry> = parse(&text, path)?;
    let mut keys = Vec::with_capacity(entries.len());
    for (index, entry) in entries.into_iter().enumerate() {
        let digits = Zeroizing::new(entry.key);
        if let Some(message) = PreSharedKeyEntry::check_key(&digits) {
            return Err(ConfigError::Field {
                path: path.to_owned(),
                field: format!("[{index}].key of {}", entry.identity),
                message: message.to_owned(),
            });
        }
        let key = Zeroizing::new(hex::decode(digits.trim()).expect("checked above"));
        keys.push(PreSharedKey { identity: entry.identity, key });
    }
    Ok(keys)
}
