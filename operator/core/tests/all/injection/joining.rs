//! Tests GroupMembers that start to select a pod whose sidecar is already running.

use crds::v1alpha1::GroupMember;
use operator_core::conditions::time_from_millis;
use operator_core::injection::joined;
use serde_json::json;

use super::{catalog, judge, objects, operations, patched, phone, template};

/// Returns the GroupMembers that apply to a pod that was injected for `first` and is now selected
/// by `all`.
fn after(first: &str, all: &[&str]) -> Vec<String> {
    let mut pod = phone();
    pod["metadata"]["labels"] = json!({});
    pod["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": first });
    let pod = patched(&pod, &operations(judge(&pod, &template())));
    let pod = serde_json::from_value(pod).expect("a pod");
    let objects = objects();
    // Assign creation times so that `all` is ordered from oldest to newest.
    let made = all.iter().zip(1..).filter_map(|(name, second)| {
        let mut members = objects.members.iter();
        let found = members.find(|member| member.metadata.name.as_deref() == Some(name));
        let mut member = found?.clone();
        member.metadata.creation_timestamp = time_from_millis(second * 1_000);
        Some(member)
    });
    let mut made: Vec<GroupMember> = made.collect();
    made.sort_by_key(|member| member.metadata.name.clone());
    let chosen: Vec<&GroupMember> = made.iter().collect();
    let joined = joined(&pod, &chosen, &catalog(objects));
    assert_eq!(joined.members.len() + joined.left_out.len(), all.len());
    let names = joined.members.iter();
    names
        .filter_map(|member| member.metadata.name.clone())
        .collect()
}

#[test]
fn a_running_pod_joins_further_groups_that_it_can_prove_itself_to() {
    for (first, all) in [
        ("phones", ["broad", "phones"]),
        ("files", ["files", "phones"]),
    ] {
        assert_eq!(after(first, &all), all);
    }
}

#[test]
fn a_later_member_that_cannot_work_takes_nothing_from_a_running_pod() {
    for (later, cause) in [
        ("again", "the pod is already in the group"),
        ("files", "the pre-shared key is not mounted"),
        ("twin", "the group ID is already in use"),
        ("lost", "the group does not exist"),
    ] {
        assert_eq!(after("phones", &[later, "phones"]), ["phones"], "{cause}");
    }
}

#[test]
fn of_two_later_members_for_one_group_the_older_one_goes_on() {
    let joined = after("phones", &["phones", "open", "broad"]);
    assert_eq!(joined, ["open", "phones"]);
}
