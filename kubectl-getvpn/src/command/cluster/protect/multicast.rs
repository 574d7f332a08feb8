//! `protect --multicast`, which adds a SecurityAssociation of its own. The group's other one may
//! have pair keys, which cannot encrypt multicast.

use std::collections::BTreeSet;
use std::time::Instant;

use crds::v1alpha1::{Action, SecurityAssociation, TrafficRule};
use gikev2::wire::AddressRange;
use ipnet::IpNet;
use kube::ResourceExt;
use kube::api::Patch;
use operator_core::objects::list_utils::{array_items, join};
use operator_core::pods::namespace_protection::{GroupName, build_manifest};
use operator_core::pods::services::ALL_NETWORKS;
use operator_core::resources::group_member::pods::{is_finished_or_terminating, runs_member};
use operator_core::resources::rule_expansion::multicast_destination;
use serde_json::{Value, json};

use super::nodes::UnreadyNodes;
use super::progress::wait_until;
use super::workloads::{is_stuck_without_network, list_eligible_pods};
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::member::fetch_status_report;
use crate::command::CommandError;

pub(super) fn association_name(group: &str) -> String {
    format!("{group}-multicast")
}

pub(super) async fn list_associations(
    connection: &Connection,
    group: &GroupName,
) -> Result<Vec<SecurityAssociation>, ClusterError> {
    let namespaced = connection.with_namespace(&group.namespace);
    let mut all: Vec<SecurityAssociation> =
        namespaced.list(None, "list SecurityAssociations").await?;
    all.retain(|association| association.spec.group_ref.name == group.name);
    Ok(all)
}

/// Returns the SecurityAssociation with a rule for each of `prefixes`, and its earlier rules.
pub(super) fn build_association(
    group: &GroupName,
    existing: &[SecurityAssociation],
    prefixes: &[IpNet],
) -> Value {
    let name = association_name(&group.name);
    let own = existing.iter().find(|association| association.name_any() == name);
    // The group's own rules come first, so that its Deny rules keep applying.
    let last = existing.iter().map(|association| association.spec.order).max();
    let mut spec = own.map_or_else(
        || {
            json!({
                "groupRef": { "name": group.name },
                "order": last.unwrap_or(100).saturating_add(1),
                "lifetimeKilobytes": u32::MAX,
            })
        },
        |own| json!(own.spec),
    );
    let old: &[TrafficRule] = own.map_or(&[], |own| &own.spec.rules);
    let known: BTreeSet<_> = old.iter().filter_map(multicast_destination).collect();
    let new = &prefixes.iter().copied().collect::<BTreeSet<_>>() - &known;
    let build_rule = |prefix: &IpNet| {
        json!({
            "name": format!("to-{prefix}").replace(['.', ':', '/'], "-"),
            "action": "Permit",
            "source": ALL_NETWORKS[usize::from(prefix.addr().is_ipv6())].to_string(),
            "destination": prefix.to_string(),
            // Argo CD compares an atomic list as a whole, defaults included.
            "protocol": "Any",
            "mirror": "Auto",
        })
    };
    spec["rules"] = old.iter().map(|rule| json!(rule)).chain(new.iter().map(build_rule)).collect();
    build_manifest("SecurityAssociation", &group.namespace, &name, &spec)
}

pub(super) async fn add_rules(
    connection: &Connection,
    group: &GroupName,
    prefixes: &[IpNet],
) -> Result<(), ClusterError> {
    let existing = list_associations(connection, group).await?;
    let desired = Patch::Apply(build_association(group, &existing, prefixes));
    let home = connection.with_namespace(&group.namespace);
    let api = home.namespaced_api::<SecurityAssociation>();
    let parameters = connection.apply_params().force();
    let applied = api.patch(&association_name(&group.name), &parameters, &desired).await;
    let operation = "apply the SecurityAssociation for multicast";
    applied.map(drop).map_err(ClusterError::wrap_api_error(operation))
}

