//! Finds and undoes what `protect` has done to one namespace.

use std::time::Instant;

use crds::pod::RELEASED_LABEL;
use crds::v1alpha1::{GetVpnGroup, GroupMember, LeavingPhase};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use kube::api::ListParams;
use operator_core::migration::is_released;
use operator_core::objects::labels;
use operator_core::objects::list_utils::counted;
use operator_core::pods::namespace_protection::{
    CREATED_BY_LABEL, DEFAULT_GROUP_MEMBER_NAME, build_disallow_namespace_patch,
    is_created_by_namespace_protection,
};
use operator_core::resources::group_member::pods::{
    is_finished_or_terminating, is_leaving, runs_member, runs_sidecar_member, uses_node_agent,
};
use operator_core::resources::group_sharing::GroupKey;
use serde_json::json;

use crate::cluster::connection::Connection;
use crate::cluster::coverage::read_coverage;
use crate::cluster::error::{ClusterError, is_forbidden};
use crate::cluster::permissions::{Permissions, Scope};
use crate::command::CommandError;
use crate::command::cluster::protect::changes::{label_namespace, patch_group};
use crate::command::cluster::protect::nodes::{UnreadyNodes, format_pods_by_node};
use crate::command::cluster::protect::own_resources;
use crate::command::cluster::protect::progress::{
    find_rejection, wait_until, wait_until_or_advise,
};
use crate::command::cluster::protect::workloads::{
    add_restart_permissions, describe_pod_recreation, list_eligible_pods, list_temporary_opt_outs,
    opt_out_temporarily, remove_temporary_opt_outs,
};

/// What is left to undo in one namespace.
pub(super) struct RemainingWork {
    pub(super) namespaced: Connection,
    pub(super) member: Option<GroupMember>,
    /// Namespace and name of the groups that must stop allowing the namespace.
    pub(super) groups: Vec<(String, String)>,
    /// Whether `unprotect --now` has released the namespace.
    pub(super) is_released: bool,
    /// Whether the namespace has only the user's GroupMembers, which stay.
    pub(super) keeps_group_members: bool,
    /// Whether pods run a member although the namespace has no GroupMember.
    has_orphaned_pods: bool,
}

impl RemainingWork {
    pub(super) async fn find(
        namespaced: Connection,
        is_released: bool,
    ) -> Result<Option<Self>, ClusterError> {
        let to_owned = |key: GroupKey<'_>| (key.namespace.to_owned(), key.name.to_owned());
        let members: Vec<GroupMember> = namespaced.list(None, "list GroupMembers").await?;
        if let Some(member) = members.iter().find(|it| {
            it.name_any() == DEFAULT_GROUP_MEMBER_NAME
                && is_created_by_namespace_protection(&it.metadata)
        }) {
            let groups = vec![to_owned(GroupKey::from_member(member))];
            return Ok(Some(Self {
                namespaced,
                member: Some(member.clone()),
                groups,
                is_released,
                keeps_group_members: false,
                has_orphaned_pods: false,
            }));
        }
        if is_released && !members.is_empty() {
            return Ok(Some(Self {
                namespaced,
                member: None,
                groups: Vec::new(),
                is_released,
                keeps_group_members: true,
                has_orphaned_pods: false,
            }));
        }
        let selector = created_by_selector();
        let everywhere = namespaced.with_all_namespaces();
        let groups: Vec<GetVpnGroup> = match everywhere.list(Some(&selector), "list groups").await {
            Err(error) if error.is_forbidden() => Vec::new(),
            listed => listed?,
        };
        let groups: Vec<_> = groups
            .iter()
            .filter(|it| build_disallow_namespace_patch(it, &namespaced.namespace).is_some())
            .map(GroupKey::from_group)
            .collect();
        // The user's own GroupMember needs the group's consent and the NetworkPolicies.
        if members.iter().any(|it| {
            groups.contains(&GroupKey::from_member(it))
                || is_created_by_namespace_protection(&it.metadata)
        }) {
            return Ok(None);
        }
        let policies: Vec<NetworkPolicy> =
            namespaced.list(Some(&selector), "list NetworkPolicies").await?;
        let has_orphaned_pods =
            members.is_empty() && list_eligible_pods(&namespaced).await?.iter().any(runs_member);
        let is_done = !is_released
            && !has_orphaned_pods
            && groups.is_empty()
            && policies.is_empty()
            && list_temporary_opt_outs(&namespaced).await?.is_empty();
        let groups = groups.into_iter().map(to_owned).collect();
        Ok((!is_done).then_some(Self {
            namespaced,
            member: None,
            groups,
            is_released,
            keeps_group_members: false,
            has_orphaned_pods,
        }))
    }

