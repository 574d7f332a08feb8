//! Tests policy warnings and the number of SAs that a policy uses.

use crate::support::{association, group, load, member, permit, policy};
use crds::policy::{AntiReplay, Encapsulation, EspEncryption, GroupPolicy};
use crds::v1alpha1::SecurityAssociationStatus;
use operator_core::member_status::policy_coverage::{UncoveredPod, find_uncovered_pods};
use operator_core::objects::conditions::{find_condition, time_from_millis};
use operator_core::pods::presets::{MemberEnvironment, flows_allowed_before_registration};
use operator_core::resources::association::{AssociationOutcome, CONDITION_ACCEPTED, build_status};
use operator_core::resources::group::validate_with_associations;
use operator_core::resources::namespace;
use operator_core::resources::policy::{build, compute_revision_hash, summarize};
use operator_core::workload::Workload;

/// Returns the warnings for a group whose only SecurityAssociation has `rules`.
fn warnings(rules: &[&str]) -> Vec<String> {
    let text = [group("voice", 1, ""), association("own", "voice", 1, rules, "")];
    let manifests = load(&text.concat());
    let validated =
        validate_with_associations(&manifests.groups[0], &manifests.security_associations)
            .expect("served");
    let messages = validated.warnings.iter();
    messages.map(|(_, message)| message.clone()).collect()
}

fn policy_with_rules(rules: &[&str]) -> GroupPolicy {
    policy(&[group("voice", 1, ""), association("own", "voice", 1, rules, "")])
}

/// Returns the status of a group's only SecurityAssociation, which has `rules`.
fn association_status(rules: &[&str]) -> SecurityAssociationStatus {
    let text = [group("voice", 1, ""), association("own", "voice", 1, rules, "")];
    let manifests = load(&text.concat());
    let built = policy_with_rules(rules);
    let outcome = AssociationOutcome::Accepted { policy: &built, warnings: warnings(rules) };
    let now = time_from_millis(0).expect("a time");
    build_status(&manifests.security_associations[0], &outcome, &now)
}

// GET VPN row 8
#[test]
fn warns_about_rules_for_public_addresses() {
    for private in ["10.0.0.0/8", "172.20.0.0/16", "192.168.1.0/24", "100.64.0.0/10", "fd00::/8"] {
        assert_eq!(warnings(&[&permit("a", private)]), Vec::<String>::new());
    }
    for public in ["8.8.8.0/24", "0.0.0.0/0", "172.0.0.0/8", "2a00::/12"] {
        let found = warnings(&[&permit("web", public)]);
        assert_eq!(
            found,
            [format!(
                "rule `web` covers public addresses (`{public}`): encrypted packets show the addresses of hosts, so send them over a private network only"
            )]
        );
    }
    // The warning appears in the SecurityAssociation's `Accepted` condition.
    let status = association_status(&[&permit("web", "8.8.8.0/24")]);
    let condition = find_condition(&status.conditions, CONDITION_ACCEPTED).expect("a condition");
    assert!(condition.message.contains("public addresses (`8.8.8.0/24`)"));
}

// GET VPN row 109
#[test]
fn warns_about_missing_mirror_rule() {
    let one_way = "name: web, action: Permit, protocol: TCP, source: 10.1.0.0/16, destination: 10.2.0.0/16, destinationPorts: [\"443\"], mirror: Disabled";
    assert_eq!(
        warnings(&[one_way]),
        [
            "MissingMirror: no rule encrypts the return traffic of rule `web`: from 10.2.0.0/16 port 443 to 10.1.0.0/16"
        ]
    );
    let reverse = "name: back, action: Permit, protocol: TCP, source: 10.2.0.0/16, destination: 10.1.0.0/16, sourcePorts: [\"443\"], mirror: Disabled";
    assert_eq!(warnings(&[one_way, reverse]), Vec::<String>::new());
    let auto_mirrored = one_way.replace(", mirror: Disabled", "");
    assert_eq!(warnings(&[&auto_mirrored]), Vec::<String>::new());
    // A multicast address is never a source, so the rule needs no mirror.
    let stream = "name: stream, action: Permit, source: 10.1.0.0/16, destination: 239.1.0.0/16";
    assert_eq!(warnings(&[stream]), Vec::<String>::new());
}

// GET VPN row 121
#[test]
fn suggests_aggregating_adjacent_networks() {
    let rules: Vec<String> =
        (0..40).map(|index| permit(&format!("r{index}"), &format!("10.3.{index}.0/24"))).collect();
    let refs: Vec<&str> = rules.iter().map(String::as_str).collect();
    assert_eq!(
        warnings(&refs),
        [
            "40 permit rules cover adjacent networks and could be merged into 2 (10.3.0.0/19, 10.3.32.0/21); fewer, wider rules take fewer SAs"
        ]
    );
    let non_adjacent: Vec<String> =
        (0..40).map(|index| permit(&format!("r{index}"), &format!("10.{index}.7.0/24"))).collect();
    let refs: Vec<&str> = non_adjacent.iter().map(String::as_str).collect();
    assert_eq!(warnings(&refs), Vec::<String>::new());
}

