//! Links between the groups of two clusters (ADR 32).
//!
//! Each link has a group of its own, whose key servers run in the site whose name sorts first. Both
//! operators add that group to their members' configuration, and take the link's steps together.

pub mod identity;
pub mod key_servers;
pub mod poller;
pub mod site_state;
pub mod steps;
pub mod validation;

use std::net::IpAddr;

use crds::feed::{FlowDirection, Treatment};
use crds::link::Scope;
use crds::v1alpha1::{
    Edge, GetVpnGroup, GroupMember, LinkProgress, LinkStatus, MigrationStep, PeerKind,
};
use ipnet::IpNet;
use kube::ResourceExt;

use crate::objects::list_utils::sorted_unique;
use crate::objects::{fingerprint, labels};
use crate::resources::host::parse_networks;

/// Condition type of a group: all its links encrypt, and nothing is wrong with them.
pub const CONDITION_LINKED: &str = "Linked";

pub const REASON_ESTABLISHED: &str = "Established";
pub const REASON_MIGRATING: &str = "Linking";
pub const REASON_REMOVING: &str = "Removing";
/// The declaration is invalid, or does not match that of the other cluster.
pub const REASON_REFUSED: &str = "LinkRefused";
pub const REASON_UNREACHABLE: &str = "OperatorUnreachable";
/// One of the operators has another CA than the other knows.
pub const REASON_REBUILT: &str = "SiteRebuilt";
/// Only the other site has found something wrong.
pub const REASON_PEER_PROBLEM: &str = "ProblemAtPeer";
pub const REASON_NOT_DECLARED: &str = "NotDeclaredByPeer";
pub const REASON_UNROUTED: &str = "PodsUnrouted";
pub const REASON_MEMBERS_UNFIT: &str = "MembersCannotLink";
pub const REASON_WOULD_CUT: &str = "WouldCutFlows";
pub const REASON_PROBES_LOST: &str = "ProbesLost";
pub const REASON_KEYS_MISSING: &str = "LinkKeysMissing";
/// All links work, but one has a warning.
pub const REASON_WARNING: &str = "LinkWarning";

pub const REASONS: [&str; 14] = [
    REASON_ESTABLISHED,
    REASON_MIGRATING,
    REASON_REMOVING,
    REASON_REFUSED,
    REASON_UNREACHABLE,
    REASON_REBUILT,
    REASON_PEER_PROBLEM,
    REASON_NOT_DECLARED,
    REASON_UNROUTED,
    REASON_MEMBERS_UNFIT,
    REASON_WOULD_CUT,
    REASON_PROBES_LOST,
    REASON_KEYS_MISSING,
    REASON_WARNING,
];

/// Label of a link's group. Its value is the name of the group that has the link.
pub const LINK_OF_LABEL: &str = "getvpn.dev/link-of";
/// Annotation of a group that names a site. Once `spec.links` lacks that site, the link ends without
/// steps.
pub const ABANDON_ANNOTATION: &str = "getvpn.dev/abandon-link";
/// Annotation that limits [`ABANDON_ANNOTATION`] to one `metadata.generation` of the group, so that
/// it cannot apply to a later link.
pub const ABANDON_GENERATION_ANNOTATION: &str = "getvpn.dev/abandon-link-generation";
/// Annotation of a group with a value from [`build_cut_consent`].
pub const CUT_FLOWS_ANNOTATION: &str = "getvpn.dev/cut-flows";

const MEMBER_SUFFIX: &str = ".member.getvpn";

pub fn list(group: &GetVpnGroup) -> &[LinkStatus] {
    group.status.as_ref().map_or(&[], |status| &status.links)
}

/// Returns the links that the group's members know.
pub fn list_active(group: &GetVpnGroup) -> impl Iterator<Item = &LinkStatus> {
    list(group).iter().filter(|link| link.progress.step.is_some())
}

/// Returns whether all members of a site have taken the last step.
pub fn is_complete(progress: &LinkProgress) -> bool {
    progress.step == Some(MigrationStep::Bidirectional) && progress.is_applied
}

/// Returns whether the link to `site` ends without steps once `spec.links` lacks it.
pub fn is_abandoned(group: &GetVpnGroup, site: &str) -> bool {
    let generation = labels::annotation(&group.metadata, ABANDON_GENERATION_ANNOTATION);
    labels::annotation(&group.metadata, ABANDON_ANNOTATION) == Some(site)
        && generation.is_none_or(|text| text.parse().ok() == group.metadata.generation)
}

