//! Faults that getvpn once had. Each hides from the product what its fix looks at, or overrides
//! what the fix decides, to check that the simulation would still find it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crds::feed::MigrationStep::Bidirectional;
use crds::feed::Response;
use crds::v1alpha1::{GroupMember, GroupMemberStatus};
use gm_feed::{MemberFeed, OpenConnection, Peer};
use k8s_openapi::api::core::v1::Pod;
use operator_core::cluster::{Object, ObjectKind};
use operator_core::feed::is_node_ready;
use operator_core::resources::group_member::pods::{is_active_and_has_ip, runs_member};

use crate::kernel::Kernel;
use crate::manifests::is_true;
use crate::{Context, World};
use InjectedBug::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum InjectedBug {
    /// A migration goes on while a joining member waits for its keys (433c0151).
    MigratesUnreadyMembers,
    /// A Service loses its last endpoint while only that pod's member is unready (82445f7c).
    NoFallbackEndpoints,
    /// It loses that endpoint as soon as the node is unready (25802261).
    NoGraceForNodes,
    /// A new GroupMember skips its migration if a pod is on a dead node (a29e99e8).
    SkipsForDeadNodes,
    /// It skips its migration if any pod already has a member (66a4a662).
    SkipsForAnyMember,
    /// A migration does not wait for unencrypted pods on unready nodes (fa28bcba).
    IgnoresUnreadyNodes,
    /// It does not wait while a Service lists a deleted pod (a510373f).
    IgnoresStaleEndpoints,
    /// It does not block the addresses of a namespace's earlier pods (6d08412a).
    ForgetsEarlierPods,
    /// A pod that stops encrypting keeps its connections to former members (b816d311).
    KeepsConnectionsToFormerMembers,
    /// It keeps those to a member that leaves in the same update (4e17070c).
    KeepsConnectionsToLeavingMembers,
    /// A member keeps its connections to an address that only the feed had blocked (193878ea).
    KeepsConnectionsAfterBlocks,
}

impl InjectedBug {
    /// Returns the faults under which this bug shows, by their names in `faults.rs`.
    pub(crate) fn faults(self) -> &'static [&'static str] {
        match self {
            MigratesUnreadyMembers => &["the key servers replace all keys"],
            NoFallbackEndpoints | NoGraceForNodes => {
                &["a member crashes", "an agent crashes", "a kubelet stops"]
            }
            SkipsForAnyMember => &["a pod is deleted", "a watch lags"],
            SkipsForDeadNodes | IgnoresUnreadyNodes => {
                &["a kubelet stops", "a node is cut off from the control plane"]
            }
            IgnoresStaleEndpoints => &["the EndpointSlice controller lags", "a pod is deleted"],
            KeepsConnectionsToLeavingMembers => &["a pod will end as others stop encrypting"],
            ForgetsEarlierPods | KeepsConnectionsToFormerMembers | KeepsConnectionsAfterBlocks => {
                &["a pod is deleted"]
            }
        }
    }
}

impl Context {
    fn is_on_unready_node(&self, pod: &Pod) -> bool {
        let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        let node = self.api.get(ObjectKind::Node, "", name.unwrap_or_default());
        matches!(node, Some(Object::Node(node)) if !is_node_ready(node))
    }

    /// Returns `object` as the operator sees it.
    pub(crate) fn distort(&self, object: &Object) -> Object {
        let mut object = object.clone();
        match (self.bug, &mut object) {
            (Some(NoFallbackEndpoints), Object::Pod(pod)) if !is_true(pod, "Ready") => {
                let statuses =
                    pod.status.iter_mut().flat_map(|status| &mut status.container_statuses);
                statuses.flatten().for_each(|container| container.ready = false);
            }
            (Some(NoGraceForNodes), Object::Node(node)) => {
                let conditions = node.status.iter_mut().flat_map(|status| &mut status.conditions);
                for time in conditions
                    .flatten()
                    .filter_map(|condition| condition.last_transition_time.as_mut())
                {
                    time.0 -= Duration::from_secs(60);
                }
            }
            // A migration does skip a deleted pod on such a node.
            (Some(IgnoresUnreadyNodes), Object::Pod(pod))
                if !runs_member(pod) && self.is_on_unready_node(pod) =>
            {
                pod.metadata.deletion_timestamp.get_or_insert(self.clock().time());
            }
            // Only the slices of Kubernetes' own controller count.
            (Some(IgnoresStaleEndpoints), Object::EndpointSlice(slice)) => {
                slice
                    .metadata
                    .labels
                    .get_or_insert_default()
                    .retain(|key, _| !key.ends_with("/managed-by"));
            }
            _ => {}
        }
        object
    }

