//! The namespaces, and what `protect` and `unprotect` do to them.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::node_member::PodName;
use crds::v1alpha1::{BlockedFlows, Cidr, GroupMember, MemberDirection, MigrationStep};
use k8s_openapi::api::core::v1::Pod as PodObject;
use operator_core::cluster::{Object, ObjectKind};
use operator_core::objects::conditions::{CONDITION_MIGRATED, find_condition};
use operator_core::objects::labels;
use operator_core::resources::group_member::pods::{has_sidecar, runs_member, uses_node_agent};
use operator_core::workload::Kind;
use serde_json::json;

use crate::manifests::{self, GROUP_MEMBER, HOST_ADDRESS, NODES, SYSTEM};
use crate::pod::{Phase, Pod};
use crate::{Context, FAULTS_END, World};

pub(crate) struct Namespace {
    pub(crate) name: &'static str,
    /// `None` for the namespace of the host.
    pub(crate) placement: Option<&'static str>,
    /// Whether its user runs no command of the plugin. See `git.rs`.
    pub(crate) uses_git: bool,
    /// Whether its pods were deleted together with its GroupMember, and are not replaced.
    pub(crate) is_pruned: bool,
    pub(crate) replicas: usize,
    /// The probability that a pod opens a connection in one tick.
    pub(crate) activity: f64,
    pub(crate) service_address: IpAddr,
    pub(crate) is_injected: bool,
    /// Whether a pod was left out on purpose, so that plaintext is expected.
    pub(crate) has_left_out_pod: bool,
    pub(crate) state: State,
    next_action: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Plain,
    /// `protect` has created the GroupMember.
    Protecting,
    Protected,
    /// The GroupMember of a protected namespace is deleted, and about to be applied again.
    Recreating,
    StoppingEncryption,
    Leaving,
    /// The namespace is marked, and has no GroupMember yet.
    Applying,
    PruningGroupMember,
    PruningPods,
    Reverting,
}

impl Namespace {
    /// Sets the state, in which the user then does nothing.
    pub(crate) fn hold(&mut self, state: State, now: Instant) {
        self.state = state;
        self.next_action = now + Duration::from_secs(86_400);
    }

    /// The first is never protected.
    pub(crate) fn create_all(cx: &mut Context) -> Vec<Self> {
        manifests::group(cx.rng.u32(1..=10), cx.has_pair_keys)
            .into_iter()
            .for_each(|object| cx.api.put(object));
        let create = |(name, host): (&'static str, u8)| {
            let namespace = Self {
                name,
                placement: (name != SYSTEM)
                    .then(|| if cx.chance(0.6) { "Node" } else { "Sidecar" }),
                replicas: if name == SYSTEM { 0 } else { cx.rng.usize(1..=3) },
                activity: if cx.chance(0.2) { 0.002 } else { 0.1 },
                service_address: [10, 96, 0, host].into(),
                uses_git: name != SYSTEM && (cx.is_group_in_git || cx.chance(0.4)),
                is_pruned: false,
                is_injected: false,
                has_left_out_pod: false,
                state: State::Plain,
                next_action: cx.after(5.0, 60.0),
            };
            cx.trace(format_args!(
                "{name} uses {:?}; pair keys: {}",
                namespace.placement, cx.has_pair_keys
            ));
            cx.api.put(manifests::namespace(name, None));
            cx.api.put(manifests::service(name, namespace.service_address));
            namespace
        };
        ["outside", "shop", "bank", SYSTEM].into_iter().zip(1..).map(create).collect()
    }
}

impl World {
    /// Returns the step of a namespace whose GroupMember has the condition `Migrated`.
    pub(crate) fn migrated_step(&self, namespace: usize) -> Option<MigrationStep> {
        let member = self.cx.api.group_member(self.namespaces[namespace].name)?;
        let condition = find_condition(&member.status.as_ref()?.conditions, CONDITION_MIGRATED)?;
        let is_current = condition.observed_generation == member.metadata.generation;
        (condition.status == "True" && is_current).then_some(member.migration()?.step)
    }

