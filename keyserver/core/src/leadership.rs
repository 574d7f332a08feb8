//! Selects the preferred primary among the key servers. Raft elects the leader, and this module
//! decides whether to request a leader transfer.

use std::cmp::Reverse;
use std::net::IpAddr;

/// The primary's view of one key server in the Raft cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct View {
    /// Raft node ID.
    pub node: u64,
    /// Priority from 1 to 100. The key server with the highest priority is the preferred primary.
    pub priority: u8,
    /// Tie-breaker for equal priorities: the highest address wins.
    pub address: IpAddr,
    pub voter: bool,
    /// Whether the key server is responsive and has every committed log entry.
    pub caught_up: bool,
}

/// The decision of a newly elected Raft leader on whether to transfer leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Succession {
    Keep,
    /// Transfer leadership to the node with this ID.
    HandTo(u64),
    /// Wait for a preferred key server that has not caught up yet.
    Wait,
}

/// Returns the Raft voters, most preferred first: by priority, then by address.
fn preference(views: &[View]) -> Vec<&View> {
    let mut voters: Vec<&View> = views.iter().filter(|view| view.voter).collect();
    voters.sort_by_key(|view| Reverse((view.priority, view.address)));
    voters
}

/// Decides whether the newly elected leader `own_node` transfers leadership.
///
/// With `wait_for_preferred`, the leader waits for a preferred key server to catch up. Otherwise
/// only key servers that have caught up are considered.
pub fn succession(views: &[View], own: u64, patient: bool) -> Succession {
    for view in preference(views) {
        if view.node == own {
            return Succession::Keep;
        }
        if view.caught_up {
            return Succession::HandTo(view.node);
        }
        if patient {
            return Succession::Wait;
        }
    }
    Succession::Keep
}

/// Returns the node that should take over when the primary `own_node` steps down or shuts down.
pub fn successor(views: &[View], own: u64) -> Option<u64> {
    let able = |view: &&View| view.caught_up && view.node != own;
    preference(views)
        .into_iter()
        .find(able)
        .map(|view| view.node)
}

/// Returns whether a subset of `witnesses` nodes overlaps every majority of a cluster with `voters`
/// nodes.
pub const fn in_every_majority(witnesses: usize, voters: usize) -> bool {
    witnesses * 2 >= voters
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(node: u64, priority: u8, last: u8) -> View {
        View {
            node,
            priority,
            address: IpAddr::from([172, 20, 0, last]),
            voter: true,
            caught_up: true,
        }
    }

    // GET VPN row 54
    #[test]
    fn the_highest_priority_is_preferred_and_the_highest_address_breaks_ties() {
        let nodes = |views: &[View]| -> Vec<u64> {
            preference(views).iter().map(|view| view.node).collect()
        };
        assert_eq!(
            nodes(&[view(1, 90, 9), view(2, 100, 1), view(3, 100, 2)]),
            [3, 2, 1]
        );
        // Addresses are compared numerically. A string comparison would rank 9 above 10.
        assert_eq!(nodes(&[view(1, 100, 9), view(2, 100, 10)]), [2, 1]);
    }

    #[test]
    fn whoever_is_elected_hands_over_to_the_highest_priority_that_is_up_to_date() {
        let mut views = [view(1, 100, 1), view(2, 95, 2), view(3, 90, 3)];
        assert_eq!(succession(&views, 3, true), Succession::HandTo(1));
        assert_eq!(succession(&views, 1, true), Succession::Keep);
        views[0].caught_up = false;
        assert_eq!(succession(&views, 3, true), Succession::Wait);
        assert_eq!(succession(&views, 3, false), Succession::HandTo(2));
        assert_eq!(succession(&views, 2, false), Succession::Keep);
        // A leader never waits for a key server with a lower priority.
        views[1].caught_up = false;
        assert_eq!(succession(&views, 1, true), Succession::Keep);
    }

    #[test]
    fn a_learner_or_one_that_lags_is_never_asked() {
        let mut views = [view(1, 100, 1), view(2, 95, 2), view(3, 90, 3)];
        views[0].voter = false;
        views[1].caught_up = false;
        assert_eq!(successor(&views, 4), Some(3));
        assert_eq!(successor(&views, 3), None);
        assert_eq!(succession(&views, 3, false), Succession::Keep);
    }
}
