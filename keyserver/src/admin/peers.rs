//! Changes among the key servers themselves.

use std::time::Duration;

use axum::extract::{Json, Path, State};
use crds::admin::error::{ErrorBody, ErrorCode};

use super::response::{Answer, Refusal, refuse};
use crate::raft::{RemovalError, Role};
use crate::runner::RunnerHandle;

/// How long a new leader may take to prove that it leads.
const CONFIRMATION: Duration = Duration::from_secs(1);

pub(super) async fn step_down(State(runner): State<RunnerHandle>) -> Answer<()> {
    let links = runner.ask(|_, links| links.clone()).await?;
    links.check_primary()?;
    links.hand_over().await.ok_or_else(nobody_takes_over)?;
    Ok(Json(()))
}

pub(super) async fn remove_peer(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> Answer<()> {
    let mut links = runner.ask(|_, links| links.clone()).await?;
    // One that has just taken over from the key server that is to go proves itself first.
    if links.raft.is_leader() {
        let proven = links
            .role
            .wait_for(|role| matches!(role, Role::Primary { .. }));
        // Without it the next line answers.
        let _ = tokio::time::timeout(CONFIRMATION, proven).await;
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
        // It leads: the next primary removes it, and the administrator is told who that is.
        RemovalError::Leads(_) => {
            let next = links.hand_over().await;
            let next = next.ok_or_else(nobody_takes_over)?;
            let message = format!(
                "{name} led and handed leadership to {}; ask that one to remove it",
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
        RemovalError::Unknown(_) => ErrorCode::PeerNotFound,
        RemovalError::Unfinished(_) => ErrorCode::Unknown,
    };
    Err(refuse(code, error.to_string()))
}

fn nobody_takes_over() -> Refusal {
    let message = "no other key server could take over; this one stays primary";
    refuse(ErrorCode::NoQuorum, message)
}
