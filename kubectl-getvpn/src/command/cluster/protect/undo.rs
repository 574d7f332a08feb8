//! The `unprotect` command. It derives its remaining work from the cluster, so it can continue
//! after an interrupted run of itself or of `protect`.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Instant;

use crds::pod::RELEASED_LABEL;
use crds::v1alpha1::{
    GetVpnGroup, GroupMember, LeavingPhase, MemberDirection, SecurityAssociation,
};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use operator_core::migration::is_released;
use operator_core::objects::labels;
use operator_core::objects::list_utils::counted;
use operator_core::pods::namespace_protection::{
    CREATED_BY_LABEL, DEFAULT_GROUP_MEMBER_NAME, build_disallow_namespace_patch,
    is_created_by_namespace_protection, managed_namespace_names,
};
use operator_core::resources::group_member::pods::{
    is_finished_or_terminating, is_leaving, runs_member, runs_sidecar_member, uses_node_agent,
};
use operator_core::resources::group_sharing::GroupKey;
use runtime::clock;
use serde_json::{Value, json};

use super::nodes::{UnreadyNodes, format_pods_by_node};
use super::progress::{
    Goal, describe_lock, find_rejection, is_operator_missing, wait_for_migrations, wait_until,
    wait_until_or_advise,
};
use super::workloads::{
    describe_pod_recreation, list_eligible_pods, list_temporary_opt_outs, opt_out_temporarily,
    remove_temporary_opt_outs, restart_workloads,
};
use super::{ClusterSession, label_namespace, own_resources, patch_group, strict_peers};
use crate::cli::NamespaceArgs;
use crate::cluster::connection::{Connection, merge_patch};
use crate::cluster::error::ClusterError;
use crate::cluster::protect_preflight;
use crate::command::{CommandError, exit_code_for_checks};

/// What is left to undo in one namespace.
struct RemainingWork {
    namespaced: Connection,
    member: Option<GroupMember>,
    /// Namespace and name of the groups that must stop allowing the namespace.
    groups: Vec<(String, String)>,
    /// Whether `unprotect --now` has released the namespace.
    is_released: bool,
    /// Whether the namespace has only the user's GroupMembers, which stay.
    keeps_group_members: bool,
    /// Whether pods run a member although the namespace has no GroupMember.
    has_orphaned_pods: bool,
}

