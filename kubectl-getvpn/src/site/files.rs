//! Reads a site's files, and collects changes so that nothing is written before all is checked.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use crate::cluster::error::ClusterError;
use crate::private_file;

#[derive(Default)]
pub(super) struct Files(BTreeMap<PathBuf, Zeroizing<String>>);

impl Files {
    pub(super) fn put(&mut self, path: PathBuf, text: impl Into<Zeroizing<String>>) {
        self.0.insert(path, text.into());
    }

    pub(super) fn put_yaml(
        &mut self,
        path: PathBuf,
        value: &impl Serialize,
    ) -> Result<(), ClusterError> {
        let text = serde_saphyr::to_string(value).map_err(error_with_path(&path))?;
        self.put(path, text);
        Ok(())
    }

    /// Generates a key of 32 bytes, in hexadecimal.
    pub(super) fn create_secret(&mut self, path: PathBuf) -> Zeroizing<String> {
        let secret = Zeroizing::new(hex::encode(Zeroizing::new(runtime::entropy::bytes::<32>())));
        self.put(path, secret.clone());
        secret
    }

    pub(super) fn load_or_create_secret(
        &mut self,
        path: PathBuf,
    ) -> Result<Zeroizing<String>, ClusterError> {
        Ok(read_file_if_exists(&path)?
            .map_or_else(|| self.create_secret(path), |it| it.trim().to_owned().into()))
    }

    pub(super) fn write(self) -> Result<(), ClusterError> {
        self.0.iter().try_for_each(|(path, text)| write_private_file(path, text))
    }
}

pub(super) fn read_yaml<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ClusterError> {
    let parsed = read_file_if_exists(path)?.map(|text| runtime::yaml::parse(&text));
    parsed.transpose().map_err(error_with_path(path))
}

pub(super) fn error_with_path<E: Display>(path: &Path) -> impl Fn(E) -> ClusterError {
    move |error| ClusterError::Usage(format!("{}: {error}", path.display()))
}

pub(super) fn read_file_if_exists(path: &Path) -> Result<Option<Zeroizing<String>>, ClusterError> {
    match runtime::text::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(ClusterError::wrap_io_error("read", path)),
    }
}

/// Writes a file that only its owner can read. Creates any missing parent directories.
fn write_private_file(path: &Path, text: &str) -> Result<(), ClusterError> {
    let missing = path.ancestors().skip(1).take_while(|it| *it != Path::new("") && !it.exists());
    let created =
        missing.collect::<Vec<_>>().into_iter().rev().try_for_each(private_file::create_directory);
    created
        .and_then(|()| private_file::replace_file(path, text.as_bytes()))
        .map_err(ClusterError::wrap_io_error("write", path))
}
