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
use keyserver_core::server::{AdminRequest, AdminResponse, KeyServer};

use super::response::{
    ApiError, ApiResult, JsonBody, MAX_BODY_BYTES, build_api_error, check_name, extract_body,
};
use super::trail::{authorize_and_audit, with_audit_object};
use super::{peers, signing_keys};
use crate::config::AccessRules;
use crate::runner::RunnerHandle;

/// Maximum length of a member name. It fits the largest IKE identity in hexadecimal.
const MAX_MEMBER_NAME_BYTES: usize = 2_100;

/// Builds the admin API router. The access rules determine which clients are administrators. Only
/// administrators may make changes or export keys.
pub fn build_router(runner: RunnerHandle, access: AccessRules) -> Router {
    let name = "{name}";
    let group_methods = put(put_group).get(get_group_status).delete(delete_group);
    Router::new()
        .route(path::STATUS, get(get_server_status))
        .route(path::STEP_DOWN, post(peers::step_down))
        .route(path::RECOVER, post(peers::recover))
        .route(&path::peer(name), delete(peers::remove_peer))
        .route(path::GROUPS, get(list_groups))
        .route(&path::group(name), group_methods)
        .route(&path::policy(name), get(get_group_policy))
        .route(&path::members(name), get(list_members))
        .route(&path::rekey(name), post(trigger_rekey))
        .route(&path::evict(name), post(evict_member))
        .route(&path::evict_together(name), post(evict_member_batch))
        .route(&path::evicted(name), get(list_evicted_identities))
        .route(&path::admit(name), post(readmit_member))
        .route(&path::departed(name), post(remove_departed_members))
        .route(&path::signing_key_export(name), post(signing_keys::export_signing_key))
        .route(&path::signing_key_import(name), post(signing_keys::import_signing_key))
        .route(&path::signing_key_rotation(name), post(signing_keys::rotate_signing_key))
        .fallback(|| async { build_api_error(ErrorCode::BadRequest, "there is no such path") })
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::from_fn_with_state(Arc::new(access), authorize_and_audit))
        .with_state(runner)
}

async fn query_group<T: Send + 'static>(
    runner: &RunnerHandle,
    name: String,
    read: impl FnOnce(&KeyServer, &str) -> Option<T> + Send + 'static,
) -> ApiResult<T> {
    let found = runner.call(move |runner, _| {
        let missing =
            || build_api_error(ErrorCode::GroupNotFound, format!("there is no group `{name}`"));
        read(&runner.core, &name).ok_or_else(missing)
    });
    Ok(Json(found.await??))
}

async fn submit_admin_request(runner: &RunnerHandle, request: AdminRequest) -> ApiResult<()> {
    runner.submit(request).await?;
    Ok(Json(()))
}

async fn submit_rekey(runner: &RunnerHandle, request: AdminRequest) -> ApiResult<RekeyAccepted> {
    match runner.submit(request).await? {
        AdminResponse::Rekeyed(accepted) => Ok(Json(accepted)),
        AdminResponse::Done => Err(build_api_error(
            ErrorCode::GroupNotFound,
            "the group was deleted while the request was in progress",
        )),
    }
}

async fn get_server_status(State(runner): State<RunnerHandle>) -> ApiResult<ServerStatus> {
    let status = runner.call(|runner, links| runner.status(links));
    Ok(Json(status.await?))
}

async fn list_groups(State(runner): State<RunnerHandle>) -> ApiResult<Vec<String>> {
    let names = runner.call(|runner, _| runner.core.group_names());
    Ok(Json(names.await?))
}