impl ClusterSession {
    pub(in crate::command::cluster) async fn unprotect(
        &self,
        targets: NamespaceArgs,
        force: bool,
    ) -> Result<ExitCode, CommandError> {
        let (connection, deadline) = (&self.connection, clock::now() + targets.timeout);
        let mut remaining = Vec::new();
        let mut own = Vec::new();
        let mut unprotected = Vec::new();
        for namespace in BTreeSet::from_iter(&targets.namespaces) {
            let object = protect_preflight::get_namespace(connection, namespace).await?;
            let is_released = labels::is_released(&object.metadata);
            match RemainingWork::find(connection.with_namespace(namespace), is_released).await? {
                Some(work) => remaining.push(work),
                None => match own_resources::list(connection, namespace).await? {
                    members if members.is_empty() => unprotected.push(namespace),
                    members => own.extend(members),
                },
            }
        }
        for namespace in unprotected {
            if remaining.is_empty() && own.is_empty() {
                return Err(CommandError::usage_error(format!(
                    "nothing to undo: `protect` was not used on namespace `{namespace}`.\nNothing was changed."
                )));
            }
            try_println!("namespace {namespace}: nothing to undo");
        }
        let leaving = remaining.iter().filter(|it| !it.is_released);
        let leaving = Vec::from_iter(leaving.flat_map(|work| &work.member).chain(&own));
        for member in &leaving {
            if let Some(lock) = describe_lock(connection, member).await {
                return Err(CommandError::usage_error(format!(
                    "{lock}.\nNothing was changed."
                )));
            }
        }
        let check_strict_peers = async |state: &str| {
            let peers = strict_peers::find(connection, &leaving).await?;
            match strict_peers::describe_outage(&peers).filter(|_| !force) {
                Some(outage) => Err(CommandError::usage_error(format!("{outage}.\n{state}."))),
                None => Ok(peers),
            }
        };
        check_strict_peers("Nothing was changed").await?;
        if !force
            && let Some(outage) =
                strict_peers::describe_outage_over_links(connection, &leaving).await
        {
            return Err(CommandError::usage_error(format!(
                "{outage}.\nNothing was changed."
            )));
        }
        let first = remaining.iter().find(|it| it.has_pods_to_remove());
        let warn_if_operator_is_missing = async || {
            if let Some(work) = first
                && is_operator_missing(&work.namespaced).await?
            {
                let remedy = match work.is_released {
                    true => "the namespace stays released until then".to_owned(),
                    false => format!(
                        "to turn encryption off without it, run `kubectl getvpn unprotect namespace {} --now`",
                        targets.namespaces.join(" ")
                    ),
                };
                runtime::print_error!(
                    "no operator is running, and `unprotect` needs one; {remedy}"
                );
            }
            Ok::<_, ClusterError>(())
        };
        warn_if_operator_is_missing().await?;
        for member in &leaving {
            own_resources::request_leaving(connection, member, force).await?;
        }
        let mut is_done = stop_encrypting(connection, &remaining, deadline).await?
            && own_resources::wait_for_plaintext(connection, &own, deadline).await?;
        if is_done {
            // The migration can take minutes.
            let state = "The pods send unencrypted, and are still members";
            strict_peers::print_warnings(&check_strict_peers(state).await?);
            is_done = own_resources::finish(connection, &own, deadline).await?
                && leave_groups(connection, &remaining, deadline).await?;
        }
        if !is_done {
            warn_if_operator_is_missing().await?;
        }
        Ok(exit_code_for_checks(is_done))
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
        merge_patch(
            &connection
                .with_namespace(namespace)
                .namespaced_api::<GroupMember>(),
            DEFAULT_GROUP_MEMBER_NAME,
            json!({ "spec": { "direction": MemberDirection::InboundOnly } }),
            "change the GroupMember's `direction`",
        )
        .await?;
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
    connection: &Connection,
    remaining: &[RemainingWork],
    deadline: Instant,
) -> Result<bool, CommandError> {
    // Disable sidecar injection so that new pods do not join the group. The GroupMember is deleted
    // later, after the existing pods have left the group.
    let with_pods = remaining.iter().filter(|it| it.has_pods_to_remove());
    let with_pods = Vec::from_iter(with_pods.map(|it| it.namespaced.clone()));
    for namespaced in &with_pods {
        let disabled = json!({
            labels::NAMESPACE_INJECTION_LABEL: labels::INJECTION_DISABLED,
            labels::NAMESPACE_PROTECTED_LABEL: null,
        });
        label_namespace(connection, &namespaced.namespace, &disabled).await?;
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

impl RemainingWork {
    async fn find(namespaced: Connection, is_released: bool) -> Result<Option<Self>, ClusterError> {
        let to_owned = |key: GroupKey<'_>| (key.namespace.to_owned(), key.name.to_owned());
        let members: Vec<GroupMember> = namespaced.list(None, "list GroupMembers").await?;
        if let Some(member) = members.iter().find(|it| {
            it.name_any() == DEFAULT_GROUP_MEMBER_NAME
                && is_created_by_namespace_protection(&it.metadata)
        }) {
            let groups = vec![to_owned(GroupKey::from_member(member))];
            return Ok(Some(Self {
                namespaced,
                member: Some(member.clone()),
                groups,
                is_released,
                keeps_group_members: false,
                has_orphaned_pods: false,
            }));
        }
        if is_released && !members.is_empty() {
            return Ok(Some(Self {
                namespaced,
                member: None,
                groups: Vec::new(),
                is_released,
                keeps_group_members: true,
                has_orphaned_pods: false,
            }));
        }
        let selector = created_by_selector();
        let everywhere = namespaced.with_all_namespaces();
        let groups: Vec<GetVpnGroup> = match everywhere.list(Some(&selector), "list groups").await {
            Err(error) if error.is_forbidden() => Vec::new(),
            listed => listed?,
        };
        let groups: Vec<_> = (groups.iter())
            .filter(|it| build_disallow_namespace_patch(it, &namespaced.namespace).is_some())
            .map(GroupKey::from_group)
            .collect();
        // The user's own GroupMember needs the group's consent and the NetworkPolicies.
        if members.iter().any(|it| {
            groups.contains(&GroupKey::from_member(it))
                || is_created_by_namespace_protection(&it.metadata)
        }) {
            return Ok(None);
        }
        let policies: Vec<NetworkPolicy> = namespaced
            .list(Some(&selector), "list NetworkPolicies")
            .await?;
        let has_orphaned_pods = members.is_empty()
            && list_eligible_pods(&namespaced)
                .await?
                .iter()
                .any(runs_member);
        let is_done = !is_released
            && !has_orphaned_pods
            && groups.is_empty()
            && policies.is_empty()
            && list_temporary_opt_outs(&namespaced).await?.is_empty();
        let groups = groups.into_iter().map(to_owned).collect();
        Ok((!is_done).then_some(Self {
            namespaced,
            member: None,
            groups,
            is_released,
            keeps_group_members: false,
            has_orphaned_pods,
        }))
    }

    fn has_pods_to_remove(&self) -> bool {
        self.member.is_some() || self.is_released || self.has_orphaned_pods
    }

    /// Waits until the operator has announced the release for all GroupMembers that select pods.
    async fn wait_for_operator_to_see_release(
        &self,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let subject = format!("release of {}", self.namespaced.namespace);
        wait_until(&subject, deadline, async || {
            let members: Vec<GroupMember> = self.namespaced.list(None, "list GroupMembers").await?;
            let is_announced = |member: &GroupMember| {
                let is_complete = member.migration().is_none_or(|it| it.from.is_none());
                is_released(member)
                    && (is_complete || find_rejection(&json!(member.status)).is_some())
            };
            let mut for_pods = members.iter().filter(|it| it.spec.pod_selector.is_some());
            Ok(for_pods.find(|it| !is_announced(it)).map_or(Ok(()), |it| {
                Err(format!(
                    "waiting for the operator to update GroupMember `{}`",
                    it.name_any()
                ))
            }))
        })
        .await
    }

    /// Takes all pods out of the group and deletes the GroupMember that `protect` created. Returns
    /// `false` on timeout.
    async fn remove_members(&self, deadline: Instant) -> Result<bool, CommandError> {
        let (namespaced, namespace) = (&self.namespaced, &self.namespaced.namespace);
        let (mut nodes, mut stranded) = (UnreadyNodes::default(), Vec::new());
        let have_left = async || {
            nodes.refresh(namespaced).await?;
            let mut pods = list_eligible_pods(namespaced).await?;
            pods.retain(runs_member);
            let staying = pods
                .iter()
                .filter(|it| uses_node_agent(it) && !is_leaving(it));
            // The operator removes the members itself, unless it is older than 0.4.0, the namespace
            // is released, or the GroupMember is gone.
            let member = self
                .fetch_member()
                .await?
                .filter(|member| member.leaving().is_some());
            match member.filter(|_| !self.is_released) {
                Some(member) if member.leaving() < Some(LeavingPhase::RemovingMembers) => {
                    return Ok(Err(own_resources::describe_progress(&member)));
                }
                Some(_) => {}
                None => opt_out_temporarily(namespaced, staying).await?,
            }
            // The operator removes a member on a node without that node, but only the kubelet can
            // stop a sidecar.
            stranded = pods
                .extract_if(.., |it| !uses_node_agent(it) && nodes.has_pod(it))
                .collect();
            let Some(first) = pods.first() else {
                return Ok(Ok(()));
            };
            let reason = if is_finished_or_terminating(first) {
                format!("`{}` is terminating", first.name_any())
            } else if uses_node_agent(first) {
                format!("waiting for the operator to remove `{}`", first.name_any())
            } else {
                describe_pod_recreation(namespaced, first).await
            };
            Ok(Err(format!(
                "{}; {reason}",
                counted(
                    pods.len(),
                    "pod is still a member",
                    "pods are still members"
                )
            )))
        };
        let subject = format!("pods of {namespace}");
        let advice = "Delete the pods that their workloads do not replace, or release them with `--now`; this command is safe to rerun";
        if !wait_until_or_advise(&subject, deadline, advice, have_left).await? {
            return Ok(false);
        }
        if !stranded.is_empty() {
            try_println!(
                "{subject}: skipped, because the node is not ready: {}. These pods keep their sidecars; if the node returns, recreate those that no workload replaces",
                format_pods_by_node(&stranded)
            );
        }
        if !self.is_released {
            label_namespace(
                namespaced,
                namespace,
                &json!({ labels::NAMESPACE_INJECTION_LABEL: null }),
            )
            .await?;
        }
        if self.member.is_none() {
            return Ok(true);
        }
        let members = namespaced.namespaced_api::<GroupMember>();
        let deleted = members
            .delete(DEFAULT_GROUP_MEMBER_NAME, &DeleteParams::default())
            .await;
        match deleted {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(true),
            Ok(deleted)
                if deleted
                    .as_ref()
                    .left()
                    .is_none_or(|member| member.finalizers().is_empty()) =>
            {
                Ok(true)
            }
            // With a finalizer, it needs its group's consent until it is gone.
            Ok(_) => {
                wait_until(&subject, deadline, async || {
                    let is_gone = self.fetch_member().await?.is_none();
                    Ok(is_gone.then_some(()).ok_or_else(|| {
                        "waiting for the operator to release the GroupMember".to_owned()
                    }))
                })
                .await
            }
            Err(error) => Err(ClusterError::wrap_api_error("delete the GroupMember")(error).into()),
        }
    }

    async fn fetch_member(&self) -> Result<Option<GroupMember>, ClusterError> {
        let members = self.namespaced.namespaced_api::<GroupMember>();
        let found = members.get_opt(DEFAULT_GROUP_MEMBER_NAME).await;
        found.map_err(ClusterError::wrap_api_error("read the GroupMember"))
    }

    async fn clean_up(&self) -> Result<(), CommandError> {
        let namespaced = &self.namespaced;
        if !self.keeps_group_members {
            let created_by_plugin = ListParams::default().labels(&created_by_selector());
            let policies = namespaced.namespaced_api::<NetworkPolicy>();
            let deleted = policies
                .delete_collection(&DeleteParams::default(), &created_by_plugin)
                .await;
            deleted.map_err(ClusterError::wrap_api_error(
                "delete the NetworkPolicies that this plugin generated",
            ))?;
        }
        remove_temporary_opt_outs(namespaced).await?;
        for (namespace, name) in &self.groups {
            let group = patch_group(&namespaced.with_namespace(namespace), name, |it| {
                build_disallow_namespace_patch(it, &namespaced.namespace)
            })
            .await?;
            let allowed = group.as_ref().and_then(managed_namespace_names);
            if allowed.is_some_and(|names| names.is_empty()) {
                let for_multicast = super::multicast::association_name(name);
                let api = namespaced
                    .with_namespace(namespace)
                    .namespaced_api::<SecurityAssociation>();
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
        }
        if self.is_released {
            self.end_release().await?;
        }
        Ok(())
    }

    /// Removes the release label. Injection stays off if the user's GroupMembers would otherwise
    /// take the pods back.
    async fn end_release(&self) -> Result<(), CommandError> {
        let name = &self.namespaced.namespace;
        let (label, keeps_label) = (labels::NAMESPACE_INJECTION_LABEL, self.keeps_group_members);
        let patch = json!({ "metadata": { "labels": {
            RELEASED_LABEL: Value::Null,
            label: keeps_label.then_some(labels::INJECTION_DISABLED),
        } } });
        let namespaces = Api::<Namespace>::all(self.namespaced.client.clone());
        merge_patch(&namespaces, name, patch, "label the namespace").await?;
        try_println!("namespace {name}: the release is finished");
        if keeps_label {
            try_println!(
                "Your GroupMembers remain. To encrypt again: kubectl label namespace {name} {label}=enabled --overwrite"
            );
        }
        Ok(())
    }
}

fn created_by_selector() -> String {
    format!("{}={}", CREATED_BY_LABEL.0, CREATED_BY_LABEL.1)
}
