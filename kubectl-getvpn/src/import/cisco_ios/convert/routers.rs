//! Migrates Cisco routers to getvpn key servers. Builds groups that accept GDOI members, and
//! generates the IOS commands for each router.

mod acl_split;
mod changes;
mod commands;
mod discovery;
mod resources;

use std::net::{IpAddr, Ipv4Addr};

use super::group::MAX_KEY_SERVERS;
use super::name::NameAllocator;
use super::{ImportedGroup, member};
use crate::import::cisco_ios::device::Device;
use crate::import::cisco_ios::note::ImportNotes;
use crate::import::yaml::YamlNode;
pub(super) use acl_split::PermitAndDenyRules;
pub use commands::RouterScript;

/// Key server and router addresses from the command line. The imported IOS configurations do not
/// contain them.
#[derive(Clone, Debug, Default)]
pub struct MigrationAddresses {
    /// The new key servers, in the order in which routers try them.
    pub key_servers: Vec<Ipv4Addr>,
    /// Addresses of additional routers that have no imported configuration file.
    pub routers: Vec<Ipv4Addr>,
}

impl MigrationAddresses {
    /// Checks the number of key servers, and that all addresses are distinct unicast addresses.
    ///
    /// # Errors
    /// Returns a message that describes the problem and how to fix it.
    pub fn validate(&self) -> Result<(), String> {
        let count = self.key_servers.len();
        if !(1..=MAX_KEY_SERVERS).contains(&count) {
            return Err(format!(
                "`--key-server` lists {count} key servers; specify 1 to {MAX_KEY_SERVERS}"
            ));
        }
        let mut seen = std::collections::BTreeSet::new();
        for address in self.key_servers.iter().chain(&self.routers) {
            if address.is_unspecified() || address.is_multicast() || address.is_broadcast() {
                return Err(format!(
                    "{address} is not a unicast address; specify the host address of each key server and router"
                ));
            }
            if !seen.insert(address) {
                return Err(format!(
                    "{address} is specified twice; each key server and router needs its own address"
                ));
            }
        }
        Ok(())
    }
}

/// A router to migrate to the new key servers.
#[derive(Clone, Debug)]
pub struct Router {
    /// Unique name of the router, consisting of lower-case letters, digits and `-`.
    pub name: String,
    /// Source addresses from which the router may register; empty if unknown.
    pub addresses: Vec<Ipv4Addr>,
    /// Commands that move the router to the new key servers.
    pub migrate: RouterScript,
    /// Commands that move the router back to the old key servers.
    pub rollback: RouterScript,
}

/// Builds the getvpn resources and the IOS commands that migrate each router. Fatal errors are
/// recorded in `notes.blockers`. The caller must discard the result if there are any.
pub(in crate::import::cisco_ios) fn build_migration(
    devices: &[Device],
    addresses: &MigrationAddresses,
    notes: &mut ImportNotes,
) -> (Vec<YamlNode>, Vec<Router>) {
    let mut plans = super::collect_imported_groups(devices, notes);
    if plans.is_empty() {
        let message = "the input contains no key server configuration; add one that has `crypto gdoi group` with `identity` and `server local`";
        notes.add_fatal_error(0, 0, message);
        return Default::default();
    }
    for plan in &mut plans {
        reject_reused_addresses(plan, addresses, notes);
        plan.split =
            Some(PermitAndDenyRules::from_imported_group(plan, &addresses.key_servers, notes));
    }
    let found = discovery::discover_routers(devices, &plans, addresses, notes);
    let mut objects: Vec<YamlNode> =
        plans.iter().map(|plan| resources::build_group(plan, addresses, &found, notes)).collect();
    let mut names = NameAllocator::default();
    for plan in &plans {
        objects.extend(resources::build_associations(plan, &mut names, notes));
    }
    let mut names = NameAllocator::default();
    for device in devices {
        objects.extend(member::build_members(device, &plans, &mut names, notes));
    }
    for plan in &plans {
        let has_config =
            |it: &discovery::DiscoveredRouter<'_>| it.device.is_some() && it.is_member_of(plan);
        if !found.iter().any(has_config) {
            objects.push(resources::build_gateway_member(plan, &plans, &mut names, notes));
        }
    }
    let routers = found.iter().map(|found| {
        let (migrate, rollback) =
            changes::build_router_changes(found, &addresses.key_servers).to_scripts(&found.name);
        Router { name: found.name.clone(), addresses: found.addresses.clone(), migrate, rollback }
    });
    (objects, routers.collect())
}

/// Rejects new key servers that reuse an old key server's address. A router stores one pre-shared
/// key per address, so the new key would overwrite the key needed for rollback.
fn reject_reused_addresses(
    plan: &ImportedGroup<'_>,
    addresses: &MigrationAddresses,
    notes: &mut ImportNotes,
) {
    let (device, _, server) = plan.first_key_server();
    for address in &addresses.key_servers {
        if plan.addresses.contains(&Some(IpAddr::V4(*address))) {
            let message = format!(
                "{address} is an old key server, which must keep running to allow a rollback; give the new key servers other addresses"
            );
            notes.add_fatal_error(device.source, server.line, message);
        }
    }
}
