//! The enrolment endpoint, where pods authenticate and receive their certificates and
//! configuration.
//!
//! Every replica serves the endpoint, and the leader also serves the feed. A member that cannot
//! reach any replica keeps its current certificates and configuration.

mod bypass_pods;
mod caller;
mod changes;
mod feed;
mod member_config;
mod network_policies;
mod node;
mod pod_environment;
mod pod_events;
#[cfg(test)]
mod threat_model_tests;
mod tokens;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use crds::enrolment::{
    ENROL, EnrolAnswer, EnrolRequest, GroupCertificate, MOST_WAIT_SECONDS, Refusal, WATCH,
    WatchRequest,
};
use crds::v1alpha1::GroupMember;
use crds::{node_member, pod};
use k8s_openapi::api::core::v1::Pod;
use operator_core::group_member::pods::is_going;
use operator_core::injection::OperatorIdentity;
use operator_core::selection::is_gateway;
use operator_core::sharing::GroupKey;
use runtime::log_limiter::Seldom;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::ca::AuthorityError;
use crate::context::Context;
use crate::metrics::EnrolmentLabel;
use caller::Caller;
use changes::Scope;

pub use bypass_pods::BypassPods;
pub use changes::{Changes, follow};
pub use feed::Feeds;
pub use pod_events::PodEvents;
pub use tokens::{Judgements, ReviewCache};

const LARGEST_REQUEST: usize = 64 << 10;
/// Re-enrolment interval for a member that uses only pre-shared keys.
const RENEWAL: Duration = Duration::from_secs(24 * 3600);
/// Maximum long-poll duration, in seconds, for a member without keys.
///
/// Each poll carries a report that explains why the pod is not starting. Polls go to any replica
/// but only the leader acts on reports, so they must be frequent.
const MOST_WAIT_WITHOUT_KEYS: u32 = 10;

/// State shared by the enrolment request handlers.
#[derive(Clone)]
pub struct Enrolment {
    pub context: Context,
    /// The TLS identity that members use to verify this endpoint.
    pub identity: watch::Receiver<Arc<OperatorIdentity>>,
    /// Notifies waiting requests that their configuration may have changed.
    pub changes: Changes,
    pub feeds: Feeds,
    /// Watches of the pods that members exchange plaintext traffic with.
    pub bypass_pods: BypassPods,
    /// Publishes and deduplicates Events for pods that are waiting for keys.
    pub pod_events: PodEvents,
    /// Limits the number of concurrent TokenReviews.
    pub judgements: Judgements,
    pub agent_reviews: ReviewCache,
    /// Rate limiter for logging unauthenticated requests.
    pub refusals: Arc<Seldom>,
}

/// An error response of the enrolment endpoint.
#[derive(Debug)]
struct Refused {
    status: StatusCode,
    reason: &'static str,
    message: String,
}

impl Refused {
    fn new(status: StatusCode, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            reason,
            message: message.into(),
        }
    }

    fn forbidden(reason: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, reason, message)
    }

    /// Creates a 503 error, which makes the member retry later.
    fn not_ready(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "NotReady", message)
    }
}

impl From<AuthorityError> for Refused {
    fn from(error: AuthorityError) -> Self {
        let message = error.to_string();
        match error {
            AuthorityError::Issue(_) => Self::forbidden("CertificateRequest", message),
            AuthorityError::NotInternal(_) => Self::forbidden("NotInternal", message),
            AuthorityError::NotMade(_)
            | AuthorityError::UserSecret(_)
            | AuthorityError::Kubernetes(_) => Self::not_ready(message),
            AuthorityError::Damaged { .. } => Self::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "AuthorityDamaged",
                message,
            ),
        }
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let body = Refusal {
            reason: self.reason.to_owned(),
            message: self.message,
        };
        (self.status, Json(body)).into_response()
    }
}

pub fn router(enrolment: Enrolment) -> Router {
    Router::new()
        .route(ENROL, post(enrol))
        .route(WATCH, post(watch))
        .route(crds::feed::PATH, post(feed::subscribe))
        .layer(DefaultBodyLimit::max(LARGEST_REQUEST))
        .route(
            node_member::CHANGES,
            post(node::changes).layer(DefaultBodyLimit::max(node::LARGEST_REQUEST)),
        )
        .with_state(enrolment)
}

