//! Rules for pods whose containers may have the capability NET_RAW, as most runtimes give it.
//!
//! Such a container has two ways around rules for IP packets. It can set our mark: [`Guard::confined`] is for that. And it can write
//! frames straight to an interface, unencrypted, or to our device, past the NetworkPolicies. These have no route, which every packet
//! of the IP stack has, and are dropped for that.

use super::{Guard, GuardError, commit, table, without};
use crate::messages;

/// Drops frames that are written to the protected interfaces, but for ARP and ESP over IPv4: the kernel sends the one so, and we the
/// other. Like all rules, these stay when the process ends.
pub(crate) fn block_frames(guard: &Guard) {
    let allowed = ["@ll,96,16 0x0806", "@ll,96,16 0x0800 @ll,184,8 50"];
    install(&interface_table(&guard.member), &guard.interfaces, &allowed);
}

/// The same for our device, which must be there.
pub(crate) fn block_frames_to_device(guard: &Guard) {
    let device = std::slice::from_ref(&guard.device);
    install(&device_table(&guard.member), device, &[]);
}

fn install(table: &str, devices: &[String], allowed: &[&str]) {
    let devices: Vec<String> = devices.iter().map(|name| format!("{name:?}")).collect();
    // Only a packet with a route has a routing class, be it 0.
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
        // A kernel without this family has no such rules.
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
    use crate::own_network::{in_own_network, ip};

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
