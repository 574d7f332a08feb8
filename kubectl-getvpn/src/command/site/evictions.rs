//! The `site` commands that keep hosts out, and the record of evictions in the site's directory.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;

use super::print_written;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServerClients;
use crate::command::{CommandError, admin};
use crate::site::Site;

pub(super) async fn evict(
    site: &mut Site,
    group: &str,
    member: String,
) -> Result<ExitCode, CommandError> {
    let servers = site.connect()?;
    let result = admin::evict_member(&servers, group, site.resolve_member_identity(member)).await;
    // Record the eviction even if waiting for the members' acknowledgements failed.
    let recorded = record_evictions(site, &servers, group).await;
    result.and_then(|code| Ok(recorded.map(|()| code)?))
}

/// Evicts a gateway from all groups, because its credentials may be good for any of them.
async fn evict_everywhere(site: &mut Site, name: &str) -> Result<ExitCode, CommandError> {
    let servers = site.connect()?;
    let mut code = ExitCode::SUCCESS;
    // A key server that has just been added knows no group.
    let statuses = servers.fetch_statuses().await.into_iter().filter_map(|it| it.1.ok());
    let newest = statuses.max_by_key(|it| it.applied_index);
    let unreachable = || {
        servers.error(&format!(
            "no key server responds, so `{name}` is not evicted; repeat this command"
        ))
    };
    for group in newest.ok_or_else(unreachable)?.groups {
        let result = evict(site, &group.name, name.to_owned()).await?;
        code = if result == ExitCode::SUCCESS { code } else { result };
    }
    Ok(code)
}

pub(super) async fn revoke(site: &mut Site, name: &str) -> Result<ExitCode, CommandError> {
    site.gateway_host_name(name)?;
    // Each of the two helps without the other.
    let evicted = evict_everywhere(site, name).await;
    print_written(site.revoke(name)?)?;
    try_println!(
        "`{name}` has a new key. To let it register with that, copy its files and run `site admit GROUP {name}`."
    );
    evicted
}

pub(super) async fn remove(site: &mut Site, name: &str) -> Result<ExitCode, CommandError> {
    if !site.is_key_server(name) {
        site.gateway_host_name(name)?;
        let code = evict_everywhere(site, name).await?;
        print_written(site.remove(name)?)?;
        try_println!("Delete GroupMember `{name}` from your files.");
        return Ok(code);
    }
    if site.fetch_installed_certificates()?.get(name).is_some_and(Option::is_some) {
        return Err(CommandError::usage_error(format!(
            "{name} is running, and would join again; stop it first"
        )));
    }
    let servers = site.connect()?;
    admin::wait_for_primary(&servers, "a primary", |_| true).await?;
    let removed = servers.request(async |client| match client.remove_peer(name).await {
        Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::PeerNotFound => Ok(()),
        result => result,
    });
    removed.await?;
    print_written(site.remove(name)?)?;
    try_println!("{name} is removed. `site init` takes it out of the gateways' files.");
    Ok(ExitCode::SUCCESS)
}

/// Time for the key servers to load files that were just copied.
const RELOAD_TIME: Duration = Duration::from_secs(4);
#[cfg(target_os = "linux")]
const _: () = assert!(RELOAD_TIME.as_secs() >= 2 * runtime::file_watcher::POLL_INTERVAL.as_secs());

pub(super) async fn admit(
    site: &mut Site,
    group: String,
    member: String,
) -> Result<(), CommandError> {
    let servers = site.connect()?;
    let identity = site.resolve_member_identity(member);
    if site.was_revoked(&identity) {
        tokio::time::sleep(RELOAD_TIME).await;
        let mut outdated = site.fetch_installed_certificates()?;
        outdated.retain(|_, it| it.as_ref().is_none_or(|it| !it.is_current));
        if !outdated.is_empty() {
            let names = outdated.into_keys().collect::<Vec<_>>().join(", ");
            return Err(CommandError::usage_error(format!(
                "{names} may still accept the revoked credentials of {identity}; every key server must run with its current files first"
            )));
        }
    }
    let before = fetch_evictions(&servers, &group).await?;
    admin::readmit_member(&servers, &group, identity).await?;
    let admitted = &before - &fetch_evictions(&servers, &group).await?;
    site.evicted.entry(group).or_default().retain(|it| !admitted.contains(it));
    Ok(site.save()?)
}

/// Fetches a group's evicted members from the primary key server. A secondary may not have applied
/// the latest eviction yet.
pub(super) async fn fetch_evictions(
    servers: &KeyServerClients,
    group: &str,
) -> Result<BTreeSet<String>, ClusterError> {
    let listed =
        servers.request(async |client| match client.status().await?.primary_admin_address {
            Some(primary) => client.clone().with_addresses(vec![primary]).evicted(group).await,
            None => client.evicted(group).await,
        });
    Ok(listed.await?.into_iter().map(|it| it.exact).collect())
}

pub(super) async fn record_evictions(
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
