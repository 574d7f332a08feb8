//! Performs the writes of a plan.

use std::fmt::Write as _;

use netlink_sys::Socket;
use runtime::log_event;

use super::Kernel;
use super::events::RulesetWatcher;
use super::plan::{Action, Backend, Change};
use crate::kernel::netfilter::layout::{TableId, TableName};
use crate::kernel::netfilter::messages::{list_chains, list_sets, read_generation};
use crate::kernel::netfilter::nft::{
    FirewallError, apply_nft_script, format_addition, format_deletion,
};
use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::kernel::network::{NetworkError, RoutingManager};
use crate::kernel::nftables::{Rules, Ruleset, drops};
use crate::kernel::open_connections;
use crate::messages;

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
            |change: &&Change| matches!(change.action, Action::Recreate { .. } | Action::Remove);
        if changes.iter().any(|change| resets_counters(&change)) {
            self.read_statistics(member);
        }
        let starts_tracking = |it: &Change| it.table == TableId::Connections && it.is_new;
        let result = match changes.iter().any(starts_tracking) {
            true => {
                open_connections::start_connection_tracking(|| self.commit(&desired.rules, changes))
            }
            false => self.commit(&desired.rules, changes),
        };
        result.map_err(|error| error.to_string())?;
        for change in changes.iter().filter(resets_counters) {
            let status = &self.kernel.status;
            status.send_modify(|status| status.statistics.forget_counters(change.table));
        }
        let is_firewall = |it: &Change| it.table == TableId::Firewall && it.action != Action::Keep;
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
        let batches: Vec<_> = names.iter().zip(changes.iter().map(|it| &it.elements)).collect();
        // `nft` also takes over if the elements are too many for one netlink message.
        let all_are = |action| changes.iter().all(|change| change.action == action);
        if (all_are(Action::Keep) && self.elements.commit(&batches).is_ok())
            || (all_are(Action::Remove) && self.elements.delete_tables(&names).is_ok())
        {
            self.watcher.skip_own_events(self.elements.port(), || false);
            return Ok(());
        }
        let mut script = String::new();
        for (name, change) in names.iter().zip(changes) {
            script += &self.render(name, &change.action)?;
            if change.action == Action::Keep {
                let body = rules.render(change.table);
                let sets = body.lines().filter(|line| change.elements.changes_set_in(line));
                script += &format_addition(name, &Vec::from_iter(sets).join("\n"));
            }
            script += &change.elements.to_nft_commands(name);
        }
        let before = read_generation(&self.socket).map_err(FirewallError::Netlink)?;
        self.watcher.read_pending_events();
        let process = apply_nft_script(&script)?;
        let was_alone = || read_generation(&self.socket).ok() == Some(before.wrapping_add(1));
        self.watcher.skip_own_events(Some(process), was_alone);
        Ok(())
    }

    /// Deletes the sets and chains of `table` that `body` does not declare.
    fn render_obsolete_deletions(
        &self,
        table: &TableName,
        body: &str,
    ) -> Result<String, FirewallError> {
        let sets = list_sets(&self.socket).map_err(FirewallError::Netlink)?;
        let chains = list_chains(&self.socket).map_err(FirewallError::Netlink)?;
        let own = sets.iter().chain(&chains).filter(|it| it.table() == Some(&table.name));
        let mut script = String::new();
        for message in own {
            let is_declared = |kind, name| body.contains(&format!("{kind} {name} {{"));
            let (kind, name) = match (message.set(), message.chain()) {
                (Some(name), _) if !is_declared("set", name) && !is_declared("map", name) => {
                    ("set", name)
                }
                (_, Some(name)) if !is_declared("chain", name) => ("chain", name),
                _ => continue,
            };
            // Another program may have chosen the name, so it stays out of the script.
            if !name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_') {
                return Err(FirewallError::Rejected(format!("{table} has an unknown {kind}")));
            }
            let _ = writeln!(script, "delete {kind} {table} {name}");
        }
        Ok(script)
    }

    fn render(&self, name: &TableName, action: &Action) -> Result<String, FirewallError> {
        Ok(match action {
            Action::Keep => String::new(),
            Action::Remove => format_deletion(name),
            Action::Recreate { body } => {
                format!("{}table {name} {{\n{body}}}\n", format_deletion(name))
            }
            Action::Rebuild { old_body, body } => {
                let mut script = format!("flush table {name}\n");
                for line in old_body.lines() {
                    let mut words = line.split_whitespace();
                    if let (Some(kind @ ("chain" | "set" | "map")), Some(object)) =
                        (words.next(), words.next())
                        && !(kind == "chain" && keeps_hook(object, old_body, body))
                        && !(object.starts_with(drops::SET_PREFIX) && body.contains(line))
                    {
                        let _ = writeln!(script, "delete {kind} {name} {object}");
                    }
                }
                script + &format_addition(name, body)
            }
            Action::Rewrite { body, flush } => {
                let mut script = format!("table {name}\nflush table {name}\n");
                script += &self.render_obsolete_deletions(name, body)?;
                script += &format_addition(name, body);
                script.extend(flush.iter().map(|set| format!("flush set {name} {set}\n")));
                script
            }
        })
    }
}

/// Returns whether `chain` is a base chain with the same hook in both bodies.
///
/// The rules of such a chain are replaced atomically. If it were deleted instead, the kernel would
/// still run its old rules for a moment after the other tables have changed.
fn keeps_hook(chain: &str, old_body: &str, body: &str) -> bool {
    let [old, new] = [old_body, body].map(|it| {
        let (_, contents) = it.split_once(&format!("chain {chain} {{"))?;
        contents.trim_start().strip_prefix("type ")?.split(';').next()
    });
    old.is_some() && old == new
}
