//! Tests which pods are injected, and the messages for pods that are not.

use operator_core::objects::trace_export::TraceCollector;
use operator_core::pods::injection::{
    InjectionDecision, InjectionFailureReason, OperatorIdentity, TunDeviceSource,
    build_group_join_patch, build_group_leave_patch, find_sidecar_defect,
};
use serde_json::{Value, json};

use super::{
    apply_patch, catalog, decide_pod, decide_pod_with, expect_patch, node_placement_objects,
    objects, phone, template,
};

fn expect_rejection(pod: &Value) -> (InjectionFailureReason, String) {
    match decide_pod(pod, &template()) {
        InjectionDecision::Reject(failure) => (failure.reason, failure.message),
        other => panic!("not rejected: {other:?}"),
    }
}

fn annotated_pod(members: &str) -> Value {
    let mut pod = phone();
    pod["metadata"]["labels"] = json!({});
    pod["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": members });
    pod
}

#[test]
fn ignores_unselected_pod() {
    let mut pod = phone();
    pod["metadata"]["labels"] = json!({ "app": "fax" });
    assert_eq!(decide_pod(&pod, &template()), InjectionDecision::NotSelected);
    assert_eq!(decide_pod(&annotated_pod(" , "), &template()), InjectionDecision::NotSelected);
}

#[test]
fn ignores_opted_out_pod_and_key_server() {
    for (label, value) in [("getvpn.dev/inject", "disabled"), ("getvpn.dev/role", "key-server")] {
        let mut pod = phone();
        pod["metadata"]["labels"][label] = json!(value);
        pod["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": "nobody" });
        assert_eq!(decide_pod(&pod, &template()), InjectionDecision::NotSelected, "{label}");
    }
}

#[test]
fn rejects_annotation_with_unknown_group_member() {
    let InjectionDecision::Reject(failure) =
        decide_pod(&annotated_pod("files, phnoes"), &template())
    else {
        panic!("not rejected")
    };
    assert_eq!(failure.reason, InjectionFailureReason::UnknownGroupMember);
    assert!(failure.message.contains("`phnoes`"), "{}", failure.message);
    assert_eq!(failure.members, ["files"]);
}

#[test]
fn does_not_echo_invalid_names() {
    let InjectionDecision::Reject(failure) =
        decide_pod(&annotated_pod("files,call 555 now"), &template())
    else {
        panic!("not rejected")
    };
    assert!(failure.message.contains("`?`"), "{}", failure.message);
}

#[test]
fn rejects_member_of_missing_group() {
    let (reason, message) = expect_rejection(&annotated_pod("lost"));
    assert_eq!(reason, InjectionFailureReason::GroupNotFound);
    assert!(message.contains("GetVpnGroup `nowhere`"), "{message}");
}

#[test]
fn rejects_conflicting_members_and_names_both() {
    for (members, parts) in [
        ("files,open", ["`files` and `open`", "spec.failureMode"]),
        ("files,other-nic", ["`files` and `other-nic`", "spec.interfaces"]),
        ("phones,again", ["`again` and `phones`", "group `voice`"]),
        ("phones,twin", ["`phones` and `twin`", "`groupID` 1"]),
        ("files,broad", ["`clash` and `data`", "rule `wide` overlaps rule `a`"]),
    ] {
        let (reason, message) = expect_rejection(&annotated_pod(members));
        assert_eq!(reason, InjectionFailureReason::ConflictingMembers, "{members}");
        for part in parts {
            assert!(message.contains(part), "{members}: {message}");
        }
    }
}

#[test]
fn allows_groups_with_disjoint_rules() {
    let injected = decide_pod(&annotated_pod("files,phones"), &template());
    let InjectionDecision::Inject(injection) = injected else { panic!("{injected:?}") };
    assert_eq!(injection.members, ["files", "phones"]);
    assert_eq!(injection.warnings, Vec::<String>::new());
}

