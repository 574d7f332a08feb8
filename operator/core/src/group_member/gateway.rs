//! Detects GroupMembers that represent a gateway or VM. Pods are not allowed to use the name of
//! such a GroupMember.
//!
//! A GroupMember without a selector has two possible uses: pods reference it by name, or it
//! represents a gateway or VM. The second use is assumed if a certificate is issued while no pod
//! uses the GroupMember.

use crds::v1alpha1::GroupMember;

use crate::conditions::ConditionUpdate;
use crate::selection::{CONDITION_GATEWAY, is_gateway};

/// Builds the status condition that marks `member` as a gateway or VM. Returns `None` if it is
/// neither.
///
/// `certified` is true if a certificate was issued for the GroupMember. `has_pods` is true if any
/// pod uses the GroupMember.
pub fn build_gateway_condition(
    member: &GroupMember,
    certified: bool,
    has_pods: bool,
) -> Option<ConditionUpdate> {
    let is_new_gateway = member.spec.pod_selector.is_none() && certified && !has_pods;
    (is_new_gateway || is_gateway(member)).then(|| {
        let message =
            "certificates for this GroupMember were issued to a gateway or VM; pods cannot use it";
        ConditionUpdate::new(CONDITION_GATEWAY, true, "Certified", message)
    })
}
