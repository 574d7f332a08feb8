//! Per-peer tracking of authenticated IKE SAs. A limit per identity keeps a single peer from
//! filling the IKE SA table.

use std::collections::{BTreeMap, BTreeSet};

use crate::wire::{IdType, Identification};

/// Authenticated IKE SAs, grouped by peer identity. A lower SA identifier means an older SA.
pub struct PeerSaTable<Name = u64> {
    by_identity: BTreeMap<Identification, BTreeSet<Name>>,
}

impl<Name> Default for PeerSaTable<Name> {
    fn default() -> Self {
        Self { by_identity: BTreeMap::new() }
    }
}

/// Lowercases FQDN and email identities, because authentication treats them as case-insensitive.
fn normalize_identity(identity: &Identification) -> Identification {
    let mut peer = identity.clone();
    if matches!(peer.id_type, IdType::FQDN | IdType::RFC822_ADDRESS) {
        peer.data.make_ascii_lowercase();
    }
    peer
}

impl<Name: Ord + Copy> PeerSaTable<Name> {
    /// Adds an IKE SA for a peer. If the peer now exceeds `limit`, returns its oldest SA for the
    /// caller to evict. The new SA is never chosen.
    pub fn insert(&mut self, identity: &Identification, id: Name, limit: usize) -> Option<Name> {
        let sas = self.by_identity.entry(normalize_identity(identity)).or_default();
        sas.insert(id);
        let oldest = sas.iter().copied().find(|other| *other != id);
        oldest.filter(|_| sas.len() > limit)
    }

    /// Removes an IKE SA from the table.
    pub fn remove(&mut self, identity: &Identification, id: Name) {
        let peer = normalize_identity(identity);
        if let Some(sas) = self.by_identity.get_mut(&peer) {
            sas.remove(&id);
            if sas.is_empty() {
                self.by_identity.remove(&peer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_over_limit_evicts_only_its_own_oldest_sa() {
        let one = Identification::from_fqdn("m-1");
        let same = Identification::from_fqdn("M-1");
        let other = Identification::from_fqdn("m-2");
        let mut peers = PeerSaTable::default();
        assert_eq!(peers.insert(&other, 1, 2), None);
        assert_eq!(peers.insert(&one, 3, 2), None);
        assert_eq!(peers.insert(&same, 4, 2), None);
        // SA 2 is the peer's oldest but authenticates last, and must not evict itself.
        assert_eq!(peers.insert(&one, 2, 2), Some(3));
        peers.remove(&same, 3);
        assert_eq!(peers.insert(&one, 5, 2), Some(2));
        for serial in [2, 4, 5] {
            peers.remove(&one, serial);
        }
        assert_eq!(peers.by_identity.len(), 1);
    }
}
