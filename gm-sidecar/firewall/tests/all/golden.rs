//! Compares all tables of typical members with the files in `tests/golden`, so that a change of the rules
//! shows in its diff. `GETVPN_BLESS=1` rewrites the files.
//!
//! A role's file has its tables at `Bidirectional`. The files of its other states have only what
//! differs from that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crds::feed::MigrationStep::{self, InboundOnly, InboundOptional, Strict};
use crds::plaintext::OutgoingPlaintext;
use gm_core::member::TrafficPlan;
use gm_firewall::Rules;
use gm_firewall::layout::TableId;
use gm_firewall::nft::Table;

use crate::members::{between, gateway, host, plaintext_limit, pod, to_port};

fn set_step(rules: &mut Rules, step: MigrationStep) {
    rules.pod.step = step;
    rules.pod.denies_outsiders = step == Strict;
    if step == Strict && rules.firewall.is_pod {
        rules.pod.plaintext_limit = plaintext_limit(OutgoingPlaintext::AllowPublic);
    }
    rules.pod.hosts.networks.values_mut().for_each(|other| *other = step);
}

fn unregister(rules: &mut Rules, is_closed: bool) {
    let ssh = to_port(22, between("0.0.0.0/0", "0.0.0.0/0")).reversed();
    rules.plan = TrafficPlan::for_unregistered_member(is_closed, vec![ssh]);
}

type State = (&'static str, fn(&mut Rules));

const STATES: [State; 5] = [
    ("inbound-only", |rules| set_step(rules, InboundOnly)),
    ("inbound-optional", |rules| set_step(rules, InboundOptional)),
    ("strict", |rules| set_step(rules, Strict)),
    ("fail-closed", |rules| unregister(rules, true)),
    ("fail-open", |rules| unregister(rules, false)),
];

/// The text of each counter, set and chain, by table and then by kind and name.
type Listing = BTreeMap<String, BTreeMap<String, String>>;

fn list(rules: &Rules) -> Listing {
    let tables = TableId::ALL.into_iter().filter(|table| rules.has(*table));
    let name = |table: TableId| table.name(&rules.firewall.member).to_string();
    tables.map(|table| (name(table), list_objects(&rules.build(table)))).collect()
}

fn list_objects(table: &Table) -> BTreeMap<String, String> {
    let mut objects = BTreeMap::new();
    for name in &table.counters {
        let counter = Table { counters: [name.clone()].into(), ..Table::default() };
        objects.insert(format!("counter {name}"), counter.to_string());
    }
    for set in &table.sets {
        let kind = if set.is_map { "map" } else { "set" };
        objects.insert(format!("{kind} {}", set.name), set.to_string());
    }
    for chain in &table.chains {
        objects.insert(format!("chain {}", chain.name), chain.to_string());
    }
    assert_eq!(objects.len(), table.counters.len() + table.sets.len() + table.chains.len());
    objects
}

fn format_changes(base: &Listing, listing: &Listing) -> String {
    let none = BTreeMap::new();
    let mut text = String::new();
    for table in base.keys().chain(listing.keys()).collect::<BTreeSet<_>>() {
        let old = base.get(table).unwrap_or(&none);
        let Some(new) = listing.get(table) else {
            let _ = writeln!(text, "# without table {table}");
            continue;
        };
        if old == new {
            continue;
        }
        let _ = writeln!(text, "table {table} {{");
        for name in old.keys().filter(|name| !new.contains_key(*name)) {
            let _ = writeln!(text, "\t# without {name}");
        }
        for (name, object) in new {
            if old.get(name) != Some(object) {
                text += object;
            }
        }
        text += "}\n";
    }
    text
}

fn assert_golden(name: &str, text: &str) {
    let path = format!("{}/tests/golden/{name}.nft", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("GETVPN_BLESS").is_some() {
        std::fs::write(&path, text).expect("written");
    }
    let golden = std::fs::read_to_string(path).expect("a golden file");
    for (index, (line, expected)) in text.lines().zip(golden.lines()).enumerate() {
        assert_eq!(line, expected, "{name}.nft:{}; GETVPN_BLESS=1 accepts the change", index + 1);
    }
    assert_eq!(text, golden);
}

fn assert_role(rules: &Rules, own_states: &[State]) {
    let role = &rules.firewall.member;
    let base = list(rules);
    assert_golden(role, &format_changes(&Listing::new(), &base));
    for (state, change) in STATES.iter().chain(own_states) {
        let mut changed = rules.clone();
        change(&mut changed);
        let changes = format_changes(&base, &list(&changed));
        let text = format!("# What differs from {role}.nft\n{changes}");
        assert_golden(&format!("{role}-{state}"), &text);
    }
}

#[test]
fn the_tables_of_a_pod_match_their_golden_files() {
    let sidecar: State = ("sidecar", |rules| {
        rules.firewall.redirect = None;
        rules.firewall.restrict_mark_to_ports = None;
        rules.pod.announcements = None;
    });
    let proxy: State = ("with-nat", |rules| {
        rules.firewall.host_has_nat = true;
        rules.host_has_snat = true;
        rules.has_dnat = true;
        rules.is_forwarding = true;
    });
    assert_role(&pod(), &[sidecar, proxy]);
}

#[test]
fn the_tables_of_a_host_match_their_golden_files() {
    assert_role(&host("host"), &[("stale", |rules| rules.pod.hosts.is_stale = true)]);
}

#[test]
fn the_tables_of_a_gateway_match_their_golden_files() {
    assert_role(&gateway(), &[]);
}
