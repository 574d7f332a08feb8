//! Tests of the CEL rules for a group's key servers.

use serde_json::{Value, json};

use crate::support::{group, with_field};
use crate::{case, run, run_update};

#[test]
fn key_server_settings_must_be_consistent() {
    let base = group();
    let shared = json!({ "groupRef": { "name": "data" } });
    let registration = |server, member| json!({ "keyServerLifetimeSeconds": server, "memberLifetimeSeconds": member });
    run(vec![
        case(
            "member IKE SA lifetime is at most the key server's",
            &base,
            &[("/spec/registration", registration(600, 600))],
            &[("/spec/registration", registration(600, 601))],
            &[
                "spec.registration.memberLifetimeSeconds: `memberLifetimeSeconds` must be less than or equal to `keyServerLifetimeSeconds` when more than one key server is configured",
            ],
        ),
        case(
            "minimum member IKE SA lifetime with one replica",
            &with_field(&base, "/spec/keyServers/replicas", json!(1)),
            &[("/spec/registration", registration(600, 601))],
            &[("/spec/registration", registration(600, 59))],
            &[
                "spec.registration.memberLifetimeSeconds: must be greater than or equal to 60 when `replicas` is 1",
            ],
        ),
        case(
            "minimum key server IKE SA lifetime with one replica",
            &with_field(&base, "/spec/keyServers/replicas", json!(1)),
            &[("/spec/registration", registration(60, 60))],
            &[("/spec/registration", registration(59, 60))],
            &[
                "spec.registration.keyServerLifetimeSeconds: must be greater than or equal to 60 when `replicas` is 1",
            ],
        ),
        case(
            "priority ordinals are below replicas",
            &base,
            &[("/spec/keyServers/priorities", json!([{ "ordinal": 2, "priority": 50 }]))],
            &[("/spec/keyServers/priorities", json!([{ "ordinal": 3, "priority": 50 }]))],
            &[
                "spec.keyServers.priorities: each `priorities[].ordinal` must be less than `replicas`",
            ],
        ),
        case(
            "key servers are required",
            &base,
            &[],
            &[("/spec/keyServers", Value::Null)],
            &[
                "spec: exactly one of `keyServers`, `keyServersFrom` or `externalKeyServers` must be set",
            ],
        ),
        case(
            "keyServers and keyServersFrom are exclusive",
            &with_field(
                &base,
                "/spec/authentication",
                json!({ "mode": "PreSharedKey", "preSharedKeySecretRef": { "name": "psk" } }),
            ),
            &[
                ("/spec/keyServers", Value::Null),
                ("/spec/keyServersFrom", shared.clone()),
                (
                    "/spec/authorization",
                    json!({ "mode": "PreSharedKey", "addresses": ["10.0.0.0/8"] }),
                ),
            ],
            &[
                ("/spec/keyServersFrom", shared.clone()),
                (
                    "/spec/authorization",
                    json!({ "mode": "PreSharedKey", "addresses": ["10.0.0.0/8"] }),
                ),
            ],
            &[
                "spec: exactly one of `keyServers`, `keyServersFrom` or `externalKeyServers` must be set",
            ],
        ),
        case(
            "shared key servers require authorization",
            &base,
            &[],
            &[("/spec/keyServers", Value::Null), ("/spec/keyServersFrom", shared)],
            &[
                "spec.authorization.mode: `authorization.mode` may not be 'Disabled' when `keyServersFrom` is set",
            ],
        ),
        case(
            "no duplicates in defaultOrder",
            &base,
            &[("/spec/keyServers/registration", json!({ "defaultOrder": [2, 0, 1] }))],
            &[("/spec/keyServers/registration", json!({ "defaultOrder": [2, 2] }))],
            &["spec.keyServers.registration.defaultOrder: must not contain duplicates"],
        ),
        case(
            "defaultOrder ordinals are below replicas",
            &base,
            &[("/spec/keyServers/registration", json!({ "defaultOrder": [2] }))],
            &[("/spec/keyServers/registration", json!({ "defaultOrder": [3] }))],
            &[
                "spec.keyServers.registration.defaultOrder: each number in `defaultOrder` must be less than `replicas`",
            ],
        ),
        case(
            "Equal toleration requires a value",
            &base,
            &[(
                "/spec/keyServers/placement",
                json!({ "tolerations": [{ "key": "wan", "operator": "Equal", "value": "x" }] }),
            )],
            &[(
                "/spec/keyServers/placement",
                json!({ "tolerations": [{ "key": "wan", "operator": "Equal" }] }),
            )],
            &[
                "spec.keyServers.placement.tolerations[0].value: `value` must be set when `operator` is 'Equal' and may not be set otherwise",
            ],
        ),
        case(
            "quantities are positive",
            &base,
            &[(
                "/spec/keyServers/resources",
                json!({ "requests": { "cpu": "500m", "memory": "1.5Gi" } }),
            )],
            &[("/spec/keyServers/storage", json!({ "size": "big" }))],
            &[
                "spec.keyServers.storage.size: must be a quantity greater than 0, for example '1Gi' or '500m'",
            ],
        ),
        case(
            "NAT traversal port is 4500",
            &base,
            &[("/spec/keyServers/service", json!({ "port": 1848, "natTraversalPort": 4500 }))],
            &[("/spec/keyServers/service", json!({ "port": 1848, "natTraversalPort": 4501 }))],
            &[
                "spec.keyServers.service.natTraversalPort: must be 4500; members use only this port for NAT traversal",
            ],
        ),
    ]);
}

