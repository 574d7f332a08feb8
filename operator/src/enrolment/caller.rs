//! Authenticates enrolment requests by the caller's projected service account token.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue};
use crds::enrolment::{ENFORCES_NETWORK_POLICIES, NEXT_HOPS};
use crds::feed::ConfigurationWatch;
use crds::node_member::{self, FOR_POD, POD_ADDRESSES, PodName};
use crds::pod::TOKEN_AUDIENCE;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use kube::{Api, Client};
use operator_core::cluster::configuration::Caller;
use operator_core::pods::node_context::parse_next_hops;
use operator_core::workload::{Identity, Kind, Workload};

use super::host_caller::AuthenticatedHost;
use super::tokens::{self, TokenReviewLimiter, invalid_token_error};
use super::{EnrolmentError, EnrolmentState};
use crate::context::Context;

/// Keys in a TokenReview's `user.extra` map. They hold the claims of a bound service account token.
const POD_NAME_CLAIM: &str = "authentication.kubernetes.io/pod-name";
const POD_UID_CLAIM: &str = "authentication.kubernetes.io/pod-uid";
const NODE_NAME_CLAIM: &str = "authentication.kubernetes.io/node-name";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// An authenticated pod.
pub(super) struct AuthenticatedPod {
    pub(super) key: PodName,
    pub(super) request: Caller,
}

impl AuthenticatedPod {
    /// Authenticates the request's bearer token and returns the calling pod.
    pub(super) async fn authenticate(
        enrolment: &EnrolmentState,
        headers: &HeaderMap,
    ) -> Result<Self, EnrolmentError> {
        let user = authenticate_user(enrolment, headers).await?;
        Self::from_authenticated_user(&enrolment.context, user, headers).await
    }

    async fn from_authenticated_user(
        context: &Context,
        user: UserInfo,
        headers: &HeaderMap,
    ) -> Result<Self, EnrolmentError> {
        let (key, pod) = match headers.get(FOR_POD) {
            Some(pod_header) => resolve_pod_for_agent(context, &user, pod_header, headers).await?,
            None => {
                let key = pod_from_token_claims(&user)
                    .ok_or_else(|| invalid_token_error("the token is not bound to a pod"))?;
                let pod = find_pod(context, &key).await?;
                // Reject pods without a getvpn sidecar. Any pod can obtain a valid token, so a
                // token alone must not give access to the group's keys.
                if pod.kind == Kind::OnNode {
                    return Err(not_node_agent_error());
                }
                if pod.kind != Kind::Sidecar {
                    let message =
                        "the pod has no sidecar: no GroupMember selected it when it was created";
                    return Err(EnrolmentError::forbidden("NotSelected", message));
                }
                (key, pod)
            }
        };
        let listed = headers.get(NEXT_HOPS).and_then(|it| it.to_str().ok());
        let next_hops = listed.map(parse_next_hops).unwrap_or_default();
        let request = Caller {
            pod,
            is_via_agent: headers.contains_key(FOR_POD),
            next_hops,
            enforces_network_policies: headers.contains_key(ENFORCES_NETWORK_POLICIES),
            supports_pair_keys: headers.contains_key(crds::pair_keys::SUPPORTS_PAIR_KEYS),
            supports_links: headers.contains_key(crds::link::SUPPORTS_LINKS),
            supports_peer_lists: false,
            follows_feed: headers.contains_key(crds::feed::UPGRADE_PROTOCOL),
        };
        Ok(Self { key, request })
    }

