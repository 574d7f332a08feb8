//! The manifest by which krew installs the kubectl plugin.

use std::path::Path;

use anyhow::{Context, Result};

use super::{System, archive_name, sums};
use crate::windows::PLUGIN;

/// The manifest. Without an address krew installs only an archive that lies here (`--archive`).
pub(super) fn manifest(
    systems: &[System<'_>],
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
  shortDescription: Show and drive groups with encrypted traffic
  description: |
    Shows groups of getvpn, their key servers, members and keys, finds problems, rekeys, evicts members and tests
    connections. Needs getvpn on the cluster.
  platforms:
"
    );
    for (system, architecture) in systems {
        let name = archive_name(PLUGIN, (system, architecture));
        let sum = sums(directory, std::slice::from_ref(&name))?;
        let sum = sum.split(' ').next().context("a sum")?;
        let address = match published_at {
            Some(place) => format!("{}/{name}", place.trim_end_matches('/')),
            None => name,
        };
        let ending = if *system == "windows" { ".exe" } else { "" };
        text.push_str(&format!(
            "    - selector:
        matchLabels:
          os: {system}
          arch: {architecture}
      uri: {address}
      sha256: {sum}
      bin: {PLUGIN}{ending}
"
        ));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifest_names_each_archive_with_its_address_and_its_sum() {
        let directory = tempfile::tempdir().expect("a directory");
        let name = archive_name(PLUGIN, ("windows", "arm64"));
        std::fs::write(directory.path().join(&name), "abc").expect("written");
        let manifest = |place| manifest(&[("windows", "arm64")], directory.path(), place);
        let text = manifest(Some("https://example.com/v1/")).expect("a manifest");
        assert!(
            text.contains(&format!("uri: https://example.com/v1/{name}\n")),
            "{text}"
        );
        // As FIPS 180-2 has it for these three letters.
        assert!(text.contains(
            "sha256: ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad\n"
        ));
        assert!(text.contains("os: windows\n          arch: arm64\n"));
        assert!(text.contains("bin: kubectl-getvpn.exe\n"));
        assert!(
            manifest(None)
                .expect("a manifest")
                .contains(&format!("uri: {name}\n"))
        );
    }
}
