//! The only way in which a rule drops or rejects a packet.
//!
//! A rule goes to the chain of a [`Reason`], which counts the packet and records its peer and port.
//! `add_chains` gives each table the chains that its rules use.

use std::collections::BTreeSet;
use std::time::Duration;

use super::flow_sets::{build_overflow_rules, build_update_rules, declare_sets, port_keys};
use crate::nft::fields::{L4PROTO, TCP, TH_DPORT};
use crate::nft::{Expr, Refusal, Rule, Statement, Table, count, goto};
use crate::{Reason, rule};

/// Name prefix of the sets that record the flows.
const SET_PREFIX: &str = "dropped_";
/// Number of flows that are recorded for each reason and IP version.
const MAX_FLOWS: usize = 256;
/// Time for which a flow stays recorded after its last packet.
pub const TIMEOUT: Duration = Duration::from_secs(300);

impl Reason {
    /// Returns the verdict that drops a packet silently.
    pub(super) fn drop(self) -> Statement {
        Statement::Refuse(Refusal { reason: self, group_id: None, responds: false })
    }

    /// Like [`Self::drop`], but also records the group whose policy the packet violates.
    pub(super) fn drop_for_group(self, group_id: u32) -> Statement {
        Statement::Refuse(Refusal { reason: self, group_id: Some(group_id), responds: false })
    }

    /// Returns the verdict that responds with a TCP reset or an ICMP error. The postrouting hook
    /// cannot use it.
    pub(super) fn reject(self) -> Statement {
        Statement::Refuse(Refusal { reason: self, group_id: None, responds: true })
    }
}

pub fn records_drops(set: &str) -> bool {
    set.starts_with(SET_PREFIX)
}

/// Returns the reason and the group whose drops the kernel's set `name` records.
pub fn identify_set(name: &str) -> Option<(Reason, Option<u32>)> {
    let (name, _family) = name.strip_prefix(SET_PREFIX)?.rsplit_once('_')?;
    if let Some(reason) = Reason::from_label(name) {
        return Some((reason, None));
    }
    let (label, group_id) = name.rsplit_once('_')?;
    Some((Reason::from_label(label)?, Some(group_id.parse().ok()?)))
}

/// Adds the chains, sets and counters of the reasons that `table` uses.
pub(super) fn add_chains(table: &mut Table) {
    let statements = table.chains.iter().flat_map(|chain| &chain.rules).flat_map(|rule| &rule.0);
    let refusals: BTreeSet<Refusal> = statements
        .filter_map(|statement| match statement {
            Statement::Refuse(refusal) => Some(*refusal),
            _ => None,
        })
        .collect();
    // Each chain then precedes the rules that go to it.
    let users = std::mem::take(&mut table.chains);
    if refusals.iter().any(|refusal| refusal.responds) {
        let reset = rule![L4PROTO.is(TCP), Statement::RejectWithReset];
        table.add_chain("refuse", [reset, rule![Statement::RejectWithIcmp]]);
    }
    for refusal in refusals {
        add_chain(table, refusal);
    }
    table.chains.extend(users);
}

fn add_chain(table: &mut Table, refusal: Refusal) {
    let reason = refusal.reason;
    table.counters.insert(reason.label().to_owned());
    let mut rules = vec![rule![count(reason.label())]];
    if reason.is_consumed() {
        rules.push(rule![Statement::Drop]);
        return table.add_chain(refusal.chain(), rules);
    }
    let sets = [SET_PREFIX, &refusal.name()].concat();
    for set in declare_sets(&sets, MAX_FLOWS, TIMEOUT) {
        // A table may both drop and reject for one reason.
        if !table.sets.contains(&set) {
            table.sets.push(set);
        }
    }
    let verdict = if refusal.responds { goto("refuse") } else { Statement::Drop };
    // Anyone can send these packets, so a port scan must not displace other senders.
    let keys = match reason {
        Reason::ClearInbound => {
            vec![(Rule::default(), Expr::concat([L4PROTO.and(0_u8), TH_DPORT.and(0_u8)]))]
        }
        _ => port_keys(TH_DPORT).to_vec(),
    };
    rules.extend(build_update_rules(&sets, reason.direction(), keys, &verdict));
    rules.extend(build_overflow_rules(&sets, &verdict));
    table.add_chain(refusal.chain(), rules);
}
