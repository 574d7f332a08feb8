//! Tests of the CEL rules for a group's keys and immutable fields.

use crds::{Kind, check};
use serde_json::json;

use crate::support::{group, validate_create, with_field};
use crate::{case, run, run_update};

#[test]
fn group_id_and_storage_class_are_immutable_and_volumes_cannot_shrink() {
    let old = group();
    let described = with_field(&old, "/spec/description", json!("another"));
    run_update(
        "groupID is immutable",
        &old,
        &described,
        &with_field(&old, "/spec/groupID", json!(2)),
        &["spec.groupID: is immutable"],
    );
    run_update(
        "volumes cannot shrink",
        &old,
        &with_field(&old, "/spec/keyServers/storage", json!({ "size": "2Gi" })),
        &with_field(&old, "/spec/keyServers/storage", json!({ "size": "512Mi" })),
        &["spec.keyServers.storage.size: may not be decreased; volumes cannot shrink"],
    );
    let rejected_status = json!({ "conditions": [{
        "type": "Stalled", "status": "True", "reason": "StorageRejected", "message": "it does not grow",
        "lastTransitionTime": "2030-01-01T00:00:00Z",
    }] });
    let expanded = with_field(&old, "/spec/keyServers/storage", json!({ "size": "2Gi" }));
    let stalled = with_field(&expanded, "/status", rejected_status);
    let reverted = with_field(&stalled, "/spec/keyServers/storage", json!({ "size": "1Gi" }));
    let result = check::update(Kind::GetVpnGroup, &reverted, &stalled);
    assert!(result.is_ok(), "{result:?}");
    let with_class = with_field(&old, "/spec/keyServers/storage", json!({ "className": "fast" }));
    for invalid in
        [&old, &with_field(&old, "/spec/keyServers/storage", json!({ "className": "slow" }))]
    {
        run_update(
            "storage class cannot be changed or removed",
            &with_class,
            &with_class,
            invalid,
            &["spec.keyServers.storage.className: `className` is immutable"],
        );
    }
    run_update(
        "storage class cannot be added",
        &old,
        &old,
        &with_class,
        &["spec.keyServers.storage.className: `className` is immutable"],
    );
    let with_type = |name| with_field(&old, "/spec/keyServers/storage", json!({ "type": name }));
    let empty_dir = with_type("EmptyDir");
    for (before, valid, invalid) in
        [(&old, &with_type("PersistentVolumeClaim"), &empty_dir), (&empty_dir, &empty_dir, &old)]
    {
        run_update(
            "storage type cannot be changed",
            before,
            valid,
            invalid,
            &["spec.keyServers.storage.type: `type` is immutable"],
        );
    }
}

// GET VPN row 87
#[test]
fn rekey_and_lifetime_settings_must_be_consistent() {
    let base = group();
    let multicast = json!({ "address": "232.1.1.1" });
    run(vec![
        case(
            "Multicast transport requires multicast settings",
            &base,
            &[("/spec/rekey", json!({ "transport": "Multicast", "multicast": multicast }))],
            &[("/spec/rekey", json!({ "transport": "Multicast" }))],
            &[
                "spec.rekey.multicast: `multicast` must be set when `transport` is 'Multicast' and may not be set otherwise",
            ],
        ),
        case(
            "multicast settings require Multicast transport",
            &base,
            &[("/spec/rekey", json!({ "transport": "Unicast" }))],
            &[("/spec/rekey", json!({ "multicast": multicast }))],
            &[
                "spec.rekey.multicast: `multicast` must be set when `transport` is 'Multicast' and may not be set otherwise",
            ],
        ),
        case(
            "KEK lifetime is at least TEK lifetime",
            &base,
            &[
                ("/spec/traffic", json!({ "lifetimeSeconds": 300 })),
                ("/spec/rekey", json!({ "kekLifetimeSeconds": 300 })),
            ],
            &[
                ("/spec/traffic", json!({ "lifetimeSeconds": 301 })),
                ("/spec/rekey", json!({ "kekLifetimeSeconds": 300 })),
            ],
            &[
                "spec.rekey.kekLifetimeSeconds: `rekey.kekLifetimeSeconds` must be greater than or equal to `traffic.lifetimeSeconds`",
            ],
        ),
        case(
            "lead time and retransmissions fit in TEK lifetime",
            &base,
            &[("/spec/traffic", json!({ "lifetimeSeconds": 141 }))],
            &[("/spec/traffic", json!({ "lifetimeSeconds": 140 }))],
            &[
                "spec.rekey.leadTimeSeconds: `rekey.leadTimeSeconds` plus retransmissions must be less than `traffic.lifetimeSeconds`",
            ],
        ),
        case(
            "signing key from Secret requires secretRef",
            &base,
            &[(
                "/spec/rekey",
                json!({ "signingKey": { "source": "Secret", "secretRef": { "name": "rekey-rsa" } } }),
            )],
            &[("/spec/rekey", json!({ "signingKey": { "source": "Secret" } }))],
            &[
                "spec.rekey.signingKey.secretRef: `secretRef` must be set when `source` is 'Secret' and may not be set otherwise",
            ],
        ),
        case(
            "minimum signing key rotation period",
            &base,
            &[("/spec/rekey", json!({ "signingKey": { "rotationPeriodDays": 30 } }))],
            &[("/spec/rekey", json!({ "signingKey": { "rotationPeriodDays": 29 } }))],
            &[
                "spec.rekey.signingKey.rotationPeriodDays: `rotationPeriodDays` must be 0 or greater than or equal to 30",
            ],
        ),
        case(
            "deactivation delay exceeds activation delay",
            &base,
            &[("/spec/traffic", json!({ "activationDelaySeconds": 14 }))],
            &[("/spec/traffic", json!({ "activationDelaySeconds": 15 }))],
            &[
                "spec.traffic.deactivationDelaySeconds: `deactivationDelaySeconds` must be greater than `activationDelaySeconds`",
            ],
        ),
        case(
            "delays fit in TEK lifetime",
            &base,
            &[(
                "/spec/traffic",
                json!({ "lifetimeSeconds": 181, "activationDelaySeconds": 60, "deactivationDelaySeconds": 120 }),
            )],
            &[(
                "/spec/traffic",
                json!({ "lifetimeSeconds": 180, "activationDelaySeconds": 60, "deactivationDelaySeconds": 120 }),
            )],
            &[
                "spec.traffic.deactivationDelaySeconds: `activationDelaySeconds` plus `deactivationDelaySeconds` must be less than `lifetimeSeconds`",
            ],
        ),
    ]);
}

// GET VPN row 87
#[test]
fn multicast_rekeys_go_to_a_routable_multicast_address() {
    let rekey =
        |address: &str| json!({ "transport": "Multicast", "multicast": { "address": address } });
    let expected = "spec.rekey.multicast.address: must be a routable multicast address: IPv4 in 224.0.1.0-239.255.255.255 or IPv6 in ff00::/8";
    for accepted in ["224.0.1.0", "239.255.255.255", "ff3e::1234"] {
        assert_eq!(
            validate_create(&with_field(&group(), "/spec/rekey", rekey(accepted))),
            Vec::<String>::new(),
            "should accept {accepted}"
        );
    }
    for rejected in
        ["224.0.0.5", "10.0.0.1", "240.0.0.1", "fd00::1", "voice.example", "232.1.1.0/24"]
    {
        assert_eq!(
            validate_create(&with_field(&group(), "/spec/rekey", rekey(rejected))),
            [expected],
            "should reject {rejected}"
        );
    }
}
