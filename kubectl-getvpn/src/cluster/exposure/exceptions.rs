//! Proposes the settings of a GroupMember that let unencrypted flows pass.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::v1alpha1::{ExposureReason, FlowDirection, OutgoingPlaintext};
use ipnet::IpNet;
use operator_core::objects::fingerprint;
use operator_core::objects::labels::NAMESPACE_NAME_LABEL;
use serde_json::{Value, json};

use super::UnencryptedFlowRow;

/// Builds the exceptions that let these outbound flows pass under `desired`. For `Allow`, it also
/// chooses a limit. A flow with a member that migrates needs none, because the limit waits for it.
pub fn build_outgoing_spec(
    rows: &[UnencryptedFlowRow],
    desired: OutgoingPlaintext,
    may_be_public: impl Fn(IpAddr) -> bool,
) -> BTreeMap<&'static str, Value> {
    let lasting = rows.iter().filter(|row| row.reason != ExposureReason::Migrating);
    let (public, internal): (Vec<_>, Vec<_>) = lasting.partition(|row| {
        desired != OutgoingPlaintext::Deny
            && row.is_unowned
            && row.addresses.iter().all(|address| may_be_public(*address))
    });
    let limit = match desired {
        OutgoingPlaintext::Allow if public.is_empty() => OutgoingPlaintext::Deny,
        OutgoingPlaintext::Allow => OutgoingPlaintext::AllowPublic,
        chosen => chosen,
    };
    let lists = build_bypass_entries(internal).into_iter();
    let mut spec: BTreeMap<_, _> = lists.map(|(field, entries)| (field, json!(entries))).collect();
    spec.insert("outgoingPlaintext", json!(limit));
    spec
}

/// Builds the `bypassPods` and `bypass` entries that would allow the given flows without
/// encryption. No entry names a pod's address.
pub fn build_bypass_entries<'a>(
    rows: impl IntoIterator<Item = &'a UnencryptedFlowRow>,
) -> BTreeMap<&'static str, Vec<Value>> {
    let mut entries = BTreeMap::<String, (&str, Value, &str, BTreeSet<i32>)>::new();
    for row in rows.into_iter().filter(|it| !it.is_unselectable_pod()) {
        let is_inbound = row.direction == FlowDirection::Inbound;
        let (list, peer_entries) = match &row.selector {
            Some((namespace, labels)) if row.protocol().is_some() => {
                let namespace = json!({ "matchLabels": { NAMESPACE_NAME_LABEL: namespace } });
                (
                    "bypassPods",
                    vec![
                        json!({ "namespaceSelector": namespace, "podSelector": { "matchLabels": labels } }),
                    ],
                )
            }
            _ => (
                "bypass",
                row.addresses
                    .iter()
                    .map(|it| json!({ "destination": IpNet::from(*it).to_string() }))
                    .collect(),
            ),
        };
        for mut entry in peer_entries {
            match row.protocol() {
                Some(name) => entry["protocol"] = json!(name),
                None => entry["protocolNumber"] = json!(row.protocol_number),
            }
            let words: Vec<&str> = row
                .peer
                .split(|it: char| !it.is_ascii_alphanumeric())
                .filter(|it| !it.is_empty())
                .collect();
            let name = format!(
                "{}-{:.50}-{:.6}",
                if is_inbound { "from" } else { "to" },
                words.join("-").to_lowercase(),
                fingerprint::hash_hex(&entry)
            );
            let field = if is_inbound { "sourcePorts" } else { "destinationPorts" };
            let (.., ports) = entries.entry(name).or_insert((list, entry, field, BTreeSet::new()));
            ports.extend(row.protocol().map(|_| row.target_port));
        }
    }
    let mut lists = BTreeMap::<_, Vec<Value>>::new();
    for (name, (list, mut entry, field, ports)) in entries {
        entry["name"] = json!(name);
        if !ports.is_empty() {
            entry[field] = ports.iter().map(ToString::to_string).collect();
        }
        lists.entry(list).or_default().push(entry);
    }
    lists
}

#[cfg(test)]
mod tests {
    use crds::v1alpha1::ExposedFlow;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use operator_core::resources::strictness::is_routed;

    use super::super::PeerIndex;
    use super::*;

