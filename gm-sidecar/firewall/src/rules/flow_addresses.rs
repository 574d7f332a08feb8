//! Records the addresses of each new flow of a pod.
//!
//! To list a pod's flows or sockets, the kernel walks a table of the whole node. With these sets, a
//! member knows that it need not. The chains are NAT chains, which see only a flow's first packet.

use std::time::Duration;

use gm_core::ip::Family;

use super::Rules;
use super::flow_sets::recording;
use crate::nft::SetOperation::Update;
use crate::nft::Statement::Accept;
use crate::nft::fields::{L4PROTO, daddr, is_loopback, saddr};
use crate::nft::{Expr, FAMILIES, Hook, Set, Side, Table, with_family};
use crate::rule;

/// The prefix of the sets of addresses.
pub const ADDRESSES: &str = "flow_addresses";
/// The set that has an element if an address did not fit.
pub const OVERFLOW: &str = "flow_addresses_full";
/// Time for which the sets remember an address.
pub const TIMEOUT: Duration = Duration::from_secs(900);
const CAPACITY: usize = 1024;

/// Adds nothing if other NAT rules hide addresses from these chains.
pub(super) fn add_chains(table: &mut Table, rules: &Rules) {
    if !rules.firewall.is_pod || rules.has_dnat {
        return;
    }
    let sets = FAMILIES.map(|family| Set::of_addresses(ADDRESSES, family, &[]));
    table.sets.extend(sets.map(|set| recording(set, CAPACITY, TIMEOUT)));
    table.sets.push(recording(Set::new(OVERFLOW, "type inet_proto"), 16, TIMEOUT));
    let mut add_chain = |name, hook, side, ends: &[fn(Family) -> Expr]| {
        let mut chain = vec![rule![is_loopback(side), Accept]];
        for family in FAMILIES {
            let updates =
                ends.iter().map(|end| Update.on(with_family(ADDRESSES, family), end(family)));
            chain.push(rule![updates.collect::<Vec<_>>(), Accept]);
        }
        chain.push(rule![Update.on(OVERFLOW.to_owned(), L4PROTO.and(0_u8))]);
        table.add_base_chain(name, hook, chain);
    };
    add_chain("new_inbound", Hook::RECORD_FLOW_IN, Side::Input, &[saddr, daddr]);
    add_chain("new_outbound", Hook::RECORD_FLOW_OUT, Side::Output, &[daddr]);
    add_chain("new_translated", Hook::RECORD_FLOW_TRANSLATED, Side::Output, &[daddr]);
}
