//! The `unprotect` command. It derives its remaining work from the cluster, so it can continue
//! after an interrupted run of itself or of `protect`.

mod namespace;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Instant;

use crds::v1alpha1::{GroupMember, MemberDirection, SecurityAssociation};
use kube::ResourceExt;
use operator_core::objects::labels;
use operator_core::objects::list_utils::join;
use operator_core::pods::namespace_protection::{
    DEFAULT_GROUP_MEMBER_NAME, managed_namespace_names,
};
use operator_core::resources::deletion::{StrictPeers, UNPROTECT_ANNOTATION};
use operator_core::resources::group_member::pods::runs_sidecar_member;
use runtime::clock;
use serde_json::json;

use super::progress::{Goal, describe_lock, is_operator_missing, wait_for_migrations};
use super::workloads::{add_restart_permissions, list_eligible_pods, restart_workloads};
use super::{ClusterSession, own_resources, strict_peers};
use crate::cli::NamespaceArgs;
use crate::cluster::connection::Connection;
use crate::cluster::coverage::read_coverage;
use crate::cluster::error::ClusterError;
use crate::cluster::permissions::{Permissions, Scope};
use crate::cluster::protect_preflight;
use crate::command::{CommandError, exit_code_for_checks};

use namespace::RemainingWork;
pub(super) use namespace::add_group_permissions;
pub(in crate::command::cluster) use namespace::disable_injection;

/// An `unprotect` that has passed its checks, and has changed nothing yet.
pub(in crate::command::cluster) struct Unprotect {
    remaining: Vec<RemainingWork>,
    /// The user's own GroupMembers.
    own: Vec<GroupMember>,
    /// The namespaces with nothing to undo.
    unprotected: Vec<String>,
    force: bool,
}

impl ClusterSession {
    pub(in crate::command::cluster) async fn unprotect(
        &self,
        targets: NamespaceArgs,
        force: bool,
    ) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let deadline = clock::now() + targets.timeout;
        let namespaces = BTreeSet::from_iter(targets.namespaces);
        check_coverage(connection, &namespaces).await.map_err(CommandError::into_refusal)?;
        let unprotect = Unprotect::prepare(connection, &namespaces, force).await;
        let unprotect = unprotect.map_err(CommandError::into_refusal)?;
        for namespace in &unprotect.unprotected {
            if unprotect.remaining.is_empty() && unprotect.own.is_empty() {
                return Err(CommandError::usage_error(format!(
                    "nothing to undo: `protect` was not used on namespace `{namespace}`, or is already undone.\nNothing was changed."
                )));
            }
            try_println!("namespace {namespace}: nothing to undo");
        }
        let is_done = unprotect.run(connection, deadline).await?;
        if is_done {
            unprotect.print_what_remains(connection).await?;
        }
        Ok(exit_code_for_checks(is_done))
    }
}

/// Refuses the namespaces that the operator would protect again. A released one can be finished.
async fn check_coverage(
    connection: &Connection,
    namespaces: &BTreeSet<String>,
) -> Result<(), CommandError> {
    let coverage = read_coverage(connection).await?;
    let mut changes = Vec::new();
    for name in namespaces.iter().filter(|name| coverage.covers(name)) {
        let namespace = protect_preflight::get_namespace(connection, name).await?;
        let label = labels::get(&namespace.metadata, labels::NAMESPACE_INJECTION_LABEL);
        if !labels::is_released(&namespace.metadata) && label != Some(labels::INJECTION_DISABLED) {
            changes.push(coverage.describe_exception(name));
        }
    }
    if changes.is_empty() {
        return Ok(());
    }
    Err(CommandError::usage_error(format!(
        "the chart keeps this protected: first {}. In an emergency, add --now instead.\nNothing was changed.",
        changes.join(", and ")
    )))
}

