//! Authenticates gateways and VMs.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use crds::host::{HostName, NEXT_TOKEN, REMOVED_REASON};
use crds::node_member::PodName;
use crds::v1alpha1::GroupMember;
use kube::ResourceExt;
use operator_core::resources::host;
use runtime::tls::fingerprint;

use super::tokens::{bearer_token, invalid_token_error};
use super::{EnrolmentError, EnrolmentState};
use crate::context::Context;
use crate::messages::JOIN_REFUSED;
use crate::{host_records, status};

#[derive(Clone)]
pub(super) struct AuthenticatedHost {
    pub(super) name: HostName,
    /// The GroupMember, under which the host's reports are stored.
    pub(super) key: PodName,
    /// The hash of the host's bearer token.
    hash: String,
}

/// Interval at which an open stream's token is checked again.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(60);

fn to_unavailable(error: kube::Error) -> EnrolmentError {
    tracing::warn!(%error, "cannot read or write the records of a host");
    EnrolmentError::service_unavailable("a request to the API server failed; retrying")
}

/// `bound` is the hash of 256 random bits, so its start helps only a caller that has that token.
fn to_unknown_token(bound: Option<&str>) -> EnrolmentError {
    let message = "the host has not joined with these credentials, or has replaced them since; if it was restored from a backup, run `kubectl getvpn member add --replace`";
    EnrolmentError {
        expected_token: bound.map(|hash| format!("{hash:.16}")),
        ..invalid_token_error(message)
    }
}

impl AuthenticatedHost {
    /// Authenticates the request's bearer token. With the `secret` of a valid join token, it first
    /// binds the bearer token unless another one is bound. A [`NEXT_TOKEN`] replaces the token.
    ///
    /// Only hashes of random secrets are compared, so the comparisons need not take constant time.
    pub(super) async fn authenticate(
        enrolment: &EnrolmentState,
        headers: &HeaderMap,
        secret: Option<&str>,
    ) -> Result<Self, EnrolmentError> {
        let context = &enrolment.context;
        let token = bearer_token(headers)?;
        let name = HostName::from_bearer_token(token)
            .ok_or_else(|| invalid_token_error("this port serves only hosts"))?;
        let member = find_member(context, &name)?;
        let mut hash = fingerprint(token.as_bytes());
        let read =
            enrolment.review_limiter.run_with_permit(host_records::read_binding(context, &name));
        let mut bound = read.await?.map_err(to_unavailable)?;
        if let Some(next) = hash_next_token(headers, &name)?
            && bound.as_ref().is_some_and(|bound| *bound == hash || *bound == next)
        {
            if next != hash {
                let rebound = host_records::rebind(context, &name, &hash, &next).await;
                bound = rebound.map_err(to_unavailable)?;
            }
            hash = next;
        }
        if bound.as_ref() != Some(&hash) {
            let join_token = member
                .spec
                .host
                .as_ref()
                .map(|it| &it.token)
                .filter(|it| {
                    secret.is_some_and(|secret| fingerprint(secret.as_bytes()) == it.sha256)
                })
                .ok_or_else(|| to_unknown_token(bound.as_deref()))?;
            if bound.is_none() && status::now() <= join_token.expiry_time {
                // The finalizer comes first, so that the Secret is deleted in the end.
                host_records::add_finalizer(context, &member, &name)
                    .await
                    .map_err(to_unavailable)?;
                bound = host_records::bind(context, &name, &hash).await.map_err(to_unavailable)?;
            }
            if bound.as_ref() != Some(&hash) {
                let (reason, message) = match bound {
                    Some(_) => (
                        "TokenUsed",
                        "another host has joined with this token; `kubectl getvpn member add --replace` evicts it and prints a new token",
                    ),
                    None => (
                        "TokenExpired",
                        "the token has expired; repeat `kubectl getvpn member add`",
                    ),
                };
                context.events.log_and_publish(&*member, &JOIN_REFUSED, "Join", message).await;
                return Err(EnrolmentError::forbidden(reason, message));
            }
        }
        let key = PodName {
            namespace: name.namespace.clone(),
            name: name.name.clone(),
            uid: member.uid().unwrap_or_default(),
        };
        Ok(Self { name, key, hash })
    }

    /// Returns when another bearer token is bound.
    pub(super) async fn wait_until_token_is_replaced(&self, context: &Context) {
        loop {
            tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
            let bound = host_records::read_binding(context, &self.name).await;
            if matches!(bound, Ok(Some(bound)) if bound != self.hash) {
                return;
            }
        }
    }

    /// Returns the host's GroupMember. Fails once that is deleted or has another token.
    pub(super) fn member(&self, context: &Context) -> Result<Arc<GroupMember>, EnrolmentError> {
        find_member(context, &self.name)
    }

    /// Restores the finalizer, which `kubectl replace` removes.
    pub(super) async fn ensure_finalizer(&self, context: &Context) -> Result<(), EnrolmentError> {
        let member = self.member(context)?;
        host_records::add_finalizer(context, &member, &self.name).await.map_err(to_unavailable)
    }
}

fn hash_next_token(headers: &HeaderMap, name: &HostName) -> Result<Option<String>, EnrolmentError> {
    let Some(token) = headers.get(NEXT_TOKEN) else {
        return Ok(None);
    };
    match token.to_str().ok().and_then(HostName::from_bearer_token) {
        Some(claimed) if claimed == *name => Ok(Some(fingerprint(token.as_bytes()))),
        _ => Err(invalid_token_error("the next token is not for this host")),
    }
}

fn find_member(context: &Context, name: &HostName) -> Result<Arc<GroupMember>, EnrolmentError> {
    if !context.cache.is_namespace_synced(&name.namespace) {
        return Err(EnrolmentError::service_unavailable(
            "the operator has not loaded the host's namespace",
        ));
    }
    let member = context.cache.members.get(&name.namespace, &name.name);
    match member.and_then(|it| Some((host::current_name(&it)?, it))) {
        Some((current, member)) if current == *name => Ok(member),
        Some(_) => Err(EnrolmentError::forbidden(
            "TokenReplaced",
            "the host's GroupMember has another token; join with that one",
        )),
        None => {
            Err(EnrolmentError::forbidden(REMOVED_REASON, "the host's GroupMember does not exist"))
        }
    }
}
