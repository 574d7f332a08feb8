//! The enrolment endpoint, where pods authenticate and receive their certificates and
//! configuration.
//!
//! Every operator replica serves the endpoint. Only the leader serves the feed.
//! If no replica is reachable, a member keeps its current certificates and configuration.

mod caller;
mod configuration_watches;
mod host_caller;
mod host_endpoint;
mod linked_sites;
mod member_config;
mod node_agent_poll;
mod pod_events;
mod subscriptions;
mod tokens;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use crds::enrolment::{
    ENROL, EnrolRequest, EnrolResponse, GroupCertificate, MAX_WAIT_SECONDS, RejectionBody, WATCH,
    WatchRequest,
};
use crds::v1alpha1::GroupMember;
use crds::{node_member, pod};
use operator_core::cluster::ReportSource;
use operator_core::cluster::configuration::Configuration;
use operator_core::link;
use operator_core::pods::injection::OperatorIdentity;
use operator_core::pods::member_configuration::links;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host;
use operator_core::resources::pod_selection::is_gateway;
use operator_core::workload::Identity;
use runtime::log_limiter::LogRateLimiter;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::ca::CaError;
use crate::context::Context;
use crate::feed::FeedHandle;
use crate::metrics::EnrolmentLabel;
use caller::AuthenticatedPod;

pub use host_endpoint::host_router;
pub use pod_events::PodEventPublisher;
pub use tokens::{TokenReviewCache, TokenReviewLimiter};

const MAX_REQUEST_BYTES: usize = 64 << 10;
/// Maximum time that an enrolment request waits for the pod's IP. Members give up after 15 s.
const POD_IP_TIMEOUT: Duration = Duration::from_secs(10);
/// Re-enrolment interval for a member that uses only pre-shared keys.
const DEFAULT_RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Long-poll timeout, in seconds, for a member that has no keys yet.
///
/// In each poll, the member reports why its pod is not starting. Any operator replica may receive
/// the poll, but only the leader publishes the report. A short timeout causes more polls, so one of
/// them reaches the leader sooner.
const POLL_TIMEOUT_SECONDS_WITHOUT_KEYS: u32 = 10;

/// State shared by the enrolment request handlers.
#[derive(Clone)]
pub struct EnrolmentState {
    pub context: Context,
    /// The TLS identity that members use to verify this endpoint.
    pub identity: watch::Receiver<Arc<OperatorIdentity>>,
    pub feeds: FeedHandle,
    /// Publisher of deduplicated Kubernetes Events for pods that have no keys yet.
    pub pod_events: PodEventPublisher,
    /// Limits the number of concurrent TokenReviews.
    pub review_limiter: TokenReviewLimiter,
    pub agent_reviews: TokenReviewCache,
    /// Rate limiter for logging unauthenticated requests.
    pub rejection_log_limiter: Arc<LogRateLimiter>,
}

/// An error response of the enrolment endpoint.
#[derive(Debug)]
struct EnrolmentError {
    status: StatusCode,
    reason: &'static str,
    message: String,
    /// The value of the header [`crds::host::EXPECTED_TOKEN`].
    expected_token: Option<String>,
}

impl EnrolmentError {
    fn new(status: StatusCode, reason: &'static str, message: impl Into<String>) -> Self {
        Self { status, reason, message: message.into(), expected_token: None }
    }

    fn forbidden(reason: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, reason, message)
    }

    /// Creates a 503 error, which makes the member retry later.
    fn service_unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "NotReady", message)
    }
}

impl From<CaError> for EnrolmentError {
    fn from(error: CaError) -> Self {
        let message = error.to_string();
        match error {
            CaError::Issue(_) => Self::forbidden("CertificateRequest", message),
            CaError::IssuanceDisabled(_) => Self::forbidden("NotInternal", message),
            CaError::NotCreated(_)
            | CaError::InvalidUserSecret(_)
            | CaError::InvalidUserCa { .. }
            | CaError::Expired(_)
            | CaError::Kubernetes(_) => Self::service_unavailable(message),
            CaError::InvalidCaSecret { .. } => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "AuthorityDamaged", message)
            }
        }
    }
}