impl Unprotect {
    pub(in crate::command::cluster) async fn prepare(
        connection: &Connection,
        namespaces: &BTreeSet<String>,
        force: bool,
    ) -> Result<Self, CommandError> {
        let mut unprotect =
            Self { remaining: Vec::new(), own: Vec::new(), unprotected: Vec::new(), force };
        for namespace in namespaces {
            let object = protect_preflight::get_namespace(connection, namespace).await?;
            let is_released = labels::is_released(&object.metadata);
            match RemainingWork::find(connection.with_namespace(namespace), is_released).await? {
                Some(work) => unprotect.remaining.push(work),
                None => match own_resources::list(connection, namespace).await? {
                    members if members.is_empty() => unprotect.unprotected.push(namespace.clone()),
                    members => unprotect.own.extend(members),
                },
            }
        }
        let leaving = unprotect.list_leaving();
        let refuse =
            |problem| CommandError::usage_error(format!("{problem}.\nNothing was changed."));
        for member in &leaving {
            if let Some(lock) = describe_lock(connection, member).await {
                return Err(refuse(lock));
            }
        }
        unprotect.check_strict_peers(connection, "Nothing was changed").await?;
        if !force
            && let Some(outage) =
                strict_peers::describe_outage_over_links(connection, &leaving).await
        {
            return Err(refuse(outage));
        }
        unprotect.check_writes(connection).await?;
        Ok(unprotect)
    }

    fn list_leaving(&self) -> Vec<&GroupMember> {
        let unreleased = self.remaining.iter().filter(|work| !work.is_released);
        let members = unreleased.flat_map(|work| &work.member);
        members.chain(&self.own).collect()
    }

    /// `state` ends the message of a refusal.
    async fn check_strict_peers(
        &self,
        connection: &Connection,
        state: &str,
    ) -> Result<StrictPeers, CommandError> {
        let peers = strict_peers::find(connection, &self.list_leaving()).await?;
        match strict_peers::describe_outage(&peers).filter(|_| !self.force) {
            Some(outage) => Err(CommandError::usage_error(format!("{outage}.\n{state}."))),
            None => Ok(peers),
        }
    }

    /// The first write already turns encryption off, so all later ones must be sure to succeed.
    async fn check_writes(&self, connection: &Connection) -> Result<(), ClusterError> {
        let mut permissions = Permissions::default();
        for member in &self.own {
            let namespace = member.namespace().unwrap_or_default();
            let scope = Scope::object(&namespace, &member.name_any());
            permissions.add::<GroupMember>(&["patch"], &scope);
            let pods = list_eligible_pods(&connection.with_namespace(&namespace)).await?;
            add_restart_permissions(
                &mut permissions,
                pods.iter().filter(|pod| runs_sidecar_member(pod)),
            );
        }
        for work in &self.remaining {
            work.add_permissions(&mut permissions).await?;
        }
        permissions.check(connection, "unprotect").await?;

        let dry_run = connection.dry_run();
        for member in self.list_leaving() {
            own_resources::request_leaving(&dry_run, member, self.force).await?;
        }
        for work in &self.remaining {
            work.try_writes().await?;
        }
        Ok(())
    }

    /// Returns `false` on timeout.
    pub(in crate::command::cluster) async fn run(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.warn_if_operator_is_missing().await?;
        for member in self.list_leaving() {
            own_resources::request_leaving(connection, member, self.force).await?;
        }
        let mut is_done = stop_encrypting(connection, &self.remaining, deadline).await?
            && own_resources::wait_for_plaintext(connection, &self.own, deadline).await?;
        if is_done {
            // The migration can take minutes.
            let state = "The pods send unencrypted, and are still members";
            strict_peers::print_warnings(&self.check_strict_peers(connection, state).await?);
            is_done = own_resources::finish(connection, &self.own, deadline).await?
                && leave_groups(&self.remaining, deadline).await?;
        }
        if !is_done {
            self.warn_if_operator_is_missing().await?;
        }
        Ok(is_done)
    }

