//! Checks that a running operator watches the namespace. Otherwise status conditions become stale
//! and new pods get no sidecar.

use crds::v1alpha1::{Problem, Severity};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::health::MAX_CLOCK_SKEW_SECONDS;

/// Reason of the finding that the running operators watch only other namespaces.
pub const REASON_NOT_WATCHED: &str = "NotWatched";

/// The flag and the environment variable that restrict an operator to some namespaces.
const WATCH_NAMESPACE_FLAG_AND_ENV: (&str, &str) = ("--watch-namespace", "GETVPN_WATCH_NAMESPACES");

/// The operator's pods and leader election Leases. RBAC may hide them from the user.
#[derive(Clone, Debug, Default)]
pub struct OperatorObjects {
    /// Operator pods; `None` if the user lacks permission to list them.
    pub pods: Option<Vec<Pod>>,
    /// Leader election Leases; `None` if the user lacks permission to list them.
    pub leases: Option<Vec<Lease>>,
}

impl OperatorObjects {
    /// Returns a finding if no operator manages `namespace`. `now` is the Unix time in seconds.
    /// Pods and Leases that cannot be listed are assumed to be healthy.
    pub fn check(&self, namespace: &str, now: i64) -> Option<Problem> {
        let error = |reason: &str, message: String, remedy: &str| {
            let message = format!(
                "{message}: conditions may be stale, and new pods are refused or start without a member, unencrypted"
            );
            Some(Problem::new(
                Severity::Error,
                format!("Namespace/{namespace}"),
                reason,
                message,
                remedy,
            ))
        };
        let leases = self.leases.as_deref().unwrap_or_default();
        let renewed = leases.iter().any(|lease| is_lease_held(lease, now));
        if let Some(pods) = &self.pods {
            let ready: Vec<&Pod> = pods.iter().filter(|pod| is_ready(pod)).collect();
            if ready.is_empty() && !renewed {
                return error(
                    "NoOperator",
                    "no operator pod is ready".to_owned(),
                    "`kubectl get pods -A -l app.kubernetes.io/component=operator` lists the pods; install the chart, or scale deployment/getvpn-operator up",
                );
            }
            let watched: Vec<Vec<&str>> = ready.iter().map(|pod| watched_namespaces(pod)).collect();
            let serves = |all: &Vec<&str>| all.is_empty() || all.contains(&namespace);
            if !ready.is_empty() && !watched.iter().any(serves) {
                let mut others = watched.concat();
                others.sort_unstable();
                others.dedup();
                return error(
                    REASON_NOT_WATCHED,
                    format!("the operator watches only {}", others.join(", ")),
                    "add the namespace to `watchNamespaces` of the chart",
                );
            }
        }
        let lease = leases.first().filter(|_| !renewed)?;
        let lease_namespace = lease.namespace().unwrap_or_default();
        let name = lease.name_any();
        error(
            "OperatorStopped",
            format!(
                "Lease {lease_namespace}/{name} is not being renewed, so no operator is active"
            ),
            &format!(
                "`kubectl -n {lease_namespace} logs deployment/getvpn-operator` shows the cause"
            ),
        )
    }
}

fn is_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none()
        && operator_core::resources::group_member::pods::is_ready(pod)
}

/// Returns whether a Lease has a holder and has not expired.
fn is_lease_held(lease: &Lease, now: i64) -> bool {
    let Some(spec) = &lease.spec else {
        return false;
    };
    let duration =
        i64::from(spec.lease_duration_seconds.unwrap_or_default()) + MAX_CLOCK_SKEW_SECONDS;
    let renewed = spec.renew_time.as_ref().map(|time| time.0.as_second());
    spec.holder_identity.as_ref().is_some_and(|holder| !holder.is_empty())
        && renewed.is_some_and(|renewed| now.saturating_sub(renewed) <= duration)
}

/// Returns the namespaces that an operator watches. An empty list means all namespaces.
fn watched_namespaces(pod: &Pod) -> Vec<&str> {
    let (flag, variable) = WATCH_NAMESPACE_FLAG_AND_ENV;
    let mut values = Vec::new();
    for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
        let mut arguments = container.args.iter().flatten();
        while let Some(argument) = arguments.next() {
            let value = match argument.strip_prefix(flag) {
                Some("") => arguments.next().map(String::as_str),
                Some(rest) => rest.strip_prefix('='),
                None => None,
            };
            values.extend(value);
        }
        if values.is_empty() {
            let environment = container.env.iter().flatten();
            let mut named = environment.filter(|entry| entry.name == variable);
            values.extend(named.find_map(|entry| entry.value.as_deref()));
        }
    }
    let all = values.into_iter().flat_map(|value| value.split(','));
    all.filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const NOW: i64 = 1_700_000_000;

    fn pod(ready: &str, arguments: &[&str]) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "getvpn-operator-0"},
            "spec": {"containers": [{"name": "operator", "args": arguments}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        }))
        .expect("a pod")
    }

    fn lease(holder: &Value, renewed: &str) -> Lease {
        serde_json::from_value(json!({
            "metadata": {"name": "getvpn-operator", "namespace": "getvpn-system"},
            "spec": {"holderIdentity": holder, "leaseDurationSeconds": 15, "renewTime": renewed},
        }))
        .expect("a Lease")
    }

    fn reason(pods: Option<Vec<Pod>>, leases: Option<Vec<Lease>>) -> Option<String> {
        let finding = OperatorObjects { pods, leases }.check("shop", NOW);
        finding.map(|finding| finding.reason)
    }

    #[test]
    fn an_inactive_operator_is_distinguished_from_missing_permissions() {
        // Renewed 20 s and 5 minutes before `NOW`.
        let held = || vec![lease(&json!("one"), "2023-11-14T22:13:00.000000Z")];
        let old = || vec![lease(&json!("one"), "2023-11-14T22:08:20.000000Z")];
        let released = || vec![lease(&Value::Null, "2023-11-14T22:13:00.000000Z")];
        let runs = || vec![pod("True", &[])];
        for (pods, leases, expected) in [
            (Some(runs()), Some(held()), None),
            (Some(runs()), None, None),
            (None, Some(held()), None),
            (None, None, None),
            // One replica without leader election, or an operator that runs elsewhere.
            (Some(runs()), Some(vec![]), None),
            (Some(vec![]), Some(held()), None),
            (Some(vec![]), None, Some("NoOperator")),
            (Some(vec![pod("False", &[])]), Some(old()), Some("NoOperator")),
            (Some(vec![]), Some(released()), Some("NoOperator")),
            (Some(runs()), Some(old()), Some("OperatorStopped")),
            (None, Some(released()), Some("OperatorStopped")),
        ] {
            let case = format!("{pods:?} {leases:?}");
            assert_eq!(reason(pods, leases).as_deref(), expected, "{case}");
        }
    }

    #[test]
    fn a_namespace_that_no_operator_watches_is_reported() {
        let with = |arguments: &[&[&str]]| {
            let pods = arguments.iter().map(|arguments| pod("True", arguments));
            reason(Some(pods.collect()), None)
        };
        let not_watched = Some("NotWatched".to_owned());
        assert_eq!(with(&[&["--watch-namespace=web,lan"]]), not_watched);
        assert_eq!(with(&[&["--watch-namespace", "shopping"]]), not_watched);
        assert_eq!(with(&[&["--watch-namespace=web,shop"]]), None);
        assert_eq!(with(&[&["--watch-namespace=web", "--watch-namespace=shop"]]), None);
        // A second operator watches all namespaces.
        assert_eq!(with(&[&["--watch-namespace=web"], &["--log=info"]]), None);
    }
}
