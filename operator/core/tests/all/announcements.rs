//! Tests the steps in which a group turns flow announcements on and off.

use crds::announcements::AnnouncementStep::{self, Announcing, Checking, Enforced, Listening};
use crds::v1alpha1::{GetVpnGroup, GroupMember, NetworkPolicyMode};
use operator_core::migration::announcements::{AnnouncementInputs, Member, build_settings};
use operator_core::pods::network_policies::filters_encrypted_flows;
use serde_json::json;

use crate::index::{group_member, parse};

type Step = Option<AnnouncementStep>;

fn group(is_on: bool, step: Step) -> GetVpnGroup {
    let announcements = is_on.then(|| json!({ "allowedProtocols": ["ICMP", "47"] }));
    parse(json!({
        "metadata": { "name": "wan" },
        "spec": { "groupID": 7, "flowAnnouncements": announcements },
        "status": { "flowAnnouncements": step, "allowedProtocols": ["ICMP", "47"] },
    }))
}

/// Returns the next step and the condition's reason for one member. `None` has not reported.
fn advance(
    group: &GetVpnGroup,
    reported: Option<Step>,
    change: fn(&mut AnnouncementInputs<'_>),
) -> (Step, &'static str) {
    let member = Member { name: "shop/web".to_owned(), step: reported, has_other_groups: false };
    let mut inputs = AnnouncementInputs {
        group,
        members: vec![member],
        has_address_rules: false,
        reliance: None,
    };
    change(&mut inputs);
    let (step, condition) = inputs.advance();
    (step, condition.map_or("", |condition| condition.reason))
}

#[test]
fn esp_is_opened_only_while_announcements_are_enforced() {
    let mut member: GroupMember = parse(group_member(|_| ()));
    member.spec.network_policies = NetworkPolicyMode::Ignore;
    for (is_on, step, expected) in [
        (true, Enforced, true),
        (true, Checking, false),
        (false, Enforced, true),
        (false, Announcing, false),
    ] {
        let group = group(is_on, Some(step));
        assert_eq!(filters_encrypted_flows(&member, Some(&group)), expected);
    }
}

#[test]
fn a_step_starts_only_when_every_member_has_taken_the_one_before() {
    let [listening, announcing, checking, enforced] =
        [Listening, Announcing, Checking, Enforced].map(Some);
    for (is_on, step, reported, expected) in [
        (true, None, Some(None), (listening, "Starting")),
        // A released member never reports a step.
        (true, listening, Some(None), (listening, "MembersBehind")),
        (true, listening, None, (listening, "MembersBehind")),
        (true, listening, Some(listening), (announcing, "Starting")),
        (true, announcing, Some(listening), (announcing, "MembersBehind")),
        (true, announcing, Some(announcing), (checking, "Starting")),
        (true, checking, Some(announcing), (checking, "MembersBehind")),
        (true, checking, Some(checking), (enforced, "Enforced")),
        (true, enforced, None, (enforced, "Enforced")),
        (true, enforced, Some(None), (enforced, "MembersBehind")),
        (false, enforced, Some(checking), (announcing, "Stopping")),
        (false, announcing, Some(checking), (announcing, "Stopping")),
        (false, announcing, None, (announcing, "Stopping")),
        (false, announcing, Some(announcing), (listening, "Stopping")),
        (false, listening, Some(announcing), (listening, "Stopping")),
        (false, listening, Some(listening), (None, "")),
    ] {
        let found = advance(&group(is_on, step), reported, |_| ());
        assert_eq!(found, expected, "{is_on} {step:?} {reported:?}");
    }
}

#[test]
fn peers_that_could_not_announce_keep_the_mode_off() {
    let group = group(true, None);
    let by_address = advance(&group, Some(None), |inputs| inputs.has_address_rules = true);
    let in_two_groups = advance(&group, Some(None), |inputs| {
        inputs.members[0].has_other_groups = true;
    });
    assert_eq!(by_address, (None, "AddressRules"));
    assert_eq!(in_two_groups, (None, "SeveralGroups"));
}

#[test]
fn members_never_check_without_the_list_of_allowed_protocols() {
    let describe = |is_on, step| json!(build_settings(&group(is_on, Some(step))));
    let checking = json!({ "step": "Checking", "allowedProtocols": [1, 47] });
    assert_eq!(describe(true, Enforced), checking);
    assert_eq!(describe(false, Enforced), checking);
    assert_eq!(describe(false, Checking), json!({ "step": "Announcing" }));
}

#[test]
fn members_keep_checking_while_a_policy_relies_on_it() {
    let found = advance(&group(false, Some(Enforced)), Some(Some(Checking)), |inputs| {
        inputs.reliance = Some("a policy".to_owned());
    });
    assert_eq!(found, (Some(Enforced), "StillNeeded"));
}
