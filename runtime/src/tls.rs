//! Mutual TLS from PEM files, with aws-lc-rs as the only cryptography provider.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::server::WebPkiClientVerifier;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, Error, RootCertStore, ServerConfig,
    SupportedCipherSuite,
};
use rustls_pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};

use crate::pem;

/// Paths of a process's TLS credential files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// PEM certificate chain, end-entity certificate first.
    pub certificate: PathBuf,
    /// PEM private key (PKCS#8, SEC1 or PKCS#1).
    pub key: PathBuf,
    /// PEM CA bundle for verifying the peer's certificate, optionally with CRLs.
    pub trust: PathBuf,
}

/// An error from loading TLS credentials. Each message names the file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file could not be read, or contains no usable PEM data.
    #[error("{}: {cause}", path.display())]
    File {
        path: PathBuf,
        /// The I/O or parse error, as text.
        cause: String,
    },
    /// The certificate and key do not match, or rustls rejected them.
    #[error("cannot use certificate {} with key {}: {cause}", certificate.display(), key.display())]
    Credentials { certificate: PathBuf, key: PathBuf, cause: String },
}

/// Returns the aws-lc-rs crypto provider that all connections use.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Returns the SHA-256 (FIPS 180-4) fingerprint of a DER certificate, as 64 lowercase hex digits.
pub fn fingerprint(certificate: &[u8]) -> String {
    let hash = match TLS13_AES_128_GCM_SHA256 {
        SupportedCipherSuite::Tls12(suite) => suite.common.hash_provider,
        SupportedCipherSuite::Tls13(suite) => suite.common.hash_provider,
    };
    let bytes = hash.hash(certificate);
    bytes.as_ref().iter().map(|it| format!("{it:02x}")).collect()
}

/// Builds a server configuration that requires a client certificate from a CA in `files.trust`.
pub fn build_server_config(files: &TlsFiles) -> Result<ServerConfig, TlsError> {
    let roots = Arc::new(load_root_store(&files.trust)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, crypto_provider())
        .with_crls(load_crls(&files.trust)?)
        .allow_unknown_revocation_status()
        .build()
        .map_err(|error| build_file_error(&files.trust, error))?;
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| build_credentials_error(files, error))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(load_certificates(&files.certificate)?, load_private_key(&files.key)?)
        .map_err(|error| build_credentials_error(files, error))?;
    // Disable session tickets. A resumed session skips client verification, and the certificate may
    // have expired since.
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Builds a client configuration that presents its certificate and verifies the server against
/// `files.trust`.
pub fn build_client_config(files: &TlsFiles) -> Result<ClientConfig, TlsError> {
    ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| build_credentials_error(files, error))?
        .with_webpki_verifier(build_server_verifier(files)?)
        .with_client_auth_cert(
            load_certificates(&files.certificate)?,
            load_private_key(&files.key)?,
        )
        .map_err(|error| build_credentials_error(files, error))
}

/// Verifies the local certificate for `host` against the local CA bundle, as a peer would.
///
/// Fails with [`TlsError`] if the certificate is expired or not yet valid. Returns other
/// verification failures as a warning, because peers may trust additional CAs.
pub fn check_own_certificate(files: &TlsFiles, host: &str) -> Result<Option<String>, TlsError> {
    let Ok(name) = ServerName::try_from(host) else {
        return Ok(Some(format!("`{host}` is neither a host name nor an address")));
    };
    let chain = load_certificates(&files.certificate)?;
    let Some((leaf, intermediates)) = chain.split_first() else {
        return Ok(None);
    };
    let verifier = build_server_verifier(files)?;
    let certificate_error =
        match verifier.verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now()) {
            Ok(_) => return Ok(None),
            Err(Error::InvalidCertificate(certificate_error)) => certificate_error,
            Err(error) => return Ok(Some(error.to_string())),
        };
    match certificate_error {
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => {
            Err(build_file_error(&files.certificate, certificate_error))
        }
        CertificateError::UnknownIssuer => Ok(Some(format!(
            "{} does not chain to a CA in {}; if an intermediate CA issued it, append that CA's \
             certificate to the file",
            files.certificate.display(),
            files.trust.display()
        ))),
        certificate_error => {
            Ok(Some(format!("{}: {certificate_error}", files.certificate.display())))
        }
    }
}

fn build_server_verifier(files: &TlsFiles) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    let roots = Arc::new(load_root_store(&files.trust)?);
    WebPkiServerVerifier::builder_with_provider(roots, crypto_provider())
        .with_crls(load_crls(&files.trust)?)
        .allow_unknown_revocation_status()
        .build()
        .map_err(|error| build_file_error(&files.trust, error))
}

fn load_crls(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    pem::read_revocation_lists(path).map_err(|error| build_file_error(path, error))
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    pem::read_certificates(path).map_err(|error| build_file_error(path, error))
}

fn load_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    pem::read_private_key(path).map_err(|error| build_file_error(path, error))
}

/// Loads the CA certificates in a PEM file as a root store.
pub fn load_root_store(path: &Path) -> Result<RootCertStore, TlsError> {
    build_root_store(load_certificates(path)?).map_err(|error| build_file_error(path, error))
}

/// Builds a root store from CA certificates.
pub fn build_root_store(
    ca_certificates: Vec<CertificateDer<'static>>,
) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    ca_certificates.into_iter().try_for_each(|it| roots.add(it))?;
    Ok(roots)
}

/// Returns a TLS 1.3 client builder that trusts the given CAs. The caller configures client
/// authentication.
pub fn client_builder(
    ca_certificates: Vec<CertificateDer<'static>>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    let builder = ClientConfig::builder_with_provider(crypto_provider());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok(builder.with_root_certificates(build_root_store(ca_certificates)?))
}

fn build_file_error(path: &Path, cause: impl ToString) -> TlsError {
    TlsError::File { path: path.to_owned(), cause: cause.to_string() }
}

fn build_credentials_error(files: &TlsFiles, error: Error) -> TlsError {
    TlsError::Credentials {
        certificate: files.certificate.clone(),
        key: files.key.clone(),
        cause: match error {
            Error::InconsistentKeys(_) => {
                "the key does not match the first certificate; put the matching certificate first, or replace both files"
                    .to_owned()
            }
            error => error.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(directory: &Path, name: &str, text: &str) -> PathBuf {
        let path = directory.join(name);
        std::fs::write(&path, text).expect("temporary file");
        path
    }

    #[test]
    fn self_signed_pair_loads_for_client_and_server() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let issued = rcgen::generate_simple_self_signed(["ks-0".to_owned()]).expect("certificate");
        let certificate = write(directory.path(), "c.pem", &issued.cert.pem());
        let key = write(directory.path(), "k.pem", &issued.signing_key.serialize_pem());
        let files = TlsFiles { certificate: certificate.clone(), key, trust: certificate };
        assert!(build_server_config(&files).is_ok());
        assert!(build_client_config(&files).is_ok());
    }

    #[test]
    fn fingerprint_matches_sha256_test_vector() {
        // The SHA-256 test vector from FIPS 180.
        assert_eq!(
            fingerprint(b"abc"),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }

    #[test]
    fn error_names_file_without_certificates() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = write(directory.path(), "empty.pem", "nothing here\n");
        let error = load_root_store(&path).expect_err("no certificate inside");
        assert_eq!(error.to_string(), format!("{}: contains no PEM certificate", path.display()));
    }
}
