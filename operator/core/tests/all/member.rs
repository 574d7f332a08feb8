//! Tests preset expansion and pod selector diagnostics for GroupMembers.

use crate::support::{load, member};
use crds::v1alpha1::{Flow, GroupMember, Preset};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use operator_core::flow;
use operator_core::group_member::selector::{NO_MATCHING_PODS, finding};
use operator_core::member::{Surroundings, allow_clear, expand};

fn one(more: &str) -> GroupMember {
    load(&member("phones", "voice", more)).members.remove(0)
}

fn names(flows: &[Flow]) -> Vec<&str> {
    flows.iter().map(|flow| flow.name.as_str()).collect()
}

fn cluster() -> Surroundings {
    Surroundings {
        node_addresses: vec![
            "192.0.2.1".parse().expect("an address"),
            "2001:db8::1".parse().expect("an address"),
        ],
        probe_ports: vec![8080],
        dns_servers: vec!["10.96.0.10".parse().expect("an address")],
        api_servers: vec![("10.96.0.1".parse().expect("an address"), 443)],
        key_servers: vec!["198.51.100.7:848".parse().expect("an address")],
        node_port_flows: Vec::new(),
        network_policies: None,
    }
}

#[test]
fn every_preset_is_written_out_by_default() {
    let all = allow_clear(&one(""), &cluster());
    assert_eq!(
        names(&all),
        [
            "preset.kubelet-probes-0",
            "preset.kubelet-probes-1",
            "preset.cluster-dns-0",
            "preset.cluster-dns-1",
            "preset.kubernetes-api-0",
            "preset.registration-transit-0",
            "preset.registration-transit-1",
        ]
    );
    let ends = |flow: &Flow| {
        (
            flow.source.as_ref().map(|end| end.0.clone()),
            flow.destination.as_ref().map(|end| end.0.clone()),
        )
    };
    assert_eq!(ends(&all[1]), (None, Some("2001:db8::1/128".to_owned())));
    assert_eq!(
        (
            flow::ports(&all[1].source_ports),
            all[1].destination_ports.len()
        ),
        (Ok(vec![(8080, 8080)]), 0),
        "the flow matches responses from the probed port"
    );
    assert_eq!(ends(&all[2]), (None, Some("10.96.0.10/32".to_owned())));
    assert_eq!(ends(&all[5]), (None, Some("198.51.100.7/32".to_owned())));
    assert_eq!(
        flow::ports(&all[5].destination_ports),
        Ok(vec![(848, 848), (4500, 4500)])
    );
    // For a key server behind this member, the outbound packets are the key server's responses.
    assert_eq!(ends(&all[6]), (Some("198.51.100.7/32".to_owned()), None));
    assert_eq!(
        (
            flow::ports(&all[6].source_ports),
            all[6].destination_ports.len()
        ),
        (Ok(vec![(848, 848), (4500, 4500)]), 0)
    );
    for flow in &all {
        for end in flow.source.iter().chain(&flow.destination) {
            flow::prefix(end).expect("a prefix");
        }
    }
}

#[test]
fn nothing_is_written_out_where_there_is_nothing() {
    for preset in Preset::ALL {
        assert_eq!(expand(preset, &Surroundings::default()), [], "{preset:?}");
    }
}

#[test]
fn a_pod_without_probed_ports_opens_nothing_to_its_node() {
    let quiet = Surroundings {
        probe_ports: Vec::new(),
        ..cluster()
    };
    assert_eq!(expand(Preset::KubeletProbes, &quiet), []);
}

// GET VPN row 170
#[test]
fn what_the_user_wrote_comes_first_and_bypass_counts_unless_excluded() {
    let wrote = "  bypass: [{ name: nfs, protocol: TCP, destinationPorts: [\"2049\"] }]\n  failClosed: { allowClear: [{ name: ssh, protocol: TCP, sourcePorts: [\"22\"] }], presets: [ClusterDNS]";
    let included = allow_clear(&one(&format!("{wrote} }}\n")), &cluster());
    assert_eq!(
        names(&included),
        ["nfs", "ssh", "preset.cluster-dns-0", "preset.cluster-dns-1"]
    );
    let excluded = allow_clear(
        &one(&format!("{wrote}, localBypass: Exclude }}\n")),
        &cluster(),
    );
    assert_eq!(
        names(&excluded),
        ["ssh", "preset.cluster-dns-0", "preset.cluster-dns-1"]
    );
}

#[test]
fn the_order_of_presets_does_not_show() {
    let in_order = |presets: &str| {
        allow_clear(
            &one(&format!("  failClosed: {{ presets: [{presets}] }}\n")),
            &cluster(),
        )
    };
    assert_eq!(
        in_order("KubernetesAPI, ClusterDNS"),
        in_order("ClusterDNS, KubernetesAPI")
    );
}

#[test]
fn with_fail_open_there_is_nothing_to_allow() {
    let open = allow_clear(
        &one("  failureMode: FailOpen\n  bypass: [{ name: nfs }]\n"),
        &cluster(),
    );
    assert_eq!(open, []);
}

#[test]
fn a_selector_that_fits_no_pod_is_told_with_the_labels_that_pods_have() {
    let pod = |labels: &[(&str, &str)]| ObjectMeta {
        labels: Some(
            labels
                .iter()
                .map(|(label, value)| ((*label).to_owned(), (*value).to_owned()))
                .collect(),
        ),
        ..ObjectMeta::default()
    };
    let server = pod(&[("app", "key-server"), ("getvpn.dev/role", "key-server")]);
    let web = pod(&[("app", "web"), ("pod-template-hash", "6d4c")]);
    let said = |selector: &str, pods: &[ObjectMeta]| {
        let member = one(selector);
        let found = finding(&member, pods)?;
        assert_eq!(found.kind, NO_MATCHING_PODS);
        Some(found.message)
    };
    let misspelt = "  podSelector: { matchLabels: { app: wbe } }\n";
    let message = said(misspelt, &[server.clone(), web.clone(), web.clone()]).expect("found");
    assert!(
        message.starts_with(
            "there is no pod with `app=wbe` yet; pods in this namespace have `app=web`; "
        ),
        "{message}"
    );
    let other = "  podSelector: { matchLabels: { tier: edge } }\n";
    let message = said(other, &[server.clone(), web.clone()]).expect("found");
    assert!(
        message.contains("pods in this namespace have `app=web`; "),
        "{message}"
    );
    let message = said(misspelt, &[server]).expect("found");
    assert!(message.contains("no other pod"), "{message}");
    for fine in [
        "  podSelector: { matchLabels: { app: web } }\n",
        "  podSelector: {}\n",
        // The GroupMember of a gateway or VM has no selector.
        "",
    ] {
        assert_eq!(said(fine, std::slice::from_ref(&web)), None, "{fine}");
    }
}
