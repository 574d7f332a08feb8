//! Discovers the routers to migrate and their registration source addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use super::Addresses;
use crate::import::cisco_ios::convert::name::Names;
use crate::import::cisco_ios::convert::{Plan, member};
use crate::import::cisco_ios::device::{CryptoMap, Device, Group, Interface};
use crate::import::cisco_ios::note::{Notes, Weight};
use crate::import::cisco_ios::running::interface_name;

/// A router found in the input configurations or named on the command line.
pub(super) struct Found<'a> {
    pub(super) name: String,
    /// The router's configuration, if it is in the input.
    pub(super) device: Option<&'a Device>,
    pub(super) addresses: Vec<Ipv4Addr>,
    /// The VRFs in which the router registers; `None` is the global routing table.
    pub(super) tables: BTreeSet<Option<&'a str>>,
    pub(super) memberships: Vec<Membership<'a>>,
}

/// A router's membership in one group.
pub(super) struct Membership<'a> {
    pub(super) plan: &'a Plan<'a>,
    /// The group as configured on the router, and the crypto map entries that refer to it.
    pub(super) written: Option<(&'a Group, Vec<&'a CryptoMap>)>,
}

impl Found<'_> {
    pub(super) fn joins(&self, plan: &Plan<'_>) -> bool {
        let mut memberships = self.memberships.iter();
        memberships.any(|it| it.plan.identity == plan.identity)
    }
}

/// Returns the routers that have a configuration, followed by routers known only by address. If
/// there are none, returns one generic template router.
pub(super) fn all<'a>(
    devices: &'a [Device],
    plans: &'a [Plan<'a>],
    given: &Addresses,
    notes: &mut Notes,
) -> Vec<Found<'a>> {
    let mut names = Names::default();
    let mut taken: BTreeSet<Ipv4Addr> = given.key_servers.iter().copied().collect();
    let mut all = Vec::new();
    for device in devices {
        let Some(found) = described(device, plans, &mut names, notes) else {
            continue;
        };
        for address in found.addresses.iter().filter(|it| !taken.insert(**it)) {
            let message = format!(
                "{address} is also the address of another router or of a new key server; key servers identify routers by address, so each needs its own"
            );
            notes.refuse(device.source, 0, message);
        }
        all.push(found);
    }
    let mut unknown = |address: Option<Ipv4Addr>, plans: Vec<&'a Plan<'a>>| Found {
        name: names.unique(
            &address.map_or_else(|| "any-router".to_owned(), |it| format!("router-{it}")),
            63,
        ),
        device: None,
        addresses: address.into_iter().collect(),
        tables: BTreeSet::from([None]),
        memberships: Vec::from_iter(plans.into_iter().map(|plan| Membership {
            plan,
            written: None,
        })),
    };
    for address in given.routers.iter().filter(|it| taken.insert(**it)) {
        all.push(unknown(Some(*address), plans.iter().collect()));
    }
    let is_key_server = |address: Ipv4Addr| {
        let mut old = plans.iter().flat_map(|plan| &plan.addresses);
        old.any(|it| *it == Some(IpAddr::V4(address)))
    };
    for device in devices {
        let serves = |plan: &&Plan<'_>| plan.servers.iter().any(|it| it.0.source == device.source);
        let served: Vec<&Plan<'_>> = plans.iter().filter(serves).collect();
        for peer in &device.ike.peers {
            if !served.is_empty() && !is_key_server(*peer) && taken.insert(*peer) {
                let message = format!(
                    "{peer} has a pre-shared key in this configuration, so it is treated as a router; if it is not a router, remove its key from the output"
                );
                notes.add(device.source, 0, Weight::Hint, message);
                all.push(unknown(Some(*peer), served.clone()));
            }
        }
    }
    if all.is_empty() {
        let message = "no router's address is known, so no key was created; import the configurations of the routers too, or name them with `--router`";
        notes.sum_up(0, message);
        all.push(unknown(None, plans.iter().collect()));
    }
    all
}

/// Returns the router that `device` describes, if it is a member of one of the planned groups.
fn described<'a>(
    device: &'a Device,
    plans: &'a [Plan<'a>],
    names: &mut Names,
    notes: &mut Notes,
) -> Option<Found<'a>> {
    let mut memberships = Vec::new();
    let mut addresses = BTreeSet::new();
    let mut tables = BTreeSet::new();
    for group in device.groups.iter().filter(|it| it.server.is_none()) {
        let maps = device.crypto_maps.iter();
        let maps: Vec<&CryptoMap> = maps
            .filter(|map| map.group.as_ref() == Some(&group.name))
            .collect();
        let plan = plans.iter().find(|it| Some(it.identity) == group.identity);
        let (Some(plan), false) = (plan, maps.is_empty()) else {
            continue;
        };
        let sources = maps.iter().flat_map(|map| sources(device, group, map));
        let sources: Vec<&Interface> = sources.collect();
        if sources.is_empty() || sources.iter().any(|it| it.address.is_none()) {
            let message = format!(
                "group `{}`: the registration interface has no fixed address in this file, and key servers look up pre-shared keys by that address; add its `ip address` to the file",
                group.name
            );
            notes.add(device.source, group.line, Weight::Lost, message);
        }
        for interface in sources {
            addresses.extend(interface.address);
            tables.insert(interface.vrf.as_ref().map(|(_, name)| name.as_str()));
        }
        memberships.push(Membership {
            plan,
            written: Some((group, maps)),
        });
    }
    if memberships.is_empty() {
        return None;
    }
    if tables.is_empty() {
        tables.insert(None);
    }
    let file = notes.name(device.source).rsplit(['/', '\\']).next();
    let file = file.unwrap_or_default().trim_end_matches(".cfg");
    Some(Found {
        name: names.unique(device.hostname.as_deref().unwrap_or(file), 63),
        device: Some(device),
        addresses: addresses.into_iter().collect(),
        tables,
        memberships,
    })
}

/// Returns the interfaces that provide a member's registration source addresses.
fn sources<'a>(device: &'a Device, group: &Group, map: &CryptoMap) -> Vec<&'a Interface> {
    let chosen = member::registration_interface(device, group, map);
    let all = device.interfaces.iter().chain(&device.other_interfaces);
    all.filter(|interface| match &chosen {
        Some((_, name)) => interface_name(name) == interface_name(&interface.name),
        None => interface.crypto_map == map.name,
    })
    .collect()
}
