//! A user who only applies and deletes objects, in any order and with pauses.

use std::time::Instant;

use crds::v1alpha1::{GetVpnGroup, LeavingPhase, MigrationStep, OnDeletion};
use operator_core::cluster::Object;
use operator_core::objects::labels;
use operator_core::resources::group_member::pods::has_sidecar;

use crate::user::State;
use crate::{Invariant, World};

/// Time within which pods that are pruned with their GroupMember are deleted.
const PRUNE_SECONDS: f64 = 10.0;

/// The group as it is in Git, while its object is deleted.
pub(crate) struct DeletedGroup {
    manifest: GetVpnGroup,
    /// Known once the object is gone.
    apply_at: Option<Instant>,
}

impl World {
    /// Deletes the group. Its GroupMembers follow, after a pause that can be long.
    pub(crate) fn revert_with_group(&mut self) {
        if let Some(group) = self.cx.api.group().filter(|_| self.deleted_group.is_none()) {
            let manifest = group.clone();
            let mut group = group.clone();
            group.metadata.finalizers = Some(vec![labels::FINALIZER.to_owned()]);
            group.metadata.deletion_timestamp = Some(self.cx.clock().time());
            self.cx.record("the group is deleted", "");
            self.cx.api.put(Object::Group(Box::new(group)));
            self.deleted_group = Some(DeletedGroup { manifest, apply_at: None });
        }
        for index in 0..self.namespaces.len() {
            if self.namespaces[index].state == State::Protected && self.cx.chance(0.8) {
                self.start_reverting(index);
            }
        }
    }

    /// Applies the group again some time after it has gone. GroupMembers and pods may come first.
    pub(crate) fn apply_deleted_group(&mut self) {
        let Some(deleted) = self.deleted_group.as_mut().filter(|_| self.cx.api.group().is_none())
        else {
            return;
        };
        match deleted.apply_at {
            None => {
                deleted.apply_at = Some(self.cx.after(1.0, 60.0));
                self.check_group_was_unused();
            }
            Some(at) if at <= self.cx.now => {
                let mut group = deleted.manifest.clone();
                group.metadata.uid = Some(self.cx.new_id().to_string());
                group.status = None;
                self.cx.record("the group is applied again", "");
                self.cx.api.put(Object::Group(Box::new(group)));
                self.deleted_group = None;
            }
            Some(_) => {}
        }
    }

    fn check_group_was_unused(&mut self) {
        for index in self.list_running() {
            let pod = &self.pods[index];
            let namespace = self.namespaces[pod.namespace].name;
            let migration =
                self.cx.api.group_member(namespace).and_then(|member| member.migration());
            if pod.is_member_ready(self.cx.now)
                && !pod.is_abandoned
                && migration.is_some_and(|status| status.step > MigrationStep::InboundOnly)
            {
                self.cx.fail(
                    Invariant::GroupOutlivesItsPods,
                    format!("{} still encrypts", pod.name.name),
                );
            }
        }
    }

    /// Applies the namespace, and later its GroupMember. Pods may be created in between.
    pub(crate) fn start_applying(&mut self, index: usize) {
        self.cx.record("a commit is applied", self.namespaces[index].name);
        self.label_namespace(index, true);
        if self.cx.chance(0.5) {
            self.delete_all_pods(index);
        }
        self.set_state(index, State::Applying, 30.0);
    }

    pub(crate) fn finish_applying(&mut self, index: usize) {
        self.apply_group_member(index);
        self.update_group_member(self.namespaces[index].name, |member| {
            member.spec.on_deletion = OnDeletion::Unprotect;
        });
        self.set_state(index, State::Protecting, 3.0);
    }

    /// Deletes the GroupMember, and perhaps its pods just before or after it.
    pub(crate) fn start_reverting(&mut self, index: usize) {
        let name = self.namespaces[index].name;
        self.cx.record("a commit is reverted", name);
        match self.cx.rng.u8(..4) {
            0 => {
                self.prune_pods(index);
                self.set_state(index, State::PruningGroupMember, PRUNE_SECONDS);
            }
            1 => {
                self.delete_group_member(index);
                self.set_state(index, State::PruningPods, PRUNE_SECONDS);
            }
            _ => self.delete_group_member(index),
        }
    }

    pub(crate) fn delete_group_member(&mut self, index: usize) {
        let now = self.cx.clock().time();
        self.cx.api.delete_group_member(self.namespaces[index].name, now);
        self.set_state(index, State::Reverting, 3.0);
    }

    pub(crate) fn prune_pods(&mut self, index: usize) {
        let name = self.namespaces[index].name;
        self.cx.record("pods are pruned", name);
        self.delete_all_pods(index);
        // An outage of the API server may have delayed this.
        let member = self.cx.api.group_member(name);
        let deleted = member.and_then(|member| member.metadata.deletion_timestamp.as_ref());
        let delay = deleted.map_or(0, |at| self.cx.clock().seconds() - at.0.as_second());
        let namespace = &mut self.namespaces[index];
        namespace.is_pruned = delay <= PRUNE_SECONDS as i64 + 1;
        self.set_state(index, State::Reverting, 3.0);
    }

    pub(crate) fn continue_reverting(&mut self, index: usize) {
        let name = self.namespaces[index].name;
        self.set_state(index, State::Reverting, 3.0);
        match self.cx.api.group_member(name) {
            Some(member) if member.leaving() >= Some(LeavingPhase::RemovingMembers) => {
                self.restart_one(name, has_sidecar)
            }
            Some(_) => {}
            None => {
                self.cx.record("a revert succeeds", name);
                self.namespaces[index].is_pruned = false;
                self.set_state(index, State::Plain, 60.0);
            }
        }
    }

    pub(crate) fn check_pruned_pods(&mut self) {
        for pod in self.pods.iter().filter(|pod| pod.has_network() && !pod.is_abandoned) {
            let namespace = &self.namespaces[pod.namespace];
            let member = self.cx.api.group_member(namespace.name);
            let step = member.and_then(|member| member.migration()).map(|status| status.step);
            if namespace.is_pruned && step.is_some_and(|step| step < MigrationStep::Bidirectional) {
                self.cx.fail(
                    Invariant::OnlyTheUserTurnsEncryptionOff,
                    format!("{} steps back while it is deleted", pod.name.name),
                );
            }
        }
    }

    fn delete_all_pods(&mut self, index: usize) {
        let namespace = self.namespaces[index].name;
        let pods = self.cx.api.pods(namespace);
        for name in pods.filter_map(|pod| pod.metadata.name.clone()).collect::<Vec<_>>() {
            self.delete_pod(namespace, &name);
        }
    }
}