    /// Returns the pod for which `owner` sent `watch`. Only members that support the feed and
    /// NetworkPolicies send such requests.
    pub(super) async fn from_watch(
        context: &Context,
        owner: &StreamOwner,
        watch: &ConfigurationWatch,
    ) -> Result<Self, EnrolmentError> {
        let (key, addresses) = match owner {
            StreamOwner::Agent { .. } => (&watch.pod, &watch.addresses[..]),
            StreamOwner::Sidecar(key) => (key, &[][..]),
            StreamOwner::Host(_) => return Err(not_node_agent_error()),
        };
        let pod = find_pod(context, key).await?;
        if !owner.runs_member_of(&pod) {
            return Err(not_node_agent_error());
        }
        let join = |all: &[IpAddr]| all.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",");
        let request = Caller {
            pod: fill_missing_pod_ips(pod, &join(addresses)),
            is_via_agent: matches!(owner, StreamOwner::Agent { .. }),
            next_hops: parse_next_hops(&join(&watch.next_hops)),
            enforces_network_policies: true,
            supports_pair_keys: watch.supports_pair_keys,
            supports_links: watch.supports_links,
            supports_peer_lists: watch.supports_peer_lists,
            follows_feed: true,
        };
        Ok(Self { key: key.clone(), request })
    }

    /// Waits until the Pod status has an IP address.
    ///
    /// The kubelet reports the address only after it has started the sidecar. Rejecting the
    /// sidecar's first requests would cost a TLS handshake and a TokenReview for each retry.
    pub(super) async fn wait_for_pod_ip(&mut self, enrolment: &EnrolmentState) {
        let index = &enrolment.context.cache.index;
        loop {
            let ((), reads) = index.track(|view| self.request.reload(view));
            if !self.request.pod.addresses.is_empty() {
                return;
            }
            index.changed(reads).await;
        }
    }
}

/// Verifies the request's bearer token and returns the user it belongs to.
async fn authenticate_user(
    enrolment: &EnrolmentState,
    headers: &HeaderMap,
) -> Result<UserInfo, EnrolmentError> {
    let token = tokens::bearer_token(headers)?;
    let context = &enrolment.context;
    let now = runtime::clock::now();
    // Use a cached TokenReview only while the token's pod exists. Deleting a pod revokes its
    // tokens.
    let has_pod = |user: &UserInfo| {
        pod_from_token_claims(user).is_some_and(|key| get_cached_pod(context, &key).is_some())
    };
    if let Some(user) = enrolment.agent_reviews.get(token, now).filter(has_pod) {
        return Ok(user);
    }
    let user = review_token(&context.client, &enrolment.review_limiter, token).await?;
    if node_name_from_agent_token(&user, &context.arguments.namespace).is_some() {
        enrolment.agent_reviews.insert(token, user.clone(), now);
    }
    Ok(user)
}

/// An authenticated client of the feed: a node agent or a sidecar.
pub(super) enum AuthenticatedSubscriber {
    /// A node agent, identified by its node name.
    Agent(String),
    Sidecar(AuthenticatedPod),
}

/// The pods for which a stream of the feed may carry requests.
#[derive(Clone)]
pub(super) enum StreamOwner {
    Agent { node: String },
    Sidecar(PodName),
    Host(AuthenticatedHost),
}

impl StreamOwner {
    pub(super) fn runs_member_of(&self, pod: &Identity) -> bool {
        match self {
            Self::Agent { node } => is_run_by_agent(pod, node),
            Self::Sidecar(key) => pod.uid == key.uid,
            Self::Host(_) => false,
        }
    }

    /// Never returns unless this is a host.
    pub(super) async fn wait_until_token_is_replaced(&self, context: &Context) {
        match self {
            Self::Host(host) => host.wait_until_token_is_replaced(context).await,
            Self::Agent { .. } | Self::Sidecar(_) => std::future::pending().await,
        }
    }

    /// Returns whether this is a host whose GroupMember is deleted or has another token.
    pub(super) fn is_retired(&self, context: &Context) -> bool {
        matches!(self, Self::Host(host) if host.member(context).is_err())
    }
}

impl From<&AuthenticatedSubscriber> for StreamOwner {
    fn from(subscriber: &AuthenticatedSubscriber) -> Self {
        match subscriber {
            AuthenticatedSubscriber::Agent(node) => Self::Agent { node: node.clone() },
            AuthenticatedSubscriber::Sidecar(caller) => Self::Sidecar(caller.key.clone()),
        }
    }
}

fn is_run_by_agent(pod: &Identity, node: &str) -> bool {
    pod.kind == Kind::OnNode && pod.node.as_deref() == Some(node)
}

pub(super) async fn authenticate_subscriber(
    enrolment: &EnrolmentState,
    headers: &HeaderMap,
) -> Result<AuthenticatedSubscriber, EnrolmentError> {
    let context = &enrolment.context;
    let user = authenticate_user(enrolment, headers).await?;
    match node_name_from_agent_token(&user, &context.arguments.namespace) {
        Some(node) => Ok(AuthenticatedSubscriber::Agent(node)),
        None => AuthenticatedPod::from_authenticated_user(context, user, headers)
            .await
            .map(AuthenticatedSubscriber::Sidecar),
    }
}

