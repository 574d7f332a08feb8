//! Tests of the CEL rules for group access control.

use serde_json::{Value, json};

use crate::support::{group, with_field};
use crate::{case, run};

// GET VPN rows 44, 45
#[test]
fn authentication_identity_and_authorization_must_be_consistent() {
    let base = group();
    let psk = json!({ "mode": "PreSharedKey", "preSharedKeySecretRef": { "name": "psk" } });
    let certificate = |source: Value| json!({ "mode": "Certificate", "certificate": source });
    run(vec![
        case(
            "certificate authorization rejects Hostname identity",
            &base,
            &[
                ("/spec/authorization", json!({ "mode": "Certificate", "subjects": ["CN=*"] })),
                ("/spec/identity", json!("DistinguishedName")),
            ],
            &[
                ("/spec/authorization", json!({ "mode": "Certificate", "subjects": ["CN=*"] })),
                ("/spec/identity", json!("Hostname")),
            ],
            &[
                "spec.identity: `identity` must be 'DistinguishedName' when `authorization.mode` is 'Certificate'",
            ],
        ),
        case(
            "PSK mode requires a Secret",
            &base,
            &[("/spec/authentication", psk.clone())],
            &[("/spec/authentication", json!({ "mode": "PreSharedKey" }))],
            &[
                "spec.authentication.preSharedKeySecretRef: `preSharedKeySecretRef` must be set when `mode` is 'PreSharedKey' and may not be set otherwise",
            ],
        ),
        case(
            "hostnames require Hostname identity",
            &with_field(&base, "/spec/authentication", psk.clone()),
            &[
                (
                    "/spec/authorization",
                    json!({ "mode": "PreSharedKey", "hostnames": ["*.example"] }),
                ),
                ("/spec/identity", json!("Hostname")),
            ],
            &[(
                "/spec/authorization",
                json!({ "mode": "PreSharedKey", "hostnames": ["*.example"] }),
            )],
            &["spec.identity: `identity` must be 'Hostname' when `authorization.hostnames` is set"],
        ),
        case(
            "PSK authorization requires PSK authentication",
            &with_field(
                &base,
                "/spec/authorization",
                json!({ "mode": "PreSharedKey", "addresses": ["10.0.0.0/8"] }),
            ),
            &[("/spec/authentication", psk.clone())],
            &[],
            &[
                "spec.authorization.mode: `authorization.mode` must be 'Disabled' or equal to `authentication.mode`",
            ],
        ),
        case(
            "GDOI rejects the default authentication",
            &with_field(&base, "/spec/registration", json!({ "gdoi": { "mode": "Allowed" } })),
            &[("/spec/authentication", psk.clone())],
            &[],
            &[
                "spec.registration.gdoi.mode: `registration.gdoi.mode` must be 'Disabled' unless `authentication.mode` is 'PreSharedKey' or `authentication.certificate.issuer` is 'Secret'",
            ],
        ),
        case(
            "GDOI certificates must come from a Secret",
            &with_field(&base, "/spec/registration", json!({ "gdoi": { "mode": "Only" } })),
            &[(
                "/spec/authentication",
                json!({ "certificate": { "issuer": "Secret", "secretRef": { "name": "rsa" } } }),
            )],
            &[("/spec/authentication", json!({ "certificate": {} }))],
            &[
                "spec.registration.gdoi.mode: `registration.gdoi.mode` must be 'Disabled' unless `authentication.mode` is 'PreSharedKey' or `authentication.certificate.issuer` is 'Secret'",
            ],
        ),
        case(
            "certificate authorization requires certificate authentication",
            &with_field(&base, "/spec/identity", json!("DistinguishedName")),
            &[("/spec/authorization", json!({ "mode": "Certificate", "subjects": ["CN=*"] }))],
            &[
                ("/spec/authorization", json!({ "mode": "Certificate", "subjects": ["CN=*"] })),
                ("/spec/authentication", psk.clone()),
            ],
            &[
                "spec.authorization.mode: `authorization.mode` must be 'Disabled' or equal to `authentication.mode`",
            ],
        ),
        case(
            "certificate authorization rejects Address identity",
            &with_field(
                &base,
                "/spec/authorization",
                json!({ "mode": "Certificate", "subjects": ["CN=*"] }),
            ),
            &[("/spec/identity", json!("DistinguishedName"))],
            &[("/spec/identity", json!("Address"))],
            &[
                "spec.identity: `identity` must be 'DistinguishedName' when `authorization.mode` is 'Certificate'",
            ],
        ),
        case(
            "certificate settings require Certificate mode",
            &base,
            &[("/spec/authentication", certificate(json!({ "issuer": "Internal" })))],
            &[(
                "/spec/authentication",
                json!({ "mode": "PreSharedKey", "preSharedKeySecretRef": { "name": "psk" }, "certificate": {} }),
            )],
            &[
                "spec.authentication.certificate: `certificate` may be set only when `mode` is 'Certificate'",
            ],
        ),
        case(
            "renewal time is shorter than certificate lifetime",
            &base,
            &[(
                "/spec/authentication",
                certificate(json!({ "durationSeconds": 3600, "renewBeforeSeconds": 3599 })),
            )],
            &[(
                "/spec/authentication",
                certificate(json!({ "durationSeconds": 3600, "renewBeforeSeconds": 3600 })),
            )],
            &[
                "spec.authentication.certificate.renewBeforeSeconds: `renewBeforeSeconds` must be less than `durationSeconds`",
            ],
        ),
        case(
            "Secret issuer requires secretRef",
            &base,
            &[(
                "/spec/authentication",
                certificate(json!({ "issuer": "Secret", "secretRef": { "name": "tls" } })),
            )],
            &[("/spec/authentication", certificate(json!({ "issuer": "Secret" })))],
            &[
                "spec.authentication.certificate.secretRef: `secretRef` must be set when `issuer` is 'Secret' and may not be set otherwise",
            ],
        ),
        case(
            "cert-manager issuer requires issuerRef",
            &base,
            &[(
                "/spec/authentication",
                certificate(json!({ "issuer": "CertManager", "issuerRef": { "name": "ca" } })),
            )],
            &[("/spec/authentication", certificate(json!({ "issuer": "CertManager" })))],
            &[
                "spec.authentication.certificate.issuerRef: `issuerRef` must be set when `issuer` is 'CertManager' and may not be set otherwise",
            ],
        ),
        case(
            "certificate authorization requires subjects",
            &with_field(&base, "/spec/identity", json!("DistinguishedName")),
            &[(
                "/spec/authorization",
                json!({ "mode": "Certificate", "subjects": ["CN=*,O=Example"], "addresses": ["10.0.0.0/8"] }),
            )],
            &[("/spec/authorization", json!({ "mode": "Certificate" }))],
            &[
                "spec.authorization.subjects: `subjects` must be set when `mode` is 'Certificate' and may not be set otherwise",
            ],
        ),
        case(
            "PSK authorization requires addresses or hostnames",
            &with_field(&base, "/spec/authentication", psk.clone()),
            &[(
                "/spec/authorization",
                json!({ "mode": "PreSharedKey", "addresses": ["10.0.0.0/8"] }),
            )],
            &[("/spec/authorization", json!({ "mode": "PreSharedKey" }))],
            &[
                "spec.authorization.addresses: `addresses` or `hostnames` must be set when `mode` is 'PreSharedKey', and `hostnames` may not be set otherwise",
            ],
        ),
    ]);
}

