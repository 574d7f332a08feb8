//! Issues certificates to members outside of pods by handling every `CertificateSigningRequest`
//! (CSR) for the getvpn signer ([`crds::signer`]).
//!
//! The API server records the requesting user in each CSR. The operator authorizes that user with a
//! SubjectAccessReview, so cluster RBAC controls issuance. The decision is recorded in the CSR, in
//! an Event on the GroupMember, in the log and in the metrics.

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
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use operator_core::conditions::time_from_millis;
use operator_core::group_member::certificate::{Facts, Refusal, Wanted, judge};
use runtime::lock;
use serde_json::json;

use crate::ca::{AuthorityError, MemberCertificate, requested_name};
use crate::context::Context;
use crate::error::{Doing as _, Error};
use crate::kube_requests::Namespaced;
use crate::messages;
use crate::metrics::EnrolmentLabel;

/// Delay before retrying a CSR whose processing failed.
const RETRY: Duration = Duration::from_secs(3);

/// Handles CSRs while this replica is the leader. Calls `on_issued` with the namespace and name of
/// each GroupMember that received a certificate, so that its status can be updated.
pub async fn answer_all(context: Context, certified: impl Fn(&str, &str)) {
    let requests = &context.stores.certificate_requests;
    let mut touched = requests.touched();
    // Track handled CSRs, because the watch cache may still show them as pending.
    let mut answered: HashSet<String> = HashSet::new();
    loop {
        let all = requests.all();
        let known: HashSet<String> = all.iter().filter_map(|request| request.uid()).collect();
        answered.retain(|uid| known.contains(uid));
        let mut failed = false;
        for request in all.iter().filter(|request| is_open(request)) {
            let uid = request.uid().unwrap_or_default();
            if answered.contains(&uid) {
                continue;
            }
            match answer(&context, request, &certified).await {
                Ok(()) => {
                    answered.insert(uid);
                }
                Err(error) => {
                    failed = true;
                    let request = request.name_any();
                    tracing::warn!(request, %error, "cannot process certificate request; retrying");
                }
            }
        }
        tokio::select! {
            // Rescan all CSRs after any watch event, including a lagged receiver.
            _ = touched.recv() => {}
            () = tokio::time::sleep(RETRY), if failed => {}
        }
    }
}

fn has(request: &CertificateSigningRequest, kind: &str) -> bool {
    let conditions = request.status.iter().flat_map(|status| &status.conditions);
    let mut conditions = conditions.flatten();
    conditions.any(|condition| condition.type_ == kind)
}

/// Returns whether the CSR has not been issued, denied or marked as failed yet.
fn is_open(request: &CertificateSigningRequest) -> bool {
    let status = request.status.as_ref();
    let issued = status.is_some_and(|status| status.certificate.is_some());
    !issued && !has(request, "Denied") && !has(request, "Failed")
}

async fn answer(
    context: &Context,
    request: &Arc<CertificateSigningRequest>,
    certified: &impl Fn(&str, &str),
) -> Result<(), Error> {
    let reply = |member| Reply {
        context,
        request,
        member,
    };
    let pem = String::from_utf8_lossy(&request.spec.request.0);
    let wanted = requested_name(&pem)
        .map_err(|error| Refusal::new("InvalidRequest", error.to_string()))
        .and_then(|name| Wanted::of(&name));
    let wanted = match wanted {
        Ok(wanted) => wanted,
        Err(refusal) => return reply(None).refuse(&refusal).await,
    };
    let scopes = &context.arguments.watch_namespaces;
    if !scopes.is_empty() && !scopes.contains(&wanted.namespace) {
        // This operator does not watch the namespace, so leave the CSR to another installation.
        return Ok(());
    }
    let member: Option<GroupMember> = now(context, &wanted.namespace, &wanted.member).await?;
    let group: Option<GetVpnGroup> = match &member {
        Some(member) => now(context, &wanted.namespace, &member.spec.group_ref.name).await?,
        None => None,
    };
    let pod = context.stores.pods.get(&wanted.namespace, &wanted.member);
    let verdict = judge(
        &wanted,
        &Facts {
            user: request.spec.username.as_deref().unwrap_or_default(),
            allowed: allowed(context, request, &wanted).await?,
            usages: request.spec.usages.as_deref().unwrap_or_default(),
            member: member.as_ref(),
            group: group.as_ref(),
            pod_has_name: pod.is_some(),
        },
    );
    let reply = reply(member.as_ref());
    let group = match verdict {
        Ok(group) => group,
        Err(refusal) => return reply.refuse(&refusal).await,
    };
    let identity = wanted.identity();
    let authorities = &context.authorities;
    match authorities.sign_member(group, &pem, &identity).await {
        Ok(issued) => {
            // Reserve the identity for the gateway, so that a pod with the same name cannot enrol.
            lock(&context.gateways).extend(member.as_ref().and_then(ResourceExt::uid));
            certified(&wanted.namespace, &wanted.member);
            reply.issue(&identity, &issued).await
        }
        Err(AuthorityError::Issue(error)) => {
            let refusal = Refusal::new("InvalidRequest", error.to_string());
            reply.refuse(&refusal).await
        }
        Err(error) => Err(error.into()),
    }
}