impl From<EnrolmentError> for RejectionBody {
    fn from(error: EnrolmentError) -> Self {
        Self { reason: error.reason.to_owned(), message: error.message }
    }
}

impl IntoResponse for EnrolmentError {
    fn into_response(mut self) -> Response {
        let expected = self.expected_token.take();
        let headers = expected.map(|hash| [(crds::host::EXPECTED_TOKEN, hash)]);
        (self.status, headers, Json(RejectionBody::from(self))).into_response()
    }
}

pub fn router(enrolment: EnrolmentState) -> Router {
    Router::new()
        .route(ENROL, post(enrol))
        .route(WATCH, post(watch_config))
        .route(crds::feed::ENDPOINT_PATH, post(subscriptions::subscribe))
        .layer(DefaultBodyLimit::max(MAX_REQUEST_BYTES))
        .route(
            node_member::CHANGES,
            post(node_agent_poll::long_poll_membership_changes)
                .layer(DefaultBodyLimit::max(node_agent_poll::MAX_REQUEST_BYTES)),
        )
        .with_state(enrolment)
}

async fn enrol(
    State(enrolment): State<EnrolmentState>,
    headers: HeaderMap,
    Json(request): Json<EnrolRequest>,
) -> Result<Json<EnrolResponse>, EnrolmentError> {
    let caller = AuthenticatedPod::authenticate(&enrolment, &headers).await;
    let mut caller = caller.inspect_err(|rejection| {
        log_and_count_request(&enrolment, "enrol", None, Some(rejection))
    })?;
    let has_address = timeout(POD_IP_TIMEOUT, caller.wait_for_pod_ip(&enrolment)).await.is_ok();
    let response = issue_certificates(&enrolment, &caller, &request, &headers).await;
    log_and_count_request(&enrolment, "enrol", Some(&caller.key), response.as_ref().err());
    // A busy kubelet is slow to report the IP. That is not a problem of the pod.
    if has_address && let Err(rejection) = &response {
        let events = &enrolment.context.events;
        enrolment.pod_events.report_rejection(events, &caller, rejection);
    }
    response.map(Json)
}

async fn issue_certificates(
    enrolment: &EnrolmentState,
    caller: &AuthenticatedPod,
    request: &EnrolRequest,
    headers: &HeaderMap,
) -> Result<EnrolResponse, EnrolmentError> {
    let context = &enrolment.context;
    check_certificate_eligibility(&caller.request.pod, |name| {
        context.cache.members.get(&caller.key.namespace, name)
    })?;
    let pod_member = member_config::build_for_pod(enrolment, caller, &request.group_ids)?;
    member_config::check_support(&pod_member, headers)?;
    if !headers.contains_key(crds::host::SUPPORTS_HOSTS) {
        let mut hosts =
            pod_member.certificate_groups.iter().flat_map(|it| context.cache.list_hosts(it));
        let is_gateway = |it: Arc<GroupMember>| {
            host::status(&it).is_some_and(|it| host::has_prefixes(&it.addresses))
        };
        if hosts.any(is_gateway) {
            let message = "this member is too old to encrypt to the networks behind the group's gateways; recreate the pod";
            return Err(EnrolmentError::forbidden("MemberTooOld", message));
        }
    }
    sign_requests(enrolment, pod_member, request, &caller.key.name, &caller.key.namespace).await
}

/// Issues the member `name` a certificate for each of its groups.
async fn sign_requests(
    enrolment: &EnrolmentState,
    pod_member: Configuration,
    request: &EnrolRequest,
    name: &str,
    namespace: &str,
) -> Result<EnrolResponse, EnrolmentError> {
    let context = &enrolment.context;
    let identity = pod::identity(name, namespace);
    let mut certificates = Vec::new();
    let mut renew_after_seconds = DEFAULT_RENEWAL_INTERVAL.as_secs();
    for group in &pod_member.certificate_groups {
        let issued = context
            .ca_store
            .issue_member_certificate(group, &request.certificate_request, &identity)
            .await?;
        context.metrics.certificates.inc();
        renew_after_seconds = renew_after_seconds.min(issued.renew_after_seconds);
        certificates.push(GroupCertificate {
            group: GroupKey::from_group(group).credentials_directory_name(namespace),
            chain: issued.chain,
            trust: issued.ca_bundle,
        });
        let lifetime = Duration::from_secs(issued.valid_seconds);
        for link in link::list_active(group).filter(|link| pod_member.links.contains(link)) {
            let Some(servers) = &link.key_servers else {
                continue;
            };
            let chain = context
                .ca_store
                .issue_link_certificate(
                    group,
                    &link.site.name,
                    &request.certificate_request,
                    &identity,
                    lifetime,
                )
                .await?;
            let directory = links::credentials_directory_name(link, servers);
            certificates.push(GroupCertificate::new(directory, chain, &servers.ca_bundle));
        }
    }
    Ok(EnrolResponse {
        configured: pod_member.response,
        certificates,
        renew_after_seconds,
        authorities: enrolment.identity.borrow().ca_fingerprints.clone(),
        ca_bundle: None,
    })
}

