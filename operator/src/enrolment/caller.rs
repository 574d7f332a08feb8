//! Authenticates enrolment requests by the caller's projected service account token.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use crds::enrolment::{ENFORCES_NETWORK_POLICIES, NEXT_HOPS};
use crds::node_member::{self, FOR_POD, POD_ADDRESSES, PodName};
use crds::pod::TOKEN_AUDIENCE;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::core::v1::{Pod, PodIP, PodStatus};
use kube::api::PostParams;
use kube::{Api, Client};
use operator_core::group_member::pods::{has_member_on_node, has_sidecar};
use operator_core::node_context::next_hops;

use super::tokens::{self, Judgements};
use super::{Enrolment, Refused};
use crate::context::Context;

/// Keys under which a TokenReview returns the claims of a bound token.
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const POD_UID: &str = "authentication.kubernetes.io/pod-uid";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
const SERVICE_ACCOUNT: &str = "system:serviceaccount:";

/// An authenticated pod.
pub(super) struct Caller {
    pub(super) key: PodName,
    /// The latest known Pod object.
    pub(super) pod: Arc<Pod>,
    /// The next-hop routers that the pod reported.
    pub(super) next_hops: Vec<IpAddr>,
    /// Whether the pod's member can enforce NetworkPolicies.
    pub(super) enforces_network_policies: bool,
    /// Whether the pod's member receives Services from the feed.
    pub(super) follows_feed: bool,
}

impl Caller {
    /// Authenticates the request's bearer token and returns the calling pod.
    pub(super) async fn of(enrolment: &Enrolment, headers: &HeaderMap) -> Result<Self, Refused> {
        let user = user(enrolment, headers).await?;
        Self::of_user(&enrolment.context, user, headers).await
    }

    async fn of_user(
        context: &Context,
        user: UserInfo,
        headers: &HeaderMap,
    ) -> Result<Self, Refused> {
        let (key, pod) = match headers.get(FOR_POD) {
            Some(named) => on_node(context, &user, named, headers).await?,
            None => {
                let key =
                    bound_pod(&user).ok_or_else(|| rejected("the token is not bound to a pod"))?;
                let pod = find(context, &key).await?;
                // Any pod can request a token for this audience, and the response gives access to
                // the group's keys.
                if has_member_on_node(&pod) {
                    return Err(no_agent());
                }
                if !has_sidecar(&pod) {
                    let message =
                        "the pod has no sidecar: no GroupMember selected it when it was created";
                    return Err(Refused::forbidden("NotSelected", message));
                }
                (key, pod)
            }
        };
        let listed = headers.get(NEXT_HOPS).and_then(|it| it.to_str().ok());
        let next_hops = listed.map(next_hops).unwrap_or_default();
        Ok(Self {
            key,
            pod,
            next_hops,
            enforces_network_policies: headers.contains_key(ENFORCES_NETWORK_POLICIES),
            follows_feed: headers.contains_key(crds::feed::PROTOCOL),
        })
    }

    /// Reloads the pod from the watch cache, because its labels determine its groups and
    /// NetworkPolicies.
    pub(super) fn refresh(&mut self, context: &Context) {
        if let Some(pod) = watched(context, &self.key) {
            self.pod = pod;
        }
    }
}

/// Verifies the request's bearer token and returns the user it belongs to.
async fn user(enrolment: &Enrolment, headers: &HeaderMap) -> Result<UserInfo, Refused> {
    let token = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.strip_prefix("Bearer "))
        .ok_or_else(|| rejected("the request has no `Authorization: Bearer TOKEN`"))?;
    let (context, now) = (&enrolment.context, runtime::clock::now());
    // A token is revoked when its pod is deleted.
    let has_pod =
        |user: &UserInfo| bound_pod(user).is_some_and(|key| watched(context, &key).is_some());
    if let Some(user) = enrolment.agent_reviews.get(token, now).filter(has_pod) {
        return Ok(user);
    }
    let user = review(&context.client, &enrolment.judgements, token).await?;
    if node_of_agent(&user, &context.arguments.namespace).is_some() {
        enrolment.agent_reviews.insert(token, user.clone(), now);
    }
    Ok(user)
}