/// Authenticates a node agent and returns the name of its node.
pub(super) async fn authenticate_agent(
    enrolment: &EnrolmentState,
    headers: &HeaderMap,
) -> Result<String, EnrolmentError> {
    let user = authenticate_user(enrolment, headers).await?;
    node_name_from_agent_token(&user, &enrolment.context.arguments.namespace)
        .ok_or_else(not_node_agent_error)
}

fn not_node_agent_error() -> EnrolmentError {
    let message =
        "requests for a pod without a sidecar must come from the agent on that pod's node";
    EnrolmentError::forbidden("NotItsNode", message)
}

/// Returns the pod on whose behalf a node agent sent the request. A header names the pod. Fails
/// unless this agent encrypts the pod's traffic.
async fn resolve_pod_for_agent(
    context: &Context,
    user: &UserInfo,
    pod_header: &HeaderValue,
    headers: &HeaderMap,
) -> Result<(PodName, Arc<Workload>), EnrolmentError> {
    let node = node_name_from_agent_token(user, &context.arguments.namespace)
        .ok_or_else(not_node_agent_error)?;
    let pod_header = pod_header.to_str().unwrap_or_default();
    let key: PodName = pod_header.parse().map_err(invalid_token_error)?;
    let pod = find_pod(context, &key).await?;
    if !is_run_by_agent(&pod, &node) {
        return Err(not_node_agent_error());
    }
    let reported_addresses = headers.get(POD_ADDRESSES).and_then(|it| it.to_str().ok());
    Ok((key, fill_missing_pod_ips(pod, reported_addresses.unwrap_or_default())))
}

/// Returns the node name from a node agent's token claims, or `None` if `user` is not a node agent.
fn node_name_from_agent_token(user: &UserInfo, namespace: &str) -> Option<String> {
    let account = format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{}", node_member::SERVICE_ACCOUNT);
    let nodes = user.extra.as_ref()?.get(NODE_NAME_CLAIM)?;
    (user.username.as_ref() == Some(&account)).then(|| nodes.first().cloned())?
}

/// Fills in missing pod IPs with the addresses that the node agent reported.
///
/// The Pod status has no IPs until the containers start, but the pod must enrol earlier.
fn fill_missing_pod_ips(mut pod: Arc<Workload>, addresses: &str) -> Arc<Workload> {
    if pod.addresses.is_empty() {
        let reported = addresses.split(',').filter_map(|address| address.parse().ok());
        Arc::make_mut(&mut pod).identity.addresses = reported.collect();
    }
    pod
}

/// Verifies the token with a TokenReview, after a local plausibility check. The API server rejects
/// tokens of deleted pods.
async fn review_token(
    client: &Client,
    limiter: &TokenReviewLimiter,
    token: &str,
) -> Result<UserInfo, EnrolmentError> {
    tokens::precheck_token_claims(token, runtime::clock::since_epoch())
        .map_err(invalid_token_error)?;
    let reviews: Api<TokenReview> = Api::all(client.clone());
    let review = TokenReview {
        spec: TokenReviewSpec {
            audiences: Some(vec![TOKEN_AUDIENCE.to_owned()]),
            token: Some(token.to_owned()),
        },
        ..TokenReview::default()
    };
    let response = limiter
        .run_with_permit(reviews.create(&PostParams::default(), &review))
        .await?
        .map_err(|error| {
            EnrolmentError::service_unavailable(format!("TokenReview request failed: {error}"))
        })?;
    let status = response.status.unwrap_or_default();
    if status.authenticated != Some(true) {
        return Err(invalid_token_error(
            status
                .error
                .unwrap_or_else(|| "the API server did not authenticate this token".to_owned()),
        ));
    }
    let mut audiences = status.audiences.iter().flatten();
    if !audiences.any(|audience| audience == TOKEN_AUDIENCE) {
        let message = format!("the token is not for the audience `{TOKEN_AUDIENCE}`");
        return Err(invalid_token_error(message));
    }
    Ok(status.user.unwrap_or_default())
}

fn pod_from_token_claims(user: &UserInfo) -> Option<PodName> {
    let claim = |name: &str| user.extra.as_ref()?.get(name)?.first().cloned();
    let account = user.username.as_ref()?.strip_prefix(SERVICE_ACCOUNT_PREFIX)?;
    Some(PodName {
        namespace: account.split_once(':')?.0.to_owned(),
        name: claim(POD_NAME_CLAIM)?,
        uid: claim(POD_UID_CLAIM)?,
    })
}

