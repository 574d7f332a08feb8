//! Holds a GroupMember with `onDeletion: Unprotect` until its pods have left.

use crds::v1alpha1::{GroupMember, LeavingPhase, NEVER_OBSERVED};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Api, ResourceExt};
use operator_core::rbac::GROUP_MEMBER_CRD;
use operator_core::resources::deletion::{
    UNPROTECT_FINALIZER, has_finalizer, should_leave, unprotects_on_deletion,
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
    let is_held = has_finalizer(&member.metadata, UNPROTECT_FINALIZER);
    let should_hold = match member.metadata.deletion_timestamp {
        None => {
            let is_new = (member.status.as_ref())
                .is_none_or(|status| status.observed_generation == NEVER_OBSERVED);
            if is_new && member.spec.pod_selector.is_some() {
                unprotected_namespaces::forget(context, &namespace).await?;
            }
            unprotects_on_deletion(member)
        }
        Some(_) if !is_held => false,
        Some(_) if member.leaving() == Some(LeavingPhase::Left) => {
            let members = context.cache.members.in_namespace(&namespace);
            if members
                .iter()
                .all(|other| other.spec.pod_selector.is_none() || should_leave(other))
            {
                unprotected_namespaces::record(context, &namespace).await?;
            }
            false
        }
        // Nobody has decided on plaintext by deleting the namespace or the CRD.
        Some(_) => {
            should_leave(member)
                && !context.cache.is_namespace_terminating(&namespace)
                && !is_definition_terminating(context).await?
        }
    };
    if is_held != should_hold {
        set_finalizer(&context.client, member, UNPROTECT_FINALIZER, should_hold).await?;
    }
    Ok(is_held != should_hold)
}

async fn is_definition_terminating(context: &Context) -> Result<bool, Error> {
    let definitions = Api::<CustomResourceDefinition>::all(context.client.clone());
    let found = definitions.get_metadata(GROUP_MEMBER_CRD).await;
    let found = found.api_context(|| format!("read the CRD {GROUP_MEMBER_CRD}"))?;
    Ok(found.metadata.deletion_timestamp.is_some())
}