async fn put_group(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
    policy: JsonBody<GroupPolicy>,
) -> ApiResult<GroupStatus> {
    let policy = extract_body(policy)?;
    if policy.name != name {
        let policy_name = policy.name;
        let message =
            format!("name: the policy is for group `{policy_name}`, but the path names `{name}`");
        return Err(build_api_error(ErrorCode::BadRequest, message));
    }
    let policy = ValidatedPolicy::try_from(policy).map_err(|errors| {
        build_api_error(ErrorCode::InvalidPolicy, crds::text::join_errors(&errors, "; "))
    })?;
    runner.submit(AdminRequest::PutGroup(Box::new(policy))).await?;
    get_group_status(State(runner), Path(name)).await
}

async fn get_group_status(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> ApiResult<GroupStatus> {
    let status = |core: &KeyServer, name: &str| core.group_status(runtime::clock::now(), name);
    query_group(&runner, name, status).await
}

async fn get_group_policy(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> ApiResult<GroupPolicy> {
    query_group(&runner, name, |core, name| core.policy(name).cloned()).await
}

async fn delete_group(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
) -> ApiResult<()> {
    submit_admin_request(&runner, AdminRequest::DeleteGroup { group }).await
}

async fn list_members(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> ApiResult<Vec<MemberRow>> {
    query_group(&runner, name, KeyServer::members).await
}

async fn list_evicted_identities(
    State(runner): State<RunnerHandle>,
    Path(name): Path<String>,
) -> ApiResult<Vec<EvictedIdentity>> {
    query_group(&runner, name, KeyServer::evicted_identities).await
}

async fn trigger_rekey(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: JsonBody<RekeyRequest>,
) -> Result<Response, ApiError> {
    let request = extract_body(request)?;
    let object = describe_rekey_options(&request);
    let request = AdminRequest::Rekey {
        group,
        replace: request.replace,
        key_encryption_key: request.key_encryption_key,
    };
    Ok(with_audit_object(object, submit_rekey(&runner, request).await))
}

async fn evict_member(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: JsonBody<EvictRequest>,
) -> Result<Response, ApiError> {
    let member = extract_body(request)?.member;
    check_name("member", &member, MAX_MEMBER_NAME_BYTES)?;
    let object = member.clone();
    let request = AdminRequest::Evict { group, member };
    Ok(with_audit_object(object, submit_rekey(&runner, request).await))
}

async fn evict_member_batch(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: JsonBody<EvictTogetherRequest>,
) -> Result<Response, ApiError> {
    let EvictTogetherRequest { member, others } = extract_body(request)?;
    let limit = EvictTogetherRequest::MAX_OTHERS;
    if others.len() > limit {
        let message = format!("`others` may name at most {limit} members; send several requests");
        return Err(build_api_error(ErrorCode::BadRequest, message));
    }
    let object = [std::slice::from_ref(&member), &others].concat().join(", ");
    let request = AdminRequest::EvictTogether { group, member, others };
    Ok(with_audit_object(object, submit_rekey(&runner, request).await))
}

async fn readmit_member(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: JsonBody<AdmitRequest>,
) -> Result<Response, ApiError> {
    let member = extract_body(request)?.member;
    let object = member.clone();
    let request = AdminRequest::Admit { group, member };
    Ok(with_audit_object(object, submit_admin_request(&runner, request).await))
}

async fn remove_departed_members(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: JsonBody<DepartedRequest>,
) -> Result<Response, ApiError> {
    let ids = extract_body(request)?.registration_ids;
    let object = ids.join(", ");
    // Skip malformed registration IDs, which cannot match any member.
    let ids = ids.iter().filter_map(|id| u64::from_str_radix(id, 16).ok());
    let request = AdminRequest::Departed { group, registration_ids: ids.collect() };
    Ok(with_audit_object(object, submit_admin_request(&runner, request).await))
}

/// Lists the options set in a rekey request, for the audit log.
fn describe_rekey_options(request: &RekeyRequest) -> String {
    let options = [(request.replace, "replace"), (request.key_encryption_key, "keyEncryptionKey")];
    let enabled = options.iter().filter(|(enabled, _)| *enabled);
    let names: Vec<&str> = enabled.map(|(_, name)| *name).collect();
    names.join(", ")
}
