//! Waits until the API server's admission plugins have discovered the GroupMember CRD.
//!
//! The plugins look for new CRDs every 30 seconds. Until they find the getvpn CRDs, they reject all
//! pods in injection-enabled namespaces. They also reject owner references to GetVpnGroups. The
//! operator stays unready during this time, so `helm install --wait` returns only when pods can be
//! created.
//!
//! To test for discovery, the operator creates a Lease in dry-run mode. The Lease triggers an
//! admission policy from the Helm chart. That policy takes GroupMembers as parameters, so it fails
//! until the CRD is discovered.
//!
//! This test reaches only one API server. If the cluster has several, the operator waits for the
//! whole 30-second interval instead.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{ListParams, PostParams};
use kube::{Api, Client};
use operator_core::key_server::build::build_group_owner_reference;
use operator_core::rbac;

/// Maximum time for an API server to discover a new CRD. This is the 30-second discovery interval,
/// plus a margin for serving and listing the new resource.
const MAX_DISCOVERY_DELAY: Duration = Duration::from_secs(35);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive dry-run requests that must succeed before the CRD counts as discovered.
///
/// An admission policy rejects these requests while the CRD is undiscovered. However, the policy
/// takes about a second to become active. A single request could succeed during that gap.
const REQUIRED_PROBE_SUCCESSES: u32 = 2;
/// Name of the Lease that is created in dry-run mode to test CRD discovery. An admission policy in
/// the Helm chart matches this name.
const PROBE_LEASE_NAME: &str = "getvpn-definitions";

/// Waits until the API server's admission plugins have discovered the GroupMember CRD. Assumes
/// discovery once the CRD is older than `MAX_DISCOVERY_DELAY`.
///
/// `namespace` is the operator's namespace.
pub async fn wait_until_discovered(client: &Client, namespace: &str) {
    let crd_api: Api<CustomResourceDefinition> = Api::all(client.clone());
    let mut successes = 0;
    loop {
        match crd_api.get_opt(rbac::GROUP_MEMBER_CRD).await {
            Ok(crd) => {
                if let Some(established) = crd.as_ref().and_then(crd_established_time) {
                    if remaining_discovery_delay(established, runtime::clock::since_epoch())
                        .is_zero()
                    {
                        return;
                    }
                    let discovered = probe_crd_discovery(client, namespace).await;
                    successes = if discovered { successes + 1 } else { 0 };
                    if successes == REQUIRED_PROBE_SUCCESSES {
                        return;
                    }
                }
            }
            // Stop waiting if RBAC forbids reading the CRD, as a custom role might. At worst, pod
            // creation fails briefly and is retried.
            Err(kube::Error::Api(status)) if status.code == 403 => {
                tracing::debug!("no permission to read the GroupMember CRD");
                return;
            }
            Err(error) => tracing::warn!(%error, "cannot read the GroupMember CRD"),
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Sends a dry-run request to test whether the admission plugins have discovered the GroupMember
/// and GetVpnGroup CRDs. Returns `false` unless the cluster has exactly one API server.
async fn probe_crd_discovery(client: &Client, namespace: &str) -> bool {
    if !has_single_api_server(client).await {
        return false;
    }
    let leases: Api<Lease> = Api::namespaced(client.clone(), namespace);
    let lease = Lease {
        metadata: ObjectMeta {
            name: Some(PROBE_LEASE_NAME.to_owned()),
            owner_references: Some(vec![OwnerReference {
                controller: None,
                ..build_group_owner_reference(PROBE_LEASE_NAME, PROBE_LEASE_NAME)
            }]),
            ..ObjectMeta::default()
        },
        spec: None,
    };
    let parameters = PostParams { dry_run: true, field_manager: None };
    match leases.create(&parameters, &lease).await {
        Ok(_) => true,
        Err(error) => {
            tracing::debug!(%error, "the API server does not use GroupMembers in admission policies yet");
            false
        }
    }
}

/// Returns whether the `kubernetes` Service has exactly one endpoint, so that all requests reach
/// the same API server.
async fn has_single_api_server(client: &Client) -> bool {
    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    let selector = ListParams::default().labels("kubernetes.io/service-name=kubernetes");
    let Ok(slices) = slices.list(&selector).await else {
        return false;
    };
    let endpoints = slices.items.iter().flat_map(|slice| &slice.endpoints);
    endpoints.flat_map(|endpoint| &endpoint.addresses).count() == 1
}

/// Returns the time at which the CRD became `Established`, measured from the Unix epoch.
fn crd_established_time(crd: &CustomResourceDefinition) -> Option<Duration> {
    let conditions = crd.status.as_ref()?.conditions.as_ref()?;
    let established = conditions
        .iter()
        .find(|condition| condition.type_ == "Established" && condition.status == "True")?;
    let since = established.last_transition_time.as_ref()?.0.as_second();
    u64::try_from(since).ok().map(Duration::from_secs)
}

/// Returns the remaining time to wait for CRD discovery. The result is at most
/// `MAX_DISCOVERY_DELAY`, even with clock skew.
fn remaining_discovery_delay(established: Duration, now: Duration) -> Duration {
    MAX_DISCOVERY_DELAY.saturating_sub(now.saturating_sub(established))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn waits_35_seconds_after_crd_is_established() {
        let crd = |status: &str| -> CustomResourceDefinition {
            let crd = json!({
                "metadata": { "name": rbac::GROUP_MEMBER_CRD },
                "spec": {
                    "group": "getvpn.dev", "scope": "Namespaced", "versions": [],
                    "names": { "kind": "GroupMember", "plural": "groupmembers" },
                },
                "status": { "conditions": [{
                    "type": "Established", "status": status, "lastTransitionTime": "1970-01-01T00:01:40Z",
                }] },
            });
            serde_json::from_value(crd).expect("a definition")
        };
        assert_eq!(crd_established_time(&crd("False")), None);
        let since = crd_established_time(&crd("True")).expect("served");
        let at = |second| remaining_discovery_delay(since, Duration::from_secs(second)).as_secs();
        assert_eq!([at(0), at(100), at(120), at(135), at(5000)], [35, 35, 15, 0, 0]);
    }
}
