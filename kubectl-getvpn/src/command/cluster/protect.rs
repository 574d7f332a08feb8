//! The `protect` and `unprotect` commands, which turn encryption on and off for whole namespaces.
//! Both are safe to rerun after a failure or a timeout.

mod all;
mod announcements;
mod dry_run;
mod multicast;
mod nodes;
mod own_resources;
pub(super) mod progress;
mod release;
mod restart;
mod strict_peers;
mod summary;
mod undo;
mod workloads;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Instant;

use crds::v1alpha1::{
    GetVpnGroup, GetVpnGroupSpec, GroupMember, MemberDirection, MemberPlacement, OpenConnections,
    Rehearsal, SecurityAssociation,
};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::pods::namespace_protection::{DEFAULT_GROUP_MEMBER_NAME, NamespaceProtection};
use operator_core::resources::deletion::UNPROTECT_ANNOTATION;
use operator_core::resources::group_member::pods::runs_member;
use runtime::clock;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::ClusterSession;
use crate::cli::ProtectArgs;
use crate::cluster::connection::{Connection, NamespacedResource, merge_patch};
use crate::cluster::error::ClusterError;
use crate::cluster::keying;
use crate::cluster::protect_preflight::{self, PolicyMode, ProtectRequest};
use crate::command::{CommandError, exit_code_for_checks};
use nodes::UnreadyNodes;
use progress::{
    Goal, check_all_pods_registered, check_condition, fetch_current_status, wait_for_migrations,
    wait_until,
};
use workloads::{remove_temporary_opt_outs, restart_workloads};

