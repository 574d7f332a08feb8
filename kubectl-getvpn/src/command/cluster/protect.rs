//! The `protect` and `unprotect` commands, which turn encryption on and off for whole namespaces.
//! Both are safe to rerun after a failure or a timeout.

mod all;
mod announcements;
mod changes;
mod dry_run;
mod multicast;
mod nodes;
mod own_resources;
pub(super) mod progress;
mod release;
mod restart;
mod strict_peers;
mod summary;
pub(super) mod undo;
pub(super) mod workloads;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Instant;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MemberPlacement};
use operator_core::member_status::CONDITION_INJECTION_ALLOWED;
use operator_core::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;
use operator_core::resources::group_member::pods::runs_member;
use runtime::clock;

use super::ClusterSession;
use crate::cli::ProtectArgs;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::keying;
use crate::command::{CommandError, exit_code_for_checks};
use changes::Changes;
pub(super) use changes::{label_namespace, patch_group};
use nodes::UnreadyNodes;
use progress::{
    Goal, check_all_pods_registered, check_condition, fetch_current_status, wait_for_migrations,
    wait_until,
};
use workloads::restart_workloads;

impl ClusterSession {
    pub(super) async fn protect(
        &self,
        mut arguments: ProtectArgs,
    ) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        if arguments.all {
            let chosen = all::choose_namespaces(connection, &arguments).await;
            arguments.targets.namespaces = chosen.map_err(ClusterError::into_refusal)?;
        }
        if arguments.dry_run {
            let printed = self.print_manifests(&arguments).await;
            return printed.map_err(CommandError::into_refusal);
        }
        let changes = Changes::plan(connection, &arguments).await;
        let changes = changes.map_err(ClusterError::into_refusal)?;
        let checked = changes.check(connection).await;
        checked.map_err(CommandError::into_refusal)?;

        let Changes { plan, namespaces, .. } = &changes;
        let deadline = clock::now() + arguments.targets.timeout;
        let group_connection = connection.with_namespace(&plan.group.namespace);
        let name = &plan.group.name;
        let group = changes.write_group(connection).await?;
        let names = &arguments.targets.namespaces;
        if group.is_some_and(|group| group.spec.flow_announcements.is_some())
            && !announcements::prepare(connection, &plan.group, names, deadline).await?
        {
            return Ok(exit_code_for_checks(false));
        }
        changes.allow_namespaces(connection).await?;
        let subject = format!("group {}", plan.group);
        let is_ready = async || {
            let status = fetch_current_status::<GetVpnGroup>(&group_connection, name)
                .await?
                .unwrap_or_default();
            if arguments.keying.is_some()
                && progress::check_group_serves(&status.conditions).is_ok()
            {
                let associations = keying::list_changeable(&group_connection, name).await?;
                if !associations.iter().all(|it| keying::is_in_policy(it, Some(&status))) {
                    return Ok(Err("the policy does not have the new keying yet".to_owned()));
                }
            }
            Ok(progress::check_group_serves(&status.conditions))
        };
        if !wait_until(&subject, deadline, is_ready).await? {
            return Ok(exit_code_for_checks(false));
        }
        changes.write_namespaces(connection).await?;
        if plan.placement == MemberPlacement::Sidecar
            && !add_sidecars(connection, namespaces, deadline).await?
        {
            return Ok(exit_code_for_checks(false));
        }
        let mut done = true;
        let mut nodes = UnreadyNodes::default();
        for namespace in namespaces {
            let namespaced = connection.with_namespace(namespace);
            done &= wait_until(&format!("pods of {namespace}"), deadline, async || {
                nodes.refresh(connection).await?;
                Ok(check_all_pods_registered(&namespaced, plan.placement, &nodes).await?)
            })
            .await?;
        }
        if arguments.rehearse {
            done = done
                && wait_for_migrations(connection, namespaces, Goal::Rehearsed, deadline).await?;
            try_println!(
                "Nothing is encrypted. To continue, run this command without --rehearse; to leave, run `kubectl getvpn unprotect`."
            );
            return Ok(exit_code_for_checks(done));
        }
        done =
            done && wait_for_migrations(connection, namespaces, Goal::Encrypted, deadline).await?;
        if done && arguments.restart && plan.placement == MemberPlacement::Node {
            done = restart::restart_adopted_pods(connection, namespaces, deadline).await?;
        }
        // Until now, some receivers had no member and could not have decrypted it.
        if done && !arguments.multicast.is_empty() {
            let prefixes = &arguments.multicast;
            multicast::add_rules(connection, &plan.group, prefixes).await?;
            done = multicast::wait_for_members(connection, prefixes, namespaces, deadline).await?;
        }
        // A tenant may not be allowed to list them.
        if done
            && let Ok(associations) = multicast::list_associations(connection, &plan.group).await
        {
            try_println!("{}", multicast::describe(&associations, &arguments.multicast));
        }
        // The key servers may be electing a primary, which the summary would call a failure.
        if done && is_ready().await?.is_err() {
            done = wait_until(&subject, deadline, is_ready).await?;
        }
        done = done && summary::print_summary(connection, &plan.group, namespaces).await?;
        Ok(exit_code_for_checks(done))
    }
}

/// Restarts the workloads as soon as the webhook injects their pods. Returns `false` on timeout.
async fn add_sidecars(
    connection: &Connection,
    namespaces: &BTreeSet<String>,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let namespaces: Vec<_> = namespaces.iter().map(|it| connection.with_namespace(it)).collect();
    for namespaced in &namespaces {
        let is_allowed = async || {
            let status =
                fetch_current_status::<GroupMember>(namespaced, DEFAULT_GROUP_MEMBER_NAME).await?;
            Ok(check_condition(&status.unwrap_or_default().conditions, CONDITION_INJECTION_ALLOWED))
        };
        let subject = format!("injection in {}", namespaced.namespace);
        if !wait_until(&subject, deadline, is_allowed).await? {
            return Ok(false);
        }
    }
    restart_workloads(namespaces, |pod| !runs_member(pod), deadline).await?;
    Ok(true)
}
