//! The `unprotect --now` command, which needs neither the operator nor a key server (ADR 19).
//!
//! It records the release in a label of the namespace. Node agents watch that label, and sidecars
//! are released by exec.

mod node_pods;
mod permissions;
mod sidecars;

use std::collections::BTreeSet;
use std::process::ExitCode;

use crds::pod::RELEASED_LABEL;
use crds::v1alpha1::{GroupMember, OutgoingPlaintext};
use futures::future::{try_join, try_join_all};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::{ListParams, Patch};
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::objects::list_utils::sorted_unique;
use operator_core::resources::group_member::pods::runs_member;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::strictness::{current_outgoing_plaintext, refuses_outsiders};
use runtime::clock;
use serde_json::json;

use super::ClusterSession;
use super::progress::describe_lock;
use super::workloads::list_eligible_pods;
use crate::cli::NamespaceArgs;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::protect_preflight::get_namespace;
use crate::command::{CommandError, exit_code_for_checks};

/// A namespace to release, as it was when the command started.
struct Target {
    namespaced: Connection,
    members: Vec<GroupMember>,
    member_pods: Vec<Pod>,
}

impl ClusterSession {
    pub(in crate::command::cluster) async fn release(
        &self,
        arguments: NamespaceArgs,
    ) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let deadline = clock::now() + arguments.timeout;
        let names = BTreeSet::from_iter(arguments.namespaces);
        let targets = names.iter().map(|it| Target::read(connection, it));
        let targets = try_join_all(targets).await;
        let targets = targets.map_err(ClusterError::into_refusal)?;
        let targets: Vec<_> = targets.into_iter().flatten().collect();
        if targets.is_empty() {
            return Err(CommandError::usage_error("nothing to release.\nNothing was changed."));
        }
        permissions::check(connection, &targets).await?;
        for target in &targets {
            let tried = record_release(&target.namespaced.dry_run()).await;
            tried.map_err(ClusterError::into_refusal)?;
        }
        let others = find_other_members(connection, &targets).await?;
        let names: Vec<_> = targets.iter().map(|it| it.namespaced.namespace.clone()).collect();
        try_println!("{}", describe_cost(&names, others.as_deref()));

        for member in targets.iter().flat_map(|it| &it.members) {
            if let Some(lock) = describe_lock(connection, member).await {
                try_println!("  {lock}.");
            }
        }

        let releases = targets.iter().map(async |Target { namespaced, .. }| {
            let release = record_release(namespaced).await?;
            let name = &namespaced.namespace;
            try_println!("namespace {name}: labelled {RELEASED_LABEL}={release}");
            try_join(
                node_pods::release(namespaced, &release, deadline),
                sidecars::release(namespaced, deadline),
            )
            .await
        });
        let outcomes = try_join_all(releases).await?;
        let is_confirmed = outcomes.iter().all(|it| *it == (true, true));
        if is_confirmed {
            try_println!("All pods on ready nodes are released, and their traffic is plaintext.");
        }
        try_println!(
            "To finish, once the operator runs: kubectl getvpn unprotect namespace {}",
            names.join(" ")
        );
        Ok(exit_code_for_checks(is_confirmed))
    }
}

impl Target {
    /// Returns `None` for a namespace that is not protected.
    async fn read(connection: &Connection, name: &str) -> Result<Option<Self>, ClusterError> {
        let namespace = get_namespace(connection, name).await?;
        let namespaced = connection.with_namespace(name);
        let mut member_pods = list_eligible_pods(&namespaced).await?;
        member_pods.retain(runs_member);
        let members: Vec<GroupMember> = namespaced.list_if_served().await?;
        if member_pods.is_empty()
            && !labels::is_released(&namespace.metadata)
            && !labels::is_injection_enabled(namespace.labels())
            && members.iter().all(|it| it.spec.pod_selector.is_none())
        {
            runtime::print_error!("note: namespace `{name}` has no member pods");
            return Ok(None);
        }
        Ok(Some(Self { namespaced, members, member_pods }))
    }
}

