//! Tests which pods are injected, and the messages for pods that are not.

use operator_core::injection::{
    Decision, OperatorIdentity, Reason, TunDevice, defect, joining, leaving,
};
use operator_core::traces::Collector;
use serde_json::{Value, json};

use super::{catalog, judge, judge_among, objects, on_node, operations, patched, phone, template};

fn refusal(pod: &Value) -> (Reason, String) {
    match judge(pod, &template()) {
        Decision::Refuse(notice) => (notice.reason, notice.message),
        other => panic!("not rejected: {other:?}"),
    }
}

fn named(members: &str) -> Value {
    let mut pod = phone();
    pod["metadata"]["labels"] = json!({});
    pod["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": members });
    pod
}

#[test]
fn a_pod_that_no_member_chooses_is_left_alone() {
    let mut pod = phone();
    pod["metadata"]["labels"] = json!({ "app": "fax" });
    assert_eq!(judge(&pod, &template()), Decision::NotSelected);
    assert_eq!(judge(&named(" , "), &template()), Decision::NotSelected);
}

#[test]
fn a_pod_that_opts_out_and_a_key_server_are_left_alone() {
    for (label, value) in [
        ("getvpn.dev/inject", "disabled"),
        ("getvpn.dev/role", "key-server"),
    ] {
        let mut pod = phone();
        pod["metadata"]["labels"][label] = json!(value);
        pod["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": "nobody" });
        assert_eq!(judge(&pod, &template()), Decision::NotSelected, "{label}");
    }
}

#[test]
fn an_annotation_that_names_nobody_is_refused_with_the_name() {
    let Decision::Refuse(notice) = judge(&named("files, phnoes"), &template()) else {
        panic!("not rejected")
    };
    assert_eq!(notice.reason, Reason::UnknownGroupMember);
    assert!(notice.message.contains("`phnoes`"), "{}", notice.message);
    assert_eq!(notice.members, ["files"]);
}

#[test]
fn what_cannot_be_a_name_is_not_repeated_to_others() {
    let Decision::Refuse(notice) = judge(&named("files,call 555 now"), &template()) else {
        panic!("not rejected")
    };
    assert!(notice.message.contains("`?`"), "{}", notice.message);
}

#[test]
fn a_member_of_a_group_that_is_not_there_is_refused() {
    let (reason, message) = refusal(&named("lost"));
    assert_eq!(reason, Reason::GroupNotFound);
    assert!(message.contains("GetVpnGroup `nowhere`"), "{message}");
}

#[test]
fn members_that_contradict_each_other_are_refused_and_both_are_named() {
    for (members, parts) in [
        ("files,open", ["`files` and `open`", "spec.failureMode"]),
        (
            "files,other-nic",
            ["`files` and `other-nic`", "spec.interfaces"],
        ),
        ("phones,again", ["`again` and `phones`", "group `voice`"]),
        ("phones,twin", ["`phones` and `twin`", "`groupID` 1"]),
        (
            "files,broad",
            ["`clash` and `data`", "rule `wide` overlaps rule `a`"],
        ),
    ] {
        let (reason, message) = refusal(&named(members));
        assert_eq!(reason, Reason::ConflictingMembers, "{members}");
        for part in parts {
            assert!(message.contains(part), "{members}: {message}");
        }
    }
}

#[test]
fn groups_whose_rules_are_apart_go_together() {
    let injected = judge(&named("files,phones"), &template());
    let Decision::Inject(injection) = injected else {
        panic!("{injected:?}")
    };
    assert_eq!(injection.members, ["files", "phones"]);
    assert_eq!(injection.warnings, Vec::<String>::new());
}

#[test]
fn a_pod_in_the_network_of_its_node_is_let_in_and_marked_once() {
    let mut pod = phone();
    pod["spec"]["hostNetwork"] = json!(true);
    let Decision::Skip { notice, patch } = judge(&pod, &template()) else {
        panic!("not skipped")
    };
    assert_eq!(notice.reason, Reason::HostNetwork);
    assert!(
        notice.message.contains("GroupMember phones"),
        "{}",
        notice.message
    );
    // The pod is selected by label and has no annotation, but the failure still names its
    // GroupMember.
    assert_eq!(notice.members, ["phones"]);
    let marked = patched(&pod, &patch);
    assert_eq!(marked["metadata"]["labels"]["getvpn.dev/role"], "outsider");
    assert_eq!(marked["spec"], pod["spec"]);
    let Decision::Skip { patch, .. } = judge(&marked, &template()) else {
        panic!("not skipped")
    };
    assert_eq!(patch, []);
}

