//! Labels and annotations on our objects and on those of users.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crds::v1alpha1::{LabelOperator, LabelSelector};
use kube::core::{Expression, Selector};

/// Label: the part a pod plays, [`KEY_SERVER`] or [`MEMBER`]. The operator watches pods that have it and no others.
pub const ROLE: &str = "getvpn.dev/role";

/// Value of [`ROLE`] of a key server.
pub const KEY_SERVER: &str = "key-server";

/// Value of [`ROLE`] of a pod with a sidecar; the injector sets it.
pub const MEMBER: &str = "member";

/// Label: the group an object belongs to.
pub const GROUP: &str = "getvpn.dev/group";

/// Prefix of the labels that name the GroupMembers of a pod, one each, with an empty value; the injector sets them.
pub const MEMBERSHIP_PREFIX: &str = "member.getvpn.dev/";

/// Value of [`ROLE`] of a pod that a GroupMember chooses and that can have no sidecar; the injector sets it, so that
/// such pods are counted.
pub const OUTSIDER: &str = "outsider";

/// Label of a namespace: with the value [`ENABLED`], pods in it get sidecars.
pub const INJECTION: &str = "getvpn.dev/injection";

/// Value of [`INJECTION`].
pub const ENABLED: &str = "enabled";

/// Value of [`INJECTION`]: like [`ENABLED`], and the operator adds the namespace to the default group.
pub const PROTECT: &str = "protect";

/// Label of a namespace: the level that Pod Security Admission enforces.
pub const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";

/// Label of a pod: with the value [`DISABLED`] it gets no sidecar, whatever else is said.
pub const INJECT: &str = "getvpn.dev/inject";

/// Value of [`INJECT`].
pub const DISABLED: &str = "disabled";

/// Annotation of a pod with a sidecar: what was put in, as JSON.
pub const INJECTED: &str = "getvpn.dev/injected";

/// Annotation of a pod by which Cluster Autoscaler takes its node away although the pod has these local volumes: their names,
/// separated by commas.
pub const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";

/// Annotation of a pod: names of GroupMembers, separated by commas.
pub const GROUP_MEMBERS: &str = "getvpn.dev/group-members";

/// Annotation of a group or a GroupMember: a new value restarts a migration that was rolled back.
pub const RETRY_REQUESTED: &str = "getvpn.dev/retry-requested-at";

/// Annotation of a resource: `paused` keeps the operator from changing anything for it.
pub const RECONCILE: &str = "getvpn.dev/reconcile";

/// Value of [`RECONCILE`].
pub const PAUSED: &str = "paused";

/// Annotation of a GroupMember for a machine: [`NOBODY`] says that it is meant to be out of reach before its first
/// registration.
pub const MANAGEMENT_ACCESS: &str = "getvpn.dev/management-access";

/// Value of [`MANAGEMENT_ACCESS`].
pub const NOBODY: &str = "none";

/// Annotation of a GetVpnGroup: every new value makes one rekey.
pub const REKEY_REQUESTED: &str = "getvpn.dev/rekey-requested-at";

/// Annotation of a pod template and of its pods: names the content of the template, so that pods of an older one are
/// found.
pub const TEMPLATE_HASH: &str = "getvpn.dev/template-hash";

/// Finalizer of a GetVpnGroup: the private keys of its authorities are removed with it.
pub const FINALIZER: &str = "getvpn.dev/authority";

/// Field manager of everything the operator applies.
pub const MANAGER: &str = "getvpn-operator";

/// Field manager of status.
pub const STATUS_MANAGER: &str = "getvpn-operator/status";

/// Labels by their names.
pub type Labels = BTreeMap<String, String>;

pub(crate) static NONE: Labels = Labels::new();

/// The labels of an object.
pub fn of(object: &ObjectMeta) -> &Labels {
    object.labels.as_ref().unwrap_or(&NONE)
}

/// The value of a label of an object.
pub fn get<'a>(object: &'a ObjectMeta, label: &str) -> Option<&'a str> {
    of(object).get(label).map(String::as_str)
}

/// The value of an annotation of an object.
pub fn annotation<'a>(object: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    object.annotations.as_ref()?.get(name).map(String::as_str)
}

/// The part that a pod plays, if it has any: its label [`ROLE`].
pub fn role(pod: &ObjectMeta) -> Option<&str> {
    get(pod, ROLE)
}

/// Returns whether the webhook sees the pods of a namespace with these labels.
pub fn has_injection(namespace: &Labels) -> bool {
    namespace
        .get(INJECTION)
        .is_some_and(|it| it == ENABLED || it == PROTECT)
}

/// The label of membership in a GroupMember.
pub fn membership(member: &str) -> String {
    format!("{MEMBERSHIP_PREFIX}{member}")
}

/// The GroupMember of a label of membership; `None` for another label.
pub fn member_of(label: &str) -> Option<&str> {
    label.strip_prefix(MEMBERSHIP_PREFIX)
}

/// Labels of every object of a group.
pub fn of_group(group: &str) -> Labels {
    from_pairs(&[
        ("app.kubernetes.io/managed-by", MANAGER),
        ("app.kubernetes.io/name", "getvpn"),
        (GROUP, group),
    ])
}

/// Labels of objects of the operator itself.
pub fn of_operator() -> Labels {
    from_pairs(&[
        ("app.kubernetes.io/managed-by", MANAGER),
        ("app.kubernetes.io/name", "getvpn"),
    ])
}

/// Labels that choose the key servers of a group, and nothing else.
pub fn key_servers(group: &str) -> Labels {
    from_pairs(&[(GROUP, group), (ROLE, KEY_SERVER)])
}

/// Whether an object with these labels is chosen by `matchLabels`: it has all of them.
pub fn fit(labels: &Labels, match_labels: &Labels) -> bool {
    let mut wanted = match_labels.iter();
    wanted.all(|(key, value)| labels.get(key) == Some(value))
}

pub(crate) fn from_pairs(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs.iter();
    pairs
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

/// Converts a custom resource's label selector to kube's type, which matches and formats it.
pub(crate) fn selector(spec: &LabelSelector) -> Selector {
    let mut selector = Selector::from_iter(spec.match_labels.clone());
    selector.extend(spec.match_expressions.iter().map(|expression| {
        let key = expression.key.clone();
        let values = expression.values.iter().cloned().collect();
        match expression.operator {
            LabelOperator::In => Expression::In(key, values),
            LabelOperator::NotIn => Expression::NotIn(key, values),
            LabelOperator::Exists => Expression::Exists(key),
            LabelOperator::DoesNotExist => Expression::DoesNotExist(key),
        }
    }));
    selector
}
