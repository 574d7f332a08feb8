//! The objects that `protect` writes, and the checks that precede the first write.

use std::collections::BTreeSet;

use crds::v1alpha1::{
    GetVpnGroup, GetVpnGroupSpec, GroupMember, MemberDirection, MemberPlacement, OpenConnections,
    Rehearsal, SecurityAssociation,
};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::{ApiResource, Patch};
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::pods::namespace_protection::{
    DEFAULT_GROUP_MEMBER_NAME, NamespaceProtection, build_namespace_labels,
};
use operator_core::resources::deletion::UNPROTECT_ANNOTATION;
use operator_core::resources::group_member::pods::{is_adopted, runs_member};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::multicast;
use super::workloads::{add_restart_permissions, list_eligible_pods, remove_temporary_opt_outs};
use crate::cli::ProtectArgs;
use crate::cluster::connection::{Connection, NamespacedResource};
use crate::cluster::error::ClusterError;
use crate::cluster::keying;
use crate::cluster::permissions::{Permissions, Scope};
use crate::cluster::protect_preflight::{self, PolicyMode, ProtectRequest, get_namespace};
use crate::command::CommandError;

pub(super) struct Changes<'a> {
    pub(super) arguments: &'a ProtectArgs,
    pub(super) plan: NamespaceProtection,
    pub(super) namespaces: BTreeSet<String>,
    /// The manifests of the group and its SecurityAssociation, unless the group exists.
    pub(super) new_group: Option<[Value; 2]>,
}

impl<'a> Changes<'a> {
    /// Fails with a usage error that lists every missing prerequisite.
    pub(super) async fn plan(
        connection: &Connection,
        arguments: &'a ProtectArgs,
    ) -> Result<Self, ClusterError> {
        let request = ProtectRequest {
            namespaces: &arguments.targets.namespaces,
            group: arguments.group.clone(),
            placement: arguments.placement,
            apply_flags: &|spec| apply_group_flags(spec, arguments),
            is_rehearsal: arguments.rehearse,
            is_dry_run: arguments.dry_run,
        };
        let plan = protect_preflight::resolve_protect_settings(connection, request).await?;
        let namespaces: BTreeSet<_> = arguments.targets.namespaces.iter().cloned().collect();
        let mut new_group = None;
        if plan.existing.is_none() {
            let has_storage = protect_preflight::check_storage_class(connection).await?;
            let home = get_namespace(connection, &plan.group.namespace).await?;
            let uid = home.uid().unwrap_or_default();
            let [mut group, mut association] =
                plan.build_group_manifests(&namespaces, has_storage, &uid);
            merge_group_flags(&mut group["spec"], arguments);
            if let Some(mode) = arguments.keying {
                association["spec"]["transform"]["keying"] = json!(mode);
            }
            new_group = Some([group, association]);
        }
        Ok(Self { arguments, plan, namespaces, new_group })
    }

    /// Fails if a permission is missing, or if the API server would refuse one of the writes.
    pub(super) async fn check(&self, connection: &Connection) -> Result<(), CommandError> {
        let permissions = self.list_permissions(connection).await?;
        permissions.check(connection, "protect").await?;
        let dry_run = connection.dry_run();
        self.write_group(&dry_run).await?;
        if self.new_group.is_none() {
            self.allow_namespaces(&dry_run).await?;
        }
        self.write_namespaces(&dry_run).await?;
        if !self.arguments.multicast.is_empty() {
            multicast::add_rules(&dry_run, &self.plan.group, &self.arguments.multicast).await?;
        }
        Ok(())
    }

