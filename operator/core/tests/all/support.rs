//! Helpers that build YAML manifests for tests.

use std::sync::Arc;

use crds::Manifests;
use crds::policy::GroupPolicy;
use crds::v1alpha1::MigrationStep;
use operator_core::feed::AdmittedWorkload;
use operator_core::objects::conditions::ConditionUpdate;
use operator_core::pods::injection::{InjectionInputs, build_injection_allowed_condition};
use operator_core::resources::group::validate_with_associations;
use operator_core::resources::policy::build;
use operator_core::workload::{Identity, Workload};

/// Parses the manifests in `text`. Panics if they are invalid.
pub(crate) fn load(text: &str) -> Manifests {
    crds::load("test.yaml", text).unwrap_or_else(|errors| panic!("{errors}"))
}

/// Returns the YAML for a GetVpnGroup, with `extra_spec` appended to its spec.
pub(crate) fn group(name: &str, group_id: i32, extra_spec: &str) -> String {
    let key_servers =
        if extra_spec.contains("keyServersFrom") || extra_spec.contains("externalKeyServers") {
            ""
        } else {
            "  keyServers: {}\n"
        };
    format!(
        "---\napiVersion: getvpn.dev/v1alpha1\nkind: GetVpnGroup\nmetadata: {{ name: {name} }}\nspec:\n  groupID: {group_id}\n{key_servers}{extra_spec}"
    )
}

/// Returns the YAML for a SecurityAssociation, with `extra_spec` appended to its spec. `rules` are
/// in YAML flow style.
pub(crate) fn association(
    name: &str,
    group: &str,
    order: i32,
    rules: &[&str],
    extra_spec: &str,
) -> String {
    let rules: String = rules.iter().map(|rule| format!("    - {{ {rule} }}\n")).collect();
    format!(
        "---\napiVersion: getvpn.dev/v1alpha1\nkind: SecurityAssociation\nmetadata: {{ name: {name} }}\nspec:\n  groupRef: {{ name: {group} }}\n  order: {order}\n  rules:\n{rules}{extra_spec}"
    )
}

/// Returns the YAML for a GroupMember, with `extra_spec` appended to its spec.
pub(crate) fn member(name: &str, group: &str, extra_spec: &str) -> String {
    format!(
        "---\napiVersion: getvpn.dev/v1alpha1\nkind: GroupMember\nmetadata: {{ name: {name} }}\nspec:\n  groupRef: {{ name: {group} }}\n{extra_spec}"
    )
}

/// Returns a permit rule for all traffic within `prefix`.
pub(crate) fn permit(name: &str, prefix: &str) -> String {
    format!("name: {name}, action: Permit, source: {prefix}, destination: {prefix}")
}

/// Returns an `InjectionAllowed` condition that is true.
pub(crate) fn injection_allowed() -> ConditionUpdate {
    build_injection_allowed_condition(&InjectionInputs {
        quota_conflict: None,
        applies_to_pods: true,
        on_node: false,
        node_agents: false,
        namespace: None,
        webhook: true,
        host_network: 0,
        no_tun_device: 0,
    })
}

/// Returns a member pod that `group` has admitted.
pub(crate) fn admitted(identity: Identity, group: &str, step: MigrationStep) -> AdmittedWorkload {
    AdmittedWorkload {
        workload: Arc::new(Workload { identity, ..Workload::default() }),
        groups: vec![(group.to_owned(), step)],
        ..AdmittedWorkload::default()
    }
}

pub(crate) fn policy(text: &[String]) -> GroupPolicy {
    let manifests = load(&text.concat());
    let validated =
        validate_with_associations(&manifests.groups[0], &manifests.security_associations)
            .expect("served");
    assert_eq!(validated.rejections, []);
    build(&validated).expect("built")
}
