//! What must hold in every run. The checks of single packets are in `traffic.rs`.

use std::collections::BTreeSet;
use std::time::Instant;

use crds::feed::IDLE_TIMEOUT;
use crds::feed::MigrationStep::Bidirectional;
use crds::v1alpha1::GroupMember;
use operator_core::resources::group_member::pods::runs_member;
use operator_core::workload::Kind;

use crate::manifests::GROUP_ID;
use crate::pod::{Phase, Pod};
use crate::user::State;
use crate::{InjectedBug, World};

/// Time in which a change reaches every member if nothing is wrong.
const PROPAGATION_SECONDS: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// No plaintext passes between namespaces whose GroupMembers are `Migrated`.
    MigratedMeansNoPlaintext,
    /// A pod whose GroupMember is `PlaintextForbidden` opens no plaintext flow, and sends another
    /// such pod no plaintext at all.
    ForbiddenMeansNoPlaintext,
    /// A connection that was encrypted sends no plaintext until a migration step releases it.
    EncryptedFlowsStayEncrypted,
    /// The roster encrypts every packet that the firewall would drop.
    TablesAgree,
    /// A pod that ran unencrypted does not have to encrypt before its member was ever ready.
    JoiningLosesNothing,
    /// In a marked namespace, every new pod is a member until the namespace has left.
    NoPodStartsBeforeItsGroupMember,
    /// A protected namespace steps back only if the user wants it to.
    OnlyTheUserTurnsEncryptionOff,
    /// A deleted group stays while a pod encrypts with its keys.
    GroupOutlivesItsPods,
    /// Key servers that have lost their state admit no member before the recorded evictions are back.
    EvictionsOutliveKeyServers,
    /// A pod starts only when the members that have confirmed it have its public key.
    KeysPrecedeTraffic,
    /// Members use a Service for as long as its pods would serve without getvpn.
    ServicesKeepTheirEndpoints,
    /// Members on nodes drop a deleted endpoint even if the operator hangs or is down.
    EndpointsFollowWithoutTheOperator,
    /// The report says yes only for a period without plaintext between pods in scope.
    YesMeansNoPlaintext,
    /// A flow that keeps failing, although it would work without getvpn, is in its client's problems.
    GreenMeansWorking,
    /// `ProbesLost` appears only behind a firewall, and ends soon after it.
    OpenPathsRaiseNoAlarm,
    /// A NetworkPolicy accepts the peers that it selects, and no others.
    PoliciesApply,
    /// Each situation of `audit.rs` has its verdict.
    VerdictsAreRight,
    /// The members of two linked sites are never so far apart that one drops the other's packets.
    LinksLoseNothing,
    /// A site tells another nothing about a third.
    SitesShareOnlyTheirOwn,
    /// Setting or removing a field causes no plaintext, loss or unfiltered flow that it does not ask for.
    SettingsDoOnlyWhatTheySay,
    /// After the faults, every command ends and all members agree.
    Converges,
}

impl InjectedBug {
    /// Returns the invariants that are expected to detect this bug.
    pub fn detected_by(self) -> &'static [Invariant] {
        use InjectedBug::*;
        match self {
            MigratesUnreadyMembers => &[Invariant::JoiningLosesNothing],
            NoFallbackEndpoints | NoGraceForNodes => &[Invariant::ServicesKeepTheirEndpoints],
            SkipsForDeadNodes | SkipsForAnyMember | IgnoresUnreadyNodes => {
                &[Invariant::MigratedMeansNoPlaintext, Invariant::JoiningLosesNothing]
            }
            IgnoresStaleEndpoints | ForgetsEarlierPods => &[Invariant::MigratedMeansNoPlaintext],
            KeepsConnectionsToFormerMembers | KeepsConnectionsToLeavingMembers => {
                &[Invariant::EncryptedFlowsStayEncrypted]
            }
            KeepsConnectionsAfterBlocks => {
                &[Invariant::MigratedMeansNoPlaintext, Invariant::EncryptedFlowsStayEncrypted]
            }
        }
    }
}

