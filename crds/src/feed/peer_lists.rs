//! The addresses of the members that a rule of a NetworkPolicy selects.
//!
//! A member's configuration only names its lists, so a replaced pod changes no configuration. Equal
//! rules share a list. A subscriber gets only the lists of its own pods, in updates that carry
//! nothing else. They follow a snapshot, and precede the update of the roster that caused them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use crate::member_config::network_policies::PeerListId;
use crate::pair_keys::Owner;
use crate::services::ServiceProtocol;

/// Lists by ID.
///
/// In [`Update::remove`](super::Update::remove), an empty list stands for the whole list. An update
/// that replaces a list removes it in this way, and adds all its entries.
pub type PeerLists = BTreeMap<PeerListId, BTreeSet<ListedPeer>>;

/// The lists that each pod may read, by the pod's UID.
pub type PeerListReaders = BTreeMap<String, BTreeSet<PeerListId>>;

/// An address of a selected pod. Lists are sorted by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ListedPeer {
    /// The address.
    pub address: IpAddr,
    /// The selected pod. With pair keys, the entry counts only while this pod has the address.
    pub owner: Owner,
    /// What a named port of an egress rule means in this pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<(ServiceProtocol, u16)>,
}

constructors! {
    ListedPeer(address: IpAddr, owner: Owner) { port }
}

pub(super) fn apply(lists: &mut PeerLists, remove: &PeerLists, add: &PeerLists) {
    for (id, removed) in remove {
        if removed.is_empty() {
            lists.remove(id);
        } else if let Some(list) = lists.get_mut(id) {
            for peer in removed {
                list.remove(peer);
            }
        }
    }
    for (id, added) in add {
        lists.entry(*id).or_default().extend(added);
    }
}
