//! Requests the certificate of a gateway or VM through the Kubernetes CSR API.
//!
//! The private key is generated locally in the member's directory and never leaves it. Renewal
//! reuses the key, so the key and the certificate always match.

use std::fs;
use std::io::Write;
use std::path::Path;

use crds::pod::{self, CHAIN_FILE, GROUP_TRUST_FILE, KEY_FILE};
use crds::signer::{SIGNER, USAGES};
use futures::TryStreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestSpec, CertificateSigningRequestStatus,
};
use kube::api::{PostParams, WatchEvent, WatchParams};
use kube::{Api, ResourceExt};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use runtime::text;
use zeroize::Zeroizing;

use super::connection::Connection;
use super::error::ClusterError;
use crate::private_file;

/// Maximum time to wait for the operator to issue the certificate.
const ISSUANCE_TIMEOUT_SECONDS: u32 = 60;
/// Header line of a PEM certificate.
const PEM_CERTIFICATE_HEADER: &str = "-----BEGIN CERTIFICATE-----";

/// Writes a GroupMember's certificate, private key and CA bundle to `directory`, and returns the
/// operator's approval message.
///
/// Fails with [`ClusterError::Certificate`] if the operator denies the request or does not respond.
pub async fn request_or_renew_certificate(
    connection: &Connection,
    member: &str,
    directory: &Path,
) -> Result<String, ClusterError> {
    let failed = |message: String| ClusterError::Certificate {
        member: format!("{}/{member}", connection.namespace),
        message,
    };
    let key = load_or_generate_key(&directory.join(KEY_FILE))?;
    let identity = pod::identity(member, &connection.namespace);
    let request = build_csr(&key, identity).map_err(|error| failed(error.to_string()))?;
    let status = submit_csr(connection, member, request).await?;
    let (certificate, message) =
        extract_issued_certificates(status.unwrap_or_default()).map_err(failed)?;
    let (chain, trust) = split_chain_and_ca(&certificate).ok_or_else(|| {
        failed(
            "the response must contain both a member certificate and a CA certificate".to_owned(),
        )
    })?;
    // Write the CA bundle first. A running member can reload the files between the two writes, and
    // must not combine a new certificate with an old CA bundle.
    write_atomically(&directory.join(GROUP_TRUST_FILE), trust)?;
    write_atomically(&directory.join(CHAIN_FILE), chain)?;
    Ok(message)
}

/// Loads the private key at `path`, or generates it if the file does not exist.
fn load_or_generate_key(path: &Path) -> Result<KeyPair, ClusterError> {
    let failed = |action| ClusterError::wrap_io_error(action, path);
    let unusable = |error: rcgen::Error| failed("use")(std::io::Error::other(error));
    match text::read(path) {
        Ok(pem) => return KeyPair::from_pem(&pem).map_err(unusable),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("read")(error)),
    }
    let key = KeyPair::generate().map_err(unusable)?;
    let mut file = private_file::create_file(path).map_err(failed("create"))?;
    file.write_all(Zeroizing::new(key.serialize_pem()).as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(failed("write"))?;
    Ok(key)
}

/// Builds a PEM-encoded PKCS#10 CSR with `identity` as its only subject alternative name.
fn build_csr(key: &KeyPair, identity: String) -> Result<String, rcgen::Error> {
    let mut parameters = CertificateParams::new(vec![identity])?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.serialize_request(key)?.pem()
}

/// Creates a CertificateSigningRequest and waits for its final status. Returns `None` on timeout.
async fn submit_csr(
    connection: &Connection,
    member: &str,
    request: String,
) -> Result<Option<CertificateSigningRequestStatus>, ClusterError> {
    let requests: Api<CertificateSigningRequest> = Api::all(connection.client.clone());
    let mut object = CertificateSigningRequest {
        spec: CertificateSigningRequestSpec {
            request: ByteString(request.into_bytes()),
            signer_name: SIGNER.to_owned(),
            usages: Some(USAGES.map(str::to_owned).to_vec()),
            ..CertificateSigningRequestSpec::default()
        },
        ..CertificateSigningRequest::default()
    };
    object.metadata.generate_name = Some(format!("getvpn-{member}-"));
    let created = requests
        .create(&PostParams::default(), &object)
        .await
        .map_err(ClusterError::wrap_api_error("create a certificate request"))?;
    let name = created.name_any();
    let failed = || ClusterError::wrap_api_error(format!("watch certificate request {name}"));
    let parameters = WatchParams::default()
        .fields(&format!("metadata.name={name}"))
        .timeout(ISSUANCE_TIMEOUT_SECONDS);
    let version = created.resource_version().unwrap_or_default();
    let events = requests.watch(&parameters, &version).await;
    let mut events = std::pin::pin!(events.map_err(failed())?);
    while let Some(event) = events.try_next().await.map_err(failed())? {
        if let WatchEvent::Added(request) | WatchEvent::Modified(request) = event
            && request.status.as_ref().is_some_and(is_csr_finished)
        {
            return Ok(request.status);
        }
    }
    Ok(None)
}

