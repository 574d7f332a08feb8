mod firewall;

use std::path::PathBuf;

use super::*;

/// Returns YAML for a group with two rules and one GroupMember. `group` and `member` are appended
/// to the respective specs.
fn manifests(group: &str, member: &str) -> String {
    let object = |kind: &str, name: &str, spec: &str| {
        format!(
            "---\napiVersion: getvpn.dev/v1alpha1\nkind: {kind}\nmetadata: {{ name: {name} }}\nspec:\n{spec}"
        )
    };
    [
        object("GetVpnGroup", "wan", &format!("  groupID: 1\n  keyServers: {{}}\n{group}")),
        object(
            "SecurityAssociation",
            "wan",
            "  groupRef: { name: wan }\n  order: 1\n  rules:\n  - { name: web, action: Deny, protocol: TCP, source: 10.0.0.0/8, destination: 10.0.0.0/8, destinationPorts: [\"443\"] }\n  - { name: all, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8 }\n",
        ),
        object("GroupMember", "edge", &format!("  groupRef: {{ name: wan }}\n{member}")),
    ]
    .concat()
}

fn explain_yaml(text: &str, protocol_name: Option<&str>, ports: Option<(u16, u16)>) -> String {
    let directory = tempfile::tempdir().expect("directory");
    let file: PathBuf = directory.path().join("wan.yaml");
    std::fs::write(&file, text).expect("written");
    let resources = ValidatedManifests::load(&[file]).unwrap_or_else(|error| panic!("{error}"));
    let query = PacketQuery {
        source: "10.1.1.2".parse().expect("an address"),
        destination: "10.1.2.2".parse().expect("an address"),
        protocol: protocol_name.map(|name| parse_protocol(name).expect("a protocol")),
        ports,
    };
    explanation_lines(&resources, &query).join("\n")
}

fn explanation_lines(resources: &ValidatedManifests, query: &PacketQuery) -> Vec<String> {
    let explanations = explain(resources, query).expect("an explanation");
    explanations.iter().map(ToString::to_string).collect()
}

#[test]
fn unspecified_packet_fields_become_conditions() {
    let plain = manifests("", "");
    assert_eq!(
        explain_yaml(&plain, None, None),
        "wan: rule `web` of `wan` leaves it unencrypted if it is TCP and its destination port is 443; otherwise rule `web.mirror` of `wan` leaves it unencrypted if it is TCP and its source port is 443; otherwise rule `all` of `wan` encrypts it"
    );
    assert_eq!(explain_yaml(&plain, Some("udp"), None), "wan: rule `all` of `wan` encrypts it");
    assert_eq!(
        explain_yaml(&plain, Some("tcp"), Some((50_000, 443))),
        "wan: rule `web` of `wan` leaves it unencrypted"
    );
    assert_eq!(parse_protocol("6"), Ok(6));
    assert!(parse_protocol("tpc").expect_err("unknown").contains("TCP, UDP"));
}

#[test]
fn reports_plaintext_exceptions_to_permit_rules() {
    let udp = |group: &str, member: &str| {
        explain_yaml(&manifests(group, member), Some("UDP"), Some((50_000, 2049)))
    };
    assert!(
        udp("  direction: ReceiveOnly\n", "")
            .ends_with("it is sent unencrypted, and accepted either way")
    );
    assert_eq!(
        udp("  direction: ReceiveOnly\n", "  direction: Bidirectional\n"),
        "wan: rule `all` of `wan` encrypts it"
    );
    assert!(udp("", "  direction: InboundOnly\n").ends_with("it is sent unencrypted"));
    let bypass = "  bypass: [{ name: nfs, protocol: UDP, destinationPorts: [\"2049\"] }]\n";
    assert_eq!(udp("", bypass), "wan: flow `nfs` in `bypass` of `edge` leaves it unencrypted");
    let pods = "  bypassPods: [{ name: nfs, podSelector: { matchLabels: { app: nfs } }, protocol: UDP, destinationPorts: [\"2049\"] }]\n";
    assert_eq!(
        udp("", pods),
        "wan: flow `nfs` in `bypassPods` of `edge` leaves it unencrypted if it goes to one of the pods that the flow names; otherwise rule `all` of `wan` encrypts it"
    );
    let registration = explain_yaml(&manifests("", ""), Some("UDP"), Some((848, 848)));
    assert!(registration.contains("unless it is a registration or a rekey"), "{registration}");
}

#[test]
fn members_with_different_results_are_listed_separately() {
    let other = "---\napiVersion: getvpn.dev/v1alpha1\nkind: GroupMember\nmetadata: { name: old }\nspec:\n  groupRef: { name: wan }\n  direction: InboundOnly\n";
    let output = explain_yaml(&(manifests("", "") + other), Some("UDP"), None);
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines[0], "wan, sent by `edge`: rule `all` of `wan` encrypts it");
    assert!(
        lines[1].starts_with("wan, sent by `old`: rule `all` of `wan` encrypts it, but"),
        "{output}"
    );
}

