//! Rules for pods whose containers may have `NET_RAW`, which most container runtimes grant by
//! default.
//!
//! Such a container can bypass IP-level rules in two ways. It can forge our mark, which
//! [`Firewall::restrict_mark_to_ports`] handles. It can also use a packet socket to write plaintext
//! frames to an interface, or to bypass NetworkPolicies through the TUN device. Unlike packets from
//! the IP stack, those frames have no route attached, and these rules drop them on that basis.

use super::{Guard, GuardError, commit, table, without};
use crate::messages;

/// Drops frames written directly to the protected interfaces, except ARP (sent by the kernel) and
/// ESP over IPv4 (sent by the fast path). Like all firewall rules, these remain after the process
/// exits.
pub(crate) fn block_frames(guard: &Guard) {
    let allowed = ["@ll,96,16 0x0806", "@ll,96,16 0x0800 @ll,184,8 50"];
    install(&interface_table(&guard.member), &guard.interfaces, &allowed);
}

/// Drops all frames written directly to the TUN device, which must already exist.
pub(crate) fn block_frames_to_device(guard: &Guard) {
    let device = std::slice::from_ref(&guard.device);
    install(&device_table(&guard.member), device, &[]);
}

fn install(table: &str, devices: &[String], allowed: &[&str]) {
    let devices: Vec<String> = devices.iter().map(|name| format!("{name:?}")).collect();
    // `rtclassid >= 0` matches exactly the packets that have a route attached.
    let allowed = ["meta rtclassid >= 0"].iter().chain(allowed);
    let allowed: Vec<String> = allowed.map(|it| format!("\t\t{it} accept\n")).collect();
    let text = format!(
        "{}table netdev {table} {{\n\tchain leaving {{\n\
         \t\ttype filter hook egress devices = {{ {} }} priority filter; policy accept;\n\
         {}\t\tcounter drop\n\t}}\n}}\n",
        without("netdev", table),
        devices.join(", "),
        allowed.concat(),
    );
    if let Err(error) = commit(&text) {
        runtime::tell!(&messages::PACKET_SOCKETS_OPEN, %error);
    }
}

/// Removes the rules of `member`; does nothing when there are none.
pub(super) fn remove(member: &str) -> Result<(), GuardError> {
    let tables = [interface_table(member), device_table(member)];
    let text = tables.map(|table| without("netdev", &table)).concat();
    match commit(&text) {
        // A kernel without the netdev family rejects the command, and has no rules to remove.
        Err(GuardError::Refused(_)) => Ok(()),
        other => other,
    }
}

fn interface_table(member: &str) -> String {
    format!("{}_frames", table(member))
}

fn device_table(member: &str) -> String {
    format!("{}_device_frames", table(member))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::UdpSocket;

    use gm_core::member::TrafficPlan;
    use socket2::SockRef;

    use super::*;
    use crate::test_netns::{in_own_network, ip};

    #[test]
    #[ignore = "needs root"]
    fn the_mark_frees_only_what_a_member_sends_where_others_can_set_it() {
        in_own_network(|| {
            ip("link add eth0 type veth peer name far");
            ip("link set far up");
            ip("link set eth0 up");
            ip("address add 10.0.0.1/24 dev eth0");
            let sent = |confined: Option<BTreeSet<u16>>| {
                let guard = Guard {
                    interfaces: vec!["eth0".to_owned()],
                    confined,
                    ..super::super::tests::guard()
                };
                let closed = TrafficPlan::before_registration(true, Vec::new());
                guard.install(&closed).expect("installed");
                let socket = UdpSocket::bind("10.0.0.1:0").expect("a socket");
                SockRef::from(&socket).set_mark(guard.mark).expect("marked");
                [4500, 848, 53].map(|port| socket.send_to(b"?", ("10.0.0.2", port)).is_ok())
            };
            assert_eq!(sent(None), [true, true, true]);
            assert_eq!(sent(Some([848].into())), [true, true, false]);
            assert_eq!(sent(Some([].into())), [true, false, false]);
        });
    }
}