    /// The dry run finds the other missing permissions, but only one at a time.
    async fn list_permissions(&self, connection: &Connection) -> Result<Permissions, ClusterError> {
        let plan = &self.plan;
        let arguments = self.arguments;
        let mut permissions = Permissions::default();
        let home = Scope::namespace(&plan.group.namespace);
        let group = Scope::object(&plan.group.namespace, &plan.group.name);
        match &plan.existing {
            None => {
                permissions.add::<GetVpnGroup>(&["create", "patch"], &group);
                permissions.add::<SecurityAssociation>(&["create", "get", "patch"], &group);
            }
            Some(existing) => {
                if !build_spec_patch(&existing.spec, arguments).is_empty()
                    || plan.build_allow_namespaces_patch(&self.namespaces).is_some()
                {
                    permissions.add::<GetVpnGroup>(&["patch"], &group);
                }
            }
        }
        if arguments.keying.is_some() {
            permissions.add::<SecurityAssociation>(&["list"], &home);
        }
        let has_sidecars = plan.placement == MemberPlacement::Sidecar;
        for name in &self.namespaces {
            let member = Scope::object(name, DEFAULT_GROUP_MEMBER_NAME);
            permissions.add::<GroupMember>(&["get", "patch"], &member);
            let namespace = get_namespace(connection, name).await?;
            if !labels::is_injection_enabled(namespace.labels()) {
                permissions.add::<Namespace>(&["patch"], &Scope::object(name, name));
            }
            let pods = list_eligible_pods(&connection.with_namespace(name)).await?;
            let restarting = pods.iter().filter(|pod| {
                if has_sidecars {
                    !runs_member(pod)
                } else {
                    arguments.restart && (!runs_member(pod) || is_adopted(pod))
                }
            });
            add_restart_permissions(&mut permissions, restarting);
            if !arguments.multicast.is_empty() {
                let members = if has_sidecars {
                    Scope::namespace(name)
                } else {
                    Scope::namespace(&plan.operator_namespace)
                };
                let exec = ApiResource {
                    plural: "pods/exec".to_owned(),
                    ..ApiResource::erase::<Pod>(&())
                };
                permissions.add_resource(&exec, &["get"], &members);
                permissions.add::<Pod>(&["get", "list"], &members);
            }
        }
        Ok(permissions)
    }

    /// Creates the group, or applies the flags to it. Returns the result.
    pub(super) async fn write_group(
        &self,
        connection: &Connection,
    ) -> Result<Option<GetVpnGroup>, CommandError> {
        let mut created = None;
        if let Some([group, association]) = &self.new_group {
            // This command may be interrupted and rerun. If the rerun finds the GetVpnGroup, it
            // assumes that the SecurityAssociation exists too. The group must therefore be created
            // last.
            create_if_missing::<SecurityAssociation>(connection, association).await?;
            created = Some(create_if_missing::<GetVpnGroup>(connection, group).await?);
        }
        let home = connection.with_namespace(&self.plan.group.namespace);
        let change = |group: &GetVpnGroup| {
            let spec = build_spec_patch(&group.spec, self.arguments);
            let version = json!({ "resourceVersion": group.metadata.resource_version });
            (!spec.is_empty()).then(|| json!({ "metadata": version, "spec": spec }))
        };
        let group = patch_group(&home, &self.plan.group.name, change).await?;
        let group = group.or(created);
        let dropped = group.iter().flat_map(|group| build_spec_patch(&group.spec, self.arguments));
        match dropped.last() {
            Some((field, _)) => Err(needs_upgrade(&format!("the group's `{field}`"))),
            None => Ok(group),
        }
    }

    /// Adds the namespaces to the group, and sets its keying.
    pub(super) async fn allow_namespaces(
        &self,
        connection: &Connection,
    ) -> Result<(), ClusterError> {
        let home = connection.with_namespace(&self.plan.group.namespace);
        let name = &self.plan.group.name;
        let change = |group: &GetVpnGroup| {
            let plan = NamespaceProtection { existing: Some(group.clone()), ..self.plan.clone() };
            plan.build_allow_namespaces_patch(&self.namespaces)
        };
        patch_group(&home, name, change).await?;
        match self.arguments.keying {
            Some(mode) => keying::set(&home, name, mode).await,
            None => Ok(()),
        }
    }

    /// Creates or updates the GroupMembers, and labels their namespaces.
    pub(super) async fn write_namespaces(
        &self,
        connection: &Connection,
    ) -> Result<(), CommandError> {
        for name in &self.namespaces {
            let namespaced = connection.with_namespace(name);
            // Do this first, so that the migration waits for these pods.
            remove_temporary_opt_outs(&namespaced).await?;
            self.write_member(&namespaced).await?;
            let current = get_namespace(connection, name).await?;
            let wanted = build_namespace_labels(&current.metadata, self.plan.placement);
            match label_namespace(connection, name, &json!(wanted)).await {
                // A tenant can protect a namespace that an administrator has labelled.
                Err(error)
                    if error.is_forbidden() && labels::is_injection_enabled(current.labels()) => {}
                result => result?,
            }
        }
        Ok(())
    }

    async fn write_member(&self, namespaced: &Connection) -> Result<(), CommandError> {
        let manifest = self.build_member(&namespaced.namespace);
        let member = create_if_missing::<GroupMember>(namespaced, &manifest).await?;
        let mut spec = json!({ "rehearsal": null });
        merge_member_flags(&mut spec, self.arguments);
        // An interrupted `unprotect` leaves the annotation, and `direction: InboundOnly`.
        if member.spec.direction != MemberDirection::Bidirectional {
            spec["direction"] = json!(MemberDirection::Inherit);
        }
        let patch =
            json!({ "metadata": { "annotations": { UNPROTECT_ANNOTATION: null } }, "spec": spec });
        let api = namespaced.namespaced_api::<GroupMember>();
        let operation = "change the GroupMember";
        let patched = namespaced.merge_patch(&api, DEFAULT_GROUP_MEMBER_NAME, patch, operation);
        let spec = patched.await?.unwrap_or(member).spec;
        if self.arguments.rehearse && spec.rehearsal != Rehearsal::Enabled {
            return Err(needs_upgrade("--rehearse"));
        }
        match self.arguments.on_deletion {
            Some(action) if action != spec.on_deletion => Err(needs_upgrade("--on-deletion")),
            _ => Ok(()),
        }
    }

