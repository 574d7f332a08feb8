//! Tests of the operator's Deployment and its supporting objects.

use clap::Parser;
use operator::cli::{Arguments, Command, FeatureToggle};
use serde_json::{Value, json};

use crate::render::{Helm, filter_by_kind, find_object};

fn pod_template(objects: &[Value]) -> &Value {
    &find_object(objects, "Deployment", "getvpn-operator")["spec"]["template"]
}

fn parse_operator_args(objects: &[Value]) -> Arguments {
    parse_pod_args(pod_template(objects))
}

fn parse_pod_args(pod: &Value) -> Arguments {
    let container = &pod["spec"]["containers"][0];
    let args = container["args"].as_array().expect("arguments");
    let words = args.iter().filter_map(Value::as_str);
    Arguments::try_parse_from(std::iter::once("operator").chain(words))
        .expect("the operator accepts its arguments")
}

#[test]
#[ignore = "needs helm"]
fn operator_parses_arguments_rendered_from_values() {
    let helm = Helm::find();
    let objects = helm.objects(
        "getvpn",
        &[
            "global.imageRegistry=registry.example.com",
            "global.imagePullSecrets[0].name=registry",
            "global.imagePullSecrets[1].name=mirror",
            "keyServer.image.tag=1.2.3",
            "groupMember.image.digest=sha256:1111111111111111111111111111111111111111111111111111111111111111",
            "watchNamespaces={blue,green}",
            "operator.maxConcurrentReconciles=3",
            "operator.leaseDurationSeconds=30",
            "keyServer.admittedImages={registry.example.com/own,*}",
            "operator.restrictGroups=enabled",
            "injection.clientAuthorityConfigMap=clients",
            "ports.enrolment=20000",
            "ports.metrics=20001",
        ],
    );
    let args = parse_operator_args(&objects);
    assert_eq!(args.key_server_image, "registry.example.com/getvpn/keyserver:1.2.3");
    assert_eq!(
        args.sidecar_image,
        "registry.example.com/getvpn/gm-sidecar@sha256:1111111111111111111111111111111111111111111111111111111111111111"
    );
    assert_eq!(args.image_pull_secrets, ["registry", "mirror"]);
    assert_eq!(args.watch_namespaces, ["blue", "green"]);
    assert_eq!(args.max_concurrent_reconciles, 3);
    assert_eq!(args.lease_duration_seconds, 30);
    assert_eq!(args.webhook, FeatureToggle::Enabled);
    assert_eq!(args.leader_election, FeatureToggle::Enabled);
    let admission = args.key_server_restrictions(false);
    assert_eq!(admission.images, ["registry.example.com/own", "*"]);
    assert!(admission.is_restricted);
    let client_ca = args.webhook_client_authority.as_deref();
    let client_ca = client_ca.and_then(|file| file.to_str());
    assert_eq!(client_ca, Some("/run/getvpn/webhook-clients/ca.crt"));
    assert_eq!(args.webhook_listen.port(), 10250);
    assert_eq!(args.enrolment_listen.port(), 20000);
    assert_eq!(args.metrics_listen.port(), 20001);
}

#[test]
#[ignore = "needs helm"]
fn chart_defaults_match_operator_defaults() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &[]);
    let args = parse_operator_args(&objects);
    assert_eq!(args.image_pull_policy, "Never", "the images are preloaded on the nodes");
    let raw_args = &pod_template(&objects)["spec"]["containers"][0]["args"];
    for (index, flag) in ["--key-server-image=", "--sidecar-image="].iter().enumerate() {
        let found = raw_args[index].as_str().is_some_and(|it| it.starts_with(flag));
        assert!(found, "overlays replace {flag} at index {index}: {raw_args}");
    }
    let defaults = Arguments::parse_from(["operator"]);
    // The chart uses the release tag, while tests run development builds with a `-dev` tag.
    assert_eq!(args.key_server_image + "-dev", defaults.key_server_image);
    assert_eq!(args.sidecar_image + "-dev", defaults.sidecar_image);
    assert_eq!(args.metrics_listen, defaults.metrics_listen);
    assert_eq!(args.webhook_listen, defaults.webhook_listen);
    assert_eq!(args.enrolment_listen, defaults.enrolment_listen);
    assert_eq!(args.lease_duration_seconds, defaults.lease_duration_seconds);
}

