//! Merges the registration policies of all groups into the admission settings of the shared IKE
//! responder.
//!
//! A member's group is only known after authentication. Until then, the responder accepts the IKE
//! proposals of all groups and enforces the lowest of their limits.
//! [`crate::registration::authorise_gikev2`] then checks each registration against its own group.

use crds_base::policy::RegistrationPolicy;
use gikev2::responder::AdmissionSettings;

use super::KeyServer;
use crate::ike_proposal::convert_ike_proposal;
use crate::state::State;

impl KeyServer {
    /// Updates the admission settings of the IKE and GDOI responders from the active group
    /// policies.
    pub(super) fn update_admission_settings(&mut self) {
        let admission = merge_admission_settings(&self.state);
        if let Some(gdoi) = &mut self.gdoi {
            gdoi.responder.set_limits(derive_gdoi_limits(&admission));
        }
        self.responder.set_admission_settings(admission);
    }
}

/// Derives the GDOI responder's limits from the IKE admission settings. GDOI and G-IKEv2
/// registrations are counted separately.
fn derive_gdoi_limits(admission: &AdmissionSettings) -> gdoi::responder::Limits {
    let defaults = gdoi::responder::Limits::default();
    let scale = |capacity: usize| capacity * usize::from(admission.threshold_percent) / 100;
    gdoi::responder::Limits {
        max_half_open: scale(defaults.max_half_open).min(admission.max_registrations),
        max_associations: scale(defaults.max_associations),
        ..defaults
    }
}

/// Returns the admission settings for registrations whose group is not known yet.
fn merge_admission_settings(state: &State) -> AdmissionSettings {
    let default_policy = RegistrationPolicy::default();
    let mut policies: Vec<&RegistrationPolicy> =
        state.groups().values().map(|group| &group.policy.registration).collect();
    if policies.is_empty() {
        // Use the default policy if there are no groups. A member can then authenticate and learn
        // that its group does not exist.
        policies.push(&default_policy);
    }
    let mut proposals = Vec::new();
    for proposal in policies.iter().flat_map(|policy| &policy.proposals) {
        let proposal = convert_ike_proposal(*proposal);
        if !proposals.contains(&proposal) {
            proposals.push(proposal);
        }
    }
    let limits = policies.iter().map(|policy| policy.request_limit);
    let thresholds = policies.iter().map(|it| it.resource_threshold_percent);
    AdmissionSettings {
        proposals,
        max_registrations: limits
            .filter(|limit| *limit > 0)
            .min()
            .and_then(|limit| usize::try_from(limit).ok())
            .unwrap_or(usize::MAX),
        threshold_percent: thresholds.min().unwrap_or(100),
    }
}
