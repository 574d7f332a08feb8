//! The endpoint for gateways, VMs and linked clusters. It has its own port, because it is exposed
//! outside the cluster.

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use crds::enrolment::{ENROL, EnrolRequest, WATCH, WatchRequest};
use crds::host::{JOIN, JoinRequest, JoinResponse, NEXT_TOKEN};
use operator_core::feed::Subscriber;
use operator_core::link::site_state;
use operator_core::objects::conditions::{CONDITION_READY, find_condition};
use operator_core::resources::group_sharing::GroupKey;

use super::caller::StreamOwner;
use super::host_caller::AuthenticatedHost;
use super::{
    EnrolmentError, EnrolmentState, FOLLOWER_POLL_TIMEOUT, MAX_REQUEST_BYTES, linked_sites,
    log_and_count_request, long_poll_timeout, member_config, sign_requests, subscriptions,
};

pub fn host_router(enrolment: EnrolmentState) -> Router {
    Router::new()
        .route(JOIN, post(join))
        .route(site_state::PATH, post(linked_sites::serve_state))
        .route(ENROL, post(enrol))
        .route(WATCH, post(watch_config))
        .route(crds::feed::ENDPOINT_PATH, post(subscribe))
        .layer(DefaultBodyLimit::max(MAX_REQUEST_BYTES))
        .with_state(enrolment)
}

async fn authenticate(
    enrolment: &EnrolmentState,
    request: &'static str,
    headers: &HeaderMap,
    secret: Option<&str>,
) -> Result<AuthenticatedHost, EnrolmentError> {
    let host = AuthenticatedHost::authenticate(enrolment, headers, secret).await;
    host.inspect_err(|rejection| log_and_count_request(enrolment, request, None, Some(rejection)))
}

async fn join(
    State(enrolment): State<EnrolmentState>,
    headers: HeaderMap,
    Json(request): Json<JoinRequest>,
) -> Result<Json<JoinResponse>, EnrolmentError> {
    let host = authenticate(&enrolment, "enrol", &headers, Some(&request.secret)).await?;
    let member = host.member(&enrolment.context)?;
    let status = member
        .status
        .as_ref()
        .filter(|it| Some(it.observed_generation) == member.metadata.generation);
    let ready = status.and_then(|it| find_condition(&it.conditions, CONDITION_READY));
    Ok(Json(ready.map_or_else(JoinResponse::default, |it| JoinResponse {
        ready: it.status == "True",
        message: it.message.clone(),
    })))
}

async fn enrol(
    State(enrolment): State<EnrolmentState>,
    headers: HeaderMap,
    Json(request): Json<EnrolRequest>,
) -> Result<Response, EnrolmentError> {
    let host = authenticate(&enrolment, "enrol", &headers, None).await?;
    let issue = async {
        host.ensure_finalizer(&enrolment.context).await?;
        let configuration = member_config::build_for_host(&enrolment.context, &host)?;
        member_config::check_support(&configuration, &headers)?;
        let mut response = sign_requests(
            &enrolment,
            configuration,
            &request,
            &host.name.unique_name(),
            &host.name.namespace,
        )
        .await?;
        response.ca_bundle = Some(enrolment.identity.borrow().ca_bundle.clone());
        Ok(response)
    };
    let response = issue.await;
    log_and_count_request(&enrolment, "enrol", Some(&host.key), response.as_ref().err());
    let accepted = headers.contains_key(NEXT_TOKEN).then_some([(NEXT_TOKEN, "true")]);
    Ok((accepted, Json(response?)).into_response())
}

async fn watch_config(
    State(enrolment): State<EnrolmentState>,
    headers: HeaderMap,
    Json(request): Json<WatchRequest>,
) -> Result<Response, EnrolmentError> {
    let host = authenticate(&enrolment, "watch", &headers, None).await?;
    let wait = long_poll_timeout(&request).min(FOLLOWER_POLL_TIMEOUT);
    let next = member_config::next_for_host(&enrolment.context, &host, &request.revision);
    match tokio::time::timeout(wait, next).await {
        Ok(response) => Ok(Json(response?).into_response()),
        Err(_) => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

async fn subscribe(
    State(enrolment): State<EnrolmentState>,
    request: Request,
) -> Result<Response, EnrolmentError> {
    subscriptions::serve_stream(enrolment.clone(), request, |headers, group| async move {
        let host = AuthenticatedHost::authenticate(&enrolment, &headers, None).await?;
        if GroupKey::from_member(&*host.member(&enrolment.context)?).to_string() != group {
            return Err(EnrolmentError::forbidden(
                "NotSelected",
                "the host is not a member of this group",
            ));
        }
        let uid = host.key.uid.clone();
        let namespace = host.key.namespace.clone();
        Ok((StreamOwner::Host(host), Subscriber::Sidecar { uid, namespace }))
    })
    .await
}
