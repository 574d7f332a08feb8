//! Which GroupMembers a pod belongs to.

use std::collections::{BTreeMap, HashMap};

use crds::v1alpha1::{GroupMember, MemberSelector};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::conditions::holds;
use crate::{labels, sharing};

/// The condition of a GroupMember of a gateway or VM. It stays while there is the GroupMember.
pub const GATEWAY: &str = "Gateway";

/// Whether it is that of a gateway or VM.
pub fn is_gateway(member: &GroupMember) -> bool {
    let status = member.status.as_ref();
    member.spec.pod_selector.is_none() && status.is_some_and(|it| holds(&it.conditions, GATEWAY))
}

/// What a pod is chosen by.
#[derive(Clone, Copy, Debug)]
pub struct PodLabels<'a> {
    pub labels: &'a BTreeMap<String, String>,
    pub annotations: &'a BTreeMap<String, String>,
}

impl<'a> PodLabels<'a> {
    pub fn of(pod: &'a ObjectMeta) -> Self {
        Self {
            labels: labels::of(pod),
            annotations: pod.annotations.as_ref().unwrap_or(&labels::NONE),
        }
    }

    /// The GroupMembers its annotation names, each once, in order.
    pub fn named(&self) -> Vec<&str> {
        let mut names: Vec<&str> = Vec::new();
        let text = self.annotations.get(labels::GROUP_MEMBERS);
        for name in text.map(String::as_str).unwrap_or_default().split(',') {
            let name = name.trim();
            if !name.is_empty() && !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }
}

/// Whether the pod takes part by this GroupMember.
pub fn belongs(pod: &Pod, member: &str) -> bool {
    labels::get(&pod.metadata, &labels::membership(member)).is_some()
}

/// Whether a pod may get a sidecar at all: it did not opt out, and is no key server.
pub fn takes_part(pod: PodLabels<'_>) -> bool {
    let is = |label: &str, value: &str| pod.labels.get(label).map(String::as_str) == Some(value);
    !is(labels::INJECT, labels::DISABLED) && !is(labels::ROLE, labels::KEY_SERVER)
}

/// The GroupMembers of a namespace, arranged so that those of a pod are found without a look at each of them.
#[derive(Clone, Debug, Default)]
pub struct Selectors<'a> {
    by_name: BTreeMap<&'a str, &'a GroupMember>,
    /// Those that ask for labels, by one of them.
    by_label: HashMap<(&'a str, &'a str), Vec<&'a GroupMember>>,
    /// Those that ask for none.
    of_all_pods: Vec<&'a GroupMember>,
}

