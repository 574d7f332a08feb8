//! Tests preset expansion and pod selector diagnostics for GroupMembers.

use crate::support::{load, member};
use crds::v1alpha1::{Flow, GroupMember, Preset};
use operator_core::objects::labels::Labels;
use operator_core::pods::presets::{
    MemberEnvironment, expand_preset, flows_allowed_before_registration,
};
use operator_core::resources::flow;
use operator_core::resources::group_member::selector::{
    CONDITION_NO_MATCHING_PODS, build_no_matching_pods_condition,
};

fn member_with(more: &str) -> GroupMember {
    load(&member("phones", "voice", more)).members.remove(0)
}

fn names(flows: &[Flow]) -> Vec<&str> {
    flows.iter().map(|flow| flow.name.as_str()).collect()
}

fn cluster_environment() -> MemberEnvironment {
    MemberEnvironment {
        node_addresses: vec![
            "192.0.2.1".parse().expect("an address"),
            "2001:db8::1".parse().expect("an address"),
        ],
        probe_ports: vec![8080],
        dns_servers: vec!["10.96.0.10".parse().expect("an address")],
        dns_endpoints: Vec::new(),
        api_servers: vec![("10.96.0.1".parse().expect("an address"), 443)],
        key_servers: vec!["198.51.100.7:848".parse().expect("an address")],
        node_port_flows: Vec::new(),
        network_policies: None,
    }
}

#[test]
fn expands_all_presets_by_default() {
    let all = flows_allowed_before_registration(&member_with(""), &cluster_environment());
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
    let networks = |flow: &Flow| {
        (
            flow.source.as_ref().map(|network| network.0.clone()),
            flow.destination.as_ref().map(|network| network.0.clone()),
        )
    };
    assert_eq!(networks(&all[1]), (None, Some("2001:db8::1/128".to_owned())));
    assert_eq!(
        (flow::parse_port_ranges(&all[1].source_ports), all[1].destination_ports.len()),
        (Ok(vec![(8080, 8080)]), 0),
        "the flow matches responses from the probed port"
    );
    assert_eq!(networks(&all[2]), (None, Some("10.96.0.10/32".to_owned())));
    assert_eq!(networks(&all[5]), (None, Some("198.51.100.7/32".to_owned())));
    assert_eq!(
        flow::parse_port_ranges(&all[5].destination_ports),
        Ok(vec![(848, 848), (4500, 4500)])
    );
    // For a key server behind this member, the outbound packets are the key server's responses.
    assert_eq!(networks(&all[6]), (Some("198.51.100.7/32".to_owned()), None));
    assert_eq!(
        (flow::parse_port_ranges(&all[6].source_ports), all[6].destination_ports.len()),
        (Ok(vec![(848, 848), (4500, 4500)]), 0)
    );
    for flow in &all {
        for network in flow.source.iter().chain(&flow.destination) {
            flow::parse_prefix(network).expect("a prefix");
        }
    }
}

#[test]
fn presets_expand_to_nothing_in_empty_environment() {
    for preset in Preset::ALL {
        assert_eq!(expand_preset(preset, &MemberEnvironment::default()), [], "{preset:?}");
    }
}

#[test]
fn a_pod_without_probed_ports_opens_nothing_to_its_node() {
    let no_probes = MemberEnvironment { probe_ports: Vec::new(), ..cluster_environment() };
    assert_eq!(expand_preset(Preset::KubeletProbes, &no_probes), []);
}

// GET VPN row 170
#[test]
fn user_flows_precede_presets_and_include_bypass_unless_excluded() {
    let spec = "  bypass: [{ name: nfs, protocol: TCP, destinationPorts: [\"2049\"] }]\n  failClosed: { allowClear: [{ name: ssh, protocol: TCP, sourcePorts: [\"22\"] }], presets: [ClusterDNS]";
    let included = flows_allowed_before_registration(
        &member_with(&format!("{spec} }}\n")),
        &cluster_environment(),
    );
    assert_eq!(names(&included), ["nfs", "ssh", "preset.cluster-dns-0", "preset.cluster-dns-1"]);
    let excluded = flows_allowed_before_registration(
        &member_with(&format!("{spec}, localBypass: Exclude }}\n")),
        &cluster_environment(),
    );
    assert_eq!(names(&excluded), ["ssh", "preset.cluster-dns-0", "preset.cluster-dns-1"]);
}

#[test]
fn preset_order_does_not_matter() {
    let in_order = |presets: &str| {
        flows_allowed_before_registration(
            &member_with(&format!("  failClosed: {{ presets: [{presets}] }}\n")),
            &cluster_environment(),
        )
    };
    assert_eq!(in_order("KubernetesAPI, ClusterDNS"), in_order("ClusterDNS, KubernetesAPI"));
}

#[test]
fn fail_open_has_no_exemptions() {
    let open = flows_allowed_before_registration(
        &member_with("  failureMode: FailOpen\n  bypass: [{ name: nfs }]\n"),
        &cluster_environment(),
    );
    assert_eq!(open, []);
}

#[test]
fn unmatched_selector_message_suggests_existing_labels() {
    let pod = |labels: &[(&str, &str)]| {
        labels
            .iter()
            .map(|(label, value)| ((*label).to_owned(), (*value).to_owned()))
            .collect::<Labels>()
    };
    let server = pod(&[("app", "key-server"), ("getvpn.dev/role", "key-server")]);
    let web = pod(&[("app", "web"), ("pod-template-hash", "6d4c")]);
    let message_for = |selector: &str, pods: &[Labels]| {
        let member = member_with(selector);
        let found = build_no_matching_pods_condition(&member, &Vec::from_iter(pods))?;
        assert_eq!(found.kind, CONDITION_NO_MATCHING_PODS);
        Some(found.message)
    };
    let misspelt = "  podSelector: { matchLabels: { app: wbe } }\n";
    let message =
        message_for(misspelt, &[server.clone(), web.clone(), web.clone()]).expect("found");
    assert!(
        message.starts_with(
            "there is no pod with `app=wbe` yet; pods in this namespace have `app=web`; "
        ),
        "{message}"
    );
    let other = "  podSelector: { matchLabels: { tier: edge } }\n";
    let message = message_for(other, &[server.clone(), web.clone()]).expect("found");
    assert!(message.contains("pods in this namespace have `app=web`; "), "{message}");
    let message = message_for(misspelt, &[server]).expect("found");
    assert!(message.contains("no other pod"), "{message}");
    for valid in [
        "  podSelector: { matchLabels: { app: web } }\n",
        "  podSelector: {}\n",
        // The GroupMember of a gateway or VM has no selector.
        "",
    ] {
        assert_eq!(message_for(valid, std::slice::from_ref(&web)), None, "{valid}");
    }
}
