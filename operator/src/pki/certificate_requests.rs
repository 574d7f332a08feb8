//! Issues certificates to gateways and VMs. Handles every `CertificateSigningRequest` (CSR) for the
//! getvpn signer ([`crds::signer`]).
//!
//! Each CSR names the requesting user. The operator authorizes that user with a
//! SubjectAccessReview, so cluster RBAC controls issuance. The decision appears in the CSR, a
//! GroupMember Event, the log and the metrics.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use crds::signer::{RESOURCE, SUBRESOURCE};
use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::ByteString;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use operator_core::objects::conditions::time_from_millis;
use operator_core::resources::deletion::is_in_effect;
use operator_core::resources::group_member::certificate::{
    CertificateSubject, CsrAuthorizationInputs, CsrDenial, authorize_csr,
};
use runtime::lock;
use serde_json::json;

use crate::ca::{CaError, MemberCertificate, parse_csr_dns_name};
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::{NamespacedResource, by_name};
use crate::messages;
use crate::metrics::EnrolmentLabel;

/// Delay before retrying a CSR whose processing failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Handles CSRs while this replica is the leader. Calls `on_issued` with the namespace and name of
/// each GroupMember that received a certificate, so that its status can be updated.
pub async fn run_signer(context: Context, on_issued: impl Fn(&str, &str)) {
    let requests = &context.cache.certificate_requests;
    let mut watch_events = requests.subscribe();
    // Track handled CSRs, because the watch cache may still show them as pending.
    let mut handled: HashSet<String> = HashSet::new();
    loop {
        let all = requests.all();
        let existing_uids: HashSet<String> =
            all.iter().filter_map(|request| request.uid()).collect();
        handled.retain(|uid| existing_uids.contains(uid));
        let mut failed = false;
        for request in all.iter().filter(|request| is_csr_pending(request)) {
            let uid = request.uid().unwrap_or_default();
            if handled.contains(&uid) {
                continue;
            }
            match handle_csr(&context, request, &on_issued).await {
                Ok(()) => {
                    handled.insert(uid);
                }
                Err(error) => {
                    failed = true;
                    let request = request.name_any();
                    tracing::warn!(request, %error, "cannot process certificate request; retrying");
                }
            }
        }
        tokio::select! {
            // Rescan all CSRs after any watch event or `Lagged` error.
            _ = watch_events.recv() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if failed => {}
        }
    }
}

fn has_condition(request: &CertificateSigningRequest, kind: &str) -> bool {
    let conditions = request.status.iter().flat_map(|status| &status.conditions);
    let mut conditions = conditions.flatten();
    conditions.any(|condition| condition.type_ == kind)
}

/// Returns whether the CSR has not been issued, denied or marked as failed yet.
fn is_csr_pending(request: &CertificateSigningRequest) -> bool {
    let status = request.status.as_ref();
    let issued = status.is_some_and(|status| status.certificate.is_some());
    !issued && !has_condition(request, "Denied") && !has_condition(request, "Failed")
}

