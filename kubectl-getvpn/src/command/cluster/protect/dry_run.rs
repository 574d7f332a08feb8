//! Prints the manifests of `protect` for Git.
//!
//! GitOps tools delete what a file no longer has. The output is therefore the whole desired state,
//! or the part that the user has named, and never only what must change.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use crds::Kind;
use crds::v1alpha1::{
    GetVpnGroup, GroupMember, MemberDirection, MemberPlacement, NamespacesFrom, OnDeletion,
    SecurityAssociation,
};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, ResourceExt};
use operator_core::objects::labels::NAMESPACE_INJECTION_LABEL;
use operator_core::objects::list_utils::join_truncated;
use operator_core::pods::namespace_protection::{
    DEFAULT_GROUP_MEMBER_NAME, GroupName, NamespaceProtection, build_namespace_labels,
    build_namespace_manifest, export_for_git, is_created_by_namespace_protection,
};
use operator_core::resources::deletion::should_leave;
use operator_core::resources::group_sharing::{GroupKey, allows_namespace};
use runtime::print_error;
use serde_json::{Value, json};

use super::changes::{Changes, merge_group_flags, merge_member_flags};
use super::multicast;
use crate::cli::{OutputFormat, Part, ProtectArgs};
use crate::cluster::connection::{Connection, NamespacedResource};
use crate::cluster::error::ClusterError;
use crate::cluster::installation::Installation;
use crate::cluster::keying::can_use_pair_keys;
use crate::cluster::protect_preflight::get_namespace;
use crate::cluster::table::render_structured;
use crate::command::CommandError;
use crate::command::cluster::ClusterSession;

const HEADER: &str = "\
# With `onDeletion: Unprotect`, deleting a GroupMember turns encryption off for its pods, in steps.
# `kubectl delete -f` would delete the Namespaces too; add `-l app.kubernetes.io/created-by`.
# To leave a group that stays, delete the GroupMember first, and remove the namespace from the
# group's `allowedNamespaces` in a later commit. Removing it evicts the namespace's pods at once.
";
const MAX_CONCURRENT_READS: usize = 16;

/// An object of the cluster. `json` also has the fields that only a later release knows.
struct Stored<K> {
    typed: K,
    json: Value,
}

/// The manifest of a GroupMember, and what its Namespace needs.
struct Protected {
    namespace: Namespace,
    placement: MemberPlacement,
    member: Value,
}

impl ClusterSession {
    pub(super) async fn print_manifests(
        &self,
        arguments: &ProtectArgs,
    ) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let changes = match Changes::plan(connection, arguments).await {
            Err(error) if error.is_forbidden() && arguments.only == Some(Part::Members) => {
                print_error!("note: the prerequisites were not checked: {error}");
                plan_without_group(connection, arguments).await?
            }
            planned => planned.map_err(suggest_only_members)?,
        };
        let mut shared = Vec::new();
        let mut protected = BTreeMap::new();
        if arguments.only != Some(Part::Members) {
            let exported = export_group(connection, &changes).await;
            shared = exported.map_err(suggest_only_members)?;
        }
        if arguments.only.is_none() {
            let exported = export_other_namespaces(connection, &changes).await;
            protected = exported.map_err(suggest_only_members)?;
        }
        if arguments.only != Some(Part::Group) {
            for name in &changes.namespaces {
                let exported = export_namespace(connection, &changes, name).await?;
                protected.insert(name.clone(), exported);
            }
        }

