//! Tests that the `PolicyAccepted` condition warns about ineffective group settings.

use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::key_server::status::{
    CONDITION_POLICY_ACCEPTED, GroupStatusInputs, KeyServerSetInfo, MemberCounts, compute_status,
};
use operator_core::objects::conditions::find_condition;
use operator_core::resources::policy::PolicySummary;

use crate::group_status::status_inputs;
use crate::support::load;

/// Returns the `PolicyAccepted` message for a group with `spec`, asserting that the condition is
/// true.
fn accepted_message(spec: &str) -> String {
    accepted_message_with_members(spec, 0)
}

/// Like [`accepted_message`], for a group with `members` members.
fn accepted_message_with_members(spec: &str, members: usize) -> String {
    let text = format!(
        "apiVersion: getvpn.dev/v1alpha1\nkind: GetVpnGroup\nmetadata: {{ name: voice }}\nspec:\n  groupID: 1\n{spec}"
    );
    let objects = load(&text);
    let observed = ObservedKeyServers::default();
    let status = compute_status(&GroupStatusInputs {
        policy: Some(PolicySummary {
            permit_rules: 1,
            security_associations: 2,
            implicit_rules: 0,
            pair_keys: Vec::new(),
            revision: "abc".to_owned(),
            gdoi_losses: Vec::new(),
        }),
        host: Some(KeyServerSetInfo {
            group: "voice",
            replicas: 1,
            observed: &observed,
            step: None,
            expanding_claims: Vec::new(),
            queried: true,
        }),
        members: MemberCounts { expected: members, ..MemberCounts::default() },
        ..status_inputs(&objects.groups[0], &observed)
    });
    let condition =
        find_condition(&status.conditions, CONDITION_POLICY_ACCEPTED).expect("a condition");
    assert_eq!(condition.status, "True");
    condition.message.clone()
}

// GET VPN row 216
#[test]
fn warns_about_dead_peer_detection_with_single_key_server() {
    for setting in ["periodSeconds: 20", "retryPeriodSeconds: 3", "mode: OnDemand"] {
        let spec = format!("  keyServers: {{ replicas: 1, deadPeerDetection: {{ {setting} }} }}\n");
        assert_eq!(
            accepted_message(&spec),
            "revision abc; `keyServers.deadPeerDetection` is ignored: a single key server has no peers to monitor"
        );
    }
    assert_eq!(accepted_message("  keyServers: { replicas: 1 }\n"), "revision abc");
}

// GET VPN row 220
#[test]
fn warns_about_non_periodic_dead_peer_detection() {
    let with_mode = |mode: &str| {
        accepted_message(&format!(
            "  keyServers: {{ replicas: 3, deadPeerDetection: {{ mode: {mode} }} }}\n"
        ))
    };
    for mode in ["OnDemand", "Disabled"] {
        let message = with_mode(mode);
        let expected = format!("`keyServers.deadPeerDetection.mode` '{mode}' is ignored");
        assert!(message.contains(&expected), "{message}");
        assert!(message.ends_with("set it to 'Periodic'"), "{message}");
    }
    assert_eq!(with_mode("Periodic"), "revision abc");
}

#[test]
fn warns_about_fields_without_effect() {
    let other = accepted_message("  keyServers: { deadPeerDetection: { periodSeconds: 30 } }\n");
    assert!(other.contains("has no effect"), "{other}");
    assert_eq!(
        accepted_message("  keyServers: { registration: { interfaceName: wan0 } }\n"),
        "revision abc; `keyServers.registration.interfaceName` 'wan0' has no effect: key servers \
         accept registrations on every interface; restrict them with `authorization.addresses`"
    );
    assert_eq!(
        accepted_message("  keyServers: {}\n  registration: { memberLifetimeSeconds: 600 }\n"),
        "revision abc; setting memberLifetimeSeconds in `registration` has no effect: the IKE SA \
         is deleted a few seconds after a registration"
    );
    let effective =
        "requestLimit: 500, resourceThresholdPercent: 50, proposals: [{ dhGroup: X25519 }]";
    assert_eq!(
        accepted_message(&format!("  keyServers: {{}}\n  registration: {{ {effective} }}\n")),
        "revision abc"
    );
}

// GET VPN row 222
#[test]
fn warns_about_request_limit_below_member_count() {
    let with_limit = |limit: usize, members| {
        let spec = format!("  keyServers: {{}}\n  registration: {{ requestLimit: {limit} }}\n");
        accepted_message_with_members(&spec, members)
    };
    assert_eq!(
        with_limit(11, 12),
        "revision abc; `registration.requestLimit` 11 is less than the 12 members: when all register at once, some have \
         to try again"
    );
    assert_eq!(with_limit(12, 12), "revision abc");
    assert_eq!(with_limit(0, 12), "revision abc", "no limit");
}

#[test]
fn warns_that_two_key_servers_add_no_redundancy() {
    let message = accepted_message("  keyServers: { replicas: 2 }\n");
    assert!(message.contains("only one key server votes"), "{message}");
    for replicas in [1, 3] {
        let spec = format!("  keyServers: {{ replicas: {replicas} }}\n");
        assert_eq!(accepted_message(&spec), "revision abc");
    }
}
