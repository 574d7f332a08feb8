//! The `network-policies` command, which generates additional NetworkPolicies to allow encrypted
//! traffic.

use std::process::ExitCode;

use crds::v1alpha1::{GroupMember, NetworkPolicyMode};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use operator_core::network_policies::build_vpn_traffic_policy;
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
        let companions: Vec<NetworkPolicy> = policies
            .iter()
            .filter_map(build_vpn_traffic_policy)
            .collect();
        let enforced =
            |member: &GroupMember| member.spec.network_policies == NetworkPolicyMode::Enforce;
        if companions.is_empty() {
            runtime::print_error!(
                "note: there is no NetworkPolicy that could stop encrypted packets"
            );
        } else if !members.iter().any(enforced) {
            runtime::print_error!(
                "note: no GroupMember has `networkPolicies: Enforce`; with these policies the network lets members exchange any encrypted packets, and the traffic inside them is not filtered"
            );
        }
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": companions });
        try_print!("{}", render_structured(self.output, &list));
        Ok(ExitCode::SUCCESS)
    }
}