#[test]
fn member_of_two_groups_uses_first_matching_rule() {
    let example = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../examples/two-groups.yaml");
    let resources = ValidatedManifests::load(&[example]).expect("an example");
    let query = PacketQuery {
        source: "10.1.1.2".parse().expect("an address"),
        destination: "10.1.2.2".parse().expect("an address"),
        protocol: Some(1),
        ports: None,
    };
    assert_eq!(
        explanation_lines(&resources, &query),
        [
            "voice: no rule matches, so the packet is sent unencrypted",
            "data: rule `everything` of `data-everything` encrypts it",
            "voice and data: rule `everything` of `data-everything` encrypts it",
        ]
    );
    let mixed = PacketQuery { destination: "fd00::1".parse().expect("an address"), ..query };
    let error = explain(&resources, &mixed).expect_err("no such packet").to_string();
    assert!(error.contains("cannot send a packet from 10.1.1.2 to fd00::1"), "{error}");
}

#[test]
fn a_rule_between_members_applies_under_a_condition() {
    let resources = manifests("", "").replace(BETWEEN_NETWORKS, BETWEEN_MEMBERS);
    assert_eq!(
        explain_yaml(&resources, Some("UDP"), Some((1, 2))),
        "wan: rule `all` of `wan` encrypts it if both addresses belong to pods of the group; otherwise no rule matches, so the packet is sent unencrypted"
    );
}

const BETWEEN_MEMBERS: &str = "Permit, between: Members";
const BETWEEN_NETWORKS: &str = "Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8";

/// Returns a pod whose GroupMember has the `spec`, in a group of its namespace with the `rule`.
fn member_pod(name: &str, namespace: &str, rule: &str, spec: &str) -> PacketEndpoint {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, manifests("", spec).replace(BETWEEN_NETWORKS, rule)).expect("written");
    let resources = ValidatedManifests::load(&[file.path().to_owned()]).expect("valid");
    let mut member = resources.members[0].clone();
    member.metadata.namespace = Some(namespace.to_owned());
    let groups = vec![(member, resources.build_policy("wan").expect("a policy"))];
    PacketEndpoint { name: name.to_owned(), groups, is_unknown: false, pod: None }
}

#[test]
fn pod_to_pod_explanation_uses_groups_of_both_endpoints() {
    let query = PacketQuery {
        source: [10, 1, 1, 2].into(),
        destination: [10, 1, 2, 2].into(),
        protocol: Some(17),
        ports: None,
    };
    let outsider = PacketEndpoint {
        name: "ingress".to_owned(),
        groups: Vec::new(),
        is_unknown: false,
        pod: None,
    };
    let [web, db, other] = [("web", "a"), ("db", "a"), ("other", "b")]
        .map(|(name, namespace)| member_pod(name, namespace, BETWEEN_MEMBERS, ""));
    assert_eq!(explain_packet_between(&web, &db, &query), "rule `all` of `wan` encrypts it");
    for receiver in [&other, &outsider] {
        assert_eq!(
            explain_packet_between(&web, receiver, &query),
            "no rule matches, so the packet is sent unencrypted. The receiver is not a member of group a/wan"
        );
    }
    assert_eq!(
        explain_packet_between(&outsider, &web, &query),
        "ingress is not a member pod, so it goes unencrypted"
    );

    let web = member_pod("web", "a", BETWEEN_NETWORKS, "");
    let other = member_pod("other", "b", BETWEEN_NETWORKS, "");
    let vm = PacketEndpoint { is_unknown: true, ..outsider.clone() };
    let text = explain_packet_between(&vm, &web, &query);
    assert!(text.contains("gm.yaml, or behind one: rule `all` of `wan` encrypts it"), "{text}");
    for (sender, receiver) in [(&web, &other), (&web, &outsider), (&outsider, &web)] {
        let text = explain_packet_between(sender, receiver, &query);
        assert!(text.contains("Group a/wan of web requires encryption"), "{text}");
    }
}

#[test]
fn bypass_pods_tell_an_allowed_outsider_from_a_refused_one() {
    let spec = "  podSelector: {}\n  outsiders: Deny\n  bypassPods:\n  - { name: ingress, podSelector: { matchLabels: { app: ingress } }, protocol: TCP, sourcePorts: [\"8080\"] }\n";
    let web = member_pod("web", "shop", BETWEEN_MEMBERS, spec);
    let explain = |pod: Option<(&str, &str)>, port| {
        let pod = pod.map(|(namespace, app)| SelectablePod {
            namespace: namespace.to_owned(),
            namespace_labels: [].into(),
            labels: [("app".to_owned(), app.to_owned())].into(),
        });
        let client = PacketEndpoint { groups: Vec::new(), pod, ..web.clone() };
        let query = PacketQuery {
            source: [10, 1, 1, 2].into(),
            destination: [10, 1, 2, 2].into(),
            protocol: Some(6),
            ports: Some((50_000, port)),
        };
        let text = explain_packet_between(&client, &web, &query);
        text.split_once("`outsiders: Deny`: ").expect(&text).1.to_owned()
    };
    let allowed = "flow `ingress` in `bypassPods` of `edge` allows the connection";
    let refused = "it refuses the connection, unless a preset covers it";
    assert_eq!(explain(Some(("shop", "ingress")), 8080), allowed);
    assert_eq!(explain(Some(("shop", "ingress")), 9090), refused);
    assert_eq!(explain(Some(("shop", "scanner")), 8080), refused);
    assert_eq!(explain(Some(("other", "ingress")), 8080), refused);
    assert_eq!(
        explain(None, 8080),
        format!(
            "{allowed} if it comes from one of the pods that the flow names; otherwise {refused}"
        )
    );
}