/// Fetches an object from the API server, ignoring it if it is being deleted. The watch cache may
/// not have an object that was created just before the CSR.
async fn now<K: Namespaced>(
    context: &Context,
    namespace: &str,
    name: &str,
) -> Result<Option<K>, Error> {
    let api: Api<K> = Api::namespaced(context.client.clone(), namespace);
    let parameters = ListParams::default().fields(&format!("metadata.name={name}"));
    let list = api
        .list(&parameters)
        .await
        .doing(|| format!("read {} {namespace}/{name}", K::kind(&())))?;
    let mut found = list.items.into_iter();
    Ok(found.find(|object| object.meta().deletion_timestamp.is_none()))
}

/// Returns whether RBAC allows the user who created the CSR to obtain certificates for the
/// GroupMember.
async fn allowed(
    context: &Context,
    request: &CertificateSigningRequest,
    wanted: &Wanted,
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
                namespace: Some(wanted.namespace.clone()),
                name: Some(wanted.member.clone()),
                ..ResourceAttributes::default()
            }),
            ..SubjectAccessReviewSpec::default()
        },
        ..SubjectAccessReview::default()
    };
    let reviews: Api<SubjectAccessReview> = Api::all(context.client.clone());
    let answer = reviews
        .create(&PostParams::default(), &review)
        .await
        .doing(|| "create a SubjectAccessReview for a certificate request".to_owned())?;
    Ok(answer.status.is_some_and(|status| status.allowed))
}

/// Writes the decision on one CSR.
struct Reply<'a> {
    context: &'a Context,
    request: &'a CertificateSigningRequest,
    /// The GroupMember that the CSR is for, if it exists.
    member: Option<&'a GroupMember>,
}

impl Reply<'_> {
    async fn issue(&self, identity: &str, issued: &MemberCertificate) -> Result<(), Error> {
        let message = format!(
            "`{identity}` is certified until {}; renew the certificate after {}",
            after(issued.valid_seconds),
            after(issued.renew_after_seconds)
        );
        if !has(self.request, "Approved") {
            self.conclude("Approved", "MayBeMember", &message).await?;
        }
        let certificate = ByteString([issued.chain.as_bytes(), issued.trust.as_bytes()].concat());
        let patch = Patch::Merge(json!({ "status": { "certificate": certificate } }));
        let requests: Api<CertificateSigningRequest> = Api::all(self.context.client.clone());
        let (name, parameters) = (self.request.name_any(), PatchParams::default());
        let written = requests.patch_status(&name, &parameters, &patch).await;
        written.doing(|| format!("update certificate request {name}"))?;
        self.tell(None, &message).await;
        Ok(())
    }

    async fn refuse(&self, refusal: &Refusal) -> Result<(), Error> {
        // An approved CSR can no longer be denied, so mark it as failed instead.
        let approved = has(self.request, "Approved");
        let verdict = if approved { "Failed" } else { "Denied" };
        self.conclude(verdict, refusal.reason, &refusal.message)
            .await?;
        self.tell(Some(refusal.reason), &refusal.message).await;
        Ok(())
    }

    /// Adds a condition to the CSR. Fails with a conflict if the CSR changed since it was read.
    async fn conclude(&self, kind: &str, reason: &str, message: &str) -> Result<(), Error> {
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
        let (name, parameters) = (request.name_any(), PatchParams::default());
        let written = if kind == "Failed" {
            requests.patch_status(&name, &parameters, &patch).await
        } else {
            requests.patch_approval(&name, &parameters, &patch).await
        };
        written.doing(|| format!("update certificate request {name}"))?;
        Ok(())
    }

    /// Records the decision in the metrics, the log and an Event. `rejection_reason` is `None` if a
    /// certificate was issued.
    async fn tell(&self, refused: Option<&'static str>, message: &str) {
        let (context, request) = (self.context, self.request);
        let label = EnrolmentLabel {
            request: "certificate",
            outcome: refused.unwrap_or("Accepted"),
        };
        context.metrics.enrolments.get_or_create(&label).inc();
        let user = request.spec.username.as_deref().unwrap_or_default();
        let request = request.name_any();
        let told = match refused {
            Some(_) => &messages::CERTIFICATE_REFUSED,
            None => &messages::CERTIFICATE_ISSUED,
        };
        let reason = label.outcome;
        runtime::tell!(told, request, user, reason, note = message);
        if let Some(member) = self.member {
            let note = format!("`{user}`: {message}");
            context.events.publish(member, told, "Certify", &note).await;
        }
    }
}

/// Formats the time `seconds` from now as a Kubernetes timestamp.
fn after(seconds: u64) -> String {
    let now = u64::try_from(runtime::clock::since_epoch().as_millis()).unwrap_or(0);
    let time = time_from_millis(now.saturating_add(seconds.saturating_mul(1000)));
    time.map(|time| time.0.to_string()).unwrap_or_default()
}
