//! Helpers that build YAML manifests for tests.

use crds::Manifests;
use operator_core::conditions::Finding;
use operator_core::injection::{Circumstances, allowed};

/// Parses the manifests in `text`. Panics if they are invalid.
pub(crate) fn load(text: &str) -> Manifests {
    crds::load("test.yaml", text).unwrap_or_else(|errors| panic!("{errors}"))
}

/// Returns the YAML for a GetVpnGroup, with `extra_spec` appended to its spec.
pub(crate) fn group(name: &str, number: i32, more: &str) -> String {
    let key_servers = if more.contains("keyServersFrom") || more.contains("externalKeyServers") {
        ""
    } else {
        "  keyServers: {}\n"
    };
    format!(
        "---\napiVersion: getvpn.dev/v1alpha1\nkind: GetVpnGroup\nmetadata: {{ name: {name} }}\nspec:\n  groupID: {number}\n{key_servers}{more}"
    )
}

/// Returns the YAML for a SecurityAssociation, with `extra_spec` appended to its spec. `rules` are
/// in YAML flow style.
pub(crate) fn association(
    name: &str,
    group: &str,
    order: i32,
    rules: &[&str],
    more: &str,
) -> String {
    let rules: String = rules
        .iter()
        .map(|rule| format!("    - {{ {rule} }}\n"))
        .collect();
    format!(
        "---\napiVersion: getvpn.dev/v1alpha1\nkind: SecurityAssociation\nmetadata: {{ name: {name} }}\nspec:\n  groupRef: {{ name: {group} }}\n  order: {order}\n  rules:\n{rules}{more}"
    )
}

/// Returns the YAML for a GroupMember, with `extra_spec` appended to its spec.
pub(crate) fn member(name: &str, group: &str, more: &str) -> String {
    format!(
        "---\napiVersion: getvpn.dev/v1alpha1\nkind: GroupMember\nmetadata: {{ name: {name} }}\nspec:\n  groupRef: {{ name: {group} }}\n{more}"
    )
}

/// Returns a permit rule for all traffic within `prefix`.
pub(crate) fn permit(name: &str, prefix: &str) -> String {
    format!("name: {name}, action: Permit, source: {prefix}, destination: {prefix}")
}

/// Returns an `InjectionAllowed` condition that is true.
pub(crate) fn injected() -> Finding {
    allowed(&Circumstances {
        about_pods: true,
        on_node: false,
        node_agents: false,
        namespace: None,
        webhook: true,
        host_network: 0,
        no_tun_device: 0,
    })
}
