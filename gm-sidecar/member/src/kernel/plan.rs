//! Decides which writes turn the installed state into the desired one. All I/O is behind
//! [`Backend`].

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use gm_firewall::layout::TableId::{
    self, Connections, Firewall, InterfaceFrames, Redirect, Roster, Services,
};
use gm_firewall::nft::{Set, SetElementBatch, Table, TableFamily};
use gm_firewall::{Elements, Rules, Ruleset};

/// What the member knows about the kernel.
#[derive(Clone, Debug, Default)]
pub(super) struct Installed {
    /// The tables that may exist.
    pub(super) tables: BTreeMap<TableId, TableState>,
    /// The rules that the routes were last built for, even if that failed.
    pub(super) routes: Option<Arc<Rules>>,
    /// The firewall of a pod that has never run, until the first write.
    pub(super) closed_firewall: Option<Table>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TableState {
    /// Written by this process, and unchanged since.
    Current(Ruleset),
    /// Probably intact: an earlier process wrote it, or events were lost.
    Unknown,
    /// Changed or deleted by another program, or incomplete.
    Damaged,
    /// A `netdev` table that this kernel has never accepted. The member works without it.
    Unsupported,
}

impl TableState {
    pub(super) fn current(&self) -> Option<&Ruleset> {
        match self {
            Self::Current(contents) => Some(contents),
            _ => None,
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Brings these tables up to date in one transaction.
    Tables(Vec<TableId>),
    Routes,
}

/// The write that brings one table up to date.
pub(super) struct Change {
    pub(super) table: TableId,
    pub(super) action: Action,
    pub(super) elements: SetElementBatch,
    pub(super) is_new: bool,
}

#[derive(PartialEq)]
pub(super) enum Action {
    /// Changes only elements.
    Keep,
    /// Adds elements in as many transactions as is cheapest. No packet may pass meanwhile.
    Fill,
    /// Adds empty sets, and leaves the chains alone.
    AddSets(Vec<Set>),
    /// Replaces the chains and empties the listed sets. Counters and the other sets of `table` stay.
    Rewrite {
        table: Table,
        flush: Vec<String>,
    },
    /// Replaces the chains and sets of `old`. The counters, the recorded drops and all other sets
    /// stay.
    Rebuild {
        old: Table,
        new: Table,
    },
    Recreate(Table),
    Remove,
}

pub(super) trait Backend {
    /// Applies all changes or none.
    fn write_tables(&mut self, changes: &[Change], desired: &Ruleset) -> Result<(), String>;
    async fn write_routes(&mut self, rules: &Rules);
}

/// Orders the writes so that no packet is dropped or leaks on the way.
///
/// To start encrypting a flow, the routes come before the firewall. To stop, they come after it.
/// The roster's marks exist for as long as the routes use them, and the diversion at the interface
/// for as long as packets are tagged for it.
pub(super) fn plan(installed: &Installed, desired: &Rules) -> Vec<Step> {
    let (inet, netdev): (Vec<_>, Vec<_>) =
        TableId::ALL.into_iter().partition(|it| it.family() == TableFamily::Inet);
    let mut netdev = Some(Step::Tables(netdev));
    let mut steps = Vec::new();
    if desired.has(Redirect) {
        steps.extend(netdev.take());
    }
    if !installed.tables.contains_key(&Connections) {
        // Conntrack must know the open connections before any other rule enables it.
        steps.push(Step::Tables(vec![Connections]));
    }
    let old = installed.routes.as_deref();
    let has_same_routes = |old: &Rules| {
        std::ptr::eq(old, desired)
            || (old.plan == desired.plan && old.has(Redirect) == desired.has(Redirect))
    };
    if !old.is_some_and(has_same_routes) {
        let firewall_first = desired.plan.closed
            || old.is_some_and(|it| it.plan.may_downgrade_to_plaintext(&desired.plan))
            || matches!(installed.tables.get(&Firewall), None | Some(TableState::Damaged));
        let is_early = |table: &TableId| match table {
            Firewall => firewall_first,
            Roster | Redirect => desired.has(*table),
            _ => true,
        };
        steps.push(Step::Tables(inet.iter().copied().filter(is_early).collect()));
        steps.push(Step::Routes);
    }
    steps.push(Step::Tables(inet));
    steps.extend(netdev);
    steps
}

impl Installed {
    /// Performs the [`plan`], and returns the error of each table that is not up to date.
    ///
    /// A failure does not stop the plan: the firewall and the routes each prevent plaintext without
    /// the other.
    pub(super) async fn reconcile(
        &mut self,
        desired: &Ruleset,
        backend: &mut impl Backend,
    ) -> BTreeMap<TableId, String> {
        if let Some(closed) = self.closed_firewall.take()
            && !desired.rules.plan.closed
        {
            // The plan repeats whatever has failed, and reports it.
            let _ = self.open_new_pod(closed, desired, backend).await;
        }
        let mut errors = BTreeMap::new();
        for step in plan(self, &desired.rules) {
            let Step::Tables(mut tables) = step else {
                backend.write_routes(&desired.rules).await;
                continue;
            };
            tables.retain(|table| *table != Redirect || !errors.contains_key(&InterfaceFrames));
            errors.retain(|table, _| !tables.contains(table));
            if self.write(&tables, desired, false, backend).is_ok() {
                continue;
            }
            // One table that the kernel rejects must not hold up the others.
            for table in tables {
                let result = match errors.get(&Roster) {
                    // A Service could otherwise select an endpoint that is not known as a member.
                    Some(error) if table == Services => Err(String::clone(error)),
                    _ => self.write(&[table], desired, true, backend),
                };
                if let Err(error) = result {
                    let is_optional = table == TableId::FastPath || !desired.rules.has(Redirect);
                    if table.family() == TableFamily::Netdev && is_optional {
                        self.tables.entry(table).or_insert(TableState::Unsupported);
                    }
                    errors.insert(table, error);
                }
            }
        }
        self.routes = Some(Arc::clone(&desired.rules));
        errors
    }

    /// Builds everything behind the closed firewall, and replaces its rules last. No packet passes
    /// meanwhile, so the sets can be filled after their tables. That spares `nft` the elements.
    async fn open_new_pod(
        &mut self,
        mut closed: Table,
        desired: &Ruleset,
        backend: &mut impl Backend,
    ) -> Result<(), String> {
        let rules = &desired.rules;
        let firewall = rules.build(Firewall);
        let needed = || TableId::ALL.into_iter().filter(|table| rules.has(*table));
        let without_elements = |table, action| Change {
            table,
            action,
            elements: SetElementBatch::default(),
            is_new: !self.tables.contains_key(&table),
        };
        let create = |table| match table {
            Firewall => without_elements(table, Action::AddSets(firewall.sets.clone())),
            _ => without_elements(table, Action::Recreate(rules.build(table))),
        };
        let tables: Vec<Change> = needed().map(create).collect();
        closed.sets.retain(|set| !firewall.sets.contains(set));
        let open = without_elements(Firewall, Action::Rebuild { old: closed, new: firewall });
        backend.write_tables(&tables, desired)?;
        self.tables.extend(needed().map(|table| (table, TableState::Damaged)));

        let fill = |table| Change {
            table,
            action: Action::Fill,
            elements: desired.diff_elements(table, &Elements::default()),
            is_new: false,
        };
        let elements: Vec<Change> =
            needed().map(fill).filter(|change| !change.elements.is_empty()).collect();
        if !elements.is_empty() {
            backend.write_tables(&elements, desired)?;
        }
        backend.write_routes(rules).await;
        backend.write_tables(&[open], desired)?;
        self.tables.extend(needed().map(|table| (table, TableState::Current(desired.clone()))));
        self.routes = Some(Arc::clone(rules));
        Ok(())
    }

    fn write(
        &mut self,
        tables: &[TableId],
        desired: &Ruleset,
        recreate: bool,
        backend: &mut impl Backend,
    ) -> Result<(), String> {
        let changes = tables.iter().filter_map(|it| self.change(*it, desired, recreate));
        let changes: Vec<Change> = changes.collect();
        if !changes.is_empty() {
            backend.write_tables(&changes, desired)?;
        }
        for &table in tables {
            match self.tables.get(&table) {
                Some(TableState::Unsupported) => None,
                _ if self.needs(table, desired) => {
                    self.tables.insert(table, TableState::Current(desired.clone()))
                }
                _ => self.tables.remove(&table),
            };
        }
        Ok(())
    }

    fn needs(&self, table: TableId, desired: &Ruleset) -> bool {
        // Open connections rely on conntrack for longer than the rules that translated them.
        desired.rules.has(table) || (table == Connections && self.tables.contains_key(&table))
    }

    /// Returns the smallest write for `table`, or with `recreate` one that assumes nothing about it.
    fn change(&self, table: TableId, desired: &Ruleset, recreate: bool) -> Option<Change> {
        let old = self.tables.get(&table);
        let build = || desired.rules.build(table);
        let all = || desired.diff_elements(table, &Elements::default());
        let in_place = || desired.rules.sets_to_flush(table).filter(|_| !recreate);
        let recreated = || (Action::Recreate(build()), all());
        let (action, elements) = match old {
            Some(TableState::Unsupported) => return None,
            _ if !self.needs(table, desired) => {
                old.map(|_| (Action::Remove, SetElementBatch::default()))?
            }
            Some(TableState::Current(old)) => {
                let keeps_rules = Arc::ptr_eq(&old.rules, &desired.rules)
                    || !desired.rules.changes(table, &old.rules);
                let elements = desired.diff_elements(table, &old.elements);
                match keeps_rules {
                    true if elements.is_empty() => return None,
                    true if !recreate => (Action::Keep, elements),
                    _ if in_place().is_some() => {
                        (Action::Rewrite { table: build(), flush: Vec::new() }, elements)
                    }
                    _ if table == Firewall && !recreate => {
                        rebuild(old.rules.build(table), build(), elements, all)
                    }
                    _ => recreated(),
                }
            }
            Some(TableState::Unknown) => match in_place() {
                Some(flush) => (Action::Rewrite { table: build(), flush }, all()),
                None => recreated(),
            },
            Some(TableState::Damaged) | None => recreated(),
        };
        Some(Change { table, action, elements, is_new: old.is_none() })
    }
}

/// Replaces a table's rules, but keeps the sets that the member has filled. They grow with the
/// cluster, and would otherwise pass through `nft` for each change of an exception.
///
/// `elements` has what has changed since `old`, and `all` returns the contents of every set.
fn rebuild(
    mut old: Table,
    new: Table,
    mut elements: SetElementBatch,
    all: impl FnOnce() -> SetElementBatch,
) -> (Action, SetElementBatch) {
    let filled = new.sets.iter().filter(|set| set.is_filled_by_member());
    let (kept, added): (Vec<&Set>, Vec<&Set>) = filled.partition(|set| old.sets.contains(set));
    old.sets.retain(|set| !kept.contains(&set));
    let contents = if added.is_empty() { SetElementBatch::default() } else { all() };
    elements.replace_sets(contents, |name| kept.iter().all(|set| set.name != name));
    (Action::Rebuild { old, new }, elements)
}
