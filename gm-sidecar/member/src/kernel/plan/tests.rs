//! Runs the plan between every pair of states on a model of the kernel, and fails each write.

use std::net::IpAddr;

use crds::feed::MigrationStep::Bidirectional;
use crds::policy::MEMBERS;
use futures::FutureExt;
use gm_core::member::TrafficPlan;
use gm_feed::Peer;

use super::*;
use crate::test_support::rules::{protect, ruleset};
use crate::test_support::test_pod::Fate::{self, Dropped, Encrypted, Plaintext};
use crate::test_support::test_pod::address;

const DESTINATIONS: [&str; 4] = ["10.1.0.1", "10.1.0.2", "10.2.0.1", "10.2.0.2"];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Fault {
    #[default]
    None,
    /// The write with this number fails.
    Once(usize),
    /// All writes from this number on fail, as in a crash.
    From(usize),
    Table(TableId),
}

#[derive(Clone, Default)]
struct Model {
    tables: BTreeMap<TableId, Ruleset>,
    routes: TrafficPlan,
    fault: Fault,
    firewall_writes: usize,
    /// The fate of a packet to each destination, after each attempted write.
    history: Vec<[Fate; 4]>,
}

fn protects(plan: &TrafficPlan, to: IpAddr, is_marked: bool) -> bool {
    let mut selectors = plan.protected_selectors();
    plan.closed
        || selectors.any(|it| it.destination.contains(to) || (is_marked && it.is_between_members()))
}

impl Model {
    fn fates(&self) -> [Fate; 4] {
        DESTINATIONS.map(address).map(|to| {
            let marks = |table| {
                self.tables
                    .get(&table)
                    .is_some_and(|it| it.rules.has(Roster) && it.elements.peers.get(&to).is_some())
            };
            let firewall = self.tables.get(&Firewall).map(|it| &it.rules.plan);
            if protects(&self.routes, to, marks(Roster)) {
                Encrypted
            } else if firewall.is_some_and(|it| protects(it, to, marks(Roster) || marks(Firewall)))
            {
                Dropped
            } else {
                Plaintext
            }
        })
    }

    fn fails(&self, changes: &[Change]) -> bool {
        match self.fault {
            Fault::None => false,
            Fault::Once(number) => self.history.len() == number,
            Fault::From(number) => self.history.len() >= number,
            Fault::Table(table) => changes.iter().any(|it| it.table == table),
        }
    }

    /// Returns whether the pass reported success.
    fn reconcile(&mut self, installed: &mut Installed, desired: &Ruleset, fault: Fault) -> bool {
        (self.fault, self.history) = (fault, Vec::new());
        installed.reconcile(desired, self).now_or_never().expect("no I/O").is_empty()
    }
}

impl Backend for Model {
    fn write_tables(&mut self, changes: &[Change], desired: &Ruleset) -> Result<(), String> {
        let fails = self.fails(changes);
        for Change { table, action, elements, .. } in changes.iter().filter(|_| !fails) {
            let mut contents = desired.clone();
            if matches!(action, Action::Keep | Action::Fill | Action::AddSets(_)) {
                contents.rules = self.tables[table].rules.clone();
            }
            // Only a new pod writes a table without its elements.
            if matches!(action, Action::Recreate(_) | Action::AddSets(_)) && elements.is_empty() {
                contents.elements = Elements::default();
            }
            if matches!(action, Action::Rebuild { .. }) && elements.is_empty() {
                contents.elements = self.tables[table].elements.clone();
            }
            self.firewall_writes += usize::from(
                *table == Firewall
                    && !matches!(action, Action::Keep | Action::Fill | Action::AddSets(_)),
            );
            match action {
                Action::Remove => self.tables.remove(table),
                _ => self.tables.insert(*table, contents),
            };
        }
        self.history.push(self.fates());
        (!fails).then_some(()).ok_or_else(String::new)
    }

    async fn write_routes(&mut self, rules: &Rules) {
        if !self.fails(&[]) {
            self.routes = rules.plan.clone();
        }
        self.history.push(self.fates());
    }
}

/// Returns every combination of policy and roster, each installed in a model.
fn states() -> Vec<(Ruleset, Installed, Model)> {
    let network = "10.1.0.0/16".parse().expect("a network");
    let plans = [&[][..], &[network], &[MEMBERS[0]], &[network, MEMBERS[0]]].map(protect);
    let closed = TrafficPlan::for_unregistered_member(true, Vec::new());
    let mut states = Vec::new();
    for plan in plans.into_iter().chain([closed]) {
        for members in [&[0, 2][..], &[0, 2, 3]] {
            let mut state = ruleset(plan.clone());
            let mut installed = Installed::default();
            let mut model = Model::default();
            for index in members {
                state
                    .elements
                    .peers
                    .set(address(DESTINATIONS[*index]), Some(Peer::Member(Bidirectional)));
            }
            assert!(model.reconcile(&mut installed, &state, Fault::None));
            let expected = DESTINATIONS
                .map(address)
                .map(|to| protects(&plan, to, state.elements.peers.get(&to).is_some()));
            assert_eq!(model.fates().map(|it| it == Encrypted), expected);
            states.push((state, installed, model));
        }
    }
    states
}

