//! The CA of sites and labs.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gikev2::crypto::TrustAnchors;
pub use operator_core::der::encode_pem;
use operator_core::der::{IssuerField, sign_with_exact_issuer};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SigningKey,
};
use runtime::{clock, pem};
use x509_parser::extensions::ParsedExtension;
use zeroize::Zeroizing;

pub const LAB_ORGANIZATION: &str = "getvpn lab";
const DAY: Duration = Duration::from_secs(86_400);
const CA_VALIDITY_DAYS: u32 = 3_650;
const LEAF_CERT_VALIDITY_DAYS: u32 = 365;
// The position of `issuer` in TBSCertificate and TBSCertList (RFC 5280 §4.1, §5.1).

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CaError(String);

fn error_with_path<E: Display>(path: &Path) -> impl Fn(E) -> CaError {
    move |error| CaError(format!("{}: {error}", path.display()))
}

#[derive(Clone)]
pub struct Certificate {
    pub der: Vec<u8>,
    pub serial: String,
    pub subject: Vec<u8>,
    pub issuer: Vec<u8>,
    pub unit: String,
    pub is_ca: bool,
    /// Unix time in seconds.
    pub expiry: i64,
    key_id: Option<Vec<u8>>,
}

impl Certificate {
    pub fn parse(der: &[u8]) -> Result<Self, Box<dyn Error>> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der)?;
        let unit = parsed.subject().iter_organizational_unit().find_map(|it| it.as_str().ok());
        Ok(Self {
            der: der.to_vec(),
            serial: hex::encode(parsed.raw_serial()),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            unit: unit.unwrap_or_default().to_owned(),
            is_ca: parsed.is_ca(),
            expiry: parsed.validity().not_after.timestamp(),
            key_id: parsed.extensions().iter().find_map(|it| match it.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            }),
        })
    }

    /// Returns no certificates if the file does not exist.
    pub fn read_all(path: &Path) -> Result<Vec<Self>, CaError> {
        if !path.exists() {
            return Ok(Vec::new());
        }
        let all = pem::read_certificates(path).map_err(error_with_path(path))?;
        all.iter().map(|it| Self::parse(it).map_err(error_with_path(path))).collect()
    }

    pub fn read(path: &Path) -> Result<Option<Self>, CaError> {
        Ok(Self::read_all(path)?.into_iter().next())
    }

    pub fn to_pem(&self) -> String {
        encode_pem("CERTIFICATE", &self.der)
    }
}

pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pub certificate: Certificate,
    /// The file with the certificate. It may have other CAs and revocation lists too.
    pub path: PathBuf,
}

pub struct Subject<'a> {
    organization: &'static str,
    unit: Option<&'a str>,
    common_name: &'a str,
    /// DNS names and IP addresses. Without any, the certificate is only for TLS clients.
    hosts: Vec<String>,
    validity_days: u32,
}

impl<'a> Subject<'a> {
    pub fn in_site(common_name: &'a str, unit: &'a str, host: Option<String>) -> Self {
        Self {
            organization: "getvpn",
            unit: Some(unit),
            common_name,
            hosts: Vec::from_iter(host),
            validity_days: LEAF_CERT_VALIDITY_DAYS,
        }
    }

    /// Nothing renews the certificates of a lab, so they last as long as its CAs.
    pub fn in_lab(common_name: &'a str, hosts: &[&str]) -> Self {
        Self {
            organization: LAB_ORGANIZATION,
            unit: None,
            common_name,
            hosts: hosts.iter().map(ToString::to_string).collect(),
            validity_days: CA_VALIDITY_DAYS,
        }
    }
}

impl Ca {
    pub fn self_signed(path: &Path, subject: &Subject<'_>, key: KeyPair) -> Result<Self, CaError> {
        let mut params =
            build_certificate_params(subject, CA_VALIDITY_DAYS).map_err(error_with_path(path))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let signed = params.self_signed(&key).map_err(error_with_path(path))?;
        Self::new(path, signed.der(), key)
    }

    pub fn for_lab(name: &str) -> Result<Self, CaError> {
        let path = Path::new(name);
        Self::self_signed(
            path,
            &Subject::in_lab(name, &[]),
            KeyPair::generate().map_err(error_with_path(path))?,
        )
    }

