//! Tests that the `PolicyAccepted` condition warns about ineffective group settings.

use std::collections::BTreeMap;

use crate::support::load;
use operator_core::conditions::{find, time_from_millis};
use operator_core::key_server::observed::Observed;
use operator_core::key_server::status::{Facts, Host, Members, POLICY_ACCEPTED, status};
use operator_core::policy::Summary;

/// Returns the `PolicyAccepted` message for a group with `spec`, asserting that the condition is
/// true.
fn said(spec: &str) -> String {
    said_with(spec, 0)
}

/// Like [`accepted_message`], for a group with `members` members.
fn said_with(spec: &str, members: usize) -> String {
    let text = format!(
        "apiVersion: getvpn.dev/v1alpha1\nkind: GetVpnGroup\nmetadata: {{ name: voice }}\nspec:\n  groupID: 1\n{spec}"
    );
    let objects = load(&text);
    let observed = Observed::default();
    let status = status(&Facts {
        group: &objects.groups[0],
        previous: None,
        now: time_from_millis(0).expect("a time"),
        paused: false,
        refusals: &[],
        rejections: &[],
        warnings: &[],
        policy: Some(Summary {
            permit_rules: 1,
            security_associations: 2,
            implicit_rules: 0,
            revision: "abc".to_owned(),
            gdoi_losses: Vec::new(),
        }),
        policy_in_force: None,
        policy_refused: None,
        host: Some(Host {
            group: "voice",
            replicas: 1,
            observed: &observed,
            step: None,
            growing: Vec::new(),
            asked: true,
        }),
        members: Members {
            expected: members,
            ..Members::default()
        },
        failure: None,
        retried: None,
        signing_key_fault: None,
        evicted: None,
        pod_selectors: BTreeMap::new(),
        handled_rekey_request: None,
    });
    let condition = find(&status.conditions, POLICY_ACCEPTED).expect("a condition");
    assert_eq!(condition.status, "True");
    condition.message.clone()
}

// GET VPN row 216
#[test]
fn a_watch_among_key_servers_is_ignored_with_a_note_when_there_is_one() {
    for set in [
        "periodSeconds: 20",
        "retryPeriodSeconds: 3",
        "mode: OnDemand",
    ] {
        let spec = format!("  keyServers: {{ replicas: 1, deadPeerDetection: {{ {set} }} }}\n");
        assert_eq!(
            said(&spec),
            "revision abc; `keyServers.deadPeerDetection` is ignored: a single key server has no peers to monitor"
        );
    }
    assert_eq!(said("  keyServers: { replicas: 1 }\n"), "revision abc");
}

// GET VPN row 220
#[test]
fn a_watch_that_is_not_periodic_among_several_key_servers_is_warned_of() {
    let with_mode = |mode: &str| {
        said(&format!(
            "  keyServers: {{ replicas: 3, deadPeerDetection: {{ mode: {mode} }} }}\n"
        ))
    };
    for mode in ["OnDemand", "Disabled"] {
        let message = with_mode(mode);
        let wanted = format!("`keyServers.deadPeerDetection.mode` '{mode}' is ignored");
        assert!(message.contains(&wanted), "{message}");
        assert!(message.ends_with("set it to 'Periodic'"), "{message}");
    }
    assert_eq!(with_mode("Periodic"), "revision abc");
}

#[test]
fn fields_that_nothing_acts_on_are_named_when_they_are_set() {
    let other = said("  keyServers: { deadPeerDetection: { periodSeconds: 30 } }\n");
    assert!(other.contains("has no effect"), "{other}");
    assert_eq!(
        said("  keyServers: { registration: { interfaceName: wan0 } }\n"),
        "revision abc; `keyServers.registration.interfaceName` 'wan0' has no effect: key servers \
         accept registrations on every interface"
    );
    assert_eq!(
        said("  keyServers: {}\n  registration: { memberLifetimeSeconds: 600 }\n"),
        "revision abc; setting memberLifetimeSeconds in `registration` has no effect: the IKE SA \
         is deleted a few seconds after a registration"
    );
    let acted_on =
        "requestLimit: 500, resourceThresholdPercent: 50, proposals: [{ dhGroup: X25519 }]";
    assert_eq!(
        said(&format!(
            "  keyServers: {{}}\n  registration: {{ {acted_on} }}\n"
        )),
        "revision abc"
    );
}

// GET VPN row 222
#[test]
fn a_limit_of_registrations_below_the_number_of_members_is_warned_of() {
    let with_limit = |limit: usize, members| {
        let spec = format!("  keyServers: {{}}\n  registration: {{ requestLimit: {limit} }}\n");
        said_with(&spec, members)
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
fn two_key_servers_are_said_to_be_no_more_than_one() {
    let message = said("  keyServers: { replicas: 2 }\n");
    assert!(message.contains("only one key server votes"), "{message}");
    for enough in [1, 3] {
        let spec = format!("  keyServers: {{ replicas: {enough} }}\n");
        assert_eq!(said(&spec), "revision abc");
    }
}
