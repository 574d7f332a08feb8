//! CAs and end-entity certificates of a lab.

use std::net::IpAddr;
use std::path::Path;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use runtime::tls::TlsFiles;
use zeroize::Zeroizing;

use crate::error::LabError;
use crate::state::write_owner_only_file;

/// The Organization (O) of every certificate subject.
const ORGANIZATION: &str = "getvpn lab";

const SERVER_AND_CLIENT_KEY_USAGES: &[ExtendedKeyUsagePurpose] = &[
    ExtendedKeyUsagePurpose::ServerAuth,
    ExtendedKeyUsagePurpose::ClientAuth,
];

/// A CA that issues the certificates of one lab.
pub struct LabCa {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

/// Common name and subject alternative names of a certificate.
#[derive(Debug, Clone, Default)]
pub struct CertificateSubject {
    pub common_name: String,
    pub dns_names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

/// Formats a certificate subject as `CN=<common_name>,O=getvpn lab`. An RFC 4514 string reverses
/// the certificate's RDN order.
pub(super) fn distinguished_name(common_name: &str) -> String {
    format!("CN={common_name},O={ORGANIZATION}")
}

impl LabCa {
    /// Generates a self-signed CA with a new key.
    pub fn new(common_name: &str) -> Result<Self, LabError> {
        let failed = |error: rcgen::Error| provision_error(common_name, &error);
        let parameters = build_ca_params(common_name).map_err(failed)?;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = parameters.self_signed(&key).map_err(failed)?.pem();
        Ok(Self {
            issuer: Issuer::new(parameters, key),
            certificate,
        })
    }

    /// Loads a CA that was written by [`Self::save`].
    pub(super) fn load(common_name: &str, path: &Path) -> Result<Self, LabError> {
        let failed = |error: rcgen::Error| provision_error(common_name, &error);
        let read = |extension: &str| {
            let path = path.with_extension(extension);
            std::fs::read_to_string(&path).map_err(LabError::wrap_file_error("read", path))
        };
        let key = KeyPair::from_pem(&Zeroizing::new(read("key")?)).map_err(failed)?;
        Ok(Self {
            issuer: Issuer::new(build_ca_params(common_name).map_err(failed)?, key),
            certificate: read("pem")?,
        })
    }

    /// Saves the CA's certificate as `<path>.pem` and its key as `<path>.key`. Both are needed to
    /// add members later.
    pub(super) fn save(&self, path: &Path) -> Result<(), LabError> {
        let key = Zeroizing::new(self.issuer.key().serialize_pem());
        write_owner_only_file(&path.with_extension("pem"), self.certificate.as_bytes())?;
        write_owner_only_file(&path.with_extension("key"), key.as_bytes())
    }

    /// Returns the CA certificate in PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Generates a key, issues a certificate for it, and writes both as PEM.
    pub fn issue_certificate(
        &self,
        subject: &CertificateSubject,
        chain: &Path,
        key: &Path,
    ) -> Result<(), LabError> {
        self.issue_certificate_with_expiry(subject, None, chain, key)
    }

    /// Issues and writes a TLS client certificate. The certificate lacks the `serverAuth` usage, so
    /// it cannot impersonate a key server.
    pub(super) fn issue_client_certificate(
        &self,
        subject: &CertificateSubject,
        files: &TlsFiles,
    ) -> Result<(), LabError> {
        let purposes = [ExtendedKeyUsagePurpose::ClientAuth];
        write_pem_files(
            self.generate_key_and_certificate(subject, None, &purposes)?,
            &files.certificate,
            &files.key,
        )
    }

    /// Issues a certificate and writes three files to `directory`: `<name>.pem`, `<name>.key` and
    /// the CA certificate `<name>-ca.pem`.
    pub(super) fn write_credentials(
        &self,
        subject: &CertificateSubject,
        directory: &Path,
        name: &str,
    ) -> Result<(), LabError> {
        let file = |suffix: &str| directory.join(format!("{name}{suffix}"));
        self.issue_certificate(subject, &file(".pem"), &file(".key"))?;
        write_owner_only_file(&file("-ca.pem"), self.certificate.as_bytes())
    }

    /// Issues and writes a certificate that expires on `not_after` (year, month, day), which may be
    /// in the past.
    pub fn issue_certificate_with_expiry(
        &self,
        subject: &CertificateSubject,
        not_after: Option<(i32, u8, u8)>,
        chain: &Path,
        key: &Path,
    ) -> Result<(), LabError> {
        write_pem_files(
            self.generate_key_and_certificate(subject, not_after, SERVER_AND_CLIENT_KEY_USAGES)?,
            chain,
            key,
        )
    }

    /// Generates a key and issues a certificate for it, without writing any files.
    pub fn issue_certificate_in_memory(
        &self,
        subject: &CertificateSubject,
    ) -> Result<(Certificate, KeyPair), LabError> {
        self.generate_key_and_certificate(subject, None, SERVER_AND_CLIENT_KEY_USAGES)
    }

    fn generate_key_and_certificate(
        &self,
        subject: &CertificateSubject,
        not_after: Option<(i32, u8, u8)>,
        purposes: &[ExtendedKeyUsagePurpose],
    ) -> Result<(Certificate, KeyPair), LabError> {
        let failed = |error: rcgen::Error| provision_error(&subject.common_name, &error);
        let mut parameters = CertificateParams::new(subject.dns_names.clone()).map_err(failed)?;
        let addresses = subject.addresses.iter().copied().map(SanType::IpAddress);
        parameters.subject_alt_names.extend(addresses);
        parameters.distinguished_name = build_subject_name(&subject.common_name);
        if let Some((year, month, day)) = not_after {
            parameters.not_after = rcgen::date_time_ymd(year, month, day);
        }
        parameters.use_authority_key_identifier_extension = true;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = purposes.to_vec();
        let pair = KeyPair::generate().map_err(failed)?;
        let certificate = parameters.signed_by(&pair, &self.issuer).map_err(failed)?;
        Ok((certificate, pair))
    }
}

fn write_pem_files(
    (certificate, pair): (Certificate, KeyPair),
    chain: &Path,
    key: &Path,
) -> Result<(), LabError> {
    write_owner_only_file(chain, certificate.pem().as_bytes())?;
    write_owner_only_file(key, pair.serialize_pem().as_bytes())
}

fn build_ca_params(common_name: &str) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(Vec::new())?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters.distinguished_name = build_subject_name(common_name);
    Ok(parameters)
}

fn build_subject_name(common_name: &str) -> rcgen::DistinguishedName {
    let mut name = rcgen::DistinguishedName::new();
    name.push(DnType::OrganizationName, ORGANIZATION);
    name.push(DnType::CommonName, common_name);
    name
}

fn provision_error(what: &str, error: &rcgen::Error) -> LabError {
    LabError::Provision {
        what: format!("the certificate of {what}"),
        message: error.to_string(),
    }
}
