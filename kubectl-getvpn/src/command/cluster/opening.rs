//! The `opening` command, which prints the policies that let getvpn's own packets pass a network
//! plugin's policies.

use std::process::ExitCode;

use crds::v1alpha1::GroupMember;
use kube::api::ListParams;
use operator_core::migration::announcements::CONDITION_FLOWS_CHECKED;
use operator_core::migration::plugin_policies::{Opening, PluginPolicies};
use operator_core::pods::namespace_protection::{DEFAULT_GROUP_NAME, GroupName};
use operator_core::pods::network_policies::OperatorPods;
use serde_json::{Value, json};

use super::ClusterSession;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::installation::{Installation, scan_plugin_policies};
use crate::cluster::protect_preflight::get_namespace;
use crate::cluster::resources::get_group;
use crate::cluster::table::render_structured;
use crate::command::CommandError;

impl ClusterSession {
    pub(super) async fn print_opening(
        &self,
        group: Option<GroupName>,
        joining: &[String],
    ) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        for name in joining {
            get_namespace(connection, name).await?;
        }
        let group = match group {
            Some(group) => group,
            None => GroupName {
                namespace: Installation::find(connection).await?.namespaced.namespace,
                name: DEFAULT_GROUP_NAME.to_owned(),
            },
        };
        let policies = scan_plugin_policies(connection).await?;
        let list = build_opening(connection, &policies, &group, joining).await?;
        if list["items"] == json!([]) {
            runtime::print_error!(
                "note: found no policy of Calico, Cilium, Antrea, Amazon or `policy.networking.k8s.io`; docs/guide/requirements.md lists the ports to allow in others"
            );
        }
        try_print!("{}", render_structured(self.output, &list));
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns a `List`. Fails unless all members check announcements, because ESP would otherwise
/// carry any flow past the policies.
pub(super) async fn build_opening(
    connection: &Connection,
    policies: &PluginPolicies,
    name: &GroupName,
    joining: &[String],
) -> Result<Value, ClusterError> {
    let home = connection.with_namespace(&name.namespace);
    let group = get_group(&home, &name.name).await?;
    let mut conditions = group.status.iter().flat_map(|status| &status.conditions);
    let checked = conditions.find(|condition| condition.type_ == CONDITION_FLOWS_CHECKED);
    let problem = match checked.filter(|_| group.spec.flow_announcements.is_some()) {
        Some(condition) if condition.status == "True" => None,
        Some(condition) => Some(condition.message.as_str()),
        None => Some("run `kubectl getvpn protect --announce-flows` first"),
    };
    if let Some(problem) = problem {
        return Err(ClusterError::Usage(format!(
            "the members of group {name} do not all check announcements, so an opening would let them bypass the network's policies: {problem}"
        )));
    }
    let key_servers_of = match &group.spec.key_servers_from {
        Some(from) => get_group(&home, &from.group_ref.name).await?,
        None => group.clone(),
    };
    let members: Vec<GroupMember> = connection
        .list_in_accessible_namespaces(&ListParams::default(), "list GroupMembers")
        .await?;
    let installation = Installation::find(connection).await?;
    let flags = installation.read_flags().await?.unwrap_or_default();
    let operator = OperatorPods {
        namespace: &installation.namespaced.namespace,
        port: flags.enrolment_port(),
    };
    let opening = Opening::new(&group, &key_servers_of, &members, joining, operator);
    Ok(json!({ "apiVersion": "v1", "kind": "List", "items": policies.build_opening(&opening) }))
}