#[test]
fn skips_host_network_pod_and_labels_it_once() {
    let mut pod = phone();
    pod["spec"]["hostNetwork"] = json!(true);
    let InjectionDecision::Skip { notice: failure, patch } = decide_pod(&pod, &template()) else {
        panic!("not skipped")
    };
    assert_eq!(failure.reason, InjectionFailureReason::HostNetwork);
    assert!(failure.message.contains("GroupMember phones"), "{}", failure.message);
    // The pod is selected by label and has no annotation, but the failure still names its
    // GroupMember.
    assert_eq!(failure.members, ["phones"]);
    let marked = apply_patch(&pod, &patch);
    assert_eq!(marked["metadata"]["labels"]["getvpn.dev/role"], "outsider");
    assert_eq!(marked["spec"], pod["spec"]);
    let InjectionDecision::Skip { patch, .. } = decide_pod(&marked, &template()) else {
        panic!("not skipped")
    };
    assert_eq!(patch, []);
}

#[test]
fn skips_mirror_pod_without_patch() {
    let mut pod = phone();
    pod["metadata"]["annotations"] = json!({ "kubernetes.io/config.mirror": "1" });
    let InjectionDecision::Skip { notice: failure, patch } = decide_pod(&pod, &template()) else {
        panic!("not skipped")
    };
    assert_eq!((failure.reason, patch), (InjectionFailureReason::MirrorPod, vec![]));
}

#[test]
fn rejects_windows_pod_and_suggests_opt_out() {
    for spec in [
        json!({ "os": { "name": "windows" }, "containers": [] }),
        json!({ "nodeSelector": { "kubernetes.io/os": "windows" }, "containers": [] }),
    ] {
        let mut pod = phone();
        pod["spec"] = spec;
        let (reason, message) = expect_rejection(&pod);
        assert_eq!(reason, InjectionFailureReason::Windows);
        assert!(message.contains("getvpn.dev/inject: disabled"), "{message}");
    }
}

#[test]
fn rejects_reserved_container_and_volume_names() {
    let mut container = phone();
    container["spec"]["containers"][0]["name"] = json!("getvpn");
    let mut volume = phone();
    volume["spec"]["volumes"] = json!([{ "name": "getvpn-state", "emptyDir": {} }]);
    for pod in [container, volume] {
        assert_eq!(expect_rejection(&pod).0, InjectionFailureReason::NameTaken);
    }
}