// GET VPN rows 108, 110, 111
#[test]
fn a_symmetric_rule_costs_two_sas_an_asymmetric_pair_four_and_a_deny_none() {
    // `cost` returns the SA counts from the group's status and from the SecurityAssociation's
    // status.
    let cost = |rules: &[&str]| {
        let group_count = summarize(&policy_with_rules(rules)).security_associations;
        (group_count, association_status(rules).security_associations)
    };
    let same = permit("same", "10.0.0.0/8");
    assert_eq!(cost(&[&same]), (2, 2));
    let pair = "name: pair, action: Permit, source: 10.1.0.0/16, destination: 10.2.0.0/16";
    assert_eq!(cost(&[pair]), (4, 4));
    let denies: Vec<String> = (0..10)
        .map(|index| {
            format!("name: d{index}, action: Deny, source: 10.9.{index}.0/24, destination: 10.9.{index}.0/24")
        })
        .collect();
    let mut rules: Vec<&str> = denies.iter().map(String::as_str).collect();
    rules.push(&same);
    assert_eq!(cost(&rules), (2, 2));
}

// GET VPN row 120
#[test]
fn a_hundred_permits_make_two_hundred_sas() {
    let permits = |first: u8| -> Vec<String> {
        (first..first + 50)
            .map(|index| permit(&format!("r{index}"), &format!("10.3.{index}.0/24")))
            .collect()
    };
    let low = permits(0);
    let high = permits(100);
    let refs = |rules: &[String]| -> Vec<String> { rules.to_vec() };
    let object = |name: &str, order, rules: &[String]| {
        let rules: Vec<&str> = rules.iter().map(String::as_str).collect();
        association(name, "voice", order, &rules, "")
    };
    let built = policy(&[
        group("voice", 1, ""),
        object("low", 1, &refs(&low)),
        object("high", 2, &refs(&high)),
    ]);
    let counts = summarize(&built);
    assert_eq!((counts.permit_rules, counts.security_associations), (100, 200));
}

// GET VPN row 122
#[test]
fn bypass_of_one_member_does_not_affect_other_members() {
    let base = [
        group("voice", 1, ""),
        association("own", "voice", 1, &[&permit("all", "10.0.0.0/8")], ""),
        member("others", "voice", ""),
    ];
    let routing = member("branch", "voice", "  bypass: [{ name: ospf, protocol: OSPF }]\n");
    let with_routing = [base.to_vec(), vec![routing]].concat();
    // `evaluate` returns the group's policy revision and each member's fail-close exemptions.
    let evaluate = |text: &[String]| {
        let manifests = load(&text.concat());
        let groups = &manifests.groups;
        let associations = &manifests.security_associations;
        let report = namespace::validate_resources(groups, associations, &manifests.members);
        let group_policy = build(report.group("voice").expect("served")).expect("built");
        let members = manifests.members.iter();
        let exemptions = members
            .map(|member| flows_allowed_before_registration(member, &MemberEnvironment::default()));
        (compute_revision_hash(&group_policy), exemptions.collect::<Vec<_>>())
    };
    let (before, others) = evaluate(&base);
    let (after, all) = evaluate(&with_routing);
    assert_eq!(before, after);
    assert_eq!(others[0], all[0]);
    assert!(all[1].iter().any(|flow| flow.name == "ospf"), "the bypass flow is exempt");
}

// GET VPN rows 125, 127, 128, 130
#[test]
fn omitted_association_fields_use_defaults() {
    let built = policy_with_rules(&[&permit("all", "10.0.0.0/8")]);
    let own = &built.security_associations[0];
    assert_eq!(own.lifetime_ms, 3_600_000);
    assert_eq!(own.lifetime_kilobytes, 4_608_000);
    assert_eq!(own.encryption, EspEncryption::Aes256Gcm);
    assert_eq!(own.encapsulation, Encapsulation::Udp);
    assert_eq!(own.anti_replay, AntiReplay::TimeBased { window_ms: 5_000 });
    // `spec.rules` has no default.
    let text = [
        group("voice", 1, ""),
        "---\napiVersion: getvpn.dev/v1alpha1\nkind: SecurityAssociation\nmetadata: { name: own }\nspec:\n  groupRef: { name: voice }\n  order: 1\n".to_owned(),
    ];
    let errors = crds::load("test.yaml", &text.concat()).expect_err("no rules");
    assert!(errors.to_string().contains("spec.rules"), "{errors}");
}