#[test]
#[ignore = "needs helm"]
fn trace_env_vars_follow_the_vars_they_reference() {
    let helm = Helm::find();
    let names = |objects: &[Value]| -> Vec<String> {
        let environment = &pod_template(objects)["spec"]["containers"][0]["env"];
        let variables = environment.as_array().expect("variables").iter();
        variables.map(|it| it["name"].as_str().expect("a name").to_owned()).collect()
    };
    let base_vars = ["GETVPN_NAMESPACE", "GETVPN_POD_NAME"];
    assert_eq!(names(&helm.objects("getvpn", &[])), base_vars);
    let traced = helm.objects("getvpn", &["traces.endpoint=http://collector:4318"]);
    let trace_vars = ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_RESOURCE_ATTRIBUTES"];
    assert_eq!(names(&traced), [base_vars, trace_vars].concat());
    let environment = &pod_template(&traced)["spec"]["containers"][0]["env"];
    assert_eq!(environment[2]["value"], "http://collector:4318");

    let values = ["traces.endpoint=https://collector:4318", "traces.authoritiesConfigMap=trusted"];
    let secure = helm.objects("getvpn", &values);
    assert_eq!(names(&secure).last().map(String::as_str), Some("SSL_CERT_FILE"));
    let spec = &pod_template(&secure)["spec"];
    let mount = &spec["containers"][0]["volumeMounts"][0];
    let file = spec["containers"][0]["env"].as_array().and_then(|it| it.last());
    let file = file.and_then(|it| it["value"].as_str()).expect("a path");
    let directory = mount["mountPath"].as_str().expect("a path");
    assert_eq!(file, format!("{directory}/ca.crt"));
    assert_eq!(spec["volumes"][0]["name"], mount["name"]);
    assert_eq!(spec["volumes"][0]["configMap"]["name"], "trusted");
    let ca_config_map = parse_operator_args(&secure).traces_authorities;
    assert_eq!(ca_config_map.as_deref(), Some("trusted"));
}

#[test]
#[ignore = "needs helm"]
fn two_replicas_are_spread_and_meet_restricted_pod_security() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &[]);
    let deployment = find_object(&objects, "Deployment", "getvpn-operator");
    assert_eq!(deployment["spec"]["replicas"], 2);
    assert_eq!(deployment["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"], 0);
    let spec = &pod_template(&objects)["spec"];
    // A terminating pod keeps serving until it no longer receives requests.
    let lifecycle = &spec["containers"][0]["lifecycle"];
    assert_eq!(lifecycle["preStop"]["sleep"]["seconds"], 5);
    assert_eq!(spec["securityContext"]["runAsNonRoot"], true);
    assert_eq!(spec["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
    let context = &spec["containers"][0]["securityContext"];
    assert_eq!(context["allowPrivilegeEscalation"], false);
    assert_eq!(context["readOnlyRootFilesystem"], true);
    assert_eq!(context["capabilities"], json!({ "drop": ["ALL"] }));
    for field in ["hostNetwork", "hostPID", "hostIPC", "volumes"] {
        assert!(spec[field].is_null(), "{field}");
    }
    // A topology spread constraint whose label is missing on some nodes is ineffective and also
    // defeats the other constraints, so there is only one.
    let constraints = spec["topologySpreadConstraints"].as_array();
    let [constraint] = constraints.expect("constraints").as_slice() else {
        panic!("{constraints:?}");
    };
    assert_eq!(constraint["topologyKey"], "kubernetes.io/hostname");
    let preferred = "/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/0";
    let zones = &spec.pointer(preferred).expect("a preference")["podAffinityTerm"];
    assert_eq!(zones["topologyKey"], "topology.kubernetes.io/zone");
    for rule in [constraint, zones] {
        assert_eq!(rule["matchLabelKeys"], json!(["pod-template-hash"]));
        assert_eq!(rule["labelSelector"], deployment["spec"]["selector"]);
    }
    let budget = find_object(&objects, "PodDisruptionBudget", "getvpn-operator");
    assert_eq!(budget["spec"]["maxUnavailable"], 1);
    assert_eq!(budget["spec"]["unhealthyPodEvictionPolicy"], "AlwaysAllow");
    assert_eq!(
        budget["spec"]["selector"], deployment["spec"]["selector"],
        "the budget is for these pods"
    );
}

#[test]
#[ignore = "needs helm"]
fn probes_and_services_name_ports_that_the_container_has() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &["metrics.serviceMonitor.enabled=true"]);
    let container = &pod_template(&objects)["spec"]["containers"][0];
    let has_port = |name: &Value| {
        let ports = container["ports"].as_array().expect("ports");
        ports.iter().any(|port| port["name"] == *name)
    };
    for (probe, path) in
        [("startupProbe", "/livez"), ("livenessProbe", "/livez"), ("readinessProbe", "/readyz")]
    {
        assert_eq!(container[probe]["httpGet"]["path"], path);
        assert!(has_port(&container[probe]["httpGet"]["port"]), "{probe}");
    }
    let services = filter_by_kind(&objects, "Service");
    assert_eq!(services.len(), 3);
    for service in services {
        for port in service["spec"]["ports"].as_array().expect("ports") {
            assert!(has_port(&port["targetPort"]), "{port}");
        }
    }
    let enrolment = find_object(&objects, "Service", "getvpn-enrolment");
    assert_eq!(enrolment["spec"]["ports"][0]["port"], 10251);
    assert_eq!(enrolment["spec"]["publishNotReadyAddresses"], true);
}