/// Returns the pod from the watch cache, if its UID matches and it has an IP address.
fn get_cached_pod(context: &Context, key: &PodName) -> Option<Arc<Workload>> {
    let pod = context.cache.index.read(|view| view.pod(&key.namespace, &key.name).cloned());
    pod.filter(|pod| pod.uid == key.uid && pod.pod.is_some() && !pod.addresses.is_empty())
}

/// Returns the pod from the watch cache, falling back to the API server because the cache may lag.
async fn find_pod(context: &Context, key: &PodName) -> Result<Arc<Workload>, EnrolmentError> {
    if let Some(pod) = get_cached_pod(context, key) {
        return Ok(pod);
    }
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &key.namespace);
    let found = pods.get_opt(&key.name).await.map_err(|error| {
        EnrolmentError::service_unavailable(format!(
            "cannot read the pod from the API server: {error}"
        ))
    })?;
    match found {
        Some(pod) if pod.metadata.uid.as_ref() == Some(&key.uid) => {
            Ok(Arc::new(Workload::from_pod(pod)))
        }
        _ => {
            let namespace = &key.namespace;
            let name = &key.name;
            let message = format!("the token's pod {namespace}/{name} no longer exists");
            Err(EnrolmentError::forbidden("PodGone", message))
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;

    use super::*;

    #[tokio::test]
    async fn rejects_malformed_token_without_calling_api_server() {
        let unresponsive: Router =
            Router::new().fallback(std::future::pending::<axum::http::StatusCode>);
        let client = Client::new(unresponsive, "default");
        let result = review_token(&client, &TokenReviewLimiter::default(), "nonsense").await;
        assert_eq!(result.expect_err("refused").reason, "TokenRejected");
    }

    fn user(name: &str, extra: &[(&str, &str)]) -> UserInfo {
        UserInfo {
            username: Some(name.to_owned()),
            extra: Some(
                extra
                    .iter()
                    .map(|(key, value)| ((*key).to_owned(), vec![(*value).to_owned()]))
                    .collect(),
            ),
            ..UserInfo::default()
        }
    }

    #[test]
    fn bound_pod_requires_service_account_with_pod_claims() {
        let claims = [(POD_NAME_CLAIM, "web-0"), (POD_UID_CLAIM, "1-2")];
        let found = pod_from_token_claims(&user("system:serviceaccount:shop:default", &claims));
        assert_eq!(
            found,
            Some(PodName {
                namespace: "shop".to_owned(),
                name: "web-0".to_owned(),
                uid: "1-2".to_owned(),
            })
        );
        for (name, claims) in [
            ("system:serviceaccount:shop:default", &claims[..1]),
            ("system:serviceaccount:shop", &claims[..]),
            ("system:node:shop:default", &claims[..]),
        ] {
            assert_eq!(pod_from_token_claims(&user(name, claims)), None, "{name}");
        }
    }

    #[test]
    fn agent_node_name_requires_agent_account_and_node_claim() {
        let on = [(NODE_NAME_CLAIM, "node-1")];
        let agent = "system:serviceaccount:getvpn-system:getvpn-node-agent";
        let node = |name: &str, claims: &[(&str, &str)]| {
            node_name_from_agent_token(&user(name, claims), "getvpn-system")
        };
        assert_eq!(node(agent, &on).as_deref(), Some("node-1"));
        assert_eq!(node(agent, &[]), None);
        let other = "system:serviceaccount:shop:getvpn-node-agent";
        assert_eq!(node(other, &on), None);
        assert_eq!(node("system:serviceaccount:getvpn-system:default", &on), None);
    }

    #[test]
    fn uses_reported_addresses_until_pod_status_has_ip() {
        let pod = fill_missing_pod_ips(Arc::default(), "10.1.0.3,fd00::3,nonsense");
        let addresses = pod.addresses.clone();
        assert_eq!(
            addresses,
            ["10.1.0.3", "fd00::3"].map(|it| it.parse::<IpAddr>().expect("an IP address"))
        );
        let known = fill_missing_pod_ips(pod.clone(), "10.9.9.9");
        assert_eq!(known, pod);
    }
}
