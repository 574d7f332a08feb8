//! Configures the TUN device over netlink.

use std::io;

use netlink_packet_core::NLM_F_ACK;
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{AfSpecInet6, AfSpecUnspec, In6AddrGenMode, LinkAttribute};

use crate::kernel::netlink;

/// Stops the kernel from generating an IPv6 link-local address for a device. The device must still
/// be down.
///
/// A link-local address would trigger MLD reports and solicitations, which match no policy rule.
/// This function uses netlink, because pods cannot write to `/proc/sys`.
///
/// # Errors
///
/// Returns the OS error, which is `EAFNOSUPPORT` if IPv6 is unavailable.
pub(super) fn disable_link_local(device: u32) -> io::Result<()> {
    let mode = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
    let settings = vec![AfSpecUnspec::Inet6(vec![mode])];
    set_link_attribute(device, LinkAttribute::AfSpecUnspec(settings))
}

/// Sets how many packets the device queues before the kernel drops more. Unlike `SIOCSIFTXQLEN`,
/// netlink allows this in a user namespace.
pub(super) fn set_queue_length(device: u32, packets: u32) -> io::Result<()> {
    set_link_attribute(device, LinkAttribute::TxQueueLen(packets))
}

fn set_link_attribute(device: u32, attribute: LinkAttribute) -> io::Result<()> {
    let mut message = LinkUnspec::new_with_index(device).build();
    message.attributes.push(attribute);

    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    netlink::send(&socket, RouteNetlinkMessage::SetLink(message), NLM_F_ACK)?;
    netlink::receive(&socket, |_: RouteNetlinkMessage| ())
}
