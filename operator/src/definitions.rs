//! Whether the API server judges pods by GroupMembers yet.
//!
//! Its admission plug-ins look for new kinds every 30 seconds. Until they know GroupMembers they refuse every pod in a
//! namespace with injection, and owner references to groups. An operator that is ready only then lets `helm install --wait`
//! end when pods can be made.
//!
//! It asks: the chart has an admission policy for a Lease that nobody ever makes, with GroupMembers as its parameters. Several
//! API servers look at different moments, and only one of them answers: then all that helps is to wait as long as it can take.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{ListParams, PostParams};
use kube::{Api, Client};
use operator_core::key_server::build::owner;
use operator_core::rbac;

/// How long after its definition a kind is known everywhere: the period of the API server, and moments until it serves the
/// kind and has listed its objects.
const KNOWN_AFTER: Duration = Duration::from_secs(35);
const RETRY: Duration = Duration::from_secs(1);
/// A new policy holds after a second: one answer may be older.
const ANSWERS: u32 = 2;
/// Name of the Lease that the policy is for.
const QUESTION: &str = "getvpn-definitions";

/// Waits until GroupMembers are known: as the API server says, or because they were defined long ago. `namespace` is the
/// operator's own.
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
            // Roles made by hand may lack the right. Then pods are refused for a moment, and made again.
            Err(kube::Error::Api(status)) if status.code == 403 => {
                tracing::debug!("no permission to read the definition of GroupMembers");
                return;
            }
            Err(error) => tracing::warn!(%error, "the definition of GroupMembers cannot be read"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Whether the one API server that there is knows GroupMembers and groups where it judges other objects. Nothing is made.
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

/// Whether requests go to one API server, whichever connection they take.
async fn is_alone(client: &Client) -> bool {
    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    let own = ListParams::default().labels("kubernetes.io/service-name=kubernetes");
    let Ok(slices) = slices.list(&own).await else {
        return false;
    };
    let endpoints = slices.items.iter().flat_map(|slice| &slice.endpoints);
    endpoints.flat_map(|endpoint| &endpoint.addresses).count() == 1
}

/// Since when the API server serves the kind, in time since 1970.
fn established(definition: &CustomResourceDefinition) -> Option<Duration> {
    let conditions = definition.status.as_ref()?.conditions.as_ref()?;
    let established = conditions
        .iter()
        .find(|condition| condition.type_ == "Established" && condition.status == "True")?;
    let since = established.last_transition_time.as_ref()?.0.as_second();
    u64::try_from(since).ok().map(Duration::from_secs)
}

/// How long to wait still. Clocks may differ: never longer than if it had been defined now.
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