// GET VPN row 230
#[test]
fn certificate_setup_error_identifies_the_invalid_field() {
    let valid = [
        (
            "/spec/authentication",
            json!({ "mode": "Certificate", "certificate": { "issuer": "Secret", "secretRef": { "name": "tls" } } }),
        ),
        ("/spec/identity", json!("DistinguishedName")),
        ("/spec/authorization", json!({ "mode": "Certificate", "subjects": ["CN=*"] })),
    ];
    let changed = |pointer: &'static str, value: Value| {
        let mut changes = valid.to_vec();
        changes.push((pointer, value));
        changes
    };
    let psk = json!({ "mode": "PreSharedKey", "preSharedKeySecretRef": { "name": "psk" } });
    run(vec![
        case(
            "certificates in IKE",
            &group(),
            &valid,
            &changed("/spec/authentication", psk),
            &[
                "spec.authorization.mode: `authorization.mode` must be 'Disabled' or equal to `authentication.mode`",
            ],
        ),
        case(
            "certificate source",
            &group(),
            &valid,
            &changed("/spec/authentication/certificate/secretRef", Value::Null),
            &[
                "spec.authentication.certificate.secretRef: `secretRef` must be set when `issuer` is 'Secret' and may not be set otherwise",
            ],
        ),
        // `identity` applies only to members. Key servers always use the identity in their
        // certificate.
        case(
            "a distinguished name as identity",
            &group(),
            &valid,
            &changed("/spec/identity", json!("Hostname")),
            &[
                "spec.identity: `identity` must be 'DistinguishedName' when `authorization.mode` is 'Certificate'",
            ],
        ),
    ]);
}

