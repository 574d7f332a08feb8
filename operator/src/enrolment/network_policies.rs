//! NetworkPolicies for members that enforce them.

use std::net::IpAddr;

use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::{GroupMember, NetworkPolicyMode};
use operator_core::group_member::pods::{addresses, has_ended};
use operator_core::labels;
use operator_core::network_policies::{PolicyPod, allowed};

use super::Refused;
use super::bypass_pods::namespaces;
use super::caller::Caller;
use crate::context::Context;

/// What the policies of the caller's namespace allow its pod; none when its GroupMembers do not ask for it, or its member is of an
/// earlier release.
pub(super) fn of(
    context: &Context,
    caller: &Caller,
    members: &[&GroupMember],
) -> Result<Option<NetworkPolicies>, Refused> {
    let mut members = members.iter();
    let enforced = members.any(|it| it.spec.network_policies == NetworkPolicyMode::Enforce);
    if !enforced || !caller.enforces_network_policies {
        return Ok(None);
    }
    let namespace = caller.key.namespace.as_str();
    let known = namespaces(context);
    let known = known.and_then(|all| all.into_iter().find(|(name, _)| name == namespace));
    let (_, namespace_labels) = known.ok_or_else(|| {
        Refused::not_ready("the labels of the namespace are not known yet; the member tries again")
    })?;
    let stores = &context.stores;
    let mut pods = stores.pods.within(namespace);
    pods.retain(|pod| labels::role(&pod.metadata) == Some(labels::MEMBER) && !has_ended(pod));
    let of_pods: Vec<Vec<IpAddr>> = pods.iter().map(|pod| addresses(pod)).collect();
    let members: Vec<PolicyPod<'_>> = pods
        .iter()
        .zip(&of_pods)
        .map(|(pod, addresses)| PolicyPod { pod, addresses })
        .collect();
    let own = PolicyPod {
        pod: &caller.pod,
        addresses: &addresses(&caller.pod),
    };
    let policies = stores.network_policies.within(namespace);
    let policies = policies.iter().map(AsRef::as_ref);
    Ok(Some(allowed(own, policies, &members, &namespace_labels)))
}
