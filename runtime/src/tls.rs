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

/// Where a process finds its TLS credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// PEM certificate chain, end-entity certificate first.
    pub certificate: PathBuf,
    /// PEM private key (PKCS#8, SEC1 or PKCS#1).
    pub key: PathBuf,
    /// PEM certificates of the authorities that may have issued the peer's certificate, and their revocation lists if there
    /// are any.
    pub trust: PathBuf,
}

/// Why TLS credentials cannot be used. Each message names the file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file could not be read, or holds no usable PEM.
    #[error("{}: {cause}", path.display())]
    File {
        path: PathBuf,
        /// What was wrong with it.
        cause: String,
    },
    /// Certificate and key do not fit together, or the library refuses them.
    #[error("{} with {}: {cause}", certificate.display(), key.display())]
    Credentials {
        certificate: PathBuf,
        key: PathBuf,
        cause: String,
    },
}

/// The provider used for every connection.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// The fingerprint of a certificate, in DER: its SHA-256 hash (FIPS 180-4) as 64 hexadecimal digits in lower case.
pub fn fingerprint(certificate: &[u8]) -> String {
    let hash = match TLS13_AES_128_GCM_SHA256 {
        SupportedCipherSuite::Tls12(suite) => suite.common.hash_provider,
        SupportedCipherSuite::Tls13(suite) => suite.common.hash_provider,
    };
    let octets = hash.hash(certificate);
    octets
        .as_ref()
        .iter()
        .map(|it| format!("{it:02x}"))
        .collect()
}

/// A server that requires a client certificate from an authority in `files.trust`.
pub fn server(files: &TlsFiles) -> Result<ServerConfig, TlsError> {
    let roots = Arc::new(trust(&files.trust)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .with_crls(revocation_lists(&files.trust)?)
        .allow_unknown_revocation_status()
        .build()
        .map_err(|error| file_error(&files.trust, error))?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| credentials_error(files, error))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain(&files.certificate)?, key(&files.key)?)
        .map_err(|error| credentials_error(files, error))?;
    // Who resumes a session is not asked for a certificate again; the one it showed may have ended since.
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// A client that presents its certificate and checks the server against `files.trust`.
pub fn client(files: &TlsFiles) -> Result<ClientConfig, TlsError> {
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| credentials_error(files, error))?
        .with_webpki_verifier(server_verifier(files)?)
        .with_client_auth_cert(chain(&files.certificate)?, key(&files.key)?)
        .map_err(|error| credentials_error(files, error))
}

/// Why a peer that trusts the same authorities would refuse our certificate now, as that of the server `host`. Others may trust
/// more.
/// Errors: [`TlsError`] when everybody refuses it, since its time is over or has not come.
pub fn doubt(files: &TlsFiles, host: &str) -> Result<Option<String>, TlsError> {
    let Ok(name) = ServerName::try_from(host) else {
        return Ok(Some(format!(
            "`{host}` is neither a host name nor an address"
        )));
    };
    let chain = chain(&files.certificate)?;
    let Some((own, others)) = chain.split_first() else {
        return Ok(None);
    };
    let verifier = server_verifier(files)?;
    let refused = match verifier.verify_server_cert(own, others, &name, &[], UnixTime::now()) {
        Ok(_) => return Ok(None),
        Err(Error::InvalidCertificate(refused)) => refused,
        Err(error) => return Ok(Some(error.to_string())),
    };
    match refused {
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => {
            Err(file_error(&files.certificate, refused))
        }
        CertificateError::UnknownIssuer => Ok(Some(format!(
            "{} does not lead to an authority in {}; where an intermediate authority issued it, add that authority's \
             certificate behind it",
            files.certificate.display(),
            files.trust.display()
        ))),
        refused => Ok(Some(format!("{}: {refused}", files.certificate.display()))),
    }
}

fn server_verifier(files: &TlsFiles) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    let roots = Arc::new(trust(&files.trust)?);
    WebPkiServerVerifier::builder_with_provider(roots, provider())
        .with_crls(revocation_lists(&files.trust)?)
        .allow_unknown_revocation_status()
        .build()
        .map_err(|error| file_error(&files.trust, error))
}

fn revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    pem::read_revocation_lists(path).map_err(|error| file_error(path, error))
}

fn chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    pem::read_certificates(path).map_err(|error| file_error(path, error))
}

fn key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    pem::read_private_key(path).map_err(|error| file_error(path, error))
}

/// The authorities in a PEM file.
pub fn trust(path: &Path) -> Result<RootCertStore, TlsError> {
    roots(chain(path)?).map_err(|error| file_error(path, error))
}

/// Trust in these authorities.
pub fn roots(authorities: Vec<CertificateDer<'static>>) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    authorities.into_iter().try_for_each(|it| roots.add(it))?;
    Ok(roots)
}

/// A client of TLS 1.3 that trusts these authorities; add how it proves itself.
pub fn client_trusting(
    authorities: Vec<CertificateDer<'static>>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok(builder.with_root_certificates(roots(authorities)?))
}

fn file_error(path: &Path, cause: impl ToString) -> TlsError {
    TlsError::File {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}

fn credentials_error(files: &TlsFiles, error: Error) -> TlsError {
    TlsError::Credentials {
        certificate: files.certificate.clone(),
        key: files.key.clone(),
        cause: match error {
            Error::InconsistentKeys(_) => {
                "the key is not that of the first certificate; put its certificate first, or replace both files"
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
    fn a_self_signed_pair_loads_for_both_ends() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let issued = rcgen::generate_simple_self_signed(["ks-0".to_owned()]).expect("certificate");
        let certificate = write(directory.path(), "c.pem", &issued.cert.pem());
        let key = write(
            directory.path(),
            "k.pem",
            &issued.signing_key.serialize_pem(),
        );
        let files = TlsFiles {
            certificate: certificate.clone(),
            key,
            trust: certificate,
        };
        assert!(server(&files).is_ok());
        assert!(client(&files).is_ok());
    }

    #[test]
    fn a_fingerprint_is_the_published_hash() {
        // The example for SHA-256 of FIPS 180.
        assert_eq!(
            fingerprint(b"abc"),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }

    #[test]
    fn a_file_without_certificates_is_named() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = write(directory.path(), "empty.pem", "nothing here\n");
        let error = trust(&path).expect_err("no certificate inside");
        assert_eq!(
            error.to_string(),
            format!("{}: holds no PEM certificate", path.display())
        );
    }
}
