//! The `protect` and `unprotect` commands. Both are safe to rerun after a failure or a timeout.

mod progress;
mod workloads;

use std::collections::BTreeSet;
use std::process::ExitCode;

use crds::v1alpha1::{
    GetVpnGroup, GroupMember, MemberDirection, MemberPlacement, SecurityAssociation,
};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::group_member::pods::has_member_on_node;
use operator_core::labels;
use operator_core::protection::{CREATED_BY, MEMBER, disallow, is_ours, listed};
use operator_core::sharing::GroupKey;
use runtime::clock;
use serde_json::{Value, json};

use super::Session;
use crate::cli::{Protect, Targets};
use crate::cluster::connection::{Connection, Kind, merge};
use crate::cluster::error::ClusterError;
use crate::cluster::protection;
use crate::cluster::table::whole;
use crate::command::{Failure, verdict};
use progress::{all_registered, condition, migrated, status, wait};
use workloads::{is_member, pods, recreate_hint, restart};

impl Session {
    pub(super) async fn protect(&self, arguments: Protect) -> Result<ExitCode, Failure> {
        let Protect {
            targets,
            group,
            placement,
            hold_seconds,
            dry_run,
        } = arguments;
        let to = &self.connection;
        let mut plan = protection::plan(to, &targets.namespaces, group, placement).await?;
        let namespaces = BTreeSet::from_iter(targets.namespaces);
        let mut random = [0; 4];
        runtime::entropy::fill(&mut random);
        let [mut group, association] = plan.group_resources(&namespaces, random);
        let migration = hold_seconds.map(|seconds| json!({ "holdSeconds": seconds }));
        if let Some(migration) = &migration {
            group["spec"]["migration"] = migration.clone();
        }
        if dry_run {
            let mut items = if plan.existing.is_none() {
                vec![group, association]
            } else {
                Vec::new()
            };
            items.extend(namespaces.iter().map(|it| plan.member(it)));
            let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
            say_text!("{}", whole(self.output, &list));
            return Ok(ExitCode::SUCCESS);
        }
        let deadline = clock::now() + targets.timeout;
        let (home, name) = (to.within(&plan.group.namespace), &plan.group.name.clone());
        if plan.existing.is_none() {
            // Create the group last. A rerun checks only for the group, so the SecurityAssociation
            // must already exist by then.
            create::<SecurityAssociation>(to, &association).await?;
            create::<GetVpnGroup>(to, &group).await?;
        } else if migration.is_some() {
            let patch = json!({ "spec": { "migration": migration } });
            merge(
                &home.named::<GetVpnGroup>(),
                name,
                patch,
                "change the group's `migration`",
            )
            .await?;
        }
        patch_group(&home, name, |group| {
            plan.existing = Some(group.clone());
            plan.allow(&namespaces)
        })
        .await?;
        let what = format!("group {}", plan.group);
        let is_ready = async || {
            Ok(condition(
                &status::<GetVpnGroup>(&home, name).await?,
                "Ready",
            ))
        };
        if !wait(&what, deadline, is_ready).await? {
            return Ok(verdict(false));
        }
        for namespace in &namespaces {
            create::<GroupMember>(to, &plan.member(namespace)).await?;
            // Reset the direction, which an interrupted `unprotect` may have left at `InboundOnly`.
            set_direction(&to.within(namespace), MemberDirection::Inherit).await?;
            if !labels::has_injection(protection::namespace(to, namespace).await?.labels()) {
                label_namespace(to, namespace, Some(labels::ENABLED)).await?;
            }
        }
        for namespace in namespaces
            .iter()
            .filter(|_| plan.placement == MemberPlacement::Sidecar)
        {
            let there = to.within(namespace);
            let is_allowed = async || {
                Ok(condition(
                    &status::<GroupMember>(&there, MEMBER).await?,
                    "InjectionAllowed",
                ))
            };
            if !wait(&format!("injection in {namespace}"), deadline, is_allowed).await? {
                return Ok(verdict(false));
            }
            restart(&there, |pod| !is_member(pod)).await?;
        }
        let mut done = true;
        for namespace in &namespaces {
            let there = to.within(namespace);
            done &= wait(&format!("pods of {namespace}"), deadline, async || {
                all_registered(&there, plan.placement).await
            })
            .await?;
        }
        done = done && migrated(to, &namespaces, deadline).await?;
        if done {
            say!("Traffic between the pods of {what} is encrypted.");
        }
        Ok(verdict(done))
    }