#[test]
#[ignore = "needs helm"]
fn the_network_policy_opens_the_ports_the_operator_listens_on_and_nothing_else() {
    let helm = Helm::find();
    assert!(filter_by_kind(&helm.objects("getvpn", &[]), "NetworkPolicy").is_empty());
    let objects = helm.objects(
        "getvpn",
        &[
            "networkPolicy.enabled=true",
            "networkPolicy.metricsFrom[0].namespaceSelector.matchLabels.name=monitoring",
        ],
    );
    let policy = find_object(&objects, "NetworkPolicy", "getvpn-operator");
    let ingress = policy["spec"]["ingress"].as_array().expect("rules");
    let open: Vec<(i64, bool)> = ingress
        .iter()
        .map(|rule| {
            let port = rule["ports"][0]["port"].as_i64().expect("a port");
            (port, rule["from"].is_null())
        })
        .collect();
    assert_eq!(open, [(10250, true), (10251, true), (8080, false)]);
    assert_eq!(
        policy["spec"]["podSelector"]["matchLabels"],
        find_object(&objects, "Deployment", "getvpn-operator")["spec"]["selector"]["matchLabels"]
    );
}

#[test]
#[ignore = "needs helm"]
fn user_labels_annotations_and_extra_objects_are_added() {
    let helm = Helm::find();
    let objects = helm.objects(
        "getvpn",
        &[
            "commonLabels.team=wan",
            "commonAnnotations.owner=wan",
            "extraObjects[0].kind=ConfigMap",
            "extraObjects[0].apiVersion=v1",
            "extraObjects[0].metadata.name=more",
        ],
    );
    let (extra, chart_objects): (Vec<&Value>, Vec<&Value>) =
        objects.iter().partition(|object| object["metadata"]["name"] == "more");
    assert_eq!(extra.len(), 1);
    for object in chart_objects {
        let name = format!("{} {}", object["kind"], object["metadata"]["name"]);
        assert_eq!(object["metadata"]["labels"]["team"], "wan", "{name}");
        assert_eq!(object["metadata"]["annotations"]["owner"], "wan", "{name}");
    }
}

