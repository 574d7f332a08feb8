//! The CAs and revocation lists in the hosts' `trust.pem`.
//!
//! A revocation list goes to all hosts, wherever the user put it. A further CA stays with the host
//! that has it, unless it is in the file of the members' CA.

use std::collections::BTreeSet;
use std::path::Path;

use crds::pod::{CHAIN_FILE, GROUP_TRUST_FILE};
use gikev2::crypto::TrustAnchors;
use runtime::pem;
use runtime::tls::fingerprint;
use sites::ca::{Ca, Certificate, encode_pem};

use super::files::error_with_path;
use crate::cluster::error::ClusterError;

struct RevocationList {
    der: Vec<u8>,
    /// Whether the members' CA signed it.
    is_own: bool,
    serials: BTreeSet<String>,
}

pub(super) struct Trust {
    pub(super) ca: Ca,
    /// The CAs for all hosts, starting with `ca`.
    common: Vec<Certificate>,
    lists: Vec<RevocationList>,
}

impl Trust {
    pub(super) fn load(ca: Ca) -> Result<Self, ClusterError> {
        let mut common = Certificate::read_all(&ca.path)?;
        common.retain(|it| it.is_ca && it.der != ca.certificate.der);
        // Trusting the root of an intermediate CA would admit the certificates of all its siblings.
        let mut issuer = ca.certificate.issuer.clone();
        while let Some(parent) = common.iter().position(|it| it.subject == issuer) {
            issuer = common.remove(parent).issuer;
        }
        common.insert(0, ca.certificate.clone());
        let path = ca.path.clone();
        let mut trust = Self { ca, common, lists: Vec::new() };
        trust.add_lists_from(&path)?;
        Ok(trust)
    }

    pub(super) fn add_lists_from(&mut self, path: &Path) -> Result<(), ClusterError> {
        if path.exists() {
            for der in pem::read_revocation_lists(path).map_err(error_with_path(path))? {
                self.add_list(der.to_vec(), path)?;
            }
        }
        Ok(())
    }

    fn add_list(&mut self, der: Vec<u8>, path: &Path) -> Result<(), ClusterError> {
        if self.lists.iter().any(|it| it.der == der) {
            return Ok(());
        }
        let anchors = TrustAnchors::new([self.ca.certificate.der.clone()]);
        anchors
            .and_then(|it| it.with_revocation_lists([der.clone()]))
            .map_err(error_with_path(path))?;
        let (_, parsed) = x509_parser::parse_x509_crl(&der).map_err(error_with_path(path))?;
        let is_own = parsed.issuer().as_raw() == self.ca.certificate.subject;
        let serials =
            parsed.iter_revoked_certificates().map(|it| hex::encode(it.raw_serial())).collect();
        let new = RevocationList { der, is_own, serials };
        let replaces = |list: &RevocationList, other: &RevocationList| {
            list.is_own && other.is_own && list.serials.is_superset(&other.serials)
        };
        if !self.lists.iter().any(|it| replaces(it, &new)) {
            self.lists.retain(|it| !replaces(&new, it));
            self.lists.push(new);
        }
        Ok(())
    }

    pub(super) fn revoked_serials(&self) -> impl Iterator<Item = &String> {
        self.lists.iter().filter(|it| it.is_own).flat_map(|it| &it.serials)
    }

    pub(super) fn revoke(&mut self, mut serials: BTreeSet<String>) -> Result<(), ClusterError> {
        if serials.is_empty() {
            return Ok(());
        }
        serials.extend(self.revoked_serials().cloned());
        self.add_list(self.ca.revoke(&serials)?, &self.ca.path.clone())
    }

    pub(super) fn fingerprints(&self) -> BTreeSet<String> {
        self.common.iter().map(|it| fingerprint(&it.der)).collect()
    }

    /// Returns the next `trust.pem` for a host's `directory`. `previous` are the
    /// [`Self::fingerprints`] of the last run.
    pub(super) fn render(
        &self,
        directory: &Path,
        previous: &BTreeSet<String>,
    ) -> Result<String, ClusterError> {
        let path = directory.join(GROUP_TRUST_FILE);
        let generated = previous | &self.fingerprints();
        // Without a record, the generated CA is the one that issued the host's certificate.
        let old_issuer = Certificate::read(&directory.join(CHAIN_FILE))?
            .filter(|_| previous.is_empty())
            .map(|it| it.issuer);
        let mut added = Certificate::read_all(&path)?;
        added.retain(|it| {
            !generated.contains(&fingerprint(&it.der)) && Some(&it.subject) != old_issuer.as_ref()
        });
        let cas = self.common.iter().chain(&added);
        let lists = self.lists.iter().map(|it| &it.der);
        let anchors = TrustAnchors::new(cas.clone().map(|it| it.der.clone()));
        anchors
            .and_then(|it| it.with_revocation_lists(lists.clone().cloned()))
            .map_err(error_with_path(&path))?;
        Ok(cas.map(Certificate::to_pem).chain(lists.map(|it| encode_pem("X509 CRL", it))).collect())
    }
}
