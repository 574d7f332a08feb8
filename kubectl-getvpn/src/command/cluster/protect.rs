//! `protect` and `unprotect`. Both can be repeated after a failure or a timeout.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Instant;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MemberPlacement, SecurityAssociation};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::group_member::coverage::TRAFFIC_IN_CLEAR;
use operator_core::group_member::pods::{has_ended, has_member_on_node, is_going};
use operator_core::labels;
use operator_core::protection::{CREATED_BY, MEMBER, disallow, is_ours, listed};
use operator_core::selection::{PodLabels, takes_part};
use operator_core::sharing::GroupKey;
use runtime::clock;
use serde_json::{Value, json};

use super::Session;
use crate::cli::{Protect, Targets};
use crate::cluster::connection::{Connection, Kind};
use crate::cluster::error::ClusterError;
use crate::cluster::protection;
use crate::cluster::table::{items, whole};
use crate::command::delivery::POLL_INTERVAL;
use crate::command::{Failure, verdict};

/// The annotation that `kubectl rollout restart` sets.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// `Err` describes what is still missing.
type Progress = Result<(), String>;

impl Session {
    pub(super) async fn protect(&self, arguments: Protect) -> Result<ExitCode, Failure> {
        let Protect {
            targets,
            group,
            placement,
            dry_run,
        } = arguments;
        let to = &self.connection;
        let mut plan = protection::plan(to, &targets.namespaces, group, placement).await?;
        let namespaces = BTreeSet::from_iter(targets.namespaces);
        let mut random = [0; 4];
        runtime::entropy::fill(&mut random);
        let [group, association] = plan.group_resources(&namespaces, random);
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
            // The group comes last, so that a repeated command finds both or creates both.
            create::<SecurityAssociation>(to, &association).await?;
            create::<GetVpnGroup>(to, &group).await?;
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
                all_registered(&there).await
            })
            .await?;
        }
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
        // New pods get no member from here on. The GroupMember stays until the old ones have left.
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
                        "{} still members{}",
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

/// Prints each new state until `check` succeeds. Returns `false` at the deadline.
async fn wait(
    what: &str,
    deadline: Instant,
    mut check: impl AsyncFnMut() -> Result<Progress, ClusterError>,
) -> Result<bool, Failure> {
    let mut printed = String::new();
    while let Err(state) = check().await? {
        if clock::now() >= deadline {
            runtime::complain!(
                "{what}: timed out: {state}. `kubectl getvpn diagnose` says more; the command can be repeated"
            );
            return Ok(false);
        }
        if state != printed {
            say!("{what}: {state}");
            printed = state;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    say!("{what}: done");
    Ok(true)
}

/// Creates an object, unless it exists: a user may have edited it.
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

/// Merges `patch` into an object, unless the object is gone.
async fn merge<K>(api: &Api<K>, name: &str, patch: Value, doing: &str) -> Result<(), ClusterError>
where
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    match api
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => result.map(drop).map_err(ClusterError::api(doing)),
    }
}

/// Applies the merge patch that `change` returns for a group, again after a conflict. Returns the group, if it exists.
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

/// Returns the status of an object, or `null` until the operator has seen its current spec.
async fn status<K: Kind + serde::Serialize>(
    there: &Connection,
    name: &str,
) -> Result<Value, ClusterError> {
    let object = there.named::<K>().get(name).await;
    let mut object =
        json!(object.map_err(ClusterError::api(format!("read {} {name}", K::kind(&()))))?);
    let is_current = object["status"]["observedGeneration"] == object["metadata"]["generation"];
    Ok(if is_current {
        object["status"].take()
    } else {
        Value::Null
    })
}

fn condition(status: &Value, kind: &str) -> Progress {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let found = conditions
        .find(|it| it["type"] == kind)
        .ok_or("waiting for the operator")?;
    // Pods in the network of their node can never be members, and do not keep the others from it.
    if found["status"] == "True" || found["reason"] == "HostNetwork" {
        return Ok(());
    }
    Err(found["message"].as_str().unwrap_or_default().to_owned())
}

