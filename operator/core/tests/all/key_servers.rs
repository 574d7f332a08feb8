//! Tests the key servers' pod template, and which changes cause pods to be replaced.

use crate::support::{group, load};
use crds::v1alpha1::LogLevel;
use k8s_openapi::api::core::v1::{EnvVar, PodSpec};
use operator_core::key_server::admission::{KeyServerRestrictions, find_violations};
use operator_core::key_server::build::{build_object_meta, secrets};
use operator_core::key_server::build::{
    build_objects, config, template_hash, with_existing_volume_claim_templates,
};
use operator_core::key_server::inputs::{
    KeyServerDefaults, KeyServerInputs, find_groups_sharing_key_servers,
};
use operator_core::key_server::ownership::{
    ConflictingObject, format_name_conflicts, is_owned_by_operator, merge_owner_references,
};
use operator_core::objects::labels;
use operator_core::objects::trace_export::TraceCollector;
use serde_json::{Value, json};

/// Returns the key server inputs for a group with `extra_spec` and the given operator settings.
fn inputs(
    extra_spec: &str,
    collector: Option<&str>,
    image_pull_secrets: &[&str],
) -> KeyServerInputs {
    let objects = load(&group("voice", 7, extra_spec));
    let defaults = defaults(collector, image_pull_secrets);
    KeyServerInputs::new(&objects.groups[0], &[], &defaults).expect("valid inputs")
}

fn defaults(collector: Option<&str>, image_pull_secrets: &[&str]) -> KeyServerDefaults {
    let names = image_pull_secrets.iter();
    KeyServerDefaults {
        image: "keyserver".to_owned(),
        image_pull_policy: "IfNotPresent".to_owned(),
        platform_assigns_ids: false,
        image_pull_secrets: names.map(|name| (*name).to_owned()).collect(),
        operator_namespace: "getvpn-system".to_owned(),
        priority_class: None,
        traces: collector.map(|endpoint| TraceCollector {
            endpoint: endpoint.to_owned(),
            ca_config_map: Some("trusted".to_owned()).filter(|_| endpoint.starts_with("https")),
        }),
    }
}

fn pod(inputs: &KeyServerInputs) -> PodSpec {
    let set = build_objects(inputs).stateful_set.spec.expect("specified");
    set.template.spec.expect("specified")
}

fn environment(inputs: &KeyServerInputs) -> Vec<EnvVar> {
    pod(inputs).containers.remove(0).env.expect("set")
}

#[test]
fn collector_is_configured_and_changes_template_hash() {
    let traced = inputs("", Some("http://collector:4318"), &[]);
    let traced_env = environment(&traced);
    let value = |name: &str| {
        let variable = traced_env.iter().find(|it| it.name == name);
        variable.and_then(|it| it.value.as_deref())
    };
    assert_eq!(value("OTEL_EXPORTER_OTLP_ENDPOINT"), Some("http://collector:4318"));
    let attributes = format!("k8s.namespace.name={},k8s.pod.name=$(GETVPN_NAME)", traced.namespace);
    assert_eq!(value("OTEL_RESOURCE_ATTRIBUTES"), Some(attributes.as_str()));

    let secure = pod(&inputs("", Some("https://collector:4318"), &[]));
    let container = &secure.containers[0];
    let file = container.env.iter().flatten().find(|it| it.name == "SSL_CERT_FILE");
    let file = file.and_then(|it| it.value.as_deref()).expect("a file");
    let mounts = container.volume_mounts.iter().flatten();
    let mount = mounts.into_iter().find(|it| format!("{}/ca.crt", it.mount_path) == file);
    let mount = mount.expect("mounted");
    let volume = secure.volumes.iter().flatten().find(|it| it.name == mount.name);
    let source = volume.and_then(|it| it.config_map.as_ref());
    assert_eq!(source.map(|it| it.name.as_str()), Some("trusted"));

    let untraced = inputs("", None, &[]);
    let mut names = environment(&untraced).into_iter().map(|it| it.name);
    assert!(names.all(|name| !name.starts_with("OTEL_")));
    assert_ne!(template_hash(&traced), template_hash(&untraced));
    assert_ne!(template_hash(&traced), template_hash(&inputs("", Some("http://other:4318"), &[])));
}

#[test]
fn image_pull_secrets_are_set_and_change_template_hash() {
    let with = inputs("", None, &["registry"]);
    let without = inputs("", None, &[]);
    let references = pod(&with).image_pull_secrets.expect("image pull secrets are set");
    assert_eq!(references.len(), 1);
    assert_eq!(references[0].name, "registry");
    assert_eq!(pod(&without).image_pull_secrets, None);
    assert_ne!(template_hash(&with), template_hash(&without));
}

