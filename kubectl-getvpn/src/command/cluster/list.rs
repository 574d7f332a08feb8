//! The list commands (`groups`, `keyservers`, `members`, `sa`) and their `--watch` mode.

use std::collections::BTreeSet;
use std::process::ExitCode;

use crds::v1alpha1::GetVpnGroup;
use futures::TryStreamExt;
use kube::api::{ListParams, WatchParams};
use serde_json::Value;

use super::Session;
use crate::cli::{Listing, Output};
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::resources;
use crate::cluster::table::{Column, render, whole, with_namespace};
use crate::command::Failure;

/// The kind of item that a list command prints.
#[derive(Clone, Copy)]
pub(super) enum List {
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

impl List {
    const fn columns(self) -> &'static [Column] {
        match self {
            Self::Groups { .. } => resources::GROUPS,
            Self::KeyServers => resources::KEY_SERVERS,
            Self::Members => resources::MEMBERS,
            Self::Evicted => resources::EVICTED,
            Self::Keys => resources::KEYS,
        }
    }

    const fn noun(self) -> &'static str {
        match self {
            Self::Groups { .. } => "groups",
            Self::KeyServers => "key servers",
            Self::Members => "registered members",
            Self::Evicted => "evicted members",
            Self::Keys => "traffic keys",
        }
    }

    async fn rows(self, to: &Connection, group: Option<&str>) -> Result<Vec<Value>, ClusterError> {
        match self {
            Self::Groups { .. } => resources::group_rows(to, group).await,
            Self::KeyServers => resources::key_server_rows(to, group).await,
            Self::Members => resources::member_rows(to, group).await,
            Self::Evicted => resources::evicted_rows(to, group).await,
            Self::Keys => resources::key_rows(to, group).await,
        }
    }
}

impl Session {
    /// Prints a list. A group that could not be queried appears as a row with an error and no name.
    pub(super) async fn list(&self, list: List, listing: Listing) -> Result<ExitCode, Failure> {
        let group = listing.group.as_deref();
        if listing.watch {
            return self.follow(list, group).await;
        }
        let mut rows = list.rows(&self.connection, group).await?;
        if matches!(list, List::Groups { array: false }) && self.output.is_whole() {
            if self.output == Output::Yaml {
                rows.iter_mut().for_each(resources::strip_for_apply);
            }
            let object = resources::object_or_list(&rows, group.is_some());
            say_text!("{}", whole(self.output, &object));
        } else {
            say_text!("{}", self.table(list, &rows));
        }
        if rows.is_empty() && self.output.is_table() {
            let noun = list.noun();
            match (group, self.connection.all_namespaces) {
                (Some(group), _) => runtime::complain!("{group} has no {noun}"),
                (None, true) => runtime::complain!("there are no {noun} in any namespace"),
                (None, false) => runtime::complain!(
                    "there are no {noun} in namespace `{}`; use -A to list all namespaces",
                    self.connection.namespace
                ),
            }
        }
        Ok(failures(&rows))
    }

    fn table(&self, list: List, rows: &[Value]) -> String {
        let columns = if self.connection.all_namespaces {
            with_namespace(list.columns())
        } else {
            list.columns().to_vec()
        };
        render(self.output, rows, &columns)
    }

    /// Prints a list, then prints each new or changed row. Watches only the groups, because their
    /// status changes whenever key servers, members or keys change.
    async fn follow(&self, list: List, group: Option<&str>) -> Result<ExitCode, Failure> {
        if !self.output.is_table() {
            let message = "--watch is for tables, with `-o table` or `-o wide`";
            return Err(Failure::usage(message));
        }
        let to = &self.connection;
        let groups = to.listed::<GetVpnGroup>();
        let mut changes = WatchParams::default();
        if let Some(group) = group {
            changes = changes.fields(&format!("metadata.name={group}"));
        }
        let failed = || ClusterError::api("watch groups");
        let mut shown = BTreeSet::new();
        loop {
            // Get the resource version before reading the rows, so that no change is missed.
            let before = groups.list_metadata(&ListParams::default().limit(1)).await;
            let version = before.map_err(failed())?.metadata.resource_version;
            let rows = list.rows(to, group).await?;
            failures(&rows);
            let table = self.table(list, &rows);
            let lines: BTreeSet<String> = table.lines().map(str::to_owned).collect();
            let heading = usize::from(!shown.is_empty());
            for line in table.lines().skip(heading) {
                if !shown.contains(line) {
                    say!("{line}");
                }
            }
            shown = lines;
            let version = version.unwrap_or_default();
            let events = groups.watch(&changes, &version).await.map_err(failed())?;
            // The API server closes a watch after a few minutes. Treat that as a change and
            // refresh.
            std::pin::pin!(events).try_next().await.map_err(failed())?;
        }
    }
}

/// Prints an error for each group that could not be queried, and returns the exit code.
fn failures(rows: &[Value]) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for row in rows.iter().filter(|row| row["name"].is_null()) {
        if let Some(error) = row["error"].as_str() {
            runtime::complain!("error: {error}");
            code = ExitCode::FAILURE;
        }
    }
    code
}
