//! `site apply`.

use std::collections::{BTreeMap, BTreeSet};

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::request::EvictRequest;
use crds::policy::GroupPolicy;
use kube::ResourceExt;
use testbed::resources::{ValidatedManifests, has_association};

use super::evictions::{fetch_evictions, record_evictions};
use crate::cluster::key_servers::KeyServerClients;
use crate::command::{CommandError, admin};
use crate::site::{Site, policy_diff};

pub(super) async fn apply(
    site: &mut Site,
    resources: &ValidatedManifests,
    dry_run: bool,
    prune: bool,
) -> Result<(), CommandError> {
    let policies = resources.groups.iter().map(|group| resources.build_policy(&group.name_any()));
    let policies = policies.collect::<Result<Vec<_>, _>>()?;
    let servers = site.connect()?;
    let primary = admin::wait_for_primary(&servers, "a primary", |_| true).await?;
    let mut forgotten = Vec::new();
    let mut new_groups = BTreeSet::new();
    for policy in &policies {
        let old = servers.send_request_to_server(&primary, async |client| {
            match client.policy(&policy.name).await {
                Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::GroupNotFound => {
                    Ok(None)
                }
                result => result.map(Some),
            }
        });
        let old = old.await?;
        new_groups.extend(old.is_none().then_some(&policy.name));
        print_difference(old.as_ref(), policy)?;
        // The records count too, because the key servers may have lost their data.
        let sources = site.records.sources.get(&policy.name);
        let running = old.iter().flat_map(|old| &old.security_associations);
        let recorded = sources.into_iter().flat_map(BTreeMap::keys);
        let mut removed: BTreeSet<_> = running.map(|it| &it.name).chain(recorded).collect();
        removed.retain(|name| {
            resources.security_associations.iter().all(|it| it.name_any() != **name)
        });
        forgotten.extend(removed.into_iter().filter_map(|name| {
            let doubt = match sources.and_then(|sources| sources.get(name)) {
                None => "it is unknown which file it came from".to_owned(),
                Some(file) if !file.is_file() => {
                    format!("its file {} cannot be found", file.display())
                }
                Some(file) if has_association(file, name) => {
                    format!("{} still has it", file.display())
                }
                Some(_) => return None,
            };
            Some(format!("SecurityAssociation `{name}` would be removed, but {doubt}"))
        }));
    }
    for note in site.describe_outdated_gateways(resources) {
        runtime::print_error!("note: {note}");
    }
    for (name, installed) in site.fetch_installed_certificates()? {
        if installed.is_some_and(|it| !it.is_current) {
            runtime::print_error!(
                "note: the files on `{name}` are outdated; copy hosts/{name} to it"
            );
        }
    }
    if !forgotten.is_empty() && !prune {
        return Err(CommandError::usage_error(format!(
            "{}; pass all of a group's files with -f, or add --prune.\nNothing was changed.",
            forgotten.join("\n")
        )));
    }
    if dry_run {
        try_println!("Nothing was changed.");
        return Ok(());
    }
    for policy in &policies {
        let names = policy.security_associations.iter().map(|it| &it.name);
        let sources =
            names.filter_map(|name| Some((name.clone(), resources.sources.get(name)?.clone())));
        site.records.sources.insert(policy.name.clone(), sources.collect());
        put_group(site, &servers, policy, new_groups.contains(&policy.name)).await?;
    }
    Ok(())
}

fn print_difference(old: Option<&GroupPolicy>, new: &GroupPolicy) -> Result<(), CommandError> {
    let lines = policy_diff::describe_changes(old, new);
    let state = match old {
        None => "new",
        Some(_) if lines.is_empty() => "unchanged",
        Some(_) => "changed",
    };
    try_println!("group {}: {state}", new.name);
    for line in &lines {
        try_println!("  {line}");
    }
    for traffic in old
        .iter()
        .filter(|_| !lines.is_empty())
        .flat_map(|old| policy_diff::describe_exposure(old, new))
    {
        runtime::print_error!("warning: group {} will encrypt less: {traffic}", new.name);
    }
    Ok(())
}

async fn put_group(
    site: &mut Site,
    servers: &KeyServerClients,
    policy: &GroupPolicy,
    is_new: bool,
) -> Result<(), CommandError> {
    let group = &policy.name;

    let put = async |policy: &GroupPolicy| {
        servers.request(async |client| client.put_group(policy).await).await
    };
    let recorded = site.evicted.get(group).cloned().unwrap_or_default();
    let mut known = BTreeSet::new();
    if is_new && !recorded.is_empty() {
        // The key servers have lost their data. Admit no member before the evictions are back.
        put(&policy.closed()).await?;
    } else if !is_new {
        known = fetch_evictions(servers, group).await?;
    }
    for member in &recorded - &known {
        let request = EvictRequest { member };
        servers.request(async |client| client.evict(group, &request).await).await?;
        try_println!("{} is evicted from {group} again", request.member);
    }
    let status = put(policy).await?;
    record_evictions(site, servers, group).await?;
    admin::wait_for_primary(servers, "the group's first keys", |primary| {
        primary.groups.iter().any(|it| it.name == *group && it.rekey_sa.is_some())
    })
    .await?;
    try_println!("group {group} is active with policy revision {}", status.policy_revision);
    Ok(())
}
