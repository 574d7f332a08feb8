//! The `protect` and `unprotect` commands, which turn encryption on and off for whole namespaces.
//! Both are safe to rerun after a failure or a timeout.

mod progress;
mod workloads;

use std::collections::BTreeSet;
use std::process::ExitCode;

use crds::v1alpha1::{
    GetVpnGroup, GroupMember, MemberDirection, MemberPlacement, SecurityAssociation,
};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::group_member::pods::uses_node_agent;
use operator_core::group_sharing::GroupKey;
use operator_core::labels;
use operator_core::namespace_protection::{
    CREATED_BY_LABEL, DEFAULT_GROUP_MEMBER_NAME, build_disallow_namespace_patch,
    is_created_by_namespace_protection, managed_namespace_names,
};
use runtime::clock;
use serde_json::{Value, json};

use super::ClusterSession;
use crate::cli::{NamespaceArgs, ProtectArgs};
use crate::cluster::connection::{Connection, NamespacedResource, merge_patch};
use crate::cluster::error::ClusterError;
use crate::cluster::protect_preflight;
use crate::cluster::table::render_structured;
use crate::command::{CommandError, exit_code_for_checks};
use progress::{
    check_all_pods_registered, check_condition, fetch_current_status, wait_for_migrations,
    wait_until,
};
use workloads::{format_pod_recreation_hint, is_member, list_eligible_pods, restart_workloads};

impl ClusterSession {
    pub(super) async fn protect(&self, arguments: ProtectArgs) -> Result<ExitCode, CommandError> {
        let ProtectArgs {
            targets,
            group,
            placement,
            hold_seconds,
            dry_run,
        } = arguments;
        let connection = &self.connection;
        let mut plan = protect_preflight::resolve_protect_settings(
            connection,
            &targets.namespaces,
            group,
            placement,
        )
        .await?;
        let namespaces = BTreeSet::from_iter(targets.namespaces);
        let mut random = [0; 4];
        runtime::entropy::fill(&mut random);
        let [mut group, association] = plan.build_group_manifests(&namespaces, random);
        let migration = hold_seconds.map(|seconds| json!({ "holdSeconds": seconds }));
        if let Some(migration) = &migration {
            group["spec"]["migration"] = migration.clone();
        }
        if dry_run {
            let mut items = if plan.existing.is_none() {
                vec![group, association]
            } else {
                Vec::new()
            };
            items.extend(
                namespaces
                    .iter()
                    .map(|it| plan.build_group_member_manifest(it)),
            );
            let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
            try_print!("{}", render_structured(self.output, &list));
            return Ok(ExitCode::SUCCESS);
        }
        let deadline = clock::now() + targets.timeout;
        let (group_connection, name) = (
            connection.with_namespace(&plan.group.namespace),
            &plan.group.name.clone(),
        );
        if plan.existing.is_none() {
            // This command may be interrupted and rerun. If the rerun finds the GetVpnGroup, it
            // assumes that the SecurityAssociation exists too. The group must therefore be created
            // last.
            create_if_missing::<SecurityAssociation>(connection, &association).await?;
            create_if_missing::<GetVpnGroup>(connection, &group).await?;
        } else if migration.is_some() {
            let patch = json!({ "spec": { "migration": migration } });
            merge_patch(
                &group_connection.namespaced_api::<GetVpnGroup>(),
                name,
                patch,
                "change the group's `migration`",
            )
            .await?;
        }
        patch_group(&group_connection, name, |group| {
            plan.existing = Some(group.clone());
            plan.build_allow_namespaces_patch(&namespaces)
        })
        .await?;
        let subject = format!("group {}", plan.group);
        let is_ready = async || {
            Ok(check_condition(
                &fetch_current_status::<GetVpnGroup>(&group_connection, name).await?,
                "Ready",
            ))
        };
        if !wait_until(&subject, deadline, is_ready).await? {
            return Ok(exit_code_for_checks(false));
        }
        for namespace in &namespaces {
            create_if_missing::<GroupMember>(
                connection,
                &plan.build_group_member_manifest(namespace),
            )
            .await?;
            // Turn outbound encryption back on. An interrupted `unprotect` command can leave the
            // GroupMember with `direction: InboundOnly`.
            set_encryption_direction(
                &connection.with_namespace(namespace),
                MemberDirection::Inherit,
            )
            .await?;
            if !labels::is_injection_enabled(
                protect_preflight::get_namespace(connection, namespace)
                    .await?
                    .labels(),
            ) {
                label_namespace(connection, namespace, Some(labels::INJECTION_ENABLED)).await?;
            }
        }
        for namespace in namespaces
            .iter()
            .filter(|_| plan.placement == MemberPlacement::Sidecar)
        {
            let namespaced = connection.with_namespace(namespace);
            let is_allowed = async || {
                Ok(check_condition(
                    &fetch_current_status::<GroupMember>(&namespaced, DEFAULT_GROUP_MEMBER_NAME)
                        .await?,
                    "InjectionAllowed",
                ))
            };
            if !wait_until(&format!("injection in {namespace}"), deadline, is_allowed).await? {
                return Ok(exit_code_for_checks(false));
            }
            restart_workloads(&namespaced, |pod| !is_member(pod)).await?;
        }
        let mut done = true;
        for namespace in &namespaces {
            let namespaced = connection.with_namespace(namespace);
            done &= wait_until(&format!("pods of {namespace}"), deadline, async || {
                check_all_pods_registered(&namespaced, plan.placement).await
            })
            .await?;
        }
        done = done && wait_for_migrations(connection, &namespaces, deadline).await?;
        if done {
            try_println!("Traffic between the pods of {subject} is encrypted.");
        }
        Ok(exit_code_for_checks(done))
    }

