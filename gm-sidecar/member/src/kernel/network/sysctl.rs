//! Reads network sysctls from `/proc/sys/net`. The files are read-only in a container, so changes
//! are made over rtnetlink instead.

use std::fs;

use gm_core::ip::Family;

/// Strict `rp_filter` mode (RFC 3704 §2.2): the route to a packet's source must use the ingress
/// interface.
pub(super) const RP_FILTER_STRICT: i32 = 1;
/// Loose `rp_filter` mode: any route to a packet's source is sufficient.
pub(super) const RP_FILTER_LOOSE: i32 = 2;

/// Returns whether IP forwarding is enabled for `family`.
pub(super) fn is_forwarding_enabled(family: Family) -> bool {
    let path = match family {
        Family::V4 => "/proc/sys/net/ipv4/ip_forward",
        Family::V6 => "/proc/sys/net/ipv6/conf/all/forwarding",
    };
    fs::read_to_string(path).is_ok_and(|text| text.trim() == "1")
}

/// Returns whether IPv6 is disabled on `device` or missing from the kernel. IPv6 routes cannot be
/// added in either case.
pub(super) fn is_ipv6_disabled(device: &str) -> bool {
    read_sysctl_int(&format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6")) != Some(0)
}

/// Returns the device's own `rp_filter` value and its effective mode, which is the maximum of that
/// value and the `all` value.
pub(super) fn rp_filter(device: &str) -> Option<(i32, i32)> {
    let read = |name: &str| read_sysctl_int(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
    let own = read(device)?;
    let host = read("all").unwrap_or(0);
    Some((own, own.max(host)))
}

fn read_sysctl_int(path: &str) -> Option<i32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}