/// Returns the pods of a namespace that can be members. Terminating pods count, because they still send.
async fn pods(there: &Connection) -> Result<Vec<Pod>, ClusterError> {
    let mut pods: Vec<Pod> = there.list(None, "list pods").await?;
    let has_own_network = |pod: &Pod| {
        pod.spec
            .as_ref()
            .is_some_and(|it| it.host_network != Some(true))
    };
    pods.retain(|pod| {
        !has_ended(pod)
            && has_own_network(pod)
            && (is_member(pod) || takes_part(PodLabels::of(&pod.metadata)))
    });
    Ok(pods)
}

fn is_member(pod: &Pod) -> bool {
    labels::role(&pod.metadata) == Some(labels::MEMBER)
}

fn recreate_hint(pod: &Pod) -> String {
    if is_going(pod) {
        return format!("; `{}` is terminating", pod.name_any());
    }
    let kinds = ["ReplicaSet", "StatefulSet", "DaemonSet"];
    if has_member_on_node(pod)
        || pod
            .owner_references()
            .iter()
            .any(|it| kinds.contains(&it.kind.as_str()))
    {
        return String::new();
    }
    format!(
        "; no workload restarts `{}`, so create it again if this does not change",
        pod.name_any()
    )
}

async fn all_registered(there: &Connection) -> Result<Progress, ClusterError> {
    let (pods, status) = (
        pods(there).await?,
        status::<GroupMember>(there, MEMBER).await?,
    );
    let (all, registered) = (
        pods.iter().filter(|it| !is_going(it)).count() as u64,
        status["pods"]["registered"].as_u64().unwrap_or(0),
    );
    // An existing group may have no rule for these pods.
    if let Some(found) = items(&status["conditions"])
        .find(|it| it["type"] == TRAFFIC_IN_CLEAR && it["status"] == "True")
    {
        return Ok(Err(found["message"]
            .as_str()
            .unwrap_or_default()
            .to_owned()));
    }
    let outsider = pods.iter().find(|pod| !is_member(pod));
    if outsider.is_none() && registered >= all {
        return Ok(Ok(()));
    }
    let hint = outsider.map(recreate_hint).unwrap_or_default();
    Ok(Err(format!("{registered} of {all} have keys{hint}")))
}

/// Restarts the Deployments, StatefulSets and DaemonSets that have a pod for which `needs_restart` holds.
async fn restart(there: &Connection, needs_restart: impl Fn(&Pod) -> bool) -> Result<(), Failure> {
    let mut workloads = BTreeSet::new();
    for pod in pods(there)
        .await?
        .iter()
        .filter(|it| !is_going(it) && needs_restart(it))
    {
        // The ReplicaSet of a Deployment has the Deployment's name and this suffix.
        let suffix = pod
            .labels()
            .get("pod-template-hash")
            .map(|hash| format!("-{hash}"));
        for owner in pod.owner_references() {
            let deployment = suffix.as_ref().and_then(|it| owner.name.strip_suffix(it));
            workloads.insert(match deployment.filter(|_| owner.kind == "ReplicaSet") {
                Some(name) => ("Deployment".to_owned(), name.to_owned()),
                None => (owner.kind.clone(), owner.name.clone()),
            });
        }
    }
    let now = k8s_openapi::jiff::Timestamp::UNIX_EPOCH + clock::since_epoch();
    for (kind, name) in workloads {
        let patch = json!({ "spec": { "template": { "metadata": { "annotations": { RESTARTED_AT: now.to_string() } } } } });
        let doing = "restart a workload";
        match kind.as_str() {
            "Deployment" => merge(&there.named::<Deployment>(), &name, patch, doing).await?,
            "StatefulSet" => merge(&there.named::<StatefulSet>(), &name, patch, doing).await?,
            "DaemonSet" => merge(&there.named::<DaemonSet>(), &name, patch, doing).await?,
            _ => continue,
        }
        say!("{kind} {}/{name}: restarted", there.namespace);
    }
    Ok(())
}
