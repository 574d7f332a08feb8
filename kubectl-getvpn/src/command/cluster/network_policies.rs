//! The `network-policies` command, which generates companion NetworkPolicies that allow encrypted
//! traffic.

use std::process::ExitCode;

use crds::v1alpha1::{GroupMember, NetworkPolicyMode};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use operator_core::network_policies::for_the_network;
use serde_json::json;

use super::Session;
use crate::cluster::table::whole;
use crate::command::Failure;

impl Session {
    /// Prints the companion NetworkPolicies as a `List` for `kubectl apply`.
    pub(super) async fn network_policies(&self) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let policies: Vec<NetworkPolicy> = to.list(None, "list NetworkPolicies").await?;
        let members: Vec<GroupMember> = to.list(None, "list GroupMembers").await?;
        let beside: Vec<NetworkPolicy> = policies.iter().filter_map(for_the_network).collect();
        let enforced =
            |member: &GroupMember| member.spec.network_policies == NetworkPolicyMode::Enforce;
        if beside.is_empty() {
            runtime::complain!("note: there is no NetworkPolicy that could stop encrypted packets");
        } else if !members.iter().any(enforced) {
            runtime::complain!(
                "note: no GroupMember has `networkPolicies: Enforce`; with these policies the network lets members exchange any encrypted packets, and the traffic inside them is not filtered"
            );
        }
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": beside });
        say_text!("{}", whole(self.output, &list));
        Ok(ExitCode::SUCCESS)
    }
}
