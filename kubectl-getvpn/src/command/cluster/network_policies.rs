//! The `network-policies` command, which generates additional NetworkPolicies to allow encrypted
//! traffic.

use std::process::ExitCode;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use operator_core::objects::list_utils::sorted_unique;
use operator_core::pods::network_policies::{
    OperatorPods, VpnTrafficPolicyOptions, build_vpn_traffic_policy, filters_encrypted_flows,
};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::pod_selection::is_gateway;
use serde_json::json;

use super::ClusterSession;
use crate::cluster::error::ClusterError;
use crate::cluster::hosts::list_hosts;
use crate::cluster::installation::Installation;
use crate::cluster::table::render_structured;
use crate::command::CommandError;

impl ClusterSession {
    /// Prints additional NetworkPolicies that allow encrypted traffic. The output is a `List` for
    /// `kubectl apply`.
    pub(super) async fn print_network_policies(&self) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let policies: Vec<NetworkPolicy> = connection.list(None, "list NetworkPolicies").await?;
        let members: Vec<GroupMember> = connection.list(None, "list GroupMembers").await?;
        let mut groups = Vec::<GetVpnGroup>::new();
        let mut associations = Vec::<SecurityAssociation>::new();
        for namespace in sorted_unique(members.iter().map(|it| GroupKey::from_member(it).namespace))
        {
            let namespaced = connection.with_namespace(namespace);
            groups.extend(unless_forbidden(namespaced.list(None, "list groups").await)?);
            associations.extend(unless_forbidden(
                namespaced.list(None, "list SecurityAssociations").await,
            )?);
        }
        let groups = Vec::from_iter(&groups);
        let associations = Vec::from_iter(&associations);
        let installation = Installation::find(connection).await?;
        let operator = OperatorPods {
            namespace: &installation.namespaced.namespace,
            port: unless_forbidden(installation.read_flags().await)?
                .unwrap_or_default()
                .enrolment_port(),
        };
        if installation.is_assumed {
            runtime::print_error!(
                "note: assuming that the operator is in namespace {}; --operator-namespace names another",
                operator.namespace
            );
        }
        let hosts = list_hosts(connection).await?;
        let mut companions = Vec::new();
        for policies in policies.chunk_by(|a, b| a.metadata.namespace == b.metadata.namespace) {
            let namespace = policies.first().and_then(ResourceExt::namespace);
            let members: Vec<&GroupMember> = members
                .iter()
                .filter(|it| it.metadata.namespace == namespace && !is_gateway(it))
                .collect();
            let mut options =
                VpnTrafficPolicyOptions::new(operator, &members, &groups, &associations);
            options.add_hosts(&members, &hosts);
            let note = exclude_members_that_do_not_enforce(&members, &groups, &mut options);
            let before = companions.len();
            companions.extend(
                policies.iter().filter_map(|policy| build_vpn_traffic_policy(policy, &options)),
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

fn unless_forbidden<T: Default>(result: Result<T, ClusterError>) -> Result<T, ClusterError> {
    match result {
        Err(error) if error.is_forbidden() => Ok(T::default()),
        result => result,
    }
}

/// Returns a warning if a GroupMember lacks `networkPolicies: Enforce`.
fn exclude_members_that_do_not_enforce(
    members: &[&GroupMember],
    groups: &[&GetVpnGroup],
    options: &mut VpnTrafficPolicyOptions,
) -> Option<String> {
    let ignoring = members.iter().filter(|member| {
        let mut groups = groups.iter().copied();
        let key = GroupKey::from_member(member);
        !filters_encrypted_flows(member, groups.find(|group| GroupKey::from_group(group) == key))
    });
    options.excluded_members = ignoring.map(|member| member.name_any()).collect();
    match options.excluded_members.len() {
        count if count == members.len() => {
            options.excluded_members.clear();
            Some("no GroupMember has `networkPolicies: Enforce`; with these policies the network lets members exchange any encrypted packets, and the traffic inside them is not filtered".to_owned())
        }
        0 => None,
        _ => Some(format!(
            "these GroupMembers lack `networkPolicies: Enforce`, so their pods stay isolated: {}",
            options.excluded_members.join(", ")
        )),
    }
}
