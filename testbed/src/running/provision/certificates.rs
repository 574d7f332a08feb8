//! The certificate files of a lab.

use std::path::Path;

use rcgen::KeyPair;
use sites::ca::{Ca, Certificate, LAB_ORGANIZATION, Subject};
use zeroize::Zeroizing;

use crate::error::LabError;
use crate::state::write_owner_only_file;

/// An RFC 4514 string reverses the certificate's RDN order.
pub(super) fn distinguished_name(common_name: &str) -> String {
    format!("CN={common_name},O={LAB_ORGANIZATION}")
}

/// Writes the certificates of a [`Ca`] to files.
pub trait CaFiles {
    fn save(&self, stem: &Path) -> Result<(), LabError>;
    fn issue_to_files(
        &self,
        subject: &Subject<'_>,
        chain: &Path,
        key: &Path,
    ) -> Result<(), LabError>;
    /// Writes `<name>.pem`, `<name>.key` and the CA certificate `<name>-ca.pem`.
    fn write_credentials(
        &self,
        subject: &Subject<'_>,
        directory: &Path,
        name: &str,
    ) -> Result<(), LabError>;
}

impl CaFiles for Ca {
    fn save(&self, stem: &Path) -> Result<(), LabError> {
        write_pair(
            &self.certificate,
            self.issuer().key(),
            &stem.with_extension("pem"),
            &stem.with_extension("key"),
        )
    }

    fn issue_to_files(
        &self,
        subject: &Subject<'_>,
        chain: &Path,
        key: &Path,
    ) -> Result<(), LabError> {
        let (certificate, pair) = self.issue_with_new_key(subject)?;
        write_pair(&certificate, &pair, chain, key)
    }

    fn write_credentials(
        &self,
        subject: &Subject<'_>,
        directory: &Path,
        name: &str,
    ) -> Result<(), LabError> {
        let file = |suffix: &str| directory.join(format!("{name}{suffix}"));
        self.issue_to_files(subject, &file(".pem"), &file(".key"))?;
        write_owner_only_file(&file("-ca.pem"), self.certificate.to_pem().as_bytes())
    }
}

fn write_pair(
    certificate: &Certificate,
    pair: &KeyPair,
    chain: &Path,
    key: &Path,
) -> Result<(), LabError> {
    write_owner_only_file(chain, certificate.to_pem().as_bytes())?;
    write_owner_only_file(key, Zeroizing::new(pair.serialize_pem()).as_bytes())
}