#[test]
fn log_level_is_set_and_changes_template_hash() {
    let baseline = inputs("", None, &[]);
    let mut verbose = baseline.clone();
    verbose.key_servers.log_level = LogLevel::Debug;
    for (inputs, level) in [(&baseline, "info"), (&verbose, "debug")] {
        let arguments = pod(inputs).containers.remove(0).args.expect("arguments");
        let mut pairs = arguments.windows(2);
        assert!(pairs.any(|pair| pair == ["--log", level]), "{arguments:?}");
    }
    assert_ne!(template_hash(&baseline), template_hash(&verbose));
}

/// During an upgrade, key servers from earlier releases read the new configuration file and reject
/// unknown fields.
#[test]
fn config_file_has_only_required_fields() {
    let mut inputs = inputs("", None, &[]);
    inputs.namespace = "wan".to_owned();
    let file: Value = serde_saphyr::from_str(&config::render_yaml(&inputs)).expect("a file");
    let member = |name: &str, priority: u8| json!({ "name": name, "priority": priority });
    assert_eq!(
        file,
        json!({
            "dataDirectory": "/var/lib/getvpn",
            "sealingKeyFile": "/run/getvpn/sealing/key",
            "ike": { "port": 848, "natTraversalPort": 4500 },
            "identity": { "type": "FQDN", "value": "voice-ks.wan.keyserver.getvpn" },
            "authentication": { "certificate": {
                "chainFile": "/run/getvpn/ike/chain.pem",
                "keyFile": "/run/getvpn/ike/key.pem",
                "trustFile": "/run/getvpn/ike/trust.pem",
            } },
            "cooperative": {
                "listen": "[::]:9443",
                "domain": "voice-ks.wan.svc",
                "tls": {
                    "certificateFile": "/run/getvpn/tls/tls.crt",
                    "keyFile": "/run/getvpn/tls/tls.key",
                    "trustFile": "/run/getvpn/tls/ca.crt",
                },
                "initialMembers": [member("voice-ks-0", 100), member("voice-ks-1", 95), member("voice-ks-2", 90)],
            },
            "admin": {
                "listen": "[::]:9444",
                "tls": {
                    "certificateFile": "/run/getvpn/tls/tls.crt",
                    "keyFile": "/run/getvpn/tls/tls.key",
                    "clientTrustFile": "/run/getvpn/tls/ca.crt",
                },
            },
            "metrics": { "listen": "[::]:9445", "certificateRenewBeforeSeconds": 2_592_000 },
        })
    );
}

/// The alert for overdue certificate renewals depends on `certificateRenewBeforeSeconds`.
#[test]
fn config_includes_certificate_renewal_window() {
    let renew_before = |lifetimes: &str| {
        let extra_spec = format!("  authentication: {{ certificate: {{ {lifetimes} }} }}\n");
        let file: Value =
            serde_saphyr::from_str(&config::render_yaml(&inputs(&extra_spec, None, &[])))
                .expect("a configuration file");
        file["metrics"]["certificateRenewBeforeSeconds"].clone()
    };
    assert_eq!(renew_before(""), 30 * 86_400);
    assert_eq!(renew_before("renewBeforeSeconds: 600"), 600);
    let short = "durationSeconds: 3600, renewBeforeSeconds: 3000";
    assert_eq!(renew_before(short), 1800, "the window is capped at half the lifetime");
}

/// Member pods always have certificates from the operator's CA, even if another CA issued the key
/// servers' certificate.
#[test]
fn mounts_user_certificate_with_operator_trust_bundle() {
    let own = inputs(
        "  authentication: { mode: Certificate, certificate: { issuer: Secret, secretRef: { name: own } } }\n",
        None,
        &[],
    );
    let volumes = pod(&own).volumes.expect("volumes");
    let ike = volumes.iter().find(|volume| volume.name == "ike");
    let sources = ike.and_then(|volume| volume.projected.as_ref()?.sources.as_ref());
    let files: Vec<(&str, &str, &str)> = sources
        .expect("sources")
        .iter()
        .filter_map(|source| source.secret.as_ref())
        .flat_map(|secret| {
            let items = secret.items.iter().flatten();
            items.map(move |item| (secret.name.as_str(), item.key.as_str(), item.path.as_str()))
        })
        .collect();
    assert_eq!(
        files,
        [
            ("voice-ks-ike", "trust.pem", "trust.pem"),
            ("own", "tls.crt", "chain.pem"),
            ("own", "tls.key", "key.pem"),
        ]
    );
}

