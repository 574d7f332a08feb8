//! The `link` commands, which work on several clusters at once.

mod add;
mod remove;

use std::process::ExitCode;

use crds::v1alpha1::{GetVpnGroup, Link, LinkStatus, Site};
use kube::ResourceExt;
use operator_core::health::{self, REASON_OPERATOR_TOO_OLD, REASON_STATUS_STALE};
use operator_core::link::{self, REASON_ESTABLISHED};
use operator_core::objects::list_utils::join;
use serde_json::{Map, Value, json};

use super::protect::patch_group;
use crate::cli::{ClusterArguments, LinkCommand};
use crate::cluster::connection::Connection;
use crate::cluster::diagnosis;
use crate::cluster::diagnosis_context::fetch_operator_objects;
use crate::cluster::error::ClusterError;
use crate::cluster::installation::Installation;
use crate::cluster::permissions::{Permissions, Scope};
use crate::cluster::resources;
use crate::cluster::table::{Column, render};
use crate::command::{CommandError, exit_code_for_checks};

const ANNOTATIONS: [&str; 3] =
    [link::ABANDON_ANNOTATION, link::ABANDON_GENERATION_ANNOTATION, link::CUT_FLOWS_ANNOTATION];

pub(super) const COLUMNS: &[Column] = &[
    Column::new("SITE", "/site"),
    Column::new("LINK", "/link"),
    Column::new("STATE", "/reason"),
    Column::new("NETWORKS", "/networks"),
    Column::new_wide_only("STEP", "/step"),
    Column::new_wide_only("KEY-SERVERS", "/keyServerSite"),
    Column::new("MESSAGE", "/message"),
];

pub(super) async fn run(
    arguments: &ClusterArguments,
    command: LinkCommand,
) -> Result<ExitCode, CommandError> {
    match command {
        LinkCommand::Add(add) => add::run(arguments, &add).await,
        LinkCommand::Status { contexts } => show_status(arguments, contexts).await,
        LinkCommand::Remove { pair, now } => remove::run(arguments, &pair, now).await,
    }
}

pub(super) fn build_row(link: &LinkStatus) -> Value {
    json!({
        "site": link.site.name,
        "link": link.link.name,
        "reason": link.reason,
        "networks": link.link.networks,
        "step": link.progress.step,
        "keyServerSite": (&link.site.name).min(&link.link.name),
        "message": link.message,
        "warnings": link.warnings,
    })
}

async fn show_status(
    arguments: &ClusterArguments,
    contexts: Vec<String>,
) -> Result<ExitCode, CommandError> {
    let mut contexts: Vec<_> = contexts.into_iter().map(Some).collect();
    if contexts.is_empty() {
        contexts.push(arguments.context.clone());
    }
    let mut links = Vec::new();
    let mut is_complete = true;
    for context in contexts {
        let connection = connect_to_operator(arguments, context).await?;
        for group in resources::list_groups(&connection, None).await? {
            let is_known = |declared: &&Link| {
                link::list(&group).iter().any(|link| link.link.name == declared.name)
            };
            for declared in group.spec.links.iter().filter(|link| !is_known(link)) {
                is_complete = false;
                let name = &declared.name;
                runtime::print_error!("the operator has not seen the link to `{name}` yet");
            }
            if !link::list(&group).is_empty() {
                let now = diagnosis::unix_now();
                let operator = fetch_operator_objects(&connection).await?;
                let mut problems = health::read(&group, now);
                problems.retain(|problem| {
                    [REASON_STATUS_STALE, REASON_OPERATOR_TOO_OLD].contains(&&*problem.reason)
                });
                for problem in
                    operator.check(&connection.namespace, now).into_iter().chain(problems)
                {
                    is_complete &= !problem.needs_attention();
                    let site = group.spec.site.as_ref().map_or("this site", |site| &site.name);
                    runtime::print_error!("warning: {site}: {}", problem.message);
                }
            }
            links.extend_from_slice(link::list(&group));
        }
    }
    if links.is_empty() && arguments.output.is_table() {
        runtime::print_error!("There are no links; `kubectl getvpn link add` creates one.");
    } else {
        let rows: Vec<_> = links.iter().map(build_row).collect();
        try_print!("{}", render(arguments.output, &rows, COLUMNS));
    }
    links.iter().for_each(print_warnings);
    let is_established = links.iter().all(|link| link.reason == REASON_ESTABLISHED);
    Ok(exit_code_for_checks(is_complete && is_established && !links.is_empty()))
}

fn print_warnings(link: &LinkStatus) {
    for warning in &link.warnings {
        let warning = crds::text::to_single_line(warning);
        runtime::print_error!("warning: {}: {warning}", link.site.name);
    }
}

/// Returns a connection to the operator's namespace.
async fn connect_to_operator(
    arguments: &ClusterArguments,
    context: Option<String>,
) -> Result<Connection, ClusterError> {
    let arguments = ClusterArguments { context, all_namespaces: false, ..arguments.clone() };
    let connection = Connection::open(&arguments).await?;
    let found = Installation::find(&connection).await;
    let installation = found.map_err(|error| error.with_server_url(&connection.server))?;
    Ok(installation.namespaced)
}

