//! The `link` commands, which work on several clusters at once.

mod add;
mod declaration;
mod names;
mod networks;
mod remove;
pub(super) mod status;

use std::process::ExitCode;

use crds::pod::{ENROLMENT_CONFIG_MAP, TRUST_FILE};
use crds::v1alpha1::{GetVpnGroup, Link, LinkStatus, Site};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use operator_core::link::{self, REASON_ESTABLISHED, identity};
use operator_core::objects::list_utils::join;
use serde_json::{Map, json};

use super::protect::patch_group;
use crate::cli::{ClusterArguments, ClusterPair, LinkCommand};
use crate::cluster::connection::{Connection, select_cluster};
use crate::cluster::error::ClusterError;
use crate::cluster::installation::Installation;
use crate::cluster::permissions::{Permissions, Scope};
use crate::cluster::resources;
use crate::command::CommandError;
use names::NameHints;

const ANNOTATIONS: [&str; 3] =
    [link::ABANDON_ANNOTATION, link::ABANDON_GENERATION_ANNOTATION, link::CUT_FLOWS_ANNOTATION];

pub(super) async fn run(
    arguments: &ClusterArguments,
    command: LinkCommand,
) -> Result<ExitCode, CommandError> {
    match command {
        LinkCommand::Add(add) => add::run(arguments, &add).await,
        LinkCommand::Status { contexts } => status::run(arguments, contexts).await,
        LinkCommand::Remove { pair, now } => remove::run(arguments, &pair, now).await,
    }
}

fn print_warnings(link: &LinkStatus) {
    for warning in &link.warnings {
        let warning = crds::text::to_single_line(warning);
        runtime::print_error!("warning: {}: {warning}", link.site.name);
    }
}

/// Returns a connection to the operator's namespace. Errors start with `name`.
async fn connect_to_operator(
    cluster: &ClusterArguments,
    name: Option<&str>,
) -> Result<Connection, ClusterError> {
    let connect = async {
        let cluster = ClusterArguments { all_namespaces: false, ..cluster.clone() };
        let connection = Connection::open(&cluster).await?;
        let found = Installation::find(&connection).await;
        Ok(found.map_err(|error| error.with_server_url(&connection.server))?.namespaced)
    };
    connect.await.map_err(|error| match name {
        Some(name) => ClusterError::InCluster(name.to_owned(), Box::new(error)),
        None => error,
    })
}

/// The group at one end of a link.
#[derive(Clone)]
struct End {
    /// The command's argument: a context or a file.
    context: String,
    hints: NameHints,
    connection: Connection,
    /// As it was when the command started.
    group: GetVpnGroup,
    /// The operator's CA, which identifies the cluster.
    ca_bundle: String,
}

impl End {
    async fn open(
        arguments: &ClusterArguments,
        context: &str,
        name: &str,
    ) -> Result<Self, ClusterError> {
        let cluster = select_cluster(arguments, context)?;
        let connection = connect_to_operator(&cluster, Some(context)).await?;
        let found = connection.namespaced_api().get_opt(name).await;
        if found.is_err() && super::lacks_resource_definitions(&connection).await {
            let error = ClusterError::NotInstalled(connection.server.clone());
            return Err(ClusterError::InCluster(context.to_owned(), Box::new(error)));
        }
        let operation = format!("read the group of {context}");
        let group = found.map_err(ClusterError::wrap_api_error(operation))?;
        let group = group.ok_or_else(|| {
            ClusterError::Usage(format!(
                "{context} has no GetVpnGroup {}/{name}; run `kubectl getvpn protect` there first, or name the group with --group",
                connection.namespace
            ))
        })?;
        let files = connection.namespaced_api::<ConfigMap>().get(ENROLMENT_CONFIG_MAP).await;
        let operation = format!("read the operator's CA in {context}");
        let files = files.map_err(ClusterError::wrap_api_error(operation))?;
        Ok(Self {
            context: context.to_owned(),
            hints: NameHints::new(context, cluster.context.as_deref(), &connection.server),
            connection,
            group,
            ca_bundle: files.data.unwrap_or_default().remove(TRUST_FILE).unwrap_or_default(),
        })
    }

    /// Returns the name that this cluster has, or by which `other` knows it.
    fn known_name<'a>(&'a self, other: &'a Self) -> Option<&'a str> {
        let leaving = link::list(&self.group).first().map(|link| &link.site);
        match self.group.spec.site.as_ref().or(leaving) {
            Some(site) => Some(&site.name),
            None => Some(&identity::find_by_ca(&other.group, &self.ca_bundle)?.name),
        }
    }

    /// `site` is this cluster's name.
    fn is_rebuilt(&self, pair: &ClusterPair, site: &str) -> bool {
        pair.rebuilt.iter().any(|name| *name == self.context || name == site)
    }

    fn refuse(&self, problem: impl std::fmt::Display) -> CommandError {
        CommandError::usage_error(format!("{}: {problem}.\nNothing was changed.", self.context))
    }

    async fn read_group(&self) -> Result<GetVpnGroup, ClusterError> {
        resources::get_group(&self.connection, &self.group.name_any()).await
    }

    /// Returns a copy whose writes the API server only checks.
    fn dry_run(&self) -> Self {
        Self { connection: self.connection.dry_run(), ..self.clone() }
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
    let step = step.map_or("preparing", |step| crate::cluster::steps::describe(step, is_removed));
    join([step.to_owned()].into_iter().chain(blockers), "; ")
}
