//! Key server failover order.
//!
//! The member tries the key servers in order of preference until a registration succeeds. A round
//! is one iteration over the list. Unresponsive servers move to the end of the list for the next
//! round.

use std::net::SocketAddr;

/// The key servers of a group, in failover order. Tracks which server to try next.
#[derive(Debug, Clone)]
pub(super) struct KeyServerList {
    /// The key servers in order of preference.
    preferred: Vec<SocketAddr>,
    /// The key servers in the order of the current round.
    servers: Vec<SocketAddr>,
    /// The key servers that did not respond in the current round.
    unresponsive: Vec<SocketAddr>,
    position: usize,
    rounds: u32,
}

impl KeyServerList {
    /// Creates the list from `servers`, given in order of preference.
    pub(super) fn new(servers: Vec<SocketAddr>) -> Self {
        Self {
            preferred: servers.clone(),
            servers,
            unresponsive: Vec::new(),
            position: 0,
            rounds: 0,
        }
    }

    /// Returns the key server to try now, or `None` if the list is empty.
    pub(super) fn current(&self) -> Option<SocketAddr> {
        self.servers.get(self.position).copied()
    }

    /// Returns the number of failed rounds since the last [`KeyServerList::reset`]. A round tries
    /// each key server once.
    pub(super) fn failed_round_count(&self) -> u32 {
        self.rounds
    }

    /// Advances to the next key server. Returns `false` if this wraps around to the start of the
    /// list.
    ///
    /// `responded` indicates whether the key server that just failed sent any response.
    pub(super) fn advance_to_next_server(&mut self, responded: bool) -> bool {
        self.unresponsive.extend(self.current().filter(|_| !responded));
        self.position += 1;
        if self.position < self.servers.len() {
            return true;
        }
        let rounds = self.rounds.saturating_add(1);
        let unresponsive = std::mem::take(&mut self.unresponsive);
        self.reset();
        self.servers.sort_by_key(|server| unresponsive.contains(server));
        self.rounds = rounds;
        false
    }

    /// Resets the list to the most preferred key server.
    pub(super) fn reset(&mut self) {
        *self = Self::new(std::mem::take(&mut self.preferred));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tries_servers_in_order_and_counts_rounds() {
        let servers: Vec<SocketAddr> =
            ["10.0.0.1:848", "10.0.0.2:848"].map(|text| text.parse().expect("address")).to_vec();
        let mut list = KeyServerList::new(servers.clone());
        assert_eq!(list.current(), Some(servers[0]));
        assert!(list.advance_to_next_server(true));
        assert_eq!(list.current(), Some(servers[1]));
        assert!(!list.advance_to_next_server(true));
        assert_eq!((list.current(), list.failed_round_count()), (Some(servers[0]), 1));
        list.advance_to_next_server(true);
        list.reset();
        assert_eq!((list.current(), list.failed_round_count()), (Some(servers[0]), 0));
    }

    #[test]
    fn unresponsive_servers_go_last_in_next_round() {
        let servers: Vec<SocketAddr> =
            (1..=4).map(|last| SocketAddr::from(([10, 0, 0, last], 848))).collect();
        let mut list = KeyServerList::new(servers.clone());
        let mut round = |responses: [bool; 4]| {
            responses.map(|responded| {
                let tried = list.current().expect("a key server");
                list.advance_to_next_server(responded);
                servers.iter().position(|server| *server == tried)
            })
        };
        assert_eq!(round([false, true, false, true]), [0, 1, 2, 3].map(Some));
        assert_eq!(round([true; 4]), [1, 3, 0, 2].map(Some));
        assert_eq!(round([true; 4]), [0, 1, 2, 3].map(Some));
    }
}
