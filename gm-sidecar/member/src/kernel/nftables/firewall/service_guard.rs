//! Drops packets that leave with a Service's address although the pod should have translated it.
//!
//! The node would send them to a member unencrypted. That happens if the node learns of a Service
//! first, or if the table of Services is damaged.

use std::fmt::Write as _;

use crds::feed::MigrationStep;
use gm_core::ip::Family;

use crate::kernel::netfilter::layout::{Hook, TableId};
use crate::kernel::netfilter::set_elements::SetElementBatch;
use crate::kernel::nftables::drops::Reason;
use crate::kernel::nftables::match_expressions::{FAMILIES, family_keywords};
use crate::kernel::nftables::services::{
    frontend_key, frontend_kind, is_guarded, name_prefix, render_lookup,
};
use crate::kernel::nftables::{Elements, Rules};

pub(super) const CHAIN: &str = "untranslated";

pub(super) fn is_needed(rules: &Rules) -> bool {
    (rules.has(TableId::Services) || !rules.pod.services.networks.is_empty())
        && !rules.encrypts_nothing()
}

pub(in crate::kernel::nftables) fn diff_elements(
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

pub(super) fn render(rules: &Rules) -> String {
    let (mut text, mut lookups) = (String::new(), String::new());
    let mut guard = rules.pod.hosts.skip_outsiders("saddr");
    let mut forwarded = guard.clone();
    for (_, version) in FAMILIES {
        let _ = writeln!(text, "set nodes_{version} {{ type {version}_addr; }}");
        let _ = writeln!(text, "set passed_{version} {{ type {version}_addr; }}");
    }
    for kind in rules.pod.services.kinds() {
        let (name, (condition, key)) = (name_prefix(kind), render_lookup(kind));
        let _ = writeln!(text, "set {name}_targets {{ typeof {key}; }}");
        let _ = writeln!(
            lookups,
            "{condition}{key} @{name}_targets {}",
            Reason::UntranslatedService.drop()
        );
        if condition.is_empty() {
            // Match `Frontend::ALL_PORTS`.
            let _ =
                writeln!(lookups, "{key} & 0 @{name}_targets {}", Reason::BlockedService.drop());
        }
        let _ = writeln!(
            forwarded,
            "{condition}{key} @{name}_targets {}",
            Reason::UntranslatedService.reject()
        );
    }
    let encrypts = rules.plan.outbound_rules().any(|(encrypts, _)| encrypts)
        && rules.pod.step > MigrationStep::InboundOnly;
    if rules.has(TableId::Services) {
        // Flows that predate the pod's translation pass here. The member restarts those of UDP, and
        // takes over or resets those of TCP. It can do neither for SCTP.
        let protocols = if encrypts { "meta l4proto != sctp " } else { "" };
        let _ = write!(guard, "{protocols}ct status confirmed return\n{lookups}");
    }
    for network in &rules.pod.services.networks {
        let (ip, version) = family_keywords(Family::from_address(network.addr()));
        let _ = writeln!(
            guard,
            "{ip} daddr {network} {ip} daddr != @passed_{version} {}",
            Reason::UnknownService.drop()
        );
    }
    // The member cannot take over a forwarded connection, because it has no socket in the pod.
    if encrypts && (rules.has_dnat || rules.only_from_inside().is_some()) {
        let _ = writeln!(
            text,
            "chain forwarded_untranslated {{ {}\n{forwarded}}}",
            Hook::FIREWALL_FORWARD
        );
    }
    format!("{text}chain {CHAIN} {{\n{guard}}}\n")
}
