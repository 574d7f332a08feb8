//! Labels and annotations on operator-managed and user-created objects.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crds::v1alpha1::{LabelOperator, LabelSelector};
use kube::core::{Expression, Selector};

/// Pod label with the pod's role, such as [`ROLE_KEY_SERVER`] or [`ROLE_MEMBER`]. It serves
/// selectors, and does not decide membership.
pub const ROLE_LABEL: &str = "getvpn.dev/role";

/// The [`ROLE_LABEL`] value for key server pods.
pub const ROLE_KEY_SERVER: &str = "key-server";

/// The [`ROLE_LABEL`] value that the webhook sets on injected pods.
pub const ROLE_MEMBER: &str = "member";

/// Label: the group an object belongs to.
pub const GROUP_LABEL: &str = "getvpn.dev/group";

/// Prefix of a pod's membership labels. For each GroupMember, the webhook adds the label
/// `member.getvpn.dev/<name>` with an empty value.
pub const MEMBERSHIP_LABEL_PREFIX: &str = "member.getvpn.dev/";

/// The [`ROLE_LABEL`] value for a pod that matches a GroupMember but cannot have a sidecar. The
/// webhook sets the label so that the operator can count such pods.
pub const ROLE_UNINJECTABLE: &str = "outsider";

/// The label that Kubernetes sets to the name of each namespace.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// Namespace label that enables sidecar injection when set to [`INJECTION_ENABLED`].
pub const NAMESPACE_INJECTION_LABEL: &str = "getvpn.dev/injection";

/// The [`NAMESPACE_INJECTION_LABEL`] value that enables injection.
pub const INJECTION_ENABLED: &str = "enabled";

/// The [`NAMESPACE_INJECTION_LABEL`] value that enables injection and makes the namespace's pods
/// members of the default GetVpnGroup.
pub const INJECTION_PROTECT: &str = "protect";

/// The [`NAMESPACE_INJECTION_LABEL`] value that turns injection off on purpose. Without any value,
/// a namespace that had members refuses the pods that a GroupMember selects.
pub const INJECTION_DISABLED: &str = "disabled";

/// Label of a namespace: the level that Pod Security Admission enforces.
pub const POD_SECURITY_ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";

/// Pod label that disables injection when set to [`INJECT_DISABLED`], overriding all other
/// settings.
pub const POD_INJECT_LABEL: &str = "getvpn.dev/inject";

/// The [`POD_INJECT_LABEL`] value that opts a pod out of injection.
pub const INJECT_DISABLED: &str = "disabled";

/// Pod annotation that marks an opt-out which `unprotect` has set. It ends with the pod's member.
pub const OPTED_OUT_BY_ANNOTATION: &str = "getvpn.dev/opted-out-by";

/// Pod annotation with a JSON record of the injection.
pub const INJECTED_ANNOTATION: &str = "getvpn.dev/injected";

/// Pod annotation with a comma-separated list of local volumes. Cluster Autoscaler ignores these
/// volumes when deciding whether it can remove a node.
pub const SAFE_TO_EVICT_LOCAL_VOLUMES_ANNOTATION: &str =
    "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";

/// Namespace label that says that all pods will be members, so none may start before its
/// GroupMember. Its value is their placement.
pub const NAMESPACE_PROTECTED_LABEL: &str = "getvpn.dev/protected";

/// Pod annotation with the comma-separated names of the pod's GroupMembers.
pub const GROUP_MEMBERS_ANNOTATION: &str = "getvpn.dev/group-members";

/// Annotation for retrying a migration to encryption after a rollback. Users change its value on
/// the GetVpnGroup or GroupMember.
pub const RETRY_REQUESTED_AT_ANNOTATION: &str = "getvpn.dev/retry-requested-at";

/// Annotation that pauses reconciliation of a resource when set to `paused`.
pub const RECONCILE_ANNOTATION: &str = "getvpn.dev/reconcile";

/// The [`RECONCILE_ANNOTATION`] value that pauses reconciliation.
pub const RECONCILE_PAUSED: &str = "paused";

/// GroupMember annotation that silences the warning about blocked management access.
///
/// The operator warns if a gateway or VM will block SSH and HTTPS until its first registration. Set
/// the annotation to [`NO_MANAGEMENT_ACCESS`] to silence that warning.
pub const MANAGEMENT_ACCESS_ANNOTATION: &str = "getvpn.dev/management-access";

/// The [`MANAGEMENT_ACCESS_ANNOTATION`] value that suppresses the warning about blocked SSH and
/// HTTPS access.
pub const NO_MANAGEMENT_ACCESS: &str = "none";

