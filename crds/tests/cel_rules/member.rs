//! Tests of the CEL rules for a GroupMember.

use serde_json::{Value, json};

use crate::support::member;
use crate::{case, run};

// GET VPN rows 113, 151
#[test]
fn member_settings_must_be_consistent() {
    let base = member();
    let flow = |overrides: Value| {
        let mut flow = json!({ "name": "flow" });
        for (key, value) in overrides.as_object().expect("an object") {
            flow[key] = value.clone();
        }
        ("/spec/bypass", json!([flow]))
    };
    run(vec![
        case(
            "multiple interfaces require localInterface",
            &base,
            &[
                ("/spec/interfaces", json!(["eth0", "net1"])),
                ("/spec/localInterface", json!("net1")),
            ],
            &[("/spec/interfaces", json!(["eth0", "net1"]))],
            &[
                "spec.localInterface: `localInterface` must be set when more than one interface is listed",
            ],
        ),
        case(
            "localInterface is listed in interfaces",
            &base,
            &[("/spec/localInterface", json!("eth0"))],
            &[("/spec/localInterface", json!("net1"))],
            &["spec.localInterface: `localInterface` must be one of `interfaces`"],
        ),
        case(
            "interface name characters",
            &base,
            &[("/spec/interfaces", json!(["bond0.100"]))],
            &[("/spec/interfaces", json!(["x\" } accept #"]))],
            &["spec.interfaces: names must contain only letters, digits, '_', '.', '@' and '-'"],
        ),
        case(
            "failClosed settings require FailClosed mode",
            &base,
            &[("/spec/failClosed", json!({}))],
            &[("/spec/failureMode", json!("FailOpen")), ("/spec/failClosed", json!({}))],
            &["spec.failClosed: `failClosed` may be set only when `failureMode` is 'FailClosed'"],
        ),
        case(
            "a limit on plaintext requires FailClosed mode",
            &base,
            &[("/spec/outgoingPlaintext", json!("Deny"))],
            &[("/spec/failureMode", json!("FailOpen")), ("/spec/outgoingPlaintext", json!("Deny"))],
            &[
                "spec.outgoingPlaintext: must be 'Allow' with `host`, or when `failureMode` is 'FailOpen'",
            ],
        ),
        case(
            "no duplicates in keyServerOrder",
            &base,
            &[("/spec/keyServerOrder", json!([2, 0]))],
            &[("/spec/keyServerOrder", json!([2, 0, 2]))],
            &["spec.keyServerOrder: must not contain duplicates"],
        ),
        case(
            "unique flow names in bypass",
            &base,
            &[("/spec/bypass", json!([{ "name": "a" }, { "name": "b" }]))],
            &[("/spec/bypass", json!([{ "name": "a" }, { "name": "a" }]))],
            &["spec.bypass: flow names must be unique"],
        ),
        case(
            "unique flow names in allowClear",
            &base,
            &[("/spec/failClosed", json!({ "allowClear": [{ "name": "a" }] }))],
            &[("/spec/failClosed", json!({ "allowClear": [{ "name": "a" }, { "name": "a" }] }))],
            &["spec.failClosed.allowClear: flow names must be unique"],
        ),
        case(
            "flow uses one IP family",
            &base,
            &[flow(json!({ "source": "fd00::/8", "destination": "fd00::/8" }))],
            &[flow(json!({ "source": "fd00::/8", "destination": "10.0.0.0/8" }))],
            &[
                "spec.bypass[0].destination: `source` and `destination` must be of the same IP family",
            ],
        ),
        case(
            "ports require TCP or UDP",
            &base,
            &[flow(json!({ "protocol": "TCP", "destinationPorts": ["2049"] }))],
            &[flow(json!({ "destinationPorts": ["2049"] }))],
            &[
                "spec.bypass[0].destinationPorts: `destinationPorts` may be set only when `protocol` is 'TCP' or 'UDP'",
            ],
        ),
        case(
            "protocolNumber requires protocol Any",
            &base,
            &[flow(json!({ "protocolNumber": 112 }))],
            &[flow(json!({ "protocol": "GRE", "protocolNumber": 112 }))],
            &[
                "spec.bypass[0].protocolNumber: `protocolNumber` may be set only when `protocol` is 'Any'",
            ],
        ),
        case(
            "flow action cannot be Permit",
            &base,
            &[flow(json!({ "action": "Deny", "protocol": "OSPF" }))],
            &[flow(json!({ "action": "Permit", "protocol": "OSPF" }))],
            &[
                "spec.bypass[0].action: may not be 'Permit': a GroupMember can only exempt flows from encryption, because key servers generate no keys for them; write a rule with `action` 'Permit' in a SecurityAssociation",
            ],
        ),
        case(
            "minimum MTU",
            &base,
            &[("/spec/sidecar", json!({ "mtuBytes": 1280 }))],
            &[("/spec/sidecar", json!({ "mtuBytes": 1279 }))],
            &["spec.sidecar.mtuBytes: `mtuBytes` must be 0 or greater than or equal to 1280"],
        ),
        case(
            "queue count is a power of two",
            &base,
            &[("/spec/sidecar", json!({ "packetQueues": 4 }))],
            &[("/spec/sidecar", json!({ "packetQueues": 3 }))],
            &["spec.sidecar.packetQueues: must be 1, 2, 4, 8 or 16"],
        ),
    ]);
}

#[test]
fn bypass_pods_require_a_valid_non_empty_selector() {
    let base = member();
    let selector = json!({ "matchLabels": { "app": "ingress" } });
    let flow = |overrides: Value| {
        let mut flow = json!({ "name": "flow", "podSelector": selector });
        for (key, value) in overrides.as_object().expect("an object") {
            flow[key] = value.clone();
        }
        ("/spec/bypassPods", json!([flow]))
    };
    let with_expression =
        |expression: Value| flow(json!({ "podSelector": { "matchExpressions": [expression] } }));
    run(vec![
        case(
            "a selector is required",
            &base,
            &[("/spec/bypassPods", json!([{ "name": "a", "namespaceSelector": selector }]))],
            &[("/spec/bypassPods", json!([{ "name": "a" }]))],
            &["spec.bypassPods[0].podSelector: `podSelector` or `namespaceSelector` must be set"],
        ),
        case(
            "ports require TCP or UDP",
            &base,
            &[flow(json!({ "protocol": "TCP", "sourcePorts": ["8080"] }))],
            &[flow(json!({ "sourcePorts": ["8080"] }))],
            &[
                "spec.bypassPods[0].sourcePorts: `sourcePorts` may be set only when `protocol` is 'TCP' or 'UDP'",
            ],
        ),
        case(
            "pod selector is not empty",
            &base,
            &[flow(json!({}))],
            &[flow(json!({ "podSelector": { "matchLabels": {} } }))],
            &["spec.bypassPods[0].podSelector: must name at least one label"],
        ),
        case(
            "In operator requires values",
            &base,
            &[with_expression(json!({ "key": "app", "operator": "Exists" }))],
            &[with_expression(json!({ "key": "app", "operator": "In" }))],
            &[
                "spec.bypassPods[0].podSelector.matchExpressions[0].values: `values` must be set when `operator` is 'In' or 'NotIn', and only then",
            ],
        ),
        case(
            "unique flow names in bypassPods",
            &base,
            &[flow(json!({}))],
            &[(
                "/spec/bypassPods",
                json!([{ "name": "a", "podSelector": selector }, { "name": "a", "podSelector": selector }]),
            )],
            &["spec.bypassPods: flow names must be unique"],
        ),
    ]);
}
