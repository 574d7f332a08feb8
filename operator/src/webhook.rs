//! The mutating admission webhook, which injects the sidecar into new pods.

pub mod admission_review;
mod uncached_reader;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use crds::v1alpha1::GroupMember;
use k8s_openapi::ByteString;
use kube::ResourceExt as _;
use operator_core::pods::injection::{
    InjectionDecision, InjectionFailure, InjectionTemplate, NamespaceMark, OperatorIdentity,
    PROTECT_WEBHOOK_PATH, ResourceIndex, WEBHOOK_PATH, decide_injection,
    decide_injection_in_marked_namespace, decide_injection_in_protected_namespace,
    default_sidecar_resources, may_precede_its_resources, needs_current_resources,
};
use runtime::message::Message;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use crate::cli::{Arguments, FeatureToggle};
use crate::context::Context;
use crate::messages::{NOT_INJECTED, POD_REFUSED};
use crate::metrics::InjectionDecisionLabel;
use crate::unprotected_namespaces;
use operator_core::cluster::ValidatedNamespace;
use uncached_reader::UncachedNamespaceReader;

/// Size limit of an AdmissionReview. etcd limits a pod to about 1.5 MiB, and a review duplicates
/// parts of the pod.
const MAX_ADMISSION_REVIEW_BYTES: usize = 8 << 20;

/// Maximum number of AdmissionReviews processed concurrently. The time and memory per review are
/// bounded for any input.
const MAX_CONCURRENT_REVIEWS: usize = 4;

/// State of the webhook's request handler.
#[derive(Clone)]
struct WebhookState {
    context: Context,
    identity: watch::Receiver<Arc<OperatorIdentity>>,
    live_namespaces: UncachedNamespaceReader,
    permits: Arc<Semaphore>,
    decide: fn(&Value, &ResourceIndex<'_>, &InjectionTemplate) -> InjectionDecision,
}

/// Builds the webhook's router. `identity` is injected into pods, so that members can verify the
/// enrolment endpoint.
pub fn router(context: Context, identity: watch::Receiver<Arc<OperatorIdentity>>) -> Router {
    let webhook = WebhookState {
        live_namespaces: UncachedNamespaceReader::new(context.client.clone()),
        permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REVIEWS)),
        identity,
        context,
        decide: decide_injection,
    };
    let protected =
        WebhookState { decide: decide_injection_in_protected_namespace, ..webhook.clone() };
    Router::new()
        .route(PROTECT_WEBHOOK_PATH, post(handle_admission_review).with_state(protected))
        .route(WEBHOOK_PATH, post(handle_admission_review))
        .layer(DefaultBodyLimit::max(MAX_ADMISSION_REVIEW_BYTES))
        .with_state(webhook)
}

/// Builds the sidecar settings that are common to all injected pods.
pub(crate) fn build_injection_template(
    arguments: &Arguments,
    identity: OperatorIdentity,
) -> InjectionTemplate {
    InjectionTemplate {
        image: arguments.sidecar_image.clone(),
        image_pull_policy: arguments.pull_policy(&arguments.sidecar_image),
        version: runtime::version::number().to_owned(),
        tun: arguments.tun_device.clone(),
        selinux_type: arguments.sidecar_selinux_type.clone(),
        resources: default_sidecar_resources(),
        traces: arguments.trace_collector(),
        node_agents: arguments.node_agents == FeatureToggle::Enabled,
        node_selector: arguments.node_agent_selector.iter().cloned().collect(),
        // Inject the operator's TLS identity only if the enrolment endpoint is enabled. Members
        // need the identity only to verify that endpoint.
        operator: (arguments.enrolment == FeatureToggle::Enabled).then_some(identity),
    }
}

