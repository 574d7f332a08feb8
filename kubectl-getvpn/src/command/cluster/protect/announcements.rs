//! The part of `protect` that keeps the network plugin's policies in effect.

use std::time::Instant;

use crds::v1alpha1::GetVpnGroup;
use operator_core::migration::announcements::CONDITION_FLOWS_CHECKED;
use operator_core::pods::namespace_protection::GroupName;

use super::progress::{check_condition, fetch_current_status, wait_until};
use crate::cli::OutputFormat;
use crate::cluster::connection::Connection;
use crate::cluster::installation::scan_plugin_policies;
use crate::cluster::protect_preflight::{find_plugin_policies, get_namespace};
use crate::cluster::table::render_structured;
use crate::command::CommandError;
use crate::command::cluster::opening::build_opening;

/// Waits until the group's members check announcements. Returns `false` on timeout, or after
/// printing an opening that the `namespaces` need before their pods can join.
pub(super) async fn prepare(
    connection: &Connection,
    group: &GroupName,
    namespaces: &[String],
    deadline: Instant,
) -> Result<bool, CommandError> {
    let home = connection.with_namespace(&group.namespace);
    let is_checked = async || {
        let status = fetch_current_status::<GetVpnGroup>(&home, &group.name).await?;
        Ok(check_condition(&status.unwrap_or_default().conditions, CONDITION_FLOWS_CHECKED))
    };
    if !wait_until(&format!("announcements in {group}"), deadline, is_checked).await? {
        return Ok(false);
    }
    let policies = scan_plugin_policies(connection).await?;
    let mut is_open = true;
    for name in namespaces {
        let namespace = get_namespace(connection, name).await?;
        let selecting = find_plugin_policies(connection, &policies, &namespace).await?;
        is_open &= selecting
            .dialects()
            .all(|dialect| policies.has_opening(dialect, &group.to_string(), name));
    }
    if !is_open {
        let opening = build_opening(connection, &policies, group, namespaces).await?;
        try_print!("{}", render_structured(OutputFormat::Yaml, &opening));
        runtime::print_error!(
            "The network plugin must let getvpn's own packets pass. Have an administrator apply the policies above, and run this command again:\n  kubectl getvpn opening --group {group} {} | kubectl apply -f -",
            namespaces.join(" ")
        );
    }
    Ok(is_open)
}
