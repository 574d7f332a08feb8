//! The list commands (`groups`, `keyservers`, `members`, `sa`) and their `--watch` mode.

use std::collections::BTreeSet;
use std::process::ExitCode;

use crds::v1alpha1::GetVpnGroup;
use futures::TryStreamExt;
use kube::api::{ListParams, WatchParams};
use serde_json::Value;

use super::ClusterSession;
use crate::cli::{ListArgs, OutputFormat};
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::resources;
use crate::cluster::table::{Column, render, render_structured, with_namespace_column};
use crate::command::CommandError;

/// The kind of item that a list command prints.
#[derive(Clone, Copy)]
pub(super) enum ListKind {
    /// GetVpnGroups. With `array`, JSON and YAML output is a plain array instead of a Kubernetes
    /// `List`.
    Groups {
        array: bool,
    },
    KeyServers,
    Members,
    Evicted,
    Keys,
}

impl ListKind {
    const fn columns(self) -> &'static [Column] {
        match self {
            Self::Groups { .. } => resources::GROUP_COLUMNS,
            Self::KeyServers => resources::KEY_SERVER_COLUMNS,
            Self::Members => resources::MEMBER_COLUMNS,
            Self::Evicted => resources::EVICTED_MEMBER_COLUMNS,
            Self::Keys => resources::TRAFFIC_KEY_COLUMNS,
        }
    }

    const fn plural_name(self) -> &'static str {
        match self {
            Self::Groups { .. } => "groups",
            Self::KeyServers => "key servers",
            Self::Members => "registered members",
            Self::Evicted => "evicted members",
            Self::Keys => "traffic keys",
        }
    }

    async fn fetch_rows(
        self,
        connection: &Connection,
        group: Option<&str>,
    ) -> Result<Vec<Value>, ClusterError> {
        match self {
            Self::Groups { .. } => resources::fetch_group_rows(connection, group).await,
            Self::KeyServers => resources::fetch_key_server_rows(connection, group).await,
            Self::Members => resources::fetch_member_rows(connection, group).await,
            Self::Evicted => resources::fetch_evicted_member_rows(connection, group).await,
            Self::Keys => resources::fetch_traffic_key_rows(connection, group).await,
        }
    }
}

impl ClusterSession {
    /// Runs a list command and prints the result. A group that cannot be queried produces an error
    /// row. Such a row has an `error` field and no `name` field.
    pub(super) async fn list(
        &self,
        list: ListKind,
        mut args: ListArgs,
    ) -> Result<ExitCode, CommandError> {
        let mut connection =
            Connection { group_selector: args.selector.clone(), ..self.connection.clone() };
        // A protected namespace has members, but its group is elsewhere.
        if args.group.is_none()
            && args.selector.is_none()
            && !connection.all_namespaces
            && !matches!(list, ListKind::Groups { .. })
            && let Ok((namespace, name)) = self.default_group().await
            && namespace != connection.namespace
        {
            (connection.namespace, args.group) = (namespace, Some(name));
        }
        let group = args.group.as_deref();
        let has_headings =
            self.output.is_table() || matches!(self.output, OutputFormat::CustomColumns(_));
        let skipped_lines = usize::from(args.no_headers && has_headings);
        if args.watch {
            return self.watch(&connection, list, &args).await;
        }
        let mut rows = list.fetch_rows(&connection, group).await?;
        let text =
            if matches!(list, ListKind::Groups { array: false }) && self.output.is_structured() {
                if self.output == OutputFormat::Yaml {
                    rows.iter_mut().for_each(resources::remove_generated_fields);
                }
                let object = resources::to_kubectl_get_output(&rows, group.is_some());
                render_structured(self.output, &object)
            } else {
                self.render_rows(list, &rows)
            };
        try_print!("{}", text.split_inclusive('\n').skip(skipped_lines).collect::<String>());
        if rows.is_empty() && self.output.is_table() {
            let noun = list.plural_name();
            match (group, self.connection.all_namespaces) {
                (Some(group), _) => runtime::print_error!("{group} has no {noun}"),
                _ if args.selector.is_some() => {
                    runtime::print_error!("no {noun} match the selector")
                }
                (None, true) => runtime::print_error!("there are no {noun} in any namespace"),
                (None, false) => runtime::print_error!(
                    "there are no {noun} in namespace `{}`; use -A to list all namespaces",
                    self.connection.namespace
                ),
            }
        }
        Ok(report_row_errors(&rows))
    }

    fn render_rows(&self, list: ListKind, rows: &[Value]) -> String {
        let columns = if self.connection.all_namespaces {
            with_namespace_column(list.columns())
        } else {
            list.columns().to_vec()
        };
        render(self.output, rows, &columns)
    }

    /// Prints a table, then keeps printing new and changed rows.
    ///
    /// It is enough to watch GetVpnGroups, because their status changes whenever key servers,
    /// members or keys change.
    async fn watch(
        &self,
        connection: &Connection,
        list: ListKind,
        args: &ListArgs,
    ) -> Result<ExitCode, CommandError> {
        if !self.output.is_table() {
            let message = "--watch is for tables, with `-o table` or `-o wide`";
            return Err(CommandError::usage_error(message));
        }
        let group = args.group.as_deref();
        let groups = connection.api_for_listing::<GetVpnGroup>();
        let mut watch_params = WatchParams::default();
        if let Some(group) = group {
            watch_params = watch_params.fields(&format!("metadata.name={group}"));
        }
        let failed = || ClusterError::wrap_api_error("watch groups");
        let mut shown = BTreeSet::new();
        loop {
            // Get the resource version before fetching the table rows, so that the watch misses no
            // change.
            let before = groups.list_metadata(&ListParams::default().limit(1)).await;
            let version = before.map_err(failed())?.metadata.resource_version;
            let rows = list.fetch_rows(connection, group).await?;
            report_row_errors(&rows);
            let table = self.render_rows(list, &rows);
            let lines: BTreeSet<String> = table.lines().map(str::to_owned).collect();
            let heading = usize::from(args.no_headers || !shown.is_empty());
            for line in table.lines().skip(heading) {
                if !shown.contains(line) {
                    try_println!("{line}");
                }
            }
            shown = lines;
            let version = version.unwrap_or_default();
            let events = groups.watch(&watch_params, &version).await.map_err(failed())?;
            // Wait for a change, then refresh the table. Also refresh when the API server closes
            // the watch, which happens every few minutes.
            std::pin::pin!(events).try_next().await.map_err(failed())?;
        }
    }
}

/// Prints an error for each group that could not be queried, and returns the exit code.
fn report_row_errors(rows: &[Value]) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for row in rows.iter().filter(|row| row["name"].is_null()) {
        if let Some(error) = row["error"].as_str() {
            runtime::print_error!("error: {error}");
            code = ExitCode::FAILURE;
        }
    }
    code
}
