//! The files of a site's CAs and keys.

use std::path::{Path, PathBuf};

use k8s_openapi::jiff::Timestamp;
use rcgen::KeyPair;
use sites::ca::{Ca, CaError, Subject, load_key};

use super::files::{Files, error_with_path};
use crate::cluster::error::ClusterError;

impl From<CaError> for ClusterError {
    fn from(error: CaError) -> Self {
        Self::Usage(error.to_string())
    }
}

pub(crate) fn format_date(unix_time: i64) -> String {
    Timestamp::from_second(unix_time).unwrap_or(Timestamp::MAX).strftime("%F").to_string()
}

/// Loads a CA from `NAME.pem` and `NAME.key` in `directory`, or creates a self-signed one.
pub(super) fn load_or_create_ca(
    files: &mut Files,
    directory: &Path,
    name: &str,
) -> Result<Ca, ClusterError> {
    let [path, key] =
        ["pem", "key"].map(|extension| directory.join(name).with_extension(extension));
    if path.exists() {
        return Ok(Ca::load(&path, &key)?);
    }
    let ca = Ca::self_signed(
        &path,
        &Subject::in_site(name, "site", None),
        load_or_create_key(files, key)?,
    )?;
    files.put(path, ca.certificate.to_pem());
    Ok(ca)
}

pub(super) fn create_key(files: &mut Files, path: PathBuf) -> Result<KeyPair, ClusterError> {
    let key = KeyPair::generate().map_err(error_with_path(&path))?;
    files.put(path, key.serialize_pem());
    Ok(key)
}

pub(super) fn load_or_create_key(
    files: &mut Files,
    path: PathBuf,
) -> Result<KeyPair, ClusterError> {
    if path.exists() { Ok(load_key(&path)?) } else { create_key(files, path) }
}
