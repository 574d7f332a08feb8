//! Whether anybody looks after a namespace: without an operator conditions stay as they were, and new pods get no sidecar.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{Finding, Severity};

/// Seconds by which this machine's time and the cluster's may differ.
const MARGIN_SECONDS: i64 = 60;
/// How an operator is told of the namespaces that it looks after: as an argument, or by its environment.
const WATCHED: (&str, &str) = ("--watch-namespace", "GETVPN_WATCH_NAMESPACES");

/// What could be seen of operators.
#[derive(Clone, Debug, Default)]
pub struct Operators {
    /// Their pods; `None` when they may not be read.
    pub pods: Option<Vec<Pod>>,
    /// Their Leases; `None` when they may not be read.
    pub leases: Option<Vec<Lease>>,
}

impl Operators {
    /// What is wrong for a namespace at `now`, in seconds of UNIX time. What may not be read is taken for good.
    pub fn judge(&self, namespace: &str, now: i64) -> Option<Finding> {
        let found = |reason: &str, message: String, remedy: &str| {
            Some(Finding {
                severity: Severity::Error,
                object: format!("Namespace/{namespace}"),
                reason: reason.to_owned(),
                message: format!(
                    "{message}: conditions here may be old, and new pods may start without a sidecar, unencrypted"
                ),
                remedy: remedy.to_owned(),
            })
        };
        let leases = self.leases.as_deref().unwrap_or_default();
        let renewed = leases.iter().any(|lease| is_held(lease, now));
        if let Some(pods) = &self.pods {
            let ready: Vec<&Pod> = pods.iter().filter(|pod| is_ready(pod)).collect();
            if ready.is_empty() && !renewed {
                return found(
                    "NoOperator",
                    "no pod of the operator is ready".to_owned(),
                    "`kubectl get pods -A -l app.kubernetes.io/component=operator` shows what there is; install the chart, or scale deployment/getvpn-operator up",
                );
            }
            let watched: Vec<Vec<&str>> = ready.iter().map(|pod| watched(pod)).collect();
            let serves = |all: &Vec<&str>| all.is_empty() || all.contains(&namespace);
            if !ready.is_empty() && !watched.iter().any(serves) {
                let mut others = watched.concat();
                others.sort_unstable();
                others.dedup();
                return found(
                    "NotWatched",
                    format!("the operator looks after {} only", others.join(", ")),
                    "add the namespace to `watchNamespaces` of the chart",
                );
            }
        }
        let lease = leases.first().filter(|_| !renewed)?;
        let (place, name) = (lease.namespace().unwrap_or_default(), lease.name_any());
        found(
            "OperatorStopped",
            format!("nobody renews Lease {place}/{name}, so no operator acts"),
            &format!("`kubectl -n {place} logs deployment/getvpn-operator` says why"),
        )
    }
}

fn is_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && operator_core::group_member::pods::is_ready(pod)
}

/// Whether somebody has a Lease and renews it.
fn is_held(lease: &Lease, now: i64) -> bool {
    let Some(spec) = &lease.spec else {
        return false;
    };
    let lasts = i64::from(spec.lease_duration_seconds.unwrap_or_default()) + MARGIN_SECONDS;
    let renewed = spec.renew_time.as_ref().map(|time| time.0.as_second());
    spec.holder_identity
        .as_ref()
        .is_some_and(|holder| !holder.is_empty())
        && renewed.is_some_and(|renewed| now.saturating_sub(renewed) <= lasts)
}

/// The namespaces that an operator was told to look after; none for all.
fn watched(pod: &Pod) -> Vec<&str> {
    let (argument, variable) = WATCHED;
    let mut found = Vec::new();
    for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
        let mut arguments = container.args.iter().flatten();
        while let Some(one) = arguments.next() {
            let value = match one.strip_prefix(argument) {
                Some("") => arguments.next().map(String::as_str),
                Some(rest) => rest.strip_prefix('='),
                None => None,
            };
            found.extend(value);
        }
        if found.is_empty() {
            let environment = container.env.iter().flatten();
            let mut named = environment.filter(|one| one.name == variable);
            found.extend(named.find_map(|one| one.value.as_deref()));
        }
    }
    let all = found.into_iter().flat_map(|value| value.split(','));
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
        let found = Operators { pods, leases }.judge("shop", NOW);
        found.map(|finding| finding.reason)
    }

    #[test]
    fn a_namespace_without_an_operator_that_acts_is_told_from_one_where_nobody_may_look() {
        // 20 s and 5 minutes before.
        let held = || vec![lease(&json!("one"), "2023-11-14T22:13:00.000000Z")];
        let old = || vec![lease(&json!("one"), "2023-11-14T22:08:20.000000Z")];
        let given_up = || vec![lease(&Value::Null, "2023-11-14T22:13:00.000000Z")];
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
            (
                Some(vec![pod("False", &[])]),
                Some(old()),
                Some("NoOperator"),
            ),
            (Some(vec![]), Some(given_up()), Some("NoOperator")),
            (Some(runs()), Some(old()), Some("OperatorStopped")),
            (None, Some(given_up()), Some("OperatorStopped")),
        ] {
            let case = format!("{pods:?} {leases:?}");
            assert_eq!(reason(pods, leases).as_deref(), expected, "{case}");
        }
    }

    #[test]
    fn a_namespace_that_no_operator_was_told_to_look_after_is_found() {
        let with = |arguments: &[&[&str]]| {
            let pods = arguments.iter().map(|arguments| pod("True", arguments));
            reason(Some(pods.collect()), None)
        };
        let not_watched = Some("NotWatched".to_owned());
        assert_eq!(with(&[&["--watch-namespace=web,lan"]]), not_watched);
        assert_eq!(with(&[&["--watch-namespace", "shopping"]]), not_watched);
        assert_eq!(with(&[&["--watch-namespace=web,shop"]]), None);
        assert_eq!(
            with(&[&["--watch-namespace=web", "--watch-namespace=shop"]]),
            None
        );
        // Another one may.
        assert_eq!(with(&[&["--watch-namespace=web"], &["--log=info"]]), None);
    }
}
