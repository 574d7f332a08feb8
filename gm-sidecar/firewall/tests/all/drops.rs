//! Every drop has a reason.

use std::collections::BTreeSet;

use crds::plaintext::OutgoingPlaintext;
use gm_core::member::TrafficPlan;
use gm_firewall::layout::TableId;
use gm_firewall::nft::Statement;
use gm_firewall::rules::drops::identify_set;
use gm_firewall::rules::open_connections::build_pause_table;
use gm_firewall::{Reason, Rules};

use crate::members::{gateway, plaintext_limit, pod};

#[test]
fn no_rule_drops_a_packet_without_counting_it() {
    let mut strict = pod();
    strict.pod.denies_outsiders = true;
    strict.pod.plaintext_limit = plaintext_limit(OutgoingPlaintext::Deny);
    strict.has_dnat = true;
    let closed = Rules { plan: TrafficPlan::for_unregistered_member(true, Vec::new()), ..pod() };
    let tables = [strict, closed, gateway()].map(|rules| TableId::ALL.map(|id| rules.build(id)));
    let mut used = BTreeSet::new();
    for table in tables.as_flattened().iter().chain([&build_pause_table()]) {
        for chain in table.chains.iter().filter(|chain| chain.name != "refuse") {
            let statements: Vec<_> = chain.rules.iter().flat_map(|rule| &rule.0).collect();
            let discards = statements.iter().any(|statement| match statement {
                Statement::Drop | Statement::RejectWithReset | Statement::RejectWithIcmp => true,
                Statement::Goto(target) => target == "refuse",
                Statement::Raw(text) => text.contains("drop") || text.contains("reject"),
                _ => false,
            });
            if discards {
                let Statement::Count(label) = statements[0] else { panic!("{chain}") };
                used.insert(Reason::from_label(label).expect("a reason"));
            }
        }
    }
    assert_eq!(used.into_iter().collect::<Vec<_>>(), Reason::ALL);
}

#[test]
fn a_set_of_drops_names_its_reason_and_group() {
    let table = pod().build(TableId::Firewall);
    let found: BTreeSet<_> = table.sets.iter().filter_map(|set| identify_set(&set.name)).collect();
    assert!(found.contains(&(Reason::ClearInbound, Some(7))), "{found:?}");
    assert!(found.contains(&(Reason::ClearOutbound, None)), "{found:?}");
}