async fn enrol(
    State(enrolment): State<Enrolment>,
    headers: HeaderMap,
    Json(request): Json<EnrolRequest>,
) -> Result<Json<EnrolAnswer>, Refused> {
    let caller = Caller::of(&enrolment, &headers).await;
    let caller = caller.inspect_err(|refused| log(&enrolment, "enrol", None, Some(refused)))?;
    let answer = issue(&enrolment, &caller, &request).await;
    log(&enrolment, "enrol", Some(&caller), answer.as_ref().err());
    if let Err(refused) = &answer {
        let events = &enrolment.context.events;
        enrolment.pod_events.refused(events, &caller, refused);
    }
    answer.map(Json)
}

async fn issue(
    enrolment: &Enrolment,
    caller: &Caller,
    request: &EnrolRequest,
) -> Result<EnrolAnswer, Refused> {
    let context = &enrolment.context;
    may_have_certificates(&caller.pod, |name| {
        context.stores.members.get(&caller.key.namespace, name)
    })?;
    let pod_member = member_config::of(enrolment, caller, &request.group_ids)?;
    let identity = pod::identity(&caller.key.name, &caller.key.namespace);
    let mut certificates = Vec::new();
    let mut renew_after_seconds = RENEWAL.as_secs();
    for group in pod_member.by_certificate {
        let issued = context
            .authorities
            .sign_member(&group, &request.certificate_request, &identity)
            .await?;
        context.metrics.certificates.inc();
        renew_after_seconds = renew_after_seconds.min(issued.renew_after_seconds);
        certificates.push(GroupCertificate {
            group: GroupKey::of(&group).directory(&caller.key.namespace),
            chain: issued.chain,
            trust: issued.trust,
        });
    }
    Ok(EnrolAnswer {
        configured: pod_member.configured,
        certificates,
        renew_after_seconds,
        authorities: enrolment.identity.borrow().authorities.clone(),
    })
}

/// Checks that a pod may receive certificates for its own name. The pod must not be terminated or
/// terminating, and no gateway may use the same name.
fn may_have_certificates(
    pod: &Pod,
    member: impl FnOnce(&str) -> Option<Arc<GroupMember>>,
) -> Result<(), Refused> {
    if is_going(pod) {
        let message = "the pod has terminated or is being deleted";
        return Err(Refused::forbidden("PodEnds", message));
    }
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    if member(name).is_some_and(|member| is_gateway(&member)) {
        let message = format!(
            "GroupMember `{name}` belongs to a gateway or VM with the same name as this pod; rename the pod"
        );
        return Err(Refused::forbidden("NameInUse", message));
    }
    Ok(())
}