    pub(crate) fn is_migrated(&self, namespace: usize) -> bool {
        self.migrated_step(namespace) >= Some(MigrationStep::Bidirectional)
    }

    pub(crate) fn choose_commands(&mut self) {
        for index in 1..self.namespaces.len() {
            let Namespace { name, state, next_action, placement, .. } = self.namespaces[index];
            if self.cx.now < next_action || !self.cx.is_api_up() {
                continue;
            }
            let uses_git = self.namespaces[index].uses_git;
            match state {
                State::Plain if uses_git => self.start_applying(index),
                State::Plain if self.cx.is_group_in_git => {}
                State::Protected if self.cx.is_group_in_git && self.cx.chance(0.6) => {
                    self.revert_with_group()
                }
                State::Protected if uses_git => self.start_reverting(index),
                State::Plain => {
                    self.cx.record("protect", name);
                    self.label_namespace(index, placement.is_some());
                    self.apply_group_member(index);
                    self.set_state(index, State::Protecting, 3.0);
                }
                State::Protected if placement.is_some() && self.cx.chance(0.2) => {
                    self.cx.record("a GroupMember is recreated", name);
                    self.cx.api.delete(ObjectKind::Member, name, GROUP_MEMBER);
                    self.set_state(index, State::Recreating, 20.0);
                }
                State::Protected if placement.is_some() => {
                    self.cx.record("unprotect", name);
                    self.update_group_member(name, |member| {
                        member.spec.direction = MemberDirection::InboundOnly;
                        member.metadata.generation =
                            member.metadata.generation.map(|generation| generation + 1);
                    });
                    self.set_state(index, State::StoppingEncryption, 1.0);
                }
                _ => {}
            }
        }
    }

    pub(crate) fn run_commands(&mut self) {
        for index in 1..self.namespaces.len() {
            if self.namespaces[index].next_action > self.cx.now {
                continue;
            }
            match self.namespaces[index].state {
                // `unprotect` names the sidecars that it has left behind.
                State::Plain if self.cx.elapsed() > FAULTS_END => {
                    self.restart_one(self.namespaces[index].name, has_sidecar)
                }
                State::Plain | State::Protected => {}
                State::Recreating => {
                    self.apply_group_member(index);
                    self.set_state(index, State::Protected, 150.0);
                }
                State::Protecting => self.continue_protect(index),
                State::StoppingEncryption
                    if self.migrated_step(index) == Some(MigrationStep::InboundOnly) =>
                {
                    self.label_namespace(index, false);
                    self.set_state(index, State::Leaving, 1.0);
                }
                State::StoppingEncryption => self.set_state(index, State::StoppingEncryption, 2.0),
                State::Leaving => self.continue_leaving(index),
                State::Applying => self.finish_applying(index),
                State::PruningGroupMember => self.delete_group_member(index),
                State::PruningPods => self.prune_pods(index),
                State::Reverting => self.continue_reverting(index),
            }
        }
    }

    fn continue_protect(&mut self, index: usize) {
        let Namespace { name, placement, .. } = self.namespaces[index];
        self.set_state(index, State::Protecting, 3.0);
        if placement == Some("Sidecar") {
            self.restart_one(name, |pod| !runs_member(pod));
        }
        let migration = self.cx.api.group_member(name).and_then(GroupMember::migration);
        if migration.is_some_and(|migration| migration.last_handled_retry.is_some())
            && self.cx.chance(0.2)
        {
            self.cx.record("a migration is retried after a rollback", name);
            let request = self.cx.new_id().to_string();
            self.update_group_member(name, |member| {
                member.metadata.annotations =
                    Some([(labels::RETRY_REQUESTED_AT_ANNOTATION.to_owned(), request)].into())
            });
        }
        if self.is_migrated(index) {
            self.cx.record(
                if placement.is_some() { "protect succeeds" } else { "a host has joined" },
                name,
            );
            self.set_state(index, State::Protected, 150.0);
        }
    }

