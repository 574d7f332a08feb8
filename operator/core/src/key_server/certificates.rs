//! Defines the certificates of a key server set and decides when to renew them.

use crate::key_server::inputs::KeyServerInputs;
use crate::objects::names;

/// Maximum lifetime of an operator-issued certificate: one year.
const MAX_LIFETIME_SECONDS: u64 = 365 * 24 * 3600;
/// Minimum lifetime of an operator-issued certificate: one hour.
const MIN_LIFETIME_SECONDS: u64 = 3600;

/// The specification of a certificate that the operator must issue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredCertificate {
    /// The subject's common name (CN).
    pub common_name: String,
    /// The subject's organizational unit (OU).
    pub organizational_unit: &'static str,
    pub dns_names: Vec<String>,
    /// The certificate's lifetime in seconds.
    pub lifetime_seconds: u64,
    /// Number of seconds before expiry at which the certificate is renewed.
    pub renew_before: u64,
}

/// The certificate properties that determine whether an existing certificate must be reissued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExistingCertificate {
    pub dns_names: Vec<String>,
    /// Start of the validity period, in Unix seconds.
    pub not_before: i64,
    /// End of the validity period, in Unix seconds.
    pub not_after: i64,
    /// Whether one of the operator's current CAs issued the certificate.
    pub issued_by_current_ca: bool,
    /// Whether that CA expires no later, so that a new certificate would gain nothing.
    pub ends_with_ca: bool,
}

/// The reason for issuing a new certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IssuanceReason {
    /// The certificate does not exist or cannot be parsed.
    Missing,
    /// The certificate was issued by a CA that is no longer in use.
    CaChanged,
    DnsNamesChanged,
    Expiring,
}

/// Returns the TLS certificate for Raft and the admin API. Its wildcard DNS name covers every key
/// server in the set.
pub fn desired_tls_certificate(inputs: &KeyServerInputs) -> DesiredCertificate {
    let wildcard = format!("*.{}", names::key_server_dns_domain(&inputs.group, &inputs.namespace));
    build_desired_certificate(inputs, names::key_server_set_name(&inputs.group), vec![wildcard])
}

/// Returns the IKE certificate that key servers present to members.
pub fn desired_ike_certificate(inputs: &KeyServerInputs) -> DesiredCertificate {
    let identity = crds::pod::key_server_identity(
        &names::key_server_set_name(&inputs.group),
        &inputs.namespace,
    );
    build_desired_certificate(inputs, identity.clone(), vec![identity])
}

/// Returns the admin API client certificate for administrators.
pub fn desired_admin_certificate(inputs: &KeyServerInputs) -> DesiredCertificate {
    let common_name = format!("administrator of {}", inputs.group);
    build_desired_certificate(inputs, common_name, Vec::new())
}

/// Returns the read-only admin API client certificate. Its subject matches
/// [`crds::identity::READERS`].
pub fn desired_read_only_certificate(inputs: &KeyServerInputs) -> DesiredCertificate {
    DesiredCertificate {
        organizational_unit: "readers",
        ..build_desired_certificate(inputs, format!("reader of {}", inputs.group), Vec::new())
    }
}

/// Returns why a new certificate must be issued, or `None` if the existing one can be kept. `now`
/// is in Unix seconds.
pub fn find_issuance_reason(
    desired: &DesiredCertificate,
    existing: Option<&ExistingCertificate>,
    now: u64,
) -> Option<IssuanceReason> {
    let Some(existing) = existing else {
        return Some(IssuanceReason::Missing);
    };
    if !existing.issued_by_current_ca {
        return Some(IssuanceReason::CaChanged);
    }
    if existing.dns_names != desired.dns_names {
        return Some(IssuanceReason::DnsNamesChanged);
    }
    let end = u64::try_from(existing.not_after).unwrap_or(0);
    (now >= end.saturating_sub(desired.renew_before) && !existing.ends_with_ca)
        .then_some(IssuanceReason::Expiring)
}

/// Returns how long before expiry to renew a certificate, in seconds. The value is capped at half
/// the lifetime, so that a new certificate is not renewed immediately.
pub fn renew_before_seconds(inputs: &KeyServerInputs) -> u64 {
    inputs.renew_before_seconds.min(lifetime_seconds(inputs) / 2)
}

fn lifetime_seconds(inputs: &KeyServerInputs) -> u64 {
    inputs.certificate_lifetime_seconds.clamp(MIN_LIFETIME_SECONDS, MAX_LIFETIME_SECONDS)
}

fn build_desired_certificate(
    inputs: &KeyServerInputs,
    common_name: String,
    dns_names: Vec<String>,
) -> DesiredCertificate {
    DesiredCertificate {
        common_name,
        organizational_unit: "key-servers",
        dns_names,
        lifetime_seconds: lifetime_seconds(inputs),
        renew_before: renew_before_seconds(inputs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600;

    fn certificate() -> (DesiredCertificate, ExistingCertificate) {
        let desired = DesiredCertificate {
            common_name: "a".to_owned(),
            organizational_unit: "u",
            dns_names: vec!["a".to_owned()],
            lifetime_seconds: 90 * DAY,
            renew_before: 30 * DAY,
        };
        let existing = ExistingCertificate {
            dns_names: vec!["a".to_owned()],
            not_before: 0,
            not_after: i64::try_from(90 * DAY).expect("90 days fit in an i64"),
            issued_by_current_ca: true,
            ends_with_ca: false,
        };
        (desired, existing)
    }

    #[test]
    fn renews_only_within_renewal_window() {
        let (desired, existing) = certificate();
        assert_eq!(find_issuance_reason(&desired, Some(&existing), 60 * DAY - 1), None);
        assert_eq!(
            find_issuance_reason(&desired, Some(&existing), 60 * DAY),
            Some(IssuanceReason::Expiring)
        );
        assert_eq!(
            find_issuance_reason(&desired, Some(&existing), 100 * DAY),
            Some(IssuanceReason::Expiring)
        );
        let capped = ExistingCertificate { ends_with_ca: true, ..existing };
        assert_eq!(find_issuance_reason(&desired, Some(&capped), 60 * DAY), None);
    }

    #[test]
    fn reissues_if_missing_or_ca_or_names_changed() {
        let (desired, existing) = certificate();
        assert_eq!(find_issuance_reason(&desired, None, 0), Some(IssuanceReason::Missing));
        let other_ca = ExistingCertificate { issued_by_current_ca: false, ..existing.clone() };
        assert_eq!(
            find_issuance_reason(&desired, Some(&other_ca), 0),
            Some(IssuanceReason::CaChanged)
        );
        let misnamed = ExistingCertificate { dns_names: vec!["b".to_owned()], ..existing };
        assert_eq!(
            find_issuance_reason(&desired, Some(&misnamed), 0),
            Some(IssuanceReason::DnsNamesChanged)
        );
    }
}
