//! Evicts members again after a snapshot restore has undone their eviction (ADR 16).
//!
//! An eviction bans a member from a group. Key servers that are restored from a disk or VM snapshot
//! lose all evictions made since that snapshot.
//!
//! If its peers were restored, this key server discards its Raft log and adopts their state. It
//! first saves its own list of evictions. It then proposes the missing evictions to Raft again,
//! even if it is not the leader. The survivor of a lost majority gets such a list with the request
//! to recover. Neither admits members until it is done.

use std::time::Instant;

use gikev2::Entropy;
use serde::{Deserialize, Serialize};

use super::KeyServer;
use crate::audit::AuditEvent;
use crate::identity::MemberIdentity;
use crate::rekey::plan::KeyChange;
use crate::state::command::{Action, CommandKey};

/// An identity that is evicted from a group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Eviction {
    /// Name of the group.
    pub group: String,
    pub identity: MemberIdentity,
}

/// Evictions to reapply, because restoring a disk or VM snapshot may have removed them from the
/// replicated state.
#[derive(Debug, Default)]
pub(super) struct LostEvictions {
    pending: Vec<Eviction>,
    in_flight: Option<CommandKey>,
}

impl LostEvictions {
    pub(super) fn has_group(&self, name: &str) -> bool {
        self.pending.iter().any(|eviction| eviction.group == name)
    }
}

impl KeyServer {
    /// Returns all known evictions, including those waiting to be reapplied after a disk or VM
    /// snapshot was restored.
    pub fn evictions(&self) -> Vec<Eviction> {
        let mut all = self.lost_evictions.pending.clone();
        for group in self.state.groups().values() {
            all.extend(group.members.evicted_identities().iter().map(|identity| Eviction {
                group: group.policy.name.clone(),
                identity: identity.clone(),
            }));
        }
        all.sort();
        all.dedup();
        all
    }

    /// Queues evictions to reapply once this key server's state is up to date. Evictions that are
    /// already in the replicated state are skipped.
    pub fn queue_lost_evictions(&mut self, evictions: Vec<Eviction>) {
        self.lost_evictions.pending = evictions;
    }

    /// Returns whether any eviction from [`Self::queue_lost_evictions`] still has to be reapplied.
    pub fn is_restoring_evictions(&self) -> bool {
        !self.lost_evictions.pending.is_empty()
    }

    /// Proposes one Raft command to reapply an eviction that a snapshot restore has undone.
    ///
    /// An eviction is a rekey that removes a registered member. If the member is registered, this
    /// function proposes that rekey. If not, it registers a placeholder with the member's identity,
    /// and a later call evicts the placeholder.
    pub(super) fn reapply_lost_evictions(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let is_witness = self.is_witness();
        let lost = &mut self.lost_evictions;
        let in_flight = lost.in_flight.as_ref();
        if !is_witness || in_flight.is_some_and(|key| self.proposals.contains(key)) {
            return;
        }
        lost.pending.retain(|eviction| {
            let group = self.state.group_by_name(&eviction.group);
            group.is_some_and(|(_, group)| {
                !group.members.evicted_identities().contains(&eviction.identity)
            })
        });
        let Some(Eviction { group, identity }) = lost.pending.first().cloned() else {
            return;
        };
        let state = self.state.group_by_name(&group);
        let Some((group_id, state)) = state.filter(|(_, state)| state.can_start_key_change())
        else {
            return;
        };
        if state.members.find_by_identity(&identity).is_none() {
            let key = self.register_placeholder_member(now, group_id, identity, entropy);
            self.lost_evictions.in_flight = Some(key);
            return;
        }
        let name = identity.to_string();
        let others = Vec::new();
        let change = KeyChange::Evict { identity, others };
        match self.create_rekey_planner(now, group_id).build_rekey(&change, entropy) {
            Ok(None) => {}
            Ok(Some(rekey)) => {
                let key = self.propose_action(now, Action::Rekey(Box::new(rekey)), entropy);
                self.lost_evictions.in_flight = Some(key);
                self.audit.push_back(AuditEvent::EvictionReapplied { group, identity: name });
            }
            Err(error) => self.audit.push_back(AuditEvent::PlanFailed { group, error }),
        }
    }
}