    pub(super) async fn unprotect(&self, targets: Targets) -> Result<ExitCode, Failure> {
        let (to, deadline) = (&self.connection, clock::now() + targets.timeout);
        let mut members = Vec::new();
        for namespace in &targets.namespaces {
            protection::namespace(to, namespace).await?;
            let found: Vec<GroupMember> =
                to.within(namespace).list(None, "list GroupMembers").await?;
            let member = found
                .into_iter()
                .find(|it| it.name_any() == MEMBER && is_ours(&it.metadata));
            members.push(member.ok_or_else(|| {
                Failure::usage(format!(
                    "`protect` was not used on namespace `{namespace}`.\nNothing was changed."
                ))
            })?);
        }
        let migrating = members.iter().filter(|it| it.migration().is_some());
        let migrating: BTreeSet<String> = migrating.filter_map(ResourceExt::namespace).collect();
        for namespace in &migrating {
            set_direction(&to.within(namespace), MemberDirection::InboundOnly).await?;
        }
        if !migrated(to, &migrating, deadline).await? {
            return Ok(verdict(false));
        }
        // Stop injecting members into new pods. Keep the GroupMember until the existing pods have
        // left the group.
        for namespace in &targets.namespaces {
            let there = to.within(namespace);
            label_namespace(to, namespace, None).await?;
            restart(&there, |pod| is_member(pod) && !has_member_on_node(pod)).await?;
        }
        for (namespace, member) in targets.namespaces.iter().zip(&members) {
            let (there, mut labelled) = (to.within(namespace), BTreeSet::new());
            let have_left = async || {
                let mut pods = pods(&there).await?;
                pods.retain(is_member);
                for pod in pods.iter().filter(|it| has_member_on_node(it)) {
                    if labelled.insert(pod.name_any()) {
                        label_pod(&there, &pod.name_any(), Some(labels::DISABLED)).await?;
                    }
                }
                Ok(pods.first().map_or(Ok(()), |first| {
                    Err(format!(
                        "{} are still members{}",
                        pods.len(),
                        recreate_hint(first)
                    ))
                }))
            };
            if !wait(&format!("pods of {namespace}"), deadline, have_left).await? {
                return Ok(verdict(false));
            }
            let deleted = there
                .named::<GroupMember>()
                .delete(MEMBER, &DeleteParams::default())
                .await;
            deleted.map_err(ClusterError::api("delete the GroupMember"))?;
            let ours = ListParams::default().labels(&format!("{}={}", CREATED_BY.0, CREATED_BY.1));
            let policies = there.named::<NetworkPolicy>();
            let deleted = policies
                .delete_collection(&DeleteParams::default(), &ours)
                .await;
            deleted.map_err(ClusterError::api("delete the `getvpn-` NetworkPolicies"))?;
            for pod in &labelled {
                label_pod(&there, pod, None).await?;
            }
            let key = GroupKey::of_member(member);
            let home = to.within(key.namespace);
            let group = patch_group(&home, key.name, |it| disallow(it, namespace)).await?;
            if group
                .as_ref()
                .and_then(listed)
                .is_some_and(|names| names.is_empty())
            {
                say!(
                    "No namespace uses group {key} now. To remove it: kubectl delete getvpngroup,securityassociation {} -n {}",
                    key.name,
                    key.namespace
                );
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn set_direction(there: &Connection, direction: MemberDirection) -> Result<(), ClusterError> {
    let patch = json!({ "spec": { "direction": direction } });
    merge(
        &there.named::<GroupMember>(),
        MEMBER,
        patch,
        "change the GroupMember's `direction`",
    )
    .await
}

/// Creates an object if it does not exist. An existing object is left unchanged, because the user
/// may have edited it.
async fn create<K: Kind>(to: &Connection, object: &Value) -> Result<(), Failure> {
    let [namespace, name] =
        ["namespace", "name"].map(|it| object["metadata"][it].as_str().unwrap_or_default());
    let (api, what) = (
        to.within(namespace).named::<K>(),
        format!("{} {namespace}/{name}", K::kind(&())),
    );
    let existing = api
        .get_opt(name)
        .await
        .map_err(ClusterError::api(format!("read {what}")))?;
    if existing.is_none() {
        let applied = api
            .patch(
                name,
                &PatchParams::apply("kubectl-getvpn"),
                &Patch::Apply(object),
            )
            .await;
        applied.map_err(ClusterError::api(format!("create {what}")))?;
        say!("{what}: created");
    }
    Ok(())
}

/// Applies the merge patch that `change` computes for a group, retrying on conflict. Returns the
/// group, if it exists.
async fn patch_group(
    home: &Connection,
    name: &str,
    mut change: impl FnMut(&GetVpnGroup) -> Option<Value>,
) -> Result<Option<GetVpnGroup>, ClusterError> {
    let api = home.named::<GetVpnGroup>();
    loop {
        let group = api
            .get_opt(name)
            .await
            .map_err(ClusterError::api("read the group"))?;
        let Some(patch) = group.as_ref().and_then(&mut change) else {
            return Ok(group);
        };
        match api
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => {
                return result
                    .map(Some)
                    .map_err(ClusterError::api("change the group's `allowedNamespaces`"));
            }
        }
    }
}

async fn label_namespace(
    to: &Connection,
    name: &str,
    value: Option<&str>,
) -> Result<(), ClusterError> {
    let patch = json!({ "metadata": { "labels": { labels::INJECTION: value } } });
    merge(
        &Api::<Namespace>::all(to.client.clone()),
        name,
        patch,
        "label the namespace",
    )
    .await
}

async fn label_pod(
    there: &Connection,
    name: &str,
    value: Option<&str>,
) -> Result<(), ClusterError> {
    let patch = json!({ "metadata": { "labels": { labels::INJECT: value } } });
    merge(&there.named::<Pod>(), name, patch, "label a pod").await
}