fn is_csr_finished(status: &CertificateSigningRequestStatus) -> bool {
    status.certificate.is_some() || rejection_reason(status).is_some()
}

/// Returns the reason and message of the CSR's `Denied` or `Failed` condition, if any.
fn rejection_reason(status: &CertificateSigningRequestStatus) -> Option<String> {
    let mut conditions = status.conditions.iter().flatten();
    let rejection =
        conditions.find(|condition| ["Denied", "Failed"].contains(&condition.type_.as_str()))?;
    let parts = [&rejection.reason, &rejection.message];
    let parts: Vec<&str> = parts.into_iter().flatten().map(String::as_str).collect();
    Some(parts.join(": "))
}

/// Returns the issued certificates and the approval message, or the reason why issuance failed.
fn extract_issued_certificates(
    status: CertificateSigningRequestStatus,
) -> Result<(String, String), String> {
    if let Some(rejection) = rejection_reason(&status) {
        return Err(rejection);
    }
    let Some(certificate) = status.certificate else {
        return Err(format!(
            "the certificate was not issued within {ISSUANCE_TIMEOUT_SECONDS} seconds; check that the operator is running and the group is ready"
        ));
    };
    let mut conditions = status.conditions.into_iter().flatten();
    let approved = conditions.find(|condition| condition.type_ == "Approved");
    let message = approved.and_then(|condition| condition.message);
    let certificate = String::from_utf8(certificate.0).map_err(|error| error.to_string())?;
    Ok((certificate, message.unwrap_or_default()))
}

/// Splits a PEM bundle into the member's certificate chain and the key servers' CA certificate. The
/// CA certificate is the last one in the bundle.
fn split_chain_and_ca(certificates: &str) -> Option<(&str, &str)> {
    let last = certificates.rfind(PEM_CERTIFICATE_HEADER)?;
    let (chain, trust) = certificates.split_at_checked(last)?;
    chain.contains(PEM_CERTIFICATE_HEADER).then_some((chain, trust))
}

/// Replaces a file atomically, because a running member may read it at any time.
fn write_atomically(path: &Path, text: &str) -> Result<(), ClusterError> {
    let new = path.with_extension("new");
    fs::write(&new, text)
        .and_then(|()| fs::rename(&new, path))
        .map_err(ClusterError::wrap_io_error("write", path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use k8s_openapi::api::certificates::v1::CertificateSigningRequestCondition;

    use super::*;

    fn status(kind: &str, certificate: Option<&str>) -> CertificateSigningRequestStatus {
        CertificateSigningRequestStatus {
            certificate: certificate.map(|text| ByteString(text.as_bytes().to_vec())),
            conditions: Some(vec![CertificateSigningRequestCondition {
                type_: kind.to_owned(),
                status: "True".to_owned(),
                reason: Some("Why".to_owned()),
                message: Some("in words".to_owned()),
                ..CertificateSigningRequestCondition::default()
            }]),
        }
    }

    #[test]
    fn key_is_generated_once_with_mode_0600() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(KEY_FILE);
        let generated = load_or_generate_key(&path).expect("key is generated").serialize_pem();
        let mode = fs::metadata(&path).expect("key file exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(load_or_generate_key(&path).expect("kept").serialize_pem(), generated);
        fs::write(&path, "no key").expect("written");
        let error = load_or_generate_key(&path)
            .expect_err("an invalid key file is not replaced")
            .to_string();
        assert!(error.contains(KEY_FILE), "{error}");
    }

    #[test]
    fn finished_csr_yields_chain_and_ca_or_rejection_reason() {
        assert!(!is_csr_finished(&status("Approved", None)), "approved but not yet issued");
        let leaf = format!("{PEM_CERTIFICATE_HEADER}\nown\n");
        let ca = format!("{PEM_CERTIFICATE_HEADER}\nauthority\n");
        let bundle = format!("{leaf}{ca}");
        let issued = status("Approved", Some(&bundle));
        assert!(is_csr_finished(&issued));
        let (certificates, message) = extract_issued_certificates(issued).expect("issued");
        assert_eq!(message, "in words");
        assert_eq!(split_chain_and_ca(&certificates), Some((leaf.as_str(), ca.as_str())));
        assert_eq!(split_chain_and_ca(&leaf), None);
        for kind in ["Denied", "Failed"] {
            assert!(is_csr_finished(&status(kind, None)));
            assert_eq!(
                extract_issued_certificates(status(kind, None)),
                Err("Why: in words".to_owned())
            );
        }
    }
}
