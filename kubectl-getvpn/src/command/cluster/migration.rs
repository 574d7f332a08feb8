//! The `migration` command, which shows the progress of a group's gradual switch from plaintext to
//! encrypted traffic.

use std::process::ExitCode;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MigrationStatus};
use kube::ResourceExt;
use kube::api::ListParams;
use operator_core::migration::{is_released, networks, pods};
use operator_core::objects::labels::RETRY_REQUESTED_AT_ANNOTATION;
use operator_core::resources::group_sharing::GroupKey;
use runtime::clock;
use serde_json::{Value, json};

use super::ClusterSession;
use crate::cluster::addresses::replace_ips_with_pod_names;
use crate::cluster::connection::{Connection, NamespacedResource};
use crate::cluster::error::ClusterError;
use crate::cluster::resources;
use crate::cluster::table::{Column, format_age, render};
use crate::command::{CommandError, exit_code_for_checks};

const MIGRATION_COLUMNS: &[Column] = &[
    Column::new("WAVE", "/wave"),
    Column::new("NAMESPACE", "/namespace"),
    Column::new("NAME", "/name"),
    Column::new("STEP", "/step"),
    Column::new("GOAL", "/goal"),
    Column::new("SINCE", "/since"),
    Column::new("STATE", "/state"),
    Column::new("REASON", "/reason"),
];

impl ClusterSession {
    pub(super) async fn show_migration(
        &self,
        group: Option<String>,
        retry: bool,
    ) -> Result<ExitCode, CommandError> {
        let (session, name) = self.resolve_group(group).await?;
        let group: GetVpnGroup = resources::get_group(&session.connection, &name).await?;
        let key = GroupKey::from_group(&group);
        let mut members = self
            .connection
            .list_in_accessible_namespaces::<GroupMember>(
                &ListParams::default(),
                "list GroupMembers",
            )
            .await?;
        members.retain(|it| GroupKey::from_member(it) == key);
        if group.spec.migration.is_none() && members.iter().all(|it| it.spec.host.is_none()) {
            return Err(CommandError::usage_error(format!(
                "GetVpnGroup `{key}` has no migration; add `spec.migration: {{}}` to enable it"
            )));
        }
        if retry {
            let dry_run = self.connection.dry_run();
            let is_rolled_back = |status: &MigrationStatus| status.last_handled_retry.is_some();
            if networks::migration_status(&group).is_some_and(is_rolled_back) {
                request_retry(&dry_run, &group).await.map_err(ClusterError::into_refusal)?;
            }
            for member in &members {
                if member.migration().is_some_and(is_rolled_back) {
                    request_retry(&dry_run, member).await.map_err(ClusterError::into_refusal)?;
                }
            }
        }
        let spec = group.spec.migration.clone().unwrap_or_default();
        let mut rows = Vec::new();
        if let Some(status) = networks::migration_status(&group) {
            let mut row = self.build_migration_row(&group, status, retry).await?;
            row["goal"] = json!(networks::target_step(&group));
            rows.push(row);
        }
        for (member, status) in members.iter().filter_map(|it| Some((it, it.migration()?))) {
            let mut row = self.build_migration_row(member, status, retry).await?;
            row["goal"] = json!(pods::target_step(&group, member));
            if is_released(member) {
                row["state"] = json!("Released");
            }
            row["wave"] = json!(spec.wave(&member.namespace().unwrap_or_default()));
            rows.push(row);
        }
        rows.sort_by_key(|it| it["wave"].as_u64());
        try_print!("{}", render(self.output, &rows, MIGRATION_COLUMNS));
        Ok(exit_code_for_checks(
            rows.iter().all(|it| it["state"] != "RolledBack" && it["state"] != "Holding"),
        ))
    }

    /// Builds the table row that shows the progress of a group's or GroupMember's migration to
    /// encryption. If the migration was rolled back and `retry` is set, also requests a new attempt
    /// from the operator.
    async fn build_migration_row<K: NamespacedResource>(
        &self,
        object: &K,
        status: &MigrationStatus,
        retry: bool,
    ) -> Result<Value, ClusterError> {
        let namespace = object.namespace().unwrap_or_default();
        let name = object.name_any();
        let state = match (&status.failure, &status.last_handled_retry) {
            (Some(_), Some(_)) if retry => {
                request_retry(&self.connection, object).await?;
                "Retrying"
            }
            (Some(_), Some(_)) => "RolledBack",
            (Some(_), None) => "Holding",
            (None, _) if status.from.is_some() => "Waiting",
            (None, _) => "Complete",
        };
        let reason = status.failure.as_deref().or(status.waiting_for.as_deref());
        Ok(json!({
            "namespace": namespace,
            "name": format!("{}/{name}", K::kind(&()).to_lowercase()),
            "step": status.step,
            "since": format_age(&status.since_time),
            "sinceTime": status.since_time,
            "state": state,
            "reason": replace_ips_with_pod_names(&self.connection, reason.unwrap_or_default()).await,
        }))
    }
}

async fn request_retry<K: NamespacedResource>(
    connection: &Connection,
    object: &K,
) -> Result<(), ClusterError> {
    let now = k8s_openapi::jiff::Timestamp::UNIX_EPOCH + clock::since_epoch();
    let annotations = json!({ RETRY_REQUESTED_AT_ANNOTATION: now.to_string() });
    let patch = json!({ "metadata": { "annotations": annotations } });
    let namespaced = connection.with_namespace(&object.namespace().unwrap_or_default());
    let api = namespaced.namespaced_api::<K>();
    connection.merge_patch(&api, &object.name_any(), patch, "request a retry").await?;
    Ok(())
}
