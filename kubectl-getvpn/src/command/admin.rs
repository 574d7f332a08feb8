//! Commands that use only the key servers' admin API, and so work with and without Kubernetes.

use std::process::ExitCode;
use std::time::Duration;

use crds::admin::request::{
    AdmitRequest, EvictRequest, RecoverRequest, RekeyAccepted, RekeyRequest,
};
use crds::admin::status::{ServerRole, ServerStatus};
use operator_core::objects::list_utils::counted;

use super::CommandError;
use super::rekey_progress::{POLL_INTERVAL, RekeyProgress};
use crate::cluster::key_servers::KeyServerClients;
use crate::cluster::object_reference;

/// Timeout for each wait on the primary (Raft leader). Commands wait until a primary is elected,
/// its peers have joined, or it has created keys.
const PRIMARY_WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const RECOVERY_RETRY_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn rekey(
    servers: &KeyServerClients,
    group: &str,
    request: &RekeyRequest,
    dry_run: bool,
) -> Result<ExitCode, CommandError> {
    if dry_run {
        let status = servers.request(async |client| client.group(group).await).await?;
        let effect = if request.replace {
            "all traffic keys would be replaced and the old ones deleted"
        } else {
            "the staged traffic keys would become current"
        };
        try_println!(
            "{effect}; the rekey would go to {} of {group} (generation {} now). Nothing was changed.",
            counted(status.members, "member", "members"),
            status.generation
        );
        return Ok(ExitCode::SUCCESS);
    }
    let accepted = servers.request(async |client| client.rekey(group, request).await).await?;
    try_println!(
        "rekey of {group} is committed (generation {}); it goes to {}",
        accepted.generation,
        counted(accepted.members, "member", "members")
    );
    wait_for_rekey_acks(servers, group, accepted).await
}

pub(super) async fn evict_member(
    servers: &KeyServerClients,
    group: &str,
    member: String,
) -> Result<ExitCode, CommandError> {
    let request = EvictRequest { member };
    let evicted = servers.request(async |client| client.evict(group, &request).await);
    let accepted = match evicted.await {
        Ok(accepted) => accepted,
        Err(error) => {
            let listed = servers.request(async |client| client.members(group).await);
            let listed = listed.await.unwrap_or_default();
            let known = listed.iter().map(|it| it.identity.as_str());
            return Err(object_reference::add_typo_suggestion(error, &request.member, known).into());
        }
    };
    try_println!(
        "{} is evicted from {group}; {} new keys",
        request.member,
        counted(accepted.members, "member gets", "members get")
    );
    wait_for_rekey_acks(servers, group, accepted).await
}

pub(super) async fn readmit_member(
    servers: &KeyServerClients,
    group: &str,
    member: String,
) -> Result<ExitCode, CommandError> {
    let request = AdmitRequest { member };
    let admitted = servers.request(async |client| client.admit(group, &request).await).await;
    if let Err(error) = admitted {
        let listed = servers.request(async |client| client.evicted(group).await);
        let listed = listed.await.unwrap_or_default();
        let known = listed.iter().map(|it| it.identity.as_str());
        return Err(object_reference::add_typo_suggestion(error, &request.member, known).into());
    }
    try_println!("{} may register with {group} again", request.member);
    Ok(ExitCode::SUCCESS)
}

/// Recovers the Raft cluster from the key server that has applied the most log entries.
pub(super) async fn recover(
    servers: &KeyServerClients,
    force: bool,
) -> Result<ExitCode, CommandError> {
    let statuses = servers.fetch_statuses().await;
    let responding: Vec<_> =
        statuses.iter().filter_map(|(name, status)| Some((name, status.as_ref().ok()?))).collect();
    let newest =
        responding.iter().max_by_key(|(_, it)| (it.role == ServerRole::Primary, it.applied_index));
    let Some((survivor, _)) = newest else {
        return Err(servers
            .error("no key server responds; start the one that kept its data")
            .into());
    };
    // Retry the recovery request if it fails. Key servers that were restarted with an empty data
    // directory may not be up yet.
    let deadline = runtime::clock::now() + RECOVERY_RETRY_TIMEOUT;
    while let Err(error) = servers
        .send_request_to_server(survivor, async |client| {
            client.recover(&RecoverRequest { force }).await
        })
        .await
    {
        if runtime::clock::now() > deadline {
            return Err(error.into());
        }
        tokio::time::sleep(10 * POLL_INTERVAL).await;
    }
    try_println!("{survivor} restarts as the only voter");
    wait_for_primary(servers, "the other key servers to join", |primary| {
        let has_joined = |name: &str| {
            name == primary.name
                || primary.peers.iter().any(|it| it.name == name && it.reachable == Some(true))
        };
        responding.iter().all(|(_, it)| has_joined(&it.name))
    })
    .await?;
    try_println!(
        "the key servers have a quorum again; members switch to new keys within 20 seconds"
    );
    Ok(ExitCode::SUCCESS)
}

/// Waits until there is a primary key server whose status satisfies `is_done`. Returns its name.
pub(super) async fn wait_for_primary(
    servers: &KeyServerClients,
    goal: &str,
    is_done: impl Fn(&ServerStatus) -> bool,
) -> Result<String, CommandError> {
    let deadline = runtime::clock::now() + PRIMARY_WAIT_TIMEOUT;
    loop {
        let mut states = Vec::new();
        for (name, status) in servers.fetch_statuses().await {
            states.push(match status {
                Ok(status) if status.role == ServerRole::Primary && is_done(&status) => {
                    return Ok(name);
                }
                Ok(status) => format!("\n  {name}: {:?}", status.role),
                Err(error) => format!("\n  {name}: {error}"),
            });
        }
        if runtime::clock::now() > deadline {
            return Err(servers
                .error(&format!(
                    "timed out waiting for {goal}; see the key servers' logs{}",
                    states.concat()
                ))
                .into());
        }
        tokio::time::sleep(5 * POLL_INTERVAL).await;
    }
}

/// Waits for members to acknowledge a rekey, and prints how many did.
async fn wait_for_rekey_acks(
    servers: &KeyServerClients,
    group: &str,
    accepted: RekeyAccepted,
) -> Result<ExitCode, CommandError> {
    let started = servers
        .request(async |client| RekeyProgress::start_tracking(client, group, &accepted).await);
    let mut delivery = started.await?;
    while delivery.is_waiting_for_acks() {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Collect the rekey acknowledgement counts. Skip key servers that do not respond.
        for (_, status) in servers.fetch_statuses().await {
            status.iter().for_each(|status| delivery.update_from_status(status));
        }
    }
    Ok(delivery.print_result()?)
}
