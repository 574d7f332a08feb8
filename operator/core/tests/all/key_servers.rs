//! Tests the key servers' pod template, and which changes cause pods to be replaced.

use crate::support::{group, load};
use crds::v1alpha1::LogLevel;
use k8s_openapi::api::core::v1::{EnvVar, PodSpec};
use operator_core::key_server::admission::{Admission, faults};
use operator_core::key_server::build::{config, objects, template_hash, with_claims_of};
use operator_core::key_server::build::{meta, secrets};
use operator_core::key_server::inputs::{Defaults, Inputs, guests};
use operator_core::key_server::ownership::{Foreign, explain, is_ours, owners};
use operator_core::labels;
use operator_core::traces::Collector;
use serde_json::{Value, json};

/// Returns the key server inputs for a group with `extra_spec` and the given operator settings.
fn inputs(more: &str, collector: Option<&str>, image_pull_secrets: &[&str]) -> Inputs {
    let objects = load(&group("voice", 7, more));
    let names = image_pull_secrets.iter();
    let defaults = Defaults {
        image: "keyserver".to_owned(),
        image_pull_policy: "IfNotPresent".to_owned(),
        image_pull_secrets: names.map(|name| (*name).to_owned()).collect(),
        operator_namespace: "getvpn-system".to_owned(),
        traces: collector.map(|endpoint| Collector {
            endpoint: endpoint.to_owned(),
            authorities: Some("trusted".to_owned()).filter(|_| endpoint.starts_with("https")),
        }),
    };
    Inputs::new(&objects.groups[0], &[], &defaults).expect("valid inputs")
}

fn pod(inputs: &Inputs) -> PodSpec {
    let set = objects(inputs).stateful_set.spec.expect("specified");
    set.template.spec.expect("specified")
}

fn environment(inputs: &Inputs) -> Vec<EnvVar> {
    pod(inputs).containers.remove(0).env.expect("set")
}

#[test]
fn key_servers_are_told_the_collector_and_replaced_to_hear_of_another() {
    let told = inputs("", Some("http://collector:4318"), &[]);
    let environment_of_told = environment(&told);
    let value = |name: &str| {
        let variable = environment_of_told.iter().find(|it| it.name == name);
        variable.and_then(|it| it.value.as_deref())
    };
    assert_eq!(
        value("OTEL_EXPORTER_OTLP_ENDPOINT"),
        Some("http://collector:4318")
    );
    let who = format!(
        "k8s.namespace.name={},k8s.pod.name=$(GETVPN_NAME)",
        told.namespace
    );
    assert_eq!(value("OTEL_RESOURCE_ATTRIBUTES"), Some(who.as_str()));

    let secure = pod(&inputs("", Some("https://collector:4318"), &[]));
    let container = &secure.containers[0];
    let file = container
        .env
        .iter()
        .flatten()
        .find(|it| it.name == "SSL_CERT_FILE");
    let file = file.and_then(|it| it.value.as_deref()).expect("a file");
    let mounts = container.volume_mounts.iter().flatten();
    let mount = mounts
        .into_iter()
        .find(|it| format!("{}/ca.crt", it.mount_path) == file);
    let mount = mount.expect("mounted");
    let volume = secure
        .volumes
        .iter()
        .flatten()
        .find(|it| it.name == mount.name);
    let source = volume.and_then(|it| it.config_map.as_ref());
    assert_eq!(source.map(|it| it.name.as_str()), Some("trusted"));

    let untold = inputs("", None, &[]);
    let mut names = environment(&untold).into_iter().map(|it| it.name);
    assert!(names.all(|name| !name.starts_with("OTEL_")));
    assert_ne!(template_hash(&told), template_hash(&untold));
    assert_ne!(
        template_hash(&told),
        template_hash(&inputs("", Some("http://other:4318"), &[]))
    );
}

#[test]
fn key_servers_name_the_secrets_for_their_image_and_are_made_again_to_use_them() {
    let (with, without) = (inputs("", None, &["registry"]), inputs("", None, &[]));
    let named = pod(&with)
        .image_pull_secrets
        .expect("image pull secrets are set");
    assert_eq!(named.len(), 1);
    assert_eq!(named[0].name, "registry");
    assert_eq!(pod(&without).image_pull_secrets, None);
    assert_ne!(template_hash(&with), template_hash(&without));
}

#[test]
fn key_servers_log_as_much_as_their_group_says_and_are_made_again_for_it() {
    let usual = inputs("", None, &[]);
    let mut talkative = usual.clone();
    talkative.key_servers.log_level = LogLevel::Debug;
    for (inputs, level) in [(&usual, "info"), (&talkative, "debug")] {
        let arguments = pod(inputs).containers.remove(0).args.expect("arguments");
        let mut pairs = arguments.windows(2);
        assert!(pairs.any(|pair| pair == ["--log", level]), "{arguments:?}");
    }
    assert_ne!(template_hash(&usual), template_hash(&talkative));
}