async fn handle_csr(
    context: &Context,
    request: &Arc<CertificateSigningRequest>,
    on_issued: &impl Fn(&str, &str),
) -> Result<(), Error> {
    let reply = |member| CsrResponder { context, request, member };
    let pem = String::from_utf8_lossy(&request.spec.request.0);
    let requested = parse_csr_dns_name(&pem)
        .map_err(|error| CsrDenial::new("InvalidRequest", error.to_string()))
        .and_then(|name| CertificateSubject::from_identity(&name));
    let requested = match requested {
        Ok(requested) => requested,
        Err(rejection) => return reply(None).reject_csr(&rejection).await,
    };
    let scopes = &context.arguments.watch_namespaces;
    if !scopes.is_empty() && !scopes.contains(&requested.namespace) {
        // Skip a CSR for an unwatched namespace. Another operator installation may handle it.
        return Ok(());
    }
    let member: Option<GroupMember> =
        fetch_uncached_object(context, &requested.namespace, &requested.member).await?;
    let group: Option<GetVpnGroup> = match &member {
        Some(member) => {
            fetch_uncached_object(context, &requested.namespace, &member.spec.group_ref.name)
                .await?
        }
        None => None,
    };
    let name_used_by_pod = context.cache.index.read(|view| {
        view.pod(&requested.namespace, &requested.member).is_some_and(|pod| pod.pod.is_some())
    });
    let verdict = authorize_csr(
        &requested,
        &CsrAuthorizationInputs {
            user: request.spec.username.as_deref().unwrap_or_default(),
            allowed: is_requester_authorized(context, request, &requested).await?,
            usages: request.spec.usages.as_deref().unwrap_or_default(),
            member: member.as_ref(),
            group: group.as_ref(),
            name_used_by_pod,
        },
    );
    let reply = reply(member.as_ref());
    let group = match verdict {
        Ok(group) => group,
        Err(rejection) => return reply.reject_csr(&rejection).await,
    };
    let identity = requested.identity();
    let ca_store = &context.ca_store;
    match ca_store.issue_member_certificate(group, &pem, &identity).await {
        Ok(issued) => {
            // Record that a gateway now holds a certificate for this GroupMember. A pod named like
            // the GroupMember would get the same identity, so this record stops it from enrolling.
            lock(&context.certified_gateways).extend(member.as_ref().and_then(ResourceExt::uid));
            on_issued(&requested.namespace, &requested.member);
            reply.approve_and_store_certificate(&identity, &issued).await
        }
        Err(CaError::Issue(error)) => {
            let rejection = CsrDenial::new("InvalidRequest", error.to_string());
            reply.reject_csr(&rejection).await
        }
        Err(error) => Err(error.into()),
    }
}

/// Fetches an object from the API server. Returns `None` if the object is missing or terminating.
///
/// The watch cache is bypassed, because the object may have been created just before the CSR.
async fn fetch_uncached_object<K: NamespacedResource>(
    context: &Context,
    namespace: &str,
    name: &str,
) -> Result<Option<K>, Error> {
    let api: Api<K> = Api::namespaced(context.client.clone(), namespace);
    let list = api
        .list(&by_name(name))
        .await
        .api_context(|| format!("read {} {namespace}/{name}", K::kind(&())))?;
    let mut found = list.items.into_iter();
    Ok(found.find(|object| is_in_effect(object.meta())))
}

/// Returns whether RBAC allows the user who created the CSR to obtain certificates for the
/// GroupMember.
async fn is_requester_authorized(
    context: &Context,
    request: &CertificateSigningRequest,
    requested: &CertificateSubject,
) -> Result<bool, Error> {
    let spec = &request.spec;
    let review = SubjectAccessReview {
        spec: SubjectAccessReviewSpec {
            user: spec.username.clone(),
            groups: spec.groups.clone(),
            uid: spec.uid.clone(),
            extra: spec.extra.clone(),
            resource_attributes: Some(ResourceAttributes {
                verb: Some("create".to_owned()),
                group: Some(crds::GROUP.to_owned()),
                resource: Some(RESOURCE.to_owned()),
                subresource: Some(SUBRESOURCE.to_owned()),
                namespace: Some(requested.namespace.clone()),
                name: Some(requested.member.clone()),
                ..ResourceAttributes::default()
            }),
            ..SubjectAccessReviewSpec::default()
        },
        ..SubjectAccessReview::default()
    };
    let reviews: Api<SubjectAccessReview> = Api::all(context.client.clone());
    let response = reviews
        .create(&PostParams::default(), &review)
        .await
        .api_context(|| "create a SubjectAccessReview for a certificate request".to_owned())?;
    Ok(response.status.is_some_and(|status| status.allowed))
}

/// A helper that approves or rejects one CertificateSigningRequest.
struct CsrResponder<'a> {
    context: &'a Context,
    request: &'a CertificateSigningRequest,
    /// The GroupMember that the CSR is for, if it exists.
    member: Option<&'a GroupMember>,
}