/// An authenticated feed subscriber: a node agent or a sidecar.
pub(super) enum Peer {
    /// The agent of the node with this name.
    Agent(String),
    Sidecar(Caller),
}

pub(super) async fn peer(enrolment: &Enrolment, headers: &HeaderMap) -> Result<Peer, Refused> {
    let (context, user) = (&enrolment.context, user(enrolment, headers).await?);
    match node_of_agent(&user, &context.arguments.namespace) {
        Some(node) => Ok(Peer::Agent(node)),
        None => Caller::of_user(context, user, headers)
            .await
            .map(Peer::Sidecar),
    }
}

/// Authenticates a node agent and returns the name of its node.
pub(super) async fn agent(enrolment: &Enrolment, headers: &HeaderMap) -> Result<String, Refused> {
    let user = user(enrolment, headers).await?;
    node_of_agent(&user, &enrolment.context.arguments.namespace).ok_or_else(no_agent)
}

fn no_agent() -> Refused {
    let message =
        "requests for a pod without a sidecar must come from the agent on that pod's node";
    Refused::forbidden("NotItsNode", message)
}

/// Returns the pod on whose behalf a node agent sends the request. Fails unless that agent runs the
/// pod's member.
async fn on_node(
    context: &Context,
    user: &UserInfo,
    named: &HeaderValue,
    headers: &HeaderMap,
) -> Result<(PodName, Arc<Pod>), Refused> {
    let node = node_of_agent(user, &context.arguments.namespace).ok_or_else(no_agent)?;
    let named = named.to_str().unwrap_or_default();
    let key: PodName = named.parse().map_err(rejected)?;
    let pod = find(context, &key).await?;
    let spec = pod.spec.as_ref();
    let is_its =
        has_member_on_node(&pod) && spec.is_some_and(|spec| spec.node_name.as_ref() == Some(&node));
    if !is_its {
        return Err(no_agent());
    }
    let said = headers.get(POD_ADDRESSES).and_then(|it| it.to_str().ok());
    Ok((key, with_addresses(pod, said.unwrap_or_default())))
}

/// Returns the node name from a node agent's token claims, or `None` if `user` is not a node agent.
fn node_of_agent(user: &UserInfo, namespace: &str) -> Option<String> {
    let account = format!(
        "{SERVICE_ACCOUNT}{namespace}:{}",
        node_member::SERVICE_ACCOUNT
    );
    let nodes = user.extra.as_ref()?.get(NODE_NAME)?;
    (user.username.as_ref() == Some(&account)).then(|| nodes.first().cloned())?
}

/// Fills in the pod IPs reported by the node agent if the Pod status has none. The API server
/// learns them only when the containers start, and the member must enrol before that.
fn with_addresses(pod: Arc<Pod>, addresses: &str) -> Arc<Pod> {
    let status = pod.status.clone().unwrap_or_default();
    if status.pod_ip.is_some() {
        return pod;
    }
    let addresses = addresses.split(',').filter_map(|it| it.parse().ok());
    let addresses: Vec<IpAddr> = addresses.collect();
    let ips = addresses.iter().map(|ip| PodIP { ip: ip.to_string() });
    let mut pod = Pod::clone(&pod);
    pod.status = Some(PodStatus {
        pod_ip: addresses.first().map(ToString::to_string),
        pod_ips: Some(ips.collect()),
        ..status
    });
    Arc::new(pod)
}

fn rejected(message: impl Into<String>) -> Refused {
    Refused::new(StatusCode::UNAUTHORIZED, "TokenRejected", message)
}

/// Verifies the token with a TokenReview, after a local plausibility check. The API server rejects
/// tokens of deleted pods.
async fn review(
    client: &Client,
    judgements: &Judgements,
    token: &str,
) -> Result<UserInfo, Refused> {
    tokens::check(token, runtime::clock::since_epoch()).map_err(rejected)?;
    let reviews: Api<TokenReview> = Api::all(client.clone());
    let review = TokenReview {
        spec: TokenReviewSpec {
            audiences: Some(vec![TOKEN_AUDIENCE.to_owned()]),
            token: Some(token.to_owned()),
        },
        ..TokenReview::default()
    };
    let answer = judgements
        .in_turn(reviews.create(&PostParams::default(), &review))
        .await?
        .map_err(|error| Refused::not_ready(format!("TokenReview request failed: {error}")))?;
    let status = answer.status.unwrap_or_default();
    if status.authenticated != Some(true) {
        return Err(rejected(status.error.unwrap_or_else(|| {
            "the API server did not authenticate this token".to_owned()
        })));
    }
    let mut audiences = status.audiences.iter().flatten();
    if !audiences.any(|audience| audience == TOKEN_AUDIENCE) {
        let message = format!("the token is not for the audience `{TOKEN_AUDIENCE}`");
        return Err(rejected(message));
    }
    Ok(status.user.unwrap_or_default())
}

