//! Detects GroupMembers that represent a gateway or VM. Pods cannot use such a GroupMember.
//!
//! A GroupMember qualifies if it has no `podSelector` and was issued a certificate while it had no
//! pods. The missing selector alone is not enough, because a pod can also name its GroupMember in
//! an annotation.

use crds::v1alpha1::GroupMember;

use crate::objects::conditions::ConditionUpdate;
use crate::resources::pod_selection::{CONDITION_GATEWAY, is_gateway};

/// Builds the status condition that marks `member` as a gateway or VM. Returns `None` for any other
/// GroupMember.
///
/// `certified` is true if a certificate was issued for `member`. `has_pods` is true if any pod
/// belongs to `member`.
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
