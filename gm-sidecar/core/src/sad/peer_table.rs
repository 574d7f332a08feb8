//! The public keys of the other members. Only the feed changes them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use crds::pair_keys::{Owner, PeerKey, PublicKey};
use ipnet::IpNet;

use super::ReplayTable;
use crate::esp::pair_keys::{PrivateKey, SharedSecret};
use crate::shared_map::SharedMap;

/// A peer with 16 queues and three keys can use five traffic classes.
const MAX_WINDOWS_PER_PEER: usize = 256;

/// Clones share memory, so that an update costs little.
#[derive(Clone, Default)]
pub struct PeerTable {
    own: Option<Arc<PrivateKey>>,
    /// By group ID and network.
    peers: SharedMap<(u32, IpNet), (Owner, Arc<PairPeer>)>,
    prefix_lengths: BTreeSet<u8>,
    revision: u64,
}

pub(crate) struct PairPeer {
    pub(crate) key: PublicKey,
    /// Set by the first packet, to `None` if the key is invalid.
    contact: OnceLock<Option<Arc<Contact>>>,
}

pub(super) struct Contact {
    pub(super) secret: SharedSecret,
    /// A peer can write any Sender-ID, so it must not share windows or their space with others.
    windows: Mutex<ReplayTable>,
}

impl PeerTable {
    pub fn new(own: PrivateKey) -> Self {
        Self { own: Some(Arc::new(own)), revision: 1, ..Self::default() }
    }

    pub fn own_key(&self) -> Option<PublicKey> {
        self.own.as_ref().map(|it| it.public())
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Keeps the replay windows if the key is the same.
    pub fn set(&mut self, group_id: u32, network: IpNet, key: Option<PeerKey>) {
        let old = self.peers.get(&(group_id, network));
        let entry = key.map(|PeerKey { owner, key }| match old {
            Some((_, peer)) if peer.key == key => (owner, Arc::clone(peer)),
            _ => (owner, Arc::new(PairPeer { key, contact: OnceLock::new() })),
        });
        self.peers.set((group_id, network), entry);
        self.prefix_lengths.insert(network.prefix_len());
        self.revision += 1;
    }

    /// Returns what [`Self::set`] stored for exactly this network.
    pub fn get(&self, group_id: u32, network: IpNet) -> Option<PeerKey> {
        let (owner, peer) = self.peers.get(&(group_id, network))?;
        Some(PeerKey::new(*owner, peer.key))
    }

    /// Returns the group ID and the network of each key.
    pub fn networks(&self) -> impl Iterator<Item = (u32, IpNet)> {
        self.peers.iter().map(|(entry, _)| *entry)
    }

    pub fn key(&self, group_id: u32, address: IpAddr) -> Option<PublicKey> {
        self.find(group_id, address).map(|peer| peer.key)
    }

    pub(crate) fn find(&self, group_id: u32, address: IpAddr) -> Option<&Arc<PairPeer>> {
        let mut longest_first = self.prefix_lengths.iter().rev();
        longest_first.find_map(|length| {
            let network = IpNet::new(address, *length).ok()?.trunc();
            self.peers.get(&(group_id, network)).map(|(_, peer)| peer)
        })
    }

    pub(super) fn contact<'a>(&self, peer: &'a PairPeer) -> Option<&'a Arc<Contact>> {
        let agree = || {
            Some(Arc::new(Contact {
                secret: self.own.as_ref()?.agree(&peer.key)?,
                windows: Mutex::new(ReplayTable::new(MAX_WINDOWS_PER_PEER)),
            }))
        };
        peer.contact.get_or_init(agree).as_ref()
    }

    pub(super) fn contacts(&self) -> impl Iterator<Item = &Arc<Contact>> {
        self.peers.iter().filter_map(|(_, (_, peer))| peer.contact.get()?.as_ref())
    }
}

impl Contact {
    #[inline]
    pub(super) fn lock_windows(&self) -> MutexGuard<'_, ReplayTable> {
        self.windows.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialEq for PairPeer {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Eq for PairPeer {}
