//! Determines which GroupMembers select a pod.

use std::collections::{BTreeMap, HashMap};

use crds::v1alpha1::{GroupMember, MemberSelector};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::objects::conditions::is_condition_true;
use crate::objects::labels;
use crate::resources::deletion::should_leave;
use crate::resources::group_sharing::{self, GroupKey};

/// Type of the status condition that marks a GroupMember as representing a gateway or VM rather
/// than pods. Once set, the condition stays until the GroupMember is deleted.
pub const CONDITION_GATEWAY: &str = "Gateway";

/// Returns whether `member` represents a gateway or VM.
pub fn is_gateway(member: &GroupMember) -> bool {
    let status = member.status.as_ref();
    member.spec.pod_selector.is_none()
        && (member.spec.host.is_some()
            || status.is_some_and(|it| is_condition_true(&it.conditions, CONDITION_GATEWAY)))
}

/// Returns whether `member` is leaving, and one of the GroupMembers `selecting` a pod keeps that pod
/// in the same group.
pub(crate) fn is_replaced(member: &GroupMember, selecting: &[&GroupMember]) -> bool {
    should_leave(member)
        && selecting.iter().any(|other| {
            !should_leave(other) && GroupKey::from_member(other) == GroupKey::from_member(member)
        })
}

/// The labels and annotations by which a pod is selected.
#[derive(Clone, Copy, Debug)]
pub struct PodLabels<'a> {
    pub labels: &'a BTreeMap<String, String>,
    pub annotations: &'a BTreeMap<String, String>,
}

impl<'a> PodLabels<'a> {
    pub fn from_metadata(pod: &'a ObjectMeta) -> Self {
        Self {
            labels: labels::get_all(pod),
            annotations: pod.annotations.as_ref().unwrap_or(&labels::EMPTY_LABELS),
        }
    }

    /// Returns the GroupMember names in the pod's annotation, in order and without duplicates.
    pub fn member_names_from_annotation(&self) -> Vec<&str> {
        let mut names: Vec<&str> = Vec::new();
        let text = self.annotations.get(labels::GROUP_MEMBERS_ANNOTATION);
        for name in text.map(String::as_str).unwrap_or_default().split(',') {
            let name = name.trim();
            if !name.is_empty() && !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Returns the GroupMember names in the pod's `getvpn.dev/injected` annotation.
    pub fn injected_member_names(&self) -> Vec<String> {
        #[derive(serde::Deserialize)]
        struct Record {
            members: Vec<String>,
        }
        let record = self.annotations.get(labels::INJECTED_ANNOTATION);
        let record = record.and_then(|it| serde_json::from_str::<Record>(it).ok());
        record.map(|it| it.members).unwrap_or_default()
    }
}

/// See [`PodLabels::injected_member_names`].
pub fn injected_member_names(pod: &ObjectMeta) -> Vec<String> {
    PodLabels::from_metadata(pod).injected_member_names()
}

/// Returns whether a pod is eligible for injection: it has not opted out and is not a key server.
pub fn is_injectable(pod: PodLabels<'_>) -> bool {
    let has_label =
        |label: &str, value: &str| pod.labels.get(label).map(String::as_str) == Some(value);
    !has_label(labels::POD_INJECT_LABEL, labels::INJECT_DISABLED)
        && !has_label(labels::ROLE_LABEL, labels::ROLE_KEY_SERVER)
}

/// An index of a namespace's GroupMembers that finds the matches for a pod without a full scan.
#[derive(Clone, Debug, Default)]
pub struct SelectorIndex<'a> {
    by_name: BTreeMap<&'a str, &'a GroupMember>,
    /// GroupMembers with `matchLabels`, indexed by one of these labels.
    by_label: HashMap<(&'a str, &'a str), Vec<&'a GroupMember>>,
    /// GroupMembers whose selector has no `matchLabels`. They are candidates for all pods.
    match_all: Vec<&'a GroupMember>,
}

impl<'a> SelectorIndex<'a> {
    /// Indexes the GroupMembers of one namespace.
    pub fn new(members: impl IntoIterator<Item = &'a GroupMember>) -> Self {
        let members: Vec<&GroupMember> = members.into_iter().collect();
        let mut index = Self::default();
        let labels = |member: &&'a GroupMember| match &member.spec.pod_selector {
            Some(selector) => selector.match_labels.iter(),
            None => Default::default(),
        };
        let mut count: HashMap<(&str, &str), usize> = HashMap::new();
        for (label, value) in members.iter().flat_map(labels) {
            *count.entry((label, value)).or_default() += 1;
        }
        for member in members {
            let name = member.metadata.name.as_deref().unwrap_or_default();
            index.by_name.insert(name, member);
            // Index each GroupMember under the least common label in its selector. This keeps the
            // index buckets small when many selectors share a label.
            let pairs = labels(&member).map(|(label, value)| (label.as_str(), value.as_str()));
            match pairs.min_by_key(|label| count.get(label)) {
                Some(label) => index.by_label.entry(label).or_default().push(member),
                // Treat an empty selector as matching all pods, as Kubernetes does. An absent
                // selector matches no pod.
                None if member.spec.pod_selector.is_some() => index.match_all.push(member),
                None => {}
            }
        }
        index
    }

