//! Performs the writes of a plan.

use gm_firewall::layout::TableId;
use gm_firewall::nft::{ObjectKind, Script, Table, TableName};
use gm_firewall::rules::drops;
use gm_firewall::{Rules, Ruleset};
use netlink_sys::Socket;
use runtime::log_event;

use super::Kernel;
use super::events::RulesetWatcher;
use super::plan::{Action, Backend, Change};
use crate::kernel::netfilter::messages::{list_chains, list_sets, read_generation};
use crate::kernel::netfilter::nft::{FirewallError, apply_nft_script};
use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::kernel::network::{NetworkError, RoutingManager};
use crate::kernel::open_connections;
use crate::messages;

/// The kernel allocates at least a page for the event of each element. During a larger write the
/// member does not listen, and learns from the ruleset's generation whether others have written.
const MAX_ELEMENTS_WITH_EVENTS: usize = 4096;

pub(super) struct Writer {
    pub(super) kernel: Kernel,
    /// Socket for nftables queries.
    pub(super) socket: Socket,
    pub(super) elements: SetElementClient,
    pub(super) watcher: RulesetWatcher,
    pub(super) network: RoutingManager,
    pub(super) tun_index: u32,
    pub(super) routing_error: Option<NetworkError>,
}

impl Backend for Writer {
    fn write_tables(&mut self, changes: &[Change], desired: &Ruleset) -> Result<(), String> {
        let member = &desired.rules.firewall.member;
        let resets_counters =
            |change: &&Change| matches!(change.action, Action::Recreate(_) | Action::Remove);
        if changes.iter().filter(resets_counters).any(|change| !change.is_new) {
            self.read_statistics(member);
        }
        if changes.iter().any(|change| change.table == TableId::Services && change.is_new) {
            super::conntrack::prepare_translations(&self.kernel, desired);
        }
        let starts_tracking = |it: &Change| it.table == TableId::Connections && it.is_new;
        let flow_addresses = std::sync::Arc::clone(&self.kernel.flow_addresses);
        let mut commit = || self.commit(&desired.rules, changes);
        let result = if changes.iter().any(starts_tracking) {
            flow_addresses.invalidate_by(|| open_connections::start_connection_tracking(commit))
        } else if changes.iter().any(|change| change.table == TableId::Connections) {
            flow_addresses.invalidate_by(commit)
        } else {
            commit()
        };
        result.map_err(|error| error.to_string())?;
        for change in changes.iter().filter(resets_counters) {
            let status = &self.kernel.status;
            status.send_modify(|status| status.statistics.forget_counters(change.table));
        }
        let is_firewall = |change: &Change| {
            change.table == TableId::Firewall
                && !matches!(change.action, Action::Keep | Action::Fill | Action::AddSets(_))
        };
        if changes.iter().any(is_firewall) {
            tracing::info!(closed = desired.rules.plan.closed, "firewall rules active");
        }
        Ok(())
    }

    async fn write_routes(&mut self, rules: &Rules) {
        self.network.pod_has_nat = rules.firewall.host_has_nat && rules.firewall.is_pod;
        self.network.redirect.clone_from(&rules.firewall.redirect);
        self.routing_error = self.network.install_routing(&rules.plan, self.tun_index).await.err();
        if let Some(error) = &self.routing_error {
            log_event!(&messages::ROUTES_FAILED, %error);
        }
    }
}

impl Writer {
    pub(super) fn read_statistics(&self, member: &str) {
        // Work on a copy, so that the event loop does not wait for the lock while `nft` runs.
        let mut statistics = self.kernel.status().statistics.clone();
        match statistics.read(&self.socket, member) {
            Ok(()) => self.kernel.status.send_modify(|it| it.statistics = statistics),
            Err(error) => tracing::debug!(%error, "cannot read the firewall's counters"),
        }
    }

    fn commit(&mut self, rules: &Rules, changes: &[Change]) -> Result<(), FirewallError> {
        let member = &rules.firewall.member;
        let names: Vec<TableName> = changes.iter().map(|it| it.table.name(member)).collect();
        let before = read_generation(&self.socket).map_err(FirewallError::Netlink)?;
        self.watcher.read_pending_events();
        let is_fill = changes.iter().all(|change| change.action == Action::Fill);
        let elements: usize = changes.iter().map(|change| change.elements.count()).sum();
        let was_alone = |socket: &Socket, transactions| {
            read_generation(socket).ok() == Some(before.wrapping_add(transactions))
        };
        if !is_fill && elements <= MAX_ELEMENTS_WITH_EVENTS {
            let (port, _) = self.transact(rules, &names, changes)?;
            self.watcher.skip_own_events(port, || was_alone(&self.socket, 1));
            return Ok(());
        }
        self.watcher.pause().map_err(FirewallError::Netlink)?;
        let written = self.transact(rules, &names, changes);
        // A failed write alone must not look like lost events, which would repeat it at once.
        let transactions = written.as_ref().map_or(0, |(_, count)| *count);
        if !self.watcher.resume(|| was_alone(&self.socket, transactions)) && is_fill {
            return Err(FirewallError::Rejected("the sets may be incomplete".to_owned()));
        }
        written.map(drop)
    }

