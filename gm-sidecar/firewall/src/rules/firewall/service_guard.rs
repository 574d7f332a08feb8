//! Drops packets that leave with a Service's address although the pod should have translated it.
//!
//! The node would send them to a member unencrypted. That happens if the node learns of a Service
//! first, or if the table of Services is damaged.

use crds::feed::MigrationStep;
use gm_core::ip::Family;

use crate::layout::TableId;
use crate::nft::Statement::Return;
use crate::nft::fields::{CONFIRMED, CT_STATUS, L4PROTO, SCTP, TH_DPORT, daddr, set};
use crate::nft::{End, Expr, FAMILIES, Hook, Set, SetElementBatch, Table, Value};
use crate::rules::services::{build_lookup, frontend_key, frontend_kind, is_guarded, name_prefix};
use crate::rules::{Elements, Rules};
use crate::{Reason, rule};

pub(super) const CHAIN: &str = "untranslated";

pub(super) fn is_needed(rules: &Rules) -> bool {
    (rules.has(TableId::Services) || !rules.pod.services.networks.is_empty())
        && !rules.encrypts_nothing()
}

pub(in crate::rules) fn diff_elements(
    batch: &mut SetElementBatch,
    rules: &Rules,
    old: &Elements,
    new: &Elements,
) {
    if !is_needed(rules) {
        return;
    }
    batch.diff_addresses("nodes", &old.nodes, &new.nodes);
    batch.diff_addresses("passed", &old.passed, &new.passed);
    for (target, before, after) in old.frontends.diff(&new.frontends) {
        let [before, after] = [before, after].map(|it| it.is_some_and(|it| is_guarded(target, it)));
        if before != after {
            let set = format!("{}_targets", name_prefix(frontend_kind(*target)));
            batch.add_or_remove(set, frontend_key(*target), after);
        }
    }
}

pub(super) fn add_chains(table: &mut Table, rules: &Rules) {
    let mut lookups = Vec::new();
    let mut guard = rules.pod.hosts.skip_outsiders(End::Source);
    let mut forwarded = guard.clone();
    for family in FAMILIES {
        table.sets.extend(["nodes", "passed"].map(|name| Set::of_addresses(name, family, &[])));
    }
    for kind @ (family, is_node_port) in rules.pod.services.kinds() {
        let name = format!("{}_targets", name_prefix(kind));
        let (condition, key) = build_lookup(kind);
        table.sets.push(Set::new(&name, format!("typeof {key}")));
        let targets = Value::Set(name);
        let is_target = rule![condition, key.is(targets.clone())];
        lookups.push(rule![is_target.clone(), Reason::UntranslatedService.drop()]);
        if !is_node_port {
            // Match `Frontend::ALL_PORTS`.
            let all_ports = Expr::concat([daddr(family), L4PROTO, TH_DPORT.and(0_u8)]);
            lookups.push(rule![all_ports.is(targets), Reason::BlockedService.drop()]);
        }
        forwarded.push(rule![is_target, Reason::UntranslatedService.reject()]);
    }
    let encrypts = rules.plan.outbound_rules().any(|(encrypts, _)| encrypts)
        && rules.pod.step > MigrationStep::InboundOnly;
    if rules.has(TableId::Services) {
        // Flows that predate the pod's translation pass here. The member restarts those of UDP, and
        // takes over or resets those of TCP. It can do neither for SCTP.
        let is_not_sctp = encrypts.then(|| L4PROTO.is_not(SCTP));
        guard.push(rule![is_not_sctp, CT_STATUS.has_any([CONFIRMED]), Return]);
        guard.extend(lookups);
    }
    for network in &rules.pod.services.networks {
        let family = Family::from_address(network.addr());
        let is_unknown = [daddr(family).is(*network), daddr(family).is_not(set("passed", family))];
        guard.push(rule![is_unknown, Reason::UnknownService.drop()]);
    }
    // The member cannot take over a forwarded connection, because it has no socket in the pod.
    if encrypts && (rules.has_dnat || rules.only_from_inside().is_some()) {
        table.add_base_chain("forwarded_untranslated", Hook::FIREWALL_FORWARD, forwarded);
    }
    table.add_chain(CHAIN, guard);
}