#[test]
fn no_failed_write_leaves_a_protected_flow_unguarded() {
    const MAX_WRITES: usize = 4;
    let states = states();
    let faults = (0..MAX_WRITES).flat_map(|it| [Fault::Once(it), Fault::From(it)]);
    let faults: Vec<_> = faults
        .chain([Firewall, Roster, Connections].map(Fault::Table))
        .chain([Fault::None])
        .collect();
    for (from, (_, installed, before)) in states.iter().enumerate() {
        for (to, (desired, _, after)) in states.iter().enumerate() {
            for (&fault, damaged) in faults
                .iter()
                .flat_map(|it| [None, Some(Firewall), Some(Roster)].map(|table| (it, table)))
            {
                let case = format!("state {from} to {to}, {fault:?}, damaged {damaged:?}");
                let mut installed = installed.clone();
                let mut model = before.clone();
                if let Some(table) = damaged {
                    model.tables.remove(&table);
                    installed.tables.insert(table, TableState::Damaged);
                }
                let succeeded = model.reconcile(&mut installed, desired, fault);
                assert!(
                    fault != Fault::None || (succeeded && model.history.len() <= MAX_WRITES),
                    "{case}"
                );
                for flow in (0..4).filter(|it| after.fates()[*it] == Encrypted) {
                    if before.fates()[flow] == Encrypted {
                        assert!(model.history.iter().all(|it| it[flow] != Plaintext), "{case}");
                    }
                    if succeeded || !matches!(fault, Fault::From(_)) {
                        assert_ne!(model.fates()[flow], Plaintext, "{case}");
                    }
                }
                assert!(model.reconcile(&mut installed, desired, Fault::None), "{case}");
                assert!(
                    model.reconcile(&mut installed, desired, Fault::None)
                        && model.history.is_empty(),
                    "{case}"
                );
            }
        }
    }
}

#[test]
fn starting_or_stopping_encryption_drops_no_packet() {
    let states = states();
    for (old, installed, before) in &states {
        for (new, ..) in &states {
            let old_plan = &old.rules.plan;
            let new_plan = &new.rules.plan;
            let does_both = old_plan.may_downgrade_to_plaintext(new_plan)
                && new_plan.may_downgrade_to_plaintext(old_plan);
            let changes_one = old_plan == new_plan || old.elements == new.elements;
            if changes_one && !(does_both || old_plan.closed || new_plan.closed) {
                let mut model = before.clone();
                model.reconcile(&mut installed.clone(), new, Fault::None);
                assert!(
                    !model.history.as_flattened().contains(&Dropped),
                    "{old_plan:?} to {new_plan:?}"
                );
            }
        }
    }
}

#[test]
fn a_new_pod_opens_its_firewall_with_one_write_and_leaks_nothing_if_any_fails() {
    let closed = ruleset(TrafficPlan::for_unregistered_member(true, Vec::new()));
    let faults = (0..4).flat_map(|it| [Fault::Once(it), Fault::From(it)]);
    for fault in faults.chain([Fault::None, Fault::Table(Roster), Fault::Table(Firewall)]) {
        for (desired, _, after) in states().iter().filter(|(state, ..)| !state.rules.plan.closed) {
            let case = format!("{:?}, {fault:?}", desired.rules.plan);
            let tables = [(Firewall, TableState::Unknown)].into();
            let mut installed = Installed {
                tables,
                routes: None,
                closed_firewall: Some(closed.rules.build(Firewall)),
            };
            let mut model =
                Model { tables: [(Firewall, closed.clone())].into(), ..Model::default() };
            let succeeded = model.reconcile(&mut installed, desired, fault);
            for flow in (0..4).filter(|it| after.fates()[*it] == Encrypted) {
                assert!(model.history.iter().all(|it| it[flow] != Plaintext), "{case}");
            }
            if fault == Fault::None {
                assert!(succeeded && model.firewall_writes == 1, "{case}");
                assert_eq!(model.fates(), after.fates(), "{case}");
            }
            assert!(model.reconcile(&mut installed, desired, Fault::None), "{case}");
        }
    }
}

#[test]
fn new_rules_write_only_the_elements_that_the_firewall_lacks() {
    let network = "10.1.0.0/16".parse().expect("a network");
    let with_members = |networks: &[_], count: u8| {
        let mut state = ruleset(protect(networks));
        for host in 1..=count {
            state.elements.peers.set([10, 3, 0, host].into(), Some(Peer::Member(Bidirectional)));
        }
        state
    };
    let desired = with_members(&[network, MEMBERS[0]], 100);
    // Without a rule between members, the firewall has no roster yet.
    for (before, written) in [(MEMBERS[0], 1), (network, 100)] {
        let mut installed = Installed::default();
        let before = with_members(&[before], 99);
        assert!(Model::default().reconcile(&mut installed, &before, Fault::None));
        let change = installed.change(Firewall, &desired, false).expect("a change");
        assert!(matches!(change.action, Action::Rebuild { .. }));
        assert_eq!(change.elements.count(), written);
    }
}