/// Returns the GroupMembers that share a group with `targets` and are not released. Returns `None`
/// if the user may not list them.
async fn find_other_members(
    connection: &Connection,
    targets: &[Target],
) -> Result<Option<Vec<GroupMember>>, ClusterError> {
    let mut others = match connection.with_all_namespaces().list_if_served::<GroupMember>().await {
        Err(error) if error.is_forbidden() => return Ok(None),
        listed => listed?,
    };
    let own = targets.iter().flat_map(|it| &it.members);
    let groups: BTreeSet<_> = own.map(GroupKey::from_member).collect();
    others.retain(|it| groups.contains(&GroupKey::from_member(it)));
    let released = ListParams::default().labels(RELEASED_LABEL);
    let namespaces = Api::<Namespace>::all(connection.client.clone());
    // Without this list, the warning merely names too many namespaces.
    let released = namespaces.list(&released).await.into_iter().flatten();
    let mut released: BTreeSet<_> = released.map(|it| it.name_any()).collect();
    released.extend(targets.iter().map(|it| it.namespaced.namespace.clone()));
    others.retain(|it| {
        it.spec.host.is_some() || it.namespace().is_some_and(|it| !released.contains(&it))
    });
    Ok(Some(others))
}

fn describe_cost(names: &[String], others: Option<&[GroupMember]>) -> String {
    let mut text = format!(
        "Releasing {}:
  Traffic is plaintext at once.
  Open connections may break.
  NetworkPolicies are enforced only by the network plugin again.",
        names.join(", ")
    );
    let (hosts, pods): (Vec<_>, Vec<_>) =
        others.into_iter().flatten().partition(|it| it.spec.host.is_some());
    if !hosts.is_empty() {
        text += &format!(
            "\n  Traffic with the group's hosts ({}) is dropped until an operator runs, or you run `gm-sidecar leave` on them.",
            sorted_unique(hosts.into_iter().map(ResourceExt::name_any)).join(", ")
        );
    }
    let strict = pods.iter().filter(|member| {
        refuses_outsiders(member) || current_outgoing_plaintext(member) > OutgoingPlaintext::Allow
    });
    let strict = sorted_unique(strict.filter_map(|member| member.namespace()));
    if !strict.is_empty() {
        text += &format!(
            "\n  Namespaces that refuse plaintext ({}) stay cut off from these pods, unless they are released too.",
            strict.join(", ")
        );
    }
    let namespaces = sorted_unique(pods.into_iter().filter_map(ResourceExt::namespace));
    let others = match others {
        Some(_) if namespaces.is_empty() => return text,
        Some(_) => format!(" ({})", namespaces.join(", ")),
        None => String::new(),
    };
    text += &format!(
        "\n  Traffic with the group's other namespaces{others} is dropped until an operator runs, or they are released too."
    );
    text
}

/// Labels the namespace as released and turns injection off. Returns the label's value, which
/// stays the same if the namespace is already released.
async fn record_release(namespaced: &Connection) -> Result<String, ClusterError> {
    let name = &namespaced.namespace;
    let api = Api::<Namespace>::all(namespaced.client.clone());
    loop {
        let namespace = get_namespace(namespaced, name).await?;
        let release = namespace
            .labels()
            .get(RELEASED_LABEL)
            .cloned()
            .unwrap_or_else(|| clock::since_epoch().as_secs().to_string());
        let patch = json!({ "metadata": {
            "resourceVersion": namespace.metadata.resource_version,
            "labels": {
                RELEASED_LABEL: release,
                labels::NAMESPACE_INJECTION_LABEL: labels::INJECTION_DISABLED,
            },
        } });
        match api.patch(name, &namespaced.patch_params(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            patched => {
                patched.map_err(ClusterError::wrap_api_error("label the namespace"))?;
                return Ok(release);
            }
        }
    }
}
