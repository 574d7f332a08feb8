//! The state directory, from which a member restarts without the operator. Its only
//! secrets are the member's private keys. Traffic keys are never stored.

use std::fs;
use std::path::Path;

use crds::enrolment::{GroupCertificate, WatchResponse};
use crds::pod as pod_layout;
use gm_core::esp::pair_keys::PrivateKey;
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::PodError;
use crate::create_private_dir;

/// Name of the file that stores the operator's latest CA fingerprints, one per line.
pub(super) const CA_PINS_FILE: &str = "operator-authorities";
const PAIR_KEY_FILE: &str = "pair.key";
const ENROLMENT_FILE: &str = "enrolment.json";
/// Name of the empty file that exists once a member of this pod has been ready.
const STARTED_FILE: &str = "started";

/// Saves the CA fingerprints that the operator reported.
pub(super) fn write_ca_pins(directory: &Path, fingerprints: &[String]) -> Result<(), PodError> {
    write_atomically(&directory.join(CA_PINS_FILE), &fingerprints.join("\n"))
}

/// Returns the pod's private key. The first process generates it.
pub(super) fn load_or_generate_key(directory: &Path) -> Result<KeyPair, PodError> {
    let path = directory.join(pod_layout::KEY_FILE);
    if let Some(key) = load_key(directory) {
        return Ok(key);
    }
    let key = KeyPair::generate().map_err(|error| PodError::with_path(&path, error))?;
    write_key(directory, &key)?;
    Ok(key)
}

/// Replaces the key without making the saved enrolment look out of date.
pub(super) fn replace_key(directory: &Path, key: &KeyPair) -> Result<(), PodError> {
    let saved = SavedEnrolment::load(directory);
    write_key(directory, key)?;
    let public_key = key.public_key_pem();
    saved.map_or(Ok(()), |saved| SavedEnrolment { public_key, ..saved }.save(directory))
}

fn write_key(directory: &Path, key: &KeyPair) -> Result<(), PodError> {
    let pem = Zeroizing::new(key.serialize_pem());
    write_atomically(&directory.join(pod_layout::KEY_FILE), &pem)
}

/// Returns the key from which pair keys are derived. It lasts as long as the pod or host, so that
/// a restart needs no update of the peers.
pub(super) fn load_or_generate_pair_key(directory: &Path) -> Result<PrivateKey, PodError> {
    let path = directory.join(PAIR_KEY_FILE);
    while !path.exists() {
        let scalar = Zeroizing::new(runtime::entropy::bytes::<32>());
        if PrivateKey::new(&*scalar).is_some() {
            write_atomically(&path, &Zeroizing::new(hex::encode(scalar)))?;
        }
    }
    let text = runtime::text::read(&path).map_err(|error| PodError::with_path(&path, error))?;
    let key = hex::decode(text.trim()).ok().and_then(|it| PrivateKey::new(&Zeroizing::new(it)));
    key.ok_or_else(|| {
        PodError::with_path(
            &path,
            "is not a P-256 key in 64 hexadecimal digits; delete it to get a new key",
        )
    })
}

fn load_key(directory: &Path) -> Option<KeyPair> {
    let pem = fs::read_to_string(directory.join(pod_layout::KEY_FILE));
    KeyPair::from_pem(&Zeroizing::new(pem.ok()?)).ok()
}

/// The operator's last response.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SavedEnrolment {
    pub(super) configured: WatchResponse,
    /// Unix time, in seconds, at which the certificates are due for renewal.
    pub(super) renew_at: u64,
    /// The pod's public key, in PEM. Releases that save no state replace the key at each start, so
    /// another key shows that this state is out of date.
    pub(super) public_key: String,
}

impl SavedEnrolment {
    pub(super) fn save(&self, directory: &Path) -> Result<(), PodError> {
        let json = serde_json::to_string(self).expect("all keys are strings");
        write_atomically(&directory.join(ENROLMENT_FILE), &json)
    }

    /// Returns `None` unless an earlier process was ready. Until then, the other members may not
    /// know the pod, and only the operator can change that.
    pub(super) fn load(directory: &Path) -> Option<Self> {
        let json = fs::read(directory.join(ENROLMENT_FILE)).ok()?;
        let saved: Self = serde_json::from_slice(&json).ok()?;
        let is_current = load_key(directory)?.public_key_pem() == saved.public_key;
        (is_current && directory.join(STARTED_FILE).exists()).then_some(saved)
    }
}

pub(super) fn mark_started(directory: &Path) -> Result<(), PodError> {
    write_atomically(&directory.join(STARTED_FILE), "")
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
        write_atomically(&group.join(pod_layout::GROUP_TRUST_FILE), &certificate.trust)?;
    }
    Ok(())
}

pub(super) fn write_atomically(path: &Path, text: &str) -> Result<(), PodError> {
    let written = crate::replace_file(path, text.as_bytes());
    written.map(drop).map_err(|error| PodError::with_path(path, error))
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
    fn saved_state_counts_once_the_pod_has_started_and_until_its_key_is_replaced() {
        let directory = tempfile::tempdir().expect("directory");
        let home = directory.path();
        let saved = SavedEnrolment {
            configured: serde_json::from_str(r#"{"revision":"1","configuration":{}}"#)
                .expect("JSON"),
            renew_at: 0,
            public_key: load_or_generate_key(home).expect("a key").public_key_pem(),
        };
        saved.save(home).expect("saved");
        assert!(SavedEnrolment::load(home).is_none());
        mark_started(home).expect("marked");
        assert!(SavedEnrolment::load(home).is_some());
        replace_key(home, &KeyPair::generate().expect("a key")).expect("replaced");
        assert!(SavedEnrolment::load(home).is_some());
        let other = KeyPair::generate().expect("a key").serialize_pem();
        fs::write(home.join(pod_layout::KEY_FILE), other).expect("written");
        assert!(SavedEnrolment::load(home).is_none());
    }

    #[test]
    fn writes_private_files_and_rejects_path_traversal() {
        let directory = tempfile::tempdir().expect("directory");
        let [first, second] =
            [(); 2].map(|()| load_or_generate_key(directory.path()).expect("a key"));
        assert_eq!(first.public_key_pem(), second.public_key_pem());
        write_certificates(directory.path(), &[certificate("voice")]).expect("written");
        for file in ["member.key", "voice/chain.pem", "voice/trust.pem"] {
            let mode =
                fs::metadata(directory.path().join(file)).expect("there").permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{file}");
        }
        for outside in ["../x", "..", "a/b", "/etc"] {
            let result = write_certificates(directory.path(), &[certificate(outside)]);
            assert!(result.is_err(), "{outside}");
        }
    }
}