    /// Lets a new GroupMember start at its last step.
    pub(crate) fn skip_migration(&self, member: &GroupMember, status: &mut GroupMemberStatus) {
        let pods = self.api.pods(member.metadata.namespace.as_deref().unwrap_or_default());
        let mut pods = pods.filter(|pod| is_active_and_has_ip(pod));
        let skips = match self.bug {
            Some(SkipsForDeadNodes) => pods.any(|pod| self.is_on_unready_node(pod)),
            Some(SkipsForAnyMember) => pods.any(runs_member),
            _ => false,
        };
        if let Some(first) =
            status.migration.as_mut().filter(|_| skips && member.migration().is_none())
        {
            first.step = Bidirectional;
            first.from = None;
        }
    }
}

impl World {
    /// Returns the addresses that the feed should block, and does not.
    pub(crate) fn list_unblocked_addresses(&self) -> BTreeSet<IpAddr> {
        if self.cx.bug.is_none() {
            return BTreeSet::new();
        }
        let is_unblocked = |address: &IpAddr| match self.cx.bug {
            Some(ForgetsEarlierPods) => true,
            // The blocks came later, and would hide this bug. Those that open connections need stay.
            Some(IgnoresStaleEndpoints) => {
                let mut open = self.pods.iter().flat_map(|pod| &pod.kernel.connections);
                open.all(|connection| connection.pair.destination.ip() != *address)
            }
            _ => false,
        };
        let gone = self.pods.iter().filter(|pod| !pod.has_network() && !pod.has_lost_address);
        gone.filter(|pod| !pod.kernel.encrypts())
            .map(|pod| pod.address)
            .filter(is_unblocked)
            .collect()
    }
}

pub(crate) fn unblock(response: &mut Response, addresses: &BTreeSet<IpAddr>) {
    let state = match response {
        Response::Snapshot(state) => state,
        Response::Update(update) => &mut update.add,
        _ => return,
    };
    state.former_members.retain(|address| !addresses.contains(address));
}

/// The bugs of one member's process.
pub(crate) struct MemberBug {
    bug: Option<InjectedBug>,
    /// The addresses that have been members in its kernel, and those that are former members now.
    members: BTreeSet<IpAddr>,
    former: BTreeSet<IpAddr>,
}

impl MemberBug {
    pub(crate) fn new(bug: Option<InjectedBug>) -> Self {
        Self { bug, members: BTreeSet::new(), former: BTreeSet::new() }
    }

    pub(crate) fn hides_unreadiness(&self) -> bool {
        self.bug == Some(MigratesUnreadyMembers)
    }

    /// Call this after each flush.
    pub(crate) fn observe(&mut self, kernel: &Kernel) {
        let (Some(_), Some(ruleset)) = (self.bug, kernel.ruleset()) else {
            return;
        };
        self.former.clear();
        for (address, peer) in ruleset.elements.peers.iter() {
            match peer {
                Peer::Member(_) => self.members.insert(*address),
                Peer::Former => self.former.insert(*address),
                Peer::Released => false,
            };
        }
    }

    /// Returns whether the member fails to reset `connection`.
    pub(crate) fn overlooks(&self, connection: &OpenConnection, feed: &MemberFeed) -> bool {
        let peer = connection.on_wire.destination.ip();
        match self.bug {
            Some(KeepsConnectionsToFormerMembers) => feed.is_inbound_only(),
            Some(KeepsConnectionsToLeavingMembers) => {
                feed.is_inbound_only() && !self.former.contains(&peer)
            }
            Some(KeepsConnectionsAfterBlocks) => !self.members.contains(&peer),
            _ => false,
        }
    }
}