#[test]
fn rejects_application_mount_of_sidecar_volume() {
    let intact = apply_patch(&phone(), &expect_patch(decide_pod(&phone(), &template())));
    for pod in [phone(), intact] {
        for volume in ["getvpn-state", "getvpn-enrolment", "getvpn-psk-data"] {
            let mut pod = pod.clone();
            pod["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }, { "name": volume, "mountPath": "/stolen" }]);
            let (reason, message) = expect_rejection(&pod);
            assert_eq!(reason, InjectionFailureReason::NameTaken);
            assert!(message.contains(volume) && message.contains("`app`"), "{message}");
        }
    }
}

#[test]
fn rejects_pod_that_references_gateway_group_member() {
    let mut objects = super::objects().clone();
    let again = objects.members.iter_mut();
    let mut again = again.filter(|member| member.metadata.name.as_deref() == Some("again"));
    let again = again.next().expect("a member");
    again.status = serde_json::from_value(json!({ "conditions": [{
        "type": "Gateway",
        "status": "True",
        "reason": "Certified",
        "message": "",
        "lastTransitionTime": "2030-01-01T00:00:00Z",
    }] }))
    .expect("a status");
    let InjectionDecision::Reject(failure) =
        decide_pod_with(&annotated_pod("again"), &template(), &objects)
    else {
        panic!("not rejected")
    };
    assert!(failure.message.contains("`again`, which belongs to a gateway"), "{}", failure.message);
}

#[test]
fn passes_operator_identity_to_sidecar() {
    let template = operator_core::pods::injection::InjectionTemplate {
        operator: Some(OperatorIdentity {
            ca_bundle: String::new(),
            name: "getvpn-enrolment.getvpn-system.svc".to_owned(),
            ca_fingerprints: vec!["aa".to_owned(), "bb".to_owned()],
        }),
        ..template()
    };
    let pod = apply_patch(&phone(), &expect_patch(decide_pod(&phone(), &template)));
    let environment = &pod["spec"]["initContainers"][0]["env"];
    let mut variables = environment.as_array().expect("a list").iter();
    let ca_fingerprints = variables.find(|it| it["name"] == "GETVPN_OPERATOR_AUTHORITIES");
    assert_eq!(ca_fingerprints.expect("set")["value"], "aa,bb");
    let name = variables.find(|it| it["name"] == "GETVPN_OPERATOR_NAME");
    assert_eq!(name.expect("set")["value"], "getvpn-enrolment.getvpn-system.svc");
}

#[test]
fn rejects_malformed_pod() {
    for (pointer, value) in [
        ("/metadata/labels", json!([])),
        ("/metadata/labels", json!({ "app": 1 })),
        ("/metadata/annotations", json!("text")),
    ] {
        let mut pod = phone();
        pod["metadata"]["annotations"] = json!({});
        *pod.pointer_mut(pointer).expect("the path exists") = value;
        assert_eq!(expect_rejection(&pod).0, InjectionFailureReason::Malformed, "{pointer}");
    }
    for spec in [json!({ "initContainers": {} }), json!({ "volumes": 1 }), json!([]), json!(null)] {
        let mut pod = phone();
        pod["spec"] = spec;
        assert_eq!(expect_rejection(&pod).0, InjectionFailureReason::Malformed, "{}", pod["spec"]);
    }
}

#[test]
fn rejects_each_sidecar_defect() {
    let intact = apply_patch(&phone(), &expect_patch(decide_pod(&phone(), &template())));
    assert_eq!(decide_pod(&intact, &template()), InjectionDecision::AlreadyInjected);
    assert_eq!(find_sidecar_defect(&intact), None);
    type Damage = (&'static str, fn(&mut Value));
    let damage: [Damage; 4] = [
        ("restartPolicy", |pod| {
            drop(
                pod["spec"]["initContainers"][0]
                    .as_object_mut()
                    .expect("a map")
                    .remove("restartPolicy"),
            );
        }),
        ("restartPolicy", |pod| pod["spec"]["initContainers"][0]["restartPolicy"] = json!("Never")),
        ("NET_ADMIN", |pod| {
            pod["spec"]["initContainers"][0]["securityContext"]["capabilities"]["add"] = json!([]);
        }),
        ("startupProbe", |pod| {
            drop(
                pod["spec"]["initContainers"][0]
                    .as_object_mut()
                    .expect("a map")
                    .remove("startupProbe"),
            );
        }),
    ];
    for (expected, damage) in damage {
        let mut pod = intact.clone();
        damage(&mut pod);
        let (reason, message) = expect_rejection(&pod);
        assert_eq!(reason, InjectionFailureReason::SidecarAltered);
        assert!(message.contains(expected), "{message}");
        assert!(find_sidecar_defect(&pod).is_some());
    }
}

#[test]
fn restores_sidecar_removed_by_another_webhook() {
    let intact = apply_patch(&phone(), &expect_patch(decide_pod(&phone(), &template())));
    let mut stripped = intact.clone();
    stripped["spec"]["initContainers"] = json!([]);
    let again = apply_patch(&stripped, &expect_patch(decide_pod(&stripped, &template())));
    assert_eq!(again, intact);
}

#[test]
fn the_device_can_come_from_a_plugin_or_from_the_runtime() {
    for (tun, limit) in [
        (TunDeviceSource::Resource("example.com/tun".to_owned()), json!("1")),
        (TunDeviceSource::Runtime, Value::Null),
    ] {
        let template = operator_core::pods::injection::InjectionTemplate { tun, ..template() };
        let pod = apply_patch(&phone(), &expect_patch(decide_pod(&phone(), &template)));
        let container = &pod["spec"]["initContainers"][0];
        assert_eq!(container["resources"]["limits"]["example.com/tun"], limit);
        assert!(!pod.to_string().contains("hostPath"), "the pod has no hostPath volume");
    }
}

#[test]
fn configures_trace_collector_and_pod_attributes() {
    let template = operator_core::pods::injection::InjectionTemplate {
        traces: Some(TraceCollector {
            endpoint: "https://collector:4318".to_owned(),
            ca_config_map: Some("trusted".to_owned()),
        }),
        ..template()
    };
    let pod = apply_patch(&phone(), &expect_patch(decide_pod(&phone(), &template)));
    let environment = pod["spec"]["initContainers"][0]["env"].as_array().cloned();
    let environment = environment.expect("a list");
    let index_of = |name: &str| environment.iter().position(|it| it["name"] == name);
    let endpoint = index_of("OTEL_EXPORTER_OTLP_ENDPOINT").expect("set");
    assert_eq!(environment[endpoint]["value"], "https://collector:4318");
    let attributes = index_of("OTEL_RESOURCE_ATTRIBUTES").expect("set");
    assert_eq!(
        environment[attributes]["value"],
        "k8s.namespace.name=$(GETVPN_POD_NAMESPACE),k8s.pod.name=$(GETVPN_POD_NAME)"
    );
    let file = index_of("SSL_CERT_FILE").expect("set");
    let file = environment[file]["value"].as_str().expect("a path");
    let mounts = pod["spec"]["initContainers"][0]["volumeMounts"].as_array();
    let mounted = mounts.into_iter().flatten().find(|mount| {
        let path = mount["mountPath"].as_str();
        path.is_some_and(|path| file.strip_prefix(path) == Some("/ca.crt"))
    });
    let name = &mounted.expect("mounted")["name"];
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let volume = volumes.into_iter().find(|volume| volume["name"] == *name);
    let source = &volume.expect("a volume")["configMap"];
    assert_eq!(*source, json!({ "name": "trusted", "optional": true }));
    // Kubernetes expands `$(NAME)` only for variables that are defined earlier in the list.
    assert!(
        index_of("GETVPN_POD_NAMESPACE") < Some(attributes)
            && index_of("GETVPN_POD_NAME") < Some(attributes)
    );
}

#[test]
fn fail_open_warning_fits_length_limit() {
    let InjectionDecision::Inject(injection) = decide_pod(&annotated_pod("open"), &template())
    else {
        panic!("not injected")
    };
    assert_eq!(injection.warnings.len(), 1);
    assert!(injection.warnings.iter().all(|warning| warning.len() <= 120));
    let environment = &json!(injection.patch)[0]["value"][0]["env"];
    assert!(environment.to_string().contains("\"value\":\"FailOpen\""), "{environment}");
}

#[test]
fn rejects_pod_that_requests_enrolment_token() {
    let mut pod = phone();
    let token =
        json!({ "serviceAccountToken": { "audience": "getvpn.dev/enrolment", "path": "token" } });
    pod["spec"]["volumes"] = json!([{ "name": "own", "projected": { "sources": [token] } }]);
    let (_, message) = expect_rejection(&pod);
    assert!(message.starts_with("volume `own` requests a token"), "{message}");
}

#[test]
fn user_namespace_pod_cannot_use_host_path_tun_device() {
    let mut pod = phone();
    pod["spec"]["hostUsers"] = json!(false);
    let (reason, message) = expect_rejection(&pod);
    assert_eq!(reason, InjectionFailureReason::UserNamespace);
    assert!(message.contains("injection.tunDevice"), "{message}");
    let mut template = template();
    template.tun = TunDeviceSource::Runtime;
    assert!(matches!(decide_pod(&pod, &template), InjectionDecision::Inject(_)));
}

#[test]
fn node_placement_keeps_containers_and_requires_node_agent() {
    let objects = node_placement_objects();
    let mut pod = phone();
    pod["spec"]["nodeSelector"] = json!({ "disk": "fast" });
    let after = apply_patch(&pod, &expect_patch(decide_pod_with(&pod, &template(), &objects)));
    for list in ["containers", "volumes"] {
        assert_eq!(after["spec"][list], pod["spec"][list], "{list}");
    }
    let wait = &after["spec"]["initContainers"][0];
    assert_eq!(wait["name"], "getvpn-wait");
    assert_eq!(wait["securityContext"]["runAsNonRoot"], true);
    let gate = json!([{ "conditionType": "getvpn.dev/node-agent-running" }]);
    assert_eq!(after["spec"]["readinessGates"], gate);
    assert_eq!(after["spec"]["nodeSelector"], pod["spec"]["nodeSelector"]);
    assert_eq!(after["metadata"]["labels"]["getvpn.dev/role"], "member");
    assert_eq!(
        after["metadata"]["annotations"]["getvpn.dev/node-member"],
        r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#
    );
    let again = decide_pod_with(&after, &template(), &objects);
    assert_eq!(again, InjectionDecision::AlreadyInjected);
    // The webhook does not trust a pod-supplied annotation and overwrites it.
    let mut altered = after.clone();
    altered["metadata"]["annotations"]["getvpn.dev/node-member"] = json!("{}");
    let repair = expect_patch(decide_pod_with(&altered, &template(), &objects));
    assert_eq!(apply_patch(&altered, &repair), after);

    let without_agents =
        operator_core::pods::injection::InjectionTemplate { node_agents: false, ..template() };
    let InjectionDecision::Reject(failure) = decide_pod_with(&pod, &without_agents, &objects)
    else {
        panic!("the pod must be rejected without node agents");
    };
    assert_eq!(failure.reason, InjectionFailureReason::NoNodeAgent);
}

#[test]
fn node_member_inherits_the_agents_node_selector_but_keeps_its_own() {
    let objects = node_placement_objects();
    let mut template = template();
    let mut pod = phone();
    template.node_selector = [("pool", "vpn"), ("disk", "slow")]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    pod["spec"]["nodeSelector"] = json!({ "disk": "fast" });
    let patch = expect_patch(decide_pod_with(&pod, &template, &objects));
    let after = apply_patch(&pod, &patch);
    let expected = json!({ "disk": "fast", "pool": "vpn" });
    assert_eq!(after["spec"]["nodeSelector"], expected);
    let again = decide_pod_with(&after, &template, &objects);
    assert_eq!(again, InjectionDecision::AlreadyInjected);
}

#[test]
fn running_pod_joins_like_new_pod_and_leaves_only_on_opt_out() {
    let typed = |pod: &Value| serde_json::from_value(pod.clone()).expect("a pod");
    let merged = |pod: &Value, patch: Option<Value>| {
        let mut pod = pod.clone();
        json_patch::merge(&mut pod, &patch.expect("a change"));
        pod
    };
    let placed = node_placement_objects();
    let join = |pod: &Value| build_group_join_patch(&typed(pod), &catalog(&placed), &template());
    let mut member = merged(&phone(), join(&phone()));
    let new = apply_patch(&phone(), &expect_patch(decide_pod_with(&phone(), &template(), &placed)));
    assert_eq!(member["metadata"], new["metadata"]);
    assert_eq!(member["spec"], phone()["spec"]);

    let sidecar = build_group_join_patch(&typed(&phone()), &catalog(objects()), &template());
    assert_eq!(sidecar, None, "no container can be added");
    let mut host_network = phone();
    host_network["spec"]["hostNetwork"] = json!(true);
    assert_eq!(join(&host_network), None);

    member["metadata"]["labels"]["app"] = json!("fax");
    assert_eq!(
        build_group_leave_patch(&typed(&member)),
        None,
        "an unselected pod must remain a member"
    );
    member["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
    let left = merged(&member, build_group_leave_patch(&typed(&member)));
    let labels = json!({ "app": "fax", "getvpn.dev/inject": "disabled" });
    assert_eq!(left["metadata"]["labels"], labels);
    assert_eq!(left["metadata"]["annotations"], json!({}));
    assert_eq!(build_group_leave_patch(&typed(&left)), None);
}

#[test]
fn the_readiness_probe_uses_http_only_if_the_kubelet_may_reach_the_pod() {
    let probe = |objects: &crds::Manifests| {
        let decision = decide_pod_with(&phone(), &template(), objects);
        let pod = apply_patch(&phone(), &expect_patch(decision));
        pod["spec"]["initContainers"][0]["readinessProbe"].clone()
    };
    assert_eq!(probe(objects())["httpGet"]["path"], "/readyz");

    let mut closed = objects().clone();
    for member in &mut closed.members {
        let fail_closed = member.spec.fail_closed.get_or_insert_default();
        fail_closed.presets.clear();
    }
    assert_eq!(probe(&closed)["exec"]["command"][2], "ready");
}
