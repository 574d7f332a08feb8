//! Waits until the API server's admission plugins have discovered the GroupMember CRD.
//!
//! The plugins refresh their discovery data every 30 seconds. Until then, they reject every pod in
//! a namespace with injection, as well as owner references to groups. The operator delays its
//! readiness so that `helm install --wait` returns only when pods can be created.
//!
//! To detect discovery, the operator creates a Lease in dry-run mode. The chart has an admission
//! policy for that Lease with GroupMembers as its parameters. Multiple API servers refresh at
//! different times and a probe reaches only one, so in that case the operator waits for the full
//! interval.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{ListParams, PostParams};
use kube::{Api, Client};
use operator_core::key_server::build::owner;
use operator_core::rbac;

/// Time after which every API server has discovered a new CRD: the 30-second refresh interval, plus
/// a margin for serving and listing the resource.
const KNOWN_AFTER: Duration = Duration::from_secs(35);
const RETRY: Duration = Duration::from_secs(1);
/// Number of consecutive probes that must succeed. A new admission policy takes a second to apply,
/// so a single success may predate it.
const ANSWERS: u32 = 2;
/// Name of the dry-run Lease that the chart's admission policy matches.
const QUESTION: &str = "getvpn-definitions";

/// Waits until probes show that the GroupMember CRD was discovered, or until the CRD is older than
/// `MAX_DISCOVERY_DELAY`. `namespace` is the operator's namespace.
pub async fn known(client: &Client, namespace: &str) {
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    let mut answers = 0;
    loop {
        match definitions.get_opt(rbac::MEMBER_DEFINITION).await {
            Ok(definition) => {
                if let Some(established) = definition.as_ref().and_then(established) {
                    if left(established, runtime::clock::since_epoch()).is_zero() {
                        return;
                    }
                    let judged = is_judged(client, namespace).await;
                    answers = if judged { answers + 1 } else { 0 };
                    if answers == ANSWERS {
                        return;
                    }
                }
            }
            // Custom RBAC roles may lack this permission. Skip the wait: pods are rejected only
            // briefly, and their creation is retried.
            Err(kube::Error::Api(status)) if status.code == 403 => {
                tracing::debug!("no permission to read the GroupMember CRD");
                return;
            }
            Err(error) => tracing::warn!(%error, "cannot read the GroupMember CRD"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Returns whether the admission plugins have discovered GroupMember and GetVpnGroup, using a
/// dry-run create. Returns `false` unless the cluster has exactly one API server.
async fn is_judged(client: &Client, namespace: &str) -> bool {
    if !is_alone(client).await {
        return false;
    }
    let leases: Api<Lease> = Api::namespaced(client.clone(), namespace);
    let question = Lease {
        metadata: ObjectMeta {
            name: Some(QUESTION.to_owned()),
            owner_references: Some(vec![OwnerReference {
                controller: None,
                ..owner(QUESTION, QUESTION)
            }]),
            ..ObjectMeta::default()
        },
        spec: None,
    };
    let parameters = PostParams {
        dry_run: true,
        field_manager: None,
    };
    match leases.create(&parameters, &question).await {
        Ok(_) => true,
        Err(error) => {
            tracing::debug!(%error, "the API server does not use GroupMembers in admission policies yet");
            false
        }
    }
}

/// Returns whether the `kubernetes` Service has exactly one endpoint, so that all requests reach
/// the same API server.
async fn is_alone(client: &Client) -> bool {
    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    let own = ListParams::default().labels("kubernetes.io/service-name=kubernetes");
    let Ok(slices) = slices.list(&own).await else {
        return false;
    };
    let endpoints = slices.items.iter().flat_map(|slice| &slice.endpoints);
    endpoints.flat_map(|endpoint| &endpoint.addresses).count() == 1
}

/// Returns when the CRD became `Established`, as a duration since the Unix epoch.
fn established(definition: &CustomResourceDefinition) -> Option<Duration> {
    let conditions = definition.status.as_ref()?.conditions.as_ref()?;
    let established = conditions
        .iter()
        .find(|condition| condition.type_ == "Established" && condition.status == "True")?;
    let since = established.last_transition_time.as_ref()?.0.as_second();
    u64::try_from(since).ok().map(Duration::from_secs)
}

/// Returns the remaining wait time. Even with clock skew, it never exceeds `MAX_DISCOVERY_DELAY`.
fn left(established: Duration, now: Duration) -> Duration {
    KNOWN_AFTER.saturating_sub(now.saturating_sub(established))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_kind_is_known_half_a_minute_after_it_is_served() {
        let definition = |status: &str| -> CustomResourceDefinition {
            let definition = json!({
                "metadata": { "name": rbac::MEMBER_DEFINITION },
                "spec": {
                    "group": "getvpn.dev", "scope": "Namespaced", "versions": [],
                    "names": { "kind": "GroupMember", "plural": "groupmembers" },
                },
                "status": { "conditions": [{
                    "type": "Established", "status": status, "lastTransitionTime": "1970-01-01T00:01:40Z",
                }] },
            });
            serde_json::from_value(definition).expect("a definition")
        };
        assert_eq!(established(&definition("False")), None);
        let since = established(&definition("True")).expect("served");
        let at = |second| left(since, Duration::from_secs(second)).as_secs();
        assert_eq!(
            [at(0), at(100), at(120), at(135), at(5000)],
            [35, 35, 15, 0, 0]
        );
    }
}
