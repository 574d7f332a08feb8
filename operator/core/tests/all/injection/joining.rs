//! Tests GroupMembers that start to select a pod whose sidecar is already running.

use crds::v1alpha1::GroupMember;
use operator_core::objects::conditions::time_from_millis;
use operator_core::pods::injection::resolve_memberships;
use serde_json::json;

use super::{apply_patch, catalog, decide_pod, expect_patch, objects, phone, template};

/// Returns the GroupMembers that apply to a pod that was injected for `first` and is now selected
/// by `all`.
fn effective_members(first: &str, all: &[&str]) -> Vec<String> {
    let mut pod = phone();
    pod["metadata"]["labels"] = json!({});
    pod["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": first });
    let pod = apply_patch(&pod, &expect_patch(decide_pod(&pod, &template())));
    let pod = serde_json::from_value(pod).expect("a pod");
    let objects = objects();
    // Assign creation times so that `all` is ordered from oldest to newest.
    let timestamped = all.iter().zip(1..).filter_map(|(name, second)| {
        let mut members = objects.members.iter();
        let found = members.find(|member| member.metadata.name.as_deref() == Some(name));
        let mut member = found?.clone();
        member.metadata.creation_timestamp = time_from_millis(second * 1_000);
        Some(member)
    });
    let mut timestamped: Vec<GroupMember> = timestamped.collect();
    timestamped.sort_by_key(|member| member.metadata.name.clone());
    let selecting: Vec<&GroupMember> = timestamped.iter().collect();
    let memberships = resolve_memberships(&pod, &selecting, &catalog(objects));
    assert_eq!(memberships.members.len() + memberships.skipped.len(), all.len());
    let names = memberships.members.iter();
    names.filter_map(|member| member.metadata.name.clone()).collect()
}

#[test]
fn running_pod_joins_further_groups_it_can_authenticate_to() {
    for (first, all) in [("phones", ["broad", "phones"]), ("files", ["files", "phones"])] {
        assert_eq!(effective_members(first, &all), all);
    }
}

#[test]
fn unusable_new_member_does_not_affect_running_pod() {
    for (later, cause) in [
        ("again", "the pod is already in the group"),
        ("files", "the pre-shared key is not mounted"),
        ("twin", "the group ID is already in use"),
        ("lost", "the group does not exist"),
    ] {
        assert_eq!(effective_members("phones", &[later, "phones"]), ["phones"], "{cause}");
    }
}

#[test]
fn older_of_two_new_members_for_one_group_wins() {
    let joined = effective_members("phones", &["phones", "open", "broad"]);
    assert_eq!(joined, ["open", "phones"]);
}
