//! The order of the work after which changes apply to new and open connections.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::feed::MigrationStep;

use super::MemberFeed;

/// Work for the caller. It must be complete before the next [`MemberFeed::next_action`].
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// See [`MemberFeed::poll_listing`].
    ListConnections(BTreeSet<IpAddr>),
    /// Wait until the kernel has the desired state. If that fails, abandon the flush.
    AwaitKernel,
    /// Delete the conntrack entries of encrypted flows with these addresses, because
    /// NetworkPolicies accept every packet of a known flow. If that fails, abandon the flush.
    ForgetFlows(BTreeSet<IpAddr>),
    /// Find out whether the pod may have a connection to one of these new frontends, and call
    /// [`MemberFeed::handle_found_connections`].
    FindConnections(BTreeSet<IpAddr>),
    /// See [`MemberFeed::plan_adoption`].
    AdoptConnections,
    /// See [`MemberFeed::poll_keepalives`].
    SendKeepalives,
    /// Call [`MemberFeed::update_report`] with `force`.
    Report,
}

/// The progress of one flush. Run one at a time. It may be abandoned at any point, and the next one
/// repeats its work.
#[derive(Debug, Default)]
pub struct Flush {
    stage: Stage,
    /// The changes that the kernel had when it was first awaited.
    connections: u64,
    keys: u64,
    frontends: BTreeSet<IpAddr>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    ResetVacated,
    Apply,
    ForgetFlows,
    FindConnections,
    Adopt,
    Keepalives,
    ApplyResets,
    FinishResets,
    Report,
    Done,
}

impl MemberFeed {
    /// Returns `None` once every change before the flush applies.
    pub fn next_action(&mut self, flush: &mut Flush) -> Option<Action> {
        loop {
            let (next, action) = match flush.stage {
                _ if !self.is_started => return None,
                Stage::ResetVacated => {
                    let vacated = self.poll_listing().filter(|vacated| !vacated.is_empty());
                    (Stage::Apply, vacated.map(Action::ListConnections))
                }
                Stage::Apply => {
                    flush.connections = self.connections.revision;
                    flush.keys = self.keys.revision();
                    flush.frontends.clone_from(&self.connections.new_frontends);
                    (Stage::ForgetFlows, Some(Action::AwaitKernel))
                }
                Stage::ForgetFlows => {
                    let reused = self.keys.reused_addresses();
                    (
                        Stage::FindConnections,
                        (!reused.is_empty()).then_some(Action::ForgetFlows(reused)),
                    )
                }
                Stage::FindConnections => {
                    self.keys.install(flush.keys);
                    let frontends = std::mem::take(&mut flush.frontends);
                    if self.connections.handled_revision < flush.connections
                        || self.settings.is_none()
                    {
                        self.handle_found_connections(&frontends, self.settings.is_some());
                        (Stage::Adopt, None)
                    } else {
                        (
                            Stage::Adopt,
                            (!frontends.is_empty()).then_some(Action::FindConnections(frontends)),
                        )
                    }
                }
                Stage::Adopt => {
                    if !self.connections.needs_adoption {
                        return None;
                    }
                    (Stage::Keepalives, Some(Action::AdoptConnections))
                }
                Stage::Keepalives => {
                    (Stage::ApplyResets, self.poll_keepalives().then_some(Action::SendKeepalives))
                }
                Stage::ApplyResets => (Stage::FinishResets, Some(Action::AwaitKernel)),
                Stage::FinishResets => {
                    // A pod that leaves may lose its rules before the next tick.
                    let listing =
                        self.poll_listing().filter(|_| self.step == MigrationStep::InboundOnly);
                    (Stage::Report, listing.map(Action::ListConnections))
                }
                Stage::Report => (Stage::Done, Some(Action::Report)),
                Stage::Done => {
                    self.connections.handled_revision = flush.connections;
                    self.connections.needs_adoption = false;
                    return None;
                }
            };
            flush.stage = next;
            if action.is_some() {
                return action;
            }
        }
    }
}
