//! Who among the cooperative key servers should be primary. The consensus decides who is; this decides whether to
//! ask it for somebody else.

use std::cmp::Reverse;
use std::net::IpAddr;

/// A key server as the primary sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct View {
    /// Its node in the consensus.
    pub node: u64,
    /// 1 to 100; the highest should be primary.
    pub priority: u8,
    /// Address that breaks ties: the highest wins.
    pub address: IpAddr,
    pub voter: bool,
    /// Whether it answers and has every committed entry.
    pub caught_up: bool,
}

/// What a key server does that was just elected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Succession {
    Keep,
    /// It hands leadership to this node.
    HandTo(u64),
    /// It waits for one that should lead and is not there yet.
    Wait,
}

/// The key servers that may be primary, the preferred one first: by priority, then by address.
fn preference(views: &[View]) -> Vec<&View> {
    let mut voters: Vec<&View> = views.iter().filter(|view| view.voter).collect();
    voters.sort_by_key(|view| Reverse((view.priority, view.address)));
    voters
}

/// What `own` does after its election. With patience it waits for one that would be preferred; without, only those that are
/// caught up count.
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

/// To whom the primary `own` hands leadership when it is to step down or its process ends.
pub fn successor(views: &[View], own: u64) -> Option<u64> {
    let able = |view: &&View| view.caught_up && view.node != own;
    preference(views)
        .into_iter()
        .find(able)
        .map(|view| view.node)
}

/// Returns whether every majority of `voters` contains at least one of `witnesses` among them.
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
        // Addresses are compared as numbers: as text, 9 would be above 10.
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
        // Nobody waits for one of lower priority.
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
