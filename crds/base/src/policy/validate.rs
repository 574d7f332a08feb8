//! Validation of a group policy before it is committed.

use std::fmt::Display;
use std::net::IpAddr;

use super::{GroupPolicy, RekeyTransport};

use crate::identity::IdentityKind;

mod gdoi;
mod security_association;
#[cfg(test)]
mod tests;

/// A validation error in a group policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}: {rule}; {remedy}")]
pub struct PolicyError {
    /// JSON path of the invalid field.
    pub field: String,
    /// The field's value, truncated to 80 characters.
    pub value: String,
    /// The constraint that the value violates.
    pub rule: String,
    /// The suggested fix.
    pub remedy: String,
}

constructors! {
    PolicyError(
        field: impl Into<String>, value: impl Into<String>, rule: impl Into<String>,
        remedy: impl Into<String>,
    ) {}
}

/// A group policy that has passed validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidatedPolicy(GroupPolicy);

impl ValidatedPolicy {
    /// Returns a reference to the policy.
    pub const fn get(&self) -> &GroupPolicy {
        &self.0
    }

    /// Consumes the wrapper and returns the policy.
    pub fn into_inner(self) -> GroupPolicy {
        self.0
    }
}

impl TryFrom<GroupPolicy> for ValidatedPolicy {
    type Error = Vec<PolicyError>;

    fn try_from(policy: GroupPolicy) -> Result<Self, Self::Error> {
        policy.validate()?;
        Ok(Self(policy))
    }
}

/// Accumulator for policy validation errors.
#[derive(Default)]
pub(super) struct PolicyErrors(Vec<PolicyError>);

impl PolicyErrors {
    pub(super) fn add_error(
        &mut self,
        field: impl Into<String>,
        value: impl Display,
        rule: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        let mut value = value.to_string();
        if value.is_empty() {
            value.push_str("empty");
        }
        if value.chars().count() > 80 {
            value = value.chars().take(80).chain("…".chars()).collect();
        }
        self.0.push(PolicyError {
            field: field.into(),
            value,
            rule: rule.into(),
            remedy: remedy.into(),
        });
    }

    pub(super) fn check_range(&mut self, field: &str, value: impl Into<u64>, low: u64, high: u64) {
        let value = value.into();
        if !(low..=high).contains(&value) {
            self.add_error(
                field,
                value,
                format!("it must be between {low} and {high}"),
                "set it in that range",
            );
        }
    }
}

impl GroupPolicy {
    /// Validates the policy.
    ///
    /// # Errors
    /// All violations, each with its field, value, constraint and remedy.
    pub fn validate(&self) -> Result<(), Vec<PolicyError>> {
        let mut errors = PolicyErrors::default();
        self.validate_group(&mut errors);
        self.registration.validate(&mut errors);
        self.validate_rekey(&mut errors);
        security_association::validate_security_associations(self, &mut errors);
        gdoi::validate(self, &mut errors);
        if errors.0.is_empty() { Ok(()) } else { Err(errors.0) }
    }

