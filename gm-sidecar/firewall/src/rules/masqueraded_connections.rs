//! Keeps the masqueraded TCP connections of containers open when encryption starts.
//!
//! Linux deletes the conntrack entry of a masqueraded connection when its output device changes.
//! The host then resets the connection, or it hangs. These rules pause such a connection before its
//! first packet enters the TUN device, and the member gives it an entry that names no device.

use std::time::Duration;

use super::Rules;
use crate::layout::TUN_FLOW;
use crate::nft::Statement::Accept;
use crate::nft::fields::{
    CT_DIRECTION, CT_STATUS, L4PROTO, LOCAL, OIFNAME, ORIGINAL, SNAT, SYN, TCP, TCP_DPORT,
    TCP_FLAGS, TCP_SPORT, add_flow_mark, daddr, has_flow_mark, is_family, is_unconfirmed, saddr,
    set,
};
use crate::nft::{End, Expr, FAMILIES, Hook, Set, Table, family_keywords, goto, raw};
use crate::{Reason, rule};

pub fn is_needed(rules: &Rules) -> bool {
    rules.is_forwarding && rules.host_has_snat
}

pub(super) fn add_chains(table: &mut Table, rules: &Rules) {
    if !is_needed(rules) {
        return;
    }
    let mut pause = Vec::new();
    let mut drop = Vec::new();
    for family in FAMILIES {
        let (ip, version) = family_keywords(family);
        let rest = ["inet_service", &format!("{version}_addr"), "inet_service"];
        let rerouted = Set::of_addresses("rerouted", family, &rest);
        table.sets.push(rerouted.expiring(65_535, Duration::from_secs(10)));
        for tuple in ["ct original", "ct reply"] {
            let key = format!(
                "{tuple} {ip} saddr . {tuple} proto-src . {tuple} {ip} daddr . {tuple} proto-dst"
            );
            let record = raw(format!("update @rerouted_{version} {{ {key} }}"));
            pause.push(rule![is_family(family), L4PROTO.is(TCP), record]);
        }
        let connection = Expr::concat([saddr(family), TCP_SPORT, daddr(family), TCP_DPORT]);
        drop.push(rule![connection.is(set("rerouted", family)), Reason::ConnectionPaused.drop()]);
    }
    pause.push(rule![Reason::ConnectionPaused.drop()]);
    let find = [
        rule![OIFNAME.is_not(&*rules.firewall.device), Accept],
        rule![has_flow_mark(TUN_FLOW), Accept],
        rule![is_unconfirmed(), add_flow_mark(TUN_FLOW), Accept],
        rule![
            CT_DIRECTION.is(ORIGINAL),
            CT_STATUS.has_any([SNAT]),
            // A retransmitted SYN creates a new entry by itself.
            TCP_FLAGS.and(SYN).is(0_u8),
            Expr::AddressType(End::Source).is_not(LOCAL),
            goto("pause_rerouted"),
        ],
    ];
    table.add_chain("pause_rerouted", pause);
    table.add_base_chain("find_rerouted", Hook::FIND_REROUTED, find);
    table.add_base_chain("drop_rerouted", Hook::BEFORE_CONNTRACK_IN, drop);
}