/// Returns the names of the pods, given by their addresses, that a group with `rules`
/// unintentionally leaves unencrypted.
fn uncovered_names(
    rules: &[&str],
    group_spec: &str,
    member_spec: &str,
    pods: &[&[&str]],
) -> Vec<String> {
    let text = [group("voice", 1, group_spec), association("own", "voice", 1, rules, "")];
    let objects = load(&member("phones", "voice", member_spec));
    let pod_addresses: Vec<Workload> = pods
        .iter()
        .zip('a'..)
        .map(|(addresses, name)| {
            let mut pod = Workload::default();
            pod.identity.name = name.to_string();
            pod.identity.addresses =
                addresses.iter().map(|address| address.parse().expect("an address")).collect();
            pod
        })
        .collect();
    let policy = policy(&text);
    let found = find_uncovered_pods(&policy, &objects.members[0], &pod_addresses);
    let name = |pod: &UncoveredPod<'_>| {
        let suffix = if pod.fully_uncovered { "" } else { " partly" };
        format!("{}{suffix}", pod.pod)
    };
    found.iter().map(name).collect()
}

#[test]
fn pods_with_no_address_in_any_permit_rule_are_found() {
    let other = permit("pods", "192.168.0.0/16");
    let uncovered_names = |rules: &[&str], pods: &[&[&str]]| uncovered_names(rules, "", "", pods);
    assert_eq!(
        uncovered_names(&[&other], &[&["192.168.7.1"], &["10.244.1.7"], &[]]),
        ["b"],
        "pod a is covered, and pod c has no address yet"
    );
    assert_eq!(
        uncovered_names(&[&other], &[&["fd00::7", "192.168.7.1"], &["fd00::8"]]),
        ["a partly", "b"],
        "no rule covers the other IP version"
    );
    let web = "name: web, action: Permit, protocol: TCP, source: 192.168.0.0/16, destination: 10.244.0.0/16, destinationPorts: [\"443\"], mirror: Disabled";
    assert_eq!(
        uncovered_names(&[web], &[&["10.244.1.7"]]),
        [""; 0],
        "a one-way rule for one port counts as coverage"
    );
    // A rule for one protocol or for other hosts does not exempt the rest of the pod's traffic.
    for extra_rule in [
        "name: ssh, action: Deny, protocol: TCP, source: 0.0.0.0/0, destination: 0.0.0.0/0, destinationPorts: [\"22\"]",
        "name: ping, action: Deny, protocol: ICMP, source: 10.0.0.0/8, destination: 0.0.0.0/0",
        "name: services, action: Deny, source: 0.0.0.0/0, destination: 10.96.0.0/12",
        "name: stream, action: Permit, source: 192.168.0.0/16, destination: 239.1.0.0/16",
    ] {
        assert_eq!(
            uncovered_names(&[extra_rule, &other], &[&["10.244.1.7"]]),
            ["a"],
            "{extra_rule}"
        );
    }
}

#[test]
fn ignores_intentionally_unencrypted_pods() {
    let other = permit("pods", "192.168.0.0/16");
    let pod: &[&[&str]] = &[&["10.244.1.7"]];
    for deny in [
        "name: own, action: Deny, source: 10.244.0.0/16, destination: 10.244.0.0/16",
        "name: own, action: Deny, source: 10.244.0.0/16, destination: 0.0.0.0/0",
        "name: own, action: Deny, source: 192.168.0.0/16, destination: 10.0.0.0/8",
    ] {
        assert_eq!(uncovered_names(&[deny, &other], "", "", pod), [""; 0], "{deny}");
    }
    let stream = "name: stream, action: Permit, source: 192.168.0.0/16, destination: 239.1.0.0/16";
    assert_eq!(uncovered_names(&[stream], "", "", pod), [""; 0], "any pod may receive multicast");
    let receive_only = "  direction: ReceiveOnly\n";
    for (group_spec, member_spec, warns) in [
        ("", "", true),
        (receive_only, "", false),
        (receive_only, "  direction: Bidirectional\n", true),
        ("", "  direction: InboundOptional\n", true),
        ("", "  direction: InboundOnly\n", false),
        ("", "  bypass: [{ name: all }]\n", false),
        ("", "  bypass: [{ name: others, destination: 192.168.0.0/16 }]\n", false),
        ("", "  bypass: [{ name: routing, protocol: OSPF }]\n", true),
        // A pod's status does not list the addresses of secondary interfaces.
        ("", "  interfaces: [net1]\n", false),
    ] {
        let found = uncovered_names(&[&other], group_spec, member_spec, pod);
        assert_eq!(found.len(), usize::from(warns), "{group_spec}{member_spec}");
    }
}