/// GetVpnGroup annotation for requesting a rekey. Each change of its value triggers one rekey.
pub const REKEY_REQUESTED_AT_ANNOTATION: &str = "getvpn.dev/rekey-requested-at";

/// Annotation with the hash of a pod template, set on the template and its pods to detect outdated
/// pods.
pub const TEMPLATE_HASH_ANNOTATION: &str = "getvpn.dev/template-hash";

/// GetVpnGroup finalizer that ensures the group's CA private keys are deleted with the group.
pub const FINALIZER: &str = "getvpn.dev/authority";

/// Field manager of everything the operator applies.
pub const FIELD_MANAGER: &str = "getvpn-operator";

/// Field manager for status updates.
pub const STATUS_FIELD_MANAGER: &str = "getvpn-operator/status";

/// A map from label keys to values.
pub type Labels = BTreeMap<String, String>;

pub(crate) static EMPTY_LABELS: Labels = Labels::new();

/// Returns an object's labels, or an empty map if it has none.
pub fn get_all(object: &ObjectMeta) -> &Labels {
    object.labels.as_ref().unwrap_or(&EMPTY_LABELS)
}

/// Returns the value of an object's label.
pub fn get<'a>(object: &'a ObjectMeta, label: &str) -> Option<&'a str> {
    get_all(object).get(label).map(String::as_str)
}

/// Returns the value of an object's annotation.
pub fn annotation<'a>(object: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    object.annotations.as_ref()?.get(name).map(String::as_str)
}

/// Returns the value of the pod's [`ROLE_LABEL`].
pub fn role(pod: &ObjectMeta) -> Option<&str> {
    get(pod, ROLE_LABEL)
}

/// Returns whether the pod has the label `getvpn.dev/inject=disabled`.
pub fn has_opted_out(pod: &ObjectMeta) -> bool {
    get(pod, POD_INJECT_LABEL) == Some(INJECT_DISABLED)
}

/// Returns whether `kubectl getvpn unprotect --now` has released the namespace.
pub fn is_released(namespace: &ObjectMeta) -> bool {
    get(namespace, crds::pod::RELEASED_LABEL).is_some()
}

/// Returns whether a namespace's labels enable the injection webhook.
pub fn is_injection_enabled(namespace: &Labels) -> bool {
    namespace
        .get(NAMESPACE_INJECTION_LABEL)
        .is_some_and(|it| it == INJECTION_ENABLED || it == INJECTION_PROTECT)
}

/// Returns the key of the pod label that records membership in the named GroupMember.
pub fn membership_label_key(member: &str) -> String {
    format!("{MEMBERSHIP_LABEL_PREFIX}{member}")
}

/// Returns the GroupMember name in a membership label key, or `None` for any other label.
pub fn parse_membership_label_key(label: &str) -> Option<&str> {
    label.strip_prefix(MEMBERSHIP_LABEL_PREFIX)
}

/// The label that all objects of getvpn carry.
pub const APP_NAME: (&str, &str) = ("app.kubernetes.io/name", "getvpn");

/// Returns the labels that every object of `group` carries.
pub fn for_group(group: &str) -> Labels {
    from_pairs(&[("app.kubernetes.io/managed-by", FIELD_MANAGER), APP_NAME, (GROUP_LABEL, group)])
}

/// Returns the labels of the operator's own objects.
pub fn for_operator() -> Labels {
    from_pairs(&[("app.kubernetes.io/managed-by", FIELD_MANAGER), APP_NAME])
}

/// Returns the labels that select exactly the key server pods of `group`.
pub fn for_key_server_pods(group: &str) -> Labels {
    from_pairs(&[(GROUP_LABEL, group), (ROLE_LABEL, ROLE_KEY_SERVER)])
}

/// Returns whether `labels` contains every key and value in `match_labels`.
pub fn contains_all(labels: &Labels, match_labels: &Labels) -> bool {
    let mut required = match_labels.iter();
    required.all(|(key, value)| labels.get(key) == Some(value))
}

pub(crate) fn from_pairs(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs.iter();
    pairs.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Converts the CRD's `LabelSelector` to a kube-rs `Selector`, which supports matching and
/// formatting.
pub(crate) fn to_kube_selector(spec: &LabelSelector) -> Selector {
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

/// Formats a pod selector in kubectl's syntax.
pub fn format_pod_selector(selector: &crds::v1alpha1::PodSelector) -> String {
    let selector = LabelSelector {
        match_labels: selector.match_labels.clone(),
        match_expressions: selector.match_expressions.clone(),
    };
    to_kube_selector(&selector).to_string()
}
