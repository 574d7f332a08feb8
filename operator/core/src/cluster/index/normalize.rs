//! Removes from an object what no decision reads, so that a change is simply `old != new`.
//!
//! A decision cannot miss a change: it sees nothing but what is kept here.

use crds::v1alpha1::{
    GetVpnGroup, GetVpnGroupStatus, GroupMember, GroupMemberStatus, HostStatus, KeyServersStatus,
    LinkStatus, MigrationStatus, Outsiders, SecurityAssociation,
};
use k8s_openapi::api::core::v1::{Node, NodeCondition, NodeStatus};

use crate::resources::opt_out::{CONDITION_PLAINTEXT_DROPPED, locked_namespaces};
use crate::resources::pod_selection::CONDITION_GATEWAY;

pub(super) fn group(mut group: GetVpnGroup) -> GetVpnGroup {
    let locked = locked_namespaces(&group);
    group.metadata.resource_version = None;
    group.status = group.status.map(|mut status| {
        // No pod may report anything new when another namespace is locked out, so this condition
        // is what makes GroupMembers update their own.
        status.conditions.retain(|condition| condition.type_ == CONDITION_PLAINTEXT_DROPPED);
        GetVpnGroupStatus {
            observed_generation: status.observed_generation.min(0),
            flow_announcements: status.flow_announcements,
            allowed_protocols: status.allowed_protocols,
            ip_blocks: status.ip_blocks,
            known_pod_families: status.known_pod_families,
            links: status.links.into_iter().map(link).collect(),
            conditions: status.conditions,
            key_servers: status.key_servers.filter(|servers| servers.formations_lost > 0).map(
                |servers| KeyServersStatus {
                    formations_lost: servers.formations_lost,
                    replicas: 0,
                    ready: 0,
                    summary: String::new(),
                    selector: String::new(),
                    primary: None,
                    term: None,
                    formation: None,
                    peers: Vec::new(),
                },
            ),
            migration: status.migration.map(progress),
            namespaces: status.namespaces.map(|_| Vec::new()),
            encrypted_namespaces: Vec::from_iter(locked),
            // Each namespace gets its own entries.
            admissions: None,
            enforcement: Vec::new(),
            interruptions: Vec::new(),
            skipped_namespaces: Vec::new(),
            health: None,
            on_deletion: None,
            members: None,
            sender_ids: None,
            policy: None,
            keys: None,
            signing_key: None,
            pod_selectors: Default::default(),
            evicted: None,
            last_handled_rekey_request: None,
        }
    });
    group
}

fn link(mut link: LinkStatus) -> LinkStatus {
    link.message.clear();
    link.warnings.clear();
    link.missing_networks.clear();
    link.services.clear();
    link.inbound_flows.clear();
    link
}

pub(super) fn association(mut association: SecurityAssociation) -> SecurityAssociation {
    association.metadata.resource_version = None;
    association.status = None;
    association
}

/// Keeps what the statuses of groups and of other GroupMembers depend on.
pub(super) fn member(mut member: GroupMember) -> GroupMember {
    member.metadata.resource_version = None;
    if let Some(status) = &mut member.status {
        status.unhealthy.clear();
        status.health = None;
        status.exposure = None;
        status.traffic = None;
    }
    member
}

/// Keeps what reaches the GroupMember's pods or their peers.
pub(super) fn member_settings(mut member: GroupMember) -> GroupMember {
    let settings = member.status.take().map(|mut status| {
        status.conditions.retain(|condition| condition.type_ == CONDITION_GATEWAY);
        GroupMemberStatus {
            observed_generation: 0,
            conditions: status.conditions,
            host: status.host.map(|host| HostStatus { version: None, ..host }),
            migration: status.migration.map(progress),
            leaving: status.leaving,
            network_policies: status.network_policies,
            outsiders: Outsiders::Allow,
            outgoing_plaintext: status.outgoing_plaintext,
            health: None,
            pods: None,
            unhealthy: Vec::new(),
            exposure: None,
            traffic: None,
        }
    });
    member.status = settings.filter(|status| {
        !status.conditions.is_empty()
            || status.host.is_some()
            || status.migration.is_some()
            || status.leaving.is_some()
            || status.network_policies.is_some()
    });
    member
}

fn progress(mut status: MigrationStatus) -> MigrationStatus {
    status.waiting_for = None;
    status.waiting_reason = None;
    status.failure = None;
    status.unstable_pods.clear();
    for held_back in &mut status.held_back {
        held_back.cause = None;
        held_back.since_time = status.since_time.clone();
    }
    status
}

pub(super) fn node(mut node: Node) -> Node {
    node.metadata.resource_version = None;
    node.status = node.status.map(|status| {
        let conditions = status.conditions.into_iter().flatten();
        let ready = conditions.filter(|condition| condition.type_ == "Ready");
        let without_heartbeat =
            |condition| NodeCondition { last_heartbeat_time: None, message: None, ..condition };
        NodeStatus {
            addresses: status.addresses,
            conditions: Some(ready.map(without_heartbeat).collect()),
            ..NodeStatus::default()
        }
    });
    node
}
