//! Knows the addresses with which a pod has no flow, so that an unrelated event lists nothing.
//!
//! A flow or connection either existed at the last listing, or has begun since, and the kernel has
//! then [recorded](gm_firewall::rules::flow_addresses) its addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use gm_firewall::layout::TableId;
use gm_firewall::nft::{FAMILIES, ListedElement, with_family};
use gm_firewall::rules::flow_addresses::{ADDRESSES, OVERFLOW, TIMEOUT};
use runtime::{clock, lock};

use crate::kernel::netfilter::conntrack;
use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::kernel::open_connections::TcpSockets;

/// A listing is repeated before the kernel forgets the first flow after it.
const MAX_LISTING_AGE: Duration = TIMEOUT.saturating_sub(Duration::from_secs(60));
/// Limit on the memory of a listing. A pod with more addresses is concerned by every event.
const MAX_LISTED_ADDRESSES: usize = 4096;

#[derive(Default)]
pub(crate) struct FlowAddresses(Mutex<State>);

#[derive(Default)]
struct State {
    client: SetElementClient,
    listing: Option<Listing>,
}

struct Listing {
    started_at: Instant,
    /// `None` if there were too many.
    addresses: Option<Vec<IpAddr>>,
}

impl FlowAddresses {
    /// Returns `false` only if the pod surely has no flow or connection with a selected address.
    /// Blocks.
    pub(crate) fn may_include(&self, member: &str, is_selected: impl Fn(&IpAddr) -> bool) -> bool {
        lock(&self.0).search(member, is_selected).unwrap_or(true)
    }

    /// Runs `change`, which loses the kernel's record, or adds conntrack entries without a packet.
    pub(crate) fn invalidate_by<T>(&self, change: impl FnOnce() -> T) -> T {
        let mut state = lock(&self.0);
        state.listing = None;
        change()
    }
}

impl State {
    fn search(&mut self, member: &str, is_selected: impl Fn(&IpAddr) -> bool) -> io::Result<bool> {
        let table = TableId::Connections.name(member);
        if !self.client.list_elements(&table, OVERFLOW.to_owned())?.is_empty() {
            return Ok(true);
        }
        for family in FAMILIES {
            let recorded = self.client.list_elements(&table, with_family(ADDRESSES, family))?;
            if recorded.iter().filter_map(ListedElement::address).any(|found| is_selected(&found)) {
                return Ok(true);
            }
        }
        let listing = match &mut self.listing {
            Some(listing) if clock::now() < listing.started_at + MAX_LISTING_AGE => listing,
            outdated => outdated.insert(list_addresses()?),
        };
        Ok(listing.addresses.as_ref().is_none_or(|addresses| addresses.iter().any(is_selected)))
    }
}

fn list_addresses() -> io::Result<Listing> {
    let started_at = clock::now();
    // TCP retransmits for longer than conntrack remembers a half-closed connection.
    let sockets = TcpSockets::list()?;
    let sockets = sockets.open.iter().chain(&sockets.closing);
    let mut addresses: BTreeSet<_> = sockets.map(|socket| socket.destination.ip()).collect();
    conntrack::for_each(|entry| {
        if addresses.len() <= MAX_LISTED_ADDRESSES {
            let ends = [entry.original.source, entry.original.destination, entry.reply.source];
            addresses.extend(ends.into_iter().flatten());
        }
    })?;
    let is_complete = addresses.len() <= MAX_LISTED_ADDRESSES;
    Ok(Listing { started_at, addresses: is_complete.then(|| addresses.into_iter().collect()) })
}
