//! The in-memory state directory. It holds the member's private key and certificates, and no other
//! secrets.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crds::enrolment::GroupCertificate;
use crds::pod as pod_layout;

use super::PodError;
use crate::create_private_dir;

/// Name of the file that stores the operator's latest CA fingerprints, one per line.
pub(super) const CA_PINS_FILE: &str = "operator-authorities";

/// Saves the CA fingerprints that the operator reported.
pub(super) fn write_ca_pins(directory: &Path, fingerprints: &[String]) -> Result<(), PodError> {
    write_atomically(&directory.join(CA_PINS_FILE), &fingerprints.join("\n"))
}

pub(super) fn write_private_key(directory: &Path, pem: &str) -> Result<(), PodError> {
    write_atomically(&directory.join(pod_layout::KEY_FILE), pem)
}

pub(super) fn write_certificates(
    directory: &Path,
    certificates: &[GroupCertificate],
) -> Result<(), PodError> {
    for certificate in certificates {
        let group = directory.join(&certificate.group);
        // Reject group names that would allow path traversal. This is defence in depth, because the
        // API server already rejects such names.
        if Path::new(&certificate.group).components().count() != 1 || certificate.group == ".." {
            return Err(PodError::with_path(&group, "is not a valid group name"));
        }
        create_private_dir(&group).map_err(|error| PodError::with_path(&group, error))?;
        write_atomically(&group.join(pod_layout::CHAIN_FILE), &certificate.chain)?;
        write_atomically(
            &group.join(pod_layout::GROUP_TRUST_FILE),
            &certificate.trust,
        )?;
    }
    Ok(())
}

/// Replaces the file atomically, so that readers never see partial content.
fn write_atomically(path: &Path, text: &str) -> Result<(), PodError> {
    let new = path.with_extension("new");
    let written = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&new)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .and_then(|()| fs::rename(&new, path));
    written.map_err(|error| PodError::with_path(path, error))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn certificate(group: &str) -> GroupCertificate {
        GroupCertificate {
            group: group.to_owned(),
            chain: "chain".to_owned(),
            trust: "trust".to_owned(),
        }
    }

    #[test]
    fn writes_private_files_and_rejects_path_traversal() {
        let directory = tempfile::tempdir().expect("directory");
        write_private_key(directory.path(), "key").expect("written");
        write_certificates(directory.path(), &[certificate("voice")]).expect("written");
        for file in ["member.key", "voice/chain.pem", "voice/trust.pem"] {
            let mode = fs::metadata(directory.path().join(file))
                .expect("there")
                .permissions()
                .mode();
            assert_eq!(mode & 0o777, 0o600, "{file}");
        }
        for outside in ["../x", "..", "a/b", "/etc"] {
            let result = write_certificates(directory.path(), &[certificate(outside)]);
            assert!(result.is_err(), "{outside}");
        }
    }
}