    pub(super) async fn add_permissions(
        &self,
        permissions: &mut Permissions,
    ) -> Result<(), ClusterError> {
        let name = &self.namespaced.namespace;
        let namespace = Scope::namespace(name);
        let pods = list_eligible_pods(&self.namespaced).await?;
        if self.has_pods_to_remove() {
            let member = Scope::object(name, DEFAULT_GROUP_MEMBER_NAME);
            permissions.add::<Namespace>(&["patch"], &Scope::object(name, name));
            permissions.add::<GroupMember>(&["get"], &member);
            if self.member.is_some() {
                permissions.add::<GroupMember>(&["delete", "patch"], &member);
            }
            add_restart_permissions(
                permissions,
                pods.iter().filter(|pod| runs_sidecar_member(pod)),
            );
        }
        let labels_pods =
            (self.is_released || self.has_orphaned_pods) && pods.iter().any(uses_node_agent);
        if labels_pods || !list_temporary_opt_outs(&self.namespaced).await?.is_empty() {
            permissions.add::<Pod>(&["patch"], &namespace);
        }
        if !self.keeps_group_members {
            permissions.add::<NetworkPolicy>(&["deletecollection"], &namespace);
        }
        for (home, group) in &self.groups {
            add_group_permissions(permissions, &self.namespaced, home, group).await?;
        }
        Ok(())
    }

    /// Lets admission see the writes that follow the steps.
    pub(super) async fn try_writes(&self) -> Result<(), ClusterError> {
        let dry_run = self.namespaced.dry_run();
        if self.has_pods_to_remove() {
            disable_injection(&dry_run).await?;
        }
        if self.member.is_some() {
            delete_member(&dry_run).await?;
        }
        self.disallow_namespace(&dry_run).await
    }

    async fn disallow_namespace(&self, namespaced: &Connection) -> Result<(), ClusterError> {
        for (home, name) in &self.groups {
            let change =
                |group: &GetVpnGroup| build_disallow_namespace_patch(group, &namespaced.namespace);
            patch_group(&namespaced.with_namespace(home), name, change).await?;
        }
        Ok(())
    }

    pub(super) fn has_pods_to_remove(&self) -> bool {
        self.member.is_some() || self.is_released || self.has_orphaned_pods
    }

    /// Waits until the operator has announced the release for all GroupMembers that select pods.
    pub(super) async fn wait_for_operator_to_see_release(
        &self,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let subject = format!("release of {}", self.namespaced.namespace);
        wait_until(&subject, deadline, async || {
            let members: Vec<GroupMember> = self.namespaced.list(None, "list GroupMembers").await?;
            let is_announced = |member: &GroupMember| {
                let is_complete = member.migration().is_none_or(|it| it.from.is_none());
                is_released(member)
                    && (is_complete || member.status.as_ref().and_then(find_rejection).is_some())
            };
            let mut for_pods = members.iter().filter(|it| it.spec.pod_selector.is_some());
            Ok(for_pods.find(|it| !is_announced(it)).map_or(Ok(()), |it| {
                Err(format!("waiting for the operator to update GroupMember `{}`", it.name_any()))
            }))
        })
        .await
    }

    /// Takes all pods out of the group and deletes the GroupMember that `protect` created. Returns
    /// `false` on timeout.
    pub(super) async fn remove_members(&self, deadline: Instant) -> Result<bool, CommandError> {
        let namespaced = &self.namespaced;
        let namespace = &self.namespaced.namespace;
        let mut nodes = UnreadyNodes::default();
        let mut stranded = Vec::new();
        let have_left = async || {
            nodes.refresh(namespaced).await?;
            let mut pods = list_eligible_pods(namespaced).await?;
            pods.retain(runs_member);
            let staying = pods.iter().filter(|it| uses_node_agent(it) && !is_leaving(it));
            // The operator removes the members itself, unless it is older than 0.4.0, the namespace
            // is released, or the GroupMember is gone.
            let member = self.fetch_member().await?.filter(|member| member.leaving().is_some());
            match member.filter(|_| !self.is_released) {
                Some(member) if member.leaving() < Some(LeavingPhase::RemovingMembers) => {
                    return Ok(Err(own_resources::describe_progress(&member)));
                }
                Some(_) => {}
                None => opt_out_temporarily(namespaced, staying).await?,
            }
            // The operator removes a member on a node without that node, but only the kubelet can
            // stop a sidecar.
            stranded =
                pods.extract_if(.., |it| !uses_node_agent(it) && nodes.has_pod(it)).collect();
            let Some(first) = pods.first() else {
                return Ok(Ok(()));
            };
            let reason = if is_finished_or_terminating(first) {
                format!("`{}` is terminating", first.name_any())
            } else if uses_node_agent(first) {
                format!("waiting for the operator to remove `{}`", first.name_any())
            } else {
                describe_pod_recreation(namespaced, first).await
            };
            Ok(Err(format!(
                "{}; {reason}",
                counted(pods.len(), "pod is still a member", "pods are still members")
            )))
        };
        let subject = format!("pods of {namespace}");
        let advice = "Delete the pods that their workloads do not replace, or release them with `unprotect --now`; this command is safe to rerun";
        if !wait_until_or_advise(&subject, deadline, advice, have_left).await? {
            return Ok(false);
        }
        if !stranded.is_empty() {
            try_println!(
                "{subject}: skipped, because the node is not ready: {}. These pods keep their sidecars; if the node returns, recreate those that no workload replaces",
                format_pods_by_node(&stranded)
            );
        }
        if !self.is_released {
            let labels = json!({ labels::NAMESPACE_INJECTION_LABEL: self.final_label().await? });
            label_namespace(namespaced, namespace, &labels).await?;
        }
        if self.member.is_none() {
            return Ok(true);
        }
        let deleted = delete_member(namespaced).await?;
        if deleted.is_none_or(|member| member.finalizers().is_empty()) {
            return Ok(true);
        }
        // With a finalizer, it needs its group's consent until it is gone.
        wait_until(&subject, deadline, async || {
            Ok(match self.fetch_member().await? {
                Some(_) => Err("waiting for the operator to release the GroupMember".to_owned()),
                None => Ok(()),
            })
        })
        .await
    }

