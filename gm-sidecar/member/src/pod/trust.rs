//! Security settings that are fixed at pod creation: the operator's identity, the protected
//! interfaces and the failure mode.
//!
//! The admission webhook injects them as environment variables, which cannot change later. They are
//! more trustworthy than the mounted enrolment files, whose ConfigMap many accounts can edit.

use std::path::Path;

use crds::pod as pod_layout;

use super::PodError;
use crate::config::{Config, FailureMode};

/// Pinned server name and CA fingerprints for authenticating the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorTrust {
    /// Expected name in the operator's certificate. If `None`, the name is read from
    /// [`pod_layout::SERVER_NAME_FILE`].
    pub name: Option<String>,
    /// Pinned fingerprints of the operator's CAs. If empty, all CAs in [`pod_layout::TRUST_FILE`]
    /// are trusted.
    pub ca_fingerprints: Vec<String>,
}

impl OperatorTrust {
    /// Parses the environment variables [`pod_layout::OPERATOR_NAME`] and
    /// [`pod_layout::OPERATOR_CA_FINGERPRINTS`]. Both are optional, because older releases and
    /// custom manifests do not set them.
    pub(super) fn new(
        name: Option<String>,
        ca_fingerprints: Option<&str>,
    ) -> Result<Self, PodError> {
        let listed = ca_fingerprints.into_iter().flat_map(|all| all.split(','));
        let ca_fingerprints: Vec<String> = listed.map(str::to_owned).collect();
        match ca_fingerprints.iter().find(|it| !is_fingerprint(it)) {
            Some(other) => Err(PodError::Environment(
                pod_layout::OPERATOR_CA_FINGERPRINTS,
                format!("`{other}` is not a SHA-256 fingerprint (64 lowercase hex digits)"),
            )),
            None => Ok(Self { name, ca_fingerprints }),
        }
    }

    /// Returns whether the DER-encoded CA certificate is trusted to issue the operator's
    /// certificate.
    pub(super) fn trusts_ca(&self, ca_der: &[u8]) -> bool {
        self.ca_fingerprints.is_empty()
            || self.ca_fingerprints.contains(&runtime::tls::fingerprint(ca_der))
    }

    /// Replaces the pinned CA fingerprints after a CA rotation, and returns whether they changed.
    /// The new fingerprints must come from an authenticated operator. Does nothing if no CA is
    /// pinned.
    pub(super) fn update_pins(&mut self, ca_fingerprints: &[String]) -> bool {
        let usable =
            !ca_fingerprints.is_empty() && ca_fingerprints.iter().all(|it| is_fingerprint(it));
        let changed =
            usable && !self.ca_fingerprints.is_empty() && self.ca_fingerprints != ca_fingerprints;
        if changed {
            self.ca_fingerprints = ca_fingerprints.to_vec();
        }
        changed
    }
}

fn is_fingerprint(text: &str) -> bool {
    let digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    text.len() == 64 && text.bytes().all(digit)
}

/// Loads the CA fingerprints that a previous run saved, if any.
pub(super) fn load_saved_pins(state: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(state.join(super::state::CA_PINS_FILE));
    text.unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Prevents `config` from weakening the protection that the pod was created with. Restores any
/// removed interface, and ignores a change from fail-close to fail-open.
pub(super) fn enforce_minimum_protection(
    config: &mut Config,
    interfaces: &[String],
    mode: FailureMode,
) {
    if mode == FailureMode::FailClosed && config.failure_mode == FailureMode::FailOpen {
        tracing::warn!(
            "ignoring the new `failureMode`, because the pod was created with 'FailClosed'; recreate the pod to apply the change"
        );
        config.failure_mode = FailureMode::FailClosed;
    }
    for interface in interfaces {
        if !config.interfaces.contains(interface) {
            tracing::warn!(
                interface,
                "cannot stop protecting an interface that was protected when the pod was created; recreate the pod to apply the change"
            );
            config.interfaces.push(interface.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_follow_ca_rotation_only_if_initially_pinned() {
        let [one, two] = ["1", "2"].map(|digit| digit.repeat(64));
        let written = format!("{one},{two}");
        let mut trust = OperatorTrust::new(None, Some(&written)).expect("fingerprints");
        assert!(!trust.trusts_ca(b"an authority"));
        assert!(!trust.update_pins(&[one.clone(), two.clone()]), "known");
        assert!(!trust.update_pins(&[]), "older operators send no fingerprints");
        assert!(!trust.update_pins(&["nonsense".to_owned()]));
        let hash = runtime::tls::fingerprint(b"an authority");
        assert!(trust.update_pins(&[two, hash]));
        assert!(trust.trusts_ca(b"an authority"));
        let error = OperatorTrust::new(None, Some("A1")).expect_err("no fingerprint");
        assert!(error.to_string().contains("`A1`"), "{error}");

        let mut unpinned = OperatorTrust::new(None, None).expect("nothing");
        assert!(unpinned.trusts_ca(b"an authority"));
        assert!(!unpinned.update_pins(&[one]));
        assert!(unpinned.trusts_ca(b"an authority"));
    }
}
