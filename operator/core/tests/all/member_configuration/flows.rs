//! Tests the unencrypted preset and bypass flows, before and after registration.

use serde_json::{Value, json};

use super::fixture::ConfigFixture;
use crate::support::{group, member};

fn flow_names(list: &Value) -> Vec<&str> {
    let list = list.as_array().expect("a list").iter();
    list.map(|flow| flow["name"].as_str().expect("a name")).collect()
}

#[test]
fn presets_apply_after_registration_with_fail_open() {
    let fixture = ConfigFixture::new(&[
        group("voice", 7, ""),
        member("phones", "voice", "  failureMode: FailOpen\n"),
    ]);
    let document = fixture.document();
    assert_eq!(document["failureMode"], "FailOpen");
    assert_eq!(document["allowClear"], json!([]));
    assert_eq!(flow_names(&document["groups"][0]["bypass"]).len(), 4);
}

#[test]
fn only_listed_presets_apply() {
    let fixture = ConfigFixture::new(&[
        group("voice", 7, ""),
        member("phones", "voice", "  failClosed: { presets: [ClusterDNS] }\n"),
    ]);
    let document = fixture.document();
    assert_eq!(
        flow_names(&document["groups"][0]["bypass"]),
        ["preset.cluster-dns-0", "preset.cluster-dns-1"]
    );
}

#[test]
fn excluded_bypass_is_not_allowed_before_registration() {
    let fixture = ConfigFixture::new(&[
        group("voice", 7, ""),
        member(
            "phones",
            "voice",
            "  bypass: [{ name: nfs }]\n  failClosed: { presets: [], localBypass: Exclude }\n",
        ),
    ]);
    let document = fixture.document();
    assert_eq!(flow_names(&document["groups"][0]["bypass"]), ["nfs"]);
    assert_eq!(document["allowClear"], json!([]));
}

#[test]
fn the_sidecar_stays_ready_when_the_preset_for_probes_is_removed() {
    let mut fixture = ConfigFixture::new(&[
        group("voice", 7, ""),
        member("phones", "voice", "  failClosed: { presets: [] }\n"),
    ]);
    let port = crds::pod::METRICS_PORT;
    fixture.environment.probe_ports.push(port);
    let document = fixture.document();
    for flows in [&document["allowClear"], &document["groups"][0]["bypass"]] {
        assert_eq!(flow_names(flows), ["preset.kubelet-probes-0"]);
        assert_eq!(flows[0]["sourcePorts"], json!([port.to_string()]));
    }
}

#[test]
fn node_ports_open_after_registration_and_only_with_the_preset_for_probes() {
    for (presets, is_open) in [("KubeletProbes", true), ("ClusterDNS", false)] {
        let spec = format!("  failClosed: {{ presets: [{presets}] }}\n");
        let mut fixture =
            ConfigFixture::new(&[group("voice", 7, ""), member("phones", "voice", &spec)]);
        let flows = serde_json::from_value(json!([{ "name": "node-ports.0" }]));
        fixture.environment.node_port_flows = flows.expect("flows");
        let document = fixture.document();
        let has_flow = |list| flow_names(list).contains(&"node-ports.0");
        assert_eq!(has_flow(&document["groups"][0]["bypass"]), is_open);
        assert!(!has_flow(&document["allowClear"]));
    }
}