    async fn fetch_member(&self) -> Result<Option<GroupMember>, ClusterError> {
        let members = self.namespaced.namespaced_api::<GroupMember>();
        let found = members.get_opt(DEFAULT_GROUP_MEMBER_NAME).await;
        found.map_err(ClusterError::wrap_api_error("read the GroupMember"))
    }

    pub(super) async fn clean_up(&self) -> Result<(), CommandError> {
        let namespaced = &self.namespaced;
        if !self.keeps_group_members {
            let created_by_plugin = ListParams::default().labels(&created_by_selector());
            let policies = namespaced.namespaced_api::<NetworkPolicy>();
            let deleted =
                policies.delete_collection(&namespaced.delete_params(), &created_by_plugin).await;
            deleted.map_err(ClusterError::wrap_api_error(
                "delete the NetworkPolicies that this plugin generated",
            ))?;
        }
        remove_temporary_opt_outs(namespaced).await?;
        self.disallow_namespace(namespaced).await?;
        if self.is_released {
            self.end_release().await?;
        }
        Ok(())
    }

    /// Injection stays off if the user's GroupMembers or the operator would otherwise take the pods
    /// back.
    async fn final_label(&self) -> Result<Option<&'static str>, ClusterError> {
        let is_covered = read_coverage(&self.namespaced).await?.covers(&self.namespaced.namespace);
        Ok((self.keeps_group_members || is_covered).then_some(labels::INJECTION_DISABLED))
    }

    async fn end_release(&self) -> Result<(), CommandError> {
        let name = &self.namespaced.namespace;
        let injection = self.final_label().await?;
        let labels = json!({ RELEASED_LABEL: null, labels::NAMESPACE_INJECTION_LABEL: injection });
        label_namespace(&self.namespaced, name, &labels).await?;
        try_println!("namespace {name}: the release is finished");
        Ok(())
    }
}

pub(in crate::command::cluster) async fn disable_injection(
    namespaced: &Connection,
) -> Result<(), ClusterError> {
    let disabled = json!({
        labels::NAMESPACE_INJECTION_LABEL: labels::INJECTION_DISABLED,
        labels::NAMESPACE_PROTECTED_LABEL: null,
    });
    label_namespace(namespaced, &namespaced.namespace, &disabled).await
}

async fn delete_member(namespaced: &Connection) -> Result<Option<GroupMember>, ClusterError> {
    let api = namespaced.namespaced_api::<GroupMember>();
    namespaced.delete(&api, DEFAULT_GROUP_MEMBER_NAME, "delete the GroupMember").await
}

/// Adds what it takes to remove a namespace from the group `home`/`name`, if `protect` created that.
pub(in crate::command::cluster::protect) async fn add_group_permissions(
    permissions: &mut Permissions,
    namespaced: &Connection,
    home: &str,
    name: &str,
) -> Result<(), ClusterError> {
    let groups = namespaced.with_namespace(home).namespaced_api::<GetVpnGroup>();
    let needs_patch =
        match groups.get_opt(name).await {
            Err(error) if is_forbidden(&error) => true,
            found => found.map_err(ClusterError::wrap_api_error("read the group"))?.is_some_and(
                |group| build_disallow_namespace_patch(&group, &namespaced.namespace).is_some(),
            ),
        };
    if needs_patch {
        permissions.add::<GetVpnGroup>(&["get", "patch"], &Scope::object(home, name));
    }
    Ok(())
}

fn created_by_selector() -> String {
    format!("{}={}", CREATED_BY_LABEL.0, CREATED_BY_LABEL.1)
}
