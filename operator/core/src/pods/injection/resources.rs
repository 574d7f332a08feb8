//! Defines the sidecar's default resource requests, and checks the sidecar's resources against
//! ResourceQuotas.

use std::borrow::Borrow;

use crds::v1alpha1::Resources;
use k8s_openapi::api::core::v1::{LimitRange, ResourceQuota};

/// Returns the default resource requests of the sidecar. A GroupMember can override them.
///
/// Without requests, a busy node can starve the sidecar of CPU for seconds. The delayed packets
/// then fail the receivers' time-based anti-replay check. CPU-based autoscaling also needs a CPU
/// request on every container.
pub fn default_sidecar_resources() -> Resources {
    let requests = [("cpu", "50m"), ("memory", "32Mi")];
    Resources {
        requests: requests.map(|(name, quantity)| (name.to_owned(), quantity.to_owned())).into(),
        ..Resources::default()
    }
}

/// Checks whether a ResourceQuota requires a request or limit that the sidecar omits. Such a quota
/// rejects pods with the sidecar. Returns a message that describes the conflict.
///
/// `specified` is the GroupMember's `sidecar.resources`. Quotas that apply only to some workloads,
/// such as those of one priority class, are ignored.
pub fn find_quota_conflict(
    specified: &Resources,
    quotas: &[impl Borrow<ResourceQuota>],
    limit_ranges: &[impl Borrow<LimitRange>],
) -> Option<String> {
    let default = default_sidecar_resources();
    let resources = if specified.is_empty() { &default } else { specified };
    let is_set = |kind: &str, name: &str| {
        let items = limit_ranges
            .iter()
            .flat_map(|range| &range.borrow().spec)
            .flat_map(|spec| &spec.limits);
        let mut defaults = items
            .flat_map(|item| if kind == "limits" { &item.default } else { &item.default_request });
        // Count a resource limit as a request too, because Kubernetes defaults a missing request to
        // the limit.
        resources.limits.contains_key(name)
            || (kind == "requests" && resources.requests.contains_key(name))
            || defaults.any(|defaults| defaults.contains_key(name))
    };
    quotas.iter().map(Borrow::borrow).find_map(|quota| {
        let spec = quota.spec.as_ref()?;
        let is_narrow = |scope: &String| !["NotBestEffort", "NotTerminating"].contains(&scope.as_str());
        if spec.scope_selector.is_some() || spec.scopes.iter().flatten().any(is_narrow) {
            return None;
        }
        let missing: Vec<String> = spec.hard.as_ref()?.keys()
            .map(|key| key.split_once('.').unwrap_or(("requests", key)))
            .filter(|(kind, name)| ["cpu", "memory"].contains(name) && !is_set(kind, name))
            .map(|(kind, name)| format!("`{kind}.{name}`"))
            .collect();
        (!missing.is_empty()).then(|| format!(
            "ResourceQuota `{}` rejects pods because the sidecar has no {}; add a LimitRange with defaults, set `sidecar.resources` in the GroupMember, or use node agents",
            quota.metadata.name.as_deref().unwrap_or_default(),
            missing.join(" and ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn quota_conflicts_only_if_nothing_sets_the_value() {
        let none = json!({});
        let limits = json!({ "hard": { "limits.cpu": "8", "pods": "9" } });
        let cpu = json!({ "limits": { "cpu": "1" } });
        for (quota, sidecar, defaults, missing) in [
            (&limits, &none, &none, Some("no `limits.cpu`;")),
            (&limits, &cpu, &none, None),
            (&limits, &none, &cpu["limits"], None),
            (&json!({ "hard": { "cpu": "8", "memory": "1Gi" } }), &none, &none, None),
            (
                &json!({ "hard": { "cpu": "8", "memory": "1Gi" } }),
                &cpu,
                &none,
                Some("no `requests.memory`;"),
            ),
            (&json!({ "hard": limits["hard"], "scopes": ["Terminating"] }), &none, &none, None),
        ] {
            let quota: ResourceQuota = from_value(json!({ "spec": quota })).expect("a quota");
            let range =
                json!({ "spec": { "limits": [{ "type": "Container", "default": defaults }] } });
            let range: LimitRange = from_value(range).expect("a range");
            let conflict = find_quota_conflict(
                &from_value(sidecar.clone()).expect("resources"),
                &[quota],
                &[range],
            );
            assert_eq!(conflict.is_some(), missing.is_some(), "{conflict:?}");
            assert!(conflict.unwrap_or_default().contains(missing.unwrap_or_default()));
        }
    }
}
