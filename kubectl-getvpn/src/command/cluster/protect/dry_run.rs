//! Prints everything that `protect` would create or change, as manifests for Git.

use std::process::ExitCode;

use crds::v1alpha1::{MemberPlacement, OnDeletion, SecurityAssociation};
use operator_core::pods::namespace_protection::{
    NamespaceProtection, build_namespace_manifest, export_for_git,
    is_created_by_namespace_protection,
};
use serde_json::{Value, json};

use crate::cli::OutputFormat;
use crate::cluster::keying::can_use_pair_keys;
use crate::cluster::protect_preflight::get_namespace;
use crate::cluster::resources::get_group;
use crate::cluster::table::render_structured;
use crate::command::CommandError;
use crate::command::cluster::ClusterSession;

const HEADER: &str = "\
# With `onDeletion: Unprotect`, deleting a GroupMember turns encryption off for its pods, in steps.
# To leave a group that stays, delete the GroupMember first, and remove the namespace from the
# group's `allowedNamespaces` in a later commit. Removing it evicts the namespace's pods at once.
";

impl ClusterSession {
    /// `group` is the desired group. `association` applies only if that group is new.
    pub(super) async fn print_manifests(
        &self,
        plan: &NamespaceProtection,
        [group, association]: [Value; 2],
        for_multicast: Option<Value>,
        mut members: Vec<Value>,
    ) -> Result<ExitCode, CommandError> {
        for member in &mut members {
            member["spec"]["onDeletion"] = json!(OnDeletion::Unprotect);
        }
        let mut items = Vec::new();
        // Scripts that read the JSON expect only getvpn's own resources.
        if self.output.is_table() || self.output == OutputFormat::Yaml {
            try_print!("{HEADER}");
            for name in members
                .iter()
                .filter_map(|it| it["metadata"]["namespace"].as_str())
            {
                items.push(build_namespace_manifest(
                    &get_namespace(&self.connection, name).await?.metadata,
                    plan.placement,
                ));
            }
        } else {
            runtime::print_error!(
                "note: the namespaces also need the label `getvpn.dev/injection=enabled`, and should have `getvpn.dev/protected`; the YAML output includes both"
            );
        }
        if !group["spec"]["flowAnnouncements"].is_null() {
            runtime::print_error!(
                "note: once the group has the condition `FlowsChecked`, also commit the output of `kubectl getvpn opening`"
            );
        }
        let mut shared = match plan.existing {
            None => vec![group, association],
            Some(_) => {
                self.list_changed_objects(
                    plan,
                    group,
                    association.pointer("/spec/transform/keying"),
                )
                .await?
            }
        };
        if let Some(new) = for_multicast {
            shared.retain(|old| {
                old["kind"] != new["kind"] || old["metadata"]["name"] != new["metadata"]["name"]
            });
            shared.push(new);
        }
        items.extend(shared.iter().map(export_for_git).chain(members));
        if plan.placement == MemberPlacement::Sidecar {
            runtime::print_error!("note: running pods get their sidecars when you restart them");
        }
        // Helm treats a List as one object of an unknown kind. It would apply the Namespace after
        // the chart's pods, and ignore the annotation that keeps it.
        let documents = if self.output.is_table() {
            items
        } else {
            vec![json!({ "apiVersion": "v1", "kind": "List", "items": items })]
        };
        let documents: Vec<String> = documents
            .iter()
            .map(|document| render_structured(self.output, document))
            .collect();
        try_print!("{}", documents.join("---\n"));
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the `desired` group and its SecurityAssociations, unless someone else maintains the
    /// group and it needs no change.
    async fn list_changed_objects(
        &self,
        plan: &NamespaceProtection,
        desired: Value,
        keying: Option<&Value>,
    ) -> Result<Vec<Value>, CommandError> {
        let (namespaced, name) = (
            self.connection.with_namespace(&plan.group.namespace),
            &plan.group.name,
        );
        let current = get_group(&namespaced, name).await?;
        if is_created_by_namespace_protection(&current.metadata) {
            runtime::print_error!(
                "note: once this is applied, getvpn no longer changes `allowedNamespaces` of group {}",
                plan.group
            );
        } else if json!(current.spec) == desired["spec"] && keying.is_none() {
            return Ok(Vec::new());
        }
        let associations: Vec<SecurityAssociation> =
            namespaced.list(None, "list SecurityAssociations").await?;
        let own = associations
            .iter()
            .filter(|it| it.spec.group_ref.name == *name);
        let with_keying = |it: &SecurityAssociation| {
            let mut object = json!(it);
            if let Some(keying) = keying.filter(|_| can_use_pair_keys(it)) {
                object["spec"]["transform"]["keying"] = keying.clone();
            }
            object
        };
        Ok([desired].into_iter().chain(own.map(with_keying)).collect())
    }
}
