//! Builds resources that use only features that GDOI supports.

use ipnet::IpNet;

use super::Addresses;
use super::find::Found;
use crate::import::cisco_ios::convert::bypass::bypass;
use crate::import::cisco_ios::convert::name::Names;
use crate::import::cisco_ios::convert::rules::{self, GroupRule};
use crate::import::cisco_ios::convert::{Plan, access, association, group, timing};
use crate::import::cisco_ios::device::Replay;
use crate::import::cisco_ios::note::{Notes, Weight};
use crate::import::yaml::Node;

/// Spacing of SecurityAssociation `order` values. The 100th SecurityAssociation gets the maximum
/// allowed value.
const STEP: i64 = 100;

/// Builds a GetVpnGroup that accepts GDOI members.
pub(super) fn group(
    plan: &Plan<'_>,
    addresses: &Addresses,
    routers: &[Found<'_>],
    notes: &mut Notes,
) -> Node {
    let (device, _, server) = plan.first();
    let timing =
        timing::decide(device, server, notes).without_prestaged_keys(device, server, notes);
    explain(plan, notes);
    let gdoi = Node::fields().with("mode", "Allowed").with_some(
        "acknowledgements",
        (!server.standard_acknowledgements).then_some("Disabled"),
    );
    let replicas = i64::try_from(addresses.key_servers.len()).unwrap_or(1);
    let traffic = group::traffic(Node::fields().with("prestagedKeys", 0), &timing);
    let spec = group::begun(plan, notes)
        .with("keyServers", Node::fields().with("replicas", replicas))
        .with("authentication", access::by_pre_shared_key(&plan.name))
        .with_some("authorization", authorization(plan, routers, notes))
        .with("registration", Node::fields().with("gdoi", gdoi))
        .with("traffic", traffic)
        .with("rekey", group::rekey(device, server, &timing, notes));
    group::object("GetVpnGroup", &plan.name, spec)
}

/// Adds notes about changes to registration and rekeys.
fn explain(plan: &Plan<'_>, notes: &mut Notes) {
    let (device, _, server) = plan.first();
    let mut add = |line, weight, message: &str| notes.add(device.source, line, weight, message);
    let ike = &device.ike;
    if let Some(line) = ike.pre_shared_keys.first() {
        let message = "pre-shared keys are not imported: each router gets a new random key";
        add(*line, Weight::Changed, message);
    }
    for policy in &ike.policies {
        if policy.pre_shared == Some(false) {
            let message = "certificates are not imported: each router gets a pre-shared key";
            add(policy.line, Weight::Lost, message);
        } else if !super::changes::is_enough(policy) {
            let message = "routers get an ISAKMP policy with AES-256, SHA-256 and group 14 for the new key servers";
            add(policy.line, Weight::Changed, message);
        }
    }
    if let Some((line, label)) = &server.signing_key {
        let message = format!(
            "the RSA key `{label}` is not needed: the new key servers generate a signing key, whose public key routers receive when they register; rekeys are signed with SHA-256 (`registration.gdoi.signatureHash`)"
        );
        add(*line, Weight::Hint, &message);
    }
    if server.redundancy {
        let message = "the new key servers cannot cooperate with the old key servers, because Cisco's COOP protocol is proprietary; set the new key servers' priorities in their own configuration";
        add(server.line, Weight::Lost, message);
    }
    if server.unicast && !server.standard_acknowledgements {
        let message = "Cisco's proprietary rekey acknowledgements are not supported, so acknowledgements are disabled; set `registration.gdoi.acknowledgements: Required` if all routers send RFC 8263 acknowledgements";
        add(server.line, Weight::Changed, message);
    }
}

/// Builds an address-based `authorization` field, because key servers identify routers only by
/// address.
fn authorization(plan: &Plan<'_>, routers: &[Found<'_>], notes: &mut Notes) -> Option<Node> {
    let (device, _, server) = plan.first();
    let by_address = server.authorization_address.as_ref();
    let by_name = server.authorization_identity.as_ref();
    let (line, _) = by_name.or(by_address)?;
    let listed = by_address.and_then(|(_, name)| device.access_lists.get(name));
    let listed = listed.map(access::allowed);
    let fits = |nets: &[IpNet]| (1..=access::MOST).contains(&nets.len());
    if let Some(nets) = listed.as_ref().filter(|it| by_name.is_none() && fits(it)) {
        return Some(access::by_addresses(nets));
    }
    let known: Vec<IpNet> = routers
        .iter()
        .filter(|router| router.joins(plan))
        // With several groups, a router's memberships are known only if its configuration is
        // available.
        .filter(|router| router.device.is_some() || router.memberships.len() == 1)
        .flat_map(|router| &router.addresses)
        .map(|address| IpNet::V4((*address).into()))
        .filter(|host| (listed.iter()).all(|nets| nets.iter().any(|net| net.contains(host))))
        .collect();
    let known = IpNet::aggregate(&known);
    let why = if by_name.is_some() {
        "routers are identified by address, not by name or subject"
    } else {
        "the access list is missing, permits nothing or is too long"
    };
    if fits(&known) {
        let message = format!(
            "{why}; only the routers of this import may join: add other members to `authorization.addresses`"
        );
        notes.add(device.source, *line, Weight::Changed, message);
        return Some(access::by_addresses(&known));
    }
    let message = format!(
        "{why}; every member with a pre-shared key could join; replace this line with `authorization address ipv4 LIST` (1 to {} prefixes), or also import the configurations of the group's routers",
        access::MOST
    );
    notes.refuse(device.source, *line, message);
    None
}

