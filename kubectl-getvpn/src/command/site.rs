//! The `site` subcommands, which manage key servers and gateways without Kubernetes.

mod apply;
mod evictions;

use std::path::PathBuf;
use std::process::ExitCode;

use crds::admin::request::RekeyRequest;
use crds::admin::status::ServerRole;
use serde_json::{Value, json};
use testbed::resources::ValidatedManifests;

use super::{CommandError, admin, exit_code_for_checks};
use crate::cli::{OutputFormat, SiteArgs, SiteCommand};
use crate::cluster::key_servers::KeyServerClients;
use crate::cluster::resources::{
    EVICTED_MEMBER_COLUMNS, MEMBER_COLUMNS, add_registration_age, to_json,
};
use crate::cluster::table::{Column, format_duration, render, render_structured};
use crate::site::{Site, Written, describe_ignored_fields, format_date};

const KEY_SERVER_COLUMNS: &[Column] = &[
    Column::new("KEY-SERVER", "/name"),
    Column::new("ROLE", "/role"),
    Column::new("VERSION", "/version"),
    Column::new("APPLIED", "/appliedIndex"),
    Column::new("FILES", "/files"),
    Column::new("EXPIRES", "/certificateExpires"),
    Column::new("ERROR", "/error"),
];

const CERTIFICATE_COLUMNS: &[Column] = &[
    Column::new("CERTIFICATE-IN-DIRECTORY", "/name"),
    Column::new("EXPIRES", "/expires"),
    Column::new("DAYS-LEFT", "/days"),
];
const EXPIRY_WARNING_DAYS: i64 = 30;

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
        SiteCommand::Init { resources, key_servers, domain, ca_certificate, ca_key } => {
            let is_new = site.key_server_directories().next().is_none();
            for name in site.set_key_servers(key_servers)? {
                runtime::print_error!(
                    "note: {name} is no longer listed; stop it, and run `site remove {name}`"
                );
            }
            let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
            site.member_ca =
                ca_certificate.map(absolute).zip(ca_key.map(absolute)).or(site.member_ca);
            site.domain = domain.or(site.domain);
            print_written(site.write_files(&load_resources(&resources.files)?)?)?;
            if is_new {
                try_println!(
                    "Start `keyserver`, run `kubectl-getvpn site apply -f FILE`, and then start `gm-sidecar`."
                );
            }
        }
        SiteCommand::Policy { resources, group } => {
            let policy = load_resources(&resources.files)?.build_policy(&group)?;
            let output = if output.is_structured() { output } else { OutputFormat::Json };
            try_print!("{}", render_structured(output, &policy));
        }
        SiteCommand::Apply { resources, dry_run, prune } => {
            apply::apply(&mut site, &load_resources(&resources.files)?, dry_run, prune).await?
        }
        SiteCommand::Status => return print_status(&site, output).await,
        SiteCommand::Members { group, evicted } => {
            print_members(&site.connect()?, &group, evicted, output).await?
        }
        SiteCommand::Rekey { group, replace, key_encryption_key } => {
            return admin::rekey(
                &site.connect()?,
                &group,
                &RekeyRequest { replace, key_encryption_key },
                false,
            )
            .await;
        }
        SiteCommand::Evict { group, member } => {
            return evictions::evict(&mut site, &group, member).await;
        }
        SiteCommand::Revoke { name } => return evictions::revoke(&mut site, &name).await,
        SiteCommand::Remove { name } => return evictions::remove(&mut site, &name).await,
        SiteCommand::Admit { group, member } => evictions::admit(&mut site, group, member).await?,
        SiteCommand::Recover { force } => return admin::recover(&site.connect()?, force).await,
    }
    Ok(ExitCode::SUCCESS)
}

fn load_resources(files: &[PathBuf]) -> Result<ValidatedManifests, CommandError> {
    let resources = ValidatedManifests::load_for_site(files)?;
    for note in resources.warning_messages().into_iter().chain(describe_ignored_fields(&resources))
    {
        runtime::print_error!("note: {note}");
    }
    Ok(resources)
}

fn print_written(written: Written) -> Result<(), CommandError> {
    for note in written.notes {
        runtime::print_error!("note: {note}");
    }
    try_println!("Copy each directory to /etc/getvpn on its host:");
    for directory in written.directories {
        try_println!("  {}", directory.display());
    }
    Ok(())
}

fn print_expiry_times(site: &Site, output: OutputFormat) -> Result<(), CommandError> {
    let now = runtime::clock::since_epoch().as_secs().cast_signed();
    let mut rows = Vec::new();
    for (name, time) in site.list_expiry_times()? {
        let date = format_date(time);
        let days = (time - now).div_euclid(86_400);
        if days < EXPIRY_WARNING_DAYS {
            runtime::print_error!(
                "warning: renew the certificate of {name}, which is valid until {date}"
            );
        }
        rows.push(json!({ "name": name, "expires": date, "days": days }));
    }
    if output.is_table() {
        try_print!("\n{}", render(output, &rows, CERTIFICATE_COLUMNS));
    }
    Ok(())
}

async fn print_status(site: &Site, output: OutputFormat) -> Result<ExitCode, CommandError> {
    let statuses = site.connect()?.fetch_statuses().await;
    let installed = site.fetch_installed_certificates()?;
    let rows: Vec<_> = statuses
        .iter()
        .map(|(name, status)| {
            let mut row = match status {
                Ok(status) => to_json(status),
                Err(error) => json!({"name": name, "role": "NoAnswer", "error": error.to_string()}),
            };
            if let Some(Some(certificate)) = installed.get(name) {
                row["files"] = if certificate.is_current { "current" } else { "outdated" }.into();
                row["certificateExpires"] = format_date(certificate.expiry).into();
            }
            row
        })
        .collect();
    try_print!("{}", render(output, &rows, KEY_SERVER_COLUMNS));
    let responding = statuses.iter().filter_map(|(_, status)| status.as_ref().ok());
    if let Some(newest) =
        responding.clone().max_by_key(|it| it.applied_index).filter(|_| output.is_table())
    {
        let rows = newest.groups.iter().map(|group| {
            let mut row = to_json(group);
            row["nextRekey"] = group.next_rekey_ms.map(format_duration).into();
            row["keysLeft"] = group.keys_left_ms.map(format_duration).into();
            row
        });
        try_print!("\n{}", render(output, &rows.collect::<Vec<_>>(), GROUP_COLUMNS));
    }
    print_expiry_times(site, output)?;
    Ok(exit_code_for_checks(
        responding.filter(|it| it.role != ServerRole::NoQuorum).count() == statuses.len(),
    ))
}

async fn print_members(
    servers: &KeyServerClients,
    group: &str,
    evicted: bool,
    output: OutputFormat,
) -> Result<(), CommandError> {
    let (mut rows, columns): (Vec<Value>, _) = if evicted {
        let listed = servers.request(async |client| client.evicted(group).await).await?;
        (listed.iter().map(to_json).collect(), EVICTED_MEMBER_COLUMNS)
    } else {
        let listed = servers.request(async |client| client.members(group).await).await?;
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
