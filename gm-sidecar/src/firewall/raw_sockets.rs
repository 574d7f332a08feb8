//! Firewall rules for pods whose containers might have `NET_RAW`. Most container runtimes grant
//! this capability by default.
//!
//! Such a container can bypass IP-level rules in two ways. First, it can forge our socket mark.
//! [`Firewall::restrict_mark_to_ports`] handles that case. Second, it can write frames with a
//! packet socket. This lets it send plaintext on an interface, or bypass NetworkPolicies through
//! the TUN device.
//!
//! Unlike packets from the IP stack, such frames have no route attached. The rules in this module
//! therefore drop frames without a route.

use super::{Firewall, FirewallError, apply_nft_script, format_delete_table_script, table_name};
use crate::messages;

/// Installs nftables rules that stop containers from bypassing encryption with `AF_PACKET` sockets.
///
/// Frames from these sockets have no route attached, so the rules drop unrouted frames on the
/// protected interfaces. ARP and ESP over IPv4 are exempt, because the kernel's ARP frames and the
/// member's own ESP packets have no route either. The rules remain after the process exits.
pub(crate) fn block_raw_frames_on_interfaces(firewall: &Firewall) {
    let allowed = ["@ll,96,16 0x0806", "@ll,96,16 0x0800 @ll,184,8 50"];
    install_egress_filter(
        &interface_table_name(&firewall.member),
        &firewall.interfaces,
        &allowed,
    );
}

/// Drops all frames written directly to the TUN device, which must already exist.
pub(crate) fn block_raw_frames_on_tun(firewall: &Firewall) {
    let device = std::slice::from_ref(&firewall.device);
    install_egress_filter(&tun_table_name(&firewall.member), device, &[]);
}

fn install_egress_filter(table: &str, devices: &[String], allowed: &[&str]) {
    let devices: Vec<String> = devices.iter().map(|name| format!("{name:?}")).collect();
    // Allow packets from the IP stack. `rtclassid >= 0` matches any packet that has a route, and
    // frames from packet sockets have none.
    let allowed = ["meta rtclassid >= 0"].iter().chain(allowed);
    let allowed: Vec<String> = allowed.map(|it| format!("\t\t{it} accept\n")).collect();
    let text = format!(
        "{}table netdev {table} {{\n\tchain leaving {{\n\
         \t\ttype filter hook egress devices = {{ {} }} priority filter; policy accept;\n\
         {}\t\tcounter drop\n\t}}\n}}\n",
        format_delete_table_script("netdev", table),
        devices.join(", "),
        allowed.concat(),
    );
    if let Err(error) = apply_nft_script(&text) {
        runtime::log_event!(&messages::PACKET_SOCKETS_OPEN, %error);
    }
}

/// Removes the rules of `member`; does nothing when there are none.
pub(super) fn remove_egress_filters(member: &str) -> Result<(), FirewallError> {
    let tables = [interface_table_name(member), tun_table_name(member)];
    let text = tables
        .map(|table| format_delete_table_script("netdev", &table))
        .concat();
    match apply_nft_script(&text) {
        // Treat a rejected command as success. A kernel without the nftables netdev family rejects
        // it, and such a kernel has no rules to remove.
        Err(FirewallError::Rejected(_)) => Ok(()),
        other => other,
    }
}

fn interface_table_name(member: &str) -> String {
    format!("{}_frames", table_name(member))
}

fn tun_table_name(member: &str) -> String {
    format!("{}_device_frames", table_name(member))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::UdpSocket;

    use gm_core::member::TrafficPlan;
    use socket2::SockRef;

    use super::*;
    use crate::test_support::test_netns::{in_new_netns, ip};

    #[test]
    #[ignore = "needs root"]
    fn restricted_mark_exempts_only_esp_and_key_server_ports() {
        in_new_netns(|| {
            ip("link add eth0 type veth peer name far");
            ip("link set far up");
            ip("link set eth0 up");
            ip("address add 10.0.0.1/24 dev eth0");
            let sent = |restrict_mark_to_ports: Option<BTreeSet<u16>>| {
                let firewall = Firewall {
                    interfaces: vec!["eth0".to_owned()],
                    restrict_mark_to_ports,
                    ..super::super::tests::test_firewall()
                };
                let closed = TrafficPlan::for_unregistered_member(true, Vec::new());
                firewall.install(&closed).expect("installed");
                let socket = UdpSocket::bind("10.0.0.1:0").expect("a socket");
                SockRef::from(&socket)
                    .set_mark(firewall.mark)
                    .expect("marked");
                [4500, 848, 53].map(|port| socket.send_to(b"?", ("10.0.0.2", port)).is_ok())
            };
            assert_eq!(sent(None), [true, true, true]);
            assert_eq!(sent(Some([848].into())), [true, true, false]);
            assert_eq!(sent(Some([].into())), [true, false, false]);
        });
    }
}
