//! The `uninstall` command. It derives its remaining work from the cluster, so it also finishes a
//! removal that failed or was interrupted.

mod inventory;
mod obstacles;

use std::process::ExitCode;
use std::time::Instant;

use crds::node_member::{NEEDED_ANNOTATION, NODE_LABEL};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Secret};
use kube::{Api, ResourceExt};
use operator_core::objects::list_utils::{counted, join, join_truncated, sorted_unique};
use operator_core::pods::namespace_protection::coverage::UNLABELLED_POLICY;
use operator_core::resources::deletion::ALLOW_DELETION_ANNOTATION;
use operator_core::resources::group_member::pods::runs_sidecar_member;
use runtime::{clock, print_error};
use serde_json::{Map, Value, json};

use super::install::set_pod_security;
use super::protect::label_namespace;
use super::protect::progress::wait_until_or_advise;
use super::protect::undo::{Unprotect, disable_injection};
use super::protect::workloads::{
    add_restart_permissions, remove_temporary_opt_outs, restart_workloads,
};
use super::{ClusterSession, confirm};
use crate::cli::UninstallArgs;
use crate::cluster::arguments::ClusterArguments;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::helm::Helm;
use crate::cluster::permissions::{Permissions, Scope};
use crate::command::{CommandError, exit_code_for_checks};
use inventory::{Inventory, NAMESPACE_LABELS, Object};

const CHARTS: [&str; 2] = ["getvpn", "getvpn-crds"];

/// An uninstallation that has passed its checks, and has changed nothing yet.
struct Uninstall {
    found: Inventory,
    /// `None` if no operator runs.
    unprotect: Option<Unprotect>,
    /// The Helm releases, by name.
    releases: Vec<(String, Helm)>,
    deletes_keys: bool,
}

impl ClusterSession {
    pub(super) async fn uninstall(
        &self,
        cluster: &ClusterArguments,
        arguments: &UninstallArgs,
    ) -> Result<ExitCode, CommandError> {
        let mut connection = self.connection.clone();
        connection.operator_namespace = connection.operator_namespace.or(cluster.namespace.clone());
        let uninstall = Uninstall::prepare(&connection, cluster, arguments.delete_keys).await;
        let uninstall = uninstall.map_err(CommandError::into_refusal)?;
        let steps = uninstall.list_steps();
        if steps.is_empty() {
            try_println!("getvpn is not installed.");
        } else {
            try_println!("`uninstall` will:\n  {}", steps.join("\n  "));
            if let Some(tool) = uninstall.found.find_gitops_tool() {
                print_error!(
                    "warning: {tool} has applied some of this, and restores it unless you have removed it from Git"
                );
            }
        }
        uninstall.print_what_stays()?;
        if steps.is_empty() || arguments.dry_run {
            return Ok(ExitCode::SUCCESS);
        }
        if !arguments.yes {
            confirm("Uninstall getvpn?")?;
        }
        let is_done = uninstall.run(clock::now() + arguments.timeout).await?;
        if is_done {
            try_println!("getvpn is uninstalled.");
        }
        Ok(exit_code_for_checks(is_done))
    }
}

impl Uninstall {
    async fn prepare(
        connection: &Connection,
        cluster: &ClusterArguments,
        deletes_keys: bool,
    ) -> Result<Self, CommandError> {
        let found = Inventory::take(connection).await?;
        let mut problems = obstacles::list(&found).await?;
        let mut releases = Vec::new();
        for (namespace, name) in found.list_releases() {
            let helm = Helm::new(cluster, namespace);
            match helm.read_chart_name(name)? {
                None => {}
                Some(chart) if CHARTS.contains(&chart.as_str()) => {
                    releases.push((name.to_owned(), helm));
                }
                Some(chart) => problems.push(format!(
                    "getvpn is part of the Helm release `{name}` of chart `{chart}`: unprotect all namespaces, and take getvpn out of that release"
                )),
            }
        }
        if !problems.is_empty() {
            return Err(CommandError::usage_error(format!(
                "getvpn is still in use:\n  {}\nNothing was changed.",
                problems.join("\n  ")
            )));
        }
        let mut uninstall = Self { found, unprotect: None, releases, deletes_keys };
        uninstall.check_permissions().await?;
        if uninstall.found.has_operator {
            // No namespace stays behind, so none can drop the plaintext of the others for long.
            let namespaces = uninstall.found.list_protected_namespaces();
            uninstall.unprotect = Some(Unprotect::prepare(connection, &namespaces, true).await?);
        }
        Ok(uninstall)
    }

    fn system(&self) -> &Connection {
        &self.found.system
    }

    fn list_deleted_keys(&self) -> impl Iterator<Item = &Object> {
        self.found.keys.iter().filter(|_| self.deletes_keys)
    }

