//! Chooses which key server should be the primary (Raft leader). If Raft elects a different one,
//! this module decides whether to transfer leadership.

use std::cmp::Reverse;
use std::net::IpAddr;

/// A key server in the Raft cluster, as seen by the current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderCandidate {
    /// Raft node ID.
    pub node: u64,
    /// Priority from 1 to 100. The key server with the highest priority is preferred as Raft
    /// leader.
    pub priority: u8,
    /// Tie-breaker for equal priorities: the highest address wins.
    pub address: IpAddr,
    pub voter: bool,
    /// Whether the key server is responsive and has every committed log entry.
    pub caught_up: bool,
}

/// Whether a newly elected Raft leader keeps or transfers leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderDecision {
    Keep,
    /// Transfer leadership to the node with this ID.
    TransferTo(u64),
    /// Wait until a more preferred key server has caught up with the Raft log.
    Wait,
}

/// Returns the Raft voters, most preferred first: by priority, then by address.
fn rank_voters(candidates: &[LeaderCandidate]) -> Vec<&LeaderCandidate> {
    let mut voters: Vec<&LeaderCandidate> =
        candidates.iter().filter(|candidate| candidate.voter).collect();
    voters.sort_by_key(|candidate| Reverse((candidate.priority, candidate.address)));
    voters
}

/// Decides whether a newly elected Raft leader should transfer leadership to a higher-ranked key
/// server.
///
/// A candidate is normally skipped if its Raft log is behind. If `wait_for_preferred` is set, the
/// leader waits for that candidate to catch up.
pub fn decide_leader_transfer(
    candidates: &[LeaderCandidate],
    own_node: u64,
    wait_for_preferred: bool,
) -> LeaderDecision {
    for candidate in rank_voters(candidates) {
        if candidate.node == own_node {
            return LeaderDecision::Keep;
        }
        if candidate.caught_up {
            return LeaderDecision::TransferTo(candidate.node);
        }
        if wait_for_preferred {
            return LeaderDecision::Wait;
        }
    }
    LeaderDecision::Keep
}

/// Returns the node that should become Raft leader when this node steps down or shuts down.
pub fn choose_successor(candidates: &[LeaderCandidate], own_node: u64) -> Option<u64> {
    let is_eligible =
        |candidate: &&LeaderCandidate| candidate.caught_up && candidate.node != own_node;
    rank_voters(candidates).into_iter().find(is_eligible).map(|candidate| candidate.node)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(node: u64, priority: u8, last_byte: u8) -> LeaderCandidate {
        LeaderCandidate {
            node,
            priority,
            address: IpAddr::from([172, 20, 0, last_byte]),
            voter: true,
            caught_up: true,
        }
    }

    // GET VPN row 54
    #[test]
    fn the_highest_priority_is_preferred_and_the_highest_address_breaks_ties() {
        let nodes = |candidates: &[LeaderCandidate]| -> Vec<u64> {
            rank_voters(candidates).iter().map(|view| view.node).collect()
        };
        assert_eq!(
            nodes(&[candidate(1, 90, 9), candidate(2, 100, 1), candidate(3, 100, 2)]),
            [3, 2, 1]
        );
        // Addresses are compared numerically. A string comparison would rank 9 above 10.
        assert_eq!(nodes(&[candidate(1, 100, 9), candidate(2, 100, 10)]), [2, 1]);
    }

    #[test]
    fn leader_transfers_to_highest_priority_caught_up_voter() {
        let mut candidates = [candidate(1, 100, 1), candidate(2, 95, 2), candidate(3, 90, 3)];
        assert_eq!(decide_leader_transfer(&candidates, 3, true), LeaderDecision::TransferTo(1));
        assert_eq!(decide_leader_transfer(&candidates, 1, true), LeaderDecision::Keep);
        candidates[0].caught_up = false;
        assert_eq!(decide_leader_transfer(&candidates, 3, true), LeaderDecision::Wait);
        assert_eq!(decide_leader_transfer(&candidates, 3, false), LeaderDecision::TransferTo(2));
        assert_eq!(decide_leader_transfer(&candidates, 2, false), LeaderDecision::Keep);
        // A leader never waits for a key server with a lower priority.
        candidates[1].caught_up = false;
        assert_eq!(decide_leader_transfer(&candidates, 1, true), LeaderDecision::Keep);
    }

    #[test]
    fn never_transfers_to_learner_or_lagging_voter() {
        let mut candidates = [candidate(1, 100, 1), candidate(2, 95, 2), candidate(3, 90, 3)];
        candidates[0].voter = false;
        candidates[1].caught_up = false;
        assert_eq!(choose_successor(&candidates, 4), Some(3));
        assert_eq!(choose_successor(&candidates, 3), None);
        assert_eq!(decide_leader_transfer(&candidates, 3, false), LeaderDecision::Keep);
    }
}