#[test]
fn a_mirror_pod_is_let_in_as_it_is() {
    let mut pod = phone();
    pod["metadata"]["annotations"] = json!({ "kubernetes.io/config.mirror": "1" });
    let Decision::Skip { notice, patch } = judge(&pod, &template()) else {
        panic!("not skipped")
    };
    assert_eq!((notice.reason, patch), (Reason::MirrorPod, vec![]));
}

#[test]
fn a_pod_for_windows_is_refused_with_the_way_out() {
    for spec in [
        json!({ "os": { "name": "windows" }, "containers": [] }),
        json!({ "nodeSelector": { "kubernetes.io/os": "windows" }, "containers": [] }),
    ] {
        let mut pod = phone();
        pod["spec"] = spec;
        let (reason, message) = refusal(&pod);
        assert_eq!(reason, Reason::Windows);
        assert!(message.contains("getvpn.dev/inject: disabled"), "{message}");
    }
}

#[test]
fn a_name_the_sidecar_needs_may_not_be_taken() {
    let mut container = phone();
    container["spec"]["containers"][0]["name"] = json!("getvpn");
    let mut volume = phone();
    volume["spec"]["volumes"] = json!([{ "name": "getvpn-state", "emptyDir": {} }]);
    for pod in [container, volume] {
        assert_eq!(refusal(&pod).0, Reason::NameTaken);
    }
}