impl ClusterSession {
    pub(super) async fn protect(
        &self,
        mut arguments: ProtectArgs,
    ) -> Result<ExitCode, CommandError> {
        if arguments.all {
            arguments.targets.namespaces =
                all::choose_namespaces(&self.connection, &arguments).await?;
        }
        let (connection, targets) = (&self.connection, &arguments.targets);
        let apply_flags = |spec: &mut GetVpnGroupSpec| apply_group_flags(spec, &arguments);
        let request = ProtectRequest {
            namespaces: &targets.namespaces,
            group: arguments.group.clone(),
            placement: arguments.placement,
            apply_flags: &apply_flags,
            is_rehearsal: arguments.rehearse,
            is_dry_run: arguments.dry_run,
        };
        let mut plan = protect_preflight::resolve_protect_settings(connection, request).await?;
        let namespaces = BTreeSet::from_iter(targets.namespaces.iter().cloned());
        let mut random = [0; 4];
        runtime::entropy::fill(&mut random);
        let has_storage =
            plan.existing.is_some() || protect_preflight::check_storage_class(connection).await?;
        let [mut group, mut association] =
            plan.build_group_manifests(&namespaces, has_storage, random);
        if let Some(mode) = arguments.keying {
            association["spec"]["transform"]["keying"] = json!(mode);
        }
        if let Some(existing) = &plan.existing {
            group = json!(existing);
        }
        merge_group_flags(&mut group["spec"], &arguments);
        let build_member = |plan: &NamespaceProtection, namespace: &str| {
            let mut member = plan.build_group_member_manifest(namespace);
            let default = arguments.announce_flows.then_some(PolicyMode::Ignore);
            if let Some(mode) = arguments.network_policies.or(default) {
                member["spec"]["networkPolicies"] = json!(mode);
            }
            if arguments.rehearse {
                member["spec"]["rehearsal"] = json!(Rehearsal::Enabled);
            }
            member
        };
        if arguments.dry_run {
            let members = namespaces.iter().map(|it| build_member(&plan, it));
            let mut for_multicast = None;
            if !arguments.multicast.is_empty() {
                let existing = multicast::list_associations(connection, &plan.group).await?;
                for_multicast = Some(multicast::build_association(
                    &plan.group,
                    &existing,
                    &arguments.multicast,
                ));
            }
            return self
                .print_manifests(
                    &plan,
                    [group, association],
                    for_multicast,
                    members.collect(),
                )
                .await;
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
        }
        let changed = patch_group(&group_connection, name, |group| {
            let spec = build_spec_patch(&group.spec, &arguments);
            let version = json!({ "resourceVersion": group.metadata.resource_version });
            (!spec.is_empty()).then(|| json!({ "metadata": version, "spec": spec }))
        })
        .await?;
        // An older CRD silently drops new fields.
        let missing = (changed.iter()).flat_map(|group| build_spec_patch(&group.spec, &arguments));
        if let Some((field, _)) = missing.last() {
            let message = format!("the group's `{field}` needs a newer operator; upgrade getvpn");
            return Err(ClusterError::Usage(message).into());
        }
        if changed.is_some_and(|group| group.spec.flow_announcements.is_some())
            && !announcements::prepare(connection, &plan.group, &targets.namespaces, deadline)
                .await?
        {
            return Ok(exit_code_for_checks(false));
        }
        patch_group(&group_connection, name, |group| {
            plan.existing = Some(group.clone());
            plan.build_allow_namespaces_patch(&namespaces)
        })
        .await?;
        if let Some(mode) = arguments.keying {
            keying::set(&group_connection, name, mode).await?;
        }
        let subject = format!("group {}", plan.group);
        let is_ready = async || {
            let status = fetch_current_status::<GetVpnGroup>(&group_connection, name).await?;
            if arguments.keying.is_some() && progress::check_group_serves(&status).is_ok() {
                let associations = keying::list_changeable(&group_connection, name).await?;
                if !associations
                    .iter()
                    .all(|it| keying::is_in_policy(it, &status))
                {
                    return Ok(Err("the policy does not have the new keying yet".to_owned()));
                }
            }
            Ok(progress::check_group_serves(&status))
        };
        if !wait_until(&subject, deadline, is_ready).await? {
            return Ok(exit_code_for_checks(false));
        }
        for namespace in &namespaces {
            // Do this first, so that the migration waits for these pods.
            remove_temporary_opt_outs(&connection.with_namespace(namespace)).await?;
            create_if_missing::<GroupMember>(connection, &build_member(&plan, namespace)).await?;
            apply_member_flags(&connection.with_namespace(namespace), &arguments).await?;
            let current = protect_preflight::get_namespace(connection, namespace).await?;
            let mut wanted = json!({ labels::NAMESPACE_PROTECTED_LABEL: plan.placement });
            if !labels::is_injection_enabled(current.labels()) {
                wanted[labels::NAMESPACE_INJECTION_LABEL] = json!(labels::INJECTION_ENABLED);
            }
            match label_namespace(connection, namespace, &wanted).await {
                // A tenant can protect a namespace that an administrator has labelled.
                Err(error)
                    if error.is_forbidden() && labels::is_injection_enabled(current.labels()) => {}
                result => result?,
            }
        }
        if plan.placement == MemberPlacement::Sidecar
            && !add_sidecars(connection, &namespaces, deadline).await?
        {
            return Ok(exit_code_for_checks(false));
        }
        let (mut done, mut nodes) = (true, UnreadyNodes::default());
        for namespace in &namespaces {
            let namespaced = connection.with_namespace(namespace);
            done &= wait_until(&format!("pods of {namespace}"), deadline, async || {
                nodes.refresh(connection).await?;
                Ok(check_all_pods_registered(&namespaced, plan.placement, &nodes).await?)
            })
            .await?;
        }
        if arguments.rehearse {
            done = done
                && wait_for_migrations(connection, &namespaces, Goal::Rehearsed, deadline).await?;
            try_println!(
                "Nothing is encrypted. To continue, run this command without --rehearse; to leave, run `kubectl getvpn unprotect`."
            );
            return Ok(exit_code_for_checks(done));
        }
        done =
            done && wait_for_migrations(connection, &namespaces, Goal::Encrypted, deadline).await?;
        if done && arguments.restart && plan.placement == MemberPlacement::Node {
            done = restart::restart_adopted_pods(connection, &namespaces, deadline).await?;
        }
        // Until now, some receivers had no member and could not have decrypted it.
        if done && !arguments.multicast.is_empty() {
            done = multicast::encrypt(
                connection,
                &plan.group,
                &arguments.multicast,
                &namespaces,
                deadline,
            )
            .await?;
        }
        // A tenant may not be allowed to list them.
        if done
            && let Ok(associations) = multicast::list_associations(connection, &plan.group).await
        {
            try_println!(
                "{}",
                multicast::describe(&associations, &arguments.multicast)
            );
        }
        done = done && summary::print_summary(connection, &plan.group, &namespaces).await?;
        Ok(exit_code_for_checks(done))
    }
}

