//! The `network-policies` command, which generates additional NetworkPolicies to allow encrypted
//! traffic.

use std::process::ExitCode;

use crds::v1alpha1::{GetVpnGroup, GroupMember, NetworkPolicyMode};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use operator_core::group_sharing::GroupKey;
use operator_core::list_utils::sorted_unique;
use operator_core::member_configuration::external_key_servers;
use operator_core::network_policies::{VpnTrafficPolicyOptions, build_vpn_traffic_policy};
use operator_core::pod_selection::is_gateway;
use serde_json::json;

use super::ClusterSession;
use crate::cluster::table::render_structured;
use crate::command::CommandError;

impl ClusterSession {
    /// Prints additional NetworkPolicies that allow encrypted traffic. The output is a `List` for
    /// `kubectl apply`.
    pub(super) async fn print_network_policies(&self) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let policies: Vec<NetworkPolicy> = connection.list(None, "list NetworkPolicies").await?;
        let members: Vec<GroupMember> = connection.list(None, "list GroupMembers").await?;
        let groups: Vec<GetVpnGroup> = match connection.list(None, "list groups").await {
            Err(error) if error.is_forbidden() => Vec::new(),
            result => result?,
        };
        let mut companions = Vec::new();
        for policies in policies.chunk_by(|a, b| a.metadata.namespace == b.metadata.namespace) {
            let namespace = policies.first().and_then(ResourceExt::namespace);
            let members: Vec<&GroupMember> = members
                .iter()
                .filter(|it| it.metadata.namespace == namespace && !is_gateway(it))
                .collect();
            let (options, note) = build_network_policy_options(&members, &groups);
            let before = companions.len();
            companions.extend(
                policies
                    .iter()
                    .filter_map(|policy| build_vpn_traffic_policy(policy, &options)),
            );
            if let Some(note) = note.filter(|_| companions.len() > before) {
                runtime::print_error!(
                    "note: in namespace {}, {note}",
                    namespace.unwrap_or_default()
                );
            }
        }
        if companions.is_empty() {
            runtime::print_error!(
                "note: there is no NetworkPolicy that could stop encrypted packets"
            );
        }
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": companions });
        try_print!("{}", render_structured(self.output, &list));
        Ok(ExitCode::SUCCESS)
    }
}

/// Builds the options for generating the NetworkPolicies that allow encrypted traffic. Also returns
/// a warning if a GroupMember lacks `networkPolicies: Enforce`.
fn build_network_policy_options(
    members: &[&GroupMember],
    groups: &[GetVpnGroup],
) -> (VpnTrafficPolicyOptions, Option<String>) {
    let external = members.iter().filter_map(|member| {
        let group = groups
            .iter()
            .find(|group| GroupKey::from_group(group) == GroupKey::from_member(member))?;
        Some(external_key_servers(
            group.spec.external_key_servers.as_ref()?,
            &member.spec,
        ))
    });
    let ignoring = members
        .iter()
        .filter(|member| member.spec.network_policies != NetworkPolicyMode::Enforce);
    let mut options = VpnTrafficPolicyOptions {
        excluded_members: ignoring.map(|member| member.name_any()).collect(),
        external_key_servers: sorted_unique(external.flatten()),
    };
    let note = match options.excluded_members.len() {
        count if count == members.len() => {
            options.excluded_members.clear();
            Some("no GroupMember has `networkPolicies: Enforce`; with these policies the network lets members exchange any encrypted packets, and the traffic inside them is not filtered".to_owned())
        }
        0 => None,
        _ => Some(format!(
            "these GroupMembers lack `networkPolicies: Enforce`, so their pods stay isolated: {}",
            options.excluded_members.join(", ")
        )),
    };
    (options, note)
}
