//! Pins the operator's identity, and the protection settings that no later configuration may
//! weaken.
//!
//! The pins come from environment variables that the webhook injected, which are immutable for the
//! pod's lifetime. The files next to the token are less trusted, because they come from a ConfigMap
//! that many accounts may edit.

use std::path::Path;

use crds::pod as place;

use super::PodError;
use crate::config::{Config, FailureMode};

/// Pinned server name and CA fingerprints for authenticating the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// Expected name in the operator's certificate. If `None`, the name is read from
    /// [`place::SERVER_NAME_FILE`].
    pub name: Option<String>,
    /// Fingerprints of the CAs that may issue the operator's certificate. If empty, all CAs in
    /// [`place::TRUST_FILE`] are trusted.
    pub authorities: Vec<String>,
}

impl Trust {
    /// Parses the values of [`place::OPERATOR_NAME`] and [`place::OPERATOR_AUTHORITIES`].
    /// Containers from older versions or custom manifests set neither.
    pub(super) fn new(name: Option<String>, authorities: Option<&str>) -> Result<Self, PodError> {
        let listed = authorities.into_iter().flat_map(|all| all.split(','));
        let authorities: Vec<String> = listed.map(str::to_owned).collect();
        match authorities.iter().find(|it| !is_fingerprint(it)) {
            Some(other) => Err(PodError::Environment(
                place::OPERATOR_AUTHORITIES,
                format!("`{other}` is not a SHA-256 fingerprint (64 lowercase hex digits)"),
            )),
            None => Ok(Self { name, authorities }),
        }
    }

    /// Returns whether the DER-encoded CA certificate is trusted to issue the operator's
    /// certificate.
    pub(super) fn covers(&self, authority: &[u8]) -> bool {
        self.authorities.is_empty()
            || self
                .authorities
                .contains(&runtime::tls::fingerprint(authority))
    }

    /// Replaces the pins with the fingerprints from an authenticated operator, to follow CA
    /// rotation. Returns whether the pins changed. A member without pins stays unpinned.
    pub(super) fn follow(&mut self, authorities: &[String]) -> bool {
        let usable = !authorities.is_empty() && authorities.iter().all(|it| is_fingerprint(it));
        let news = usable && !self.authorities.is_empty() && self.authorities != authorities;
        if news {
            self.authorities = authorities.to_vec();
        }
        news
    }
}

fn is_fingerprint(text: &str) -> bool {
    let digit = |octet: u8| octet.is_ascii_digit() || (b'a'..=b'f').contains(&octet);
    text.len() == 64 && text.bytes().all(digit)
}

/// Loads the CA fingerprints that a previous run saved, if any.
pub(super) fn remembered(state: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(state.join(super::state::AUTHORITIES_FILE));
    text.unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Prevents `config` from weakening the protection set in the container's environment. Protected
/// `interfaces` stay protected, and a fail-close pod stays fail-close.
pub(super) fn keep_closed(config: &mut Config, interfaces: &[String], mode: FailureMode) {
    if mode == FailureMode::FailClosed && config.failure_mode == FailureMode::FailOpen {
        tracing::warn!(
            "`failureMode` stays 'FailClosed', as when the pod was created; recreate the pod to change it"
        );
        config.failure_mode = FailureMode::FailClosed;
    }
    for interface in interfaces {
        if !config.interfaces.contains(interface) {
            tracing::warn!(
                interface,
                "this interface stays protected, as when the pod was created; recreate the pod to leave it unencrypted"
            );
            config.interfaces.push(interface.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authorities_are_followed_from_those_that_were_written_into_the_pod() {
        let [one, two] = ["1", "2"].map(|digit| digit.repeat(64));
        let written = format!("{one},{two}");
        let mut trust = Trust::new(None, Some(&written)).expect("fingerprints");
        assert!(!trust.covers(b"an authority"));
        assert!(!trust.follow(&[one.clone(), two.clone()]), "known");
        assert!(!trust.follow(&[]), "older operators send no fingerprints");
        assert!(!trust.follow(&["nonsense".to_owned()]));
        let hash = runtime::tls::fingerprint(b"an authority");
        assert!(trust.follow(&[two, hash]));
        assert!(trust.covers(b"an authority"));
        let refused = Trust::new(None, Some("A1")).expect_err("no fingerprint");
        assert!(refused.to_string().contains("`A1`"), "{refused}");

        let mut anybody = Trust::new(None, None).expect("nothing");
        assert!(anybody.covers(b"an authority"));
        assert!(!anybody.follow(&[one]));
        assert!(anybody.covers(b"an authority"));
    }
}
