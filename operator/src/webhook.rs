//! The mutating admission webhook, which injects the sidecar into new pods.

mod live_namespaces;
mod review;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use crds::v1alpha1::{GroupMember, Resources};
use k8s_openapi::ByteString;
use kube::ResourceExt as _;
use operator_core::injection::{
    Catalog, Decision, Notice, OperatorIdentity, PROTECT_WEBHOOK_PATH, Template, WEBHOOK_PATH,
    decide, decide_protected,
};
use runtime::message::Message;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use crate::cli::{Arguments, Switch};
use crate::context::Context;
use crate::fetch::Namespace;
use crate::messages::{NOT_INJECTED, POD_REFUSED};
use crate::metrics::DecisionLabel;
use crate::validation_cache::Judged;
use live_namespaces::Views;

/// Size limit of an AdmissionReview. etcd limits a pod to about 1.5 MiB, and a review duplicates
/// parts of the pod.
const LARGEST_REVIEW: usize = 8 << 20;

/// Maximum number of reviews that are parsed and evaluated concurrently. Each needs bounded time
/// and memory, regardless of its content.
const AT_ONCE: usize = 4;

/// State of the webhook's request handler.
#[derive(Clone)]
struct Webhook {
    context: Context,
    identity: watch::Receiver<Arc<OperatorIdentity>>,
    views: Views,
    places: Arc<Semaphore>,
    decide: fn(&Value, &Catalog<'_>, &Template) -> Decision,
}

/// Builds the webhook's router. `identity` is injected into pods, so that members can verify the
/// enrolment endpoint.
pub fn router(context: Context, identity: watch::Receiver<Arc<OperatorIdentity>>) -> Router {
    let webhook = Webhook {
        views: Views::new(context.client.clone()),
        places: Arc::new(Semaphore::new(AT_ONCE)),
        identity,
        context,
        decide,
    };
    let protected = Webhook {
        decide: decide_protected,
        ..webhook.clone()
    };
    Router::new()
        .route(PROTECT_WEBHOOK_PATH, post(mutate).with_state(protected))
        .route(WEBHOOK_PATH, post(mutate))
        .layer(DefaultBodyLimit::max(LARGEST_REVIEW))
        .with_state(webhook)
}

/// Builds the sidecar settings that are common to all injected pods.
pub(crate) fn template(arguments: &Arguments, identity: OperatorIdentity) -> Template {
    Template {
        image: arguments.sidecar_image.clone(),
        image_pull_policy: arguments.image_pull_policy.clone(),
        version: runtime::version::number().to_owned(),
        tun: arguments.tun_device.clone(),
        resources: resources(),
        traces: arguments.collector(),
        node_agents: arguments.node_agents == Switch::Enabled,
        // If the enrolment endpoint is disabled, members enrol elsewhere or not at all, so omit its
        // identity.
        operator: (arguments.enrolment == Switch::Enabled).then_some(identity),
    }
}

/// Returns the sidecar's resource requests for a GroupMember that specifies none.
///
/// Without requests, a busy node starves the sidecar, and receivers drop packets delayed by seconds
/// as too old. CPU-based autoscaling also fails if any container has no CPU request.
fn resources() -> Resources {
    let requests = [("cpu", "50m"), ("memory", "32Mi")];
    Resources {
        requests: requests
            .map(|(name, quantity)| (name.to_owned(), quantity.to_owned()))
            .into(),
        ..Resources::default()
    }
}

async fn mutate(State(webhook): State<Webhook>, octets: Bytes) -> Result<Json<Value>, StatusCode> {
    let begun = runtime::clock::now();
    let (context, stores) = (&webhook.context, &webhook.context.stores);
    let of_watches = |namespace: &str| {
        // If GroupMembers cannot be listed in this namespace, an empty cache does not prove that
        // the pod is unselected.
        let known = stores.knows(namespace);
        known.then(|| context.judgements.within(stores, namespace))
    };
    let (review, decision, all) = webhook.judge(&octets, &of_watches).await?;
    if !matches!(decision, Decision::NotSelected | Decision::Refuse(_)) {
        return Ok(Json(answer(context, &review, &decision, &all, begun)));
    }
    // The cache may lack a GroupMember that was applied just before the pod, and without a sidecar
    // the pod would send plaintext. Confirm with the API server, keeping only the raw body in
    // memory while waiting.
    let namespace = namespace_of(&review).to_owned();
    let refused = matches!(decision, Decision::Refuse(_));
    drop((review, decision, all));
    let unavailable = |error: String| {
        tracing::warn!(
            namespace,
            error,
            "cannot decide on sidecar injection: listing the namespace's resources failed"
        );
        StatusCode::SERVICE_UNAVAILABLE
    };
    // Most pods are not members, and a full list for each would be slow in large namespaces.
    // Compare the GroupMember count first.
    let arrived = || stores.members.within(&namespace).len();
    let counted = webhook.views.members(&namespace);
    let is_current = !refused && counted.await.map_err(unavailable)? == Some(arrived());
    let (review, decision, all) = if is_current {
        webhook.judge(&octets, of_watches).await?
    } else {
        let complete = |all: Namespace| all.with_shared(stores, &namespace);
        let all = webhook.views.now(&namespace, complete).await;
        let all = all.map_err(unavailable)?;
        webhook.judge(&octets, |_| Some(all)).await?
    };
    Ok(Json(answer(context, &review, &decision, &all, begun)))
}

impl Webhook {
    /// Parses the AdmissionReview in `body` and decides on injection, using the namespace's
    /// resources returned by `find`.
    async fn judge(
        &self,
        octets: &[u8],
        find: impl FnOnce(&str) -> Option<Arc<Judged>>,
    ) -> Result<(Value, Decision, Arc<Judged>), StatusCode> {
        let _place = self.places.acquire().await;
        let review = review::read(octets).map_err(|error| {
            tracing::debug!(%error, "the request is not a valid AdmissionReview");
            StatusCode::BAD_REQUEST
        })?;
        let namespace = namespace_of(&review);
        if !can_begin_a_name(namespace) || namespace.contains('.') {
            // Reject an invalid namespace, because it would become part of the operator's own API
            // request paths.
            return Err(StatusCode::BAD_REQUEST);
        }
        let all = find(namespace).ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        let identity = OperatorIdentity::clone(&self.identity.borrow());
        let template = template(&self.context.arguments, identity);
        let catalog = &all.borrow_dependent().catalog;
        let decision = (self.decide)(&review["request"]["object"], catalog, &template);
        Ok((review, decision, all))
    }
}

fn namespace_of(review: &Value) -> &str {
    review["request"]["namespace"].as_str().unwrap_or_default()
}

/// Builds the AdmissionReview response (`admission.k8s.io/v1`) for `decision`, and records its
/// metrics, trace span and Events.
fn answer(
    context: &Context,
    review: &Value,
    decision: &Decision,
    all: &Judged,
    begun: Instant,
) -> Value {
    let request = &review["request"];
    let namespace = namespace_of(review);
    let dry_run = request["dryRun"].as_bool().unwrap_or(false);
    let pod = &request["object"];
    let mut response = json!({ "uid": request["uid"], "allowed": true });
    let (label, patch) = match decision {
        Decision::NotSelected => ("NotSelected", None),
        Decision::AlreadyInjected => ("AlreadyInjected", None),
        Decision::Inject(injection) => {
            if !injection.warnings.is_empty() {
                response["warnings"] = json!(injection.warnings);
            }
            ("Injected", Some(&injection.patch))
        }
        Decision::Skip { notice, patch } => {
            response["warnings"] = json!([format!("getvpn: {}", notice.message)]);
            if !dry_run {
                tell(context, all, namespace, pod, notice, &NOT_INJECTED);
            }
            ("Skipped", Some(patch))
        }
        Decision::Refuse(notice) => {
            response["allowed"] = json!(false);
            response["status"] = json!({
                "code": 403,
                "reason": "Forbidden",
                "message": format!("getvpn: {}: {}", notice.reason.as_str(), notice.message),
            });
            if !dry_run {
                tell(context, all, namespace, pod, notice, &POD_REFUSED);
            }
            ("Refused", None)
        }
    };
    if let Some(patch) = patch.filter(|patch| !patch.is_empty()) {
        // `ByteString` serializes as base64, which the `patch` field requires.
        let octets = serde_json::to_vec(patch).unwrap_or_default();
        response["patchType"] = json!("JSONPatch");
        response["patch"] = json!(ByteString(octets));
    }
    let metrics = &context.metrics;
    let counted = DecisionLabel { decision: label };
    metrics.injections.get_or_create(&counted).inc();
    runtime::traces::record("admission", begun, |span| {
        span.set("k8s.namespace.name", namespace.to_owned());
        span.set("k8s.pod.name", pod_name(pod).to_owned());
        span.set("getvpn.decision", label);
        match decision {
            Decision::Skip { notice, .. } => span.set("getvpn.reason", notice.reason.as_str()),
            Decision::Refuse(notice) => {
                span.set("getvpn.reason", notice.reason.as_str());
                span.fail(notice.message.clone());
            }
            Decision::NotSelected | Decision::AlreadyInjected | Decision::Inject(_) => {}
        }
    });
    let seconds = runtime::clock::now().duration_since(begun).as_secs_f64();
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
        .find_map(|place| pod.pointer(place).and_then(Value::as_str))
        .unwrap_or_default()
}

/// Returns whether `text` is a valid pod name or name prefix (an RFC 1123 subdomain, as restricted
/// by Kubernetes).
fn can_begin_a_name(text: &str) -> bool {
    let plain = |octet: u8| octet.is_ascii_lowercase() || octet.is_ascii_digit();
    let fits = |label: &str, last: bool| {
        let octets = label.as_bytes();
        octets.first().copied().is_some_and(plain)
            && octets.iter().all(|octet| plain(*octet) || *octet == b'-')
            && (last || octets.last().copied().is_some_and(plain))
    };
    let mut from_the_end = text.rsplit('.').enumerate();
    text.len() <= 253 && from_the_end.all(|(index, label)| fits(label, index == 0))
}

fn tell(
    context: &Context,
    all: &Judged,
    namespace: &str,
    pod: &Value,
    notice: &Notice,
    message: &'static Message,
) {
    let name = pod_name(pod);
    if !can_begin_a_name(name) {
        // The API server never creates a pod with this name, so the request is forged. Keep its
        // text out of Events and logs.
        return;
    }
    let reason = notice.reason.as_str();
    runtime::tell!(
        message,
        namespace,
        pod = name,
        reason,
        note = notice.message
    );
    let chosen = |member: &&Arc<GroupMember>| notice.members.contains(&member.name_any());
    for member in all.borrow_owner().members.iter().filter(chosen) {
        // The pod does not exist yet, so publish the Event on its GroupMember. The pod's creator
        // gets the message from the API server.
        let note = format!("{name}: {reason}: {}", notice.message);
        let (events, member) = (context.events.clone(), member.clone());
        tokio::spawn(async move { events.publish(&*member, message, "Inject", &note).await });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_be_a_pods_name_is_told() {
        for name in ["web", "web-", "web-0.a", "0"] {
            assert!(can_begin_a_name(name), "{name}");
        }
        let long = "a".repeat(254);
        let no_names = [
            "", "Web", "-a", "a.-b", "a-.b", "a..b", "call 555", "a\nb", &long,
        ];
        for text in no_names {
            assert!(!can_begin_a_name(text), "{text}");
        }
    }
}
