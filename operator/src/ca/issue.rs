//! Generates CAs and issues certificates.

use std::time::Duration;

use operator_core::der::{IssuerField, encode_pem, sign_with_exact_issuer};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, PublicKeyData, SanType, SigningKey, date_time_ymd,
};
use runtime::pem;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use super::inspect::{read_not_after, read_subject};

/// Lifetime of a CA certificate: ten years.
const CA_LIFETIME_SECONDS: u64 = 10 * 365 * 24 * 3600;
/// Allowed clock skew. The `notBefore` of every certificate is backdated by this much.
const ALLOWED_CLOCK_SKEW: Duration = Duration::from_secs(300);
/// Organization (O) in every certificate subject.
const ORGANIZATION: &str = "getvpn";

/// An error from issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IssuanceError {
    /// The CSR cannot be parsed, or its signature is invalid.
    #[error("invalid certificate request: {0}")]
    InvalidRequest(String),
    /// The subject alternative names of the CSR differ from the single permitted DNS name.
    #[error(
        "the certificate request must contain only the DNS name `{expected}`, but contains {requested}"
    )]
    NameMismatch {
        /// The only DNS name that the CSR may contain.
        expected: String,
        requested: String,
    },
    #[error("cannot generate certificate: {0}")]
    Rcgen(#[from] rcgen::Error),
}

/// The intended use of a certificate, which determines its extended key usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateUsage {
    /// TLS client and server authentication, or IKE authentication.
    Peer,
    /// TLS client authentication only.
    Client,
    /// TLS server authentication only.
    Server,
}

/// The subject and DNS names of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    pub common_name: String,
    pub organizational_unit: String,
    pub dns_names: Vec<String>,
}

/// A newly issued certificate and its private key.
pub struct IssuedCertificate {
    /// The certificate in PEM.
    pub certificate: String,
    /// The private key in PEM (PKCS#8).
    pub key: Zeroizing<String>,
}

/// A CA certificate with its signing key.
pub struct Ca {
    certificate: String,
    subject: Vec<u8>,
    not_after: u64,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// Generates a self-signed CA. Returns its certificate and private key in PEM.
    pub fn generate(
        common_name: &str,
        now: Duration,
    ) -> Result<(String, Zeroizing<String>), IssuanceError> {
        Self::generate_for_domain(common_name, None, now)
    }