#[test]
fn other_namespaces_are_allowed_by_name_or_label_and_with_internal_certificates() {
    let allowed = |value: Value| ("/spec/allowedNamespaces", value);
    let by_label =
        allowed(json!({ "from": "Selector", "selector": { "matchLabels": { "team": "a" } } }));
    let psk = json!({ "mode": "PreSharedKey", "preSharedKeySecretRef": { "name": "psk" } });
    run(vec![
        case(
            "migration excludes GDOI",
            &with_field(
                &with_field(&group(), "/spec/authentication", psk.clone()),
                "/spec/migration",
                json!({}),
            ),
            &[("/spec/registration", json!({ "gdoi": { "mode": "Disabled" } }))],
            &[("/spec/registration", json!({ "gdoi": { "mode": "Allowed" } }))],
            &[
                "spec.migration: may not be set with `externalKeyServers` or `registration.gdoi`; change `direction` by hand",
            ],
        ),
        case(
            "other namespaces require internal certificates",
            &with_field(&group(), "/spec/authentication", psk),
            &[allowed(json!({ "from": "Same" }))],
            &[allowed(json!({ "from": "All" }))],
            &[
                "spec.allowedNamespaces: other namespaces can be allowed only when `authentication.mode` is 'Certificate' and the issuer is 'Internal'",
            ],
        ),
        case(
            "namespace names require Selector",
            &group(),
            &[allowed(json!({ "from": "Selector", "names": ["shop"] }))],
            &[allowed(json!({ "names": ["shop"] }))],
            &["spec.allowedNamespaces.names: `names` may be set only when `from` is 'Selector'"],
        ),
        case(
            "no wildcards in namespace names",
            &group(),
            &[allowed(json!({ "from": "Selector", "names": ["shop-2"] }))],
            &[allowed(json!({ "from": "Selector", "names": ["shop-*"] }))],
            &[
                "spec.allowedNamespaces.names: must be names of namespaces; to allow all, set `from` to 'All'",
            ],
        ),
        case(
            "namespace selector is not empty",
            &group(),
            std::slice::from_ref(&by_label),
            &[allowed(json!({ "from": "Selector", "selector": {} }))],
            &["spec.allowedNamespaces.selector: must name at least one label"],
        ),
        case(
            "Selector requires a selector or names",
            &group(),
            std::slice::from_ref(&by_label),
            &[allowed(json!({ "from": "Selector" }))],
            &[
                "spec.allowedNamespaces: `selector` or `names` must be set when `from` is 'Selector'",
            ],
        ),
    ]);
}

#[test]
fn protocols_and_ignored_policies_are_well_formed() {
    let protocols =
        |names: Value| ("/spec/flowAnnouncements", json!({ "allowedProtocols": names }));
    let ignored = |name: &str| ("/spec/ignorePluginPolicies", json!([name]));
    run(vec![
        case(
            "a protocol has a name or one byte",
            &group(),
            &[protocols(json!(["ICMPv6", "255"]))],
            &[protocols(json!(["ICMPv6", "256"]))],
            &[
                "spec.flowAnnouncements.allowedProtocols: must be ICMP, ICMPv6, SCTP, ESP, AH, GRE, OSPF, PIM, IGMP or a number from '1' to '255'",
            ],
        ),
        case(
            "an ignored policy names the namespace that encrypts",
            &group(),
            &[ignored("shop/ciliumnetworkpolicies.cilium.io/web")],
            &[ignored("ciliumnetworkpolicies.cilium.io/web")],
            &["spec.ignorePluginPolicies: must have the form NAMESPACE/RESOURCE/NAME"],
        ),
    ]);
}
