//! Recovers a Raft cluster after a majority of the voters has lost its data.
//!
//! One surviving key server makes itself the only voter and restarts. Its state may be outdated, so
//! it replaces all keys (ADR 16). It then adds the other key servers as usual.
//!
//! A second survivor may have a longer log that conflicts with the recovered log. Raft detects
//! conflicting entries by their terms. The recovering key server therefore also raises its term to
//! the current Unix time.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use keyserver_core::server::Eviction;

use super::handles::RaftHandle;
use super::role::Role;
use super::state_machine::Application;
use super::transport::IdentityResponse;
use crate::raft_types::{Membership, NodeId};

/// The reason why a key server refuses to recover the cluster.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(
        "this key server has no data; send the recovery request to a key server that kept its data directory"
    )]
    NoData,
    #[error("the key servers have a quorum and need no recovery")]
    HasQuorum,
    #[error(
        "cannot recover the cluster: the unreachable key servers may still have a quorum; start them with empty data directories, or use --force if they are stopped permanently"
    )]
    MajorityMayExist,
}

impl<A: Application> RaftHandle<A> {
    /// Requests a restart of this key server as the only Raft voter. With `force`, unreachable key
    /// servers are assumed to have lost their data. It then repeats those `evictions` that it lacks.
    pub async fn request_recovery(
        &self,
        force: bool,
        evictions: Vec<Eviction>,
    ) -> Result<(), RecoveryError> {
        let stored = self.membership();
        let own_id = self.store.node_id();
        let membership = stored.membership();
        if membership.get_node(&own_id).is_none() {
            return Err(RecoveryError::NoData);
        }
        let mut addresses = self.configured_servers.borrow().peer_addresses();
        let peers = membership.nodes().filter(|(id, _)| **id != own_id);
        addresses.extend(peers.map(|(_, node)| node.raft_address.clone()));
        let timeout = self.timing.election_maximum * 2;
        let queries = addresses.iter().map(|it| self.peers.query_identity(it, timeout));
        let responses: Vec<_> = join_all(queries).await.into_iter().flatten().collect();

        let responds = |id| id == own_id || responses.iter().any(|it| it.node_id == id);
        let has_primary = matches!(
            *self.role.borrow(),
            Role::Primary { .. } | Role::Replica { primary: Some(_) }
        );
        if !is_majority_lost(membership, &responses) {
            if has_primary || has_majority(membership, responds) {
                return Err(RecoveryError::HasQuorum);
            }
            if !force {
                return Err(RecoveryError::MajorityMayExist);
            }
        }
        // Keep the other nodes as learners. The new leader replaces those that lost their data.
        let nodes: BTreeMap<_, _> =
            membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
        let recovered = Membership::new(vec![BTreeSet::from([own_id])], nodes)
            .map_err(|_| RecoveryError::NoData)?;
        self.recovery.send_replace(Some((recovered, evictions)));
        Ok(())
    }
}

/// Returns whether so many voters have lost their data that no leader can ever be elected.
///
/// A voter has lost its data if a new node with an empty log responds under the voter's name.
pub(super) fn is_majority_lost(membership: &Membership, responses: &[IdentityResponse]) -> bool {
    let is_lost = |id| {
        let name = membership.get_node(&id).map(|node| &node.name);
        responses
            .iter()
            .any(|it| Some(&it.node.name) == name && it.node_id != id && !it.initialised)
    };
    !has_majority(membership, |id| !is_lost(id))
}

fn has_majority(membership: &Membership, is_present: impl Fn(NodeId) -> bool) -> bool {
    let mut voter_sets = membership.get_joint_config().iter();
    voter_sets.all(|voters| voters.iter().filter(|id| is_present(**id)).count() * 2 > voters.len())
}
