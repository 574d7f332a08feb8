//! Loads the IKE credentials for member registration from files.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crds::identity::{IdentityKind, IdentityPattern};
use gikev2::Secret;
use gikev2::crypto::signature::PrivateKey;
use gikev2::crypto::{CertificateError, TrustAnchors};
use gikev2::exchange::authentication::{CertificateCredentials, PreSharedKeys};
use gikev2::responder;
use gikev2::wire::{IdType, Identification};
use keyserver_core::server::KeyServer;
use runtime::pem;
use zeroize::Zeroizing;

use crate::config::{self, CertificateFiles, Config, ConfigError};

/// An error loading IKE credentials. Each message names the field and the file.
#[derive(Debug, thiserror::Error)]
pub enum IkeError {
    #[error("authentication.preSharedKeysFile: {0}")]
    PreSharedKeys(#[from] ConfigError),
    #[error("authentication.preSharedKeysFile: {}: {identity} has two keys; remove one of the entries", path.display())]
    Duplicate { path: PathBuf, identity: String },
    #[error("{field}: {identity} cannot be used: {reason}")]
    Identity {
        field: &'static str,
        identity: String,
        /// Explanation of why the identity is unusable and how to fix it.
        reason: &'static str,
    },
    #[error("authentication.certificate.{field}: {}: {cause}", path.display())]
    Certificate { field: &'static str, path: PathBuf, cause: String },
}

/// Credentials for authenticating G-IKEv2 and GDOI registrations.
pub struct Credentials {
    /// The key server's identity and authentication credentials for G-IKEv2.
    pub gikev2: responder::Credentials,
    /// Credentials for members that use GDOI.
    pub gdoi: GdoiCredentials,
}

/// Credentials for authenticating GDOI registrations. Empty by default.
#[derive(Default)]
pub struct GdoiCredentials {
    /// Pre-shared keys, looked up by the member's IP address.
    keys: Arc<PskTable>,
    /// The key server's certificate. Set only if the certificate has an RSA key, because GDOI
    /// supports no other type.
    certificate: Option<gdoi::phase1::Credentials>,
}

impl GdoiCredentials {
    /// Enables GDOI on the given key server, using these credentials.
    pub fn enable_gdoi(self, core: &mut KeyServer) {
        core.enable_gdoi(Box::new(SharedPskTable(self.keys)));
        core.set_gdoi_certificate(self.certificate);
    }
}

/// Loads the credentials from the files that `config` references.
pub fn load_credentials(config: &Config) -> Result<Credentials, IkeError> {
    let authentication = &config.authentication;
    let path = authentication.pre_shared_keys_file.as_deref();
    let keys = path.map(PskTable::load).transpose()?.map(Arc::new);
    let shared = || keys.clone().map(SharedPskTable);
    let files = authentication.certificate.as_ref();
    let (certificate, key) = files.map(load_certificate).transpose()?.unzip();
    let identity = build_local_identity(&config.identity, certificate.as_ref())?;
    if let (Some(files), Some(own)) = (files, &certificate)
        && let Err(error) = own.check_identity(&identity)
        && error.is_parse_error_or_key_mismatch()
    {
        return Err(build_certificate_error("chainFile", &files.chain_file, error));
    }
    // Use the certificate for GDOI only if it has an RSA key. GDOI supports no other key type.
    let gdoi_certificate = certificate.as_ref().zip(key).and_then(|(own, key)| {
        gdoi::phase1::Credentials::new(identity.clone(), own, key.as_bytes()).ok()
    });
    Ok(Credentials {
        gikev2: responder::Credentials {
            identity,
            pre_shared_keys: shared().map(|keys| -> Box<dyn PreSharedKeys> { Box::new(keys) }),
            certificate,
        },
        gdoi: GdoiCredentials { keys: keys.unwrap_or_default(), certificate: gdoi_certificate },
    })
}

/// Checks whether members would accept this key server's certificate at `unix_time` (seconds).
/// Returns warnings about problems that may cause some members to reject it.
///
/// Fails with [`IkeError`] if the certificate is outside its validity period. Also fails if it does
/// not match the configured identity and there are no pre-shared keys.
pub fn check_certificate(
    config: &Config,
    credentials: &responder::Credentials,
    unix_time: u64,
) -> Result<Vec<String>, IkeError> {
    let files = config.authentication.certificate.as_ref();
    let Some((files, own)) = files.zip(credentials.certificate.as_ref()) else {
        return Ok(Vec::new());
    };
    let to_error = |cause: String| build_certificate_error("chainFile", &files.chain_file, cause);
    let mut warnings = Vec::new();
    if let Err(error) = own.check_identity(&credentials.identity) {
        if credentials.pre_shared_keys.is_none() {
            return Err(to_error(error.to_string()));
        }
        warnings.push(format!(
            "members without a pre-shared key cannot register: {}",
            to_error(error.to_string())
        ));
    }
    match own.verify_own_chain(unix_time) {
        Ok(()) => {}
        Err(error) if error.is_validity_period_error() => {
            let remedy = "renew the certificate, or set the clock of this host";
            return Err(to_error(format!("{error}; {remedy}")));
        }
        Err(error) => {
            let hint = match error {
                CertificateError::UnknownIssuer { .. } => {
                    "; if the issuer is an intermediate CA, add its certificate to chainFile"
                }
                _ => "",
            };
            warnings.push(format!(
                "members that trust only the CAs in trustFile will reject this key server: {error}{hint}"
            ));
        }
    }
    Ok(warnings)
}

fn build_local_identity(
    identity: &IdentityPattern,
    certificate: Option<&CertificateCredentials>,
) -> Result<Identification, IkeError> {
    let to_error =
        |reason| IkeError::Identity { field: "identity", identity: identity.to_string(), reason };
    match identity.kind {
        IdentityKind::DistinguishedName => {
            let own = certificate.ok_or_else(|| {
                to_error(
                    "a DistinguishedName identity requires authentication.certificate, which is not set",
                )
            })?;
            own.distinguished_name()
                .map_err(|_| to_error("the certificate in chainFile cannot be read"))
        }
        IdentityKind::Fqdn
        | IdentityKind::KeyId
        | IdentityKind::Address
        | IdentityKind::FqdnByPreSharedKey => convert_to_ike_identity(identity).map_err(to_error),
    }
}

fn convert_to_ike_identity(identity: &IdentityPattern) -> Result<Identification, &'static str> {
    if identity.value.contains('*') {
        return Err("expected a single identity, not a wildcard pattern");
    }
    match identity.kind {
        IdentityKind::Fqdn => Ok(Identification::from_fqdn(&identity.value.to_ascii_lowercase())),
        IdentityKind::KeyId => Ok(Identification::from_key_id(identity.value.as_bytes())),
        IdentityKind::Address => identity
            .value
            .parse()
            .map(Identification::from_ip_address)
            .map_err(|_| "the identity's value is not an IP address"),
        IdentityKind::DistinguishedName => Err(
            "a DistinguishedName identity requires a certificate and cannot use a pre-shared key",
        ),
        IdentityKind::FqdnByPreSharedKey => Err(
            "this identity type is only valid in group policies; use FQDN in the key server configuration",
        ),
    }
}

/// Loads the certificate credentials from `files`. Also returns the DER-encoded private key.
fn load_certificate(
    files: &CertificateFiles,
) -> Result<(CertificateCredentials, Secret), IkeError> {
    let chain = read_certificate_chain("chainFile", &files.chain_file)?;
    let key_error =
        |error: &dyn Display| build_certificate_error("keyFile", &files.key_file, error);
    let key = pem::read_private_key(&files.key_file).map_err(|error| key_error(&error))?;
    let key = Secret::from_slice(Zeroizing::new(key).secret_der());
    let signer = PrivateKey::from_der(key.as_bytes()).map_err(|error| key_error(&error))?;
    let trust_error =
        |error: &dyn Display| build_certificate_error("trustFile", &files.trust_file, error);
    let crls =
        pem::read_revocation_lists(&files.trust_file).map_err(|error| trust_error(&error))?;
    let trust_anchors = TrustAnchors::new(read_certificate_chain("trustFile", &files.trust_file)?)
        .and_then(|anchors| anchors.with_revocation_lists(crls.iter().map(|it| it.to_vec())))
        .map_err(|error| trust_error(&error))?;
    let credentials = CertificateCredentials {
        chain,
        signer: Arc::new(signer),
        trust_anchors: Arc::new(trust_anchors),
    };
    Ok((credentials, key))
}

fn read_certificate_chain(field: &'static str, path: &Path) -> Result<Vec<Vec<u8>>, IkeError> {
    let found = pem::read_certificates(path)
        .map_err(|error| build_certificate_error(field, path, error))?;
    Ok(found.iter().map(|it| it.to_vec()).collect())
}

fn build_certificate_error(field: &'static str, path: &Path, cause: impl Display) -> IkeError {
    IkeError::Certificate { field, path: path.to_owned(), cause: cause.to_string() }
}

/// Pre-shared keys by identity.
#[derive(Default)]
struct PskTable {
    keys: BTreeMap<Identification, Secret>,
    /// Wildcard pre-shared keys, indexed by FQDN pattern. A key for an exact host name takes
    /// precedence.
    shared: BTreeMap<IdentityPattern, Secret>,
}

impl PskTable {
    fn load(path: &Path) -> Result<Self, IkeError> {
        let mut keys = BTreeMap::new();
        let mut shared = BTreeMap::new();
        for entry in config::load_pre_shared_keys(path)? {
            let key = Secret::from_slice(&entry.key);
            let is_pattern =
                entry.identity.kind == IdentityKind::Fqdn && entry.identity.value.contains('*');
            let previous = if is_pattern {
                shared.insert(entry.identity.clone(), key)
            } else {
                let to_error = |reason| IkeError::Identity {
                    field: "authentication.preSharedKeysFile",
                    identity: entry.identity.to_string(),
                    reason,
                };
                keys.insert(convert_to_ike_identity(&entry.identity).map_err(to_error)?, key)
            };
            if previous.is_some() {
                return Err(IkeError::Duplicate {
                    path: path.to_owned(),
                    identity: entry.identity.to_string(),
                });
            }
        }
        Ok(Self { keys, shared })
    }