/// Waits until each member pod of `namespaces` encrypts `prefixes`. Returns `false` on timeout.
pub(super) async fn wait_for_members(
    connection: &Connection,
    prefixes: &[IpNet],
    namespaces: &BTreeSet<String>,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let mut confirmed = BTreeSet::new();
    let mut nodes = UnreadyNodes::default();
    wait_until("multicast", deadline, async || {
        nodes.refresh(connection).await?;
        for namespace in namespaces {
            let namespaced = connection.with_namespace(namespace);
            for pod in list_eligible_pods(&namespaced).await? {
                let is_left_out = nodes.has_pod(&pod) || is_stuck_without_network(&pod);
                if !runs_member(&pod)
                    || is_finished_or_terminating(&pod)
                    || is_left_out
                    || confirmed.contains(&pod.uid())
                {
                    continue;
                }
                let name = pod.name_any();
                match fetch_status_report(&namespaced, &name).await {
                    Ok(report) if encrypts(&report, prefixes) => confirmed.insert(pod.uid()),
                    Ok(_) => {
                        return Ok(Err(format!("waiting for the rule in `{namespace}/{name}`")));
                    }
                    Err(error) => return Ok(Err(error.to_string())),
                };
            }
        }
        Ok(Ok(()))
    })
    .await
}

/// Returns whether a member's status shows that it encrypts all `prefixes`, and drops their plaintext.
fn encrypts(report: &Value, prefixes: &[IpNet]) -> bool {
    prefixes.iter().all(|prefix| {
        let flow = format!("any -> {}", AddressRange::from_network(*prefix).display_string());
        let mut entries = array_items(&report["accessList"]);
        let first =
            entries.find(|entry| entry["flow"].as_str().is_some_and(|text| text.ends_with(&flow)));
        first.is_some_and(|entry| entry["action"] == "encrypt")
    })
}

/// Says what happens to multicast. `requested` holds the prefixes that this run has encrypted.
pub(super) fn describe(associations: &[SecurityAssociation], requested: &[IpNet]) -> String {
    let rules = associations.iter().flat_map(|association| &association.spec.rules);
    let permits = rules.filter(|rule| rule.action == Action::Permit);
    let all = Vec::from_iter(permits.filter_map(multicast_destination).collect::<BTreeSet<_>>());
    if !requested.is_empty() {
        format!(
            "Multicast to {} is encrypted with the group key. Outsiders can no longer read it or send to it.",
            join(requested, ", ")
        )
    } else if all.is_empty() {
        "Multicast stays unencrypted. To encrypt it, add --multicast PREFIX.".to_owned()
    } else {
        format!(
            "The group has rules for multicast to {}. Other multicast stays unencrypted; to encrypt it, add --multicast PREFIX.",
            join(&all, ", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| text.parse().expect("a prefix")).collect()
    }

    #[test]
    fn a_second_run_adds_its_prefixes_and_keeps_the_earlier_ones() {
        let group = "system/cluster".parse().expect("a group");
        let first = build_association(&group, &[], &prefixes(&["239.1.0.0/16"]));
        let existing = [serde_json::from_value(first).expect("a SecurityAssociation")];
        let second =
            build_association(&group, &existing, &prefixes(&["ff02::fb/128", "239.1.0.0/16"]));
        let loaded = crds::load("second.json", &second.to_string()).expect("valid");
        let spec = &loaded.security_associations[0].spec;
        let destinations: Vec<_> = spec.rules.iter().filter_map(multicast_destination).collect();
        assert_eq!(destinations, prefixes(&["239.1.0.0/16", "ff02::fb/128"]));
        assert_eq!(spec.order, 101);
    }

    #[test]
    fn a_member_that_still_accepts_plaintext_is_not_done() {
        for (action, expected) in [("encrypt", true), ("encrypt, accept clear", false)] {
            let report =
                json!({ "accessList": [{ "action": action, "flow": "IPv4 any -> 224.0.0.251" }] });
            assert_eq!(encrypts(&report, &prefixes(&["224.0.0.251/32"])), expected);
            assert!(!encrypts(&report, &prefixes(&["224.0.0.251/32", "239.0.0.0/8"])));
        }
    }
}