    pub fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }

    pub fn issue_with_new_key(
        &self,
        subject: &Subject<'_>,
    ) -> Result<(Certificate, KeyPair), CaError> {
        let key = KeyPair::generate().map_err(error_with_path(&self.path))?;
        Ok((self.issue(subject, &key)?, key))
    }

    pub fn load(certificate: &Path, key: &Path) -> Result<Self, CaError> {
        let chain = pem::read_certificates(certificate).map_err(error_with_path(certificate))?;
        let pair = load_key(key)?;
        let public_key = pair.public_key_raw();
        let own = chain.iter().find(|der| der.windows(public_key.len()).any(|it| it == public_key));
        let own = own.ok_or_else(|| {
            error_with_path(key)(format!("is not the key of {}", certificate.display()))
        })?;
        Self::new(certificate, own, pair)
    }

    fn new(path: &Path, der: &[u8], key: KeyPair) -> Result<Self, CaError> {
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(&der.into(), key).map_err(error_with_path(path))?,
            certificate: Certificate::parse(der).map_err(error_with_path(path))?,
            path: path.to_owned(),
        })
    }

    /// Issues a certificate, and verifies it as a key server would.
    pub fn issue(&self, subject: &Subject<'_>, key: &KeyPair) -> Result<Certificate, CaError> {
        let issue = || {
            let mut params = build_certificate_params(subject, subject.validity_days)?;
            params.use_authority_key_identifier_extension = true;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = vec![ClientAuth];
            params.extended_key_usages.extend(subject.hosts.first().map(|_| ServerAuth));
            let der = self.sign_with_exact_name(
                params.signed_by(key, &self.issuer)?.der(),
                IssuerField::Certificate,
            )?;
            TrustAnchors::new([self.certificate.der.clone()])?
                .verify_chain(&[&der], clock::since_epoch().as_secs())?;
            Certificate::parse(&der)
        };
        issue().map_err(|error| {
            error_with_path(&self.path)(format!(
                "this CA cannot issue a valid certificate for {}: {error}",
                subject.common_name
            ))
        })
    }

    /// Returns a revocation list in DER. The `serials` are in hexadecimal.
    pub fn revoke(&self, serials: &BTreeSet<String>) -> Result<Vec<u8>, CaError> {
        let sign = || {
            let now = rcgen::date_time_ymd(1970, 1, 1) + clock::since_epoch();
            let entry = |serial: Vec<u8>| RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: now,
                reason_code: None,
                invalidity_date: None,
            };
            let params = CertificateRevocationListParams {
                this_update: now,
                next_update: now + DAY * CA_VALIDITY_DAYS,
                crl_number: clock::since_epoch().as_secs().into(),
                issuing_distribution_point: None,
                revoked_certs: serials
                    .iter()
                    .map(|it| hex::decode(it).map(entry))
                    .collect::<Result<_, _>>()?,
                key_identifier_method: self
                    .certificate
                    .key_id
                    .clone()
                    .map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified),
            };
            self.sign_with_exact_name(
                params.signed_by(&self.issuer)?.der(),
                IssuerField::RevocationList,
            )
        };
        sign().map_err(|error| {
            error_with_path(&self.path)(format!("this CA cannot sign a revocation list: {error}"))
        })
    }

    fn sign_with_exact_name(
        &self,
        der: &[u8],
        field: IssuerField,
    ) -> Result<Vec<u8>, Box<dyn Error>> {
        let sign = |signed: &[u8]| self.issuer.key().sign(signed);
        sign_with_exact_issuer(der, field, &self.certificate.subject, sign)
    }
}

fn build_certificate_params(
    subject: &Subject<'_>,
    days: u32,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(subject.hosts.as_slice())?;
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, subject.organization);
    if let Some(unit) = subject.unit {
        name.push(DnType::OrganizationalUnitName, unit);
    }
    name.push(DnType::CommonName, subject.common_name);
    params.distinguished_name = name;
    params.serial_number = Some(runtime::entropy::bytes::<16>().to_vec().into());
    // Backdate the certificate by one day to tolerate clock skew.
    let now = rcgen::date_time_ymd(1970, 1, 1) + clock::since_epoch();
    (params.not_before, params.not_after) = (now - DAY, now + DAY * days);
    Ok(params)
}

pub fn load_key(path: &Path) -> Result<KeyPair, CaError> {
    let der = Zeroizing::new(pem::read_private_key(path).map_err(error_with_path(path))?);
    KeyPair::try_from(&*der).map_err(error_with_path(path))
}