    fn find_pre_shared_key(&self, identity: &Identification) -> Option<&Secret> {
        if identity.id_type != IdType::FQDN {
            return self.keys.get(identity);
        }
        let name = identity.data.to_ascii_lowercase();
        let own = self.keys.get(&Identification::new(IdType::FQDN, &name));
        own.or_else(|| {
            let name = std::str::from_utf8(&name).ok()?;
            let mut shared = self.shared.iter();
            let found = shared.find(|(pattern, _)| pattern.matches(IdentityKind::Fqdn, name));
            found.map(|(_, key)| key)
        })
    }
}

/// Pre-shared key table used by both G-IKEv2 and GDOI.
struct SharedPskTable(Arc<PskTable>);

impl PreSharedKeys for SharedPskTable {
    fn key(&self, identity: &Identification) -> Option<&Secret> {
        self.0.find_pre_shared_key(identity)
    }
}

impl gdoi::responder::PreSharedKeys for SharedPskTable {
    fn key(&self, address: IpAddr) -> Option<&Secret> {
        self.0.keys.get(&Identification::from_ip_address(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fqdn_lookup_is_case_insensitive() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("psk.yaml");
        let key = "0b".repeat(32);
        std::fs::write(
            &path,
            format!("- {{ identity: {{ type: FQDN, value: M-1.member }}, key: {key} }}\n"),
        )
        .expect("written");
        let table = PskTable::load(&path).map_err(|error| error.to_string()).expect("loads");
        let found =
            table.find_pre_shared_key(&Identification::from_fqdn("m-1.MEMBER")).expect("known");
        assert_eq!(found.as_bytes(), [11; 32]);
        assert!(table.find_pre_shared_key(&Identification::from_fqdn("m-2.member")).is_none());
        assert!(table.find_pre_shared_key(&Identification::from_key_id(b"m-1.member")).is_none());
    }

    #[test]
    fn hosts_share_a_key_unless_they_have_their_own() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("psk.yaml");
        let entry = |name: &str, digits: &str| {
            let key = digits.repeat(32);
            format!("- {{ identity: {{ type: FQDN, value: \"{name}\" }}, key: {key} }}\n")
        };
        let text = entry("edge.wan.member.getvpn", "0b") + &entry("*.wan.member.getvpn", "0c");
        std::fs::write(&path, text).expect("written");
        let table = PskTable::load(&path).map_err(|error| error.to_string()).expect("loads");
        let first = |name: &str| {
            Some(table.find_pre_shared_key(&Identification::from_fqdn(name))?.as_bytes()[0])
        };
        assert_eq!(first("web-0.wan.member.getvpn"), Some(12));
        assert_eq!(first("Edge.wan.member.getvpn"), Some(11));
        assert_eq!(first("web-0.lan.member.getvpn"), None);
    }

    #[test]
    fn rejects_key_that_does_not_match_certificate() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = |name: &str| directory.path().join(name);
        let files = CertificateFiles {
            chain_file: path("tls.crt"),
            key_file: path("tls.key"),
            trust_file: path("ca.crt"),
        };
        let key = || rcgen::KeyPair::generate().expect("a key pair");
        let own = key();
        let other = key();
        let mut ca = rcgen::CertificateParams::new(Vec::new()).expect("parameters");
        ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let certificate = ca.self_signed(&own).expect("a certificate").pem();
        for path in [&files.chain_file, &files.trust_file] {
            std::fs::write(path, &certificate).expect("written");
        }
        for (key, usable) in [(&own, true), (&other, false)] {
            std::fs::write(&files.key_file, key.serialize_pem()).expect("written");
            let own = load_certificate(&files).map_err(|error| error.to_string());
            let (own, _) = own.expect("readable");
            let subject = own.distinguished_name().expect("a subject");
            assert_eq!(own.check_identity(&subject).is_ok(), usable);
        }
    }

    #[test]
    fn rejects_duplicate_psk() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("psk.yaml");
        let entry = |name: &str| {
            format!("- {{ identity: {{ type: FQDN, value: {name} }}, key: {} }}\n", "0b".repeat(32))
        };
        std::fs::write(&path, entry("m-1") + &entry("M-1")).expect("written");
        let error = PskTable::load(&path).err().expect("two keys");
        assert!(matches!(error, IkeError::Duplicate { .. }), "{error}");
    }
}