/// During an upgrade, key servers from earlier releases read the new configuration file and reject
/// unknown fields.
#[test]
fn the_configuration_file_has_no_more_than_it_needs() {
    let mut inputs = inputs("", None, &[]);
    inputs.namespace = "wan".to_owned();
    let file: Value = serde_saphyr::from_str(&config::text(&inputs)).expect("a file");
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
fn key_servers_are_told_when_the_operator_renews_their_certificates() {
    let told = |lifetimes: &str| {
        let more = format!("  authentication: {{ certificate: {{ {lifetimes} }} }}\n");
        let file: Value = serde_saphyr::from_str(&config::text(&inputs(&more, None, &[])))
            .expect("a configuration file");
        file["metrics"]["certificateRenewBeforeSeconds"].clone()
    };
    assert_eq!(told(""), 30 * 86_400);
    assert_eq!(told("renewBeforeSeconds: 600"), 600);
    let short = "durationSeconds: 3600, renewBeforeSeconds: 3000";
    assert_eq!(
        told(short),
        1800,
        "the window is capped at half the lifetime"
    );
}

/// Member pods always have certificates from the operator's CA, even if another CA issued the key
/// servers' certificate.
#[test]
fn the_certificate_of_a_user_is_mounted_with_the_authorities_that_the_operator_wrote_down() {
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
fn a_stateful_set_that_is_there_keeps_its_claims_and_follows_in_everything_else() {
    let mut inputs = inputs("", None, &[]);
    let present = objects(&inputs).stateful_set;
    inputs.key_servers.storage.size = "2Gi".to_owned();
    inputs.image = "another".to_owned();
    let wanted = objects(&inputs).stateful_set;
    let applied = with_claims_of(wanted.clone(), &present).spec;
    let applied = applied.expect("specified");
    let (present, wanted) = (present.spec, wanted.spec);
    let (present, wanted) = (present.expect("specified"), wanted.expect("specified"));
    assert_ne!(
        wanted.volume_claim_templates,
        present.volume_claim_templates
    );
    assert_eq!(
        applied.volume_claim_templates,
        present.volume_claim_templates
    );
    assert_eq!(applied.template, wanted.template);
}

#[test]
fn guests_share_key_servers_while_they_agree_and_the_older_one_stays() {
    let guest = |name: &str, number: i32, secret: &str| {
        let more = format!(
            "  keyServersFrom: {{ groupRef: {{ name: voice }} }}\n  authorization: {{ mode: PreSharedKey, addresses: [10.1.0.0/16] }}\n  authentication: {{ mode: PreSharedKey, preSharedKeySecretRef: {{ name: {secret} }} }}\n"
        );
        group(name, number, &more)
    };
    let text = [
        group("voice", 1, ""),
        guest("young", 2, "b"),
        guest("old", 3, "a"),
        guest("same", 4, "a"),
    ];
    let mut objects = load(&text.concat());
    for (group, second) in objects.groups.iter_mut().zip([0, 9, 1, 5]) {
        group.metadata.creation_timestamp = operator_core::conditions::time_from_millis(second);
    }
    let (accepted, refused) = guests(&objects.groups[0], &objects.groups);
    let names: Vec<_> = accepted
        .iter()
        .filter_map(|group| group.metadata.name.as_deref())
        .collect();
    assert_eq!(names, ["old", "same"]);
    assert_eq!(refused.len(), 1);
    assert_eq!(refused[0].name, "young");
    assert!(
        refused[0].message.contains("`a`, the Secret of `old`"),
        "{}",
        refused[0]
    );
}

#[test]
fn an_object_is_the_groups_by_its_controller_or_as_a_backup_gives_it_back() {
    let mut inputs = inputs("", None, &[]);
    inputs.uid = "now".to_owned();
    let wanted = meta(&inputs, "voice-ks".to_owned());
    let labels = json!(labels::of_group("voice"));
    let controller = |kind: &str, name: &str, uid: &str| {
        json!([{
            "apiVersion": "getvpn.dev/v1alpha1", "kind": kind, "name": name, "uid": uid, "controller": true,
        }])
    };
    let ours = controller("GetVpnGroup", "voice", "now");
    let earlier = controller("GetVpnGroup", "voice", "earlier");
    let another = controller("GetVpnGroup", "video", "now, too");
    let theirs = controller("Certificate", "voice", "theirs");
    let partly = json!({ "app.kubernetes.io/managed-by": "Helm", labels::GROUP: "voice" });
    let none = Value::Null;
    for (labels, owners, expected) in [
        (&labels, &ours, true),
        (&none, &ours, true),
        (&labels, &none, true),
        (&labels, &earlier, true),
        (&none, &none, false),
        (&partly, &none, false),
        (&none, &earlier, false),
        (&labels, &another, false),
        (&labels, &theirs, false),
        (&json!(labels::of_group("video")), &none, false),
        (&json!(labels::of_operator()), &none, false),
    ] {
        let present = json!({ "labels": labels, "ownerReferences": owners });
        let present = serde_json::from_value(present).expect("metadata");
        assert_eq!(is_ours(&wanted, &present), expected, "{present:?}");
    }
}

#[test]
fn an_earlier_group_of_the_name_controls_its_objects_no_more() {
    let mut inputs = inputs("", None, &[]);
    let mut all = |uid: &str| {
        uid.clone_into(&mut inputs.uid);
        (
            meta(&inputs, "voice-ks".to_owned()),
            secrets::sealing(&inputs, ""),
        )
    };
    let ((earlier, _), (now, sealing)) = (all("earlier"), all("now"));
    assert_eq!(owners(&now, &now), now.owner_references);
    let owners = owners(&now, &earlier).expect("owners");
    let owners: Vec<_> = owners
        .iter()
        .map(|owner| (owner.uid.as_str(), owner.controller))
        .collect();
    assert_eq!(owners, [("now", Some(true)), ("earlier", Some(false))]);
    assert!(is_ours(&now, &sealing.metadata));
}

#[test]
fn whoever_reads_that_names_are_taken_learns_which_and_what_to_do() {
    let object = |kind: &str, name: &str, group: Option<&str>| Foreign {
        kind: kind.to_owned(),
        name: name.to_owned(),
        group: group.map(str::to_owned),
    };
    let secret = object("Secret", "news-admin", Some("news"));
    assert_eq!(
        explain(std::slice::from_ref(&secret)),
        "Secret `news-admin` is not owned by this group, which needs the name and will not modify it: delete it or recreate it under another name, or give the group another name"
    );
    let map = object("ConfigMap", "news-ks", Some("news"));
    let set = object("StatefulSet", "news-ks", Some("news"));
    let both = explain(&[secret, map, set]);
    let names = "Secret `news-admin`, ConfigMap `news-ks` and StatefulSet `news-ks` are not owned";
    assert!(both.starts_with(names), "{both}");
    let ours = explain(&[object("ConfigMap", "getvpn-enrolment", None)]);
    assert!(ours.ends_with("under another name"), "{ours}");
}

#[test]
fn a_group_gets_no_program_no_secret_and_no_member_that_somebody_else_admits() {
    let fields = |more: &str, images: &[&str], certified: Option<&str>| -> Vec<String> {
        let objects = load(&group("voice", 7, more));
        let admission = Admission {
            images: images.iter().map(|image| (*image).to_owned()).collect(),
            is_restricted: true,
        };
        let names = certified.map(|name| vec![name.to_owned()]);
        let (host, inputs) = (&objects.groups[0], inputs(more, None, &[]));
        let found = faults(host, &inputs, &admission, "keyserver:1", names.as_deref());
        found.into_iter().map(|fault| fault.field).collect()
    };
    let none: [&str; 0] = [];
    assert_eq!(fields("", &[], None), none);
    let namespace = inputs("", None, &[]).namespace;
    let own = crds::pod::key_server_identity("voice-ks", &namespace);
    let given = "  authentication: { mode: Certificate, certificate: { issuer: Secret, secretRef: { name: own } } }\n";
    let subjects = format!(
        "{given}  identity: DistinguishedName\n  authorization: {{ mode: Certificate, subjects: [\"CN=*,O=Example\"] }}\n"
    );
    assert_eq!(fields(&subjects, &[], Some(&own)), none);
    assert_eq!(
        fields(&subjects, &[], Some("www.example.com")),
        ["spec.authentication.certificate.secretRef"]
    );
    assert_eq!(fields(given, &[], Some(&own)), ["spec.authorization.mode"]);
    let image = |admitted: &[&str]| {
        let mut objects = load(&group("voice", 7, ""));
        let host = &mut objects.groups[0];
        let key_servers = host
            .spec
            .key_servers
            .as_mut()
            .expect("the group has key servers");
        key_servers.image = Some("registry.example/anything:1".to_owned());
        let mut inputs = inputs("", None, &[]);
        inputs.image = "registry.example/anything:1".to_owned();
        let admission = Admission {
            images: admitted.iter().map(|image| (*image).to_owned()).collect(),
            is_restricted: true,
        };
        faults(host, &inputs, &admission, "keyserver:1", None).len()
    };
    assert_eq!(image(&[]), 1);
    assert_eq!(image(&["registry.example"]), 1);
    assert_eq!(image(&["registry.example/anything"]), 0);
    assert_eq!(image(&["*"]), 0);
}
