//! Builds the getvpn resources for groups that include Cisco routers. The resources are limited to
//! GDOI-compatible features.

use ipnet::IpNet;

use super::MigrationAddresses;
use super::discovery::DiscoveredRouter;
use crate::import::cisco_ios::convert::bypass::build_bypass_list;
use crate::import::cisco_ios::convert::name::NameAllocator;
use crate::import::cisco_ios::convert::rules::{self, GroupRule};
use crate::import::cisco_ios::convert::{
    ImportedGroup, access_control, association, group, timing,
};
use crate::import::cisco_ios::device::ReplayProtection;
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::yaml::YamlNode;

/// Gap between the `order` values of consecutive SecurityAssociations. `order` is at most 10,000,
/// so this gap allows 100 of them.
const SA_ORDER_SPACING: i64 = 100;

/// Builds a GetVpnGroup that accepts GDOI members.
pub(super) fn build_group(
    plan: &ImportedGroup<'_>,
    addresses: &MigrationAddresses,
    routers: &[DiscoveredRouter<'_>],
    notes: &mut ImportNotes,
) -> YamlNode {
    let (device, _, server) = plan.first_key_server();
    let timing =
        timing::convert(device, server, notes).fit_lead_time_to_key_lifetime(device, server, notes);
    add_migration_notes(plan, notes);
    let gdoi = YamlNode::new_mapping().with_field("mode", "Allowed").with_optional_field(
        "acknowledgements",
        (!server.standard_acknowledgements).then_some("Disabled"),
    );
    let replicas = i64::try_from(addresses.key_servers.len()).unwrap_or(1);
    let traffic = group::add_traffic_key_lifetimes(
        YamlNode::new_mapping().with_field("prestagedKeys", 0),
        &timing,
    );
    let spec = group::build_base_group_spec(plan, notes)
        .with_field("keyServers", YamlNode::new_mapping().with_field("replicas", replicas))
        .with_field("authentication", access_control::build_psk_authentication(&plan.name))
        .with_optional_field("authorization", build_authorization(plan, routers, notes))
        .with_field("registration", YamlNode::new_mapping().with_field("gdoi", gdoi))
        .with_field("traffic", traffic)
        .with_field("rekey", group::build_rekey_field(device, server, &timing, notes));
    group::build_resource("GetVpnGroup", &plan.name, spec)
}

/// Adds import notes that tell the user how registration and rekeying will differ after the
/// migration.
fn add_migration_notes(plan: &ImportedGroup<'_>, notes: &mut ImportNotes) {
    let (device, _, server) = plan.first_key_server();
    let mut add = |line, severity, message: &str| notes.add(device.source, line, severity, message);
    let ike = &device.ike;
    if let Some(line) = ike.pre_shared_key_lines.first() {
        let message = "pre-shared keys are not imported: each router gets a new random key";
        add(*line, Severity::Changed, message);
    }
    for policy in &ike.policies {
        if policy.pre_shared == Some(false) {
            let message = "certificates are not imported: each router gets a pre-shared key";
            add(policy.line, Severity::Lost, message);
        } else if !super::changes::is_reusable_ike_policy(policy) {
            let message = "routers get an ISAKMP policy with AES-256, SHA-256 and group 14 for the new key servers";
            add(policy.line, Severity::Changed, message);
        }
    }
    if let Some((line, label)) = &server.signing_key {
        let message = format!(
            "the RSA key `{label}` is not needed: the new key servers generate a signing key, whose public key routers receive when they register; rekeys are signed with SHA-256 (`registration.gdoi.signatureHash`)"
        );
        add(*line, Severity::Hint, &message);
    }
    if server.redundancy {
        let message = "the new key servers cannot cooperate with the old key servers, because Cisco's COOP protocol is proprietary; set the new key servers' priorities in their own configuration";
        add(server.line, Severity::Lost, message);
    }
    if server.unicast && !server.standard_acknowledgements {
        let message = "Cisco's proprietary rekey acknowledgements are not supported, so acknowledgements are disabled; set `registration.gdoi.acknowledgements: Required` if all routers send RFC 8263 acknowledgements";
        add(server.line, Severity::Changed, message);
    }
}

/// Builds an address-based `authorization` field, because key servers identify routers only by
/// address.
fn build_authorization(
    plan: &ImportedGroup<'_>,
    routers: &[DiscoveredRouter<'_>],
    notes: &mut ImportNotes,
) -> Option<YamlNode> {
    let (device, _, server) = plan.first_key_server();
    let by_address = server.authorization_address.as_ref();
    let by_name = server.authorization_identity.as_ref();
    let (line, _) = by_name.or(by_address)?;
    let listed = by_address.and_then(|(_, name)| device.access_lists.get(name));
    let listed = listed.map(access_control::permitted_sources);
    let within_limit =
        |nets: &[IpNet]| (1..=access_control::MAX_AUTHORIZATION_ENTRIES).contains(&nets.len());
    if let Some(nets) = listed.as_ref().filter(|it| by_name.is_none() && within_limit(it)) {
        return Some(access_control::build_address_authorization(nets));
    }
    let known: Vec<IpNet> = routers
        .iter()
        .filter(|router| router.is_member_of(plan))
        // Skip a router if the import lacks its configuration file and it could belong to several
        // groups. Such a router may not be a member of this group.
        .filter(|router| router.device.is_some() || router.memberships.len() == 1)
        .flat_map(|router| &router.addresses)
        .map(|address| IpNet::V4((*address).into()))
        .filter(|host| listed.iter().all(|nets| nets.iter().any(|net| net.contains(host))))
        .collect();
    let known = IpNet::aggregate(&known);
    let reason = if by_name.is_some() {
        "routers are identified by address, not by name or subject"
    } else {
        "the access list is missing, permits nothing or is too long"
    };
    if within_limit(&known) {
        let message = format!(
            "{reason}; only the routers of this import may join: add other members to `authorization.addresses`"
        );
        notes.add(device.source, *line, Severity::Changed, message);
        return Some(access_control::build_address_authorization(&known));
    }
    let message = format!(
        "{reason}; every member with a pre-shared key could join; replace this line with `authorization address ipv4 LIST` (1 to {} prefixes), or also import the configurations of the group's routers",
        access_control::MAX_AUTHORIZATION_ENTRIES
    );
    notes.add_fatal_error(device.source, *line, message);
    None
}

/// Builds one SecurityAssociation per permit rule, so that each rule gets its own key. With GDOI,
/// rules must not share an AES-GCM key.
pub(super) fn build_associations(
    plan: &ImportedGroup<'_>,
    names: &mut NameAllocator,
    notes: &mut ImportNotes,
) -> Vec<YamlNode> {
    let (device, _, server) = plan.first_key_server();
    let permits = plan.split.iter().flat_map(|split| &split.permits);
    let mut nodes = Vec::new();
    for ((sa_index, rule), count) in permits.zip(1..) {
        let old = &server.associations[*sa_index];
        let transform = YamlNode::new_mapping()
            .with_field("encryption", association::select_cipher(device, old, notes))
            .with_field("encapsulation", "ESP");
        let (seconds, kilobytes) = timing::resolve_sa_lifetimes(device, old, notes);
        let mut lost = |message: &str| notes.add(device.source, old.line, Severity::Lost, message);
        if kilobytes.is_some() || device.lifetimes.kilobytes.is_some() {
            lost("the kilobyte lifetime is not sent to routers; it applies only to other members");
        }
        let replay = match association::replay_mode(device, old) {
            ReplayProtection::Disabled => "Disabled",
            ReplayProtection::Counter => {
                lost(
                    "routers no longer detect replayed packets: their single replay counter does not work with several senders; other members keep a counter for each sender",
                );
                "Counter"
            }
            ReplayProtection::Time(_) => {
                lost(
                    "time-based anti-replay is Cisco-proprietary and is not supported for routers, which no longer detect replayed packets; other members keep a counter for each sender",
                );
                "Counter"
            }
        };
        let rule = GroupRule::new_one_way(rule.clone());
        let spec = YamlNode::new_mapping()
            .with_field("groupRef", YamlNode::mapping_with_name(plan.name.as_str()))
            .with_field("order", count * SA_ORDER_SPACING)
            .with_field("transform", transform)
            .with_optional_field("lifetimeSeconds", seconds)
            .with_optional_field("lifetimeKilobytes", kilobytes)
            .with_field("antiReplay", YamlNode::new_mapping().with_field("mode", replay))
            .with_field("rules", rules::build_rule_list("permit", &[rule]));
        let base: String = plan.name.chars().take(40).collect();
        let name = names.allocate(&format!("{base}-sa-{}-{count}", old.number), 63);
        nodes.push(group::build_resource("SecurityAssociation", &name, spec));
    }
    nodes
}

/// Builds a default GroupMember for gateways and VMs. It is needed if the input has no member
/// configuration for the group.
pub(super) fn build_gateway_member(
    plan: &ImportedGroup<'_>,
    plans: &[ImportedGroup<'_>],
    names: &mut NameAllocator,
    notes: &mut ImportNotes,
) -> YamlNode {
    let bypass = build_bypass_list(plan, plans, None, Vec::new(), notes);
    let spec = YamlNode::new_mapping()
        .with_field("groupRef", YamlNode::mapping_with_name(plan.name.as_str()))
        .with_optional_field("bypass", bypass);
    let name = names.allocate(&format!("{}-gateways", plan.name), 63);
    group::build_resource("GroupMember", &name, spec)
}
