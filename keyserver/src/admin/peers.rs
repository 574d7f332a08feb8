//! Admin API handlers that transfer Raft leadership, remove key servers and recover the cluster.

use std::time::Duration;

use axum::extract::{Json, Path, State};
use crds::admin::error::{ErrorBody, ErrorCode};
use crds::admin::request::RecoverWithEvictions;
use keyserver_core::identity::MemberIdentity;
use keyserver_core::server::Eviction;

use super::response::{ApiError, ApiResult, JsonBody, build_api_error, extract_body};
use crate::raft::{RemovalError, Role};
use crate::runner::RunnerHandle;

/// Maximum time to wait for a quorum to confirm a newly elected Raft leader.
const LEADERSHIP_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn step_down(State(runner): State<RunnerHandle>) -> ApiResult<()> {
    let links = runner.call(|_, links| links.clone()).await?;
    links.check_primary()?;
    links.transfer_leadership().await.ok_or_else(build_leadership_transfer_error)?;
    Ok(Json(()))
}

pub(super) async fn recover(
    State(runner): State<RunnerHandle>,
    request: JsonBody<RecoverWithEvictions>,
) -> ApiResult<()> {
    let request = extract_body(request)?;
    let (raft, mut evictions) =
        runner.call(|runner, raft| (raft.clone(), runner.core.evictions())).await?;
    for (group, names) in request.evictions {
        for name in names {
            let identity = MemberIdentity::from_lossless_string(&name).ok_or_else(|| {
                let message = format!("evictions: {name:?} of group {group:?} is not an identity such as FQDN:web-0.shop.member.getvpn");
                build_api_error(ErrorCode::BadRequest, message)
            })?;
            let group = group.clone();
            evictions.push(Eviction { group, identity });
        }
    }
    let requested = raft.request_recovery(request.force, evictions).await;
    requested.map(Json).map_err(|error| build_api_error(ErrorCode::BadRequest, error.to_string()))
}

pub(super) async fn remove_peer(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> ApiResult<()> {
    let mut links = runner.call(|_, links| links.clone()).await?;
    // Wait until this node's Raft leadership is confirmed. It may have just taken over from the key
    // server that is being removed.
    if links.raft.is_leader() {
        let confirmed = links.role.wait_for(|role| matches!(role, Role::Primary { .. }));
        // Ignore a timeout here, because `check_primary` below returns the error.
        let _ = tokio::time::timeout(LEADERSHIP_CONFIRMATION_TIMEOUT, confirmed).await;
    }
    links.check_primary()?;
    let error = match links.remove_peer(&name).await {
        Ok(()) => {
            tracing::info!(key_server = name, "key server removed from the group");
            return Ok(Json(()));
        }
        Err(error) => error,
    };
    let code = match &error {
        // Transfer Raft leadership and redirect the client to the new leader, because a leader
        // cannot remove itself.
        RemovalError::IsLeader(_) => {
            let next = links.transfer_leadership().await;
            let next = next.ok_or_else(build_leadership_transfer_error)?;
            let message = format!(
                "{name} was the leader and transferred leadership to {}; send the removal request there",
                next.name
            );
            return Err(ErrorBody {
                code: ErrorCode::NotPrimary,
                message,
                primary: Some(next.admin_address),
            }
            .into());
        }
        RemovalError::NotPrimary => ErrorCode::NotPrimary,
        RemovalError::NotFound(_) => ErrorCode::PeerNotFound,
        RemovalError::Unfinished(_) => ErrorCode::Unknown,
    };
    Err(build_api_error(code, error.to_string()))
}

fn build_leadership_transfer_error() -> ApiError {
    let message = "no other key server could take over; this one stays primary";
    build_api_error(ErrorCode::NoQuorum, message)
}