async fn watch(
    State(enrolment): State<Enrolment>,
    headers: HeaderMap,
    Json(request): Json<WatchRequest>,
) -> Result<Response, Refused> {
    let context = &enrolment.context;
    let caller = Caller::of(&enrolment, &headers).await;
    let mut caller = caller.inspect_err(|refused| log(&enrolment, "watch", None, Some(refused)))?;
    let report = request.report.clone().within_limits();
    enrolment
        .pod_events
        .report(&context.events, &caller, &report);
    let held = report.group_ids();
    context.reports.put(caller.key.clone(), report);
    let mut wait = longest_wait(&request);
    if !enrolment.feeds.is_serving() {
        wait = wait.min(FOLLOWER_WAIT);
    }
    let deadline = Instant::now() + wait;
    let mut listeners = enrolment.changes.listeners();
    listeners.add(Scope::Pod(caller.key.uid.clone()));
    loop {
        caller.refresh(context);
        match member_config::watch(&enrolment, &caller, &held, &mut listeners) {
            Ok(pod_member) if !pod_member.configured.is_of(&request.revision) => {
                return Ok(Json(pod_member.configured).into_response());
            }
            Ok(_) => {}
            // If no configuration can be built yet, keep waiting. The pod continues with its
            // current configuration.
            Err(refused) if refused.status == StatusCode::SERVICE_UNAVAILABLE => {}
            Err(refused) => {
                log(&enrolment, "watch", Some(&caller), Some(&refused));
                return Err(refused);
            }
        }
        if timeout_at(deadline, listeners.next()).await.is_err() {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
    }
}

/// Maximum long-poll duration on a follower. Only the leader writes reports to the status, so
/// members must poll again to reach it.
const FOLLOWER_WAIT: Duration = Duration::from_secs(60);

/// Returns how long a member's long poll may wait for a configuration change before the member
/// reports again.
fn longest_wait(request: &WatchRequest) -> Duration {
    let groups = &request.report.groups;
    // A member that has just started reports no groups yet.
    let has_keys = !groups.is_empty() && groups.iter().all(|group| group.registered);
    let most = if has_keys {
        MOST_WAIT_SECONDS
    } else {
        MOST_WAIT_WITHOUT_KEYS
    };
    Duration::from_secs(request.wait_seconds.clamp(1, most).into())
}

fn log(
    enrolment: &Enrolment,
    request: &'static str,
    caller: Option<&Caller>,
    refused: Option<&Refused>,
) {
    let outcome = refused.map_or("Accepted", |refused| refused.reason);
    let label = EnrolmentLabel { request, outcome };
    let metrics = &enrolment.context.metrics;
    metrics.enrolments.get_or_create(&label).inc();
    let (namespace, pod) = caller.map_or(("", ""), |caller| {
        (caller.key.namespace.as_str(), caller.key.name.as_str())
    });
    match refused {
        None => tracing::info!(request, namespace, pod, "member enrolled"),
        Some(refused) if refused.status == StatusCode::SERVICE_UNAVAILABLE => {
            tracing::debug!(
                request,
                namespace,
                pod,
                message = refused.message,
                "enrolment request cannot be served yet"
            );
        }
        Some(refused) => {
            // Any client can send unauthenticated requests, so log at most one per second.
            let left_out = match caller {
                Some(_) => Some(0),
                None => enrolment.refusals.admit(runtime::clock::now()),
            };
            if let Some(left_out) = left_out {
                tracing::warn!(
                    request,
                    namespace,
                    pod,
                    reason = refused.reason,
                    message = refused.message,
                    left_out,
                    "enrolment request refused"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crds::enrolment::{GroupReport, MemberReport};
    use serde_json::json;

    use super::*;

    #[test]
    fn no_pod_gets_a_certificate_after_its_end_or_for_the_name_of_a_gateway() {
        let judge = |metadata: serde_json::Value, phase: &str, kind: &str| {
            let pod = json!({ "metadata": metadata, "status": { "phase": phase } });
            let pod: Pod = serde_json::from_value(pod).expect("a pod");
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
            may_have_certificates(&pod, find).map_err(|refused| refused.reason)
        };
        let named = |name: &str| json!({ "name": name });
        let going = json!({ "name": "web", "deletionTimestamp": "2030-01-01T00:00:00Z" });
        assert_eq!(judge(named("web"), "Running", "Gateway"), Ok(()));
        assert_eq!(judge(named("edge"), "Running", "Ready"), Ok(()));
        assert_eq!(judge(named("edge"), "Running", "Gateway"), Err("NameInUse"));
        assert_eq!(judge(named("web"), "Failed", "Ready"), Err("PodEnds"));
        assert_eq!(judge(going, "Running", "Ready"), Err("PodEnds"));
    }

    #[test]
    fn a_report_says_no_more_than_a_status_can_hold() {
        let group = GroupReport {
            reason: "\u{e9}".repeat(5_000),
            ..GroupReport::default()
        };
        let report = MemberReport {
            version: format!("999.0.0-{}", "x".repeat(40_000)),
            without_multicast: vec!["eth0".to_owned(); 9_000],
            groups: vec![group; 9_000],
            ..MemberReport::default()
        };
        let octets = serde_json::to_vec(&report.within_limits()).expect("JSON");
        assert!(octets.len() < 20_000, "{}", octets.len());
        let honest = MemberReport {
            version: "0.1.0".to_owned(),
            ..MemberReport::default()
        };
        assert_eq!(honest.clone().within_limits(), honest);
    }

    #[test]
    fn a_member_without_keys_reports_again_soon() {
        let wait = |registered: &[bool], wait_seconds| {
            let groups = registered.iter().map(|registered| GroupReport {
                registered: *registered,
                ..GroupReport::default()
            });
            let report = MemberReport {
                groups: groups.collect(),
                ..MemberReport::default()
            };
            let request = WatchRequest {
                revision: String::new(),
                wait_seconds,
                report,
            };
            longest_wait(&request).as_secs()
        };
        assert_eq!(wait(&[true, true], 60), 60);
        assert_eq!(wait(&[true, false], 60), 10);
        assert_eq!(
            wait(&[], 60),
            10,
            "a member that has just started has no keys"
        );
        assert_eq!(wait(&[false], 3), 3);
        assert_eq!(wait(&[true], 0), 1);
        assert_eq!(wait(&[true], 9_000), 300);
    }
}
