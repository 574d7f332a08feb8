//! Discovers the routers to migrate and the IP addresses that they register from.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use super::MigrationAddresses;
use crate::import::cisco_ios::convert::name::NameAllocator;
use crate::import::cisco_ios::convert::{ImportedGroup, member};
use crate::import::cisco_ios::device::{CryptoMap, Device, GdoiGroupBlock, Interface};
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::cisco_ios::running_config::canonical_interface_name;

/// A router found in the input configurations or named on the command line.
pub(super) struct DiscoveredRouter<'a> {
    pub(super) name: String,
    /// The router's configuration, if it is in the input.
    pub(super) device: Option<&'a Device>,
    pub(super) addresses: Vec<Ipv4Addr>,
    /// The VRFs in which the router registers; `None` is the global routing table.
    pub(super) vrfs: BTreeSet<Option<&'a str>>,
    pub(super) memberships: Vec<RouterGroupMembership<'a>>,
}

/// A router's membership in one group.
pub(super) struct RouterGroupMembership<'a> {
    pub(super) plan: &'a ImportedGroup<'a>,
    /// The router's `crypto gdoi group` block and the crypto map entries that use the group. `None`
    /// if the router's configuration is unknown.
    pub(super) configured: Option<(&'a GdoiGroupBlock, Vec<&'a CryptoMap>)>,
}

impl DiscoveredRouter<'_> {
    pub(super) fn is_member_of(&self, plan: &ImportedGroup<'_>) -> bool {
        let mut memberships = self.memberships.iter();
        memberships.any(|it| it.plan.identity == plan.identity)
    }
}

/// Returns the routers to migrate. Routers with a configuration file come first, then routers known
/// only by address. If no router is found, returns a single placeholder router.
pub(super) fn discover_routers<'a>(
    devices: &'a [Device],
    plans: &'a [ImportedGroup<'a>],
    given: &MigrationAddresses,
    notes: &mut ImportNotes,
) -> Vec<DiscoveredRouter<'a>> {
    let mut names = NameAllocator::default();
    let mut taken: BTreeSet<Ipv4Addr> = given.key_servers.iter().copied().collect();
    let mut routers = Vec::new();
    for device in devices {
        let Some(router) = router_from_device(device, plans, &mut names, notes) else {
            continue;
        };
        for address in router.addresses.iter().filter(|it| !taken.insert(**it)) {
            let message = format!(
                "{address} is also the address of another router or of a new key server; key servers identify routers by address, so each needs its own"
            );
            notes.add_fatal_error(device.source, 0, message);
        }
        routers.push(router);
    }
    let mut without_config =
        |address: Option<Ipv4Addr>, plans: Vec<&'a ImportedGroup<'a>>| DiscoveredRouter {
            name: names.allocate(
                &address.map_or_else(|| "any-router".to_owned(), |it| format!("router-{it}")),
                63,
            ),
            device: None,
            addresses: address.into_iter().collect(),
            vrfs: BTreeSet::from([None]),
            memberships: plans
                .into_iter()
                .map(|plan| RouterGroupMembership { plan, configured: None })
                .collect::<Vec<_>>(),
        };
    for address in given.routers.iter().filter(|it| taken.insert(**it)) {
        routers.push(without_config(Some(*address), plans.iter().collect()));
    }
    let is_key_server = |address: Ipv4Addr| {
        let mut old = plans.iter().flat_map(|plan| &plan.addresses);
        old.any(|it| *it == Some(IpAddr::V4(address)))
    };
    for device in devices {
        let serves =
            |plan: &&ImportedGroup<'_>| plan.servers.iter().any(|it| it.0.source == device.source);
        let served: Vec<&ImportedGroup<'_>> = plans.iter().filter(serves).collect();
        for peer in &device.ike.peers {
            if !served.is_empty() && !is_key_server(*peer) && taken.insert(*peer) {
                let message = format!(
                    "{peer} has a pre-shared key in this configuration, so it is treated as a router; if it is not a router, remove its key from the output"
                );
                notes.add(device.source, 0, Severity::Hint, message);
                routers.push(without_config(Some(*peer), served.clone()));
            }
        }
    }
    if routers.is_empty() {
        let message = "no router's address is known, so no key was created; import the configurations of the routers too, or name them with `--router`";
        notes.add_summary(0, message);
        routers.push(without_config(None, plans.iter().collect()));
    }
    routers
}

/// Builds a `DiscoveredRouter` from a parsed IOS configuration. Returns `None` if the device
/// belongs to none of the imported groups.
fn router_from_device<'a>(
    device: &'a Device,
    plans: &'a [ImportedGroup<'a>],
    names: &mut NameAllocator,
    notes: &mut ImportNotes,
) -> Option<DiscoveredRouter<'a>> {
    let mut memberships = Vec::new();
    let mut addresses = BTreeSet::new();
    let mut vrfs = BTreeSet::new();
    for group in device.groups.iter().filter(|it| it.server.is_none()) {
        let maps = device.crypto_maps.iter();
        let maps: Vec<&CryptoMap> =
            maps.filter(|map| map.group.as_ref() == Some(&group.name)).collect();
        let plan = plans.iter().find(|it| Some(it.identity) == group.identity);
        let (Some(plan), false) = (plan, maps.is_empty()) else {
            continue;
        };
        let sources = maps.iter().flat_map(|map| source_interfaces(device, group, map));
        let sources: Vec<&Interface> = sources.collect();
        if sources.is_empty() || sources.iter().any(|it| it.address.is_none()) {
            let message = format!(
                "group `{}`: the registration interface has no fixed address in this file, and key servers look up pre-shared keys by that address; add its `ip address` to the file",
                group.name
            );
            notes.add(device.source, group.line, Severity::Lost, message);
        }
        for interface in sources {
            addresses.extend(interface.address);
            vrfs.insert(interface.vrf.as_ref().map(|(_, name)| name.as_str()));
        }
        memberships.push(RouterGroupMembership { plan, configured: Some((group, maps)) });
    }
    if memberships.is_empty() {
        return None;
    }
    if vrfs.is_empty() {
        vrfs.insert(None);
    }
    let file = notes.source_name(device.source).rsplit(['/', '\\']).next();
    let file = file.unwrap_or_default().trim_end_matches(".cfg");
    Some(DiscoveredRouter {
        name: names.allocate(device.hostname.as_deref().unwrap_or(file), 63),
        device: Some(device),
        addresses: addresses.into_iter().collect(),
        vrfs,
        memberships,
    })
}

/// Returns the interfaces that a router uses as the source of its registration requests.
fn source_interfaces<'a>(
    device: &'a Device,
    group: &GdoiGroupBlock,
    map: &CryptoMap,
) -> Vec<&'a Interface> {
    let chosen = member::registration_interface(device, group, map);
    let interfaces = device.interfaces.iter().chain(&device.other_interfaces);
    interfaces
        .filter(|interface| match &chosen {
            Some((_, name)) => {
                canonical_interface_name(name) == canonical_interface_name(&interface.name)
            }
            None => interface.crypto_map == map.name,
        })
        .collect()
}