    /// Like [`Self::generate`], for a CA that can certify only the DNS names in `domain`.
    pub(super) fn generate_for_domain(
        common_name: &str,
        domain: Option<String>,
        now: Duration,
    ) -> Result<(String, Zeroizing<String>), IssuanceError> {
        let mut parameters = build_base_params(common_name, None, now, CA_LIFETIME_SECONDS);
        parameters.name_constraints = domain.map(|domain| NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName(domain)],
            excluded_subtrees: Vec::new(),
        });
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        let certificate = parameters.self_signed(&key)?.pem();
        Ok((certificate, Zeroizing::new(key.serialize_pem())))
    }

    /// Loads a CA from a PEM certificate and key. Fails with [`IssuanceError::Rcgen`] if either
    /// cannot be parsed.
    pub fn load(certificate: &str, key: &str) -> Result<Self, IssuanceError> {
        let key = pem::parse_private_key(key.as_bytes(), "tls.key");
        let key = KeyPair::try_from(&key.map_err(|_| rcgen::Error::CouldNotParseKeyPair)?)?;
        Ok(Self {
            subject: read_subject(certificate).ok_or(rcgen::Error::CouldNotParseCertificate)?,
            not_after: read_not_after(certificate).ok_or(rcgen::Error::CouldNotParseCertificate)?,
            certificate: certificate.to_owned(),
            issuer: Issuer::from_ca_cert_pem(certificate, key)?,
        })
    }

    /// Returns the CA certificate in PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns when the CA expires, in Unix seconds.
    pub fn not_after(&self) -> u64 {
        self.not_after
    }

    /// Shortens `lifetime`, so that a certificate expires no later than the CA.
    pub fn limit_lifetime(&self, lifetime: Duration, now: Duration) -> Duration {
        lifetime.min(Duration::from_secs(self.not_after.saturating_sub(now.as_secs())))
    }

    /// Issues a certificate for a newly generated key. Fails with [`IssuanceError::Rcgen`] if a DNS
    /// name is malformed.
    pub fn issue_certificate(
        &self,
        subject: &Subject,
        usage: CertificateUsage,
        lifetime: Duration,
        now: Duration,
    ) -> Result<IssuedCertificate, IssuanceError> {
        let lifetime = self.limit_lifetime(lifetime, now);
        let parameters = build_end_entity_params(subject, usage, lifetime, now)?;
        let key = KeyPair::generate()?;
        Ok(IssuedCertificate {
            certificate: self.sign(&parameters, &key)?,
            key: Zeroizing::new(key.serialize_pem()),
        })
    }

    /// Issues an immediately valid certificate for the operator. Returns the DER-encoded chain and
    /// private key for use with rustls.
    pub fn issue_operator_certificate(
        &self,
        dns_names: Vec<String>,
        usage: CertificateUsage,
        lifetime: Duration,
    ) -> anyhow::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let subject = Subject {
            common_name: "getvpn-operator".to_owned(),
            organizational_unit: "operator".to_owned(),
            dns_names,
        };
        let issued =
            self.issue_certificate(&subject, usage, lifetime, runtime::clock::since_epoch())?;
        let chain = pem::parse_certificates(issued.certificate.as_bytes(), "tls.crt")?;
        Ok((chain, pem::parse_private_key(issued.key.as_bytes(), "tls.key")?))
    }

    /// Signs a CSR (PKCS#10, PEM) whose only subject alternative name is the DNS name `identity`.
    /// Only the public key is copied from the CSR.
    pub fn sign_csr(
        &self,
        request: &str,
        identity: &str,
        unit: &str,
        lifetime: Duration,
        now: Duration,
    ) -> Result<String, IssuanceError> {
        self.sign_csr_as(request, [identity; 2], unit, lifetime, now)
    }

    /// Like [`Self::sign_csr`], but the certificate has the name `certified`.
    pub(super) fn sign_csr_as(
        &self,
        request: &str,
        [identity, certified]: [&str; 2],
        unit: &str,
        lifetime: Duration,
        now: Duration,
    ) -> Result<String, IssuanceError> {
        let request = CertificateSigningRequestParams::from_pem(request)
            .map_err(|error| IssuanceError::InvalidRequest(error.to_string()))?;
        let requested = &request.params.subject_alt_names;
        let name_matches =
            matches!(requested.as_slice(), [SanType::DnsName(name)] if name.as_str() == identity);
        if !name_matches {
            return Err(IssuanceError::NameMismatch {
                expected: identity.to_owned(),
                requested: format!("a different list of {} name(s)", requested.len()),
            });
        }
        let subject = Subject {
            common_name: certified.to_owned(),
            organizational_unit: unit.to_owned(),
            dns_names: vec![certified.to_owned()],
        };
        let parameters = build_end_entity_params(&subject, CertificateUsage::Peer, lifetime, now)?;
        self.sign(&parameters, &request.public_key)
    }

    fn sign(
        &self,
        parameters: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<String, IssuanceError> {
        let certificate = parameters.signed_by(key, &self.issuer)?;
        let sign = |signed: &[u8]| self.issuer.key().sign(signed);
        let der = sign_with_exact_issuer(
            certificate.der(),
            IssuerField::Certificate,
            &self.subject,
            sign,
        );
        let der = der.map_err(|error| rcgen::Error::X509(error.to_string()))?;
        Ok(encode_pem("CERTIFICATE", &der))
    }
}

/// Returns the single DNS name in a CSR (PKCS#10, PEM).
///
/// Fails with [`IssuanceError::InvalidRequest`] if the CSR is malformed, has an invalid signature,
/// or does not contain exactly one name of type DNS.
pub fn parse_csr_dns_name(request: &str) -> Result<String, IssuanceError> {
    let request = CertificateSigningRequestParams::from_pem(request)
        .map_err(|error| IssuanceError::InvalidRequest(error.to_string()))?;
    match request.params.subject_alt_names.as_slice() {
        [SanType::DnsName(name)] => Ok(name.as_str().to_owned()),
        _ => Err(IssuanceError::InvalidRequest(
            "expected exactly one DNS name and no other subject alternative names".to_owned(),
        )),
    }
}