impl CsrResponder<'_> {
    async fn approve_and_store_certificate(
        &self,
        identity: &str,
        issued: &MemberCertificate,
    ) -> Result<(), Error> {
        let message = format!(
            "`{identity}` is certified until {}; renew the certificate after {}",
            timestamp_after(issued.valid_seconds),
            timestamp_after(issued.renew_after_seconds)
        );
        if !has_condition(self.request, "Approved") {
            self.add_condition("Approved", "MayBeMember", &message).await?;
        }
        let certificate =
            ByteString([issued.chain.as_bytes(), issued.ca_bundle.as_bytes()].concat());
        let patch = Patch::Merge(json!({ "status": { "certificate": certificate } }));
        let requests: Api<CertificateSigningRequest> = Api::all(self.context.client.clone());
        let name = self.request.name_any();
        let parameters = PatchParams::default();
        let written = requests.patch_status(&name, &parameters, &patch).await;
        written.api_context(|| format!("update certificate request {name}"))?;
        self.record_decision(None, &message).await;
        Ok(())
    }

    async fn reject_csr(&self, rejection: &CsrDenial) -> Result<(), Error> {
        // Mark an already approved CSR as `Failed`. Kubernetes does not allow `Denied` after
        // approval.
        let approved = has_condition(self.request, "Approved");
        let verdict = if approved { "Failed" } else { "Denied" };
        self.add_condition(verdict, rejection.reason, &rejection.message).await?;
        self.record_decision(Some(rejection.reason), &rejection.message).await;
        Ok(())
    }

    /// Adds a condition to the CSR. Fails with a conflict if the CSR changed since it was read.
    async fn add_condition(&self, kind: &str, reason: &str, message: &str) -> Result<(), Error> {
        let request = self.request;
        let status = request.status.clone().unwrap_or_default();
        let mut conditions = status.conditions.unwrap_or_default();
        conditions.push(CertificateSigningRequestCondition {
            type_: kind.to_owned(),
            status: "True".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            ..CertificateSigningRequestCondition::default()
        });
        let patch = Patch::Merge(json!({
            "metadata": { "resourceVersion": request.resource_version() },
            "status": { "conditions": conditions },
        }));
        let requests: Api<CertificateSigningRequest> = Api::all(self.context.client.clone());
        let name = request.name_any();
        let parameters = PatchParams::default();
        let written = if kind == "Failed" {
            requests.patch_status(&name, &parameters, &patch).await
        } else {
            requests.patch_approval(&name, &parameters, &patch).await
        };
        written.api_context(|| format!("update certificate request {name}"))?;
        Ok(())
    }

    /// Records the decision in the metrics, the log and an Event. `rejection_reason` is `None` if a
    /// certificate was issued.
    async fn record_decision(&self, rejection_reason: Option<&'static str>, message: &str) {
        let context = self.context;
        let request = self.request;
        let label = EnrolmentLabel {
            request: "certificate",
            outcome: rejection_reason.unwrap_or("Accepted"),
        };
        context.metrics.enrolments.get_or_create(&label).inc();
        let user = request.spec.username.as_deref().unwrap_or_default();
        let request = request.name_any();
        let event = match rejection_reason {
            Some(_) => &messages::CERTIFICATE_REFUSED,
            None => &messages::CERTIFICATE_ISSUED,
        };
        let reason = label.outcome;
        runtime::log_event!(event, request, user, reason, note = message);
        if let Some(member) = self.member {
            let note = format!("`{user}`: {message}");
            context.events.publish(member, event, "Certify", &note).await;
        }
    }
}

/// Formats the time `seconds` from now as a Kubernetes timestamp.
fn timestamp_after(seconds: u64) -> String {
    let now = u64::try_from(runtime::clock::since_epoch().as_millis()).unwrap_or(0);
    let time = time_from_millis(now.saturating_add(seconds.saturating_mul(1000)));
    time.map(|time| time.0.to_string()).unwrap_or_default()
}