        let is_yaml = self.output.is_table() || self.output == OutputFormat::Yaml;
        let mut items = Vec::new();
        for Protected { namespace, placement, .. } in protected.values() {
            // Scripts that read the JSON expect only getvpn's own resources.
            if is_yaml && !arguments.no_namespaces {
                items.push(build_namespace_manifest(&namespace.metadata, *placement));
            } else {
                note_labels(namespace, *placement, arguments.no_namespaces);
            }
        }
        print_notes(&changes, shared.first());
        if is_yaml {
            try_print!("{HEADER}");
        }
        items.extend(shared);
        items.extend(protected.into_values().map(|protected| protected.member));
        // Helm treats a List as one object of an unknown kind. It would apply the Namespace after
        // the chart's pods, and ignore the annotation that keeps it.
        let documents = if self.output.is_table() {
            items
        } else {
            vec![json!({ "apiVersion": "v1", "kind": "List", "items": items })]
        };
        let documents: Vec<String> =
            documents.iter().map(|document| render_structured(self.output, document)).collect();
        try_print!("{}", documents.join("---\n"));
        Ok(ExitCode::SUCCESS)
    }
}

fn suggest_only_members(error: ClusterError) -> ClusterError {
    if error.is_forbidden() {
        ClusterError::Usage(format!(
            "{error}.\nThe output would be incomplete. `--only members` prints just the objects of the given namespaces, for a file of their own."
        ))
    } else {
        error
    }
}

/// Plans for a user who can see nothing but the given namespaces.
async fn plan_without_group<'a>(
    connection: &Connection,
    arguments: &'a ProtectArgs,
) -> Result<Changes<'a>, ClusterError> {
    let placement = arguments.placement.ok_or_else(|| {
        ClusterError::Usage(
            "you may not read how getvpn is installed; ask the cluster's administrator, and add `--placement node` or `--placement sidecar`".to_owned(),
        )
    })?;
    let system = Installation::find(connection).await?.namespaced.namespace;
    let plan = NamespaceProtection {
        group: arguments.group.clone().unwrap_or_else(|| GroupName::default_in(&system)),
        existing: None,
        placement: placement.into(),
        operator_namespace: system,
        has_pair_keys: false,
        group_namespaces: Vec::new(),
    };
    Ok(Changes {
        arguments,
        plan,
        namespaces: arguments.targets.namespaces.iter().cloned().collect::<BTreeSet<_>>(),
        new_group: None,
    })
}

/// Returns the manifests of the group and of all its SecurityAssociations.
async fn export_group(
    connection: &Connection,
    changes: &Changes<'_>,
) -> Result<Vec<Value>, ClusterError> {
    let Changes { plan, arguments, .. } = changes;
    let home = connection.with_namespace(&plan.group.namespace);
    let mut associations = BTreeMap::new();
    let mut group = match &changes.new_group {
        Some([group, association]) => {
            associations.insert(plan.group.name.clone(), parse(association.clone())?);
            group.clone()
        }
        None => {
            let stored = read::<GetVpnGroup>(&home, &plan.group.name).await?;
            let gone = || ClusterError::Usage(format!("group {} was just deleted", plan.group));
            let mut group = stored.ok_or_else(gone)?.json;
            let allowed = plan.existing.as_ref().map(|group| &group.spec.allowed_namespaces);
            group["spec"]["allowedNamespaces"] = json!(allowed);
            merge_group_flags(&mut group["spec"], arguments);
            group
        }
    };
    let listed = dynamic_api::<SecurityAssociation>(&home).list(&ListParams::default()).await;
    for object in listed.map_err(ClusterError::wrap_api_error("list SecurityAssociations"))? {
        if object.data["spec"]["groupRef"]["name"] == plan.group.name {
            associations.insert(object.name_any(), parse::<SecurityAssociation>(json!(object))?);
        }
    }
    if !arguments.multicast.is_empty() {
        let existing: Vec<_> = associations.values().map(|stored| stored.typed.clone()).collect();
        let mut desired =
            multicast::build_association(&plan.group, &existing, &arguments.multicast);
        let name = multicast::association_name(&plan.group.name);
        if let Some(stored) = associations.get(&name) {
            desired["metadata"] = stored.json["metadata"].clone();
        }
        associations.insert(name, parse(desired)?);
    }

    // A flag is printed even if it names the default, or it could not replace another value.
    group = export_for_git(Kind::GetVpnGroup, &group);
    if let Some(seconds) = arguments.hold_seconds {
        group["spec"]["migration"]["holdSeconds"] = json!(seconds);
    }
    let mut manifests = vec![group];
    for stored in associations.values() {
        let mut association = export_for_git(Kind::SecurityAssociation, &stored.json);
        if let Some(keying) = arguments.keying.filter(|_| can_use_pair_keys(&stored.typed)) {
            association["spec"]["transform"]["keying"] = json!(keying);
        }
        manifests.push(association);
    }
    Ok(manifests)
}