fn build_base_params(
    common_name: &str,
    unit: Option<&str>,
    now: Duration,
    seconds: u64,
) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, ORGANIZATION);
    if let Some(unit) = unit {
        name.push(DnType::OrganizationalUnitName, unit);
    }
    name.push(DnType::CommonName, common_name);
    parameters.distinguished_name = name;
    let epoch = date_time_ymd(1970, 1, 1);
    parameters.not_before = epoch + now.saturating_sub(ALLOWED_CLOCK_SKEW);
    parameters.not_after = epoch + now.saturating_add(Duration::from_secs(seconds));
    parameters
}

fn build_end_entity_params(
    subject: &Subject,
    usage: CertificateUsage,
    lifetime: Duration,
    now: Duration,
) -> Result<CertificateParams, IssuanceError> {
    let unit = Some(subject.organizational_unit.as_str());
    let mut parameters = build_base_params(&subject.common_name, unit, now, lifetime.as_secs());
    for name in &subject.dns_names {
        let name = SanType::DnsName(name.as_str().try_into()?);
        parameters.subject_alt_names.push(name);
    }
    parameters.use_authority_key_identifier_extension = true;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = match usage {
        CertificateUsage::Peer => {
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
        }
        CertificateUsage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        CertificateUsage::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
    };
    Ok(parameters)
}

#[cfg(test)]
mod tests {
    use super::*;
    use x509_parser::prelude::{FromDer, X509Certificate};

    const NOW: Duration = Duration::from_secs(1_900_000_000);
    const IDENTITY: &str = "web-0.wan.member.getvpn";

    fn test_ca() -> Ca {
        let (certificate, key) = Ca::generate("test", NOW).expect("CA is generated");
        Ca::load(&certificate, &key).expect("usable")
    }

    fn request(names: &[&str]) -> String {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let key = KeyPair::generate().expect("key");
        let parameters = CertificateParams::new(names).expect("names");
        let request = parameters.serialize_request(&key).expect("request");
        request.pem().expect("PEM")
    }

    fn sign(names: &[&str]) -> Result<String, IssuanceError> {
        let lifetime = Duration::from_secs(3600);
        test_ca().sign_csr(&request(names), IDENTITY, "wan.voice", lifetime, NOW)
    }

    #[test]
    fn member_certificate_has_expected_subject_and_lifetime() {
        use rustls_pki_types::CertificateDer;
        use rustls_pki_types::pem::PemObject;
        let pem = sign(&[IDENTITY]).expect("signed");
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM");
        let (_, certificate) = X509Certificate::from_der(&der).expect("certificate");
        // `x509_parser` prints the RDNs in encoding order, the reverse of the expected string.
        let subject = certificate.subject().to_string();
        let parts: Vec<&str> = subject.rsplit(", ").collect();
        let expected = operator_core::objects::names::member_subject(IDENTITY, "wan", "voice");
        assert_eq!(parts.join(","), expected);
        assert_eq!(certificate.validity().not_after.timestamp(), 1_900_003_600);
        assert_eq!(certificate.validity().not_before.timestamp(), 1_899_999_700);
        assert!(!certificate.is_ca());
    }

    #[test]
    fn rejects_csr_with_wrong_extra_or_missing_names() {
        for names in [
            &["db-0.wan.member.getvpn"][..],
            &[IDENTITY, "db-0.wan.member.getvpn"],
            &[],
            &["*.wan.member.getvpn"],
            &["10.0.0.1"],
        ] {
            assert!(matches!(sign(names), Err(IssuanceError::NameMismatch { .. })), "{names:?}");
        }
    }

    #[test]
    fn requested_name_requires_exactly_one_dns_name() {
        let name = |names: &[&str]| parse_csr_dns_name(&request(names)).ok();
        assert_eq!(name(&[IDENTITY]).as_deref(), Some(IDENTITY));
        for names in [&[][..], &[IDENTITY, IDENTITY], &["10.0.0.1"]] {
            assert_eq!(name(names), None, "{names:?}");
        }
    }

    #[test]
    fn rejects_csr_with_invalid_signature() {
        let good = request(&[IDENTITY]);
        let mut lines: Vec<String> = good.lines().map(str::to_owned).collect();
        let middle = lines.len() - 2;
        let line = &mut lines[middle];
        let swapped = if line.starts_with('A') { "B" } else { "A" };
        line.replace_range(0..1, swapped);
        let lifetime = Duration::from_secs(60);
        let rejected = test_ca().sign_csr(&lines.join("\n"), IDENTITY, "u", lifetime, NOW);
        assert!(matches!(rejected, Err(IssuanceError::InvalidRequest(_))));
    }
}