    pub fn all(&self) -> impl Iterator<Item = &'a GroupMember> {
        self.by_name.values().copied()
    }

    pub fn get(&self, name: &str) -> Option<&'a GroupMember> {
        self.by_name.get(name).copied()
    }

    /// Returns a pod's GroupMembers, sorted by name. A GroupMember applies if its selector matches
    /// or the pod's `getvpn.dev/group-members` annotation lists it. The result is empty if the pod
    /// is not eligible for injection.
    ///
    /// # Errors
    /// Returns a user-facing message if a GroupMember in the annotation does not exist or
    /// represents a gateway or VM.
    pub fn members_for_pod(&self, pod: PodLabels<'_>) -> Result<Vec<&'a GroupMember>, String> {
        if !is_injectable(pod) {
            return Ok(Vec::new());
        }
        let mut matched = Vec::new();
        for name in pod.member_names_from_annotation() {
            let Some(member) = self.get(name) else {
                return Err(format!(
                    "the annotation `{}` names GroupMember `{}`, which is not in this namespace; create it first, or correct the name",
                    labels::GROUP_MEMBERS_ANNOTATION,
                    sanitize_name(name)
                ));
            };
            if is_gateway(member) {
                return Err(format!(
                    "the annotation `{}` names GroupMember `{name}`, which belongs to a gateway or VM; create a separate GroupMember for pods",
                    labels::GROUP_MEMBERS_ANNOTATION,
                ));
            }
            matched.push(member);
        }
        let candidates = self.find_candidate_members(pod).into_iter();
        matched.extend(candidates.filter(|member| is_selected_by(pod, member)));
        matched.sort_by_key(|member| member.metadata.name.as_deref());
        matched.dedup_by_key(|member| member.metadata.name.as_deref());
        let all = matched.clone();
        matched.retain(|member| !is_replaced(member, &all));
        Ok(matched)
    }

    /// Returns the GroupMembers whose selector might match `pod` according to the index.
    fn find_candidate_members(&self, pod: PodLabels<'_>) -> Vec<&'a GroupMember> {
        let labels = pod.labels.iter();
        let indexed = labels.filter_map(|(label, value)| {
            let members: Option<&Vec<&'a GroupMember>> =
                self.by_label.get(&(label.as_str(), value.as_str()));
            members
        });
        indexed.flatten().chain(&self.match_all).copied().collect()
    }
}

/// Collects the pod selectors of a group's GroupMembers for `status.podSelectors`, up to
/// `MAX_SELECTORS`.
///
/// A ValidatingAdmissionPolicy matches pods against that field. The policy supports only
/// `matchLabels`, so selectors with `matchExpressions` are omitted.
pub fn build_status_pod_selectors<'a>(
    members: impl IntoIterator<Item = &'a GroupMember>,
    group: &str,
) -> BTreeMap<String, Vec<MemberSelector>> {
    const MAX_SELECTORS: usize = 5_000;
    let group_members = members
        .into_iter()
        .filter(|member| {
            group_sharing::references_local_group(member, group) && !should_leave(member)
        })
        .filter(|member| {
            member.spec.pod_selector.iter().all(|selector| selector.match_expressions.is_empty())
        });
    let selectors = SelectorIndex::new(group_members.take(MAX_SELECTORS));
    let selector = |member: &&GroupMember| {
        let selector = member.spec.pod_selector.clone();
        MemberSelector {
            group_member: group_member_name(member),
            match_labels: selector.unwrap_or_default().match_labels,
        }
    };
    let match_all = Some(&selectors.match_all).filter(|entries| !entries.is_empty());
    let by_label = selectors.by_label.iter();
    let by_label = by_label.map(|((label, value), entries)| (format!("{label}={value}"), entries));
    by_label
        .chain(match_all.map(|entries| (String::new(), entries)))
        .map(|(label, entries)| (label, entries.iter().map(selector).collect()))
        .collect()
}

/// Returns whether the GroupMember's selector matches the pod.
fn is_selected_by(pod: PodLabels<'_>, member: &GroupMember) -> bool {
    let selector = member.spec.pod_selector.as_ref();
    selector.is_some_and(|selector| selector.matches(pod.labels))
}

/// Returns `name` if it is a valid name, and `?` otherwise. This keeps arbitrary user input out of
/// Kubernetes Events, which other users read.
pub(crate) fn sanitize_name(name: &str) -> &str {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if name.len() <= 253 && name.bytes().all(is_allowed) { name } else { "?" }
}

pub(crate) fn group_member_name(member: &GroupMember) -> String {
    member.metadata.name.clone().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn candidate_count_does_not_grow_with_group_members() {
        let member = |number: usize| -> GroupMember {
            let labels = json!({ "app": format!("a-{number}"), "part-of": "shop" });
            let spec =
                json!({ "groupRef": { "name": "wan" }, "podSelector": { "matchLabels": labels } });
            let metadata = json!({ "name": format!("m-{number}") });
            let object =
                json!({ "apiVersion": "", "kind": "", "metadata": metadata, "spec": spec });
            serde_json::from_value(object).expect("a GroupMember")
        };
        let labels = [("app", "a-0"), ("part-of", "shop")];
        let labels = labels.map(|(label, value)| (label.to_owned(), value.to_owned()));
        let labels = BTreeMap::from(labels);
        let annotations = BTreeMap::new();
        let pod = PodLabels { labels: &labels, annotations: &annotations };
        for count in [1, 10, 1_000] {
            let members: Vec<GroupMember> = (0..count).map(member).collect();
            let selectors = SelectorIndex::new(&members);
            assert_eq!(selectors.find_candidate_members(pod).len(), 1, "{count}");
            assert_eq!(selectors.members_for_pod(pod), Ok(vec![&members[0]]));
        }
    }
}