async fn handle_admission_review(
    State(webhook): State<WebhookState>,
    body: Bytes,
) -> Result<Json<Value>, StatusCode> {
    let started = runtime::clock::now();
    let context = &webhook.context;
    let cache = &webhook.context.cache;
    let from_cache = |namespace: &str| {
        // Use the cache only if this namespace is synced. Otherwise a GroupMember that selects the
        // pod could be missing from the cache.
        let is_synced = cache.is_namespace_synced(namespace);
        is_synced.then(|| cache.index.read(|view| Arc::clone(view.settings(namespace))))
    };
    let (review, decision, resources) = webhook.decide_injection(&body, &from_cache, None).await?;
    if !needs_current_resources(&decision, resources.catalog()) {
        return Ok(Json(build_response(context, &review, &decision, &resources, started)));
    }
    // To save memory, drop the parsed request while waiting for the API server.
    let namespace = namespace_from_admission_review(&review).to_owned();
    let rejected = matches!(decision, InjectionDecision::Reject(_));
    drop((review, decision, resources));
    let unavailable = |error: String| {
        tracing::warn!(
            namespace,
            error,
            "cannot decide on sidecar injection: listing the namespace's resources failed"
        );
        StatusCode::SERVICE_UNAVAILABLE
    };
    // This check runs for every non-member pod, and listing all resources each time would be too
    // slow in large namespaces. Count the GroupMembers instead. Trust the cache if its count
    // matches the API server's.
    let cached_count = || cache.members.in_namespace(&namespace).len();
    let live_count = webhook.live_namespaces.count_members(&namespace);
    let is_current = !rejected && live_count.await.map_err(unavailable)? == Some(cached_count());
    let resources = if is_current {
        from_cache(&namespace).ok_or(StatusCode::SERVICE_UNAVAILABLE)?
    } else {
        let add_shared = |resources| cache.index.lock().add_other_namespaces(&namespace, resources);
        let resources = webhook.live_namespaces.fetch_resources(&namespace, add_shared);
        resources.await.map_err(unavailable)?
    };
    let decide = |mark| webhook.decide_injection(&body, |_| Some(Arc::clone(&resources)), mark);
    let (mut review, mut decision, _) = decide(None).await?;
    if may_precede_its_resources(&decision, resources.catalog()) {
        drop((review, decision));
        let mark = unprotected_namespaces::fetch_mark(context, &namespace).await;
        (review, decision, _) =
            decide(mark.map_err(|error| unavailable(error.to_string()))?).await?;
    }
    Ok(Json(build_response(context, &review, &decision, &resources, started)))
}

impl WebhookState {
    /// Parses an AdmissionReview and decides whether to inject the sidecar. `find` looks up the
    /// getvpn resources of the pod's namespace.
    async fn decide_injection(
        &self,
        body: &[u8],
        find: impl FnOnce(&str) -> Option<Arc<ValidatedNamespace>>,
        mark: Option<NamespaceMark>,
    ) -> Result<(Value, InjectionDecision, Arc<ValidatedNamespace>), StatusCode> {
        let _permit = self.permits.acquire().await;
        let review = admission_review::parse(body).map_err(|error| {
            tracing::debug!(%error, "the request is not a valid AdmissionReview");
            StatusCode::BAD_REQUEST
        })?;
        let namespace = namespace_from_admission_review(&review);
        if !is_valid_pod_name_prefix(namespace) || namespace.contains('.') {
            // The operator puts the namespace into the URLs of its requests to the API server, so
            // reject an invalid name.
            return Err(StatusCode::BAD_REQUEST);
        }
        let resources = find(namespace).ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        let identity = OperatorIdentity::clone(&self.identity.borrow());
        let template = build_injection_template(&self.context.arguments, identity);
        let catalog = &resources.borrow_dependent().catalog;
        let pod = &review["request"]["object"];
        let decision = match mark {
            Some(mark) => decide_injection_in_marked_namespace(pod, catalog, &template, mark),
            None => (self.decide)(pod, catalog, &template),
        };
        Ok((review, decision, resources))
    }
}

fn namespace_from_admission_review(review: &Value) -> &str {
    review["request"]["namespace"].as_str().unwrap_or_default()
}

