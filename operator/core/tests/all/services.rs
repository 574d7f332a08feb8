//! Tests which Services a member translates, and to which endpoints.

mod budget;
mod other_groups;
mod stale_feed;

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::support::{association, load, member};
use crds::feed::Response;
use crds::services::{EndpointState, ServiceProtocol, Services};
use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use operator_core::feed::{
    AdmittedWorkload, ClusterState, MembershipTopic, NamespaceState, Subscriber,
};
use operator_core::objects::labels;
use operator_core::pods::admissions::NamespaceAdmissions;
use operator_core::pods::injection::ResourceIndex;
use operator_core::pods::presets::MemberEnvironment;
use operator_core::pods::services::{
    PodLocation, build_pod_dnat_table, build_streamed_services, dnat_exempt_addresses,
    find_services_for_dnat, rule_networks,
};
use operator_core::resources::group_member::pods::is_unready_only_for_member;
use operator_core::workload::{Identity, Workload};
use serde_json::{Value, json};

use crate::support::admitted;

fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn service(name: &str, spec: Value) -> Service {
    let mut spec = spec;
    let defaults = json!({
        "clusterIPs": ["10.96.0.7"],
        "selector": { "app": name },
        "ports": [{ "name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080 }],
    });
    for (field, value) in defaults.as_object().expect("a map") {
        if spec.get(field).is_none() {
            spec[field] = value.clone();
        }
    }
    serde_json::from_value(json!({
        "metadata": { "name": name, "namespace": "shop" },
        "spec": spec,
    }))
    .expect("a Service")
}

fn slice(service: &str, endpoints: Value) -> EndpointSlice {
    serde_json::from_value(json!({
        "metadata": { "labels": { "kubernetes.io/service-name": service } },
        "addressType": "IPv4",
        "endpoints": endpoints,
        "ports": [{ "name": "http", "port": 8080, "protocol": "TCP" }],
    }))
    .expect("an EndpointSlice")
}

fn location() -> PodLocation {
    PodLocation {
        node: "node-1".to_owned(),
        zone: Some("a".to_owned()),
        node_addresses: vec![address("192.0.2.1")],
    }
}

/// Returns the translated Services, given one member pod at 10.244.0.3 with the label `app: web`.
fn translate(services: &[Service], slices: &[EndpointSlice], extra_spec: &str) -> Services {
    let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
    let pods = [&Identity {
        labels: labels.into(),
        addresses: vec![address("10.244.0.3")],
        ..Identity::default()
    }];
    let objects = load(&member("webs", "voice", extra_spec));
    let members: Vec<&GroupMember> = objects.members.iter().collect();
    let services: Vec<&Service> = services.iter().collect();
    let slices: Vec<&EndpointSlice> = slices.iter().collect();
    let found = find_services_for_dnat(&services, &slices, &pods, &members, &[]);
    // A Service that targets members is translated even if the node would otherwise translate its
    // address.
    build_pod_dnat_table(&found, &location(), &[address("10.96.0.7")])
}

/// Returns the names of the Services that are translated because of `rules` alone, with no member
/// pods.
fn translated_by_rules(
    services: &[Service],
    slices: &[EndpointSlice],
    rules: &[&str],
    extra_spec: &str,
) -> Vec<String> {
    let rules = association("rules", "voice", 1, rules, "");
    let objects = load(&(rules + &member("machine", "voice", extra_spec)));
    let services: Vec<&Service> = services.iter().collect();
    let slices: Vec<&EndpointSlice> = slices.iter().collect();
    let members: Vec<&GroupMember> = objects.members.iter().collect();
    let environment = MemberEnvironment {
        dns_servers: vec![address("10.96.0.10")],
        api_servers: vec![(address("10.96.0.1"), 443)],
        ..MemberEnvironment::default()
    };
    let networks = rule_networks(&objects.security_associations);
    let node_translated =
        dnat_exempt_addresses(&members, &objects.security_associations, &environment);
    let found = find_services_for_dnat(&services, &slices, &[], &[], &networks);
    let translated =
        build_pod_dnat_table(&found, &location(), &node_translated).services.into_iter();
    translated.map(|service| service.name).collect()
}

/// Returns a Service with `cluster_ip` and no pod selector.
fn without_selector(name: &str, cluster_ip: &str) -> Service {
    service(name, json!({ "clusterIPs": [cluster_ip], "selector": {} }))
}

fn names(services: &Services) -> Vec<&str> {
    services.services.iter().map(|service| service.name.as_str()).collect()
}

fn first_port_endpoints(services: &Services) -> Vec<(String, u16, EndpointState)> {
    services.services[0].ports[0]
        .endpoints
        .iter()
        .map(|endpoint| (endpoint.address.to_string(), endpoint.port, endpoint.state))
        .collect()
}

#[test]
fn translates_service_whose_endpoint_or_selector_targets_members() {
    let selector = json!({ "selector": { "tier": "front" } });
    let by_endpoint = service("a", selector.clone());
    let by_pod = service("b", json!({ "selector": { "app": "web" } }));
    let by_member_selector = service("c", json!({ "selector": { "tier": "back", "team": "x" } }));
    let unrelated = service("d", selector);
    let without_selector = service("e", json!({ "selector": {} }));
    let slices = [
        slice("a", json!([{ "addresses": ["10.244.0.9"] }, { "addresses": ["10.244.0.3"] }])),
        slice("d", json!([{ "addresses": ["10.244.0.9"] }])),
        slice("e", json!([{ "addresses": ["10.244.0.9"] }])),
    ];
    let found = translate(
        &[unrelated, by_member_selector, without_selector, by_pod, by_endpoint],
        &slices,
        "  podSelector: { matchLabels: { tier: back } }\n",
    );
    assert_eq!(names(&found), ["shop/a", "shop/b", "shop/c"]);
    assert_eq!(
        found.services[1].ports[0].endpoints,
        [],
        "a Service without endpoints stays translated, so that no packet reaches the node"
    );
}

#[test]
fn translates_service_whose_address_or_endpoint_a_rule_covers() {
    let services = [
        without_selector("machine", "10.96.0.2"),
        without_selector("denied", "10.96.0.3"),
        without_selector("own-address", "10.97.0.4"),
        without_selector("elsewhere", "10.96.0.5"),
        without_selector("no-endpoint-yet", "10.96.0.6"),
    ];
    let slices = [
        slice("machine", json!([{ "addresses": ["10.7.0.5"] }])),
        slice("denied", json!([{ "addresses": ["10.8.0.5"] }])),
        slice("own-address", json!([{ "addresses": ["192.0.2.5"] }])),
        slice("elsewhere", json!([{ "addresses": ["192.0.2.5"] }])),
    ];
    let rules = [
        "name: machines, action: Permit, source: 10.244.0.0/16, destination: 10.7.0.0/16",
        "name: clear, action: Deny, source: 10.244.0.0/16, destination: 10.8.0.0/16",
        "name: services, action: Permit, source: 10.244.0.0/16, destination: 10.97.0.0/16",
    ];
    assert_eq!(
        translated_by_rules(&services, &slices, &rules, ""),
        ["shop/denied", "shop/machine", "shop/no-endpoint-yet", "shop/own-address"]
    );
}

#[test]
fn node_translates_exempt_hosts_dns_api_server_and_key_servers() {
    let mut key_servers = without_selector("key-servers", "10.96.0.6");
    key_servers.metadata.labels = Some(labels::for_group("voice"));
    let services = [
        without_selector("names", "10.96.0.10"),
        without_selector("api", "10.96.0.1"),
        without_selector("bypassed", "10.96.0.2"),
        without_selector("allowed", "10.96.0.3"),
        without_selector("denied", "10.96.0.4"),
        without_selector("other", "10.96.0.5"),
        key_servers,
    ];
    let rules = [
        "name: one, action: Deny, source: 10.244.0.0/16, destination: 10.96.0.4/32",
        "name: all, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8",
    ];
    let lists = "  bypass: [{ name: one, destination: 10.96.0.2/32 }, { name: many, destination: 10.96.0.0/16 }]
  failClosed: { allowClear: [{ name: one, destination: 10.96.0.3/32 }] }
";
    assert_eq!(translated_by_rules(&services, &[], &rules, lists), ["shop/other"]);
}

#[test]
fn headless_and_external_names_are_not_translated() {
    for spec in [
        json!({ "clusterIPs": ["None"], "clusterIP": "None", "selector": { "app": "web" } }),
        json!({ "clusterIPs": [], "type": "ExternalName", "selector": { "app": "web" } }),
    ] {
        assert_eq!(translate(&[service("web", spec)], &[], ""), Services::default());
    }
}

#[test]
fn translates_all_service_addresses_except_proxy_mode_load_balancers() {
    let mut web = service(
        "web",
        json!({ "clusterIPs": ["10.96.0.7", "fd00::7"], "externalIPs": ["198.51.100.1"] }),
    );
    web.status = serde_json::from_value(json!({ "loadBalancer": { "ingress": [
        { "ip": "203.0.113.1", "ipMode": "VIP" },
        { "ip": "203.0.113.2", "ipMode": "Proxy" },
        { "hostname": "lb.example.com" },
    ] } }))
    .expect("a status");
    assert_eq!(
        translate(&[web], &[], "").services[0].addresses,
        ["10.96.0.7", "198.51.100.1", "203.0.113.1", "fd00::7"].map(address)
    );
}

#[test]
fn filters_endpoints_by_readiness_like_kube_proxy() {
    let slices = [slice(
        "web",
        json!([
            { "addresses": ["10.244.0.5"], "conditions": { "ready": false, "serving": true, "terminating": true } },
            { "addresses": ["10.244.0.4"] },
            { "addresses": ["10.244.0.3"], "conditions": { "ready": true } },
            { "addresses": ["10.244.0.6"], "conditions": { "ready": false } },
            { "addresses": ["10.244.0.7"], "conditions": { "ready": false, "serving": false, "terminating": true } },
            { "addresses": ["10.244.0.8"], "conditions": { "ready": false, "serving": true } },
        ]),
    )];
    assert_eq!(
        first_port_endpoints(&translate(&[service("web", json!({}))], &slices, "")),
        [
            ("10.244.0.3".to_owned(), 8080, EndpointState::Ready),
            ("10.244.0.4".to_owned(), 8080, EndpointState::Ready),
            ("10.244.0.5".to_owned(), 8080, EndpointState::Terminating),
        ]
    );
}

#[test]
fn an_endpoint_in_two_slices_counts_once_and_as_ready() {
    let terminating = json!({ "ready": false, "serving": true, "terminating": true });
    let slices = [
        slice("web", json!([{ "addresses": ["10.244.0.3"], "conditions": terminating }])),
        slice("web", json!([{ "addresses": ["10.244.0.3"] }])),
    ];
    assert_eq!(
        first_port_endpoints(&translate(&[service("web", json!({}))], &slices, "")),
        [("10.244.0.3".to_owned(), 8080, EndpointState::Ready)]
    );
}

#[test]
fn matches_ports_by_name_and_protocol_per_slice() {
    let web = service(
        "web",
        json!({ "type": "NodePort", "ports": [
            { "name": "dns", "port": 53, "protocol": "UDP", "nodePort": 30053 },
            { "name": "http", "port": 80 },
            { "name": "gone", "port": 81, "protocol": "TCP" },
        ] }),
    );
    let mut other = slice("web", json!([{ "addresses": ["10.244.0.4"] }]));
    other.ports = serde_json::from_value(json!([
        { "name": "http", "port": 9090, "protocol": "TCP" },
        { "name": "dns", "port": 5353, "protocol": "UDP" },
    ]))
    .expect("ports");
    let slices = [slice("web", json!([{ "addresses": ["10.244.0.3"] }])), other];
    let found = translate(&[web], &slices, "");
    assert_eq!(found.node_addresses, [address("192.0.2.1")]);
    let ports: Vec<_> = found.services[0]
        .ports
        .iter()
        .map(|port| {
            let endpoints: Vec<u16> = port.endpoints.iter().map(|endpoint| endpoint.port).collect();
            (port.protocol, port.port, port.node_port, endpoints)
        })
        .collect();
    assert_eq!(
        ports,
        [
            (ServiceProtocol::Tcp, 80, None, vec![8080, 9090]),
            (ServiceProtocol::Tcp, 81, None, vec![]),
            (ServiceProtocol::Udp, 53, Some(30_053), vec![5353]),
        ]
    );
}

#[test]
fn node_addresses_are_left_out_where_no_service_has_a_node_port() {
    assert!(translate(&[service("web", json!({}))], &[], "").node_addresses.is_empty());
}

#[test]
fn session_affinity_uses_configured_or_default_timeout() {
    for (spec, seconds) in [
        (json!({}), None),
        (json!({ "sessionAffinity": "ClientIP" }), Some(10_800)),
        (
            json!({ "sessionAffinity": "ClientIP", "sessionAffinityConfig": { "clientIP": { "timeoutSeconds": 60 } } }),
            Some(60),
        ),
    ] {
        let found = translate(&[service("web", spec)], &[], "");
        assert_eq!(found.services[0].affinity_seconds, seconds);
    }
}

#[test]
fn local_traffic_policy_uses_only_same_node_endpoints() {
    let slices = [slice(
        "web",
        json!([
            { "addresses": ["10.244.0.3"], "nodeName": "node-1" },
            { "addresses": ["10.244.1.3"], "nodeName": "node-2" },
        ]),
    )];
    let web = service("web", json!({ "internalTrafficPolicy": "Local" }));
    assert_eq!(first_port_endpoints(&translate(&[web], &slices, "")).len(), 1);
    let web = service("web", json!({}));
    assert_eq!(first_port_endpoints(&translate(&[web], &slices, "")).len(), 2);
}

#[test]
fn topology_hints_apply_only_when_complete_and_matching() {
    let zones = |first: Value, second: Value| {
        let slices = [slice(
            "web",
            json!([
                { "addresses": ["10.244.0.3"], "hints": first },
                { "addresses": ["10.244.1.3"], "hints": second },
            ]),
        )];
        let found = translate(&[service("web", json!({}))], &slices, "");
        let endpoints = first_port_endpoints(&found).into_iter();
        endpoints.map(|(address, ..)| address).collect::<Vec<_>>()
    };
    let zone = |name: &str| json!({ "forZones": [{ "name": name }] });
    assert_eq!(zones(zone("a"), zone("b")), ["10.244.0.3"]);
    assert_eq!(zones(zone("b"), zone("b")).len(), 2, "no hint matches the zone");
    assert_eq!(zones(zone("a"), Value::Null).len(), 2, "one endpoint has no hints");
    let node =
        |name: &str| json!({ "forZones": [{ "name": "a" }], "forNodes": [{ "name": name }] });
    assert_eq!(zones(node("node-2"), node("node-1")), ["10.244.1.3"]);
}

#[test]
fn external_addresses_are_translated_only_in_their_own_namespace() {
    let mut service = without_selector("theirs", "10.96.0.8");
    service.spec.as_mut().expect("a spec").external_ips = Some(vec!["10.96.0.9".to_owned()]);
    let networks = ["10.0.0.0/8".parse().expect("a network")];
    let own = find_services_for_dnat(&[&service], &[], &[], &[], &networks);
    let addresses =
        |service| build_pod_dnat_table(&[service], &location(), &[]).services.remove(0).addresses;
    let cluster_ip = address("10.96.0.8");
    assert_eq!(addresses(own[0].without_external_ips()), [cluster_ip]);
    assert_eq!(addresses(own[0].clone()), [cluster_ip, address("10.96.0.9")]);
}

#[test]
fn feed_includes_services_of_any_namespace_that_target_roster_pods() {
    let external = json!({ "externalIPs": ["192.0.2.7"], "internalTrafficPolicy": "Local" });
    let web = service("web", external);
    let other = without_selector("other", "10.96.0.8");
    let endpoints = slice("web", json!([{ "addresses": ["10.244.0.3"] }]));
    let pod = json!({
        "metadata": { "uid": "1", "annotations": { "getvpn.dev/node-member": "{}" } },
        "spec": { "containers": [{ "name": "main", "ports": [
            { "containerPort": 80, "hostPort": 8000 },
            { "containerPort": 80, "hostPort": 8001, "hostIP": "198.51.100.1" },
        ] }] },
        "status": { "podIP": "10.244.0.3", "hostIPs": [{ "ip": "192.0.2.1" }] },
    });
    let pod = AdmittedWorkload::from_pod(
        &Workload::from_pod(serde_json::from_value(pod).expect("a pod")).into(),
        &NamespaceAdmissions::new("shop", &ResourceIndex::default(), []),
    );
    let pod = AdmittedWorkload {
        groups: vec![("shop/wan".to_owned(), Default::default())],
        ..pod.expect("a member")
    };
    let services = build_streamed_services(&[&web, &other], &[&endpoints], &[]);
    let cluster = ClusterState {
        namespaces: [(
            "shop".to_owned(),
            NamespaceState { pods: vec![pod], services, ..NamespaceState::default() },
        )]
        .into(),
        service_networks: ["10.96.0.0/16".parse().expect("a network")].into(),
        ..ClusterState::default()
    };
    let now = std::time::Instant::now();
    let mut topic = MembershipTopic::new("shop/wan".to_owned(), now, now);
    topic.subscribe(1, Subscriber::Agent { node: "a".to_owned() });
    // The namespace no longer participates in the group, so publishing closes this sidecar's
    // stream.
    topic.subscribe(2, Subscriber::Sidecar { uid: "1".to_owned(), namespace: "shop".to_owned() });
    topic.publish(&cluster, &[].into(), now);
    let [(1, line)] = &topic.poll(now)[..] else { panic!("one message, for the agent") };
    let Ok(Response::Snapshot(items)) = serde_json::from_slice(line) else { panic!("a snapshot") };
    assert_eq!(items.members, [address("10.244.0.3")].into());
    assert_eq!(items.passed, [address("10.96.0.8")].into());
    let frontends = items.ports.values().flat_map(|it| &it.frontends);
    let mut found: Vec<_> =
        frontends.map(|it| (it.address, it.port, it.local, it.namespace.as_deref())).collect();
    found.sort_unstable();
    let expected = [
        (Some(address("10.96.0.7")), 80, true, None),
        (Some(address("192.0.2.1")), 8000, false, None),
        (Some(address("192.0.2.7")), 80, false, Some("shop")),
    ];
    assert_eq!(found, expected);
}

#[test]
fn service_that_lost_its_last_member_is_translated_until_an_outsider_serves_it() {
    let now = std::time::Instant::now();
    let mut topic = MembershipTopic::new("shop/wan".to_owned(), now, now);
    let mut is_translated = |has_pod: bool, endpoint: Option<&str>| {
        let pod = has_pod.then(|| {
            admitted(
                Identity { addresses: vec![address("10.244.0.3")], ..Identity::default() },
                "shop/wan",
                Default::default(),
            )
        });
        let endpoints =
            slice("web", endpoint.iter().map(|it| json!({ "addresses": [it] })).collect());
        let namespace = NamespaceState {
            pods: Vec::from_iter(pod),
            services: build_streamed_services(&[&service("web", json!({}))], &[&endpoints], &[]),
            ..NamespaceState::default()
        };
        let cluster = ClusterState {
            namespaces: [("shop".to_owned(), namespace)].into(),
            ..ClusterState::default()
        };
        topic.publish(&cluster, &["shop".to_owned()].into(), now);
        topic.subscribe(1, Subscriber::Agent { node: "a".to_owned() });
        let (_, line) = topic.poll(now).pop().expect("a message");
        let Ok(Response::Snapshot(items)) = serde_json::from_slice(&line) else {
            panic!("a snapshot")
        };
        !items.ports.is_empty()
    };
    assert!(!is_translated(true, None));
    assert!(is_translated(true, Some("10.244.0.3")));
    assert!(is_translated(false, Some("10.244.0.3")));
    assert!(is_translated(false, None));
    assert!(!is_translated(false, Some("10.244.0.4")));
}

#[test]
fn an_endpoint_whose_pod_is_gone_is_published_only_without_another_one() {
    use operator_core::cluster::Object;

    use crate::outgoing_plaintext::{apply, objects, read_snapshot};

    let [pod, gone, node] = ["10.1.0.3", "10.1.0.4", "192.0.2.1"];
    for (listed, expected) in
        [(&[pod, gone, node][..], &[pod, node][..]), (&[gone][..], &[gone][..])]
    {
        let mut cluster = apply(&objects());
        let mut slice =
            slice("web", listed.iter().map(|it| json!({ "addresses": [it] })).collect());
        slice.metadata.namespace = Some("shop".to_owned());
        slice.metadata.name = Some("web".to_owned());
        slice.metadata.labels.get_or_insert_default().insert(
            "endpointslice.kubernetes.io/managed-by".to_owned(),
            "endpointslice-controller.k8s.io".to_owned(),
        );
        cluster.apply(Object::Service(service("web", json!({})).into()));
        cluster.apply(Object::EndpointSlice(slice.into()));
        let state = read_snapshot(&cluster);
        let endpoints = state.ports.values().flat_map(|port| &port.endpoints);
        let published: Vec<_> = endpoints.map(|it| it.address.ip().to_string()).collect();
        assert_eq!(published, expected);
    }
}

#[test]
fn a_pod_is_a_fallback_only_if_nothing_but_its_member_is_unready() {
    const GATE: &str = crds::node_member::READINESS_GATE;
    for (unready, expected) in [
        (&[][..], true),
        (&["getvpn"], true),
        (&[GATE], true),
        (&["main"], false),
        (&["getvpn", "main"], false),
        (&[GATE, "example.com/gate"], false),
    ] {
        let container = |name| json!([{ "name": name, "ready": !unready.contains(&name) }]);
        let gates = [GATE, "example.com/gate"];
        let conditions = gates.map(|gate| {
            json!({ "type": gate, "status": if unready.contains(&gate) { "False" } else { "True" } })
        });
        let pod = json!({
            "spec": { "readinessGates": gates.map(|it| json!({ "conditionType": it })) },
            "status": {
                "phase": "Running",
                "conditions": conditions,
                "initContainerStatuses": container("getvpn"),
                "containerStatuses": container("main"),
            },
        });
        let pod = serde_json::from_value(pod).expect("a pod");
        assert_eq!(is_unready_only_for_member(&pod), expected, "{unready:?}");
    }
}
