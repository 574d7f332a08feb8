//! Reads the expiry time and extended key usage of X.509 certificates.

use std::path::Path;
use std::time::{Duration, Instant};

use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Renewal and expiry times of a certificate, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateDates {
    /// Time at which the certificate is due for renewal.
    pub renewal: i64,
    pub expiry: i64,
}

/// Reads the renewal and expiry times of the first certificate in a PEM file. Returns `None` if the
/// certificate cannot be read.
///
/// Renewal is due `renew_before` seconds before expiry or halfway through the certificate's
/// lifetime, whichever is later.
pub fn read_certificate_dates(path: &Path, renew_before: u64) -> Option<CertificateDates> {
    let chain = runtime::pem::read_certificates(path).ok()?;
    let (_, certificate) = X509Certificate::from_der(chain.first()?).ok()?;
    let validity = certificate.validity();
    let expiry = validity.not_after.timestamp();
    let half = (expiry - validity.not_before.timestamp()) / 2;
    let remaining = i64::try_from(renew_before).unwrap_or(i64::MAX).min(half);
    Some(CertificateDates { renewal: expiry - remaining, expiry })
}

/// Returns the expiry time of the peer's leaf certificate. Ignores the rest of the chain, which may
/// contain unneeded certificates.
///
/// A missing certificate counts as expired. An unparsable certificate expires after
/// `MAX_CERTIFICATE_VALIDITY`.
pub fn peer_certificate_expiry(chain: Option<&[CertificateDer<'_>]>) -> Instant {
    let now = runtime::clock::now();
    let Some(leaf) = chain.and_then(<[_]>::first) else {
        return now;
    };
    let expiry = X509Certificate::from_der(leaf).ok().and_then(|(_, certificate)| {
        u64::try_from(certificate.validity().not_after.timestamp()).ok()
    });
    let remaining =
        |expiry| Duration::from_secs(expiry).saturating_sub(runtime::clock::since_epoch());
    now + expiry.map_or(MAX_CERTIFICATE_VALIDITY, remaining).min(MAX_CERTIFICATE_VALIDITY)
}

/// Returns whether the peer's leaf certificate allows the `serverAuth` extended key usage
/// (RFC 5280 §4.2.1.12).
///
/// Key servers and administrators get their certificates from the same CA. Only key server
/// certificates allow this usage.
pub fn allows_server_auth(chain: Option<&[CertificateDer<'_>]>) -> bool {
    let leaf = chain.and_then(<[_]>::first);
    let Some(Ok((_, certificate))) = leaf.map(|leaf| X509Certificate::from_der(leaf)) else {
        return false;
    };
    match certificate.extended_key_usage() {
        Ok(Some(usage)) => usage.value.server_auth,
        // Accept a certificate without the extended key usage extension, because it is valid for
        // any purpose.
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Returns the host part of `host:port`, which is the name to verify the certificate against.
pub(crate) fn extract_host_name(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Longest time for which a peer certificate is treated as valid: ten years from now.
const MAX_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(10 * 365 * 86_400);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_not_due_before_half_of_lifetime() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("c.pem");
        let key = rcgen::KeyPair::generate().expect("key");
        let mut params =
            rcgen::CertificateParams::new(vec!["ks-0".to_owned()]).expect("parameters");
        params.not_before = rcgen::date_time_ymd(2030, 12, 31);
        params.not_after = rcgen::date_time_ymd(2031, 1, 2);
        let certificate = params.self_signed(&key).expect("certificate");
        std::fs::write(&path, certificate.pem()).expect("written");
        let expiry = 1_925_078_400;
        for (renew_before, remaining) in [(3600, 3600), (30 * 86_400, 86_400), (u64::MAX, 86_400)] {
            let renewal = expiry - remaining;
            assert_eq!(
                read_certificate_dates(&path, renew_before),
                Some(CertificateDates { renewal, expiry })
            );
        }
        assert_eq!(read_certificate_dates(&directory.path().join("absent.pem"), 0), None);
    }
}