impl World {
    pub(crate) fn check_steps(&mut self) {
        for namespace in &self.namespaces {
            let migration =
                self.cx.api.group_member(namespace.name).and_then(GroupMember::migration);
            if namespace.state == State::Protected
                && migration.is_some_and(|migration| migration.step < Bidirectional)
            {
                self.cx.fail(
                    Invariant::OnlyTheUserTurnsEncryptionOff,
                    format!("{} has stepped back", namespace.name),
                );
            }
        }
        for pod in self.pods.iter().filter(|pod| {
            pod.phase == Phase::Running
                && pod.has_joined_running
                && !pod.kernel.has_been_ready
                && !pod.is_abandoned
        }) {
            if pod.kernel.encrypts() && !pod.has_keys(self.cx.now) {
                self.cx.fail(
                    Invariant::JoiningLosesNothing,
                    format!("{} must encrypt without keys", pod.name.name),
                );
            }
        }
    }

    pub(crate) fn check_keys_of_new_pod(&mut self, new: usize) {
        let is_confirmed = self.pods[new]
            .member
            .as_ref()
            .is_some_and(|member| member.feed.is_known_to_all_members(GROUP_ID));
        // A leader that was elected while the pod's node was cut off does not have its key.
        let is_connected = self.is_past(self.nodes[self.pods[new].node].link.get());
        let has_left = self.namespaces[self.pods[new].namespace].state == State::Plain
            || self.pods[new].is_abandoned;
        if !(self.cx.has_pair_keys && is_confirmed && is_connected) || has_left {
            return;
        }
        self.cx.record("a pod starts with pair keys", &self.pods[new].name.name);
        for index in self.list_running().into_iter().filter(|index| *index != new) {
            let pod = &self.pods[index];
            if self.is_migrated(pod.namespace)
                && pod.is_member_ready(self.cx.now)
                && self.has_fresh_feed(pod)
                && !self.has_key_of(index, new)
            {
                self.cx.fail(
                    Invariant::KeysPrecedeTraffic,
                    format!("{} lacks the key of {}", pod.name.name, self.pods[new].name.name),
                );
            }
        }
    }

    fn is_past(&self, time: Instant) -> bool {
        self.cx.has_passed(time, PROPAGATION_SECONDS)
    }

    /// Returns whether no fault between the pod's member and the control plane has just ended.
    pub(crate) fn has_fresh_feed(&self, pod: &Pod) -> bool {
        let node = &self.nodes[pod.node];
        let member = pod.member.as_ref().filter(|member| member.has_policy && member.has_joined);
        member.is_some_and(|member| self.is_past(member.paused_until))
            && self.is_past(node.link.get())
            && self.is_past(node.agent.worker_down_until)
    }

    /// Returns whether a leader runs that knows the cluster, and that all members have found.
    pub(crate) fn has_settled_leader(&self) -> bool {
        self.operator.leader.as_ref().is_some_and(|leader| {
            let replica = self.operator.replicas[leader.replica].as_ref();
            // Members follow a leader that hangs until their streams time out.
            self.cx.has_passed(leader.elected_at, PROPAGATION_SECONDS + 5)
                && replica.is_some_and(|replica| self.is_past(replica.stalled_until()))
                && self.is_past(self.cx.api.down_until)
        })
    }

    pub(crate) fn check_services(&mut self) {
        if !self.is_past(self.cx.api.down_until) || !self.cx.chance(0.25) {
            return;
        }
        for client in self.list_running() {
            for namespace in 1..self.namespaces.len() {
                if self.has_fresh_feed(&self.pods[client])
                    && let Some((invariant, problem)) = self.find_service_problem(client, namespace)
                {
                    self.cx.fail(invariant, format!("{} {problem}", self.pods[client].name.name));
                }
            }
        }
    }