#[test]
fn no_other_container_mounts_what_is_the_sidecars_alone() {
    let whole = patched(&phone(), &operations(judge(&phone(), &template())));
    for pod in [phone(), whole] {
        for volume in ["getvpn-state", "getvpn-enrolment", "getvpn-psk-data"] {
            let mut pod = pod.clone();
            pod["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }, { "name": volume, "mountPath": "/stolen" }]);
            let (reason, message) = refusal(&pod);
            assert_eq!(reason, Reason::NameTaken);
            assert!(
                message.contains(volume) && message.contains("`app`"),
                "{message}"
            );
        }
    }
}

#[test]
fn no_pod_takes_part_by_the_group_member_of_a_gateway() {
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
    let Decision::Refuse(notice) = judge_among(&named("again"), &template(), &objects) else {
        panic!("not rejected")
    };
    assert!(
        notice
            .message
            .contains("`again`, which belongs to a gateway"),
        "{}",
        notice.message
    );
}

#[test]
fn members_are_told_how_to_know_the_operator() {
    let template = operator_core::injection::Template {
        operator: Some(OperatorIdentity {
            name: "getvpn-enrolment.getvpn-system.svc".to_owned(),
            authorities: vec!["aa".to_owned(), "bb".to_owned()],
        }),
        ..template()
    };
    let pod = patched(&phone(), &operations(judge(&phone(), &template)));
    let environment = &pod["spec"]["initContainers"][0]["env"];
    let mut variables = environment.as_array().expect("a list").iter();
    let authorities = variables.find(|it| it["name"] == "GETVPN_OPERATOR_AUTHORITIES");
    assert_eq!(authorities.expect("set")["value"], "aa,bb");
    let name = variables.find(|it| it["name"] == "GETVPN_OPERATOR_NAME");
    assert_eq!(
        name.expect("set")["value"],
        "getvpn-enrolment.getvpn-system.svc"
    );
}

#[test]
fn what_is_no_pod_is_refused_and_never_half_done() {
    for (place, value) in [
        ("/metadata/labels", json!([])),
        ("/metadata/labels", json!({ "app": 1 })),
        ("/metadata/annotations", json!("text")),
    ] {
        let mut pod = phone();
        pod["metadata"]["annotations"] = json!({});
        *pod.pointer_mut(place).expect("the path exists") = value;
        assert_eq!(refusal(&pod).0, Reason::Malformed, "{place}");
    }
    for spec in [
        json!({ "initContainers": {} }),
        json!({ "volumes": 1 }),
        json!([]),
        json!(null),
    ] {
        let mut pod = phone();
        pod["spec"] = spec;
        assert_eq!(refusal(&pod).0, Reason::Malformed, "{}", pod["spec"]);
    }
}

#[test]
fn a_damaged_sidecar_is_refused_part_by_part() {
    let whole = patched(&phone(), &operations(judge(&phone(), &template())));
    assert_eq!(judge(&whole, &template()), Decision::AlreadyInjected);
    assert_eq!(defect(&whole), None);
    type Damage = (&'static str, fn(&mut Value));
    let damage: [Damage; 5] = [
        ("restartPolicy", |pod| {
            drop(
                pod["spec"]["initContainers"][0]
                    .as_object_mut()
                    .expect("a map")
                    .remove("restartPolicy"),
            );
        }),
        ("restartPolicy", |pod| {
            pod["spec"]["initContainers"][0]["restartPolicy"] = json!("Never")
        }),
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
        ("first", |pod| {
            let list = pod["spec"]["initContainers"]
                .as_array_mut()
                .expect("a list");
            list.insert(0, json!({ "name": "early" }));
        }),
    ];
    for (word, damage) in damage {
        let mut pod = whole.clone();
        damage(&mut pod);
        let (reason, message) = refusal(&pod);
        assert_eq!(reason, Reason::SidecarAltered);
        assert!(message.contains(word), "{message}");
        assert!(defect(&pod).is_some());
    }
}

#[test]
fn a_sidecar_that_another_webhook_removed_is_put_back_with_what_is_missing_of_the_rest() {
    let whole = patched(&phone(), &operations(judge(&phone(), &template())));
    let mut stripped = whole.clone();
    stripped["spec"]["initContainers"] = json!([]);
    let again = patched(&stripped, &operations(judge(&stripped, &template())));
    assert_eq!(again, whole);
}

#[test]
fn the_device_can_come_from_a_plugin_or_from_the_runtime() {
    for (tun, limit) in [
        (
            TunDevice::Resource("example.com/tun".to_owned()),
            json!("1"),
        ),
        (TunDevice::Runtime, Value::Null),
    ] {
        let template = operator_core::injection::Template { tun, ..template() };
        let pod = patched(&phone(), &operations(judge(&phone(), &template)));
        let container = &pod["spec"]["initContainers"][0];
        assert_eq!(container["resources"]["limits"]["example.com/tun"], limit);
        assert!(
            !pod.to_string().contains("hostPath"),
            "the pod has no hostPath volume"
        );
    }
}

#[test]
fn a_collector_of_traces_is_told_to_sidecars_with_the_pod_they_are_in() {
    let template = operator_core::injection::Template {
        traces: Some(Collector {
            endpoint: "https://collector:4318".to_owned(),
            authorities: Some("trusted".to_owned()),
        }),
        ..template()
    };
    let pod = patched(&phone(), &operations(judge(&phone(), &template)));
    let environment = pod["spec"]["initContainers"][0]["env"].as_array().cloned();
    let environment = environment.expect("a list");
    let place = |name: &str| environment.iter().position(|it| it["name"] == name);
    let endpoint = place("OTEL_EXPORTER_OTLP_ENDPOINT").expect("set");
    assert_eq!(environment[endpoint]["value"], "https://collector:4318");
    let who = place("OTEL_RESOURCE_ATTRIBUTES").expect("set");
    assert_eq!(
        environment[who]["value"],
        "k8s.namespace.name=$(GETVPN_POD_NAMESPACE),k8s.pod.name=$(GETVPN_POD_NAME)"
    );
    let file = place("SSL_CERT_FILE").expect("set");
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
    assert!(place("GETVPN_POD_NAMESPACE") < Some(who) && place("GETVPN_POD_NAME") < Some(who));
}

#[test]
fn people_are_warned_of_an_open_pod_in_short_words() {
    let Decision::Inject(injection) = judge(&named("open"), &template()) else {
        panic!("not injected")
    };
    assert_eq!(injection.warnings.len(), 1);
    assert!(
        injection
            .warnings
            .iter()
            .all(|warning| warning.len() <= 120)
    );
    let environment = &injection.patch[0].value[0]["env"];
    assert!(
        environment.to_string().contains("\"value\":\"FailOpen\""),
        "{environment}"
    );
}

#[test]
fn a_pod_that_requests_the_token_of_its_sidecar_is_refused() {
    let mut pod = phone();
    let token =
        json!({ "serviceAccountToken": { "audience": "getvpn.dev/enrolment", "path": "token" } });
    pod["spec"]["volumes"] = json!([{ "name": "own", "projected": { "sources": [token] } }]);
    let (_, message) = refusal(&pod);
    assert!(
        message.starts_with("volume `own` requests a token"),
        "{message}"
    );
}

#[test]
fn a_pod_with_a_user_namespace_needs_a_device_that_is_not_mounted() {
    let mut pod = phone();
    pod["spec"]["hostUsers"] = json!(false);
    let (reason, message) = refusal(&pod);
    assert_eq!(reason, Reason::UserNamespace);
    assert!(message.contains("injection.tunDevice"), "{message}");
    let mut template = template();
    template.tun = TunDevice::Runtime;
    assert!(matches!(judge(&pod, &template), Decision::Inject(_)));
}

#[test]
fn a_pod_whose_member_runs_on_the_node_keeps_its_containers_and_runs_where_there_is_an_agent() {
    let objects = on_node();
    let mut pod = phone();
    pod["spec"]["nodeSelector"] = json!({ "disk": "fast" });
    let after = patched(&pod, &operations(judge_among(&pod, &template(), &objects)));
    for list in ["containers", "volumes"] {
        assert_eq!(after["spec"][list], pod["spec"][list], "{list}");
    }
    let wait = &after["spec"]["initContainers"][0];
    assert_eq!(wait["name"], "getvpn-wait");
    assert_eq!(wait["securityContext"]["runAsNonRoot"], true);
    let gate = json!([{ "conditionType": "getvpn.dev/node-agent-running" }]);
    assert_eq!(after["spec"]["readinessGates"], gate);
    let nodes = json!({ "disk": "fast", "getvpn.dev/node-agent": "ready" });
    assert_eq!(after["spec"]["nodeSelector"], nodes);
    assert_eq!(after["metadata"]["labels"]["getvpn.dev/role"], "member");
    assert_eq!(
        after["metadata"]["annotations"]["getvpn.dev/node-member"],
        r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#
    );
    let again = judge_among(&after, &template(), &objects);
    assert_eq!(again, Decision::AlreadyInjected);
    // The webhook does not trust a pod-supplied annotation and overwrites it.
    let mut altered = after.clone();
    altered["metadata"]["annotations"]["getvpn.dev/node-member"] = json!("{}");
    let mended = operations(judge_among(&altered, &template(), &objects));
    assert_eq!(patched(&altered, &mended), after);

    let none = operator_core::injection::Template {
        node_agents: false,
        ..template()
    };
    let Decision::Refuse(notice) = judge_among(&pod, &none, &objects) else {
        panic!("the pod must be rejected without node agents");
    };
    assert_eq!(notice.reason, Reason::NoNodeAgent);
}

#[test]
fn a_running_pod_joins_as_a_new_one_would_and_leaves_only_when_it_opts_out() {
    let typed = |pod: &Value| serde_json::from_value(pod.clone()).expect("a pod");
    let merged = |pod: &Value, patch: Option<Value>| {
        let mut pod = pod.clone();
        json_patch::merge(&mut pod, &patch.expect("a change"));
        pod
    };
    let placed = on_node();
    let join = |pod: &Value| joining(&typed(pod), &catalog(&placed), &template());
    let mut member = merged(&phone(), join(&phone()));
    let new = patched(
        &phone(),
        &operations(judge_among(&phone(), &template(), &placed)),
    );
    assert_eq!(member["metadata"], new["metadata"]);
    assert_eq!(member["spec"], phone()["spec"]);

    let sidecar = joining(&typed(&phone()), &catalog(objects()), &template());
    assert_eq!(sidecar, None, "no container can be added");
    let mut of_node = phone();
    of_node["spec"]["hostNetwork"] = json!(true);
    assert_eq!(join(&of_node), None);

    member["metadata"]["labels"]["app"] = json!("fax");
    assert_eq!(
        leaving(&typed(&member)),
        None,
        "an unselected pod must remain a member"
    );
    member["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
    let left = merged(&member, leaving(&typed(&member)));
    let labels = json!({ "app": "fax", "getvpn.dev/inject": "disabled" });
    assert_eq!(left["metadata"]["labels"], labels);
    assert_eq!(left["metadata"]["annotations"], json!({}));
    assert_eq!(leaving(&typed(&left)), None);
}

#[test]
fn the_readiness_probe_uses_http_only_if_the_kubelet_may_reach_the_pod() {
    let probe = |objects: &crds::Manifests| {
        let decision = judge_among(&phone(), &template(), objects);
        let pod = patched(&phone(), &operations(decision));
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
