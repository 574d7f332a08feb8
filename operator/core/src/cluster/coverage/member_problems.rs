//! The problems of a namespace that the chart's `protect` values have protected.

use crds::v1alpha1::{GroupMember, Problem, Severity, StorageType};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use crate::cluster::index::{Selection, View};
use crate::health::Subject;
use crate::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;
use crate::pods::namespace_protection::coverage::{COVERED_ANNOTATION, IGNORE_DRIVERS_ANNOTATION};
use crate::pods::namespace_protection::webhooks::ControlPlane;
use crate::resources::deletion::should_leave;
use crate::resources::group_sharing::GroupKey;
use crate::workload::Driver;

const REASON_START_CYCLE: &str = "StartCycle";

/// Returns one message, including the remedy, for each webhook in `namespace` that must admit the
/// operator or the key servers of `group`.
pub fn find_webhook_cycles(view: &View<'_>, namespace: &str, group: GroupKey<'_>) -> Vec<String> {
    let Some(scan) = view.admission() else {
        return Vec::new();
    };
    let [operator_namespace, group_namespace] =
        [view.options().namespace.as_str(), group.namespace].map(|name| ObjectMeta {
            name: Some(name.to_owned()),
            labels: Some((*view.known_labels(name)).clone()),
            ..ObjectMeta::default()
        });
    let control_plane = ControlPlane {
        operator_namespace: &operator_namespace,
        group_namespace: &group_namespace,
        group: group.name,
    };
    scan.webhooks.find_cycles(namespace, control_plane)
}

pub(in crate::cluster) fn list_member_problems(
    view: &View<'_>,
    member: &GroupMember,
) -> Vec<Problem> {
    let name = &member.namespace().unwrap_or_default();
    let mut problems = Vec::new();
    if member.name_any() != DEFAULT_GROUP_MEMBER_NAME || should_leave(member) {
        return problems;
    }
    let mut recorder = Subject::from(member).recorder(&mut problems);
    let coverage = &view.options().coverage;
    let unprotect = format!("run `kubectl getvpn unprotect namespace {name}`");
    let was_covered = member.annotations().contains_key(COVERED_ANNOTATION);
    if !(was_covered || coverage.covers(name) || coverage.excepts(name)) || view.is_released(name) {
        return problems;
    }
    let remedy = if coverage.covers(name) {
        format!("{}, and {unprotect}", coverage.describe_exception(name))
    } else {
        let message = "the chart's `protect` values do not cover this namespace, but no change of values turns encryption off";
        let remedy = format!("to turn it off, {unprotect}");
        recorder.add(Severity::Note, "NoLongerCovered", message, &remedy);
        unprotect
    };
    for cycle in find_webhook_cycles(view, name, GroupKey::from_member(member)) {
        recorder.add_warning(REASON_START_CYCLE, &cycle, &remedy);
    }
    if let Some(cycle) = find_driver_cycle(view, member) {
        let remedy = format!(
            "{remedy}; if the key servers do not need it, annotate this GroupMember `{IGNORE_DRIVERS_ANNOTATION}=true`"
        );
        recorder.add_warning(REASON_START_CYCLE, &cycle, &remedy);
    }
    problems
}

fn find_driver_cycle(view: &View<'_>, member: &GroupMember) -> Option<String> {
    if member.annotations().get(IGNORE_DRIVERS_ANNOTATION).is_some_and(|value| value == "true") {
        return None;
    }
    let namespace = member.metadata.namespace.as_deref()?;
    let key_servers = view.group(GroupKey::from_member(member))?.spec.key_servers.as_ref();
    let has_volumes =
        key_servers.is_none_or(|spec| spec.storage.kind != Some(StorageType::EmptyDir));
    let pods = view.identities(Selection::Namespace(namespace)).into_iter();
    let mut members = pods.filter(|pod| pod.is_member_pod() && !pod.is_finished);
    let (driver, pod) = members.find_map(|pod| {
        Some((pod.driver.filter(|driver| has_volumes || *driver != Driver::Storage)?, pod))
    })?;
    Some(format!(
        "`{}` looks like {driver}, which key servers need in order to start, and it starts only with keys, so neither could start after both were lost",
        pod.owner
    ))
}