fn bound_pod(user: &UserInfo) -> Option<PodName> {
    let claim = |name: &str| user.extra.as_ref()?.get(name)?.first().cloned();
    let account = user.username.as_ref()?.strip_prefix(SERVICE_ACCOUNT)?;
    Some(PodName {
        namespace: account.split_once(':')?.0.to_owned(),
        name: claim(POD_NAME)?,
        uid: claim(POD_UID)?,
    })
}

fn is(pod: &Pod, key: &PodName) -> bool {
    pod.metadata.uid.as_ref() == Some(&key.uid)
}

/// Returns the pod from the watch cache, if its UID matches and it has an IP address.
fn watched(context: &Context, key: &PodName) -> Option<Arc<Pod>> {
    let pod = context.stores.pods.get(&key.namespace, &key.name)?;
    let has_address = pod.status.as_ref()?.pod_ip.is_some();
    (is(&pod, key) && has_address).then_some(pod)
}

/// Returns the pod from the watch cache, falling back to the API server because the cache may lag.
async fn find(context: &Context, key: &PodName) -> Result<Arc<Pod>, Refused> {
    if let Some(pod) = watched(context, key) {
        return Ok(pod);
    }
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &key.namespace);
    let found = pods
        .get_opt(&key.name)
        .await
        .map_err(|error| Refused::not_ready(format!("cannot read the pod: {error}")))?;
    match found {
        Some(pod) if is(&pod, key) => Ok(Arc::new(pod)),
        _ => {
            let (namespace, name) = (&key.namespace, &key.name);
            let message = format!("the token's pod {namespace}/{name} no longer exists");
            Err(Refused::forbidden("PodGone", message))
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;

    use super::*;

    #[tokio::test]
    async fn what_can_be_no_token_of_a_pod_is_refused_without_the_api_server() {
        let silent: Router = Router::new().fallback(std::future::pending::<StatusCode>);
        let client = Client::new(silent, "default");
        let refused = review(&client, &Judgements::default(), "nonsense").await;
        assert_eq!(refused.expect_err("refused").reason, "TokenRejected");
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
    fn only_a_service_account_bound_to_a_pod_is_a_pod() {
        let claims = [(POD_NAME, "web-0"), (POD_UID, "1-2")];
        let found = bound_pod(&user("system:serviceaccount:shop:default", &claims));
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
            assert_eq!(bound_pod(&user(name, claims)), None, "{name}");
        }
    }

    #[test]
    fn only_the_agents_account_speaks_for_pods_and_for_those_of_its_node() {
        let on = [(NODE_NAME, "node-1")];
        let agent = "system:serviceaccount:getvpn-system:getvpn-node-agent";
        let node = |name: &str, claims: &[(&str, &str)]| {
            node_of_agent(&user(name, claims), "getvpn-system")
        };
        assert_eq!(node(agent, &on).as_deref(), Some("node-1"));
        assert_eq!(node(agent, &[]), None);
        let other = "system:serviceaccount:shop:getvpn-node-agent";
        assert_eq!(node(other, &on), None);
        assert_eq!(
            node("system:serviceaccount:getvpn-system:default", &on),
            None
        );
    }

    #[test]
    fn a_pod_has_the_addresses_of_its_node_until_the_api_server_knows_them() {
        let pod = with_addresses(Arc::default(), "10.1.0.3,fd00::3,nonsense");
        let addresses = operator_core::group_member::pods::addresses(&pod);
        assert_eq!(
            addresses,
            ["10.1.0.3", "fd00::3"].map(|it| it.parse::<IpAddr>().expect("an IP address"))
        );
        let known = with_addresses(pod.clone(), "10.9.9.9");
        assert_eq!(known, pod);
    }
}
