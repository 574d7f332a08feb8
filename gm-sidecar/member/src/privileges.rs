//! Drops unneeded Linux capabilities after startup.
//!
//! The member keeps `CAP_NET_ADMIN` to change routes and firewall rules. It keeps `CAP_NET_RAW` for
//! raw ESP and for IKE behind NAT. This process and its children lose all other capabilities, even
//! when running as root.

use rustix::io::Errno;
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, configure_capability_in_ambient_set,
    remove_capability_from_bounding_set, set_capabilities,
};

/// Capabilities that the member keeps after startup.
const RETAINED_CAPABILITIES: CapabilitySet = CapabilitySet::NET_ADMIN.union(CapabilitySet::NET_RAW);

/// Error dropping capabilities.
#[derive(Debug, thiserror::Error)]
#[error("privileges: the kernel refused to {action}")]
pub struct PrivilegeError {
    action: &'static str,
    source: Errno,
}

/// Returns whether the process has `CAP_NET_ADMIN`, which is required to change routes and firewall
/// rules.
pub fn has_net_admin() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN))
}

/// Drops all capabilities except `RETAINED_CAPABILITIES`. Call this while the process has one
/// thread, because only threads created later inherit the result. Errors: Returns a
/// [`PrivilegeError`]. The member can continue with the capabilities that it has.
pub fn drop_unneeded_capabilities() -> Result<(), PrivilegeError> {
    let failed_to = |action| move |source| PrivilegeError { action, source };
    let before = capabilities(None).map_err(failed_to("read the process's capabilities"))?;
    let kept = before.permitted.intersection(RETAINED_CAPABILITIES);
    for capability in CapabilitySet::all().difference(kept).iter() {
        match remove_capability_from_bounding_set(capability) {
            // Ignore `EPERM` (no `CAP_SETPCAP`) and `EINVAL` (capability unknown to this kernel).
            // This is safe, because `no_new_privs` already prevents `execve` from granting
            // capabilities.
            Ok(()) | Err(Errno::PERM | Errno::INVAL) => {}
            Err(source) => return Err(failed_to("reduce the capability bounding set")(source)),
        }
    }
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: kept };
    set_capabilities(None, sets).map_err(failed_to("drop capabilities"))?;
    for capability in kept.iter() {
        // Make the capability ambient, so that the `nft` child process inherits it even if the
        // member is not root.
        configure_capability_in_ambient_set(capability, true)
            .map_err(failed_to("set ambient capabilities"))?;
    }
    Ok(())
}