#[test]
fn existing_stateful_set_keeps_only_its_claim_templates() {
    let mut inputs = inputs("", None, &[]);
    let existing = build_objects(&inputs).stateful_set;
    inputs.key_servers.storage.size = "2Gi".to_owned();
    inputs.image = "another".to_owned();
    let desired = build_objects(&inputs).stateful_set;
    let applied = with_existing_volume_claim_templates(desired.clone(), &existing).spec;
    let applied = applied.expect("specified");
    let existing = existing.spec;
    let desired = desired.spec;
    let existing = existing.expect("specified");
    let desired = desired.expect("specified");
    assert_ne!(desired.volume_claim_templates, existing.volume_claim_templates);
    assert_eq!(applied.volume_claim_templates, existing.volume_claim_templates);
    assert_eq!(applied.template, desired.template);
}

#[test]
fn older_guest_wins_authentication_conflict() {
    let guest = |name: &str, number: i32, secret: &str| {
        let extra_spec = format!(
            "  keyServersFrom: {{ groupRef: {{ name: voice }} }}\n  authorization: {{ mode: PreSharedKey, addresses: [10.1.0.0/16] }}\n  authentication: {{ mode: PreSharedKey, preSharedKeySecretRef: {{ name: {secret} }} }}\n"
        );
        group(name, number, &extra_spec)
    };
    let text = [
        group("voice", 1, ""),
        guest("young", 2, "b"),
        guest("old", 3, "a"),
        guest("same", 4, "a"),
    ];
    let mut objects = load(&text.concat());
    for (group, second) in objects.groups.iter_mut().zip([0, 9, 1, 5]) {
        group.metadata.creation_timestamp =
            operator_core::objects::conditions::time_from_millis(second);
    }
    let (accepted, rejected) = find_groups_sharing_key_servers(&objects.groups[0], &objects.groups);
    let names: Vec<_> =
        accepted.iter().filter_map(|group| group.metadata.name.as_deref()).collect();
    assert_eq!(names, ["old", "same"]);
    assert_eq!(rejected.len(), 1);
    assert_eq!(rejected[0].name, "young");
    assert!(rejected[0].message.contains("`a`, the Secret of `old`"), "{}", rejected[0]);
}

#[test]
fn owns_controlled_and_restored_objects() {
    let mut inputs = inputs("", None, &[]);
    inputs.uid = "now".to_owned();
    let desired = build_object_meta(&inputs, "voice-ks".to_owned());
    let labels = json!(labels::for_group("voice"));
    let controller = |kind: &str, name: &str, uid: &str| {
        json!([{
            "apiVersion": "getvpn.dev/v1alpha1", "kind": kind, "name": name, "uid": uid, "controller": true,
        }])
    };
    let ours = controller("GetVpnGroup", "voice", "now");
    let earlier = controller("GetVpnGroup", "voice", "earlier");
    let another = controller("GetVpnGroup", "video", "now, too");
    let theirs = controller("Certificate", "voice", "theirs");
    let partial_labels =
        json!({ "app.kubernetes.io/managed-by": "Helm", labels::GROUP_LABEL: "voice" });
    let none = Value::Null;
    for (labels, owners, expected) in [
        (&labels, &ours, true),
        (&none, &ours, true),
        (&labels, &none, true),
        (&labels, &earlier, true),
        (&none, &none, false),
        (&partial_labels, &none, false),
        (&none, &earlier, false),
        (&labels, &another, false),
        (&labels, &theirs, false),
        (&json!(labels::for_group("video")), &none, false),
        (&json!(labels::for_operator()), &none, false),
    ] {
        let existing = json!({ "labels": labels, "ownerReferences": owners });
        let existing = serde_json::from_value(existing).expect("metadata");
        assert_eq!(is_owned_by_operator(&desired, &existing), expected, "{existing:?}");
    }
}

#[test]
fn demotes_controller_reference_of_earlier_group() {
    let mut inputs = inputs("", None, &[]);
    let mut objects_for = |uid: &str| {
        uid.clone_into(&mut inputs.uid);
        (
            build_object_meta(&inputs, "voice-ks".to_owned()),
            secrets::build_sealing_key_secret(&inputs, ""),
        )
    };
    let ((earlier, _), (current, sealing)) = (objects_for("earlier"), objects_for("now"));
    assert_eq!(merge_owner_references(&current, &current), current.owner_references);
    let owners = merge_owner_references(&current, &earlier).expect("owners");
    let owners: Vec<_> =
        owners.iter().map(|owner| (owner.uid.as_str(), owner.controller)).collect();
    assert_eq!(owners, [("now", Some(true)), ("earlier", Some(false))]);
    assert!(is_owned_by_operator(&current, &sealing.metadata));
}