#[test]
#[ignore = "needs helm"]
fn platform_selects_directories_and_user_ids() {
    let helm = Helm::find();
    for (values, binaries, assigns_ids) in [
        ("platform=", "/opt/cni/bin", false),
        ("platform=gke", "/home/kubernetes/bin", false),
        ("platform=k3s", "/var/lib/rancher/k3s/data/cni", false),
        ("platform=k3s,nodeAgent.networkPlugins=/own", "/own", false),
        ("platform=openshift", "/var/lib/cni/bin", true),
    ] {
        let objects = helm.objects("getvpn", &["nodeAgent.enabled=true", values]);
        let agent =
            &find_object(&objects, "DaemonSet", "getvpn-node-agent")["spec"]["template"]["spec"];
        assert_eq!(agent["volumes"][4]["hostPath"]["path"], binaries);
        let operator = &pod_template(&objects)["spec"];
        assert_eq!(operator["securityContext"]["runAsUser"].is_null(), assigns_ids);
        assert_eq!(parse_operator_args(&objects).platform_assigns_ids, assigns_ids);
        for pod in [agent, operator] {
            assert_eq!(pod["nodeSelector"]["kubernetes.io/os"], "linux");
        }
        let quota = &find_object(&objects, "ResourceQuota", "getvpn-node-agent")["spec"];
        assert_eq!(
            quota["scopeSelector"]["matchExpressions"][0]["values"][0],
            agent["priorityClassName"]
        );
        for webhook in filter_by_kind(&objects, "MutatingWebhookConfiguration") {
            assert_eq!(webhook["metadata"]["annotations"]["admissions.enforcer/disabled"], "true");
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn operator_and_key_servers_share_a_priority_class_with_a_quota_if_it_needs_one() {
    let helm = Helm::find();
    for (value, expected, needs_quota) in
        [("", "system-cluster-critical", true), ("own", "own", false)]
    {
        let objects = helm.objects("getvpn", &[&format!("operator.priorityClassName={value}")]);
        assert_eq!(pod_template(&objects)["spec"]["priorityClassName"], expected);
        let class = parse_operator_args(&objects).key_server_priority_class;
        assert_eq!(class.as_deref(), Some(expected));
        let has_quota = filter_by_kind(&objects, "ResourceQuota").iter().any(|it| {
            it["spec"]["scopeSelector"]["matchExpressions"][0]["values"] == json!([expected])
        });
        assert_eq!(has_quota, needs_quota, "{expected}");
    }
}

#[test]
#[ignore = "needs helm"]
fn autoscalers_can_add_nodes_for_member_pods_and_leave_the_agent_running() {
    let values = ["nodeAgent.enabled=true", "nodeAgent.nodeSelector.pool=vpn"];
    let objects = Helm::find().objects("getvpn", &values);
    let agent = &find_object(&objects, "DaemonSet", "getvpn-node-agent")["spec"]["template"];
    let inherited = parse_operator_args(&objects).node_agent_selector;
    assert_eq!(Value::from_iter(inherited), agent["spec"]["nodeSelector"]);
    let eviction = "cluster-autoscaler.kubernetes.io/enable-ds-eviction";
    assert_eq!(agent["metadata"]["annotations"][eviction], "false");
}

#[test]
#[ignore = "needs helm"]
fn gitops_tools_prune_nothing_that_node_agents_need() {
    let without = Helm::find().objects("getvpn", &[]);
    let mut added = Helm::find().objects("getvpn", &["nodeAgent.enabled=true"]);
    let identity = |object: &Value| json!([object["kind"], object["metadata"]["name"]]);
    added.retain(|object| without.iter().all(|other| identity(other) != identity(object)));
    find_object(&added, "DaemonSet", "getvpn-node-agent");
    for object in added {
        let annotations = &object["metadata"]["annotations"];
        assert_eq!(
            [
                &annotations["argocd.argoproj.io/sync-options"],
                &annotations["kustomize.toolkit.fluxcd.io/prune"]
            ],
            ["Prune=false", "disabled"],
            "{}",
            identity(&object)
        );
    }
}

#[test]
#[ignore = "needs helm"]
fn hooks_run_the_operators_checks() {
    let objects = Helm::find().objects("getvpn", &["watchNamespaces={blue,green}"]);
    let test = parse_pod_args(find_object(&objects, "Pod", "getvpn-test"));
    assert_eq!(test.command, Some(Command::Check));
    let guard = find_object(&objects, "Pod", "getvpn-no-member-pods");
    assert_eq!(guard["metadata"]["annotations"]["helm.sh/hook"], "pre-delete");
    let guard = parse_pod_args(guard);
    assert_eq!(guard.command, Some(Command::CheckUninstall));
    assert_eq!(guard.watch_namespaces, ["blue", "green"]);
}
