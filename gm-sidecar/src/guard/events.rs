//! The kernel's word that somebody changed our table, so that rules which are taken away are back at once; or that somebody
//! translates addresses.

use std::ffi::c_int;
use std::io;

use netlink_packet_core::{NetlinkBuffer, NlasIterator};
use netlink_sys::{
    AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_NETFILTER,
};

use super::table;
use crate::netlink;

/// `NFNLGRP_NFTABLES`, from the kernel's `linux/netfilter/nfnetlink.h`.
const CHANGES: u32 = 7;

/// Messages about tables, chains and rules.
const CHANGES_OF_RULES: [c_int; 6] = [
    libc::NFT_MSG_NEWTABLE,
    libc::NFT_MSG_DELTABLE,
    libc::NFT_MSG_NEWCHAIN,
    libc::NFT_MSG_DELCHAIN,
    libc::NFT_MSG_NEWRULE,
    libc::NFT_MSG_DELRULE,
];
/// Octets of such a message before its parts: family, version, resource.
const FAMILY: usize = 4;
/// The part of each of them with the name of the table, and that of a chain with its type, from the kernel's
/// `linux/netfilter/nf_tables.h`.
const TABLE: u16 = 1;
const KIND_OF_CHAIN: u16 = 7;

/// What became of our table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing; but there is a chain of others that translates addresses.
    Translation,
    /// It, or something in it, is new, other or gone; or that is not known.
    Altered,
    Removed,
}

/// Changes of the rules of one member.
pub struct RuleEvents {
    socket: TokioSocket,
    table: String,
}

impl RuleEvents {
    /// Listens from now on. Needs a tokio runtime.
    pub fn of(member: &str) -> io::Result<Self> {
        Ok(Self {
            socket: netlink::subscribe(NETLINK_NETFILTER, &[CHANGES])?,
            table: table(member),
        })
    }

    /// Waits until our table was changed, by us or by somebody else, or may have been. Nothing is lost when the future is
    /// dropped.
    /// Fails when the socket can tell nothing any more.
    pub async fn changed(&self) -> io::Result<Change> {
        loop {
            let first = self.last_in(self.socket.recv_from_full().await)?;
            if let Some(change) = both(first, self.rest()?) {
                return Ok(change);
            }
        }
    }

    /// The last change in what else the kernel told by now: a transaction takes several datagrams.
    fn rest(&self) -> io::Result<Option<Change>> {
        let mut last = None;
        loop {
            match self.socket.socket_ref().recv_from_full() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(last),
                received => last = both(last, self.last_in(received)?),
            }
        }
    }

    fn last_in(&self, received: io::Result<(Vec<u8>, SocketAddr)>) -> io::Result<Option<Change>> {
        match received {
            Ok((octets, _)) => Ok(last_change(&octets, &self.table)),
            // There was more than the socket can hold.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(Some(Change::Altered)),
            Err(error) => Err(error),
        }
    }
}

/// What is left to tell of two changes: the last of our table, if anything is of ours.
fn both(first: Option<Change>, later: Option<Change>) -> Option<Change> {
    match later {
        None | Some(Change::Translation) => first.or(later),
        Some(Change::Altered | Change::Removed) => later,
    }
}

/// The last of these messages that is about `table`, or cannot be read.
fn last_change(mut octets: &[u8], table: &str) -> Option<Change> {
    let mut last = None;
    while !octets.is_empty() {
        let Ok(message) = NetlinkBuffer::new_checked(octets) else {
            return Some(Change::Altered);
        };
        let [number, subsystem] = message.message_type().to_le_bytes();
        if c_int::from(subsystem) == libc::NFNL_SUBSYS_NFTABLES {
            last = both(
                last,
                change_of(c_int::from(number), message.payload(), table),
            );
        }
        // Messages begin at multiples of four octets.
        let length = usize::try_from(message.length()).unwrap_or(usize::MAX);
        let next = length.checked_next_multiple_of(4).unwrap_or(usize::MAX);
        octets = octets.get(next.max(4)..).unwrap_or_default();
    }
    last
}

/// What a message of this number says of `table`. Packets that are taken note of change elements of sets only. What rules
/// consist of is not read: there may be thousands, each time.
fn change_of(number: c_int, content: &[u8], table: &str) -> Option<Change> {
    if !CHANGES_OF_RULES.contains(&number) {
        return None;
    }
    let has = |kind, text: &str| {
        let parts = NlasIterator::new(content.get(FAMILY..).unwrap_or_default());
        let mut parts = parts.filter_map(Result::ok);
        parts.any(|part| part.kind() == kind && part.value() == [text.as_bytes(), &[0]].concat())
    };
    match (has(TABLE, table), number) {
        (true, libc::NFT_MSG_DELTABLE) => Some(Change::Removed),
        (true, _) => Some(Change::Altered),
        (false, libc::NFT_MSG_NEWCHAIN) => has(KIND_OF_CHAIN, "nat").then_some(Change::Translation),
        (false, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guard::nft;
    use crate::own_network::in_own_network;

    /// What is told when `nft` has done this: the kernel tells it before `nft` ends.
    fn told(events: &RuleEvents, command: &str) -> Option<Change> {
        nft(&["-f", "-"], command).expect("nft");
        events.rest().expect("a socket")
    }

    #[test]
    #[ignore = "needs root"]
    fn only_changes_of_our_own_rules_are_told() {
        in_own_network(|| {
            let runtime = crate::own_network::runtime();
            runtime.block_on(async {
                let events = RuleEvents::of("m-1").expect("a socket");
                let own = "table inet getvpn_m-1 { chain c { tcp dport 7 drop; }; }";
                let other = "table inet getvpn_m-12 { chain c { drop; }; }";
                assert_eq!(told(&events, own), Some(Change::Altered));
                assert_eq!(told(&events, other), None);
                assert_eq!(told(&events, "delete table inet getvpn_m-12"), None);
                let translation =
                    "table ip t { chain c { type nat hook postrouting priority 100; }; }";
                assert_eq!(told(&events, translation), Some(Change::Translation));
                let flush = "flush chain inet getvpn_m-1 c";
                assert_eq!(told(&events, flush), Some(Change::Altered));
                let replaced = format!("delete table inet getvpn_m-1; {own}");
                assert_eq!(told(&events, &replaced), Some(Change::Altered));
                let reloaded = format!("flush ruleset; {translation}");
                assert_eq!(told(&events, &reloaded), Some(Change::Removed));
                nft(&["-f", "-"], own).expect("nft");
                nft(&["-f", "-"], "flush ruleset").expect("nft");
                assert_eq!(events.changed().await.expect("a socket"), Change::Removed);
                assert_eq!(told(&events, "flush ruleset"), None);
            });
        });
    }
}