    fn list_coverage_bindings(&self) -> impl Iterator<Item = &Object> {
        self.found.parts.iter().filter(|part| {
            part.resource.kind == "ValidatingAdmissionPolicyBinding"
                && part.name().starts_with(UNLABELLED_POLICY)
        })
    }

    fn deletes_namespace(&self) -> bool {
        let holds_keys = |key: &Object| key.namespace() == self.system().namespace;
        self.found.is_namespace_dedicated
            && (self.deletes_keys || !self.found.keys.iter().any(holds_keys))
    }

    async fn check_permissions(&self) -> Result<(), ClusterError> {
        let found = &self.found;
        let mut permissions = Permissions::default();
        let deleted = found.parts.iter().chain(&found.crds).chain(self.list_deleted_keys());
        for object in deleted {
            permissions.add_resource(&object.resource, &["delete"], &object.scope());
        }
        for object in &found.resources {
            permissions.add_resource(&object.resource, &["delete", "patch"], &object.scope());
        }
        for name in &found.labelled_namespaces {
            permissions.add::<Namespace>(&["patch"], &Scope::object(name, name));
        }
        for name in &found.namespaces_with_opt_outs {
            permissions.add::<Pod>(&["patch"], &Scope::namespace(name));
        }
        add_restart_permissions(
            &mut permissions,
            found.member_pods.iter().filter(|pod| runs_sidecar_member(pod)),
        );
        if !found.marked_nodes.is_empty() {
            permissions.add::<Node>(&["patch"], &Scope::cluster());
        }
        let home = &self.system().namespace;
        if !self.releases.is_empty() {
            permissions.add::<Secret>(&["delete", "update"], &Scope::namespace(home));
        }
        if self.deletes_namespace() {
            permissions.add::<Namespace>(&["delete"], &Scope::object(home, home));
        } else if found.admits_agents {
            permissions.add::<Namespace>(&["patch"], &Scope::object(home, home));
        }
        permissions.check(self.system(), "uninstall").await
    }

    fn list_steps(&self) -> Vec<String> {
        let found = &self.found;
        let mut steps = Vec::new();
        let mut add = |action: &str, objects: Vec<String>| {
            steps.extend(join_truncated(objects).map(|objects| format!("{action} {objects}")));
        };
        if !found.has_operator {
            let namespaces = found.member_pods.iter().filter_map(ResourceExt::namespace);
            add("restart the workloads that have sidecars in", sorted_unique(namespaces));
        } else {
            let action = "turn encryption off, and restart the workloads that have sidecars, in";
            add(action, Vec::from_iter(found.list_protected_namespaces()));
        }
        add("delete", found.resources.iter().map(Object::to_string).collect());
        add(
            "uninstall the Helm release",
            self.releases.iter().map(|(name, _)| name.clone()).collect(),
        );
        add("delete getvpn's", inventory::count_by_kind(found.parts.iter().chain(&found.crds)));
        add("remove getvpn's labels from namespace", found.labelled_namespaces.clone());
        add("remove getvpn's labels from pods in", found.namespaces_with_opt_outs.clone());
        add("remove getvpn's label from node", found.marked_nodes.clone());
        add("delete the group keys in", self.list_deleted_keys().map(Object::to_string).collect());
        let home = &self.system().namespace;
        if self.deletes_namespace() {
            steps.push(format!("delete namespace {home}"));
        } else if found.admits_agents {
            steps.push(format!("stop admitting privileged pods to namespace {home}"));
        }
        steps
    }

    fn print_what_stays(&self) -> Result<(), CommandError> {
        let kept = self.found.keys.iter().filter(|_| !self.deletes_keys);
        if let Some(keys) = join_truncated(kept.map(Object::to_string)) {
            try_println!("The group keys stay, unless you add --delete-keys: {keys}");
        }
        if self.found.groups.iter().any(|group| group.spec.flow_announcements.is_some()) {
            try_println!(
                "The policies from `kubectl getvpn opening` stay; delete them afterwards."
            );
        }
        Ok(())
    }

