//! The key servers' `psk.yaml`, and the user's `extra-psk.yaml`.

use std::path::Path;

use crds::identity::{IdentityKind, IdentityPattern};
use crds::key_server_config::PreSharedKeyEntry;
use zeroize::Zeroize;

use super::files::{error_with_path, read_file_if_exists};
use crate::cluster::error::ClusterError;

pub(super) const PSK_FILE: &str = "psk.yaml";
/// Name of an optional file next to `site.yaml`, for example with the keys of routers.
pub(super) const EXTRA_PSK_FILE: &str = "extra-psk.yaml";

#[derive(Default)]
pub(super) struct PreSharedKeys(pub(super) Vec<PreSharedKeyEntry>);

impl PreSharedKeys {
    pub(super) fn read(path: &Path) -> Result<Self, ClusterError> {
        let text = read_file_if_exists(path)?.unwrap_or_default();
        if text.lines().map(str::trim).all(|it| it.is_empty() || it == "---" || it.starts_with('#'))
        {
            return Ok(Self::default());
        }
        let keys = Self(runtime::yaml::parse(&text).map_err(error_with_path(path))?);
        for PreSharedKeyEntry { identity, key } in &keys.0 {
            if let Some(problem) = PreSharedKeyEntry::check_key(key) {
                let line =
                    text.lines().position(|it| it.contains(&identity.value)).unwrap_or(0) + 1;
                return Err(error_with_path(path)(format!(
                    "line {line}: the key of {identity} {problem}"
                )));
            }
        }
        Ok(keys)
    }

    /// Sets the key of a gateway. It precedes the patterns of the user.
    pub(super) fn insert(&mut self, host_name: &str, key: &str) {
        let identity = IdentityPattern { kind: IdentityKind::Fqdn, value: host_name.to_owned() };
        self.0.insert(0, PreSharedKeyEntry { identity, key: key.to_owned() });
    }

    /// Returns whether the gateway had a key.
    pub(super) fn remove(&mut self, host_name: &str) -> bool {
        let removed = Self(self.0.extract_if(.., |it| it.identity.value == host_name).collect());
        !removed.0.is_empty()
    }
}

impl Drop for PreSharedKeys {
    fn drop(&mut self) {
        self.0.iter_mut().for_each(|it| it.key.zeroize());
    }
}
