//! The pair keys that one thread has derived for one direction.
//!
//! Nonces are counted for the TEK, and replay windows belong to the peer. A cipher therefore has no
//! state, and deriving it again is harmless.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use super::peer_table::{Contact, PairPeer};
use super::{InstalledDataPlane, InstalledSa, PeerTable};
use crate::esp::{PacketAead, Spi};
use crate::ip::Family;
use crate::ip::flow::{Flow, address_to_u128};
use crate::ip::header::{FragmentKind, Header};
use crate::spd::is_member_probe;

const RECENT_SLOTS: usize = 256;

pub(super) struct PairCipher {
    pub(super) aead: Box<dyn PacketAead>,
    pub(super) salt: [u8; 4],
    pub(super) contact: Arc<Contact>,
    peer: Weak<PairPeer>,
}

/// The SA's SPI and group index, and the peer.
type CacheKey<T> = (Spi, u16, T);

#[derive(Default)]
pub(super) struct PairCiphers {
    peers: PeerTable,
    is_outbound: bool,
    generation: u64,
    /// By the peer's address in memory, which the cipher's weak reference reserves.
    all: BTreeMap<CacheKey<usize>, Arc<PairCipher>>,
    /// Indexed by the last byte of the peer's IP address. Empty until pair keys are used.
    recent: Vec<Option<(CacheKey<IpAddr>, Arc<PairCipher>)>>,
}

impl PairCiphers {
    pub(super) fn outbound() -> Self {
        Self { is_outbound: true, ..Self::default() }
    }

    pub(super) fn peers(&self) -> &PeerTable {
        &self.peers
    }

    /// Erases the keys of departed peers, and all keys if the SAs have changed.
    #[inline]
    pub(super) fn update(&mut self, installed: &InstalledDataPlane, peers: &PeerTable) {
        if self.peers.revision() != peers.revision() {
            self.peers = peers.clone();
            self.recent.clear();
            self.all.retain(|_, it| it.peer.strong_count() > 0);
        }
        self.check_generation(installed);
    }

    #[inline]
    fn check_generation(&mut self, installed: &InstalledDataPlane) {
        if self.generation != installed.generation() {
            (self.generation, self.all, self.recent) =
                (installed.generation(), BTreeMap::new(), Vec::new());
        }
    }

    #[inline]
    pub(super) fn get(
        &mut self,
        installed: &InstalledDataPlane,
        sa: &InstalledSa,
        address: IpAddr,
    ) -> Option<&Arc<PairCipher>> {
        self.check_generation(installed);
        let slot = address_to_u128(address) as usize % RECENT_SLOTS;
        let key = (sa.spi, sa.group, address);
        if !matches!(self.recent.get(slot), Some(Some((known, _))) if *known == key) {
            let cipher = self.find_or_derive(installed.group_id(sa.group), sa, address)?;
            self.recent.resize(RECENT_SLOTS, None);
            *self.recent.get_mut(slot)? = Some((key, cipher));
        }
        Some(&self.recent.get(slot)?.as_ref()?.1)
    }

    #[cold]
    fn find_or_derive(
        &mut self,
        group_id: u32,
        sa: &InstalledSa,
        address: IpAddr,
    ) -> Option<Arc<PairCipher>> {
        let ((secret, new_cipher), peer) =
            (sa.pairs.as_ref()?, self.peers.find(group_id, address)?);
        let own = self.peers.own_key()?;
        let contact = self.peers.contact(peer)?;
        let derive = || {
            let key = if self.is_outbound {
                secret.pair_key(&contact.secret, &own, &peer.key)
            } else {
                secret.pair_key(&contact.secret, &peer.key, &own)
            };
            Arc::new(PairCipher {
                aead: new_cipher(&key),
                salt: key.salt(),
                contact: Arc::clone(contact),
                peer: Arc::downgrade(peer),
            })
        };
        Some(Arc::clone(
            self.all.entry((sa.spi, sa.group, Arc::as_ptr(peer).addr())).or_insert_with(derive),
        ))
    }
}

/// Returns the length of an IP header and a UDP header.
pub(super) const fn hello_len(family: Family) -> usize {
    match family {
        Family::V4 => 28,
        Family::V6 => 48,
    }
}

#[inline]
pub(super) fn is_hello(header: &Header) -> bool {
    header.total_length == hello_len(header.family)
        && header.fragment == FragmentKind::Whole
        && is_member_probe(&Flow::from_header(header))
}