    /// Builds the manifest of a new GroupMember.
    pub(super) fn build_member(&self, namespace: &str) -> Value {
        let mut member = self.plan.build_group_member_manifest(namespace);
        if self.arguments.announce_flows {
            member["spec"]["networkPolicies"] = json!(PolicyMode::Ignore);
        }
        merge_member_flags(&mut member["spec"], self.arguments);
        member
    }
}

/// An older CRD silently drops new fields.
fn needs_upgrade(setting: &str) -> CommandError {
    CommandError::usage_error(format!("{setting} needs a newer operator; upgrade getvpn"))
}

pub(super) fn merge_member_flags(spec: &mut Value, arguments: &ProtectArgs) {
    if let Some(mode) = arguments.network_policies {
        spec["networkPolicies"] = json!(mode);
    }
    if let Some(action) = arguments.on_deletion {
        spec["onDeletion"] = json!(action);
    }
    if arguments.rehearse {
        spec["rehearsal"] = json!(Rehearsal::Enabled);
    }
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
        add(&mut announcements.allowed_protocols, arguments.allow_protocol.clone());
    }
    for namespace in &arguments.targets.namespaces {
        let all = arguments.ignore_plugin_policies.then(|| namespace.clone());
        add(&mut spec.ignore_plugin_policies_in, all);
        let named = arguments.ignore_plugin_policy.iter();
        add(&mut spec.ignore_plugin_policies, named.map(|policy| format!("{namespace}/{policy}")));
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
pub(super) fn merge_group_flags(manifest: &mut Value, arguments: &ProtectArgs) {
    if let Ok(spec) = GetVpnGroupSpec::deserialize(&*manifest) {
        for (key, value) in build_spec_patch(&spec, arguments) {
            manifest[key] = value;
        }
    }
}

/// Creates an object if it does not exist, and returns it. An existing object is left unchanged,
/// because the user may have edited it.
async fn create_if_missing<K: NamespacedResource>(
    connection: &Connection,
    object: &Value,
) -> Result<K, CommandError> {
    let [namespace, name] =
        ["namespace", "name"].map(|field| object["metadata"][field].as_str().unwrap_or_default());
    let api = connection.with_namespace(namespace).namespaced_api::<K>();
    let subject = format!("{} {namespace}/{name}", K::kind(&()));
    let existing = api.get_opt(name).await;
    if let Some(existing) =
        existing.map_err(ClusterError::wrap_api_error(format!("read {subject}")))?
    {
        return Ok(existing);
    }
    let applied = api.patch(name, &connection.apply_params(), &Patch::Apply(object)).await;
    let created = applied.map_err(ClusterError::wrap_api_error(format!("create {subject}")))?;
    if !connection.is_dry_run {
        try_println!("{subject}: created");
    }
    Ok(created)
}

/// Applies a merge patch to a group, retrying on conflict. The `change` callback computes the
/// patch. Returns the resulting group, or `None` if it does not exist.
pub(in crate::command::cluster) async fn patch_group(
    group_connection: &Connection,
    name: &str,
    mut change: impl FnMut(&GetVpnGroup) -> Option<Value>,
) -> Result<Option<GetVpnGroup>, ClusterError> {
    let api = group_connection.namespaced_api::<GetVpnGroup>();
    loop {
        let group =
            api.get_opt(name).await.map_err(ClusterError::wrap_api_error("read the group"))?;
        let Some(patch) = group.as_ref().and_then(&mut change) else {
            return Ok(group);
        };
        match api.patch(name, &group_connection.patch_params(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => {
                return result.map(Some).map_err(ClusterError::wrap_api_error("change the group"));
            }
        }
    }
}

pub(in crate::command::cluster) async fn label_namespace(
    connection: &Connection,
    name: &str,
    labels: &Value,
) -> Result<(), ClusterError> {
    let api = Api::<Namespace>::all(connection.client.clone());
    let patch = json!({ "metadata": { "labels": labels } });
    let operation = format!("label namespace {name}");
    connection.merge_patch(&api, name, patch, &operation).await?;
    Ok(())
}
