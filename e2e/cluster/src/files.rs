//! File system helpers that include the path in their errors.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

pub fn read(file: &Path) -> Result<Vec<u8>> {
    fs::read(file).with_context(|| error_context("read", file))
}

pub fn read_text(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| error_context("read", file))
}

/// Reads and parses a JSON file. Returns `None` if the file does not exist.
pub(crate) fn read_json<T: DeserializeOwned>(file: &Path) -> Result<Option<T>> {
    let text = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text.with_context(|| error_context("read", file))?,
    };
    let value = serde_json::from_slice(&text).map(Some);
    value.with_context(|| format!("cannot parse {}", file.display()))
}

pub fn write(file: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    fs::write(file, content).with_context(|| error_context("write", file))
}

/// Replaces `file` atomically, so that readers never see partial content.
pub fn write_atomic(file: &Path, content: &[u8]) -> Result<()> {
    let part = file.with_extension("part");
    fs::write(&part, content)
        .and_then(|()| fs::rename(&part, file))
        .with_context(|| error_context("write", file))
}

/// Creates `directory` and any missing parents.
pub fn create_dir_all(directory: &Path) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| error_context("create", directory))
}

pub(crate) fn error_context(verb: &str, path: &Path) -> String {
    format!("cannot {verb} {}", path.display())
}

/// Returns the hex-encoded SHA-256 digest of `content`.
pub fn sha256_hex(content: &[u8]) -> String {
    let bytes = Sha256::digest(content);
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
