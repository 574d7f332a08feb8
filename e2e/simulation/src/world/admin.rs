//! Acts as the operator or administrator, and checks the responses to admin requests.

use crds::policy::ValidatedPolicy;
use keyserver_core::server::{AdminRequest, Eviction};

use super::World;
use crate::audit::{CheckFailure, Invariant};
use crate::injected_bug::InjectedBug;
use crate::policy::GROUP_NAME;
use crate::server::Server;

impl World {
    /// Recovers from a lost majority, and applies the policies and evictions that key servers lack.
    pub(super) fn administer(&mut self) {
        self.recover_lost_majority();
        let Some(leader) = self.acting_leader().filter(|_| self.admin_requests.is_empty()) else {
            return;
        };
        let core = &self.servers[leader].core;
        let missing = self.policies.iter().filter(|it| core.policy(&it.name) != Some(it));
        let has_lost_evictions =
            !self.checker.lost_evictions.is_empty() && !self.recorded_evictions().is_empty();
        let missing = missing.filter_map(|policy| {
            let must_wait = has_lost_evictions && policy.name == GROUP_NAME;
            match core.policy(&policy.name) {
                None if must_wait => Some(policy.closed()),
                Some(active) if must_wait && active.is_closed() => None,
                _ => Some(policy.clone()),
            }
        });
        for policy in missing.collect::<Vec<_>>() {
            let policy = ValidatedPolicy::try_from(policy).expect("a valid policy");
            self.send_admin_request(AdminRequest::PutGroup(Box::new(policy)));
        }
        for site in self.checker.lost_evictions.clone() {
            // A key server that still knows of the eviction must reapply it by itself.
            let member = self.sites[site].identity();
            if !self.servers.iter().any(|server| has_evicted(server, &member)) {
                self.send_admin_request(AdminRequest::Evict {
                    group: GROUP_NAME.to_owned(),
                    member,
                });
            }
        }
    }

    /// Returns the evictions that the operator has in the group's status.
    pub(super) fn recorded_evictions(&self) -> Vec<Eviction> {
        let has_record = self.bug != Some(InjectedBug::AdmitsBeforeEvictions);
        let recorded = self.committed_evictions.iter();
        recorded.filter(|_| has_record).cloned().collect()
    }

    /// Sends an admin request to the primary and returns whether it was accepted.
    pub(super) fn send_admin_request(&mut self, request: AdminRequest) -> bool {
        let Some(leader) = self.acting_leader() else {
            return false;
        };
        let now = self.servers[leader].local_time(self.now);
        let accepted =
            self.servers[leader].core.handle_admin_request(now, request.clone(), &mut self.entropy);
        accepted.map(|id| self.admin_requests.insert((leader, id), request)).is_ok()
    }

    pub(super) fn check_admin_responses(&mut self, number: usize) -> Result<(), CheckFailure> {
        let mut confirmed = Vec::new();
        while let Some((id, response)) = self.servers[number].core.poll_admin_response() {
            confirmed
                .extend(self.admin_requests.remove(&(number, id)).filter(|_| response.is_ok()));
        }
        if self.bug == Some(InjectedBug::EarlyResponse) {
            confirmed.extend(
                self.admin_requests
                    .values()
                    .filter(|it| matches!(it, AdminRequest::Evict { .. }))
                    .cloned(),
            );
        }
        for request in confirmed {
            self.coverage.record("admin requests confirmed");
            let server = &self.servers[number];
            let is_committed = match &request {
                AdminRequest::Evict { member, .. } => has_evicted(server, member),
                AdminRequest::PutGroup(policy) => {
                    server.core.policy(&policy.get().name) == Some(policy.get())
                }
                _ => true,
            };
            if !is_committed {
                return Err((
                    Invariant::TruthfulResponse,
                    format!("{request:?} was confirmed but not committed"),
                ));
            }
        }
        Ok(())
    }
}

fn has_evicted(server: &Server, member: &str) -> bool {
    server.core.evictions().iter().any(|eviction| eviction.identity.matches_name(member))
}
