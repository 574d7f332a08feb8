//! What a member keeps of a [`FeedState`]. Each member of a node has its own, so its size matters.

use crds::feed::{FeedState, Update};

use crate::service_ports::ServicePorts;

#[derive(Debug, Default)]
pub struct GroupState {
    /// Everything but the Service ports.
    pub(crate) items: FeedState,
    pub(crate) ports: ServicePorts,
}

impl GroupState {
    /// Takes a snapshot. All that is kept is copied, after the old state has been freed. Parts of
    /// the snapshot would otherwise keep the pages around them in use.
    pub(crate) fn replace(&mut self, mut snapshot: FeedState) {
        self.items = FeedState::default();
        let ports = std::mem::take(&mut snapshot.ports);
        self.ports.replace(&ports);
        // Collecting fills the nodes of a B-tree. Parsing leaves them half empty.
        let members = std::mem::take(&mut snapshot.members);
        let keys = std::mem::take(&mut snapshot.keys);
        let lists = std::mem::take(&mut snapshot.peer_lists);
        self.items = FeedState {
            members: members.iter().copied().collect(),
            keys: keys.iter().map(|(network, key)| (*network, *key)).collect(),
            peer_lists: lists
                .iter()
                .map(|(id, list)| (*id, list.iter().cloned().collect()))
                .collect(),
            ..snapshot.clone()
        };
    }

    pub(crate) fn apply(&mut self, update: &Update) {
        self.ports.apply(update);
        self.items.apply(update);
        self.items.ports.clear();
    }

    pub(crate) fn to_snapshot(&self) -> FeedState {
        FeedState { ports: self.ports.to_mappings(), ..self.items.clone() }
    }
}

impl From<FeedState> for GroupState {
    fn from(snapshot: FeedState) -> Self {
        let mut state = Self::default();
        state.replace(snapshot);
        state
    }
}
