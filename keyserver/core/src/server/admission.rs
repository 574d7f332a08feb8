//! Merges the registration policies of all groups into the admission settings of the shared IKE
//! responder.
//!
//! A member's group is only known after authentication. Until then, the responder accepts the IKE
//! proposals of all groups and enforces the lowest of their limits.
//! [`crate::registration::authorise`] then checks each registration against its own group.

use crds::policy::RegistrationPolicy;
use gikev2::responder::Admission;

use super::KeyServer;
use crate::ike_proposal::ike_proposal;
use crate::state::State;

impl KeyServer {
    /// Updates the admission settings of the IKE and GDOI responders from the active group
    /// policies.
    pub(super) fn follow_policies(&mut self) {
        let admission = admission(&self.state);
        if let Some(gdoi) = &mut self.gdoi {
            gdoi.responder.set_limits(gdoi_limits(&admission));
        }
        self.responder.set_admission(admission);
    }
}

/// Converts the IKE admission settings to limits for the GDOI responder, which counts its
/// registrations separately.
fn gdoi_limits(admission: &Admission) -> gdoi::responder::Limits {
    let all = gdoi::responder::Limits::default();
    let share = |places: usize| places * usize::from(admission.threshold_percent) / 100;
    gdoi::responder::Limits {
        half_open: share(all.half_open).min(admission.registrations),
        associations: share(all.associations),
        ..all
    }
}

/// Returns the admission settings for registrations whose group is not known yet.
fn admission(state: &State) -> Admission {
    let unsaid = RegistrationPolicy::default();
    let mut policies: Vec<&RegistrationPolicy> = state
        .groups()
        .values()
        .map(|group| &group.policy.registration)
        .collect();
    if policies.is_empty() {
        // Use the default policy, so that a member can authenticate and learn that its group does
        // not exist.
        policies.push(&unsaid);
    }
    let mut proposals = Vec::new();
    for proposal in policies.iter().flat_map(|policy| &policy.proposals) {
        let proposal = ike_proposal(*proposal);
        if !proposals.contains(&proposal) {
            proposals.push(proposal);
        }
    }
    let limits = policies.iter().map(|policy| policy.request_limit);
    let shares = policies.iter().map(|it| it.resource_threshold_percent);
    Admission {
        proposals,
        registrations: limits
            .filter(|limit| *limit > 0)
            .min()
            .and_then(|limit| usize::try_from(limit).ok())
            .unwrap_or(usize::MAX),
        threshold_percent: shares.min().unwrap_or(100),
    }
}
