//! Decides how key servers with `emptyDir` volumes regain a quorum after they lose their pods.
//!
//! Only reports count. A silent key server may still have its data, and a quorum with others.

use std::cmp::Reverse;

use crds::admin::status::ServerRole;

use super::observed_state::ObservedKeyServers;
use super::rollout::RolloutGoal;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    /// Ask the key server with this ordinal to become the only voter. It refuses unless a majority
    /// of its voters report empty data to it as well.
    RecoverFrom(usize),
    /// Delete this pod. It was being added to a cluster that has since lost its quorum, so it can
    /// neither recover that cluster nor start another.
    Empty(usize),
}

pub fn plan_recovery(goal: &RolloutGoal, observed: &ObservedKeyServers) -> Option<RecoveryStep> {
    let servers = || observed.servers.iter();
    // Two survivors must never both recover, so the one that was asked before has to respond.
    let all_respond =
        (0..observed.set.as_ref()?.replicas).all(|ordinal| observed.servers.contains_key(&ordinal));
    if !all_respond || servers().any(|(_, status)| status.role != ServerRole::NoQuorum) {
        return None;
    }
    if let Some((ordinal, _)) = servers().find(|(_, status)| status.is_being_added) {
        return goal.leaderless.then_some(RecoveryStep::Empty(*ordinal));
    }
    servers().find(|(_, status)| status.formation.is_none())?;
    // A recovery raises the term, so a key server that has begun one is chosen again.
    servers()
        .filter(|(_, status)| status.formation.is_some())
        .max_by_key(|(ordinal, status)| (status.term, status.applied_index, Reverse(**ordinal)))
        .map(|(ordinal, _)| RecoveryStep::RecoverFrom(*ordinal))
}

#[cfg(test)]
mod tests {
    use crds::admin::status::ServerStatus;

    use super::RecoveryStep::{Empty, RecoverFrom};
    use super::*;
    use crate::key_server::observed_state::ObservedStatefulSet;

    fn empty() -> Option<ServerStatus> {
        Some(ServerStatus::new("ks", ServerRole::NoQuorum))
    }

    fn survivor(term: u64, applied_index: u64) -> Option<ServerStatus> {
        Some(ServerStatus {
            formation: Some("cluster".to_owned()),
            term,
            applied_index,
            ..empty()?
        })
    }

    fn plan(leaderless: bool, servers: &[Option<ServerStatus>]) -> Option<RecoveryStep> {
        let goal = RolloutGoal {
            replicas: servers.len(),
            template_hash: String::new(),
            bootstrapped: true,
            retained_replicas: 0,
            leaderless,
        };
        let responses = servers.iter().cloned().enumerate();
        let observed = ObservedKeyServers {
            set: Some(ObservedStatefulSet {
                replicas: servers.len(),
                ..ObservedStatefulSet::default()
            }),
            servers: responses.filter_map(|(ordinal, status)| Some((ordinal, status?))).collect(),
            ..ObservedKeyServers::default()
        };
        plan_recovery(&goal, &observed)
    }

    #[test]
    fn recovers_from_the_newest_survivor_or_the_one_that_has_begun() {
        let lagging = [empty(), survivor(3, 8), empty(), survivor(3, 9), empty()];
        assert_eq!(plan(false, &lagging), Some(RecoverFrom(3)));
        let restarted = [empty(), survivor(900, 0), empty(), survivor(3, 9), empty()];
        assert_eq!(plan(false, &restarted), Some(RecoverFrom(1)));
    }

    #[test]
    fn never_recovers_on_silence_or_beside_a_primary() {
        let secondary =
            survivor(3, 9).map(|status| ServerStatus { role: ServerRole::Secondary, ..status });
        for servers in [
            [survivor(3, 9), None, None],
            [survivor(3, 9), empty(), None],
            [survivor(3, 9), survivor(3, 9), survivor(3, 9)],
            [secondary, empty(), empty()],
            [empty(), empty(), empty()],
        ] {
            assert_eq!(plan(true, &servers), None, "{servers:?}");
        }
    }

    #[test]
    fn empties_a_key_server_that_no_leader_finishes_adding() {
        let half_added =
            survivor(3, 1).map(|status| ServerStatus { is_being_added: true, ..status });
        let servers = [survivor(3, 9), empty(), half_added];
        assert_eq!(plan(false, &servers), None);
        assert_eq!(plan(true, &servers), Some(Empty(2)));
    }
}
