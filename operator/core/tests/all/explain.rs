//! Tests the explanation of why a packet is or is not encrypted.

use crate::support::{association, group, load};
use crds::policy::GroupPolicy;
use operator_core::resources::group::validate_with_associations;
use operator_core::resources::policy::build;
use operator_core::traffic::explain::{Flow, PolicyMatch, find_matching_rule};

fn policy() -> GroupPolicy {
    let text = [
        group("voice", 1, ""),
        association(
            "late",
            "voice",
            20,
            &["name: all, action: Permit, source: 10.5.0.0/16, destination: 10.5.0.0/16"],
            "",
        ),
        association(
            "early",
            "voice",
            10,
            &[
                "name: ssh, action: Deny, protocol: TCP, source: 10.0.0.0/8, destination: 10.0.0.0/8, destinationPorts: [\"22\"]",
                "name: web, action: Permit, protocol: TCP, source: 10.1.0.0/16, destination: 10.2.0.0/16, destinationPorts: [\"443\"], mirror: Disabled",
            ],
            "",
        ),
    ];
    let manifests = load(&text.concat());
    let validated =
        validate_with_associations(&manifests.groups[0], &manifests.security_associations)
            .expect("served");
    build(&validated).expect("built")
}

fn tcp(source: &str, destination: &str, ports: (u16, u16)) -> Flow {
    Flow {
        source: source.parse().expect("an address"),
        destination: destination.parse().expect("an address"),
        protocol: 6,
        ports: Some(ports),
    }
}

// GET VPN row 226
#[test]
fn names_matching_rule_or_missing_mirror() {
    let policy = policy();
    let explanation = |flow: &Flow| find_matching_rule(&policy, flow).to_string();
    assert_eq!(
        explanation(&tcp("10.1.0.1", "10.2.0.1", (50_000, 443))),
        "rule `web` of `early` encrypts it"
    );
    assert_eq!(
        explanation(&tcp("10.5.0.1", "10.5.0.2", (1, 2))),
        "rule `all` of `late` encrypts it"
    );
    // The first matching rule wins, with SecurityAssociations sorted by `order`.
    assert_eq!(
        explanation(&tcp("10.5.0.1", "10.5.0.2", (50_000, 22))),
        "rule `ssh` of `early` leaves it unencrypted"
    );
    assert_eq!(
        explanation(&tcp("10.2.0.1", "10.1.0.1", (443, 50_000))),
        "no rule matches, and the member drops the packet; rule `web` of `early` encrypts only the reverse direction: a rule from 10.2.0.0/16 to 10.1.0.0/16 is missing"
    );
    assert_eq!(
        find_matching_rule(&policy, &tcp("192.0.2.1", "10.1.0.1", (1, 2))),
        PolicyMatch::NoRule
    );
}
