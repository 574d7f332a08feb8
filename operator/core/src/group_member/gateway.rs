//! Detects the GroupMembers of gateways and VMs, whose names pods may not use.
//!
//! A GroupMember without a selector can serve either pods that reference it by name or a machine.
//! It belongs to a machine once a certificate has been issued for it while no pod used it.

use crds::v1alpha1::GroupMember;

use crate::conditions::ConditionUpdate;
use crate::selection::{GATEWAY, is_gateway};

/// Returns the condition that marks `member` as a gateway or VM, if it applies. `certified` is
/// whether a certificate was issued for the GroupMember, and `has_pods` is whether any pod uses it.
pub fn gateway_condition(
    member: &GroupMember,
    certified: bool,
    has_pods: bool,
) -> Option<ConditionUpdate> {
    let is_new_gateway = member.spec.pod_selector.is_none() && certified && !has_pods;
    (is_new_gateway || is_gateway(member)).then(|| {
        let message =
            "certificates for this GroupMember were issued to a gateway or VM; pods cannot use it";
        ConditionUpdate::new(GATEWAY, true, "Certified", message)
    })
}
