//! Settings of the TUN device that are changed by netlink.

use std::io;

use netlink_packet_core::NLM_F_ACK;
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{AfSpecInet6, AfSpecUnspec, In6AddrGenMode, LinkAttribute};

use crate::netlink;

/// Keeps the kernel from giving a device that is still down an IPv6 address of its own when it comes up. From such an
/// address it would send reports and solicitations that no rule is about. The routing socket takes what the file below
/// `/proc/sys` takes, which pods cannot write.
/// Errors: The kernel's answer; `EAFNOSUPPORT` without IPv6.
pub(super) fn disable_link_local(device: u32) -> io::Result<()> {
    let mode = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
    let settings = vec![AfSpecUnspec::Inet6(vec![mode])];
    set(device, LinkAttribute::AfSpecUnspec(settings))
}

/// Sets how many packets the device queues before the kernel drops more. Unlike `SIOCSIFTXQLEN`, netlink allows this in a
/// user namespace.
pub(super) fn set_queue_length(device: u32, packets: u32) -> io::Result<()> {
    set(device, LinkAttribute::TxQueueLen(packets))
}

fn set(device: u32, attribute: LinkAttribute) -> io::Result<()> {
    let mut message = LinkUnspec::new_with_index(device).build();
    message.attributes.push(attribute);

    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    netlink::send(&socket, RouteNetlinkMessage::SetLink(message), NLM_F_ACK)?;
    netlink::receive(&socket, |_: RouteNetlinkMessage| ())
}
