//! CAs that issue certificates for deployments outside Kubernetes.

use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use runtime::pem;
use zeroize::Zeroizing;

use super::{error_with_path, write_private_file};
use crate::cluster::error::ClusterError;

const DAY: Duration = Duration::from_secs(86_400);
const CA_VALIDITY_DAYS: u32 = 3_650;
pub(super) const LEAF_CERT_VALIDITY_DAYS: u32 = 365;

pub(super) struct Ca {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's certificate in PEM format.
    pub(super) certificate: String,
}

/// The subject of a certificate.
pub(super) struct Subject<'a> {
    pub(super) common_name: &'a str,
    pub(super) unit: &'a str,
    /// The subject alternative name (SAN): a DNS name or IP address. If `None`, the certificate is
    /// valid only for TLS client authentication.
    pub(super) host: Option<String>,
}

impl Ca {
    /// Loads a CA from `NAME.pem` and `NAME.key` in `directory`. Creates a self-signed CA if the
    /// certificate does not exist.
    pub(super) fn load_or_create(directory: &Path, name: &str) -> Result<Self, ClusterError> {
        let [certificate, key] =
            ["pem", "key"].map(|extension| directory.join(name).with_extension(extension));
        if !certificate.exists() {
            let subject = Subject {
                common_name: name,
                unit: "site",
                host: None,
            };
            let mut params = build_certificate_params(&subject, CA_VALIDITY_DAYS)
                .map_err(error_with_path(&certificate))?;
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            let signed = params
                .self_signed(&load_or_create_key(&key)?)
                .map_err(error_with_path(&certificate))?;
            write_private_file(&certificate, &signed.pem())?;
        }
        Self::load(&certificate, &key)
    }

    pub(super) fn load(certificate: &Path, key: &Path) -> Result<Self, ClusterError> {
        let chain = pem::read_certificates(certificate).map_err(error_with_path(certificate))?;
        let pair = load_key(key)?;
        let public_key = pair.public_key_raw();
        let own = chain
            .iter()
            .find(|der| der.windows(public_key.len()).any(|it| it == public_key));
        let own = own.ok_or_else(|| {
            error_with_path(key)(format!("is not the key of {}", certificate.display()))
        })?;
        // Re-encode the certificate instead of copying the user's PEM file, which may also contain
        // the private key.
        let encoded = BASE64_STANDARD.encode(own);
        let lines =
            Vec::from_iter(encoded.as_bytes().chunks(64).map(String::from_utf8_lossy)).join("\n");
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(own, pair).map_err(error_with_path(certificate))?,
            certificate: format!(
                "-----BEGIN CERTIFICATE-----\n{lines}\n-----END CERTIFICATE-----\n"
            ),
        })
    }

    /// Issues a certificate and writes it to the path `certificate`. Generates a private key if the
    /// file `key` does not exist.
    pub(super) fn issue(
        &self,
        subject: &Subject<'_>,
        certificate: &Path,
        key: &Path,
    ) -> Result<(), ClusterError> {
        let mut params = build_certificate_params(subject, LEAF_CERT_VALIDITY_DAYS)
            .map_err(error_with_path(certificate))?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ClientAuth];
        params
            .extended_key_usages
            .extend(subject.host.as_ref().map(|_| ServerAuth));
        let signed = params
            .signed_by(&load_or_create_key(key)?, &self.issuer)
            .map_err(error_with_path(certificate))?;
        write_private_file(certificate, &signed.pem())
    }
}

fn build_certificate_params(
    subject: &Subject<'_>,
    days: u32,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(subject.host.as_slice())?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "getvpn");
    params
        .distinguished_name
        .push(DnType::OrganizationalUnitName, subject.unit);
    params
        .distinguished_name
        .push(DnType::CommonName, subject.common_name);
    params.serial_number = Some(runtime::entropy::bytes::<16>().to_vec().into());
    // Backdate the certificate by one day to tolerate clock skew.
    let now = rcgen::date_time_ymd(1970, 1, 1) + runtime::clock::since_epoch();
    (params.not_before, params.not_after) = (now - DAY, now + DAY * days);
    Ok(params)
}

fn load_key(path: &Path) -> Result<KeyPair, ClusterError> {
    let der = Zeroizing::new(pem::read_private_key(path).map_err(error_with_path(path))?);
    KeyPair::try_from(&*der).map_err(error_with_path(path))
}

fn load_or_create_key(path: &Path) -> Result<KeyPair, ClusterError> {
    if !path.exists() {
        write_private_file(
            path,
            &Zeroizing::new(
                KeyPair::generate()
                    .map_err(error_with_path(path))?
                    .serialize_pem(),
            ),
        )?;
    }
    load_key(path)
}
