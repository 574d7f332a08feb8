//! Defines the certificates of a key server set and decides when to renew them.

use crate::key_server::inputs::Inputs;
use crate::names;

/// Maximum lifetime of an operator-issued certificate: one year.
const LONGEST: u64 = 365 * 24 * 3600;
/// Minimum lifetime of an operator-issued certificate: one hour.
const SHORTEST: u64 = 3600;

/// The specification of a certificate that the operator must issue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The subject's common name (CN).
    pub common_name: String,
    /// The subject's organizational unit (OU).
    pub unit: &'static str,
    pub dns_names: Vec<String>,
    /// The certificate's lifetime in seconds.
    pub seconds: u64,
    /// Number of seconds before expiry at which the certificate is renewed.
    pub renew_before: u64,
}

/// The properties of an existing certificate that determine its renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Present {
    pub dns_names: Vec<String>,
    /// Start of the validity period, in Unix seconds.
    pub not_before: i64,
    /// End of the validity period, in Unix seconds.
    pub not_after: i64,
    /// Whether one of the operator's current CAs issued the certificate.
    pub issued_by_us: bool,
}

/// The reason for issuing a new certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// The certificate does not exist or cannot be parsed.
    Missing,
    /// The certificate was issued by a CA that is no longer in use.
    OtherAuthority,
    OtherNames,
    Ending,
}

/// Returns the TLS certificate for Raft and the admin API. Its wildcard DNS name covers every key
/// server in the set.
pub fn tls(inputs: &Inputs) -> Wanted {
    let all = format!("*.{}", names::domain(&inputs.group, &inputs.namespace));
    wanted(inputs, names::key_servers(&inputs.group), vec![all])
}

/// Returns the IKE certificate that key servers present to members.
pub fn ike(inputs: &Inputs) -> Wanted {
    let identity =
        crds::pod::key_server_identity(&names::key_servers(&inputs.group), &inputs.namespace);
    wanted(inputs, identity.clone(), vec![identity])
}

/// Returns the admin API client certificate for administrators.
pub fn admin(inputs: &Inputs) -> Wanted {
    let common_name = format!("administrator of {}", inputs.group);
    wanted(inputs, common_name, Vec::new())
}

/// Returns the read-only admin API client certificate. Its subject matches
/// [`crds::identity::READERS`].
pub fn reader(inputs: &Inputs) -> Wanted {
    Wanted {
        unit: "readers",
        ..wanted(inputs, format!("reader of {}", inputs.group), Vec::new())
    }
}

/// Returns the reason to issue a new certificate at `now` (Unix seconds), or `None` if the existing
/// certificate can stay.
pub fn due(wanted: &Wanted, present: Option<&Present>, now: u64) -> Option<Due> {
    let Some(present) = present else {
        return Some(Due::Missing);
    };
    if !present.issued_by_us {
        return Some(Due::OtherAuthority);
    }
    if present.dns_names != wanted.dns_names {
        return Some(Due::OtherNames);
    }
    let end = u64::try_from(present.not_after).unwrap_or(0);
    (now >= end.saturating_sub(wanted.renew_before)).then_some(Due::Ending)
}

/// Returns the number of seconds before expiry at which a certificate is renewed. The value is
/// capped at half the lifetime, so that a new certificate is not immediately due.
pub fn renew_before(inputs: &Inputs) -> u64 {
    inputs.renew_before_seconds.min(life(inputs) / 2)
}

fn life(inputs: &Inputs) -> u64 {
    inputs.certificate_seconds.clamp(SHORTEST, LONGEST)
}

fn wanted(inputs: &Inputs, common_name: String, dns_names: Vec<String>) -> Wanted {
    Wanted {
        common_name,
        unit: "key-servers",
        dns_names,
        seconds: life(inputs),
        renew_before: renew_before(inputs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600;

    fn certificate() -> (Wanted, Present) {
        let wanted = Wanted {
            common_name: "a".to_owned(),
            unit: "u",
            dns_names: vec!["a".to_owned()],
            seconds: 90 * DAY,
            renew_before: 30 * DAY,
        };
        let present = Present {
            dns_names: vec!["a".to_owned()],
            not_before: 0,
            not_after: i64::try_from(90 * DAY).expect("90 days fit in an i64"),
            issued_by_us: true,
        };
        (wanted, present)
    }

    #[test]
    fn a_certificate_is_renewed_before_its_end_and_not_earlier() {
        let (wanted, present) = certificate();
        assert_eq!(due(&wanted, Some(&present), 60 * DAY - 1), None);
        assert_eq!(due(&wanted, Some(&present), 60 * DAY), Some(Due::Ending));
        assert_eq!(due(&wanted, Some(&present), 100 * DAY), Some(Due::Ending));
    }

    #[test]
    fn a_missing_a_foreign_and_a_misnamed_certificate_are_due_at_once() {
        let (wanted, present) = certificate();
        assert_eq!(due(&wanted, None, 0), Some(Due::Missing));
        let foreign = Present {
            issued_by_us: false,
            ..present.clone()
        };
        assert_eq!(due(&wanted, Some(&foreign), 0), Some(Due::OtherAuthority));
        let misnamed = Present {
            dns_names: vec!["b".to_owned()],
            ..present
        };
        assert_eq!(due(&wanted, Some(&misnamed), 0), Some(Due::OtherNames));
    }
}
