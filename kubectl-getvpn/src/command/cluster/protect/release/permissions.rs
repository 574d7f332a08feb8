//! Checks that the user has the permissions of `unprotect`, so that `--now` is no way around them.

use crds::v1alpha1::GetVpnGroup;
use futures::future::try_join_all;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use kube::Api;
use kube::api::PostParams;
use operator_core::pods::namespace_protection::{
    build_disallow_namespace_patch, is_created_by_namespace_protection,
};
use operator_core::resources::group_member::pods::uses_node_agent;
use operator_core::resources::group_sharing::GroupKey;

use super::Target;
use crate::cluster::error::{ClusterError, is_forbidden};

/// Fails with a usage error that lists every missing permission.
pub(super) async fn check(targets: &[Target]) -> Result<(), ClusterError> {
    let missing = try_join_all(targets.iter().map(find_missing))
        .await?
        .concat();
    if missing.is_empty() {
        return Ok(());
    }
    Err(ClusterError::Usage(format!(
        "`unprotect --now` needs these permissions; ask the cluster's administrator:\n  {}\nNothing was changed.",
        missing.join("\n  ")
    )))
}

async fn find_missing(target: &Target) -> Result<Vec<String>, ClusterError> {
    let reviews = Api::<SelfSubjectAccessReview>::all(target.namespaced.client.clone());
    let required = list_required(target).await?;
    let responses = required.into_iter().map(async |attributes| {
        let ResourceAttributes {
            verb,
            resource,
            namespace,
            ..
        } = attributes.clone();
        let review = SelfSubjectAccessReview {
            spec: SelfSubjectAccessReviewSpec {
                resource_attributes: Some(attributes),
                ..SelfSubjectAccessReviewSpec::default()
            },
            ..SelfSubjectAccessReview::default()
        };
        let response = reviews.create(&PostParams::default(), &review).await;
        let response = response.map_err(ClusterError::wrap_api_error("check your permissions"))?;
        let [verb, resource, namespace] =
            [verb, resource, namespace].map(Option::unwrap_or_default);
        let is_allowed = response.status.is_some_and(|it| it.allowed);
        Ok::<_, ClusterError>((!is_allowed).then(|| format!("{verb} {resource} in `{namespace}`")))
    });
    Ok(try_join_all(responses)
        .await?
        .into_iter()
        .flatten()
        .collect())
}

async fn list_required(target: &Target) -> Result<Vec<ResourceAttributes>, ClusterError> {
    let namespace = &target.namespaced.namespace;
    let permission = |verb: &str, group: &str, resource: &str| ResourceAttributes {
        verb: Some(verb.to_owned()),
        group: Some(group.to_owned()),
        resource: Some(resource.to_owned()),
        namespace: Some(namespace.clone()),
        ..ResourceAttributes::default()
    };
    let mut required = vec![
        ResourceAttributes {
            name: Some(namespace.clone()),
            ..permission("patch", "", "namespaces")
        },
        permission("patch", "", "pods"),
        permission("patch", "getvpn.dev", "groupmembers"),
        permission("delete", "getvpn.dev", "groupmembers"),
        permission("deletecollection", "networking.k8s.io", "networkpolicies"),
    ];
    if target.member_pods.iter().any(uses_node_agent) {
        required.push(permission("list", "", "events"));
    }
    if !target.member_pods.iter().all(uses_node_agent) {
        let workloads = ["deployments", "statefulsets", "daemonsets"];
        required.extend(workloads.map(|it| permission("patch", "apps", it)));
    }
    // `unprotect` removes the namespace from a group that `protect` created.
    for member in &target.members {
        if !is_created_by_namespace_protection(&member.metadata) {
            continue;
        }
        let key = GroupKey::from_member(member);
        let groups = target.namespaced.with_namespace(key.namespace);
        let needs_patch = match (groups.namespaced_api::<GetVpnGroup>().get_opt(key.name)).await {
            Err(error) if is_forbidden(&error) => true,
            found => found
                .map_err(ClusterError::wrap_api_error("read the group"))?
                .is_some_and(|it| build_disallow_namespace_patch(&it, namespace).is_some()),
        };
        required.extend(needs_patch.then(|| ResourceAttributes {
            namespace: Some(key.namespace.to_owned()),
            name: Some(key.name.to_owned()),
            ..permission("patch", "getvpn.dev", "getvpngroups")
        }));
    }
    Ok(required)
}