    async fn warn_if_operator_is_missing(&self) -> Result<(), ClusterError> {
        let with_pods = self.remaining.iter().filter(|work| work.has_pods_to_remove());
        if let Some(work) = with_pods.clone().next()
            && is_operator_missing(&work.namespaced).await?
        {
            let remedy = if work.is_released {
                "the namespace stays released until then".to_owned()
            } else {
                format!(
                    "to turn encryption off without it, run `kubectl getvpn unprotect namespace {} --now`",
                    join(with_pods.map(|work| &work.namespaced.namespace), " ")
                )
            };
            runtime::print_error!("no operator is running, and `unprotect` needs one; {remedy}");
        }
        Ok(())
    }

    async fn print_what_remains(&self, connection: &Connection) -> Result<(), CommandError> {
        for name in own_resources::list_namespaces(&self.own) {
            try_println!(
                "Your GroupMembers in {name} remain, and you can delete them. To encrypt again: kubectl annotate groupmembers --all -n {name} {UNPROTECT_ANNOTATION}-"
            );
        }
        for work in self.remaining.iter().filter(|work| work.keeps_group_members) {
            try_println!(
                "Your GroupMembers remain. To encrypt again: kubectl label namespace {} {}=enabled --overwrite",
                work.namespaced.namespace,
                labels::NAMESPACE_INJECTION_LABEL
            );
        }
        let groups = self.remaining.iter().flat_map(|work| &work.groups);
        for (namespace, name) in groups.collect::<BTreeSet<_>>() {
            let home = connection.with_namespace(namespace);
            let group = home.namespaced_api().get(name).await.ok();
            let allowed = group.as_ref().and_then(managed_namespace_names);
            if allowed.is_none_or(|names| !names.is_empty()) {
                continue;
            }
            let for_multicast = super::multicast::association_name(name);
            let api = home.namespaced_api::<SecurityAssociation>();
            let objects = match api.get_opt(&for_multicast).await {
                Ok(Some(_)) => format!(
                    "getvpngroup/{name} securityassociation/{name} securityassociation/{for_multicast}"
                ),
                _ => format!("getvpngroup,securityassociation {name}"),
            };
            try_println!(
                "No namespace uses group {namespace}/{name} now. If no gateway or VM does, remove it: kubectl delete {objects} -n {namespace}"
            );
        }
        Ok(())
    }
}

/// Returns `false` on timeout.
async fn stop_encrypting(
    connection: &Connection,
    remaining: &[RemainingWork],
    deadline: Instant,
) -> Result<bool, CommandError> {
    let members = remaining.iter().flat_map(|it| &it.member);
    let migrating = members.filter(|it| it.migration().is_some());
    let migrating: BTreeSet<String> = migrating.filter_map(ResourceExt::namespace).collect();
    for namespace in &migrating {
        // Operators before 0.4.0 ignore the annotation.
        let patch = json!({ "spec": { "direction": MemberDirection::InboundOnly } });
        let api = connection.with_namespace(namespace).namespaced_api::<GroupMember>();
        let operation = "change the GroupMember's `direction`";
        connection.merge_patch(&api, DEFAULT_GROUP_MEMBER_NAME, patch, operation).await?;
    }
    // In a released namespace, the operator goes straight to the last step.
    if !wait_for_migrations(connection, &migrating, Goal::Plaintext, deadline).await? {
        return Ok(false);
    }
    for work in remaining {
        let needs_confirmation =
            work.is_released && !migrating.contains(&work.namespaced.namespace);
        if needs_confirmation && !work.wait_for_operator_to_see_release(deadline).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns `false` on timeout.
async fn leave_groups(
    remaining: &[RemainingWork],
    deadline: Instant,
) -> Result<bool, CommandError> {
    // Disable sidecar injection so that new pods do not join the group. The GroupMember is deleted
    // later, after the existing pods have left the group.
    let with_pods = remaining.iter().filter(|it| it.has_pods_to_remove());
    let with_pods: Vec<_> = with_pods.map(|it| it.namespaced.clone()).collect();
    for namespaced in &with_pods {
        disable_injection(namespaced).await?;
    }
    restart_workloads(with_pods, runs_sidecar_member, deadline).await?;
    for work in remaining {
        if work.has_pods_to_remove() && !work.remove_members(deadline).await? {
            return Ok(false);
        }
        work.clean_up().await?;
    }
    Ok(true)
}
