//! The `site` subcommands, which manage key servers and gateways without Kubernetes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use crds::admin::request::{EvictRequest, RekeyRequest};
use crds::admin::status::ServerRole;
use kube::ResourceExt;
use serde_json::{Value, json};
use testbed::resources::ValidatedManifests;

use super::{CommandError, admin, exit_code_for_checks};
use crate::cli::{OutputFormat, SiteArgs, SiteCommand};
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServerClients;
use crate::cluster::resources::{
    EVICTED_MEMBER_COLUMNS, MEMBER_COLUMNS, add_registration_age, to_json,
};
use crate::cluster::table::{Column, format_duration, render, render_structured};
use crate::site::Site;

const KEY_SERVER_COLUMNS: &[Column] = &[
    Column::new("KEY-SERVER", "/name"),
    Column::new("ROLE", "/role"),
    Column::new("VERSION", "/version"),
    Column::new("APPLIED", "/appliedIndex"),
    Column::new("ERROR", "/error"),
];

const GROUP_COLUMNS: &[Column] = &[
    Column::new("GROUP", "/name"),
    Column::new("ID", "/groupId"),
    Column::new("MEMBERS", "/members"),
    Column::new("NEXT-REKEY", "/nextRekey"),
    Column::new("KEYS-LEFT", "/keysLeft"),
    Column::new_wide_only("SIGNING-KEY", "/signingKey/fingerprint"),
];

pub(super) async fn run(args: SiteArgs, output: OutputFormat) -> Result<ExitCode, CommandError> {
    let mut site = Site::load(&args.directory)?;
    match args.command {
        SiteCommand::Init {
            resources,
            key_servers,
            domain,
            ca_certificate,
            ca_key,
        } => {
            if !key_servers.is_empty() {
                site.key_servers = key_servers;
            }
            let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
            site.member_ca = ca_certificate
                .map(absolute)
                .zip(ca_key.map(absolute))
                .or(site.member_ca);
            site.domain = domain.or(site.domain);
            for note in site.write_files(&load_resources(&resources.files)?)? {
                runtime::print_error!("note: {note}");
            }
            try_println!("Copy each directory to /etc/getvpn on its host:");
            for directory in site.host_directories() {
                try_println!("  {}", directory.display());
            }
            try_println!(
                "Start `keyserver`, run `kubectl-getvpn site apply -f FILE`, and then start `gm-sidecar`."
            );
        }
        SiteCommand::Policy { resources, group } => {
            let policy = load_resources(&resources.files)?.build_policy(&group)?;
            let output = if output.is_structured() {
                output
            } else {
                OutputFormat::Json
            };
            try_print!("{}", render_structured(output, &policy));
        }
        SiteCommand::Apply(resources) => {
            apply(&mut site, &load_resources(&resources.files)?).await?
        }
        SiteCommand::Status => return print_status(&site.connect()?, output).await,
        SiteCommand::Members { group, evicted } => {
            print_members(&site.connect()?, &group, evicted, output).await?
        }
        SiteCommand::Rekey {
            group,
            replace,
            key_encryption_key,
        } => {
            return admin::rekey(
                &site.connect()?,
                &group,
                &RekeyRequest {
                    replace,
                    key_encryption_key,
                },
                false,
            )
            .await;
        }
        SiteCommand::Evict { group, member } => {
            let servers = site.connect()?;
            let result =
                admin::evict_member(&servers, &group, site.resolve_member_identity(member)).await;
            // Record the eviction even if waiting for the members' acknowledgements failed.
            let recorded = record_evictions(&mut site, &servers, &group).await;
            return result.and_then(|code| Ok(recorded.map(|()| code)?));
        }
        SiteCommand::Admit { group, member } => {
            let servers = site.connect()?;
            let before = fetch_evictions(&servers, &group).await?;
            admin::readmit_member(&servers, &group, site.resolve_member_identity(member)).await?;
            let admitted = &before - &fetch_evictions(&servers, &group).await?;
            site.evicted
                .entry(group)
                .or_default()
                .retain(|it| !admitted.contains(it));
            site.save()?;
        }
        SiteCommand::Recover { force } => return admin::recover(&site.connect()?, force).await,
    }
    Ok(ExitCode::SUCCESS)
}

fn load_resources(files: &[PathBuf]) -> Result<ValidatedManifests, CommandError> {
    let resources = ValidatedManifests::load(files)?;
    for note in resources.warning_messages() {
        runtime::print_error!("note: {note}");
    }
    Ok(resources)
}