/// Exports a namespace that the user has named.
async fn export_namespace(
    connection: &Connection,
    changes: &Changes<'_>,
    name: &str,
) -> Result<Protected, ClusterError> {
    let namespaced = connection.with_namespace(name);
    let mut stored = match read::<GroupMember>(&namespaced, DEFAULT_GROUP_MEMBER_NAME).await? {
        Some(stored) => stored,
        None => {
            let mut member = changes.build_member(name);
            member["spec"]["onDeletion"] = json!(OnDeletion::Unprotect);
            parse(member)?
        }
    };
    stored.json["spec"]["rehearsal"] = Value::Null;
    let mut protected = export_member(get_namespace(connection, name).await?, &stored);
    merge_member_flags(&mut protected.member["spec"], changes.arguments);
    Ok(protected)
}

/// Exports the namespaces that an earlier `protect` has put into the group. A GroupMember in one
/// that the group does not allow is a tenant's claim, and stays out.
async fn export_other_namespaces(
    connection: &Connection,
    changes: &Changes<'_>,
) -> Result<BTreeMap<String, Protected>, ClusterError> {
    let Some(group) = &changes.plan.existing else {
        return Ok(BTreeMap::new());
    };
    let mut names = list_allowed_namespaces(connection, group).await?;
    names.retain(|name| !changes.namespaces.contains(name));
    let reads = stream::iter(names).map(async |name| {
        let namespaced = connection.with_namespace(&name);
        let stored = read::<GroupMember>(&namespaced, DEFAULT_GROUP_MEMBER_NAME).await?;
        let Some(stored) = stored.filter(|Stored { typed, .. }| {
            is_created_by_namespace_protection(&typed.metadata)
                && GroupKey::from_member(typed) == GroupKey::from_group(group)
        }) else {
            return Ok(None);
        };
        let namespace = get_namespace(connection, &name).await?;
        let is_staying = namespace.metadata.deletion_timestamp.is_none();
        Ok::<_, ClusterError>(is_staying.then(|| (name, export_member(namespace, &stored))))
    });
    let found: Vec<_> = reads.buffered(MAX_CONCURRENT_READS).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

async fn list_allowed_namespaces(
    connection: &Connection,
    group: &GetVpnGroup,
) -> Result<BTreeSet<String>, ClusterError> {
    let allowed = group.spec.allowed_namespaces.clone().unwrap_or_default();
    if allowed.from != NamespacesFrom::All && allowed.selector.is_none() {
        let names = allowed.names.into_iter().flatten();
        return Ok(names.chain(group.namespace()).collect());
    }
    let api = Api::<Namespace>::all(connection.client.clone());
    let listed = api.list(&ListParams::default()).await;
    let mut all = listed.map_err(ClusterError::wrap_api_error("list namespaces"))?.items;
    all.retain(|namespace| allows_namespace(group, &namespace.name_any(), namespace.labels()));
    Ok(all.iter().map(ResourceExt::name_any).collect())
}

fn export_member(namespace: Namespace, stored: &Stored<GroupMember>) -> Protected {
    let name = namespace.name_any();
    if stored.typed.metadata.deletion_timestamp.is_some() {
        print_error!(
            "warning: the GroupMember of `{name}` is being deleted, which cannot be cancelled; this output creates it again once it is gone"
        );
    } else if should_leave(&stored.typed) {
        print_error!(
            "warning: `unprotect` is taking `{name}` out, which this output does not stop; finish that and print again, or run `protect` for it without --dry-run"
        );
    } else if stored.typed.spec.direction == MemberDirection::InboundOnly {
        print_error!(
            "warning: the GroupMember of `{name}` has `direction: InboundOnly`, so its pods send plaintext"
        );
    }
    Protected {
        namespace,
        placement: stored.typed.spec.placement,
        member: export_for_git(Kind::GroupMember, &stored.json),
    }
}

/// A label that exists may come from the file that this output replaces, so `names_all` has it too.
fn note_labels(namespace: &Namespace, placement: MemberPlacement, names_all: bool) {
    let mut missing = build_namespace_labels(&namespace.metadata, placement);
    match namespace.labels().get_key_value(NAMESPACE_INJECTION_LABEL) {
        Some((key, value)) if names_all => _ = missing.entry(key.clone()).or_insert(value.clone()),
        _ => missing.retain(|key, value| names_all || namespace.labels().get(key) != Some(value)),
    }
    let entries = missing.iter().map(|(key, value)| format!("`{key}: {value}`"));
    if let Some(labels) = join_truncated(entries) {
        let name = namespace.name_any();
        print_error!(
            "note: the output has no Namespace; `{name}` also needs these labels: {labels}"
        );
    }
}

/// `group` is the group's manifest, if it is printed.
fn print_notes(changes: &Changes<'_>, group: Option<&Value>) {
    let plan = &changes.plan;
    let Some(group) = group else {
        return print_error!(
            "note: keep this in a file of its own. Group {} must allow the namespaces; `--only group` prints it, and only there do flags such as --keying apply",
            plan.group
        );
    };
    if plan.existing.iter().any(|group| is_created_by_namespace_protection(&group.metadata)) {
        print_error!(
            "note: once this is applied, getvpn no longer changes `allowedNamespaces` of group {}",
            plan.group
        );
    }
    if changes.arguments.only == Some(Part::Group) {
        print_error!(
            "note: `--only members` prints the GroupMembers, and only there do flags such as --on-deletion apply"
        );
    }
    if !group["spec"]["flowAnnouncements"].is_null() {
        print_error!(
            "note: once the group has the condition `FlowsChecked`, also commit the output of `kubectl getvpn opening`"
        );
    }
    if plan.placement == MemberPlacement::Sidecar {
        print_error!("note: running pods get their sidecars when you restart them");
    }
}

fn dynamic_api<K: NamespacedResource>(namespaced: &Connection) -> Api<DynamicObject> {
    let resource = ApiResource::erase::<K>(&());
    Api::namespaced_with(namespaced.client.clone(), &namespaced.namespace, &resource)
}

async fn read<K: NamespacedResource>(
    namespaced: &Connection,
    name: &str,
) -> Result<Option<Stored<K>>, ClusterError> {
    let operation = format!("read {} {}/{name}", K::kind(&()), namespaced.namespace);
    let found = dynamic_api::<K>(namespaced).get_opt(name).await;
    match found.map_err(ClusterError::wrap_api_error(operation))? {
        Some(object) => parse(json!(object)).map(Some),
        None => Ok(None),
    }
}

/// Fails where a list would skip the object, because the output must be whole.
fn parse<K: NamespacedResource>(json: Value) -> Result<Stored<K>, ClusterError> {
    match K::deserialize(&json) {
        Ok(typed) => Ok(Stored { typed, json }),
        Err(error) => {
            let [namespace, name] = ["namespace", "name"]
                .map(|field| json["metadata"][field].as_str().unwrap_or_default());
            Err(ClusterError::Usage(format!(
                "cannot read {} {namespace}/{name}: {error}; use the plugin of the operator's version",
                K::kind(&())
            )))
        }
    }
}