    #[test]
    fn workload_pods_share_one_bypass_entry_and_other_peers_use_addresses() {
        let pod = |address: &str| {
            let owner = json!({ "kind": "ReplicaSet", "name": "nginx-5d", "controller": true });
            let labels = json!({ "app": "nginx", "pod-template-hash": "5d" });
            let metadata = json!({ "namespace": "edge", "name": address, "labels": labels, "ownerReferences": [owner] });
            serde_json::from_value(json!({ "metadata": metadata, "status": { "podIP": address } }))
                .expect("a pod")
        };
        let flows = [
            ("10.1.0.1", 6, 80),
            ("10.1.0.2", 6, 80),
            ("10.1.0.2", 6, 443),
            ("2001:db8::", 58, 0),
            // A pod that is gone, and a protocol that `bypassPods` cannot name.
            ("10.1.7.7", 6, 80),
            ("10.1.0.1", 1, 0),
        ];
        let flows = flows.map(|(peer, protocol_number, port)| ExposedFlow {
            workload: "web".to_owned(),
            peer: peer.to_owned(),
            direction: FlowDirection::Inbound,
            protocol_number,
            port,
            reason: ExposureReason::Outsider,
            last_seen_time: Time(Default::default()),
        });
        let rows =
            PeerIndex::new(&["10.1.0.1", "10.1.0.2"].map(pod), &[], &[]).aggregate_flows(&flows);
        let peers: Vec<_> = rows.iter().map(|it| (it.peer.as_str(), it.addresses.len())).collect();
        assert_eq!(
            peers,
            [
                ("10.1.7.7", 1),
                ("2001:db8::", 1),
                ("edge/nginx", 1),
                ("edge/nginx", 2),
                ("edge/nginx", 1)
            ]
        );
        let lists = build_bypass_entries(&rows);
        let ([pods], [other]) = (&lists["bypassPods"][..], &lists["bypass"][..]) else {
            panic!("{lists:?}")
        };
        assert_eq!(pods["podSelector"], json!({ "matchLabels": { "app": "nginx" } }));
        assert_eq!(pods["sourcePorts"], json!(["80", "443"]));
        assert_eq!(
            *other,
            json!({ "name": other["name"], "destination": "2001:db8::/128", "protocolNumber": 58 })
        );
    }

    #[test]
    fn outgoing_flows_get_the_ports_of_a_services_pods_and_the_public_exception() {
        let pod = json!({
            "metadata": { "namespace": "legacy", "name": "db-0", "labels": { "app": "db" } },
            "spec": { "containers": [{ "name": "db", "ports": [{ "name": "sql", "containerPort": 5432 }] }] },
            "status": { "podIP": "10.1.0.1" },
        });
        let service = json!({
            "metadata": { "namespace": "legacy", "name": "db" },
            "spec": { "clusterIP": "10.96.0.5", "selector": { "app": "db" }, "ports": [{ "port": 80, "targetPort": "sql" }] },
            "status": { "loadBalancer": { "ingress": [{ "ip": "203.0.113.9" }] } },
        });
        let index = PeerIndex::new(
            &[serde_json::from_value(pod).expect("a pod")],
            &[serde_json::from_value(service).expect("a Service")],
            &[],
        );
        let flows = ["10.96.0.5", "203.0.113.9", "198.51.100.1", "169.254.169.254"].map(|peer| {
            let now = Time(Default::default());
            ExposedFlow::new(
                "web",
                peer,
                FlowDirection::Outbound,
                6,
                80,
                ExposureReason::Outsider,
                now,
            )
        });
        let rows = index.aggregate_flows(&flows);
        let propose = |rows, desired| json!(build_outgoing_spec(rows, desired, is_routed));
        let chosen = propose(&[], OutgoingPlaintext::AllowPublic);
        assert_eq!(chosen, json!({ "outgoingPlaintext": "AllowPublic" }));
        let chosen = propose(&rows, OutgoingPlaintext::Deny);
        assert_eq!(chosen["outgoingPlaintext"], "Deny");
        assert!(chosen["bypass"].to_string().contains("198.51.100.1/32"), "{chosen}");
        let spec = propose(&rows, OutgoingPlaintext::Allow);
        assert_eq!(spec["outgoingPlaintext"], "AllowPublic");
        assert_eq!(spec["bypassPods"][0]["podSelector"], json!({ "matchLabels": { "app": "db" } }));
        assert_eq!(spec["bypassPods"][0]["destinationPorts"], json!(["5432"]));
        let listed = spec["bypass"].as_array().expect("a list").iter();
        let destinations: Vec<_> = listed.map(|entry| &entry["destination"]).collect();
        assert_eq!(destinations, ["169.254.169.254/32", "203.0.113.9/32"]);
    }
}
