//! Pods that are not there: because nobody wants them now, or because the API server refuses them.

use operator_core::group_member::selector::SELECTOR_FITS_NO_POD;

use super::{Facts, Finding, about, named};

/// Findings about pods that do not exist. A selector without pods is in order where a workload would make some.
pub(super) fn diagnose(facts: &Facts, findings: &mut Vec<Finding>) {
    findings.retain(|finding| {
        let mut members = facts.resources.iter();
        let member = members.find(|object| named(object) == finding.object);
        finding.reason != SELECTOR_FITS_NO_POD || !member.is_some_and(|it| has_to_come(facts, it))
    });
    for (set, message) in &facts.refused {
        let message = format!("its pods, the key servers, are refused: {message}");
        let remedy = "raise the quota of the namespace, or change what is named; the pods are then created by themselves";
        about(format!("StatefulSet/{set}"), findings).error("FailedCreate", &message, remedy);
    }
}

/// Whether pods that a GroupMember chooses are still to come.
fn has_to_come(facts: &Facts, member: &serde_json::Value) -> bool {
    let Some(wanted) = member["spec"]["podSelector"]["matchLabels"].as_object() else {
        return false;
    };
    facts.to_come.iter().any(|labels| {
        let mut wanted = wanted.iter();
        wanted.all(|(label, value)| labels.get(label).map(String::as_str) == value.as_str())
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::super::diagnose;
    use super::*;

    #[test]
    fn a_selector_without_pods_is_in_order_while_a_workload_is_scaled_to_none() {
        let member = json!({
            "kind": "GroupMember",
            "metadata": {"name": "web"},
            "spec": {"podSelector": {"matchLabels": {"app": "web"}}},
            "status": {"conditions": [{
                "type": "NoMatchingPods", "status": "True", "reason": SELECTOR_FITS_NO_POD, "message": "no pod",
            }]},
        });
        let found = |labels: &[(&str, &str)]| {
            let own = |(label, value): &(&str, &str)| ((*label).to_owned(), (*value).to_owned());
            diagnose(&Facts {
                resources: vec![member.clone()],
                to_come: vec![labels.iter().map(own).collect::<BTreeMap<_, _>>()],
                ..Facts::default()
            })
        };
        assert_eq!(found(&[("app", "wbe")]).len(), 1);
        assert_eq!(found(&[("app", "web"), ("tier", "front")]), []);
    }

    #[test]
    fn a_quota_that_keeps_key_servers_away_is_named() {
        let refusal = "pods \"wan-ks-0\" is forbidden: exceeded quota: cores";
        let found = diagnose(&Facts {
            refused: vec![("wan-ks".to_owned(), refusal.to_owned())],
            ..Facts::default()
        });
        assert_eq!(found[0].object, "StatefulSet/wan-ks");
        assert!(found[0].message.contains("exceeded quota"), "{found:?}");
    }
}