    pub(super) async fn unprotect(&self, targets: NamespaceArgs) -> Result<ExitCode, CommandError> {
        let (connection, deadline) = (&self.connection, clock::now() + targets.timeout);
        let mut members = Vec::new();
        for namespace in &targets.namespaces {
            protect_preflight::get_namespace(connection, namespace).await?;
            let found: Vec<GroupMember> = connection
                .with_namespace(namespace)
                .list(None, "list GroupMembers")
                .await?;
            let member = found.into_iter().find(|it| {
                it.name_any() == DEFAULT_GROUP_MEMBER_NAME
                    && is_created_by_namespace_protection(&it.metadata)
            });
            members.push(member.ok_or_else(|| {
                CommandError::usage_error(format!(
                    "nothing to undo: `protect` was not used on namespace `{namespace}`.\nNothing was changed."
                ))
            })?);
        }
        let migrating = members.iter().filter(|it| it.migration().is_some());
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
        for namespace in &targets.namespaces {
            let namespaced = connection.with_namespace(namespace);
            label_namespace(connection, namespace, None).await?;
            restart_workloads(&namespaced, |pod| is_member(pod) && !uses_node_agent(pod)).await?;
        }
        for (namespace, member) in targets.namespaces.iter().zip(&members) {
            let (namespaced, mut labelled) =
                (connection.with_namespace(namespace), BTreeSet::new());
            let have_left = async || {
                let mut pods = list_eligible_pods(&namespaced).await?;
                pods.retain(is_member);
                for pod in pods.iter().filter(|it| uses_node_agent(it)) {
                    if labelled.insert(pod.name_any()) {
                        label_pod(&namespaced, &pod.name_any(), Some(labels::INJECT_DISABLED))
                            .await?;
                    }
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
                return Ok(exit_code_for_checks(false));
            }
            let deleted = namespaced
                .namespaced_api::<GroupMember>()
                .delete(DEFAULT_GROUP_MEMBER_NAME, &DeleteParams::default())
                .await;
            deleted.map_err(ClusterError::wrap_api_error("delete the GroupMember"))?;
            let created_by_plugin = ListParams::default()
                .labels(&format!("{}={}", CREATED_BY_LABEL.0, CREATED_BY_LABEL.1));
            let policies = namespaced.namespaced_api::<NetworkPolicy>();
            let deleted = policies
                .delete_collection(&DeleteParams::default(), &created_by_plugin)
                .await;
            deleted.map_err(ClusterError::wrap_api_error(
                "delete the NetworkPolicies that this plugin generated",
            ))?;
            for pod in &labelled {
                label_pod(&namespaced, pod, None).await?;
            }
            let key = GroupKey::from_member(member);
            let group_connection = connection.with_namespace(key.namespace);
            let group = patch_group(&group_connection, key.name, |it| {
                build_disallow_namespace_patch(it, namespace)
            })
            .await?;
            if group
                .as_ref()
                .and_then(managed_namespace_names)
                .is_some_and(|names| names.is_empty())
            {
                try_println!(
                    "No namespace uses group {key} now. To remove it: kubectl delete getvpngroup,securityassociation {} -n {}",
                    key.name,
                    key.namespace
                );
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn set_encryption_direction(
    namespaced: &Connection,
    direction: MemberDirection,
) -> Result<(), ClusterError> {
    let patch = json!({ "spec": { "direction": direction } });
    merge_patch(
        &namespaced.namespaced_api::<GroupMember>(),
        DEFAULT_GROUP_MEMBER_NAME,
        patch,
        "change the GroupMember's `direction`",
    )
    .await
}

/// Creates an object if it does not exist. An existing object is left unchanged, because the user
/// may have edited it.
async fn create_if_missing<K: NamespacedResource>(
    connection: &Connection,
    object: &Value,
) -> Result<(), CommandError> {
    let [namespace, name] =
        ["namespace", "name"].map(|it| object["metadata"][it].as_str().unwrap_or_default());
    let (api, subject) = (
        connection.with_namespace(namespace).namespaced_api::<K>(),
        format!("{} {namespace}/{name}", K::kind(&())),
    );
    let existing = api
        .get_opt(name)
        .await
        .map_err(ClusterError::wrap_api_error(format!("read {subject}")))?;
    if existing.is_none() {
        let applied = api
            .patch(
                name,
                &PatchParams::apply("kubectl-getvpn"),
                &Patch::Apply(object),
            )
            .await;
        applied.map_err(ClusterError::wrap_api_error(format!("create {subject}")))?;
        try_println!("{subject}: created");
    }
    Ok(())
}

/// Applies a merge patch to a group, retrying on conflict. The `change` callback computes the
/// patch. Returns the resulting group, or `None` if it does not exist.
async fn patch_group(
    group_connection: &Connection,
    name: &str,
    mut change: impl FnMut(&GetVpnGroup) -> Option<Value>,
) -> Result<Option<GetVpnGroup>, ClusterError> {
    let api = group_connection.namespaced_api::<GetVpnGroup>();
    loop {
        let group = api
            .get_opt(name)
            .await
            .map_err(ClusterError::wrap_api_error("read the group"))?;
        let Some(patch) = group.as_ref().and_then(&mut change) else {
            return Ok(group);
        };
        match api
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => {
                return result.map(Some).map_err(ClusterError::wrap_api_error(
                    "change the group's `allowedNamespaces`",
                ));
            }
        }
    }
}

async fn label_namespace(
    connection: &Connection,
    name: &str,
    value: Option<&str>,
) -> Result<(), ClusterError> {
    let patch = json!({ "metadata": { "labels": { labels::NAMESPACE_INJECTION_LABEL: value } } });
    merge_patch(
        &Api::<Namespace>::all(connection.client.clone()),
        name,
        patch,
        "label the namespace",
    )
    .await
}

async fn label_pod(
    namespaced: &Connection,
    name: &str,
    value: Option<&str>,
) -> Result<(), ClusterError> {
    let patch = json!({ "metadata": { "labels": { labels::POD_INJECT_LABEL: value } } });
    merge_patch(
        &namespaced.namespaced_api::<Pod>(),
        name,
        patch,
        "label a pod",
    )
    .await
}
