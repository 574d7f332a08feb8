//! Certificate authorities and end-entity certificates of a lab.

use std::net::IpAddr;
use std::path::Path;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use runtime::tls::TlsFiles;
use zeroize::Zeroizing;

use crate::error::LabError;
use crate::state::write_private;

/// Organization in every subject.
const ORGANIZATION: &str = "getvpn lab";

const SERVER_AND_CLIENT: &[ExtendedKeyUsagePurpose] = &[
    ExtendedKeyUsagePurpose::ServerAuth,
    ExtendedKeyUsagePurpose::ClientAuth,
];

/// An authority that issues certificates for this lab only.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

/// Names and addresses of one certificate.
#[derive(Debug, Clone, Default)]
pub struct Subject {
    pub common_name: String,
    pub dns_names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

/// The distinguished name for a common name, as RFC 4514 writes it: last component first.
pub(super) fn distinguished_name(common_name: &str) -> String {
    format!("CN={common_name},O={ORGANIZATION}")
}

impl Authority {
    /// A new authority with a new key.
    pub fn new(common_name: &str) -> Result<Self, LabError> {
        let failed = |error: rcgen::Error| provision_error(common_name, &error);
        let parameters = authority(common_name).map_err(failed)?;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = parameters.self_signed(&key).map_err(failed)?.pem();
        Ok(Self {
            issuer: Issuer::new(parameters, key),
            certificate,
        })
    }

    /// An authority that [`Self::save`] wrote down.
    pub(super) fn open(common_name: &str, path: &Path) -> Result<Self, LabError> {
        let failed = |error: rcgen::Error| provision_error(common_name, &error);
        let read = |ending: &str| {
            let path = path.with_extension(ending);
            std::fs::read_to_string(&path).map_err(LabError::file("read", path))
        };
        let key = KeyPair::from_pem(&Zeroizing::new(read("key")?)).map_err(failed)?;
        Ok(Self {
            issuer: Issuer::new(authority(common_name).map_err(failed)?, key),
            certificate: read("pem")?,
        })
    }

    /// Writes certificate and key into the lab's directory, for members that are added later: `path` with the endings `pem`
    /// and `key`.
    pub(super) fn save(&self, path: &Path) -> Result<(), LabError> {
        let key = Zeroizing::new(self.issuer.key().serialize_pem());
        write_private(&path.with_extension("pem"), self.certificate.as_bytes())?;
        write_private(&path.with_extension("key"), key.as_bytes())
    }

    /// The authority's certificate in PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Issues a certificate for a new key and writes both, in PEM.
    pub fn issue(&self, subject: &Subject, chain: &Path, key: &Path) -> Result<(), LabError> {
        self.issue_until(subject, None, chain, key)
    }

    /// The same for a client of TLS that cannot be a server, and so no key server either.
    pub(super) fn issue_for_client(
        &self,
        subject: &Subject,
        files: &TlsFiles,
    ) -> Result<(), LabError> {
        let purposes = [ExtendedKeyUsagePurpose::ClientAuth];
        write(
            self.sign(subject, None, &purposes)?,
            &files.certificate,
            &files.key,
        )
    }

    /// Issues `NAME.pem` and `NAME.key` in a node's directory, and puts its own certificate beside them as `NAME-ca.pem`.
    pub(super) fn equip(
        &self,
        subject: &Subject,
        directory: &Path,
        name: &str,
    ) -> Result<(), LabError> {
        let file = |ending: &str| directory.join(format!("{name}{ending}"));
        self.issue(subject, &file(".pem"), &file(".key"))?;
        write_private(&file("-ca.pem"), self.certificate.as_bytes())
    }

    /// The same for a certificate whose last day (year, month, day) is named: it may be over already.
    pub fn issue_until(
        &self,
        subject: &Subject,
        last_day: Option<(i32, u8, u8)>,
        chain: &Path,
        key: &Path,
    ) -> Result<(), LabError> {
        write(self.sign(subject, last_day, SERVER_AND_CLIENT)?, chain, key)
    }

    /// Issues a certificate for a new key, and writes neither.
    pub fn issue_in_memory(&self, subject: &Subject) -> Result<(Certificate, KeyPair), LabError> {
        self.sign(subject, None, SERVER_AND_CLIENT)
    }

    fn sign(
        &self,
        subject: &Subject,
        last_day: Option<(i32, u8, u8)>,
        purposes: &[ExtendedKeyUsagePurpose],
    ) -> Result<(Certificate, KeyPair), LabError> {
        let failed = |error: rcgen::Error| provision_error(&subject.common_name, &error);
        let mut parameters = CertificateParams::new(subject.dns_names.clone()).map_err(failed)?;
        let addresses = subject.addresses.iter().copied().map(SanType::IpAddress);
        parameters.subject_alt_names.extend(addresses);
        parameters.distinguished_name = name(&subject.common_name);
        if let Some((year, month, day)) = last_day {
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

fn write(
    (certificate, pair): (Certificate, KeyPair),
    chain: &Path,
    key: &Path,
) -> Result<(), LabError> {
    write_private(chain, certificate.pem().as_bytes())?;
    write_private(key, pair.serialize_pem().as_bytes())
}

fn authority(common_name: &str) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(Vec::new())?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters.distinguished_name = name(common_name);
    Ok(parameters)
}

fn name(common_name: &str) -> rcgen::DistinguishedName {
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