#[test]
fn conflict_message_lists_objects_and_remedy() {
    let object = |kind: &str, name: &str, group: Option<&str>| ConflictingObject {
        kind: kind.to_owned(),
        name: name.to_owned(),
        group: group.map(str::to_owned),
    };
    let secret = object("Secret", "news-admin", Some("news"));
    assert_eq!(
        format_name_conflicts(std::slice::from_ref(&secret)),
        "Secret `news-admin` is not owned by this group, which needs the name and will not modify it: delete it or recreate it under another name, or give the group another name"
    );
    let map = object("ConfigMap", "news-ks", Some("news"));
    let set = object("StatefulSet", "news-ks", Some("news"));
    let both = format_name_conflicts(&[secret, map, set]);
    let names = "Secret `news-admin`, ConfigMap `news-ks` and StatefulSet `news-ks` are not owned";
    assert!(both.starts_with(names), "{both}");
    let ours = format_name_conflicts(&[object("ConfigMap", "getvpn-enrolment", None)]);
    assert!(ours.ends_with("under another name"), "{ours}");
}

#[test]
fn restricts_images_secrets_and_external_ca_members() {
    let fields =
        |extra_spec: &str, images: &[&str], certificate_name: Option<&str>| -> Vec<String> {
            let objects = load(&group("voice", 7, extra_spec));
            let restrictions = KeyServerRestrictions {
                images: images.iter().map(|image| (*image).to_owned()).collect(),
                is_restricted: true,
                namespaces: Vec::new(),
            };
            let names = certificate_name.map(|name| vec![name.to_owned()]);
            let host = &objects.groups[0];
            let inputs = inputs(extra_spec, None, &[]);
            let found =
                find_violations(host, &inputs, &restrictions, "keyserver:1", names.as_deref());
            found.into_iter().map(|violation| violation.field).collect()
        };
    let none: [&str; 0] = [];
    assert_eq!(fields("", &[], None), none);
    let namespace = inputs("", None, &[]).namespace;
    let own = crds::pod::key_server_identity("voice-ks", &namespace);
    let user_secret = "  authentication: { mode: Certificate, certificate: { issuer: Secret, secretRef: { name: own } } }\n";
    let subjects = format!(
        "{user_secret}  identity: DistinguishedName\n  authorization: {{ mode: Certificate, subjects: [\"CN=*,O=Example\"] }}\n"
    );
    assert_eq!(fields(&subjects, &[], Some(&own)), none);
    assert_eq!(
        fields(&subjects, &[], Some("www.example.com")),
        ["spec.authentication.certificate.secretRef"]
    );
    assert_eq!(fields(user_secret, &[], Some(&own)), ["spec.authorization.mode"]);
    let image = |allowed: &[&str]| {
        let mut objects = load(&group("voice", 7, ""));
        let host = &mut objects.groups[0];
        let key_servers = host.spec.key_servers.as_mut().expect("the group has key servers");
        key_servers.image = Some("registry.example/anything:1".to_owned());
        let mut inputs = inputs("", None, &[]);
        inputs.image = "registry.example/anything:1".to_owned();
        let restrictions = KeyServerRestrictions {
            images: allowed.iter().map(|image| (*image).to_owned()).collect(),
            is_restricted: true,
            namespaces: Vec::new(),
        };
        find_violations(host, &inputs, &restrictions, "keyserver:1", None).len()
    };
    assert_eq!(image(&[]), 1);
    assert_eq!(image(&["registry.example"]), 1);
    assert_eq!(image(&["registry.example/anything"]), 0);
    assert_eq!(image(&["*"]), 0);
}

#[test]
fn default_priority_applies_only_in_the_operators_namespace_and_replaces_no_pod() {
    let build = |namespace: &str, own: Option<&str>, default: Option<&str>| {
        let mut group = load(&group("voice", 7, "")).groups.remove(0);
        group.metadata.namespace = Some(namespace.to_owned());
        let key_servers = group.spec.key_servers.as_mut().expect("key servers");
        key_servers.priority_class_name = own.map(str::to_owned);
        let mut defaults = defaults(None, &[]);
        defaults.priority_class = default.map(str::to_owned);
        KeyServerInputs::new(&group, &[], &defaults).expect("valid inputs")
    };
    for (namespace, own, expected) in [
        ("getvpn-system", None, Some("critical")),
        ("getvpn-system", Some("own"), Some("own")),
        ("getvpn-system", Some(""), Some("")),
        ("tenant", None, None),
    ] {
        let inputs = build(namespace, own, Some("critical"));
        assert_eq!(pod(&inputs).priority_class_name.as_deref(), expected);
        let before = build(namespace, own, None);
        assert_eq!(template_hash(&inputs), template_hash(&before));
    }
}