/// Builds one SecurityAssociation per permit rule, because with GDOI a GCM key may be used for only
/// one rule.
pub(super) fn associations(plan: &Plan<'_>, names: &mut Names, notes: &mut Notes) -> Vec<Node> {
    let (device, _, server) = plan.first();
    let permits = plan.split.iter().flat_map(|split| &split.permits);
    let mut nodes = Vec::new();
    for ((place, rule), count) in permits.zip(1..) {
        let old = &server.associations[*place];
        let transform = Node::fields()
            .with("encryption", association::encryption(device, old, notes))
            .with("encapsulation", "ESP");
        let (seconds, kilobytes) = timing::of_association(device, old, notes);
        let mut lost = |message: &str| notes.add(device.source, old.line, Weight::Lost, message);
        if kilobytes.is_some() || device.lifetimes.kilobytes.is_some() {
            lost("the kilobyte lifetime is not sent to routers; it applies only to other members");
        }
        let replay = match association::replay(device, old) {
            Replay::Disabled => "Disabled",
            Replay::Counter => {
                lost(
                    "routers no longer detect replayed packets: their single replay counter does not work with several senders; other members keep a counter for each sender",
                );
                "Counter"
            }
            Replay::Time(_) => {
                lost(
                    "time-based anti-replay is Cisco-proprietary and is not supported for routers, which no longer detect replayed packets; other members keep a counter for each sender",
                );
                "Counter"
            }
        };
        let rule = GroupRule::alone(rule.clone());
        let spec = Node::fields()
            .with("groupRef", Node::named(plan.name.as_str()))
            .with("order", count * STEP)
            .with("transform", transform)
            .with_some("lifetimeSeconds", seconds)
            .with_some("lifetimeKilobytes", kilobytes)
            .with("antiReplay", Node::fields().with("mode", replay))
            .with("rules", rules::rule_nodes("permit", &[rule]));
        let base: String = plan.name.chars().take(40).collect();
        let name = names.unique(&format!("{base}-sa-{}-{count}", old.number), 63);
        nodes.push(group::object("SecurityAssociation", &name, spec));
    }
    nodes
}

/// Builds a GroupMember for gateways and VMs. Used when no router configuration produces a
/// GroupMember for the group.
pub(super) fn gateways(
    plan: &Plan<'_>,
    plans: &[Plan<'_>],
    names: &mut Names,
    notes: &mut Notes,
) -> Node {
    let bypass = bypass(plan, plans, None, Vec::new(), notes);
    let spec = Node::fields()
        .with("groupRef", Node::named(plan.name.as_str()))
        .with_some("bypass", bypass);
    let name = names.unique(&format!("{}-gateways", plan.name), 63);
    group::object("GroupMember", &name, spec)
}