    /// Returns the netlink port that has written, and the number of transactions.
    fn transact(
        &mut self,
        rules: &Rules,
        names: &[TableName],
        changes: &[Change],
    ) -> Result<(Option<u32>, u32), FirewallError> {
        let batches: Vec<_> = names.iter().zip(changes.iter().map(|it| &it.elements)).collect();
        let all_are = |action| changes.iter().all(|change| change.action == action);
        if all_are(Action::Fill) {
            let count = self.elements.fill(&batches).map_err(FirewallError::Netlink)?;
            return Ok((self.elements.port(), count));
        }
        // `nft` also takes over if the elements are too many for the socket's buffer.
        if (all_are(Action::Keep) && self.elements.commit(&batches).is_ok())
            || (all_are(Action::Remove) && self.elements.delete_tables(names).is_ok())
        {
            return Ok((self.elements.port(), 1));
        }
        let mut script = Script::default();
        for (name, change) in names.iter().zip(changes) {
            self.add_commands(&mut script, name, change, rules)?;
        }
        Ok((Some(apply_nft_script(&script)?), 1))
    }

    fn add_commands(
        &self,
        script: &mut Script,
        name: &TableName,
        change: &Change,
        rules: &Rules,
    ) -> Result<(), FirewallError> {
        match &change.action {
            Action::Keep | Action::Fill => {
                // `nft` may not know the sets otherwise; see `nft::run_script`.
                let mut sets = rules.build(change.table).sets;
                sets.retain(|set| change.elements.changes_set(&set.name));
                script.declare_sets(name, &sets);
            }
            Action::AddSets(sets) => script.declare_sets(name, sets),
            Action::Remove => script.delete_table(name),
            Action::Recreate(table) => {
                script.delete_table(name);
                script.create_table(name, table);
            }
            Action::Rebuild { old, new } => {
                script.flush_table(name);
                delete_replaced(script, name, old, new);
                script.extend_table(name, new);
            }
            Action::Rewrite { table, flush } => {
                script.flush_table(name);
                self.delete_obsolete(script, name, table)?;
                script.extend_table(name, table);
                flush.iter().for_each(|set| script.flush_set(name, set));
            }
        }
        script.change_elements(name, &change.elements);
        Ok(())
    }

    /// Deletes the sets and chains that the kernel has in the table `name`, and `table` lacks.
    fn delete_obsolete(
        &self,
        script: &mut Script,
        name: &TableName,
        table: &Table,
    ) -> Result<(), FirewallError> {
        let sets = list_sets(&self.socket).map_err(FirewallError::Netlink)?;
        let chains = list_chains(&self.socket).map_err(FirewallError::Netlink)?;
        for message in sets.iter().chain(&chains).filter(|it| it.table() == Some(&name.name)) {
            let (kind, object) = match (message.set(), message.chain()) {
                (Some(set), _) if table.find_set(set).is_none() => (ObjectKind::Set, set),
                (_, Some(chain)) if table.find_chain(chain).is_none() => (ObjectKind::Chain, chain),
                _ => continue,
            };
            // Another program may have chosen the name, so it stays out of the script.
            if !object.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
                return Err(FirewallError::Rejected(format!("{name} has an unknown set or chain")));
            }
            script.delete_object(name, kind, object);
        }
        Ok(())
    }
}

/// Deletes the sets and chains of `old`, except for recorded drops and base chains that `new` keeps.
///
/// The rules of such a chain are replaced atomically. If it were deleted instead, the kernel would
/// still run its old rules for a moment after the other tables have changed.
fn delete_replaced(script: &mut Script, name: &TableName, old: &Table, new: &Table) {
    for set in &old.sets {
        if !(drops::records_drops(&set.name) && new.sets.contains(set)) {
            script.delete_object(name, ObjectKind::Set, &set.name);
        }
    }
    for chain in &old.chains {
        let keeps_hook = new.find_chain(&chain.name).is_some_and(|new| {
            chain.hook.is_some() && new.hook == chain.hook && new.devices == chain.devices
        });
        if !keeps_hook {
            script.delete_object(name, ObjectKind::Chain, &chain.name);
        }
    }
}