#[test]
fn group_cannot_switch_between_own_and_shared_key_servers() {
    let authentication =
        json!({ "mode": "PreSharedKey", "preSharedKeySecretRef": { "name": "psk" } });
    let authorization = json!({ "mode": "PreSharedKey", "addresses": ["10.0.0.0/8"] });
    let own = with_field(&group(), "/spec/authentication", authentication);
    let own = with_field(&own, "/spec/authorization", authorization);
    let shared = json!({ "groupRef": { "name": "data" } });
    let guest = with_field(&own, "/spec/keyServers", Value::Null);
    let guest = with_field(&guest, "/spec/keyServersFrom", shared);
    for (old, rejected) in [(&own, &guest), (&guest, &own)] {
        run_update(
            "keyServersFrom cannot be added or removed",
            old,
            &with_field(old, "/spec/description", json!("another")),
            rejected,
            &[
                "spec.keyServersFrom: may not be added to or removed from an existing group; recreate the group under a new name",
            ],
        );
    }
}

#[test]
fn external_key_server_settings_must_match_protocol() {
    let psk = json!({ "mode": "PreSharedKey", "preSharedKeySecretRef": { "name": "psk" } });
    let external = json!({ "protocol": "GDOI", "addresses": ["192.0.2.10"] });
    let base = with_field(&group(), "/spec/keyServers", Value::Null);
    let base = with_field(&base, "/spec/authentication", psk);
    let base = with_field(&base, "/spec/externalKeyServers", external);
    let protocol = ("/spec/externalKeyServers/protocol", json!("G-IKEv2"));
    let names = |name: &str| ("/spec/externalKeyServers/hostnames", json!([name]));
    let address = ("/spec/externalKeyServers/groupAddress", json!("192.0.2.1"));
    run(vec![
        case(
            "external key servers require PSK authentication",
            &base,
            &[],
            &[("/spec/authentication", json!({}))],
            &[
                "spec.authentication.mode: `authentication.mode` must be 'PreSharedKey' when `externalKeyServers` is set",
            ],
        ),
        case(
            "G-IKEv2 requires hostnames and no groupAddress",
            &base,
            &[protocol.clone(), names("*.example")],
            &[protocol.clone(), address.clone()],
            &[
                "spec.externalKeyServers.groupAddress: `groupAddress` may be set only when `protocol` is 'GDOI'",
                "spec.externalKeyServers.hostnames: `hostnames` must be set when `protocol` is 'G-IKEv2'",
            ],
        ),
        case(
            "no wildcard hostnames with GDOI",
            &base,
            &[names("ks.example"), address],
            &[names("*.example")],
            &["spec.externalKeyServers.hostnames: names must be exact when `protocol` is 'GDOI'"],
        ),
        case(
            "external addresses are IP addresses",
            &base,
            &[],
            &[
                ("/spec/externalKeyServers/addresses", json!(["ks.example"])),
                ("/spec/externalKeyServers/groupAddress", json!("::1")),
            ],
            &[
                "spec.externalKeyServers.addresses: must be IP addresses, for example '192.0.2.10'",
                "spec.externalKeyServers.groupAddress: must be an IPv4 address",
            ],
        ),
    ]);
    let own = with_field(&base, "/spec/externalKeyServers", Value::Null);
    let own = with_field(&own, "/spec/keyServers", json!({}));
    let immutable_error = "spec.externalKeyServers: may not be added to or removed from an existing group; recreate the group under a new name";
    run_update("added", &own, &own, &base, &[immutable_error]);
    run_update("removed", &base, &base, &own, &[immutable_error]);
}