    fn continue_leaving(&mut self, index: usize) {
        let name = self.namespaces[index].name;
        self.set_state(index, State::Leaving, 3.0);
        self.restart_one(name, has_sidecar);
        // Only a kubelet can stop a sidecar, so `unprotect` leaves those on unready nodes behind.
        let members =
            self.cx.api.pods(name).filter(|pod| {
                uses_node_agent(pod) || (has_sidecar(pod) && self.is_on_ready_node(pod))
            });
        let has_left = members.count() == 0;
        let opt_out = if has_left { json!(null) } else { json!(labels::INJECT_DISABLED) };
        let changed = self.cx.api.pods(name).filter(|pod| has_left || uses_node_agent(pod));
        for pod in changed.filter_map(|pod| pod.metadata.name.clone()).collect::<Vec<_>>() {
            self.cx.api.patch_pod(
                name,
                &pod,
                &json!({ "metadata": { "labels": { labels::POD_INJECT_LABEL: opt_out } } }),
            );
        }
        if has_left {
            self.cx.record("unprotect succeeds", name);
            self.cx.api.delete(ObjectKind::Member, name, GROUP_MEMBER);
            self.set_state(index, State::Plain, 60.0);
        }
    }

    pub(crate) fn restart_one(
        &mut self,
        namespace: &str,
        needs_restart: impl Fn(&PodObject) -> bool,
    ) {
        let outdated = self.cx.api.pods(namespace).find(|pod| {
            needs_restart(pod)
                && pod.metadata.deletion_timestamp.is_none()
                && self.is_on_ready_node(pod)
        });
        if let Some(name) = outdated.and_then(|pod| pod.metadata.name.clone()) {
            self.delete_pod(namespace, &name);
        }
    }

    fn is_on_ready_node(&self, object: &PodObject) -> bool {
        let pod = self.pods.iter().find(|pod| object.metadata.uid.as_ref() == Some(&pod.name.uid));
        pod.is_some_and(|pod| self.nodes[pod.node].marks_pods_at.is_none())
    }

    pub(crate) fn apply_group_member(&mut self, index: usize) {
        let Namespace { name, placement, .. } = self.namespaces[index];
        let uid = self.cx.new_id();
        let now = self.cx.clock().time();
        let mut member = manifests::group_member(name, uid, placement, &now);
        if let Object::Member(member) = &mut member
            && self.cx.limit.is_some()
        {
            match &mut member.spec.host {
                Some(host) => host.pod_networks = vec![Cidr(self.cx.pod_network())],
                // The pods keep calling outsiders.
                None => member.spec.active_plaintext = BlockedFlows::Cut,
            }
        }
        self.cx.api.put(member);
        if placement.is_none() {
            let name = PodName {
                namespace: name.to_owned(),
                name: GROUP_MEMBER.to_owned(),
                uid: uid.to_string(),
            };
            let mut host = Pod::new(name, index, NODES, &mut self.cx);
            host.address = HOST_ADDRESS.into();
            host.kind = Kind::Host;
            host.has_joined_running = true;
            host.kernel.joins_inbound_only = true;
            host.set_phase(Phase::Running, &self.cx);
            self.pods.push(host);
        }
    }

    pub(crate) fn update_group_member(
        &mut self,
        namespace: &str,
        change: impl FnOnce(&mut GroupMember),
    ) {
        let mut member = self.cx.api.group_member(namespace).expect("a GroupMember").clone();
        change(&mut member);
        self.cx.api.put(Object::Member(Box::new(member)));
    }

    pub(crate) fn label_namespace(&mut self, index: usize, is_injected: bool) {
        let namespace = &mut self.namespaces[index];
        namespace.is_injected = is_injected;
        let label =
            if is_injected { labels::INJECTION_PROTECT } else { labels::INJECTION_DISABLED };
        self.cx.trace(format_args!("{} is labelled {label}", namespace.name));
        self.cx.api.put(manifests::namespace(namespace.name, Some(label)));
    }

    pub(crate) fn set_state(&mut self, index: usize, state: State, max_delay_seconds: f64) {
        self.namespaces[index].state = state;
        self.namespaces[index].next_action = self.cx.after(0.0, max_delay_seconds);
    }
}
