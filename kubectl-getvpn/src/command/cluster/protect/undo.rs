//! The `unprotect` command. It derives its remaining work from the cluster, so it can continue
//! after an interrupted run of itself or of `protect`.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Instant;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MemberDirection};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use operator_core::group_member::pods::{is_leaving, runs_member, uses_node_agent};
use operator_core::group_sharing::GroupKey;
use operator_core::labels;
use operator_core::namespace_protection::{
    CREATED_BY_LABEL, DEFAULT_GROUP_MEMBER_NAME, build_disallow_namespace_patch,
    is_created_by_namespace_protection, managed_namespace_names,
};
use runtime::clock;

use super::progress::{wait_for_migrations, wait_until};
use super::workloads::{
    format_pod_recreation_hint, list_eligible_pods, list_temporary_opt_outs, opt_out_temporarily,
    remove_temporary_opt_outs, restart_workloads,
};
use super::{ClusterSession, label_namespace, patch_group, set_encryption_direction};
use crate::cli::NamespaceArgs;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::protect_preflight;
use crate::command::{CommandError, exit_code_for_checks};

/// What is left to undo in one namespace.
struct RemainingWork {
    namespaced: Connection,
    member: Option<GroupMember>,
    /// Namespace and name of the groups that must stop allowing the namespace.
    groups: Vec<(String, String)>,
}

impl ClusterSession {
    pub(in crate::command::cluster) async fn unprotect(
        &self,
        targets: NamespaceArgs,
    ) -> Result<ExitCode, CommandError> {
        let (connection, deadline) = (&self.connection, clock::now() + targets.timeout);
        let (mut remaining, mut unprotected) = (Vec::new(), Vec::new());
        for namespace in BTreeSet::from_iter(&targets.namespaces) {
            protect_preflight::get_namespace(connection, namespace).await?;
            match RemainingWork::find(connection.with_namespace(namespace)).await? {
                Some(work) => remaining.push(work),
                None => unprotected.push(namespace),
            }
        }
        for namespace in unprotected {
            if remaining.is_empty() {
                return Err(CommandError::usage_error(format!(
                    "nothing to undo: `protect` was not used on namespace `{namespace}`.\nNothing was changed."
                )));
            }
            try_println!("namespace {namespace}: nothing to undo");
        }
        let members = remaining.iter().flat_map(|it| &it.member);
        let migrating = members.filter(|it| it.migration().is_some());
        let migrating: BTreeSet<String> = migrating.filter_map(ResourceExt::namespace).collect();
        for namespace in &migrating {
            set_encryption_direction(
                &connection.with_namespace(namespace),
                MemberDirection::InboundOnly,
            )
            .await?;
        }
        if !wait_for_migrations(connection, &migrating, deadline).await? {
            return Ok(exit_code_for_checks(false));
        }
        // Disable sidecar injection so that new pods do not join the group. The GroupMember is
        // deleted later, after the existing pods have left the group.
        for work in remaining.iter().filter(|it| it.member.is_some()) {
            let namespaced = &work.namespaced;
            label_namespace(
                connection,
                &namespaced.namespace,
                Some(labels::INJECTION_DISABLED),
            )
            .await?;
            restart_workloads(namespaced, |pod| runs_member(pod) && !uses_node_agent(pod)).await?;
        }
        for work in &remaining {
            if work.member.is_some() && !work.remove_members(deadline).await? {
                return Ok(exit_code_for_checks(false));
            }
            work.clean_up().await?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl RemainingWork {
    async fn find(namespaced: Connection) -> Result<Option<Self>, ClusterError> {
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
            }));
        }
        let selector = created_by_selector();
        let everywhere = namespaced.with_all_namespaces();
        let groups: Vec<GetVpnGroup> = match everywhere.list(Some(&selector), "list groups").await {
            Err(error) if error.is_forbidden() => Vec::new(),
            listed => listed?,
        };
        let groups: Vec<_> = (groups.iter())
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
        let policies: Vec<NetworkPolicy> = namespaced
            .list(Some(&selector), "list NetworkPolicies")
            .await?;
        let is_done = groups.is_empty()
            && policies.is_empty()
            && list_temporary_opt_outs(&namespaced).await?.is_empty();
        let groups = groups.into_iter().map(to_owned).collect();
        Ok((!is_done).then_some(Self {
            namespaced,
            member: None,
            groups,
        }))
    }

    /// Takes all pods out of the group and deletes the GroupMember. Returns `false` on timeout.
    async fn remove_members(&self, deadline: Instant) -> Result<bool, CommandError> {
        let (namespaced, namespace) = (&self.namespaced, &self.namespaced.namespace);
        let have_left = async || {
            let mut pods = list_eligible_pods(namespaced).await?;
            pods.retain(runs_member);
            for pod in pods
                .iter()
                .filter(|it| uses_node_agent(it) && !is_leaving(it))
            {
                opt_out_temporarily(namespaced, pod).await?;
            }
            Ok(pods.first().map_or(Ok(()), |first| {
                Err(format!(
                    "{} pods are still members{}",
                    pods.len(),
                    format_pod_recreation_hint(first)
                ))
            }))
        };
        if !wait_until(&format!("pods of {namespace}"), deadline, have_left).await? {
            return Ok(false);
        }
        label_namespace(namespaced, namespace, None).await?;
        let members = namespaced.namespaced_api::<GroupMember>();
        let deleted = members
            .delete(DEFAULT_GROUP_MEMBER_NAME, &DeleteParams::default())
            .await;
        deleted.map_err(ClusterError::wrap_api_error("delete the GroupMember"))?;
        Ok(true)
    }

    async fn clean_up(&self) -> Result<(), CommandError> {
        let namespaced = &self.namespaced;
        let created_by_plugin = ListParams::default().labels(&created_by_selector());
        let policies = namespaced.namespaced_api::<NetworkPolicy>();
        let deleted = policies
            .delete_collection(&DeleteParams::default(), &created_by_plugin)
            .await;
        deleted.map_err(ClusterError::wrap_api_error(
            "delete the NetworkPolicies that this plugin generated",
        ))?;
        remove_temporary_opt_outs(namespaced).await?;
        for (namespace, name) in &self.groups {
            let group = patch_group(&namespaced.with_namespace(namespace), name, |it| {
                build_disallow_namespace_patch(it, &namespaced.namespace)
            })
            .await?;
            let allowed = group.as_ref().and_then(managed_namespace_names);
            if allowed.is_some_and(|names| names.is_empty()) {
                try_println!(
                    "No namespace uses group {namespace}/{name} now. To remove it: kubectl delete getvpngroup,securityassociation {name} -n {namespace}"
                );
            }
        }
        Ok(())
    }
}

fn created_by_selector() -> String {
    format!("{}={}", CREATED_BY_LABEL.0, CREATED_BY_LABEL.1)
}