impl<'a> Selectors<'a> {
    /// Arranges the GroupMembers of one namespace.
    pub fn new(members: impl IntoIterator<Item = &'a GroupMember>) -> Self {
        let members: Vec<&GroupMember> = members.into_iter().collect();
        let mut arranged = Self::default();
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
            arranged.by_name.insert(name, member);
            // Many ask for the label of the application they are all part of: the one that few ask for tells them apart.
            let all = labels(&member).map(|(label, value)| (label.as_str(), value.as_str()));
            match all.min_by_key(|label| count.get(label)) {
                Some(label) => arranged.by_label.entry(label).or_default().push(member),
                // No selector fits nothing, an empty one everything, as everywhere in Kubernetes.
                None if member.spec.pod_selector.is_some() => arranged.of_all_pods.push(member),
                None => {}
            }
        }
        arranged
    }

    pub fn named(&self, name: &str) -> Option<&'a GroupMember> {
        self.by_name.get(name).copied()
    }

    /// The GroupMembers of a pod, by name: those its annotation names, and those whose selector it fits. Empty for a pod
    /// that does not take part.
    /// Errors: What to say to the user when the annotation names one that is not there, or that is no pod's.
    pub fn of_pod(&self, pod: PodLabels<'_>) -> Result<Vec<&'a GroupMember>, String> {
        if !takes_part(pod) {
            return Ok(Vec::new());
        }
        let mut chosen = Vec::new();
        for name in pod.named() {
            let Some(member) = self.named(name) else {
                return Err(format!(
                    "the annotation `{}` names GroupMember `{}`, which is not in this namespace; create it first, or correct the name",
                    labels::GROUP_MEMBERS,
                    shown(name)
                ));
            };
            if is_gateway(member) {
                return Err(format!(
                    "the annotation `{}` names GroupMember `{name}`, which is that of a gateway or VM; make one for pods",
                    labels::GROUP_MEMBERS,
                ));
            }
            chosen.push(member);
        }
        let candidates = self.candidates(pod).into_iter();
        chosen.extend(candidates.filter(|member| fits(pod, member)));
        chosen.sort_by_key(|member| member.metadata.name.as_deref());
        chosen.dedup_by_key(|member| member.metadata.name.as_deref());
        Ok(chosen)
    }

    /// Those whose selector is to be compared with the pod.
    fn candidates(&self, pod: PodLabels<'_>) -> Vec<&'a GroupMember> {
        let labels = pod.labels.iter();
        let asked = labels.filter_map(|(label, value)| {
            let members: Option<&Vec<&'a GroupMember>> =
                self.by_label.get(&(label.as_str(), value.as_str()));
            members
        });
        asked.flatten().chain(&self.of_all_pods).copied().collect()
    }
}

/// Which pods the GroupMembers of a group choose, for its status: the API server judges pods by it. As many as a status takes.
pub fn pod_selectors<'a>(
    members: impl IntoIterator<Item = &'a GroupMember>,
    group: &str,
) -> BTreeMap<String, Vec<MemberSelector>> {
    const MOST: usize = 5_000;
    let of_group = members
        .into_iter()
        .filter(|member| sharing::names_local_group(member, group));
    let selectors = Selectors::new(of_group.take(MOST));
    let selector = |member: &&GroupMember| {
        let selector = member.spec.pod_selector.clone();
        MemberSelector {
            group_member: name(member),
            match_labels: selector.unwrap_or_default().match_labels,
        }
    };
    let of_all = Some(&selectors.of_all_pods).filter(|all| !all.is_empty());
    let by_label = selectors.by_label.iter();
    let by_label = by_label.map(|((label, value), all)| (format!("{label}={value}"), all));
    by_label
        .chain(of_all.map(|all| (String::new(), all)))
        .map(|(label, all)| (label, all.iter().map(selector).collect()))
        .collect()
}

/// Whether the member's selector fits the pod.
fn fits(pod: PodLabels<'_>, member: &GroupMember) -> bool {
    let selector = member.spec.pod_selector.as_ref();
    selector.is_some_and(|selector| labels::fit(pod.labels, &selector.match_labels))
}

/// A name that somebody wrote into a pod, for messages: what cannot be a name is not repeated, as messages become Events that
/// others read.
pub(super) fn shown(name: &str) -> &str {
    let plain = |octet: u8| octet.is_ascii_alphanumeric() || b"-._".contains(&octet);
    if name.len() <= 253 && name.bytes().all(plain) {
        name
    } else {
        "?"
    }
}

pub(super) fn name(member: &GroupMember) -> String {
    member.metadata.name.clone().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_is_compared_with_no_more_group_members_among_a_thousand_than_alone() {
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
        let (labels, annotations) = (BTreeMap::from(labels), BTreeMap::new());
        let pod = PodLabels {
            labels: &labels,
            annotations: &annotations,
        };
        for count in [1, 10, 1_000] {
            let members: Vec<GroupMember> = (0..count).map(member).collect();
            let selectors = Selectors::new(&members);
            assert_eq!(selectors.candidates(pod).len(), 1, "{count}");
            assert_eq!(selectors.of_pod(pod), Ok(vec![&members[0]]));
        }
    }
}
