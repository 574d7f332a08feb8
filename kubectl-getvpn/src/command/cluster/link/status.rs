//! The command `link status`.

use std::process::ExitCode;

use crds::v1alpha1::{GetVpnGroup, Link, LinkEncryption, LinkStatus};
use operator_core::health::{self, REASON_OPERATOR_TOO_OLD, REASON_STATUS_STALE};
use operator_core::link::{self, REASON_ESTABLISHED};
use serde_json::{Value, json};

use super::{connect_to_operator, print_warnings};
use crate::cli::ClusterArguments;
use crate::cluster::connection::select_cluster;
use crate::cluster::diagnosis_context::fetch_operator_objects;
use crate::cluster::table::{Column, render};
use crate::cluster::{diagnosis, resources};
use crate::command::{CommandError, exit_code_for_checks};

pub(in crate::command::cluster) const COLUMNS: &[Column] = &[
    Column::new("SITE", "/site"),
    Column::new("LINK", "/link"),
    Column::new("STATE", "/reason"),
    Column::new("NETWORKS", "/networks"),
    Column::new_wide_only("STEP", "/step"),
    Column::new_wide_only("KEY-SERVERS", "/keyServerSite"),
    Column::new("MESSAGE", "/message"),
];

const SERVICE_COLUMNS: &[Column] = &[
    Column::new("SITE", "/site"),
    Column::new("LINK", "/link"),
    Column::new("SERVICE", "/name"),
    Column::new("LOCAL", "/local"),
    Column::new("REMOTE", "/remote"),
    Column::new("SHARED", "/shared"),
];

pub(in crate::command::cluster) fn build_row(link: &LinkStatus) -> Value {
    json!({
        "site": link.site.name,
        "link": link.link.name,
        "reason": link.reason,
        "networks": link.link.networks,
        "step": link.progress.step,
        "keyServerSite": (&link.site.name).min(&link.link.name),
        "message": link.message,
        "warnings": link.warnings,
        "encryption": link.link.encryption,
        "services": link.services,
    })
}

pub(super) async fn run(
    arguments: &ClusterArguments,
    contexts: Vec<String>,
) -> Result<ExitCode, CommandError> {
    let mut clusters = Vec::new();
    for name in &contexts {
        clusters.push((select_cluster(arguments, name)?, Some(name.as_str())));
    }
    if clusters.is_empty() {
        clusters.push((arguments.clone(), None));
    }
    let mut links = Vec::new();
    let mut is_complete = true;
    for (cluster, name) in clusters {
        let connection = connect_to_operator(&cluster, name).await?;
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
            note_optional_encryption(&group);
            links.extend_from_slice(link::list(&group));
        }
    }
    if links.is_empty() && arguments.output.is_table() {
        runtime::print_error!("There are no links; `kubectl getvpn link add` creates one.");
    } else {
        let rows: Vec<_> = links.iter().map(build_row).collect();
        try_print!("{}", render(arguments.output, &rows, COLUMNS));
    }
    let services: Vec<_> = links.iter().flat_map(build_service_rows).collect();
    if !services.is_empty() && arguments.output.is_table() {
        try_print!("\n{}", render(arguments.output, &services, SERVICE_COLUMNS));
    }
    links.iter().for_each(print_warnings);
    let is_established = links.iter().all(|link| link.reason == REASON_ESTABLISHED);
    Ok(exit_code_for_checks(is_complete && is_established && !links.is_empty()))
}

fn note_optional_encryption(group: &GetVpnGroup) {
    for link in link::list(group).iter().filter(|link| link.reason == REASON_ESTABLISHED) {
        let name = &link.link.name;
        let mut entries = group.spec.links.iter();
        if entries.any(|entry| entry.name == *name && entry.encryption != LinkEncryption::Required)
        {
            runtime::print_error!(
                "note: {}: after a rebuild or restore, members would send plaintext to `{name}`; repeat `link add`, or set the link's `encryption: Required`",
                link.site.name
            );
        }
    }
}

fn build_service_rows(link: &LinkStatus) -> impl Iterator<Item = Value> {
    link.services.iter().map(|service| {
        let shared = match &service.problem {
            Some(problem) => format!("no: {problem}"),
            None if link::is_complete(&link.progress) => "yes".to_owned(),
            None => "no: the link has not taken its steps".to_owned(),
        };
        json!({
            "site": link.site.name,
            "link": link.link.name,
            "name": service.name,
            "local": service.local_endpoints,
            "remote": service.remote_endpoints,
            "shared": shared,
        })
    })
}