    fn find_service_problem(&self, client: usize, namespace: usize) -> Option<(Invariant, String)> {
        let slots = self.list_translated(client, namespace)?;
        if self.operator.leader.is_none() {
            let is_gone = |address| {
                self.endpoints
                    .last_listed
                    .get(&(namespace, address))
                    .is_some_and(|at| self.is_past(*at))
            };
            let gone = slots.iter().find(|slot| is_gone(slot.ip()))?;
            return (self.pods[client].kind == Kind::OnNode
                && self.is_past(self.operator.last_led))
            .then(|| (Invariant::EndpointsFollowWithoutTheOperator, format!("still uses {gone}")));
        }
        // The delayed heartbeats of a leader that now hangs restart the stream's timeout.
        let resumed = self.pods[client].member.as_ref()?.paused_until;
        let reconnected = self.nodes[self.pods[client].node].link.get().max(resumed);
        let has_found_leader = self
            .operator
            .leader
            .as_ref()
            .is_some_and(|leader| leader.elected_at + IDLE_TIMEOUT < reconnected)
            || self.is_past(reconnected + IDLE_TIMEOUT);
        let is_current = self.has_settled_leader()
            && has_found_leader
            && self.is_past(self.endpoints.stalled_until);
        let would_serve = |pod: &&Pod| {
            let node = &self.nodes[pod.node];
            let object = self.cx.api.pod(&pod.name.namespace, &pod.name.name);
            pod.namespace == namespace
                && pod.phase == Phase::Running
                && pod.serves_since.is_some_and(|since| self.is_past(since))
                && pod.is_member_ready(self.cx.now)
                && object.is_some_and(|object| {
                    // Only its kubelet can mark a pod ready that has just lost its member.
                    object.metadata.deletion_timestamp.is_none()
                        && (runs_member(object) || node.is_connected(self.cx.now))
                })
                && node.marks_pods_at.is_none_or(|at| self.cx.now < at)
                && self.is_past(node.ready_since)
        };
        let pod = self.pods.iter().filter(|_| is_current && slots.is_empty()).find(would_serve)?;
        Some((
            Invariant::ServicesKeepTheirEndpoints,
            format!("has no endpoint, although {} works", pod.name.name),
        ))
    }

    /// Returns what has not converged yet.
    pub(crate) fn find_divergence(&self) -> Option<String> {
        let running = self.list_running();
        for (index, namespace) in self.namespaces.iter().enumerate() {
            let is_protected = namespace.state == State::Protected;
            if !(namespace.state == State::Plain || (is_protected && self.is_migrated(index))) {
                return Some(format!("{} is still {:?}", namespace.name, namespace.state));
            }
            let endpoints = self.endpoints.published.get(&index).into_iter().flatten();
            if endpoints.filter(|(_, is_ready)| *is_ready).count() != namespace.replicas {
                return Some(format!("{} lacks ready pods", namespace.name));
            }
        }
        let is_protected =
            |index: &usize| self.namespaces[self.pods[*index].namespace].state == State::Protected;
        let members: Vec<_> = running.into_iter().filter(is_protected).collect();
        let addresses: BTreeSet<_> =
            members.iter().map(|index| self.pods[*index].address).collect();
        for &index in &members {
            let pod = &self.pods[index];
            let state = pod.member.as_ref().and_then(|member| member.feed.group_state(GROUP_ID));
            if !state.is_some_and(|state| {
                !state.is_stale
                    && &state.members - &state.steps.keys().copied().collect::<BTreeSet<_>>()
                        == addresses
            }) {
                return Some(format!(
                    "{} has the roster {:?}",
                    pod.name.name,
                    state.map(|state| (&state.members, &state.steps))
                ));
            }
            if let Some(peer) =
                members.iter().find(|peer| **peer != index && !self.can_decrypt(index, **peer))
            {
                return Some(format!(
                    "{} cannot reach {}",
                    pod.name.name, self.pods[*peer].name.name
                ));
            }
        }
        None
    }
}