    /// Returns the longest TEK lifetime in milliseconds, or 0 if there are no security
    /// associations.
    pub fn max_lifetime_ms(&self) -> u64 {
        self.security_associations.iter().map(|sa| sa.lifetime_ms).max().unwrap_or(0)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `max_lifetime_ms`")]
    pub fn longest_lifetime_ms(&self) -> u64 {
        self.max_lifetime_ms()
    }

    fn validate_group(&self, errors: &mut PolicyErrors) {
        if !is_dns_label(&self.name, 49) {
            errors.add_error(
                "name",
                &self.name,
                "it must start with a letter and contain at most 49 lower-case letters, digits and '-'",
                "rename the group",
            );
        }
        errors.check_range("groupId", self.group_id, 0, 2_147_483_647);
        if ![8, 12, 16, 24, 32].contains(&self.sender_id_bits) {
            errors.add_error(
                "senderIdBits",
                self.sender_id_bits,
                "it must be 8, 12, 16, 24 or 32",
                "use 24 unless third-party members need fewer",
            );
        }
        errors.check_range("prestagedKeys", self.prestaged_keys, 0, 3);
        errors.check_range("activationDelayMs", self.activation_delay_ms, 100, 600_000);
        errors.check_range("deactivationDelayMs", self.deactivation_delay_ms, 100, 600_000);
        if self.deactivation_delay_ms < self.activation_delay_ms {
            errors.add_error(
                "deactivationDelayMs",
                self.deactivation_delay_ms,
                format!(
                    "old keys may not be removed before new ones are used (activationDelayMs {})",
                    self.activation_delay_ms
                ),
                "raise it above activationDelayMs",
            );
        }
        for (index, identity) in self.authorization.identities.iter().enumerate() {
            let field = format!("authorization.identities[{index}].value");
            if identity.value.is_empty() {
                errors.add_error(
                    field,
                    "",
                    "an identity pattern may not be empty",
                    "specify an identity, or remove the entry",
                );
            } else if identity.kind == IdentityKind::Address
                && !identity.value.contains('*')
                && identity.value.parse::<IpAddr>().is_err()
            {
                errors.add_error(
                    field,
                    &identity.value,
                    "it must be an IP address",
                    "write an address, or use authorization.addresses",
                );
            }
        }
    }

    fn validate_rekey(&self, errors: &mut PolicyErrors) {
        let rekey = &self.rekey;
        errors.check_range("rekey.kekLifetimeSeconds", rekey.kek_lifetime_seconds, 10, 31_536_000);
        errors.check_range("rekey.retransmitAttempts", rekey.retransmit_attempts, 0, 10);
        errors.check_range("rekey.retransmitPeriodMs", rekey.retransmit_period_ms, 50, 60_000);
        errors.check_range("rekey.batchSize", rekey.batch_size, 1, 1_000);
        errors.check_range(
            "rekey.acknowledgementTimeoutMs",
            rekey.acknowledgement_timeout_ms,
            50,
            60_000,
        );
        errors.check_range("rekey.evictionThreshold", rekey.eviction_threshold, 1, 10);
        errors.check_range("rekey.leadTimeSeconds", rekey.lead_time_seconds, 1, 3_600);
        let kek_lifetime_ms = u64::from(rekey.kek_lifetime_seconds).saturating_mul(1_000);
        let max_tek_lifetime_ms = self.max_lifetime_ms();
        if kek_lifetime_ms < max_tek_lifetime_ms {
            errors.add_error(
                "rekey.kekLifetimeSeconds",
                rekey.kek_lifetime_seconds,
                format!("the key encryption key must live at least as long as the longest traffic key ({max_tek_lifetime_ms} ms)"),
                "raise it, or lower the lifetimes of the security associations",
            );
        }
        if u64::from(rekey.lead_time_seconds).saturating_mul(1_000) >= kek_lifetime_ms {
            errors.add_error(
                "rekey.leadTimeSeconds",
                rekey.lead_time_seconds,
                format!(
                    "the lead time must be shorter than the key encryption key's lifetime ({} s)",
                    rekey.kek_lifetime_seconds
                ),
                "lower it",
            );
        }
        if let RekeyTransport::Multicast { address, port, hop_limit, interface: _ } =
            &rekey.transport
        {
            let routable = match address {
                IpAddr::V4(v4) => v4.is_multicast() && v4.octets()[..3] != [224, 0, 0],
                IpAddr::V6(v6) => v6.is_multicast(),
            };
            if !routable {
                errors.add_error(
                    "rekey.transport.Multicast.address",
                    address,
                    "it must be a routable multicast address: IPv4 in 224.0.1.0-239.255.255.255 or IPv6 in ff00::/8",
                    "choose an address, for example in 239.0.0.0/8",
                );
            }
            errors.check_range("rekey.transport.Multicast.port", *port, 1, 65_535);
            errors.check_range("rekey.transport.Multicast.hopLimit", *hop_limit, 1, 255);
        }
    }
}

/// Returns whether `text` is a DNS-1035 label of at most `max_len` characters.
pub(super) fn is_dns_label(text: &str, max_len: usize) -> bool {
    text.len() <= max_len
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && !text.ends_with('-')
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}
