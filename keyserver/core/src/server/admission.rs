//! What the groups together say about registrations, for the door they all share.
//!
//! Which group a member asks for is known only when it is authenticated. Until then everything passes that one of the
//! groups accepts, as long as it keeps to the lowest of their limits; [`crate::registration::authorise`] holds each
//! registration to its own group.

use crds::policy::RegistrationPolicy;
use gikev2::responder::Admission;

use super::KeyServer;
use crate::ike_proposal::ike_proposal;
use crate::state::State;

impl KeyServer {
    /// Lets the IKE end follow the policies in force.
    pub(super) fn follow_policies(&mut self) {
        let admission = admission(&self.state);
        if let Some(gdoi) = &mut self.gdoi {
            gdoi.responder.set_limits(gdoi_limits(&admission));
        }
        self.responder.set_admission(admission);
    }
}

/// The same limits for GDOI, whose registrations are counted apart.
fn gdoi_limits(admission: &Admission) -> gdoi::responder::Limits {
    let all = gdoi::responder::Limits::default();
    let share = |places: usize| places * usize::from(admission.threshold_percent) / 100;
    gdoi::responder::Limits {
        half_open: share(all.half_open).min(admission.registrations),
        associations: share(all.associations),
        ..all
    }
}

/// What holds for registrations whose group is not known yet.
fn admission(state: &State) -> Admission {
    let unsaid = RegistrationPolicy::default();
    let mut policies: Vec<&RegistrationPolicy> = state
        .groups()
        .values()
        .map(|group| &group.policy.registration)
        .collect();
    if policies.is_empty() {
        // Whoever comes is told that there is no such group.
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
