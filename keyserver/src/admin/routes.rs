//! Routes and handlers of the admin API.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Json, Path, State};
use axum::middleware;
use axum::response::Response;
use axum::routing::{delete, get, post, put};
use crds::admin::error::ErrorCode;
use crds::admin::path;
use crds::admin::request::{
    AdmitRequest, DepartedRequest, EvictRequest, EvictTogetherRequest, RekeyAccepted, RekeyRequest,
};
use crds::admin::status::{EvictedIdentity, GroupStatus, MemberRow, ServerStatus};
use crds::policy::{GroupPolicy, ValidatedPolicy};
use keyserver_core::server::{AdminAnswer, AdminRequest, KeyServer};

use super::response::{Answer, Body, Refusal, body, refuse};
use super::trail::{about, follow};
use super::{peers, signing_keys};
use crate::config::Access;
use crate::runner::RunnerHandle;

const LARGEST_BODY: usize = 4 << 20;

/// Builds the admin API router. Only clients that `access` identifies as administrators may make
/// changes or export keys.
pub fn router(runner: RunnerHandle, access: Access) -> Router {
    let name = "{name}";
    let group_methods = put(put_group).get(group).delete(delete_group);
    Router::new()
        .route(path::STATUS, get(status))
        .route(path::STEP_DOWN, post(peers::step_down))
        .route(&path::peer(name), delete(peers::remove_peer))
        .route(path::GROUPS, get(groups))
        .route(&path::group(name), group_methods)
        .route(&path::policy(name), get(policy))
        .route(&path::members(name), get(members))
        .route(&path::rekey(name), post(rekey))
        .route(&path::evict(name), post(evict))
        .route(&path::evict_together(name), post(evict_together))
        .route(&path::evicted(name), get(evicted))
        .route(&path::admit(name), post(admit))
        .route(&path::departed(name), post(departed))
        .route(&path::signing_key_export(name), post(signing_keys::export))
        .route(&path::signing_key_import(name), post(signing_keys::import))
        .route(
            &path::signing_key_rotation(name),
            post(signing_keys::rotate),
        )
        .fallback(|| async { refuse(ErrorCode::BadRequest, "there is no such path") })
        .layer(DefaultBodyLimit::max(LARGEST_BODY))
        .layer(middleware::from_fn_with_state(Arc::new(access), follow))
        .with_state(runner)
}

async fn of_group<T: Send + 'static>(
    runner: &RunnerHandle,
    name: String,
    read: impl FnOnce(&KeyServer, &str) -> Option<T> + Send + 'static,
) -> Answer<T> {
    let found = runner.ask(move |runner, _| {
        let missing = || {
            refuse(
                ErrorCode::GroupNotFound,
                format!("there is no group `{name}`"),
            )
        };
        read(&runner.core, &name).ok_or_else(missing)
    });
    Ok(Json(found.await??))
}

async fn changed(runner: &RunnerHandle, request: AdminRequest) -> Answer<()> {
    runner.change(request).await?;
    Ok(Json(()))
}

async fn rekeyed(runner: &RunnerHandle, request: AdminRequest) -> Answer<RekeyAccepted> {
    match runner.change(request).await? {
        AdminAnswer::Rekeyed(accepted) => Ok(Json(accepted)),
        AdminAnswer::Done => Err(refuse(
            ErrorCode::GroupNotFound,
            "the group was deleted while the request was in progress",
        )),
    }
}

async fn status(State(runner): State<RunnerHandle>) -> Answer<ServerStatus> {
    let status = runner.ask(|runner, links| runner.status(links));
    Ok(Json(status.await?))
}

async fn groups(State(runner): State<RunnerHandle>) -> Answer<Vec<String>> {
    let names = runner.ask(|runner, _| runner.core.group_names());
    Ok(Json(names.await?))
}

async fn put_group(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
    policy: Body<GroupPolicy>,
) -> Answer<GroupStatus> {
    let policy = body(policy)?;
    if policy.name != name {
        let of = policy.name;
        let message = format!("name: the policy is for group `{of}`, but the path names `{name}`");
        return Err(refuse(ErrorCode::BadRequest, message));
    }
    let policy = ValidatedPolicy::try_from(policy).map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        refuse(ErrorCode::InvalidPolicy, errors.join("; "))
    })?;
    runner
        .change(AdminRequest::PutGroup(Box::new(policy)))
        .await?;
    group(State(runner), Path(name)).await
}

async fn group(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> Answer<GroupStatus> {
    let status = |core: &KeyServer, name: &str| core.group_status(runtime::clock::now(), name);
    of_group(&runner, name, status).await
}

async fn policy(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> Answer<GroupPolicy> {
    of_group(&runner, name, |core, name| core.policy(name).cloned()).await
}

async fn delete_group(State(runner): State<RunnerHandle>, Path(group): Path<String>) -> Answer<()> {
    changed(&runner, AdminRequest::DeleteGroup { group }).await
}

async fn members(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> Answer<Vec<MemberRow>> {
    of_group(&runner, name, KeyServer::members).await
}

async fn evicted(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> Answer<Vec<EvictedIdentity>> {
    of_group(&runner, name, KeyServer::evicted).await
}

async fn rekey(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: Body<RekeyRequest>,
) -> Result<Response, Refusal> {
    let request = body(request)?;
    let object = what_changes(&request);
    let request = AdminRequest::Rekey {
        group,
        replace: request.replace,
        key_encryption_key: request.key_encryption_key,
    };
    Ok(about(object, rekeyed(&runner, request).await))
}

async fn evict(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: Body<EvictRequest>,
) -> Result<Response, Refusal> {
    let member = body(request)?.member;
    let object = member.clone();
    let request = AdminRequest::Evict { group, member };
    Ok(about(object, rekeyed(&runner, request).await))
}

async fn evict_together(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: Body<EvictTogetherRequest>,
) -> Result<Response, Refusal> {
    let EvictTogetherRequest { member, others } = body(request)?;
    let limit = EvictTogetherRequest::MAX_OTHERS;
    if others.len() > limit {
        let message = format!("`others` may name at most {limit} members; send several requests");
        return Err(refuse(ErrorCode::BadRequest, message));
    }
    let object = [std::slice::from_ref(&member), &others].concat().join(", ");
    let request = AdminRequest::EvictTogether {
        group,
        member,
        others,
    };
    Ok(about(object, rekeyed(&runner, request).await))
}

async fn admit(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: Body<AdmitRequest>,
) -> Result<Response, Refusal> {
    let member = body(request)?.member;
    let object = member.clone();
    let request = AdminRequest::Admit { group, member };
    Ok(about(object, changed(&runner, request).await))
}

async fn departed(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: Body<DepartedRequest>,
) -> Result<Response, Refusal> {
    let ids = body(request)?.registration_ids;
    let object = ids.join(", ");
    // Skip malformed registration IDs, which cannot match any member.
    let ids = ids.iter().filter_map(|id| u64::from_str_radix(id, 16).ok());
    let request = AdminRequest::Departed {
        group,
        registration_ids: ids.collect(),
    };
    Ok(about(object, changed(&runner, request).await))
}

/// Lists the options set in a rekey request, for the audit log.
fn what_changes(request: &RekeyRequest) -> String {
    let parts = [
        (request.replace, "replace"),
        (request.key_encryption_key, "keyEncryptionKey"),
    ];
    let asked = parts.iter().filter(|(asked, _)| *asked);
    let words: Vec<&str> = asked.map(|(_, word)| *word).collect();
    words.join(", ")
}