/// Returns the value that lets `link` cut flows in order to leave its current step. The next step
/// has another revision, so the consent needs no one to withdraw it.
pub fn build_cut_consent(link: &LinkStatus) -> String {
    format!("{}/{}", link.link.name, link.progress.revision)
}

pub fn has_cut_consent(group: &GetVpnGroup, link: &LinkStatus) -> bool {
    labels::annotation(&group.metadata, CUT_FLOWS_ANNOTATION) == Some(&build_cut_consent(link))
}

pub fn find_by_address(group: &GetVpnGroup, address: IpAddr) -> Option<&LinkStatus> {
    list_active(group).find(|link| scope(link).is_remote(address))
}

/// Returns whether the operator has generated `group` for a link.
pub fn is_link_group(group: &GetVpnGroup) -> bool {
    labels::get(&group.metadata, LINK_OF_LABEL).is_some()
}

pub fn scope(link: &LinkStatus) -> Scope {
    Scope::new(parse_networks(&link.site.networks), parse_networks(&link.link.networks))
}

pub fn runs_key_servers(link: &LinkStatus) -> bool {
    link.site.name < link.link.name
}

/// Returns the name of the link's group, which is the same in both sites.
pub fn group_name(link: &LinkStatus) -> String {
    name_group(&link.site.name, &link.link.name)
}

pub fn name_group(site: &str, other: &str) -> String {
    format!("link-{}-{}", site.min(other), site.max(other))
}

pub fn group_id(link: &LinkStatus) -> u32 {
    (fingerprint::hash_u64(&group_name(link)) >> 33) as u32
}

/// Returns the domain of the identities with which the members of `site` register for its links.
pub fn site_domain(site: &str) -> String {
    format!("{site}.site.getvpn")
}

/// Turns a [`crds::pod::identity`] into one that no member of another site has.
pub fn member_identity(identity: &str, site: &str) -> String {
    let name = identity.strip_suffix(MEMBER_SUFFIX).unwrap_or(identity);
    format!("{name}.{}", site_domain(site))
}

/// Returns `NAME.NAMESPACE` of a pod or host in a group's `status.evicted`.
pub fn parse_evicted(identity: &str) -> Option<&str> {
    identity.strip_prefix("FQDN:")?.strip_suffix(MEMBER_SUFFIX)
}

/// Returns the name that edges have for the workload `NAMESPACE/NAME` of a linked site.
pub fn qualify_workload(site: &str, workload: &str) -> String {
    format!("{site}:{workload}")
}

pub fn is_over_link(edge: &Edge) -> bool {
    edge.peer_kind == PeerKind::Workload && edge.peer.contains(':')
}

/// Returns the message of a link at which only the other site has something to do.
pub fn describe_wait(site: &str) -> String {
    format!("waiting for `{site}`")
}

/// Lists the connections of the last hour that end if the GroupMember's pods stop encrypting,
/// because the members of a linked cluster then drop their packets.
pub fn list_connections(member: &GroupMember, group: &GetVpnGroup) -> Vec<String> {
    let is_linked = |edge: &Edge| {
        list_active(group).any(|link| edge.peer.starts_with(&qualify_workload(&link.link.name, "")))
    };
    let traffic = member.status.iter().flat_map(|status| &status.traffic);
    let edges = traffic.flat_map(|traffic| &traffic.edges).filter(|edge| {
        edge.treatment == Treatment::Encrypted && is_over_link(edge) && is_linked(edge)
    });
    let namespace = member.namespace().unwrap_or_default();
    let describe = |edge: &Edge| match edge.direction {
        FlowDirection::Outbound => format!("{namespace}/{} to {}", edge.workload, edge.peer),
        FlowDirection::Inbound => format!("{} to {namespace}/{}", edge.peer, edge.workload),
    };
    sorted_unique(edges.map(describe))
}

/// Returns whether a site already requires encryption but lacks the keys, as after a rebuild.
pub fn is_recovering(progress: &LinkProgress, reason: &str) -> bool {
    progress.step == Some(MigrationStep::Bidirectional)
        && !progress.is_ready
        && [REASON_MIGRATING, REASON_KEYS_MISSING, REASON_REBUILT].contains(&reason)
}

/// Returns whether one of `networks` contains all of `inner`.
pub fn covers(networks: &[IpNet], inner: &IpNet) -> bool {
    networks.iter().any(|network| network.contains(inner))
}

/// Returns whether one of `networks` has the IP version of `other`.
pub fn has_family(networks: &[IpNet], other: &IpNet) -> bool {
    networks.iter().any(|network| network.addr().is_ipv4() == other.addr().is_ipv4())
}
