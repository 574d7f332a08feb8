//! Gives the data path the members to which it sends copies of multicast packets.

use super::{Feed, Running, State};
use crate::config::Config;
use crate::datapath::MulticastReplication;

#[derive(Default)]
pub(super) struct Multicast {
    configured: MulticastReplication,
    /// The groups whose receivers are their roster.
    roster_groups: Vec<u32>,
}

impl Feed {
    pub(crate) fn set_multicast_replication(&self, config: &Config, is_pod: bool) {
        let groups = config.groups.iter().filter(|group| group.replicates_to_roster);
        let mut state = self.lock_state();
        state.multicast = Multicast {
            configured: config.multicast_replication(is_pod),
            roster_groups: groups.map(|group| group.group_id).collect(),
        };
        if let Ok(running) = self.running() {
            state.publish_receivers(running);
        }
    }
}

impl State {
    pub(super) fn follow_roster_receivers(&self, running: &Running) {
        if !self.multicast.roster_groups.is_empty() {
            self.publish_receivers(running);
        }
    }

    fn publish_receivers(&self, running: &Running) {
        let mut replication = self.multicast.configured.clone();
        for id in &self.multicast.roster_groups {
            let members = self.feed.group_state(*id).into_iter().flat_map(|state| &state.members);
            let others = members.filter(|address| !self.rules.addresses.contains(address));
            replication.destinations.insert(*id, others.copied().collect());
        }
        running.peers.set_multicast_replication(replication);
    }
}