/// Restarts the workloads as soon as the webhook injects their pods. Returns `false` on timeout.
async fn add_sidecars(
    connection: &Connection,
    namespaces: &BTreeSet<String>,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let namespaces = Vec::from_iter(namespaces.iter().map(|it| connection.with_namespace(it)));
    for namespaced in &namespaces {
        let is_allowed = async || {
            let status =
                fetch_current_status::<GroupMember>(namespaced, DEFAULT_GROUP_MEMBER_NAME).await?;
            Ok(check_condition(&status, "InjectionAllowed"))
        };
        let subject = format!("injection in {}", namespaced.namespace);
        if !wait_until(&subject, deadline, is_allowed).await? {
            return Ok(false);
        }
    }
    restart_workloads(namespaces, |pod| !runs_member(pod), deadline).await?;
    Ok(true)
}

fn apply_group_flags(spec: &mut GetVpnGroupSpec, arguments: &ProtectArgs) {
    fn add(list: &mut Vec<String>, entries: impl IntoIterator<Item = String>) {
        for entry in entries {
            if !list.contains(&entry) {
                list.push(entry);
            }
        }
    }
    if let Some(seconds) = arguments.hold_seconds {
        spec.migration.get_or_insert_default().hold_seconds = seconds.into();
    }
    if arguments.reset_connections {
        spec.migration.get_or_insert_default().open_connections = OpenConnections::Reset;
    }
    if arguments.announce_flows {
        let announcements = spec.flow_announcements.get_or_insert_default();
        add(
            &mut announcements.allowed_protocols,
            arguments.allow_protocol.clone(),
        );
    }
    for namespace in &arguments.targets.namespaces {
        let all = arguments.ignore_plugin_policies.then(|| namespace.clone());
        add(&mut spec.ignore_plugin_policies_in, all);
        let named = arguments.ignore_plugin_policy.iter();
        add(
            &mut spec.ignore_plugin_policies,
            named.map(|policy| format!("{namespace}/{policy}")),
        );
    }
}

/// Returns the fields of `spec` that the flags change.
fn build_spec_patch(spec: &GetVpnGroupSpec, arguments: &ProtectArgs) -> Map<String, Value> {
    let mut changed = spec.clone();
    apply_group_flags(&mut changed, arguments);
    let before = json!(spec);
    let mut patch = json!(changed).as_object().cloned().unwrap_or_default();
    patch.retain(|key, value| before[key] != *value);
    patch
}

/// Applies the flags to the spec of a manifest, and leaves its other fields as they are written.
fn merge_group_flags(manifest: &mut Value, arguments: &ProtectArgs) {
    if let Ok(spec) = GetVpnGroupSpec::deserialize(&*manifest) {
        for (key, value) in build_spec_patch(&spec, arguments) {
            manifest[key] = value;
        }
    }
}

/// Updates a GroupMember that an earlier run has created.
async fn apply_member_flags(
    namespaced: &Connection,
    arguments: &ProtectArgs,
) -> Result<(), ClusterError> {
    // An interrupted `unprotect` leaves the annotation, and `direction: InboundOnly`.
    let mut patch = json!({
        "metadata": { "annotations": { UNPROTECT_ANNOTATION: null } },
        "spec": {
            "rehearsal": arguments.rehearse.then_some(Rehearsal::Enabled),
            "direction": MemberDirection::Inherit,
        },
    });
    if let Some(mode) = arguments.network_policies {
        patch["spec"]["networkPolicies"] = json!(mode);
    }
    let api = namespaced.namespaced_api::<GroupMember>();
    let patched = api
        .patch(
            DEFAULT_GROUP_MEMBER_NAME,
            &PatchParams::default(),
            &Patch::Merge(patch),
        )
        .await;
    let member = patched.map_err(ClusterError::wrap_api_error("change the GroupMember"))?;
    // An older CRD silently drops the field.
    if arguments.rehearse && member.spec.rehearsal != Rehearsal::Enabled {
        return Err(ClusterError::Usage(
            "--rehearse needs a newer operator; upgrade getvpn".to_owned(),
        ));
    }
    Ok(())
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
pub(super) async fn patch_group(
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
                return result
                    .map(Some)
                    .map_err(ClusterError::wrap_api_error("change the group"));
            }
        }
    }
}

async fn label_namespace(
    connection: &Connection,
    name: &str,
    labels: &Value,
) -> Result<(), ClusterError> {
    let patch = json!({ "metadata": { "labels": labels } });
    merge_patch(
        &Api::<Namespace>::all(connection.client.clone()),
        name,
        patch,
        "label the namespace",
    )
    .await
}