/// The group at one end of a link.
struct End {
    context: String,
    connection: Connection,
    /// As it was when the command started.
    group: GetVpnGroup,
}

impl End {
    async fn open(
        arguments: &ClusterArguments,
        context: &str,
        name: &str,
    ) -> Result<Self, ClusterError> {
        let connection = connect_to_operator(arguments, Some(context.to_owned())).await?;
        let found = connection.namespaced_api().get_opt(name).await;
        let operation = format!("read the group of {context}");
        let group = found.map_err(ClusterError::wrap_api_error(operation))?;
        let group = group.ok_or_else(|| {
            ClusterError::Usage(format!(
                "{context} has no GetVpnGroup {}/{name}; run `kubectl getvpn protect` there first, or name the group with --group",
                connection.namespace
            ))
        })?;
        Ok(Self { context: context.to_owned(), connection, group })
    }

    fn refuse(&self, problem: impl std::fmt::Display) -> CommandError {
        CommandError::usage_error(format!("{}: {problem}.\nNothing was changed.", self.context))
    }

    async fn read_group(&self) -> Result<GetVpnGroup, ClusterError> {
        resources::get_group(&self.connection, &self.group.name_any()).await
    }

    /// Returns a copy whose writes the API server only checks.
    fn dry_run(&self) -> Self {
        Self {
            context: self.context.clone(),
            connection: self.connection.dry_run(),
            group: self.group.clone(),
        }
    }

    /// Applies `change` to the group's links and annotations, and returns the result.
    async fn write(
        &self,
        change: impl Fn(&mut GetVpnGroup),
    ) -> Result<Option<GetVpnGroup>, ClusterError> {
        let build_patch = |group: &GetVpnGroup| {
            let mut changed = group.clone();
            change(&mut changed);
            let annotations = Map::from_iter(
                ANNOTATIONS.map(|key| (key.to_owned(), json!(changed.annotations().get(key)))),
            );
            let site = &changed.spec.site;
            let links = &changed.spec.links;
            let version = &group.metadata.resource_version;
            (changed != *group).then(|| {
                json!({
                    "metadata": { "resourceVersion": version, "annotations": annotations },
                    "spec": { "site": site, "links": site.as_ref().map(|_| links) },
                })
            })
        };
        patch_group(&self.connection, &self.group.name_any(), build_patch).await
    }

    async fn check_permissions(&self, command: &str) -> Result<(), CommandError> {
        let scope = Scope::object(&self.connection.namespace, &self.group.name_any());
        let mut permissions = Permissions::default();
        permissions.add::<GetVpnGroup>(&["patch"], &scope);
        let checked = permissions.check(&self.connection, command).await;
        checked.map_err(|error| CommandError::usage_error(format!("{}: {error}", self.context)))
    }
}

/// Removes what earlier `link` commands have allowed.
fn remove_annotations(group: &mut GetVpnGroup) {
    if let Some(annotations) = &mut group.metadata.annotations {
        annotations.retain(|key, _| !ANNOTATIONS.contains(&key.as_str()));
    }
}

/// Replaces the group's link to `name`, or deletes it. The last link takes `site` with it.
fn set_link(group: &mut GetVpnGroup, name: &str, declared: Option<(&Site, &Link)>) {
    let spec = &mut group.spec;
    spec.links.retain(|link| link.name != name);
    if let Some((site, link)) = declared {
        spec.site = Some(site.clone());
        spec.links.push(link.clone());
        spec.links.sort_by(|one, other| one.name.cmp(&other.name));
    }
    spec.site.take_if(|_| spec.links.is_empty());
}

/// Returns the link to `name`, or `Err` if the operator has not seen the latest change.
fn find_status<'a>(group: &'a GetVpnGroup, name: &str) -> Result<Option<&'a LinkStatus>, String> {
    let observed = group.status.as_ref().map(|status| status.observed_generation);
    if observed != group.metadata.generation {
        return Err("waiting for the operator".to_owned());
    }
    Ok(link::list(group).iter().find(|link| link.link.name == name))
}

/// Describes the state of a link's ends, without those that only wait for the other.
fn describe_ends(links: &[&LinkStatus]) -> String {
    let is_removed = links.iter().all(|link| !link.progress.is_declared);
    let is_blocked = |link: &&&LinkStatus| match link.reason.as_str() {
        REASON_ESTABLISHED => false,
        link::REASON_MIGRATING => !link.progress.is_ready,
        link::REASON_REMOVING => !(is_removed && link.progress.is_applied),
        _ => true,
    };
    let describe = |link: &&LinkStatus| {
        let message = crds::text::to_single_line(&link.message);
        format!("{}: {message}", link.site.name)
    };
    let step = links.iter().map(|link| link.progress.step).min().flatten();
    let blockers = links.iter().filter(is_blocked).map(describe);
    let step = step.map_or("preparing", crate::cluster::steps::describe);
    join([step.to_owned()].into_iter().chain(blockers), "; ")
}