    /// Returns `false` on timeout.
    async fn run(&self, deadline: Instant) -> Result<bool, CommandError> {
        let system = self.system();
        // Without this binding, the operator labels no namespace and creates no group by itself.
        for binding in self.list_coverage_bindings() {
            binding.delete(system).await?;
        }
        if let Some(unprotect) = &self.unprotect {
            if !unprotect.run(system, deadline).await? {
                return Ok(false);
            }
            // The operator would otherwise protect them again.
            for name in inventory::list_labelled_namespaces(system).await? {
                disable_injection(&system.with_namespace(&name)).await?;
            }
        } else {
            let namespaces = self.found.list_protected_namespaces();
            let namespaces = namespaces.iter().map(|name| system.with_namespace(name));
            restart_workloads(namespaces.collect::<Vec<_>>(), runs_sidecar_member, deadline)
                .await?;
        }
        // From here on, a member would be cut off.
        let have_left = async || {
            let pods = inventory::list_member_pods(system).await?;
            Ok(match join_truncated(pods.iter().map(obstacles::name_pod)) {
                Some(pods) => Err(format!("waiting for {pods}")),
                None => Ok(()),
            })
        };
        let advice = "Unprotect or delete these pods; this command is safe to rerun";
        if !wait_until_or_advise("member pods", deadline, advice, have_left).await?
            || !self.delete_resources(deadline).await?
        {
            return Ok(false);
        }
        for (name, helm) in &self.releases {
            if !helm.uninstall(name)? {
                let message =
                    format!("`helm uninstall {name}` failed; this command is safe to rerun");
                return Err(ClusterError::Usage(message).into());
            }
        }
        if !self.delete_parts(deadline).await? {
            return Ok(false);
        }
        self.remove_marks().await?;
        for key in self.list_deleted_keys() {
            key.delete(system).await?;
        }
        if self.deletes_namespace() {
            let namespaces = Api::<Namespace>::all(system.client.clone());
            system.delete(&namespaces, &system.namespace, "delete the namespace").await?;
        } else if self.found.admits_agents {
            set_pod_security(system, None).await?;
        }
        // They go last, because they tell a later run which namespace was the operator's.
        for crd in &self.found.crds {
            crd.delete(system).await?;
        }
        self.wait_for_last_deletions(deadline).await
    }

    /// Deletes the groups, their rules and the GroupMembers. Returns `false` on timeout.
    async fn delete_resources(&self, deadline: Instant) -> Result<bool, CommandError> {
        let system = self.system();
        let mut patch =
            json!({ "metadata": { "annotations": { ALLOW_DELETION_ANNOTATION: "true" } } });
        if !self.found.has_operator {
            patch["metadata"]["finalizers"] = Value::Null;
        }
        for object in inventory::list_resources(system).await? {
            object.patch(system, patch.clone()).await?;
            object.delete(system).await?;
        }
        let are_gone = async || Ok(describe_waiting(&inventory::list_resources(system).await?));
        let advice = "See the operator's log; this command is safe to rerun";
        wait_until_or_advise("groups", deadline, advice, are_gone).await
    }

    /// Deletes what Helm did not. Returns `false` on timeout.
    async fn delete_parts(&self, deadline: Instant) -> Result<bool, CommandError> {
        let system = self.system();
        // An operator that is shutting down can still write.
        let are_gone = async || {
            let parts = inventory::list_parts(system).await?;
            for part in parts.iter().filter(|part| !part.is_going()) {
                part.delete(system).await?;
            }
            Ok(describe_waiting(&parts))
        };
        let advice = "A pod on a node that is down needs `kubectl delete pod --force`; this command is safe to rerun";
        wait_until_or_advise("operator and agents", deadline, advice, are_gone).await
    }

    async fn remove_marks(&self) -> Result<(), ClusterError> {
        let system = self.system();
        let labels = Map::from_iter(NAMESPACE_LABELS.map(|key| (key.to_owned(), Value::Null)));
        for name in inventory::list_labelled_namespaces(system).await? {
            label_namespace(system, &name, &json!(labels)).await?;
        }
        for name in &self.found.namespaces_with_opt_outs {
            remove_temporary_opt_outs(&system.with_namespace(name)).await?;
        }
        let nodes = Api::<Node>::all(system.client.clone());
        let patch = json!({
            "metadata": { "labels": { NODE_LABEL: null }, "annotations": { NEEDED_ANNOTATION: null } },
        });
        for name in inventory::list_marked_nodes(system).await? {
            system.merge_patch(&nodes, &name, patch.clone(), "remove the node's label").await?;
        }
        Ok(())
    }

    /// An `install` would fail while the CRDs or the namespace are still being deleted.
    async fn wait_for_last_deletions(&self, deadline: Instant) -> Result<bool, CommandError> {
        let system = self.system();
        let namespaces = Api::<Namespace>::all(system.client.clone());
        let are_gone = async || {
            let namespace = namespaces.get_opt(&system.namespace).await;
            let namespace =
                namespace.map_err(ClusterError::wrap_api_error("read the namespace"))?;
            if namespace.is_some() && self.deletes_namespace() {
                return Ok(Err(format!("waiting for namespace {}", system.namespace)));
            }
            Ok(describe_waiting(&inventory::list_crds(system).await?))
        };
        let advice = "Kubernetes finishes this by itself";
        wait_until_or_advise("last objects", deadline, advice, are_gone).await
    }
}

fn describe_waiting(objects: &[Object]) -> Result<(), String> {
    match objects {
        [] => Ok(()),
        [_] | [_, _] => Err(format!("waiting for {}", join(objects, ", "))),
        [first, rest @ ..] => {
            Err(format!("waiting for {first} and {}", counted(rest.len(), "other", "others")))
        }
    }
}
