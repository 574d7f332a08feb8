//! Holds a GroupMember with `onDeletion: Unprotect` until its pods have left.

use crds::v1alpha1::GroupMember;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Api, ResourceExt};
use operator_core::rbac::GROUP_MEMBER_CRD;
use operator_core::resources::deletion::{
    NamespaceRecord, UNPROTECT_FINALIZER, has_finalizer, is_held, needs_finalizer,
    plan_namespace_record,
};

use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::set_finalizer;
use crate::unprotected_namespaces;

/// Returns whether it has changed `member`.
pub(super) async fn update_finalizer(
    context: &Context,
    member: &GroupMember,
) -> Result<bool, Error> {
    let namespace = member.namespace().unwrap_or_default();
    let neighbours = context.cache.members.in_namespace(&namespace);
    match plan_namespace_record(member, neighbours.iter().map(AsRef::as_ref)) {
        Some(NamespaceRecord::Joins) => unprotected_namespaces::forget(context, &namespace).await?,
        Some(NamespaceRecord::HasLeft) => {
            unprotected_namespaces::record(context, &namespace).await?
        }
        None => {}
    }
    let is_swept_away = is_held(member)
        && (context.cache.is_namespace_terminating(&namespace)
            || is_definition_terminating(context).await?);
    let is_needed = needs_finalizer(member, is_swept_away);
    let must_change = is_needed != has_finalizer(&member.metadata, UNPROTECT_FINALIZER);
    if must_change {
        set_finalizer(&context.client, member, UNPROTECT_FINALIZER, is_needed).await?;
    }
    Ok(must_change)
}

async fn is_definition_terminating(context: &Context) -> Result<bool, Error> {
    let definitions = Api::<CustomResourceDefinition>::all(context.client.clone());
    let found = definitions.get_metadata(GROUP_MEMBER_CRD).await;
    let found = found.api_context(|| format!("read the CRD {GROUP_MEMBER_CRD}"))?;
    Ok(found.metadata.deletion_timestamp.is_some())
}