async fn apply(site: &mut Site, resources: &ValidatedManifests) -> Result<(), CommandError> {
    let policies = resources
        .groups
        .iter()
        .map(|group| resources.build_policy(&group.name_any()));
    let (policies, servers) = (policies.collect::<Result<Vec<_>, _>>()?, site.connect()?);
    admin::wait_for_primary(&servers, "a primary", |_| true).await?;
    for policy in policies {
        let group = &policy.name;
        let status = servers
            .request(async |client| client.put_group(&policy).await)
            .await?;
        let known = fetch_evictions(&servers, group).await?;
        for member in site
            .evicted
            .get(group)
            .map(|recorded| recorded - &known)
            .unwrap_or_default()
        {
            let request = EvictRequest { member };
            servers
                .request(async |client| client.evict(group, &request).await)
                .await?;
            try_println!("{} is evicted from {group} again", request.member);
        }
        record_evictions(site, &servers, group).await?;
        admin::wait_for_primary(&servers, "the group's first keys", |primary| {
            primary
                .groups
                .iter()
                .any(|it| it.name == *group && it.rekey_sa.is_some())
        })
        .await?;
        try_println!(
            "group {group} is active with policy revision {}",
            status.policy_revision
        );
    }
    Ok(())
}

/// Fetches a group's evicted members from the primary key server. A secondary may not have applied
/// the latest eviction yet.
async fn fetch_evictions(
    servers: &KeyServerClients,
    group: &str,
) -> Result<BTreeSet<String>, ClusterError> {
    let listed =
        servers.request(
            async |client| match client.status().await?.primary_admin_address {
                Some(primary) => {
                    client
                        .clone()
                        .with_addresses(vec![primary])
                        .evicted(group)
                        .await
                }
                None => client.evicted(group).await,
            },
        );
    Ok(listed.await?.into_iter().map(|it| it.exact).collect())
}

async fn record_evictions(
    site: &mut Site,
    servers: &KeyServerClients,
    group: &str,
) -> Result<(), ClusterError> {
    site.evicted
        .entry(group.to_owned())
        .or_default()
        .extend(fetch_evictions(servers, group).await?);
    site.save()
}

async fn print_status(
    servers: &KeyServerClients,
    output: OutputFormat,
) -> Result<ExitCode, CommandError> {
    let statuses = servers.fetch_statuses().await;
    let rows = Vec::from_iter(statuses.iter().map(|(name, status)| match status {
        Ok(status) => to_json(status),
        Err(error) => json!({"name": name, "role": "NoAnswer", "error": error.to_string()}),
    }));
    try_print!("{}", render(output, &rows, KEY_SERVER_COLUMNS));
    let responding = statuses
        .iter()
        .filter_map(|(_, status)| status.as_ref().ok());
    if let Some(newest) = responding
        .clone()
        .max_by_key(|it| it.applied_index)
        .filter(|_| output.is_table())
    {
        let rows = newest.groups.iter().map(|group| {
            let mut row = to_json(group);
            row["nextRekey"] = group.next_rekey_ms.map(format_duration).into();
            row["keysLeft"] = group.keys_left_ms.map(format_duration).into();
            row
        });
        try_print!("\n{}", render(output, &Vec::from_iter(rows), GROUP_COLUMNS));
    }
    Ok(exit_code_for_checks(
        responding
            .filter(|it| it.role != ServerRole::NoQuorum)
            .count()
            == statuses.len(),
    ))
}

async fn print_members(
    servers: &KeyServerClients,
    group: &str,
    evicted: bool,
    output: OutputFormat,
) -> Result<(), CommandError> {
    let (mut rows, columns): (Vec<Value>, _) = if evicted {
        let listed = servers
            .request(async |client| client.evicted(group).await)
            .await?;
        (listed.iter().map(to_json).collect(), EVICTED_MEMBER_COLUMNS)
    } else {
        let listed = servers
            .request(async |client| client.members(group).await)
            .await?;
        let rows = listed.iter().map(|member| {
            let mut row = to_json(member);
            add_registration_age(&mut row, member);
            row
        });
        (rows.collect(), MEMBER_COLUMNS)
    };
    rows.iter_mut().for_each(|row| row["group"] = group.into());
    try_print!("{}", render(output, &rows, columns));
    Ok(())
}
