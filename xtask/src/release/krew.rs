//! Generates the krew manifest for the kubectl plugin.

use std::path::Path;

use anyhow::{Context, Result};

use super::{Platform, archive_name, sha256_sums};
use crate::windows::PLUGIN_BINARY;

/// Renders the krew manifest. Without `published_at`, krew can install only from a local archive
/// (`--archive`).
pub(super) fn manifest(
    platforms: &[Platform<'_>],
    directory: &Path,
    published_at: Option<&str>,
) -> Result<String> {
    let version = crate::revision::version();
    let mut text = format!(
        "apiVersion: krew.googlecontainertools.github.com/v1alpha2
kind: Plugin
metadata:
  name: getvpn
spec:
  version: v{version}
  shortDescription: Inspect and manage getvpn encryption groups
  description: |
    Shows getvpn groups, their key servers, members and keys, finds problems, rekeys, evicts members and tests
    connections. Needs getvpn on the cluster.
  platforms:
"
    );
    for (os, architecture) in platforms {
        let name = archive_name(PLUGIN_BINARY, (os, architecture));
        let sum = sha256_sums(directory, std::slice::from_ref(&name))?;
        let sum = sum.split(' ').next().context("sha256sum printed no checksum")?;
        let uri = match published_at {
            Some(base_url) => format!("{}/{name}", base_url.trim_end_matches('/')),
            None => name,
        };
        let extension = if *os == "windows" { ".exe" } else { "" };
        text.push_str(&format!(
            "    - selector:
        matchLabels:
          os: {os}
          arch: {architecture}
      uri: {uri}
      sha256: {sum}
      bin: {PLUGIN_BINARY}{extension}
"
        ));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_lists_archive_uri_and_checksum() {
        let directory = tempfile::tempdir().expect("a directory");
        let name = archive_name(PLUGIN_BINARY, ("windows", "arm64"));
        std::fs::write(directory.path().join(&name), "abc").expect("written");
        let manifest = |base_url| manifest(&[("windows", "arm64")], directory.path(), base_url);
        let text = manifest(Some("https://example.com/v1/")).expect("a manifest");
        assert!(text.contains(&format!("uri: https://example.com/v1/{name}\n")), "{text}");
        // This is the SHA-256 test vector for `abc` from FIPS 180-2.
        assert!(text.contains(
            "sha256: ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad\n"
        ));
        assert!(text.contains("os: windows\n          arch: arm64\n"));
        assert!(text.contains("bin: kubectl-getvpn.exe\n"));
        assert!(manifest(None).expect("a manifest").contains(&format!("uri: {name}\n")));
    }
}