/// Checks that certificates may be issued to a pod.
///
/// Fails if the pod has terminated. A terminating pod qualifies, because its grace period can last
/// hours. Also fails if the pod has the same name as a gateway's GroupMember, because the two would
/// share a certificate identity.
fn check_certificate_eligibility(
    pod: &Identity,
    lookup_member: impl FnOnce(&str) -> Option<Arc<GroupMember>>,
) -> Result<(), EnrolmentError> {
    if pod.is_finished {
        let message = "the pod has terminated";
        return Err(EnrolmentError::forbidden("PodEnds", message));
    }
    let name = pod.name.as_str();
    // The identity of a host that has joined continues after a dot.
    let (name, suffix) = name.split_once('.').unwrap_or((name, ""));
    if lookup_member(name)
        .is_some_and(|it| is_gateway(&it) && suffix.is_empty() == it.spec.host.is_none())
    {
        let message = format!(
            "GroupMember `{name}` belongs to a gateway or VM with the same name as this pod; rename the pod"
        );
        return Err(EnrolmentError::forbidden("NameInUse", message));
    }
    Ok(())
}

async fn watch_config(
    State(enrolment): State<EnrolmentState>,
    headers: HeaderMap,
    Json(request): Json<WatchRequest>,
) -> Result<Response, EnrolmentError> {
    let caller = AuthenticatedPod::authenticate(&enrolment, &headers).await;
    let caller = caller.inspect_err(|rejection| {
        log_and_count_request(&enrolment, "watch", None, Some(rejection))
    })?;
    let mut wait = long_poll_timeout(&request);
    if !enrolment.feeds.is_serving() {
        wait = wait.min(FOLLOWER_POLL_TIMEOUT);
    }
    let report = request.report.within_limits();
    member_config::record_report(&enrolment.context, &caller.key, &report, ReportSource::LongPoll);
    let next = member_config::next_for_pod(&enrolment, caller, &request.revision, &report);
    match timeout(wait, next).await {
        Ok(response) => Ok(Json(response?.0).into_response()),
        Err(_) => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

/// Long-poll timeout on a non-leader operator replica.
///
/// Each poll carries a member's status report, which only the leader publishes. After the timeout,
/// the member polls again and may reach the leader.
const FOLLOWER_POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the timeout for a member's configuration long poll. After the timeout, the member polls
/// again with a new status report.
fn long_poll_timeout(request: &WatchRequest) -> Duration {
    let groups = &request.report.groups;
    // Treat an empty group list as "no keys". A member that has just started reports no groups yet.
    let has_keys = !groups.is_empty() && groups.iter().all(|group| group.registered);
    let max_seconds = if has_keys { MAX_WAIT_SECONDS } else { POLL_TIMEOUT_SECONDS_WITHOUT_KEYS };
    Duration::from_secs(request.wait_seconds.clamp(1, max_seconds).into())
}

fn log_and_count_request(
    enrolment: &EnrolmentState,
    request: &'static str,
    caller: Option<&node_member::PodName>,
    rejection: Option<&EnrolmentError>,
) {
    let outcome = rejection.map_or("Accepted", |rejection| rejection.reason);
    let label = EnrolmentLabel { request, outcome };
    let metrics = &enrolment.context.metrics;
    metrics.enrolments.get_or_create(&label).inc();
    let (namespace, pod) =
        caller.map_or(("", ""), |caller| (caller.namespace.as_str(), caller.name.as_str()));
    match rejection {
        None => tracing::info!(request, namespace, pod, "member enrolled"),
        Some(rejection) if rejection.status == StatusCode::SERVICE_UNAVAILABLE => {
            tracing::debug!(
                request,
                namespace,
                pod,
                message = rejection.message,
                "enrolment request cannot be served yet"
            );
        }
        Some(rejection) => {
            // Log at most one unauthenticated request per second, because anyone can send such
            // requests.
            let left_out = match caller {
                Some(_) => Some(0),
                None => enrolment.rejection_log_limiter.try_acquire(runtime::clock::now()),
            };
            if let Some(left_out) = left_out {
                tracing::warn!(
                    request,
                    namespace,
                    pod,
                    reason = rejection.reason,
                    message = rejection.message,
                    left_out,
                    "enrolment request refused"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use operator_core::workload::Workload;
    mod feed_watches;
    mod membership;
    mod threat_model;

    use crds::enrolment::{GroupReport, MemberReport};
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_terminated_pod_and_gateway_name() {
        let check = |metadata: serde_json::Value, phase: &str, kind: &str| {
            let pod = json!({ "metadata": metadata, "status": { "phase": phase } });
            let pod = Workload::from_pod(serde_json::from_value(pod).expect("a pod"));
            let member: GroupMember = serde_json::from_value(json!({
                "apiVersion": "getvpn.dev/v1alpha1",
                "kind": "GroupMember",
                "metadata": { "name": "edge" },
                "spec": { "groupRef": { "name": "wan" } },
                "status": { "conditions": [{
                    "type": kind,
                    "status": "True",
                    "reason": "Certified",
                    "message": "",
                    "lastTransitionTime": "2030-01-01T00:00:00Z",
                }] },
            }))
            .expect("a GroupMember");
            let find = |name: &str| (name == "edge").then(|| Arc::new(member));
            check_certificate_eligibility(&pod, find).map_err(|rejection| rejection.reason)
        };
        let named = |name: &str| json!({ "name": name });
        let terminating = json!({ "name": "web", "deletionTimestamp": "2030-01-01T00:00:00Z" });
        assert_eq!(check(named("web"), "Running", "Gateway"), Ok(()));
        assert_eq!(check(named("edge"), "Running", "Ready"), Ok(()));
        assert_eq!(check(named("edge"), "Running", "Gateway"), Err("NameInUse"));
        assert_eq!(check(named("web"), "Failed", "Ready"), Err("PodEnds"));
        assert_eq!(check(terminating, "Running", "Ready"), Ok(()));
    }

    #[test]
    fn report_is_truncated_to_fit_status() {
        let group = GroupReport { reason: "\u{e9}".repeat(5_000), ..GroupReport::default() };
        let report = MemberReport {
            version: format!("999.0.0-{}", "x".repeat(40_000)),
            without_multicast: vec!["eth0".to_owned(); 9_000],
            groups: vec![group; 9_000],
            ..MemberReport::default()
        };
        let bytes = serde_json::to_vec(&report.within_limits()).expect("JSON");
        assert!(bytes.len() < 20_000, "{}", bytes.len());
        let well_formed = MemberReport { version: "0.1.0".to_owned(), ..MemberReport::default() };
        assert_eq!(well_formed.clone().within_limits(), well_formed);
    }

    #[test]
    fn member_without_keys_gets_short_poll_timeout() {
        let wait = |registered: &[bool], wait_seconds| {
            let groups = registered.iter().map(|registered| GroupReport {
                registered: *registered,
                ..GroupReport::default()
            });
            let report = MemberReport { groups: groups.collect(), ..MemberReport::default() };
            let request = WatchRequest { revision: String::new(), wait_seconds, report };
            long_poll_timeout(&request).as_secs()
        };
        assert_eq!(wait(&[true, true], 60), 60);
        assert_eq!(wait(&[true, false], 60), 10);
        assert_eq!(wait(&[], 60), 10, "a member that has just started has no keys");
        assert_eq!(wait(&[false], 3), 3);
        assert_eq!(wait(&[true], 0), 1);
        assert_eq!(wait(&[true], 9_000), 300);
    }
}