/// Builds the AdmissionReview response (`admission.k8s.io/v1`) for `decision`, and records its
/// metrics, trace span and Events.
fn build_response(
    context: &Context,
    review: &Value,
    decision: &InjectionDecision,
    resources: &ValidatedNamespace,
    started: Instant,
) -> Value {
    let request = &review["request"];
    let namespace = namespace_from_admission_review(review);
    let dry_run = request["dryRun"].as_bool().unwrap_or(false);
    let pod = &request["object"];
    let mut response = json!({ "uid": request["uid"], "allowed": true });
    let (label, patch) = match decision {
        InjectionDecision::NotSelected => ("NotSelected", None),
        InjectionDecision::AlreadyInjected => ("AlreadyInjected", None),
        InjectionDecision::Inject(injection) => {
            if !injection.warnings.is_empty() {
                response["warnings"] = json!(injection.warnings);
            }
            ("Injected", Some(&injection.patch))
        }
        InjectionDecision::Skip { notice, patch } => {
            response["warnings"] = json!([format!("getvpn: {}", notice.message)]);
            if !dry_run {
                report_injection_failure(context, resources, namespace, pod, notice, &NOT_INJECTED);
            }
            ("Skipped", Some(patch))
        }
        InjectionDecision::Reject(notice) => {
            response["allowed"] = json!(false);
            response["status"] = json!({
                "code": 403,
                "reason": "Forbidden",
                "message": format!("getvpn: {}: {}", notice.reason.as_str(), notice.message),
            });
            if !dry_run {
                report_injection_failure(context, resources, namespace, pod, notice, &POD_REFUSED);
            }
            ("Refused", None)
        }
    };
    if let Some(patch) = patch.filter(|patch| !patch.is_empty()) {
        // Wrap the JSON patch in `ByteString`, because the `patch` field must be base64.
        let bytes = serde_json::to_vec(patch).unwrap_or_default();
        response["patchType"] = json!("JSONPatch");
        response["patch"] = json!(ByteString(bytes));
    }
    let metrics = &context.metrics;
    let metric_label = InjectionDecisionLabel { decision: label };
    metrics.injections.get_or_create(&metric_label).inc();
    runtime::traces::record_span("admission", started, |span| {
        span.set_attribute("k8s.namespace.name", namespace.to_owned());
        span.set_attribute("k8s.pod.name", pod_name(pod).to_owned());
        span.set_attribute("getvpn.decision", label);
        match decision {
            InjectionDecision::Skip { notice, .. } => {
                span.set_attribute("getvpn.reason", notice.reason.as_str())
            }
            InjectionDecision::Reject(notice) => {
                span.set_attribute("getvpn.reason", notice.reason.as_str());
                span.set_error(notice.message.clone());
            }
            InjectionDecision::NotSelected
            | InjectionDecision::AlreadyInjected
            | InjectionDecision::Inject(_) => {}
        }
    });
    let seconds = runtime::clock::now().duration_since(started).as_secs_f64();
    metrics.injection_seconds.observe(seconds);
    json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "response": response,
    })
}

/// Returns the new pod's `name`, or its `generateName` prefix.
fn pod_name(pod: &Value) -> &str {
    ["/metadata/name", "/metadata/generateName"]
        .iter()
        .find_map(|pointer| pod.pointer(pointer).and_then(Value::as_str))
        .unwrap_or_default()
}

/// Returns whether `text` is a valid pod name or name prefix (an RFC 1123 subdomain, as restricted
/// by Kubernetes).
fn is_valid_pod_name_prefix(text: &str) -> bool {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid_label = |label: &str, last: bool| {
        let bytes = label.as_bytes();
        bytes.first().copied().is_some_and(is_alphanumeric)
            && bytes.iter().all(|byte| is_alphanumeric(*byte) || *byte == b'-')
            && (last || bytes.last().copied().is_some_and(is_alphanumeric))
    };
    let mut labels_reversed = text.rsplit('.').enumerate();
    text.len() <= 253 && labels_reversed.all(|(index, label)| is_valid_label(label, index == 0))
}

fn report_injection_failure(
    context: &Context,
    resources: &ValidatedNamespace,
    namespace: &str,
    pod: &Value,
    notice: &InjectionFailure,
    message: &'static Message,
) {
    let name = pod_name(pod);
    if !is_valid_pod_name_prefix(name) {
        // The API server never creates a pod with an invalid name, so this admission request is
        // forged. Do not log it or publish an Event.
        return;
    }
    let reason = notice.reason.as_str();
    runtime::log_event!(message, namespace, pod = name, reason, note = notice.message);
    let is_affected = |member: &&Arc<GroupMember>| notice.members.contains(&member.name_any());
    for member in resources.borrow_owner().members.iter().filter(is_affected) {
        // Publish the Event on the GroupMember, because the pod does not exist yet. The pod's
        // creator sees the same message in the API server's response.
        let note = format!("{name}: {reason}: {}", notice.message);
        let events = context.events.clone();
        let member = member.clone();
        tokio::spawn(async move { events.publish(&*member, message, "Inject", &note).await });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_pod_name_prefixes() {
        for name in ["web", "web-", "web-0.a", "0"] {
            assert!(is_valid_pod_name_prefix(name), "{name}");
        }
        let long = "a".repeat(254);
        let invalid_names = ["", "Web", "-a", "a.-b", "a-.b", "a..b", "call 555", "a\nb", &long];
        for text in invalid_names {
            assert!(!is_valid_pod_name_prefix(text), "{text}");
        }
    }
}
